//! Decodes audio streams, adds them up, and encodes the sum as stereo Opus. Times are samples at 48 kHz.

use audio_codec_algorithms::{decode_alaw, decode_ulaw};
use bytes::Bytes;
use opus::{Application, Bitrate, Channels, Decoder, Encoder};

use crate::container::{Frame, OPUS_FRAME, opus_samples};
use crate::jitter::Packet;

const RATE: u32 = 48_000;
/// The longest loss that is concealed: 100 ms. The mixer gets packets this long before it encodes them.
pub(crate) const CONCEAL_MAX: i64 = 5 * OPUS_FRAME;
/// Opus conceals multiples of 2.5 ms.
const CONCEAL_UNIT: i64 = 120;
/// Samples below half the step of 16-bit audio are silence.
const SILENCE_MAX: f32 = 1.0 / 65_536.0;
/// Number of silent frames that are encoded, until the encoder's delay and overlap are empty.
const SILENT_FRAMES: u32 = 3;
/// Maximum size of an Opus packet with one frame (RFC 6716 §3.2.1).
const PACKET_BYTES_MAX: usize = 1276;

/// A codec that the mixer decodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AudioCodec {
    /// Opus, without RED.
    Opus,
    /// G.711 µ-law.
    Pcmu,
    /// G.711 A-law.
    Pcma,
}

impl AudioCodec {
    /// Returns the codec of a lower-case MIME type.
    pub fn from_mime(mime: &str) -> Option<Self> {
        match mime {
            "audio/opus" => Some(Self::Opus),
            "audio/pcmu" => Some(Self::Pcmu),
            "audio/pcma" => Some(Self::Pcma),
            _ => None,
        }
    }

    /// Returns the RTP clock rate in Hz.
    pub const fn clock_rate(self) -> u32 {
        match self {
            Self::Opus => 48_000,
            Self::Pcmu | Self::Pcma => 8000,
        }
    }
}

/// The channels of the file that get a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    /// Both. A stereo stream stays stereo.
    Both,
    /// The first.
    Left,
    /// The second.
    Right,
}

/// The decoder of one stream.
pub(crate) struct Input {
    codec: AudioCodec,
    side: Side,
    /// Created for the first packet, because it is large.
    opus: Option<Decoder>,
    /// The time after the last mixed sample, and that sample.
    end: i64,
    last: [f32; 2],
}

impl Input {
    pub(crate) const fn new(codec: AudioCodec, side: Side) -> Self {
        Self {
            codec,
            side,
            opus: None,
            end: 0,
            last: [0.0; 2],
        }
    }

    /// Returns the number of samples at 48 kHz for each tick of the RTP clock.
    pub(crate) const fn scale(&self) -> u32 {
        RATE / self.codec.clock_rate()
    }

    /// Returns the length of a packet's sound.
    pub(crate) fn samples(&self, payload: &[u8]) -> i64 {
        match self.codec {
            AudioCodec::Opus => opus_samples(payload),
            _ => payload.len() as i64 * i64::from(self.scale()),
        }
    }

    fn channels(&self) -> usize {
        1 + usize::from(self.codec == AudioCodec::Opus)
    }

    /// Decodes `samples` from a packet or, with `is_lost`, those before it.
    fn decode(
        &mut self,
        payload: &[u8],
        samples: i64,
        is_lost: bool,
        pcm: &mut Vec<f32>,
    ) -> Option<()> {
        pcm.clear();
        let expand = match self.codec {
            AudioCodec::Opus => return self.decode_opus(payload, samples as usize, is_lost, pcm),
            _ if is_lost => return None,
            AudioCodec::Pcmu => decode_ulaw,
            AudioCodec::Pcma => decode_alaw,
        };
        pcm.extend(
            payload
                .iter()
                .map(|byte| f32::from(expand(*byte)) / 32_768.0),
        );
        Some(())
    }

    fn decode_opus(
        &mut self,
        payload: &[u8],
        samples: usize,
        is_lost: bool,
        pcm: &mut Vec<f32>,
    ) -> Option<()> {
        if self.opus.is_none() {
            self.opus = Decoder::new(RATE, Channels::Stereo).ok();
        }
        pcm.resize(samples * 2, 0.0);
        let decoded = self
            .opus
            .as_mut()?
            .decode_float(payload, pcm, is_lost)
            .ok()?;
        (decoded == samples && samples > 0).then_some(())
    }
}

pub(crate) struct Mixer {
    encoder: Encoder,
    /// The time of the first sample in `sum`.
    pub(crate) time: i64,
    pub(crate) sum: Vec<[f32; 2]>,
    pcm: Vec<f32>,
    silent_frames: u32,
}

impl Mixer {
    pub(crate) fn new(bitrate_bps: u32) -> Self {
        let encoder =
            Encoder::new(RATE, Channels::Stereo, Application::Audio).and_then(|mut encoder| {
                // libopus clamps any positive bitrate to its range.
                encoder.set_bitrate(Bitrate::Bits(
                    bitrate_bps.try_into().unwrap_or(i32::MAX).max(1),
                ))?;
                // A variable bitrate overshoots a low target by a third.
                encoder.set_vbr(bitrate_bps >= 20_000)?;
                encoder.set_complexity(3)?;
                Ok(encoder)
            });
        Self {
            encoder: encoder.expect("libopus accepts these settings"),
            time: 0,
            sum: Vec::new(),
            pcm: Vec::new(),
            silent_frames: 0,
        }
    }

    /// Adds a packet. Returns `None` if it is malformed, and false if it is too late.
    pub(crate) fn add(
        &mut self,
        input: &mut Input,
        packet: &Packet,
        follows_loss: bool,
    ) -> Option<bool> {
        let samples = packet.length;
        if packet.time + samples / 2 < input.end.max(self.time) {
            return Some(false);
        }
        let gap = packet.time - input.end;
        let lost = (gap + CONCEAL_UNIT / 2) / CONCEAL_UNIT * CONCEAL_UNIT;
        if follows_loss
            && (1..=CONCEAL_MAX).contains(&lost)
            && input
                .decode(&packet.payload, lost, true, &mut self.pcm)
                .is_some()
        {
            self.add_pcm(input, input.end, packet.time);
        }
        input.decode(&packet.payload, samples, false, &mut self.pcm)?;
        // The jitter buffer corrects drift by up to 1 % of a packet. Stretching the packet over that difference
        // avoids a gap or a cut.
        let is_drift = (packet.time - input.end).abs() <= samples / 50;
        self.add_pcm(
            input,
            if is_drift { input.end } else { packet.time },
            packet.time + samples,
        );
        Some(true)
    }

    /// Adds the decoded samples from `start` to `end`. Linear interpolation fits them into that time.
    fn add_pcm(&mut self, input: &mut Input, start: i64, end: i64) {
        let channels = input.channels();
        let count = self.pcm.len() / channels;
        let sample = |index: usize| {
            let [left, right] =
                [index * channels, (index + 1) * channels - 1].map(|at| self.pcm[at]);
            match input.side {
                Side::Both => [left, right],
                Side::Left => [(left + right) / 2.0, 0.0],
                Side::Right => [0.0, (left + right) / 2.0],
            }
        };
        let length = (end - start) as usize;
        let first = start.max(input.end).max(self.time);
        if first < end {
            let range = (first - self.time) as usize..(end - self.time) as usize;
            self.sum.resize(self.sum.len().max(range.end), [0.0; 2]);
            for (sum, index) in self.sum[range].iter_mut().zip((first - start) as usize..) {
                let value = if length == count {
                    sample(index)
                } else {
                    let next = ((index + 1) * count - 1) / length;
                    let weight = ((index + 1) * count - next * length) as f32 / length as f32;
                    let before = next.checked_sub(1).map_or(input.last, sample);
                    [0, 1].map(|at| before[at] + (sample(next)[at] - before[at]) * weight)
                };
                *sum = [sum[0] + value[0], sum[1] + value[1]];
            }
        }
        input.last = sample(count - 1);
        input.end = end;
    }

    /// Encodes the next 20 ms. Returns `None` in a silence, which the container fills.
    pub(crate) fn encode(&mut self) -> Option<Frame> {
        const SAMPLES: usize = OPUS_FRAME as usize;
        let time = self.time;
        self.time += OPUS_FRAME;
        self.sum.resize(self.sum.len().max(SAMPLES), [0.0; 2]);
        self.pcm.clear();
        self.pcm.extend(
            self.sum[..SAMPLES]
                .as_flattened()
                .iter()
                .map(|sample| sample.clamp(-1.0, 1.0)),
        );
        self.sum.drain(..SAMPLES);
        let is_silent = self.pcm.iter().all(|sample| sample.abs() < SILENCE_MAX);
        self.silent_frames = if is_silent {
            self.silent_frames.saturating_add(1)
        } else {
            0
        };
        if self.silent_frames > SILENT_FRAMES {
            return None;
        }
        let mut packet = [0; PACKET_BYTES_MAX];
        let length = self.encoder.encode_float(&self.pcm, &mut packet).ok()?;
        Some(Frame::opus(time, Bytes::copy_from_slice(&packet[..length])))
    }
}
