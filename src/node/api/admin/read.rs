//! Read-only admin RPCs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_control::backup_region;
use flotilla_control::pressure::{MAX, Pressure};
use flotilla_model::cluster::{LossCause, NodeState};
use flotilla_model::encoding::state_hash;
use flotilla_model::id::{Identity, NodeId, ProjectId, Region, RoomName};
use flotilla_model::room::Room;
use flotilla_raft::{Applied, Change, MemberStatus, Position, Role, Status as GroupView};
use tonic::Status;

use super::page::Pager;
use super::relay_stats::LiveRelayStats;
use super::service::{AdminService, required_room};
use super::{convert, proto};
use crate::api::health::{REMOVED, was_removed};
use crate::mesh::proto::PathInUse;
use crate::proposal::can_change;

/// How long `GetStatus` waits for a quorum to confirm the leader.
const QUORUM_WAIT: std::time::Duration = std::time::Duration::from_secs(1);
const NO_QUORUM: &str = "reaches no leader with a majority of the voters, so the data below \
    may be old: start the missing voters, and check their cluster ports";

impl AdminService {
    fn pressure_of(&self, node: NodeId) -> Option<Pressure> {
        let mesh = &self.context.mesh;
        if mesh.is_unreachable(node) {
            return None;
        }
        mesh.reported_pressure(node)
    }

    pub(super) async fn status(&self) -> proto::GetStatusResponse {
        let group = &self.context.group;
        let has_quorum = async {
            can_change(&group.status())
                && matches!(
                    tokio::time::timeout(QUORUM_WAIT, group.read()).await,
                    Ok(Ok(_))
                )
        };
        let before = group.state();
        // Warnings leave the region healthy, because a rolling restart waits for that, and may be their cure.
        let (has_quorum, mut warnings) = tokio::join!(has_quorum, self.node_warnings(&before));
        let status = group.status();
        let state = group.state();
        let absent = status.members.iter().filter_map(|member| {
            let id = member.node;
            match state.nodes.get(&id).map(|node| node.state) {
                None => Some(format!("node {id} has not finished its start")),
                Some(NodeState::Lost {
                    cause: LossCause::Stalled,
                }) => Some(format!(
                    "node {id} is lost: repair its disk, or run `flotilla cluster remove {id}`"
                )),
                Some(NodeState::Lost { .. }) => Some(format!(
                    "node {id} is lost: start it again, or run `flotilla cluster remove {id}`"
                )),
                Some(_) => match self.pressure_of(id)? {
                    sick if sick.is_sick() => Some(format!("node {id} is sick: {}", sick.cause)),
                    Pressure {
                        percent: MAX,
                        cause,
                    } => Some(format!("node {id} is overloaded: {cause}")),
                    _ => None,
                },
            }
        });
        let mut problems: Vec<_> = absent.chain(self.context.relay_health.problems()).collect();
        warnings.extend(self.context.history.problem());
        let certificate = self.context.acme.as_ref().and_then(|acme| acme.report());
        warnings.extend(certificate.as_ref().and_then(|one| one.problem()));
        if let Some(budget) = group.nearly_used_budget() {
            warnings.push(format!(
                "the state has {} bytes, and new rooms are refused at its budget of {budget}: delete rooms or \
                 metadata, or raise limit.max_state_size, whose default follows the smallest node's memory",
                group.state_bytes()
            ));
        }
        problems.extend(flotilla_control::regions::problem(&state.regions));
        problems.extend(backup_region::problem(&state.regions));
        problems.extend(backup_region::unknown_names(
            &state.regions,
            &self.context.backup_regions,
        ));
        let is_starting = self.context.is_starting.load(Ordering::Relaxed);
        let health = if !has_quorum && !is_starting && was_removed(group).await {
            problems = vec![REMOVED.to_owned()];
            proto::Health::Unavailable
        } else if !has_quorum {
            problems = vec![format!("node {} {NO_QUORUM}", self.context.node)];
            proto::Health::Unavailable
        } else if let Some(reason) = flotilla_control::regions::removal(&state.regions) {
            problems = vec![reason];
            proto::Health::Unavailable
        } else if problems.is_empty() {
            proto::Health::Healthy
        } else {
            proto::Health::Degraded
        };
        problems.extend(warnings);
        proto::GetStatusResponse {
            position: self.position_now(),
            groups: vec![group_status(&status)],
            health: health.into(),
            problems,
            certificate: certificate.map(|one| proto::Certificate {
                domains: one.domains,
                expires_at_ms: one.expires_at,
                next_order_at_ms: one.next_order_at,
                failure: one.failure.unwrap_or_default(),
            }),
        }
    }

    pub(super) async fn nodes(
        &self,
        request: proto::ListNodesRequest,
    ) -> Result<proto::ListNodesResponse, Status> {
        let applied = self.applied(request.consistency).await?;
        let state = &applied.state;
        let drains = self.drains(state).await;
        Ok(proto::ListNodesResponse {
            position: self.position(&applied),
            nodes: state
                .nodes
                .values()
                .map(|node| proto::Node {
                    unreachable: self.context.mesh.is_unreachable(node.id),
                    pressure: self.pressure_of(node.id).map(|pressure| proto::Pressure {
                        percent: pressure.percent,
                        cause: pressure.cause.name().to_owned(),
                        sick: pressure.is_sick(),
                    }),
                    drained: drains.get(&node.id).is_some_and(Vec::is_empty),
                    drain_waits_for: drains.get(&node.id).cloned().unwrap_or_default(),
                    ..convert::node(node, state)
                })
                .collect(),
        })
    }

    pub(super) async fn rooms(
        &self,
        (project, request): (ProjectId, proto::ListRoomsRequest),
    ) -> Result<proto::ListRoomsResponse, Status> {
        let pager = Pager::new(request.page.as_ref())?;
        let applied = self.applied(request.consistency).await?;
        let identity = Identity(request.page.unwrap_or_default().search);
        let watched = self
            .rooms_with_viewer(&applied.state, &project, &identity)
            .await;
        let matching = || {
            applied.state.rooms_in(&project).filter(|room| {
                pager.matches(&[room.name.name(), room.sid.as_str()])
                    || room.participants.contains_key(&identity)
                    || watched.contains(&room.name)
            })
        };
        let rooms = matching().filter(|room| pager.is_after(&[room.name.name()]));
        let (rooms, next_page_token) = pager.take(rooms.map(|room| {
            (
                vec![room.name.name().to_owned()],
                convert::room(&applied.state, room),
            )
        }));
        Ok(proto::ListRoomsResponse {
            position: self.position(&applied),
            rooms,
            next_page_token,
            total: convert::count(matching().count()),
        })
    }

    pub(super) async fn room(
        &self,
        (project, request): (ProjectId, proto::GetRoomRequest),
    ) -> Result<proto::GetRoomResponse, Status> {
        let name = &required_room(&project, &request.room)?;
        let applied = self.applied(request.consistency).await?;
        Ok(proto::GetRoomResponse {
            position: self.position(&applied),
            room: Some(convert::room(&applied.state, find(&applied, name)?)),
        })
    }

    pub(super) async fn participants(
        &self,
        (project, request): (ProjectId, proto::ListParticipantsRequest),
    ) -> Result<proto::ListParticipantsResponse, Status> {
        let name = &required_room(&project, &request.room)?;
        let pager = Pager::new(request.page.as_ref())?;
        let applied = self.applied(request.consistency).await?;
        let room = find(&applied, name)?;
        let present = room.participants.values();
        let present = present.filter(|p| {
            pager.is_after(&[p.identity.as_str()])
                && pager.matches(&[p.identity.as_str(), &p.name, p.sid.as_str()])
        });
        let (mut participants, next_page_token) =
            pager.take(present.map(|p| (vec![p.identity.to_string()], convert::participant(p))));
        let mut sids: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for one in &participants {
            sids.entry(NodeId(one.home))
                .or_default()
                .push(one.sid.clone());
        }
        sids.remove(&flotilla_model::participant::FORWARDED_HOME);
        let replies = self.context.stats.paths_of(sids).await;
        let paths = replies
            .answered
            .into_iter()
            .flat_map(|(_, reply)| reply.paths);
        for PathInUse { sid, kind, address } in paths {
            if let Some(owner) = participants.iter_mut().find(|one| one.sid == sid) {
                owner.paths.push(proto::MediaPath { kind, address });
            }
        }
        Ok(proto::ListParticipantsResponse {
            position: self.position(&applied),
            room_version: room.version.0,
            participants,
            next_page_token,
            unreachable_nodes: replies.unreachable.iter().map(|node| node.0).collect(),
        })
    }

    pub(super) async fn tracks(
        &self,
        (project, request): (ProjectId, proto::ListTracksRequest),
    ) -> Result<proto::ListTracksResponse, Status> {
        let name = &required_room(&project, &request.room)?;
        let pager = Pager::new(request.page.as_ref())?;
        let applied = self.applied(request.consistency).await?;
        let room = find(&applied, name)?;
        let live = self.live().await;
        let counters = self.counters(&live);
        let published = room.tracks();
        let published = published.filter(|(publisher, track)| {
            pager.is_after(&[track.sid.as_str()])
                && pager.matches(&[track.sid.as_str(), &track.name, publisher.identity.as_str()])
        });
        let (tracks, next_page_token) = pager.take(published.map(|(publisher, track)| {
            let mut converted = convert::track(publisher, track);
            converted.routes = convert::routes(&applied.state, room, &track.sid, Some(&counters));
            (vec![track.sid.to_string()], converted)
        }));
        Ok(proto::ListTracksResponse {
            position: self.position(&applied),
            room_version: room.version.0,
            tracks,
            next_page_token,
        })
    }

    pub(super) fn audience(
        &self,
        (project, request): (ProjectId, proto::ListAudienceRequest),
    ) -> proto::ListAudienceResponse {
        let state = self.context.group.state();
        let hub = &self.context.hub;
        let names = hub.with_rooms(|rooms, _| rooms.viewer_counts()).into_keys();
        let names = names
            .filter(|name| name.is_in(&project) && ["", name.name()].contains(&&*request.room));
        let mut nodes = Vec::new();
        for room in names.filter_map(|name| state.rooms.get(&name)) {
            let mut counts = hub.with_rooms(|rooms, _| rooms.viewers_by_node(&room.name));
            for node in room
                .audience_nodes()
                .iter()
                .filter_map(|id| state.node(*id))
            {
                let mut viewers = counts.remove(&node.id).unwrap_or_default();
                viewers.resize(node.relay_addresses.len(), 0);
                let region = state.regions.own.as_ref().map(|_| node.region.to_string());
                nodes.push(proto::AudienceNode {
                    room: room.name.name().to_owned(),
                    node: node.id.0,
                    region: region.unwrap_or_default(),
                    viewers,
                });
            }
        }
        proto::ListAudienceResponse { nodes }
    }

    pub(super) async fn routes(
        &self,
        (project, request): (ProjectId, proto::ListRoutesRequest),
    ) -> Result<proto::ListRoutesResponse, Status> {
        let pager = Pager::new(request.page.as_ref())?;
        let applied = self.applied(request.consistency).await?;
        let (rooms, room_version): (Vec<&Arc<Room>>, u64) = if request.room.is_empty() {
            (applied.state.rooms_in(&project).collect(), 0)
        } else {
            let room = find(&applied, &RoomName::new(&project, &request.room))?;
            (vec![room], room.version.0)
        };
        let live = self.live().await;
        let counters = self.counters(&live);
        let entries = rooms.into_iter().flat_map(|room| {
            let tracks = room.routes.keys();
            let tracks =
                tracks.flat_map(|sid| convert::routes(&applied.state, room, sid, Some(&counters)));
            tracks.map(|route| {
                // Zero-pad, so that string order equals numeric order.
                let to = format!("{:020}", route.to);
                (vec![route.room.clone(), route.track.clone(), to], route)
            })
        });
        let entries = entries.filter(|(key, route)| {
            let key: Vec<&str> = key.iter().map(String::as_str).collect();
            pager.is_after(&key) && pager.matches(&[&route.room, &route.track, &route.publisher])
        });
        let (routes, next_page_token) = pager.take(entries);
        Ok(proto::ListRoutesResponse {
            position: self.position(&applied),
            room_version,
            routes,
            next_page_token,
        })
    }

    pub(super) async fn state_hash(
        &self,
        request: proto::GetStateHashRequest,
    ) -> Result<proto::GetStateHashResponse, Status> {
        self.catch_up().await;
        let applied = match request.log_index {
            0 => self.context.group.applied(),
            index => self.applied_at(index)?,
        };
        let state = Arc::clone(&applied.state);
        let hash = tokio::task::spawn_blocking(move || state_hash(&state)).await;
        let hash = hash.map_err(|error| Status::internal(format!("hashing ended: {error}")))?;
        Ok(proto::GetStateHashResponse {
            position: self.position(&applied),
            state_hash: format!("{hash:016x}"),
        })
    }

    /// Returns the replicated state as of a Raft log index. Fails if that index is no longer
    /// retained.
    fn applied_at(&self, index: u64) -> Result<Applied, Status> {
        let newest = self.context.group.applied();
        let newest_index = newest.log_index.unwrap_or(0);
        if index > newest_index {
            return Err(Status::out_of_range(format!(
                "log index {index} is not applied here yet, the newest is {newest_index}"
            )));
        }
        if index == newest_index {
            return Ok(newest);
        }
        let change = self.context.group.change_at(index).ok_or_else(|| {
            Status::out_of_range(format!(
                "the state at log index {index} is no longer kept on this node"
            ))
        })?;
        Ok(as_of(&change, index))
    }

    async fn live(&self) -> LiveRelayStats {
        LiveRelayStats::of(&(self.context.media)().await)
    }

    fn counters<'a>(&self, live: &'a LiveRelayStats) -> convert::Counters<'a> {
        convert::Counters {
            node: self.context.node,
            live,
        }
    }
}

fn as_of(change: &Change, index: u64) -> Applied {
    Applied {
        state: Arc::clone(&change.state),
        log_index: Some(index),
        at: change.at,
    }
}

pub(super) fn find<'a>(applied: &'a Applied, name: &RoomName) -> Result<&'a Arc<Room>, Status> {
    let room = applied.state.rooms.get(name);
    room.ok_or_else(|| {
        let holders: Vec<_> = applied
            .state
            .missing_holders(name)
            .into_iter()
            .map(Region::as_str)
            .collect();
        let name = name.name();
        Status::not_found(if holders.is_empty() {
            format!("room {name:?} does not exist")
        } else {
            format!(
                "room {name:?} is not stored in this region: ask a node of its holders: {}",
                holders.join(", ")
            )
        })
    })
}

pub(super) fn log_id(position: Position) -> proto::LogId {
    proto::LogId {
        term: position.term,
        index: position.index,
    }
}

fn group_status(status: &GroupView) -> proto::GroupStatus {
    proto::GroupStatus {
        cluster: status.cluster.clone().unwrap_or_default(),
        group: status.group.clone(),
        role: match status.role {
            Role::None => proto::GroupRole::None,
            Role::Learner => proto::GroupRole::Learner,
            Role::Follower => proto::GroupRole::Follower,
            Role::Candidate => proto::GroupRole::Candidate,
            Role::Leader => proto::GroupRole::Leader,
            Role::Stopped => proto::GroupRole::Stopped,
        }
        .into(),
        leader: status.leader.map(|leader| leader.0),
        term: status.term,
        last_log_index: status.last_log,
        committed: status.committed.map(log_id),
        applied: status.applied.map(log_id),
        snapshot: status.snapshot.map(log_id),
        purged: status.purged.map(log_id),
        waiting: u32::try_from(status.waiting).unwrap_or(u32::MAX),
        quorum_silent_ms: status.quorum_silent.map(milliseconds),
        fault: status.fault.clone().unwrap_or_default(),
        members: status.members.iter().map(member).collect(),
    }
}

fn member(member: &MemberStatus) -> proto::Member {
    proto::Member {
        node: member.node.0,
        address: member.address.clone(),
        voter: member.voter,
        matched: member.matched.map(log_id),
        lag: member.lag,
        silent_ms: member.silent.map(milliseconds),
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
