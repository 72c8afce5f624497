//! The one type of row that the history stores, and the bodies of its kinds.
//!
//! Of two rows with the same id, the higher version wins, so a store may get a row twice and in any order.
//! This is a stored format: a new field needs a new number and must be optional. `fixtures/` has the old rows.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_model::track::{self, Source};
use minicbor::{Decode, Encode};

/// Longest stored name. PostgreSQL refuses index entries above 2,700 bytes.
const NAME_BYTES_MAX: usize = 2_048;

/// What a row describes. It is no enum, because a node also copies the kinds of later releases.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug, Default)]
#[cbor(transparent)]
pub struct Kind(pub u8);

impl Kind {
    /// A room's life in one region, which is its key. The body is a [`Session`].
    pub const SESSION: Self = Self(1);
    /// A participant from its join to its departure. Only this kind has an identity. The body is a [`Stay`].
    pub const STAY: Self = Self(2);
    /// The viewers of one node that have no rows of their own. The body is an [`Amount`].
    pub const UNLISTED: Self = Self(3);
    /// A stay's time on one node. The body is a [`Visit`], and the detail has its hops.
    pub const VISIT: Self = Self(4);
    /// The body is an [`Event`]. The key of a participant's event begins with its sid.
    pub const EVENT: Self = Self(5);
    /// A period whose rows were evicted. The name has the reason.
    pub const GAP: Self = Self(6);
    /// The times of a stay or the start of a session, without any name. The name is the kind of participant.
    pub const METER: Self = Self(7);
    /// One writer's sum for a project, a day and a kind of participant. The body is an [`Amount`].
    pub const USAGE: Self = Self(8);
    /// The time until which a region has summed its meters up in usage rows. The body has the keys of its open ones.
    pub const SEALED: Self = Self(9);
    /// The changes of the Raft log that one voter has recorded without a break. The body is a [`Coverage`].
    pub const COVERAGE: Self = Self(10);
    /// A [`FILE`](Self::FILE) in the default store, with its key and body. The name is its session. It ends with the object.
    pub const OBJECT: Self = Self(11);
    /// A person of the session is erased. No store keeps the session's rows of any higher kind.
    pub const BARRED: Self = Self(15);
    /// The spans of one request of an agent. See [`crate::insight::batch`], also for the next three.
    pub const SPANS: Self = Self(16);
    /// Its log records.
    pub const LOGS: Self = Self(17);
    /// Its metric points.
    pub const METRICS: Self = Self(18);
    /// Its chat items.
    pub const CHAT: Self = Self(19);
    /// A file of an agent's recording. The body is a [`crate::insight::file::File`].
    pub const FILE: Self = Self(20);
    /// A part of such a file.
    pub const CHUNK: Self = Self(21);
    /// The turns of the job that is its key. The name is the agent's. It is open while the body lacks some.
    pub const TURNS: Self = Self(22);

    /// Whether it outlasts the retention and all erasures.
    pub(crate) fn is_lasting(self) -> bool {
        (Self::GAP..=Self::COVERAGE).contains(&self)
    }
}

/// What identifies a row: its session, its kind and its key.
pub type Id = (String, Kind, String);

/// One row. Times are milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Row {
    /// The room's sid. Empty for the lasting kinds.
    #[n(0)]
    pub session: String,
    /// What the row describes.
    #[n(1)]
    pub kind: Kind,
    /// Unique within the session and the kind.
    #[n(2)]
    pub key: String,
    /// See [`version`].
    #[n(3)]
    pub version: u64,
    /// The project's id.
    #[n(4)]
    pub project: String,
    /// The region that has served it.
    #[n(5)]
    pub region: String,
    /// A later version never changes it, so it cannot undo an erasure.
    #[n(6)]
    pub name: String,
    /// The start.
    #[n(7)]
    pub at: u64,
    /// The end, from which the retention counts. `None` until the log has one.
    #[n(8)]
    pub ended_at: Option<u64>,
    /// Bytes from clients.
    #[n(9)]
    pub bytes_in: u64,
    /// Bytes to clients.
    #[n(10)]
    pub bytes_out: u64,
    /// The other fields, in CBOR.
    #[cbor(n(11), with = "minicbor::bytes")]
    pub body: Vec<u8>,
    /// What only some queries return, because it is large.
    #[cbor(n(12), with = "minicbor::bytes")]
    pub detail: Vec<u8>,
}

impl Row {
    /// Decodes the body. Returns `None` if it is of a later release, or damaged.
    #[must_use]
    pub fn body<T: for<'a> Decode<'a, ()>>(&self) -> Option<T> {
        minicbor::decode(&self.body).ok()
    }

    /// Returns about the memory that the row takes in a map.
    pub(crate) const fn size(&self) -> usize {
        let id = self.session.len() + self.key.len();
        size_of::<(Id, Self)>() + 2 * id + self.name.len() + self.body.len() + self.detail.len()
    }

    /// Returns the participant's sid at the beginning of the key.
    pub(crate) fn sid(&self) -> &str {
        self.key.split('/').next().unwrap_or_default()
    }

    /// Returns the row that bars the uploads of this stay's session, for an erasure at `at`.
    pub(crate) fn bar(&self, at: u64) -> Self {
        Self {
            session: self.session.clone(),
            kind: Kind::BARRED,
            version: at,
            project: self.project.clone(),
            at,
            ended_at: Some(at),
            ..Self::default()
        }
    }

    /// Returns this row with an end that the log has not reported.
    #[must_use]
    pub(crate) fn presumed_ended(self, at: u64) -> Self {
        let ended_at = at.max(self.at);
        Self {
            version: self.version & !u64::from(u32::MAX)
                | version(0, Phase::Presumed, ended_at - self.at),
            ended_at: Some(ended_at),
            ..self
        }
    }
}

/// The newest version of each row.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Rows {
    by_id: BTreeMap<Id, Row>,
    bytes: usize,
}

impl Rows {
    /// Returns about the memory of all rows.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the rows in the order of their ids.
    #[must_use]
    pub fn into_vec(self) -> Vec<Row> {
        self.by_id.into_values().collect()
    }
}

impl Extend<Row> for Rows {
    fn extend<I: IntoIterator<Item = Row>>(&mut self, rows: I) {
        for row in rows {
            let id = (row.session.clone(), row.kind, row.key.clone());
            if (self.by_id.get(&id)).is_none_or(|known| known.version < row.version) {
                self.bytes += row.size();
                self.bytes -= self.by_id.insert(id, row).map_or(0, |old| old.size());
            }
        }
    }
}

impl FromIterator<Row> for Rows {
    fn from_iter<I: IntoIterator<Item = Row>>(rows: I) -> Self {
        let mut all = Self::default();
        all.extend(rows);
        all
    }
}

/// The resolution of the time in a [`version`].
pub(crate) const TICK_MS: u64 = 10;

/// How much is known of a row's end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    Open,
    /// Its writer has missed the end, and has taken the last time at which it may have run.
    Presumed,
    Ended,
}

/// Returns a version that every writer derives alike from the log. A participant's later
/// [term](flotilla_model::id::Epoch::term) wins, then the later phase, and then the row that is `elapsed_ms` after
/// the start. Of two presumed ends, the earlier one wins.
pub(crate) fn version(term_ms: u64, phase: Phase, elapsed_ms: u64) -> u64 {
    const FIRST_TERM_S: u64 = 1_700_000_000;
    const TICKS_MAX: u64 = (1 << 30) - 1;
    let term = (term_ms / 1000).saturating_sub(FIRST_TERM_S);
    let ticks = (elapsed_ms / TICK_MS).min(TICKS_MAX);
    let ticks = if phase == Phase::Presumed {
        TICKS_MAX - ticks
    } else {
        ticks
    };
    term.min(i32::MAX as u64) << 32 | (phase as u64) << 30 | ticks
}

/// Returns a user's text as it is stored and searched. PostgreSQL refuses the character U+0000.
#[must_use]
pub fn storable(text: &str) -> String {
    let mut text = text.replace('\0', "\u{fffd}");
    text.truncate(text.floor_char_boundary(NAME_BYTES_MAX));
    text
}

/// Encodes a body, or rows for another node.
pub fn encode(value: &impl Encode<()>) -> Vec<u8> {
    minicbor::to_vec(value).expect("writing to memory cannot fail")
}

/// The body of [`Kind::SESSION`].
#[derive(Clone, Encode, Decode, Debug, Default)]
pub(crate) struct Session {
    #[n(0)]
    pub(crate) tags: BTreeMap<String, String>,
    /// The other regions that have held the room.
    #[n(1)]
    pub(crate) regions: BTreeSet<String>,
    /// The earlier sids of the room, from before two regions have merged theirs.
    #[n(2)]
    pub(crate) former: BTreeSet<String>,
    /// The sid that has replaced this one.
    #[n(3)]
    pub(crate) merged_into: Option<String>,
}

/// The name of a session's meter, in the place of a kind of participant.
pub(crate) const ROOM: &str = "room";
/// The kind of a participant outside the log.
pub(crate) const VIEWER: &str = "viewer";

/// The body of [`Kind::STAY`].
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub struct Stay {
    /// The display name.
    #[n(0)]
    pub name: String,
    /// LiveKit's kind of participant in lower case, or `viewer`.
    #[n(1)]
    pub kind: String,
    /// The number of a `livekit.ClientInfo.SDK`.
    #[n(2)]
    pub sdk: i32,
    /// The SDK's version.
    #[n(3)]
    pub sdk_version: String,
    /// The operating system.
    #[n(4)]
    pub os: String,
    /// The browser.
    #[n(5)]
    pub browser: String,
    /// Why it has left.
    #[n(6)]
    pub reason: Option<LeaveReason>,
}

impl Stay {
    pub(crate) fn of(participant: &Participant) -> Self {
        const KINDS: [&str; 9] = [
            "standard",
            "ingress",
            "egress",
            "sip",
            "agent",
            "",
            "",
            "connector",
            "bridge",
        ];
        let kind = usize::try_from(participant.kind).ok();
        let kind = kind.and_then(|number| KINDS.get(number).filter(|name| !name.is_empty()));
        Self {
            name: storable(&participant.name),
            kind: (*kind.unwrap_or(&KINDS[0])).to_owned(),
            sdk: participant.client.sdk,
            sdk_version: storable(&participant.client.version),
            os: storable(&participant.client.os),
            browser: storable(&participant.client.browser),
            reason: None,
        }
    }
}

/// The body of [`Kind::VISIT`].
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub(crate) struct Visit {
    #[n(0)]
    pub(crate) node: u64,
    /// Absent if the node has not written the visit's end.
    #[n(1)]
    pub(crate) end: Option<LeaveReason>,
    /// The kind of its last network path.
    #[n(2)]
    pub(crate) path: Option<String>,
    /// The longest time with a symptom on one of its hops. Absent if none has carried a track.
    #[n(3)]
    pub(crate) bad_ms: Option<u32>,
}

/// The body of [`Kind::USAGE`] and [`Kind::UNLISTED`].
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub(crate) struct Amount {
    /// Connection time. Negative if a node has taken back the time of a promoted viewer that other nodes have counted.
    #[n(0)]
    pub(crate) ms: i64,
    /// Number of sessions, or of viewers.
    #[n(1)]
    pub(crate) count: u64,
}

/// The body of [`Kind::COVERAGE`].
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub(crate) struct Coverage {
    /// The revision before the first recorded change.
    #[n(0)]
    pub(crate) after: u64,
    /// The last recorded revision.
    #[n(1)]
    pub(crate) until: u64,
}

/// A track in an [`Event`].
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Track {
    /// Its sid.
    #[n(0)]
    pub sid: String,
    /// Audio or video.
    #[n(1)]
    pub kind: track::Kind,
    /// The capture source.
    #[n(2)]
    pub source: Source,
    /// The MIME type of its first codec.
    #[n(3)]
    pub mime: String,
}

/// The body of [`Kind::EVENT`]. The last four are not stored, because other rows have them.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum Event {
    /// The participant's media has connected.
    #[n(0)]
    Active,
    /// The participant has a new home, or a new epoch.
    #[n(1)]
    Takeover {
        /// The previous home.
        #[n(0)]
        from: u64,
        /// The new home.
        #[n(1)]
        to: u64,
        /// Such as `crashed` or `drained`.
        #[n(2)]
        cause: String,
    },
    /// Others can see a track.
    #[n(2)]
    Published(#[n(0)] Track),
    /// A track has ended.
    #[n(3)]
    Unpublished(#[n(0)] Track),
    /// A track is muted, or unmuted.
    #[n(4)]
    Muted(#[n(0)] Track, #[n(1)] bool),
    /// An egress has started, or has ended with a status.
    #[n(5)]
    Egress(#[n(0)] String, #[n(1)] Option<String>),
    /// The job of an agent with this name has started, or has ended with a status.
    #[n(6)]
    Job(#[n(0)] String, #[n(1)] String, #[n(2)] Option<String>),
    /// The room was created.
    #[n(7)]
    Created,
    /// The room was closed.
    #[n(8)]
    Ended,
    /// A participant has joined.
    #[n(9)]
    Joined,
    /// A participant has left.
    #[n(10)]
    Left,
}

impl Event {
    /// All results of [`Self::name`].
    pub const NAMES: [&str; 14] = [
        "room_created",
        "room_ended",
        "participant_joined",
        "participant_active",
        "participant_resumed",
        "participant_left",
        "track_published",
        "track_unpublished",
        "track_muted",
        "track_unmuted",
        "egress_started",
        "egress_ended",
        "agent_job_started",
        "agent_job_ended",
    ];

    /// Returns LiveKit's `AnalyticsEventType` in lower case. It has none for jobs.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Active => "participant_active",
            Self::Takeover { .. } => "participant_resumed",
            Self::Published(_) => "track_published",
            Self::Unpublished(_) => "track_unpublished",
            Self::Muted(_, true) => "track_muted",
            Self::Muted(_, false) => "track_unmuted",
            Self::Egress(_, None) => "egress_started",
            Self::Egress(_, Some(_)) => "egress_ended",
            Self::Job(_, _, None) => "agent_job_started",
            Self::Job(_, _, Some(_)) => "agent_job_ended",
            Self::Created => "room_created",
            Self::Ended => "room_ended",
            Self::Joined => "participant_joined",
            Self::Left => "participant_left",
        }
    }

    /// Orders the events of one millisecond.
    pub(crate) const fn rank(&self) -> u8 {
        match self {
            Self::Created => 0,
            Self::Joined => 1,
            Self::Active | Self::Takeover { .. } => 2,
            Self::Published(_) | Self::Egress(..) | Self::Job(..) => 3,
            Self::Muted(..) => 4,
            Self::Unpublished(_) => 5,
            Self::Left => 6,
            Self::Ended => 7,
        }
    }
}
