//! Checks the test clients' RTP streams for gaps and packet integrity.

use super::CheckResult;

/// A media gap may last this many nanoseconds longer than the longest fault that overlaps it. This
/// gives a client time for ten seconds of resume attempts and a rejoin.
const SILENT_MAX: u64 = 15_000_000_000;

/// An RTP packet that a test subscriber received. Times are nanoseconds since the run began.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Arrival {
    /// The sender's packet counter, which starts at 0 and continues across sessions.
    pub(crate) number: u64,
    pub(crate) sent: u64,
    pub(crate) at: u64,
    pub(crate) ssrc: u32,
    pub(crate) sequence: u16,
    /// Whether the payload matches its digest and belongs to this stream.
    pub(crate) intact: bool,
}

/// The send and arrival records of one test RTP stream.
#[derive(Clone, Default, Debug)]
pub(crate) struct Stream {
    /// Label that names the sender and the receiver.
    pub(crate) name: String,
    /// Nanoseconds between two packets.
    pub(crate) interval: u64,
    /// Send time of each packet, indexed by packet number.
    pub(crate) sent: Vec<u64>,
    pub(crate) arrivals: Vec<Arrival>,
}

impl Stream {
    /// Returns the longest receive gap that overlaps `from..to`, minus the packet interval and the
    /// sender's own pauses.
    pub(crate) fn gap(&self, from: u64, to: u64) -> u64 {
        let mut longest = 0;
        // Examine the packets from the last arrival before `from` to the first arrival after `to`.
        let first = self.arrivals.partition_point(|one| one.at < from);
        let last = self.arrivals.partition_point(|one| one.at <= to);
        let start = first.saturating_sub(1);
        let end = (last + 1).min(self.arrivals.len());
        for pair in self.arrivals[start..end].windows(2) {
            let silence = pair[1].at.saturating_sub(pair[0].at);
            longest = longest.max(silence.saturating_sub(self.paused(pair[0].at, pair[1].at)));
        }
        if last == self.arrivals.len() {
            let since = self.arrivals.last().map_or(from, |one| one.at);
            let silence = to.saturating_sub(since);
            longest = longest.max(silence.saturating_sub(self.paused(since, to)));
        }
        longest.saturating_sub(self.interval)
    }

    /// Returns the total time in `from..to` for which the sender was behind schedule.
    fn paused(&self, from: u64, to: u64) -> u64 {
        let first = self.sent.partition_point(|at| *at < from);
        let last = self.sent.partition_point(|at| *at <= to);
        let mut edges = vec![from];
        edges.extend(&self.sent[first..last.max(first)]);
        edges.push(to);
        edges
            .windows(2)
            .map(|pair| pair[1].saturating_sub(pair[0]))
            .map(|between| between.saturating_sub(2 * self.interval))
            .sum()
    }
}

/// Checks that every stream recovers in time. `faults` holds the start and recovery time of each
/// fault.
pub(crate) fn check_silence(streams: &[Stream], faults: &[(u64, u64)]) -> CheckResult {
    let mut result = CheckResult::new("media silence");
    let mut longest = 0;
    for stream in streams {
        let Some(last_sent) = stream.sent.last() else {
            continue;
        };
        // Measure gaps only from the first packet on, because the receiver was not subscribed
        // before.
        let mut times: Vec<u64> = stream.arrivals.iter().map(|one| one.at).collect();
        if times.is_empty() {
            result.violated(format!("{}: no packet arrived", stream.name));
        }
        times.push(*last_sent);
        for pair in times.windows(2) {
            let silence = pair[1].saturating_sub(pair[0]);
            longest = longest.max(silence);
            let overlapping = faults
                .iter()
                .filter(|(began, over)| *began < pair[1] && *over > pair[0]);
            let fault = overlapping
                .map(|(began, over)| over.saturating_sub(*began))
                .max();
            let bound = SILENT_MAX + fault.unwrap_or(0);
            if silence > bound {
                let seconds = |ns: u64| ns as f64 / 1e9;
                result.violated(format!(
                    "{}: silent for {:.1} s from {:.1} s on, the bound is {:.1} s",
                    stream.name,
                    seconds(silence),
                    seconds(pair[0]),
                    seconds(bound)
                ));
            }
        }
    }
    result.summary = format!(
        "{} streams; the longest silence is {:.1} s",
        streams.len(),
        longest as f64 / 1e9
    );
    result
}

/// Checks packet integrity on all streams. [`check_silence`] checks the gaps.
pub(crate) fn check(streams: &[Stream]) -> CheckResult {
    let mut result = CheckResult::new("media integrity");
    let packets: usize = streams.iter().map(|stream| stream.arrivals.len()).sum();
    result.summary = format!("{packets} packets on {} streams", streams.len());
    for stream in streams {
        let corrupt = stream.arrivals.iter().filter(|one| !one.intact).count();
        if corrupt > 0 {
            result.violated(format!(
                "{}: {corrupt} packets are corrupt or misrouted",
                stream.name
            ));
        }
        let mut seen = std::collections::HashSet::new();
        let twice = stream
            .arrivals
            .iter()
            .filter(|one| one.intact && !seen.insert(one.number))
            .count();
        if twice > 0 {
            result.violated(format!("{}: {twice} packets were duplicated", stream.name));
        }
        let early = stream
            .arrivals
            .iter()
            .filter(|one| one.intact && one.at < one.sent)
            .count();
        if early > 0 {
            result.violated(format!(
                "{}: {early} packets arrived before they were sent",
                stream.name
            ));
        }
        let mut numbers: std::collections::HashMap<(u32, u16, u64), u64> =
            std::collections::HashMap::new();
        let reused = stream
            .arrivals
            .iter()
            .filter(|one| one.intact)
            .filter(|one| {
                // Sequence numbers wrap after 65,536 packets, so compare only within 10 s buckets.
                let key = (one.ssrc, one.sequence, one.at / 10_000_000_000);
                numbers
                    .insert(key, one.number)
                    .is_some_and(|other| other != one.number)
            })
            .count();
        if reused > 0 {
            result.violated(format!(
                "{}: {reused} packets reuse a sequence number of their SSRC",
                stream.name
            ));
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Builds a stream with a packet every 5 ms and 1 ms of delay. Packets in `lost` never arrive.
    fn stream(count: u64, lost: std::ops::Range<u64>) -> Stream {
        let arrivals = (0..count)
            .filter(|number| !lost.contains(number))
            .map(|number| Arrival {
                number,
                sent: number * 5 * MS,
                at: number * 5 * MS + MS,
                ssrc: 1,
                sequence: number as u16,
                intact: true,
            });
        Stream {
            name: "a to b".to_owned(),
            interval: 5 * MS,
            sent: (0..count).map(|number| number * 5 * MS).collect(),
            arrivals: arrivals.collect(),
        }
    }

    #[test]
    fn media_outage_counts_in_full_if_it_overlaps_the_measured_interval_and_not_otherwise() {
        let stream = stream(400, 100..140);
        assert_eq!(stream.gap(500 * MS, 800 * MS), 200 * MS);
        assert_eq!(stream.gap(600 * MS, 650 * MS), 200 * MS);
        assert_eq!(stream.gap(900 * MS, 1500 * MS), 0);
    }

    #[test]
    fn media_gap_of_a_stopped_stream_extends_to_the_end_of_the_measurement() {
        let stream = stream(400, 200..400);
        assert_eq!(stream.gap(900 * MS, 1996 * MS), (1996 - 996 - 5) * MS);
        let mut nothing = stream.clone();
        nothing.arrivals.clear();
        assert!(nothing.gap(0, 1900 * MS) >= 1800 * MS);
    }

    #[test]
    fn media_gap_excludes_time_in_which_the_sender_paused() {
        let mut stream = stream(400, 0..0);
        for number in 200..400_usize {
            stream.sent[number] += 300 * MS;
            stream.arrivals[number].at += 300 * MS;
            stream.arrivals[number].sent += 300 * MS;
        }
        assert!(stream.gap(900 * MS, 1500 * MS) <= 10 * MS);
    }

    #[test]
    fn detects_a_media_gap_over_the_limit() {
        const S: u64 = 1000 * MS;
        let violations =
            |lost, faults: &[(u64, u64)]| check_silence(&[stream(8000, lost)], faults).count;
        // A 16 s gap is a violation, both in the middle of the stream and at its end.
        assert_eq!(violations(1000..4200, &[]), 1);
        assert_eq!(violations(4800..8000, &[]), 1);
        assert_eq!(violations(1000..3800, &[]), 0);
        // A 2 s fault that overlaps the gap extends the allowed gap length. An earlier fault does
        // not.
        assert_eq!(violations(1000..4200, &[(4 * S, 6 * S)]), 0);
        assert_eq!(violations(1000..4200, &[(S, 4 * S)]), 1);
        assert_eq!(violations(0..8000, &[]), 1);
    }

    #[test]
    fn media_checker_detects_corrupt_duplicate_misnumbered_and_impossibly_early_packets() {
        assert_eq!(check(&[stream(100, 0..0)]).count, 0);
        let mut corrupt = stream(100, 0..0);
        corrupt.arrivals[7].intact = false;
        assert_eq!(check(&[corrupt]).count, 1);
        let mut duplicated = stream(100, 0..0);
        duplicated.arrivals.push(duplicated.arrivals[3]);
        assert_eq!(check(&[duplicated]).count, 1);
        let mut reused = stream(100, 0..0);
        reused.arrivals[50].sequence = 49;
        assert_eq!(check(&[reused]).count, 1);
        let mut early = stream(100, 0..0);
        early.arrivals[50].sent += 10 * MS;
        assert_eq!(check(&[early]).count, 1);
    }
}
