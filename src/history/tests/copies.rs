//! The queue, and the copying between stores.

use super::*;
use crate::queue::Queue;
use crate::row::Kind;
use crate::store::Filter;

pub(super) async fn a_sink_gets_all_rows_through_lost_and_repeated_offers(sink: &Store) {
    let (_folder, source) = sqlite();
    let mut log = Log::new(NOON);
    let none = Erasures::default();
    let offer = async |after| source.offer(after, false).await.expect("answers");
    let mut cursor = sink
        .accept(offer(None).await, &none)
        .await
        .expect("answers");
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
        assert_eq!(refused.expect("answers"), cursor);
        loop {
            let next = offer(Some(cursor)).await;
            cursor = sink.accept(next.clone(), &none).await.expect("answers");
            assert_eq!(
                sink.accept(first.clone(), &none).await.expect("answers"),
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
