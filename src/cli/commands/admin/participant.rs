//! Renders `flotilla admin participant`: the diagnosis, the sessions, and the figures of each hop and track.

use comfy_table::{Table, presets};
use flotilla_node::api::admin::proto::{self, HopStats, Interval, LayerReason};

use super::json::name;
use super::table::{ago, row};

/// Maximum number of problems below the diagnosis.
const OTHER_PROBLEMS_MAX: usize = 8;
const FIGURES: [&str; 7] = [
    "kbit/s",
    "loss",
    "round trip",
    "jitter",
    "NACKs",
    "PLIs",
    "estimate",
];

pub(super) fn report(stats: &proto::GetParticipantStatsResponse, shows_history: bool) -> String {
    let line = |text: &str| text.replace(char::is_control, "\u{fffd}") + "\n";
    let mut text = line(&stats.diagnosis);
    for problem in stats.problems.iter().skip(1).take(OTHER_PROBLEMS_MAX) {
        text += &line(&format!("also {}", problem.text));
    }
    let mut tables = vec![
        ("Sessions".to_owned(), sessions(&stats.sessions)),
        (
            "Last 5 s".to_owned(),
            hops(&stats.hops, |current, _| current),
        ),
        (
            "Whole call, with the highest round trip and jitter, and the lowest estimate"
                .to_owned(),
            hops(&stats.hops, |_, total| total),
        ),
    ];
    if shows_history {
        tables.extend(
            stats
                .hops
                .iter()
                .map(|hop| (format!("History of {}", label(hop)), history(hop))),
        );
    }
    for (title, table) in tables.iter().filter(|(_, table)| !table.is_empty()) {
        text += &format!("\n{}{}\n", line(title), table.trim_fmt());
    }
    text
}

/// Renders the figures of whole hops.
pub(super) fn totals(all: &[HopStats]) -> String {
    let table = hops(all, |_, total| total);
    if table.is_empty() {
        "No hop has carried a track.\n".to_owned()
    } else {
        table.trim_fmt() + "\n"
    }
}

/// Has no lines between its rows, so that the diagnosis stays on the screen.
fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(header.iter().copied());
    table
}

fn sessions(sessions: &[proto::SessionStats]) -> Table {
    let mut table = table(&["sid", "node", "path", "began", "ended"]);
    for session in sessions {
        let reason = match session.reason() {
            proto::LeaveReason::Unknown => "moved".to_owned(),
            reason => name(reason.as_str_name(), "LEAVE_REASON_"),
        };
        let cells = vec![
            session.sid.clone(),
            session.node.to_string(),
            or_blank(session.path.as_ref(), |path| {
                format!("{} {}", path.kind, path.address)
            }),
            format!("{} ago", ago(session.began_at_ms)),
            or_blank(session.ended_at_ms, |at| {
                format!("{} ago: {reason}", ago(at))
            }),
        ];
        row(&mut table, cells);
    }
    table
}

/// `pick` chooses between the latest sample and the total.
fn hops(
    hops: &[HopStats],
    pick: fn(Option<Interval>, Option<Interval>) -> Option<Interval>,
) -> Table {
    let mut table = table(&[&["hop and tracks"][..], &FIGURES, &["state"]].concat());
    for hop in hops {
        let Some(interval) = pick(hop.current, hop.total) else {
            continue;
        };
        row(&mut table, cells(label(hop), &interval, state(&interval)));
        for track in &hop.tracks {
            let source = match track.source() {
                proto::TrackSource::Unknown => name(track.kind().as_str_name(), "TRACK_KIND_"),
                source => name(source.as_str_name(), "TRACK_SOURCE_"),
            };
            if let Some(interval) = pick(track.current, track.total) {
                row(
                    &mut table,
                    cells(format!("  {} {source}", track.sid), &interval, layer(track)),
                );
            }
        }
    }
    table
}

fn history(hop: &HopStats) -> Table {
    let mut table = table(&[&["time in UTC"][..], &FIGURES, &["state"]].concat());
    for interval in &hop.history {
        let time = format!(
            "{} to {}",
            time_of_day(interval.start_ms),
            time_of_day(interval.end_ms)
        );
        row(&mut table, cells(time, interval, state(interval)));
    }
    table
}

fn time_of_day(at_ms: u64) -> String {
    let seconds = at_ms / 1000;
    format!(
        "{:02}:{:02}:{:02}",
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60
    )
}

fn label(hop: &HopStats) -> String {
    let end = |node: Option<u64>| node.map_or(hop.identity.clone(), |id| format!("node {id}"));
    format!(
        "{} {} > {}",
        name(hop.kind().as_str_name(), "HOP_KIND_"),
        end(hop.from_node),
        end(hop.to_node)
    )
}

fn cells(first: String, interval: &Interval, last: String) -> Vec<String> {
    vec![
        first,
        (interval.bitrate_bps / 1000).to_string(),
        or_blank(interval.loss_percent, |percent| format!("{percent:.1} %")),
        or_blank(interval.rtt_ms, |ms| format!("{ms} ms")),
        or_blank(interval.jitter_ms, |ms| format!("{ms} ms")),
        interval.nacks.to_string(),
        interval.plis.to_string(),
        or_blank(interval.estimate_bps, |bps| {
            format!("{} kbit/s", bps / 1000)
        }),
        last,
    ]
}

fn or_blank<T>(value: Option<T>, show: impl Fn(T) -> String) -> String {
    value.map(show).unwrap_or_default()
}

fn state(interval: &Interval) -> String {
    match interval.symptom() {
        proto::Symptom::None if interval.packets == 0 => "idle".to_owned(),
        proto::Symptom::None if interval.loss_percent.is_none() => "no report".to_owned(),
        proto::Symptom::None => "good".to_owned(),
        symptom => format!(
            "BAD for {} s: {}",
            interval.bad_ms.saturating_add(500) / 1000,
            name(symptom.as_str_name(), "SYMPTOM_")
        ),
    }
}

fn layer(track: &proto::TrackStats) -> String {
    let reason = match track.reason() {
        LayerReason::Highest if track.kind() == proto::TrackKind::Audio => return String::new(),
        LayerReason::Highest => "the highest published",
        LayerReason::Requested => "as requested",
        LayerReason::Bandwidth => "too little bandwidth",
        LayerReason::Probing => "measuring the bandwidth",
        LayerReason::Stopped => "publisher stopped a layer",
        LayerReason::Waiting => "waiting for media",
        LayerReason::Disabled => "disabled by the subscriber",
        LayerReason::Muted => "muted",
        LayerReason::Unspecified => "reason unknown",
    };
    format!(
        "{}: {reason}",
        name(track.layer().as_str_name(), "QUALITY_")
    )
}
