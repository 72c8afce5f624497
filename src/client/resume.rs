//! Resumes a session on any healthy node, as LiveKit's SDKs do. The client connects with
//! `reconnect=1`, sends `SyncState`, restarts ICE and retransmits unacknowledged data messages.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use livekit_protocol as proto;
use proto::signal_request::Message as Request;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{Driver, Sdk, signal};

/// Overall resume timeout. SDKs fall back to a rejoin after about this time.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for one node's response to a resume.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1000);
/// Timeout for a node's health check.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for the peer connections to reconnect after a resume. The SDKs wait 15 s, but such a
/// wait would dominate the measured media outages.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before the next round of resume attempts, after an attempt has failed on every node.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of reliable messages buffered for retransmission.
const SENT_MAX: usize = 1000;

/// The session state that the client sends in `SyncState`.
pub(super) struct State {
    /// The subscriber connection's last offer and answer.
    pub(super) offer: Option<proto::SessionDescription>,
    pub(super) answer: Option<proto::SessionDescription>,
    pub(super) published: Vec<proto::TrackPublishedResponse>,
    received: Received,
    opened: Opened,
}

impl State {
    pub(super) fn new(received: Received, opened: Opened) -> Self {
        Self {
            opened,
            offer: None,
            answer: None,
            published: Vec::new(),
            received,
        }
    }
}

/// The last sequence number received from each sender. The data channel's task writes it, and the
/// session's task reads it on resume.
#[derive(Clone, Default)]
pub(super) struct Received(Arc<Mutex<HashMap<String, u32>>>);

impl Received {
    /// Records a reliable message. Returns false if it is a duplicate.
    pub(super) fn is_new(&self, packet: &proto::DataPacket) -> bool {
        if packet.sequence == 0 || packet.participant_sid.is_empty() {
            return true;
        }
        let mut last = self.0.lock().expect("lock is not poisoned");
        let last = last.entry(packet.participant_sid.clone()).or_insert(0);
        let is_new = packet.sequence > *last;
        *last = packet.sequence.max(*last);
        is_new
    }

    fn states(&self) -> Vec<proto::DataChannelReceiveState> {
        let last = self.0.lock().expect("lock is not poisoned");
        last.iter()
            .map(|(sid, sequence)| proto::DataChannelReceiveState {
                publisher_sid: sid.clone(),
                last_seq: *sequence,
            })
            .collect()
    }
}

/// Ids of the subscriber connection's data channels, by label. Shared by the event handler and the
/// session's task.
#[derive(Clone, Default)]
pub(super) struct Opened(Arc<Mutex<HashMap<String, u32>>>);

impl Opened {
    pub(super) fn note(&self, label: &str, number: u32) {
        let mut opened = self.0.lock().expect("lock is not poisoned");
        opened.insert(label.to_owned(), number);
    }

    fn infos(&self) -> Vec<proto::DataChannelInfo> {
        let opened = self.0.lock().expect("lock is not poisoned");
        let info = |(label, id): (&String, &u32)| proto::DataChannelInfo {
            label: label.clone(),
            id: *id,
            target: proto::SignalTarget::Subscriber as i32,
        };
        opened.iter().map(info).collect()
    }
}

/// The most recently sent reliable data messages, buffered for retransmission after a resume.
#[derive(Clone, Default)]
pub(super) struct Sent(Arc<Mutex<VecDeque<SequencedMessage>>>);

/// The sequence number and the encoded bytes of a data message.
type SequencedMessage = (u32, Vec<u8>);

impl Sent {
    pub(super) fn add(&self, sequence: u32, bytes: &[u8]) {
        let mut sent = self.0.lock().expect("lock is not poisoned");
        sent.push_back((sequence, bytes.to_vec()));
        if sent.len() > SENT_MAX {
            sent.pop_front();
        }
    }

    pub(super) fn after(&self, sequence: u32) -> Vec<Vec<u8>> {
        let sent = self.0.lock().expect("lock is not poisoned");
        let later = sent.iter().filter(|(number, _)| *number > sequence);
        later.map(|(_, bytes)| bytes.clone()).collect()
    }
}

/// Returns true if a node passes the HTTP health check that a load balancer would use.
async fn is_healthy(url: &str) -> bool {
    let attempt = async {
        let address = url.trim_start_matches("http://");
        let mut stream = TcpStream::connect(address).await.ok()?;
        let request = format!("GET / HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut head = [0; 12];
        stream.read_exact(&mut head).await.ok()?;
        head.ends_with(b" 200").then_some(())
    };
    let answered = tokio::time::timeout(HEALTH_CHECK_TIMEOUT, attempt).await;
    matches!(answered, Ok(Some(())))
}

impl Driver {
    /// Tries to resume on each configured node until one succeeds or the timeout expires.
    pub(super) async fn resume(&mut self) -> Result<()> {
        let begun = Instant::now();
        let mut last = None;
        while begun.elapsed() < RESUME_TIMEOUT {
            for url in self.options.resume_at.clone() {
                if !is_healthy(&url).await {
                    last = Some(format!("{url} fails its health check"));
                    continue;
                }
                self.resumes.attempted.fetch_add(1, Ordering::Relaxed);
                let attempt = signal::reopen(&self.options, &url, &self.sid);
                match tokio::time::timeout(RESPONSE_TIMEOUT, attempt).await {
                    Ok(Ok(Some((socket, reconnect)))) => {
                        self.socket = socket;
                        match self.finish_resume(&reconnect).await {
                            Ok(()) => return Ok(()),
                            Err(failure) => last = Some(format!("{failure:#}")),
                        }
                    }
                    // Keep trying: this node may not have applied the participant's join yet.
                    Ok(Ok(None)) => last = Some("the session is not there".to_owned()),
                    Ok(Err(failure)) => last = Some(format!("{failure:#}")),
                    Err(_) => last = Some("no answer".to_owned()),
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        bail!("not resumed within {RESUME_TIMEOUT:?}: {last:?}")
    }

    /// Returns true if a peer connection is still down at the deadline after a resume.
    pub(super) fn is_overdue(&mut self) -> bool {
        if self.reconnect_deadline.is_none_or(|by| Instant::now() < by) {
            return false;
        }
        self.reconnect_deadline = None;
        !self.peers.are_up()
    }

    pub(super) async fn send_sync_state(&mut self) -> Result<()> {
        let state = &self.peers.state;
        let mut data_channels = self.peers.channels.infos();
        if self.options.sdk.lists_subscriber_channels() {
            data_channels.extend(state.opened.infos());
        }
        let sync = proto::SyncState {
            answer: state.answer.clone(),
            offer: state.offer.clone(),
            publish_tracks: state.published.clone(),
            data_channels,
            datachannel_receive_states: state.received.states(),
            ..proto::SyncState::default()
        };
        self.socket.send(Request::SyncState(sync)).await
    }

    pub(super) async fn restart_publisher(&mut self) -> Result<()> {
        if self.offers {
            let offer = self.peers.offer_ice_restart().await?;
            self.socket.send(Request::Offer(offer)).await?;
        }
        Ok(())
    }

    async fn finish_resume(&mut self, reconnect: &proto::ReconnectResponse) -> Result<()> {
        self.last_response_at = Instant::now();
        self.reconnect_deadline = Some(self.last_response_at + RECONNECT_TIMEOUT);
        self.owes_sync_state = self.options.sdk.syncs_once_connected();
        if !self.owes_sync_state {
            self.send_sync_state().await?;
        }
        if self.options.sdk != Sdk::Swift {
            self.restart_publisher().await?;
        }
        let channels = self.peers.channels.clone();
        let after = reconnect.last_message_seq;
        // Retransmit in another task, because sending may block until ICE has reconnected.
        tokio::spawn(async move { channels.retransmit(after).await });
        self.resumes.completed.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}
