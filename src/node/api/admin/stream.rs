//! The admin `Watch` RPC: streams the current state, then every committed change in order.
//!
//! One task per stream copies the changes into a bounded queue. If a slow client needs changes that
//! are no longer retained, its stream ends with OUT_OF_RANGE. On an idle stream, `Progress`
//! messages report the revision from which the client can resume.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::access::Access;
use flotilla_model::State;
use flotilla_model::event::Event;
use flotilla_model::id::{NodeId, ProjectId, Revision, RoomName};
use flotilla_raft::{Applied, Change, Feed, Group};
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::page::BYTES_MAX;
use super::proto::watch_response::Message;
use super::service::AdminService;
use super::{convert, error, proto};

/// Maximum number of concurrent `Watch` streams per node.
const STREAMS_MAX: usize = 256;
/// Capacity of a watch stream's send queue, in messages. A full queue blocks the stream's task.
const QUEUE_MAX: usize = 64;
/// Interval between `Progress` messages on a `Watch` stream that has no changes to send.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for queueing a stream's final status.
const FINAL_STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum attempts to read the replicated state and subscribe to its changes at the same revision.
const START_ATTEMPTS: usize = 5;

/// The response stream of the `Watch` RPC.
pub(super) type Changes = ReceiverStream<Result<proto::WatchResponse, Status>>;

/// The concurrency limit and shutdown signal of watch streams.
pub(super) struct Streams {
    permits: Arc<Semaphore>,
    stopping: watch::Receiver<bool>,
}

impl Streams {
    pub(super) fn new(stopping: watch::Receiver<bool>) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(STREAMS_MAX)),
            stopping,
        }
    }
}

impl AdminService {
    pub(super) fn changes(
        &self,
        access: Access,
        (project, request): (ProjectId, proto::WatchRequest),
    ) -> Result<Changes, Status> {
        if !access.is_operator() && self.streams.permits.available_permits() <= STREAMS_MAX / 4 {
            return Err(Status::resource_exhausted(
                "the remaining watch streams are for the admins of all projects",
            ));
        }
        let permit = Arc::clone(&self.streams.permits).try_acquire_owned();
        let permit = permit.map_err(|_| {
            Status::resource_exhausted(format!("{STREAMS_MAX} watch streams are open already"))
        })?;
        let room = (!request.room.is_empty()).then(|| RoomName::new(&project, &request.room));
        let group = &self.context.group;
        let (feed, snapshot) = match request.after_revision {
            Some(after) => {
                let feed = group.feed_since(Revision(after));
                (
                    feed.map_err(|lagged| error::of_lag(&lagged))?,
                    VecDeque::new(),
                )
            }
            None => {
                let (feed, start) = begin(group)?;
                let mut parts = snapshot(
                    &start.state,
                    (&project, room.as_ref()),
                    access.is_operator(),
                );
                for part in &mut parts {
                    part.position = self.position(&start);
                }
                (feed, parts)
            }
        };
        let (messages, queue) = mpsc::channel(QUEUE_MAX);
        let watcher = Watcher {
            node: self.context.node,
            access,
            project,
            room,
            feed,
            group: group.clone(),
            messages,
            stopping: self.streams.stopping.clone(),
            _permit: permit,
        };
        tokio::spawn(watcher.run(snapshot));
        Ok(ReceiverStream::new(queue))
    }
}

/// Returns the applied state and a subscription to all later changes. Retries if a Raft snapshot is
/// installed between reading and subscribing.
fn begin(group: &Group) -> Result<(Feed, Applied), Status> {
    for _ in 0..START_ATTEMPTS {
        let start = group.applied();
        if let Ok(feed) = group.feed_since(start.state.revision) {
            return Ok((feed, start));
        }
    }
    Err(Status::unavailable("the node is catching up, try again"))
}

struct Watcher {
    node: NodeId,
    access: Access,
    project: ProjectId,
    room: Option<RoomName>,
    feed: Feed,
    group: Group,
    messages: mpsc::Sender<Result<proto::WatchResponse, Status>>,
    stopping: watch::Receiver<bool>,
    _permit: OwnedSemaphorePermit,
}

struct Disconnected;

async fn stopped(stopping: &mut watch::Receiver<bool>) {
    // Treat a closed channel as a shutdown too, because the admin server has then stopped.
    let _ = stopping.wait_for(|stopping| *stopping).await;
}

impl Watcher {
    async fn run(mut self, snapshot: VecDeque<proto::Snapshot>) {
        let mut stopping = self.stopping.clone();
        let messages = self.messages.clone();
        let why = tokio::select! {
            followed = self.follow(snapshot) => followed,
            () = stopped(&mut stopping) => Ok(Status::unavailable("the node stops")),
            () = messages.closed() => Err(Disconnected),
        };
        if let Ok(why) = why {
            let _ = tokio::time::timeout(FINAL_STATUS_TIMEOUT, messages.send(Err(why))).await;
        }
    }

    /// Streams the initial state and then each committed change to the client. Returns the gRPC
    /// status that ends the stream.
    async fn follow(
        &mut self,
        snapshot: VecDeque<proto::Snapshot>,
    ) -> Result<Status, Disconnected> {
        for part in snapshot {
            self.send(Message::Snapshot(part)).await?;
        }
        let mut skipped: Option<proto::Position> = None;
        let mut progress = tokio::time::interval(PROGRESS_INTERVAL);
        loop {
            self.group.expedite();
            tokio::select! {
                next = self.feed.next() => match next {
                    Err(error) => return Ok(error::of_feed(&error)),
                    Ok(_) if self.is_revoked() => return Ok(Status::unauthenticated("the admin token was deleted")),
                    Ok(change) => match self.change(&change) {
                        Some(message) => {
                            skipped = None;
                            self.send(Message::Change(message)).await?;
                        }
                        None => skipped = self.position(&change),
                    },
                },
                _ = progress.tick() => {
                    if let Some(position) = skipped.take() {
                        let progress = proto::Progress { position: Some(position) };
                        self.send(Message::Progress(progress)).await?;
                    }
                }
            }
        }
    }

    async fn send(&self, message: Message) -> Result<(), Disconnected> {
        let response = proto::WatchResponse {
            message: Some(message),
        };
        self.messages
            .send(Ok(response))
            .await
            .map_err(|_| Disconnected)
    }

    /// Converts a committed change to protobuf. Returns `None` if none of its events matches the
    /// stream's room filter.
    fn change(&self, change: &Change) -> Option<proto::Change> {
        let events: Vec<proto::Event> = change
            .events
            .iter()
            .filter(|event| self.matches_filter(event))
            .filter_map(|event| convert::event(event, &change.state))
            .collect();
        (!events.is_empty()).then(|| proto::Change {
            position: self.position(change),
            events,
        })
    }

    fn matches_filter(&self, event: &Event) -> bool {
        match (&self.room, event) {
            (None, Event::Room { room, .. }) => room.is_in(&self.project),
            (Some(watched), Event::Room { room, .. }) => room == watched,
            (room, Event::NodeChanged(_) | Event::NodeRemoved(_)) => {
                room.is_none() && self.access.is_operator()
            }
        }
    }

    fn is_revoked(&self) -> bool {
        matches!(&self.access, Access::Named(token) if self.group.state().admin_token(token.hash.clone()).is_none())
    }

    fn position(&self, change: &Change) -> Option<proto::Position> {
        Some(proto::Position {
            node: self.node.0,
            log_index: change.log_index,
            revision: change.revision.0,
            applied_at_ms: change.at.0,
        })
    }
}

/// Splits the replicated state into `proto::Snapshot` messages within the size limit. All but the
/// last have `more` set.
fn snapshot(
    state: &State,
    (project, room): (&ProjectId, Option<&RoomName>),
    has_nodes: bool,
) -> VecDeque<proto::Snapshot> {
    let mut parts = Parts::default();
    match room {
        None => {
            if has_nodes {
                for node in state.all_nodes() {
                    let node = convert::node(node, state);
                    parts.part(node.encoded_len()).nodes.push(node);
                }
            }
            for room in state.rooms_in(project) {
                let room = convert::room(state, room);
                parts.part(room.encoded_len()).rooms.push(room);
            }
        }
        Some(name) => {
            if let Some(room) = state.rooms.get(name) {
                let converted = convert::room(state, room);
                parts.part(converted.encoded_len()).rooms.push(converted);
                for participant in room.participants.values() {
                    let converted = convert::participant(participant);
                    parts
                        .part(converted.encoded_len())
                        .participants
                        .push(converted);
                }
                for (publisher, track) in room.tracks() {
                    let mut converted = convert::track(publisher, track);
                    converted.routes = convert::routes(state, room, &track.sid, None);
                    parts.part(converted.encoded_len()).tracks.push(converted);
                }
            }
        }
    }
    parts.finish()
}

#[derive(Default)]
struct Parts {
    full: VecDeque<proto::Snapshot>,
    last: proto::Snapshot,
    bytes: usize,
}

impl Parts {
    /// Returns the snapshot message for the next entry of `bytes` bytes. Starts a new message if
    /// the current one is full.
    fn part(&mut self, bytes: usize) -> &mut proto::Snapshot {
        self.bytes += bytes;
        if self.bytes > BYTES_MAX && self.bytes > bytes {
            let mut full = std::mem::take(&mut self.last);
            full.more = true;
            self.full.push_back(full);
            self.bytes = bytes;
        }
        &mut self.last
    }

    fn finish(mut self) -> VecDeque<proto::Snapshot> {
        self.full.push_back(self.last);
        self.full
    }
}
