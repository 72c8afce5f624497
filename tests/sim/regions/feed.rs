//! Simulates the replication stream from one region to another: delayed batches of changes,
//! interrupted by cut links and restarts.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use flotilla_model::State;
use flotilla_model::command::Command;
use flotilla_model::encoding::{decode_batch, encode_batch};
use flotilla_model::export::{Batch, Key, Record};
use flotilla_model::id::Epoch;
use flotilla_model::participant::LeaveReason;

use super::{Ms, RegionBug, Simulation};
use crate::time::Time;

const HEARTBEAT: Ms = 500;
const INDEX_INTERVAL: Ms = 200;

#[derive(Default)]
pub(super) struct Feed {
    delay: Ms,
    pub(super) cut_until: Ms,
    /// Whether to drop the next non-empty batch, as an injected fault.
    pub(super) skips: bool,
    /// Time at which the replication stream was last interrupted.
    pub(super) broken_at: Ms,
    /// Arrival time of the last batch of replicated changes.
    pub(super) heard_at: Ms,
    sent: State,
    sent_at: Ms,
    /// The exporting region's state as of the last batch that the importing region received.
    received: State,
    in_flight: VecDeque<(Ms, Vec<u8>, State)>,
}

impl Feed {
    pub(super) fn new(delay: Ms) -> Self {
        Self {
            delay,
            ..Self::default()
        }
    }

    /// Simulates a reconnect: drops the batches in flight and continues after the last batch that
    /// arrived.
    fn reopen(&mut self, now: Ms) {
        self.in_flight.clear();
        if self.sent.revision != self.received.revision {
            self.sent = self.received.clone();
        }
        self.broken_at = now;
    }

    /// Restarts the replication stream, so that the source region resends its whole exported state.
    pub(super) fn restart(&mut self, now: Ms) {
        self.received = State::default();
        self.reopen(now);
    }
}

impl Simulation {
    pub(super) fn step_feed(&mut self, from: usize, to: usize) {
        let now = self.now;
        let is_late = self.has(RegionBug::LateBatches);
        let exporter = &self.regions[from];
        let importer = &self.regions[to];
        let feed = &mut self.feeds[from][to];
        let is_known = feed.heard_at > 0 || importer.site.state.region(&exporter.site.name).is_ok();
        if !exporter.is_up() || !importer.is_up() || !is_known || now < feed.cut_until {
            return feed.reopen(now);
        }
        let state = &exporter.site.state;
        let is_due = state.regions.changed_for(&importer.site.name) > feed.sent.revision
            || state.revision > feed.sent.revision && now >= feed.sent_at + INDEX_INTERVAL;
        if now >= feed.sent_at + HEARTBEAT || is_due && !is_late {
            let batch = state
                .export_since(&feed.sent, &importer.site.name)
                .expect("has regions");
            feed.sent = state.clone();
            feed.sent_at = now;
            if batch.records.is_empty() || !std::mem::take(&mut feed.skips) {
                feed.in_flight
                    .push_back((now + feed.delay, encode_batch(&batch), state.clone()));
            } else {
                feed.broken_at = now;
            }
        }
        while let Some((_, bytes, state)) = self.feeds[from][to]
            .in_flight
            .pop_front_if(|(due, ..)| *due <= now)
        {
            self.receive(from, to, decode_batch(&bytes).expect("decodes"), state);
        }
    }

    fn receive(&mut self, from: usize, to: usize, mut batch: Batch, state: State) {
        self.plant(from, to, &mut batch);
        let name = self.regions[from].site.name.clone();
        let now = self.instant();
        let told = if self.has(RegionBug::ConflictsNotRetried) {
            self.base.instant(Time(0))
        } else {
            now
        };
        let importer = &mut self.regions[to];
        let feed = &mut self.feeds[from][to];
        if importer.site.import(told, &name, batch).is_ok() {
            importer
                .seen
                .round_trips
                .insert(name.clone(), Duration::from_millis(2 * feed.delay));
            importer.seen.last_batch_at.insert(name, now);
            feed.received = state;
            feed.heard_at = self.now;
        } else {
            feed.reopen(self.now);
            self.cover("gap refused");
        }
    }

    fn plant(&mut self, from: usize, to: usize, batch: &mut Batch) {
        match self.bug {
            Some(RegionBug::GapIgnored) => batch.after = self.feeds[from][to].received.revision,
            Some(RegionBug::NoTombstones) => batch
                .records
                .retain(|record| !matches!(record, Record::Tombstone(..))),
            Some(RegionBug::IndexKept) => {
                batch.withdrawn.retain(|key| !matches!(key, Key::Index(_)))
            }
            Some(RegionBug::WithdrawnLeaves) => {
                let name = self.regions[from].site.name.clone();
                let site = &mut self.regions[to].site;
                for key in batch.withdrawn.clone() {
                    if let Key::Participant(room, identity) = key
                        && site
                            .participant(room.name(), identity.as_str())
                            .is_some_and(|p| p.presence.is_from(&name))
                    {
                        site.done(Command::Leave {
                            room,
                            identity,
                            sid: None,
                            reason: LeaveReason::Unknown,
                            revoke_before: None,
                            epoch: None,
                        });
                    }
                }
            }
            _ => {}
        }
        for record in &mut batch.records {
            match (self.bug, record) {
                (Some(RegionBug::OrphansExported), Record::Participant(_, orphan)) => {
                    Arc::make_mut(orphan).presence.awaits_client = false
                }
                (Some(RegionBug::TermNotRaised), Record::Participant(_, moved))
                    if moved.epoch.term() > 0 =>
                {
                    Arc::make_mut(moved).epoch = Epoch(1_000_000);
                }
                _ => {}
            }
        }
    }
}
