//! Executes the steps of the production [`Resume`] on a simulated node, as the server's `api/resume` does.
//!
//! The simulator has one region and no viewers, and its nodes pass no client on.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::resume::{Client, Home, Record, Resume, Step, View};
use flotilla_model::id::NodeId;
use flotilla_signal::connect::Connect;
use flotilla_signal::session::may_adopt;

use crate::node::{FAILURE_TIMEOUT, Reader};
use crate::world::World;

/// A resume that its node has not answered yet.
#[derive(Debug)]
pub struct PendingResume {
    resume: Resume,
    resuming: Client,
    /// Index of the client in `World::clients`.
    client: usize,
    connection: u64,
    connect: Box<Connect>,
    arrived: Instant,
    /// The revision that the node's sessions must reach before the next step.
    revision: u64,
}

impl World {
    /// Handles a WebSocket upgrade request that asks to resume.
    pub fn begin_resume(&mut self, id: u64, client: usize, connection: u64, connect: Box<Connect>) {
        let resuming = Client {
            room: connect.claims.room_name(),
            identity: connect.claims.identity().into(),
            sid: (connect.parameters.reconnect.as_ref()).and_then(|one| one.sid.clone()),
            is_viewer: false,
            reattaches: false,
        };
        let arrived = self.instant();
        let pending = PendingResume {
            resume: Resume::new(resuming.clone(), arrived, Duration::ZERO),
            resuming,
            client,
            connection,
            connect,
            arrived,
            revision: 0,
        };
        self.advance_resume(id, Box::new(pending));
    }

    /// Polls the resumes that wait.
    pub fn resumes_tick(&mut self, id: u64) {
        for pending in std::mem::take(&mut self.process(id).resumes) {
            self.advance_resume(id, Box::new(pending));
        }
    }

    /// Executes a resume's steps until it waits or ends.
    pub fn advance_resume(&mut self, id: u64, mut pending: Box<PendingResume>) {
        let PendingResume {
            client, connection, ..
        } = *pending;
        while self.process(id).fed >= pending.revision {
            match self.poll_resume(id, &mut pending) {
                Step::FindRegion
                | Step::FindNode { .. }
                | Step::RegainContact(_)
                | Step::ResumeViewer => {}
                Step::Wait => {
                    self.observer.coverage.resume_waits += 1;
                    break;
                }
                Step::FollowLog => pending.revision = self.node(id).replica.state().revision.0,
                Step::Read(until) => {
                    let within = (until - self.instant()).as_micros() as u64;
                    return self.read(id, Reader::Resume(pending), Some(within));
                }
                Step::Adopt(participant) => {
                    let connect = Connect::clone(&pending.connect);
                    if self.adopt(id, client, connection, connect, participant) {
                        return;
                    }
                }
                Step::Continue => {
                    return self.resume_here(id, client, connection, &pending.connect);
                }
                Step::Refuse(_) => return self.refuse_resume(id, client, connection),
            }
        }
        self.process(id).resumes.push(*pending);
    }

    fn poll_resume(&mut self, id: u64, pending: &mut PendingResume) -> Step {
        let now = self.instant();
        let state = Arc::clone(self.node(id).replica.state());
        let voters = self.node(id).replica.members().voters.clone();
        let process = &*self.process(id);
        let Client {
            room,
            identity,
            sid,
            ..
        } = &pending.resuming;
        let Connect { claims, parameters } = &*pending.connect;
        let home_of = |node: NodeId| match process.liveness.of(node) {
            _ if node.0 == id => Home::Here,
            Some(peer) if peer.last_seen > Some(pending.arrived) => Home::Responds,
            Some(peer) if !peer.is_gone(now) && now < peer.last() + 2 * FAILURE_TIMEOUT => {
                Home::Silent
            }
            _ => Home::Unreachable,
        };
        let participant = (state.rooms.get(room))
            .and_then(|room| room.participants.get(identity))
            .filter(|one| {
                let reconnect = parameters.reconnect.as_ref();
                reconnect.is_some_and(|reconnect| may_adopt(claims, reconnect, room, one))
            });
        let heard = voters
            .iter()
            .filter(|voter| home_of(NodeId(**voter)) != Home::Unreachable);
        let view = View {
            now,
            state: &state,
            record: participant.map(|participant| Record {
                participant,
                // Every fourth client stands for a recorder.
                needs_stable_ssrcs: pending.client.is_multiple_of(4),
                home: home_of(participant.home),
            }),
            has_session: process.rooms.find(room, identity, sid.as_ref()).is_some(),
            is_revoked: claims.check_revocation(&state).is_err(),
            lacks_lease: process.open && !process.lease.holds(now),
            hears_majority: heard.count() > voters.len() / 2,
            is_isolated: false,
        };
        pending.resume.poll(&view)
    }
}
