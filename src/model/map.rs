//! The ordered map type that the replicated state uses.
//!
//! Cloning must be cheap: [`crate::State`] is cloned for every applied entry to give readers a
//! consistent snapshot.

use imbl::ordmap::DiffItem;

/// A persistent B+ tree. A clone costs one reference count, and a write copies the shared nodes on its path.
///
/// Each leaf has space for 16 entries, so large values belong in an `Arc`. `get_mut` and `remove` may
/// copy nodes even if the key is absent.
pub type Map<K, V> = imbl::OrdMap<K, V>;

/// Returns each key whose value differs, in order, with the old and the new value. Skips shared subtrees.
pub fn changes<'a, K: Ord, V: PartialEq>(
    old: &'a Map<K, V>,
    new: &'a Map<K, V>,
) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(key, new) => (key, None, Some(new)),
        DiffItem::Update { old, new } => (new.0, Some(old.1), Some(new.1)),
        DiffItem::Remove(key, old) => (key, Some(old), None),
    })
}

/// Returns the keys that differ between the inner maps under `outer`. Unlike [`changes`] on the outer maps, it
/// never compares the inner ones entry by entry.
pub fn nested_changes<O: Ord, K: Ord + Clone, V: PartialEq>(
    old: &Map<O, Map<K, V>>,
    new: &Map<O, Map<K, V>>,
    outer: &O,
) -> Vec<K> {
    if old.ptr_eq(new) {
        return Vec::new();
    }
    let empty = Map::new();
    let [old, new] = [old, new].map(|map| map.get(outer).unwrap_or(&empty));
    changes(old, new).map(|(key, ..)| key.clone()).collect()
}

#[cfg(test)]
mod tests {

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn map_diff_contains_exactly_the_keys_that_differ(
            len in 0..3000_u16,
            edits in prop::collection::vec((0..3100_u16, prop::option::of(0..2_u8)), 0..200),
        ) {
            let old: Map<u16, u8> = (0..len).map(|key| (key, 0_u8)).collect();
            let mut new = old.clone();
            for (key, value) in edits {
                match value {
                    Some(value) => new.insert(key, value),
                    None => new.remove(&key),
                };
            }
            let keys: Vec<u16> = (0..3100).collect();
            let all = keys.iter().map(|key| (key, old.get(key), new.get(key)));
            let differing: Vec<_> = all.filter(|(_, old, new)| old != new).collect();
            prop_assert_eq!(changes(&old, &new).collect::<Vec<_>>(), differing);
        }
    }
}
