//! Checks that nodes release their resources after all participants have left.

use super::CheckResult;

/// Resource usage of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub(crate) struct ResourceUsage {
    pub(crate) node: u64,
    /// Process ID, to detect a restart. A restart resets the usage and would hide a leak.
    pub(crate) process: u32,
    /// Number of open file descriptors.
    pub(crate) descriptors: u64,
    pub(crate) threads: u64,
    /// Resident bytes.
    pub(crate) memory: u64,
    /// Number of participants that the cluster reports for the node.
    pub(crate) participants: u64,
    pub(crate) tracks: u64,
    pub(crate) routes: u64,
}

/// Allowed growth in file descriptors, for keep-alive API connections and new database files.
const DESCRIPTOR_GROWTH_MAX: u64 = 40;
/// Allowed growth in threads, because some start lazily.
const THREAD_GROWTH_MAX: u64 = 16;
/// Allowed memory growth in bytes, for caches, the change log and request deduplication.
const MEMORY_GROWTH_MAX: u64 = 192 << 20;

/// Compares each node's resource usage before and after the workload.
pub(crate) fn check(before: &[ResourceUsage], after: &[ResourceUsage]) -> CheckResult {
    let mut result = CheckResult::new("leaks");
    let mut greatest = ResourceUsage::default();
    for now in after {
        for (what, count) in [
            ("participants", now.participants),
            ("tracks", now.tracks),
            ("relays", now.routes),
        ] {
            if count > 0 {
                result.violated(format!("node {}: {count} {what} leaked", now.node));
            }
        }
        let Some(then) = before.iter().find(|then| then.node == now.node) else {
            continue;
        };
        for (what, then, now_has, growth_max) in [
            (
                "descriptors",
                then.descriptors,
                now.descriptors,
                DESCRIPTOR_GROWTH_MAX,
            ),
            ("threads", then.threads, now.threads, THREAD_GROWTH_MAX),
            (
                "bytes of memory",
                then.memory,
                now.memory,
                MEMORY_GROWTH_MAX,
            ),
        ] {
            if now_has > then + growth_max {
                result.violated(format!(
                    "node {}: {now_has} {what}, {then} before",
                    now.node
                ));
            }
        }
        greatest.descriptors = greatest.descriptors.max(now.descriptors);
        greatest.memory = greatest.memory.max(now.memory);
    }
    result.summary = format!(
        "{} nodes, at most {} descriptors and {} MiB",
        after.len(),
        greatest.descriptors,
        greatest.memory >> 20
    );
    if after.is_empty() {
        result.undecided.push("no node was queried".to_owned());
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_leaked_participants_relays_descriptors_and_memory() {
        let clean = ResourceUsage {
            node: 1,
            descriptors: 30,
            threads: 10,
            memory: 50 << 20,
            ..ResourceUsage::default()
        };
        assert_eq!(
            check(std::slice::from_ref(&clean), std::slice::from_ref(&clean)).count,
            0
        );
        let left = [
            ResourceUsage {
                participants: 1,
                ..clean.clone()
            },
            ResourceUsage {
                routes: 1,
                ..clean.clone()
            },
            ResourceUsage {
                descriptors: 30 + DESCRIPTOR_GROWTH_MAX + 1,
                ..clean.clone()
            },
            ResourceUsage {
                memory: 51 << 28,
                ..clean.clone()
            },
        ];
        for one in left {
            assert_eq!(check(std::slice::from_ref(&clean), &[one]).count, 1);
        }
        assert_eq!(check(&[clean], &[]).undecided.len(), 1);
    }
}
