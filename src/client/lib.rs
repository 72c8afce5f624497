//! A LiveKit client for `flotilla doctor`, the load generator and the tests, built on the `webrtc` crate.
//!
//! It uses the `/rtc` endpoint with separate publisher and subscriber peer connections. It reports
//! every RTP packet and data message with its arrival time. One task per client performs all SDP
//! negotiation.

mod peer;
mod resume;
mod sdk;
mod signal;
mod tap;
pub mod tunnel;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use livekit_protocol as proto;
use proto::signal_request::Message as Request;
use proto::signal_response::Message as Response;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use webrtc::data_channel::DataChannel;

use crate::tunnel::Tunnel;

pub use peer::Sender;
pub use sdk::Sdk;
pub use signal::{Refused, Server, resolve, system_tls};
pub use tap::{Reading, Tap};

/// A received RTP packet with its arrival time.
#[derive(Clone, Debug)]
pub struct Packet {
    /// Track sid, from the SDP's msid.
    pub track: String,
    /// Synchronisation source.
    pub ssrc: u32,
    /// RTP sequence number.
    pub sequence: u16,
    /// RTP timestamp.
    pub timestamp: u32,
    /// RTP marker bit.
    pub marker: bool,
    /// Decrypted RTP payload.
    pub payload: Bytes,
    /// Arrival time.
    pub at: Instant,
}

/// A received data channel message with its arrival time.
#[derive(Clone, Debug)]
pub struct Message {
    /// Whether the message arrived on the reliable data channel.
    pub reliable: bool,
    /// The decoded LiveKit `DataPacket`.
    pub packet: proto::DataPacket,
    /// Arrival time.
    pub at: Instant,
}

impl Message {
    /// Returns the payload of a user packet, or `None` for other packet kinds.
    #[must_use]
    pub fn user(&self) -> Option<&[u8]> {
        match &self.packet.value {
            Some(proto::data_packet::Value::User(user)) => Some(&user.payload),
            _ => None,
        }
    }
}

/// Connection options of a client.
#[derive(Clone, Debug)]
pub struct Options {
    /// Base URL of a node, such as `http://host:port` or `wss://host`.
    pub url: String,
    /// LiveKit access token (JWT) for joining the room.
    pub token: String,
    /// The SDK that the client reports and imitates. A node's work for a client depends on it.
    pub sdk: Sdk,
    /// Subscribes to all tracks automatically.
    pub auto_subscribe: bool,
    /// Local address on which ICE candidates are gathered, e.g. `127.0.0.1:0`.
    pub bind: String,
    /// Enables NACK, receiver reports and transport-wide feedback.
    pub feedback: bool,
    /// Opens the publisher connection and its data channels.
    pub publishes: bool,
    /// Keeps the peer connections open when the signal connection breaks, and does not resume.
    pub keeps_media: bool,
    /// For load tests: counts packets at the socket and decrypts only a sample.
    pub tap: Option<Arc<Tap>>,
    /// With a `tap`: published packets get transport-wide sequence numbers and sender reports.
    pub sends_transport_cc: bool,
    /// Replaces the server's ICE candidates by this UDP address.
    pub candidate: Option<SocketAddr>,
    /// Carries media over TCP or TURN.
    pub tunnel: Option<Tunnel>,
    /// Timeout for the join response, and for establishing the peer connection.
    pub timeout: Duration,
    /// Base URLs to try in turn for a resume, in place of a load balancer. If empty, the session
    /// ends with the signal connection.
    pub resume_at: Vec<String>,
    /// Idle timeout of the signal connection.
    pub silence_max: Duration,
    /// Ping interval. `None` uses the interval from the join response.
    pub ping_every: Option<Duration>,
}

impl Options {
    /// Returns options for a loopback client that publishes, auto-subscribes and sends feedback.
    #[must_use]
    pub fn new(url: &str, token: String) -> Self {
        Self {
            url: url.to_owned(),
            token,
            sdk: Sdk::Rust,
            auto_subscribe: true,
            bind: "127.0.0.1:0".to_owned(),
            feedback: true,
            publishes: true,
            keeps_media: false,
            tap: None,
            sends_transport_cc: false,
            candidate: None,
            tunnel: None,
            timeout: Duration::from_secs(15),
            resume_at: Vec::new(),
            silence_max: Duration::from_secs(15),
            ping_every: None,
        }
    }
}

/// A connected participant.
pub struct Client {
    /// The server's join response.
    pub join: Box<proto::JoinResponse>,
    /// Received RTP packets. New packets are dropped while 65,536 are queued.
    pub packets: mpsc::Receiver<Packet>,
    /// Received data messages. New messages are dropped while 65,536 are queued.
    pub messages: mpsc::Receiver<Message>,
    /// The newest access token, which a resume uses.
    pub token: watch::Receiver<String>,
    responses: broadcast::Sender<Arc<Response>>,
    requests: mpsc::Sender<Request>,
    publishes: mpsc::Sender<Publish>,
    channels: peer::Channels,
    resumes: Arc<Resumes>,
    driver: JoinHandle<Result<()>>,
}

/// A session's counters of resumes.
#[derive(Default)]
struct Resumes {
    attempted: AtomicU32,
    completed: AtomicU32,
}

struct Publish {
    request: proto::AddTrackRequest,
    mime: String,
    done: oneshot::Sender<Result<(proto::TrackInfo, Sender)>>,
}

const QUEUE: usize = 65_536;

/// A participant that has joined, and has no peer connection yet.
pub struct Joined {
    /// The server's join response.
    pub join: Box<proto::JoinResponse>,
    socket: signal::Socket,
}

/// The addresses of a server's ICE candidates.
#[derive(Clone, Debug, Default)]
pub struct Candidates {
    /// Those for UDP.
    pub udp: Vec<SocketAddr>,
    /// Those for ICE over TCP.
    pub tcp: Vec<SocketAddr>,
}

impl Joined {
    /// Joins a room.
    ///
    /// # Errors
    /// Fails on timeout, or with [`Refused`].
    pub async fn open(options: &Options) -> Result<Self> {
        let (socket, join) = tokio::time::timeout(options.timeout, signal::open(options))
            .await
            .context("no answer to the join")??;
        Ok(Self { join, socket })
    }

    /// Waits for the server's first offer, and returns the candidates in it.
    ///
    /// # Errors
    /// The signal connection ends first.
    pub async fn candidates(&mut self) -> Result<Candidates> {
        let mut found = Candidates::default();
        for line in self
            .socket
            .peek_offer()
            .await?
            .lines()
            .filter(|line| line.starts_with("a=candidate:"))
        {
            let words: Vec<_> = line.split(' ').collect();
            if let [_, _, protocol, _, ip, port, ..] = words[..]
                && let (Ok(ip), Ok(port)) = (ip.parse(), port.parse())
            {
                let list = if protocol.eq_ignore_ascii_case("udp") {
                    &mut found.udp
                } else {
                    &mut found.tcp
                };
                let address = SocketAddr::new(ip, port);
                if !list.contains(&address) {
                    list.push(address);
                }
            }
        }
        Ok(found)
    }

    /// Leaves the room.
    pub async fn leave(mut self) {
        let _ = self.socket.send(leave_request()).await;
        self.socket.close().await;
    }
}

fn leave_request() -> Request {
    Request::Leave(proto::LeaveRequest {
        reason: proto::DisconnectReason::ClientInitiated as i32,
        ..Default::default()
    })
}

impl Client {
    /// Joins a room and waits until the subscriber connection is established.
    ///
    /// # Errors
    /// Fails on timeout, or with [`Refused`].
    pub async fn connect(mut options: Options) -> Result<Self> {
        let joined = Joined::open(&options).await?;
        if let Some((tunnel, server)) = options.tunnel.as_mut().zip(joined.join.ice_servers.first())
        {
            tunnel.login = (server.username.clone(), server.credential.clone());
        }
        Self::establish(joined, options).await
    }

    /// Waits until the subscriber connection of a participant is established.
    ///
    /// # Errors
    /// Fails on timeout, or if the session ends.
    pub async fn establish(Joined { join, socket }: Joined, options: Options) -> Result<Self> {
        let timeout = options.timeout;
        let (packet_in, packets) = mpsc::channel(QUEUE);
        let (message_in, messages) = mpsc::channel(QUEUE);
        let (responses, _) = broadcast::channel(1024);
        let (requests, request_out) = mpsc::channel(256);
        let (publishes, publish_out) = mpsc::channel(16);
        let (up, is_up) = oneshot::channel();
        let peers = peer::Peers::new(&options, packet_in, message_in, up).await?;
        let channels = peers.channels.clone();
        let resumes = Arc::new(Resumes::default());
        let server_interval =
            Duration::from_secs(u64::try_from(join.ping_interval.max(1)).unwrap_or(5));
        let ping_every = options.ping_every.unwrap_or(server_interval);
        let sid = join.participant.as_ref().map(|own| own.sid.clone());
        let (token_in, token) = watch::channel(options.token.clone());
        let driver = tokio::spawn(drive(Driver {
            token: token_in,
            offers: options.publishes,
            options,
            sid: sid.unwrap_or_default(),
            resumes: resumes.clone(),
            last_response_at: Instant::now(),
            reconnect_deadline: None,
            owes_sync_state: false,
            socket,
            peers,
            responses: responses.clone(),
            requests: request_out,
            publishes: publish_out,
            waiting: HashMap::new(),
            offered: Vec::new(),
            ping: tokio::time::interval(ping_every),
        }));
        let client = Self {
            join,
            packets,
            messages,
            token,
            responses,
            requests,
            publishes,
            channels,
            resumes,
            driver,
        };
        let Ok(up) = tokio::time::timeout(timeout, is_up).await else {
            let _ = client.request(leave_request()).await;
            bail!("the subscriber connection did not come up");
        };
        if up.is_err() {
            client.driver.await.context("the session's task")??;
            bail!("the session ended before its connection came up");
        }
        Ok(client)
    }

    /// Subscribes to all later signal responses.
    #[must_use]
    pub fn responses(&self) -> broadcast::Receiver<Arc<Response>> {
        self.responses.subscribe()
    }

    /// Sends a signal request to the server.
    ///
    /// # Errors
    /// Fails if the session has ended.
    pub async fn request(&self, request: Request) -> Result<()> {
        self.requests
            .send(request)
            .await
            .ok()
            .context("the session has ended")
    }

    /// Returns true while the session's task is running.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        !self.driver.is_finished()
    }

    /// Waits for the end of the session, and returns its cause.
    pub async fn into_error(self) -> anyhow::Error {
        match self.driver.await {
            Ok(Ok(())) => anyhow::anyhow!("the server closed the connection"),
            Ok(Err(error)) => error,
            Err(error) => error.into(),
        }
    }

    /// Returns the number of successful resumes.
    #[must_use]
    pub fn resumes(&self) -> u32 {
        self.resumes.completed.load(Ordering::Relaxed)
    }

    /// Returns the number of resume requests. A node can take the session over before such a request has succeeded.
    #[must_use]
    pub fn resume_attempts(&self) -> u32 {
        self.resumes.attempted.load(Ordering::Relaxed)
    }

    /// Publishes one stream of RTP packets; `mime` is `audio/opus` or `video/vp8`.
    ///
    /// # Errors
    /// If the server refuses or does not answer within ten seconds.
    pub async fn publish(&self, name: &str, mime: &str) -> Result<(proto::TrackInfo, Sender)> {
        let audio = mime.starts_with("audio/");
        let request = proto::AddTrackRequest {
            cid: format!("cid-{name}-{}", rand::random::<u32>()),
            name: name.to_owned(),
            r#type: if audio {
                proto::TrackType::Audio
            } else {
                proto::TrackType::Video
            } as i32,
            source: if audio {
                proto::TrackSource::Microphone
            } else {
                proto::TrackSource::Camera
            } as i32,
            width: if audio { 0 } else { 640 },
            height: if audio { 0 } else { 360 },
            ..Default::default()
        };
        let (done, published) = oneshot::channel();
        self.publishes
            .send(Publish {
                request,
                mime: mime.to_owned(),
                done,
            })
            .await
            .ok()
            .context("the session has ended")?;
        tokio::time::timeout(Duration::from_secs(10), published)
            .await
            .context("the track was not published within 10 s")?
            .context("the session ended")?
    }

    /// Broadcasts a user packet to the room.
    ///
    /// # Errors
    /// Fails if the channel does not open within ten seconds or the session has ended.
    pub async fn send(&self, payload: &[u8], topic: &str, reliable: bool) -> Result<()> {
        let user = proto::UserPacket {
            payload: payload.to_vec(),
            topic: Some(topic.to_owned()),
            ..Default::default()
        };
        self.channels
            .send(proto::data_packet::Value::User(user), Vec::new(), reliable)
            .await
    }

    /// Sends a reliable packet, such as a part of an RPC, to one participant.
    ///
    /// # Errors
    /// As for [`Self::send`].
    pub async fn send_to(&self, identity: String, value: proto::data_packet::Value) -> Result<()> {
        self.channels.send(value, vec![identity], true).await
    }

    /// Bytes of reliable messages that the server has not acknowledged yet.
    pub async fn waiting_bytes(&self) -> usize {
        self.channels.waiting_bytes().await
    }

    /// Sends a leave request and waits up to three seconds for the session to close.
    pub async fn leave(self) {
        let _ = self.request(leave_request()).await;
        let abort = self.driver.abort_handle();
        if tokio::time::timeout(Duration::from_secs(3), self.driver)
            .await
            .is_err()
        {
            abort.abort();
        }
    }
}

/// Returns whether the node at `options.url` accepts a resume of session `sid`. Closes the signal
/// connection afterwards.
///
/// # Errors
/// Fails with the HTTP status and body if the node refuses the token.
pub async fn accepts_resume(options: &Options, sid: &str) -> Result<bool> {
    Ok(signal::reopen(options, &options.url, sid).await?.is_some())
}

struct Driver {
    socket: signal::Socket,
    peers: peer::Peers,
    responses: broadcast::Sender<Arc<Response>>,
    requests: mpsc::Receiver<Request>,
    publishes: mpsc::Receiver<Publish>,
    waiting: HashMap<String, Publish>,
    /// Publications that await the SDP answer. As in browsers, media starts only after it.
    offered: Vec<(Publish, proto::TrackInfo, Sender)>,
    ping: tokio::time::Interval,
    offers: bool,
    options: Options,
    sid: String,
    token: watch::Sender<String>,
    resumes: Arc<Resumes>,
    /// Arrival time of the last signal response.
    last_response_at: Instant,
    /// Deadline for the peer connections to reconnect after a resume.
    reconnect_deadline: Option<Instant>,
    /// Whether `SyncState` follows the next answer.
    owes_sync_state: bool,
}

/// Runs the client's session loop. Handles server messages, requests and publications one at a
/// time, so that SDP negotiations do not interleave.
async fn drive(mut driver: Driver) -> Result<()> {
    // Send an initial SDP offer, to open the publisher connection's data channels.
    if driver.offers {
        let offer = driver.peers.offer().await?;
        driver.socket.send(Request::Offer(offer)).await?;
    }
    let outcome = loop {
        match driver.step().await {
            Step::Continue => {}
            Step::Left => break Ok(()),
            Step::Ended(why) => break Err(why),
            // The signal connection is gone. Wait forever, so that the peer connections stay open
            // and media continues.
            Step::Lost(_) if driver.options.keeps_media => std::future::pending().await,
            Step::Lost(why) if driver.options.resume_at.is_empty() => break why,
            Step::Lost(_) => {
                if let Err(failure) = driver.resume().await {
                    break Err(failure);
                }
            }
        }
    };
    driver.socket.close().await;
    driver.peers.close().await;
    outcome
}

/// The outcome of one iteration of the session loop.
enum Step {
    Continue,
    /// The client left voluntarily.
    Left,
    /// The session failed and cannot be resumed.
    Ended(anyhow::Error),
    /// The signal connection closed or failed.
    Lost(Result<()>),
}

impl Step {
    fn sent(outcome: Result<()>) -> Self {
        match outcome {
            Ok(()) => Self::Continue,
            Err(failure) => Self::Lost(Err(failure)),
        }
    }
}

impl Driver {
    /// Handles the next signal response, application request or ping tick.
    async fn step(&mut self) -> Step {
        tokio::select! {
            response = self.socket.next() => match response {
                Ok(Some(response)) => {
                    self.last_response_at = Instant::now();
                    self.take(response).await
                }
                Ok(None) => Step::Lost(Ok(())),
                Err(failure) => Step::Lost(Err(failure)),
            },
            Some(request) = self.requests.recv() => {
                let leaving = matches!(request, Request::Leave(_));
                match self.socket.send(request).await {
                    Ok(()) if leaving => Step::Left,
                    outcome => Step::sent(outcome),
                }
            }
            Some(publish) = self.publishes.recv(), if !self.peers.is_offering => {
                let request = publish.request.clone();
                self.waiting.insert(request.cid.clone(), publish);
                Step::sent(self.socket.send(Request::AddTrack(request)).await)
            }
            _ = self.ping.tick() => {
                if self.last_response_at.elapsed() > self.options.silence_max {
                    return Step::Lost(Err(anyhow::anyhow!("signal connection timed out")));
                }
                if self.is_overdue() {
                    return Step::Lost(Err(anyhow::anyhow!("no connection after a resume")));
                }
                if self.peers.is_stuck().await {
                    return Step::Ended(anyhow::anyhow!("the server stopped acknowledging data messages"));
                }
                let ping = Request::PingReq(proto::Ping::default());
                Step::sent(self.socket.send(ping).await)
            }
        }
    }

    async fn take(&mut self, response: Response) -> Step {
        let leave = match &response {
            Response::Leave(leave) => Some(leave.clone()),
            _ => None,
        };
        if let Err(failure) = self.apply_response(response).await {
            return Step::Ended(failure);
        }
        match leave {
            None => Step::Continue,
            Some(leave) if leave.action() == proto::leave_request::Action::Resume => match self
                .options
                .sdk
            {
                Sdk::Android => Step::Continue,
                Sdk::Flutter => Step::Ended(anyhow::anyhow!("Flutter joins again after any leave")),
                _ => Step::Lost(Ok(())),
            },
            Some(leave) => Step::Ended(anyhow::anyhow!("the server ended the session: {leave:?}")),
        }
    }

    async fn apply_response(&mut self, response: Response) -> Result<()> {
        match &response {
            Response::Offer(offer) => {
                let answer = self.peers.answer(offer).await?;
                self.socket.send(Request::Answer(answer)).await?;
                if std::mem::take(&mut self.owes_sync_state) {
                    self.send_sync_state().await?;
                    if self.options.sdk == Sdk::Swift {
                        self.restart_publisher().await?;
                    }
                }
            }
            Response::RefreshToken(token) => {
                self.options.token.clone_from(token);
                self.token.send_replace(token.clone());
            }
            Response::Answer(answer) => {
                self.peers.answered(answer).await?;
                for (publish, track, sender) in self.offered.drain(..) {
                    let _ = publish.done.send(Ok((track, sender)));
                }
            }
            Response::Trickle(trickle) => self.peers.trickled(trickle).await?,
            Response::TrackPublished(published) => {
                if let Some(waiting) = self.waiting.remove(&published.cid) {
                    let Some(track) = published.track.clone() else {
                        bail!("track_published without a track");
                    };
                    match self.peers.add_track(&waiting.mime, &published.cid).await {
                        Ok((sender, offer)) => {
                            self.peers.note_published(published.clone());
                            self.socket.send(Request::Offer(offer)).await?;
                            self.offered.push((waiting, track, sender));
                        }
                        Err(failure) => drop(waiting.done.send(Err(failure))),
                    }
                }
            }
            Response::RequestResponse(refusal)
                if refusal.reason() != proto::request_response::Reason::Ok =>
            {
                for (_, waiting) in self.waiting.drain() {
                    let _ = waiting
                        .done
                        .send(Err(anyhow::anyhow!("refused: {}", refusal.message)));
                }
            }
            _ => {}
        }
        let _ = self.responses.send(Arc::new(response));
        Ok(())
    }
}

/// A reference-counted handle to a data channel.
type SharedChannel = Arc<dyn DataChannel>;
