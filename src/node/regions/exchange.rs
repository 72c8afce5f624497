//! One `Synchronize` call to each of several regions. Concurrent callers share it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use flotilla_control::holders::search::Findings;
use flotilla_model::holders::RoomHash;
use flotilla_model::id::{Region, Revision};
use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{CALL_TIMEOUT, Remote};
use crate::mesh::proto::SynchronizeReply;

/// Minimum interval between two calls to one region. Each costs that region a linearizable read.
const CALL_INTERVAL: Duration = Duration::from_millis(5);

/// What a caller needs from other regions, besides the import of their changes.
#[derive(Clone, Copy, Default)]
pub(super) struct Query {
    /// Whether they must first import this region's changes.
    pub(super) replicates: bool,
    /// A room to look for.
    pub(super) room: Option<RoomHash>,
}

/// The replies of the regions that have answered in time.
#[derive(Default)]
pub struct Answers(BTreeMap<Region, Arc<SynchronizeReply>>);

impl Answers {
    /// Whether `region` has answered.
    #[must_use]
    pub fn contains(&self, region: &Region) -> bool {
        self.0.contains_key(region)
    }

    /// Returns the regions that have the room that was looked for, its holders first.
    #[must_use]
    pub fn having(&self, room: RoomHash) -> Vec<&Region> {
        let holders = self.listing(room, |reply| &reply.held);
        holders
            .chain(self.listing(room, |reply| &reply.copied))
            .collect()
    }

    /// Returns all that the regions have said about that room.
    #[must_use]
    pub fn findings(&self, room: RoomHash) -> Findings {
        Findings {
            answered: self.0.keys().cloned().collect(),
            having: self.having(room).into_iter().cloned().collect(),
            remembering: self
                .listing(room, |reply| &reply.deleted)
                .cloned()
                .collect(),
        }
    }

    fn listing(
        &self,
        room: RoomHash,
        list: fn(&SynchronizeReply) -> &[Bytes],
    ) -> impl Iterator<Item = &Region> {
        let replies = self.0.iter();
        replies.filter_map(move |(region, reply)| {
            list(reply)
                .iter()
                .any(|hash| **hash == room.0)
                .then_some(region)
        })
    }
}

/// The callers that wait for the next call to each region. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Queues(Arc<Mutex<BTreeMap<Region, Queue>>>);

#[derive(Default)]
struct Queue {
    callers: Vec<(Query, oneshot::Sender<Arc<SynchronizeReply>>)>,
    called_at: Option<Instant>,
}

impl Queues {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Region, Queue>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Remote {
    /// Waits until this node has imported what `regions` committed for this region before the call. Skips the
    /// regions that do not answer within a second.
    pub(super) async fn exchange(&self, regions: BTreeSet<Region>, query: Query) -> Answers {
        let replies = regions.into_iter().map(async |region| {
            let reply = self.enqueue(&region, query).await.ok()?;
            Some((region, reply))
        });
        Answers(join_all(replies).await.into_iter().flatten().collect())
    }

    fn enqueue(&self, region: &Region, query: Query) -> oneshot::Receiver<Arc<SynchronizeReply>> {
        let (sender, reply) = oneshot::channel();
        let mut queues = self.queues.lock();
        let queue = queues.entry(region.clone()).or_default();
        if queue.callers.is_empty() {
            tokio::spawn(self.clone().call(region.clone(), queue.called_at));
        }
        queue.callers.push((query, sender));
        reply
    }

    async fn call(self, region: Region, last_at: Option<Instant>) -> Option<()> {
        if let Some(last_at) = last_at.filter(|at| at.elapsed() < CALL_INTERVAL) {
            sleep_until(last_at + CALL_INTERVAL).await;
        }
        let now = Instant::now();
        let next = Queue {
            callers: Vec::new(),
            called_at: Some(now),
        };
        let callers = self.queues.lock().insert(region.clone(), next)?.callers;
        let state = self.group.state();
        let replicates = callers.iter().any(|(query, _)| query.replicates);
        let revision = if replicates {
            state.regions.changed_for(&region)
        } else {
            Revision(0)
        };
        let rooms = callers.iter().filter_map(|(query, _)| query.room).collect();
        let deadline = now + CALL_TIMEOUT;
        let reply = Arc::new(
            timeout_at(deadline, self.synchronize(&state, &region, revision, rooms))
                .await
                .ok()??,
        );
        self.has_imported(&region, Revision(reply.changed), deadline)
            .await;
        for (_, caller) in callers {
            let _ = caller.send(Arc::clone(&reply));
        }
        Some(())
    }
}
