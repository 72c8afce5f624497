//! Usage counts everything once.

use flotilla_model::cluster::Node as Record;
use flotilla_model::id::BootId;

use super::*;
use crate::usage::{Day, csv};

async fn days(store: &Store, now: u64) -> Vec<Day> {
    let usage = reader(store, now)
        .usage(0..DAY + 99 * DAY_MS, Vec::new())
        .await;
    usage.expect("answers").0
}

fn seconds(days: &[Day]) -> Vec<u64> {
    days.iter().map(|day| day.total.seconds).collect()
}

pub(super) async fn usage_is_the_same_after_sealing_expiry_and_a_restore(store: &Store) {
    let mut log = Log::new(DAY - 100_000);
    write(
        store,
        call_of_two(&mut log, "midnight", ["anna", "ben"], (60, 0)),
    )
    .await;
    log.join(0, "long", "cara");
    write(store, log.take()).await;
    assert_eq!(seconds(&days(store, DAY + 300_000).await), [200, 500]);
    store
        .seal("here", DAY + DAY_MS + DAY_MS / 2)
        .await
        .expect("answers");
    log.close(2 * DAY_MS, "long");
    write(store, log.take()).await;
    let expected = days(store, log.now).await;
    assert_eq!(seconds(&expected), [200, 400 + 86_200, 86_400, 200]);
    assert_eq!(
        Vec::from_iter(expected.iter().map(|day| day.total.sessions)),
        [1, 1, 0, 0]
    );
    assert_eq!(
        expected.iter().map(|day| day.total.bytes_in).sum::<u64>(),
        2_400_000
    );

    let backup = store.select("", &Select::Backup).await.expect("answers");
    let (_folder, restored) = sqlite();
    for now in [log.now, log.now + DAY_MS, log.now + 20 * DAY_MS] {
        for store in [store, &restored] {
            write(store, backup.clone()).await;
            store.seal("here", now).await.expect("answers");
            store.expire(now, 7 * DAY_MS).await.expect("answers");
            assert_eq!(days(store, now).await, expected);
        }
    }
    assert!(
        reader(store, log.now)
            .call(&session_of("long"))
            .await
            .is_err()
    );
    let left = store.select("", &Select::Backup).await.expect("answers");
    assert!(left.iter().all(|row| row.kind != crate::row::Kind::METER));
    store
        .expire(log.now + 401 * DAY_MS, 7 * DAY_MS)
        .await
        .expect("answers");
    assert_eq!(days(store, log.now).await, []);

    assert_eq!(
        csv("-a,\"b", &expected[3..]),
        "project,day,kind,connection_seconds,bytes_in,bytes_out,sessions\n\
         \"'-a,\"\"b\",2027-01-11,all,200,0,0,0\n\"'-a,\"\"b\",2027-01-11,standard,200,0,0,0\n"
    );
}

pub(super) async fn a_stay_that_changes_its_region_counts_once(store: &Store) {
    let mut lost = Log::new(NOON);
    lost.join(0, "call", "anna");
    write(store, lost.take()).await;
    let silent = vec!["here".to_owned()];
    let (open, gaps) = reader(store, NOON + 99_000)
        .usage(DAY..DAY + DAY_MS, silent)
        .await
        .expect("answers");
    assert_eq!((seconds(&open), gaps.len()), (vec![0], 1));

    let mut state = State::clone(&lost.state);
    let mut anna = lost.client("call", "anna").participant;
    Arc::make_mut(&mut anna).epoch = anna.epoch.next_term(UnixMillis(NOON + 20_000));
    let room = Arc::make_mut(
        state
            .rooms
            .get_mut(&RoomName::from("call"))
            .expect("exists"),
    );
    room.participants.insert(anna);
    let mut backup = Log::at("there", state, NOON + 20_000);
    backup.close(40_000, "call");
    write(store, backup.take()).await;
    let later = NOON + 9 * DAY_MS;
    store.seal("there", later).await.expect("answers");
    store.expire(later, 7 * DAY_MS).await.expect("answers");

    // The lost region returns, and ends its own record of the stay.
    lost.close(9 * DAY_MS, "call");
    write(store, lost.take()).await;
    store.seal("here", later).await.expect("answers");
    let all = days(store, later).await;
    assert_eq!((seconds(&all), all[0].total.sessions), (vec![60], 1));
}

pub(super) async fn regions_and_returning_voters_count_nothing_twice_after_a_seal(store: &Store) {
    let (_folder, away) = sqlite();
    let mut log = Log::new(NOON);
    log.join(0, "call", "anna");
    log.join(0, "long", "cara");
    let begun = log.take();
    let mut room_meters = Log::at("there", State::clone(&log.state), NOON).take();
    room_meters.retain(|row| row.name == crate::row::ROOM);
    assert_eq!(room_meters.len(), 2);
    // The two stores get the two regions' rows in opposite orders.
    for (store, order) in [
        (store, [&begun, &room_meters]),
        (&away, [&room_meters, &begun]),
    ] {
        for rows in order {
            write(store, rows.clone()).await;
        }
    }
    let shared = async |store: &Store| store.select("", &Select::Backup).await.expect("answers");
    assert_eq!(shared(store).await, shared(&away).await);

    log.close(60_000, "call");
    write(store, log.take()).await;
    let later = NOON + DAY_MS;
    for region in ["here", "there", "idle"] {
        store.seal(region, later).await.expect("answers");
    }
    store.expire(later, 7 * DAY_MS).await.expect("answers");
    let expected = days(store, later).await;
    assert_eq!(seconds(&expected), [60 + 43_200, 43_200]);
    assert_eq!(expected[0].total.sessions, 2);
    let rest = shared(store).await;
    assert!(rest.iter().any(|row| row.key == "idle"));

    write(&away, rest).await;
    assert_eq!(seconds(&days(&away, later).await), [60 + 43_200, 86_400]);
    for store in [store, &away] {
        store.drop_stale_meters().await.expect("answers");
        assert_eq!(days(store, later).await, expected);
    }
}

pub(super) async fn an_outage_and_a_promotion_count_no_extra_time(store: &Store) {
    let mut log = Log::new(NOON);
    log.join(0, "call", "anna");
    let mut node = Node::new(1, NOON);
    let anna = log.client("call", "anna");
    node.begin(
        0,
        &Client {
            is_viewer: true,
            ..anna.clone()
        },
    );
    node.run(4, 0);
    node.begin(0, &anna);
    node.run(2, 0);
    write(store, [log.take(), node.take()].concat()).await;

    let restart = NOON + 3_600_000;
    log.recorder = Recorder::new(
        origin("here", NOON + 30_000..restart),
        &log.state,
        log.state.revision,
        restart,
    );
    let restarted = Record {
        boot: BootId(2),
        ..fixture::node(1)
    };
    log.apply(3_600_000, Command::PutNode(restarted));
    write(store, log.take()).await;
    assert_eq!(seconds(&days(store, log.now).await), [30]);
    log.close(15_000, "call");
    write(store, log.take()).await;
    assert_eq!(seconds(&days(store, log.now).await), [30]);
}

#[tokio::test]
async fn a_join_after_the_last_snapshot_does_not_count_through_an_outage() {
    let (_folder, store) = sqlite();
    let mut log = Log::new(NOON);
    log.join(0, "call", "anna");
    log.join(7_000, "call", "ben");
    let restart = NOON + 3_607_000;
    log.recorder = Recorder::new(
        origin("here", NOON..restart),
        &log.state,
        log.state.revision,
        restart,
    );
    let restarted = Record {
        boot: BootId(2),
        ..fixture::node(1)
    };
    log.apply(3_600_000, Command::PutNode(restarted));
    log.close(20_000, "call");
    write(&store, log.take()).await;
    assert_eq!(seconds(&days(&store, log.now).await), [7]);
}

#[test]
fn a_copy_in_a_backup_region_has_no_rows() {
    let mut sites = regions();
    let home = sites[0].state.nodes.keys().next().expect("has nodes").0;
    sites[0].done(fixture::join("call", "anna", home));
    let mut copy = sites[0].state.clone();
    let room = Arc::make_mut(copy.rooms.get_mut(&RoomName::from("call")).expect("exists"));
    let mut anna = room
        .participants
        .get(&Identity::from("anna"))
        .expect("is present")
        .clone();
    Arc::make_mut(&mut anna).presence.imported_from = sites[1].state.regions.own_name().cloned();
    room.participants.insert(anna);
    copy.regions.holds.clear();
    let kinds = |state: &State| {
        let mut log = Log::at("any", state.clone(), NOON);
        log.close(1_000, "call");
        Vec::from_iter(
            Rows::from_iter(log.take())
                .into_vec()
                .iter()
                .map(|row| row.kind.0),
        )
    };
    assert_eq!(kinds(&sites[0].state), [7, 7, 10, 1, 2]);
    assert_eq!(kinds(&copy), [10]);
}
