//! Tests of which regions get a room, and of the choice of a backup region.

use flotilla_model::agent::{AgentCommand, Load};
use flotilla_model::fixture::services::*;
use flotilla_model::holders::{BackupState, RoomHash};
use flotilla_model::limit::HOLD_MS;
use flotilla_model::operation::{AutoEgress, Operation, OperationKind, Stage, egress_id};

use super::*;
use crate::backup_region::{problem, unknown_names};
use crate::holders::{concerned, is_out_of_reach, persistent_links, substitutes};
use crate::regions::{Observations, RegionDetector};

pub(super) fn backup(region: usize) -> RegionCommand {
    RegionCommand::Report(Report {
        backup: Some(format!("r{region}").into()),
        ..Report::default()
    })
}

/// Returns five regions, each with the next as its backup region. `r0` has participant `a` in room `r`.
pub(super) fn ring() -> Vec<Site> {
    let mut sites = Site::cluster(5);
    for (at, site) in sites.iter_mut().enumerate() {
        site.done(backup((at + 1) % 5));
        site.done(configure(site.nodes[0], &["all"]));
    }
    converge(&mut sites);
    sites[0].done(join("r", "a", 1));
    converge(&mut sites);
    sites
}

pub(super) fn having(sites: &[Site], room: &str) -> Vec<usize> {
    (0..sites.len())
        .filter(|at| sites[*at].state.rooms.contains_key(&RoomName::from(room)))
        .collect()
}

fn holders(site: &Site) -> String {
    site.state
        .regions
        .holders(RoomHash::of(&"r".into()))
        .into_iter()
        .map(Region::as_str)
        .collect()
}

/// Lets `b` join a room in `r2`, after the import.
fn join_in_r2(sites: &mut [Site], room: &str) {
    sites[2].hold(room);
    converge(sites);
    sites[2].done(join(room, "b", 21));
    converge(sites);
}

/// Advances the clocks. Each region imports the expiries of the earlier ones before it handles its own.
pub(super) fn pass(sites: &mut [Site], ms: u64) {
    for at in 0..sites.len() {
        sites[at].clock.0 += ms;
        sites[at].done(Command::Expire);
        converge(sites);
    }
}

#[test]
fn names_reach_only_the_backup_region_and_revocations_reach_all() {
    let mut sites = ring();
    let before = sites[0].clock;
    let revoke = Command::Leave {
        room: "private-room".into(),
        identity: "private-name".into(),
        sid: None,
        reason: LeaveReason::ParticipantRemoved,
        revoke_before: Some(before),
        epoch: None,
    };
    for command in [
        join("private-room", "private-name", 1),
        revoke,
        Command::DeleteRoom {
            room: "private-room".into(),
        },
    ] {
        sites[0].done(command);
        converge(&mut sites);
        let has_names = |site: &Site| {
            encode_snapshot(&site.state)
                .windows(8)
                .any(|bytes| bytes == b"private-")
        };
        assert_eq!(
            sites.iter().map(has_names).collect::<Vec<_>>(),
            [true, true, false, false, false]
        );
    }
    assert!(having(&sites, "private-room").is_empty());
    assert_eq!(queued(&sites[1].state, "all"), "");
    assert!(sites.iter().all(|site| site.state.is_revoked(
        &"private-room".into(),
        [&"private-name".into()],
        UnixMillis(0)
    )));
}

#[test]
fn changes_of_a_room_cost_an_uninvolved_region_no_entry() {
    let mut sites = ring();
    sites[0].done(rename("a", "x"));
    sites[0].done(metadata("y"));
    assert_eq!([1, 2].map(|to| replicate(&mut sites, 0, to)), [1, 0]);
    assert_eq!(
        concerned(&sites[0].state, Some(&"r".into())),
        ["r1".into()].into()
    );
}

#[test]
fn region_imports_a_room_before_its_first_join_and_drops_it_after_its_last_leave() {
    let mut sites = ring();
    assert_eq!(
        sites[2].apply(join("r", "b", 21)).result,
        Err(Rejection::RoomNotFound)
    );
    sites[2].clock.0 -= 5_000;
    join_in_r2(&mut sites, "r");
    pass(&mut sites, HOLD_MS);
    assert_eq!(
        (having(&sites, "r"), holders(&sites[4])),
        (vec![0, 1, 2, 3], "r0r2".to_owned())
    );
    assert!(
        sites[..4]
            .iter()
            .all(|site| site.shared_view("r") == sites[0].shared_view("r"))
    );
    sites[0].done(activate("r", "a"));
    sites[2].done(leave("r", "b"));
    let posted = queued(&sites[2].state, "all");
    pass(&mut sites, HOLD_MS);
    assert_eq!(
        (having(&sites, "r"), holders(&sites[4])),
        (vec![0, 1], "r0".to_owned())
    );
    assert!(sites[0].participant("r", "a").is_some());
    assert_eq!(
        [2, 3].map(|at| queued(&sites[at].state, "all")),
        [posted, String::new()]
    );
}

#[test]
fn only_the_oldest_holder_posts_the_end_of_a_room() {
    let mut sites = ring();
    join_in_r2(&mut sites, "r");
    sites[0].done(leave("r", "a"));
    sites[2].done(leave("r", "b"));
    converge(&mut sites);
    pass(&mut sites, 20_000);
    pass(&mut sites, HOLD_MS);
    let posted: Vec<_> = sites
        .iter()
        .map(|site| queued(&site.state, "all").matches("room_finished").count())
        .collect();
    assert_eq!(posted, [1, 0, 0, 0, 0]);
    assert!(
        sites
            .iter()
            .all(|site| site.state.rooms.is_empty() && holders(site).is_empty())
    );
}

#[test]
fn copy_keeps_nothing_of_an_earlier_room_with_its_name() {
    let mut sites = ring();
    sites[0].done(metadata("earlier"));
    converge(&mut sites);
    sites[0].done(leave("r", "a"));
    pass(&mut sites[..1], 20_000);
    sites[0].done(Command::CreateRoom(CreateRoom {
        sid: "RM_new".into(),
        ..create("r")
    }));
    converge(&mut sites);
    let copy = &sites[1].state.rooms[&RoomName::from("r")];
    assert_eq!((copy.sid.as_str(), copy.metadata.as_str()), ("RM_new", ""));
}

#[test]
fn region_out_of_service_posts_the_end_of_its_rooms() {
    let mut sites = ring();
    sites[0].done(leave("r", "a"));
    sites[0].done(status("r0", 1, RegionStatus::Failed));
    converge(&mut sites);
    pass(&mut sites, 20_000);
    assert_eq!(
        [0, 1].map(|at| queued(&sites[at].state, "all").contains("room_finished")),
        [true, false]
    );
}

#[test]
fn replaced_backup_region_drops_its_copies_although_their_holder_is_silent() {
    let mut sites = ring();
    // While `r1` was down, `r0` chose `r2`, and then failed.
    sites[2].done(RegionCommand::Report(Report {
        copies: [("r0".into(), 1)].into(),
        ..Report::default()
    }));
    sites[1].done(RegionCommand::Report(Report {
        silent: ["r0".into()].into(),
        ..Report::default()
    }));
    replicate(&mut sites, 2, 1);
    sites[1].done(RegionCommand::Evict("r0".into()));
    assert!(sites[1].state.rooms.is_empty());
    assert_eq!(
        substitutes(&sites[1].state, &"r".into(), |_| false),
        [&"r2".into()]
    );
}

#[test]
fn backup_region_passes_on_a_write_that_no_holder_has_any_more() {
    let mut sites = ring();
    join_in_r2(&mut sites, "r");
    // `r0` is cut off from `r2`, and its part of the room ends.
    sites[0].done(metadata("acknowledged"));
    replicate(&mut sites, 0, 1);
    sites[0].done(RegionCommand::Evict("r2".into()));
    sites[0].done(leave("r", "a"));
    pass(&mut sites[..1], 20_000);
    pass(&mut sites[..1], HOLD_MS);
    replicate(&mut sites, 0, 1);
    replicate(&mut sites, 2, 1);
    converge(&mut sites);
    assert_eq!(
        sites[2].state.rooms[&RoomName::from("r")].metadata,
        "acknowledged"
    );
}

#[test]
fn holder_without_clients_changes_a_room_whose_copy_expired_in_a_partition() {
    let mut sites = ring();
    join_in_r2(&mut sites, "r");
    sites[0].done(leave("r", "a"));
    converge(&mut sites);
    sites[1].done(RegionCommand::Report(Report {
        silent: ["r2".into()].into(),
        ..Report::default()
    }));
    sites[1].done(RegionCommand::Evict("r2".into()));
    pass(&mut sites[1..2], 20_000);
    converge(&mut sites);
    sites[0].done(metadata("later"));
    converge(&mut sites);
    assert_eq!(sites[2].state.rooms[&RoomName::from("r")].metadata, "later");
}

#[test]
fn rooms_created_at_the_same_time_merge() {
    let mut sites = ring();
    sites[0].done(join("s", "a", 1));
    sites[2].done(join("s", "b", 21));
    converge(&mut sites);
    assert_eq!(sites[0].shared_view("s"), sites[2].shared_view("s"));
    assert!(sites[0].participant("s", "b").is_some());
}

#[test]
fn new_holder_gets_the_dispatches_of_a_creator_without_clients() {
    let mut sites = ring();
    sites[0].done(dispatch("r"));
    join_in_r2(&mut sites, "r");
    sites[0].done(leave("r", "a"));
    sites[4].hold("r");
    replicate(&mut sites, 4, 0);
    replicate(&mut sites, 0, 4);
    assert!(
        sites[4]
            .state
            .dispatch(&"r".into(), &"AD_r".into())
            .is_some()
    );
}

#[test]
fn region_of_a_worker_becomes_a_holder_and_exports_no_load() {
    let mut sites = ring();
    let worker = add_worker("w", &sites[3].state.nodes[&NodeId(31)]);
    sites[3].done(worker);
    sites[0].done(dispatch("r"));
    converge(&mut sites);
    assert_eq!(
        (jobs(&sites[3].state).len(), holders(&sites[2])),
        (1, "r0r3".to_owned())
    );
    for (is_full, entries) in [(false, 0), (true, 1)] {
        sites[3].done(AgentCommand::SetLoad(
            "w".into(),
            Load {
                percent: 50,
                jobs: 1,
                is_full,
            },
        ));
        assert_eq!(replicate(&mut sites, 3, 2), entries);
    }
}

#[test]
fn new_holder_of_a_room_sees_the_participants_forwarded_into_it() {
    let mut sites = ring();
    sites[0].done(forward("r", "a", "s"));
    converge(&mut sites);
    join_in_r2(&mut sites, "s");
    assert!(sites[2].participant("s", "a").is_some());
    // This region has the original before it gets the destination.
    sites[0].done(forward("r", "a", "t"));
    converge(&mut sites);
    join_in_r2(&mut sites, "t");
    assert!(sites[2].participant("t", "a").is_some());
}

#[test]
fn backup_region_stands_in_for_a_lost_holder_and_then_succeeds_it() {
    let mut sites = ring();
    let room = "r".into();
    let [r0, r1] = ["r0", "r1"].map(Region::from);
    assert_eq!(sites[3].state.home_region(&room), Some(&r0));
    assert_eq!(
        substitutes(&sites[3].state, &room, |region| *region != r0),
        [&r1]
    );
    sites[1].done(status("r0", 1, RegionStatus::Lost));
    converge(&mut sites[1..]);
    assert_eq!(sites[3].state.home_region(&room), Some(&r1));
    sites[1..]
        .iter_mut()
        .for_each(|site| site.done(RegionCommand::Evict(r0.clone())));
    converge(&mut sites[1..]);
    assert_eq!(
        (having(&sites, "r"), holders(&sites[3])),
        (vec![0, 1, 2], "r1".to_owned())
    );
    converge(&mut sites);
    assert_eq!(holders(&sites[3]), "r0r1");
}

#[test]
fn room_is_out_of_reach_until_its_holder_and_that_holders_backup_are_lost() {
    let site = &mut ring()[3];
    assert!(!is_out_of_reach(&site.state, &"r".into(), |region| region
        .as_str()
        == "r1"));
    for region in ["r0", "r1"] {
        assert!(is_out_of_reach(&site.state, &"r".into(), |_| false));
        site.done(status(region, 1, RegionStatus::Lost));
    }
    assert!(!is_out_of_reach(&site.state, &"r".into(), |_| false));
}

#[test]
fn node_links_to_one_contact_of_each_region_that_shares_no_client() {
    let state = &ring()[1].state;
    let links = |down| {
        persistent_links(state, NodeId(12), |node| node.0 == down)
            .into_iter()
            .map(|node| node.0)
            .collect::<Vec<_>>()
    };
    assert_eq!(links(0), [1, 2, 3, 22, 32, 42]);
    assert_eq!(links(32), [1, 2, 3, 22, 32, 33, 31, 42]);
}

/// Four regions with their leaders' detectors.
struct Leaders {
    sites: Vec<Site>,
    detectors: Vec<RegionDetector>,
    now: Instant,
}

impl Leaders {
    fn new(configured: &[&str]) -> Self {
        let now = Instant::now();
        let detector = |_| {
            RegionDetector::new(now, Duration::from_secs(5), Report::default())
                .with_backups(configured.iter().copied().map(Region::from).collect())
        };
        let mut sites = Site::cluster(4);
        sites[0].done(join("r", "a", 1));
        Self {
            sites,
            detectors: (0..4).map(detector).collect(),
            now,
        }
    }

    /// Runs with these round trips to the regions, and returns the backup regions of `r0`.
    fn run(&mut self, seconds: u64, round_trips_ms: [u64; 4]) -> String {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            let names = || self.sites.iter().map(|site| site.name.clone());
            let seen = Observations {
                last_batch_at: names().map(|name| (name, self.now)).collect(),
                round_trips: names()
                    .zip(round_trips_ms.map(Duration::from_millis))
                    .collect(),
            };
            for (site, detector) in self.sites.iter_mut().zip(&mut self.detectors) {
                detector
                    .tick(self.now, &site.state, &seen)
                    .into_iter()
                    .for_each(|command| site.done(command));
            }
            converge(&mut self.sites);
        }
        self.sites[0]
            .state
            .regions
            .backups(&"r0".into())
            .map(Region::as_str)
            .collect()
    }
}

#[test]
fn nearest_region_is_the_backup_until_it_fails_or_another_is_much_nearer() {
    let mut leaders = Leaders::new(&[]);
    assert_eq!(leaders.run(4, [0, 90, 70, 80]), "r2");
    assert_eq!(leaders.run(60, [0, 55, 70, 80]), "r2");
    assert_eq!(leaders.run(60, [0, 90, 70, 20]), "r3");
    leaders.sites[0].done(status("r3", 1, RegionStatus::Failed));
    // The former backup region keeps its copy until the new one is complete.
    for (seconds, backups, state, copies) in [
        (2, "r3", BackupState::Degraded, &[0, 3][..]),
        (1, "r3r2", BackupState::Copying, &[0, 2, 3]),
        (2, "r2", BackupState::Complete, &[0, 2]),
    ] {
        assert_eq!(leaders.run(seconds, [0, 90, 70, 20]), backups);
        assert_eq!(
            leaders.sites[1].state.regions.backup_state(&"r0".into()),
            state
        );
        assert_eq!(having(&leaders.sites, "r"), copies);
    }
}

#[test]
fn only_configured_regions_become_the_backup() {
    let mut leaders = Leaders::new(&["atlantis", "r1", "r3"]);
    assert_eq!(leaders.run(4, [0, 90, 10, 80]), "r1");
    for (change, backups, is_degraded) in [
        (status("r1", 1, RegionStatus::Failed), "r3", false),
        (status("r3", 1, RegionStatus::Failed), "r3", true),
        (status("r1", 2, RegionStatus::Serving), "r1", false),
    ] {
        leaders.sites[0].done(change);
        assert_eq!(leaders.run(6, [0, 90, 10, 80]), backups);
        assert_eq!(
            problem(&leaders.sites[0].state.regions).is_some(),
            is_degraded
        );
    }
    let configured = ["atlantis".into(), "r1".into()];
    let warnings: Vec<_> = unknown_names(&leaders.sites[0].state.regions, &configured).collect();
    assert!(matches!(&warnings[..], [only] if only.contains("`atlantis`")));
}

pub(super) fn egress(stage: Stage) -> Operation {
    let region = Region::from("r0");
    Operation {
        stage,
        ..Operation::new(
            egress_id(&region, 1),
            OperationKind::Egress,
            region,
            "r".into(),
        )
    }
}

fn stages(sites: &[Site]) -> Vec<Option<Stage>> {
    sites
        .iter()
        .map(|site| Some(site.state.operations().values().next()?.stage.clone()))
        .collect()
}

#[test]
fn egress_is_only_in_its_region_and_the_current_backup_region() {
    let mut sites = ring();
    sites[0].done(egress(Stage::Active));
    // Both get the mark on the room's index record.
    assert_eq!([1, 2].map(|to| replicate(&mut sites, 0, to)), [1, 1]);
    assert_eq!(stages(&sites)[1..3], [Some(Stage::Active), None]);
    assert_eq!(
        sites[4].state.regions.of_egress(&egress(Stage::Active).id),
        Some(&"r0".into())
    );
    sites[0].done(backup(3));
    converge(&mut sites);
    assert_eq!(
        stages(&sites),
        [Some(Stage::Active), None, None, Some(Stage::Active), None]
    );
    assert_eq!(queued(&sites[3].state, "all"), "");
}

#[test]
fn result_that_reached_the_backup_region_replaces_a_later_failure() {
    let mut sites = ring();
    sites[1].done(egress(Stage::Ended));
    sites[0].clock.0 += 1000;
    sites[0].done(egress(Stage::Abandoned));
    converge(&mut sites);
    assert_eq!(
        stages(&sites)[..2],
        [Some(Stage::Ended), Some(Stage::Ended)]
    );
}

#[test]
fn only_the_region_of_the_publisher_records_its_track() {
    let mut sites = ring();
    let egress = AutoEgress {
        reseals: 0,
        sealed: Default::default(),
        records_room: false,
        records_participants: false,
        records_tracks: true,
        salt: None,
    };
    sites[0].done(
        join("show", "a", 1).with_setup(flotilla_model::room::RoomSetup {
            egress: Some(egress.into()),
            ..Default::default()
        }),
    );
    converge(&mut sites);
    join_in_r2(&mut sites, "show");
    sites[2].done(flotilla_model::fixture::publish(
        "show",
        "b",
        flotilla_model::fixture::track("TR_1"),
    ));
    converge(&mut sites);
    assert_eq!(
        Vec::from_iter(sites.iter().map(|site| site.state.operations().len())),
        [0, 0, 1, 1, 0]
    );
}
