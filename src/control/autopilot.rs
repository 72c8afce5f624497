//! Chooses a region's voters, and removes dead nodes. It runs on the Raft leader.
//!
//! Each change adds at most one voter and removes at most one. A new voter must have caught up, so
//! no change lowers the number of voters that respond. See `docs/adr/membership.md`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::cluster::{LossCause, NodeState, Voting};
use flotilla_model::id::NodeId;
use flotilla_model::membership::{Membership, MembershipChange};

/// A longer gap between two decisions means that the process was suspended, or did not lead. That
/// time does not count as a member's silence.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(2);
/// How long a condition must last before an optional change: a better voter, or a record's removal.
const STABILIZATION: Duration = Duration::from_secs(10);

/// Settings of the [`Autopilot`].
#[derive(Clone, Copy, Debug)]
pub struct AutopilotConfig {
    /// Target number of voters.
    pub voters: usize,
    /// Silence after which a learner replaces a voter.
    pub replace_after: Duration,
    /// Silence after which a learner is removed. `None` keeps learners forever.
    pub remove_after: Option<Duration>,
}

/// The leader's memory of each member's health.
#[derive(Debug)]
pub struct Autopilot {
    config: AutopilotConfig,
    /// The term and the time of the last decision.
    decided: Option<(u64, Instant)>,
    members: BTreeMap<NodeId, History>,
    /// Since when each lost node has a record although it is not a member.
    former_members: BTreeMap<NodeId, Instant>,
    /// Makes silent members count as caught up, so that tests can prove that they detect it.
    #[cfg(feature = "planted-bugs")]
    pub ignores_silence: bool,
}

#[derive(Clone, Copy, Debug)]
struct History {
    /// The member's last acknowledgement, or else when this leader first saw the member.
    heard_at: Instant,
    healthy_since: Option<Instant>,
}

/// A member's fitness as a voter, worst first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Health {
    /// Silent for `replace_after`, or stopped.
    Dead,
    /// Draining, stopping or not allowed to vote, and still responding.
    Leaving,
    /// Silent for a short time, lagging, or declared lost.
    Degraded,
    Healthy,
    /// Healthy for [`STABILIZATION`].
    Stable,
}

#[derive(Clone, Copy, Debug)]
struct Member<'a> {
    id: NodeId,
    zone: Option<&'a str>,
    health: Health,
    is_preferred: bool,
}

impl Autopilot {
    /// Creates an autopilot that has observed nothing.
    #[must_use]
    pub const fn new(config: AutopilotConfig) -> Self {
        Self {
            config,
            decided: None,
            members: BTreeMap::new(),
            former_members: BTreeMap::new(),
            #[cfg(feature = "planted-bugs")]
            ignores_silence: false,
        }
    }

    /// Returns the next change, if any. Call it several times a second while this node leads and no
    /// membership change is in progress.
    pub fn decide(
        &mut self,
        now: Instant,
        membership: &Membership,
        state: &State,
    ) -> Option<MembershipChange> {
        let previous = self.decided.replace((membership.term, now));
        if previous.is_none_or(|(term, at)| term != membership.term || now > at + PAUSE_THRESHOLD) {
            self.members.clear();
            self.former_members.clear();
        }
        self.members
            .retain(|id, _| membership.members.contains_key(id));
        let (voters, learners): (Vec<_>, Vec<_>) = (membership.members.keys())
            .map(|id| self.observe(now, *id, membership, state))
            .partition(|member| membership.members[&member.id].is_voter);
        let voters = Voters {
            leader: membership.leader,
            members: voters,
        };
        let removal = self.removal(now, &learners, membership, state);
        let may_vote = |id: &&NodeId| {
            state
                .nodes
                .get(*id)
                .is_none_or(|one| one.voting != Some(Voting::Never))
        };
        let eligible = membership.members.keys().filter(may_vote).count();
        voters
            .change(self.config.voters.min(eligible).max(1), &learners)
            .or(removal)
    }

    /// Updates a member's history, and returns its health.
    fn observe<'a>(
        &mut self,
        now: Instant,
        id: NodeId,
        membership: &Membership,
        state: &'a State,
    ) -> Member<'a> {
        let replication = membership.members[&id];
        let record = state.nodes.get(&id);
        let history = self.members.entry(id).or_insert(History {
            heard_at: now,
            healthy_since: None,
        });
        let heard_at = replication.silent.and_then(|time| now.checked_sub(time));
        history.heard_at = history.heard_at.max(heard_at.unwrap_or(history.heard_at));
        let is_caught_up = replication.is_caught_up();
        #[cfg(feature = "planted-bugs")]
        let is_caught_up = is_caught_up || self.ignores_silence;
        let stopped = NodeState::Lost {
            cause: LossCause::Stopped,
        };
        // A node that has just joined has no record yet.
        let node_state = record.map_or(NodeState::Serving, |record| record.state);
        let voting = record.and_then(|record| record.voting);
        let is_leaving = node_state == NodeState::Draining
            || node_state == stopped
            || voting == Some(Voting::Never);
        let is_healthy = is_caught_up && node_state == NodeState::Serving && !is_leaving;
        // Only its record says whether a new learner may vote.
        let awaits_record = record.is_none()
            && !replication.is_voter
            && state.nodes.contains_key(&membership.leader);
        history.healthy_since = is_healthy.then(|| history.healthy_since.unwrap_or(now));
        let health = match history.healthy_since {
            _ if now > history.heard_at + self.config.replace_after && !is_caught_up => {
                Health::Dead
            }
            Some(since) if now >= since + STABILIZATION => Health::Stable,
            Some(_) if awaits_record => Health::Degraded,
            Some(_) => Health::Healthy,
            None if is_leaving && replication.responds() => Health::Leaving,
            None if is_leaving => Health::Dead,
            None => Health::Degraded,
        };
        let zone = record.and_then(|record| record.zone.as_deref());
        Member {
            id,
            zone,
            health,
            is_preferred: voting == Some(Voting::Preferred),
        }
    }

    /// Returns the removal of a learner that is silent for too long, or of a former member's record.
    fn removal(
        &mut self,
        now: Instant,
        learners: &[Member<'_>],
        membership: &Membership,
        state: &State,
    ) -> Option<MembershipChange> {
        let since = |id: NodeId| (id, self.former_members.get(&id).copied().unwrap_or(now));
        self.former_members = (state.nodes.values())
            .filter(|node| node.state.is_lost() && !membership.members.contains_key(&node.id))
            .map(|node| since(node.id))
            .collect();
        let mut former = self.former_members.iter();
        if let Some((id, _)) = former.find(|(_, since)| now >= **since + STABILIZATION) {
            return Some(MembershipChange::RemoveRecord(*id));
        }
        let after = self.config.remove_after?;
        let mut ids = learners.iter().map(|learner| learner.id);
        ids.find(|id| now > self.members[id].heard_at + after)
            .map(MembershipChange::RemoveLearner)
    }
}

struct Voters<'a> {
    leader: NodeId,
    members: Vec<Member<'a>>,
}

impl Voters<'_> {
    fn change(&self, target: usize, learners: &[Member<'_>]) -> Option<MembershipChange> {
        let followers = || self.members.iter().filter(|one| one.id != self.leader);
        // Of equally healthy followers, the one in the zone with the most voters goes first.
        let worst = followers().min_by_key(|one| {
            let in_zone = self.count_in(one.zone, None);
            (
                one.health.min(Health::Healthy),
                Reverse(in_zone),
                one.is_preferred,
                one.id,
            )
        });
        let best_learner = |replaced: Option<NodeId>| {
            let healthy = learners.iter().filter(|one| one.health >= Health::Healthy);
            healthy.min_by_key(|one| {
                (
                    self.count_in(one.zone, replaced),
                    !one.is_preferred,
                    Reverse(one.health),
                )
            })
        };
        let has_surplus = self.members.len() > target;
        let has_better_followers =
            followers().all(|one| one.is_preferred && one.health >= Health::Healthy);
        let leader = self.members.iter().find(|one| one.id == self.leader);
        let leader_leaves = leader.is_some_and(|one| {
            one.health <= Health::Leaving
                || target == 1 && has_surplus && has_better_followers && !one.is_preferred
        });
        if leader_leaves
            && (has_surplus || best_learner(None).is_some())
            && let Some(next) = followers().find(|one| one.health >= Health::Healthy)
        {
            return Some(MembershipChange::TransferLeader(next.id));
        }
        if has_surplus {
            return Some(self.replace(worst, None));
        }
        if self.members.len() < target {
            return Some(self.replace(None, Some(best_learner(None)?)));
        }
        let learner = best_learner(worst.map(|one| one.id))?;
        let spreads = |worst: &Member<'_>| {
            let mut all = self.members.iter().chain([learner]);
            all.all(|one| one.health == Health::Stable)
                && self.count_in(learner.zone, None) + 1 < self.count_in(worst.zone, None)
        };
        match worst {
            Some(worst) if worst.health <= Health::Leaving || spreads(worst) => {
                Some(self.replace(Some(worst), Some(learner)))
            }
            // No follower can lead. The learner becomes a voter, and takes the leadership next.
            _ if leader_leaves => Some(self.replace(worst, Some(learner))),
            _ => self.return_vote(learners),
        }
    }

    /// Gives a preferred learner the vote of a node that is not preferred, unless the zones get worse.
    fn return_vote(&self, learners: &[Member<'_>]) -> Option<MembershipChange> {
        if self.members.iter().any(|one| one.health < Health::Healthy) {
            return None;
        }
        let ready = learners
            .iter()
            .filter(|one| one.is_preferred && one.health == Health::Stable);
        let pairs = ready.flat_map(|new| self.members.iter().map(move |old| (old, new)));
        let (old, new) = pairs
            .filter(|(old, new)| {
                !old.is_preferred
                    && self.count_in(new.zone, Some(old.id))
                        <= self.count_in(old.zone, Some(old.id))
            })
            .min_by_key(|(old, _)| old.id == self.leader)?;
        if old.id != self.leader {
            return Some(self.replace(Some(old), Some(new)));
        }
        Some(
            match self.members.iter().find(|one| one.id != self.leader) {
                Some(next) => MembershipChange::TransferLeader(next.id),
                None => self.replace(None, Some(new)),
            },
        )
    }

    /// Counts the voters in `zone`, apart from `except`.
    fn count_in(&self, zone: Option<&str>, except: Option<NodeId>) -> usize {
        let others = self.members.iter().filter(|one| Some(one.id) != except);
        others.filter(|one| one.zone == zone).count()
    }

    fn replace(&self, old: Option<&Member<'_>>, new: Option<&Member<'_>>) -> MembershipChange {
        let ids = self.members.iter().chain(new).map(|one| one.id);
        let kept = ids.filter(|id| old.is_none_or(|old| old.id != *id));
        MembershipChange::SetVoters(kept.collect())
    }
}

/// Whether the stopping `node` must wait, because it has a vote that another node can take.
#[must_use]
pub fn awaits_handover(
    node: NodeId,
    voters: &BTreeSet<NodeId>,
    target: usize,
    state: &State,
) -> bool {
    let mut serving = (state.nodes.values())
        .filter(|one| one.state == NodeState::Serving && one.voting != Some(Voting::Never));
    voters.contains(&node)
        && (voters.len() > target || serving.any(|one| !voters.contains(&one.id)))
}

#[cfg(test)]
mod tests;
