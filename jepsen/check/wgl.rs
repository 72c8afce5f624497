//! Checks linearizability without relying on the server's version numbers. It uses Wing and Gong's
//! search with Lowe's memoization.
//!
//! The search time is exponential in the number of concurrent operations, so each key has only a
//! few hundred operations. If the search reaches its step limit, the check is inconclusive and does
//! not pass.

use std::collections::HashSet;

use super::versioned::Access;

/// Result of the linearizability search.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Validity {
    /// Some sequential order of the operations is consistent with every response.
    Linearizable,
    /// No valid order exists. Describes the operation at which the longest partial linearization
    /// failed.
    Violated(String),
    /// The search reached its step limit.
    Undecided,
}

/// A call or return event in the linked list of operations that are not yet linearized.
#[derive(Clone, Copy)]
struct Entry {
    operation: usize,
    is_call: bool,
    previous: usize,
    next: usize,
}

/// Index of the linked list's sentinel head entry.
const HEAD: usize = 0;

struct List {
    entries: Vec<Entry>,
    /// Indices of each operation's call and return entries.
    positions: Vec<(usize, usize)>,
}

impl List {
    fn new(accesses: &[Access]) -> Self {
        let mut events: Vec<(u64, bool, usize)> = Vec::new();
        for (operation, access) in accesses.iter().enumerate() {
            events.push((access.call, true, operation));
            events.push((access.ret, false, operation));
        }
        // At equal times, calls sort before returns, so that the operations count as concurrent.
        events.sort_by_key(|(at, is_call, _)| (*at, !is_call));
        let mut positions = vec![(0, 0); accesses.len()];
        let mut entries = vec![Entry {
            operation: usize::MAX,
            is_call: false,
            previous: HEAD,
            next: 1,
        }];
        let count = events.len();
        for (number, (_, is_call, operation)) in (1..).zip(events) {
            let position = &mut positions[operation];
            *if is_call {
                &mut position.0
            } else {
                &mut position.1
            } = number;
            entries.push(Entry {
                operation,
                is_call,
                previous: number - 1,
                next: if number == count { HEAD } else { number + 1 },
            });
        }
        entries[HEAD].previous = count;
        if count == 0 {
            entries[HEAD].next = HEAD;
        }
        Self { entries, positions }
    }

    fn unlink(&mut self, at: usize) {
        let Entry { previous, next, .. } = self.entries[at];
        self.entries[previous].next = next;
        self.entries[next].previous = previous;
    }

    fn relink(&mut self, at: usize) {
        let Entry { previous, next, .. } = self.entries[at];
        self.entries[previous].next = at;
        self.entries[next].previous = at;
    }

    fn lift(&mut self, operation: usize) {
        let (call, ret) = self.positions[operation];
        self.unlink(call);
        self.unlink(ret);
    }

    fn unlift(&mut self, operation: usize) {
        let (call, ret) = self.positions[operation];
        self.relink(ret);
        self.relink(call);
    }
}

/// Searches for a linearization of one key's accesses, in at most `steps_max` steps. The register
/// starts empty.
pub(crate) fn check(accesses: &[Access], steps_max: u64) -> Validity {
    let mut values: Vec<&str> = vec![""];
    let numbers: Vec<usize> = accesses
        .iter()
        .map(|access| {
            let known = values.iter().position(|value| *value == access.value);
            known.unwrap_or_else(|| {
                values.push(&access.value);
                values.len() - 1
            })
        })
        .collect();
    let mut list = List::new(accesses);
    let mut seen: HashSet<(Vec<u64>, usize)> = HashSet::new();
    let mut linearized = vec![0_u64; accesses.len().div_ceil(64)];
    let mut stack: Vec<(usize, usize)> = Vec::new();
    let (mut state, mut steps, mut furthest) = (0, 0, (0, 0));
    // Count only completed operations, because an operation of unknown outcome need not be
    // linearized.
    let mut missing = accesses.iter().filter(|one| one.ret != u64::MAX).count();
    let mut at = list.entries[HEAD].next;
    while missing > 0 {
        steps += 1;
        if steps > steps_max {
            return Validity::Undecided;
        }
        let entry = list.entries[at];
        if at != HEAD && entry.is_call {
            let access = &accesses[entry.operation];
            let number = numbers[entry.operation];
            let is_legal = access.write || number == state;
            let next_state = if access.write { number } else { state };
            let mut with = linearized.clone();
            with[entry.operation / 64] |= 1 << (entry.operation % 64);
            if is_legal && seen.insert((with.clone(), next_state)) {
                linearized = with;
                stack.push((entry.operation, state));
                state = next_state;
                missing -= usize::from(access.ret != u64::MAX);
                list.lift(entry.operation);
                at = list.entries[HEAD].next;
            } else {
                at = entry.next;
            }
            continue;
        }
        // No further operation can be linearized, so backtrack. The search has reached the end of
        // the list, or the return event of a pending operation.
        if stack.len() >= furthest.0 {
            furthest = (stack.len(), entry.operation);
        }
        let Some((operation, before)) = stack.pop() else {
            return Validity::Violated(stuck(accesses, furthest.1));
        };
        linearized[operation / 64] &= !(1 << (operation % 64));
        state = before;
        missing += usize::from(accesses[operation].ret != u64::MAX);
        list.unlift(operation);
        at = list.entries[list.positions[operation].0].next;
    }
    Validity::Linearizable
}

fn stuck(accesses: &[Access], operation: usize) -> String {
    match accesses.get(operation) {
        Some(access) => format!("no order explains {access:?}"),
        None => "no order explains all responses".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEPS: u64 = 200_000;

    fn access(write: bool, value: &str, call: u64, ret: u64) -> Access {
        Access {
            write,
            value: value.to_owned(),
            call,
            ret,
            version: None,
            node: 1,
        }
    }

    #[test]
    fn concurrent_writes_are_linearizable_in_either_order() {
        let history = [
            access(true, "a", 0, 10),
            access(true, "b", 5, 15),
            access(false, "a", 16, 20),
        ];
        assert_eq!(check(&history, STEPS), Validity::Linearizable);
    }

    #[test]
    fn detects_a_stale_read() {
        let history = [
            access(true, "a", 0, 1),
            access(true, "b", 2, 3),
            access(false, "a", 4, 5),
        ];
        assert!(matches!(check(&history, STEPS), Validity::Violated(why) if why.contains("\"a\"")));
    }

    #[test]
    fn indeterminate_write_may_take_effect_late_or_never() {
        let never = [
            access(true, "a", 0, 1),
            access(true, "b", 2, u64::MAX),
            access(false, "a", 4, 5),
        ];
        assert_eq!(check(&never, STEPS), Validity::Linearizable);
        let late = [
            access(true, "a", 0, 1),
            access(true, "b", 2, u64::MAX),
            access(false, "a", 4, 5),
            access(false, "b", 6, 7),
        ];
        assert_eq!(check(&late, STEPS), Validity::Linearizable);
        let back = [
            access(true, "a", 0, 1),
            access(true, "b", 2, u64::MAX),
            access(false, "b", 4, 5),
            access(false, "a", 6, 7),
        ];
        assert!(matches!(check(&back, STEPS), Validity::Violated(_)));
    }

    #[test]
    fn detects_a_lost_update_in_a_long_history() {
        let mut history = Vec::new();
        for number in 0..60_u64 {
            let value = format!("v{number}");
            history.push(access(true, &value, number * 10, number * 10 + 12));
            history.push(access(false, &value, number * 10 + 13, number * 10 + 14));
        }
        // Each read overlaps the next write, so the history is linearizable.
        history.retain(|one| one.write || one.call % 20 == 3);
        assert_eq!(check(&history, STEPS), Validity::Linearizable);
        history.push(access(false, "v7", 900, 901));
        assert!(matches!(check(&history, STEPS), Validity::Violated(_)));
    }

    #[test]
    fn linearizability_search_is_undecided_at_its_step_limit() {
        let mut history: Vec<Access> = (0..40)
            .map(|number| access(true, &format!("v{number}"), 0, 100))
            .collect();
        history.push(access(false, "nothing", 200, 201));
        assert_eq!(check(&history, 10_000), Validity::Undecided);
    }
}
