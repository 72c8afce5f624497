//! A backend that calls `SendData`, one call after the other and each through any node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flotilla_model::id::{BootId, NodeId, ParticipantSid};
use flotilla_rooms::receipt::Receipt;
use flotilla_signal::data::{DataOut, content};
use flotilla_signal::media::Channel;
use flotilla_signal::proto;
use prost::Message as _;

use crate::node::Reader;
use crate::observer::Fact;
use crate::time::{Time, secs};
use crate::world::World;

/// How long the backend waits for a call.
const CALL_TIMEOUT: u64 = secs(8);

/// Returns a data packet whose payload names its sender and its number, as the envelope of an anonymous one does not.
#[must_use]
pub fn packet(sender: &ParticipantSid, number: u32, sequence: u32) -> Vec<u8> {
    let user = proto::UserPacket {
        payload: format!("{sender} {number}").into(),
        ..proto::UserPacket::default()
    };
    let packet = proto::DataPacket {
        sequence,
        value: Some(proto::data_packet::Value::User(user)),
        ..proto::DataPacket::default()
    };
    packet.encode_to_vec()
}

/// Returns the sender and the number of a [`packet`], and whether an SDK can see them too.
#[must_use]
pub fn label_of(packet: &[u8]) -> Option<(ParticipantSid, u32, bool)> {
    let packet = proto::DataPacket::decode(packet).ok()?;
    let proto::data_packet::Value::User(user) = packet.value? else {
        return None;
    };
    let (sender, number) = str::from_utf8(&user.payload).ok()?.split_once(' ')?;
    Some((
        sender.into(),
        number.parse().ok()?,
        !packet.participant_sid.is_empty(),
    ))
}

/// The calls for one client's room.
#[derive(Debug, Default)]
pub struct Backend {
    /// Counts the calls without an answer. Nothing is promised for those, so each starts a new series.
    series: u32,
    last: u32,
    call: Option<Call>,
}

#[derive(Debug)]
struct Call {
    began: Time,
    /// Once the message has left: the node that serves the call with its boot, and whether each destination has it.
    sent: Option<((u64, BootId), Vec<Destination>)>,
}

type Destination = (NodeId, Arc<AtomicBool>);

impl World {
    /// Finishes the call of the backend beside the client `number`, or starts the next.
    pub fn backend_tick(&mut self, number: usize) {
        if let Some(call) = &self.clients[number].backend.call {
            let is_answered = call
                .sent
                .as_ref()
                .is_some_and(|((id, boot), destinations)| {
                    let node = &self.nodes[id];
                    let is_lost = |to| {
                        node.replica
                            .state()
                            .node(to)
                            .is_none_or(|one| one.state.is_lost())
                    };
                    node.process
                        .as_ref()
                        .is_some_and(|process| process.boot == *boot)
                        && destinations
                            .iter()
                            .all(|(to, has)| has.load(Ordering::Relaxed) || is_lost(*to))
                });
            if !is_answered && self.now - call.began < CALL_TIMEOUT {
                return;
            }
            if !is_answered {
                let backend = &mut self.clients[number].backend;
                backend.series += 1;
                backend.last = 0;
            }
        }
        self.clients[number].backend.call = Some(Call {
            began: self.now,
            sent: None,
        });
        let began = self.now;
        if let Some(id) = self.balance().filter(|id| self.nodes[id].runs()) {
            self.read(id, Reader::SendData(number, began), Some(secs(3)));
        }
    }

    /// Sends the message of the call that `began` then, once the node's linearizable read has completed.
    pub fn send_data_read(&mut self, id: u64, number: usize, began: Time, done: bool) {
        let room = self.clients[number].room.clone();
        let state = Arc::clone(self.node(id).replica.state());
        let is_current = done && self.process(id).rooms.revision() >= state.revision;
        let backend = &mut self.clients[number].backend;
        if backend.call.as_ref().is_none_or(|call| call.began != began) {
            return;
        }
        if !is_current || !state.rooms.contains_key(&room) {
            backend.call = None;
            return;
        }
        backend.last += 1;
        let sequence = backend.last;
        let sid = &ParticipantSid(format!("backend{number}/{}", backend.series));
        self.fact(&Fact::SentData {
            client: number,
            sid,
            sequence,
        });
        let message = DataOut::new(
            Channel::Reliable,
            content::USER,
            packet(sid, sequence, 0).into(),
        );
        let now = (self.instant(), self.now.0);
        let mut destinations = Vec::new();
        let process = self.process(id);
        process.rooms.send_from_api(now, &room, message, |to| {
            let has = Arc::<AtomicBool>::default();
            destinations.push((to, Arc::clone(&has)));
            Some(Receipt::new(move || has.store(true, Ordering::Relaxed)))
        });
        let sent = Some(((id, process.boot), destinations));
        self.clients[number].backend.call = Some(Call { began, sent });
        self.rooms_changed(id);
    }
}
