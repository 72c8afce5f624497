//! The sending end of an inter-node link.
//!
//! Its task takes messages from a bounded queue. It numbers reliable frames, buffers them until
//! acknowledged, and retransmits them after a reconnect. The task ends when the destination node is
//! removed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use flotilla_model::id::{BootId, NodeId};
use flotilla_raft::interval::aligned_interval;
use flotilla_raft::{Channels, Lane};
use flotilla_rooms::receipt::Delivery;
use prost::Message as _;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tracing::{debug, info};

use super::lossy::LossySender;
use super::proto::mesh_client::MeshClient;
use super::proto::{Frame, Heartbeat, Hello, LinkReply, LinkRequest, link_reply, link_request};
use super::queue::{QueueReceiver, Queued};
use super::{Body, Health, LocalNode, SharedLiveness, lock};
use crate::telemetry::Metrics;

/// Maximum number of unacknowledged frames. At this limit the task stops reading its queue.
const UNACKED_MAX: usize = 8192;
/// Maximum bytes of unacknowledged frames.
const UNACKED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Lower limit of the window: the unacknowledged bytes at which only overtaking messages leave the queue.
/// Nothing can overtake those bytes. They take 20 ms at 100 Mbit/s.
pub(super) const WINDOW_MIN: usize = 256 * 1024;
/// The window grows with the lowest RTT, so that it allows 1 Gbit/s.
const WINDOW_BYTES_PER_MICROSECOND: usize = 125;
/// Capacity of the channel that feeds the gRPC stream.
const STREAM_QUEUE: usize = 256;
/// Heartbeat interval. Smaller values detect failed nodes sooner.
pub(super) const HEARTBEAT: Duration = Duration::from_millis(250);
/// Minimum heartbeat interval while all nodes respond to pings. The pings already prove liveness,
/// so fewer heartbeats are needed.
const HEARTBEAT_STEADY: Duration = Duration::from_millis(900);
/// Time without any response after which the stream is reopened.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the `Welcome` response to `Hello`.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// A node is down after this much silence, plus two failure timeouts. If this node is the one that is cut off,
/// its clients have left by then.
const DOWN_AFTER: Duration = Duration::from_secs(4);
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// Shared state to which a link task reports.
pub(super) struct LinkContext {
    pub(super) health: Arc<Mutex<BTreeMap<NodeId, Health>>>,
    pub(super) liveness: SharedLiveness,
    /// Link heartbeats are sent less often while every node has responded to a ping within this
    /// time.
    pub(super) steady_within: Duration,
    pub(super) failure_timeout: Duration,
    pub(super) metrics: Arc<Metrics>,
}

pub(super) struct LinkTask {
    own: LocalNode,
    node: NodeId,
    address: String,
    channels: Channels,
    queue: QueueReceiver,
    reconnect: Arc<Notify>,
    context: LinkContext,
    buffer: SendBuffer,
    boot: Option<BootId>,
}

struct BufferedFrame {
    frame: Frame,
    /// If set, only this process incarnation of the destination node may receive the frame.
    boot: Option<BootId>,
    delivery: Option<Delivery>,
}

impl BufferedFrame {
    fn complete(self) {
        if let Some(delivery) = self.delivery {
            delivery.complete();
        }
    }
}

/// Reliable frames that the other end has not acknowledged, in order.
#[derive(Default)]
struct SendBuffer {
    frames: VecDeque<BufferedFrame>,
    bytes: usize,
    /// Number of buffered frames already sent on the current stream.
    sent: usize,
    last_sequence: u64,
    /// The lowest RTT of a heartbeat on the current stream.
    round_trip_min: Option<Duration>,
}

impl SendBuffer {
    fn has_capacity(&self) -> bool {
        self.frames.len() < UNACKED_MAX && self.bytes < UNACKED_BYTES_MAX
    }

    fn is_window_open(&self) -> bool {
        let round_trip = self.round_trip_min.unwrap_or_default().as_micros() as usize;
        self.bytes < WINDOW_MIN.max(round_trip * WINDOW_BYTES_PER_MICROSECOND)
    }

    fn push(&mut self, boot: Option<BootId>, delivery: Option<Delivery>, body: Body) {
        self.last_sequence += 1;
        let frame = Frame {
            sequence: self.last_sequence,
            body: Some(body),
        };
        self.bytes += frame.encoded_len();
        self.frames.push_back(BufferedFrame {
            frame,
            boot,
            delivery,
        });
    }

    /// Renumbers the buffered frames, starting at `sequence + 1`. `sequence` is the last number
    /// that the remote node received, possibly over an earlier link.
    fn renumber_after(&mut self, sequence: u64) {
        for (number, entry) in (sequence + 1..).zip(&mut self.frames) {
            entry.frame.sequence = number;
        }
        self.last_sequence = sequence + self.frames.len() as u64;
        self.bytes = self.frames_len();
    }

    fn frames_len(&self) -> usize {
        let sizes = self.frames.iter().map(|entry| entry.frame.encoded_len());
        sizes.sum()
    }

    fn next(&mut self) -> Option<Frame> {
        let frame = self.frames.get(self.sent)?.frame.clone();
        self.sent += 1;
        Some(frame)
    }

    fn acknowledge(&mut self, sequence: u64) {
        while self
            .frames
            .front()
            .is_some_and(|entry| entry.frame.sequence <= sequence)
        {
            if let Some(entry) = self.frames.pop_front() {
                self.bytes -= entry.frame.encoded_len();
                self.sent = self.sent.saturating_sub(1);
                entry.complete();
            }
        }
    }

    /// Handles a restart of the remote node: discards the frames addressed to its previous process
    /// incarnation, `gone`. All other frames are retransmitted.
    fn handle_restart(&mut self, gone: BootId) {
        let is_gone = |entry: &BufferedFrame| entry.boot == Some(gone);
        let (over, left): (VecDeque<_>, _) = self.frames.drain(..).partition(is_gone);
        self.frames = left;
        over.into_iter().for_each(BufferedFrame::complete);
        self.bytes = self.frames_len();
        self.sent = 0;
    }
}

impl LinkTask {
    pub(super) fn new(
        own: LocalNode,
        node: NodeId,
        address: String,
        channels: Channels,
        queue: QueueReceiver,
        reconnect: Arc<Notify>,
        context: LinkContext,
    ) -> Self {
        Self {
            own,
            node,
            address,
            channels,
            queue,
            reconnect,
            context,
            buffer: SendBuffer::default(),
            boot: None,
        }
    }

    pub(super) async fn run(mut self) {
        let mut retry = RETRY_MIN;
        loop {
            match self.connect().await {
                Ok((requests, replies)) => {
                    retry = RETRY_MIN;
                    info!(peer = %self.node, "mesh link is up");
                    self.queue.set_up(true);
                    let ended = self.pump(requests, replies).await;
                    self.queue.set_up(false);
                    self.update_health(|health| health.connected = false);
                    info!(peer = %self.node, reason = ended, "mesh link is down");
                }
                Err(reason) => {
                    debug!(peer = %self.node, %reason, "mesh link cannot be opened");
                    if self.has_failed() {
                        self.queue.set_failed();
                    }
                }
            }
            self.drop_deliveries_if_down();
            let pause = retry.mul_f64(0.5 + rand::random::<f64>() / 2.0);
            tokio::select! {
                () = tokio::time::sleep(pause) => retry = (retry * 2).min(RETRY_MAX),
                () = self.reconnect.notified() => retry = RETRY_MIN,
            }
        }
    }

    fn has_failed(&self) -> bool {
        let health = lock(&self.context.health)
            .get(&self.node)
            .copied()
            .unwrap_or_default();
        let limit = DOWN_AFTER + 2 * self.context.failure_timeout;
        health
            .last_response
            .or(health.since)
            .is_some_and(|at| at.elapsed() >= limit)
            || self
                .context
                .liveness
                .of(self.node)
                .is_some_and(|peer| peer.refusals > 0 && peer.reached < peer.refused_at)
    }

    /// The frames stay buffered, but their senders must not keep copies for a node that may never return.
    fn drop_deliveries_if_down(&mut self) {
        if self.queue.is_down() {
            self.buffer
                .frames
                .iter_mut()
                .for_each(|frame| frame.delivery = None);
        }
    }

    async fn connect(
        &mut self,
    ) -> Result<(mpsc::Sender<LinkRequest>, Streaming<LinkReply>), String> {
        let channel = self
            .channels
            .get(&self.address, Lane::Mesh)
            .map_err(|error| error.to_string())?;
        let (requests, outgoing) = mpsc::channel(STREAM_QUEUE);
        let hello = Hello {
            mesh_version: super::VERSION.into(),
            node: self.own.node.0,
            boot: self.own.boot.0,
            cluster_id: self.own.cluster_id.clone(),
            config_hash: self.own.config_hash.to_vec().into(),
        };
        let hello = LinkRequest {
            message: Some(link_request::Message::Hello(hello)),
        };
        requests
            .try_send(hello)
            .map_err(|error| error.to_string())?;
        let mut client = MeshClient::new(channel);
        let opening = async {
            let mut replies = client
                .link(ReceiverStream::new(outgoing))
                .await
                .map_err(|status| status.message().to_owned())?
                .into_inner();
            let first = replies
                .message()
                .await
                .map_err(|status| status.message().to_owned())?;
            Ok::<_, String>((first, replies))
        };
        let (first, replies) = tokio::time::timeout(HANDSHAKE_TIMEOUT, opening)
            .await
            .map_err(|_| "no answer".to_owned())??;
        let Some(link_reply::Message::Welcome(welcome)) = first.and_then(|reply| reply.message)
        else {
            return Err("no welcome".into());
        };
        if welcome.node != self.node.0 {
            return Err(format!(
                "node {} answers at {}, not node {}",
                welcome.node, self.address, self.node
            ));
        }
        self.handle_welcome(BootId(welcome.boot), welcome.sequence);
        Ok((requests, replies))
    }

    fn handle_welcome(&mut self, boot: BootId, sequence: u64) {
        match self.boot.replace(boot) {
            None => self.buffer.renumber_after(sequence),
            Some(known) if known != boot => self.buffer.handle_restart(known),
            Some(_) => {}
        }
        self.buffer.acknowledge(sequence);
        self.buffer.sent = 0;
        self.buffer.round_trip_min = None;
        self.update_health(|health| {
            health.connected = true;
            health.last_response = Some(Instant::now());
            health.boot = Some(boot);
        });
    }

    async fn pump(
        &mut self,
        requests: mpsc::Sender<LinkRequest>,
        mut replies: Streaming<LinkReply>,
    ) -> &'static str {
        let started = Instant::now();
        let mut last_response = Instant::now();
        let mut heartbeat = aligned_interval(HEARTBEAT);
        let mut skip_until = started;
        let mut lossy = LossySender::new();
        let token = || u64::try_from(started.elapsed().as_micros()).unwrap_or_default();
        loop {
            let has_unsent = self.buffer.sent < self.buffer.frames.len();
            tokio::select! {
                reply = replies.message() => match reply {
                    Ok(Some(reply)) => {
                        last_response = Instant::now();
                        self.handle(reply, started, &mut lossy);
                    }
                    Ok(None) => return "closed by the other node",
                    Err(_) => return "connection broke",
                },
                slot = requests.reserve(), if has_unsent => match slot {
                    Ok(slot) => {
                        if let Some(frame) = self.buffer.next() {
                            slot.send(request(frame));
                        }
                    }
                    Err(_) => return "stream ended",
                },
                slot = requests.reserve(), if lossy.is_ready() => match slot {
                    Ok(slot) => {
                        if let Some(message) = lossy.poll(Instant::now(), token()) {
                            slot.send(LinkRequest { message: Some(message) });
                        }
                    }
                    Err(_) => return "stream ended",
                },
                next = self.queue.next(self.buffer.is_window_open()), if self.buffer.has_capacity() => match next {
                    Some(Queued { body, boot, delivery, reliable: true, .. }) => self.buffer.push(boot, delivery, body),
                    Some(Queued { at, body: Body::Data(data), .. }) => lossy.push(at, data),
                    Some(Queued { body, reliable: false, .. }) => {
                        let frame = Frame { sequence: 0, body: Some(body) };
                        if requests.try_send(request(frame)).is_err() {
                            self.context.metrics.mesh_dropped.inc();
                        }
                    }
                    None => return "link removed",
                },
                _ = heartbeat.tick() => {
                    self.drop_deliveries_if_down();
                    self.context.metrics.mesh_dropped.inc_by(lossy.take_dropped());
                    if last_response.elapsed() > IDLE_TIMEOUT {
                        return "no answer";
                    }
                    let now = Instant::now();
                    if now < skip_until && self.context.liveness.is_steady(self.context.steady_within) {
                        continue;
                    }
                    skip_until = now + HEARTBEAT_STEADY;
                    let beat = LinkRequest {
                        message: Some(link_request::Message::Heartbeat(Heartbeat { token: token() })),
                    };
                    // Skip the heartbeat if the stream's queue is full.
                    let _ = requests.try_send(beat);
                }
            }
        }
    }

    fn handle(&mut self, reply: LinkReply, started: Instant, lossy: &mut LossySender) {
        match reply.message {
            Some(link_reply::Message::Acknowledgement(acknowledgement)) => {
                self.buffer.acknowledge(acknowledgement.sequence);
                self.update_health(|health| health.last_response = Some(Instant::now()));
            }
            Some(link_reply::Message::Heartbeat(beat)) => {
                lossy.handle_echo(Instant::now(), beat.token);
                let sent = started + Duration::from_micros(beat.token);
                let took = sent.elapsed();
                let lowest = self.buffer.round_trip_min.get_or_insert(took);
                *lowest = took.min(*lowest);
                if let Some(boot) = self.boot {
                    self.context.liveness.echoed(self.node, boot, sent);
                }
                self.update_health(|health| {
                    health.last_response = Some(Instant::now());
                    health.round_trip = Some(took);
                });
            }
            Some(link_reply::Message::Welcome(_)) | None => {}
        }
    }

    fn update_health(&self, change: impl FnOnce(&mut Health)) {
        if let Some(health) = lock(&self.context.health).get_mut(&self.node) {
            change(health);
        }
    }
}

fn request(frame: Frame) -> LinkRequest {
    LinkRequest {
        message: Some(link_request::Message::Frame(frame)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mesh::proto::Speakers;
    use flotilla_rooms::receipt::Receipt;
    use std::sync::atomic::{AtomicBool, Ordering};

    fn body(room: &str) -> Body {
        Body::Speakers(Speakers {
            room: room.into(),
            speakers: Vec::new(),
        })
    }

    #[test]
    fn unacknowledged_frames_are_retransmitted() {
        let mut buffer = SendBuffer::default();
        for room in ["a", "b", "c"] {
            buffer.push(None, None, body(room));
        }
        assert_eq!(buffer.next().map(|f| f.sequence), Some(1));
        assert_eq!(buffer.next().map(|f| f.sequence), Some(2));
        buffer.acknowledge(1);
        assert_eq!(buffer.next().map(|f| f.sequence), Some(3));
        assert!(buffer.next().is_none());
        buffer.sent = 0;
        assert_eq!(buffer.next().map(|f| f.sequence), Some(2));
        buffer.acknowledge(3);
        assert_eq!((buffer.frames.len(), buffer.bytes, buffer.sent), (0, 0, 0));
    }

    #[test]
    fn restart_of_a_remote_node_discards_only_messages_queued_for_its_previous_process() {
        let mut buffer = SendBuffer::default();
        let first = BootId(7);
        let second = BootId(8);
        let confirmed = Arc::new(AtomicBool::new(false));
        let flag = confirmed.clone();
        let receipt = Receipt::new(move || flag.store(true, Ordering::Relaxed));
        for (boot, room) in [
            (Some(first), "a"),
            (None, "b"),
            (Some(second), "c"),
            (Some(first), "d"),
        ] {
            buffer.push(boot, Some(receipt.delivery()), body(room));
        }
        while buffer.next().is_some() {}
        buffer.handle_restart(first);
        let mut left = Vec::new();
        while let Some(frame) = buffer.next() {
            left.push(frame.sequence);
        }
        assert_eq!(left, [2, 3]);
        drop(receipt);
        assert!(!confirmed.load(Ordering::Relaxed), "two are in flight");
        buffer.acknowledge(3);
        assert_eq!((buffer.frames.len(), buffer.bytes), (0, 0));
        assert!(confirmed.load(Ordering::Relaxed));
    }

    #[test]
    fn discarding_the_send_buffer_does_not_report_unacked_messages_as_delivered() {
        let mut buffer = SendBuffer::default();
        let is_safe = Arc::new(AtomicBool::new(false));
        let flag = is_safe.clone();
        let receipt = Receipt::new(move || flag.store(true, Ordering::Relaxed));
        buffer.push(None, Some(receipt.delivery()), body("r"));
        drop(receipt);
        drop(buffer);
        assert!(!is_safe.load(Ordering::Relaxed));
    }

    #[test]
    fn inter_node_send_buffer_is_full_at_the_maximum_number_of_unacked_messages() {
        let mut buffer = SendBuffer::default();
        for _ in 0..UNACKED_MAX {
            assert!(buffer.has_capacity());
            buffer.push(None, None, body("r"));
        }
        assert!(!buffer.has_capacity());
    }
}
