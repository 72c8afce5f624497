//! Client side of the RPCs between regions.
//!
//! API calls and joins use [`Remote`] to propose commands in another region and to wait for
//! cross-region replication. In a single-region cluster, each call returns at once or uses the
//! local Raft group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::State;
use flotilla_model::command::{Command, Join, LoggedCommand, Rejection, Reply};
use flotilla_model::encoding::{decode_reply, encode_entry};
use flotilla_model::id::{Region, RequestId, Revision, UnixMillis};
use flotilla_model::region::RegionCommand;
use flotilla_raft::{Channels, Group, Lane, PeerChannel, ProposeError, ReadError};
use futures_util::future::join_all;
use rand::seq::SliceRandom as _;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;
use tracing::warn;

use crate::clock::wait_until;
use crate::mesh::proto::regions_client::RegionsClient;
use crate::mesh::{Mesh, proto};
use crate::proposal::new_request;

pub mod service;

/// Timeout for best-effort RPCs to another region.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for another region to commit a command.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a resume waits for links to other regions to reconnect after a partition. It is below
/// the 5 s resume timeout of LiveKit's Rust-based SDKs.
const RECONNECT_TIMEOUT: Duration = Duration::from_millis(2500);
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
    /// Performs a linearizable read in this region, after [`Self::catch_up`] with the other regions.
    ///
    /// # Errors
    /// As [`Group::read`].
    pub async fn read(&self) -> Result<Arc<State>, ReadError> {
        self.catch_up().await;
        self.group.read().await
    }

    /// Waits until this node has imported all changes that other regions committed before the call.
    /// Skips regions that do not respond within a second.
    pub async fn catch_up(&self) {
        self.exchange(Revision(0)).await;
    }

    /// Waits until each other region has imported `revision`, then imports that region's changes.
    /// Returns whether any region confirmed its import.
    async fn exchange(&self, revision: Revision) -> bool {
        let state = self.group.state();
        let deadline = Instant::now() + CALL_TIMEOUT;
        let regions = state.regions.others().map(async |(region, _)| {
            let reply = timeout_at(deadline, self.synchronize(&state, region, revision));
            let changed = reply.await.ok()??.changed;
            self.has_imported(region, Revision(changed), deadline).await;
            Some(())
        });
        join_all(regions).await.contains(&Some(()))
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
                    && nodes.all(|node| links.get(&node.id).is_some_and(|link| link.connected))
            })
        };
        wait_until(RECONNECT_TIMEOUT, is_in_contact).await;
        self.catch_up().await;
    }

    /// Waits up to a second for the other regions to import the changes that this node has applied.
    /// Returns whether at least one region did.
    pub async fn replicate(&self) -> bool {
        self.exchange(self.group.state().regions.changed).await
    }

    /// Waits up to a second for each other region to import this region's `revision`. Returns the
    /// responses of the regions that did.
    pub async fn synchronize_all(
        &self,
        revision: Revision,
    ) -> BTreeMap<Region, proto::SynchronizeReply> {
        let state = self.group.state();
        let requests = state.regions.others().map(async |(region, _)| {
            let reply = timeout(CALL_TIMEOUT, self.synchronize(&state, region, revision)).await;
            Some((region.clone(), reply.ok()??))
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    async fn synchronize(
        &self,
        state: &State,
        region: &Region,
        revision: Revision,
    ) -> Option<proto::SynchronizeReply> {
        let request = proto::SynchronizeRequest {
            cluster_id: self.mesh.cluster_id().to_owned(),
            region: state.regions.own_name()?.to_string(),
            revision: revision.0,
        };
        for mut client in self.clients(state, region) {
            if let Ok(reply) = client.synchronize(request.clone()).await {
                return Some(reply.into_inner());
            }
        }
        None
    }

    /// Calls [`Self::catch_up`], then proposes an API command in the responsible region. The
    /// returned flag tells whether the change has reached a second region.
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
        let begun = Instant::now();
        for attempt in 0..ATTEMPTS_MAX {
            self.catch_up().await;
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

    /// Commits a command in this region, then calls [`Self::replicate`].
    ///
    /// Fails with [`Rejection::StaleEpoch`] if another region took the participant over before
    /// importing the change. The caller must then retry in that region.
    async fn propose_here(
        &self,
        request: RequestId,
        command: Command,
    ) -> Result<(Reply, bool), ProposeError> {
        let session = || {
            let state = self.group.state();
            state
                .changed_by(&command)
                .map(|one| (one.sid.clone(), one.epoch.term()))
        };
        let before = session();
        let reply = self.group.propose(request, command.clone()).await?;
        let is_copied = self.replicate().await;
        match before.zip(session()) {
            Some(((sid, term), (sid_now, term_now))) if sid == sid_now && term != term_now => {
                Err(Rejection::StaleEpoch.into())
            }
            _ => Ok((reply, is_copied)),
        }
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
        let state = self.group.state();
        let options = state.rooms.get(&join.room).map(|room| &room.options);
        let options = options.or(join.create.as_ref().map(|create| &create.options));
        let limit = options.map_or(0, |options| options.max_participants);
        let needs_seat = limit > 0
            && join.needs_seat()
            && !state.is_revoked(&join.room, join.identities(), join.token_issued_at);
        let Some(home) = state.home_region(&join.room) else {
            return Ok(());
        };
        if !needs_seat {
            return Ok(());
        }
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

    fn is_reachable(&self, state: &State, region: &Region) -> bool {
        !state.regions.is_silent(region) && !self.reachable_addresses(state, region).is_empty()
    }

    /// Returns RPC clients for a region's reachable nodes. The list is empty if the region is
    /// marked as unresponsive.
    fn clients(&self, state: &State, region: &Region) -> Vec<RegionsClient<PeerChannel>> {
        if state.regions.is_silent(region) {
            return Vec::new();
        }
        self.reachable_addresses(state, region)
            .into_iter()
            .filter_map(|address| client(self.mesh.channels(), &address, Lane::Consensus).ok())
            .collect()
    }

    /// Returns the cluster addresses of a region's reachable nodes, in random order.
    pub(crate) fn reachable_addresses(&self, state: &State, region: &Region) -> Vec<String> {
        let nodes = state.nodes_in(region);
        let nodes =
            nodes.filter(|node| !node.state.is_lost() && !self.mesh.is_unreachable(node.id));
        let mut addresses: Vec<_> = nodes.map(|node| node.cluster_address.clone()).collect();
        addresses.shuffle(&mut rand::rng());
        addresses
    }
}
