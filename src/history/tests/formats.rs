//! The stored formats: the schema, the bodies and the hops.

use proptest::prelude::*;

use super::*;
use crate::hops::{pack, unpack};

/// A file of the first schema, with what [`first_rows`] returned then.
const FIRST: &[u8] = include_bytes!("../fixtures/schema-1.db");

fn first_rows() -> Vec<Row> {
    call_of_two(&mut Log::new(NOON), "call", ["anna", "ben"], (3, 58))
}

pub(super) async fn the_rows_of_the_first_schema_are_read(sink: &Store) {
    let (folder, old) = sqlite();
    std::fs::write(folder.path().join("history.db"), FIRST).expect("is writable");
    let offer = old.offer(Some(0), false).await.expect("the file opens");
    sink.accept(offer, &Erasures::default())
        .await
        .expect("answers");
    for store in [&old, sink] {
        let reader = reader(store, NOON + DAY_MS);
        let call = reader.call(&session_of("call")).await.expect("is stored");
        assert_eq!(
            (
                &*call.room,
                call.count(),
                call.events.len(),
                call.connection_seconds()
            ),
            ("call", 2, 10, 30)
        );
        let diagnosis = reader.diagnosis(&call).await.expect("answers");
        assert!(
            diagnosis.ends_with("to node 1: up to 23 % loss for 15 s"),
            "{diagnosis}"
        );
        let (days, gaps) = reader
            .usage(DAY..DAY + DAY_MS, Vec::new())
            .await
            .expect("answers");
        assert_eq!(
            (days[0].total.seconds, days[0].total.bytes_out, gaps),
            (30, 180_000, vec![])
        );
    }
}

proptest! {
    #[test]
    fn hops_keep_their_intervals(samples in 0..99u64, lost in 0..250u64, at in 0..2 * NOON) {
        let mut log = Log::new(NOON);
        log.join(0, "call", "anna");
        let mut node = Node::new(1, NOON);
        node.begin(0, &log.client("call", "anna"));
        node.run(samples, lost);
        let (_, hops) = node.measured.hops_of(0).expect("is running");
        let read = unpack(&pack(&hops, at), at).expect("is ours");
        prop_assert_eq!((read.uplink.series, read.downlink.series), (hops.uplink.series, hops.downlink.series));
    }

    #[test]
    fn damaged_hops_cause_no_panic(changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6)) {
        let mut bytes = first_rows().into_iter().map(|row| row.detail).max_by_key(Vec::len).expect("has rows");
        let is_intact = changes.is_empty();
        for (index, byte) in changes {
            *index.get_mut(&mut bytes) = byte;
        }
        prop_assert!(unpack(&bytes, NOON).is_ok() || !is_intact);
    }
}
