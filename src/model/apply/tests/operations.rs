//! Tests of the records of egresses and ingress streams, and of automatic egress.

use super::*;
use crate::encoding::{decode_snapshot, encode_snapshot};
use crate::fixture::services::{configure, queued, webhook};
use crate::limit::OPERATION_MS;
use crate::operation::{AutoEgress, Operation, OperationCommand, OperationKind, Stage};
use crate::room::RoomSetup;

fn report(
    kind: OperationKind,
    stage: Stage,
    [started_at_ns, updated_at_ns]: [i64; 2],
) -> Operation {
    let info = format!("{stage:?} {started_at_ns} {updated_at_ns}").into_bytes();
    Operation {
        stage,
        started_at_ns,
        updated_at_ns,
        info,
        ..Operation::new("id".into(), kind, "eu".into(), "r".into())
    }
}

/// Applies reports in order, and returns the queued events.
fn events(kind: OperationKind, reports: &[(Stage, [i64; 2])]) -> String {
    let mut replica = Replica::new();
    replica.done(configure(NodeId(1), &["all"]));
    for (stage, times) in reports {
        replica.done(report(kind, stage.clone(), *times).into());
    }
    queued(&replica.state, "all")
}

#[test]
fn only_a_newer_report_changes_an_egress_and_a_result_is_final() {
    use Stage::*;
    let reports = [
        (Starting, 1),
        (Starting, 2),
        (Active, 3),
        (Active, 3),
        (Starting, 2),
        (Abandoned, 3),
        (Active, 3),
        (Ending, 4),
        (Ended, 5),
        (Ended, 5),
        (Active, 6),
    ];
    assert_eq!(
        events(
            OperationKind::Egress,
            &reports.map(|(stage, at)| (stage, [1, at]))
        ),
        "egress_started egress_updated egress_ended egress_updated egress_ended"
    );
}

#[test]
fn ingress_reports_only_changes_of_status_and_ignores_an_older_stream() {
    use Stage::*;
    let reports = [
        (Starting, [1, 1]),
        (Active, [1, 2]),
        (Active, [1, 3]),
        (Ended, [1, 4]),
        (Active, [5, 6]),
        (Ended, [1, 7]),
    ];
    assert_eq!(
        events(OperationKind::Ingress, &reports),
        "ingress_started ingress_ended ingress_started"
    );
}

#[test]
fn egress_record_goes_a_day_after_its_end_also_after_a_snapshot() {
    let mut replica = Replica::new();
    for (stage, wait_ms, counts) in [
        (Stage::Active, 2 * OPERATION_MS, [1, 1]),
        (Stage::Ended, OPERATION_MS - 1000, [1, 0]),
        (Stage::Ended, 1000, [0, 0]),
    ] {
        replica.done(report(OperationKind::Egress, stage, [1, 1]).into());
        replica.state = decode_snapshot(&encode_snapshot(&replica.state)).expect("valid");
        replica.advance_ms(wait_ms);
        replica.done(Command::Expire);
        assert_eq!(
            [
                replica.state.operations().len(),
                replica.state.open_operations().len()
            ],
            counts
        );
    }
}

#[test]
fn only_one_of_two_nodes_begins_a_sip_request() {
    let mut replica = Replica::new();
    let begin = Command::Operation(OperationCommand::Replace(
        report(OperationKind::Request, Stage::Starting, [0, 0]).into(),
        None,
    ));
    replica.done(begin.clone());
    assert_eq!(replica.refused(begin), Rejection::ConcurrentChange);
}

#[test]
fn automatic_egress_starts_once_per_new_room_publisher_and_track() {
    let egress = AutoEgress {
        reseals: 0,
        sealed: Default::default(),
        records_room: true,
        records_participants: true,
        records_tracks: true,
        salt: None,
    };
    let setup = RoomSetup {
        egress: Some(egress.into()),
        ..RoomSetup::default()
    };
    let mut replica = Replica::new();
    for (command, count) in [
        (join("older", "a", 1), 0),
        (join("older", "b", 1).with_setup(setup.clone()), 0),
        (join("r", "a", 1).with_setup(setup.clone()), 1),
        (join("r", "b", 2).with_setup(setup), 1),
        (publish("r", "a", "TR_1", Source::Camera), 3),
        (publish("r", "a", "TR_2", Source::ScreenShare), 4),
        (
            Command::node_lost(
                NodeId(1),
                node(1, 1).boot,
                crate::cluster::LossCause::Crashed,
            ),
            4,
        ),
    ] {
        replica.done(command);
        assert_eq!(replica.state.open_operations().len(), count);
    }
}

#[test]
fn publisher_that_returns_is_recorded_again() {
    let egress = AutoEgress {
        reseals: 0,
        sealed: Default::default(),
        records_room: false,
        records_participants: true,
        records_tracks: false,
        salt: None,
    };
    let mut replica = Replica::new();
    for sid in ["PA_1", "PA_2"] {
        let join = crate::command::Join {
            sid: sid.into(),
            ..join_of("r", "a", 1)
        };
        replica.done(Command::Join(join.into()).with_setup(RoomSetup {
            egress: Some(egress.clone().into()),
            ..RoomSetup::default()
        }));
        replica.done(Command::PublishTrack {
            room: "r".into(),
            identity: "a".into(),
            sid: sid.into(),
            track: track("TR_1", Source::Camera, true).into(),
        });
    }
    assert_eq!(replica.state.open_operations().len(), 2);
}

#[test]
fn webhook_of_a_room_gets_the_result_that_follows_the_rooms_end() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1).with_setup(RoomSetup {
        webhooks: [webhook("own")].into(),
        ..RoomSetup::default()
    }));
    replica.done(report(OperationKind::Egress, Stage::Starting, [1, 1]).into());
    replica.done(Command::DeleteRoom { room: "r".into() });
    replica.done(report(OperationKind::Egress, Stage::Ended, [1, 2]).into());
    assert!(queued(&replica.state, "own").ends_with("room_finished egress_ended"));
}
