//! Orders the decisions between a resume's arrival and its session.
//!
//! A resume may wait for its home, the node's lease, other regions and the log. These waits share one
//! [`DEADLINE`], also across the nodes that pass it on. A room's import and a forwarded request are not interrupted,
//! but their time counts. `node/api/resume.rs` and the simulator execute the steps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::id::{Epoch, Identity, ParticipantSid, RoomName};
use flotilla_model::participant::{LeaveReason, Participant};

#[cfg(test)]
mod tests;

/// Native SDKs try one resume, and join again after 5 s. The commit and the claim need the rest.
pub const DEADLINE: Duration = Duration::from_secs(4);
/// The longest wait for a decision of the log. It is longer than an election.
const DECISION_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest wait until this node has applied what is committed. A read gets this time even after the deadline.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a node without a lease may take to hear from a majority. It delays each resume in a minority,
/// during which the client has no media.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(150);
/// How long that node may then take to get its lease.
const LEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of tracks from which a room is a large meeting.
const MANY_TRACKS: usize = 32;

/// A client that resumes.
#[derive(Clone, Debug)]
pub struct Client {
    /// The room in its token.
    pub room: RoomName,
    /// The identity in its token.
    pub identity: Identity,
    /// The session that it names.
    pub sid: Option<ParticipantSid>,
    /// Whether its token is that of a viewer. It may have been promoted since.
    pub is_viewer: bool,
    /// Whether a forwarder reattaches its open socket. Only a session that a standby has restored can take that.
    pub reattaches: bool,
}

/// What a node knows now.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The current time.
    pub now: Instant,
    /// This node's copy of the state.
    pub state: &'a State,
    /// The participant in `state` that the client's token may resume.
    pub record: Option<Record<'a>>,
    /// Whether the client's session runs on this node.
    pub has_session: bool,
    /// Whether `state` revokes the client's token.
    pub is_revoked: bool,
    /// Whether this node is in service, but has no lease.
    pub lacks_lease: bool,
    /// Whether this node has recently heard from a majority of the voters.
    pub hears_majority: bool,
    /// Whether other regions exist, and none is reachable.
    pub is_isolated: bool,
}

/// A participant in the log, and what a node knows of its home.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    /// The participant.
    pub participant: &'a Arc<Participant>,
    /// Whether its client ignores new SSRCs. Only a move by the log lets its standby continue the old ones.
    pub needs_stable_ssrcs: bool,
    /// What is known of its home.
    pub home: Home,
}

/// The state of a participant's home.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Home {
    /// It is this node.
    Here,
    /// It has responded since the resume arrived.
    Responds,
    /// It has not responded since then.
    Silent,
    /// It refuses connections, or has long been silent.
    Unreachable,
}

/// The next action of a [`Resume`].
#[derive(Clone, PartialEq, Debug)]
pub enum Step {
    /// Import the client's room, or pass the client to a region that has more of it.
    FindRegion,
    /// Poll again soon.
    Wait,
    /// Pass the client to the node of this region that should serve it, unless that is this one.
    FindNode {
        /// Whether a serving home comes first. A standby has no path to proxy right after its restore.
        prefers_home: bool,
    },
    /// Reconnect to the other regions and import their changes, at most until this time.
    RegainContact(Instant),
    /// Let the sessions catch up with the state. A standby starts its sessions just before they learn of their moves.
    FollowLog,
    /// Continue the client's session as a viewer, if it is one.
    ResumeViewer,
    /// Perform a linearizable read, at most until this time. This node may not have applied the join yet.
    Read(Instant),
    /// Take this participant's session over. Poll again if that fails.
    Adopt(Arc<Participant>),
    /// Give the socket to the local session.
    Continue,
    /// Refuse the resume. The client joins again, unless it was removed for this reason.
    Refuse(Option<LeaveReason>),
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Start,
    InRegion,
    AwaitsHome(Epoch),
    Returning,
    AwaitsContact,
    AwaitsLease,
    FoundNode,
    AwaitsMove,
    InContact,
    AwaitsHandover,
    Followed,
    NoViewer,
    Read,
    End,
}

/// One resume on one node.
#[derive(Debug)]
pub struct Resume {
    client: Client,
    phase: Phase,
    deadline: Instant,
    /// The end of the current wait.
    until: Instant,
    prefers_home: bool,
}

impl Resume {
    /// Begins a resume that has already `waited` on other nodes.
    #[must_use]
    pub fn new(client: Client, now: Instant, waited: Duration) -> Self {
        Self {
            client,
            phase: Phase::Start,
            deadline: now + DEADLINE.saturating_sub(waited),
            until: now,
            prefers_home: false,
        }
    }

    /// Returns the next step. Call it again after each one that has not answered the client.
    pub fn poll(&mut self, view: &View<'_>) -> Step {
        loop {
            let (phase, step) = self.advance(view);
            self.phase = phase;
            if let Some(step) = step {
                return step;
            }
        }
    }

    fn advance(&mut self, view: &View<'_>) -> (Phase, Option<Step>) {
        let record = view.record;
        let has_peers = view.state.nodes.len() > 1;
        let reattaches = self.client.reattaches;
        match self.phase {
            Phase::Start => (Phase::InRegion, Some(Step::FindRegion)),
            _ if view.now < self.until && self.is_waiting(view) => (self.phase, Some(Step::Wait)),
            Phase::InRegion => match record {
                Some(record) if has_peers && self.needs_standby(view.state, record) => {
                    self.prefers_home = true;
                    let phase = Phase::AwaitsHome(record.participant.epoch);
                    self.wait(view, phase, DECISION_TIMEOUT)
                }
                _ => (Phase::Returning, None),
            },
            // A node that returns from a pause or a partition may have the sessions of participants that have moved.
            // A client that resumed one would join again.
            Phase::AwaitsHome(_) | Phase::Returning if view.lacks_lease && has_peers => {
                self.wait(view, Phase::AwaitsContact, CONTACT_TIMEOUT)
            }
            Phase::AwaitsContact if view.hears_majority => {
                self.wait(view, Phase::AwaitsLease, LEASE_TIMEOUT)
            }
            Phase::AwaitsHome(_) | Phase::Returning | Phase::AwaitsContact | Phase::AwaitsLease => {
                let prefers_home = self.prefers_home;
                (Phase::FoundNode, Some(Step::FindNode { prefers_home }))
            }
            Phase::FoundNode if reattaches => self.wait(view, Phase::AwaitsMove, APPLY_TIMEOUT),
            Phase::AwaitsMove => (Phase::End, Some(Step::FollowLog)),
            Phase::FoundNode if may_be_behind(view) => {
                (Phase::InContact, Some(Step::RegainContact(self.deadline)))
            }
            Phase::InContact if self.has_left_region(view.state) => {
                self.wait(view, Phase::AwaitsHandover, APPLY_TIMEOUT)
            }
            // A revoked token could otherwise take the session that its identity has opened with a newer one.
            _ if view.is_revoked => (Phase::End, Some(Step::Refuse(None))),
            _ if view.has_session => (Phase::End, Some(Step::Continue)),
            Phase::FoundNode | Phase::InContact | Phase::AwaitsHandover => {
                (Phase::Followed, Some(Step::FollowLog))
            }
            Phase::End => (Phase::End, Some(Step::Refuse(None))),
            _ if let Some(record) = record => {
                (Phase::End, Some(Step::Adopt(record.participant.clone())))
            }
            Phase::Followed if self.client.is_viewer => (Phase::NoViewer, Some(Step::ResumeViewer)),
            Phase::Followed | Phase::NoViewer => {
                let until =
                    (self.deadline).clamp(view.now + APPLY_TIMEOUT, view.now + DECISION_TIMEOUT);
                (Phase::Read, Some(Step::Read(until)))
            }
            Phase::Read => (Phase::End, Some(Step::Refuse(self.removal(view.state)))),
        }
    }

    fn wait(&mut self, view: &View<'_>, phase: Phase, limit: Duration) -> (Phase, Option<Step>) {
        self.until = self.deadline.min(view.now + limit);
        (phase, None)
    }

    /// Whether the client should stay with its home, or with the standby that replaces it. In a large meeting,
    /// another node would negotiate all tracks again before any of them is audible.
    fn needs_standby(&self, state: &State, record: Record<'_>) -> bool {
        let room = state.rooms.get(&self.client.room);
        record.needs_stable_ssrcs
            || record.participant.presence.standby.is_some()
                && room.is_some_and(|room| room.publishers.len() >= MANY_TRACKS)
    }

    /// Whether the current phase waits for something that has not happened yet.
    fn is_waiting(&self, view: &View<'_>) -> bool {
        match self.phase {
            Phase::AwaitsHome(epoch) => view.record.is_some_and(|record| {
                // A node that is cut off would not see the move.
                let may_see_move = view.hears_majority || !view.lacks_lease;
                record.participant.epoch == epoch
                    && (may_see_move || record.needs_stable_ssrcs)
                    && matches!(record.home, Home::Silent | Home::Unreachable)
            }),
            Phase::AwaitsContact => !view.hears_majority,
            Phase::AwaitsLease => view.lacks_lease,
            Phase::AwaitsMove => view.record.is_some_and(|record| record.home != Home::Here),
            Phase::AwaitsHandover => view.has_session,
            _ => false,
        }
    }

    /// Whether the client's identity has its home in another region. The token may be too old to resume that participant.
    fn has_left_region(&self, state: &State) -> bool {
        let room = state.rooms.get(&self.client.room);
        room.and_then(|room| room.participants.get(&self.client.identity))
            .is_some_and(|one| !state.nodes.contains_key(&one.home))
    }

    fn removal(&self, state: &State) -> Option<LeaveReason> {
        let client = self.client.clone();
        state.removal_reason(client.room, client.identity, client.sid?)
    }
}

/// Whether the client may have moved to another region without this one's knowledge.
fn may_be_behind(view: &View<'_>) -> bool {
    // A client has no media while its home is down. Isolation alone is then no reason for a delay.
    let has_no_node = view.record.is_some_and(|record| {
        record.participant.presence.awaits_client || record.home == Home::Unreachable
    });
    view.state.is_own_region_lost() || view.is_isolated && !has_no_node
}
