//! What a reader learns of calls.

use flotilla_model::cluster::LossCause;

use super::*;
use crate::call::Call;
use crate::feed::end_missing;
use crate::read::List;
use crate::store::Filter;

fn names(call: &Call) -> String {
    Vec::from_iter(call.events.iter().map(|one| one.event.name())).join(" ")
}

pub(super) async fn a_call_has_its_participants_events_and_hops(store: &Store) {
    let mut log = Log::new(NOON);
    let rows = call_of_two(&mut log, "call", ["anna", "ben"], (60, 0));
    write(store, rows.clone()).await;
    write(store, rows).await;
    let reader = reader(store, log.now + 1_000);
    let call = reader.call(&session_of("call")).await.expect("is stored");
    assert_eq!(
        (call.started_at, call.ended_at),
        (NOON, Some(NOON + 300_000))
    );
    assert_eq!(
        (call.count(), call.count_active(), call.connection_seconds()),
        (2, 0, 600)
    );
    assert_eq!((call.bytes_in, call.bytes_out), (2_400_000, 3_600_000));
    assert_eq!(call.gaps, []);
    assert_eq!(
        names(&call),
        "room_created participant_joined participant_joined participant_active participant_active \
         track_published track_unpublished participant_left participant_left room_ended"
    );
    assert_eq!(
        reader.diagnosis(&call).await.as_deref(),
        Ok("good: no hop shows a problem")
    );
    let anna = call
        .participants
        .iter()
        .find(|one| one.identity == "anna")
        .expect("is listed");
    assert_eq!(anna.stay.reason, Some(LeaveReason::ClientInitiated));
    let details = reader.details(&call, &[anna]).await.expect("is stored");
    let hops = anna.hops(&details, reader.now).hops;
    let totals = Vec::from_iter(hops.iter().filter_map(|(_, hop)| hop.total()));
    assert!(
        matches!(totals[..], [up, down] if up == down && up.bitrate_bps() == 32_000 && up.rtt_ms == Some(40))
    );

    let other = Reader {
        project: "p_1".to_owned(),
        ..reader
    };
    for id in [session_of("call"), String::new()] {
        assert_eq!(other.call(&id).await.err(), Some(ReadError::NotFound(id)));
    }
}

pub(super) async fn a_crash_makes_a_good_call_unknown_and_leaves_a_bad_one_bad(store: &Store) {
    for (room, samples, lost, expected) in [
        (
            "early",
            0,
            0,
            "unknown: node 1 has stored no statistics for 22 s",
        ),
        (
            "good",
            3,
            0,
            "unknown: node 1 has stored no statistics for 7 s",
        ),
        (
            "bad",
            3,
            58,
            "bad uplink from anna to node 1: up to 23 % loss for 15 s",
        ),
    ] {
        let mut log = Log::new(NOON);
        log.join(0, room, "anna");
        let mut first = Node::new(1, log.now);
        first.begin(0, &log.client(room, "anna"));
        first.run(samples, lost);
        log.apply(
            22_000,
            Command::node_lost(NodeId(1), fixture::node(1).boot, LossCause::Crashed),
        );
        let mut second = Node::new(2, log.now);
        second.begin(0, &log.client(room, "anna"));
        second.run(2, 0);
        second.end(0);
        log.close(10_000, room);
        write(store, [log.take(), first.take(), second.take()].concat()).await;
        let reader = reader(store, log.now);
        let call = reader.call(&session_of(room)).await.expect("is stored");
        assert_eq!(reader.diagnosis(&call).await.as_deref(), Ok(expected));
        assert!(names(&call).contains("participant_resumed"));
        assert_eq!(
            (call.connection_seconds(), call.bytes_in),
            (32, (samples + 2) * 20_000)
        );
    }
}

pub(super) async fn filters_and_pages_find_each_session_once(store: &Store) {
    let rooms = [
        "a%",
        "a_",
        "ab",
        "A",
        "b'); DROP TABLE records; --",
        "nul\0l",
        "?",
        "$1",
        "é",
    ];
    let mut log = Log::new(NOON);
    for (index, room) in (0..).zip(rooms) {
        // Two sessions start in each millisecond.
        log.join(index % 2 * 1_000, room, "anna");
        log.join(0, room, room);
        if index > 0 {
            log.close(0, room);
        }
    }
    write(store, log.take()).await;
    let reader = reader(store, log.now);
    let all = async |mut filter: Filter, size| {
        let mut found = Vec::new();
        loop {
            let page = reader
                .sessions(filter.clone(), size, |call| call.room != "é")
                .await
                .expect("answers");
            assert!(page.calls.len() <= size);
            found.extend(
                page.calls
                    .into_iter()
                    .map(|call| (call.started_at, call.room)),
            );
            let Some(next) = page.next else {
                assert!(found.is_sorted_by(
                    |one, next| one.0 == next.0 || (one.0 < next.0) == filter.is_ascending
                ));
                found.sort_by(|one, other| one.1.cmp(&other.1));
                return Vec::from_iter(found.into_iter().map(|(_, room)| room));
            };
            filter.after = List::Sessions.parse(&next).expect("is ours");
        }
    };
    let mut expected = Vec::from_iter(rooms[..8].iter().map(|room| crate::row::storable(room)));
    expected.sort();
    for (size, is_ascending, identity) in [
        (1, false, None),
        (3, true, None),
        (2, false, Some("anna")),
        (100, true, Some("anna")),
    ] {
        let filter = Filter {
            is_ascending,
            identity: identity.map(str::to_owned),
            ..Filter::default()
        };
        assert_eq!(all(filter, size).await, expected);
    }
    let text = |text: &str| Some(text.to_owned());
    for room in &rooms[..8] {
        for filter in [
            Filter {
                identity: text(room),
                ..Filter::default()
            },
            Filter {
                room: text(room),
                identity: text("anna"),
                ..Filter::default()
            },
            Filter {
                search: text(room),
                ..Filter::default()
            },
            Filter {
                search: text(&session_of(room)),
                room: text(room),
                ..Filter::default()
            },
            Filter {
                search: text(&sid_of(room, "anna")),
                ..Filter::default()
            },
        ] {
            assert_eq!(
                all(filter.clone(), 5).await,
                [crate::row::storable(room)],
                "{filter:?}"
            );
        }
    }
    assert_eq!(
        all(
            Filter {
                room_prefix: text("a"),
                ..Filter::default()
            },
            2
        )
        .await,
        ["a%", "a_", "ab"]
    );
    assert_eq!(
        all(
            Filter {
                ended_from: NOON + 3_500,
                ..Filter::default()
            },
            2
        )
        .await,
        ["$1", "a%"]
    );
    let range = Filter {
        started_from: NOON + 1_000,
        started_before: Some(NOON + 2_000),
        ..Filter::default()
    };
    assert_eq!(all(range, 2).await, ["a_", "ab"]);
    for wrong in [
        "x",
        "s.",
        "s-1.RM_1",
        "e1.RM_1",
        "s99999999999999999999.RM_1",
    ] {
        assert!(
            matches!(List::Sessions.parse(wrong), Err(ReadError::Invalid(_))),
            "{wrong}"
        );
    }
}

pub(super) async fn changes_that_no_voter_has_recorded_are_a_gap(store: &Store) {
    let mut log = Log::new(NOON);
    log.join(0, "call", "anna");
    write(store, log.take()).await;
    log.close(10_000, "call");
    let missed = log.take();
    let mut later = Log::at("here", State::clone(&log.state), NOON + 60_000);
    write(store, later.take()).await;
    let open = store.open_rows("here", later.now).await.expect("answers");
    write(
        store,
        end_missing(open, &later.state, &(NOON + 4_000..later.now), later.now),
    )
    .await;
    let reader = reader(store, later.now);
    let page = reader
        .sessions(Filter::default(), 9, |_| true)
        .await
        .expect("answers");
    assert!(matches!(&page.gaps[..], [gap] if (gap.start, gap.end) == (NOON, later.now)));
    assert_eq!(page.calls[0].connection_seconds(), 4);

    // A voter that has recorded the changes returns.
    write(store, missed).await;
    let page = reader
        .sessions(Filter::default(), 9, |_| true)
        .await
        .expect("answers");
    assert_eq!(
        (page.gaps, page.calls[0].connection_seconds()),
        (vec![], 10)
    );
}

pub(super) async fn viewers_beyond_the_bound_count_in_sums(store: &Store) {
    let mut log = Log::new(NOON);
    log.join(0, "show", "host");
    let host = log.client("show", "host");
    let mut node = Node::new(1, log.now);
    for key in 0..520 {
        let mut viewer = Client {
            is_viewer: true,
            ..host.clone()
        };
        let record = Arc::make_mut(&mut viewer.participant);
        record.identity = format!("viewer {key}").into();
        record.sid = format!("PA_{key:012}").into();
        node.begin(key, &viewer);
    }
    node.run(2, 0);
    write(store, [log.take(), node.take()].concat()).await;
    let call = reader(store, node.now)
        .call(&session_of("show"))
        .await
        .expect("is stored");
    assert_eq!(
        (call.count(), call.count_active(), call.unlisted),
        (521, 501, 20)
    );
    (0..520).for_each(|key| node.end(key));
    log.close(10_000, "show");
    write(store, [log.take(), node.take()].concat()).await;
    let reader = reader(store, node.now + 60_000);
    let call = reader.call(&session_of("show")).await.expect("is stored");
    assert_eq!(
        (call.connection_seconds(), call.bytes_out),
        (5_210, 520 * 60_000)
    );
    let (days, _) = reader
        .usage(DAY..DAY + DAY_MS, Vec::new())
        .await
        .expect("answers");
    assert_eq!(
        (days[0].kinds["viewer"].seconds, days[0].total.seconds),
        (5_200, 5_210)
    );
}

pub(super) async fn a_merged_room_is_one_session(store: &Store) {
    let mut log = Log::new(NOON);
    log.join(1_000, "call", "anna");
    log.join(0, "call", "ben");
    log.apply(1_000, fixture::leave("call", "ben"));
    let mut merged = State::clone(&log.state);
    let room = Arc::make_mut(
        merged
            .rooms
            .get_mut(&RoomName::from("call"))
            .expect("exists"),
    );
    room.sid = "RM_older".into();
    room.created_at = UnixMillis(NOON);
    let before = std::mem::replace(&mut log.state, Arc::new(merged));
    log.recorder.handle(&Change {
        revision: before.revision,
        log_index: 0,
        at: UnixMillis(log.now),
        events: vec![flotilla_model::event::Event::Room {
            room: "call".into(),
            version: Default::default(),
            change: flotilla_model::event::RoomEvent::Updated,
        }],
        before,
        state: log.state.clone(),
    });
    log.close(1_000, "call");
    write(store, log.take()).await;
    let reader = reader(store, log.now);
    let call = reader.call(&session_of("call")).await.expect("is stored");
    assert_eq!(
        (&*call.id, call.count(), call.connection_seconds()),
        ("RM_older", 2, 3)
    );
    for identity in [None, Some("anna"), Some("ben")] {
        let filter = Filter {
            identity: identity.map(str::to_owned),
            ..Filter::default()
        };
        let page = reader.sessions(filter, 9, |_| true).await.expect("answers");
        assert!(
            matches!(&page.calls[..], [call] if call.id == "RM_older"),
            "{identity:?}"
        );
    }
    let (days, _) = reader
        .usage(DAY..DAY + DAY_MS, Vec::new())
        .await
        .expect("answers");
    assert_eq!((days[0].total.sessions, days[0].total.seconds), (1, 3));
}

#[tokio::test]
async fn eviction_takes_the_oldest_sessions_of_the_largest_project_and_names_them() {
    let (_folder, store) = sqlite();
    let mut log = Log::new(NOON);
    let mut small = call_of_two(&mut log, "small", ["anna", "ben"], (60, 0));
    small
        .iter_mut()
        .for_each(|row| row.project = "p_1".to_owned());
    write(&store, small).await;
    let empty = store.size().await.expect("answers");
    for number in 0..250 {
        write(
            &store,
            call_of_two(
                &mut log,
                &format!("call {number}"),
                ["anna", "ben"],
                (60, 0),
            ),
        )
        .await;
    }
    let size = store.size().await.expect("answers");
    assert!(
        (size - empty) / 250 < 10_000,
        "a call of five minutes takes {} bytes",
        (size - empty) / 250
    );
    let reader = reader(&store, log.now);
    let used = reader.usage(DAY..DAY + 2 * DAY_MS, Vec::new()).await;
    let evicted = store.evict(size * 3 / 4).await.expect("answers");
    store.shrink(size * 3 / 4).await.expect("answers");
    assert!((60..200).contains(&evicted) && store.size().await.expect("answers") <= size * 3 / 4);
    assert!(reader.call(&session_of("call 0")).await.is_err());
    assert_eq!(
        reader
            .call(&session_of("call 249"))
            .await
            .expect("stays")
            .gaps,
        []
    );
    let page = reader
        .sessions(Filter::default(), 1, |_| true)
        .await
        .expect("answers");
    assert!(
        page.gaps
            .iter()
            .any(|gap| gap.reason == crate::store::EVICTED && gap.start <= NOON)
    );
    assert_eq!(reader.usage(DAY..DAY + 2 * DAY_MS, Vec::new()).await, used);
    let other = Reader {
        project: "p_1".to_owned(),
        ..reader
    };
    assert!(other.call(&session_of("small")).await.is_ok());
}
