//! The simulation's workload: every node writes and reads room metadata while faults are injected.
//!
//! A write of unknown outcome is retried on any node, with the same request id, until it is
//! acknowledged. Some acknowledged writes are resent too. Each acknowledged write must be applied
//! exactly once.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flotilla_model::command::{Command, CreateRoom, Outcome, Reply};
use flotilla_model::id::{NodeId, RequestId, RoomName, RoomSid};
use flotilla_model::room::RoomOptions;
use flotilla_raft::{ChangeError, Group, ProposeError};

use crate::checker::{Floor, REGISTER};
use crate::node::Shared;
use crate::plan::Plan;
use crate::sessions;

/// Number of writer tasks on each node.
const WRITERS: usize = 1;
const READERS: usize = 1;
/// Timeout for one write attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1200);
/// An empty-room timeout that outlasts any run.
const EMPTY_TIMEOUT_MS: u64 = 24 * 60 * 60 * 1000 * 100;

/// The workload's pending operations and their results.
pub(crate) struct Workload {
    state: Mutex<State>,
}

struct State {
    registers: u64,
    next: u64,
    /// Whether the workload has stopped starting new operations.
    ending: bool,
    /// Writes that wait for a retry.
    open: VecDeque<Write>,
    /// Maps the number of each in-flight write to the proposing node and the write itself.
    in_flight: BTreeMap<u64, (u64, Write)>,
    /// Number of acknowledged metadata writes, by room name.
    applied: BTreeMap<String, u64>,
    /// Queued membership changes and leadership transfers.
    changes: VecDeque<Change>,
    /// The admin operation in progress and the node that runs it.
    changing: Option<(u64, Change)>,
    /// Node and room of each joined session, by participant sid.
    sessions: BTreeMap<String, (u64, String)>,
    /// Participant sids of the sessions that ended cleanly.
    over: Vec<String>,
    /// Tasks waiting to be spawned, each with its node.
    tasks: Vec<(u64, Task)>,
}

/// A task to spawn on a node's runtime.
type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// An admin operation on the Raft group.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// Make this node the leader.
    Transfer(u64),
    /// Remove this node.
    Remove(u64),
}

#[derive(Clone)]
struct Write {
    number: u64,
    request: RequestId,
    register: String,
    value: String,
    floor: Floor,
    /// Whether an earlier attempt may have reached the log.
    in_doubt: bool,
    /// Whether this is a deliberate resend of an acknowledged write.
    is_duplicate: bool,
}

impl Workload {
    pub(crate) fn new(plan: &Plan) -> Self {
        let state = State {
            registers: plan.registers,
            next: 1,
            ending: false,
            open: VecDeque::new(),
            in_flight: BTreeMap::new(),
            applied: BTreeMap::new(),
            changes: VecDeque::new(),
            changing: None,
            sessions: BTreeMap::new(),
            over: Vec::new(),
            tasks: Vec::new(),
        };
        Self {
            state: Mutex::new(state),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops starting new operations.
    pub(crate) fn end(&self) {
        self.state().ending = true;
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.state().ending
    }

    /// Returns the number of unfinished writes and admin operations.
    pub(crate) fn left(&self) -> usize {
        let state = self.state();
        let changes = state.changes.len() + usize::from(state.changing.is_some());
        state.open.len() + state.in_flight.len() + changes
    }

    /// Returns the number of acknowledged metadata writes, by room name.
    pub(crate) fn applied(&self) -> BTreeMap<String, u64> {
        self.state().applied.clone()
    }

    /// Requeues the in-flight operations of a crashed node.
    pub(crate) fn died(&self, node: u64) {
        let mut state = self.state();
        state.tasks.retain(|(by, _)| *by != node);
        if let Some((_, change)) = state.changing.take_if(|(by, _)| *by == node) {
            state.changes.push_back(change);
        }
        // Stop tracking the node's sessions. Their participants stay in the state, awaiting a
        // resume.
        state.sessions.retain(|_, (home, _)| *home != node);
        let lost: Vec<u64> = state
            .in_flight
            .iter()
            .filter(|(_, (by, _))| *by == node)
            .map(|(number, _)| *number)
            .collect();
        for number in lost {
            if let Some((_, mut write)) = state.in_flight.remove(&number) {
                write.in_doubt = true;
                state.open.push_back(write);
            }
        }
    }

    /// Records that a client received its join response.
    pub(crate) fn session_begun(&self, node: u64, sid: &str, room: &str) {
        let place = (node, room.to_owned());
        self.state().sessions.insert(sid.to_owned(), place);
    }

    /// Records the end of a session. `known` is false if its last proposal has an unknown outcome.
    pub(crate) fn session_over(&self, node: u64, sid: &str, known: bool) {
        let mut state = self.state();
        let begun = state
            .sessions
            .remove(sid)
            .is_some_and(|(home, _)| home == node);
        if begun && known {
            state.over.push(sid.to_owned());
        }
    }

    /// Returns one message for each connected participant missing from `state`, and for each
    /// departed participant still in `state`.
    pub(crate) fn mismatches(&self, state: &flotilla_model::State) -> Vec<String> {
        let own = self.state();
        let mut present = std::collections::BTreeSet::new();
        for room in state.rooms.values() {
            for participant in room.participants.values() {
                present.insert(participant.sid.to_string());
            }
        }
        let missing = own
            .sessions
            .iter()
            .filter(|(sid, _)| !present.contains(*sid));
        let missing = missing
            .map(|(sid, (node, room))| format!("{sid} at node {node} is not in {room} any more"));
        let left = own.over.iter().filter(|sid| present.contains(*sid));
        let left = left.map(|sid| format!("{sid} has left and is still there"));
        missing.chain(left).collect()
    }

    /// Queues a task for a node's runtime.
    pub(crate) fn queue_task(&self, node: u64, task: Task) {
        self.state().tasks.push((node, task));
    }

    fn take_tasks(&self, node: u64) -> Vec<Task> {
        let mut state = self.state();
        let (mine, others) = std::mem::take(&mut state.tasks)
            .into_iter()
            .partition(|(by, _)| *by == node);
        state.tasks = others;
        mine.into_iter().map(|(_, task)| task).collect()
    }

    pub(crate) fn queue_change(&self, change: Change) {
        self.state().changes.push_back(change);
    }
}

/// Starts the workload on a member node.
pub(crate) fn begin(shared: &Arc<Shared>, node: u64, group: &Group) {
    for _ in 0..WRITERS {
        tokio::spawn(writer(Arc::clone(shared), node, group.clone()));
    }
    for _ in 0..READERS {
        tokio::spawn(reader(Arc::clone(shared), node, group.clone()));
    }
    tokio::spawn(administrator(Arc::clone(shared), node, group.clone()));
    sessions::begin(shared, node, group);
}

async fn writer(shared: Arc<Shared>, node: u64, group: Group) {
    let pause = shared.plan.pause.clone();
    loop {
        tokio::time::sleep(Duration::from_millis(rand::random_range(pause.clone()))).await;
        if let Some(mut write) = next_write(&shared, node) {
            if !group
                .state()
                .rooms
                .contains_key(&RoomName::from(write.register.clone()))
                && !create(&shared, &group, &write.register).await
            {
                finish(&shared, &mut write, None);
                continue;
            }
            let command = Command::SetRoomMetadata {
                room: RoomName::from(write.register.clone()),
                metadata: write.value.clone(),
            };
            let answer = group
                .propose_within(write.request, command, ATTEMPT_TIMEOUT)
                .await;
            finish(&shared, &mut write, Some(answer));
        }
    }
}

/// Returns a write to retry, or else a new write.
fn next_write(shared: &Shared, node: u64) -> Option<Write> {
    let floor = shared.checker.floor();
    let mut state = shared.workload.state();
    let write = match state.open.pop_front() {
        Some(write) => write,
        None if state.ending => return None,
        None => {
            let number = state.next;
            state.next += 1;
            Write {
                number,
                request: RequestId(rand::random()),
                register: format!("{REGISTER}{}", rand::random_range(0..state.registers)),
                value: format!("w{number}"),
                floor,
                in_doubt: false,
                is_duplicate: false,
            }
        }
    };
    state.in_flight.insert(write.number, (node, write.clone()));
    Some(write)
}

/// Creates the test room named `register` if needed. Returns true on success.
async fn create(shared: &Shared, group: &Group, register: &str) -> bool {
    let command = Command::CreateRoom(CreateRoom {
        name: RoomName::from(register),
        sid: RoomSid::from(format!("RM_{:016x}", rand::random::<u64>())),
        options: RoomOptions {
            empty_timeout_ms: EMPTY_TIMEOUT_MS,
            ..RoomOptions::default()
        },
        metadata: String::new(),
    });
    let request = RequestId(rand::random());
    match group
        .propose_within(request, command, ATTEMPT_TIMEOUT)
        .await
    {
        Ok(Reply {
            outcome: Outcome::Room(room),
            ..
        }) => {
            shared.checker.created(register, room.sid.as_str());
            true
        }
        _ => false,
    }
}

fn finish(shared: &Shared, write: &mut Write, answer: Option<Result<Reply, ProposeError>>) {
    let checker = &shared.checker;
    let mut state = shared.workload.state();
    state.in_flight.remove(&write.number);
    let number = write.number;
    let register = &write.register;
    let value = &write.value;
    match answer {
        Some(Ok(reply)) => {
            checker.note(format_args!("w{number} is version {}", reply.version.0));
            checker.written(register, value, &write.floor, reply.version.0);
            if !write.is_duplicate {
                *state.applied.entry(register.clone()).or_default() += 1;
                if !state.ending && rand::random_ratio(1, 20) {
                    write.is_duplicate = true;
                    state.open.push_back(write.clone());
                }
            }
            return;
        }
        Some(Err(ProposeError::Rejected(reason))) => {
            checker.violation(format!("w{number} to {register} was rejected: {reason}"));
            return;
        }
        Some(Err(ProposeError::NoLeader { .. } | ProposeError::Overloaded))
            if !write.in_doubt && !write.is_duplicate && rand::random_ratio(1, 2) =>
        {
            checker.note(format_args!("w{number} abandoned"));
            checker.refused(register, value);
            return;
        }
        Some(Err(error)) => {
            let certain = matches!(
                error,
                ProposeError::NoLeader { .. } | ProposeError::Overloaded
            );
            if !certain {
                checker.history().stats.unknown += 1;
                write.in_doubt = true;
            }
            checker.note(format_args!("w{number}: {error}"));
        }
        None => {}
    }
    if write.is_duplicate {
        // This write is already acknowledged, so its duplicate needs no retry.
        return;
    }
    state.open.push_back(write.clone());
}

async fn reader(shared: Arc<Shared>, node: u64, group: Group) {
    while !shared.workload.is_ending() {
        tokio::time::sleep(Duration::from_millis(rand::random_range(20..120))).await;
        let floor = shared.checker.floor();
        match group.read().await {
            Ok(state) => shared.checker.read(node, &floor, &state),
            Err(_) => shared.checker.history().stats.reads_failed += 1,
        }
    }
}

/// Dequeues the next admin operation for `node` to run. Returns `None` while another operation is
/// in progress.
fn next_change(shared: &Shared, node: u64) -> Option<Change> {
    let mut state = shared.workload.state();
    if state.changing.is_some() {
        return None;
    }
    // A node must not remove itself, because it might never learn the result.
    let itself = |change: &Change| matches!(change, Change::Remove(gone) if *gone == node);
    if state.changes.front().is_some_and(itself) {
        return None;
    }
    let change = state.changes.pop_front()?;
    state.changing = Some((node, change.clone()));
    Some(change)
}

/// Runs queued admin operations and spawns this node's queued tasks.
async fn administrator(shared: Arc<Shared>, node: u64, group: Group) {
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        for task in shared.workload.take_tasks(node) {
            tokio::spawn(task);
        }
        let Some(change) = next_change(&shared, node) else {
            continue;
        };
        let done = match change {
            Change::Transfer(to) => group.transfer_leader(NodeId(to)).await,
            Change::Remove(gone) => group.remove_node(NodeId(gone)).await,
        };
        let checker = &shared.checker;
        checker.note(format_args!("{change:?} by node {node}: {done:?}"));
        shared.workload.state().changing = None;
        let removed = match &done {
            Ok(()) => true,
            // An earlier attempt already removed the node.
            Err(ChangeError::Refused(reason)) => reason.contains("is not a member of the group"),
            Err(_) => false,
        };
        match (&change, &done) {
            (Change::Remove(gone), _) if removed => {
                checker.history().stats.membership += 1;
                let mut nodes = shared.nodes();
                nodes.members.remove(gone);
                nodes.removed.insert(*gone);
            }
            // Abandon a removal that is still refused after all faults have healed.
            (Change::Remove(_), Err(ChangeError::Refused(_))) if shared.workload.is_ending() => {}
            // The removal failed or its outcome is unknown, so retry it.
            (Change::Remove(_), Err(_)) => shared.workload.queue_change(change),
            _ => {}
        }
    }
}
