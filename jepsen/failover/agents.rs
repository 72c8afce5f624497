//! Test clients ("agents"): processes that run LiveKit's SDKs and exchange JSON lines with the
//! harness. Their programs are in `tests/interop`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};

use crate::clock::{Ms, now_ms};
use crate::lab::{Names, PRIORITY_BOOST};

/// Which SDK a client is built on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    /// `livekit` for Python.
    Python,
    /// The version of that SDK which `livekit-agents` uses.
    Agents,
    /// `@livekit/rtc-node`.
    Node,
    /// `livekit-client` in Chromium.
    Chromium,
    /// `livekit-client` in Firefox.
    Firefox,
    /// The mock of the Swift SDK, in Chromium.
    Swift,
}

impl Kind {
    pub(crate) const ALL: [Self; 6] = [
        Self::Python,
        Self::Agents,
        Self::Node,
        Self::Chromium,
        Self::Firefox,
        Self::Swift,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Python => "python",
            Self::Agents => "agents",
            Self::Swift => "swift",
            Self::Node => "node",
            Self::Chromium => "chromium",
            Self::Firefox => "firefox",
        }
    }

    fn command(self) -> (PathBuf, PathBuf) {
        let interop = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/interop");
        match self {
            Self::Python => (
                interop.join(".venv/bin/python"),
                interop.join("python/agent.py"),
            ),
            Self::Agents => (
                interop.join(".venv/agents/bin/python"),
                interop.join("python/agent.py"),
            ),
            Self::Swift => ("node".into(), interop.join("js/agent_swift.mjs")),
            Self::Node => ("node".into(), interop.join("js/agent_node.mjs")),
            Self::Chromium => ("node".into(), interop.join("js/agent_chromium.mjs")),
            Self::Firefox => ("node".into(), interop.join("js/agent_firefox.mjs")),
        }
    }
}

/// What a client does in the call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    /// It publishes media, and sends and reads messages.
    Speaker,
    /// A hidden participant that only sends and reads messages.
    Hidden,
    /// A viewer that only reads messages.
    Viewer,
}

impl Role {
    /// Returns the grants that its token has beyond the join.
    pub(crate) fn grants(self) -> serde_json::Value {
        match self {
            Self::Speaker => json!({}),
            Self::Hidden => json!({ "hidden": true }),
            Self::Viewer => json!({ "canPublish": false }),
        }
    }
}

/// The kind of a media stream.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Media {
    Audio,
    Video,
}

impl Media {
    pub(crate) const ALL: [Self; 2] = [Self::Audio, Self::Video];

    /// Returns the expected time between two reported arrivals of this media kind.
    pub(crate) fn interval_ms(self) -> Ms {
        match self {
            Self::Audio => 20.0,
            Self::Video => 100.0,
        }
    }
}

/// One JSON line that an SDK client process prints to stdout.
#[derive(Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum Line {
    Event(Event),
    Stamps {
        media: Media,
        sender: String,
        at: Vec<Ms>,
    },
    Data {
        sender: String,
        n: Vec<u64>,
        at: Vec<Ms>,
    },
    Sent {
        n: Vec<u64>,
        at: Vec<Ms>,
        failed: Vec<u64>,
    },
}

/// An event that an SDK emitted to the application.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Event {
    pub(crate) at: Ms,
    pub(crate) name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) subject: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) text: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sid: Option<String>,
}

/// A data message's sequence number, with its send or arrival time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimedMessage {
    pub(crate) number: u64,
    pub(crate) at: Ms,
}

/// The events, media and messages that an SDK client reported since the last
/// [`Agent::discard_before`].
#[derive(Clone, Default, Debug)]
pub(crate) struct Observations {
    pub(crate) events: Vec<Event>,
    /// Times at which media was received, by media kind and publisher.
    pub(crate) progress_times: BTreeMap<(Media, String), Vec<Ms>>,
    pub(crate) received: BTreeMap<String, Vec<TimedMessage>>,
    /// Data messages that the SDK accepted for sending.
    pub(crate) sent: Vec<TimedMessage>,
    /// Sequence numbers of the messages that the SDK refused to send.
    pub(crate) unsent: Vec<u64>,
}

/// A client process. One task collects the observations that the process prints, and the checker
/// reads them under a lock.
pub(crate) struct Agent {
    pub(crate) index: usize,
    pub(crate) kind: Kind,
    pub(crate) role: Role,
    pub(crate) identity: String,
    seen: Arc<Mutex<Observations>>,
    stdin: ChildStdin,
    child: Child,
}

impl Agent {
    /// Starts the process in its namespace and waits until it is ready. `folder` receives the log,
    /// and may contain a hosts file and a TLS certificate.
    pub(crate) async fn start(
        names: Names,
        index: usize,
        (kind, role): (Kind, Role),
        identity: String,
        folder: &Path,
    ) -> Result<Self> {
        let (program, script) = kind.command();
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(folder.join("agents.txt"))?;
        let wrapper = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/as-client.sh");
        let wrapper = folder
            .join("hosts")
            .exists()
            .then_some([Path::new(wrapper), folder]);
        // Run clients at niceness 0. Chromium always runs a page's main thread at niceness 0, so
        // its other threads must not have a higher priority.
        let mut child = Command::new("nice")
            .args(["-n", &PRIORITY_BOOST.to_string()])
            .args(["ip", "netns", "exec", &names.client(index)])
            .args(wrapper.into_iter().flatten())
            .arg(program)
            .arg(script)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .context("cannot start the client: run `make setup`")?;
        let stdin = child.stdin.take().context("a piped stdin")?;
        let stdout = child.stdout.take().context("a piped stdout")?;
        let seen: Arc<Mutex<Observations>> = Arc::default();
        let into = seen.clone();
        tokio::spawn(async move {
            let mut lines = BufReader::new(stdout).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                // Skip lines that do not parse, because the SDKs also log to stdout.
                if let Ok(line) = serde_json::from_str(&line) {
                    into.lock().expect("lock is not poisoned").record(line);
                }
            }
        });
        let agent = Self {
            index,
            kind,
            role,
            identity,
            seen,
            stdin,
            child,
        };
        agent
            .wait_for(0.0, Duration::from_secs(60), &["ready"])
            .await?;
        Ok(agent)
    }

    /// Makes the client join the room, and waits until it has published its tracks.
    pub(crate) async fn join(
        &mut self,
        url: &str,
        token: &str,
        publishers: Option<&[String]>,
        pause_ms: u64,
    ) -> Result<()> {
        let requested = now_ms();
        let command = if self.role == Role::Speaker {
            json!({ "do": "join", "url": url, "token": token, "hears": publishers, "pause": pause_ms })
        } else {
            let topic = (self.role == Role::Hidden).then(|| format!("count:{}", self.identity));
            json!({ "do": "join_unlisted", "url": url, "token": token, "topic": topic, "pause": pause_ms })
        };
        self.send(&command).await?;
        let event = self
            .wait_for(
                requested,
                Duration::from_secs(40),
                &["joined", "join_failed"],
            )
            .await?;
        if event.name == "join_failed" {
            bail!("{} did not join: {:?}", self.identity, event.text);
        }
        Ok(())
    }

    /// Makes the client leave the room, and waits until it reports having left.
    pub(crate) async fn leave(&mut self) -> Result<()> {
        let requested = now_ms();
        self.send(&json!({ "do": "leave" })).await?;
        self.wait_for(requested, Duration::from_secs(15), &["left"])
            .await?;
        Ok(())
    }

    /// Stops the client process, and kills it if it does not exit within 10 s.
    pub(crate) async fn quit(mut self) {
        let requested = self.send(&json!({ "do": "quit" })).await;
        let ended = tokio::time::timeout(Duration::from_secs(10), self.child.wait()).await;
        if requested.is_err() || ended.is_err() {
            let _ = self.child.kill().await;
        }
    }

    async fn send(&mut self, command: &serde_json::Value) -> Result<()> {
        self.stdin
            .write_all(format!("{command}\n").as_bytes())
            .await
            .with_context(|| format!("{} has exited", self.identity))
    }

    async fn wait_for(&self, since: Ms, limit: Duration, names: &[&str]) -> Result<Event> {
        let deadline = tokio::time::Instant::now() + limit;
        while tokio::time::Instant::now() < deadline {
            let found = self.with(|seen| {
                seen.events
                    .iter()
                    .find(|event| event.at >= since && names.contains(&&*event.name))
                    .cloned()
            });
            if let Some(event) = found {
                return Ok(event);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        bail!(
            "{}: no {} within {limit:?}",
            self.identity,
            names.join(" or ")
        )
    }

    /// Locks the client's recorded observations and passes them to `inspect`.
    pub(crate) fn with<T>(&self, inspect: impl FnOnce(&Observations) -> T) -> T {
        inspect(&self.seen.lock().expect("lock is not poisoned"))
    }

    /// Discards observations older than `at`.
    pub(crate) fn discard_before(&self, at: Ms) {
        self.seen
            .lock()
            .expect("lock is not poisoned")
            .discard_before(at);
    }
}

impl Observations {
    fn record(&mut self, line: Line) {
        let zip = |n: Vec<u64>, at: Vec<Ms>| {
            n.into_iter()
                .zip(at)
                .map(|(number, at)| TimedMessage { number, at })
        };
        match line {
            Line::Event(event) => self.events.push(event),
            Line::Stamps { media, sender, at } => {
                self.progress_times
                    .entry((media, sender))
                    .or_default()
                    .extend(at);
            }
            Line::Data { sender, n, at } => {
                self.received.entry(sender).or_default().extend(zip(n, at));
            }
            Line::Sent { n, at, failed } => {
                self.sent.extend(zip(n, at));
                self.unsent.extend(failed);
            }
        }
    }

    fn discard_before(&mut self, at: Ms) {
        self.events.retain(|event| event.at >= at);
        for progress_times in self.progress_times.values_mut() {
            progress_times.retain(|stamp| *stamp >= at);
        }
        for numbers in self.received.values_mut() {
            numbers.retain(|message| message.at >= at);
        }
        self.sent.retain(|message| message.at >= at);
        self.unsent.clear();
    }

    /// Returns the last time at which this kind of media was received from `sender`.
    pub(crate) fn last(&self, media: Media, sender: &str) -> Option<Ms> {
        self.progress_times
            .get(&(media, sender.to_owned()))
            .and_then(|progress_times| progress_times.last())
            .copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_harness_keeps_only_sdk_client_events_from_the_cutoff_time_onward() -> Result<()> {
        let mut seen = Observations::default();
        for line in [
            r#"{"kind":"event","at":5,"name":"reconnected","subject":null,"sid":"PA_x"}"#,
            r#"{"kind":"stamps","media":"audio","sender":"b","at":[10.5,30]}"#,
            r#"{"kind":"data","sender":"b","n":[1,2],"at":[10,60]}"#,
            r#"{"kind":"sent","n":[7],"at":[50],"failed":[8]}"#,
        ] {
            seen.record(serde_json::from_str(line)?);
        }
        assert_eq!(seen.last(Media::Audio, "b"), Some(30.0));
        assert_eq!(seen.last(Media::Video, "b"), None);
        assert_eq!(seen.events[0].sid.as_deref(), Some("PA_x"));
        assert_eq!((seen.sent[0].number, &seen.unsent[..]), (7, &[8][..]));
        seen.discard_before(30.0);
        assert!(seen.events.is_empty());
        assert_eq!(seen.progress_times[&(Media::Audio, "b".to_owned())], [30.0]);
        assert_eq!(seen.received["b"].len(), 1);
        Ok(())
    }
}
