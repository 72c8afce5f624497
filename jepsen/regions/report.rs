//! Checks the clients' observations of a region failure against the guarantees in
//! `docs/regions.md`.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use serde::Serialize;

use super::Fault;
use crate::clock::Ms;
use crate::failover::agents::{Kind, Media};
use crate::failover::checker::{Analysis, Path as Route, Percentiles, SentMessage};
use crate::print_line;

/// A data message may be lost if the sender's region fails within this time after the message was
/// sent.
const LOSS_WINDOW: Ms = 300.0;

/// Results of one region fault.
#[derive(Serialize)]
pub(super) struct Round {
    fault: Fault,
    /// Time from a client's first reconnect attempt until it again exchanges media with the client
    /// outside the failed region.
    time_to_media_ms: Vec<(Kind, Media, Ms)>,
    pub(super) violations: Vec<String>,
    analysis: Analysis,
}

impl Round {
    pub(super) fn of(fault: Fault, analysis: Analysis) -> Self {
        let mut time_to_media_ms = Vec::new();
        for client in &analysis.reconnections {
            for media in Media::ALL {
                let gaps = analysis.gaps.iter().filter(|gap| {
                    gap.media == media
                        && matches!(gap.path, Route::HitToOthers | Route::OthersToHit)
                        && [&gap.from, &gap.to].contains(&&client.identity)
                });
                // Subtract the part of the media gap that precedes the client's first reconnect
                // attempt.
                let times = gaps.filter_map(|gap| {
                    let before_arrival = (client.first_attempt_ms? - gap.begins_ms).max(0.0);
                    Some((gap.ms + media.interval_ms() - before_arrival).max(0.0))
                });
                time_to_media_ms.extend(times.reduce(Ms::max).map(|ms| (client.kind, media, ms)));
            }
        }
        Self {
            fault,
            time_to_media_ms,
            violations: violations(fault, &analysis),
            analysis,
        }
    }

    /// Returns the longest audio gap of each SDK, as a publisher or a subscriber in the failed region.
    fn audio_gaps(&self) -> impl Iterator<Item = (Kind, Ms)> {
        self.analysis.reconnections.iter().filter_map(|client| {
            let gaps = self.analysis.gaps.iter().filter(|gap| {
                gap.media == Media::Audio && [&gap.from, &gap.to].contains(&&client.identity)
            });
            Some((client.kind, gaps.map(|gap| gap.ms).reduce(Ms::max)?))
        })
    }

    pub(super) fn line(&self) -> String {
        let times = self.time_to_media_ms.iter();
        let times: Vec<_> = times
            .map(|(kind, media, ms)| format!("{} {media:?} {ms:.0}", kind.name()))
            .collect();
        let longest = self
            .analysis
            .gaps
            .iter()
            .map(|gap| gap.ms)
            .fold(0.0, Ms::max);
        let counts = &self.analysis.counts;
        format!(
            "{:?}: ms to media [{}], longest gap {longest:.0} ms, {} new joins, {} messages lost; violated: {:?}",
            self.fault,
            times.join(", "),
            counts.full_reconnects,
            counts.messages_lost,
            self.violations
        )
    }
}

fn violations(fault: Fault, analysis: &Analysis) -> Vec<String> {
    let client = |identity: &String| {
        analysis
            .reconnections
            .iter()
            .find(|client| client.identity == *identity)
    };
    // Exempt clients that did a full reconnect. Their SDK reports all other participants as
    // disconnected and drops buffered messages.
    let rejoined = |identity: &String| client(identity).is_some_and(|client| client.joins > 0);
    let is_loss = fault.is_silent() || matches!(fault, Fault::Kill | Fault::KillLate | Fault::Cut);
    // The backup region gets no copy of a message after it has lost contact.
    let loss_window = -LOSS_WINDOW..=fault.delay_for_clients().as_secs_f64() * 1e3;
    let mut found = Vec::new();
    for (identity, event) in &analysis.events {
        let is_of_others = [
            "participant_connected",
            "participant_disconnected",
            "track_unpublished",
        ]
        .contains(&&*event.name);
        if event.name == "disconnected" || is_of_others && !rejoined(identity) {
            found.push(format!(
                "{identity} saw {} of {:?}",
                event.name, event.subject
            ));
        }
    }
    let is_in_window = |message: &SentMessage| {
        is_loss && client(&message.from).is_some() && loss_window.contains(&message.sent_ms)
    };
    let lost = analysis
        .lost
        .iter()
        .filter(|lost| !is_in_window(lost) && !rejoined(&lost.from) && !rejoined(&lost.to));
    // The sender retransmits what the lost region had not acknowledged. A new join does not report
    // what its previous session has received, so each of the two sessions can get such a message.
    let is_once_per_session = |message: &SentMessage| {
        let joined_ms = client(&message.to)
            .filter(|client| client.joins > 0)
            .and_then(|client| client.first_attempt_ms);
        matches!(
            (&message.arrived_ms[..], joined_ms),
            (&[first, second], Some(joined)) if first < joined && joined < second
        )
    };
    // The Node SDK drops no repeats, and gets its messages before it could report what it has.
    let repeated = analysis.repeated.iter().filter(|repeated| {
        let is_node = client(&repeated.to).is_some_and(|client| client.kind == Kind::Node);
        let is_to_node = fault.is_silent() && is_node && repeated.sent_ms <= *loss_window.end();
        let is_to_new_session = is_in_window(repeated) && is_once_per_session(repeated);
        !is_to_node && !is_to_new_session
    });
    let counts = &analysis.counts;
    for (count, what) in [
        (counts.participants_lost, "participants lost"),
        (counts.tracks_lost, "tracks lost"),
        (repeated.count(), "messages duplicated"),
        (lost.count(), "messages lost"),
        (
            if is_loss && !fault.is_silent() {
                0
            } else {
                counts.full_reconnects
            },
            "new joins",
        ),
    ] {
        found.extend((count > 0).then(|| format!("{count} {what}")));
    }
    if fault == Fault::KillLate && counts.full_reconnects == 0 {
        found.push("no client rejoined, so the round is inconclusive".to_owned());
    }
    found
}

/// Writes each fault's results as JSON and prints a summary table. Returns the violations.
pub(super) fn finish(rounds: &[Round], file: &Path) -> Result<Vec<String>> {
    if let Some(folder) = file.parent() {
        std::fs::create_dir_all(folder)?;
    }
    std::fs::write(file, serde_json::to_vec(rounds)?)?;
    let mut rows: BTreeMap<_, [Vec<Ms>; 2]> = BTreeMap::new();
    let mut gaps: BTreeMap<_, Vec<Ms>> = BTreeMap::new();
    let mut violations = Vec::new();
    for (number, round) in rounds.iter().enumerate() {
        for (kind, ms) in round.audio_gaps() {
            gaps.entry((round.fault, kind)).or_default().push(ms);
        }
        for (kind, media, ms) in &round.time_to_media_ms {
            rows.entry((round.fault, *kind)).or_default()[*media as usize].push(*ms);
        }
        violations.extend(
            round
                .violations
                .iter()
                .map(|what| format!("round {number}, {:?}: {what}", round.fault)),
        );
    }
    print_line(
        "\n| fault | SDK | rounds | audio, median | audio, worst | video, median | video, worst |\n|---|---|---|---|---|---|---|",
    );
    for ((fault, kind), times) in rows {
        if let [Some(audio), Some(video)] = times.map(Percentiles::of) {
            print_line(&format!(
                "| {fault:?} | {} | {} | {:.0} ms | {:.0} ms | {:.0} ms | {:.0} ms |",
                kind.name(),
                audio.n,
                audio.p50,
                audio.max,
                video.p50,
                video.max
            ));
        }
    }
    print_line("\n| fault | SDK | rounds | audio gap, median | worst |\n|---|---|---|---|---|");
    for ((fault, kind), gaps) in gaps {
        if let Some(Percentiles { n, p50, max, .. }) = Percentiles::of(gaps) {
            let name = kind.name();
            print_line(&format!(
                "| {fault:?} | {name} | {n} | {p50:.0} ms | {max:.0} ms |"
            ));
        }
    }
    Ok(violations)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::checker::Reconnection;

    /// Whether a kill may deliver a message of a resuming client at these times. The receiver is back after 2 s.
    fn allows(joins: usize, sent_ms: Ms, arrived_ms: &[Ms]) -> bool {
        let client = |identity: &str, joins| Reconnection {
            kind: Kind::Python,
            identity: identity.to_owned(),
            first_attempt_ms: Some(2_000.0),
            first_attempt_node: Some(7),
            resumes: 1 - joins,
            joins,
            reconnected_ms: Some(2_100.0),
        };
        let analysis = Analysis {
            reconnections: vec![client("sender", 0), client("receiver", joins)],
            repeated: vec![SentMessage {
                from: "sender".to_owned(),
                to: "receiver".to_owned(),
                number: 12,
                sent_ms,
                arrived_ms: arrived_ms.to_vec(),
            }],
            ..Analysis::default()
        };
        violations(Fault::Kill, &analysis).is_empty()
    }

    #[test]
    fn only_a_new_session_may_get_a_last_message_of_the_lost_region_again() {
        assert!(allows(1, -100.0, &[-90.0, 3_600.0]));
        assert!(!allows(0, -100.0, &[-90.0, 3_600.0]), "a resume");
        assert!(!allows(1, -400.0, &[-390.0, 3_600.0]), "an older message");
        assert!(!allows(1, -100.0, &[3_500.0, 3_600.0]), "in one session");
        assert!(!allows(1, -100.0, &[-90.0, 3_500.0, 3_600.0]), "thrice");
    }
}
