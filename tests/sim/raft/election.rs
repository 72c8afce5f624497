//! Leader election and ReadIndex in the Raft model.

use std::collections::BTreeSet;

use super::{ELECTION, Out, RaftMessage, Read, Replica, Role};
use crate::rng::Rng;
use crate::time::Time;

impl Replica {
    /// Starts an election immediately, because the process of leader `exited_leader` has exited.
    pub fn campaign(&mut self, now: Time, exited_leader: u64, rng: &mut Rng, out: &mut Vec<Out>) {
        if self.role != Role::Leader && self.members.voters.contains(&self.id) {
            self.exited_leader = Some(exited_leader);
            self.last_contact = now;
            self.resample(rng);
            self.start_election(true, out);
        }
    }

    pub(super) fn start_election(&mut self, pre: bool, out: &mut Vec<Out>) {
        let term = self.term + 1;
        self.votes = BTreeSet::from([self.id]);
        if pre {
            self.role = Role::PreCandidate;
        } else {
            self.role = Role::Candidate;
            self.leader = None;
            self.term = term;
            self.voted = Some(self.id);
        }
        let message = RaftMessage::Vote {
            term,
            last: self.last(),
            pre,
            exited_leader: self.exited_leader,
        };
        for voter in self
            .members
            .voters
            .iter()
            .filter(|voter| **voter != self.id)
        {
            out.push(Out::Send(*voter, message.clone()));
        }
        self.count(out);
    }

    pub(super) fn count(&mut self, out: &mut Vec<Out>) {
        if !self.is_majority(self.votes.len()) {
            return;
        }
        match self.role {
            Role::PreCandidate => self.start_election(false, out),
            Role::Candidate => self.lead(out),
            Role::Follower | Role::Leader => {}
        }
    }

    pub(super) fn lead(&mut self, out: &mut Vec<Out>) {
        self.role = Role::Leader;
        self.leader = Some(self.id);
        self.exited_leader = None;
        self.peers.clear();
        self.beat = self.last_contact;
        self.follow_members();
        out.push(Out::Elected(self.term));
        // Append a no-op: entries of earlier terms commit only with an entry of this term.
        let at = self.newest_at();
        self.write(at, Vec::new(), None, out);
    }

    #[expect(clippy::too_many_arguments, reason = "the parts of one message")]
    pub(super) fn vote(
        &mut self,
        now: Time,
        from: u64,
        term: u64,
        last: (u64, u64),
        pre: bool,
        exited_leader: Option<u64>,
        out: &mut Vec<Out>,
    ) {
        let current = (self.last().1, self.last().0);
        let is_newer = (last.1, last.0) >= current;
        let led = self.leader.is_some()
            && self.leader != exited_leader
            && (self.role == Role::Leader || now - self.leader_contact < ELECTION.1);
        if pre {
            let message = RaftMessage::Voted {
                term: self.term,
                granted: is_newer && !led && term > self.term,
                pre: Some(term),
            };
            out.push(Out::Send(from, message));
            return;
        }
        if term > self.term && !led {
            self.step_down(term);
        }
        let free = self.voted.is_none_or(|voted| voted == from);
        let granted = term == self.term && self.role == Role::Follower && is_newer && free && !led;
        if granted {
            self.voted = Some(from);
            self.last_contact = now;
        }
        let message = RaftMessage::Voted {
            term: self.term,
            granted,
            pre: None,
        };
        out.push(Out::Send(from, message));
    }

    /// Starts a ReadIndex round, which ends in [`Out::ReadIndex`]. Does nothing on a follower, so
    /// the caller must send the request to the leader.
    pub fn read(&mut self, id: u64, asker: Option<u64>, now: Time, out: &mut Vec<Out>) {
        if self.role != Role::Leader {
            return;
        }
        // Use the commit index only if this leader has committed an entry in its own term. Before
        // that, the index may be stale.
        let index = if self.term_at(self.commit) == Some(self.term) {
            self.commit
        } else {
            self.last().0
        };
        self.reads.push(Read {
            asker,
            id,
            index,
            round: self.round + 1,
        });
        self.beat(now, out);
    }

    pub(super) fn settle_reads(&mut self, out: &mut Vec<Out>) {
        let mut rounds: Vec<u64> = self
            .members
            .voters
            .iter()
            .map(|voter| {
                if *voter == self.id {
                    self.round
                } else {
                    self.peers.get(voter).map_or(0, |peer| peer.round)
                }
            })
            .collect();
        rounds.sort_unstable_by(|one, other| other.cmp(one));
        let sure = rounds.get(rounds.len() / 2).copied().unwrap_or(0);
        let is_sure = |read: &Read| read.round <= sure;
        for read in self.reads.iter().filter(|read| is_sure(read)) {
            match read.asker {
                None => out.push(Out::ReadIndex(read.id, read.index)),
                Some(asker) => out.push(Out::Send(
                    asker,
                    RaftMessage::Index {
                        id: read.id,
                        index: read.index,
                    },
                )),
            }
        }
        self.reads.retain(|read| !is_sure(read));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Members;
    use crate::time::{ms, secs};

    #[test]
    fn only_the_leader_renews_its_lease() {
        let members = Members {
            voters: BTreeSet::from([1, 2, 3]),
            learners: BTreeSet::new(),
        };
        let mut replica = Replica::new(3, members, None);
        let mut rng = Rng::new(1);
        let grants = |replica: &mut Replica, now| {
            let mut out = Vec::new();
            replica.vote(Time(now), 2, 2, (0, 0), true, None, &mut out);
            matches!(
                out[..],
                [Out::Send(2, RaftMessage::Voted { granted: true, .. })]
            )
        };
        replica.follow(Time(0), 1, 1, &mut rng, &mut Vec::new());
        assert!(!grants(&mut replica, ms(100)));
        replica.tick(Time(secs(1)), &mut rng, &mut Vec::new());
        assert_eq!(replica.role, Role::PreCandidate);
        assert!(grants(&mut replica, secs(1)));
    }
}
