//! One participant: joins, publishes paced media, and reports what it receives.

use std::collections::HashSet;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use flotilla_client::{Client, Options, Sender, Tap, resolve};
use flotilla_load::{synthetic, token};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::Arguments;
use crate::data::{Deliveries, Traffic};
use crate::profile::Profile;

/// 20 ms of Opus at 32 kbit/s.
const AUDIO_BYTES: usize = 80;
const AUDIO_INTERVAL: Duration = Duration::from_millis(20);
const VIDEO_BYTES_MAX: usize = 1150;
const FRAMES_PER_SECOND: u32 = 30;
/// The clients do not read key frame requests, so they send a key frame this often.
const FRAMES_PER_KEY_FRAME: u32 = 30;
/// libwebrtc's pacer sends a frame at this multiple of the bitrate.
const PACING_FACTOR: f64 = 2.5;
/// A frame that leaves later than this shows that the generator lacks CPU time.
const LATE: Duration = Duration::from_millis(20);
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// What all participants share.
pub(crate) struct Load {
    pub(crate) profile: Profile,
    /// Each server URL, with the local address from which it is reached.
    servers: Vec<(String, SocketAddr)>,
    key: (String, String),
    /// Makes the room names of this run unique.
    run: u32,
    pub(crate) tap: Arc<Tap>,
    pub(crate) sent_packets: AtomicU64,
    pub(crate) sent_frames: AtomicU64,
    pub(crate) late_frames: AtomicU64,
    events: Mutex<Events>,
    pub(crate) stop: watch::Sender<bool>,
}

/// What the participants have observed.
#[derive(Default)]
pub(crate) struct Events {
    pub(crate) connected: u64,
    pub(crate) calls_begun: u32,
    pub(crate) calls_completed: u32,
    /// Participants that have received a packet of each of their tracks.
    pub(crate) complete: u64,
    pub(crate) errors: Vec<String>,
    pub(crate) join_times: Vec<Duration>,
    pub(crate) first_packet_times: Vec<Duration>,
    /// Times until a caller saw a change of its agent's attribute.
    pub(crate) change_times: Vec<Duration>,
    /// Sampled times from a publisher to a subscriber, since they were last taken.
    pub(crate) latencies: Vec<Duration>,
    pub(crate) is_measuring: bool,
    pub(crate) messages: Deliveries,
    pub(crate) rpcs: Deliveries,
}

impl Events {
    /// Whether every measured message and RPC response has arrived.
    pub(crate) fn has_all_data(&self) -> bool {
        [&self.messages, &self.rpcs]
            .iter()
            .all(|one| one.times.len() >= one.expected)
    }
}

impl Load {
    pub(crate) async fn new(arguments: &Arguments, profile: Profile) -> Result<Self> {
        let mut servers = Vec::new();
        for url in &arguments.url {
            let server = resolve(url).await?.address;
            let any = if server.is_ipv4() {
                "0.0.0.0:0"
            } else {
                "[::]:0"
            };
            let probe = UdpSocket::bind(any)?;
            probe
                .connect(server)
                .with_context(|| format!("no route to {url}"))?;
            servers.push((url.clone(), SocketAddr::new(probe.local_addr()?.ip(), 0)));
        }
        Ok(Self {
            profile,
            servers,
            key: (arguments.api_key.clone(), arguments.api_secret.clone()),
            run: rand::random_range(0..1 << 24),
            tap: Arc::default(),
            sent_packets: AtomicU64::new(0),
            sent_frames: AtomicU64::new(0),
            late_frames: AtomicU64::new(0),
            events: Mutex::default(),
            stop: watch::Sender::new(false),
        })
    }

    pub(crate) fn events(&self) -> MutexGuard<'_, Events> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn options(&self, number: u64, room: &str, publishes: bool) -> Options {
        let (url, local) = &self.servers[number as usize % self.servers.len()];
        let room = format!("load-{:06x}-{room}", self.run);
        let grants = json!({ "roomJoin": true, "room": room, "canPublish": publishes, "canUpdateOwnMetadata": self.profile.calls.is_some() });
        let token = token::sign((&self.key.0, &self.key.1), &format!("p{number}"), &grants);
        Options {
            bind: local.to_string(),
            publishes,
            tap: Some(self.tap.clone()),
            sends_transport_cc: true,
            timeout: JOIN_TIMEOUT,
            // Like most real clients, this SDK gets a standby candidate, which costs checkpoints.
            sdk: flotilla_client::Sdk::Python,
            ..Options::new(url, token)
        }
    }

    /// Joins once through each URL, so that a wrong URL or key fails before the load begins.
    pub(crate) async fn probe(&self) -> Result<()> {
        for (number, (url, _)) in (0..).zip(&self.servers) {
            let options = Options {
                timeout: Duration::from_secs(10),
                ..self.options(number, "probe", false)
            };
            let error = match Client::connect(options).await {
                Ok(client) => {
                    client.leave().await;
                    continue;
                }
                Err(error) => describe(&error),
            };
            let remedy = if error.starts_with("401") {
                "check --api-key and --api-secret"
            } else if error.starts_with("503") {
                "wait until the server accepts participants"
            } else if error.contains("subscriber connection") {
                "check that all UDP ports of the server are open; `flotilla ports` lists them"
            } else {
                "check --url"
            };
            bail!("cannot join at {url} ({error:.160}): {remedy}");
        }
        Ok(())
    }

    /// Runs the participant with this `number` until the run ends.
    pub(crate) async fn participate(self: Arc<Self>, number: u64) {
        let size = u64::from(self.profile.size);
        let room = number / size;
        let seat = (number % size) as u32;
        let options = self.options(number, &room.to_string(), seat < self.profile.publishers);
        let result = async {
            let mut attendee = self.enter(options, seat).await?;
            attendee.traffic.callee = format!("p{}", room * size + (number + 1) % size);
            let mut stop = self.stop.subscribe();
            attendee
                .receive(async { stop.wait_for(|stop| *stop).await.is_ok() })
                .await;
            attendee.leave().await
        };
        if let Err(error) = result.await {
            self.events().errors.push(describe(&error));
        }
    }

    /// Joins a room, and begins to publish.
    pub(crate) async fn enter(
        self: &Arc<Self>,
        options: Options,
        seat: u32,
    ) -> Result<Attendee<'_>> {
        let begun = Instant::now();
        let publishes = options.publishes;
        let client = Client::connect(options).await?;
        self.events().join_times.push(begun.elapsed());
        let mut senders = JoinSet::new();
        if publishes {
            let (_, microphone) = client.publish("microphone", "audio/opus").await?;
            senders.spawn(self.clone().send_audio(microphone));
        }
        if let Some(kbps) = self.profile.video_kbps
            && publishes
        {
            let (_, camera) = client.publish("camera", "video/VP8").await?;
            senders.spawn(self.clone().send_video(camera, kbps));
        }
        let expected = self.profile.subscriptions(seat);
        self.events().connected += 1;
        self.events().complete += u64::from(expected == 0);
        Ok(Attendee {
            load: self,
            client,
            senders,
            begun,
            traffic: Traffic::new(self),
            tracks: HashSet::new(),
            expected,
        })
    }

    /// Waits until a frame is due, and counts it.
    async fn await_frame(&self, due: Instant, packets: u32) {
        sleep_until(due).await;
        self.sent_frames.fetch_add(1, Ordering::Relaxed);
        self.late_frames
            .fetch_add((due.elapsed() > LATE).into(), Ordering::Relaxed);
        self.sent_packets
            .fetch_add(packets.into(), Ordering::Relaxed);
    }

    async fn send_audio(self: Arc<Self>, sender: Sender) -> Result<()> {
        let start = Instant::now() + AUDIO_INTERVAL.mul_f64(rand::random());
        for frame in 0_u32.. {
            self.await_frame(start + AUDIO_INTERVAL * frame, 1).await;
            let payload = synthetic::payload(AUDIO_BYTES).into();
            sender
                .write(frame.wrapping_mul(960), false, payload)
                .await?;
        }
        Ok(())
    }

    async fn send_video(self: Arc<Self>, sender: Sender, kbps: u32) -> Result<()> {
        let interval = Duration::from_secs(1) / FRAMES_PER_SECOND;
        let frame_bytes = (kbps * 1000 / 8 / FRAMES_PER_SECOND) as usize;
        let packets = frame_bytes.div_ceil(VIDEO_BYTES_MAX) as u32;
        let gap = interval.div_f64(PACING_FACTOR) / packets;
        let start = Instant::now() + interval.mul_f64(rand::random());
        for frame in 0_u32.. {
            let due = start + interval * frame;
            self.await_frame(due, packets).await;
            for part in 0..packets {
                sleep_until(due + gap * part).await;
                let mut payload = synthetic::payload(frame_bytes / packets as usize);
                let is_key_frame = frame % FRAMES_PER_KEY_FRAME == 0;
                synthetic::describe_vp8(
                    &mut payload,
                    frame as u16 & 0x7fff,
                    part == 0,
                    is_key_frame,
                );
                let timestamp = frame.wrapping_mul(90_000 / FRAMES_PER_SECOND);
                sender
                    .write(timestamp, part + 1 == packets, payload.into())
                    .await?;
            }
        }
        Ok(())
    }
}

/// A participant that has joined.
pub(crate) struct Attendee<'a> {
    load: &'a Load,
    pub(crate) client: Client,
    senders: JoinSet<Result<()>>,
    begun: Instant,
    traffic: Traffic,
    /// The tracks of which a packet has arrived.
    tracks: HashSet<String>,
    expected: usize,
}

impl Attendee<'_> {
    pub(crate) fn has_all_tracks(&self) -> bool {
        self.tracks.len() >= self.expected
    }

    /// Records packets until `end` resolves. Returns `None` if the session ends first.
    pub(crate) async fn receive<T>(&mut self, end: impl Future<Output = T>) -> Option<T> {
        let mut end = std::pin::pin!(end);
        let mut check = tokio::time::interval(Duration::from_secs(1));
        while self.client.is_connected() {
            let packet = tokio::select! {
                Some(packet) = self.client.packets.recv() => packet,
                // A message that cannot be sent counts as lost.
                Some(due) = self.traffic.due() => {
                    let _ = self.traffic.send(self.load, &self.client, due).await;
                    continue;
                }
                Some(message) = self.client.messages.recv() => {
                    let _ = self.traffic.receive(self.load, &self.client, message).await;
                    continue;
                }
                result = &mut end => return Some(result),
                _ = check.tick() => continue,
            };
            let mut events = self.load.events();
            let queued = packet.at.elapsed();
            events
                .latencies
                .extend(synthetic::age(&packet.payload).map(|age| age.saturating_sub(queued)));
            if self.tracks.insert(packet.track) {
                events.complete += u64::from(self.tracks.len() == self.expected);
                events.first_packet_times.extend(
                    (self.tracks.len() == 1).then(|| self.begun.elapsed().saturating_sub(queued)),
                );
            }
        }
        None
    }

    /// Leaves the room. Fails with the cause if the session has ended before.
    pub(crate) async fn leave(mut self) -> Result<()> {
        self.load.events().connected -= 1;
        self.senders.abort_all();
        if !self.client.is_connected() {
            self.load.events().complete -= u64::from(self.has_all_tracks());
            return Err(self.client.into_error().await);
        }
        self.client.leave().await;
        Ok(())
    }
}

/// Returns an error's causes in one line. Some libraries repeat a cause in their own message.
pub(crate) fn describe(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error
        .chain()
        .map(|cause| cause.to_string().replace('\n', " "))
    {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text.trim_matches([':', ' ']).to_owned()
}
