//! Passes the data events of clients' connections to the rooms, and answers the engine's receive logs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_media::backlog::Share;
use flotilla_media::peer::sctp::{Confirmation, LogUpdate, SentMessage, Unreplicated};
use flotilla_model::id::Identity;
use flotilla_rooms::receipt::{Pending, Receipt};
use flotilla_rooms::{Copied, Peers, Source};
use flotilla_signal::api::rpc::caller_of;
use flotilla_signal::media::{Channel, Target};
use tokio::runtime::Handle;

use super::{Hub, Rooms};

/// How long a message stays in the receive log after one of its destinations has failed. The standbys have it
/// meanwhile, and the recipients' new homes ask for it.
const FAILED_RETENTION: Duration = Duration::from_secs(1);

/// An event of a client's connections.
pub type ClientInput = (Arc<Source>, ClientEvent);

/// Gives the engine the answer to an update of a receive log. It may be lost, because the engine asks again.
pub type Confirm = Arc<dyn Fn(Target, Confirmation) + Send + Sync>;

/// What a media engine reports about a client's data channels.
pub enum ClientEvent {
    /// A packet from the client. The guards are those of [`flotilla_media::event::Event::Data`].
    Packet(Channel, Bytes, Option<Unreplicated>, Share),
    /// Changes of a connection's receive log. They follow the packets that they acknowledge.
    Log(Target, Box<LogUpdate>, Confirm),
    /// The client's standbys need to know of these messages to it.
    Sent(Vec<SentMessage>),
    /// A connection has had a checkpoint, and has acknowledged this many numbered messages so far.
    Checkpoint(Target, u64, Confirm),
}

/// Releases a message late, unless its guard was taken.
struct LateRelease(Option<Unreplicated>, Handle);

impl Drop for LateRelease {
    fn drop(&mut self) {
        if let Some(guard) = self.0.take() {
            self.1.spawn(async move {
                tokio::time::sleep(FAILED_RETENTION).await;
                drop(guard);
            });
        }
    }
}

impl Hub {
    pub(super) fn handle_inputs(&self, rooms: &mut Rooms, now: Instant, inputs: Vec<ClientInput>) {
        if inputs.is_empty() {
            return;
        }
        let Some(media) = self.shared.media.get() else {
            return;
        };
        let metrics = &self.shared.metrics;
        let state = (media.state)();
        let peers = Peers {
            state: &state,
            is_down: &|node| self.shared.mesh.is_down(node),
            has_lease: media.lease.holds(now),
        };
        for (source, event) in inputs {
            match event {
                ClientEvent::Packet(channel, packet, unreplicated, share) => {
                    // The message stays in its sender's receive log until its destinations have it.
                    let receipt = unreplicated.map(|guard| {
                        let release = LateRelease(Some(guard), media.runtime.clone());
                        Receipt::new(move || drop({ release }.0.take()))
                    });
                    let pending = Pending {
                        receipt,
                        share: Some(share),
                    };
                    let Some(message) =
                        rooms.handle_packet(now, &source, (channel, packet), pending)
                    else {
                        continue;
                    };
                    metrics.sessions.count_data(&message);
                    let first = message.destinations.first().map(Identity::as_str);
                    if let Some((_, caller)) = caller_of(message.content, first) {
                        self.calls().answer(&caller, message.payload.clone());
                    }
                }
                ClientEvent::Log(target, update, confirm) => {
                    let stored = || {
                        let confirm = Arc::clone(&confirm);
                        let lease = Some(media.lease.clone()).take_if(|_| peers.has_lease);
                        let number = update.number;
                        Receipt::new(move || {
                            // After a freeze of this node, the copy may have arrived later than a new home's claim.
                            if lease.is_none_or(|lease| lease.holds(Instant::now())) {
                                confirm(target, Confirmation::Stored(number));
                            }
                        })
                    };
                    match rooms.copy_log(now, (&source, target), &update, &peers, stored) {
                        Copied::To(0) if state.nodes.len() > 1 => metrics.acknowledged_alone.inc(),
                        Copied::To(_) if !self.send_outgoing(rooms) => {
                            rooms.handle_refused_copy(&source)
                        }
                        Copied::Confirmed(confirmation) => confirm(target, confirmation),
                        Copied::To(_) | Copied::Dropped => {}
                    }
                }
                ClientEvent::Sent(sent) => rooms.copy_sent(&source, &sent, &peers),
                ClientEvent::Checkpoint(target, acknowledged, confirm) => {
                    rooms.handle_acknowledged(&source, acknowledged);
                    if rooms.lacks_replica((&source, target), &peers) {
                        confirm(target, Confirmation::Incomplete);
                    }
                }
            }
        }
    }
}
