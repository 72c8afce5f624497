//! In-memory store for each participant's takeover state. It is not replicated through Raft.
//!
//! Local sessions and other nodes add encrypted checkpoints. Takeover claims and the standby
//! read them, and the `Follower` task removes them. Callers pass in the current time.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use flotilla_media::peer::sctp::{ReceiveLog, SentMessage};
use flotilla_media::peer::snapshot::{decode, encode};
use flotilla_model::State;
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{Epoch, NodeId, ParticipantSid, RoomName};
use flotilla_model::participant::Participant;
use flotilla_rooms::Reached;
use flotilla_signal::media::Target;

use super::checkpoint::Credits;
use super::standby::Reservation;
use crate::mesh::proto;

#[cfg(test)]
mod tests;

/// Maximum number of participants in the store. Further participants' checkpoints are dropped, so
/// their takeovers need a DTLS handshake.
const PARTICIPANTS_MAX: usize = 64 * 1024;
/// Maximum size of one snapshot in a checkpoint, in bytes. Larger snapshots are dropped.
const PART_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of a connection's deflated offer and answer, in bytes.
const DESCRIPTIONS_BYTES_MAX: usize = 1024 * 1024;
/// Number of a client's last messages whose TSNs are stored. Of the older ones, each origin's last is kept, for as many
/// origins.
const SENT_MAX: usize = 256;
/// How long the store keeps takeover claims, `ProxyOffer`s and unneeded checkpoints. Must be longer
/// than a takeover, and longer than this node's Raft replication lag.
const RETENTION: Duration = Duration::from_secs(10);

fn compact(sent: &mut VecDeque<SentMessage>) {
    if sent.len() > 3 * SENT_MAX {
        let older: Vec<_> = sent.drain(..sent.len() - SENT_MAX).collect();
        let mut origins = BTreeSet::new();
        let lasts = older
            .into_iter()
            .rev()
            .filter(|one| origins.insert(one.number.origin.clone()));
        lasts.take(SENT_MAX).for_each(|one| sent.push_front(one));
    }
}

/// Stores each participant's takeover state, such as checkpoints and proxy offers.
pub struct Store {
    node: NodeId,
    /// Each participant's takeover state, shared by many tasks. The lock is never held across an
    /// await.
    entries: Mutex<HashMap<ParticipantSid, Entry>>,
}

#[derive(Default)]
struct Entry {
    /// The participant's room, if a checkpoint has named it.
    room: Option<RoomName>,
    checkpoint: Option<StoredCheckpoint>,
    /// The receive logs of the publisher and subscriber connections, and the sent messages.
    logs: [Option<Box<StoredLog>>; 3],
    /// The epoch and arrival time of the last takeover claim from another node.
    claim: Option<(Epoch, Instant)>,
    proxy: Option<Box<Proxy>>,
    /// SRTP indexes that the publisher and subscriber connections may use once their checkpoint is
    /// acknowledged.
    credits: [Option<Box<Credits>>; 2],
    /// Set while a shard keeps the client's path to this node open.
    reservation: Option<Reservation>,
    /// The epoch for which this node last used a reservation.
    restored: Option<Epoch>,
}

struct StoredLog {
    /// The newest epoch that has contributed to it.
    epoch: u64,
    updated_at: Instant,
    log: Option<ReceiveLog>,
    /// The last messages to the client in that epoch, oldest first.
    sent: VecDeque<SentMessage>,
}

/// A request to forward a client's packets to its new home. The forwarding may already have
/// started.
struct Proxy {
    new_home: NodeId,
    expires: Instant,
    /// The connection snapshots for the new home. `None` until packet forwarding has started.
    offer: Option<proto::ProxyOffer>,
}

/// A session's complete takeover checkpoint, merged from incremental updates.
#[derive(Clone, Default)]
pub(super) struct StoredCheckpoint {
    /// The newest snapshot of the session and of each peer connection.
    pub(super) parts: proto::Checkpoint,
    /// When the snapshots of the publisher and subscriber connections arrived.
    pub(super) received_at: [Option<Instant>; 2],
    /// When this node stopped being the participant's home or standby.
    unneeded_since: Option<Instant>,
}

impl Store {
    /// Creates an empty store for `node`.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            entries: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<ParticipantSid, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Merges a checkpoint into the stored one. Returns false if it is stale, or exceeds a limit.
    pub fn put(&self, now: Instant, checkpoint: proto::Checkpoint) -> bool {
        let sid = ParticipantSid(checkpoint.sid.clone());
        let mut entries = self.lock();
        if entries.len() >= PARTICIPANTS_MAX && !entries.contains_key(&sid) {
            return false;
        }
        let entry = entries.entry(sid).or_default();
        if entry.room.is_none() && !checkpoint.room.is_empty() {
            entry.room = Some(RoomName::from_key(&checkpoint.room));
        }
        let stored = &mut entry.checkpoint;
        stored.get_or_insert_default().merge(now, checkpoint)
    }

    /// Merges a copy into the stored receive log. Ignores a home whose successor has already sent its whole log.
    pub fn put_log(&self, now: Instant, copy: proto::LogCopy) {
        let log = decode::<ReceiveLog>(&copy.log).ok();
        let sent = decode::<Vec<SentMessage>>(&copy.sent).unwrap_or_default();
        if log.is_none() && sent.is_empty() {
            return;
        }
        let mut entries = self.lock();
        let entry = entries.entry(ParticipantSid(copy.sid)).or_default();
        // The sent messages have their own slot, because their epoch says nothing about a receive log.
        let slot = if log.is_some() {
            usize::from(copy.is_subscriber)
        } else {
            2
        };
        let stored = entry.logs[slot].get_or_insert_with(|| {
            Box::new(StoredLog {
                epoch: 0,
                updated_at: now,
                log: None,
                sent: VecDeque::new(),
            })
        });
        if stored.epoch < copy.epoch {
            stored.sent.clear();
        }
        if stored.epoch <= copy.epoch {
            stored.epoch = copy.epoch;
            stored.updated_at = now;
            stored.sent.extend(sent);
            compact(&mut stored.sent);
            if let Some(log) = log {
                log.merge_into(&mut stored.log);
            }
        }
    }

    /// Runs `update` on a local connection's pending reservations of SRTP packet indices. A
    /// reservation is pending until its checkpoint is acknowledged.
    pub(super) fn with_credits<T>(
        &self,
        sid: &ParticipantSid,
        target: Target,
        update: impl FnOnce(&mut Option<Box<Credits>>) -> T,
    ) -> T {
        let mut entries = self.lock();
        let entry = entries.entry(sid.clone()).or_default();
        update(&mut entry.credits[usize::from(target == Target::Subscriber)])
    }

    /// Assigns the next sequence number to a local session's checkpoint and stores it. Returns the
    /// checkpoint to send to the standbys.
    #[must_use]
    pub fn put_local(&self, now: Instant, mut checkpoint: proto::Checkpoint) -> proto::Checkpoint {
        let last = self.checkpoint(&ParticipantSid(checkpoint.sid.clone()));
        let last = last.unwrap_or_default().parts;
        if last.epoch == checkpoint.epoch {
            checkpoint.number = last.number + 1;
        } else {
            checkpoint.number = 1;
            // A connection reports its descriptions only when they change, and a new epoch deletes the stored ones.
            for (new, old) in [
                (
                    &mut checkpoint.publisher_descriptions,
                    last.publisher_descriptions,
                ),
                (
                    &mut checkpoint.subscriber_descriptions,
                    last.subscriber_descriptions,
                ),
            ] {
                if new.is_empty() {
                    *new = old;
                }
            }
        }
        self.put(now, checkpoint.clone());
        checkpoint
    }

    pub(super) fn checkpoint(&self, sid: &ParticipantSid) -> Option<StoredCheckpoint> {
        self.lock().get(sid)?.checkpoint.clone()
    }

    /// The number of participants that have a checkpoint here.
    #[must_use]
    pub fn checkpoint_count(&self) -> usize {
        self.lock()
            .values()
            .flat_map(|entry| &entry.checkpoint)
            .count()
    }

    /// Builds a claim reply from what has `reached` this node, and the participant's stored checkpoint.
    #[must_use]
    pub fn complete_reply(&self, sid: &ParticipantSid, reached: Reached) -> proto::ClaimReply {
        let parts = self.checkpoint(sid).unwrap_or_default().parts;
        let entries = self.lock();
        let logs = entries
            .get(sid)
            .into_iter()
            .flat_map(|entry| &entry.logs)
            .flatten();
        proto::ClaimReply {
            logs: logs
                .map(|stored| proto::LogCopy {
                    epoch: stored.epoch,
                    log: stored.log.as_ref().map(encode).unwrap_or_default().into(),
                    sent: encode(&stored.sent).into(),
                    ..Default::default()
                })
                .collect(),
            epoch: parts.epoch,
            descriptions: if parts.subscriber.is_empty() {
                parts.publisher_descriptions
            } else {
                parts.subscriber_descriptions
            },
            number: parts.number,
            publisher: parts.publisher,
            subscriber: parts.subscriber,
            session: parts.session,
            in_room: reached.in_room,
            last_sequence: reached.last_sequence,
            reached: reached.reached,
            ..Default::default()
        }
    }

    /// Updates the store for participants that changed home or left. Call it in Raft log order.
    pub fn handle_events(&self, events: &[Event]) {
        for event in events {
            let Event::Room { change, .. } = event else {
                continue;
            };
            match change {
                // The new home's first checkpoint can arrive before this event. The reservation then belongs to that
                // home, and stays.
                RoomEvent::ParticipantMoved { participant, .. } => {
                    if participant.home != self.node
                        && let Some(entry) = self.lock().get_mut(&participant.sid)
                        && entry
                            .checkpoint
                            .as_ref()
                            .is_none_or(|stored| stored.parts.epoch < participant.epoch.0)
                    {
                        entry.reservation = None;
                    }
                }
                // A copy in another room has the same sid as its source participant, which still needs its
                // checkpoint.
                RoomEvent::ParticipantLeft { participant, .. } if !participant.is_forwarded() => {
                    if let Some(entry) = self.lock().get_mut(&participant.sid) {
                        entry.checkpoint = None;
                        entry.reservation = None;
                    }
                }
                _ => {}
            }
        }
    }

    /// Drops the checkpoints of participants that left while this node missed committed changes.
    pub fn handle_gap(&self, state: &State) {
        let present: HashSet<_> = participants(state).map(|one| &one.sid).collect();
        for (sid, entry) in self.lock().iter_mut() {
            if !present.contains(sid) {
                entry.checkpoint = None;
            }
        }
    }

    /// Runs `update` on the reservation of a participant that has a checkpoint here.
    pub(super) fn with_reservation<T>(
        &self,
        sid: &ParticipantSid,
        update: impl FnOnce(&mut Option<Reservation>) -> T,
    ) -> Option<T> {
        Some(update(&mut self.lock().get_mut(sid)?.reservation))
    }

    /// Returns the nodes that may continue the streams of a local session.
    pub(super) fn successors(&self, sid: &ParticipantSid) -> BTreeSet<NodeId> {
        let entries = self.lock();
        let credits = entries
            .get(sid)
            .into_iter()
            .flat_map(|entry| &entry.credits);
        credits
            .flatten()
            .flat_map(|credits| credits.successors())
            .collect()
    }

    /// Removes expired state. Call it every few seconds.
    ///
    /// Checkpoints expire once this node is no longer a standby, because they get no updates and
    /// become unsafe to restore.
    pub fn expire(&self, now: Instant, state: &State) {
        self.lock().retain(|sid, entry| {
            let room = entry.room.as_ref().and_then(|room| state.rooms.get(room));
            let participant = room.and_then(|room| room.participants.with_sid(sid));
            let is_needed = participant.is_some_and(|one| {
                one.home == self.node || state.standbys(one).any(|id| id == self.node)
            });
            entry.checkpoint.take_if(|stored| {
                let since = stored.unneeded_since.unwrap_or(now);
                stored.unneeded_since = (!is_needed).then_some(since);
                !is_needed && since + RETENTION <= now
            });
            // A claim forbids the restore of older checkpoints for as long as they exist.
            if entry.checkpoint.is_none() {
                entry.claim.take_if(|(_, at)| *at + RETENTION <= now);
                entry.reservation = None;
                for log in &mut entry.logs {
                    log.take_if(|log| log.updated_at + RETENTION <= now);
                }
            }
            entry.proxy.take_if(|proxy| proxy.expires <= now);
            entry.checkpoint.is_some()
                || is_needed
                || entry.claim.is_some()
                || entry.logs.iter().any(Option::is_some)
                || entry.proxy.is_some()
        });
    }

    /// Records that `new_home` has claimed the participant. Discards any stored offer to forward
    /// the client's packets to a different node.
    pub fn put_claim(&self, now: Instant, sid: &ParticipantSid, new_home: NodeId, epoch: Epoch) {
        let mut entries = self.lock();
        let entry = entries.entry(sid.clone()).or_default();
        entry.claim = entry.claim.max(Some((epoch, now)));
        if entry.proxy_target(now) != Some(new_home) {
            entry.set_proxy(now, new_home, None);
        }
    }

    /// Returns the new home that has requested forwarding of the client's packets, if any.
    #[must_use]
    pub fn proxy_target(&self, now: Instant, sid: &ParticipantSid) -> Option<NodeId> {
        self.lock().get(sid)?.proxy_target(now)
    }

    /// Stores connection snapshots until `new_home` claims them. This node already forwards the
    /// packets of those connections to `new_home`.
    pub fn put_offer(
        &self,
        now: Instant,
        sid: &ParticipantSid,
        new_home: NodeId,
        offer: proto::ProxyOffer,
    ) {
        let mut entries = self.lock();
        let entry = entries.entry(sid.clone()).or_default();
        entry.set_proxy(now, new_home, Some(offer));
    }

    /// Removes and returns the connection snapshots stored for `new_home`, so that they are
    /// restored at most once.
    #[must_use]
    pub fn take_offer(
        &self,
        now: Instant,
        sid: &ParticipantSid,
        new_home: NodeId,
    ) -> Option<proto::ProxyOffer> {
        let mut entries = self.lock();
        let entry = entries.get_mut(sid)?;
        let is_target = entry.proxy_target(now) == Some(new_home);
        entry.proxy.take_if(|_| is_target)?.offer
    }

    /// Removes the reservation for a restore at `epoch`. Returns `None` if another node has claimed the
    /// participant with a later epoch. That claim counts even before this node applies the move.
    pub(crate) fn take_reservation(
        &self,
        sid: &ParticipantSid,
        epoch: Epoch,
    ) -> Option<Reservation> {
        let mut entries = self.lock();
        let entry = entries.get_mut(sid)?;
        let reservation = entry.reservation.take()?;
        if entry.claim.is_some_and(|(claimed, _)| claimed > epoch) {
            return None;
        }
        entry.restored = Some(epoch);
        Some(reservation)
    }

    /// Returns whether this node has continued the streams under an epoch that has no checkpoint yet.
    pub(super) fn has_unrecorded_restore(&self, sid: &ParticipantSid) -> bool {
        self.lock().get(sid).is_some_and(|entry| {
            entry.restored
                > entry
                    .checkpoint
                    .as_ref()
                    .map(|stored| Epoch(stored.parts.epoch))
        })
    }
}

impl Entry {
    fn proxy_target(&self, now: Instant) -> Option<NodeId> {
        let proxy = self.proxy.as_ref()?;
        (now < proxy.expires).then_some(proxy.new_home)
    }

    fn set_proxy(&mut self, now: Instant, new_home: NodeId, offer: Option<proto::ProxyOffer>) {
        let expires = now + RETENTION;
        self.proxy = Some(Box::new(Proxy {
            new_home,
            expires,
            offer,
        }));
    }
}

impl StoredCheckpoint {
    fn merge(&mut self, now: Instant, new: proto::Checkpoint) -> bool {
        let parts = &mut self.parts;
        if (new.epoch, new.number) < (parts.epoch, parts.number) {
            return false;
        }
        // An oversized snapshot leaves the older one in the store. An acknowledgement would then grant SRTP indices
        // that a restore uses again.
        let is_complete = new.publisher.len().max(new.subscriber.len()) <= PART_BYTES_MAX;
        if new.epoch > parts.epoch {
            // Connection snapshots are invalid in a new epoch.
            parts.publisher.clear();
            parts.subscriber.clear();
            parts.publisher_descriptions.clear();
            parts.subscriber_descriptions.clear();
            self.received_at = [None; 2];
            self.unneeded_since = None;
        }
        parts.room = new.room;
        parts.sid = new.sid;
        parts.is_spread = new.is_spread;
        parts.epoch = new.epoch;
        parts.number = new.number;
        for (stored, part) in [
            (
                &mut parts.publisher_descriptions,
                new.publisher_descriptions,
            ),
            (
                &mut parts.subscriber_descriptions,
                new.subscriber_descriptions,
            ),
        ] {
            match part.len() {
                0 => {}
                1..=DESCRIPTIONS_BYTES_MAX => *stored = part,
                // Outdated descriptions must not be restored.
                _ => stored.clear(),
            }
        }
        let is_accepted = |part: &[u8]| (1..=PART_BYTES_MAX).contains(&part.len());
        for (at, part) in self
            .received_at
            .iter_mut()
            .zip([&new.publisher, &new.subscriber])
        {
            if is_accepted(part) {
                *at = Some(now);
            }
        }
        for (stored, part) in [
            (&mut parts.publisher, new.publisher),
            (&mut parts.subscriber, new.subscriber),
            (&mut parts.session, new.session),
        ] {
            if is_accepted(&part) {
                *stored = part;
            }
        }
        is_complete
    }
}

fn participants(state: &State) -> impl Iterator<Item = &Arc<Participant>> {
    state
        .rooms
        .values()
        .flat_map(|room| room.participants.values())
}
