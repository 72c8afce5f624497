//! Register workload: reads and writes room and participant metadata concurrently through all
//! nodes, with unique values.
//!
//! A room key is replaced after a fixed number of operations, so that its history stays short
//! enough to search. Versions come from `Room.version.ticks` and `ParticipantInfo.version` in the
//! responses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::{Value, json};

use super::{Process, WorkerContext};
use crate::api::{Api, CallOutcome};
use crate::check::registers::{ABSENT, ROOMS};
use crate::history::Kind;
use crate::net::emulator::Rng;

/// Number of operations on one room's metadata before a new room replaces it.
const OPERATIONS_PER_KEY: u64 = 130;
/// Number of rooms whose metadata the workload reads and writes at any time.
const KEYS: usize = 4;
/// Mean time between two metadata operations of one API client.
const OPERATION_INTERVAL_MS: u64 = 45;

/// The rooms and participants whose metadata the workload reads and writes as registers. All
/// workers share this set. A room is replaced after `OPERATIONS_PER_KEY` operations.
pub(crate) struct Registers {
    prefix: String,
    rooms: Mutex<Vec<Arc<RoomKey>>>,
    participants: Mutex<BTreeMap<String, ParticipantKey>>,
    acknowledged: Mutex<BTreeSet<String>>,
    created: AtomicU64,
    written: AtomicU64,
}

/// A participant whose metadata is read and written for the linearizability check.
#[derive(Clone)]
struct ParticipantKey {
    identity: String,
    room: String,
    /// Whether a write was acknowledged, after which the register must have a value.
    is_written: Arc<AtomicBool>,
}

struct RoomKey {
    name: String,
    used: AtomicU64,
}

impl Registers {
    /// Creates an empty set of registers. `prefix` starts each room name.
    pub(crate) fn new(prefix: &str) -> Self {
        Self {
            prefix: prefix.to_owned(),
            rooms: Mutex::default(),
            participants: Mutex::default(),
            acknowledged: Mutex::default(),
            created: AtomicU64::new(0),
            written: AtomicU64::new(0),
        }
    }

    /// Uses a participant's metadata as a register for the linearizability check. The identity must
    /// never be reused.
    pub(crate) fn add_participant(&self, identity: &str, room: &str) {
        let mut participants = self.participants.lock().expect("lock is not poisoned");
        let participant = ParticipantKey {
            identity: identity.to_owned(),
            room: room.to_owned(),
            is_written: Arc::default(),
        };
        participants.insert(identity.to_owned(), participant);
    }

    /// Stops using a participant's metadata as a register.
    pub(crate) fn remove_participant(&self, identity: &str) {
        let mut participants = self.participants.lock().expect("lock is not poisoned");
        participants.remove(identity);
    }

    /// Reads every room's metadata through each node at the end of a run, to reveal lost writes.
    pub(crate) fn read_all(&self, context: &WorkerContext, urls: &[(u64, String)]) {
        let created = self.created.load(Ordering::Relaxed);
        for (node, url) in urls {
            let api = Api::new(url);
            let names: Vec<String> = (0..created).map(|number| self.name(number)).collect();
            let exists = self.known();
            // One `ListRooms` call is recorded as a concurrent read of each key.
            let actions: Vec<_> = names
                .iter()
                .filter(|name| exists.contains(*name))
                .map(|name| {
                    let process = context.process(*node);
                    (
                        name,
                        process.begin("read", &format!("{ROOMS}{name}"), ""),
                        process,
                    )
                })
                .collect();
            let CallOutcome::Done(listed) = api.call("ListRooms", "", &json!({ "names": names }))
            else {
                for (_, action, mut own) in actions {
                    own.end(&action, Kind::Fail, None, Some("no response".to_owned()));
                }
                continue;
            };
            let rooms = listed["rooms"].as_array().cloned().unwrap_or_default();
            for (name, mut action, mut own) in actions {
                let found = rooms.iter().find(|room| room["name"] == name.as_str());
                let found = found.cloned().unwrap_or(Value::Null);
                let value = text(&found["metadata"]);
                action.value = if value.is_empty() { ABSENT } else { value }.to_owned();
                let version = if value.is_empty() {
                    Some(0)
                } else {
                    room_version(&found)
                };
                own.end(&action, Kind::Ok, version, None);
            }
        }
    }

    fn name(&self, number: u64) -> String {
        format!("{}-{number}", self.prefix)
    }

    /// Returns the names of the rooms whose creation was acknowledged.
    fn known(&self) -> BTreeSet<String> {
        self.acknowledged
            .lock()
            .expect("lock is not poisoned")
            .clone()
    }

    fn value(&self) -> String {
        format!("v{}", self.written.fetch_add(1, Ordering::Relaxed))
    }

    /// Picks a random room to use as a register. Returns `None` if the caller should create a room
    /// first.
    fn room(&self, rng: &mut Rng) -> Option<Arc<RoomKey>> {
        let mut rooms = self.rooms.lock().expect("lock is not poisoned");
        rooms.retain(|key| key.used.load(Ordering::Relaxed) < OPERATIONS_PER_KEY);
        if rooms.len() < KEYS {
            return None;
        }
        Some(rng.pick(&rooms).clone())
    }

    fn participant(&self, rng: &mut Rng) -> Option<ParticipantKey> {
        let participants = self.participants.lock().expect("lock is not poisoned");
        let all: Vec<&ParticipantKey> = participants.values().collect();
        (!all.is_empty()).then(|| (*rng.pick(&all)).clone())
    }
}

/// Starts `per_node` threads for each node in `urls`, which read and write metadata.
pub(crate) fn start(
    context: &WorkerContext,
    registers: &Arc<Registers>,
    urls: &[(u64, String)],
    per_node: u64,
    seed: u64,
) -> std::io::Result<Vec<JoinHandle<()>>> {
    let mut workers = Vec::new();
    for (node, url) in urls {
        for number in 0..per_node {
            let mut worker = Worker {
                context: context.clone(),
                registers: registers.clone(),
                api: Api::new(url),
                process: context.process(*node),
                rng: Rng(seed ^ (node * 1000 + number)),
            };
            let thread = std::thread::Builder::new().name(format!("register-{node}-{number}"));
            workers.push(thread.spawn(move || worker.run())?);
        }
    }
    Ok(workers)
}

struct Worker {
    context: WorkerContext,
    registers: Arc<Registers>,
    api: Api,
    process: Process,
    rng: Rng,
}

impl Worker {
    fn run(&mut self) {
        while self.context.is_running() {
            let on_participant = self.rng.below(4) == 0;
            match self.registers.participant(&mut self.rng) {
                Some(participant) if on_participant => self.participant(&participant),
                _ => match self.registers.room(&mut self.rng) {
                    Some(key) => self.room(&key),
                    None => self.create(),
                },
            }
            let pause = OPERATION_INTERVAL_MS / 2 + self.rng.below(OPERATION_INTERVAL_MS);
            self.context.pause(Duration::from_millis(pause));
        }
    }

    /// Creates a room as a new register. Other workers can use it once the creation is
    /// acknowledged.
    fn create(&mut self) {
        let number = self.registers.created.fetch_add(1, Ordering::Relaxed);
        let name = self.registers.name(number);
        let value = self.registers.value();
        let body = json!({ "name": name, "metadata": value, "emptyTimeout": 7200 });
        let action = self
            .process
            .begin("write", &format!("{ROOMS}{name}"), &value);
        match self.api.call("CreateRoom", &name, &body) {
            CallOutcome::Done(room) => {
                let version = room_version(&room);
                self.process.end(&action, Kind::Ok, version, None);
                let mut acknowledged = self
                    .registers
                    .acknowledged
                    .lock()
                    .expect("lock is not poisoned");
                acknowledged.insert(name.clone());
                drop(acknowledged);
                let mut rooms = self.registers.rooms.lock().expect("lock is not poisoned");
                rooms.push(Arc::new(RoomKey {
                    name,
                    used: AtomicU64::new(0),
                }));
            }
            outcome => self.fail(&action, outcome),
        }
    }

    fn fail(&mut self, action: &crate::history::Action, outcome: CallOutcome) {
        match outcome {
            CallOutcome::Refused(code, text) => {
                self.process
                    .end(action, Kind::Fail, None, Some(format!("{code}: {text}")));
            }
            CallOutcome::Unknown(text) => self.process.end(action, Kind::Info, None, Some(text)),
            CallOutcome::Done(value) => self.process.end(
                action,
                Kind::Info,
                None,
                Some(format!("unexpected: {value}")),
            ),
        }
    }

    fn room(&mut self, key: &RoomKey) {
        key.used.fetch_add(1, Ordering::Relaxed);
        let name = format!("{ROOMS}{}", key.name);
        if self.rng.below(2) == 0 {
            let action = self.process.begin("read", &name, "");
            let outcome = self
                .api
                .call("ListRooms", "", &json!({ "names": [key.name] }));
            match outcome {
                CallOutcome::Done(listed) => {
                    self.finish_read(action, &listed["rooms"][0], room_version)
                }
                outcome => self.fail(&action, outcome),
            }
            return;
        }
        let value = self.registers.value();
        let body = json!({ "room": key.name, "metadata": value });
        let action = self.process.begin("write", &name, &value);
        match self.api.call("UpdateRoomMetadata", &key.name, &body) {
            CallOutcome::Done(room) => self.finish_write(&action, &room, room_version(&room)),
            // `not_found` means data loss here: the room's creation was acknowledged, and the
            // workload never deletes it.
            CallOutcome::Refused(code, _) if code == "not_found" => {
                self.record_missing(&action, &name)
            }
            outcome => self.fail(&action, outcome),
        }
    }

    fn participant(&mut self, participant: &ParticipantKey) {
        let ParticipantKey {
            identity,
            room,
            is_written,
        } = participant;
        let was_written = is_written.load(Ordering::Acquire);
        let name = format!("participant {identity}");
        if self.rng.below(2) == 0 {
            let body = json!({ "room": room, "identity": identity });
            let action = self.process.begin("read", &name, "");
            match self.api.call("GetParticipant", room, &body) {
                CallOutcome::Done(participant)
                    if text(&participant["metadata"]).is_empty() && !was_written =>
                {
                    let failed = Some("nothing written".to_owned());
                    self.process.end(&action, Kind::Fail, None, failed);
                }
                CallOutcome::Done(participant) => {
                    self.finish_read(action, &participant, participant_version)
                }
                outcome => self.fail(&action, outcome),
            }
            return;
        }
        let value = self.registers.value();
        let body = json!({ "room": room, "identity": identity, "metadata": value });
        let action = self.process.begin("write", &name, &value);
        match self.api.call("UpdateParticipant", room, &body) {
            CallOutcome::Done(participant) => {
                self.finish_write(&action, &participant, participant_version(&participant));
                is_written.store(true, Ordering::Release);
            }
            outcome => self.fail(&action, outcome),
        }
    }

    fn finish_read(
        &mut self,
        mut action: crate::history::Action,
        found: &Value,
        version: impl Fn(&Value) -> Option<u64>,
    ) {
        let version = version(found);
        action.value = match text(&found["metadata"]) {
            "" => ABSENT.to_owned(),
            value => value.to_owned(),
        };
        let version = if action.value == ABSENT {
            Some(0)
        } else {
            version
        };
        self.process.end(&action, Kind::Ok, version, None);
    }

    /// Records an acknowledged write. Omits the version if the response already shows a later
    /// write's value.
    fn finish_write(
        &mut self,
        action: &crate::history::Action,
        response: &Value,
        version: Option<u64>,
    ) {
        let is_own = text(&response["metadata"]) == action.value;
        self.process
            .end(action, Kind::Ok, if is_own { version } else { None }, None);
    }

    /// Records a `not_found` response as two operations: a failed write, and a read that found no
    /// value.
    fn record_missing(&mut self, action: &crate::history::Action, name: &str) {
        let failed = Some("not_found".to_owned());
        self.process.end(action, Kind::Fail, None, failed);
        let mut read = self.process.begin("read", name, "");
        read.value = ABSENT.to_owned();
        self.process.end(&read, Kind::Ok, Some(0), None);
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Parses a number. LiveKit's JSON encodes 64-bit integers as strings.
fn number(value: &Value) -> Option<u64> {
    value
        .as_u64()
        .or_else(|| value.as_str().and_then(|text| text.parse().ok()))
}

fn room_version(room: &Value) -> Option<u64> {
    number(&room["version"]["ticks"])
}

fn participant_version(participant: &Value) -> Option<u64> {
    number(&participant["version"])
}
