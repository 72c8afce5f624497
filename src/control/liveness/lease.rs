//! The lease that allows this node to serve. It expires before another node may take over.
//!
//! ```text
//! pings ─ contact with voters ─ LeaseRenewer ─ Lease ─ shards check it before sending
//!                                    └─ expired: linearizable read, then reacquire
//! ```
//!
//! The lease runs from the *send* time of the pings that a majority of live voters acknowledged. It
//! is shorter than the failure timeout. Declaring a node lost also needs a majority, and majorities
//! intersect, so the lease expires first. In an idle region, grace periods replace most pings
//! ([`super::table`]).
//!
//! Expiry uses the local monotonic clock, so a paused process sees it before sending anything.
//! Reacquiring the lease requires a linearizable read, which reveals any takeover.
//!
//! Crashed voters are excluded from the majority, so media keeps flowing when most voters crash.
//! Silent voters are included, because they may still form a quorum. `node/control/fence.rs` drives
//! the [`Keeper`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_media::reach::Reachability;
use flotilla_model::id::NodeId;

/// Expiry value of a lease that never expires.
const FOREVER: u64 = u64::MAX;

/// This node's time-limited permission to serve. Clones share it, and a check costs one atomic
/// load.
#[derive(Clone, Debug)]
pub struct Lease {
    base: Instant,
    /// Expiry in nanoseconds after `base`. Only the [`Keeper`] writes it.
    until: Arc<AtomicU64>,
    /// Time of the last contact with a majority. Only the [`Keeper`] writes it.
    reach: Reachability,
    /// Injected bug for testing the checkers: the lease stays valid after expiry.
    #[cfg(feature = "planted-bugs")]
    pub is_unfenced: bool,
}

impl Lease {
    /// Creates a lease that is not valid yet.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            base: now,
            until: Arc::new(AtomicU64::new(0)),
            reach: Reachability::new(now),
            #[cfg(feature = "planted-bugs")]
            is_unfenced: false,
        }
    }

    /// Creates a lease that never expires, for engines that no other node can take over.
    #[must_use]
    pub fn forever(now: Instant) -> Self {
        let lease = Self::new(now);
        lease.set(Until::Forever);
        lease.reach.set_standalone();
        lease
    }

    /// Returns the time of the last contact with a majority.
    #[must_use]
    pub fn reach(&self) -> &Reachability {
        &self.reach
    }

    /// Returns whether the lease is valid at `now`, which must be a fresh clock reading.
    #[must_use]
    pub fn holds(&self, now: Instant) -> bool {
        #[cfg(feature = "planted-bugs")]
        if self.is_unfenced {
            return true;
        }
        self.nanos(now) < self.until.load(Ordering::Acquire)
    }

    fn nanos(&self, at: Instant) -> u64 {
        let since = at.saturating_duration_since(self.base);
        u64::try_from(since.as_nanos()).unwrap_or(FOREVER - 1)
    }

    fn set(&self, until: Until) {
        let until = match until {
            Until::Never => 0,
            Until::At(at) => self.nanos(at),
            Until::Forever => FOREVER,
        };
        self.until.store(until, Ordering::Release);
    }
}

#[derive(Clone, Copy)]
enum Until {
    Never,
    At(Instant),
    Forever,
}

/// This node's last contact with a majority of live voters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Contact {
    /// This node is the only voter.
    Alone,
    /// A majority saw this node alive at this time or later.
    Since(Instant),
    /// A majority has never been in contact.
    None,
}

/// Returns the last contact of `node` with a majority of the `voters` that are not `gone`.
/// `contacts` holds the last confirmed contact with each voter.
#[must_use]
pub fn contact(
    node: NodeId,
    voters: &BTreeSet<NodeId>,
    gone: &BTreeSet<NodeId>,
    contacts: &BTreeMap<NodeId, Instant>,
    now: Instant,
) -> Contact {
    if voters.len() == 1 && voters.contains(&node) {
        return Contact::Alone;
    }
    let mut times: Vec<Option<Instant>> = voters
        .difference(gone)
        .map(|voter| {
            if *voter == node {
                Some(now)
            } else {
                contacts.get(voter).copied()
            }
        })
        .collect();
    if times.is_empty() {
        // All voters have crashed, so none can declare this node lost.
        return Contact::Since(now);
    }
    times.sort_unstable_by(|one, other| other.cmp(one));
    // The majority's oldest contact counts.
    match times.get(times.len() / 2).copied().flatten() {
        Some(since) => Contact::Since(since),
        None => Contact::None,
    }
}

/// The state of the lease after a tick.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// The lease is valid.
    Held,
    /// The lease has just expired, and this node stops serving.
    Lapsed,
    /// The lease is expired, and there is no contact with a majority.
    Waiting,
    /// The lease is expired, but contact is restored. Perform a linearizable read, then call
    /// [`Keeper::regain`].
    Read,
}

/// Renews a [`Lease`] while a majority is in contact.
#[derive(Debug)]
pub struct Keeper {
    lease: Lease,
    term: Duration,
    held: bool,
}

impl Keeper {
    /// Takes a lease that is not valid yet. Its duration is the failure timeout `bound` minus a 10%
    /// margin for clock drift.
    #[must_use]
    pub fn new(lease: Lease, bound: Duration) -> Self {
        Self {
            lease,
            term: bound - bound / 10,
            held: false,
        }
    }

    /// The lease.
    #[must_use]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Renews the lease or detects its expiry. Call it every few tens of milliseconds.
    pub fn look(&mut self, now: Instant, contact: Contact) -> Step {
        let until = self.until(now, contact);
        if !self.held {
            return if until.is_some() {
                Step::Read
            } else {
                Step::Waiting
            };
        }
        // Check expiry first: a process that paused past it must not renew without a read.
        if !self.lease.holds(now) {
            self.held = false;
            self.lease.set(Until::Never);
            return Step::Lapsed;
        }
        if let Some(until) = until {
            self.lease.set(until);
        }
        Step::Held
    }

    /// Reacquires the lease after a linearizable read that started during contact. Returns whether
    /// the lease is valid.
    pub fn regain(&mut self, now: Instant, contact: Contact) -> bool {
        if let Some(until) = self.until(now, contact) {
            self.lease.set(until);
            self.held = true;
        }
        self.held
    }

    /// Revokes the lease immediately, regardless of contact. Returns whether it was held.
    pub fn give_up(&mut self) -> bool {
        self.lease.set(Until::Never);
        std::mem::take(&mut self.held)
    }

    /// Returns the expiry that `contact` grants, or `None` if that time has passed.
    fn until(&self, now: Instant, contact: Contact) -> Option<Until> {
        match contact {
            Contact::Alone => {
                self.lease.reach.set_standalone();
                Some(Until::Forever)
            }
            Contact::Since(since) => {
                self.lease.reach.confirm(since);
                Some(since + self.term)
                    .filter(|until| *until > now)
                    .map(Until::At)
            }
            Contact::None => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUND: Duration = Duration::from_millis(500);

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn held(start: Instant) -> Keeper {
        let mut keeper = Keeper::new(Lease::new(start), BOUND);
        assert_eq!(keeper.look(start, Contact::Since(start)), Step::Read);
        assert!(!keeper.lease().holds(start), "not before the log is read");
        assert!(keeper.regain(start, Contact::Since(start)));
        keeper
    }

    #[test]
    fn contact_requires_a_majority_of_live_voters() {
        let start = Instant::now();
        let now = start + ms(1000);
        let at = |id: u64| (NodeId(id), start + ms(id));
        let of = |node, voters: &[u64], gone: &[u64], contacts: &[u64]| {
            let contacts = contacts.iter().map(|id| at(*id)).collect();
            contact(NodeId(node), &nodes(voters), &nodes(gone), &contacts, now)
        };
        let since = |id: u64| Contact::Since(start + ms(id));
        assert_eq!(of(1, &[1], &[], &[]), Contact::Alone);
        // One of three voters needs one other voter, so the more recent contact counts.
        assert_eq!(of(1, &[1, 2, 3], &[], &[2, 3]), since(3));
        assert_eq!(of(1, &[1, 2, 3], &[], &[]), Contact::None);
        // A learner needs two of three, and the older of the two counts.
        assert_eq!(of(9, &[1, 2, 3], &[], &[2, 3]), since(2));
        assert_eq!(of(9, &[1, 2, 3], &[], &[3]), Contact::None);
        // Crashed voters are excluded, so the last live voter keeps its lease.
        assert_eq!(of(1, &[1, 2, 3], &[2, 3], &[2]), Contact::Since(now));
        assert_eq!(of(1, &[1, 2, 3], &[2], &[]), Contact::None);
        assert_eq!(of(1, &[1, 2, 3], &[2], &[3]), since(3));
        assert_eq!(of(9, &[1], &[1], &[]), Contact::Since(now));
    }

    #[test]
    fn lease_is_renewed_while_contact_lasts() {
        let start = Instant::now();
        let mut keeper = held(start);
        for step in 1..100 {
            let now = start + ms(25) * step;
            assert_eq!(keeper.look(now, Contact::Since(now - ms(90))), Step::Held);
            assert!(keeper.lease().holds(now));
        }
        let last = start + ms(25) * 99;
        let contact = Contact::Since(last - ms(90));
        // Without further contact, the lease expires even if no tick runs.
        assert!(keeper.lease().holds(last + ms(359)));
        assert!(!keeper.lease().holds(last + ms(360)));
        assert_eq!(keeper.look(last + ms(360), contact), Step::Lapsed);
        assert_eq!(keeper.look(last + ms(385), contact), Step::Waiting);
        assert!(!keeper.lease().holds(last));
    }

    #[test]
    fn paused_node_must_read_the_log_to_reacquire_its_lease() {
        let start = Instant::now();
        let mut keeper = held(start);
        let awake = start + Duration::from_secs(10);
        // After the pause the lease is invalid, and fresh contact alone does not renew it.
        assert!(!keeper.lease().holds(awake));
        let contact = Contact::Since(awake);
        assert_eq!(keeper.look(awake, contact), Step::Lapsed);
        assert_eq!(keeper.look(awake + ms(1), contact), Step::Read);
        assert!(!keeper.lease().holds(awake + ms(1)));
        assert!(keeper.regain(awake + ms(20), contact));
        assert!(keeper.lease().holds(awake + ms(20)));
        // The lease is not reacquired if the contact became stale during the read.
        assert!(keeper.give_up());
        assert!(!keeper.regain(awake + ms(600), contact));
        assert!(!keeper.lease().holds(awake + ms(600)));
    }

    /// This rule prevents two nodes from serving one participant at the same time.
    #[test]
    fn lease_expires_before_the_node_can_be_declared_lost() {
        let start = Instant::now();
        let keeper = held(start);
        // A witness's failure timeout starts no earlier than the ping's send time.
        let verdict = start + BOUND;
        assert!(!keeper.lease().holds(verdict));
        assert!(!keeper.lease().holds(verdict - BOUND / 10));
    }

    #[test]
    fn lease_of_a_single_voter_never_expires() {
        let start = Instant::now();
        let mut keeper = Keeper::new(Lease::new(start), BOUND);
        assert_eq!(keeper.look(start, Contact::Alone), Step::Read);
        assert!(keeper.regain(start, Contact::Alone));
        let later = start + Duration::from_secs(1_000_000);
        assert!(keeper.lease().holds(later));
        assert_eq!(keeper.look(later, Contact::Alone), Step::Held);
        assert!(Lease::forever(start).holds(later));
        // Once there are other voters, the lease expires as usual.
        assert_eq!(keeper.look(later, Contact::Since(later)), Step::Held);
        assert!(!keeper.lease().holds(later + BOUND));
    }
}
