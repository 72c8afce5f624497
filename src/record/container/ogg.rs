//! Ogg Opus (RFC 7845). Its packets have no timestamps, so every gap is filled.

use std::io::Cursor;

use bytes::Bytes;
use ogg::{PacketReader, PacketWriteEndInfo as End, PacketWriter};

use super::{Demuxer, FormatError, Frame, Muxer, OPUS_FRAME, invalid, opus_samples};

const SERIAL: u32 = 1;
/// Version 1, stereo, a pre-skip of 312 samples, 48 kHz, no gain, mapping family 0 (§5.1). Then the comments (§5.2).
const HEADERS: [&[u8]; 2] = [
    b"OpusHead\x01\x02\x38\x01\x80\xbb\0\0\0\0\0",
    b"OpusTags\x08\0\0\0Flotilla\0\0\0\0",
];
/// 20 ms of silence.
const SILENCE: &[u8] = &[0xfc, 0xff, 0xfe];
/// 20 ms that the decoder conceals (§4.1).
const LOST: &[u8] = &[0xfc];
/// Number of frames at the beginning of a gap that are concealed.
const LOST_MAX: u32 = 3;
/// Packets on a page. Players seek to pages.
const PAGE_PACKETS: u64 = 50;
/// The highest position that a reader believes: 265 days.
const GRANULE_MAX: u64 = 1 << 40;

pub(super) struct Writer {
    pages: PacketWriter<'static, Vec<u8>>,
    /// The last packet, which may have to end its page.
    last: Option<Bytes>,
    packets: u64,
    granule: i64,
    /// Number of frames in the current gap.
    filled: u32,
}

impl Writer {
    pub(super) fn new() -> Self {
        Self {
            pages: PacketWriter::new(Vec::new()),
            last: None,
            packets: 0,
            granule: 0,
            filled: 0,
        }
    }

    fn append(&mut self, packet: Bytes) -> Result<(), FormatError> {
        if self.packets == 0 {
            for header in HEADERS {
                self.pages
                    .write_packet(header, SERIAL, End::EndPage, 0)
                    .map_err(invalid)?;
            }
        }
        self.write_last(if self.packets.is_multiple_of(PAGE_PACKETS) {
            End::EndPage
        } else {
            End::NormalPacket
        })?;
        self.packets += 1;
        self.granule += opus_samples(&packet);
        self.last = Some(packet);
        Ok(())
    }

    fn write_last(&mut self, end: End) -> Result<(), FormatError> {
        let Some(last) = self.last.take() else {
            return Ok(());
        };
        self.pages
            .write_packet(Vec::from(last), SERIAL, end, self.granule as u64)
            .map_err(invalid)
    }
}

impl Muxer for Writer {
    fn write(&mut self, frame: Frame) -> Result<(), FormatError> {
        self.fill(frame.time)?;
        self.filled = 0;
        // A sender with a fast clock loses a packet now and then.
        if frame.time + OPUS_FRAME <= self.granule {
            return Ok(());
        }
        self.append(frame.data)
    }

    fn fill(&mut self, until: i64) -> Result<(), FormatError> {
        while self.granule + OPUS_FRAME * 3 / 4 <= until {
            self.filled += 1;
            self.append(Bytes::from_static(if self.filled <= LOST_MAX {
                LOST
            } else {
                SILENCE
            }))?;
        }
        Ok(())
    }

    fn take(&mut self, is_last: bool) -> Result<Vec<u8>, FormatError> {
        if is_last && self.last.is_none() {
            self.append(Bytes::from_static(SILENCE))?;
        }
        self.write_last(if is_last {
            End::EndStream
        } else {
            End::EndPage
        })?;
        Ok(std::mem::take(self.pages.inner_mut()))
    }

    fn end(&self) -> i64 {
        self.granule
    }
}

pub(super) struct Reader {
    pages: PacketReader<Cursor<Bytes>>,
    granule: i64,
}

impl Reader {
    pub(super) fn new() -> Self {
        Self {
            pages: PacketReader::new(Cursor::default()),
            granule: 0,
        }
    }
}

impl Demuxer for Reader {
    fn read(&mut self, chunk: Bytes) -> Result<Vec<Frame>, FormatError> {
        *self.pages.get_mut() = Cursor::new(chunk);
        let mut frames = Vec::new();
        let mut end = 0;
        while let Some(packet) = self.pages.read_packet().map_err(invalid)? {
            if packet.absgp_page() != 0 {
                end = packet.absgp_page().min(GRANULE_MAX) as i64;
                let time = self.granule;
                self.granule += opus_samples(&packet.data);
                frames.push(Frame {
                    time,
                    is_key: true,
                    data: packet.data.into(),
                });
            }
        }
        // The pages' positions show the time of chunks that are missing before this one.
        let missing = (end - self.granule).max(0);
        self.granule += missing;
        for frame in &mut frames {
            frame.time += missing;
        }
        Ok(frames)
    }
}
