//! Encoding of relay messages, the plaintext of relay packets.
//!
//! The first byte is the message type, and fields are big-endian. Media messages have no RTP
//! header. They carry the origin node's extended sequence number and fixed extension fields, so
//! links need no negotiation. Parsing never allocates or panics.

use std::time::Duration;

use flotilla_model::media::ConnectionQuality;
use flotilla_model::unit::Bitrate;

use crate::codec::Codec;
use crate::discard::Discard;
use crate::receive::rates::{Rate, Rates};
use crate::relay::fec::Group;
use crate::relay::proxy::{Direction, ProxyHeader};
use crate::rtp::extension::ForwardedExtensions;

const MEDIA: u8 = 1;
const LAYER_REQUEST: u8 = 2;
const NACK: u8 = 3;
const STATUS: u8 = 4;
const PING: u8 = 5;
const PONG: u8 = 6;
const CLIENT_UP: u8 = 7;
const CLIENT_DOWN: u8 = 8;
const CLIENT_DONE: u8 = 9;
const CLIENT_VIDEO: u8 = 10;
const CLIENT_CONGESTED: u8 = 11;
const REDUNDANT: u8 = 12;
const PARITY: u8 = 13;

const FLAG_MARKER: u8 = 1;
const FLAG_REPAIR: u8 = 2;
const FLAG_AUDIO_LEVEL: u8 = 4;
const FLAG_CAPTURE_TIME: u8 = 32;
const FLAG_DEPENDENCIES: u8 = 64;

/// Maximum number of layer requests per message, at 21 bytes each.
pub const LAYER_REQUESTS_MAX: usize = 48;
/// Maximum number of (sequence number, bitmask) pairs per NACK message, at 8 bytes each.
pub const NACK_PAIRS_MAX: usize = 64;

/// Identifies a track in relay messages, by the hash of its sid and the epoch of its publisher.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TrackRef {
    /// The FNV-1a hash of the track sid.
    pub hash: u64,
    /// The publisher's epoch. Messages with a stale epoch are rejected.
    pub epoch: u64,
}

/// The header of a relay message that carries one RTP payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Media<'a> {
    /// The track that the packet belongs to.
    pub track: TrackRef,
    /// The simulcast layer index.
    pub layer: u8,
    /// A wrapping counter that the sending node increments whenever this layer's sequence numbers
    /// restart.
    pub generation: u8,
    /// The payload's codec.
    pub codec: Codec,
    /// RTP clock rate in Hz. Must be a multiple of 1,000, up to 255,000.
    pub clock_rate: u32,
    /// The RTP marker bit.
    pub marker: bool,
    /// Whether the packet is a retransmission.
    pub is_repair: bool,
    /// Values of the forwarded RTP header extensions.
    pub extensions: ForwardedExtensions,
    /// The dependency descriptor of at most 255 bytes, or nothing.
    pub dependencies: &'a [u8],
    /// Low 32 bits of the extended sequence number.
    pub sequence: u32,
    /// RTP timestamp.
    pub timestamp: u32,
    /// Time since the packet arrived at the publisher's node, including known inter-node delays.
    pub age: Duration,
}

/// The header of a parity message, which recovers one lost packet of its group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Parity {
    /// As [`Media::track`].
    pub track: TrackRef,
    /// As [`Media::layer`].
    pub layer: u8,
    /// As [`Media::generation`].
    pub generation: u8,
    /// The covered packets; at least one.
    pub group: Group,
    /// The [`Media::age`] of the newest of them.
    pub age: Duration,
}

/// Flag in [`LayerRequest::key_frames`] that shortens the throttle interval for key frame requests.
/// It is set when a subscriber's video resumes after an interruption. No layer uses this bit.
pub const KEY_FRAME_URGENT: u8 = 1 << 7;

/// Flag in [`LayerRequest::layers`]: the downstream node's subscribers are paused for lack of
/// bandwidth. The upstream node then sends no other layer in place of the requested ones.
pub const LAYERS_PAUSED: u8 = 1 << 7;

/// Flag in [`LayerRequest::layers`]: no visible subscriber at or below the downstream node can
/// receive the track yet.
pub const LAYERS_UNSUBSCRIBED: u8 = 1 << 6;

/// A downstream node's request for simulcast layers of one relayed track. It is sent on change, and
/// repeated periodically in case of loss.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LayerRequest {
    /// The requested track.
    pub track: TrackRef,
    /// Bitmask of the layers to send, optionally with [`LAYERS_PAUSED`] and [`LAYERS_UNSUBSCRIBED`].
    pub layers: u8,
    /// Bitmask of the layers that need a key frame, optionally with [`KEY_FRAME_URGENT`].
    pub key_frames: u8,
    /// The highest quality that the node's subscribers request of the primary and of the backup
    /// codec, from 0 (low) to 2 (high). 3 means that no quality is requested.
    pub qualities: [u8; 2],
    /// Fraction of packets lost on the link, in units of 1/256.
    pub fraction_lost: u8,
}

/// The state of a relayed track, which the upstream node reports to the downstream node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Status {
    /// The track that this status describes.
    pub track: TrackRef,
    /// Bitmask of the layers that the sending node currently receives.
    pub live: u8,
    /// Whether the track is muted.
    pub is_muted: bool,
    /// Whether the publisher ignores key frame requests.
    pub ignores_pli: bool,
    /// The sender report timing of one layer, if included.
    pub clock: Option<Clock>,
    /// What the downstream node cannot measure itself.
    pub details: Option<Details>,
}

/// The optional end of a [`Status`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Details {
    /// The rates of each layer of both codecs. The message carries whole kbit/s.
    pub rates: [Rates; 6],
    /// The publisher's connection quality, if known.
    pub quality: Option<ConnectionQuality>,
}

/// The NTP-to-RTP time mapping from a publisher's sender report.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Clock {
    /// The simulcast layer index.
    pub layer: u8,
    /// The report's NTP timestamp.
    pub ntp: u64,
    /// The RTP timestamp that corresponds to `ntp`.
    pub rtp: u32,
    /// Time since the sender report arrived at the publisher's node.
    pub age: Duration,
}

/// A parsed relay message.
#[derive(Clone, Copy, Debug)]
pub enum Message<'a> {
    /// The header and payload of a media packet.
    Media(Media<'a>, &'a [u8]),
    /// A copy of the previous audio packet, and then the new one.
    Redundant([(Media<'a>, &'a [u8]); 2]),
    /// The header and the bytes of [`crate::relay::fec::Xor::parity`].
    Parity(Parity, &'a [u8]),
    /// The layers that the remote node requests.
    LayerRequest(LayerRequests<'a>),
    /// A request to retransmit lost packets.
    Nack {
        /// The track of the lost packets.
        track: TrackRef,
        /// The simulcast layer index.
        layer: u8,
        /// Low 32 bits of the lost packets' extended sequence numbers.
        sequences: Sequences<'a>,
    },
    /// The state of a relayed track at the upstream node.
    Status(Status),
    /// An RTT probe. The pong echoes its number.
    Ping(u64),
    /// The response to a ping.
    Pong(u64),
    /// A datagram to or from a client, forwarded between the client's previous home and its new
    /// home.
    Proxied(ProxyHeader, &'a [u8]),
}

/// An iterator over the layer requests in a message.
#[derive(Clone, Copy, Debug)]
pub struct LayerRequests<'a>(&'a [u8]);

impl Iterator for LayerRequests<'_> {
    type Item = LayerRequest;

    fn next(&mut self) -> Option<LayerRequest> {
        let mut reader = Reader(self.0);
        let request = LayerRequest {
            track: reader.track()?,
            layers: reader.byte()?,
            key_frames: reader.byte()?,
            qualities: reader.array()?,
            fraction_lost: reader.byte()?,
        };
        self.0 = reader.0;
        Some(request)
    }
}

/// The entries of a NACK message. Each has a lost sequence number and a loss bitmask for the next
/// 32 sequence numbers.
#[derive(Clone, Copy, Debug)]
pub struct Sequences<'a>(&'a [u8]);

impl Sequences<'_> {
    /// Calls `each` with the low 32 bits of every requested sequence number.
    pub fn for_each(self, mut each: impl FnMut(u32)) {
        let mut reader = Reader(self.0);
        while let (Some(first), Some(mut mask)) = (reader.u32(), reader.u32()) {
            each(first);
            while mask != 0 {
                each(first.wrapping_add(mask.trailing_zeros() + 1));
                mask &= mask - 1;
            }
        }
    }
}

/// Parses a message.
///
/// # Errors
/// `Truncated` or `Malformed`.
pub fn parse(plain: &[u8]) -> Result<Message<'_>, Discard> {
    let (&kind, body) = plain.split_first().ok_or(Discard::Truncated)?;
    let mut reader = Reader(body);
    match kind {
        MEDIA => parse_media(plain).map(|(media, payload)| Message::Media(media, payload)),
        REDUNDANT => {
            let len = reader.array().map(u16::from_be_bytes);
            let (previous, new) = len
                .and_then(|len| reader.0.split_at_checked(len.into()))
                .ok_or(Discard::Truncated)?;
            Ok(Message::Redundant([
                parse_media(previous)?,
                parse_media(new)?,
            ]))
        }
        PARITY => match parse_parity(&mut reader) {
            None => Err(Discard::Truncated),
            Some(parity) if parity.group.mask == 0 || reader.0.is_empty() => {
                Err(Discard::Malformed)
            }
            Some(parity) => Ok(Message::Parity(parity, reader.0)),
        },
        LAYER_REQUEST => Ok(Message::LayerRequest(LayerRequests(body))),
        NACK => {
            let track = reader.track().ok_or(Discard::Truncated)?;
            let layer = reader.byte().ok_or(Discard::Truncated)?;
            Ok(Message::Nack {
                track,
                layer,
                sequences: Sequences(reader.0),
            })
        }
        STATUS => parse_status(reader)
            .map(Message::Status)
            .ok_or(Discard::Truncated),
        PING => reader.u64().map(Message::Ping).ok_or(Discard::Truncated),
        PONG => reader.u64().map(Message::Pong).ok_or(Discard::Truncated),
        CLIENT_UP => parse_proxied(Direction::Up, reader),
        CLIENT_DOWN => parse_proxied(Direction::Down, reader),
        CLIENT_DONE => parse_proxied(Direction::Done, reader),
        CLIENT_VIDEO => parse_proxied(Direction::DownVideo, reader),
        CLIENT_CONGESTED => parse_proxied(Direction::Congested, reader),
        _ => Err(Discard::Malformed),
    }
}

fn parse_parity(reader: &mut Reader<'_>) -> Option<Parity> {
    Some(Parity {
        track: reader.track()?,
        layer: reader.byte()?,
        generation: reader.byte()?,
        group: Group {
            first: reader.u32()?,
            mask: reader.u32()?,
        },
        age: Duration::from_micros(reader.u32()?.into()),
    })
}

/// Parses the output of [`write_media`].
///
/// # Errors
/// `Truncated` or `Malformed`.
pub fn parse_media(message: &[u8]) -> Result<(Media<'_>, &[u8]), Discard> {
    let mut reader = Reader(message.strip_prefix(&[MEDIA]).ok_or(Discard::Malformed)?);
    let mut head = || {
        let track = reader.track()?;
        let [layer, generation, codec, clock, flags] = reader.array()?;
        let media = Media {
            track,
            layer,
            generation,
            codec: Codec::from_number(codec),
            clock_rate: u32::from(clock) * 1_000,
            marker: flags & FLAG_MARKER != 0,
            is_repair: flags & FLAG_REPAIR != 0,
            sequence: reader.u32()?,
            timestamp: reader.u32()?,
            age: Duration::from_micros(u64::from(reader.u32()?)),
            extensions: ForwardedExtensions {
                audio_level: reader.flagged(flags & FLAG_AUDIO_LEVEL)?.map(|[v]| v),
                capture_time: reader.flagged(flags & FLAG_CAPTURE_TIME)?,
            },
            dependencies: match reader.flagged(flags & FLAG_DEPENDENCIES)? {
                Some([len]) => reader.0.split_off(..usize::from(len))?,
                None => &[],
            },
        };
        Some(media)
    };
    let media = head().ok_or(Discard::Truncated)?;
    if media.clock_rate == 0 {
        return Err(Discard::Malformed);
    }
    Ok((media, reader.0))
}

fn parse_proxied(direction: Direction, mut reader: Reader<'_>) -> Result<Message<'_>, Discard> {
    let head = reader.array().ok_or(Discard::Truncated)?;
    Ok(Message::Proxied(
        ProxyHeader::read(direction, head),
        reader.0,
    ))
}

fn parse_status(mut reader: Reader<'_>) -> Option<Status> {
    let track = reader.track()?;
    let [live, flags] = reader.array()?;
    let clock = if flags & 2 == 0 {
        None
    } else {
        Some(Clock {
            layer: reader.byte()?,
            ntp: reader.u64()?,
            rtp: reader.u32()?,
            age: Duration::from_micros(u64::from(reader.u32()?)),
        })
    };
    let details = if flags & 4 == 0 {
        None
    } else {
        let mut rates = [Rates::default(); 6];
        for rate in rates.as_flattened_mut() {
            let [high, low, fps] = reader.array()?;
            let bitrate = Bitrate(u64::from(u16::from_be_bytes([high, low])) * 1_000);
            *rate = Rate { bitrate, fps };
        }
        let quality = Some(reader.byte()?).filter(|points| *points > 0);
        let quality = quality.map(ConnectionQuality::new);
        Some(Details { rates, quality })
    };
    Some(Status {
        details,
        track,
        live,
        is_muted: flags & 1 != 0,
        ignores_pli: flags & 8 != 0,
        clock,
    })
}

/// Writes a media message; returns its length, 0 if it does not fit.
pub fn write_media(buffer: &mut [u8], media: &Media<'_>, payload: &[u8]) -> usize {
    let extensions = &media.extensions;
    let flags = flag(media.marker, FLAG_MARKER)
        | flag(media.is_repair, FLAG_REPAIR)
        | flag(extensions.audio_level.is_some(), FLAG_AUDIO_LEVEL)
        | flag(extensions.capture_time.is_some(), FLAG_CAPTURE_TIME)
        | flag(!media.dependencies.is_empty(), FLAG_DEPENDENCIES);
    let mut writer = Writer::new(buffer, MEDIA);
    writer.track(media.track);
    writer.put(&[
        media.layer,
        media.generation,
        media.codec as u8,
        (media.clock_rate / 1_000) as u8,
        flags,
    ]);
    writer.put(&media.sequence.to_be_bytes());
    writer.put(&media.timestamp.to_be_bytes());
    writer.put(&micros(media.age));
    if let Some(level) = extensions.audio_level {
        writer.put(&[level]);
    }
    if let Some(time) = extensions.capture_time {
        writer.put(&time);
    }
    if !media.dependencies.is_empty() {
        writer.put(&[media.dependencies.len() as u8]);
        writer.put(media.dependencies);
    }
    writer.put(payload);
    writer.finish()
}

/// Writes a [`Message::Redundant`]; returns its length, 0 if it does not fit.
pub fn write_redundant(buffer: &mut [u8], [previous, new]: [(Media<'_>, &[u8]); 2]) -> usize {
    let Some((head, rest)) = buffer.split_first_chunk_mut() else {
        return 0;
    };
    let first = write_media(rest, &previous.0, previous.1);
    let second = write_media(&mut rest[first..], &new.0, new.1);
    let [high, low] = (first as u16).to_be_bytes();
    *head = [REDUNDANT, high, low];
    if first == 0 || second == 0 {
        0
    } else {
        head.len() + first + second
    }
}

/// Writes a [`Message::Parity`]; returns its length, 0 if it does not fit.
pub fn write_parity(buffer: &mut [u8], parity: &Parity, bytes: &[u8]) -> usize {
    let mut writer = Writer::new(buffer, PARITY);
    writer.track(parity.track);
    writer.put(&[parity.layer, parity.generation]);
    writer.put(&parity.group.first.to_be_bytes());
    writer.put(&parity.group.mask.to_be_bytes());
    writer.put(&micros(parity.age));
    writer.put(bytes);
    writer.finish()
}

/// Writes a message with up to [`LAYER_REQUESTS_MAX`] layer requests.
pub fn write_layer_requests(buffer: &mut [u8], requests: &[LayerRequest]) -> usize {
    let mut writer = Writer::new(buffer, LAYER_REQUEST);
    for request in &requests[..requests.len().min(LAYER_REQUESTS_MAX)] {
        writer.track(request.track);
        writer.put(&[
            request.layers,
            request.key_frames,
            request.qualities[0],
            request.qualities[1],
            request.fraction_lost,
        ]);
    }
    writer.finish()
}

/// Writes a NACK for ascending extended sequence numbers. Returns its length and the number of
/// `sequences` included.
pub fn write_nack(
    buffer: &mut [u8],
    track: TrackRef,
    layer: u8,
    sequences: &[u64],
) -> (usize, usize) {
    let mut writer = Writer::new(buffer, NACK);
    writer.track(track);
    writer.put(&[layer]);
    let mut taken = 0;
    for _ in 0..NACK_PAIRS_MAX {
        let Some(&first) = sequences.get(taken) else {
            break;
        };
        taken += 1;
        let mut mask = 0_u32;
        while let Some(next) = sequences.get(taken).map(|next| next - first)
            && next <= 32
        {
            mask |= 1 << (next - 1);
            taken += 1;
        }
        writer.put(&(first as u32).to_be_bytes());
        writer.put(&mask.to_be_bytes());
    }
    (writer.finish(), taken)
}

/// Writes a track status message and returns its length.
pub fn write_status(buffer: &mut [u8], status: &Status) -> usize {
    let mut writer = Writer::new(buffer, STATUS);
    writer.track(status.track);
    writer.put(&[
        status.live,
        flag(status.is_muted, 1)
            | flag(status.clock.is_some(), 2)
            | flag(status.details.is_some(), 4)
            | flag(status.ignores_pli, 8),
    ]);
    if let Some(clock) = &status.clock {
        writer.put(&[clock.layer]);
        writer.put(&clock.ntp.to_be_bytes());
        writer.put(&clock.rtp.to_be_bytes());
        writer.put(&micros(clock.age));
    }
    if let Some(details) = &status.details {
        for rate in details.rates.as_flattened() {
            let kbit = u16::try_from(rate.bitrate.0.div_ceil(1_000)).unwrap_or(u16::MAX);
            writer.put(&kbit.to_be_bytes());
            writer.put(&[rate.fps]);
        }
        writer.put(&[details.quality.map_or(0, ConnectionQuality::points)]);
    }
    writer.finish()
}

/// Writes a ping message and returns its length.
pub fn write_ping(buffer: &mut [u8], number: u64) -> usize {
    let mut writer = Writer::new(buffer, PING);
    writer.put(&number.to_be_bytes());
    writer.finish()
}

/// Writes a pong that echoes the ping's `number`, and returns its length.
pub fn write_pong(buffer: &mut [u8], number: u64) -> usize {
    let mut writer = Writer::new(buffer, PONG);
    writer.put(&number.to_be_bytes());
    writer.finish()
}

/// Writes a message that carries a client datagram between a previous and a new home. Returns the
/// message length, or 0 if it does not fit.
pub fn write_proxied(buffer: &mut [u8], proxy_header: &ProxyHeader, datagram: &[u8]) -> usize {
    let kind = match proxy_header.direction {
        Direction::Up => CLIENT_UP,
        Direction::Down => CLIENT_DOWN,
        Direction::Done => CLIENT_DONE,
        Direction::DownVideo => CLIENT_VIDEO,
        Direction::Congested => CLIENT_CONGESTED,
    };
    let mut writer = Writer::new(buffer, kind);
    writer.put(&proxy_header.head());
    writer.put(datagram);
    writer.finish()
}

fn flag(is_set: bool, bit: u8) -> u8 {
    if is_set { bit } else { 0 }
}

fn micros(duration: Duration) -> [u8; 4] {
    u32::try_from(duration.as_micros())
        .unwrap_or(u32::MAX)
        .to_be_bytes()
}

struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*bytes)
    }

    /// Reads an optional field. Returns `Some(None)` if its flag is clear, and `None` if it is
    /// truncated.
    fn flagged<const N: usize>(&mut self, flag_bit: u8) -> Option<Option<[u8; N]>> {
        if flag_bit == 0 {
            Some(None)
        } else {
            self.array().map(Some)
        }
    }

    fn byte(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    fn track(&mut self) -> Option<TrackRef> {
        Some(TrackRef {
            hash: self.u64()?,
            epoch: self.u64()?,
        })
    }
}

struct Writer<'a> {
    buffer: &'a mut [u8],
    len: usize,
    fits: bool,
}

impl<'a> Writer<'a> {
    fn new(buffer: &'a mut [u8], kind: u8) -> Self {
        let mut writer = Self {
            buffer,
            len: 0,
            fits: true,
        };
        writer.put(&[kind]);
        writer
    }

    fn put(&mut self, bytes: &[u8]) {
        let end = self.len + bytes.len();
        match self.buffer.get_mut(self.len..end) {
            Some(slot) => {
                slot.copy_from_slice(bytes);
                self.len = end;
            }
            None => self.fits = false,
        }
    }

    fn track(&mut self, track: TrackRef) {
        self.put(&track.hash.to_be_bytes());
        self.put(&track.epoch.to_be_bytes());
    }

    fn finish(self) -> usize {
        if self.fits { self.len } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TRACK: TrackRef = TrackRef {
        hash: 0x0102_0304_0506_0708,
        epoch: 9,
    };

    #[test]
    fn relay_media_message_round_trips() {
        for flags in 0..8_u8 {
            let media = Media {
                track: TRACK,
                layer: 2,
                generation: 200,
                codec: Codec::Vp8,
                clock_rate: 90_000,
                marker: flags & 1 != 0,
                is_repair: flags & 2 != 0,
                extensions: ForwardedExtensions {
                    audio_level: (flags & 1 != 0).then_some(7),
                    capture_time: (flags & 4 != 0).then_some([1; 8]),
                },
                dependencies: if flags & 2 != 0 { &[1, 2, 3] } else { &[] },
                sequence: 70_000,
                timestamp: u32::MAX,
                age: Duration::from_micros(1_234),
            };
            let mut buffer = [0; 100];
            let len = write_media(&mut buffer, &media, b"payload");
            let Ok(Message::Media(read, payload)) = parse(&buffer[..len]) else {
                panic!("not media");
            };
            assert_eq!(read, media);
            assert_eq!(payload, b"payload");
            assert_eq!(write_media(&mut buffer[..40], &media, b"payload"), 0);
        }
    }

    #[test]
    fn relay_control_messages_round_trip() {
        let mut buffer = [0; 1_200];
        let clock = Clock {
            layer: 1,
            ntp: 5,
            rtp: 6,
            age: Duration::from_millis(7),
        };
        for clock in [None, Some(clock)] {
            let status = Status {
                track: TRACK,
                live: 5,
                is_muted: clock.is_none(),
                ignores_pli: clock.is_some(),
                details: clock.map(|_| Details {
                    rates: [[Rate {
                        bitrate: Bitrate(7_000),
                        fps: 8,
                    }; 3]; 6],
                    quality: Some(ConnectionQuality::LOST),
                }),
                clock,
            };
            let len = write_status(&mut buffer, &status);
            assert!(matches!(parse(&buffer[..len]), Ok(Message::Status(read)) if read == status));
        }
        let request = LayerRequest {
            track: TRACK,
            layers: 4,
            key_frames: 4,
            qualities: [2, 3],
            fraction_lost: 12,
        };
        let len = write_layer_requests(&mut buffer, &[request; LAYER_REQUESTS_MAX + 3]);
        let Ok(Message::LayerRequest(requests)) = parse(&buffer[..len]) else {
            panic!("not a layer request");
        };
        assert_eq!(
            requests.collect::<Vec<_>>(),
            vec![request; LAYER_REQUESTS_MAX]
        );
        let len = write_ping(&mut buffer, 77);
        assert!(matches!(parse(&buffer[..len]), Ok(Message::Ping(77))));
        let len = write_pong(&mut buffer, 78);
        assert!(matches!(parse(&buffer[..len]), Ok(Message::Pong(78))));
    }

    proptest! {
        #[test]
        fn relay_nack_message_round_trips(start in 0_u64..1 << 40, steps in proptest::collection::vec(1_u64..60, 1..100)) {
            let mut next = start;
            let sequences: Vec<u64> = steps.iter().map(|step| { next += step; next }).collect();
            let mut buffer = [0; 1_200];
            let (len, taken) = write_nack(&mut buffer, TRACK, 1, &sequences);
            prop_assert!(taken > 0);
            let Ok(Message::Nack { track: TRACK, layer: 1, sequences: read }) = parse(&buffer[..len]) else {
                return Err(TestCaseError::fail("not a NACK"));
            };
            let mut all = vec![];
            read.for_each(|sequence| all.push(sequence));
            let expected: Vec<u32> = sequences[..taken].iter().map(|s| *s as u32).collect();
            prop_assert_eq!(all, expected);
        }

        #[test]
        fn relay_message_parser_never_panics_on_arbitrary_bytes(
            kind in 0..=PARITY + 1, mut bytes in proptest::collection::vec(any::<u8>(), 0..120)
        ) {
            let _ = parse(&bytes);
            if let Some(first) = bytes.first_mut() {
                *first = kind;
            }
            match parse(&bytes) {
                Ok(Message::LayerRequest(requests)) => { requests.count(); }
                Ok(Message::Nack { sequences, .. }) => sequences.for_each(|_| ()),
                _ => (),
            }
        }
    }
}
