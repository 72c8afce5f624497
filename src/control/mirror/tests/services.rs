//! Unit and property tests of agents, webhooks and forwarded participants across regions.

use flotilla_model::agent::{AgentCommand, JobPhase, JobUpdate};
use flotilla_model::fixture::services::*;

use super::*;

fn watched() -> Vec<Site> {
    let mut sites = three_regions();
    for site in &mut sites {
        site.done(configure(site.nodes[0], &["all"]));
    }
    sites
}

fn connect(site: &mut Site, name: &str) {
    site.done(add_worker(
        name,
        site.state.node(site.nodes[0]).expect("is known"),
    ));
}

fn phases(site: &Site) -> Vec<JobPhase> {
    jobs(&site.state).into_iter().map(|job| job.phase).collect()
}

#[test]
fn each_webhook_event_is_queued_by_exactly_one_region() {
    let mut sites = watched();
    let home = sites[1].nodes[0].0;
    for (at, command) in [
        (0, Command::CreateRoom(create("r"))),
        (1, join("r", "a", home)),
        (1, activate("r", "a")),
        (1, publish("r", "a", track("TR_a"))),
        (2, Command::DeleteRoom { room: "r".into() }),
    ] {
        sites[at].done(command);
        converge(&mut sites);
    }
    let all: Vec<_> = sites
        .iter()
        .map(|site| queued(&site.state, "all"))
        .collect();
    assert_eq!(
        all,
        [
            "room_started",
            "participant_joined track_published track_unpublished participant_left",
            "room_finished"
        ]
    );
}

#[test]
fn agent_job_keeps_running_in_another_region_when_the_region_that_dispatched_it_fails() {
    let mut sites = regions_with_participant();
    connect(&mut sites[1], "w");
    sites[0].done(dispatch("r"));
    converge(&mut sites);
    let accept = report(
        "w",
        &jobs(&sites[1].state)[0],
        JobUpdate::Accepted("agent".into()),
    );
    assert_eq!(sites[1].state.serving_region(&accept), Some(&sites[0].name));
    sites[0].done(accept);
    converge(&mut sites);
    let lost = status(sites[0].name.as_str(), 1, RegionStatus::Lost);
    sites[1].done(lost);
    for heard in [1..3, 0..3] {
        converge(&mut sites[heard.clone()]);
        let is_owner = |site: &&Site| {
            site.state
                .dispatch(&"r".into(), &"AD_r".into())
                .is_some_and(|one| one.imported_from.is_none())
        };
        assert_eq!(sites[heard.clone()].iter().filter(is_owner).count(), 1);
        assert!(
            sites[heard]
                .iter()
                .all(|site| phases(site) == [JobPhase::Running("w".into())])
        );
    }
}

#[test]
fn participant_forwarded_to_a_second_room_is_visible_and_removable_from_other_regions() {
    let mut sites = regions_with_participant();
    sites[0].done(forward("r", "a", "s"));
    sites[0].done(publish("r", "a", track("TR_a")));
    converge(&mut sites);
    assert!(sites.iter().all(|site| {
        site.participant("s", "a")
            .is_some_and(|copy| copy.tracks.len() == 1)
    }));
    sites[2].done(remove("s", "a"));
    converge(&mut sites);
    for site in &sites {
        assert!(site.participant("s", "a").is_none());
        assert!(
            site.participant("r", "a")
                .is_some_and(|one| one.forwards.is_empty())
        );
    }
}

fn act(site: &mut Site, step: usize, (what, choice): (u8, usize)) {
    let (room, other) = [("r", "s"), ("s", "r")][choice % 2];
    let identity = ["a", "b"][choice / 2 % 2];
    let home = site.nodes[0].0;
    let all = jobs(&site.state);
    let job = all.get(choice % all.len().max(1));
    let worker = job
        .and_then(|job| job.worker())
        .map_or("", |worker| worker.as_str());
    let unique = |join: Join| {
        let create = Some(CreateRoom {
            sid: format!("RM_{step}").into(),
            ..create(room)
        });
        Command::Join(Box::new(Join {
            sid: format!("PA_{step}").into(),
            create,
            ..join
        }))
    };
    let command = match (what, job) {
        (0..3, _) => unique(join_of(room, identity, home)).with_setup(setup()),
        (3, _) => remove(room, identity),
        (4, _) => return connect(site, &format!("w{step}")),
        (5, _) => Command::ForwardParticipant {
            room: room.into(),
            identity: identity.into(),
            destination: Box::new(create(other)),
            forwarded_sid: format!("PA_{step}").into(),
        },
        (6, _) if choice < 3 => Command::DeleteRoom { room: room.into() },
        (7 | 8, Some(job)) => report(worker, job, JobUpdate::Accepted("agent".into())),
        (9, Some(job)) => report(
            worker,
            job,
            [JobUpdate::Succeeded, JobUpdate::Failed(String::new())][choice % 2].clone(),
        ),
        (10, Some(job)) => unique(join_of_agent(room, job, home)),
        (11, _) => {
            let own = site
                .state
                .agents
                .workers
                .iter()
                .find(|(_, one)| one.node.0 == home);
            AgentCommand::RemoveWorker(own.map_or("".into(), |(id, _)| id.clone())).into()
        }
        _ => Command::Expire,
    };
    site.apply(command);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn agent_jobs_converge_across_regions_and_survive_raft_snapshots(steps in prop::collection::vec((0..3_usize, 0..18_u8, 0..12_usize), 1..50)) {
        let mut sites = watched();
        for (step, (at, what, choice)) in steps.into_iter().enumerate() {
            sites.iter_mut().for_each(|site| site.clock.0 += 300);
            if what > 12 {
                replicate(&mut sites, at, (at + 1 + choice % 2) % 3);
            } else {
                act(&mut sites[at], step, (what, choice));
            }
        }
        converge(&mut sites);
        for site in &sites {
            prop_assert_eq!(jobs(&site.state), jobs(&sites[0].state));
            prop_assert_eq!(&site.state.agents.workers, &sites[0].state.agents.workers);
            prop_assert!(decode_snapshot(&encode_snapshot(&site.state)).as_ref() == Ok(&site.state));
        }
    }
}
