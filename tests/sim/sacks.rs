//! Drives the production `SackHold`, and passes its messages and updates to the rooms as a shard does.
//!
//! Each message is one DATA chunk, whose TSN is its sequence number. A client never resends an acknowledged message.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use flotilla_media::peer::sctp::{Confirmation, ReceiveLog, SackHold, Streams, Unreplicated};
use flotilla_media::peer::snapshot::decode;
use flotilla_node::mesh::proto;
use flotilla_rooms::receipt::{Pending, Receipt};
use flotilla_rooms::{Copied, Peers};
use flotilla_signal::data::inspect;
use flotilla_signal::media::{Channel, Target};

use crate::bug::Bug;
use crate::observer::Fact;
use crate::world::World;

/// Offset of the cumulative TSN ack in a packet.
const CUMULATIVE_AT: usize = 16;

/// One session's state of acknowledgements.
#[derive(Default)]
pub struct Sacks {
    /// The copies that the session's claim has returned.
    pub claimed: Vec<ReceiveLog>,
    tag: u32,
    hold: SackHold,
    stored: Arc<AtomicU64>,
}

/// Returns an SCTP packet with one chunk, of the given type and flags.
fn packet(tag: u32, kind: [u8; 2], words: [u32; 3], payload: &[u8]) -> Bytes {
    let header = u32::from(u16::from_be_bytes(kind)) << 16 | (16 + payload.len() as u32);
    let words = [0, tag, 0, header].into_iter().chain(words);
    words
        .flat_map(u32::to_be_bytes)
        .chain(payload.iter().copied())
        .collect()
}

fn sequence_of(payload: &[u8]) -> u32 {
    inspect(payload).map_or(0, |fields| fields.sequence)
}

impl World {
    /// Starts the log of a new connection, and passes the messages of the claimed copies to its session.
    pub fn restore_log(&mut self, id: u64, key: u64) -> Option<()> {
        let now = self.instant();
        let task = self.process(id).sessions.get_mut(&key)?;
        let sacks = &mut task.sacks;
        sacks.tag = task.session.movable()?.presence.rejoins.into();
        let log = ReceiveLog::merge(sacks.tag, sacks.claimed.drain(..));
        let log = log.unwrap_or(ReceiveLog::new(sacks.tag, 0, None));
        for (_, payload, guard) in sacks.hold.restore(now, log) {
            self.route_packet(id, key, payload, guard);
        }
        Some(())
    }

    fn route_packet(
        &mut self,
        id: u64,
        key: u64,
        payload: Bytes,
        guard: Option<Unreplicated>,
    ) -> Option<()> {
        let now = self.instant();
        let process = self.process(id);
        let source = process.sessions.get(&key)?.source(key);
        let pending = Pending {
            receipt: Some(Receipt::new(move || drop(guard))),
            share: None,
        };
        process
            .rooms
            .handle_packet(now, &source, (Channel::Reliable, payload), pending);
        self.rooms_changed(id);
        Some(())
    }

    /// Logs and routes a client's message, and holds its SACK.
    pub fn log_message(&mut self, id: u64, key: u64, payload: Bytes) -> Option<()> {
        let now = self.instant();
        let tsn = sequence_of(&payload);
        let sacks = &mut self.process(id).sessions.get_mut(&key)?.sacks;
        sacks.hold.note_received(
            &packet(sacks.tag, [0, 3], [tsn, 0, 53], &payload),
            Streams::default(),
        );
        let guard = sacks.hold.register(now);
        let passed = sacks.hold.pass(
            now,
            packet(sacks.tag, [3, 0], [tsn, 0, 0], &[]),
            Streams::default(),
        );
        if passed.is_some() || self.bug == Some(Bug::EarlySack) {
            self.acknowledge(id, key, tsn);
        }
        self.route_packet(id, key, payload, guard)
    }

    /// Sends the confirmed SACKs of a running session, and its next update.
    pub fn sacks_tick(&mut self, id: u64, key: u64) -> Option<()> {
        let now = self.instant();
        let task = self.process(id).sessions.get_mut(&key)?;
        let sacks = &mut task.sacks;
        sacks.hold.confirm(
            now,
            Confirmation::Stored(sacks.stored.load(Ordering::Relaxed)),
        );
        let released = std::iter::from_fn(|| sacks.hold.poll()).last();
        let update = sacks.hold.poll_update(now);
        if let Some(sack) = released {
            self.acknowledge(
                id,
                key,
                u32::from_be_bytes(*sack[CUMULATIVE_AT..].first_chunk()?),
            );
        }
        let update = update?;
        let state = Arc::clone(self.node(id).replica.state());
        let time = self.now;
        let process = self.process(id);
        let task = process.sessions.get_mut(&key)?;
        let peers = Peers {
            state: &state,
            is_down: &|node| {
                process
                    .links
                    .get(&node.0)
                    .is_some_and(|link| link.has_failed(time))
            },
            has_lease: process.lease.holds(now),
        };
        let stored = Arc::clone(&task.sacks.stored);
        let receipt =
            || Receipt::new(move || _ = stored.fetch_max(update.number, Ordering::Relaxed));
        let source = (&task.source(key), Target::Publisher);
        if let Copied::Confirmed(answer) = process
            .rooms
            .copy_log(now, source, &update, &peers, receipt)
        {
            task.sacks.hold.confirm(now, answer);
        }
        self.rooms_changed(id);
        Some(())
    }

    /// Stores another node's copy of a receive log.
    pub fn store_log(&mut self, id: u64, from: u64, copy: proto::LogCopy) {
        for (_, payload) in decode(&copy.log).iter().flat_map(ReceiveLog::messages) {
            let data = &proto::Data {
                from: copy.sid.clone(),
                only: copy.sid.clone(),
                payload,
                ..Default::default()
            };
            self.fact(&Fact::NodeReceivedData {
                node: id,
                from,
                data,
            });
        }
        let now = self.instant();
        self.process(id).checkpoints.put_log(now, copy);
    }

    fn acknowledge(&mut self, id: u64, key: u64, tsn: u32) -> Option<()> {
        let may_send = self.may_send(id);
        let number = self
            .process(id)
            .engine
            .peers
            .get(&key)
            .filter(|peer| may_send && !peer.suspended)?
            .client;
        let client = &mut self.clients[number];
        client
            .association
            .filter(|one| (one.node, one.key) == (id, key))?;
        client.acknowledged = client.acknowledged.max(tsn);
        Some(())
    }
}
