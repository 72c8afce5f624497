//! Counter workload: writes increasing numbers to a room's metadata. The requests go to the region
//! that the test makes fail.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use testkit::room_service::call;
use tokio::task::{JoinHandle, block_in_place, spawn_blocking};

use crate::api::{Api, CallOutcome};
use crate::clock::{Ms, now_ms};

/// How long the writer runs before a fault.
const WARM_UP: Duration = Duration::from_millis(1500);

/// Handle of the worker that writes an increasing counter to a room's metadata.
pub(super) struct CounterWriter {
    /// Dropping this handle stops the counter writes.
    _alive: Arc<()>,
    writer: JoinHandle<Acknowledged>,
}

/// The acknowledged counter values, each with the time of its acknowledgement.
pub(super) struct Acknowledged {
    room: String,
    writes: Vec<(u64, Ms)>,
}

impl CounterWriter {
    /// Creates a room at `url`, starts the writer, and returns after the warm-up.
    pub(super) async fn start(url: &str, round: usize) -> Result<Self> {
        let room = format!("counter-{round}");
        block_in_place(|| call(url, "CreateRoom", &room, &json!({ "name": room })))?;
        let _alive = Arc::new(());
        let api = Api::new(url);
        let alive = Arc::downgrade(&_alive);
        let writer = spawn_blocking(move || {
            let mut writes = Vec::new();
            for number in (1_u64..).take_while(|_| alive.strong_count() > 0) {
                let body = json!({ "room": room, "metadata": number.to_string() });
                if let CallOutcome::Done(_) = api.call("UpdateRoomMetadata", &room, &body) {
                    writes.push((number, now_ms()));
                }
                std::thread::sleep(Duration::from_millis(20));
            }
            Acknowledged { room, writes }
        });
        tokio::time::sleep(WARM_UP).await;
        Ok(Self { _alive, writer })
    }

    /// Stops the writer after its current write.
    pub(super) fn stop_soon(self) -> JoinHandle<Acknowledged> {
        self.writer
    }
}

impl Acknowledged {
    /// Fails unless the node at `url` has the last write that was acknowledged before `by`.
    pub(super) fn check(&self, url: &str, by: Ms) -> Result<()> {
        let last = self.writes.iter().rfind(|(_, at)| *at < by);
        let (wanted, _) = last.context("no write was acknowledged before the fault")?;
        let rooms = call(
            url,
            "ListRooms",
            &self.room,
            &json!({ "names": [self.room] }),
        )?;
        let found = rooms["rooms"][0]["metadata"]
            .as_str()
            .and_then(|text| text.parse().ok());
        ensure!(
            found >= Some(*wanted),
            "write {wanted} was acknowledged, but the node has {found:?}"
        );
        Ok(())
    }
}
