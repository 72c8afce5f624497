//! Erasures in the stores, in their files, and in the replicated state.

use flotilla_model::encoding::encode_snapshot;
use flotilla_model::erasure::{Erasure, Forget, Subject};
use flotilla_model::id::ProjectId;
use flotilla_model::media::CandidateProtocol;
use flotilla_model::sealed::Sealed;
use flotilla_model::webhook::{Receiver, Webhook, WebhookCommand};

use super::*;
use crate::erasure::{Traces, blank, hash, leftovers};
use crate::store::Filter;

const CALLER: &str = "sip_+15550100123";
/// A room that she is in only in another region.
const HELD: &str = "+15550100123 é";
const ROOM: &str = "call-_+15550100123_x7";

pub(super) fn erasures(subject: Subject, at: u64) -> Erasures {
    let erasure = Erasure {
        id: format!("ER_{at}").into(),
        project: ProjectId::DEFAULT,
        subject,
        at: UnixMillis(at),
        until: UnixMillis(at + DAY_MS),
        key: Sealed(b"key".to_vec()),
        named: [session_of(HELD).into()].into(),
    };
    Erasures::new([&erasure], |key| Some(key.0.clone()))
}

fn of_caller(at: u64) -> Erasures {
    erasures(hash(b"key", &ProjectId::DEFAULT, CALLER), at)
}

pub(super) async fn erase(store: &Store, erasures: &Erasures) -> Traces {
    let found = store.find(erasures, None).await.expect("answers");
    store.erase(erasures, &found, "").await.expect("answers");
    assert!(
        store
            .erased()
            .await
            .expect("answers")
            .is_superset(erasures.ids())
    );
    found
}

async fn listed(store: &Store) -> Vec<(String, u64)> {
    let page = reader(store, NOON + DAY_MS)
        .sessions(Filter::default(), 9, |_| true)
        .await;
    (page.expect("answers").calls.iter())
        .map(|call| (call.room.clone(), call.count()))
        .collect()
}

fn has_number(bytes: &[u8]) -> bool {
    bytes.windows(11).any(|part| part == b"15550100123")
}

pub(super) async fn an_erasure_takes_a_person_and_spares_the_others(store: &Store) {
    let mut log = Log::new(NOON);
    write(
        store,
        call_of_two(&mut log, ROOM, [CALLER, "agent"], (2, 0)),
    )
    .await;
    write(
        store,
        call_of_two(&mut log, "other", ["sip_+155501001234", "agent"], (2, 0)),
    )
    .await;
    let erased = of_caller(log.now);
    log.now += 1;
    write(
        store,
        call_of_two(&mut log, "later", [CALLER, "agent"], (2, 0)),
    )
    .await;
    let reader = reader(store, log.now);
    let used = reader.usage(DAY..DAY + DAY_MS, Vec::new()).await;
    erase(store, &erased).await;
    assert_eq!(
        listed(store).await,
        [
            ("later".into(), 2),
            ("other".into(), 2),
            ("call-_erased_x7".into(), 1)
        ]
    );
    let rows = store
        .select(
            "default",
            &Select::Rows(vec![session_of(ROOM)], crate::row::Kind::EVENT),
        )
        .await;
    assert!(
        rows.expect("answers")
            .iter()
            .all(|row| !row.key.starts_with(&sid_of(ROOM, CALLER)))
    );
    erase(
        store,
        &erasures(Subject::Session(session_of("other").into()), log.now),
    )
    .await;
    assert_eq!(listed(store).await.len(), 2);
    assert_eq!(reader.usage(DAY..DAY + DAY_MS, Vec::new()).await, used);
}

pub(super) async fn late_rows_of_an_erased_person_are_not_stored(store: &Store) {
    let mut log = Log::new(NOON);
    let rows = Rows::from_iter(call_of_two(&mut log, ROOM, [CALLER, "agent"], (2, 0))).into_vec();
    let erased = of_caller(log.now);
    for part in rows
        .chunk_by(|one, next| one.kind == next.kind)
        .chain([&rows[..]])
    {
        store.write(part, &erased).await.expect("answers");
    }
    assert_eq!(listed(store).await, [("call-_erased_x7".into(), 1)]);
}

#[tokio::test]
async fn a_region_without_her_stay_blanks_its_room_and_forgets_it() {
    let (_folder, store) = sqlite();
    let mut log = Log::at("here", regions().remove(0).state, NOON);
    let home = log.state.nodes.keys().next().expect("has nodes").0;
    let mut join = fixture::join_of(HELD, "ben", home);
    join.create.as_mut().expect("creates its room").sid = session_of(HELD).into();
    log.apply(0, Command::Join(Box::new(join)));
    log.close(1_000, HELD);
    let rows = Rows::from_iter(log.take()).into_vec();
    write(&store, rows.clone()).await;
    let erased = of_caller(log.now);
    erase(&store, &erased).await;
    let (_folder, late) = sqlite();
    late.write(&rows, &erased).await.expect("answers");
    for store in [&store, &late] {
        assert_eq!(listed(store).await, [("erased é".into(), 1)]);
    }
    assert!(has_number(&encode_snapshot(&log.state)));
    let rest = leftovers(&log.state, &erased, &Traces::default(), |_| Vec::new());
    log.apply(0, Command::Forget(Box::new(rest)));
    assert!(!has_number(&encode_snapshot(&log.state)));
    assert_eq!(
        log.state.deleted_up_to(&HELD.into()),
        Some(UnixMillis(NOON))
    );
}

#[tokio::test]
async fn no_file_of_a_scrubbed_store_has_the_identity() {
    let (folder, store) = sqlite();
    let mut log = Log::new(NOON);
    for number in 0..150 {
        let other = format!("sip_+1555{:07}", number * 1_337);
        let (room, identity) = if number % 50 == 7 {
            (format!("{ROOM}{number}"), CALLER)
        } else {
            (other.clone(), &*other)
        };
        write(
            &store,
            call_of_two(&mut log, &room, [identity, "agent"], (1, 0)),
        )
        .await;
    }
    let is_in_files = || {
        let mut files = std::fs::read_dir(folder.path()).expect("is readable");
        files.any(|file| {
            has_number(&std::fs::read(file.expect("exists").path()).expect("is readable"))
        })
    };
    erase(&store, &of_caller(log.now)).await;
    assert!(is_in_files());
    assert!(store.scrub(0).await.is_err());
    store.scrub(1 << 40).await.expect("has space");
    assert!(!is_in_files());
}

#[tokio::test]
async fn the_state_forgets_a_person_once_she_has_left() {
    let (_folder, store) = sqlite();
    let mut log = Log::new(NOON);
    let receiver = Receiver {
        url: "http://example.com/".to_owned(),
        api_key: String::new(),
        project: None,
    };
    let webhook = Webhook {
        receiver: receiver.clone(),
        include: Default::default(),
        exclude: Default::default(),
        has_full_room: false,
    };
    log.apply(
        0,
        Command::Webhook(WebhookCommand::Configure(NodeId(1), [webhook].into())),
    );
    log.join(0, "other", "ben");
    log.join(0, ROOM, CALLER);
    let fallback = Command::SetCandidateProtocol {
        room: ROOM.into(),
        identity: CALLER.into(),
        protocol: CandidateProtocol::Tcp,
    };
    log.apply(0, fallback);
    log.apply(
        0,
        Command::Webhook(WebhookCommand::Refuse(
            receiver,
            vec![(4, "410".to_owned())],
        )),
    );
    let rest = |log: &Log, found: &Traces| {
        leftovers(&log.state, &of_caller(log.now), found, |_| Vec::new())
    };
    assert_eq!(rest(&log, &Traces::default()), Forget::default());
    log.close(1_000, ROOM);
    write(&store, log.take()).await;
    let found = erase(&store, &of_caller(log.now)).await;
    assert!(has_number(&encode_snapshot(&log.state)));
    log.apply(0, Command::Forget(Box::new(rest(&log, &found))));
    assert!(!has_number(&encode_snapshot(&log.state)));
    assert_eq!(rest(&log, &found), Forget::default());
    assert_eq!(
        log.state
            .outbox
            .queues
            .values()
            .map(|queue| queue.events.len())
            .sum::<usize>(),
        2
    );
}

#[test]
fn only_whole_words_of_a_name_are_blanked() {
    for (name, identity, expected) in [
        ("al-call-al", "al", Some("erased-call-erased")),
        ("call", "al", None),
        ("user-10", "user-1", None),
        ("sip_+1_+1", "sip_+1", Some("erased_erased")),
        ("x", "", None),
        ("sip", "sip_", None),
    ] {
        assert_eq!(blank(name, identity).as_deref(), expected, "{name}");
    }
}

#[tokio::test]
async fn an_erasure_blanks_the_tags_of_her_rooms() {
    let (_folder, store) = sqlite();
    let mut log = Log::new(NOON);
    let mut join = fixture::join_of("ticket", CALLER, 1);
    let room = join.create.as_mut().expect("creates its room");
    room.sid = session_of("ticket").into();
    room.options.tags = [
        ("customer".into(), CALLER.into()),
        ("tier".into(), "1".into()),
    ]
    .into();
    log.apply(0, Command::Join(Box::new(join)));
    log.close(1_000, "ticket");
    write(&store, log.take()).await;
    erase(&store, &of_caller(log.now)).await;
    let call = reader(&store, log.now).call(&session_of("ticket")).await;
    let tags = Vec::from_iter(call.expect("stays").tags.into_values());
    assert_eq!(tags, ["erased", "1"]);
}
