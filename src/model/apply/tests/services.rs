//! Tests of agent job scheduling, the webhook outbox and forwarded participants.

use super::*;
use crate::agent::{AgentCommand, Job, JobPhase, JobUpdate, Load};
use crate::encoding::{decode_snapshot, encode_snapshot};
use crate::fixture::services::{
    add_worker, configure, dispatch, forward, jobs, join_of_agent, queued, remove, report, setup,
    webhook,
};

mod lifecycle;

impl Replica {
    /// Creates workers `w1` and `w2` on nodes 1 and 2, participant `a` in room `r`, and a job
    /// offered to `w1`.
    fn with_job() -> Self {
        let mut replica = Self::new();

        replica.all([
            add_worker("w1", &node(1, 1)),
            add_worker("w2", &node(2, 1)),
            join("r", "a", 3).with_setup(setup()),
            activate("r", "a"),
        ]);
        replica
    }

    fn with_agent() -> Self {
        let mut replica = Self::with_job();
        replica.update_job("w1", JobUpdate::Accepted("agent".into()));
        replica.all([
            Command::Join(Box::new(join_of_agent("r", &replica.job(), 3))),
            activate("r", "agent"),
        ]);
        replica
    }

    fn all(&mut self, commands: impl IntoIterator<Item = Command>) {
        commands
            .into_iter()
            .for_each(|command| drop(self.done(command)));
    }

    fn job(&self) -> Job {
        let [job] = jobs(&self.state).try_into().expect("one job");
        job
    }

    fn update_job(&mut self, worker: &str, update: JobUpdate) {
        self.done(report(worker, &self.job(), update));
    }

    /// Advances the clock to the next deadline and applies `Expire`. Returns the elapsed
    /// milliseconds.
    fn wait(&mut self) -> u64 {
        let waited = self.state.next_deadline().expect("a deadline").0 - self.now;
        self.advance_ms(waited);
        self.done(Command::Expire);
        waited
    }
}

fn disconnect(worker: &str) -> Command {
    AgentCommand::RemoveWorker(worker.into()).into()
}

#[test]
fn agent_job_is_retried_only_after_both_worker_and_agent_disconnect() {
    let mut replica = Replica::with_agent();
    let first = replica.job();
    replica.update_job("w1", JobUpdate::Running);
    replica.done(disconnect("w1"));
    assert_eq!(replica.state.next_deadline(), None);
    replica.done(leave("r", "agent"));
    assert_eq!(replica.wait(), 2_500);
    assert_eq!(
        (replica.job().attempt, replica.job().phase),
        (2, JobPhase::Offered("w2".into()))
    );
    assert_eq!(
        replica.refused(Command::Join(Box::new(join_of_agent("r", &first, 3)))),
        Rejection::TokenRevoked
    );
    assert_eq!(
        replica.refused(report("w2", &first, JobUpdate::Running)),
        Rejection::DispatchNotFound
    );
}

#[test]
fn agent_worker_keeps_its_job_by_reconnecting_after_a_node_loss() {
    let mut replica = Replica::with_agent();
    replica.done(Command::node_lost(NodeId(1), BootId(1), LossCause::Crashed));
    assert_eq!(replica.job().phase, JobPhase::Detached("w1".into()));
    replica.done(add_worker("again", &node(3, 1)));
    replica.update_job("again", JobUpdate::Running);
    assert_eq!(
        (replica.job().attempt, replica.job().phase),
        (1, JobPhase::Running("again".into()))
    );
}

#[test]
fn agent_job_is_not_retried_after_an_administrator_removes_the_agent() {
    let mut replica = Replica::with_agent();
    replica.all([disconnect("w1"), remove("r", "agent")]);
    assert_eq!(replica.job().phase, JobPhase::Succeeded);
}

#[test]
fn change_affects_only_the_workers_of_its_jobs_and_removed_ones() {
    let mut replica = Replica::with_job();
    let set_full = |is_full| {
        AgentCommand::SetLoad(
            "w2".into(),
            Load {
                is_full,
                ..Load::default()
            },
        )
        .into()
    };
    for (command, expected) in [
        (join("r", "b", 3), vec![]),
        (set_full(true), vec![]),
        (disconnect("w1"), vec!["w1"]),
        (set_full(false), vec!["w2"]),
        (Command::DeleteRoom { room: "r".into() }, vec!["w2"]),
        (disconnect("w2"), vec!["w2"]),
    ] {
        let before = replica.state.clone();
        replica.done(command);
        replica.advance_ms(1_000);
        replica.done(Command::Expire);
        let affected = replica.state.agents.affected_since(&before.agents);
        let mut affected: Vec<_> = affected.map(|id| id.as_str()).collect();
        affected.dedup();
        assert_eq!(affected, expected);
        assert_eq!(
            decode_snapshot(&encode_snapshot(&replica.state)).as_ref(),
            Ok(&replica.state)
        );
    }
}

#[test]
fn agent_job_fails_when_no_worker_accepts_it() {
    let mut replica = Replica::with_job();
    assert_eq!(replica.wait(), 10_000);
    assert_eq!(
        replica.refused(report(
            "w1",
            &replica.job(),
            JobUpdate::Accepted("late".into())
        )),
        Rejection::StaleSession
    );
    assert!((0..60).any(|_| replica.wait() > 0 && replica.job().has_ended()));
    assert_eq!(
        replica.job().phase,
        JobPhase::Failed("no worker took the job".to_owned())
    );
}

#[test]
fn agent_job_is_offered_to_the_least_loaded_worker_that_is_not_full() {
    let mut replica = Replica::with_job();
    let load = |worker: &str, percent, is_full| {
        AgentCommand::SetLoad(
            worker.into(),
            Load {
                percent,
                jobs: 0,
                is_full,
            },
        )
        .into()
    };
    replica.all(
        [load("w1", 7, false)]
            .into_iter()
            .chain(["s", "t", "u", "v"].map(dispatch)),
    );
    replica.all([load("w1", 7, true), load("w2", 7, true), dispatch("x")]);
    let workers = |replica: &Replica| {
        jobs(&replica.state)
            .iter()
            .map(|job| job.worker().map_or("-", |id| id.as_str()))
            .collect::<String>()
    };
    assert_eq!(workers(&replica), "w1w2w2w2w1-");
    replica.done(load("w2", 7, false));
    assert_eq!(workers(&replica), "w1w2w2w2w1w2");
}

#[test]
fn webhooks_of_a_room_with_an_agent_are_queued_in_order_from_room_start_to_finish() {
    let mut replica = Replica::with_agent();
    replica.all([
        join("r", "b", 1).with_setup(setup()),
        publish("r", "b", "TR_b", Source::Camera),
        leave("r", "b"),
    ]);
    replica.all([publish("r", "a", "TR_a", Source::Camera), leave("r", "a")]);
    assert_eq!(replica.wait(), 20_000);
    assert!(replica.state.agents.assignments.is_empty());
    assert_eq!(
        queued(&replica.state, "room"),
        "room_started agent_job_pending participant_joined agent_job_started participant_joined participant_connection_aborted \
         track_published track_unpublished participant_left participant_left agent_job_ended room_finished"
    );
}

#[test]
fn queued_webhook_events_are_dropped_only_when_no_node_has_their_url_in_its_config() {
    let mut replica = Replica::new();
    replica.all([
        configure(NodeId(1), &["u"]),
        configure(NodeId(2), &["u"]),
        join("r", "a", 3),
        configure(NodeId(1), &[]),
    ]);
    assert_eq!(queued(&replica.state, "u"), "room_started");
    replica.done(Command::RemoveNode { node: NodeId(2) });
    assert_eq!(
        (
            replica.state.outbox.queues.len(),
            replica.state.outbox.bytes
        ),
        (0, 0)
    );
}

#[test]
fn full_webhook_buffer_drops_the_oldest_events_of_the_receiver_with_the_largest_backlog() {
    let mut replica = Replica::with_job();
    let before = queued(&replica.state, "room");
    replica.done(configure(NodeId(1), &["dead"]));
    replica.all((0..70).map(|number| {
        Command::CreateRoom(CreateRoom {
            metadata: "m".repeat(1 << 20),
            ..create(&number.to_string())
        })
    }));
    let outbox = &replica.state.outbox;
    let oldest = outbox
        .queues
        .get(&webhook("dead").receiver)
        .and_then(|queue| queue.events.values().next());
    assert_eq!(
        (outbox.dropped, oldest.map(|event| event.room.name())),
        (7, Some("7"))
    );
    assert_eq!(queued(&replica.state, "room"), before);
}

#[test]
fn newest_refused_webhooks_are_kept_until_they_are_resent_or_their_url_is_removed() {
    use crate::webhook::{Outbox, WebhookCommand};
    let numbers = |outbox: &Outbox| {
        outbox
            .refused()
            .map(|(number, _)| number)
            .collect::<Vec<_>>()
    };
    let mut replica = Replica::new();
    replica.done(configure(NodeId(1), &["u"]));
    replica.all((0..10).map(|number| {
        Command::CreateRoom(CreateRoom {
            metadata: "m".repeat(1 << 20),
            ..create(&number.to_string())
        })
    }));
    let events = (1..=11).map(|number| (number, "500".to_owned())).collect();
    replica.done(Command::Webhook(WebhookCommand::Refuse(
        webhook("u").receiver,
        events,
    )));
    let stored = minicbor::to_vec(&replica.state.outbox).expect("the outbox encodes");
    let outbox: Outbox = minicbor::decode(&stored).expect("the outbox decodes");
    assert_eq!(
        (numbers(&outbox), outbox.dropped, outbox.bytes),
        ((4..=10).collect(), 3, 0)
    );
    replica.done(Command::Webhook(WebhookCommand::Resend(vec![1, 4, 4])));
    assert_eq!(queued(&replica.state, "u"), "room_started");
    assert_eq!(numbers(&replica.state.outbox), [5, 6, 7, 8, 9, 10]);
    replica.done(configure(NodeId(1), &[]));
    assert!(numbers(&replica.state.outbox).is_empty());
}

#[test]
fn room_over_its_webhook_quota_drops_only_its_own_new_events() {
    let mut replica = Replica::with_job();
    let metadata = "m".repeat(1 << 20);
    replica.done(Command::SetRoomMetadata {
        room: "r".into(),
        metadata: metadata.clone(),
    });
    for (metadata, is_dropped) in [(String::new(), false), (metadata, true)] {
        for _ in 0..260 {
            let join = crate::command::Join {
                metadata: metadata.clone(),
                ..crate::fixture::join_of("r", "b", 1)
            };
            replica.all([Command::Join(Box::new(join)), leave("r", "b")]);
        }
        assert_eq!(replica.state.outbox.dropped > 0, is_dropped);
        assert!(queued(&replica.state, "room").starts_with("room_started"));
    }
}

#[test]
fn exceeding_the_webhook_url_limit_drops_queued_events_of_per_room_urls_not_global_ones() {
    let mut replica = Replica::new();
    replica.done(configure(NodeId(1), &["main"]));
    for room in 0..130 {
        let mut setup = setup();
        setup.webhooks = (0..32).map(|at| webhook(&format!("{room}/{at}"))).collect();
        replica.done(join(&room.to_string(), "a", 1).with_setup(setup));
    }
    let counts =
        ["main", "0/0", "129/0"].map(|url| queued(&replica.state, url).split_whitespace().count());
    assert_eq!(counts, [130, 0, 1]);
}

#[test]
fn client_reconnect_does_not_restart_a_finished_agent_job() {
    let mut replica = Replica::with_agent();
    replica.update_job("w1", JobUpdate::Succeeded);
    replica.done(leave("r", "agent"));
    for (identity, is_repeated) in [("b", true), ("c", false)] {
        let setup = crate::room::RoomSetup {
            is_repeated,
            ..setup()
        };
        replica.done(join("r", identity, 1).with_setup(setup));
        assert_eq!(replica.job().has_ended(), is_repeated);
    }
}

#[test]
fn join_token_adds_no_second_dispatch_of_an_agent_that_the_room_has() {
    for first in [dispatch("r"), join("r", "a", 1).with_setup(setup())] {
        let mut replica = Replica::new();
        replica.done(first);
        let mut setup = setup();
        Arc::make_mut(&mut setup.agents[0]).metadata = "another user".to_owned();
        replica.done(join("r", "b", 1).with_setup(setup));
        assert_eq!(replica.room("r").services.dispatches.len(), 1);
    }
}

#[test]
fn agent_listed_twice_in_one_token_is_dispatched_twice() {
    let mut replica = Replica::new();
    let mut setup = setup();
    setup.agents.push(Arc::clone(&setup.agents[0]));
    for identity in ["a", "b"] {
        replica.done(join("r", identity, 1).with_setup(setup.clone()));
        assert_eq!(replica.room("r").services.dispatches.len(), 2);
    }
}

#[test]
fn join_succeeds_when_the_room_is_at_its_agent_dispatch_limit() {
    let mut replica = Replica::new();
    let mut full = setup();
    full.agents = vec![Arc::default(); crate::limit::DISPATCHES_MAX];
    replica.done(join("r", "a", 1).with_setup(full));
    replica.done(join("r", "b", 1).with_setup(setup()));
    assert_eq!(replica.room("r").services.dispatches.len(), 256);
    replica.refused(dispatch("r"));
}

#[test]
fn participant_update_cannot_change_the_agent_permission() {
    let mut replica = Replica::with_agent();
    for (identity, agent) in [("a", true), ("agent", false)] {
        let permission = Some(Permission {
            agent,
            ..crate::fixture::join_of("r", identity, 1).permission
        });
        let update = ParticipantUpdate {
            permission,
            ..ParticipantUpdate::default()
        };
        replica.done(Command::UpdateParticipant {
            room: "r".into(),
            identity: identity.into(),
            update,
        });
        assert_ne!(
            replica.room("r").participants[&Identity::from(identity)]
                .permission
                .agent,
            agent
        );
    }
}

#[test]
fn agent_job_assignment_timeout_excludes_time_without_workers() {
    let mut replica = Replica::with_job();
    replica.all([disconnect("w1"), disconnect("w2")]);
    replica.wait();
    replica.advance_ms(3_600_000);
    replica.done(add_worker("late", &node(1, 1)));
    replica.wait();
    assert_eq!(replica.job().phase, JobPhase::Pending);
}

#[test]
fn participant_forwarded_to_another_room_stays_in_sync_with_the_original() {
    let mut replica = Replica::new();
    replica.all([
        join("r", "a", 1),
        join("s", "b", 2),
        forward("r", "a", "s"),
        publish("r", "a", "TR_a", Source::Camera),
    ]);
    let relays = |room| {
        replica
            .state
            .relays(replica.room(room), &"TR_a".into())
            .iter()
            .map(|route| (route.from.0, route.to.0))
            .collect::<Vec<_>>()
    };
    assert_eq!((relays("r"), relays("s")), (vec![(1, 2)], vec![]));
    assert!(matches!(
        replica.refused(forward("s", "a", "t")),
        Rejection::NotPermitted(_)
    ));
    replica.done(join("r", "b", 1));
    assert_eq!(
        replica.refused(forward("r", "b", "s")),
        Rejection::ParticipantExists
    );
    replica.done(leave("r", "a"));
    assert_eq!(
        (
            replica.room("s").participants.len(),
            replica.room("s").routes.len()
        ),
        (1, 0)
    );
}
