//! Relays a client's WebSocket to its home. If that node is lost, attaches the same socket to the new home.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, header};
use bytes::{Bytes, BytesMut};
use flotilla_model::id::{Identity, NodeId, RoomName};
use flotilla_raft::Group;
use flotilla_signal::connect::Connect;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::journal::Journal;
use super::{ExtraTime, Forwarded, Forwarding};
use crate::api::rtc::room_of;
use crate::clock::wait_until;

/// Time for the client's last bytes, such as a `Leave`, after the other direction has ended.
const LINGER: Duration = Duration::from_millis(250);
/// How long a client waits for the log to move it, and then for its new home. It is enough for an election.
const REATTACH_TIMEOUT: Duration = Duration::from_millis(1500);
/// Size of each direction's read buffer, in bytes.
const BUFFER_LEN: usize = 8 * 1024;

type Socket = TokioIo<Upgraded>;

/// A request extension that lets the forwarder attach the client to a new home.
#[derive(Clone)]
pub(in crate::api) struct Reattachable {
    group: Group,
    room: RoomName,
    identity: Identity,
    uri: String,
    /// The headers that negotiate the same WebSocket extensions again.
    headers: HeaderMap,
}

impl Reattachable {
    pub(in crate::api) fn new(group: &Group, connect: &Connect, headers: &HeaderMap) -> Self {
        let parameters = &connect.parameters;
        let pause = parameters
            .allow_pause
            .map(|allowed| format!("&subscriber_allow_pause={allowed}"));
        let kept = headers.iter().filter(|(name, _)| {
            [header::CONNECTION, header::UPGRADE].contains(name)
                || name.as_str().starts_with("sec-websocket-")
        });
        Self {
            group: group.clone(),
            room: room_of(connect),
            identity: connect.claims.identity().into(),
            uri: format!(
                "/rtc?reconnect=1&sdk={}{}",
                parameters.client.sdk().as_str_name(),
                pause.unwrap_or_default()
            ),
            // A clone of a value would keep the request's whole buffer.
            headers: kept
                .filter_map(|(name, value)| Some((name.clone(), value.as_bytes().try_into().ok()?)))
                .collect(),
        }
    }

    fn home(&self) -> Option<NodeId> {
        Some(
            self.group
                .state()
                .rooms
                .get(&self.room)?
                .participants
                .get(&self.identity)?
                .home,
        )
    }
}

/// The client's side of a forwarded WebSocket, which outlives a home.
struct Relay {
    client: Socket,
    /// The rest of the frames that are being written to the client.
    unwritten: Bytes,
    /// Both directions use it, within one task.
    journal: Mutex<Journal>,
}

fn lock(journal: &Mutex<Journal>) -> MutexGuard<'_, Journal> {
    journal.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Forwarding {
    pub(super) async fn relay(
        self,
        mut node: NodeId,
        (client, server): (OnUpgrade, OnUpgrade),
        target: Option<Reattachable>,
    ) {
        let (Ok(client), Ok(server)) = tokio::join!(client, server) else {
            return;
        };
        let mut relay = Relay {
            client: TokioIo::new(client),
            unwritten: Bytes::new(),
            journal: Mutex::default(),
        };
        let mut home = (TokioIo::new(server), BytesMut::new());
        loop {
            let (number, closed) = self.register(node);
            let is_home_gone = relay.run(home, closed).await;
            self.open().by_number.remove(&number);
            let (Some(target), true) = (&target, is_home_gone) else {
                return;
            };
            // The future is large and rarely needed.
            let Some(next) = Box::pin(self.reattach(node, target, &relay.journal)).await else {
                break;
            };
            (node, home) = next;
        }
        let _ = timeout(LINGER, relay.client.shutdown()).await;
    }

    /// Connects to the home that follows `former`. Returns that node, its socket and its first bytes.
    async fn reattach(
        &self,
        former: NodeId,
        target: &Reattachable,
        journal: &Mutex<Journal>,
    ) -> Option<(NodeId, (Socket, BytesMut))> {
        let (token, digest) = lock(journal).credentials()?;
        let since = Instant::now();
        wait_until(REATTACH_TIMEOUT, || {
            target.home() != Some(former)
                || self
                    .mesh
                    .is_alive(former, since.elapsed().saturating_sub(LINGER))
        })
        .await;
        let node = target.home().filter(|home| *home != former)?;
        let mut request = Request::get(&target.uri)
            .header(header::AUTHORIZATION, format!("Bearer {token}"))
            .header(Forwarded::DIGEST, digest.get())
            .body(Body::empty())
            .ok()?;
        request.headers_mut().extend(target.headers.clone());
        let connecting = async {
            let response = self
                .exchange(node, request, ExtraTime::default())
                .await
                .ok()?;
            let mut server = TokioIo::new(hyper::upgrade::on(response).await.ok()?);
            // The session takes requests only after its first response.
            let mut input = BytesMut::new();
            server.read_buf(&mut input).await.ok()?;
            Some((node, (server, input)))
        };
        timeout(REATTACH_TIMEOUT, connecting).await.ok()?
    }
}

impl Relay {
    /// Relays until either end closes. Returns true if only the home is gone, and the client can be reattached.
    async fn run(
        &mut self,
        (server, mut input): (Socket, BytesMut),
        closed: oneshot::Receiver<()>,
    ) -> bool {
        let (mut from_client, mut to_client) = tokio::io::split(&mut self.client);
        let (mut from_server, mut to_server) = tokio::io::split(server);
        let journal = &self.journal;
        let unconfirmed = lock(journal).restart();
        let requests = async {
            let mut written = to_server.write_all(&{ unconfirmed }).await;
            let mut buffer = vec![0; BUFFER_LEN];
            while written.is_ok() {
                let Ok(len @ 1..) = from_client.read(&mut buffer).await else {
                    return false;
                };
                lock(journal).record(&buffer[..len]);
                written = to_server.write_all(&buffer[..len]).await;
            }
            // The home's last responses may still be unread.
            tokio::time::sleep(2 * LINGER).await;
            false
        };
        let responses = async {
            let copying = async {
                let mut buffer = vec![0; BUFFER_LEN];
                loop {
                    to_client.write_all_buf(&mut self.unwritten).await.ok()?;
                    self.unwritten = lock(journal).filter(&mut input);
                    if self.unwritten.is_empty() {
                        to_client.flush().await.ok()?;
                        let Ok(len @ 1..) = from_server.read(&mut buffer).await else {
                            return Some(());
                        };
                        input.extend_from_slice(&buffer[..len]);
                    }
                }
            };
            let is_home_gone = tokio::select! {
                ended = copying => ended.is_some(),
                lost = closed => lost.is_ok(),
            };
            if is_home_gone && lock(journal).credentials().is_some() {
                return true;
            }
            let _ = timeout(LINGER, to_client.shutdown()).await;
            tokio::time::sleep(LINGER).await;
            false
        };
        tokio::select! {
            can_reattach = requests => can_reattach,
            can_reattach = responses => can_reattach,
        }
    }
}
