//! Knows from when on a resuming viewer may lack messages.
//!
//! A viewer has no checkpoints. Each node therefore reports one time, up to which all its viewers of a room have
//! acknowledged everything. A new home replays the later messages, because a repeat is better than a hole.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::id::{NodeId, RoomName, UnixMillis};
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;
use flotilla_signal::token::ViewerClaim;

use super::{Now, Refusal};
use crate::inbox::Inbox;
use crate::link::{age_ms, ago};
use crate::replay::age;
use crate::{LocalRoom, Rooms};

/// How long a message may have been on its way to the previous home, and how far clocks may differ.
const TRANSIT_MAX: Duration = Duration::from_secs(2);

/// The lag of a room's viewers on each node.
#[derive(Default)]
pub(super) struct Lags {
    /// When each node's last report arrived, and the time that it named.
    reported: BTreeMap<NodeId, (Instant, Option<Instant>)>,
    /// The earliest time of the viewers that have gone in this interval and in the last. They may be resuming.
    gone: [Option<Option<Instant>>; 2],
}

impl Lags {
    pub(super) fn note_gone(&mut self, settled_at: Option<Instant>) {
        self.gone[0] = Some(self.gone[0].map_or(settled_at, |other| other.min(settled_at)));
    }

    pub(super) fn handle_report(&mut self, now: Instant, from: NodeId, lag_ms: Option<u32>) {
        if let Some(lag) = lag_ms {
            self.reported.insert(from, (now, ago(now, lag)));
        }
    }
}

impl<I: Inbox> LocalRoom<I> {
    /// Returns the lag of the local viewers for a report, unless there are none. Call it once per interval.
    pub(super) fn measure_lag(&mut self, now: Instant, node: NodeId) -> Option<u32> {
        let audience = self.audience.as_mut()?;
        for (sid, viewer) in &mut audience.viewers {
            let client = self.clients.get_mut(sid);
            if let Some((at, had_messages)) = client.and_then(|one| one.poll_settled(now)) {
                viewer.settled_at = Some(at);
                if had_messages {
                    audience.reports.request_report();
                }
            }
        }
        let lags = &mut audience.lags;
        let present = audience.viewers.values().map(|viewer| viewer.settled_at);
        let earliest = present.chain(lags.gone.into_iter().flatten()).min();
        lags.gone = [None, lags.gone[0]];
        let lag = earliest.map(|at| at.map_or(u32::MAX, |at| age_ms(now, at)));
        lags.handle_report(now, node, lag);
        lag
    }
}

impl<I: Inbox> Rooms<I> {
    /// Adds a viewer that resumes with `claim`, and replays what it may have missed. Returns its room, and the last
    /// of its own messages that this node has had.
    ///
    /// # Errors
    /// See [`Refusal`]. A newer session of the identity makes a resume stale.
    pub fn resume_viewer(
        &mut self,
        now: Now,
        name: &RoomName,
        (record, claim): (&Arc<Participant>, &ViewerClaim),
        inbox: I,
    ) -> Result<(Arc<Room>, u32), Refusal> {
        let former = NodeId(claim.node);
        let before = |at| now.instant.checked_sub(age(now.wall, at));
        let issued_at = before(UnixMillis(claim.issued_at_ms));
        let report = self
            .audience(name)
            .and_then(|one| one.lags.reported.get(&former));
        // A report from before the viewer came to that node says nothing about it.
        let report = report.filter(|(heard_at, _)| issued_at < heard_at.checked_sub(TRANSIT_MAX));
        let settled_at = report.and_then(|(_, at)| (*at)?.checked_sub(TRANSIT_MAX));
        let since = settled_at.max(before(record.joined_at));
        let room = self.add_viewer(now, name, record, inbox, since)?;
        if self.numbers_all {
            self.replay_to_viewer(now.instant, name, record, (former, since));
        }
        Ok((
            room,
            self.claim_reply(now.instant, name, &record.sid)
                .last_sequence,
        ))
    }
}
