//! The queue, and the copying between stores.

use super::*;
use crate::queue::Queue;
use crate::row::Kind;
use crate::store::{Filter, Offer};

pub(super) async fn a_sink_gets_all_rows_through_lost_and_repeated_offers(sink: &Store) {
    let (_folder, source) = sqlite();
    let mut log = Log::new(NOON);
    let none = Erasures::default();
    let offer = async |after| source.offer(after, false).await.expect("answers");
    let mut cursor = sink
        .accept(offer(None).await, &none)
        .await
        .expect("answers")
        .cursor;
    assert_eq!(cursor, 0);
    for round in 0..3 {
        for number in 0..60 {
            write(
                &source,
                call_of_two(
                    &mut log,
                    &format!("{round}.{number}"),
                    ["anna", "ben"],
                    (1, 0),
                ),
            )
            .await;
        }
        let first = offer(Some(cursor)).await;
        assert!(!first.is_last);
        // The sink has lost its last transaction, as after a power cut.
        let refused = sink.accept(offer(Some(first.until)).await, &none).await;
        assert_eq!(refused.expect("answers").cursor, cursor);
        loop {
            let next = offer(Some(cursor)).await;
            cursor = sink
                .accept(next.clone(), &none)
                .await
                .expect("answers")
                .cursor;
            assert_eq!(
                sink.accept(first.clone(), &none)
                    .await
                    .expect("answers")
                    .cursor,
                cursor
            );
            if next.is_last {
                break;
            }
        }
    }
    let ids = source
        .select("default", &Select::Sessions(Filter::default(), 999))
        .await;
    let ids = Vec::from_iter(ids.expect("answers").into_iter().map(|row| row.session));
    assert_eq!(ids.len(), 180);
    for select in [Select::Rows(ids, Kind::EVENT), Select::Backup] {
        let rows = async |store: &Store| store.select("default", &select).await.expect("answers");
        assert_eq!(rows(sink).await, rows(&source).await);
    }
    let shared = source.offer(Some(0), true).await.expect("answers").rows;
    assert!(
        !shared.is_empty()
            && shared
                .iter()
                .all(|row| row.session.is_empty() && row.name != "anna")
    );
    source.trim(cursor).await.expect("answers");
    assert!(
        offer(Some(0))
            .await
            .rows
            .iter()
            .all(|row| row.kind == Kind::COVERAGE)
    );
}

pub(super) async fn a_large_row_travels_only_to_a_sink_that_lacks_it(sink: &Store) {
    let chunk = |key: u8, version: u64| Row {
        session: "RM_a".to_owned(),
        project: "default".to_owned(),
        kind: Kind::CHUNK,
        key: format!("{key:02}"),
        version,
        detail: vec![key + version as u8; 64 << 10],
        ..Row::default()
    };
    let (_folder, source) = sqlite();
    write(&source, (0..50).map(|key| chunk(key, 2)).collect()).await;
    // The sink has ten of them, and five more in an older version.
    write(
        sink,
        (0..15)
            .map(|key| chunk(key, 2 - u64::from(key >= 10)))
            .collect(),
    )
    .await;
    let none = Erasures::default();
    let sent = std::sync::Mutex::new(Vec::new());
    let send = |offer: Offer| {
        assert!(crate::row::encode(&offer).len() < 9 << 18);
        (sent.lock().expect("is free")).extend(offer.rows.iter().map(|row| row.key.clone()));
        sink.accept(offer, &none)
    };
    let (cursor, end) = source.copy(Some(0), false, &send).await.expect("answers");
    assert_eq!(end, None);
    let (cursor, end) = source
        .copy(Some(cursor), false, &send)
        .await
        .expect("answers");
    assert_eq!(end, Some(cursor));
    let lacking = Vec::from_iter((10..50).map(|key| chunk(key, 2).key));
    assert_eq!(*sent.lock().expect("is free"), lacking);
    let select = Select::Uploads(vec!["RM_a".to_owned()], vec![Kind::CHUNK], None);
    let stored = sink.select("default", &select).await.expect("answers");
    assert!(stored == Vec::from_iter((0..50).map(|key| chunk(key, 2))));
}

#[test]
fn a_full_queue_refuses_all_but_usage_until_its_rows_are_written() {
    let row = |kind, key: u32| Row {
        kind,
        key: key.to_string(),
        detail: vec![0; 1 << 20],
        ..Row::default()
    };
    let queue = Queue::default();
    let taken =
        (0..20).take_while(|key| queue.push(vec![row(Kind::VISIT, *key), row(Kind::VISIT, *key)]));
    assert_eq!(taken.count(), 8);
    let rows = queue.take();
    assert!(!queue.push(vec![row(Kind::VISIT, 30), row(Kind::USAGE, 31)]));
    queue.finish(rows);
    assert_eq!((queue.take().len(), queue.take_refused()), (9, 3));
    queue.finish(Vec::new());
    assert!(queue.push(vec![row(Kind::VISIT, 32)]));
}
