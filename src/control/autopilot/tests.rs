//! Tests each rule of the autopilot. `tests/sim` combines them with partitions.

use std::sync::Arc;

use flotilla_model::fixture::node;
use flotilla_model::membership::Replication;

use super::*;

const STOPPED: NodeState = NodeState::Lost {
    cause: LossCause::Stopped,
};

struct Region {
    autopilot: Autopilot,
    now: Instant,
    membership: Membership,
    state: State,
    silent: BTreeSet<u64>,
}

impl Region {
    /// Creates one node per letter of `zones`, in that zone. The first `voters` vote, and 1 leads.
    fn new(voters: usize, zones: &str) -> Self {
        let mut state = State::default();
        let mut members = BTreeMap::new();
        for (id, zone) in (1..).zip(zones.chars()) {
            let mut record = node(id);
            record.zone = Some(zone.into());
            state.nodes.insert(NodeId(id), Arc::new(record));
            let replication = Replication {
                is_voter: members.len() < voters,
                silent: Some(Duration::ZERO),
                lag: Some(0),
            };
            members.insert(NodeId(id), replication);
        }
        Self {
            autopilot: Autopilot::new(AutopilotConfig {
                voters,
                replace_after: Duration::from_secs(30),
                remove_after: Some(Duration::from_secs(100)),
            }),
            now: Instant::now(),
            membership: Membership {
                leader: NodeId(1),
                term: 1,
                members,
            },
            state,
            silent: BTreeSet::new(),
        }
    }

    fn set_state(&mut self, id: u64, state: NodeState) {
        let mut record = (*self.state.nodes[&NodeId(id)]).clone();
        record.state = state;
        self.state.nodes.insert(NodeId(id), Arc::new(record));
    }

    fn set_voting(&mut self, ids: &[u64], voting: Voting) {
        for id in ids {
            let record = self.state.nodes.get_mut(&NodeId(*id)).expect("a node");
            Arc::make_mut(record).voting = Some(voting);
        }
    }

    /// Decides once a second, and carries each change out.
    fn run(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            for (id, member) in &mut self.membership.members {
                let longer = member.silent.unwrap_or_default() + Duration::from_secs(1);
                member.silent = Some(longer * u32::from(self.silent.contains(&id.0)));
            }
            let membership = &mut self.membership;
            match self.autopilot.decide(self.now, membership, &self.state) {
                Some(MembershipChange::SetVoters(voters)) => {
                    assert!(voters.contains(&membership.leader));
                    for (id, member) in &mut membership.members {
                        member.is_voter = voters.contains(id);
                    }
                }
                Some(MembershipChange::TransferLeader(to)) => {
                    membership.leader = to;
                    membership.term += 1;
                }
                Some(MembershipChange::RemoveLearner(id)) => drop(membership.members.remove(&id)),
                Some(MembershipChange::RemoveRecord(id)) => drop(self.state.nodes.remove(&id)),
                None => {}
            }
        }
    }

    fn voters(&self) -> Vec<u64> {
        let members = self.membership.members.iter();
        let voters = members.filter(|(_, member)| member.is_voter);
        voters.map(|(id, _)| id.0).collect()
    }
}

#[test]
fn stopping_voters_hand_their_votes_to_learners_also_if_one_leads() {
    for (target, left) in [(3, &[4, 5, 6][..]), (1, &[4])] {
        let mut region = Region::new(target, "aaaaaa");
        (1..=3).for_each(|id| region.set_state(id, STOPPED));
        region.run(5);
        assert_eq!(region.voters(), left);
    }
}

#[test]
fn stopping_voter_keeps_its_vote_without_a_serving_learner() {
    let mut region = Region::new(3, "aaaa");
    region.set_state(4, NodeState::Draining);
    region.set_state(2, STOPPED);
    region.run(60);
    assert_eq!(region.voters(), [1, 2, 3]);
    let voters = [1, 2, 3].map(NodeId).into();
    assert!(!awaits_handover(NodeId(2), &voters, 3, &region.state));
    region.set_state(4, NodeState::Serving);
    assert!(awaits_handover(NodeId(2), &voters, 3, &region.state));
}

#[test]
fn dead_voter_is_replaced_from_its_zone_and_removed_later() {
    let mut region = Region::new(3, "abcab");
    region.silent.insert(2);
    let cause = LossCause::Crashed;
    region.set_state(2, NodeState::Lost { cause });
    region.run(30);
    assert_eq!(region.voters(), [1, 2, 3]);
    region.run(2);
    assert_eq!(region.voters(), [1, 3, 5]);
    region.run(65);
    assert!(region.membership.members.contains_key(&NodeId(2)));
    region.run(20);
    assert_eq!(region.membership.members.len(), 4);
    assert!(!region.state.nodes.contains_key(&NodeId(2)));
}

#[test]
fn voters_spread_over_zones_once_all_are_stable() {
    let mut region = Region::new(3, "aaabbc");
    region.run(9);
    assert_eq!(region.voters(), [1, 2, 3]);
    region.run(60);
    assert_eq!(region.voters(), [1, 4, 6]);
}

#[test]
fn silence_during_a_pause_of_the_leader_does_not_count() {
    let mut region = Region::new(3, "aaaa");
    region.run(1);
    region.now += Duration::from_secs(500);
    region.silent.insert(2);
    let second = region.membership.members.get_mut(&NodeId(2));
    second.expect("a member").silent = Some(Duration::from_secs(500));
    region.run(29);
    assert_eq!(region.voters(), [1, 2, 3]);
}

#[test]
fn surplus_voters_become_learners_and_silent_ones_go_first() {
    let mut region = Region::new(5, "aaaaa");
    region.silent.insert(5);
    region.run(3);
    region.autopilot.config.voters = 3;
    region.run(3);
    assert_eq!(region.voters(), [1, 3, 4]);
}

#[test]
fn seeds_get_their_votes_back_unless_the_zones_get_worse() {
    for (zones, seeds, voters) in [
        ("aaaaa", &[3, 4, 5][..], &[3, 4, 5][..]),
        ("aaa", &[3], &[3]),
        ("abccc", &[4, 5], &[1, 2, 4]),
    ] {
        let mut region = Region::new(voters.len(), zones);
        region.set_voting(seeds, Voting::Preferred);
        region.run(25);
        let term = region.membership.term;
        for _ in 0..30 {
            assert_eq!((&*region.voters(), region.membership.term), (voters, term));
            region.run(1);
        }
    }
}

#[test]
fn stopping_voter_hands_its_vote_to_a_seed_first() {
    let mut region = Region::new(3, "aaaaa");
    region.set_voting(&[5], Voting::Preferred);
    region.set_state(2, STOPPED);
    region.run(1);
    assert_eq!(region.voters(), [1, 3, 5]);
}

#[test]
fn node_that_may_not_vote_loses_its_vote_and_gets_none() {
    let mut region = Region::new(3, "aaaa");
    region.set_voting(&[1, 4], Voting::Never);
    region.run(5);
    assert_eq!(region.voters(), [2, 3]);
    region.set_state(3, STOPPED);
    region.run(60);
    assert_eq!(region.voters(), [2, 3]);
    assert!(!awaits_handover(
        NodeId(3),
        &[2, 3].map(NodeId).into(),
        3,
        &region.state
    ));
}
