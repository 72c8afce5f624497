//! The admin RPCs that return what the nodes have measured. [`crate::stats`] collects it.

use flotilla_control::stats::diagnosis::Diagnosis;
use flotilla_control::stats::{Ends, HopHistory, Interval, SessionHistory, Symptom};
use flotilla_history::gap::Gap;
use flotilla_history::row::storable;
use flotilla_history::store::Filter;
use flotilla_media::stats::LayerReason;
use flotilla_model::id::{Identity, NodeId, ProjectId, RoomName};
use tonic::Status;

use super::relay_stats::quality;
use super::service::{AdminService, required};
use super::{convert, proto};
use crate::history::Reader;

/// How long a diagnosis waits for the history. The nodes' own statistics need none.
const HISTORY_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);
/// Number of an identity's stays that a diagnosis reads from the history.
const STAYS_MAX: usize = 8;

/// What the history has of a participant.
#[derive(Default)]
struct Stored {
    session_id: String,
    sessions: Vec<SessionHistory>,
    /// The other participants' uplinks, and its relays.
    sources: Vec<(Ends, HopHistory)>,
    gaps: Vec<Gap>,
}

impl AdminService {
    pub(super) async fn participant_stats(
        &self,
        (project, request): (ProjectId, proto::GetParticipantStatsRequest),
    ) -> Result<proto::GetParticipantStatsResponse, Status> {
        let room = &super::service::required_room(&project, &request.room)?;
        let identity = required("identity", &request.identity)?;
        let stored = self.stored(room, identity).await;
        let (diagnosis, unreachable) = (self.context.stats)
            .diagnose(room.key(), identity, stored.sessions, stored.sources)
            .await;
        // A node that still runs has what the history lacks of it.
        let is_measured = |at| {
            (diagnosis.sessions.iter()).any(|one| (one.began_at.0..one.seen_at.0).contains(&at))
        };
        let gap = stored
            .gaps
            .iter()
            .find(|gap| !is_measured(gap.start.midpoint(gap.end)));
        let result = match gap {
            Some(gap) if diagnosis.problems.is_empty() => flotilla_history::call::unknown(gap),
            _ => diagnosis.to_string(),
        };
        if diagnosis.sessions.is_empty() && gap.is_none() {
            self.catch_up().await;
            return Err(Status::not_found(
                self.explain_absence(room, identity) + &name_unreachable(&unreachable),
            ));
        }
        let problems = diagnosis.problems.iter().map(|problem| proto::Problem {
            hop: problem.hop as u32,
            symptom: symptom(Some(problem.symptom)).into(),
            current: problem.is_current,
            text: diagnosis.describe(problem),
        });
        Ok(proto::GetParticipantStatsResponse {
            session_id: stored.session_id,
            diagnosis: result + &name_unreachable(&unreachable),
            problems: problems.collect(),
            sessions: diagnosis.sessions.iter().map(session).collect(),
            hops: diagnosis
                .hops
                .iter()
                .map(|(ends, history)| hop(&diagnosis, ends, history))
                .collect(),
            unreachable_nodes: unreachable.iter().map(|node| node.0).collect(),
        })
    }

    /// Reads the newest call of an identity in a room from the history. A history that does not answer has none.
    async fn stored(&self, room: &RoomName, identity: &str) -> Stored {
        let filter = Filter {
            identity: Some(identity.to_owned()),
            room: Some(room.name().to_owned()),
            ..Filter::default()
        };
        let identity = storable(identity);
        let read = async move |reader: Reader| {
            let Some(call) = reader.sessions(filter, 1, |_| true).await?.calls.pop() else {
                return Ok(Stored::default());
            };
            // Only the events tell of a home that has stored nothing.
            let call = reader.call(&call.id).await?;
            let (own, mut others): (Vec<_>, Vec<_>) = call
                .participants
                .iter()
                .partition(|one| one.identity == identity);
            let own = &own[own.len().saturating_sub(STAYS_MAX)..];
            others.retain(|one| {
                one.bytes_in > 0
                    && own
                        .iter()
                        .any(|own| own.joined_at < one.left_at.unwrap_or(u64::MAX))
            });
            let details = reader.details(&call, &[own, &others].concat()).await?;
            let (sessions, relays): (Vec<_>, Vec<_>) =
                own.iter().flat_map(|one| one.visits(&details)).unzip();
            let visits = others.iter().flat_map(|one| one.visits(&details));
            let uplinks =
                visits.map(|(one, _)| (Ends::Uplink(one.subject.identity, one.node), one.uplink));
            Ok(Stored {
                sessions,
                sources: uplinks.chain(relays.concat()).collect(),
                gaps: own.iter().flat_map(|one| one.gaps.clone()).collect(),
                session_id: call.id.clone(),
            })
        };
        let project = room.project();
        let read = tokio::time::timeout(HISTORY_TIMEOUT, self.context.history.read(&project, read));
        read.await.ok().and_then(Result::ok).unwrap_or_default()
    }

    fn explain_absence(&self, name: &RoomName, identity: &str) -> String {
        let state = self.context.group.state();
        let room = name.name();
        match state.rooms.get(name) {
            Some(found) if found.participants.contains_key(&Identity::from(identity)) => {
                format!("{identity:?} is in room {room:?}, but no node reports a connection of it")
            }
            None if !state.is_held_elsewhere(name) => format!(
                "room {room:?} does not exist, and no node has statistics of {identity:?} in it"
            ),
            _ => format!("no node has statistics of {identity:?} in room {room:?}"),
        }
    }

    pub(super) async fn node_checks(&self) -> proto::CheckNodesResponse {
        let mut replies = self.context.stats.check_all().await;
        replies.answered.sort_by_key(|(id, _)| *id);
        let state = self.context.group.state();
        let nodes = replies
            .answered
            .into_iter()
            .map(|(id, (reply, clock_offset_ms))| proto::NodeCheck {
                id: id.0,
                version: state
                    .node(id)
                    .map(|node| node.formats.label(&node.version))
                    .unwrap_or_default(),
                clock_offset_ms,
                fsync_us: reply.fsync_us,
                udp_addresses: reply.udp_addresses,
                tcp_addresses: reply.tcp_addresses,
                relays_up: reply.relays_up,
                relays_down: reply.relays_down,
            });
        proto::CheckNodesResponse {
            node: self.context.node.0,
            nodes: nodes.collect(),
            unreachable_nodes: replies.unreachable.iter().map(|node| node.0).collect(),
        }
    }
}

fn name_unreachable(nodes: &[NodeId]) -> String {
    let ids: Vec<_> = nodes.iter().map(ToString::to_string).collect();
    match &ids[..] {
        [] => String::new(),
        [id] => format!(" (node {id} does not answer)"),
        _ => format!(" (nodes {} do not answer)", ids.join(", ")),
    }
}

fn session(session: &SessionHistory) -> proto::SessionStats {
    proto::SessionStats {
        sid: session.subject.sid.to_string(),
        node: session.node.0,
        began_at_ms: session.began_at.0,
        ended_at_ms: session.end.and(Some(session.seen_at.0)),
        reason: session.end.map(|reason| reason as i32),
        path: session
            .path
            .clone()
            .map(|(kind, address)| proto::MediaPath { kind, address }),
    }
}

pub(super) fn hop(diagnosis: &Diagnosis, ends: &Ends, history: &HopHistory) -> proto::HopStats {
    let (kind, identity, from_node, to_node) = match ends {
        Ends::Uplink(identity, node) => (
            proto::HopKind::Uplink,
            identity.as_str(),
            None,
            Some(node.0),
        ),
        Ends::Relay(from, to) => (proto::HopKind::Relay, "", Some(from.0), Some(to.0)),
        Ends::Downlink(identity, node) => (
            proto::HopKind::Downlink,
            identity.as_str(),
            Some(node.0),
            None,
        ),
    };
    let current = |latest: &Interval| diagnosis.is_current(ends, latest).then(|| interval(latest));
    let tracks = history.tracks.iter().map(|track| proto::TrackStats {
        sid: track.track.to_string(),
        kind: convert::kind(track.kind).into(),
        source: track.source as i32,
        layer: quality(track.layer).into(),
        reason: reason(track.reason).into(),
        current: current(&track.latest),
        total: Some(interval(&track.total)),
    });
    proto::HopStats {
        kind: kind.into(),
        identity: identity.to_owned(),
        from_node,
        to_node,
        current: history.series.last().and_then(current),
        total: history.total().as_ref().map(interval),
        history: history.series.iter().map(interval).collect(),
        tracks: tracks.collect(),
    }
}

fn interval(interval: &Interval) -> proto::Interval {
    proto::Interval {
        start_ms: interval.start.0,
        end_ms: interval.end.0,
        bitrate_bps: interval.bitrate_bps(),
        packets: interval.packets,
        loss_percent: interval.loss_percent(),
        rtt_ms: interval.rtt_ms.map(u32::from),
        jitter_ms: interval.jitter_ms.map(u32::from),
        nacks: interval.nacks,
        plis: interval.plis,
        estimate_bps: interval.estimate_bps,
        symptom: symptom(interval.symptom).into(),
        bad_ms: interval.bad_ms,
    }
}

const fn symptom(symptom: Option<Symptom>) -> proto::Symptom {
    match symptom {
        None => proto::Symptom::None,
        Some(Symptom::Jitter) => proto::Symptom::Jitter,
        Some(Symptom::Delay) => proto::Symptom::Delay,
        Some(Symptom::StoppedLayers) => proto::Symptom::StoppedLayers,
        Some(Symptom::Bandwidth) => proto::Symptom::Bandwidth,
        Some(Symptom::Loss) => proto::Symptom::Loss,
        Some(Symptom::Silence) => proto::Symptom::Silence,
        Some(Symptom::Stall) => proto::Symptom::Stall,
    }
}

const fn reason(reason: LayerReason) -> proto::LayerReason {
    match reason {
        LayerReason::Highest => proto::LayerReason::Highest,
        LayerReason::Requested => proto::LayerReason::Requested,
        LayerReason::Bandwidth => proto::LayerReason::Bandwidth,
        LayerReason::Probing => proto::LayerReason::Probing,
        LayerReason::Stopped => proto::LayerReason::Stopped,
        LayerReason::Waiting => proto::LayerReason::Waiting,
        LayerReason::Disabled => proto::LayerReason::Disabled,
        LayerReason::Muted => proto::LayerReason::Muted,
    }
}
