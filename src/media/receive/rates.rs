//! Measures the bitrate and frame rate of each temporal layer of a stream.

use std::time::{Duration, Instant};

use flotilla_model::unit::Bitrate;

/// Number of temporal layers told apart. Higher ones count as the last.
pub const TEMPORAL_LAYERS_MAX: usize = 3;
/// Bytes that the headers of IP, UDP, RTP and SRTP add to a typical payload.
const HEADERS_LEN: u64 = 68;
/// Length of one measurement. It holds several periods of the temporal pattern.
const WINDOW: Duration = Duration::from_millis(500);

/// The rates of a stream up to and including one temporal layer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rate {
    /// The bitrate on the network, with all headers.
    pub bitrate: Bitrate,
    /// Frames per second.
    pub fps: u8,
}

impl Rate {
    /// Returns the bits per second without headers, for a stream with one packet per frame.
    #[must_use]
    pub fn payload_bps(self) -> u64 {
        self.bitrate
            .0
            .saturating_sub(8 * HEADERS_LEN * u64::from(self.fps))
    }
}

/// The cumulative rates by temporal layer. All are zero until they have been measured.
pub type Rates = [Rate; TEMPORAL_LAYERS_MAX];

/// Moving averages of a stream's [`Rates`], over about one second.
#[derive(Debug, Default)]
pub struct RateMeter {
    since: Option<Instant>,
    bytes: [u64; TEMPORAL_LAYERS_MAX],
    frames: [u32; TEMPORAL_LAYERS_MAX],
    /// Bits and frames per second of each temporal layer alone.
    averages: Option<[(f64, f64); TEMPORAL_LAYERS_MAX]>,
}

impl RateMeter {
    /// Counts a payload of `len` bytes.
    pub fn record(&mut self, now: Instant, temporal: u8, len: usize, is_new_frame: bool) {
        let layer = usize::from(temporal).min(TEMPORAL_LAYERS_MAX - 1);
        self.since.get_or_insert(now);
        self.bytes[layer] += len as u64 + HEADERS_LEN;
        self.frames[layer] += u32::from(is_new_frame);
    }

    /// Ends the current measurement if it is complete. The rates of an idle stream stay unchanged,
    /// because it needs them again when it continues.
    pub fn update(&mut self, now: Instant) {
        let elapsed = self.since.map(|since| now.saturating_duration_since(since));
        let Some(elapsed) = elapsed.filter(|elapsed| *elapsed >= WINDOW) else {
            return;
        };
        let bytes = std::mem::take(&mut self.bytes);
        let frames = std::mem::take(&mut self.frames);
        if bytes == [0; TEMPORAL_LAYERS_MAX] {
            self.since = None;
            return;
        }
        self.since = Some(now);
        let seconds = elapsed.as_secs_f64();
        self.averages = Some(std::array::from_fn(|layer| {
            let measured = (
                8.0 * bytes[layer] as f64 / seconds,
                f64::from(frames[layer]) / seconds,
            );
            let before = self.averages.map_or(measured, |averages| averages[layer]);
            let smooth = |before: f64, measured: f64| before + 0.4 * (measured - before);
            (smooth(before.0, measured.0), smooth(before.1, measured.1))
        }));
    }

    /// Returns the measured rates.
    #[must_use]
    pub fn rates(&self) -> Rates {
        let mut sum = (0.0, 0.0);
        self.averages.unwrap_or_default().map(|(bps, fps)| {
            sum = (sum.0 + bps, sum.1 + fps);
            Rate {
                bitrate: Bitrate(sum.0 as u64),
                fps: sum.1.round() as u8,
            }
        })
    }
}
