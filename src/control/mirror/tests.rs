//! Unit and property tests of imports between regions.

mod holders;
mod restrictions;
mod services;

use flotilla_model::command::{Command, CreateRoom, Join, ParticipantUpdate, Rehome, Rejection};
use flotilla_model::encoding::{decode_snapshot, encode_snapshot};
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::fixture::{create, join, join_of, leave, publish, track};
use flotilla_model::id::RoomName;
use flotilla_model::limit::SEAT_MS;
use flotilla_model::participant::LeaveReason;
use flotilla_model::region::{RegionCommand, RegionStatus, Report};
use proptest::prelude::*;

use super::*;
use crate::fixture::regions::Site;
use crate::nearest::nearest;

fn export(site: &Site, to: &str) -> Batch {
    site.state
        .export_since(&State::default(), &to.into())
        .expect("has regions")
}

/// Imports region `from` into region `to`. Returns the number of log entries written.
fn replicate(sites: &mut [Site], from: usize, to: usize) -> usize {
    let name = sites[from].name.clone();
    let batch = export(&sites[from], sites[to].name.as_str());
    sites[to]
        .import(Instant::now(), &name, batch)
        .expect("is taken")
}

/// Replicates between all regions until their states converge. Panics after eight iterations.
fn converge(sites: &mut [Site]) {
    let count = sites.len();
    let pairs = (0..count * count).map(|pair| (pair / count, pair % count));
    let pairs: Vec<_> = pairs.filter(|(from, to)| from != to).collect();
    let has_converged = (0..8).any(|_| {
        pairs
            .iter()
            .map(|(from, to)| replicate(sites, *from, *to))
            .sum::<usize>()
            == 0
    });
    assert!(has_converged, "the regions do not converge");
}

/// Returns three regions that get all of each other's rooms, as backup region and former backup region.
fn three_regions() -> Vec<Site> {
    let mut sites = Site::cluster(3);
    for site in &mut sites {
        site.done(silence(site, &[]));
    }
    converge(&mut sites);
    sites
}

/// Returns the report of one of [`three_regions`] that does not hear `silent`.
fn silence(site: &Site, silent: &[&str]) -> Command {
    let mut others = ["r0", "r1", "r2"]
        .into_iter()
        .map(Region::from)
        .filter(|other| *other != site.name);
    RegionCommand::Report(Report {
        silent: silent.iter().copied().map(Region::from).collect(),
        backup: others.next(),
        former_backup: others.next(),
        ..Report::default()
    })
    .into()
}

/// Returns three converged regions, with participant `a` of room `r` on node 1.
fn regions_with_participant() -> Vec<Site> {
    let mut sites = three_regions();
    sites[0].done(join("r", "a", 1));
    converge(&mut sites);
    sites
}

fn departures(site: &Site) -> usize {
    let events = site.events.iter();
    events
        .filter(|event| {
            matches!(
                event,
                Event::Room {
                    change: RoomEvent::ParticipantLeft { .. },
                    ..
                }
            )
        })
        .count()
}

fn metadata(text: &str) -> Command {
    Command::SetRoomMetadata {
        room: "r".into(),
        metadata: text.to_owned(),
    }
}

fn rename(identity: &str, name: &str) -> Command {
    let update = ParticipantUpdate {
        name: Some(name.to_owned()),
        ..ParticipantUpdate::default()
    };
    Command::UpdateParticipant {
        room: "r".into(),
        identity: identity.into(),
        update,
    }
}

fn status(region: &str, term: u32, status: RegionStatus) -> RegionCommand {
    RegionCommand::SetStatus {
        region: region.into(),
        term,
        status,
    }
}

fn refusal(site: &mut Site, command: impl Into<Command>) -> String {
    site.apply(command)
        .result
        .expect_err("is refused")
        .to_string()
}

#[test]
fn resuming_in_another_region_emits_no_participant_left_event_in_any_region() {
    for order in [[0, 1], [1, 0]] {
        let mut sites = regions_with_participant();
        assert!(sites[1].resume("r", "a", NodeId(12)));
        replicate(&mut sites, 1, 0);
        order
            .into_iter()
            .for_each(|from| _ = replicate(&mut sites, from, 2));
        for site in &sites {
            assert_eq!(site.participant("r", "a").map(|a| a.home), Some(NodeId(12)));
            assert_eq!(departures(site), 0);
        }
    }
}

#[test]
fn call_on_a_remote_standby_outlasts_the_end_of_its_room_in_the_silent_region() {
    for has_expired in [false, true] {
        let mut sites = regions_with_participant();
        let a = sites[1].participant("r", "a").expect("is imported").clone();
        let moves = vec![Rehome {
            room: "r".into(),
            identity: a.identity.clone(),
            sid: a.sid.clone(),
            epoch: a.epoch,
            home: NodeId(12),
        }];
        sites[1].done(Command::MoveToStandby { moves });
        if has_expired {
            let report = silence(&sites[0], &["r1", "r2"]);
            sites[0].done(report);
            sites[0].done(Command::Leave {
                room: "r".into(),
                identity: a.identity.clone(),
                sid: Some(a.sid.clone()),
                reason: LeaveReason::SignalClose,
                revoke_before: None,
                epoch: Some(a.epoch),
            });
            for site in &mut sites {
                site.clock.0 += 600_000;
            }
            sites[0].done(Command::Expire);
            assert!(sites[0].state.rooms.is_empty());
            let report = silence(&sites[0], &[]);
            sites[0].done(report);
        }
        converge(&mut sites);
        for site in &sites {
            assert_eq!(site.participant("r", "a").map(|a| a.home), Some(NodeId(12)));
        }
        assert_eq!(departures(&sites[1]), 0);
    }
}

#[test]
fn region_refuses_to_update_a_participant_whose_home_is_in_another_region() {
    let mut sites = regions_with_participant();
    assert_eq!(
        sites[1].state.serving_region(&rename("a", "x")),
        Some(&"r0".into())
    );
    assert_eq!(
        sites[1].apply(rename("a", "x")).result,
        Err(Rejection::StaleEpoch)
    );
    // An update that changes nothing is accepted in any region.
    sites[1].done(rename("a", ""));
}

#[test]
fn later_join_replaces_the_session_even_if_its_region_clock_is_behind() {
    let mut sites = regions_with_participant();
    sites[1].clock.0 -= 30_000;
    sites[1].done(Command::Join(Box::new(Join {
        sid: "PA_0".into(),
        ..join_of("r", "a", 11)
    })));
    converge(&mut sites);
    assert!(sites.iter().all(|site| {
        site.participant("r", "a")
            .is_some_and(|a| a.sid == "PA_0".into())
    }));
}

#[test]
fn concurrent_metadata_writes_keep_the_later_value_and_record_a_conflict() {
    let mut sites = regions_with_participant();
    sites[0].done(metadata("seen by all"));
    converge(&mut sites);
    sites[0].done(metadata("earlier"));
    sites[1].clock.0 += 50;
    sites[1].done(metadata("later"));
    converge(&mut sites);
    assert!(
        sites
            .iter()
            .all(|site| site.state.rooms[&RoomName::from("r")].metadata == "later")
    );
    let listed = |site: &Site| {
        site.state
            .regions
            .conflicts
            .iter()
            .map(|lost| lost.value.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(listed(&sites[0]), ["earlier"]);
    assert!(listed(&sites[1]).is_empty());
}

#[test]
fn stale_state_from_another_region_does_not_add_old_participants_to_a_recreated_room() {
    let mut sites = regions_with_participant();
    sites[0].done(join("r", "unseen", 1));
    sites[1].done(Command::DeleteRoom { room: "r".into() });
    sites[1].done(Command::CreateRoom(CreateRoom {
        sid: "RM_second".into(),
        ..create("r")
    }));
    replicate(&mut sites, 0, 1);
    assert!(sites[1].participant("r", "unseen").is_none());
    converge(&mut sites);
    for room in sites
        .iter()
        .map(|site| &site.state.rooms[&RoomName::from("r")])
    {
        assert_eq!(
            (room.sid.as_str(), room.participants.len()),
            ("RM_second", 0)
        );
    }
}

#[test]
fn client_leave_in_the_old_region_does_not_undo_a_rejoin_in_another() {
    for (reason, stays) in [
        (LeaveReason::ClientInitiated, true),
        (LeaveReason::ParticipantRemoved, false),
    ] {
        let mut sites = regions_with_participant();
        sites[1].done(Command::Rejoin(Box::new(join_of("r", "a", 11))));
        sites[0].done(Command::Leave {
            room: "r".into(),
            identity: "a".into(),
            sid: None,
            reason,
            revoke_before: None,
            epoch: None,
        });
        converge(&mut sites);
        assert!(
            sites
                .iter()
                .all(|site| site.participant("r", "a").is_some() == stays)
        );
    }
}

#[test]
fn room_closed_by_other_regions_returns_after_a_partition_but_not_after_a_region_restart() {
    for was_down in [true, false] {
        let mut sites = regions_with_participant();
        sites[0].done(metadata("old"));
        converge(&mut sites);
        let old = sites[0].state.rooms[&RoomName::from("r")].sid.clone();
        for site in &mut sites[1..] {
            site.done(silence(site, &["r0"]));
            site.done(RegionCommand::Evict("r0".into()));
            site.clock.0 += 3_600_000;
            site.done(Command::Expire);
        }
        sites[1].done(Command::CreateRoom(CreateRoom {
            sid: "RM_new".into(),
            ..create("r")
        }));
        sites[0].clock = sites[1].clock;
        if was_down {
            sites[0].restart();
        }
        converge(&mut sites);
        let expected = if was_down {
            ("RM_new", "")
        } else {
            (old.as_str(), "old")
        };
        for room in sites
            .iter()
            .map(|site| &site.state.rooms[&RoomName::from("r")])
        {
            assert_eq!((room.sid.as_str(), room.metadata.as_str()), expected);
        }
    }
}

#[test]
fn expired_room_takes_the_newer_sid_if_its_last_client_leaves_right_after_a_partition() {
    let mut sites = regions_with_participant();
    for site in &mut sites[1..] {
        site.done(silence(site, &["r0"]));
        site.done(RegionCommand::Evict("r0".into()));
        site.clock.0 += 3_600_000;
        site.done(Command::Expire);
    }
    sites[1].done(Command::CreateRoom(CreateRoom {
        sid: "RM_new".into(),
        ..create("r")
    }));
    sites[1].done(join("r", "b", 11));
    sites[0].clock = sites[1].clock;
    replicate(&mut sites, 1, 0);
    sites[0].done(leave("r", "a"));
    converge(&mut sites);
    for site in &sites {
        assert_eq!(
            site.state.rooms[&RoomName::from("r")].sid.as_str(),
            "RM_new"
        );
    }
}

#[test]
fn lost_region_keeps_an_expired_room_while_its_participants_region_exports_it() {
    let mut sites = regions_with_participant();
    sites[1].hold("r");
    sites[2].hold("r");
    converge(&mut sites);
    let term = sites[2].state.region(&"r2".into()).expect("is known").term;
    sites[2].done(status("r2", term, RegionStatus::Lost));
    let expire = |site: &mut Site, silent: &str| {
        site.done(silence(site, &[silent]));
        site.done(RegionCommand::Evict(silent.into()));
        site.clock.0 += 3_600_000;
        site.done(Command::Expire);
        assert!(site.state.rooms.is_empty());
    };
    expire(&mut sites[1], "r0");
    replicate(&mut sites, 1, 2);
    assert!(sites[2].participant("r", "a").is_some());

    sites[0].done(leave("r", "a"));
    expire(&mut sites[0], "r1");
    sites[2].clock = sites[0].clock;
    replicate(&mut sites, 0, 2);
    assert!(sites[2].state.rooms.is_empty());
}

#[test]
fn mirror_retries_only_the_records_that_the_local_state_has_lost() {
    let mut sites = regions_with_participant();
    let mut now = Instant::now();
    let name = sites[0].name.clone();
    let unchanged = sites[0]
        .state
        .export_since(&sites[0].state, &"r1".into())
        .expect("has regions");
    let mut retry = |site: &mut Site| {
        now += RETRY_INTERVAL;
        site.import(now, &name, unchanged.clone())
            .expect("is taken")
    };
    assert_eq!(retry(&mut sites[1]), 0);
    let unsettled = &sites[1].mirrors[&name].unsettled;
    assert!(
        unsettled
            .iter()
            .all(|key| matches!(key, Key::Node(_) | Key::Report)),
        "{unsettled:?}"
    );

    sites[1].done(RegionCommand::Evict(name.clone()));
    sites[1].clock.0 += 3_600_000;
    sites[1].done(Command::Expire);
    assert!(sites[1].state.rooms.is_empty());
    assert_eq!(retry(&mut sites[1]), 1);
    assert!(sites[1].participant("r", "a").is_some());
}

#[test]
fn deletion_is_remembered_until_ten_minutes_after_every_region_could_import_it() {
    let delete = || Command::DeleteRoom { room: "r".into() };
    let report = |silent| silence(&Site::new(1), silent);
    for (commands, outage_days) in [
        (vec![delete()], 0),
        (vec![report(&["r0"]), delete()], 3),
        (vec![delete(), report(&["r0"])], 3),
    ] {
        let site = &mut regions_with_participant()[1];
        commands.into_iter().for_each(|command| site.done(command));
        for _ in 0..outage_days {
            site.done(Command::Expire);
            site.clock.0 += 24 * 3_600_000;
        }
        site.done(report(&[]));
        for (minutes, is_remembered) in [(9, true), (3, false)] {
            site.clock.0 += minutes * 60_000;
            site.done(Command::Expire);
            assert_eq!(
                site.state.deleted_up_to(&"r".into()).is_some(),
                is_remembered
            );
        }
    }
}

#[test]
fn region_rejects_an_export_that_skips_revisions_is_stale_or_is_from_the_wrong_raft_group() {
    let mut sites = regions_with_participant();
    let now = Instant::now();
    let name = sites[0].name.clone();
    let old = export(&sites[0], "r1");
    sites[0].done(join("r", "b", 1));
    let between = sites[0].state.clone();
    sites[0].done(join("r", "c", 1));
    let gap = sites[0]
        .state
        .export_since(&between, &"r1".into())
        .expect("has regions");
    assert!(matches!(
        sites[1].import(now, &name, gap),
        Err(BatchError::Gap { .. })
    ));
    assert!(sites[1].participant("r", "c").is_none());
    replicate(&mut sites, 0, 1);
    assert!(matches!(
        sites[1].import(now, &name, old),
        Err(BatchError::Behind { .. })
    ));
    let mut other = export(&sites[0], "r1");
    other.bootstrap.term = 0;
    assert!(matches!(
        sites[1].import(now, &name, other),
        Err(BatchError::OtherGroup(_))
    ));
    assert_eq!(sites[1].shared_view("r"), sites[0].shared_view("r"));
}

#[test]
fn import_of_a_large_region_export_is_split_into_several_log_entries() {
    let mut sites = three_regions();
    for number in 0..10 {
        let metadata = "x".repeat(IMPORT_BYTES / 2);
        sites[0].done(Command::Join(Box::new(Join {
            metadata,
            ..join_of("r", &number.to_string(), 1)
        })));
    }
    assert_eq!(replicate(&mut sites, 0, 1), 5);
    sites[1].mirrors.clear();
    assert_eq!(replicate(&mut sites, 0, 1), 0);
}

#[test]
fn regions_that_mark_each_other_failed_both_keep_accepting_clients() {
    let mut sites = Site::cluster(2);
    sites[0].done(status("r1", 1, RegionStatus::Failed));
    sites[1].done(status("r0", 1, RegionStatus::Failed));
    converge(&mut sites);
    assert!(
        sites.iter().all(
            |site| site.state.regions.serving().count() == 0 && !site.state.regions.is_closed()
        )
    );
    assert_eq!(
        refusal(&mut sites[0], status("r0", 1, RegionStatus::Serving)),
        "region r0 is in term 2, not 1"
    );
    sites[0].done(status("r0", 2, RegionStatus::Serving));
    converge(&mut sites);
    assert!(sites[1].state.regions.is_closed());
}

#[test]
fn node_ids_are_unique_across_regions() {
    let mut sites = three_regions();
    let taken = Command::PutNode(sites[1].node(NodeId(1)));
    assert!(refusal(&mut sites[1], taken).starts_with("node id 1 is in use in region r0"));
    // Two partitioned regions register the same node id.
    for site in &mut sites[..2] {
        site.done(Command::PutNode(site.node(NodeId(99))));
    }
    sites[0].done(join("r", "a", 99));
    converge(&mut sites);
    let Site { state, mirrors, .. } = &sites[1];
    assert_eq!(
        mirrors[&"r0".into()]
            .duplicate_nodes(state)
            .collect::<Vec<_>>(),
        [NodeId(99)]
    );
    assert!(sites[1].participant("r", "a").is_none());
    sites[1].done(Command::RemoveNode { node: NodeId(99) });
    converge(&mut sites);
    assert!(sites[1].participant("r", "a").is_some());
}

#[test]
fn pending_join_counts_toward_max_participants_until_it_completes_or_times_out() {
    let mut sites = regions_with_participant();
    let seat = |identity: &str| RegionCommand::ReserveSeat {
        room: "r".into(),
        identity: identity.into(),
        limit: 2,
    };
    sites[1].done(seat("b"));
    sites[1].done(seat("a"));
    assert_eq!(refusal(&mut sites[1], seat("c")), "room is full");
    sites[2].done(join("r", "b", 21));
    sites[2].done(leave("r", "b"));
    replicate(&mut sites, 2, 1);
    sites[1].done(seat("c"));
    assert_eq!(refusal(&mut sites[1], seat("d")), "room is full");
    sites[1].clock.0 += SEAT_MS;
    sites[1].done(seat("d"));
}

#[test]
fn clients_of_a_lost_region_are_sent_to_the_next_closest_region() {
    let mut sites = three_regions();
    for (site, network) in sites
        .iter_mut()
        .zip(["10.0.0.0/8", "10.1.0.0/16", "2001:db8::/32"])
    {
        let round_trips_ms = [("r0".into(), 90), ("r1".into(), 50), ("r2".into(), 30)].into();
        site.done(RegionCommand::Report(Report {
            networks: vec![network.to_owned()],
            round_trips_ms,
            ..Report::default()
        }));
    }
    converge(&mut sites);
    let order = |site: &Site, address: &str| {
        let choices = nearest(&site.state.regions, address.parse().ok());
        choices
            .iter()
            .map(|choice| choice.region.as_str())
            .collect::<String>()
    };
    assert_eq!(order(&sites[0], "::ffff:10.1.2.3"), "r1r2r0");
    assert_eq!(order(&sites[0], "2001:db8::1"), "r2r1r0");
    assert_eq!(order(&sites[1], "192.0.2.1"), "r1r2r0");
    sites[0].done(status("r1", 1, RegionStatus::Lost));
    assert_eq!(order(&sites[0], "10.1.2.3"), "r2r0");
}

/// Applies one generated command or import to a region. Rejections are ignored.
fn apply_step(sites: &mut [Site], step: usize, (at, what, choice): (usize, u8, usize)) {
    let identity = ["a", "b", "c"][choice % 3];
    let site = &mut sites[at];
    site.clock.0 += (choice * at) as u64;
    let home = site.nodes[choice / 3 % 3];
    let sid = site
        .participant("r", identity)
        .map_or("none".into(), |present| present.sid.clone());
    let create = Some(CreateRoom {
        sid: format!("RM_{step}").into(),
        ..create("r")
    });
    let join = |sid| {
        Box::new(Join {
            sid,
            create,
            ..join_of("r", identity, home.0)
        })
    };
    let leave = |reason| Command::Leave {
        room: "r".into(),
        identity: identity.into(),
        sid: None,
        reason,
        revoke_before: None,
        epoch: None,
    };
    let command = match what {
        0..=2 => Command::Join(join(format!("PA_{step}").into())),
        3 => Command::Rejoin(join(sid)),
        4 | 5 => {
            site.resume("r", identity, home);
            return;
        }
        6 => leave(LeaveReason::ClientInitiated),
        7 => leave(LeaveReason::SignalClose),
        8 => metadata(&step.to_string()),
        9 => rename(identity, &step.to_string()),
        10 if choice < 3 => Command::DeleteRoom { room: "r".into() },
        10..=12 => {
            let mut command = publish("r", identity, track(&format!("TR_{step}")));
            if let Command::PublishTrack { sid: named, .. } = &mut command {
                *named = sid;
            }
            command
        }
        13 => {
            let tracks = (0..step)
                .map(|step| (format!("TR_{step}").into(), (step + choice) % 2 == 0))
                .collect();
            Command::UpdateSubscriptions {
                room: "r".into(),
                identity: identity.into(),
                tracks,
            }
        }
        _ => {
            replicate(sites, (at + 1 + choice % 2) % 3, at);
            return;
        }
    };
    site.apply(command);
}

#[test]
fn participant_of_a_newer_room_survives_the_import_of_an_older_rooms_deletion() {
    let mut sites = three_regions();
    sites.iter_mut().for_each(|site| site.hold("r"));
    converge(&mut sites);
    // Region 1 deletes the room while regions 0 and 2 create it. A client of region 2 then rejoins in 0.
    let steps = [
        (1, 0, 0),
        (1, 10, 0),
        (0, 0, 0),
        (2, 0, 11),
        (0, 14, 5),
        (2, 14, 1),
        (0, 14, 1),
        (0, 3, 11),
    ];
    for (number, step) in steps.into_iter().enumerate() {
        apply_step(&mut sites, number, step);
    }
    converge(&mut sites);
    assert!(
        sites
            .iter()
            .all(|site| site.participant("r", "c").is_some())
    );
}

fn steps() -> impl Strategy<Value = Vec<(usize, u8, usize)>> {
    prop::collection::vec((0..3_usize, 0..22_u8, 0..18_usize), 0..60)
}

proptest! {
    #[test]
    fn regions_converge_after_random_commands_in_any_replication_order(steps in steps()) {
        let mut sites = three_regions();
        for (number, step) in steps.into_iter().enumerate() {
            apply_step(&mut sites, number, step);
            let site = &sites[step.0];
            let relays = |room: &_, track: &_| site.state.relays(room, track).into_owned();
            prop_assert_eq!(site.check_routes(relays), Ok(()));
        }
        converge(&mut sites);
        for site in &mut sites {
            prop_assert_eq!(decode_snapshot(&encode_snapshot(&site.state)), Ok(site.state.clone()));
            site.clock.0 += flotilla_model::limit::WITHDRAWN_MS;
            site.done(Command::Expire);
        }
        converge(&mut sites);
        prop_assert_eq!(sites[0].shared_view("r"), sites[1].shared_view("r"));
        prop_assert_eq!(sites[0].shared_view("r"), sites[2].shared_view("r"));
    }

    #[test]
    fn incremental_region_exports_yield_the_same_records_as_a_full_export(steps in steps()) {
        let mut sites = three_regions();
        let mut sent = State::default();
        let mut mirror = Mirror::new(sites[0].name.clone(), export(&sites[0], "r1").bootstrap);
        for (number, step) in steps.into_iter().enumerate() {
            apply_step(&mut sites, number, step);
            if step.2 < 4 {
                sites[step.0].done(holders::backup((step.0 + 1 + step.2 % 2) % 3));
            }
            let batch = sites[0].state.export_since(&sent, &"r1".into()).expect("has regions");
            sent = sites[0].state.clone();
            prop_assert_eq!(mirror.take(Instant::now(), batch, &State::default()), Ok(()));
            let whole = export(&sites[0], "r1").records.into_iter().map(|record| (record.key(), record));
            prop_assert_eq!(&mirror.records, &whole.collect());
        }
    }


}
