//! Ogg Opus (RFC 7845). Players seek by bisection, so it needs no index.

use std::io::Cursor;

use bytes::Bytes;
use ogg::{PacketReader, PacketWriteEndInfo as End, PacketWriter};

use super::{Demuxer, Edit, FormatError, Frame, OPUS_HEAD, invalid, opus_samples};

const SERIAL: u32 = 1;
/// The comment header (§5.2).
const OPUS_TAGS: &[u8] = b"OpusTags\x08\0\0\0Flotilla\0\0\0\0";
/// Packets on a page. Players seek to pages.
const PAGE_PACKETS: usize = 50;
/// The highest position that a reader believes: 265 days.
const GRANULE_MAX: u64 = 1 << 40;

pub(super) struct Writer(PacketWriter<'static, Vec<u8>>);

impl Writer {
    pub(super) fn new() -> Self {
        Self(PacketWriter::new(Vec::new()))
    }
}

impl super::Writer for Writer {
    fn write(&mut self, frames: Vec<Frame>, end: Option<i64>) -> Result<Edit, FormatError> {
        if frames.first().is_some_and(|first| first.time == 0) {
            for header in [OPUS_HEAD, OPUS_TAGS] {
                (self.0.write_packet(header, SERIAL, End::EndPage, 0)).map_err(invalid)?;
            }
        }
        let count = frames.len();
        for (frame, number) in frames.into_iter().zip(1..) {
            // Each chunk ends its last page, so that the file plays if it is cut after that chunk.
            let ends = if number == count && end.is_some() {
                End::EndStream
            } else if number == count || number % PAGE_PACKETS == 0 {
                End::EndPage
            } else {
                End::NormalPacket
            };
            let granule = (frame.time + opus_samples(&frame.data)) as u64;
            (self
                .0
                .write_packet(Vec::from(frame.data), SERIAL, ends, granule))
            .map_err(invalid)?;
        }
        Ok(Edit {
            bytes: std::mem::take(self.0.inner_mut()).into(),
            header: Vec::new(),
        })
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
            // The two header packets are on pages with granule position 0 (RFC 7845 §3).
            if packet.absgp_page() != 0 {
                end = packet.absgp_page().min(GRANULE_MAX) as i64;
                let time = self.granule;
                self.granule += opus_samples(&packet.data);
                frames.push(Frame::opus(time, packet.data.into()));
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
