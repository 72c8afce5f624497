//! Tests from the log's commands and the nodes' samples to a reader's answers.
//!
//! Each scenario takes an empty store. It runs on SQLite, and in `system` on a real PostgreSQL server.

use std::sync::Arc;

use flotilla_control::fixture::regions::Site;
use flotilla_control::stats::{History, Subject};
use flotilla_media::id::PeerId;
use flotilla_media::stats::{Counts, Hop, HopSample, LayerReason, Measured, TrackSample};
use flotilla_model::command::{Command, LoggedCommand};
use flotilla_model::event::Change;
use flotilla_model::id::{Identity, NodeId, RequestId, RoomName, UnixMillis};
use flotilla_model::participant::LeaveReason;
use flotilla_model::{State, fixture, track};

use crate::erasure::Erasures;
use crate::feed::{Origin, Recorder};
use crate::measure::{Client, Measurer};
use crate::read::{ReadError, Reader, Reply, Source};
use crate::row::{Row, Rows};
use crate::store::{Select, Store};
use crate::time::DAY_MS;

mod calls;
mod copies;
mod erasures;
mod formats;
mod insights;
mod usage;

/// The start of 9 January 2027.
const DAY: u64 = 20_827 * DAY_MS;
const NOON: u64 = DAY + DAY_MS / 2;

macro_rules! on_both_engines {
    ($($module:ident::$scenario:ident,)*) => {
        $(#[tokio::test]
        async fn $scenario() {
            let (_folder, store) = sqlite();
            $module::$scenario(&store).await;
        })*

        mod system {
            #[tokio::test]
            async fn all_scenarios_pass_on_postgresql() {
                let server = super::postgres::Server::start();
                $(super::$module::$scenario(&server.database(stringify!($scenario))).await;)*
            }
        }
    };
}

mod postgres;

on_both_engines! {
    calls::a_call_has_its_participants_events_and_hops,
    calls::a_crash_makes_a_good_call_unknown_and_leaves_a_bad_one_bad,
    calls::filters_and_pages_find_each_session_once,
    calls::changes_that_no_voter_has_recorded_are_a_gap,
    calls::viewers_beyond_the_bound_count_in_sums,
    calls::a_merged_room_is_one_session,
    copies::a_large_row_travels_only_to_a_sink_that_lacks_it,
    copies::a_sink_gets_all_rows_through_lost_and_repeated_offers,
    erasures::an_erasure_takes_a_person_and_spares_the_others,
    erasures::late_rows_of_an_erased_person_are_not_stored,
    formats::the_rows_of_the_first_schema_are_read,
    insights::each_pause_is_split_into_its_causes,
    insights::repeated_and_overlapping_requests_on_any_node_show_once,
    insights::an_erasure_takes_the_uploads_of_her_sessions_and_bars_later_ones,
    usage::usage_is_the_same_after_sealing_expiry_and_a_restore,
    usage::a_stay_that_changes_its_region_counts_once,
    usage::regions_and_returning_voters_count_nothing_twice_after_a_seal,
    usage::an_outage_and_a_promotion_count_no_extra_time,
}

fn sqlite() -> (tempfile::TempDir, Store) {
    let folder = tempfile::Builder::new()
        .prefix("a b'?#%")
        .tempdir()
        .expect("a folder");
    let store = Store::local(folder.path(), NOON).expect("the path is text");
    (folder, store)
}

impl Source for &Store {
    async fn select(&self, project: &str, select: Select) -> Result<Reply, ReadError> {
        let rows = Store::select(self, project, &select)
            .await
            .expect("the store answers");
        Ok(Reply {
            rows,
            ..Reply::default()
        })
    }
}

fn reader(store: &Store, now: u64) -> Reader<&Store> {
    Reader {
        source: store,
        project: "default".to_owned(),
        now,
        retention_ms: 7 * DAY_MS,
    }
}

async fn write(store: &Store, rows: Vec<Row>) {
    let rows = Rows::from_iter(rows).into_vec();
    (store.write(&rows, &Erasures::default()).await).expect("the store takes rows");
}

/// A region's log with one voter's recorder.
struct Log {
    state: Arc<State>,
    recorder: Recorder,
    now: u64,
}

fn origin(region: &str, outage: std::ops::Range<u64>) -> Origin {
    Origin {
        region: region.to_owned(),
        writer: format!("1/{region}{}", outage.end),
        started_at: outage.end,
        outage,
        status_of: |_| "complete".to_owned(),
    }
}

impl Log {
    fn new(now: u64) -> Self {
        let mut log = Self::at("here", State::default(), now);
        for id in 1..=3 {
            log.apply(0, Command::PutNode(fixture::node(id)));
        }
        log
    }

    fn at(region: &str, state: State, now: u64) -> Self {
        Self {
            recorder: Recorder::new(origin(region, 0..0), &state, state.revision, now),
            state: Arc::new(state),
            now,
        }
    }

    /// Applies a command `after_ms` after the previous one.
    fn apply(&mut self, after_ms: u64, command: Command) {
        self.now += after_ms;
        let before = self.state.clone();
        let applied = Arc::make_mut(&mut self.state).apply(&LoggedCommand {
            at: UnixMillis(self.now),
            request: RequestId((u64::from(u32::MAX) + before.revision.0).into()),
            command,
            origin: None,
        });
        applied.result.expect("the command is valid");
        self.recorder.handle(&Change {
            revision: self.state.revision,
            log_index: 0,
            at: UnixMillis(self.now),
            events: applied.events,
            before,
            state: self.state.clone(),
        });
    }

    fn join(&mut self, after_ms: u64, room: &str, identity: &str) {
        let mut join = fixture::join_of(room, identity, 1);
        join.sid = sid_of(room, identity).into();
        join.create.as_mut().expect("the join creates its room").sid = session_of(room).into();
        let activate = Command::Activate {
            room: room.into(),
            identity: identity.into(),
            sid: join.sid.clone(),
        };
        self.apply(after_ms, Command::Join(Box::new(join)));
        self.apply(0, activate);
    }

    fn close(&mut self, after_ms: u64, room: &str) {
        self.apply(after_ms, Command::DeleteRoom { room: room.into() });
    }

    fn take(&mut self) -> Vec<Row> {
        self.recorder.take(self.now)
    }

    fn client(&self, room: &str, identity: &str) -> Client {
        let room = &self.state.rooms[&RoomName::from(room)];
        Client {
            room: room.name.clone(),
            session: room.sid.clone(),
            participant: room
                .participants
                .get(&Identity::from(identity))
                .expect("is present")
                .clone(),
            is_viewer: false,
        }
    }
}

fn session_of(room: &str) -> String {
    format!("RM_{:012x}", flotilla_model::encoding::digest(&room) >> 16)
}

fn sid_of(room: &str, identity: &str) -> String {
    format!(
        "PA_{:012x}",
        flotilla_model::encoding::digest(&(room, identity)) >> 16
    )
}

/// What one node measures.
struct Node {
    measured: History,
    measurer: Measurer,
    now: u64,
}

impl Node {
    fn new(id: u64, now: u64) -> Self {
        Self {
            measured: History::new(NodeId(id)),
            measurer: Measurer::new(NodeId(id), "here".to_owned(), format!("{id}/1")),
            now,
        }
    }

    fn begin(&mut self, key: u64, client: &Client) {
        let subject = Subject {
            room: client.room.clone(),
            identity: client.participant.identity.clone(),
            sid: client.participant.sid.clone(),
        };
        let now = UnixMillis(self.now);
        self.measured.begin(now, key, subject);
        (self.measured).record_path(
            now,
            key,
            std::net::SocketAddr::from(([192, 0, 2, 1], 9)).into(),
        );
        self.measurer.begin(self.now, key, 0, client);
    }

    /// Takes `count` samples of speech in both directions. Each uplink loses `lost` of 250 packets.
    fn run(&mut self, count: u64, lost: u64) {
        for _ in 0..count {
            let period = UnixMillis(self.now)..UnixMillis(self.now + 5_000);
            self.now += 5_000;
            for key in self.measurer.visits_of(0) {
                for (hop, lost) in [
                    (Hop::Uplink(PeerId(0)), lost),
                    (Hop::Downlink(PeerId(0)), 0),
                ] {
                    self.measured
                        .record_client(&period, key, hop, &sample(lost));
                }
                self.measurer.count(key, 20_000, 30_000);
                self.measurer.sample(self.now, key, &self.measured, None);
            }
        }
    }

    fn end(&mut self, key: u64) {
        (self.measurer).sample(
            self.now,
            key,
            &self.measured,
            Some(LeaveReason::ClientInitiated),
        );
    }

    fn take(&mut self) -> Vec<Row> {
        [
            self.measurer.take_visits(),
            self.measurer.take_sums(self.now),
        ]
        .concat()
    }
}

fn sample(lost: u64) -> HopSample {
    let measured = Measured {
        counts: Counts {
            packets: 250,
            bytes: 20_000,
            expected: 250,
            lost,
            ..Counts::default()
        },
        rtt: Some(std::time::Duration::from_millis(40)),
        jitter: Some(std::time::Duration::from_millis(3)),
        is_silent: false,
    };
    HopSample {
        measured,
        tracks: vec![TrackSample {
            track: "TR_AMabcdefghijkl".into(),
            kind: track::Kind::Audio,
            source: track::Source::Microphone,
            measured,
            layer: track::Quality::High,
            reason: LayerReason::Highest,
            has_ended: false,
        }],
        ..HopSample::default()
    }
}

/// Returns the rows of a call of Anna and Ben that lasts `samples` of 5 s. Anna publishes a track.
fn call_of_two(
    log: &mut Log,
    room: &str,
    [anna, ben]: [&str; 2],
    (samples, lost): (u64, u64),
) -> Vec<Row> {
    let mut node = Node::new(1, log.now);
    for (key, identity) in (0..).zip([anna, ben]) {
        log.join(0, room, identity);
        node.begin(key, &log.client(room, identity));
    }
    let publish = Command::PublishTrack {
        room: room.into(),
        identity: anna.into(),
        sid: sid_of(room, anna).into(),
        track: Box::new(fixture::track("TR_1")),
    };
    log.apply(0, publish);
    node.run(samples, lost);
    node.end(0);
    node.end(1);
    log.apply(samples * 5_000, fixture::leave(room, anna));
    log.close(0, room);
    [log.take(), node.take()].concat()
}

/// Returns the logs of three regions that know each other.
fn regions() -> Vec<Site> {
    Site::cluster(3)
}
