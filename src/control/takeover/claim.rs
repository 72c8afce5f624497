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
/// Timeout for a node of this region while no reply has the connections' keys. An overloaded node answers late,
/// and some clients cannot repeat their DTLS handshake. It is half of a native SDK's time for a resume.
const KEYS_TIMEOUT: Duration = Duration::from_millis(2500);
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
    /// a node that is not lost has a message, because the JavaScript SDK treats 0 as absent.
    pub last_sequence: u32,
    /// The last message that the previous home may have acknowledged to the client.
    pub acknowledged: u32,
}

/// How long a claim waits for one node.
#[derive(Clone, Copy, Debug)]
struct Deadline {
    usual: Instant,
    /// Applies while no reply has the connections' keys.
    without_keys: Instant,
}

/// The new home's end of a claim.
#[derive(Debug)]
pub struct Claimant<R> {
    moved: Move,
    /// The nodes that have not replied, each with its deadline.
    open: BTreeMap<NodeId, Deadline>,
    replies: Vec<R>,
    /// The recipients that were lost at the start. No reader waits for a message that only they have.
    lost: Vec<NodeId>,
    /// Whether another recipient has a message of the client.
    has_message: bool,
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
        let open = (sources.into_iter())
            .filter_map(|(node, link)| Some((node, deadline(now, state, node, link)?)));
        let open: BTreeMap<_, _> = open.collect();
        let lost = open.keys().copied().filter(|node| is_lost(state, *node));
        Self {
            moved,
            lost: lost.collect(),
            has_message: false,
            open,
            replies: Vec::new(),
            restored: None,
        }
    }

    /// Returns the nodes whose reply is outstanding, each with its latest deadline. Send the claim to them after [`Self::new`].
    pub fn recipients(&self) -> impl Iterator<Item = (NodeId, Instant)> {
        self.open.iter().map(|(node, by)| (*node, by.without_keys))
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
        self.has_message |= reply.report().reached > 0 && !self.lost.contains(&node);
        if self.restored.is_some() {
            return None;
        }
        let proxied = reply.report().proxied?;
        let decision = self.decide(Some(proxied), self.replies.iter().chain([local]));
        (decision.mode == Mode::Proxied).then_some(reply)
    }

    /// Returns when to poll again, or `None` if the claim is complete. Also poll when a recipient is declared lost.
    /// `local` returns this node's own reply.
    pub fn poll(
        &mut self,
        now: Instant,
        state: &State,
        local: impl FnOnce() -> R,
    ) -> Option<Instant> {
        let is_overdue = self.open.values().any(|by| by.usual <= now);
        let lacks_keys = is_overdue
            && self.restored.is_none()
            && self
                .decide(None, self.replies.iter().chain([&local()]))
                .mode
                == Mode::Handshake;
        let end = |by: &Deadline| {
            if lacks_keys && by.usual <= now {
                by.without_keys
            } else {
                by.usual
            }
        };
        self.open.retain(|node, by| {
            if is_lost(state, *node) {
                by.usual = (now + LOST_TIMEOUT).min(by.usual);
                by.without_keys = (now + LOST_TIMEOUT).min(by.without_keys);
            }
            now < end(by)
        });
        self.open.values().map(end).min()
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
        let has_message = self.has_message || local.report().reached > 0;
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
            last_sequence: dispatched
                .clone()
                .min()
                .unwrap_or(0)
                .max(has_message.into()),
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
fn deadline(now: Instant, state: &State, node: NodeId, link: Link) -> Option<Deadline> {
    if state.nodes.contains_key(&node) {
        let usual = match link {
            Link::Connected(_) => now + CLAIM_TIMEOUT,
            _ if is_lost(state, node) => return None,
            // A node that has just started gets rooms before all its links are up.
            Link::New | Link::Down => now,
        };
        let without_keys = now + KEYS_TIMEOUT;
        return Some(Deadline {
            usual,
            without_keys,
        });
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
    let usual = now + (REMOTE_TIMEOUT + delay).min(CLAIM_TIMEOUT);
    Some(Deadline {
        usual,
        without_keys: usual,
    })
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

    fn keyless() -> Report {
        let mut report = report(0, None);
        report.checkpoint.has_keys = false;
        report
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
        for node in [3, 4] {
            claimant.handle_reply(NodeId(node), None, &report(0, None));
        }
        assert_eq!(
            claimant.poll(now, &state_with(NodeState::Serving), keyless),
            Some(now + CLAIM_TIMEOUT)
        );
        let lost = state_with(NodeState::Lost {
            cause: LossCause::Unreachable,
        });
        assert_eq!(claimant.poll(now, &lost, keyless), Some(now + LOST_TIMEOUT));
        assert_eq!(claimant.poll(now + LOST_TIMEOUT, &lost, keyless), None);
    }

    #[test]
    fn claim_waits_longer_only_while_it_lacks_the_keys() {
        let start = Instant::now();
        let overdue = start + CLAIM_TIMEOUT;
        let longest = start + KEYS_TIMEOUT;
        let state = state_with(NodeState::Serving);
        assert_eq!(
            claimant(start).poll(overdue, &state, || report(5, None)),
            None
        );
        assert_eq!(claimant(start).poll(longest, &state, keyless), None);

        let mut restored = claimant(start);
        restored.set_restored(Mode::Standby);
        assert_eq!(restored.poll(overdue, &state, keyless), None);

        let mut late = claimant(start);
        assert!(late.recipients().all(|(_, by)| by == longest));
        assert_eq!(late.poll(overdue, &state, keyless), Some(longest));
        late.handle_reply(NodeId(2), Some(report(5, None)), &keyless());
        assert_eq!(
            late.poll(overdue, &state, keyless),
            None,
            "node 3 is no longer needed"
        );
        assert_eq!(late.finish(keyless()).mode, Mode::IceRestart);

        // Node 4 has no link.
        let mut unlinked = claimant(start);
        for node in [2, 3] {
            unlinked.handle_reply(NodeId(node), Some(keyless()), &keyless());
        }
        assert_eq!(unlinked.poll(start, &state, keyless), Some(longest));
        assert_eq!(unlinked.poll(start, &state, || report(5, None)), None);

        let mut in_vain = claimant(start);
        in_vain.handle_reply(NodeId(3), Some(keyless()), &keyless());
        in_vain.handle_reply(NodeId(4), None, &keyless());
        assert_eq!(in_vain.poll(overdue, &state, keyless), Some(longest));
        let lost = state_with(NodeState::Lost {
            cause: LossCause::Unreachable,
        });
        assert_eq!(
            in_vain.poll(overdue, &lost, keyless),
            Some(overdue + LOST_TIMEOUT)
        );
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
    fn client_resends_its_first_message_if_only_a_lost_node_has_it() {
        let now = Instant::now();
        let lost = state_with(NodeState::Lost {
            cause: LossCause::Unreachable,
        });
        let sources = [2, 3].map(|id| (NodeId(id), Link::Connected(None)));
        let mut claimant = Claimant::new(now, claimant(now).moved, &lost, sources);
        let local = report(0, None);
        claimant.handle_reply(NodeId(2), Some(report(5, Some(2))), &local);
        claimant.handle_reply(NodeId(3), Some(report(4, Some(0))), &local);
        assert_eq!(claimant.finish(local).last_sequence, 0);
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
