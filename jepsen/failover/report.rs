//! Reports a failover run, as a terminal table and as JSON.

use std::path::Path;

use anyhow::Result;
use serde::Serialize;

use super::agents::{Kind, Media};
use super::checker::{Analysis, Counts, Gap, Path as Route, Percentiles};
use crate::clock::Ms;
use crate::print_line;
use crate::wire::checker::Findings;

/// Measurements without a fault, which show the machine's noise floor.
#[derive(Serialize)]
pub(crate) struct Baseline {
    seconds: f64,
    /// Wakeup delay of a 5 ms sleep in the harness process.
    timer_late_ms: Option<Percentiles>,
    streams: Vec<Row>,
    counts: Counts,
}

impl Baseline {
    pub(crate) fn new(seconds: f64, lateness: Vec<Ms>, analysis: &Analysis) -> Self {
        Self {
            seconds,
            timer_late_ms: Percentiles::of(lateness),
            streams: rows(analysis.gaps.iter(), &[Route::Untouched], Side::Receiver),
            counts: analysis.counts,
        }
    }
}

/// Results of one injected fault.
#[derive(Serialize)]
pub(crate) struct Round {
    pub(crate) number: u32,
    pub(crate) hit: Option<u64>,
    pub(crate) leader: u64,
    /// Time until a surviving node detected the failure.
    pub(crate) detection_ms: Option<Ms>,
    /// Time until the load balancer marked the node down.
    pub(crate) balancer_ms: Option<Ms>,
    pub(crate) analysis: Analysis,
}

impl Round {
    /// Writes this fault injection's results as JSON to `folder`, if given.
    pub(crate) fn write(&self, folder: Option<&Path>, name: &str) -> Result<()> {
        if let Some(folder) = folder {
            std::fs::create_dir_all(folder)?;
            let file = folder.join(format!("{name}.json"));
            std::fs::write(file, serde_json::to_vec(self)?)?;
        }
        Ok(())
    }
}

/// Whether a report row groups media gaps by the receiver's SDK or the publisher's SDK.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Side {
    Receiver,
    Publisher,
}

/// Media gap percentiles for one combination of media kind, SDK and location relative to the fault.
#[derive(Serialize)]
struct Row {
    media: Media,
    #[serde(rename = "way")]
    route: Route,
    side: Side,
    kind: Kind,
    ms: Percentiles,
    /// Number of streams still stalled when the measurement ended.
    open: usize,
}

/// Aggregated results of all injections of one fault kind.
#[derive(Serialize)]
struct Section {
    /// Name of the fault.
    fault: &'static str,
    rounds: usize,
    detection_ms: Option<Percentiles>,
    balancer_marks_down_ms: Option<Percentiles>,
    reconnected_ms: Vec<(Kind, Option<Percentiles>, usize)>,
    /// Longest media gaps, grouped by the receiver's SDK.
    down: Vec<Row>,
    /// Longest media gaps in the streams published on the faulty node, grouped by the publisher's
    /// SDK.
    up: Vec<Row>,
    counts: Counts,
    wire: Option<Findings>,
}

/// All results of a run.
#[derive(Serialize)]
pub(crate) struct Report {
    quiet: Baseline,
    faults: Vec<Section>,
}

impl Report {
    pub(crate) fn new(quiet: Baseline) -> Self {
        Self {
            quiet,
            faults: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, fault: &'static str, rounds: Vec<Round>, wire: Option<Findings>) {
        let gaps = || rounds.iter().flat_map(|round| &round.analysis.gaps);
        let mut counts = Counts::default();
        for round in &rounds {
            counts.add(&round.analysis.counts);
        }
        let reconnected = Kind::ALL.into_iter().filter_map(|kind| {
            let reconnections: Vec<_> = rounds
                .iter()
                .flat_map(|round| &round.analysis.reconnections)
                .filter(|one| one.kind == kind)
                .collect();
            let times = reconnections.iter().filter_map(|one| one.reconnected_ms);
            let never = reconnections
                .iter()
                .filter(|one| one.first_attempt_ms.is_some() && one.reconnected_ms.is_none())
                .count();
            (!reconnections.is_empty()).then(|| (kind, Percentiles::of(times), never))
        });
        let section = Section {
            fault,
            rounds: rounds.len(),
            detection_ms: Percentiles::of(rounds.iter().filter_map(|round| round.detection_ms)),
            balancer_marks_down_ms: Percentiles::of(
                rounds.iter().filter_map(|round| round.balancer_ms),
            ),
            reconnected_ms: reconnected.collect(),
            down: rows(
                gaps(),
                &[
                    Route::HitToOthers,
                    Route::OthersToHit,
                    Route::WithinHit,
                    Route::AcrossLink,
                    Route::Untouched,
                ],
                Side::Receiver,
            ),
            up: rows(gaps(), &[Route::HitToOthers], Side::Publisher),
            counts,
            wire,
        };
        self.faults.push(section);
    }

    /// Returns the report together with its violations.
    pub(crate) fn with_violations(self) -> (Self, Vec<String>) {
        let violations = self.violations();
        (self, violations)
    }

    /// Lists the violations of all faults.
    fn violations(&self) -> Vec<String> {
        let mut found = Vec::new();
        for section in &self.faults {
            let name = section.fault;
            found.extend(
                section
                    .counts
                    .violated()
                    .iter()
                    .map(|what| format!("{name}: {what}")),
            );
            if let Some(wire) = &section.wire {
                if wire.packets == 0 {
                    found.push(format!("{name}: the capture is empty"));
                }
                if !wire.passed() {
                    found.push(format!(
                        "{name}: on the wire {} nonces reused, {} packets of a previous home",
                        wire.index_reused, wire.older_after_newer
                    ));
                    found.extend(
                        wire.violations
                            .iter()
                            .map(|description| format!("{name}: {description}")),
                    );
                }
            }
        }
        found
    }

    /// Writes the report as JSON.
    pub(crate) fn write(&self, file: &Path) -> Result<()> {
        if let Some(folder) = file.parent() {
            std::fs::create_dir_all(folder)?;
        }
        std::fs::write(file, serde_json::to_vec_pretty(self)?)?;
        Ok(())
    }
}

fn rows<'a>(gaps: impl Iterator<Item = &'a Gap>, routes: &[Route], side: Side) -> Vec<Row> {
    let gaps: Vec<&Gap> = gaps.collect();
    let mut rows = Vec::new();
    for route in routes {
        for media in Media::ALL {
            for kind in Kind::ALL {
                let chosen = || {
                    gaps.iter().filter(|gap| {
                        let sdk = if side == Side::Receiver {
                            gap.receiver
                        } else {
                            gap.publisher
                        };
                        gap.route() == (*route, media) && sdk == kind
                    })
                };
                if let Some(ms) = Percentiles::of(chosen().map(|gap| gap.ms)) {
                    rows.push(Row {
                        media,
                        route: *route,
                        side,
                        kind,
                        ms,
                        open: chosen().filter(|gap| gap.open).count(),
                    });
                }
            }
        }
    }
    rows
}

impl Gap {
    fn route(&self) -> (Route, Media) {
        (self.path, self.media)
    }
}

/// Prints a one-line summary of one fault injection.
pub(crate) fn print_round(fault: &str, round: &Round) {
    let worst = |route: Route| {
        let gaps = round.analysis.gaps.iter();
        let longest = gaps
            .filter(|gap| gap.route() == (route, Media::Audio))
            .map(|gap| gap.ms)
            .reduce(f64::max);
        longest.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.0}"))
    };
    let violated = round.analysis.counts.violated();
    print_line(&format!(
        "{} {}: node {} (leader {}), detected {}, longest gap target->others {} others->target {} within target {} elsewhere {} ms; {}",
        fault,
        round.number + 1,
        round
            .hit
            .map_or_else(|| "-".to_owned(), |id| id.to_string()),
        round.leader,
        round
            .detection_ms
            .map_or_else(|| "-".to_owned(), |ms| format!("{ms:.0} ms")),
        worst(Route::HitToOthers),
        worst(Route::OthersToHit),
        worst(Route::WithinHit),
        worst(Route::Untouched),
        if violated.is_empty() {
            "nothing lost".to_owned()
        } else {
            violated.join(", ")
        },
    ));
    for (what, messages) in [
        ("lost", &round.analysis.lost),
        ("repeated", &round.analysis.repeated),
    ] {
        for message in messages {
            print_line(&format!(
                "  {what}: message {} of {} to {}, sent {:.0} ms after the fault, arrived after {:.0?} ms",
                message.number, message.from, message.to, message.sent_ms, message.arrived_ms
            ));
        }
    }
}

/// Prints the fault-free baseline.
pub(crate) fn print_baseline(quiet: &Baseline) {
    print_line(&format!(
        "baseline, {:.0} s without a fault:",
        quiet.seconds
    ));
    line("  a sleep of 5 ms ends late by", quiet.timer_late_ms, 0);
    for row in &quiet.streams {
        line(&format!("  {}", title(row)), Some(row.ms), row.open);
    }
    let violated = quiet.counts.violated();
    if !violated.is_empty() {
        print_line(&format!("  even without a fault: {}", violated.join(", ")));
    }
}

/// Prints the full report.
pub(crate) fn print(report: &Report) {
    print_line("");
    print_baseline(&report.quiet);
    for section in &report.faults {
        print_line(&format!("\n{} x {}", section.fault, section.rounds));
        line("  detected by a survivor after", section.detection_ms, 0);
        line(
            "  marked down by the load balancer after",
            section.balancer_marks_down_ms,
            0,
        );
        for (kind, percentiles, never) in &section.reconnected_ms {
            line(
                &format!("  {} reconnected after", kind.name()),
                *percentiles,
                *never,
            );
        }
        for row in section.down.iter().chain(&section.up) {
            line(&format!("  {}", title(row)), Some(row.ms), row.open);
        }
        let counts: Vec<String> = section
            .counts
            .named()
            .iter()
            .map(|(name, count)| format!("{name} {count}"))
            .collect();
        print_line(&format!("  {}", counts.join(", ")));
        match &section.wire {
            None => print_line("  nothing was captured"),
            Some(wire) => print_line(&format!(
                "  on the wire: {} packets, {} keys, {} addresses continued a key, {} moves, {} packets on proxied paths; {} nonces reused, {} packets of a previous home, {} whose handshake was not seen, {} reports unread",
                wire.packets,
                wire.generations,
                wire.continued,
                wire.moves,
                wire.proxied,
                wire.index_reused,
                wire.older_after_newer,
                wire.unattributed,
                wire.unreadable
            )),
        }
    }
}

fn title(row: &Row) -> String {
    let route = match row.route {
        Route::HitToOthers => "target's publishers at others",
        Route::OthersToHit => "others at the target's clients",
        Route::WithinHit => "among the target's clients",
        Route::AcrossLink => "across the cut link",
        Route::Untouched => "elsewhere",
    };
    let media = match row.media {
        Media::Audio => "audio",
        Media::Video => "video",
    };
    let side = if row.side == Side::Publisher {
        "from"
    } else {
        "at"
    };
    format!("{media} gap, {route}, {side} {}", row.kind.name())
}

fn line(what: &str, percentiles: Option<Percentiles>, open: usize) {
    let figures = percentiles.map_or_else(
        || "never".to_owned(),
        |of| {
            format!(
                "p50 {:>6.0}  p99 {:>6.0}  max {:>6.0} ms  n {}",
                of.p50, of.p99, of.max, of.n
            )
        },
    );
    let open = if open > 0 {
        format!("  ({open} never)")
    } else {
        String::new()
    };
    print_line(&format!("{what:<66} {figures}{open}"));
}
