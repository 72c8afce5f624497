//! The two ends of a takeover claim, with which a new home collects a session's state.
//!
//! `node/takeover/claim.rs` and the simulator drive them. Snapshots stay inside the opaque replies.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::id::{Epoch, NodeId};
use flotilla_model::participant::Participant;

use super::{CheckpointInfo, Decision, Mode, Trigger, choose_mode};

/// Timeout for a takeover claim sent to a node of this region. If the previous home does not
/// respond, its lease usually expires within this time. No nonce depends on that.
const CLAIM_TIMEOUT: Duration = Duration::from_millis(600);
/// Timeout for a takeover claim sent to a node of another region. The node's RTT is added.
const REMOTE_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for a takeover claim sent to a node that is declared lost. Such a node may still run and
/// have the newest checkpoint.
const LOST_TIMEOUT: Duration = Duration::from_millis(20);
/// How long a local session may take to end when another node claims it.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(200);

/// The committed move that a claim follows.
#[derive(Clone, Copy, Debug)]
pub struct Move {
    /// The participant's epoch on the new home.
    pub epoch: Epoch,
    /// The participant's epoch when the takeover began.
    pub previous: Epoch,
    /// The participant's epoch just before the move. `None` if the session missed `ParticipantMoved`.
    pub replaced: Option<Epoch>,
}

/// The state of the link to a node that may have the session's state.
#[derive(Clone, Copy, Debug)]
pub enum Link {
    /// It is connected, with this RTT if that is known.
    Connected(Option<Duration>),
    /// It has never had a response.
    New,
    /// It has failed.
    Down,
}

/// The part of a node's reply on which the claimant decides.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// The node's newest checkpoint. Its epoch is 0 if there is none.
    pub checkpoint: CheckpointInfo,
    /// Whether that checkpoint has a session snapshot.
    pub has_session: bool,
    /// The epoch of the connections that the node offers to proxy.
    pub proxied: Option<Epoch>,
    /// The client's last reliable message that the node has dispatched. `None` if it had no recipient.
    pub dispatched: Option<u32>,
    /// The client's last reliable message that the node has, even as a standby's copy.
    pub reached: u32,
}

/// A node's reply to a claim.
pub trait Reply {
    /// Returns what the reply says, without its snapshots.
    fn report(&self) -> Report;
}

/// The result of a claim.
#[derive(Debug)]
pub struct Outcome<'a, R> {
    /// How the connections continue.
    pub mode: Mode,
    /// The reply whose keys the new home may use.
    pub connections: Option<&'a R>,
    /// The reply with the newest session snapshot.
    pub session: Option<&'a R>,
    /// The client's last reliable message that reached every node of the room. It is at least 1 if
    /// any node has a message, because the JavaScript SDK treats 0 as absent.
    pub last_sequence: u32,
    /// The last message that the previous home may have acknowledged to the client.
    pub acknowledged: u32,
}

/// The new home's end of a claim.
#[derive(Debug)]
pub struct Claimant<R> {
    moved: Move,
    /// The nodes that have not replied, each with its deadline.
    open: BTreeMap<NodeId, Instant>,
    replies: Vec<R>,
    restored: Option<Mode>,
}

impl<R: Reply> Claimant<R> {
    /// Starts a claim. `sources` are the other nodes that may have the session's state.
    pub fn new(
        now: Instant,
        moved: Move,
        state: &State,
        sources: impl IntoIterator<Item = (NodeId, Link)>,
    ) -> Self {
        let open = sources
            .into_iter()
            .filter_map(|(node, link)| Some((node, now + timeout(state, node, link)?)));
        Self {
            moved,
            open: open.collect(),
            replies: Vec::new(),
            restored: None,
        }
    }

    /// Returns the nodes whose reply is outstanding, each with its deadline. Send the claim to them after [`Self::new`].
    pub fn recipients(&self) -> impl Iterator<Item = (NodeId, Instant)> {
        self.open.iter().map(|(node, by)| (*node, *by))
    }

    /// Records that the connections continue on their SSRCs, so that no further proxy offer is accepted.
    pub const fn set_restored(&mut self, mode: Mode) {
        self.restored = Some(mode);
    }

    /// Handles a reply, or `None` for a failed call. `local` is this node's own reply.
    /// Returns the reply if the caller must restore its proxy offer now.
    pub fn handle_reply(&mut self, node: NodeId, reply: Option<R>, local: &R) -> Option<&R> {
        self.open.remove(&node)?;
        self.replies.push(reply?);
        let reply = self.replies.last()?;
        if self.restored.is_some() {
            return None;
        }
        let proxied = reply.report().proxied?;
        let decision = self.decide(Some(proxied), self.replies.iter().chain([local]));
        (decision.mode == Mode::Proxied).then_some(reply)
    }

    /// Returns when to poll again, or `None` if the claim is complete. Also poll when a recipient is declared lost.
    pub fn poll(&mut self, now: Instant, state: &State) -> Option<Instant> {
        self.open.retain(|node, by| {
            if is_lost(state, *node) {
                *by = (now + LOST_TIMEOUT).min(*by);
            }
            now < *by
        });
        self.open.values().min().copied()
    }

    /// Returns the number of outstanding recipients that `state` declares lost.
    #[must_use]
    pub fn lost_count(&self, state: &State) -> usize {
        self.open
            .keys()
            .filter(|node| is_lost(state, **node))
            .count()
    }

    /// Returns the replies so far.
    #[must_use]
    pub fn replies(&self) -> &[R] {
        &self.replies
    }

    /// Evaluates the replies together with this node's own.
    pub fn finish(&mut self, local: R) -> Outcome<'_, R> {
        self.replies.push(local);
        let decision = self.decide(None, self.replies.iter());
        let reports = self.replies.iter().map(R::report);
        let reached = reports.clone().map(|one| one.reached).max().unwrap_or(0);
        let dispatched = reports.filter_map(|one| one.dispatched);
        let sessions = self.replies.iter().filter(|one| one.report().has_session);
        Outcome {
            mode: self.restored.unwrap_or(decision.mode),
            connections: decision.checkpoint.map(|index| &self.replies[index]),
            session: sessions.max_by_key(|one| {
                let checkpoint = one.report().checkpoint;
                (checkpoint.epoch, checkpoint.number)
            }),
            last_sequence: dispatched.clone().min().unwrap_or(0).max(reached.min(1)),
            // A home acknowledges a message once all nodes of the room have it, or else its standby.
            // Zero means that a node began to serve the room later.
            acknowledged: dispatched
                .filter(|number| *number > 0)
                .min()
                .unwrap_or(reached),
        }
    }

    fn decide<'a>(
        &'a self,
        proxied: Option<Epoch>,
        replies: impl Iterator<Item = &'a R>,
    ) -> Decision {
        let Move {
            epoch,
            previous,
            replaced,
        } = self.moved;
        let checkpoints: Vec<_> = replies.map(|one| one.report().checkpoint).collect();
        choose_mode(
            epoch,
            Trigger::Resume {
                previous,
                replaced,
                proxied,
            },
            &checkpoints,
        )
    }
}

fn is_lost(state: &State, node: NodeId) -> bool {
    state.node(node).is_none_or(|node| node.state.is_lost())
}

/// Returns how long to wait for a node, or `None` if it gets no claim.
fn timeout(state: &State, node: NodeId, link: Link) -> Option<Duration> {
    if state.nodes.contains_key(&node) {
        return matches!(link, Link::Connected(_)).then_some(CLAIM_TIMEOUT);
    }
    let region = &state.node(node)?.region;
    let delay = match link {
        Link::Connected(round_trip) => {
            round_trip.unwrap_or_else(|| state.regions.round_trip(region))
        }
        // The handshakes of TCP and TLS come first.
        Link::New if !state.regions.is_silent(region) => 3 * state.regions.round_trip(region),
        Link::New | Link::Down => return None,
    };
    Some((REMOTE_TIMEOUT + delay).min(CLAIM_TIMEOUT))
}

/// What a node that has received a claim does next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Response {
    /// Poll again when the session ends, or at this time.
    Wait(Instant),
    /// Stop the late session's media, and reply. The lease does not stop it, because this node still holds it.
    SuspendAndReply,
    /// Reply.
    Reply,
}

/// The receiving end of a claim. The node has asked its session, if it has one, to end.
#[derive(Clone, Copy, Debug)]
pub struct Responder {
    node: NodeId,
    claimed: Epoch,
    until: Instant,
}

impl Responder {
    /// Handles a claim with the epoch `claimed` on `node`.
    #[must_use]
    pub fn new(now: Instant, node: NodeId, claimed: Epoch) -> Self {
        Self {
            node,
            claimed,
            until: now + RELEASE_TIMEOUT,
        }
    }

    /// `is_releasing` is true while a session has neither ended nor refused the claim.
    /// `participant` is its record in this node's state.
    #[must_use]
    pub fn poll(
        self,
        now: Instant,
        is_releasing: bool,
        participant: Option<&Participant>,
    ) -> Response {
        // A session ignores a claim that is not newer than itself.
        let is_outdated =
            participant.is_some_and(|one| one.home == self.node && one.epoch >= self.claimed);
        match is_releasing {
            true if now < self.until => Response::Wait(self.until),
            true if !is_outdated => Response::SuspendAndReply,
            _ => Response::Reply,
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::cluster::{LossCause, NodeState};
    use flotilla_model::fixture::node;

    use super::*;

    impl Reply for Report {
        fn report(&self) -> Report {
            *self
        }
    }

    fn report(epoch: u64, dispatched: Option<u32>) -> Report {
        let checkpoint = CheckpointInfo {
            epoch: Epoch(epoch),
            number: 1,
            has_keys: true,
        };
        Report {
            checkpoint,
            has_session: true,
            proxied: None,
            dispatched,
            reached: dispatched.unwrap_or(0),
        }
    }

    fn state_with(second: NodeState) -> State {
        let mut state = State::default();
        for (id, own) in [
            (2, second),
            (3, NodeState::Serving),
            (4, NodeState::Serving),
        ] {
            let mut node = node(id);
            node.state = own;
            state.nodes.insert(node.id, node.into());
        }
        state
    }

    fn claimant(now: Instant) -> Claimant<Report> {
        let moved = Move {
            epoch: Epoch(9),
            previous: Epoch(5),
            replaced: Some(Epoch(5)),
        };
        let links = [Link::Connected(None), Link::Connected(None), Link::Down];
        Claimant::new(
            now,
            moved,
            &state_with(NodeState::Serving),
            (2..).map(NodeId).zip(links),
        )
    }

    #[test]
    fn claim_waits_for_a_silent_node_until_the_log_declares_it_lost() {
        let now = Instant::now();
        let mut claimant = claimant(now);
        claimant.handle_reply(NodeId(3), None, &report(0, None));
        assert_eq!(
            claimant.poll(now, &state_with(NodeState::Serving)),
            Some(now + CLAIM_TIMEOUT)
        );
        let lost = state_with(NodeState::Lost {
            cause: LossCause::Unreachable,
        });
        assert_eq!(claimant.poll(now, &lost), Some(now + LOST_TIMEOUT));
        assert_eq!(claimant.poll(now + LOST_TIMEOUT, &lost), None);
    }

    #[test]
    fn only_the_replaced_epochs_proxy_offer_is_accepted_and_not_after_a_restore() {
        for (epoch, is_restored, is_accepted) in
            [(5, false, true), (4, false, false), (5, true, false)]
        {
            let mut claimant = claimant(Instant::now());
            if is_restored {
                claimant.set_restored(Mode::Standby);
            }
            let offer = Report {
                proxied: Some(Epoch(epoch)),
                ..report(epoch, None)
            };
            assert_eq!(
                claimant
                    .handle_reply(NodeId(2), Some(offer), &report(0, None))
                    .is_some(),
                is_accepted
            );
        }
    }

    #[test]
    fn client_resends_the_messages_that_any_node_of_the_room_lacks() {
        let mut claimant = claimant(Instant::now());
        let local = report(0, Some(0));
        claimant.handle_reply(NodeId(2), Some(report(5, Some(8))), &local);
        claimant.handle_reply(NodeId(3), Some(report(4, Some(6))), &local);
        let outcome = claimant.finish(local);
        assert_eq!(
            (outcome.mode, outcome.last_sequence, outcome.acknowledged),
            (Mode::IceRestart, 1, 6)
        );
        assert_eq!(
            outcome.connections.map(|one| one.checkpoint.epoch),
            Some(Epoch(5))
        );
    }

    #[test]
    fn late_session_is_suspended_before_the_reply() {
        let now = Instant::now();
        let responder = Responder::new(now, NodeId(2), Epoch(9));
        assert_eq!(responder.poll(now, false, None), Response::Reply);
        assert_eq!(
            responder.poll(now, true, None),
            Response::Wait(now + RELEASE_TIMEOUT)
        );
        assert_eq!(
            responder.poll(now + RELEASE_TIMEOUT, true, None),
            Response::SuspendAndReply
        );
    }
}
