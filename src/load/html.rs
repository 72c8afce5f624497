//! Renders a report as one HTML page with SVG plots, and without scripts or external files.

use crate::report::{Phase, Report, Sample};

const WIDTH: f64 = 420.0;
const HEIGHT: f64 = 140.0;
const COLOURS: [&str; 2] = ["#1f6feb", "#d1242f"];
const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;max-width:64rem;margin:2rem auto;padding:0 1rem;color:#1f2328}\
    td{padding:.1rem 1.5rem .1rem 0}figure{display:inline-block;width:30rem;max-width:100%;margin:1rem 1rem 0 0}\
    figcaption b{margin-right:.6rem}text{font-size:11px;fill:#59636e}\
    .outcome{padding:.6rem 1rem;background:#fff1c2}.delivered{background:#dafbe1}";

/// A line's name, and its value in one sample.
type Line = (&'static str, fn(&Sample) -> f64);

const PLOTS: [(&str, &[Line]); 6] = [
    (
        "Participants",
        &[
            ("connected", |one| one.connected as f64),
            ("failed", |one| one.failed as f64),
        ],
    ),
    (
        "Packets per second",
        &[
            ("received", |one| one.received_per_second),
            ("sent", |one| one.sent_per_second),
        ],
    ),
    (
        "Latency, ms",
        &[
            ("p50", |one| one.latency_ms.p50),
            ("p99", |one| one.latency_ms.p99),
        ],
    ),
    (
        "Lost packets per second",
        &[("lost", |one| one.lost_per_second)],
    ),
    ("Mbit/s", &[("received", |one| one.received_mbps)]),
    (
        "Generator, %",
        &[
            ("CPU", |one| one.generator_cpu_percent),
            ("late frames", |one| one.late_frames_percent),
        ],
    ),
];

pub(crate) fn render(report: &Report) -> String {
    let escape = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;");
    let row = |(name, value): (&str, String)| format!("<tr><td>{name}<td>{}", escape(&value));
    let rows: String = report.rows().into_iter().map(row).collect();
    let plots = PLOTS.map(|(title, lines)| plot(title, lines, &report.samples));
    let profile = &report.profile;
    let outcome = report.outcome;
    let title = format!(
        "{}: {} × {} participants",
        profile.name, profile.rooms, profile.size
    );
    format!(
        "<!doctype html>\n<html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'>\n\
         <title>{title}</title><style>{STYLE}</style>\n<h1>{title}</h1><p class='outcome {}'>{}</p>\n\
         <table>{rows}</table>\n<p>The grey area of each plot is the measurement.</p>\n{}\n",
        outcome.name,
        outcome.text,
        plots.join("\n"),
    )
}

fn plot(title: &str, lines: &[Line], samples: &[Sample]) -> String {
    let values = (lines.iter()).flat_map(|(_, value)| samples.iter().map(value));
    let highest = values.fold(1.0, f64::max);
    let step = 10_f64.powf(highest.log10().floor());
    let top = (highest / step).ceil() * step;
    let seconds = samples.len().max(1);
    let x = |second: usize| WIDTH * second as f64 / seconds as f64;
    let unmeasured = samples
        .iter()
        .take_while(|one| one.phase != Phase::Measuring);
    let start = x(unmeasured.count());
    let mut legend = String::new();
    let mut paths = String::new();
    for ((name, value), colour) in lines.iter().zip(COLOURS) {
        let y = |one: &Sample| HEIGHT * (1.0 - value(one).max(0.0) / top);
        let point = |one: &Sample| format!("{:.1},{:.1} ", x(one.second), y(one));
        let points: String = samples.iter().map(point).collect();
        legend += &format!("<span style='color:{colour}'>— {name}</span> ");
        paths += &format!(
            "<polyline points='{points}' fill='none' stroke='{colour}' stroke-width='2'/>"
        );
    }
    format!(
        "<figure><figcaption><b>{title}</b>{legend}</figcaption>\
         <svg viewBox='-50 -10 480 175' role='img' aria-label='{title}'>\
         <rect x='{start:.1}' width='{:.1}' height='{HEIGHT}' fill='#f0f2f5'/>\
         <path d='M0 0V{HEIGHT}H{WIDTH}' fill='none' stroke='#8c959f'/>{paths}\
         <g text-anchor='end'><text x='-6' y='4'>{top}</text><text x='-6' y='{HEIGHT}'>0</text>\
         <text x='{WIDTH}' y='157'>{seconds} s</text></g></svg></figure>",
        x(samples
            .iter()
            .filter(|one| one.phase == Phase::Measuring)
            .count()),
    )
}
