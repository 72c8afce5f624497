//! The periodic work for audiences: reports, counts, timeouts, and the copy of the webhook state.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::audience::reports::{INTERVAL, RESERVATION, recipients};
use flotilla_control::audience::webhooks::{Change, Presence, Process};
use flotilla_control::audience::{Arrival, IdentityHash};
use flotilla_control::drain;
use flotilla_model::cluster::NodeState;
use flotilla_model::id::{NodeId, RoomName, UnixMillis};
use flotilla_model::participant::LeaveReason;
use flotilla_model::webhook::{Outbox, QueuedEvent, Receiver};
use flotilla_signal::proto::ParticipantInfo;
use prost::Message as _;

use super::Now;
use crate::Rooms;
use crate::inbox::{Inbox, Update};
use crate::link::proto::viewer_checkpoint::{self, change::Kind};
use crate::link::{Body, Outgoing, proto};
use crate::receipt::Receipt;

/// How long a node stays among a room's audience nodes after its last viewer.
const LINGER: Duration = Duration::from_secs(20);
/// Minimum interval between two counts that the sessions are told.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);
/// Size above which the changes for a standby are split into several frames, in bytes.
const CHECKPOINT_BYTES_MAX: usize = 256 << 10;
/// Size above which the senders' further updates wait for the next report, in bytes.
const SENDERS_BYTES_MAX: usize = 128 << 10;

impl<I: Inbox> Rooms<I> {
    /// Sends the reports, and ends what has timed out.
    pub(crate) fn tick_audiences(&mut self, now: Now) {
        self.audiences.wall = now.wall;
        if self
            .audiences
            .tick_at
            .take_if(|at| *at <= now.instant)
            .is_none()
        {
            return;
        }
        let is_due = |(due, ..): &mut (Instant, _, _)| *due <= now.instant;
        while let Some((_, name, arrival)) = self.audiences.detached.pop_front_if(is_due) {
            let viewer = self
                .audience(&name)
                .and_then(|one| one.with_hash(arrival.identity));
            if let Some(viewer) = viewer.filter(|viewer| viewer.arrival == arrival) {
                let sid = viewer.record.sid.clone();
                self.remove_viewer(now, &name, &sid, LeaveReason::SignalClose);
            }
        }
        for name in self.audiences.rooms.clone() {
            self.tick_audience(now.instant, &name);
        }
        let audiences = &mut self.audiences;
        let regions = &self.state.regions;
        let unreachable = &mut audiences.unreachable_since;
        unreachable.retain(|name, _| regions.is_unreachable(name));
        for (name, _) in regions
            .others()
            .filter(|(name, _)| regions.is_unreachable(name))
        {
            unreachable.entry(name.clone()).or_insert(now.wall);
        }
        audiences.webhooks.tick(now.instant, now.wall, &self.state);
        let is_watching = !audiences.unreachable_since.is_empty();
        if !audiences.rooms.is_empty() || !audiences.webhooks.is_idle() || is_watching {
            audiences.tick_at = Some(now.instant + INTERVAL);
        }
    }

    fn tick_audience(&mut self, now: Instant, name: &RoomName) {
        let local = self.rooms.get_mut(name);
        let Some((local, room)) = local.zip(self.state.rooms.get(name)) else {
            self.audiences.rooms.remove(name);
            return;
        };
        let lag_ms = local.measure_lag(now, self.node);
        let Some(audience) = &mut local.audience else {
            return;
        };
        audience.reports.note_waiting(audience.chat.tick(now));
        let mut senders = Vec::new();
        let mut bytes = 0;
        while bytes < SENDERS_BYTES_MAX
            && let Some((_, info)) = audience.unreported.pop_first()
        {
            bytes += info.encoded_len();
            senders.push(info.encode_to_vec().into());
            audience.reports.request_report();
        }
        if let Some(report) = audience.reports.tick(now, &self.state, room) {
            let mut arrivals = Vec::with_capacity(report.arrivals.len() * ARRIVAL_LEN);
            arrivals.extend(report.arrivals.iter().flat_map(write_arrival));
            let report = proto::AudienceReport {
                room: name.key().to_owned(),
                viewers: report.viewers,
                broadcasts: report.broadcasts[0],
                lossy_broadcasts: report.broadcasts[1],
                arrivals: arrivals.into(),
                senders,
                lag_ms,
                ended: report
                    .ended
                    .iter()
                    .flat_map(|(node, session)| [node.0, *session])
                    .collect(),
            };
            self.outgoing
                .extend(recipients(&self.state, name, self.node).map(|to| {
                    Outgoing::new(&self.state, to, Body::AudienceReport(report.clone()), true)
                }));
        }
        let wall = self.audiences.wall;
        for (region, since) in &self.audiences.unreachable_since {
            if since.after(RESERVATION.as_millis() as u64) < wall {
                audience.senders.expire(now, |home| {
                    self.state
                        .node(home)
                        .is_some_and(|home| home.region == *region)
                });
            }
        }
        let bytes_max = match self.audiences.deliveries_per_second {
            0 => usize::MAX,
            deliveries => {
                audience.reports.packet_rate(deliveries) as usize * super::chat::PACKET_BYTES / 2
            }
        };
        let changes = audience
            .senders
            .tick(now, wall, room, bytes_max)
            .map(Arc::new);
        let has_senders = !audience.senders.is_idle()
            || !audience.unreported.is_empty()
            || audience.chat.has_waiting();
        let viewers = audience.reports.viewers();
        let count = viewers.saturating_add(room.participants.counts().visible);
        let (announced, at) = audience.announced;
        let is_over = room.audience_nodes().is_empty() && audience.reports.is_empty();
        let is_due = at + COUNT_INTERVAL <= now || announced == 0 || is_over;
        if is_due && (audience.reports.take_changed() || count != announced) {
            audience.announced = (count, now);
            for inbox in local.inboxes() {
                inbox.update(Update::Refresh(Arc::clone(room), viewers));
            }
        }
        if let Some(changes) = changes {
            for inbox in local.inboxes() {
                inbox.update(Update::Senders(Arc::clone(&changes)));
            }
        }
        if is_over && !has_senders {
            local.audience = None;
            self.audiences.rooms.remove(name);
        }
    }

    pub(crate) fn handle_report(
        &mut self,
        instant: Instant,
        from: NodeId,
        report: &proto::AudienceReport,
    ) {
        let now = Now {
            instant,
            wall: self.audiences.wall,
        };
        let (arrivals, rest) = report.arrivals.as_chunks::<ARRIVAL_LEN>();
        if !rest.is_empty() {
            self.malformed += 1;
            return;
        }
        let name = RoomName::from_key(report.room.clone());
        if self.state.rooms.contains_key(&name) {
            let super::Audience {
                reports,
                senders,
                lags,
                ..
            } = self.audience_or_new(now.instant, &name);
            lags.handle_report(now.instant, from, report.lag_ms);
            for info in report
                .senders
                .iter()
                .flat_map(|one| ParticipantInfo::decode(&one[..]))
            {
                senders.handle_update(now.instant, info);
            }
            let broadcasts = [report.broadcasts, report.lossy_broadcasts];
            reports.handle_report(now.instant, from, &report.viewers, broadcasts);
            for arrival in arrivals.iter().map(read_arrival) {
                reports.handle_arrival(from, &arrival);
                senders.handle_arrival(arrival.session, from);
            }
            for [node, session] in report.ended.as_chunks().0 {
                reports.handle_ended(from, (NodeId(*node), *session));
            }
        }
        for arrival in arrivals {
            self.handle_arrival(now, &name, &read_arrival(arrival));
        }
    }

    /// Returns the rooms whose audience nodes this node should leave, because it has had no viewer
    /// for a while. It admits no viewers to them until [`Self::end_leaving`].
    pub fn begin_leaving(&mut self, now: Instant) -> Vec<RoomName> {
        let own = self.state.node(self.node);
        let is_draining = own.is_some_and(|own| own.state == NodeState::Draining);
        let mut vacant = Vec::new();
        for name in &self.audiences.rooms {
            let room = self.state.rooms.get(name);
            let local = self.rooms.get_mut(name);
            if let Some(audience) = local.and_then(|local| local.audience.as_mut())
                && room.is_some_and(|room| room.audience_nodes().contains(&self.node))
                && audience.viewers.is_empty()
                && (is_draining || audience.used_at + LINGER <= now)
            {
                audience.is_leaving = true;
                vacant.push(name.clone());
            }
        }
        vacant
    }

    /// Ends the state that [`Self::begin_leaving`] began for a room.
    pub fn end_leaving(&mut self, now: Instant, name: &RoomName) {
        if let Some(audience) = self
            .rooms
            .get_mut(name)
            .and_then(|one| one.audience.as_mut())
        {
            audience.is_leaving = false;
            audience.used_at = now;
        }
    }

    /// Asks up to `count` viewers to resume on another node. Returns how many it asked.
    pub fn drain_viewers(&mut self, now: Instant, count: usize) -> usize {
        let mut asked = 0;
        for name in &self.audiences.rooms {
            let audience = self
                .rooms
                .get_mut(name)
                .and_then(|one| one.audience.as_mut());
            let viewers = audience
                .into_iter()
                .flat_map(|one| one.viewers.values_mut());
            let due = viewers.filter(|one| {
                one.drained_at
                    .is_none_or(|at| at + drain::RETRY_INTERVAL <= now)
            });
            for viewer in due.take(count - asked) {
                viewer.drained_at = Some(now);
                viewer
                    .inbox
                    .as_ref()
                    .inspect(|one| one.update(Update::Drain));
                asked += 1;
            }
        }
        asked
    }

    /// Whether the viewers' webhook state has changed since the last [`Self::copy_webhooks`].
    #[must_use]
    pub fn has_webhook_changes(&self) -> bool {
        self.audiences.webhooks.has_changes(&self.state)
    }

    /// Sends the changes of the viewers' webhook state to the standby, and returns the events that
    /// await delivery. `receipt` lives until the standby has them.
    pub fn copy_webhooks(&mut self, receipt: &Receipt) -> Outbox {
        for ((to, boot), changes) in self.audiences.webhooks.take_changes(&self.state) {
            let mut changes = changes.iter().map(write_change).peekable();
            while changes.peek().is_some() {
                let mut part = Vec::new();
                let mut bytes = 0;
                while let Some(change) = changes.next_if(|_| bytes < CHECKPOINT_BYTES_MAX) {
                    bytes += change.encoded_len();
                    part.push(change);
                }
                let body = Body::ViewerCheckpoint(proto::ViewerCheckpoint { changes: part });
                self.outgoing.push(Outgoing {
                    boot,
                    receipt: Some(receipt.clone()),
                    ..Outgoing::new(&self.state, to, body, true)
                });
            }
        }
        self.audiences.webhooks.outbox().clone()
    }

    /// Removes a viewer's webhook event that was delivered or refused.
    pub fn confirm_webhook(&mut self, receiver: &Receiver, number: u64) {
        self.audiences.webhooks.confirm(receiver, number);
    }

    pub(crate) fn handle_checkpoint(
        &mut self,
        now: Instant,
        from: Process,
        checkpoint: proto::ViewerCheckpoint,
    ) {
        let changes: Option<Vec<_>> = checkpoint.changes.into_iter().map(read_change).collect();
        self.malformed += u64::from(changes.is_none());
        let audiences = &mut self.audiences;
        audiences
            .webhooks
            .handle_changes(from, changes.unwrap_or_default());
        audiences.tick_at.get_or_insert(now + INTERVAL);
    }
}

/// Size of an encoded [`Arrival`]: its four fields as big-endian 64-bit numbers.
const ARRIVAL_LEN: usize = 32;

fn write_arrival(arrival: &Arrival) -> impl Iterator<Item = u8> + use<> {
    let Arrival {
        identity,
        joined_at,
        session,
        arrived_at,
    } = *arrival;
    let fields = [identity.0, joined_at.0, session, arrived_at.0];
    fields.into_iter().flat_map(u64::to_be_bytes)
}

fn read_arrival(bytes: &[u8; ARRIVAL_LEN]) -> Arrival {
    let field = |at: usize| u64::from_be_bytes(bytes.as_chunks().0[at]);
    Arrival {
        identity: IdentityHash(field(0)),
        joined_at: UnixMillis(field(1)),
        session: field(2),
        arrived_at: UnixMillis(field(3)),
    }
}

fn write_change(change: &Change) -> viewer_checkpoint::Change {
    let event = |receiver: &Receiver, event: &QueuedEvent| {
        let bytes = minicbor::to_vec((receiver, event));
        bytes.expect("writing to memory cannot fail").into()
    };
    let kind = match change {
        Change::Reset => Kind::Reset(true),
        Change::Present(one) => Kind::Present(viewer_checkpoint::Present {
            arrival: write_arrival(&one.arrival).collect(),
            departure: one
                .departure
                .iter()
                .map(|(to, one)| event(to, one))
                .collect(),
        }),
        Change::Absent(identity) => Kind::Absent(identity.0),
        Change::Queued(number, to, one) => Kind::Queued(viewer_checkpoint::Queued {
            number: *number,
            event: event(to, one),
        }),
        Change::Posted(number) => Kind::Posted(*number),
    };
    viewer_checkpoint::Change { kind: Some(kind) }
}

fn read_change(change: viewer_checkpoint::Change) -> Option<Change> {
    let event = |bytes: &[u8]| {
        let (receiver, event): (Receiver, QueuedEvent) = minicbor::decode(bytes).ok()?;
        Some((receiver, Arc::new(event)))
    };
    Some(match change.kind? {
        Kind::Reset(_) => Change::Reset,
        Kind::Present(one) => Change::Present(Arc::new(Presence {
            arrival: read_arrival(one.arrival.as_array()?),
            departure: one
                .departure
                .iter()
                .map(|one| event(one))
                .collect::<Option<_>>()?,
        })),
        Kind::Absent(identity) => Change::Absent(IdentityHash(identity)),
        Kind::Queued(one) => {
            let (receiver, event) = event(&one.event)?;
            Change::Queued(one.number, receiver, event)
        }
        Kind::Posted(number) => Change::Posted(number),
    })
}
