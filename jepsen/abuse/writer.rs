//! Write workload during an attack: updates room metadata through each node in turn. Afterwards
//! every node must return each acknowledged value.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use serde_json::{Value, json};

use super::{UnixSeconds, now};
use crate::api::{Api, CallOutcome};

/// Number of rooms whose metadata is written in turn.
const REGISTERS: usize = 8;
/// Delay between writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout for the final read at a node.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Handle of the thread that writes room metadata during an attack.
pub(super) struct Writer {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<WriteResults>,
}

/// A room used as a test register: the workload writes increasing numbers to its metadata.
#[derive(Debug)]
struct Register {
    name: String,
    acknowledged: u64,
    /// Value of a write with unknown outcome. It may still be applied, so the register gets no
    /// further writes.
    indeterminate: Option<u64>,
}

/// Results of the write workload.
#[derive(Debug, Default)]
pub(super) struct WriteResults {
    registers: Vec<Register>,
    /// When each write was acknowledged.
    pub(super) acknowledged: Vec<UnixSeconds>,
    /// Error of the last unacknowledged write.
    pub(super) last_failure: Option<String>,
}

impl Writer {
    /// Starts writing through the nodes at `urls`. `name` is the prefix of the room names.
    pub(super) fn start(name: String, urls: Vec<String>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || write(&name, &urls, &stopped));
        Self { stop, thread }
    }

    pub(super) fn stop(self) -> Result<WriteResults> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread
            .join()
            .map_err(|_| anyhow!("the writer panicked"))
    }
}

fn write(name: &str, urls: &[String], stop: &AtomicBool) -> WriteResults {
    let nodes: Vec<Api> = urls.iter().map(|url| Api::new(url)).collect();
    let mut written = WriteResults::default();
    let mut made = 0;
    for (number, api) in (1..).zip(nodes.iter().cycle()) {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let usable = written
            .registers
            .iter()
            .filter(|one| one.indeterminate.is_none());
        let (method, index) = if usable.count() < REGISTERS {
            made += 1;
            written.registers.push(Register {
                name: format!("{name}-{made}"),
                acknowledged: 0,
                indeterminate: None,
            });
            ("CreateRoom", written.registers.len() - 1)
        } else {
            let usable = (0..written.registers.len())
                .filter(|index| written.registers[*index].indeterminate.is_none());
            let index = usable.cycle().nth(number as usize % REGISTERS);
            ("UpdateRoomMetadata", index.unwrap_or_default())
        };
        let register = &mut written.registers[index];
        let body = if method == "CreateRoom" {
            json!({ "name": register.name, "metadata": number.to_string(), "emptyTimeout": 7200 })
        } else {
            json!({ "room": register.name, "metadata": number.to_string() })
        };
        match api.call(method, &register.name, &body) {
            CallOutcome::Done(_) => {
                register.acknowledged = number;
                written.acknowledged.push(now());
            }
            CallOutcome::Refused(code, text) => {
                written.last_failure = Some(format!("{code}: {text}"));
                if method == "CreateRoom" {
                    written.registers.pop();
                }
            }
            CallOutcome::Unknown(text) => {
                register.indeterminate = Some(number);
                written.last_failure = Some(text);
            }
        }
        std::thread::sleep(WRITE_INTERVAL);
    }
    written
}

impl WriteResults {
    /// Returns the longest interval in `from..to` without an acknowledged write, in seconds.
    pub(super) fn longest_pause(&self, from: UnixSeconds, to: UnixSeconds) -> f64 {
        let moments = self.acknowledged.iter().copied().chain([to]);
        let mut last = from;
        let mut longest: f64 = 0.0;
        for moment in moments {
            longest = longest.max(moment - last);
            last = moment;
        }
        longest
    }

    /// Reads the test rooms' metadata at one node. Returns a violation for each lost write.
    pub(super) fn missing_at(&self, url: &str) -> Vec<String> {
        let api = Api::new(url);
        let names: Vec<&str> = self.registers.iter().map(|one| one.name.as_str()).collect();
        let deadline = Instant::now() + READ_TIMEOUT;
        let rooms = loop {
            let last = match api.call("ListRooms", "", &json!({ "names": names })) {
                CallOutcome::Done(listed) => {
                    break listed["rooms"].as_array().cloned().unwrap_or_default();
                }
                CallOutcome::Refused(code, text) => format!("{code}: {text}"),
                CallOutcome::Unknown(text) => text,
            };
            if Instant::now() > deadline {
                return vec![format!("nothing can be read at {url}: {last}")];
            }
            std::thread::sleep(Duration::from_millis(50));
        };
        let lost = self.registers.iter().filter_map(|register| {
            let found = rooms.iter().find(|room| room["name"] == *register.name);
            let found = found.and_then(|room| room["metadata"].as_str());
            let found = found.and_then(|value| value.parse().ok()).unwrap_or(0);
            (!register.allows(found)).then(|| {
                let name = &register.name;
                let last = register.acknowledged;
                format!("write {last} of {name} is lost at {url}, which shows {found}")
            })
        });
        lost.collect()
    }
}

impl Register {
    fn allows(&self, found: u64) -> bool {
        found == self.acknowledged || Some(found) == self.indeterminate
    }
}

/// Lists the identity and sid of each participant in `room`.
pub(super) fn participants(url: &str, room: &str) -> Result<Vec<(String, String)>> {
    match Api::new(url).call("ListParticipants", room, &json!({ "room": room })) {
        CallOutcome::Done(listed) => {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let listed = listed["participants"].as_array().cloned();
            let listed = listed.unwrap_or_default();
            Ok(listed
                .iter()
                .map(|one| (text(&one["identity"]), text(&one["sid"])))
                .collect())
        }
        CallOutcome::Refused(code, text) => Err(anyhow!("{code}: {text}")),
        CallOutcome::Unknown(text) => Err(anyhow!(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checker_rejects_a_metadata_value_older_than_the_last_acknowledged_write() {
        let register = |indeterminate| Register {
            name: "a".to_owned(),
            acknowledged: 7,
            indeterminate,
        };
        assert!(register(None).allows(7));
        assert!(!register(None).allows(3));
        assert!(!register(None).allows(0));
        assert!(register(Some(9)).allows(9) && register(Some(9)).allows(7));
    }

    #[test]
    fn time_from_the_last_acknowledged_write_to_the_end_of_a_run_counts_as_an_outage() {
        let written = WriteResults {
            acknowledged: vec![1.0, 2.0],
            ..WriteResults::default()
        };
        assert!((written.longest_pause(0.5, 6.0) - 4.0).abs() < 1e-9);
    }
}
