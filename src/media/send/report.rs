//! Per-subscription RTCP state: the sender reports sent, and RTT and loss from receiver reports.
//!
//! Sender reports carry the publisher's own NTP clock, so its audio and video stay synchronized on
//! every node.

use std::time::{Duration, Instant};

use crate::rtp::rtcp::{ReferenceTime, ReportBlock};

/// Time between reception reports to publishers, and between sender reports to subscribers.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Number of recent sender reports kept for RTT calculation.
const HISTORY_LEN: usize = 8;

/// RTCP report state of one subscription.
#[derive(Debug, Default)]
pub struct Reports {
    sent: [(u32, Option<Instant>); HISTORY_LEN],
    next: usize,
    /// Smoothed RTT.
    rtt: Option<Duration>,
    /// The latest RTT sample.
    pub latest_rtt: Option<Duration>,
    /// Cumulative packets lost, from the latest receiver report.
    packets_lost: i32,
    /// Fraction lost in 1/256, from the latest receiver report.
    fraction_lost: u8,
    /// Interarrival jitter in RTP ticks, from the latest receiver report.
    pub jitter: Option<u32>,
    /// The RRTR that the next sender report answers, and its arrival time.
    pub reference_time: Option<(ReferenceTime, Instant)>,
}

impl Reports {
    /// Records that a sender report with this NTP timestamp was sent.
    pub fn sent(&mut self, now: Instant, ntp: u64) {
        self.sent[self.next % HISTORY_LEN] = ((ntp >> 16) as u32, Some(now));
        self.next += 1;
    }

    /// Updates loss and RTT from a subscriber's report block.
    pub fn received(&mut self, now: Instant, block: &ReportBlock) {
        self.jitter = Some(block.jitter);
        self.packets_lost = block.packets_lost;
        self.fraction_lost = block.fraction_lost;
        let sent = self
            .sent
            .iter()
            .find(|(ntp, at)| *ntp == block.last_report && at.is_some());
        if let Some((_, Some(at))) = sent {
            let receiver_delay = Duration::from_micros(u64::from(block.delay) * 1_000_000 / 65_536);
            let sample = now
                .saturating_duration_since(*at)
                .saturating_sub(receiver_delay);
            self.latest_rtt = Some(sample);
            self.rtt = Some(self.rtt.map_or(sample, |rtt| (rtt * 7 + sample) / 8));
        }
    }

    /// Returns whether a receiver report has arrived, which proves that the subscriber has mapped
    /// the SSRC to its media section.
    #[must_use]
    pub fn has_report(&self) -> bool {
        self.jitter.is_some()
    }

    /// Returns the smoothed RTT, if measured.
    #[must_use]
    pub fn rtt(&self) -> Option<Duration> {
        self.rtt
    }

    /// Returns the cumulative number of lost packets that the subscriber reported, clamped to zero.
    #[must_use]
    pub fn packets_lost(&self) -> u32 {
        self.packets_lost.max(0) as u32
    }

    /// Returns the fraction of packets lost in the latest receiver report, in units of 1/256.
    #[must_use]
    pub fn fraction_lost(&self) -> u8 {
        self.fraction_lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rtt_from_a_receiver_report_excludes_its_dlsr() {
        let now = crate::test_epoch();
        let mut reports = Reports::default();
        reports.sent(now, 0x0001_2345_6789_abcd);
        let block = ReportBlock {
            last_report: 0x2345_6789,
            delay: 32_768,
            fraction_lost: 9,
            packets_lost: -2,
            ..ReportBlock::default()
        };
        reports.received(now + Duration::from_millis(580), &block);
        assert_eq!(reports.rtt(), Some(Duration::from_millis(80)));
        assert!(reports.has_report());
        assert_eq!(reports.packets_lost(), 0);
        assert_eq!(reports.fraction_lost(), 9);
        let unknown = ReportBlock {
            last_report: 1,
            ..block
        };
        reports.received(now + Duration::from_secs(5), &unknown);
        assert_eq!(reports.rtt(), Some(Duration::from_millis(80)));
    }
}
