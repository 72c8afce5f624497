//! Writes outbound RTP packets: a per-subscriber header followed by the shared payload.
//!
//! A [`Template`] contains the constant header fields, and is copied and patched for each packet.
//! The output depends only on the template, the rewrite offsets (`Segment`) and the stored packet.
//! A retransmission without RTX is therefore identical to the original, which makes reusing its
//! SRTP index safe.

use std::time::{Duration, Instant};

use flotilla_model::media::PlayoutDelay;

use crate::codec::trailer::Trailer;
use crate::codec::{Codec, dependencies, red, vp9};
use crate::parameters::{ExtensionIds, SendSection};
use crate::receive::ring::{Ring, StoredPacket};
use crate::rtp::extension::{
    ELEMENTS_AT, ELEMENTS_LEN_MAX, PROFILE_ONE_BYTE, append, fits_one_byte,
};
use crate::rtp::packet::{Fields, HEADER_LEN};
use crate::send::segment::Segment;

/// Maximum RTP header length in bytes, with the extensions of every packet and the longest mid.
const TEMPLATE_LEN: usize = ELEMENTS_AT + ELEMENTS_LEN_MAX;
/// Bytes that a header may need beyond its template and its dependency descriptor: the capture time,
/// the two-byte form and padding.
const APPENDED_LEN_MAX: usize = 32;

/// A subscription's prebuilt RTP header, with the offsets of per-packet extensions. Offset 0 means
/// absent.
#[derive(Clone, Copy, Debug)]
pub struct Template {
    bytes: [u8; TEMPLATE_LEN],
    len: u8,
    abs_send_time_at: u8,
    audio_level_at: u8,
    /// Where the elements end, before the padding.
    elements_end: u8,
    /// The ids of the extensions that only some packets have.
    capture_time_id: Option<u8>,
    dependencies_id: Option<u8>,
    payload_type: u8,
    /// Payload type of the Opus blocks, if the subscriber negotiated RED.
    red: Option<u8>,
    strips_trailer: bool,
    ssrc: u32,
}

/// One 20 ms frame of silence in Opus.
const SILENCE: [u8; 3] = [0xf8, 0xff, 0xfe];
/// Number of padding bytes in a padding-only packet.
const PADDING_LEN: u8 = 8;

impl Template {
    /// Builds the RTP header template for an SDP media section, with or without the MID extension.
    #[must_use]
    pub fn new(section: &SendSection, delay: Option<PlayoutDelay>, has_mid: bool) -> Self {
        let template = Self::build(
            &section.extensions,
            delay,
            section.pt,
            section.ssrc,
            if has_mid { &section.mid } else { "" },
        );
        Self {
            red: if Codec::from_mime(&section.mime) == Codec::Red {
                red::block_type(&section.fmtp)
            } else {
                None
            },
            strips_trailer: section.strips_trailer,
            ..template
        }
    }

    /// Builds the RTP header template for the RTX stream of an SDP media section.
    #[must_use]
    pub fn for_repair(
        section: &SendSection,
        delay: Option<PlayoutDelay>,
        payload_type: u8,
    ) -> Self {
        Self {
            strips_trailer: section.strips_trailer,
            ..Self::build(
                &section.extensions,
                delay,
                payload_type,
                section.rtx_ssrc,
                &section.mid,
            )
        }
    }

    /// Returns a placeholder template for a subscription whose SDP media section is not negotiated
    /// yet.
    #[must_use]
    pub fn placeholder() -> Self {
        Self::build(&ExtensionIds::default(), None, 0, 0, "")
    }

    fn build(
        ids: &ExtensionIds,
        delay: Option<PlayoutDelay>,
        payload_type: u8,
        ssrc: u32,
        mid: &str,
    ) -> Self {
        let mut template = Self {
            bytes: [0; TEMPLATE_LEN],
            len: HEADER_LEN as u8,
            abs_send_time_at: 0,
            audio_level_at: 0,
            elements_end: 0,
            capture_time_id: ids.capture_time,
            dependencies_id: ids.dependencies,
            payload_type,
            red: None,
            strips_trailer: false,
            ssrc,
        };
        let start = ELEMENTS_AT;
        let mut at = start;
        let mut element = |id: Option<u8>, value: &[u8]| -> u8 {
            let Some(id) = id.filter(|id| fits_one_byte(*id, value)) else {
                return 0;
            };
            let offset = at as u8;
            template.bytes[at] = id << 4 | (value.len() - 1) as u8;
            template.bytes[at + 1..at + 1 + value.len()].copy_from_slice(value);
            at += 1 + value.len();
            offset
        };
        // The first element has a fixed offset, where `set_transport_sequence` finds it.
        element(ids.twcc, &[0; 2]);
        template.abs_send_time_at = element(ids.abs_send_time, &[0; 3]);
        template.audio_level_at = element(ids.audio_level, &[0]);
        if let Some(delay) = delay {
            element(ids.playout_delay, &playout_delay(delay));
        }
        element(ids.mid, mid.as_bytes());
        template.elements_end = at as u8;
        if at > start {
            let end = at.next_multiple_of(4);
            template.bytes[HEADER_LEN..HEADER_LEN + 2]
                .copy_from_slice(&PROFILE_ONE_BYTE.to_be_bytes());
            template.bytes[HEADER_LEN + 3] = ((end - start) / 4) as u8;
            template.len = end as u8;
        }
        template
    }

    /// Returns whether payloads are sent as RED.
    #[must_use]
    pub const fn has_red(&self) -> bool {
        self.red.is_some()
    }

    /// Returns the header length in bytes.
    #[must_use]
    pub fn header_len(&self) -> usize {
        usize::from(self.len)
    }

    /// Writes the header of a stored packet. Returns its length, or `None` unless `rest` more bytes fit.
    #[inline]
    fn write_for(
        &self,
        buffer: &mut [u8],
        fields: Fields,
        segment: &Segment,
        packet: &SharedPacket<'_>,
        rest: usize,
    ) -> Option<usize> {
        let extensions = &packet.stored.extensions;
        let capture_time = extensions.capture_time.as_ref().map(|time| &time[..]);
        let capture_time = self.capture_time_id.zip(capture_time);
        let frame = self
            .dependencies_id
            .zip(segment.frame_number(packet.stored));
        let appended = (capture_time.is_some() || frame.is_some())
            .then(|| APPENDED_LEN_MAX + packet.dependencies.len());
        if self.header_len() + appended.unwrap_or(0) + rest > buffer.len() {
            return None;
        }
        self.write(buffer, fields, extensions.audio_level, packet.abs_send_time);
        if appended.is_none() {
            return Some(self.header_len());
        }
        let described = frame.map(|(id, _)| (id, packet.dependencies));
        let end = append(buffer, self.elements_end.into(), &[capture_time, described]);
        if let Some((_, number)) = frame {
            dependencies::set_frame_number(&mut buffer[end - packet.dependencies.len()..], number);
        }
        Some(end.next_multiple_of(4))
    }

    /// Writes the template, which must fit into `buffer`. Extensions without a value become padding,
    /// so its length stays constant.
    fn write(
        &self,
        buffer: &mut [u8],
        fields: Fields,
        audio_level: Option<u8>,
        abs_send_time: [u8; 3],
    ) {
        let len = self.header_len();
        // Copy the whole fixed-size template, which avoids a `memcpy` call. The payload later
        // overwrites the bytes beyond the header.
        match buffer.first_chunk_mut() {
            Some(start) => *start = self.bytes,
            None => buffer[..len].copy_from_slice(&self.bytes[..len]),
        }
        if let Some(header) = buffer.first_chunk_mut::<HEADER_LEN>() {
            fields.write(header, len > HEADER_LEN);
        }
        fill(buffer, self.abs_send_time_at, Some(abs_send_time));
        fill(buffer, self.audio_level_at, audio_level.map(|v| [v]));
    }

    /// Returns the outbound payload length, or `None` if the packet's redundant RED block is no
    /// longer buffered.
    fn payload_len(&self, packet: &SharedPacket<'_>) -> Option<usize> {
        if self.red.is_none() {
            return Some(
                packet.payload.len() - self.trailer(packet).map_or(0, |trailer| trailer.len),
            );
        }
        let is_whole = packet.redundant.is_some() || !packet.stored.carries_redundant;
        is_whole.then(|| red::len(packet.redundant, packet.payload))
    }

    /// Returns the LiveKit frame metadata trailer to strip from a packet, if any. The trailer never
    /// overlaps the payload descriptor.
    fn trailer(&self, packet: &SharedPacket<'_>) -> Option<Trailer> {
        let SharedPacket {
            stored, payload, ..
        } = packet;
        if !self.strips_trailer {
            return None;
        }
        // Each spatial layer's frame has a trailer, but only the picture's last one has the marker.
        let ends_frame = stored.marker || stored.codec == Codec::Vp9 && vp9::ends_frame(payload);
        let trailer = ends_frame.then(|| Trailer::find(stored.codec, payload))??;
        (payload.len() - trailer.len > usize::from(stored.descriptor.len)).then_some(trailer)
    }

    fn write_payload(&self, buffer: &mut [u8], segment: &Segment, packet: &SharedPacket<'_>) {
        if let Some(pt) = self.red {
            red::write(buffer, pt, packet.redundant, packet.payload);
            return;
        }
        buffer.copy_from_slice(&packet.payload[..buffer.len()]);
        if let Some(trailer) = self.trailer(packet) {
            trailer.fix_unit_size(buffer);
        }
        let descriptor = &packet.stored.descriptor;
        if descriptor.picture_id_at != 0 || descriptor.tl0_at != 0 {
            descriptor.rewrite(
                buffer,
                segment.picture(packet.stored),
                segment.tl0(packet.stored),
            );
        }
    }
}

/// Encodes a playout delay: a minimum and a maximum of 12 bits each, in units of 10 ms.
fn playout_delay(delay: PlayoutDelay) -> [u8; 3] {
    let units = |ms: u16| u32::from(ms / 10).min(0xfff);
    let [_, bytes @ ..] = (units(delay.min_ms) << 12 | units(delay.max_ms)).to_be_bytes();
    bytes
}

/// Writes the value of the extension element at `offset`, or replaces the element with padding.
fn fill<const N: usize>(buffer: &mut [u8], offset: u8, value: Option<[u8; N]>) {
    if offset == 0 {
        return;
    }
    let at = usize::from(offset);
    match value {
        Some(value) => buffer[at + 1..=at + N].copy_from_slice(&value),
        None => buffer[at..=at + N].fill(0),
    }
}

/// A buffered packet, shared by all subscribers during fan-out.
#[derive(Clone, Copy, Debug)]
pub struct SharedPacket<'a> {
    /// Header fields and codec metadata.
    pub stored: &'a StoredPacket,
    /// The RTP payload.
    pub payload: &'a [u8],
    /// The dependency descriptor, or nothing.
    pub dependencies: &'a [u8],
    /// The previous packet, if RED carries it as a redundant block.
    pub redundant: Option<red::RedundantBlock<'a>>,
    /// The abs-send-time value. It encodes the arrival time, so that a retransmission is identical
    /// to the original.
    pub abs_send_time: [u8; 3],
}

impl<'a> SharedPacket<'a> {
    /// Returns the packet with this sequence number, if it is still in the ring buffer.
    /// `started_at` is the router's start time.
    #[must_use]
    pub fn find(ring: &'a Ring, sequence: u64, started_at: Instant) -> Option<Self> {
        let (stored, payload) = ring.get(sequence)?;
        let redundant = if stored.carries_redundant {
            let before = ring.get(sequence - 1);
            before
                .map(|(before, payload)| (stored.timestamp.wrapping_sub(before.timestamp), payload))
        } else {
            None
        };
        Some(Self {
            stored,
            payload,
            dependencies: ring.dependencies(stored),
            redundant,
            abs_send_time: abs_send_time(started_at, stored.arrived),
        })
    }
}

/// Encodes the time since `start` as abs-send-time: seconds in 6.18 fixed point.
#[must_use]
pub fn abs_send_time(start: Instant, at: Instant) -> [u8; 3] {
    let passed: Duration = at.saturating_duration_since(start);
    let value = (passed.as_micros() << 18) / 1_000_000;
    let [_, bytes @ ..] = (value as u32).to_be_bytes();
    bytes
}

/// Writes an RTP packet, with its sequence number and timestamp shifted by the offsets in
/// `segment`. Returns its length, or 0 if it does not fit.
pub fn write_media(
    buffer: &mut [u8],
    template: &Template,
    segment: &Segment,
    packet: &SharedPacket<'_>,
) -> usize {
    let fields = Fields {
        marker: packet.stored.marker,
        payload_type: template.payload_type,
        sequence: segment.sent(packet.stored.sequence) as u16,
        timestamp: segment.timestamp(packet.stored),
        ssrc: template.ssrc,
    };
    let Some(len) = template.payload_len(packet) else {
        return 0;
    };
    let Some(start) = template.write_for(buffer, fields, segment, packet, len) else {
        return 0;
    };
    template.write_payload(&mut buffer[start..start + len], segment, packet);
    start + len
}

/// Writes a filler packet for a muted track: Opus silence, or else padding only. Returns
/// its length.
pub fn write_blank(
    buffer: &mut [u8],
    template: &Template,
    (sequence, timestamp): (u16, u32),
    is_silence: bool,
    now: [u8; 3],
) -> usize {
    let fields = Fields {
        marker: true,
        payload_type: template.payload_type,
        sequence,
        timestamp,
        ssrc: template.ssrc,
    };
    template.write(buffer, fields, None, now);
    let start = template.header_len();
    if is_silence {
        let len = match template.red {
            Some(_) => red::len(None, &SILENCE),
            None => SILENCE.len(),
        };
        let payload = &mut buffer[start..start + len];
        match template.red {
            Some(pt) => red::write(payload, pt, None, &SILENCE),
            None => payload.copy_from_slice(&SILENCE),
        }
        return start + len;
    }
    pad(buffer, start, PADDING_LEN)
}

/// Writes a probe packet: the most padding that RTP allows, on the RTX stream. Returns its length.
pub fn write_probe(
    buffer: &mut [u8],
    repair: &Template,
    (sequence, timestamp): (u16, u32),
    now: [u8; 3],
) -> usize {
    let fields = Fields {
        marker: false,
        payload_type: repair.payload_type,
        sequence,
        timestamp,
        ssrc: repair.ssrc,
    };
    repair.write(buffer, fields, None, now);
    pad(buffer, repair.header_len(), u8::MAX)
}

/// Appends `len` bytes of padding at `start` (RFC 3550 §5.1). Returns the packet's length.
fn pad(buffer: &mut [u8], start: usize, len: u8) -> usize {
    let end = start + usize::from(len);
    buffer[0] |= 0x20;
    buffer[start..end].fill(0);
    buffer[end - 1] = len;
    end
}

/// Writes the result of `number` into a packet's transport-cc extension, if it has one with this id.
#[inline]
pub fn set_transport_sequence(packet: &mut [u8], id: u8, number: impl FnOnce() -> u16) {
    let has_extensions = packet.first().is_some_and(|first| first & 0x10 != 0);
    if !has_extensions {
        return;
    }
    let value = match packet.get_mut(HEADER_LEN..) {
        Some([0xbe, _, _, _, tag, high, low, ..]) if *tag == id << 4 | 1 => [high, low],
        Some([0x10, _, _, _, tag, 2, high, low, ..]) if *tag == id => [high, low],
        _ => return,
    };
    [*value[0], *value[1]] = number().to_be_bytes();
}

/// Writes an RTX packet (RFC 4588 §4). `sequence` is the RTX stream's sequence number, and `now` is
/// the abs-send-time value.
pub fn write_repair(
    buffer: &mut [u8],
    template: &Template,
    segment: &Segment,
    packet: &SharedPacket<'_>,
    sequence: u16,
    now: [u8; 3],
) -> usize {
    let fields = Fields {
        marker: packet.stored.marker,
        payload_type: template.payload_type,
        sequence,
        timestamp: segment.timestamp(packet.stored),
        ssrc: template.ssrc,
    };
    let packet = &SharedPacket {
        abs_send_time: now,
        ..*packet
    };
    let Some(len) = template.payload_len(packet) else {
        return 0;
    };
    let Some(start) = template.write_for(buffer, fields, segment, packet, 2 + len) else {
        return 0;
    };
    let (original, payload) = buffer[start..start + 2 + len].split_at_mut(2);
    original.copy_from_slice(&(segment.sent(packet.stored.sequence) as u16).to_be_bytes());
    template.write_payload(payload, segment, packet);
    start + 2 + len
}

#[cfg(test)]
mod tests {
    use flotilla_model::track::Kind;

    use super::*;
    use crate::codec::vp8;
    use crate::rtp::extension::{self, ForwardedExtensions};
    use crate::rtp::packet::Header;

    fn section() -> SendSection {
        SendSection {
            strips_trailer: false,
            mid: "12".to_owned(),
            track: "TR_a".into(),
            kind: Kind::Video,
            pt: 96,
            rtx_pt: Some(97),
            ssrc: 0x0102_0304,
            rtx_ssrc: 0x0506_0708,
            extensions: ExtensionIds {
                mid: Some(4),
                abs_send_time: Some(2),
                audio_level: Some(1),
                ..ExtensionIds::default()
            },
            mime: "video/vp8".to_owned(),
            clock_rate: 90_000,
            fmtp: String::new(),
        }
    }

    fn stored(now: Instant) -> StoredPacket {
        StoredPacket {
            sequence: 70_000,
            arrived: now,
            timestamp: 1_000,
            len: 8,
            marker: true,
            is_key_frame: true,
            is_frame_start: true,
            codec: Codec::Vp8,
            extensions: ForwardedExtensions {
                ..ForwardedExtensions::default()
            },
            descriptor: vp8::descriptor(&PAYLOAD).expect("well formed"),
            frame_number: None,
            dependencies_len: 0,
            carries_redundant: false,
            is_late: false,
            delay_ms: 0,
        }
    }

    const PAYLOAD: [u8; 8] = [0x90, 0xc0, 0x81, 0x00, 0x09, 0x10, 0xaa, 0xbb];

    fn segment() -> Segment {
        Segment {
            sequence_offset: 5_u64.wrapping_sub(70_000),
            timestamp_offset: 50,
            picture_offset: 1,
            tl0_offset: 250,
            ..Segment::empty()
        }
    }

    #[test]
    fn trailer_is_stripped_at_the_end_of_each_vp9_layer() {
        let trailer = b"meta\xf6LKTS";
        for (flags, strips_trailer, len) in [(0x0c, true, 3), (0x08, true, 12), (0x0c, false, 12)] {
            let payload = [&[flags, 1, 2][..], trailer].concat();
            let stored = StoredPacket {
                codec: Codec::Vp9,
                marker: false,
                descriptor: vp9::inspect(&payload).expect("well formed").descriptor,
                ..stored(crate::test_epoch())
            };
            let shared = SharedPacket {
                stored: &stored,
                payload: &payload,
                dependencies: &[],
                redundant: None,
                abs_send_time: [0; 3],
            };
            let template = Template::new(
                &SendSection {
                    strips_trailer,
                    ..section()
                },
                None,
                true,
            );
            let mut buffer = [0; 200];
            let written = write_media(&mut buffer, &template, &segment(), &shared);
            let header = Header::parse(&buffer[..written]).expect("well formed");
            assert_eq!(buffer[header.payload], payload[..len]);
        }
    }

    #[test]
    fn forwarded_packet_has_rewritten_header_extensions_and_vp8_descriptor() {
        let now = crate::test_epoch();
        let stored = stored(now);
        let shared = SharedPacket {
            stored: &stored,
            payload: &PAYLOAD,
            dependencies: &[],
            redundant: None,
            abs_send_time: [1, 2, 3],
        };
        let mut buffer = [0xff; 200];
        let template = Template::new(&section(), None, true);
        let len = write_media(&mut buffer, &template, &segment(), &shared);
        let header = Header::parse(&buffer[..len]).expect("well formed");
        assert!(header.marker);
        assert_eq!(header.payload_type, 96);
        assert_eq!(header.sequence, 5);
        assert_eq!(header.timestamp, 1_050);
        assert_eq!(header.ssrc, 0x0102_0304);
        let (profile, elements) = header.extension.expect("negotiated");
        let elements = &buffer[elements];
        let (identity, extensions) = extension::read(&section().extensions, profile, elements);
        assert_eq!(identity.mid, Some(&b"12"[..]));
        assert_eq!(extensions, stored.extensions);
        assert!(extension::elements(profile, elements).any(|e| e == (2, &[1, 2, 3][..])));
        let payload = &buffer[header.payload];
        let descriptor = vp8::descriptor(payload).expect("well formed");
        assert_eq!((descriptor.picture_id, descriptor.tl0), (0x101, 3));
        assert_eq!(payload[5..], PAYLOAD[5..]);
    }

    #[test]
    fn rtx_payload_starts_with_the_original_sequence_number() {
        let now = crate::test_epoch();
        let stored = stored(now);
        let shared = SharedPacket {
            stored: &stored,
            payload: &PAYLOAD,
            dependencies: &[],
            redundant: None,
            abs_send_time: [1, 2, 3],
        };
        let mut buffer = [0xff; 200];
        let template = Template::for_repair(&section(), None, 97);
        let len = write_repair(&mut buffer, &template, &segment(), &shared, 77, [0; 3]);
        let header = Header::parse(&buffer[..len]).expect("well formed");
        assert_eq!(header.payload_type, 97);
        assert_eq!(header.ssrc, 0x0506_0708);
        assert_eq!(header.sequence, 77);
        let payload = &buffer[header.payload];
        assert_eq!(payload[..2], 5_u16.to_be_bytes());
        assert_eq!(payload.len(), PAYLOAD.len() + 2);
    }

    #[test]
    fn rtp_header_has_no_extension_block_when_no_extension_is_negotiated() {
        let mut bare = section();
        bare.extensions = ExtensionIds::default();
        let template = Template::new(&bare, None, true);
        assert_eq!(template.header_len(), HEADER_LEN);
        let now = crate::test_epoch();
        let stored = stored(now);
        let shared = SharedPacket {
            stored: &stored,
            payload: &PAYLOAD,
            dependencies: &[],
            redundant: None,
            abs_send_time: [0; 3],
        };
        let mut buffer = [0; 200];
        let len = write_media(&mut buffer, &template, &segment(), &shared);
        let header = Header::parse(&buffer[..len]).expect("well formed");
        assert_eq!(header.extension, None);
        assert_eq!(
            write_media(&mut buffer[..15], &template, &segment(), &shared),
            0
        );
    }

    #[test]
    fn abs_send_time_wraps_after_64_seconds() {
        let start = crate::test_epoch();
        assert_eq!(abs_send_time(start, start), [0, 0, 0]);
        let half = start + Duration::from_millis(500);
        assert_eq!(abs_send_time(start, half), [2, 0, 0]);
        let wrapped = half + Duration::from_secs(64);
        assert_eq!(abs_send_time(start, wrapped), [2, 0, 0]);
    }
}
