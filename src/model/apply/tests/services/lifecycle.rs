//! Tests of when a job ends or runs again, mostly with workers that report no job status.

use super::*;
use crate::agent::{JobKind, Worker};

impl Replica {
    fn with_assignment() -> Self {
        let mut replica = Self::with_job();
        replica.update_job("w1", JobUpdate::Accepted("agent".into()));
        replica.update_job("w1", JobUpdate::Assigned);
        replica
    }

    /// Returns the job's attempt, and whether it has ended, after a minute without input.
    fn outcome(&mut self) -> (u32, bool) {
        self.advance_ms(60_000);
        self.done(Command::Expire);
        (self.job().attempt, self.job().has_ended())
    }

    fn join_agent(&mut self) {
        self.done(Command::Join(Box::new(join_of_agent("r", &self.job(), 3))));
        self.done(activate("r", "agent"));
    }
}

fn agent_departs(reason: LeaveReason) -> Command {
    Command::Leave {
        room: "r".into(),
        identity: "agent".into(),
        sid: None,
        reason,
        revoke_before: None,
        epoch: None,
    }
}

fn lose_agent() -> Command {
    agent_departs(LeaveReason::SignalClose)
}

fn lose_node() -> Command {
    Command::node_lost(NodeId(1), BootId(1), LossCause::Crashed)
}

fn worker_with(change: impl FnOnce(&mut Worker)) -> Command {
    let mut command = add_worker("w1", &node(1, 1));
    if let Command::Agent(command) = &mut command
        && let AgentCommand::AddWorker(_, worker) = &mut **command
    {
        change(worker);
    }
    command
}

#[test]
fn unreported_job_succeeds_when_its_agent_leaves() {
    let finish = || leave("r", "agent");
    for commands in [
        vec![finish()],
        vec![finish(), disconnect("w1")],
        vec![disconnect("w1"), finish()],
        vec![lose_node(), finish()],
        vec![
            disconnect("w1"),
            agent_departs(LeaveReason::DuplicateIdentity),
        ],
    ] {
        let mut replica = Replica::with_agent();
        replica.all(commands);
        assert_eq!(replica.wait(), 2_500);
        assert_eq!(replica.job().phase, JobPhase::Succeeded);
    }
}

#[test]
fn agent_that_leaves_at_the_orphan_timeout_of_a_lost_worker_is_retried() {
    for (fault, after_ms, outcome) in [
        (disconnect("w1"), 14_000, (2, false)),
        (disconnect("w1"), 20_000, (1, true)),
        (lose_node(), 14_000, (1, true)),
    ] {
        let mut replica = Replica::with_agent();
        replica.done(fault);
        replica.advance_ms(after_ms);
        replica.done(leave("r", "agent"));
        assert_eq!(replica.outcome(), outcome);
    }
}

#[test]
fn lost_agent_is_retried_only_if_its_worker_is_lost_too() {
    for (commands, outcome) in [
        (vec![lose_agent()], (1, true)),
        (vec![lose_agent(), disconnect("w1")], (2, false)),
        (vec![disconnect("w1"), lose_agent()], (2, false)),
        (vec![lose_node(), lose_agent()], (2, false)),
    ] {
        let mut replica = Replica::with_agent();
        replica.all(commands);
        assert_eq!(replica.outcome(), outcome);
    }
}

#[test]
fn job_survives_a_full_reconnect_of_its_agent() {
    for departure in [leave("r", "agent"), lose_agent()] {
        let mut replica = Replica::with_agent();
        replica.done(departure);
        replica.join_agent();
        assert_eq!(replica.outcome(), (1, false));
    }
}

#[test]
fn job_continues_when_its_agent_is_moved_to_another_room() {
    let mut replica = Replica::with_agent();
    replica.done(agent_departs(LeaveReason::Migration));
    assert_eq!(replica.outcome(), (1, false));
}

#[test]
fn assigned_job_has_no_deadline_for_joining_even_after_a_node_loss() {
    for fault in [None, Some(lose_node())] {
        let mut replica = Replica::with_assignment();
        replica.all(fault);
        replica.advance_ms(3_000_000);
        assert_eq!(replica.outcome(), (1, false));
        replica.join_agent();
    }
}

#[test]
fn job_is_retried_if_the_node_dies_before_sending_the_assignment() {
    let mut replica = Replica::with_job();
    replica.update_job("w1", JobUpdate::Accepted("agent".into()));
    replica.done(lose_node());
    assert_eq!(replica.outcome(), (2, false));
}

#[test]
fn job_without_an_agent_is_retried_only_if_its_worker_dies_during_startup() {
    for (age_ms, outcome) in [(50_000, (2, false)), (70_000, (1, true))] {
        let mut replica = Replica::with_assignment();
        replica.advance_ms(age_ms);
        replica.done(disconnect("w1"));
        assert_eq!(replica.outcome(), outcome);
    }
}

#[test]
fn reported_failure_is_final_by_default() {
    let mut replica = Replica::with_agent();
    replica.update_job("w1", JobUpdate::Failed("crashed".to_owned()));
    assert_eq!(replica.outcome(), (1, true));
}

#[test]
fn failing_job_gets_six_attempts_if_restarts_are_enabled() {
    let mut replica = Replica::with_job();
    replica.done(worker_with(|worker| {
        worker.restarts_failed_jobs = Some(true)
    }));
    let mut waits = Vec::new();
    while !replica.job().has_ended() {
        if replica.job().phase == JobPhase::Pending {
            waits.push(replica.wait() / 1000);
        }
        replica.update_job("w1", JobUpdate::Accepted("agent".into()));
        replica.update_job("w1", JobUpdate::Failed("crashed".to_owned()));
    }
    assert_eq!((replica.job().attempt, waits), (6, vec![1, 3, 7, 15]));
}

#[test]
fn job_that_every_worker_declines_is_not_offered_again() {
    let mut replica = Replica::with_job();
    replica.update_job("w1", JobUpdate::Declined);
    replica.update_job("w2", JobUpdate::Declined);
    assert!(replica.job().has_ended());
}

#[test]
fn agent_of_an_ended_job_can_join_and_gets_no_duplicate() {
    let mut replica = Replica::with_assignment();
    replica.update_job("w1", JobUpdate::Succeeded);
    replica.join_agent();
    replica.done(join("r", "b", 1).with_setup(setup()));
    assert!(replica.room("r").has_agent_of(&replica.job()));
}

#[test]
fn agent_of_a_deleted_dispatch_has_three_seconds_to_leave() {
    let mut replica = Replica::with_agent();
    let id = replica.room("r").services.dispatches.keys().next().cloned();
    let delete = Command::from(AgentCommand::DeleteDispatch(
        "r".into(),
        id.expect("a dispatch"),
    ));
    replica.done(delete.clone());
    assert!(replica.state.agents.assignments.is_empty());
    assert_eq!(replica.room("r").participants.len(), 2);
    assert_eq!(replica.refused(delete), Rejection::DispatchNotFound);
    assert_eq!(replica.wait(), 3_000);
    assert_eq!(replica.room("r").participants.len(), 1);
    assert!(replica.room("r").services.dispatches.is_empty());
}

#[test]
fn repeated_dispatch_replaces_only_waiting_and_interrupted_jobs() {
    let mut waiting = Replica::new();
    waiting.done(join("r", "a", 3).with_setup(setup()));
    let [interrupted, mut retried] = [(); 2].map(|()| {
        let mut replica = Replica::with_agent();
        replica.all([disconnect("w1"), lose_agent()]);
        replica
    });
    retried.wait();
    for (mut replica, count) in [
        (waiting, 1),
        (interrupted, 1),
        (retried, 1),
        (Replica::with_job(), 2),
        (Replica::with_agent(), 2),
    ] {
        replica.all([dispatch("r"), add_worker("w3", &node(3, 1))]);
        let all = jobs(&replica.state);
        assert_eq!(all.iter().filter(|job| !job.has_ended()).count(), count);
    }
}

#[test]
fn first_unnamed_worker_gets_participant_jobs_but_no_room_job_in_an_existing_room() {
    for (kind, count) in [(JobKind::Room, 0), (JobKind::Participant, 1)] {
        let mut replica = Replica::new();
        replica.all([
            Command::CreateRoom(create("r")),
            worker_with(|worker| {
                (worker.pool.agent_name, worker.pool.kind) = (String::new(), kind)
            }),
            join("r", "a", 3),
        ]);
        assert_eq!(jobs(&replica.state).len(), count);
    }
}

#[test]
fn starting_job_outlives_the_close_of_its_worker_and_never_runs_again() {
    for joins in [true, false] {
        let mut replica = Replica::with_assignment();
        replica.update_job("w1", JobUpdate::WorkerClosed);
        replica.done(disconnect("w1"));
        replica.advance_ms(30_000);
        replica.done(Command::Expire);
        assert!(!replica.job().has_ended());
        if joins {
            replica.join_agent();
        }
        assert_eq!(replica.outcome(), (1, !joins));
        assert!(joins || replica.job().phase == JobPhase::Succeeded);
    }
}
