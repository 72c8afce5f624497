//! Watch workload: runs `flotilla admin watch` against every node and records the change feeds. The
//! command resumes a broken stream itself, and is restarted if it exits.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use anyhow::{Context, Result, anyhow};
use serde_json::Value;
use testkit::cluster::{Node, binary};

use super::WorkerContext;
use crate::check::feed::{Feed, FeedContent, FeedMessage};
use crate::check::owner::HomeAssignment;

/// A `flotilla admin watch` process for one node, and the thread that records its output.
pub(crate) struct Watcher {
    process: Arc<Mutex<Option<Child>>>,
    thread: JoinHandle<Result<(Feed, Vec<HomeAssignment>)>>,
}

/// Starts recording the output of `flotilla admin watch` for `node`.
pub(crate) fn start(context: &WorkerContext, node: &Node) -> Result<Watcher> {
    let mut arguments = vec!["admin".to_owned()];
    arguments.extend(node.admin_arguments().map(str::to_owned));
    arguments.extend(["--json".to_owned(), "watch".to_owned()]);
    // The reader thread and `Watcher::end` share the child process.
    let process = Arc::new(Mutex::new(None));
    let own = process.clone();
    let context = context.clone();
    let id = node.id;
    let thread = std::thread::Builder::new()
        .name(format!("watch-{id}"))
        .spawn(move || {
            let mut feed = Feed {
                node: id,
                messages: Vec::new(),
            };
            let mut served = Vec::new();
            while !context.is_released() {
                read(&arguments, &own, &mut feed, &mut served)?;
                std::thread::sleep(std::time::Duration::from_millis(100));
            }
            Ok((feed, served))
        })?;
    Ok(Watcher { process, thread })
}

impl Watcher {
    /// Stops `admin watch` and returns its messages and the home assignments in them. Call only
    /// after `WorkerContext::release`.
    pub(crate) fn end(self) -> Result<(Feed, Vec<HomeAssignment>)> {
        while !self.thread.is_finished() {
            if let Some(process) = self.process.lock().expect("lock is not poisoned").as_mut() {
                let _ = process.kill();
            }
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        self.thread
            .join()
            .map_err(|_| anyhow!("a watcher panicked"))?
    }
}

fn read(
    arguments: &[String],
    process: &Mutex<Option<Child>>,
    feed: &mut Feed,
    served: &mut Vec<HomeAssignment>,
) -> Result<()> {
    let mut child = Command::new(binary()?)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    let out = child.stdout.take().context("a piped stdout")?;
    *process.lock().expect("lock is not poisoned") = Some(child);
    for line in BufReader::new(out).lines() {
        // Tolerate invalid JSON, because a killed `admin watch` process may leave a partial last
        // line.
        let Ok(message) = serde_json::from_str::<Value>(&line?) else {
            break;
        };
        record(&message, feed, served);
    }
    if let Some(mut child) = process.lock().expect("lock is not poisoned").take() {
        let _ = child.kill();
        child.wait()?;
    }
    Ok(())
}

fn record(message: &Value, feed: &mut Feed, served: &mut Vec<HomeAssignment>) {
    let Some(revision) = message["position"]["revision"].as_u64() else {
        return;
    };
    let content = match (message.get("snapshot"), message.get("events")) {
        (Some(_), _) => FeedContent::Snapshot,
        (None, Some(events)) => {
            for event in events.as_array().into_iter().flatten() {
                served.extend(home(event, feed.node));
            }
            FeedContent::Change(events.to_string())
        }
        (None, None) => FeedContent::Progress,
    };
    feed.messages.push(FeedMessage { revision, content });
}

/// Extracts a participant's home and epoch from an `admin watch` event.
fn home(event: &Value, reporter: u64) -> Option<HomeAssignment> {
    let kind = event["event"].as_str()?;
    if !matches!(
        kind,
        "participant_joined" | "participant_updated" | "participant_moved"
    ) {
        return None;
    }
    let content = &event["what"];
    Some(HomeAssignment {
        reporter,
        sid: content["sid"].as_str()?.to_owned(),
        epoch: content["epoch"].as_u64()?,
        home: content["home"].as_u64()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn participant_moved_event_from_the_admin_api_is_recorded_with_its_home_and_epoch() {
        let position = json!({ "revision": 7, "node": 2 });
        let moved = json!({
            "event": "participant_moved", "room": "a", "room_version": 3,
            "what": { "sid": "PA_x", "home": 3, "epoch": 2 },
        });
        let mut feed = Feed::default();
        let mut served = Vec::new();
        for message in [
            json!({ "snapshot": {}, "position": position }),
            json!({ "events": [moved], "position": position }),
            json!({ "progress": {}, "position": position }),
            json!({ "nonsense": 1 }),
        ] {
            record(&message, &mut feed, &mut served);
        }
        assert_eq!(feed.messages.len(), 3);
        assert!(
            matches!(&feed.messages[1].content, FeedContent::Change(text) if text.contains("PA_x"))
        );
        assert_eq!((served[0].home, served[0].epoch), (3, 2));
    }
}
