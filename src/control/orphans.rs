//! Times out orphans: participants whose home is this node but that have no session here.
//!
//! Orphans result from a node loss or a restart. An orphan leaves its room unless its client
//! resumes within the resume timeout. `node/control/orphans.rs` drives [`Orphans`].

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::id::{Epoch, Identity, NodeId, ParticipantSid, RoomName};
use flotilla_model::participant::{Client, Participant};

/// A participant whose home is this node, but whose client has no session here.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Orphan {
    /// The participant's room.
    pub room: RoomName,
    /// The participant's identity.
    pub identity: Identity,
    /// The participant's sid.
    pub sid: ParticipantSid,
    /// The participant's epoch when it was found without a session.
    pub epoch: Epoch,
}

impl Orphan {
    /// Returns whether the participant still has the same sid and epoch, and `node` as its home.
    #[must_use]
    pub fn is_unchanged(&self, state: &State, node: NodeId) -> bool {
        state
            .rooms
            .get(&self.room)
            .and_then(|room| room.participants.get(&self.identity))
            .is_some_and(|participant| {
                participant.sid == self.sid
                    && participant.epoch == self.epoch
                    && participant.home == node
            })
    }
}

type TimeoutOf = dyn Fn(&Client) -> Duration + Send + Sync;

/// Tracks how long each local participant has been without a session.
pub struct Orphans {
    node: NodeId,
    timeout: Duration,
    timeout_with_backup: Option<Box<TimeoutOf>>,
    since: BTreeMap<(RoomName, ParticipantSid), (Epoch, Instant)>,
}

impl Orphans {
    /// Creates an empty tracker. `timeout` is the time that clients have to resume.
    #[must_use]
    pub fn new(node: NodeId, timeout: Duration) -> Self {
        Self {
            node,
            timeout,
            timeout_with_backup: None,
            since: BTreeMap::new(),
        }
    }

    /// Sets each client's timeout in a cluster of several regions.
    #[must_use]
    pub fn with_backup(
        mut self,
        timeout_of: impl Fn(&Client) -> Duration + Send + Sync + 'static,
    ) -> Self {
        self.timeout_with_backup = Some(Box::new(timeout_of));
        self
    }

    /// Returns the number of local participants without a session.
    #[must_use]
    pub fn count(&self) -> usize {
        self.since.len()
    }

    /// Returns the participants that have had no session for the resume timeout. Each tick returns
    /// them again until they leave or get a session.
    pub fn tick(
        &mut self,
        now: Instant,
        state: &State,
        has_session: impl Fn(&RoomName, &ParticipantSid) -> bool,
    ) -> Vec<Orphan> {
        let mut since = BTreeMap::new();
        let mut due = Vec::new();
        for room in state.rooms_at(self.node) {
            for participant in room.participants.at(self.node) {
                if has_session(&room.name, &participant.sid) || state.is_node_recorder(participant)
                {
                    continue;
                }
                let key = (room.name.clone(), participant.sid.clone());
                // A new epoch restarts the timeout, because the participant has moved in the
                // meantime.
                let begun = match self.since.get(&key) {
                    Some((epoch, begun)) if *epoch == participant.epoch => *begun,
                    _ => now,
                };
                let timeout = match &self.timeout_with_backup {
                    Some(timeout_of) if state.regions.others().next().is_some() => {
                        timeout_of(&participant.client)
                    }
                    _ => self.timeout,
                };
                if now.saturating_duration_since(begun) >= timeout {
                    due.push(orphan(&room.name, participant));
                }
                since.insert(key, (participant.epoch, begun));
            }
        }
        self.since = since;
        due
    }
}

fn orphan(room: &RoomName, participant: &Participant) -> Orphan {
    Orphan {
        room: room.clone(),
        identity: participant.identity.clone(),
        sid: participant.sid.clone(),
        epoch: participant.epoch,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::World;
    use crate::fixture::regions::Site;

    const TIMEOUT: Duration = Duration::from_secs(20);

    #[test]
    fn participant_without_a_session_is_due_for_removal_after_the_resume_timeout() {
        let world = World::new();
        let mut orphans = Orphans::new(NodeId(1), TIMEOUT);
        let start = Instant::now();
        let mut tick = |after, has: bool| orphans.tick(start + after, &world.state, |_, _| has);
        assert_eq!(tick(Duration::ZERO, false), []);
        assert_eq!(tick(TIMEOUT - Duration::from_millis(1), false), []);
        let due = tick(TIMEOUT, false);
        assert_eq!(due.len(), 1);
        assert!(due[0].is_unchanged(&world.state, NodeId(1)));
        // One tick in which the participant has a session is enough to reset the timeout.
        assert_eq!(tick(TIMEOUT, true), []);
        assert_eq!(tick(TIMEOUT, false), []);
        assert_eq!(tick(TIMEOUT * 2, false).len(), 1);
        assert_eq!(orphans.count(), 1);
    }

    #[test]
    fn client_with_a_longer_ping_timeout_has_longer_to_resume_only_among_several_regions() {
        let mut site = Site::cluster(2).remove(0);
        site.done(flotilla_model::fixture::join("r", "a", 1));
        for (state, timeout) in [(&World::new().state, TIMEOUT), (&site.state, 2 * TIMEOUT)] {
            let mut orphans = Orphans::new(NodeId(1), TIMEOUT).with_backup(|_| 2 * TIMEOUT);
            let start = Instant::now();
            let mut due = |after| orphans.tick(start + after, state, |_, _| false).len();
            assert_eq!(
                [Duration::ZERO, timeout * 9 / 10, timeout].map(&mut due),
                [0, 0, 1]
            );
        }
    }

    #[test]
    fn previous_home_does_not_time_out_a_disconnected_participant_after_a_takeover() {
        let mut world = World::new();
        let mut orphans = Orphans::new(NodeId(1), TIMEOUT);
        let start = Instant::now();
        assert_eq!(orphans.tick(start, &world.state, |_, _| false), []);
        let due = orphans.tick(start + TIMEOUT, &world.state, |_, _| false);
        world.rehome(2);
        assert!(!due[0].is_unchanged(&world.state, NodeId(1)));
        assert_eq!(
            orphans.tick(start + TIMEOUT, &world.state, |_, _| false),
            []
        );
        assert_eq!(orphans.count(), 0);
        // Move the participant back to node 1, which gives the participant a new epoch. The resume
        // timeout must restart, and `due[0]` must stay outdated.
        world.rehome(1);
        assert!(!due[0].is_unchanged(&world.state, NodeId(1)));
        assert_eq!(
            orphans.tick(start + TIMEOUT, &world.state, |_, _| false),
            []
        );
        let after = start + TIMEOUT * 2;
        assert_eq!(orphans.tick(after, &world.state, |_, _| false).len(), 1);
        // A node ignores participants whose home is another node.
        let mut others = Orphans::new(NodeId(2), TIMEOUT);
        assert_eq!(others.tick(after, &world.state, |_, _| false), []);
        assert_eq!(others.count(), 0);
    }
}
