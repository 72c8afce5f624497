//! Projects: their limits, their end, and their share of full tables.

use super::*;
use crate::agent::AgentCommand;
use crate::apply::Context;
use crate::catalog::{CatalogCommand, Entry, EntryKind, Value};
use crate::encoding::{decode_snapshot, encode_snapshot};
use crate::fixture::services::{add_worker, configure, jobs, webhook};
use crate::holders::RevocationKey;
use crate::id::{EntryId, ProjectId};
use crate::operation::{Operation, OperationKind, Stage};
use crate::permission::Revocation;
use crate::project::{ApiKey, Limits, Project, ProjectWebhook};
use crate::size::{Sizes, check_project};
use crate::webhook::{Notice, Outbox, QueuedEvent};

fn acme() -> ProjectId {
    ProjectId::generate(0)
}

fn room(name: &str) -> RoomName {
    RoomName::new(&acme(), name)
}

fn project(limits: Limits) -> Project {
    Project {
        id: acme(),
        name: "acme".to_owned(),
        limits,
        ..Project::default()
    }
}

fn add(value: Value) -> Command {
    CatalogCommand::Create(value).into()
}

fn with_project(limits: Limits) -> Replica {
    let mut replica = Replica::new();
    replica.done(add(Value::Project(project(limits))));
    replica
}

fn join_in(name: &str, identity: &str) -> Command {
    let mut join = join_of(name, identity, 1);
    join.room = room(name);
    join.create = Some(CreateRoom {
        name: room(name),
        ..create(name)
    });
    Command::Join(Box::new(join))
}

fn key(name: &str) -> Value {
    Value::ApiKey(ApiKey {
        key: name.into(),
        project: acme(),
        secret: Default::default(),
    })
}

fn egress(id: &str, stage: Stage) -> Command {
    let id = EntryId::from(id).within(&acme());
    let new = Operation::new(id, OperationKind::Egress, "eu".into(), room("r"));
    Operation { stage, ..new }.into()
}

/// Returns the names of the queued events by URL.
fn events(state: &State) -> Vec<(&str, Vec<&'static str>)> {
    let name = |event: &Arc<QueuedEvent>| event.content().expect("is valid").1.name();
    let queues = state.outbox.queues.iter();
    queues
        .map(|(to, queue)| (&*to.url, queue.events.values().map(name).collect()))
        .collect()
}

#[test]
fn suspension_closes_only_its_rooms_and_tells_only_its_webhooks() {
    let mut replica = with_project(Limits::default());
    replica.done(join("r", "ann", 1));
    replica.done(configure(NodeId(1), &["http://operator"]));
    let own = ProjectWebhook {
        id: "WH_1".into(),
        project: acme(),
        webhook: webhook("http://acme"),
    };
    replica.done(add(Value::Webhook(own)));
    replica.done(join_in("r", "ann"));
    let suspended = Project {
        is_suspended: true,
        ..project(Limits::default())
    };
    replica
        .done(CatalogCommand::Replace(Value::Project(suspended), UnixMillis(replica.now)).into());

    assert_eq!(Vec::from_iter(replica.state.rooms.keys()), [&"r".into()]);
    let expected = vec![
        "room_started",
        "participant_connection_aborted",
        "room_finished",
    ];
    assert_eq!(events(&replica.state), [("http://acme", expected)]);
    assert!(matches!(
        replica.refused(join_in("r", "ann")),
        Rejection::NotPermitted(_)
    ));
}

#[test]
fn deletion_takes_all_records_and_wins_over_a_key_from_another_region() {
    let mut replica = with_project(Limits::default());
    replica.done(add(key("early")));
    replica.done(egress("EG_1", Stage::Ended));
    replica.done(egress("EG_2", Stage::Active));
    replica.done(CatalogCommand::Delete(Value::Project(project(Limits::default())).key()).into());
    assert_eq!(
        replica.refused(add(key("refused"))),
        Rejection::EntryNotFound(EntryKind::Project)
    );
    let at = UnixMillis(replica.now + 5);
    let late = Arc::new(Entry {
        value: key("late"),
        written_at: at,
        is_deleted: false,
    });
    let mut unused = Vec::new();
    let mut context = Context::new(at, &mut unused);
    assert!(replica.state.merge_entry(&mut context, &late));
    assert!(!replica.state.merge_entry(&mut context, &late));

    let state = &replica.state;
    assert!(state.catalog().values().all(|entry| entry.is_deleted));
    assert_eq!(
        Vec::from_iter(state.operations().values().map(|one| &one.stage)),
        [&Stage::Active]
    );
    assert_eq!(decode_snapshot(&encode_snapshot(state)).as_ref(), Ok(state));
}

#[test]
fn limits_refuse_only_what_is_new() {
    let mut replica = with_project(Limits {
        participants: 2,
        rooms: 1,
        recordings: 1,
        ..Limits::default()
    });
    let limit = |text: &str| Rejection::ProjectLimit(text.to_owned());
    replica.done(join("other", "ann", 1));
    replica.done(join_in("r", "ann"));
    assert_eq!(replica.refused(join_in("second", "ben")), limit("1 rooms"));
    replica.done(join_in("r", "ben"));
    assert_eq!(replica.refused(join_in("r", "cy")), limit("2 participants"));
    replica.done(join_in("r", "ben"));
    replica.done(join("r", "cy", 1));
    replica.done(egress("EG_1", Stage::Starting));
    assert_eq!(
        replica.refused(egress("EG_2", Stage::Starting)),
        limit("1 recordings")
    );
    replica.done(egress("EG_1", Stage::Ended));
    replica.done(egress("EG_2", Stage::Starting));

    let state = &replica.state;
    assert_eq!(decode_snapshot(&encode_snapshot(state)).as_ref(), Ok(state));
}

#[test]
fn project_without_a_limit_gets_half_of_the_budget() {
    let mut replica = with_project(Limits::default());
    replica.done(join_in("r", "ann"));
    let mut sizes = Sizes::default();
    sizes.update(&State::default(), &replica.state);
    let used = sizes.of(&acme()) as u64;
    let passes = |command, budget| check_project(&replica.state, &command, &sizes, budget).is_ok();
    assert!(!passes(join_in("second", "ann"), 2 * used));
    assert!(passes(join_in("second", "ann"), 4 * used));
    assert!(passes(join("second", "ann", 1), 2 * used));
    assert!(passes(add(key("new")), 0));
}

#[test]
fn unnamed_worker_serves_only_the_rooms_of_its_project() {
    let mut replica = with_project(Limits::default());
    let mut command = add_worker("w1", &node(1, 1));
    if let Command::Agent(agent) = &mut command
        && let AgentCommand::AddWorker(_, worker) = &mut **agent
    {
        worker.pool.agent_name.clear();
        worker.pool.project = Some(acme());
    }
    replica.done(command);
    replica.done(join("r", "ann", 1));
    assert!(replica.room("r").services.dispatches.is_empty());
    replica.done(join_in("r", "ann"));
    assert_eq!(jobs(&replica.state).len(), 1);
}

#[test]
fn full_table_of_revocations_takes_from_the_project_with_the_most() {
    let mut state = State::default();
    let revocation = |until| Revocation {
        before: UnixMillis(1),
        ..Revocation::until(UnixMillis(until))
    };
    let victim = RevocationKey::of(&"r".into(), &"ann".into());
    state.revoke(victim, revocation(2));
    for number in 0..limit::REVOCATIONS_MAX + 2 {
        state.revoke(
            RevocationKey::of(&room("r"), &number.to_string().into()),
            revocation(3),
        );
    }
    assert_eq!(state.revocations.len(), limit::REVOCATIONS_MAX);
    assert!(state.revocations.contains_key(&victim));
}

#[test]
fn full_outbox_takes_from_the_project_with_the_most() {
    let mut outbox = Outbox::default();
    let summary =
        Room::new("r".into(), "RM_1".into(), Default::default(), UnixMillis(0)).summary(0);
    let event = QueuedEvent::new(UnixMillis(0), &summary, &Notice::RoomStarted);
    let victim = webhook("http://victim").receiver;
    (0..5).for_each(|_| outbox.push(&victim, Arc::clone(&event)));
    for number in 0..15 {
        let short_queue = webhook(&format!("http://{number}")).within(&acme());
        outbox.push(&short_queue.receiver, Arc::clone(&event));
    }
    outbox.trim(outbox.bytes / 4 * 3);
    assert_eq!(
        (outbox.dropped, outbox.queues[&victim].events.len()),
        (5, 5)
    );
}

#[test]
fn later_change_by_the_projects_admin_in_another_region_undoes_no_suspension() {
    let entry = |at, project| Entry {
        value: Value::Project(project),
        written_at: UnixMillis(at),
        is_deleted: false,
    };
    let suspended = Project {
        is_suspended: true,
        governed_at: UnixMillis(5),
        user_data_recording: Some(true),
        ..project(Limits::default())
    };
    let own = Project {
        auto_create: Some(true),
        ..project(Limits::default())
    };
    assert!(entry(5, suspended).supersedes(&entry(9, own)));
}

#[test]
fn deleted_keys_count_towards_a_limit() {
    let mut replica = with_project(Limits::default());
    for number in 0..10 * limit::API_KEYS_MAX {
        let key = key(&number.to_string());
        replica.done(add(key.clone()));
        replica.done(CatalogCommand::Delete(key.key()).into());
    }
    assert!(matches!(
        replica.refused(add(key("one more"))),
        Rejection::LimitExceeded(_)
    ));
}
