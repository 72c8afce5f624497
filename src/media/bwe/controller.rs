//! Wraps `goog_cc`, a port of libwebrtc's congestion controller.
//!
//! The library estimates from delay, loss and probe results. It never learns that the network is
//! available, so it asks for no probes: [`super::probe`] sends them only when a layer could rise.

use goog_cc::network_control::{NetworkControllerConfig, NetworkControllerInterface};
use goog_cc::transport::{
    self, NetworkControlUpdate, PacedPacketInfo, ProcessInterval, SentPacket,
    TargetRateConstraints, TransportPacketsFeedback,
};
use goog_cc::units::{DataRate, DataSize, Timestamp};
use goog_cc::{GoogCcConfig, GoogCcNetworkController};

use super::history::{History, PacketResult};
use super::probe::{self, Cluster};
use crate::contain::contain;

/// Bounds of the estimate, in bits per second.
const RATE_MIN: u64 = 30_000;
const RATE_MAX: u64 = 200_000_000;
/// Added to all times, in microseconds. The library compares them with its own uptime, and this
/// offset makes that comparison the same in every run.
const TIME_OFFSET: i64 = 1 << 50;

pub(super) struct Controller {
    library: GoogCcNetworkController,
    target: u64,
    /// The history's total size when the library last heard of sent packets.
    bytes_sent: Option<u64>,
    /// The latest time passed to the library, which must not go backwards.
    time: i64,
}

fn timestamp(time: i64) -> Timestamp {
    Timestamp::from_micros(TIME_OFFSET + time)
}

impl Controller {
    /// Starts at `start_bps`. `time` is in microseconds on the history's clock.
    pub(super) fn new(time: i64, start_bps: u64) -> Box<Self> {
        let target = start_bps.clamp(RATE_MIN, RATE_MAX);
        let rate = |bps: u64| Some(DataRate::from_bits_per_sec(bps as i64));
        let mut config = NetworkControllerConfig {
            constraints: TargetRateConstraints {
                at_time: timestamp(time),
                min_data_rate: rate(RATE_MIN),
                max_data_rate: rate(RATE_MAX),
                starting_rate: rate(target),
            },
            ..NetworkControllerConfig::default()
        };
        // This estimator takes two thirds of the library's CPU time, and changes little.
        config
            .field_trials
            .robust_throughput_estimator_settings
            .enabled = false;
        // Without `feedback_only`, the library ignores the losses in transport-cc feedback.
        let mut library = GoogCcNetworkController::new(
            config,
            GoogCcConfig {
                feedback_only: true,
            },
        );
        // The constraints take effect at the first interval.
        library.on_process_interval(interval(time));
        Box::new(Self {
            library,
            target,
            bytes_sent: None,
            time,
        })
    }

    /// Returns the estimate in bits per second.
    pub(super) const fn target(&self) -> u64 {
        self.target
    }

    /// Reports the bytes sent since the last call, and runs the library's timer.
    pub(super) fn process(&mut self, time: i64, history: &History) {
        let (bytes, last_at) = history.total();
        let size = bytes - self.bytes_sent.replace(bytes).unwrap_or(bytes);
        if size > 0 {
            let sent = SentPacket {
                send_time: timestamp(last_at),
                size: DataSize::from_bytes(size as i64),
                ..SentPacket::default()
            };
            self.call(time, |library, _| library.on_sent_packet(sent));
        }
        self.call(time, |library, time| {
            library.on_process_interval(interval(time))
        });
    }

    pub(super) fn handle_feedback(
        &mut self,
        time: i64,
        results: &[PacketResult],
        cluster: Option<&Cluster>,
    ) {
        let results = results.iter().map(|result| {
            let cluster = cluster.filter(|cluster| cluster.numbers.contains(&result.number));
            let pacing_info = cluster.map_or_else(PacedPacketInfo::default, |cluster| {
                PacedPacketInfo::new(
                    cluster.id,
                    probe::PACKETS_MIN as i64,
                    cluster.bytes_min() as i64,
                )
            });
            transport::PacketResult {
                sent_packet: SentPacket {
                    send_time: timestamp(result.sent_at),
                    size: DataSize::from_bytes(result.size.into()),
                    sequence_number: result.number as i64,
                    pacing_info,
                    ..SentPacket::default()
                },
                receive_time: result
                    .arrived_at
                    .map_or(Timestamp::plus_infinity(), timestamp),
                ..transport::PacketResult::default()
            }
        });
        self.call(time, |library, time| {
            library.on_transport_packets_feedback(TransportPacketsFeedback {
                feedback_time: timestamp(time),
                packet_feedbacks: results.collect(),
                ..TransportPacketsFeedback::default()
            })
        });
    }

    /// Calls the library, and takes its new estimate. After a panic, a new controller continues
    /// from the last estimate.
    fn call(
        &mut self,
        time: i64,
        work: impl FnOnce(&mut GoogCcNetworkController, i64) -> NetworkControlUpdate,
    ) {
        self.time = self.time.max(time);
        match contain("goog_cc", || work(&mut self.library, self.time)) {
            Ok(update) => {
                let target = update
                    .target_rate
                    .map(|update| update.target_rate.bps_or(0) as u64);
                self.target = target.unwrap_or(self.target).clamp(RATE_MIN, RATE_MAX);
            }
            Err(_) => *self = *Self::new(self.time, self.target),
        }
    }
}

fn interval(time: i64) -> ProcessInterval {
    ProcessInterval {
        at_time: timestamp(time),
        pacer_queue: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controller_continues_from_its_estimate_after_a_panic() {
        let mut controller = Controller::new(0, 700_000);
        controller.call(1_000, |_, _| panic!("on purpose"));
        controller.process(2_000, &History::new(crate::test_epoch(), 0));
        assert_eq!(controller.target(), 700_000);
    }
}
