//! Benchmark scenarios: the kind of media, the transport and the number of subscribers.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Error, bail};

/// Bytes of payload of a video packet.
const VIDEO_PAYLOAD: usize = 1150;
/// Bytes of payload of 20 ms of speech at 32 kbit/s.
const AUDIO_PAYLOAD: usize = 80;
/// Packets that a microphone sends per second.
const AUDIO_RATE: f64 = 50.0;
/// Number of packets per video frame. They are sent in one burst.
const VIDEO_BURST: usize = 5;

/// A benchmark workload: one publisher's track and its number of subscribers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Scenario {
    /// Video with several large packets per frame. Holds the number of subscribers and their
    /// transport.
    Video(usize, Access),
    /// Audio with one small packet per frame. Holds the number of subscribers.
    Audio(usize),
}

/// The transport between the subscribers and the server. The publisher always uses UDP.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Access {
    Udp,
    /// ICE over TCP.
    Tcp,
    /// TURN over TLS.
    Tls,
}

impl Scenario {
    pub(crate) const fn access(self) -> Access {
        match self {
            Self::Video(_, access) => access,
            Self::Audio(_) => Access::Udp,
        }
    }

    pub(crate) const fn subscribers(self) -> usize {
        match self {
            Self::Video(count, _) | Self::Audio(count) => count,
        }
    }

    pub(crate) const fn mime(self) -> &'static str {
        match self {
            Self::Video(..) => "video/VP8",
            Self::Audio(_) => "audio/opus",
        }
    }

    pub(crate) const fn payload_len(self) -> usize {
        match self {
            Self::Video(..) => VIDEO_PAYLOAD,
            Self::Audio(_) => AUDIO_PAYLOAD,
        }
    }

    pub(crate) const fn burst(self) -> usize {
        match self {
            Self::Video(..) => VIDEO_BURST,
            Self::Audio(_) => 1,
        }
    }

    /// Returns the publisher's packets per second. For video, `rate` is the total over all
    /// subscribers.
    pub(crate) fn published_rate(self, rate: usize) -> f64 {
        match self {
            Self::Video(count, _) => rate as f64 / count as f64,
            Self::Audio(_) => AUDIO_RATE,
        }
    }

    /// Ticks of the RTP clock per second.
    pub(crate) const fn clock_rate(self) -> f64 {
        match self {
            Self::Video(..) => 90_000.0,
            Self::Audio(_) => 48_000.0,
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, count) = match self {
            Self::Video(count, Access::Udp) => ("video", count),
            Self::Video(count, Access::Tcp) => ("tcp", count),
            Self::Video(count, Access::Tls) => ("tls", count),
            Self::Audio(count) => ("audio", count),
        };
        f.pad(&format!("{what}:{count}"))
    }
}

impl FromStr for Scenario {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let (what, count) = text.split_once(':').context("video:250 or audio:500")?;
        let count = count.parse().context("a number of subscribers")?;
        match what {
            "video" => Ok(Self::Video(count, Access::Udp)),
            "tcp" => Ok(Self::Video(count, Access::Tcp)),
            "tls" => Ok(Self::Video(count, Access::Tls)),
            "audio" => Ok(Self::Audio(count)),
            other => bail!("{other} is not video, tcp, tls or audio"),
        }
    }
}
