//! Turns what a node measures into rows: its clients' bytes and hops, and its viewers, which the log lacks.
//!
//! The node's `stats` task owns the [`Measurer`]. Each sum has this process in its key and only grows, so a
//! takeover counts nothing twice.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use flotilla_control::stats::{History, SAMPLE_INTERVAL};
use flotilla_model::id::{NodeId, RoomName, RoomSid};
use flotilla_model::participant::{LeaveReason, Participant};

use crate::hops;
use crate::row::{self, Amount, Kind, Phase, Row, Stay, Visit, encode, storable};
use crate::time::{DAY_MS, by_day, day_of};

/// Number of viewers of one session that get rows of their own on each node.
const LISTED_MAX: u64 = 500;
const SAMPLE_MS: u64 = SAMPLE_INTERVAL.as_millis() as u64;
/// A healthy visit is written with every second sample.
const WRITE_MS: u64 = SAMPLE_MS * 3 / 2;
/// After a longer pause of this node, its viewers have resumed elsewhere.
const PAUSE_MS: u64 = 2 * SAMPLE_MS;

/// A client that a session has begun to serve.
#[derive(Clone, Debug)]
pub struct Client {
    /// Its room.
    pub room: RoomName,
    /// The room's sid.
    pub session: RoomSid,
    /// Its record.
    pub participant: Arc<Participant>,
    /// Whether it is outside the log.
    pub is_viewer: bool,
}

/// The open visits and the sums of one process.
#[derive(Debug)]
pub struct Measurer {
    node: NodeId,
    region: String,
    writer: String,
    visits: HashMap<u64, Open>,
    /// By project, day and kind of participant.
    usage: BTreeMap<(String, u64, String), Sum>,
    audiences: HashMap<String, Audience>,
    /// The version of the next rows of sums.
    version: u64,
    rows: Vec<Row>,
}

#[derive(Debug)]
struct Open {
    /// The visit's row, without body and detail.
    row: Row,
    shard: usize,
    kind: String,
    /// The row of a viewer's stay. The log has those of the others.
    viewer: Option<Box<(Row, Stay)>>,
    is_listed: bool,
    /// The bytes in and out that no sum has yet.
    uncounted: [u64; 2],
    counted_at: u64,
    written_at: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Sum {
    amount: Amount,
    bytes: [u64; 2],
    is_changed: bool,
}

impl Sum {
    const fn add(&mut self, ms: i64, [bytes_in, bytes_out]: [u64; 2]) {
        self.amount.ms += ms;
        self.bytes = [self.bytes[0] + bytes_in, self.bytes[1] + bytes_out];
        self.is_changed |= ms != 0 || bytes_in + bytes_out > 0;
    }

    /// Completes `row` if the sum has changed since the last call.
    fn take(&mut self, row: impl FnOnce() -> Row) -> Option<Row> {
        std::mem::take(&mut self.is_changed).then(|| Row {
            bytes_in: self.bytes[0],
            bytes_out: self.bytes[1],
            body: encode(&self.amount),
            ..row()
        })
    }
}

/// The viewers of one session.
#[derive(Debug)]
struct Audience {
    project: String,
    began_at: u64,
    seen_at: u64,
    listed: u64,
    unlisted: Sum,
}

impl Measurer {
    /// Creates the measurer of a node. `writer` tells its process from all others.
    #[must_use]
    pub fn new(node: NodeId, region: String, writer: String) -> Self {
        Self {
            node,
            region,
            writer,
            visits: HashMap::new(),
            usage: BTreeMap::new(),
            audiences: HashMap::new(),
            version: 0,
            rows: Vec::new(),
        }
    }

    /// Begins the visit that the caller numbers `key`. A further call tells of a viewer's promotion.
    pub fn begin(&mut self, now: u64, key: u64, shard: usize, client: &Client) {
        let one = &client.participant;
        let mut stay = Stay::of(one);
        if let Some(open) = self.visits.get_mut(&key) {
            // The log's meter now counts from the join.
            if !client.is_viewer && open.viewer.take().is_some() {
                for (day, ms) in by_day(one.joined_at.0, open.counted_at) {
                    let key = (open.row.project.clone(), day, open.kind.clone());
                    (self.usage.entry(key).or_default()).add(-ms.cast_signed(), [0; 2]);
                }
                open.kind = stay.kind;
                open.is_listed = true;
            }
            return;
        }
        let row = Row {
            session: client.session.to_string(),
            kind: Kind::VISIT,
            key: format!("{}/{}/{now:x}", one.sid, self.node),
            project: client.room.project().to_string(),
            region: self.region.clone(),
            at: now,
            ..Row::default()
        };
        let viewer = client.is_viewer.then(|| {
            row::VIEWER.clone_into(&mut stay.kind);
            let row = Row {
                kind: Kind::STAY,
                key: one.sid.to_string(),
                name: storable(one.identity.as_str()),
                at: one.joined_at.0,
                ..row.clone()
            };
            Box::new((row, stay.clone()))
        });
        let open = Open {
            is_listed: !client.is_viewer || self.list_viewer(now, &row, one),
            row,
            shard,
            kind: stay.kind,
            viewer,
            uncounted: [0; 2],
            counted_at: now,
            written_at: 0,
        };
        if open.is_listed {
            self.rows.extend(open.viewer_row(now, None));
        }
        self.visits.insert(key, open);
    }

    fn list_viewer(&mut self, now: u64, row: &Row, viewer: &Participant) -> bool {
        let audience = self.audiences.entry(row.session.clone());
        let audience = audience.or_insert_with(|| Audience {
            project: row.project.clone(),
            began_at: now,
            seen_at: now,
            listed: 0,
            unlisted: Sum::default(),
        });
        audience.listed += 1;
        // An earlier node has counted a viewer that resumes here.
        if audience.listed > LISTED_MAX && now < viewer.joined_at.0 + SAMPLE_MS {
            audience.unlisted.amount.count += 1;
        }
        audience.listed <= LISTED_MAX
    }

    /// Adds bytes from and to the client of a visit.
    pub fn count(&mut self, key: u64, bytes_in: u64, bytes_out: u64) {
        if let Some(open) = self.visits.get_mut(&key) {
            open.uncounted = [open.uncounted[0] + bytes_in, open.uncounted[1] + bytes_out];
        }
    }

    /// Returns the visits of a shard. Each needs a [`Self::sample`] after the shard's samples.
    #[must_use]
    pub fn visits_of(&self, shard: usize) -> Vec<u64> {
        let visits = self.visits.iter().filter(|(_, open)| open.shard == shard);
        visits.map(|(key, _)| *key).collect()
    }

    /// Counts a visit until `now`, and writes it if that is due or it has an `end`. `measured` must still have it.
    pub fn sample(&mut self, now: u64, key: u64, measured: &History, end: Option<LeaveReason>) {
        let Some(open) = self.visits.get_mut(&key) else {
            return;
        };
        let bytes = std::mem::take(&mut open.uncounted);
        open.row.bytes_in += bytes[0];
        open.row.bytes_out += bytes[1];
        let since = std::mem::replace(&mut open.counted_at, now).max(now.saturating_sub(PAUSE_MS));
        let since = if open.viewer.is_some() { since } else { now };
        let key_of = |day| (open.row.project.clone(), day, open.kind.clone());
        (self.usage.entry(key_of(day_of(now))).or_default()).add(0, bytes);
        for (day, ms) in by_day(since, now) {
            (self.usage.entry(key_of(day)).or_default()).add(ms.cast_signed(), [0; 2]);
        }
        if let Some(audience) = self.audiences.get_mut(&open.row.session) {
            audience.seen_at = now;
            if !open.is_listed {
                (audience.unlisted).add(now.saturating_sub(since).cast_signed(), bytes);
            }
        }
        let is_due = end.is_some() || now >= open.written_at + WRITE_MS || measured.is_bad_now(key);
        if let Some((path, hops)) = (open.is_listed && is_due)
            .then(|| measured.hops_of(key))
            .flatten()
        {
            open.written_at = now;
            open.row.version += 1;
            self.rows.extend(open.viewer_row(now, end));
            self.rows.push(Row {
                ended_at: Some(now.max(open.row.at)),
                body: encode(&Visit {
                    node: self.node.0,
                    end,
                    path,
                    bad_ms: hops.bad_ms(),
                }),
                detail: hops::pack(&hops, open.row.at),
                ..open.row.clone()
            });
        }
        if end.is_some() {
            self.visits.remove(&key);
        }
    }

    /// Returns the rows of the visits that were written since the last call.
    pub fn take_visits(&mut self) -> Vec<Row> {
        std::mem::take(&mut self.rows)
    }

    /// Returns the sums that have changed since the last call. Visits all of them.
    pub fn take_sums(&mut self, now: u64) -> Vec<Row> {
        self.version += 1;
        let plain = Row {
            version: self.version,
            region: self.region.clone(),
            ..Row::default()
        };
        let mut rows = Vec::new();
        for ((project, day, kind), sum) in &mut self.usage {
            rows.extend(sum.take(|| Row {
                kind: Kind::USAGE,
                key: format!("{project}/{}/{kind}/{}", day / DAY_MS, self.writer),
                project: project.clone(),
                name: kind.clone(),
                at: *day,
                ended_at: Some(day + DAY_MS),
                ..plain.clone()
            }));
        }
        for (session, audience) in &mut self.audiences {
            rows.extend(audience.unlisted.take(|| Row {
                session: session.clone(),
                kind: Kind::UNLISTED,
                key: format!("{}/{:x}", self.writer, audience.began_at),
                project: audience.project.clone(),
                at: audience.began_at,
                ended_at: Some(audience.seen_at),
                ..plain.clone()
            }));
        }
        // A promotion may still take time back from yesterday.
        self.usage.retain(|(_, day, _), _| now < day + 30 * DAY_MS);
        self.audiences
            .retain(|_, one| now < one.seen_at + DAY_MS / 24);
        rows
    }
}

impl Open {
    /// A viewer's row always has an end, because no other node would write it after a crash.
    fn viewer_row(&self, now: u64, end: Option<LeaveReason>) -> Option<Row> {
        let (row, stay) = self.viewer.as_deref()?;
        Some(Row {
            version: row::version(0, Phase::Open, now.saturating_sub(row.at))
                + u64::from(end.is_some()),
            ended_at: Some(now.max(row.at)),
            body: encode(&Stay {
                // A session that moves to another node ends without a reason.
                reason: end.filter(|reason| *reason != LeaveReason::Unknown),
                ..stay.clone()
            }),
            ..row.clone()
        })
    }
}
