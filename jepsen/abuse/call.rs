//! The call under attack: one participant per node, each on its own thread.
//!
//! Each participant sends audio and reliable messages, and records those it receives. It never
//! resumes, so a lost signal connection counts as leaving.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use livekit_protocol as proto;
use proto::signal_response::Message as Response;
use serde_json::json;
use testkit::client::{Client, Message, Options, Packet, Sender};
use testkit::token;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;

use super::media::PACKET_INTERVAL;
use super::{UnixSeconds, caller_address, newcomer_address, now};

/// The room of the call. Attackers join it too.
pub(super) const ROOM: &str = "call";
/// Timeout for a participant to join and publish.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// RTP timestamp increment per audio packet, at 48 kHz.
const TIMESTAMP_STEP: u32 = 480;
/// Time between two reliable messages of a participant.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(200);
const TOPIC: &str = "call";

/// State and events recorded by one participant.
#[derive(Default)]
pub(super) struct Observations {
    /// The participant sid that the server assigned at join.
    pub(super) sid: String,
    pub(super) track: String,
    /// The reason why the session ended, if it has.
    pub(super) ended: Option<String>,
    /// Identities that the server reported as disconnected.
    pub(super) departures: Vec<String>,
    /// Track sid of each received SSRC.
    pub(super) tracks: BTreeMap<u32, String>,
    /// Number of reliable messages sent.
    pub(super) sent: u32,
    /// Sequence number and arrival time of each received message, by sender.
    pub(super) received: BTreeMap<String, Vec<(u32, UnixSeconds)>>,
}

/// A well-behaved participant in the call under attack. It runs on its own thread.
pub(super) struct Caller {
    pub(super) node: u64,
    pub(super) identity: String,
    /// The participant's recorded events. Its thread writes them and the testbed reads them.
    observations: Arc<Mutex<Observations>>,
}

impl Caller {
    /// Joins at a node and returns after publishing audio. The participant stays until this process
    /// or the node exits.
    pub(super) fn join(node: u64, url: &str) -> Result<Self> {
        let caller = Self {
            node,
            identity: format!("caller-{node}"),
            observations: Arc::default(),
        };
        let (ready, is_ready) = std::sync::mpsc::channel();
        let url = url.to_owned();
        let identity = caller.identity.clone();
        let observations = caller.observations.clone();
        std::thread::Builder::new()
            .name(identity.clone())
            .spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build();
                let result = runtime.map_err(anyhow::Error::from).and_then(|runtime| {
                    runtime.block_on(run_participant(
                        &url,
                        &identity,
                        node,
                        &observations,
                        &ready,
                    ))
                });
                let why = result.map_or_else(|error| format!("{error:#}"), |()| "left".to_owned());
                observations.lock().expect("lock is not poisoned").ended = Some(why.clone());
                let _ = ready.send(Err(anyhow!(why)));
            })?;
        is_ready
            .recv_timeout(READY_TIMEOUT)
            .context("timed out joining the call")??;
        Ok(caller)
    }

    pub(super) fn address(&self) -> Ipv4Addr {
        caller_address(self.node)
    }

    pub(super) fn observations(&self) -> MutexGuard<'_, Observations> {
        self.observations.lock().expect("lock is not poisoned")
    }
}

async fn run_participant(
    url: &str,
    identity: &str,
    node: u64,
    observations: &Mutex<Observations>,
    ready: &std::sync::mpsc::Sender<Result<()>>,
) -> Result<()> {
    let mut options = Options::new(url, token::join(ROOM, identity, &json!({})));
    options.bind = format!("{}:0", caller_address(node));
    let mut client = Client::connect(options).await?;
    let (info, track) = client.publish("voice", "audio/opus").await?;
    let none = mpsc::channel(1).1;
    let packets = std::mem::replace(&mut client.packets, none);
    let none = mpsc::channel(1).1;
    let messages = std::mem::replace(&mut client.messages, none);
    {
        let mut observations = observations.lock().expect("lock is not poisoned");
        let own = client.join.participant.as_ref();
        observations.sid = own.map(|own| own.sid.clone()).unwrap_or_default();
        observations.track = info.sid;
    }
    let _ = ready.send(Ok(()));
    tokio::select! {
        result = send_audio(&track) => result,
        result = write(&client, observations) => result,
        result = receive_media(packets, observations) => result,
        result = read(messages, observations) => result,
        result = watch_departures(&client, observations) => result,
    }
}

async fn send_audio(track: &Sender) -> Result<()> {
    let mut tick = tokio::time::interval(Duration::from_secs_f64(PACKET_INTERVAL));
    for number in 0_u32.. {
        tick.tick().await;
        track
            .write(
                number.wrapping_mul(TIMESTAMP_STEP),
                false,
                Bytes::from_static(&[0xf8; 80]),
            )
            .await?;
    }
    Ok(())
}

async fn write(client: &Client, observations: &Mutex<Observations>) -> Result<()> {
    let mut tick = tokio::time::interval(MESSAGE_INTERVAL);
    for number in 1_u32.. {
        tick.tick().await;
        client.send(&number.to_be_bytes(), TOPIC, true).await?;
        observations.lock().expect("lock is not poisoned").sent = number;
    }
    Ok(())
}

async fn receive_media(
    mut packets: mpsc::Receiver<Packet>,
    observations: &Mutex<Observations>,
) -> Result<()> {
    while let Some(packet) = packets.recv().await {
        let mut observations = observations.lock().expect("lock is not poisoned");
        observations
            .tracks
            .entry(packet.ssrc)
            .or_insert(packet.track);
    }
    bail!("media channel closed")
}

async fn read(
    mut messages: mpsc::Receiver<Message>,
    observations: &Mutex<Observations>,
) -> Result<()> {
    while let Some(message) = messages.recv().await {
        let is_of_call = matches!(
            &message.packet.value,
            Some(proto::data_packet::Value::User(user)) if user.topic.as_deref() == Some(TOPIC)
        );
        let number = message.user().and_then(|payload| payload.first_chunk());
        if let Some(number) = number
            && is_of_call
        {
            let number = u32::from_be_bytes(*number);
            let mut observations = observations.lock().expect("lock is not poisoned");
            let from = message.packet.participant_identity;
            observations
                .received
                .entry(from)
                .or_default()
                .push((number, now()));
        }
    }
    bail!("message channel closed")
}

/// Records participants that leave. Returns an error when the session ends.
async fn watch_departures(client: &Client, observations: &Mutex<Observations>) -> Result<()> {
    let mut responses = client.responses();
    let mut why = "the signal connection ended".to_owned();
    let mut tick = tokio::time::interval(Duration::from_millis(100));
    loop {
        tokio::select! {
            response = responses.recv() => match response.as_deref() {
                Ok(Response::Update(update)) => {
                    let gone = update.participants.iter().filter(|one| {
                        one.state() == proto::participant_info::State::Disconnected
                            && one.identity.starts_with("caller-")
                    });
                    let gone: Vec<String> = gone.map(|one| one.identity.clone()).collect();
                    observations.lock().expect("lock is not poisoned").departures.extend(gone);
                }
                Ok(Response::Leave(leave)) => why = format!("the server ended the session: {leave:?}"),
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => bail!(why),
            },
            _ = tick.tick() => if !client.is_connected() {
                bail!(why);
            },
        }
    }
}

/// Joins a separate room as a new participant and leaves. Returns the join latency in milliseconds.
pub(super) fn newcomer(number: u32, url: &str) -> Result<f64> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let identity = format!("newcomer-{number}");
        let mut options = Options::new(url, token::join("newcomers", &identity, &json!({})));
        options.bind = format!("{}:0", newcomer_address(number));
        options.timeout = Duration::from_secs(8);
        let begin = now();
        let client = Client::connect(options).await?;
        let took = (now() - begin) * 1e3;
        client.leave().await;
        Ok(took)
    })
}
