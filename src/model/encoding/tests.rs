//! Checks the encoding against the files in `fixtures/`, and against malformed input.
//!
//! A new optional field leaves those files unchanged. Rewrite them only to break compatibility:
//! `FLOTILLA_WRITE_FIXTURES=1 cargo test -p flotilla-model fixture`.

mod upgrade;

use std::path::PathBuf;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::apply::tests::{Replica, publish, track};
use crate::cluster::{Formats, LossCause, Node, NodeState};
use crate::command::{Command, Origin, Outcome, ParticipantUpdate, Rejection};
use crate::export::{Key, Record};
use crate::fixture::{create, join, join_of, leave};
use crate::id::{Epoch, NodeId, Region, RequestId, Revision, UnixMillis};
use crate::participant::LeaveReason;
use crate::permission::SubscriptionPermission;
use crate::region::{Bootstrap, Import, RegionCommand, RegionStatus, Report};
use crate::room::RoomOptions;
use crate::track::{Layer, Quality, Source, Track, TrackCodec};
use crate::unit::Size;

/// Returns a node record with fixed format versions, so that a version bump does not change the
/// fixture files.
fn node(id: u64, boot: u64) -> Node {
    Node {
        formats: Formats {
            log: VERSION_MIN,
            mesh: 7,
        },
        ..crate::apply::tests::node(id, boot)
    }
}

fn room_commands() -> Vec<Command> {
    let mut described = track("TR_1", Source::Camera, true);
    described.codecs = vec![TrackCodec {
        mime: "video/vp8".to_owned(),
        fmtp: "max-fs=12288".to_owned(),
        cid: "cid".to_owned(),
        mid: "1".to_owned(),
        layers: vec![Layer {
            quality: Quality::Low,
            size: Size {
                width: 320,
                height: 180,
            },
            bitrate_bps: 150_000,
            rid: "q".to_owned(),
            ssrc: 1234,
            repair_ssrc: 1235,
        }],
    }];
    let mut named = join_of("hall", "b", 2);
    named.name = "Bo".to_owned();
    named.auto_subscribe = false;
    named.attributes = [("key".to_owned(), "value".to_owned())].into();
    vec![
        Command::PutNode(node(1, 10)),
        Command::PutNode(node(2, 20)),
        Command::PutNode(node(3, 30)),
        Command::SetNodeState {
            node: node(3, 30).id,
            state: NodeState::Draining,
        },
        Command::CreateRoom(create("empty")),
        join("hall", "a", 1),
        Command::Join(Box::new(named)),
        join("hall", "c", 3),
        Command::Activate {
            room: "hall".into(),
            identity: "a".into(),
            sid: "PA_a".into(),
        },
        publish("hall", "a", "TR_1", Source::Camera),
        crate::fixture::publish("hall", "a", track("TR_2", Source::Microphone, true)),
        update_track(described),
        Command::SetTrackMuted {
            room: "hall".into(),
            identity: "a".into(),
            track: "TR_2".into(),
            muted: true,
        },
        Command::UpdateSubscriptions {
            room: "hall".into(),
            identity: "b".into(),
            tracks: [("TR_1".into(), true)].into(),
        },
        Command::SetSubscriptionPermission {
            room: "hall".into(),
            identity: "a".into(),
            permission: SubscriptionPermission {
                all_participants: false,
                allowed: [
                    ("b".into(), None),
                    ("c".into(), Some(["TR_2".into()].into())),
                ]
                .into(),
            },
        },
        Command::UpdateParticipant {
            room: "hall".into(),
            identity: "c".into(),
            update: ParticipantUpdate {
                metadata: Some("{}".to_owned()),
                ..ParticipantUpdate::default()
            },
        },
        Command::SetRoomMetadata {
            room: "hall".into(),
            metadata: "notes".to_owned(),
        },
        Command::UnpublishTrack {
            room: "hall".into(),
            identity: "a".into(),
            track: "TR_9".into(),
        },
        Command::Leave {
            room: "hall".into(),
            identity: "d".into(),
            sid: None,
            reason: LeaveReason::ParticipantRemoved,
            revoke_before: Some(UnixMillis(77_000)),
            epoch: None,
        },
        leave("hall", "c"),
        Command::Rehome { moves: Vec::new() },
        Command::RemoveNode {
            node: node(3, 30).id,
        },
        Command::DeleteRoom {
            room: "nowhere".into(),
        },
    ]
}

fn update_track(track: Track) -> Command {
    Command::UpdateTrack {
        room: "hall".into(),
        identity: "a".into(),
        sid: "PA_a".into(),
        track: Box::new(track),
    }
}

fn node_commands() -> Vec<Command> {
    let id = NodeId(2);
    let boot = node(2, 21).boot;
    let cause = LossCause::Crashed;
    vec![
        Command::node_lost(NodeId(1), node(1, 10).boot, LossCause::Unreachable),
        Command::PutNode(node(4, 40)),
        Command::PutNode(node(2, 21)),
        Command::NodeReturns { node: id, boot },
        Command::NodeLost {
            node: id,
            boot,
            returns: Some(1),
            cause,
        },
    ]
}

fn other_commands() -> Vec<Command> {
    let short = RoomOptions {
        empty_timeout_ms: 7_000,
        sync_streams: true,
        ..RoomOptions::default()
    };
    vec![
        Command::PutRoom {
            create: create("hall"),
            options: short,
            setup: None,
        },
        Command::StoreDataBlob {
            room: "hall".into(),
            identity: "a".into(),
            sid: "PA_a".into(),
            key: vec![10, 1, 120],
            contents: Arc::from(*b"data"),
            bytes_max: 64_000,
        },
        Command::Leave {
            room: "hall".into(),
            identity: "b".into(),
            sid: Some("PA_b".into()),
            epoch: Some(Epoch(u64::MAX)),
            reason: LeaveReason::ConnectionTimeout,
            revoke_before: None,
        },
        Command::Expire,
        Command::Noop,
    ]
}

fn region_commands() -> Vec<Command> {
    let far = Region::from("far");
    let address = "far:7890".to_owned();
    let far_node = Arc::new(Node {
        region: far.clone(),
        ..node(9, 90)
    });
    let import = Import {
        region: far.clone(),
        bootstrap: Bootstrap {
            term: 1,
            node: far_node.id,
            address: address.clone(),
        },
        revision: Revision(5),
        is_complete: true,
        records: vec![Record::Node(Arc::clone(&far_node))],
        withdrawn: vec![Key::Participant("hall".into(), "c".into())],
    };
    let report = Report {
        url: "wss://here".to_owned(),
        networks: vec!["192.0.2.0/24".to_owned()],
        round_trips_ms: [(far.clone(), 80)].into(),
        silent: [far.clone()].into(),
        backup: Some(far.clone()),
        ..Report::default()
    };
    let about_regions = [
        RegionCommand::Add {
            region: far.clone(),
            node: far_node.id,
            address,
        },
        RegionCommand::Enter {
            own: far.clone(),
            records: Vec::new(),
            nodes: vec![far_node],
        },
        RegionCommand::Import(import),
        RegionCommand::Report(report),
        RegionCommand::SetStatus {
            region: far.clone(),
            term: 1,
            status: RegionStatus::Lost,
        },
        RegionCommand::Evict(far),
        RegionCommand::ReserveSeat {
            room: "hall".into(),
            identity: "d".into(),
            limit: 9,
        },
    ];
    let mut commands = about_regions.map(Command::from).to_vec();
    commands.extend([
        Command::PutNode(node(1, 12)),
        Command::Rejoin(Box::new(crate::fixture::join_of("hall", "a", 1))),
        Command::SetRoomMetadata {
            room: "hall".into(),
            metadata: "stamped".to_owned(),
        },
        crate::fixture::join("gone", "e", 1),
        Command::DeleteRoom {
            room: "gone".into(),
        },
    ]);
    commands
}

fn service_commands() -> Vec<Command> {
    use crate::agent::{AgentCommand, JobUpdate, Load};
    use crate::data_track::DataTrackChange;
    use crate::fixture::{self, services::*};
    use crate::webhook::WebhookCommand;

    let load = Load {
        percent: 30,
        jobs: 1,
        is_full: false,
    };
    vec![
        configure(node(1, 12).id, &["all"]),
        add_worker("w", &node(1, 12)),
        AgentCommand::SetLoad("w".into(), load).into(),
        fixture::join("hall", "f", 1).with_setup(setup()),
        activate("hall", "f"),
        fixture::publish("hall", "f", fixture::track("TR_f")),
        Command::PutRoom {
            create: fixture::create("porch"),
            options: Default::default(),
            setup: None,
        }
        .with_setup(setup()),
        dispatch("porch"),
        AgentCommand::DeleteDispatch("porch".into(), "AD_porch".into()).into(),
        AgentCommand::UpdateJob(
            "w".into(),
            "AJ_none".into(),
            JobUpdate::Failed("why".to_owned()),
        )
        .into(),
        AgentCommand::RemoveWorker("none".into()).into(),
        publish_data_track("hall", "f"),
        update_data_tracks("hall", "f", DataTrackChange::Unpublish(2)),
        update_data_tracks(
            "hall",
            "a",
            DataTrackChange::Subscribe([("DTR_f".into(), ("f".into(), true))].into()),
        ),
        update_data_tracks("hall", "a", DataTrackChange::SubscribeAll),
        Command::MoveParticipant {
            room: "hall".into(),
            identity: "a".into(),
            destination: Box::new(create("porch")),
        },
        forward("hall", "f", "porch"),
        Command::Webhook(WebhookCommand::Confirm(webhook("all").receiver, vec![1])),
    ]
}

/// Returns log entries that cover every command of [`VERSION_MIN`]. The state machine rejects some
/// of them.
fn entries() -> Vec<LoggedCommand> {
    let with_origin = vec![publish("hall", "f", "TR_9", Source::Camera)];
    let mut entries = numbered(
        [
            room_commands(),
            node_commands(),
            region_commands(),
            service_commands(),
            other_commands(),
            with_origin,
        ]
        .concat(),
    );
    entries.last_mut().expect("is not empty").origin = Some(Origin {
        sid: "PA_f".into(),
        home: NodeId(2),
    });
    entries
}

fn numbered(commands: Vec<Command>) -> Vec<LoggedCommand> {
    commands
        .into_iter()
        .enumerate()
        .map(|(index, command)| LoggedCommand {
            at: UnixMillis(1_700_000_000_000 + index as u64 * 100),
            request: RequestId(u128::MAX / 7 * (index as u128 % 6) + index as u128),
            command,
            origin: None,
        })
        .collect()
}

fn state() -> State {
    let mut state = State::default();
    for entry in &entries() {
        state.apply(entry);
    }
    state
}

/// Concatenates the encoded entries, each with a length prefix.
fn join_entries(entries: &[LoggedCommand]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for entry in entries {
        let encoded = encode_entry(entry);
        bytes.extend((encoded.len() as u32).to_be_bytes());
        bytes.extend(encoded);
    }
    bytes
}

fn split_entries(mut bytes: &[u8]) -> Vec<LoggedCommand> {
    let mut entries = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk::<4>() {
        let (encoded, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
        entries.push(decode_entry(encoded).expect("a stored entry decodes"));
        bytes = rest;
    }
    assert!(bytes.is_empty());
    entries
}

/// Asserts that a fixture file equals `encoded`, and returns its contents.
fn check_fixture(name: &str, encoded: &[u8]) -> Vec<u8> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("fixtures")
        .join(name);
    #[expect(
        clippy::disallowed_methods,
        reason = "asks whether to write the current version's fixtures"
    )]
    if std::env::var("FLOTILLA_WRITE_FIXTURES").is_ok() {
        std::fs::write(&path, encoded).expect("the fixture can be written");
    }
    let stored = std::fs::read(&path).expect("the fixture can be read");
    assert!(stored == encoded, "the encoding of {name} has changed");
    stored
}

#[test]
fn encoded_log_entries_match_their_fixture() {
    let stored = check_fixture("entries.bin", &join_entries(&entries()));
    assert_eq!(split_entries(&stored), entries());
}

#[test]
fn encoded_raft_snapshot_matches_its_fixture() {
    let stored = check_fixture("snapshot.bin", &encode_snapshot(&state()));
    assert_eq!(decode_snapshot(&stored), Ok(state()));
}

#[test]
fn encoded_region_export_matches_its_fixture() {
    let batch = state()
        .export_since(&State::default(), &"far".into())
        .expect("has regions");
    let stored = check_fixture("batch.bin", &encode_batch(&batch));
    assert_eq!(decode_batch(&stored), Ok(batch));
}

#[test]
fn raft_command_result_listing_a_data_track_encodes_to_the_bytes_of_its_golden_file() {
    let mut replica = Replica::new();
    replica.done(join("hall", "a", 1));
    replica.done(crate::fixture::services::publish_data_track("hall", "a"));
    let (reply, _) = replica.done(Command::UpdateParticipant {
        room: "hall".into(),
        identity: "a".into(),
        update: ParticipantUpdate::default(),
    });
    assert!(matches!(&reply.outcome, Outcome::Participant(one) if one.data_tracks.len() == 1));
    let result = Ok(reply);
    let stored = check_fixture("reply.bin", &encode_reply(&result));
    assert_eq!(decode_reply(&stored), Ok(result));
}

#[test]
fn obsolete_encoding_versions_are_refused() {
    for found in 1..VERSION_MIN {
        let error = Some(DecodeError::ObsoleteVersion { found });
        assert_eq!(decode_entry(&[found, 0]).err(), error);
        assert_eq!(decode_snapshot(&[found, 0]).err(), error);
        assert_eq!(decode_batch(&[found, 0]).err(), error);
    }
}

#[test]
fn huge_length_prefix_does_not_cause_a_huge_allocation() {
    let snapshot = encode_snapshot(&state());
    for length in 1..snapshot.len() {
        // Cut the snapshot at each position, and append a CBOR header that declares a huge 64-bit
        // length or value.
        let frame = [
            &snapshot[..length],
            &[(snapshot[length] & 0xe0) | 27],
            &[0x7f; 8],
        ]
        .concat();
        let _ = decode_snapshot(&frame);
    }
}

#[test]
fn state_hash_is_the_first_8_bytes_of_the_sha256_of_the_raft_snapshot_body() {
    let state = state();
    let digest = Sha256::digest(&encode_snapshot(&state)[1..]);
    let first: [u8; 8] = digest[..8].try_into().expect("has 32 bytes");
    assert_eq!(state_hash(&state), u64::from_be_bytes(first));
    assert_ne!(state_hash(&state), state_hash(&State::default()));
}

#[test]
fn raft_snapshot_decoding_fails_on_missing_bytes_trailing_bytes_or_a_newer_format() {
    let snapshot = encode_snapshot(&Replica::new().state);
    assert_eq!(decode_snapshot(&[]), Err(DecodeError::Empty));
    let mut newer = snapshot.clone();
    newer[0] = VERSION + 1;
    let error = decode_snapshot(&newer).expect_err("is not known");
    let text = format!(
        "encoding version {} is not known, this program reads up to {VERSION}",
        VERSION + 1
    );
    assert_eq!(error.to_string(), text);
    for length in 1..snapshot.len() {
        let error = decode_snapshot(&snapshot[..length]).expect_err("is cut off");
        assert!(matches!(
            error,
            DecodeError::Malformed {
                version: VERSION_MIN,
                ..
            }
        ));
    }
    let mut longer = snapshot;
    longer.push(0);
    let error = decode_snapshot(&longer).expect_err("is too long");
    assert_eq!(error, DecodeError::Trailing { count: 1 });
}

#[test]
fn retry_of_a_rejected_command_gets_the_same_error_after_restoring_a_raft_snapshot() {
    let mut state = state();
    let refused = entries()
        .into_iter()
        .find(|entry| matches!(entry.command, Command::UnpublishTrack { .. }))
        .expect("is among them");
    let mut decoded = decode_snapshot(&encode_snapshot(&state)).expect("decodes");
    let result = state.apply(&refused).result;
    assert_eq!(result, Err(Rejection::TrackNotFound));
    assert_eq!(decoded.apply(&refused).result, result);
}

proptest! {
    #[test]
    fn decoding_arbitrary_bytes_never_panics(
        mut bytes in prop::collection::vec(any::<u8>(), 0..400),
        flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        if let Some(version) = bytes.first_mut() {
            *version = VERSION;
        }
        let _ = decode_entry(&bytes);
        let _ = decode_batch(&bytes);
        let _ = decode_reply(&bytes);
        let _ = decode_snapshot(&bytes);
        let mut snapshot = encode_snapshot(&state());
        for (index, value) in flips {
            let index = index.index(snapshot.len());
            snapshot[index] = value;
        }
        // A corrupt snapshot that decodes must also hash and encode without a panic.
        if let Ok(state) = decode_snapshot(&snapshot) {
            let _ = (state_hash(&state), encode_snapshot(&state));
        }
    }
}
