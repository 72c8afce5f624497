//! What rooms tell their sessions, and the queue that carries it.

use std::sync::Arc;
use std::time::Instant;

use flotilla_model::State;
use flotilla_model::event::{Change, Event};
use flotilla_model::id::TrackSid;
use flotilla_model::room::Room;
use flotilla_signal::data::DataOut;
use flotilla_signal::media;
use flotilla_signal::roster::Batch;
use flotilla_signal::session::{Input, Session, ViewerChange, senders};

/// The sending half of a session's queue. No method may block.
pub trait Inbox: Clone {
    /// Serializes the changes to one viewer, so that none is lost during its promotion.
    type ChangeLock: Clone + Default;

    /// Queues an update that must not be lost.
    fn update(&self, update: Update);
    /// Queues an update that a later one replaces, unless the session is far behind.
    fn offer_update(&self, update: Update);
    /// Ends a viewer's session without a message to the client, which has resumed elsewhere.
    fn release(&self);
    /// Returns whether both belong to the same session.
    fn is_same(&self, other: &Self) -> bool;
    /// Returns whether the session runs, and has taken everything from its queue.
    fn is_idle(&self) -> bool;
}

/// A message from a room to a session.
#[derive(Debug)]
pub enum Update {
    /// A committed event in the session's room.
    Event {
        /// The change that contains the event.
        change: Arc<Change>,
        /// Index into the change's events.
        index: usize,
    },
    /// The participant updates that a large room has batched.
    Batch(Arc<Batch>),
    /// The room's current state, and its number of viewers.
    Refresh(Arc<Room>, u32),
    /// The node has changed this session's viewer.
    Viewer(ViewerChange),
    /// Senders of data messages have changed or left.
    Senders(Arc<senders::Changes>),
    /// Audio levels by track.
    Speakers(Arc<[(TrackSid, f32)]>),
    /// The full replicated state, after this node missed committed changes.
    Snapshot(Arc<State>),
    /// See [`Input::Announce`].
    Announce(Arc<DataOut>),
    /// The client has missed a reliable message.
    DataOverrun,
    /// The node is draining.
    Drain,
}

impl Update {
    /// Passes the update to its session.
    pub fn apply(self, now: Instant, session: &mut Session) {
        match self {
            Self::Event { change, index } => {
                if let Some(Event::Room {
                    room,
                    change: event,
                    ..
                }) = change.events.get(index)
                {
                    let room = change.state.rooms.get(room);
                    session.handle(
                        now,
                        Input::Event {
                            change: event,
                            room,
                        },
                    );
                }
            }
            Self::Batch(batch) => session.handle(now, Input::Batch(&batch)),
            Self::Refresh(ref room, viewers) => {
                session.handle(now, Input::Refresh { room, viewers })
            }
            Self::Viewer(change) => session.handle(now, Input::Viewer(change)),
            Self::Senders(changes) => session.handle(now, Input::Senders(&changes)),
            Self::Speakers(levels) => session.handle(now, Input::Speakers(&levels)),
            Self::Snapshot(state) => {
                let room = state.rooms.get(session.room());
                session.handle(now, Input::Snapshot { room });
            }
            Self::Announce(message) => session.handle(now, Input::Announce(message)),
            Self::DataOverrun => session.handle(now, Input::Media(media::Event::DataOverrun)),
            Self::Drain => session.handle(now, Input::Drain),
        }
    }
}
