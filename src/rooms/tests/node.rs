//! One node's rooms, with stand-ins for its sessions and its media thread.

use std::cell::RefCell;
use std::ops::{Deref, DerefMut};
use std::rc::Rc;

use flotilla_model::id::fnv1a;
use flotilla_signal::config::SessionConfig;
use flotilla_signal::data::{self, Listing, Start};
use flotilla_signal::media::Target;
use flotilla_signal::token::Keys;

use super::*;

/// Keeps a session's updates. The session counts as idle.
#[derive(Clone, Default)]
pub(super) struct TestInbox(Rc<RefCell<Vec<Update>>>);

impl TestInbox {
    pub(super) fn take(&self) -> Vec<Update> {
        self.0.take()
    }
}

impl Inbox for TestInbox {
    type ChangeLock = ();

    fn update(&self, update: Update) {
        self.0.borrow_mut().push(update);
    }

    fn offer_update(&self, update: Update) {
        self.update(update);
    }

    fn release(&self) {}

    fn is_same(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.0, &other.0)
    }

    fn is_idle(&self) -> bool {
        true
    }
}

pub(super) struct Node {
    rooms: Rooms<TestInbox>,
    /// What the media thread has not sent yet.
    pub(super) fanouts: Vec<Fanout>,
}

impl Deref for Node {
    type Target = Rooms<TestInbox>;

    fn deref(&self) -> &Self::Target {
        &self.rooms
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.rooms
    }
}

/// Returns the source of the client with the sid `PA_{name}`.
pub(super) fn source(name: &str) -> Source {
    Source {
        room: "r".into(),
        sid: format!("PA_{name}").into(),
        session: fnv1a(name.as_bytes()),
    }
}

impl Node {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            rooms: Rooms::new(node),
            fanouts: Vec::new(),
        }
    }

    /// Registers a session for `identity`, whose channels are open at once.
    pub(super) fn connect(&mut self, identity: &str, is_moved: bool) {
        let Source { room, sid, .. } = source(identity);
        let inbox = TestInbox::default();
        if is_moved {
            assert!(self.register_adopting(test_epoch(), &room, &sid, &identity.into(), &inbox));
        } else {
            self.register(test_epoch(), &room, &sid, &identity.into(), &inbox);
        }
        self.open(test_epoch(), identity, is_moved);
    }

    /// Does for a registered client what its session does.
    pub(super) fn open(&mut self, now: Instant, name: &str, is_moved: bool) {
        let mut state = State::default();
        for (id, command) in (1..).zip([
            Command::PutNode(fixture::node(1)),
            fixture::join("r", name, 1),
        ]) {
            let request = RequestId(id);
            state.apply(&LoggedCommand {
                at: WALL,
                request,
                command,
                origin: None,
            });
        }
        let start = Start {
            me: Arc::clone(&state.rooms[&RoomName::from("r")].participants[&Identity::from(name)]),
            config: Arc::new(SessionConfig::new(self.node, Keys::new(Vec::new()))),
            at: WALL,
            sequence_offset: 0,
            is_moved,
            keeps_repeats: false,
        };
        self.command(now, name, data::Command::Start(Box::new(start)));
        self.command(now, name, data::Command::Release);
        for channel in [Channel::Reliable, Channel::Lossy] {
            self.command(now, name, data::Command::Open(Target::Publisher, channel));
        }
    }

    fn client(&self, name: &str) -> &Client<TestInbox> {
        &self.rooms.rooms[&RoomName::from("r")].clients[&source(name).sid]
    }

    fn command(&mut self, now: Instant, name: &str, command: data::Command) {
        let Source { room, sid, session } = source(name);
        let inbox = self.client(name).inbox.clone();
        self.handle_command(
            now,
            (&room, &sid),
            (&inbox, Route { shard: 0, session }),
            command,
        );
    }

    pub(super) fn end(&mut self, sid: &ParticipantSid) {
        self.unregister(test_epoch(), &"r".into(), sid);
    }

    pub(super) fn tick(&mut self, instant: Instant) {
        self.handle_timeout(Now {
            instant,
            wall: WALL,
        });
    }

    pub(super) fn awaits_replay(&self, name: &str) -> bool {
        !self.client(name).replay_requests.is_empty()
    }

    /// Answers the announcements that a client's session was asked for.
    pub(super) fn announce(&mut self, now: Instant, name: &str) {
        for update in self.client(name).inbox.take() {
            if let Update::Announce(message) = update {
                self.command(
                    now,
                    name,
                    data::Command::Announced(message, Listing::Introduced),
                );
            }
        }
    }

    /// Lets a client read its messages, and returns what `view` makes of each.
    pub(super) fn read<T>(&mut self, name: &str, view: impl Fn(&Fanout) -> T) -> Vec<T> {
        self.fanouts.extend(self.rooms.take_fanouts());
        let session = source(name).session;
        let mut read = Vec::new();
        for fanout in &mut self.fanouts {
            let count = fanout.to.extract_if(.., |to| to.session == session).count();
            read.extend((0..count).map(|_| view(fanout)));
        }
        self.fanouts.retain(|fanout| !fanout.to.is_empty());
        read
    }

    /// Returns the sequence numbers of a client's new messages.
    pub(super) fn data(&mut self, name: &str) -> Vec<u32> {
        self.read(name, |fanout| {
            fanout.number.as_ref().map_or(0, |one| one.sequence)
        })
    }
}
