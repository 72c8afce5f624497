//! Tests that revocations, deletions and stops hold between regions, and of the search for a room.

use flotilla_model::catalog::{CatalogCommand, EntryKind, Value};
use flotilla_model::holders::RoomHash;
use flotilla_model::id::UnixMillis;
use flotilla_model::limit::{EMPTY_HOLD_MS, OUTAGE_TOMBSTONE_MS, REVOCATION_MS};
use flotilla_model::operation::{Operation, Stage};
use flotilla_model::sealed::Sealed;

use super::holders::{egress, having, pass, ring};
use super::*;
use crate::holders::search::{Client, Expected, Findings, Intent, Search, Step};
use crate::regions::{problem, removal};

fn delete() -> Command {
    Command::DeleteRoom { room: "r".into() }
}

/// Stores the restriction of `command` in a region that lacks the room.
fn restrict(site: &mut Site, command: &Command) {
    site.clock.0 += 1;
    site.done(command.restriction(site.clock).expect("is a restriction"));
}

fn client(room: &str, intent: Intent) -> Client {
    Client {
        room: room.into(),
        identity: "a".into(),
        intent,
        is_viewer: false,
        may_create: true,
    }
}

/// Returns the last step of a join in a region that reaches no other.
fn isolated_join(site: &Site, room: &str) -> Step {
    let mut search = Search::new(client(room, Intent::Join));
    let mut steps = std::iter::repeat_with(|| search.poll(&site.state, |_| false));
    steps
        .find(|step| !matches!(step, Step::Offer(..)))
        .expect("has no end")
}

/// Removes `a` from the room `r`, and revokes its tokens from before this time.
fn revocation(before: UnixMillis) -> Command {
    Command::Leave {
        room: "r".into(),
        identity: "a".into(),
        sid: None,
        reason: LeaveReason::ParticipantRemoved,
        revoke_before: Some(before),
        epoch: None,
    }
}

#[test]
fn revocation_removes_a_participant_from_the_copy_of_a_silent_region() {
    let mut sites = ring();
    assert!(sites[1].participant("r", "a").is_some());
    let revoke = revocation(sites[3].clock);
    restrict(&mut sites[3], &revoke);
    for from in [3, 0] {
        replicate(&mut sites, from, 1);
        assert!(sites[1].participant("r", "a").is_none());
    }
}

#[test]
fn revocation_holds_in_the_region_that_got_it_and_later_in_the_holder() {
    let mut sites = ring();
    let revoke = revocation(sites[3].clock);
    restrict(&mut sites[3], &revoke);
    assert_eq!(
        sites[3].apply(join("r", "a", 31)).result,
        Err(Rejection::TokenRevoked)
    );
    converge(&mut sites);
    assert!(sites[0].participant("r", "a").is_none());
}

#[test]
fn deletion_in_an_isolated_region_ends_the_room_later_and_spares_a_newer_one() {
    let mut sites = ring();
    restrict(&mut sites[3], &delete());
    sites[3].hold("r");
    sites[3].done(Command::CreateRoom(CreateRoom {
        sid: "RM_second".into(),
        ..create("r")
    }));
    sites[3].done(join("r", "b", 31));
    converge(&mut sites);
    pass(&mut sites, EMPTY_HOLD_MS);
    for site in [&sites[3], &sites[4]] {
        let room = &site.state.rooms[&RoomName::from("r")];
        assert_eq!(
            (room.sid.as_str(), room.participants.len()),
            ("RM_second", 1)
        );
    }
    assert!(sites[0].participant("r", "a").is_none());
}

#[test]
fn backup_region_keeps_a_deletion_and_ends_the_room_of_a_restored_holder() {
    let mut sites = ring();
    let mut restored = sites[0].state.clone();
    sites[0].done(delete());
    converge(&mut sites);
    pass(&mut sites, EMPTY_HOLD_MS);
    assert!(
        sites[1]
            .state
            .regions
            .remembers_deletion(RoomHash::of(&"r".into()))
    );
    restored.revision = sites[0].state.revision;
    sites[0].state = restored;
    sites[0].restart();
    converge(&mut sites);
    assert!(having(&sites, "r").is_empty());
}

#[test]
fn region_that_returns_after_months_undoes_no_deletion_and_no_removal() {
    let trunk = Value::Opaque {
        project: None,
        key: EntryKind::InboundTrunk.key("ST_1".into()),
        name: String::new(),
        sealed: Sealed::default(),
        index: Vec::new(),
    };
    let catalog = |change| Command::Catalog(Box::new(change));
    let mut sites = regions_with_participant();
    sites[0].done(catalog(CatalogCommand::Create(trunk.clone())));
    sites[0].done(join("deleted", "b", 1));
    converge(&mut sites);
    for site in &mut sites[..2] {
        site.done(silence(site, &["r2"]));
    }
    converge(&mut sites[..2]);
    let revoked_at = sites[0].clock;
    sites[0].done(revocation(revoked_at));
    sites[0].done(Command::DeleteRoom {
        room: "deleted".into(),
    });
    sites[0].done(catalog(CatalogCommand::Delete(trunk.key())));
    converge(&mut sites[..2]);
    for _ in 0..3 {
        pass(&mut sites[..2], REVOCATION_MS);
    }

    sites[2].clock = sites[0].clock;
    for site in &mut sites[..2] {
        site.done(silence(site, &[]));
    }
    // The returning region's old records arrive first.
    replicate(&mut sites, 2, 0);
    converge(&mut sites);
    let is_revoked = |site: &Site| {
        site.state
            .is_revoked(&"r".into(), [&"a".into()], UnixMillis(1))
    };
    assert!(having(&sites, "deleted").is_empty());
    for site in &sites {
        assert!(site.participant("r", "a").is_none() && is_revoked(site));
        assert!(
            site.state
                .entry(&trunk.key())
                .is_some_and(|entry| entry.is_deleted)
        );
    }
    for _ in 0..2 {
        pass(&mut sites, REVOCATION_MS + 1);
    }
    assert!(
        !sites
            .iter()
            .any(|site| is_revoked(site) || site.state.entry(&trunk.key()).is_some())
    );
}

#[test]
fn client_that_missed_a_deletion_is_passed_to_a_region_that_remembers_it() {
    let mut sites = ring();
    let sid = sites[0]
        .participant("r", "a")
        .expect("has joined")
        .sid
        .clone();
    sites[0].done(delete());
    converge(&mut sites);
    pass(&mut sites, EMPTY_HOLD_MS);
    let client = client("r", Intent::Resume(Some(sid)));
    assert_eq!(
        Search::new(client.clone()).poll(&sites[1].state, |_| true),
        Step::Serve
    );

    let mut search = Search::new(client.clone());
    let state = &sites[3].state;
    assert_eq!(
        [(); 2].map(|()| search.poll(state, |_| true)),
        [Step::Read, Step::Locate]
    );
    search.handle_findings(Findings {
        remembering: vec!["r1".into()],
        ..Findings::default()
    });
    assert_eq!(
        search.poll(state, |_| true),
        Step::Offer("r1".into(), Expected::Room)
    );
    assert!(client.finds(Expected::Room, &sites[1].state));
}

#[test]
fn stop_in_the_backup_region_outlasts_a_later_report_and_passes_a_cut_link() {
    let mut sites = ring();
    let active = egress(Stage::Active);
    sites[0].done(active.clone());
    converge(&mut sites);
    let now = sites[1].clock;
    sites[1].done(Command::stop_recording(&active.id, now));
    sites[0].done(Operation {
        updated_at_ns: i64::MAX,
        info: vec![1],
        ..active.clone()
    });
    assert!(!sites[0].state.is_stopped(&active));
    replicate(&mut sites, 1, 2);
    replicate(&mut sites, 2, 0);
    assert!(sites[0].state.is_stopped(&active));
    pass(&mut sites, OUTAGE_TOMBSTONE_MS + 1);
    assert!(
        !sites[0].state.is_stopped(&active),
        "it expires before revocations do"
    );
}

#[test]
fn isolated_region_creates_a_room_anew_only_without_a_limit_and_an_egress() {
    let mut sites = ring();
    let mut limited = create("limited");
    limited.options.max_participants = 1;
    sites[0].done(Command::CreateRoom(limited));
    for (stage, expected) in [(Stage::Active, Step::Refuse), (Stage::Ended, Step::Serve)] {
        let before = sites[0].state.clone();
        sites[0].done(egress(stage));
        let batch = sites[0]
            .state
            .export_since(&before, &"r3".into())
            .expect("has regions");
        assert!(matches!(batch.records[..], [Record::Index(..)]));
        converge(&mut sites);
        assert_eq!(isolated_join(&sites[3], "r"), expected);
        assert_eq!(isolated_join(&sites[3], "limited"), Step::Refuse);
    }
}

#[test]
fn region_names_its_failure_and_its_removal() {
    let mut sites = three_regions();
    assert_eq!(problem(&sites[0].state.regions), None);
    for (term, status, word) in [
        (1, RegionStatus::Failed, "failed"),
        (2, RegionStatus::Removed, "removed"),
    ] {
        sites[1].done(super::status("r0", term, status));
        replicate(&mut sites, 1, 0);
        let regions = &sites[0].state.regions;
        assert!(problem(regions).is_some_and(|text| text.contains(word)));
        assert_eq!(removal(regions).is_some(), status == RegionStatus::Removed);
    }
}
