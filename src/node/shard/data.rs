//! Forwards data messages on the shard's own thread: from the engine to the hub, and from the queue to the engine.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::stats::Subject;
use flotilla_media::command::Command;
use flotilla_media::engine::Engine;
use flotilla_media::event::Event;
use flotilla_media::id::PeerId;
use flotilla_media::peer::sctp::Tracking;
use flotilla_rooms::{Fanout, Source};

use super::{Attached, Shard, ShardCommand};
use crate::hub::ClientEvent;
use crate::inbox::Inbox;
use crate::peers::{self, SessionKey};

/// Time for data messages between two socket polls. A higher value lets a flood delay media.
const FORWARD_TIME: Duration = Duration::from_millis(2);
/// Number of recipients between two looks at the clock.
const RECIPIENTS_STEP: usize = 64;

impl Shard {
    pub(super) fn attached(
        &self,
        session: SessionKey,
        subject: &Subject,
        inbox: Inbox,
    ) -> Attached {
        let source = Source {
            room: subject.room.clone(),
            sid: subject.sid.clone(),
            session: session.0,
        };
        let (commands, waker) = self.own_commands.clone();
        let confirm = move |target, confirmation| {
            let peer = session.peer(target);
            if let Some(commands) = commands.upgrade() {
                _ = commands.try_send(ShardCommand::Engine(Command::ConfirmLog {
                    peer,
                    confirmation,
                }));
                waker.wake();
            }
        };
        Attached {
            source: Arc::new(source),
            inbox,
            confirm: Arc::new(confirm),
        }
    }

    /// Keeps an event of a client's data channels for the hub.
    pub(super) fn queue_input(&mut self, event: Event) {
        let (Event::Data { peer, .. } | Event::Log { peer, .. } | Event::Sent { peer, .. }) = event
        else {
            return;
        };
        let Some(Attached {
            source, confirm, ..
        }) = self.sessions.get(&SessionKey::of(peer))
        else {
            return;
        };
        let event = match event {
            Event::Data {
                channel,
                payload,
                unreplicated,
                share,
                ..
            } => ClientEvent::Packet(channel, payload, unreplicated, share),
            Event::Log { update, .. } => {
                ClientEvent::Log(peers::target(peer), update, Arc::clone(confirm))
            }
            Event::Sent { sent, .. } => match self.inputs.last_mut() {
                Some((last, ClientEvent::Sent(earlier))) if Arc::ptr_eq(last, source) => {
                    return earlier.push(sent);
                }
                _ => ClientEvent::Sent(vec![sent]),
            },
            _ => return,
        };
        self.inputs.push((Arc::clone(source), event));
    }

    pub(super) fn queue_checkpoint(&mut self, peer: PeerId, engine: &Engine) {
        if let Some(Attached {
            source, confirm, ..
        }) = self.sessions.get(&SessionKey::of(peer))
        {
            let event = ClientEvent::Checkpoint(
                peers::target(peer),
                engine.acknowledged(peer),
                Arc::clone(confirm),
            );
            self.inputs.push((Arc::clone(source), event));
        }
    }

    /// Sends the messages that wait in the queue, for at most [`FORWARD_TIME`].
    pub(super) fn forward_data(&mut self, engine: &mut Engine) {
        let mut until = None;
        let mut has_sent = false;
        loop {
            self.fanouts.refill(&mut self.forwarding);
            if self.forwarding.iter().all(Option::is_none) {
                // Sending has its own events, and the hub may add messages while it takes those.
                if !std::mem::take(&mut has_sent) {
                    return;
                }
                self.flush(engine);
                self.dispatch_events(engine);
                continue;
            }
            let now = Instant::now();
            if now > *until.get_or_insert(now + FORWARD_TIME) {
                self.flush(engine);
                self.dispatch_events(engine);
                return self.socket.wake_self();
            }
            for fanout in &mut self.forwarding {
                fanout.take_if(|fanout| send_some(now, engine, fanout));
            }
            has_sent = true;
            self.send_if_nearly_full(engine);
        }
    }
}

/// Passes a message to its next recipients. Returns whether those were the last.
fn send_some(now: Instant, engine: &mut Engine, fanout: &mut Fanout) -> bool {
    let rest = fanout.to.len().saturating_sub(RECIPIENTS_STEP);
    for to in fanout.to.drain(rest..) {
        let tracking = fanout.number.clone().map(|number| Tracking {
            number,
            is_reported: to.is_reported,
        });
        let command = Command::SendData {
            peer: SessionKey(to.session).peer(to.target),
            channel: fanout.channel,
            payload: fanout.payload.clone(),
            share: if to.slows_sender {
                fanout.share.clone()
            } else {
                None
            },
            tracking,
        };
        engine.handle_command(now, command);
    }
    rest == 0
}
