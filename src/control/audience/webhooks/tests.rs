//! Tests that a standby posts the events of a lost node's viewers exactly when it should.

use flotilla_model::cluster::LossCause;
use flotilla_model::command::Command;
use flotilla_model::region::{Bootstrap, Report};
use flotilla_model::webhook::{Webhook, WebhookCommand};

use super::*;
use crate::fixture::World;

const AT: UnixMillis = UnixMillis(5);

/// Node 1 with viewers, and node 2 as its standby.
struct Pair {
    world: World,
    home: ViewerWebhooks,
    standby: ViewerWebhooks,
    start: Instant,
}

impl Pair {
    fn new() -> Self {
        let mut world = World::new();
        let webhook = Webhook {
            receiver: Receiver {
                project: None,
                url: "http://backend/".to_owned(),
                api_key: String::new(),
            },
            include: Default::default(),
            exclude: Default::default(),
            has_full_room: false,
        };
        let configure = WebhookCommand::Configure(NodeId(1), [webhook].into());
        world.apply(Command::Webhook(configure));
        let standby = world.state.audience_standby(NodeId(1));
        Self {
            home: ViewerWebhooks::new(NodeId(1)),
            standby: ViewerWebhooks::new(standby.expect("another node serves")),
            world,
            start: Instant::now(),
        }
    }

    /// Adds an active viewer to node 1, and queues its `participant_joined`.
    fn join(&mut self, name: &str) -> Arrival {
        let state = &self.world.state;
        let room = state.rooms.values().next().expect("one room");
        let logged = room.participants.values().next().expect("one participant");
        let viewer = Arc::new(Participant {
            sid: name.into(),
            identity: name.into(),
            state: ParticipantState::Active,
            ..Participant::clone(logged)
        });
        let arrival = Arrival::of(&room.name, &viewer, AT);
        self.home.put(state, room, arrival, &viewer);
        self.home.queue(AT, state, room, 1, &Notice::Joined(viewer));
        arrival
    }

    fn copy(&mut self) {
        let state = &self.world.state;
        assert!(self.home.has_changes(state));
        for (_, changes) in self.home.take_changes(state) {
            let boot = state.nodes[&NodeId(1)].boot;
            self.standby.handle_changes((NodeId(1), boot), changes);
        }
        assert!(!self.home.has_changes(state));
    }

    fn lose_home(&mut self) {
        let boot = self.world.state.nodes[&NodeId(1)].boot;
        let lost = Command::node_lost(NodeId(1), boot, LossCause::Crashed);
        self.world.apply(lost);
    }

    /// Advances the standby's clock, and returns what it posts.
    fn posted_after(&mut self, elapsed: Duration) -> Vec<String> {
        let now = self.start + elapsed;
        self.standby.tick(now, AT, &self.world.state);
        post_all(&mut self.standby)
    }
}

fn post_all(webhooks: &mut ViewerWebhooks) -> Vec<String> {
    let mut posted = Vec::new();
    for (receiver, queue) in &webhooks.outbox().queues.clone() {
        for (number, event) in &queue.events {
            let (_, notice) = event.content().expect("is well-formed");
            let (_, viewer) = event.room.key().split_once('/').expect("names a viewer");
            posted.push(format!("{} {viewer}", notice.name()));
            webhooks.confirm(receiver, *number);
        }
    }
    posted
}

#[test]
fn standby_posts_unposted_events_at_once_and_departures_after_the_resume_window() {
    let mut pair = Pair::new();
    let [early, late, replaced] = ["early", "late", "replaced"].map(|name| pair.join(name));
    pair.copy();
    assert_eq!(post_all(&mut pair.home).len(), 3);
    pair.join("gone");
    pair.copy();
    assert!(pair.posted_after(Duration::ZERO).is_empty());

    let resumed = |arrival| Arrival {
        arrived_at: AT.after(1),
        ..arrival
    };
    pair.standby.handle_arrival(AT, &resumed(early));
    pair.lose_home();
    assert_eq!(
        pair.posted_after(Duration::ZERO),
        ["participant_joined gone"]
    );
    pair.standby.handle_arrival(AT, &resumed(late));
    let again = Arrival {
        joined_at: replaced.joined_at.after(1),
        session: 7,
        ..replaced
    };
    pair.standby.handle_arrival(AT, &again);
    assert_eq!(
        pair.posted_after(RESUME_WINDOW / 2),
        ["participant_left replaced"]
    );
    assert_eq!(pair.posted_after(RESUME_WINDOW), ["participant_left gone"]);
    assert!(pair.standby.is_idle());
}

#[test]
fn standby_forgets_a_viewer_that_has_left_its_node() {
    let mut pair = Pair::new();
    let arrival = pair.join("viewer");
    pair.copy();
    post_all(&mut pair.home);
    pair.home.remove(&arrival);
    pair.copy();
    pair.lose_home();
    assert!(pair.posted_after(Duration::ZERO).is_empty() && pair.standby.is_idle());
}

#[test]
fn standby_posts_departures_only_if_the_region_stays_unreachable() {
    let mut pair = Pair::new();
    pair.join("anna");
    pair.copy();
    let set_silent = |pair: &mut Pair, is_silent: bool| {
        let state = &mut pair.world.state;
        let silent = is_silent.then(|| state.nodes[&NodeId(1)].region.clone());
        let report = Report {
            silent: silent.into_iter().collect(),
            ..Report::default()
        };
        let bootstrap = Bootstrap {
            term: 1,
            node: NodeId(9),
            address: String::new(),
        };
        state.regions.own = Some(("other".into(), bootstrap));
        state.regions.reports.insert("other".into(), report.into());
    };
    set_silent(&mut pair, true);
    assert_eq!(
        pair.posted_after(Duration::ZERO),
        ["participant_joined anna"]
    );
    set_silent(&mut pair, false);
    assert!(pair.posted_after(RESUME_WINDOW / 2).is_empty());
    set_silent(&mut pair, true);
    assert!(pair.posted_after(RESUME_WINDOW).is_empty());
    assert_eq!(
        pair.posted_after(RESUME_WINDOW * 2),
        ["participant_left anna"]
    );
    assert!(pair.standby.is_idle());
}
