//! Renders calls in LiveKit Cloud's JSON, which is protobuf's: 64-bit numbers are strings, and absent fields are
//! left out.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_control::stats::Interval;
use flotilla_history::call::{Call, Participant, Timed};
use flotilla_history::gap::Gap;
use flotilla_history::row::{Event, Row};
use flotilla_history::time::{END, format};
use flotilla_model::participant::LeaveReason;
use flotilla_model::track::{Kind, Source};
use flotilla_signal::proto::client_info::Sdk;
use flotilla_signal::proto::{DisconnectReason, TrackSource};
use serde_json::{Value, json};

/// The values of `AnalyticsEventType` that a filter may name, although no event has them.
pub(super) const OTHER_EVENTS: [&str; 23] = [
    "API_CALL",
    "EGRESS_UPDATED",
    "INGRESS_CREATED",
    "INGRESS_DELETED",
    "INGRESS_ENDED",
    "INGRESS_STARTED",
    "INGRESS_UPDATED",
    "PARTICIPANT_CONNECTION_ABORTED",
    "REPORT",
    "SIP_CALL_ENDED",
    "SIP_CALL_INCOMING",
    "SIP_CALL_STARTED",
    "SIP_PARTICIPANT_CREATED",
    "TRACK_MAX_SUBSCRIBED_VIDEO_QUALITY",
    "TRACK_PUBLISHED_UPDATE",
    "TRACK_PUBLISH_REQUESTED",
    "TRACK_PUBLISH_STATS",
    "TRACK_SUBSCRIBED",
    "TRACK_SUBSCRIBE_FAILED",
    "TRACK_SUBSCRIBE_REQUESTED",
    "TRACK_SUBSCRIBE_STATS",
    "TRACK_UNSUBSCRIBED",
    "WEBHOOK",
];
/// Maximum number of points in a series.
const POINTS_MAX: u64 = 48;

pub(in crate::api) fn sdk_name(number: i32) -> &'static str {
    Sdk::try_from(number).unwrap_or_default().as_str_name()
}

pub(in crate::api) fn source_name(source: Source) -> &'static str {
    TrackSource::try_from(source as i32)
        .unwrap_or_default()
        .as_str_name()
}

pub(in crate::api) fn reason_name(reason: Option<LeaveReason>) -> &'static str {
    let reason = reason.and_then(|reason| DisconnectReason::try_from(reason as i32).ok());
    reason.unwrap_or_default().as_str_name()
}

/// Joins objects, and leaves out their fields that are null.
fn object<const N: usize>(parts: [Value; N]) -> Value {
    let fields = parts.into_iter().filter_map(|part| match part {
        Value::Object(fields) => Some(fields),
        _ => None,
    });
    fields
        .flatten()
        .filter(|(_, value)| !value.is_null())
        .collect()
}

pub(super) fn gaps(gaps: &[Gap]) -> Value {
    let gap = |one: &Gap| json!({ "startTime": format(one.start), "endTime": format(one.end), "reason": one.reason });
    gaps.iter().map(gap).collect()
}

fn page_info(next: Option<String>) -> Value {
    object([json!({ "hasMore": next.is_some(), "nextCursor": next })])
}

pub(super) fn list(
    items: impl Iterator<Item = Value>,
    next: Option<String>,
    missing: &[Gap],
) -> Value {
    json!({ "items": Value::from_iter(items), "pageInfo": page_info(next), "gaps": gaps(missing) })
}

pub(super) fn tags(call: &Call) -> impl Iterator<Item = String> {
    call.tags.iter().map(|(key, value)| match value.as_str() {
        "" => key.clone(),
        value => format!("{key}:{value}"),
    })
}

fn summary(call: &Call) -> Value {
    json!({
        "sessionId": call.id,
        "roomName": call.room,
        "status": if call.ended_at.is_some() { "SESSION_STATUS_CLOSED" } else { "SESSION_STATUS_ACTIVE" },
        "startedAt": format(call.started_at),
        "endedAt": call.ended_at.map(format),
        "numParticipants": call.count(),
        "tags": Value::from_iter(tags(call)),
    })
}

pub(super) fn session(call: &Call) -> Value {
    object([
        summary(call),
        json!({ "lastActive": format(call.last_active()), "hasDetailData": true }),
    ])
}

pub(super) fn detail(
    call: &Call,
    (people, next): (&[Person<'_>], Option<String>),
    details: &[Row],
    diagnosis: &str,
) -> Value {
    let visits = call.participants.iter().flat_map(|one| one.visits(details));
    let (uplinks, downlinks): (Vec<_>, Vec<_>) = visits
        .map(|(one, _)| (one.uplink.series, one.downlink.series))
        .unzip();
    let uplinks = uplinks.concat();
    let downlinks = downlinks.concat();
    let bps = |parts: &[(f64, &Interval)], step_ms: f64| {
        (parts
            .iter()
            .map(|(share, one)| share * one.bytes as f64)
            .sum::<f64>()
            * 8_000.0
            / step_ms)
            .round()
    };
    let quality = |parts: &[(f64, &Interval)], _| {
        let sum = |of: fn(&Interval) -> u32| {
            parts
                .iter()
                .map(|(share, one)| share * f64::from(of(one)))
                .sum::<f64>()
        };
        1.0 - sum(|one| one.bad_ms) / sum(|one| one.duration_ms).max(1.0)
    };
    let figures = json!({
        "bandwidthIn": call.bytes_in.to_string(),
        "bandwidthOut": call.bytes_out.to_string(),
        "connectionSeconds": call.connection_seconds().to_string(),
        "participants": Value::from_iter(people.iter().map(|one| one.json(call.now))),
        "participantsPage": page_info(next),
        "quality": series(&[&uplinks[..], &downlinks].concat(), quality),
        "publishBps": series(&uplinks, bps),
        "subscribeBps": series(&downlinks, bps),
        "diagnosis": diagnosis,
    });
    json!({ "session": session(call), "detail": object([summary(call), figures]), "gaps": gaps(&call.gaps) })
}

/// Divides the time of `intervals` into equal steps. `value` gets those in a step, each with its share, and the
/// step's length.
fn series(intervals: &[Interval], value: impl Fn(&[(f64, &Interval)], f64) -> f64) -> Value {
    let Some(all) = intervals.iter().copied().reduce(Interval::merge) else {
        return json!([]);
    };
    let step = all
        .end
        .0
        .saturating_sub(all.start.0)
        .div_ceil(POINTS_MAX)
        .max(5_000);
    let point = |start: u64| {
        let end = all.end.0.min(start + step);
        let parts = Vec::from_iter(intervals.iter().filter_map(|one| {
            let within = one
                .end
                .0
                .min(end)
                .checked_sub(one.start.0.max(start))
                .filter(|ms| *ms > 0)?;
            Some((within as f64 / (one.end.0 - one.start.0) as f64, one))
        }));
        (!parts.is_empty()).then(
            || json!({ "timestamp": format(start), "value": value(&parts, (end - start) as f64) }),
        )
    };
    (all.start.0..all.end.0)
        .step_by(step as usize)
        .filter_map(point)
        .collect()
}

/// The stays of one identity, oldest first.
#[derive(Default)]
pub(super) struct Person<'a> {
    stays: Vec<&'a Participant>,
    sources: BTreeSet<Source>,
}

pub(super) fn people(call: &Call) -> Vec<Person<'_>> {
    let mut people = BTreeMap::<_, Person<'_>>::new();
    for one in &call.participants {
        people.entry(&one.identity).or_default().stays.push(one);
    }
    for one in &call.events {
        if let (Event::Published(track), Some(index)) = (&one.event, one.participant) {
            people
                .entry(&call.participants[index].identity)
                .or_default()
                .sources
                .insert(track.source);
        }
    }
    people.into_values().collect()
}

impl Person<'_> {
    fn left_at(&self) -> Option<u64> {
        self.stays
            .iter()
            .try_fold(0, |last, one| Some(one.left_at?.max(last)))
    }

    /// Returns its place in a list. A cursor has it, and so must not have the identity.
    pub(super) fn place(&self, by_departure: bool) -> (u64, String) {
        let at = if by_departure {
            self.left_at().unwrap_or(END)
        } else {
            self.stays[0].joined_at
        };
        (at, self.stays[0].sid.clone())
    }

    pub(super) fn json(&self, now: u64) -> Value {
        let last = self.stays[self.stays.len() - 1];
        object([json!({
            "participantIdentity": last.identity,
            "participantName": last.stay.name,
            "joinedAt": format(self.stays[0].joined_at),
            "leftAt": self.left_at().map(format),
            "region": last.region,
            "publishedSources": {
                "cameraTrack": self.sources.contains(&Source::Camera),
                "microphoneTrack": self.sources.contains(&Source::Microphone),
                "screenShareTrack": self.sources.contains(&Source::ScreenShare),
                "screenShareAudio": self.sources.contains(&Source::ScreenShareAudio),
            },
            "sessions": Value::from_iter(self.stays.iter().map(|one| stay(one, now))),
        })])
    }
}

fn connection_type(one: &Participant) -> Option<&'static str> {
    match one.path.as_deref()? {
        "udp" => Some("UDP"),
        "tcp" => Some("TCP"),
        path => path.starts_with("turn").then_some("TURN"),
    }
}

fn stay(one: &Participant, now: u64) -> Value {
    object([json!({
        "participantSessionId": one.sid,
        "joinedAt": format(one.joined_at),
        "leftAt": one.left_at.map(format),
        "durationSeconds": ((one.duration_ms(now) + 500) / 1000).to_string(),
        "connectionTimeMs": one.active_at.map(|at| at.saturating_sub(one.joined_at)),
        "connectionType": connection_type(one),
        "os": one.stay.os,
        "browser": one.stay.browser,
        "sdkVersion": one.stay.sdk_version,
        "region": one.region,
    })])
}

pub(super) fn event(call: &Call, one: &Timed) -> Value {
    let participant = one.participant.map(|index| &call.participants[index]);
    let kind = || json!({ "participantKind": participant.map(Participant::livekit_kind) });
    let payload = match &one.event {
        Event::Joined => kind(),
        Event::Active => object([
            kind(),
            json!({ "connectionType": participant.and_then(connection_type) }),
        ]),
        Event::Left => object([
            kind(),
            json!({ "disconnectReason": reason_name(participant.and_then(|one| one.stay.reason)) }),
        ]),
        Event::Takeover { from, to, cause } => object([
            kind(),
            json!({ "isMigration": from != to, "fromNode": from, "toNode": to, "cause": cause }),
        ]),
        Event::Published(track) | Event::Unpublished(track) | Event::Muted(track, _) => json!({
            "trackId": track.sid,
            "trackType": if track.kind == Kind::Audio { "AUDIO" } else { "VIDEO" },
            "trackSource": source_name(track.source),
            "mimeType": track.mime,
            "muted": matches!(one.event, Event::Muted(_, true)),
        }),
        Event::Egress(id, status) => object([json!({ "egressId": id, "status": status })]),
        Event::Job(id, agent, status) => {
            object([json!({ "jobId": id, "agentName": agent, "status": status })])
        }
        Event::Created | Event::Ended => json!({}),
    };
    object([json!({
        "type": one.event.name().to_uppercase(),
        "timestamp": format(one.at),
        "participantIdentity": participant.map(|one| &one.identity),
        "participantSessionId": participant.map(|one| &one.sid),
        "payload": payload,
    })])
}

pub(super) fn analytics_session(call: &Call) -> Value {
    let egresses = call
        .participants
        .iter()
        .filter(|one| one.stay.kind == "egress");
    object([json!({
        "sessionId": call.id,
        "roomName": call.room,
        "createdAt": format(call.started_at),
        "endedAt": call.ended_at.map(format),
        "lastActive": format(call.last_active()),
        "bandwidthIn": call.bytes_in.to_string(),
        "bandwidthOut": call.bytes_out.to_string(),
        "egress": egresses.count(),
        "numParticipants": call.count(),
        "numActiveParticipants": call.count_active(),
    })])
}

pub(super) fn analytics_detail(call: &Call) -> Value {
    let mut people = people(call);
    people.sort_by_key(|one| one.place(false));
    object([json!({
        "roomId": call.id,
        "roomName": call.room,
        "bandwidth": (call.bytes_in + call.bytes_out).to_string(),
        "startTime": format(call.started_at),
        "endTime": call.ended_at.map(format),
        "numParticipants": call.count(),
        "connectionMinutes": call.connection_seconds().div_ceil(60).to_string(),
        "participants": Value::from_iter(people.iter().map(|one| one.json(call.now))),
        "gaps": gaps(&call.gaps),
    })])
}
