//! The lease that allows this node to serve. The lease expires before another node may take over.
//!
//! The [`LeaseRenewer`] extends the lease when a majority of voters acknowledges this node's pings.
//! The lease runs from the *send* time of those pings and is shorter than the failure timeout.
//! Declaring a node lost also needs a majority. Majorities intersect, so the lease expires first.
//!
//! Shards check the lease against the monotonic clock before sending, so they notice an expiry even
//! after a process pause. Reacquiring the lease requires a linearizable read, which reveals any
//! takeover.
//!
//! Voters known to have crashed are not counted, so media keeps flowing when most voters crash.
//! Voters that are only unresponsive are counted, because they may still form a quorum.
//! `node/control/fence.rs` drives the renewal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_model::id::NodeId;

/// Expiry value of a lease that never expires.
const FOREVER: u64 = u64::MAX;

/// This node's time-limited permission to serve. Clones share it, and a check costs one atomic
/// load.
#[derive(Clone, Debug)]
pub struct Lease {
    base: Instant,
    /// Expiry in nanoseconds after `base`. Only the [`LeaseRenewer`] writes it.
    until: Arc<AtomicU64>,
    /// Deliberately injected bug: the lease stays valid after expiry. Tests use it to prove that
    /// their invariant checks detect the violation.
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
            #[cfg(feature = "planted-bugs")]
            is_unfenced: false,
        }
    }

    /// Creates a lease that never expires, for a media engine that runs without a cluster.
    #[must_use]
    pub fn forever(now: Instant) -> Self {
        let lease = Self::new(now);
        lease.set(Until::Forever);
        lease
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
    /// This node has never had contact with a majority of voters.
    None,
}

/// Returns when `node` last had contact with a majority of the voters. Voters in `gone` have
/// crashed and are not counted. `contacts` holds the time of the last confirmed contact with each
/// voter.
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
        // Keep the lease valid: all voters have crashed, so no voter can declare this node lost.
        return Contact::Since(now);
    }
    times.sort_unstable_by(|one, other| other.cmp(one));
    // The times are sorted newest first, so a majority of voters has been in contact since the
    // middle entry.
    match times.get(times.len() / 2).copied().flatten() {
        Some(since) => Contact::Since(since),
        None => Contact::None,
    }
}

/// The state of the lease after a tick.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// The lease is valid.
    Valid,
    /// The lease has just expired, and this node stops serving.
    Expired,
    /// The lease is expired, and there is no contact with a majority.
    NoContact,
    /// The lease is expired, but contact is restored. Perform a linearizable read, then call
    /// [`LeaseRenewer::reacquire`].
    Read,
}

/// Renews a [`Lease`] while this node is in contact with a majority of voters.
#[derive(Debug)]
pub struct LeaseRenewer {
    lease: Lease,
    duration: Duration,
    held: bool,
}

impl LeaseRenewer {
    /// Creates a renewer for a lease that is not valid yet. The lease lasts `failure_timeout`,
    /// minus a 10% margin for clock drift.
    #[must_use]
    pub fn new(lease: Lease, failure_timeout: Duration) -> Self {
        Self {
            lease,
            duration: failure_timeout - failure_timeout / 10,
            held: false,
        }
    }

    /// Returns the lease that this renewer extends.
    #[must_use]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Returns how long the lease lasts after a contact.
    #[must_use]
    pub const fn duration(&self) -> Duration {
        self.duration
    }

    /// Renews the lease or detects its expiry. Call it every few tens of milliseconds.
    pub fn tick(&mut self, now: Instant, contact: Contact) -> Step {
        let until = self.until(now, contact);
        if !self.held {
            return if until.is_some() {
                Step::Read
            } else {
                Step::NoContact
            };
        }
        // Do not renew an expired lease. The process may have been paused, so it must first check
        // for takeovers with a linearizable read.
        if !self.lease.holds(now) {
            self.held = false;
            self.lease.set(Until::Never);
            return Step::Expired;
        }
        if let Some(until) = until {
            self.lease.set(until);
        }
        Step::Valid
    }

    /// Reacquires the lease and returns whether it is valid. The caller must first complete a
    /// linearizable read that started while a majority was reachable.
    pub fn reacquire(&mut self, now: Instant, contact: Contact) -> bool {
        if let Some(until) = self.until(now, contact) {
            self.lease.set(until);
            self.held = true;
        }
        self.held
    }

    /// Revokes the lease immediately, even if a majority is reachable. Returns whether this node
    /// held the lease.
    pub fn revoke(&mut self) -> bool {
        self.lease.set(Until::Never);
        std::mem::take(&mut self.held)
    }

    /// Computes the lease expiry from the last contact with a majority. Returns `None` if there is
    /// no contact or the expiry has passed.
    fn until(&self, now: Instant, contact: Contact) -> Option<Until> {
        match contact {
            Contact::Alone => Some(Until::Forever),
            Contact::Since(since) => Some(since + self.duration)
                .filter(|until| *until > now)
                .map(Until::At),
            Contact::None => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILURE_TIMEOUT: Duration = Duration::from_millis(500);

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn held(start: Instant) -> LeaseRenewer {
        let mut renewer = LeaseRenewer::new(Lease::new(start), FAILURE_TIMEOUT);
        assert_eq!(renewer.tick(start, Contact::Since(start)), Step::Read);
        assert!(!renewer.lease().holds(start), "not before the log is read");
        assert!(renewer.reacquire(start, Contact::Since(start)));
        renewer
    }

    #[test]
    fn node_lease_renewal_needs_a_majority_of_the_voters_not_known_to_have_crashed() {
        let start = Instant::now();
        let now = start + ms(1000);
        let at = |id: u64| (NodeId(id), start + ms(id));
        let of = |node, voters: &[u64], gone: &[u64], contacts: &[u64]| {
            let contacts = contacts.iter().map(|id| at(*id)).collect();
            contact(NodeId(node), &nodes(voters), &nodes(gone), &contacts, now)
        };
        let since = |id: u64| Contact::Since(start + ms(id));
        assert_eq!(of(1, &[1], &[], &[]), Contact::Alone);
        // With three voters, one other voter completes the majority, so the most recent contact is
        // used.
        assert_eq!(of(1, &[1, 2, 3], &[], &[2, 3]), since(3));
        assert_eq!(of(1, &[1, 2, 3], &[], &[]), Contact::None);
        // A learner needs contact with two of the three voters. The result is the time of the older
        // contact.
        assert_eq!(of(9, &[1, 2, 3], &[], &[2, 3]), since(2));
        assert_eq!(of(9, &[1, 2, 3], &[], &[3]), Contact::None);
        // Crashed voters are excluded, so the last live voter keeps its lease.
        assert_eq!(of(1, &[1, 2, 3], &[2, 3], &[2]), Contact::Since(now));
        assert_eq!(of(1, &[1, 2, 3], &[2], &[]), Contact::None);
        assert_eq!(of(1, &[1, 2, 3], &[2], &[3]), since(3));
        assert_eq!(of(9, &[1], &[1], &[]), Contact::Since(now));
    }

    #[test]
    fn node_lease_stays_valid_only_while_the_node_reaches_a_majority_of_voters() {
        let start = Instant::now();
        let mut renewer = held(start);
        for step in 1..100 {
            let now = start + ms(25) * step;
            assert_eq!(renewer.tick(now, Contact::Since(now - ms(90))), Step::Valid);
            assert!(renewer.lease().holds(now));
        }
        let last = start + ms(25) * 99;
        let contact = Contact::Since(last - ms(90));
        // Without further contact, the lease expires even if no tick runs.
        assert!(renewer.lease().holds(last + ms(359)));
        assert!(!renewer.lease().holds(last + ms(360)));
        assert_eq!(renewer.tick(last + ms(360), contact), Step::Expired);
        assert_eq!(renewer.tick(last + ms(385), contact), Step::NoContact);
        assert!(!renewer.lease().holds(last));
    }

    #[test]
    fn node_suspended_past_its_lease_expiry_regains_the_lease_only_after_a_linearizable_read() {
        let start = Instant::now();
        let mut renewer = held(start);
        let awake = start + Duration::from_secs(10);
        // Check that the lease has expired during the pause, and that reaching a majority again is
        // not enough to renew it.
        assert!(!renewer.lease().holds(awake));
        let contact = Contact::Since(awake);
        assert_eq!(renewer.tick(awake, contact), Step::Expired);
        assert_eq!(renewer.tick(awake + ms(1), contact), Step::Read);
        assert!(!renewer.lease().holds(awake + ms(1)));
        assert!(renewer.reacquire(awake + ms(20), contact));
        assert!(renewer.lease().holds(awake + ms(20)));
        // The linearizable read takes 600 ms. By then, the last contact with a majority is too old
        // to reacquire the lease.
        assert!(renewer.revoke());
        assert!(!renewer.reacquire(awake + ms(600), contact));
        assert!(!renewer.lease().holds(awake + ms(600)));
    }

    /// The lease must expire before a takeover, so that two nodes never serve one participant at
    /// the same time.
    #[test]
    fn lease_expires_before_the_node_can_be_declared_lost() {
        let start = Instant::now();
        let renewer = held(start);
        // Compute the earliest time at which this node can be declared lost: one failure timeout
        // after it sent its last ping.
        let decision = start + FAILURE_TIMEOUT;
        assert!(!renewer.lease().holds(decision));
        assert!(!renewer.lease().holds(decision - FAILURE_TIMEOUT / 10));
    }

    #[test]
    fn lease_of_a_single_voter_never_expires() {
        let start = Instant::now();
        let mut renewer = LeaseRenewer::new(Lease::new(start), FAILURE_TIMEOUT);
        assert_eq!(renewer.tick(start, Contact::Alone), Step::Read);
        assert!(renewer.reacquire(start, Contact::Alone));
        let later = start + Duration::from_secs(1_000_000);
        assert!(renewer.lease().holds(later));
        assert_eq!(renewer.tick(later, Contact::Alone), Step::Valid);
        assert!(Lease::forever(start).holds(later));
        // Once there are other voters, the lease expires as usual.
        assert_eq!(renewer.tick(later, Contact::Since(later)), Step::Valid);
        assert!(!renewer.lease().holds(later + FAILURE_TIMEOUT));
    }
}
