//! Measures media gaps from a capture of the call's RTP packets. The capture uses kernel
//! timestamps, so a slow test client does not look like a stalled node.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result};

use super::UnixSeconds;
use super::stalls::StallProbe;
use crate::wire::capture::Reader;
use crate::wire::packet::PacketKind;

/// Capture filter for the participants' RTP, excluding RTCP (RFC 5761 §4).
const FILTER: &str =
    "udp and net 10.79.1.0/24 and udp[8] & 0xc0 = 0x80 and (udp[9] < 192 or udp[9] > 223)";
/// A stream is measured only if it had a packet within this many seconds before the measurement.
const ACTIVE_WINDOW: f64 = 1.0;
/// Maximum delay from sender to receiver, in seconds. A sender's pause can appear this much later
/// at the receiver.
const TRANSIT_MAX: f64 = 0.1;
/// Seconds between two packets of a participant.
pub(super) const PACKET_INTERVAL: f64 = 0.01;

/// One hop of an RTP stream: publisher to node, or node to subscriber.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct StreamPath {
    pub(super) from: Ipv4Addr,
    pub(super) to: Ipv4Addr,
    pub(super) ssrc: u32,
}

type Arrivals = BTreeMap<StreamPath, Vec<UnixSeconds>>;

/// A running tcpdump capture of the call's RTP packets.
pub(super) struct MediaCapture {
    tcpdump: Child,
    /// Packet arrival times per stream. The capture thread writes them and the testbed reads them.
    arrivals: Arc<Mutex<Arrivals>>,
}

/// The longest interval without RTP packets on one stream.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct MediaPause {
    /// Seconds without packets, excluding sender pauses and machine stalls.
    pub(super) own: f64,
    /// Seconds without packets, including sender pauses and stalls of the test machine.
    pub(super) whole: f64,
}

impl MediaCapture {
    pub(super) fn start() -> Result<Self> {
        let mut tcpdump = Command::new("tcpdump")
            // Capture incoming packets only, or each would appear twice.
            .args(["-i", "any", "-Q", "in", "-n", "-p", "-U", "-Z", "root"])
            .args(["--immediate-mode", "-B", "16384", "-s", "64", "-w", "-"])
            .arg(FILTER)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .context("tcpdump (package tcpdump)")?;
        let output = tcpdump.stdout.take().context("a piped stdout")?;
        let arrivals = Arc::new(Mutex::new(Arrivals::new()));
        let received = arrivals.clone();
        std::thread::spawn(move || -> Result<()> {
            let mut reader = Reader::new(output)?;
            while let Some(datagram) = reader.next()? {
                if let PacketKind::Rtp { ssrc, .. } = datagram.classify() {
                    let path = StreamPath {
                        from: *datagram.from.ip(),
                        to: *datagram.to.ip(),
                        ssrc,
                    };
                    let mut received = received.lock().expect("lock is not poisoned");
                    received.entry(path).or_default().push(datagram.at);
                }
            }
            Ok(())
        });
        Ok(Self { tcpdump, arrivals })
    }

    /// Returns each subscribed stream's longest pause in `from..to`. Skips streams that were not
    /// active just before `from`. `publisher` maps a stream to its publisher's address.
    pub(super) fn silences(
        &self,
        from: UnixSeconds,
        to: UnixSeconds,
        stalls: &StallProbe,
        publisher: impl Fn(StreamPath) -> Option<Ipv4Addr>,
    ) -> Vec<(StreamPath, MediaPause)> {
        let arrivals = self.arrivals.lock().expect("lock is not poisoned");
        let is_participant = |address: &Ipv4Addr| address.octets()[2] == 1;
        let received = arrivals.iter().filter(|(path, times)| {
            let before = times
                .iter()
                .any(|at| (from - ACTIVE_WINDOW..from).contains(at));
            is_participant(&path.to) && before
        });
        received
            .map(|(path, times)| {
                let source = publisher(*path);
                let sent = arrivals.iter().find(|(up, _)| Some(up.from) == source);
                let discount = |begin: UnixSeconds, end: UnixSeconds| {
                    let paused = sent.map_or(0.0, |(_, times)| {
                        longest_pause(times, begin - TRANSIT_MAX, end)
                    });
                    stalls.within(begin, end).max(paused - PACKET_INTERVAL)
                };
                (*path, silence(times, from, to, discount))
            })
            .collect()
    }
}

impl Drop for MediaCapture {
    fn drop(&mut self) {
        let _ = self.tcpdump.kill();
        let _ = self.tcpdump.wait();
    }
}

/// Returns the intervals without packets in `from..to`, including before the first and after the
/// last packet.
fn pauses(
    times: &[UnixSeconds],
    from: UnixSeconds,
    to: UnixSeconds,
) -> impl Iterator<Item = (UnixSeconds, UnixSeconds)> {
    let first = times.partition_point(|at| *at < from);
    let last = times.partition_point(|at| *at <= to);
    let inner = times.get(first..last).unwrap_or_default();
    let begins = std::iter::once(from).chain(inner.iter().copied());
    let ends = inner.iter().copied().chain(std::iter::once(to));
    begins.zip(ends)
}

fn longest_pause(times: &[UnixSeconds], from: UnixSeconds, to: UnixSeconds) -> f64 {
    let pauses = pauses(times, from, to).map(|(begin, end)| end - begin);
    pauses.fold(0.0, f64::max)
}

fn silence(
    times: &[UnixSeconds],
    from: UnixSeconds,
    to: UnixSeconds,
    discount: impl Fn(UnixSeconds, UnixSeconds) -> f64,
) -> MediaPause {
    let mut found = MediaPause::default();
    for (begin, end) in pauses(times, from, to) {
        let whole = end - begin;
        found.whole = found.whole.max(whole);
        if whole > found.own {
            found.own = found.own.max(whole - discount(begin, end));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn media_gap_of_a_stopped_stream_extends_to_the_end_of_the_measurement() {
        let found = silence(&[0.9, 1.1, 1.2, 5.0], 1.0, 3.0, |_, _| 0.0);
        assert!((found.own - 1.8).abs() < 1e-9, "{found:?}");
    }

    #[test]
    fn longest_media_gap_is_reported_with_and_without_the_time_the_test_host_was_stalled() {
        let discount = |begin: UnixSeconds, _| if begin < 1.5 { 0.5 } else { 0.0 };
        let found = silence(&[1.0, 1.6, 2.0, 2.3], 1.0, 2.3, discount);
        assert!((found.whole - 0.6).abs() < 1e-9, "{found:?}");
        assert!((found.own - 0.4).abs() < 1e-9, "{found:?}");
    }
}
