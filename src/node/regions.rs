//! Client side of the RPCs between regions.
//!
//! API calls and joins use [`Remote`] to propose commands in another region and to wait for
//! cross-region replication. In a single-region cluster, each call returns at once or uses the
//! local Raft group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_control::holders::{
    concerned, contacts, is_out_of_reach, persistent_links, room_of, substitutes,
};
use flotilla_model::State;
use flotilla_model::command::{Command, Join, LoggedCommand, Rejection, Reply};
use flotilla_model::encoding::{decode_reply, encode_entry};
use flotilla_model::holders::RoomHash;
use flotilla_model::id::{NodeId, Region, RequestId, Revision, RoomName, UnixMillis};
use flotilla_model::limit::EMPTY_HOLD_MS;
use flotilla_model::region::RegionCommand;
use flotilla_raft::interval::aligned_interval;
use flotilla_raft::{Channels, Group, Lane, PeerChannel, ProposeError, ReadError};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;
use tracing::warn;

use crate::clock::wait_until;
use crate::mesh::proto::regions_client::RegionsClient;
use crate::mesh::{Mesh, proto};
use crate::proposal::new_request;

mod exchange;
pub mod service;

pub use exchange::Answers;
use exchange::{Query, Queues};

/// Timeout for best-effort RPCs to another region.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for another region to commit a command.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a resume waits for links to other regions to reconnect after a partition. It is below
/// the 5 s resume timeout of LiveKit's Rust-based SDKs.
const RECONNECT_TIMEOUT: Duration = Duration::from_millis(2500);
/// Timeout for the commit of a hold. It is longer than an election, and shorter than that resume timeout.
const HOLD_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which links to other regions open and close.
const LINK_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum attempts to commit a change to a participant. Another attempt is needed if the
/// participant has moved to another region meanwhile.
const ATTEMPTS_MAX: u128 = 4;

/// A client for reads and proposals that span regions. Cheap to clone.
#[derive(Clone)]
pub struct Remote {
    /// This region's Raft group.
    pub group: Group,
    /// Links to other nodes, for checking which nodes are reachable.
    pub mesh: Mesh,
    queues: Queues,
}

/// Returns a cross-region RPC client for the node at a cluster address.
///
/// # Errors
/// The address is malformed.
pub fn client(
    channels: &Channels,
    address: &str,
    lane: Lane,
) -> Result<RegionsClient<PeerChannel>, Status> {
    let channel = channels.get(address, lane);
    channel
        .map(RegionsClient::new)
        .map_err(|error| Status::unavailable(error.to_string()))
}

/// Encodes a command for sending to another node.
pub(crate) fn encode(request: RequestId, command: Command) -> Vec<u8> {
    encode_entry(&LoggedCommand {
        at: UnixMillis(0),
        request,
        command,
        origin: None,
    })
}

impl Remote {
    /// Creates a node's client.
    #[must_use]
    pub fn new(group: Group, mesh: Mesh) -> Self {
        Self {
            group,
            mesh,
            queues: Queues::default(),
        }
    }

    /// Keeps the [`persistent_links`] open, and closes unused ones, until the task is dropped.
    pub async fn maintain_links(&self) {
        let mut interval = aligned_interval(LINK_INTERVAL);
        loop {
            let mesh = &self.mesh;
            for node in persistent_links(&self.group.state(), mesh.own_id(), |node| {
                mesh.is_unreachable(node)
            }) {
                mesh.use_link(node);
            }
            mesh.close_unused(std::time::Instant::now());
            self.group
                .watch_until(|state| state.all_nodes().nth(1).is_some())
                .await;
            interval.tick().await;
        }
    }

    /// Performs a linearizable read of a room, with the changes of its other reachable replicas.
    ///
    /// # Errors
    /// As [`Group::read`].
    pub async fn read_room(&self, room: &RoomName) -> Result<Arc<State>, ReadError> {
        let state = self.group.read().await?;
        self.catch_up_with(concerned(&state, Some(room))).await;
        Ok(self.group.state())
    }

    /// Asks all other regions whether they have a room. The index can be 200 ms behind.
    pub async fn locate(&self, room: &RoomName) -> Answers {
        let query = Query {
            replicates: false,
            room: Some(RoomHash::of(room)),
        };
        self.exchange(concerned(&self.group.state(), None), query)
            .await
    }

    /// Makes this region a holder of a room for at least 2.5 s. Does nothing without a quorum.
    pub async fn hold(&self, room: &RoomName, is_announced: bool) {
        let state = self.group.state();
        let until = self.group.time().after(EMPTY_HOLD_MS / 2);
        let hold = state.regions.holds.get(&RoomHash::of(room));
        if is_announced || hold.is_none_or(|hold| hold.release_at.is_some_and(|at| at < until)) {
            let command = RegionCommand::Hold {
                room: room.clone(),
                is_announced,
            };
            let _ = timeout(
                HOLD_TIMEOUT,
                self.group.propose(new_request(), command.into()),
            )
            .await;
        }
    }

    /// Makes this region a holder of a room, and imports the parts of the other holders. If the index has none,
    /// all regions are asked, and learn of this holder.
    pub async fn import_room(&self, name: &RoomName) -> Answers {
        let room = RoomHash::of(name);
        let state = self.group.state();
        if state.regions.own.is_none() {
            return Answers::default();
        }
        let is_unknown = !state.rooms.contains_key(name) && !state.is_held_elsewhere(name);
        self.hold(name, is_unknown).await;
        let state = self.group.state();
        let regions = if is_unknown {
            concerned(&state, None)
        } else {
            state
                .regions
                .other_holders(room)
                .into_iter()
                .cloned()
                .collect()
        };
        self.exchange(
            regions,
            Query {
                replicates: true,
                room: Some(room),
            },
        )
        .await
    }

    /// Imports a room for a command. The backup region of an unreachable holder becomes a holder, so that it
    /// exports the room's settings.
    ///
    /// # Errors
    /// The room may exist in regions that do not answer.
    pub async fn import_for_command(&self, name: &RoomName) -> Result<(), ProposeError> {
        let began = Instant::now();
        let mut answers = self.import_room(name).await;
        let state = self.group.state();
        if !state.is_held_elsewhere(name) {
            return Ok(());
        }
        for backup in substitutes(&state, name, |holder| answers.contains(holder)) {
            let hold = RegionCommand::Hold {
                room: name.clone(),
                is_announced: true,
            };
            if let Ok((_, changed)) = self
                .propose_in(&state, backup, new_request(), hold.into())
                .await
            {
                self.has_imported(backup, changed, Instant::now() + CALL_TIMEOUT)
                    .await;
                answers = self.import_room(name).await;
            }
        }
        let state = self.group.state();
        if state.rooms.contains_key(name)
            || !is_out_of_reach(&state, name, |region| answers.contains(region))
        {
            return Ok(());
        }
        Err(ProposeError::NoLeader {
            waited: began.elapsed(),
            reason: format!("the regions that have room {} do not respond", name.name()),
        })
    }

    /// Imports the room to which `command` moves or forwards a participant.
    async fn import_destination(&self, command: &Command) -> Result<(), ProposeError> {
        match command {
            Command::MoveParticipant { destination, .. }
            | Command::ForwardParticipant { destination, .. } => {
                self.import_for_command(&destination.name).await
            }
            _ => Ok(()),
        }
    }

    /// Performs a linearizable read in this region, after [`Self::catch_up`] with the other regions.
    ///
    /// # Errors
    /// As [`Group::read`].
    pub async fn read(&self) -> Result<Arc<State>, ReadError> {
        self.catch_up().await;
        self.group.read().await
    }

    /// Waits until this node has imported what all other regions committed for it before the call.
    /// Skips regions that do not respond within a second.
    pub async fn catch_up(&self) {
        self.catch_up_with(concerned(&self.group.state(), None))
            .await;
    }

    /// Like [`Self::catch_up`], but only with `regions`.
    pub async fn catch_up_with(&self, regions: BTreeSet<Region>) {
        self.exchange(regions, Query::default()).await;
    }

    async fn has_imported(&self, region: &Region, revision: Revision, by: Instant) -> bool {
        let imported = self
            .group
            .wait_for(|state| state.regions.imported(region) >= revision);
        timeout_at(by, imported).await.is_ok()
    }

    /// Returns whether other regions exist and none of them is reachable.
    #[must_use]
    pub fn is_isolated(&self, state: &State) -> bool {
        let mut others = state.regions.others().peekable();
        others.peek().is_some() && others.all(|(region, _)| !self.is_reachable(state, region))
    }

    /// Waits up to 2.5 s for the links and replication streams to other regions to reconnect, then
    /// calls [`Self::catch_up`].
    pub async fn regain_contact(&self) {
        let is_in_contact = || {
            let state = self.group.state();
            let links = self.mesh.health();
            state.regions.others().all(|(region, _)| {
                let mut nodes = state.nodes_in(region).filter(|node| !node.state.is_lost());
                self.is_reachable(&state, region)
                    && nodes.all(|node| links.get(&node.id).is_none_or(|link| link.connected))
            })
        };
        wait_until(RECONNECT_TIMEOUT, is_in_contact).await;
        self.catch_up().await;
    }

    /// Returns the revisions and the leader of each other region that answers within a second.
    pub async fn synchronize_all(&self) -> BTreeMap<Region, proto::SynchronizeReply> {
        let state = self.group.state();
        let requests = state.regions.others().map(async |(region, _)| {
            let reply = timeout(
                CALL_TIMEOUT,
                self.synchronize(&state, region, Revision(0), BTreeSet::new()),
            )
            .await;
            Some((region.clone(), reply.ok()??))
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    async fn synchronize(
        &self,
        state: &State,
        region: &Region,
        revision: Revision,
        rooms: BTreeSet<RoomHash>,
    ) -> Option<proto::SynchronizeReply> {
        let request = proto::SynchronizeRequest {
            cluster_id: self.mesh.cluster_id().to_owned(),
            region: state.regions.own_name()?.to_string(),
            revision: revision.0,
            rooms: rooms
                .into_iter()
                .map(|room| room.0.to_vec().into())
                .collect(),
        };
        for mut client in self.clients(state, region) {
            if let Ok(reply) = client.synchronize(request.clone()).await {
                return Some(reply.into_inner());
            }
        }
        None
    }

    /// Catches up with the regions that an API command concerns, then proposes it in the responsible region.
    /// The returned flag tells whether the change has reached a second region.
    ///
    /// # Errors
    /// As [`Group::propose`]. Also fails if the participant's region does not respond.
    pub async fn propose(
        &self,
        request: RequestId,
        command: Command,
    ) -> Result<(Reply, bool), ProposeError> {
        if self.group.state().regions.own.is_none() {
            return self.propose_here(request, command).await;
        }
        if let Command::Operation(change) = &command {
            let region = change.operation().region.clone();
            return self.propose_for(&region, request, command).await;
        }
        let begun = Instant::now();
        self.import_destination(&command).await?;
        for attempt in 0..ATTEMPTS_MAX {
            // The leader may be holding back the index record of a new holder.
            let _ = timeout(CALL_TIMEOUT, self.group.read()).await;
            let state = self.group.state();
            self.catch_up_with(concerned(&state, room_of(&state, &command)))
                .await;
            // Derive a new request id for each attempt, because the Raft state machine deduplicates
            // by id. Bit 0 is reserved to distinguish the commands of one API call.
            let request = RequestId(request.0 ^ (attempt << 1));
            match self.propose_once(request, command.clone()).await {
                Err(ProposeError::Rejected(Rejection::StaleEpoch)) => {}
                result => return result,
            }
        }
        Err(ProposeError::Timeout {
            waited: begun.elapsed(),
            reason: "the participant keeps moving between regions".to_owned(),
        })
    }

    /// Commits a change to an operation of `owner` there, or else in its backup region. If both are out of
    /// service, this region keeps it, and exports it when they return.
    async fn propose_for(
        &self,
        owner: &Region,
        request: RequestId,
        command: Command,
    ) -> Result<(Reply, bool), ProposeError> {
        let state = self.group.state();
        let is_own = |region: &Region| Some(region) == state.regions.own_name();
        let mut failure = None;
        for region in state.regions.holder_and_backups(owner).collect::<Vec<_>>() {
            if is_own(region) {
                failure = None;
                break;
            }
            if state.regions.serves(region) || self.is_reachable(&state, region) {
                match self
                    .propose_in(&state, region, request, command.clone())
                    .await
                {
                    Ok((reply, _)) => return Ok((reply, true)),
                    Err(rejected @ ProposeError::Rejected(_)) => return Err(rejected),
                    Err(error) => failure = Some(error),
                }
            }
        }
        match failure {
            Some(error) => Err(error),
            None => self.propose_here(request, command).await,
        }
    }

    async fn propose_once(
        &self,
        request: RequestId,
        command: Command,
    ) -> Result<(Reply, bool), ProposeError> {
        let state = self.group.state();
        let Some(region) = state.serving_region(&command) else {
            return self.propose_here(request, command).await;
        };
        let (reply, changed) = self.propose_in(&state, region, request, command).await?;
        let deadline = Instant::now() + CALL_TIMEOUT;
        Ok((reply, self.has_imported(region, changed, deadline).await))
    }

    /// Commits a command in this region, and waits up to a second until the regions that it concerns have
    /// imported it. The flag tells whether one of them has.
    ///
    /// Fails with [`Rejection::StaleEpoch`] if another region took the participant over before
    /// importing the change. The caller must then retry in that region.
    async fn propose_here(
        &self,
        request: RequestId,
        command: Command,
    ) -> Result<(Reply, bool), ProposeError> {
        let session = |state: &State| {
            state
                .changed_by(&command)
                .map(|one| (one.sid.clone(), one.epoch.term()))
        };
        let before = self.group.state();
        let reply = self.group.propose(request, command.clone()).await?;
        let after = self.group.state();
        // Without a room, the command has changed what all regions share, such as a revocation.
        let room = room_of(&before, &command)
            .filter(|room| before.rooms.contains_key(*room) || after.rooms.contains_key(*room));
        let mut replicas = &concerned(&before, room) | &concerned(&after, room);
        if let Command::Operation(change) = &command {
            replicas.retain(|region| {
                after
                    .regions
                    .holder_and_backups(&change.operation().region)
                    .any(|one| one == region)
            });
        }
        // A client may join a new room in any region, so each needs the index record.
        let is_new = room.is_some_and(|room| !before.rooms.contains_key(room));
        let awaited = if is_new {
            concerned(&after, None)
        } else {
            replicas.clone()
        };
        let answers = self
            .exchange(
                awaited,
                Query {
                    replicates: true,
                    room: None,
                },
            )
            .await;
        match session(&before).zip(session(&self.group.state())) {
            Some(((sid, term), (sid_now, term_now))) if sid == sid_now && term != term_now => {
                Err(Rejection::StaleEpoch.into())
            }
            _ => Ok((
                reply,
                replicas.iter().any(|region| answers.contains(region)),
            )),
        }
    }

    /// Offers a worker's claim of a job that is unknown here to all other regions. The region that schedules the
    /// job then exports its room to this one.
    ///
    /// # Errors
    /// [`Rejection::TokenRevoked`] if a retry has superseded the job, and [`Rejection::DispatchNotFound`] if no
    /// reachable region knows it.
    pub async fn claim_unknown_job(
        &self,
        request: RequestId,
        claim: &Command,
    ) -> Result<(), Rejection> {
        let state = self.group.state();
        let offers = state
            .regions
            .others()
            .map(|(region, _)| self.propose_in(&state, region, request, claim.clone()));
        let mut offers: FuturesUnordered<_> = offers.collect();
        while let Some(result) = offers.next().await {
            match result {
                Ok(_) => return Ok(()),
                Err(ProposeError::Rejected(
                    rejection @ (Rejection::TokenRevoked | Rejection::StaleSession),
                )) => return Err(rejection),
                Err(_) => {}
            }
        }
        Err(Rejection::DispatchNotFound)
    }

    /// Proposes a command in another region. Returns the reply, and a revision at which that region
    /// has applied the command.
    async fn propose_in(
        &self,
        state: &State,
        region: &Region,
        request: RequestId,
        command: Command,
    ) -> Result<(Reply, Revision), ProposeError> {
        let request = proto::ProposeRequest {
            cluster_id: self.mesh.cluster_id().to_owned(),
            entry: encode(request, command).into(),
            region: state
                .regions
                .own_name()
                .map(ToString::to_string)
                .unwrap_or_default(),
        };
        let begun = Instant::now();
        let mut failure = ProposeError::NoLeader {
            waited: Duration::ZERO,
            reason: format!("region {region} is unreachable"),
        };
        for mut client in self.clients(state, region) {
            let call = timeout_at(begun + PROPOSE_TIMEOUT, client.propose(request.clone()));
            let reason = match call.await {
                Ok(Ok(reply)) => match decode_reply(&reply.get_ref().result) {
                    Ok(result) => return Ok((result?, Revision(reply.get_ref().changed))),
                    Err(error) => error.to_string(),
                },
                Ok(Err(status)) => status.message().to_owned(),
                Err(_) => "no answer".to_owned(),
            };
            failure = ProposeError::Timeout {
                waited: begun.elapsed(),
                reason: format!("region {region}: {reason}"),
            };
        }
        Err(failure)
    }

    /// Reserves a participant slot in the region that manages the room, if the room has
    /// `max_participants`. If that region does not respond, the local participant count applies, so
    /// an isolated region still accepts joins.
    ///
    /// # Errors
    /// Returns [`Rejection::RoomFull`] if no slot is free.
    pub async fn reserve_seat(&self, join: &Join) -> Result<(), Rejection> {
        let limit_in = |state: &State| {
            let options = state.rooms.get(&join.room).map(|room| &room.options);
            let options = options.or(join.create.as_ref().map(|create| &create.options))?;
            let needs_seat = options.max_participants > 0
                && join.needs_seat()
                && !state.is_revoked(&join.room, join.identities(), join.token_issued_at);
            needs_seat.then_some(options.max_participants)
        };
        let mut state = self.group.state();
        if limit_in(&state).is_some() && !state.rooms.contains_key(&join.room) {
            // Regions that create the room at the same time must agree on its oldest holder.
            self.import_room(&join.room).await;
            state = self.group.state();
        }
        let Some((limit, home)) = limit_in(&state).zip(state.home_region(&join.room)) else {
            return Ok(());
        };
        let reserve = async || {
            let room = join.room.clone();
            let identity = join.identity.clone();
            let command = RegionCommand::ReserveSeat {
                room,
                identity,
                limit,
            }
            .into();
            if state.regions.own_name() == Some(home) {
                return self.group.propose(new_request(), command).await.map(drop);
            }
            self.propose_in(&state, home, new_request(), command)
                .await
                .map(drop)
        };
        match timeout(CALL_TIMEOUT, reserve()).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(ProposeError::Rejected(rejection))) => Err(rejection),
            _ => {
                warn!(room = %join.room, region = %home, "cannot reserve a seat; using this region's participant count");
                Ok(())
            }
        }
    }

    /// Whether `region` is not silent, and one of this node's contacts there answers pings.
    #[must_use]
    pub fn is_reachable(&self, state: &State, region: &Region) -> bool {
        !state.regions.is_silent(region) && self.reachable_nodes(state, region).next().is_some()
    }

    /// Returns RPC clients for a region's reachable nodes. There is none if the region is silent.
    fn clients(
        &self,
        state: &State,
        region: &Region,
    ) -> impl Iterator<Item = RegionsClient<PeerChannel>> + Send {
        let nodes = (!state.regions.is_silent(region))
            .then(|| self.reachable_nodes(state, region).collect::<Vec<_>>());
        nodes.unwrap_or_default().into_iter().filter_map(|node| {
            client(self.mesh.channels(), &self.mesh.address(node)?, Lane::Mesh).ok()
        })
    }

    /// Returns those of this node's [`contacts`] in `region` that are not known to be unreachable.
    pub(crate) fn reachable_nodes(
        &self,
        state: &State,
        region: &Region,
    ) -> impl Iterator<Item = NodeId> + Send {
        contacts(state, self.mesh.own_id(), region)
            .into_iter()
            .filter(|node| !self.mesh.is_unreachable(*node))
    }
}
