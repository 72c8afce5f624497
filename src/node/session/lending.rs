//! A session that leaves for another node while this one lives: its connections go there whole, and their
//! paths are lent until the client has others.
//!
//! ```text
//! client ─ resume ─► new home ─ Rehome ─► log ─► here: lend ─ sealed ─► Lending
//!                        │ ◄──────── Claim ◄───────────────────────────────┘
//!                        └─ GoOn on the lent paths, before the client has said a word more
//! ```

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_media::command::Continuation;
use flotilla_model::id::{Epoch, NodeId, ParticipantSid};
use flotilla_signal::media::{Channel, Target};
use flotilla_signal::session::Output;
use tokio::sync::oneshot;
use tracing::info;

use super::{Sessions, Task};
use crate::clock::wall_clock_ms;
use crate::inbox::{Message, Outlet};
use crate::mesh::proto;
use crate::peers::SessionKey;
use crate::receipt::Pending;
use crate::shard::{Order, ShardHandle};

/// How long sealed connections wait for their borrower, which asks at once.
const KEPT_MAX: Duration = Duration::from_secs(10);
/// How long the shard may take to lend.
const LEND_MAX: Duration = Duration::from_millis(100);

/// Connections of former sessions, sealed for the nodes that serve them now.
#[derive(Default)]
pub struct Lending {
    /// Touched by ending sessions and by claims; nothing waits while it is held.
    all: Mutex<HashMap<ParticipantSid, Entry>>,
}

/// The connections of one session.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Loan {
    /// The last epoch at which the lender served them.
    pub epoch: Epoch,
    /// Publisher and subscriber, sealed as in [`crate::mesh::proto::ClaimReply`].
    pub parts: [Bytes; 2],
}

/// Whether a claim may continue from a loan of epoch `lent_at`. `claim` is the epoch that it replaces, and its own.
///
/// A home in between has used the numbers that follow the loan's, and a claim must not repeat them (RFC 3711 §9.1).
/// The log proves that there was none if the claim replaces the loan's epoch. A region's copy of another region's record
/// can be late, so no `known` checkpoint may show such a home either.
pub(super) fn is_current<'a>(
    lent_at: Epoch,
    claim: (Option<Epoch>, Epoch),
    known: impl IntoIterator<Item = &'a proto::ClaimReply>,
) -> bool {
    let (replaced, claimed_at) = claim;
    let is_between = |held: &proto::ClaimReply| lent_at.0 < held.epoch && held.epoch < claimed_at.0;
    replaced == Some(lent_at) && !known.into_iter().any(is_between)
}

struct Entry {
    to: NodeId,
    at: Instant,
    /// `None`: not there yet.
    loan: Option<Loan>,
}

impl Lending {
    fn lock(&self) -> MutexGuard<'_, HashMap<ParticipantSid, Entry>> {
        let mut all = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, entry| entry.at.elapsed() < KEPT_MAX);
        all
    }

    /// A node claims the session and could go on with its connections.
    pub fn ask(&self, sid: &ParticipantSid, to: NodeId) {
        let mut all = self.lock();
        if all.get(sid).is_none_or(|entry| entry.to != to) {
            let (at, loan) = (Instant::now(), None);
            all.insert(sid.clone(), Entry { to, at, loan });
        }
    }

    /// Who has asked for the session.
    #[must_use]
    pub fn borrower(&self, sid: &ParticipantSid) -> Option<NodeId> {
        self.lock().get(sid).map(|entry| entry.to)
    }

    /// The session's connections are lent to this node.
    pub fn put(&self, sid: &ParticipantSid, to: NodeId, loan: Loan) {
        let (at, loan) = (Instant::now(), Some(loan));
        self.lock().insert(sid.clone(), Entry { to, at, loan });
    }

    /// What is lent to this node of the session, once.
    #[must_use]
    pub fn take(&self, sid: &ParticipantSid, to: NodeId) -> Option<Loan> {
        let mut all = self.lock();
        if all.get(sid)?.to != to {
            return None;
        }
        all.remove(sid)?.loan
    }
}

impl Sessions {
    /// Ends a session's connections and lends their paths to the participant's home, which finds them in
    /// [`Lending`]. Nothing is sent to the client from here any more once this returns.
    pub(super) async fn lend(
        &self,
        shard: &ShardHandle,
        key: SessionKey,
        (sid, epoch): (&ParticipantSid, Epoch),
        to: NodeId,
    ) {
        let lent = close_for(shard, key, to).await;
        self.offer(sid, epoch, to, lent);
    }

    /// Hands out what is lent when the borrower asks.
    fn offer(
        &self,
        sid: &ParticipantSid,
        epoch: Epoch,
        to: NodeId,
        lent: Vec<(Target, Continuation)>,
    ) {
        let wall = wall_clock_ms();
        let mut parts = [Bytes::new(), Bytes::new()];
        for (target, connection) in lent {
            let sealed = self.vault.seal_lent(sid, connection, wall);
            parts[usize::from(target == Target::Subscriber)] = sealed;
        }
        if parts.iter().any(|part| !part.is_empty()) {
            info!(participant = %sid, %to, "a session's paths are lent");
            self.hub.lending().put(sid, to, Loan { epoch, parts });
        }
    }
}

/// Ends a session's connections here. Gives those whose paths can be lent; whatever came on them until then has been
/// given to the session.
async fn close_for(
    shard: &ShardHandle,
    key: SessionKey,
    to: NodeId,
) -> Vec<(Target, Continuation)> {
    let (answer, lent) = oneshot::channel();
    shard.send(Order::Lend(key, to, answer)).await;
    let lent = tokio::time::timeout(LEND_MAX, lent).await;
    lent.ok().and_then(Result::ok).unwrap_or_default()
}

impl Task {
    /// If the participant is another node's now, its connections end here and are lent to that.
    pub(super) async fn lend(&mut self, outlet: &mut Outlet) {
        let (node, sid) = (&self.node, self.session.sid());
        let to = node.hub.lending().borrower(sid).or_else(|| self.moved_to());
        let epoch = self.session.last_epoch().filter(|_| self.attached);
        let Some((to, epoch)) = to.zip(epoch) else {
            return;
        };
        let (node, sid) = (node.clone(), sid.clone());
        let lent = close_for(&self.shard, self.key, to).await;
        self.pass_on_rest(outlet);
        node.offer(&sid, epoch, to, lent);
    }

    /// Passes on the client's last messages, which it takes for received.
    fn pass_on_rest(&mut self, outlet: &mut Outlet) {
        while let Some(message) = outlet.try_receive() {
            if let Message::Sent {
                channel: Channel::Reliable,
                payload,
                ..
            } = message
            {
                self.session.take_last_data(&payload);
            }
        }
        while let Some(output) = self.session.poll() {
            if let Output::Data(data) = output {
                self.node
                    .hub
                    .distribute(self.session.room(), data, Pending::default());
            }
        }
        self.count_discards();
    }

    /// The participant's home, if it is another node.
    fn moved_to(&self) -> Option<NodeId> {
        let state = self.node.group.state();
        let room = state.rooms.get(self.session.room())?;
        let present = room.participants.get(self.session.identity())?;
        let here = self.node.config.node;
        (present.sid == *self.session.sid() && present.home != here).then_some(present.home)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_uses_only_a_loan_of_the_epoch_that_it_replaces() {
        let uses = |lent_at, replaced: Option<u64>, checkpoint| {
            let held = proto::ClaimReply {
                epoch: checkpoint,
                ..Default::default()
            };
            is_current(Epoch(lent_at), (replaced.map(Epoch), Epoch(25)), [&held])
        };
        assert!(uses(17, Some(17), 17));
        assert!(uses(17, Some(17), 25), "the claiming session's checkpoint");
        assert!(!uses(17, Some(19), 17), "no node has a checkpoint of 19");
        assert!(!uses(17, Some(17), 19), "this region's copy is late");
        assert!(!uses(17, None, 17), "the move's event was missed");
        assert!(!uses(0, Some(17), 0), "an older version names no epoch");
    }

    #[test]
    fn what_is_lent_goes_to_whom_it_is_lent_once() {
        let lending = Lending::default();
        let sid = ParticipantSid("PA_a".into());
        let parts = || Loan {
            epoch: Epoch(17),
            parts: [Bytes::from_static(b"one"), Bytes::new()],
        };
        lending.ask(&sid, NodeId(2));
        assert_eq!(lending.borrower(&sid), Some(NodeId(2)));
        assert_eq!(lending.take(&sid, NodeId(2)), None, "not there yet");
        assert_eq!(lending.borrower(&sid), None);
        lending.put(&sid, NodeId(2), parts());
        lending.ask(&sid, NodeId(2));
        assert_eq!(lending.take(&sid, NodeId(3)), None, "not its own");
        assert_eq!(lending.take(&sid, NodeId(2)), Some(parts()));
        assert_eq!(lending.take(&sid, NodeId(2)), None);
        // Whoever asks last is the home.
        lending.put(&sid, NodeId(2), parts());
        lending.ask(&sid, NodeId(3));
        assert_eq!(lending.take(&sid, NodeId(3)), None);
    }
}
