//! The codecs that the engine forwards, and their mapping to a client's payload types.
//!
//! The engine negotiates Opus, RED, G.711, VP8, H.264 in packetization mode 1, and the 8-bit 4:2:0
//! profiles of VP9, AV1 and H.265.

use flotilla_model::track::{self, Kind};

use super::{Codec, Feedback, Section};
use crate::codec::red;

/// A codec that the engine recognizes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// Opus. SDP always declares 48 kHz and two channels, even for mono.
    Opus,
    /// Opus with redundancy (RED, RFC 2198).
    Red,
    /// VP8 video (RFC 7741).
    Vp8,
    /// H.264 in packetization mode 1.
    H264(Profile),
    /// VP9, profile 0.
    Vp9,
    /// AV1, Main profile.
    Av1,
    /// H.265, Main profile.
    H265,
    /// G.711 µ-law.
    Pcmu,
    /// G.711 A-law.
    Pcma,
}

/// H.264 profiles, grouped by the decoder capabilities that they require.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Profile {
    /// Constrained baseline, which every decoder supports.
    ConstrainedBaseline,
    /// The H.264 Baseline profile.
    Baseline,
    /// The H.264 Main profile.
    Main,
    /// The H.264 High and Constrained High profiles.
    High,
}

impl Format {
    /// MIME type in lower case.
    #[must_use]
    pub fn mime(self) -> &'static str {
        match self {
            Self::Opus => "audio/opus",
            Self::Red => "audio/red",
            Self::Vp8 => "video/vp8",
            Self::H264(_) => "video/h264",
            Self::Vp9 => "video/vp9",
            Self::Av1 => "video/av1",
            Self::H265 => "video/h265",
            Self::Pcmu => "audio/pcmu",
            Self::Pcma => "audio/pcma",
        }
    }

    /// Returns the format of an SDP payload type, if recognized.
    fn of(codec: &Codec, kind: Kind) -> Option<Self> {
        let named = |name: &str| codec.name.eq_ignore_ascii_case(name);
        let is_default = |key: &str, default: &str| {
            parameter(&codec.fmtp, key).is_none_or(|value| value == default)
        };
        match (kind, codec.clock_rate) {
            (Kind::Audio, 8_000) if named("PCMU") => Some(Self::Pcmu),
            (Kind::Audio, 8_000) if named("PCMA") => Some(Self::Pcma),
            (Kind::Audio, 48_000) if named("opus") && codec.channels == 2 => Some(Self::Opus),
            (Kind::Audio, 48_000) if named("red") && codec.channels == 2 => Some(Self::Red),
            (Kind::Video, 90_000) if named("VP8") => Some(Self::Vp8),
            (Kind::Video, 90_000) if named("VP9") => {
                is_default("profile-id", "0").then_some(Self::Vp9)
            }
            (Kind::Video, 90_000) if named("AV1") => {
                is_default("profile", "0").then_some(Self::Av1)
            }
            (Kind::Video, 90_000) if named("H265") => (is_default("profile-id", "1")
                && is_default("sprop-max-don-diff", "0"))
            .then_some(Self::H265),
            (Kind::Video, 90_000) if named("H264") => h264(&codec.fmtp),
            _ => None,
        }
    }

    /// Returns the codec for a MIME type and its fmtp parameters, if recognized.
    #[must_use]
    pub fn from_mime(mime: &str, fmtp: &str) -> Option<Self> {
        let is = |name: &str| mime.eq_ignore_ascii_case(name);
        if is("audio/opus") {
            Some(if track::is_red(fmtp) {
                Self::Red
            } else {
                Self::Opus
            })
        } else if is("video/h264") {
            // Assume the most common profile until the track's parameters are known.
            Some(h264(fmtp).unwrap_or(Self::H264(Profile::ConstrainedBaseline)))
        } else {
            FORWARDED.into_iter().find(|format| is(format.mime()))
        }
    }
}

/// A set of the formats that the engine forwards, as selected by `room.enabled_codecs`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FormatSet([bool; FORWARDED.len()]);

const FORWARDED: [Format; 12] = [
    Format::Opus,
    Format::Red,
    Format::Pcmu,
    Format::Pcma,
    Format::Vp8,
    Format::H264(Profile::ConstrainedBaseline),
    Format::H264(Profile::Baseline),
    Format::H264(Profile::Main),
    Format::H264(Profile::High),
    Format::Vp9,
    Format::Av1,
    Format::H265,
];

impl FormatSet {
    /// Every format that the engine forwards.
    pub const ALL: Self = Self([true; FORWARDED.len()]);
    /// No format.
    pub const EMPTY: Self = Self([false; FORWARDED.len()]);

    /// Adds the formats of a MIME type. An `fmtp` that names an H.264 profile selects only that one.
    #[must_use]
    pub fn with(mut self, mime: &str, fmtp: &str) -> Self {
        let only = parameter(fmtp, "profile-level-id").and_then(|_| h264(fmtp));
        for (is_set, format) in self.0.iter_mut().zip(FORWARDED) {
            *is_set |=
                mime.eq_ignore_ascii_case(format.mime()) && only.is_none_or(|only| only == format);
        }
        self
    }

    /// Removes one format.
    pub(crate) fn without(mut self, format: Format) -> Self {
        for (is_set, own) in self.0.iter_mut().zip(FORWARDED) {
            *is_set &= own != format;
        }
        self
    }

    /// Removes the codecs that are not in the set.
    pub(crate) fn restrict(self, codecs: &mut Vec<Accepted>) {
        codecs.retain(|codec| self.formats().any(|format| format == codec.format));
        // RED carries Opus, so it is useless alone.
        if codecs.iter().all(|codec| codec.format != Format::Opus) {
            codecs.retain(|codec| codec.format != Format::Red);
        }
    }

    /// Returns whether a track can be sent in a format of the set, with the fallbacks of [`select`].
    pub(crate) fn can_send(self, kind: Kind, format: Option<Format>) -> bool {
        self.formats().any(|own| match (kind, format) {
            (Kind::Audio, None) => own != Format::Red && own.mime().starts_with("audio/"),
            (_, Some(Format::Red)) => own == Format::Opus,
            (Kind::Video, None) => own.mime().starts_with("video/"),
            (_, Some(format)) => own.mime() == format.mime(),
        })
    }

    fn formats(self) -> impl Iterator<Item = Format> {
        let flagged = FORWARDED.into_iter().zip(self.0);
        flagged.filter_map(|(format, is_set)| is_set.then_some(format))
    }
}

/// A payload type that both the client and the engine support.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Accepted {
    /// RTP payload type.
    pub pt: u8,
    /// The associated RTX payload type.
    pub rtx_pt: Option<u8>,
    /// The codec that this payload type carries.
    pub format: Format,
    /// The encoding name, in the client's spelling.
    pub name: String,
    /// RTP clock rate in Hz.
    pub clock_rate: u32,
    /// Number of audio channels.
    pub channels: u8,
    /// The `a=fmtp` parameters.
    pub fmtp: String,
    /// The RTCP feedback types that both sides support.
    pub feedback: Feedback,
}

impl Accepted {
    /// Returns the fmtp without `x-google-*` parameters, which only configure the client's encoder.
    #[must_use]
    pub fn plain_fmtp(&self) -> String {
        let mut plain = String::with_capacity(self.fmtp.len());
        for parameter in parameters(&self.fmtp) {
            if !parameter.starts_with("x-google-") {
                if !plain.is_empty() {
                    plain.push(';');
                }
                plain.push_str(parameter);
            }
        }
        plain
    }
}

/// Returns the supported payload types of a client's SDP media section, in the client's order.
#[must_use]
pub fn accept(section: &Section, kind: Kind) -> Vec<Accepted> {
    let mut accepted = Vec::new();
    for codec in section.codecs.iter() {
        let assumed = || assumed_format(section, codec, kind);
        let Some(format) = Format::of(codec, kind).or_else(assumed) else {
            continue;
        };
        let rtx = section.codecs.iter().find(|rtx| {
            rtx.name.eq_ignore_ascii_case("rtx")
                && rtx.clock_rate == codec.clock_rate
                && parameter(&rtx.fmtp, "apt").and_then(|apt| apt.parse().ok()) == Some(codec.pt)
        });
        accepted.push(Accepted {
            pt: codec.pt,
            rtx_pt: rtx.map(|rtx| rtx.pt),
            format,
            name: codec.name.clone(),
            clock_rate: codec.clock_rate,
            channels: codec.channels,
            fmtp: codec.fmtp.clone(),
            feedback: codec.feedback,
        });
    }
    // Accept the redundant audio format (RED) only if it carries Opus.
    let opus: Vec<u8> = accepted
        .iter()
        .filter(|codec| codec.format == Format::Opus)
        .map(|codec| codec.pt)
        .collect();
    accepted.retain(|codec| {
        codec.format != Format::Red
            || red::block_type(&codec.fmtp).is_some_and(|pt| opus.contains(&pt))
    });
    accepted
}

/// Returns the format that a receiver means although it omits a parameter. GStreamer 1.28 omits the
/// channels of Opus and the packetization mode of H.264.
fn assumed_format(section: &Section, codec: &Codec, kind: Kind) -> Option<Format> {
    let mut namesakes = (section.codecs.iter()).filter(|other| other.name == codec.name);
    if section.direction.sends() || namesakes.any(|other| Format::of(other, kind).is_some()) {
        return None;
    }
    // An explicit mode comes first, and so takes precedence.
    let completed = Codec {
        channels: 2,
        fmtp: format!("{};packetization-mode=1", codec.fmtp),
        ..codec.clone()
    };
    Format::of(&completed, kind)
}

/// Returns the codecs that the engine offers to a subscriber for this media kind.
#[must_use]
pub fn offer(kind: Kind) -> Vec<Accepted> {
    let audio = |pt, format, name: &str, fmtp: &str| {
        let is_g711 = matches!(format, Format::Pcmu | Format::Pcma);
        Accepted {
            pt,
            rtx_pt: None,
            format,
            name: name.to_owned(),
            clock_rate: if is_g711 { 8_000 } else { 48_000 },
            channels: if is_g711 { 1 } else { 2 },
            fmtp: fmtp.to_owned(),
            feedback: Feedback {
                nack: format == Format::Opus,
                ..Feedback::default()
            },
        }
    };
    let video = |pt, format, name: &str, fmtp: &str| Accepted {
        pt,
        rtx_pt: Some(pt + 1),
        format,
        name: name.to_owned(),
        clock_rate: 90_000,
        channels: 1,
        fmtp: fmtp.to_owned(),
        feedback: Feedback {
            nack: true,
            pli: true,
            fir: true,
            remb: true,
            transport_cc: true,
            receiver_rtt: true,
        },
    };
    let h264 = |pt, profile, id| {
        let fmtp = format!("level-asymmetry-allowed=1;packetization-mode=1;profile-level-id={id}");
        video(pt, Format::H264(profile), "H264", &fmtp)
    };
    match kind {
        Kind::Audio => vec![
            audio(111, Format::Opus, "opus", "minptime=10;useinbandfec=1"),
            audio(63, Format::Red, "red", "111/111"),
            audio(0, Format::Pcmu, "PCMU", ""),
            audio(8, Format::Pcma, "PCMA", ""),
        ],
        Kind::Video => vec![
            video(96, Format::Vp8, "VP8", ""),
            h264(102, Profile::ConstrainedBaseline, "42e01f"),
            h264(104, Profile::Baseline, "42001f"),
            h264(106, Profile::Main, "4d001f"),
            h264(108, Profile::High, "64001f"),
            video(98, Format::Vp9, "VP9", "profile-id=0"),
            video(100, Format::Av1, "AV1", ""),
            video(116, Format::H265, "H265", ""),
        ],
    }
}

/// Selects the payload type for sending `format`. RED falls back to Opus. H.264 falls back to a
/// superset profile and then to any profile, because most decoders support more than they
/// advertise.
#[must_use]
pub fn select(accepted: &[Accepted], format: Format) -> Option<&Accepted> {
    let exact = accepted.iter().find(|codec| codec.format == format);
    exact.or_else(|| {
        let profile = match format {
            Format::H264(profile) => profile,
            Format::Red => return select(accepted, Format::Opus),
            _ => return None,
        };
        let capable: &[Profile] = match profile {
            // Treat both profiles alike, because publishers that declare Baseline send Constrained
            // Baseline in practice.
            Profile::ConstrainedBaseline | Profile::Baseline => &[
                Profile::ConstrainedBaseline,
                Profile::Baseline,
                Profile::Main,
                Profile::High,
            ],
            Profile::Main => &[Profile::High],
            Profile::High => &[],
        };
        let capable = capable.iter().find_map(|profile| {
            accepted
                .iter()
                .find(|codec| codec.format == Format::H264(*profile))
        });
        capable.or_else(|| {
            accepted
                .iter()
                .find(|codec| matches!(codec.format, Format::H264(_)))
        })
    })
}

/// Returns the offered payload types for the lower-case `mime`, in the order that the publisher
/// should prefer. Empty if the codec was not offered.
#[must_use]
pub fn narrow(offered: &[Accepted], mime: &str) -> Vec<Accepted> {
    let mut codecs: Vec<Accepted> = offered
        .iter()
        .filter(|codec| codec.format.mime() == mime)
        .cloned()
        .collect();
    if mime == Format::Red.mime() && !codecs.is_empty() {
        // Also accept plain Opus. Publishers fall back to it when a packet is too large for RED.
        codecs.extend(narrow(offered, Format::Opus.mime()));
    }
    // Put H.264 Baseline first. Phones prefer the High profile, which not every receiver can
    // decode.
    codecs.sort_by_key(|codec| match codec.format {
        Format::H264(Profile::Main) => 1,
        Format::H264(Profile::High) => 2,
        _ => 0,
    });
    codecs
}

/// Returns the MIME type and fmtp to store for a track in the replicated state. RED is stored as
/// Opus with the parameter [`track::RED`].
#[must_use]
pub fn recorded(codecs: &[Accepted]) -> Option<(&'static str, String)> {
    let first = codecs.first()?;
    if first.format != Format::Red {
        return Some((first.format.mime(), first.plain_fmtp()));
    }
    let opus = select(codecs, Format::Opus)?;
    let fmtp = with_parameters(&opus.plain_fmtp(), &[("red", Some("1"))]);
    Some((opus.format.mime(), fmtp))
}

/// Returns `fmtp` with `changes` applied. A value of `None` removes the parameter.
#[must_use]
pub fn with_parameters(fmtp: &str, changes: &[(&str, Option<&str>)]) -> String {
    let is_kept = |parameter: &&str| {
        let key = parameter.split('=').next().unwrap_or_default();
        changes
            .iter()
            .all(|(name, _)| !key.eq_ignore_ascii_case(name))
    };
    let kept = parameters(fmtp).filter(is_kept).map(str::to_owned);
    let set = changes
        .iter()
        .filter_map(|(name, value)| Some(format!("{name}={}", (*value)?)));
    kept.chain(set).collect::<Vec<_>>().join(";")
}

/// Parses an H.264 fmtp. Requires `packetization-mode=1` and a supported profile. The default
/// profile is baseline (RFC 6184 §8.1).
fn h264(fmtp: &str) -> Option<Format> {
    if parameter(fmtp, "packetization-mode") != Some("1") {
        return None;
    }
    let Some(id) = parameter(fmtp, "profile-level-id") else {
        return Some(Format::H264(Profile::Baseline));
    };
    // FFmpeg 8.0 writes the constraint flags of Constrained Baseline with three digits.
    if id.len() == 7 && id.starts_with("42") {
        return Some(Format::H264(Profile::ConstrainedBaseline));
    }
    let bits = u32::from_str_radix(id, 16).ok()?;
    if id.len() != 6 {
        return None;
    }
    let profile = bits >> 16;
    let constraints = (bits >> 8) & 0xff;
    Some(Format::H264(match profile {
        // Baseline with `constraint_set1_flag` is Constrained Baseline.
        0x42 if constraints & 0x40 != 0 => Profile::ConstrainedBaseline,
        0x42 => Profile::Baseline,
        // Main with `constraint_set0_flag` uses only Baseline tools, so it is also Constrained
        // Baseline.
        0x4d if constraints & 0x80 != 0 => Profile::ConstrainedBaseline,
        0x4d => Profile::Main,
        0x64 => Profile::High,
        _ => return None,
    }))
}

fn parameters(fmtp: &str) -> impl Iterator<Item = &str> {
    fmtp.split(';')
        .map(str::trim)
        .filter(|parameter| !parameter.is_empty())
}

/// Returns the value of an fmtp parameter.
#[must_use]
pub fn parameter<'a>(fmtp: &'a str, name: &str) -> Option<&'a str> {
    parameters(fmtp).find_map(|parameter| {
        let (key, value) = parameter.split_once('=')?;
        key.eq_ignore_ascii_case(name).then_some(value)
    })
}
