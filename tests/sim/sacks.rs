//! Drives the production `SackHold` and `Replicas`, as the media engine and `flotilla_node::session` do.
//!
//! Each message is one DATA chunk, whose TSN is its sequence number. A client never resends an acknowledged message.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use flotilla_control::takeover::replicas::{Action, Replicas, choose};
use flotilla_media::peer::sctp::{Confirmation, ReceiveLog, SackHold, Streams, Unreplicated};
use flotilla_media::peer::snapshot::{decode, encode};
use flotilla_node::mesh::{Body, proto};
use flotilla_node::receipt::{Pending, Receipt};
use flotilla_signal::data::inspect;
use flotilla_signal::media::{Channel, Event};
use flotilla_signal::session::Input;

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
    replicas: Replicas,
    /// The guards of the messages that the session may not have handled yet.
    unhandled: Vec<Unreplicated>,
    stored: Arc<AtomicU64>,
}

impl Sacks {
    /// Returns the guards for a message that the session forwards now.
    #[must_use]
    pub fn pending(&self) -> Pending {
        let guards = self.unhandled.clone();
        Pending {
            receipt: Some(Receipt::new(move || drop(guards))),
            share: None,
        }
    }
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
        for (_, payload, guard) in sacks
            .hold
            .restore(now, log.unwrap_or(ReceiveLog::new(sacks.tag, 0, None)))
        {
            sacks.unhandled.extend(guard);
            task.backlog.push_back(Input::Media(Event::Data {
                channel: Channel::Reliable,
                payload,
            }));
        }
        self.sessions_soon(id);
        Some(())
    }

    /// Logs a client's message, and holds its SACK.
    pub fn log_message(&mut self, id: u64, key: u64, payload: &[u8]) -> Option<()> {
        let now = self.instant();
        let tsn = sequence_of(payload);
        let sacks = &mut self.process(id).sessions.get_mut(&key)?.sacks;
        sacks.hold.note_received(
            &packet(sacks.tag, [0, 3], [tsn, 0, 53], payload),
            Streams::default(),
        );
        sacks.unhandled.extend(sacks.hold.register(now));
        let passed = sacks.hold.pass(
            now,
            packet(sacks.tag, [3, 0], [tsn, 0, 0], &[]),
            Streams::default(),
        );
        if passed.is_some() || self.bug == Some(Bug::EarlySack) {
            self.acknowledge(id, key, tsn);
        }
        Some(())
    }

    /// Sends the confirmed SACKs of a running session, and its next update.
    pub fn sacks_tick(&mut self, id: u64, key: u64) -> Option<()> {
        let now = self.instant();
        let task = self
            .process(id)
            .sessions
            .get_mut(&key)
            .filter(|task| task.backlog.is_empty())?;
        let sacks = &mut task.sacks;
        sacks.unhandled.clear();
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
        let me = state
            .rooms
            .get(&task.room)?
            .participants
            .with_sid(&task.sid)
            .filter(|me| me.home.0 == id)?;
        let chosen = choose(&state, me, |node| {
            process
                .links
                .get(&node.0)
                .is_some_and(|link| link.has_failed(time))
        });
        let sacks = &mut task.sacks;
        let action =
            sacks
                .replicas
                .handle_update(now, chosen, update.is_complete, process.lease.holds(now));
        let Action::Copy(nodes) = action else {
            return (action == Action::RequestAll)
                .then(|| sacks.hold.confirm(now, Confirmation::Incomplete));
        };
        let stored = Arc::clone(&sacks.stored);
        let receipt = Receipt::new(move || _ = stored.fetch_max(update.number, Ordering::Relaxed));
        for node in nodes {
            let copy = proto::LogCopy {
                sid: me.sid.0.clone(),
                epoch: me.epoch.0,
                log: encode(&update.log).into(),
                ..Default::default()
            };
            self.send_frame(id, node.0, None, Body::LogCopy(copy));
            self.await_frame(id, node.0, &receipt);
        }
        Some(())
    }

    /// Stores another node's copy of a receive log.
    pub fn store_log(&mut self, id: u64, from: u64, copy: proto::LogCopy) {
        for (_, payload) in decode(&copy.log).iter().flat_map(ReceiveLog::messages) {
            let data = &proto::Data {
                from: copy.sid.clone(),
                only: copy.sid.clone(),
                sequence: sequence_of(&payload),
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
