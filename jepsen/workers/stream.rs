//! Media and data probes: one client publishes on one node, and other clients receive on a second
//! node. Like SDKs, the clients resume after a fault and rejoin if that fails.
//!
//! Each packet carries its stream ID, number, send time and a digest. A higher packet rate measures
//! media gaps more precisely. A machine with two CPUs sustains 200 packets per second while the
//! other workers run.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use serde_json::json;
use testkit::client::{Client, Options, Packet, Sdk, Sender};
use testkit::token;
use tokio::sync::watch;

use super::registers::Registers;
use super::{WorkerContext, on_thread};
use crate::check::data::Received;
use crate::check::media::{Arrival, Stream};
use crate::net::Host;
use crate::net::emulator::Rng;

/// Time without media after which a receiver rejoins.
const SILENT_MAX: Duration = Duration::from_secs(6);
/// The same for a viewer that has resumed. On another node it needs a second DTLS handshake, which the
/// `webrtc` crate cannot make.
const RESUMED_VIEWER_SILENT_MAX: Duration = Duration::from_secs(1);
/// RTP timestamp units per millisecond, at 48 kHz.
const UNITS_PER_MS: u64 = 48;
/// Timeout for a client to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Payload size in bytes, typical of speech.
const PAYLOAD: usize = 60;

/// Media and data delivery results of one test publisher and its receivers.
#[derive(Default)]
pub(crate) struct ProbeResult {
    pub(crate) stream: Stream,
    pub(crate) data: Vec<Received>,
    /// Number of session resumes.
    pub(crate) resumes: u64,
    /// Number of rejoins after a lost session.
    pub(crate) rejoins: u64,
}

/// The thread that runs one test publisher and its receivers.
pub(crate) type Probe = JoinHandle<Result<ProbeResult>>;

/// Live delivery counters for one test publisher's media and data messages.
#[derive(Default, Debug)]
pub(crate) struct Progress {
    /// Arrival time of the last media packet, in nanoseconds since the run began.
    arrived: AtomicU64,
    sent: AtomicU64,
    read: AtomicU64,
    /// Sequence number of the last data message that must be delivered.
    due: AtomicU64,
}

impl Progress {
    /// Requires delivery of all data messages sent so far. Sending continues, so a receiver that
    /// rejoins later still gets new messages.
    pub(crate) fn close(&self) {
        self.due
            .store(self.sent.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Returns true if media arrived after `time`.
    pub(crate) fn has_media_since(&self, time: u64) -> bool {
        self.arrived.load(Ordering::Relaxed) > time
    }

    /// Returns true once the receiver has read a data message that was sent after the faults ended.
    pub(crate) fn is_all_read(&self) -> bool {
        self.read.load(Ordering::Relaxed) > self.due.load(Ordering::Relaxed)
    }

    /// Formats the message counters for a violation report.
    pub(crate) fn describe(&self) -> String {
        let number = |of: &AtomicU64| of.load(Ordering::Relaxed);
        format!(
            "{} of {} messages had been sent when the faults were over, the last that was read is {}",
            number(&self.due),
            number(&self.sent),
            number(&self.read)
        )
    }
}

/// Returns options for a client that joins at `node` and can resume at any node.
pub(crate) fn options(urls: &[(u64, String)], node: u64, token: String, host: Host) -> Options {
    let own = urls.iter().position(|(id, _)| *id == node).unwrap_or(0);
    let in_turn: Vec<String> = (0..urls.len())
        .map(|step| urls[(own + step) % urls.len()].1.clone())
        .collect();
    let mut options = Options::new(&in_turn[0], token);
    options.bind = format!("{}:0", host.address());
    options.resume_at = in_turn;
    let sdks = [Sdk::Rust, Sdk::Go, Sdk::Swift, Sdk::Android, Sdk::Flutter];
    options.sdk = sdks[own % sdks.len()];
    options.timeout = CONNECT_TIMEOUT;
    // Ping often to detect a failed node quickly. These clients have no load balancer that would
    // reset their connections.
    options.ping_every = Some(Duration::from_millis(200));
    options.silence_max = Duration::from_millis(700);
    options
}

/// Configuration of a probe: a test publisher at one node, with receivers at another node.
#[derive(Clone)]
pub(crate) struct ProbeConfig {
    pub(crate) context: WorkerContext,
    pub(crate) registers: Arc<Registers>,
    pub(crate) urls: Vec<(u64, String)>,
    /// Index of the test publisher, used as the stream ID in its packets.
    pub(crate) number: u32,
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) seed: u64,
    pub(crate) hz: u32,
    /// Number of reliable data messages sent per second.
    pub(crate) message_hz: u32,
    /// Whether the client that receives the media is a viewer.
    pub(crate) has_viewer: bool,
    pub(crate) progress: Arc<Progress>,
}

/// Returns the node that subscribers connect to when their publisher is on node `from`.
pub(crate) fn reader_of(from: u64, nodes: u64) -> u64 {
    from % nodes + 1
}

/// Starts a test publisher and its receivers on a new thread.
pub(crate) fn start(config: ProbeConfig) -> std::io::Result<Probe> {
    on_thread(format!("probe-{}", config.number), move || run(config))
}

/// The publisher's current session.
type Session = Option<Arc<(Client, Sender)>>;

async fn run(config: ProbeConfig) -> ProbeResult {
    let config = Arc::new(config);
    let (current, session) = watch::channel::<Session>(None);
    let publisher = tokio::spawn(publish(config.clone(), current));
    let media = tokio::spawn(send_media(config.clone(), session.clone()));
    let data = tokio::spawn(send_data(config.clone(), session));
    let receiver = tokio::spawn(receive(config.clone()));
    let reader = tokio::spawn(read(config.clone()));
    let mut probed = ProbeResult::default();
    if let Ok((resumes, rejoins)) = publisher.await {
        probed.resumes += resumes;
        probed.rejoins += rejoins;
    }
    let times = media.await.unwrap_or_default();
    let published = data.await.unwrap_or_default();
    if let Ok(sessions) = reader.await {
        probed.data = expected_deliveries(&config, &sessions, published);
    }
    if let Ok(received) = receiver.await {
        probed.resumes += received.resumes;
        probed.rejoins += received.rejoins;
        probed.stream = Stream {
            name: format!("{} to {}", config.from, config.to),
            interval: 1_000_000_000 / u64::from(config.hz),
            sent: times,
            arrivals: received.arrivals,
        };
    }
    probed
}

impl ProbeConfig {
    fn room(&self) -> String {
        format!("probe-{}-{}", self.seed, self.number)
    }

    async fn connect(&self, role: &str, count: u64) -> Result<Client> {
        let (node, host) = match role {
            "publisher" => (self.from, 3 * self.number),
            "receiver" => (self.to, 3 * self.number + 1),
            _ => (self.to, 3 * self.number + 2),
        };
        let identity = self.identity(role, count);
        let grants = json!({ "canPublish": !(self.has_viewer && role == "receiver"), "canPublishData": true });
        let token = token::join(&self.room(), &identity, &grants);
        // Rejoin from a different address, so that the wire checker can distinguish the sessions.
        let host = Host::client(usize::try_from(host)? + 15 * (usize::try_from(count)? % 6));
        // Each new attempt tries the next node.
        let step = usize::try_from(count)? % self.urls.len();
        let own = self
            .urls
            .iter()
            .position(|(id, _)| *id == node)
            .unwrap_or(0);
        let node = self.urls[(own + step) % self.urls.len()].0;
        let mut client_options = options(&self.urls, node, token, host);
        // The `reader` client subscribes to no tracks, because it receives only data messages.
        client_options.auto_subscribe = role != "reader";
        Client::connect(client_options).await
    }

    fn identity(&self, role: &str, count: u64) -> String {
        format!("{role}-{}-{}-{count}", self.seed, self.number)
    }
}

/// Runs the test publisher, rejoining whenever its session is lost. Returns the numbers of resumes
/// and rejoins.
async fn publish(config: Arc<ProbeConfig>, current: watch::Sender<Session>) -> (u64, u64) {
    let mut count = 0;
    let mut resumes = 0;
    let mut joined = 0;
    while !config.context.is_released() {
        let connected = config.connect("publisher", count).await;
        count += 1;
        let Ok(client) = connected else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let identity = config.identity("publisher", count - 1);
        if let Ok((_, sender)) = client.publish("probe", "audio/opus").await {
            joined += 1;
            config.registers.add_participant(&identity, &config.room());
            let session = Arc::new((client, sender));
            current.send_replace(Some(session.clone()));
            while session.0.is_connected() && !config.context.is_released() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            resumes += u64::from(session.0.resumes());
            config.registers.remove_participant(&identity);
            current.send_replace(None);
            if session.0.is_connected() {
                send_leave(&session.0).await;
            }
        }
    }
    (resumes, joined.max(1) - 1)
}

async fn send_leave(client: &Client) {
    let leave = livekit_protocol::LeaveRequest::default();
    let leave = livekit_protocol::signal_request::Message::Leave(leave);
    let _ = client.request(leave).await;
}

/// Sends RTP packets at the configured rate. Returns each packet's send time.
async fn send_media(config: Arc<ProbeConfig>, session: watch::Receiver<Session>) -> Vec<u64> {
    let history = config.context.history.clone();
    let mut times = Vec::new();
    let mut tick = tokio::time::interval(Duration::from_secs(1) / config.hz);
    while !config.context.is_released() {
        tick.tick().await;
        let Some(session) = session.borrow().clone() else {
            continue;
        };
        let number = times.len() as u64;
        let now = history.now();
        times.push(now);
        let timestamp = (now / 1_000_000 * UNITS_PER_MS) as u32;
        let payload = payload(config.number, number, now);
        let _ = session.1.write(timestamp, false, payload).await;
    }
    times
}

fn digest(bytes: &[u8]) -> u64 {
    let words = bytes.chunks(8).map(|chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        u64::from_be_bytes(word)
    });
    words.fold(0x0dd0_5eed, |sum, word| Rng(sum ^ word).next())
}

fn payload(stream: u32, number: u64, now: u64) -> Bytes {
    let mut bytes = vec![0xf8];
    bytes.extend(stream.to_be_bytes());
    bytes.extend(number.to_be_bytes());
    bytes.extend(now.to_be_bytes());
    let digest = digest(&bytes);
    bytes.extend(digest.to_be_bytes());
    bytes.resize(PAYLOAD, 0);
    Bytes::from(bytes)
}

fn arrival(stream: u32, packet: &Packet, now: u64) -> Arrival {
    let bytes = &packet.payload;
    let part = |from: usize| {
        let part = bytes
            .get(from..from + 8)
            .and_then(|part| part.try_into().ok());
        part.map_or(0, u64::from_be_bytes)
    };
    let is_intact = bytes.len() == PAYLOAD && digest(&bytes[..21]) == part(21);
    let is_own = bytes.get(1..5) == Some(&stream.to_be_bytes()[..]);
    Arrival {
        number: part(5),
        sent: part(13),
        at: now,
        ssrc: packet.ssrc,
        sequence: packet.sequence,
        intact: is_intact && is_own,
    }
}

/// The messages that a publisher sent.
#[derive(Default)]
struct SentMessages {
    /// First and last accepted message number of each publisher session.
    bounds: Vec<(u64, u64)>,
    /// Send time of each message. Index 0 is message number 1.
    times: Vec<u64>,
}

/// Sends reliable messages numbered from 1, and records the range sent in each session.
async fn send_data(config: Arc<ProbeConfig>, session: watch::Receiver<Session>) -> SentMessages {
    let sent = &config.progress.sent;
    let history = &config.context.history;
    let SentMessages {
        mut bounds,
        mut times,
    } = SentMessages::default();
    let mut known: Option<Arc<(Client, Sender)>> = None;
    let mut tick = tokio::time::interval(Duration::from_secs(1) / config.message_hz);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !config.context.is_released() {
        tick.tick().await;
        let Some(session) = session.borrow().clone() else {
            known = None;
            continue;
        };
        let number = sent.load(Ordering::Relaxed) + 1;
        let is_new = known
            .as_ref()
            .is_none_or(|known| !Arc::ptr_eq(known, &session));
        if is_new {
            bounds.push((number, number - 1));
        }
        known = Some(session.clone());
        let text = format!("{}:{number}", config.number);
        sent.store(number, Ordering::Relaxed);
        times.push(history.now());
        match session.0.send(text.as_bytes(), "probe", true).await {
            Ok(()) => {
                if let Some(last) = bounds.last_mut() {
                    last.1 = number;
                }
            }
            // The send failed, so this message may be lost. Start a new range of expected message
            // numbers after it.
            Err(_) => bounds.push((number + 1, number)),
        }
    }
    SentMessages { bounds, times }
}

/// Packets and reconnect counts of a media receiver.
#[derive(Default)]
struct Record {
    arrivals: Vec<Arrival>,
    resumes: u64,
    rejoins: u64,
}

/// Runs the test subscriber, rejoining whenever its session is lost.
async fn receive(config: Arc<ProbeConfig>) -> Record {
    let history = config.context.history.clone();
    let mut record = Record::default();
    let mut count = 0;
    let mut joined = 0_u64;
    while !config.context.is_released() {
        // A room's first participant is never a viewer.
        if config.has_viewer && config.progress.sent.load(Ordering::Relaxed) == 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        }
        let connected = config.connect("receiver", count).await;
        count += 1;
        let Ok(mut client) = connected else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        joined += 1;
        config.context.count_if_viewer(&client);
        let mut arrived = tokio::time::Instant::now();
        while client.is_connected() && !config.context.is_released() {
            tokio::select! {
                Some(packet) = client.packets.recv() => {
                    arrived = tokio::time::Instant::now();
                    let now = history.now();
                    config.progress.arrived.store(now, Ordering::Relaxed);
                    record.arrivals.push(arrival(config.number, &packet, now));
                }
                Some(_) = client.messages.recv() => {}
                () = tokio::time::sleep(Duration::from_millis(50)) => {}
            }
            let silent_max = if config.has_viewer && client.resumes() > 0 {
                RESUMED_VIEWER_SILENT_MAX
            } else {
                SILENT_MAX
            };
            if arrived.elapsed() > silent_max {
                break;
            }
        }
        record.resumes += u64::from(client.resumes());
        client.leave().await;
    }
    record.rejoins = joined.max(1) - 1;
    record
}

/// The data messages that the receiving client got during one of its sessions.
struct ReaderSession {
    /// Number of messages sent before the session began.
    begun: u64,
    numbers: Vec<u64>,
}

/// Runs the client that receives the probe's data messages. It rejoins after each resume, because
/// the `webrtc` crate does not support a restored SCTP association. Delivery is therefore checked
/// separately for each of its sessions.
async fn read(config: Arc<ProbeConfig>) -> Vec<ReaderSession> {
    let progress = &config.progress;
    let mut sessions = Vec::new();
    let mut count = 0;
    while !config.context.is_released() {
        let connected = config.connect("reader", count).await;
        count += 1;
        let Ok(mut client) = connected else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let mut session = ReaderSession {
            begun: progress.sent.load(Ordering::Relaxed),
            numbers: Vec::new(),
        };
        while client.is_connected() && client.resumes() == 0 && !config.context.is_released() {
            tokio::select! {
                Some(message) = client.messages.recv() => {
                    // The new home's FORWARD TSN makes this crate deliver the messages behind a gap. That can
                    // precede the end of the resume, and the reader leaves before the replay fills the gap.
                    if client.resume_attempts() == 0 && let Some(number) = number(&message) {
                        session.numbers.push(number);
                        progress.read.fetch_max(number, Ordering::Relaxed);
                    }
                }
                Some(_) = client.packets.recv() => {}
                () = tokio::time::sleep(Duration::from_millis(50)) => {}
            }
        }
        sessions.push(session);
        client.leave().await;
    }
    sessions
}

/// A newly joined receiver may miss this many data messages (10 s at the default 20 per second).
const FIRST_MESSAGE_GRACE: u64 = 200;

/// Computes which messages each reader session must have received from each publisher session.
///
/// No message may be missing between the first and the last that arrived. The final reader session
/// must also have the final publisher session's messages up to `Progress::due`.
fn expected_deliveries(
    config: &ProbeConfig,
    sessions: &[ReaderSession],
    published: SentMessages,
) -> Vec<Received> {
    let bounds = &published.bounds;
    let sent: Arc<[u64]> = published.times.into();
    let due = config.progress.due.load(Ordering::Relaxed);
    let mut all = Vec::new();
    for (at, session) in sessions.iter().enumerate() {
        for (number, (first, to)) in bounds.iter().enumerate() {
            let is_last = at + 1 == sessions.len() && number + 1 == bounds.len();
            let next = bounds.get(number + 1).map_or(u64::MAX, |(first, _)| *first);
            let numbers: Vec<u64> = session
                .numbers
                .iter()
                .copied()
                .filter(|one| (*first..next).contains(one))
                .collect();
            let last = numbers.iter().copied().max().unwrap_or(0);
            let until = if is_last { due } else { last };
            let to = until.min(*to);
            let from = (*first).max(first_expected(session.begun, numbers.iter().copied().min()));
            all.push(Received {
                stream: format!("data {} to {}", config.from, config.to),
                numbers,
                expected: (from <= to).then_some((from, to)),
                sent: Arc::clone(&sent),
            });
        }
    }
    all
}

/// Returns the first message that a session must get: the first that `arrived`, or else one a grace period after it has `begun`.
/// A takeover can forward some older messages to a client that has just joined. Those promise nothing about their neighbours.
fn first_expected(begun: u64, arrived: Option<u64>) -> u64 {
    arrived.map_or(begun + FIRST_MESSAGE_GRACE, |arrived| arrived.max(begun))
}

fn number(message: &testkit::client::Message) -> Option<u64> {
    let text = std::str::from_utf8(message.user()?).ok()?;
    text.split_once(':')?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_must_get_no_message_from_before_its_start() {
        assert_eq!(first_expected(404, Some(381)), 404);
        assert_eq!(first_expected(404, Some(406)), 406);
        assert_eq!(first_expected(404, None), 404 + FIRST_MESSAGE_GRACE);
    }

    #[test]
    fn rtp_test_payload_round_trips_and_corruption_is_detected() {
        let packet = |payload: Bytes| Packet {
            track: String::new(),
            ssrc: 9,
            sequence: 3,
            timestamp: 0,
            marker: false,
            payload,
            at: std::time::Instant::now(),
        };
        let whole = payload(2, 77, 1234);
        let seen = arrival(2, &packet(whole.clone()), 2000);
        assert!(seen.intact && seen.number == 77 && seen.sent == 1234 && seen.at == 2000);
        assert!(!arrival(1, &packet(whole.clone()), 2000).intact);
        for at in 1..29 {
            let mut altered = whole.to_vec();
            altered[at] ^= 1;
            assert!(!arrival(2, &packet(Bytes::from(altered)), 2000).intact);
        }
        assert!(!arrival(2, &packet(whole.slice(..20)), 2000).intact);
    }
}
