//! Publishes the latest applied state and a change feed of recently applied commands.
//!
//! [`crate::machine`] publishes here after each applied batch. Sessions, the reconciler and watch
//! streams read through [`Feed`]. The buffer of recent changes is bounded by [`HISTORY_MAX`] and
//! [`HISTORY_BYTES`]. A reader that falls further behind gets [`Lagged`] and restarts from the
//! latest state. States are copy-on-write, so only modified data costs memory.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use flotilla_model::State;
pub use flotilla_model::event::Change;
use flotilla_model::id::{Revision, UnixMillis};
use thiserror::Error;
use tokio::sync::watch;

use crate::stop::stopped;

/// Maximum number of state changes buffered for change feed readers. Higher values tolerate slower
/// readers but use more memory.
pub const HISTORY_MAX: usize = 4096;

/// Memory budget for buffered state changes, in bytes. The latest change is retained regardless of
/// its size.
const HISTORY_BYTES: usize = 8 << 20;

/// The state applied on this node, with its log position.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The state, without the request deduplication table.
    pub state: Arc<State>,
    /// Index of the last applied log entry, if any.
    pub log_index: Option<u64>,
    /// Timestamp of the last applied command.
    pub at: UnixMillis,
}

/// The requested state changes are no longer buffered, or are not yet applied on this node.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("changes after revision {after} are no longer kept: start again from the newest state")]
pub struct Lagged {
    /// The last revision that the reader received.
    pub after: Revision,
}

/// An error from reading the change feed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum FeedError {
    /// The reader was too slow, and its next change is no longer buffered. [`Feed::restart`]
    /// continues from the latest state.
    #[error(transparent)]
    Lagged(#[from] Lagged),
    /// The Raft group stopped on this node.
    #[error("the group stopped on this node")]
    Stopped,
}

/// A change with its estimated memory use in bytes.
#[derive(Clone, Debug)]
pub(crate) struct SizedChange {
    pub(crate) change: Arc<Change>,
    pub(crate) bytes: usize,
}

/// A bounded buffer of consecutive changes, oldest first.
#[derive(Debug, Default)]
struct ChangeBuffer {
    changes: VecDeque<SizedChange>,
    bytes: usize,
}

impl ChangeBuffer {
    fn push(&mut self, new: SizedChange) {
        let last = self.changes.back();
        if last.is_some_and(|last| last.change.revision.0 + 1 != new.change.revision.0) {
            self.clear();
        }
        self.bytes += new.bytes;
        self.changes.push_back(new);
        while self.changes.len() > HISTORY_MAX
            || self.bytes > HISTORY_BYTES && self.changes.len() > 1
        {
            let oldest = self.changes.pop_front();
            self.bytes -= oldest.map_or(0, |oldest| oldest.bytes);
        }
    }

    fn clear(&mut self) {
        self.changes.clear();
        self.bytes = 0;
    }
}

/// The latest applied state and a buffer of recent changes. The state machine writes them, and
/// change feeds read them. The lock is held only to append or clone references.
#[derive(Debug)]
pub(crate) struct History {
    buffer: Mutex<ChangeBuffer>,
    applied: watch::Sender<Applied>,
}

impl History {
    pub(crate) fn new() -> Self {
        let (applied, _) = watch::channel(Applied {
            state: Arc::default(),
            log_index: None,
            at: UnixMillis(0),
        });
        Self {
            buffer: Mutex::default(),
            applied,
        }
    }

    fn lock(&self) -> MutexGuard<'_, ChangeBuffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends changes and publishes the resulting state.
    pub(crate) fn publish(&self, new: Vec<SizedChange>, applied: Applied) {
        let mut buffer = self.lock();
        for change in new {
            buffer.push(change);
        }
        // Publish the state while the change buffer is locked, so that readers always see the two
        // in agreement.
        self.applied.send_replace(applied);
    }

    /// Publishes a state installed from a Raft snapshot, and discards all buffered changes.
    pub(crate) fn replace(&self, applied: Applied) {
        let mut buffer = self.lock();
        buffer.clear();
        self.applied.send_replace(applied);
    }

    pub(crate) fn applied(&self) -> Applied {
        self.applied.borrow().clone()
    }

    pub(crate) fn state(&self) -> Arc<State> {
        Arc::clone(&self.applied.borrow().state)
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Applied> {
        self.applied.subscribe()
    }

    /// Returns the changes after revision `after`, oldest first, bounded by `limit` and
    /// [`FETCH_BYTES`].
    pub(crate) fn since(&self, after: Revision, limit: usize) -> Result<Vec<Arc<Change>>, Lagged> {
        let changes = &self.lock().changes;
        let newest = self.applied.borrow().state.revision;
        if after == newest {
            return Ok(Vec::new());
        }
        let skip = changes
            .front()
            .and_then(|first| (after.0 + 1).checked_sub(first.change.revision.0))
            .and_then(|skip| usize::try_from(skip).ok())
            .filter(|skip| *skip < changes.len())
            .ok_or(Lagged { after })?;
        let mut bytes = 0;
        let next = changes.iter().skip(skip).take(limit);
        let next = next.take_while(|next| {
            let fits = bytes < FETCH_BYTES;
            bytes += next.bytes;
            fits
        });
        Ok(next.map(|next| Arc::clone(&next.change)).collect())
    }

    /// Returns the last retained change at or before `log_index`.
    pub(crate) fn at(&self, log_index: u64) -> Option<Arc<Change>> {
        let changes = &self.lock().changes;
        let up_to = changes.partition_point(|sized| sized.change.log_index <= log_index);
        let last = changes.get(up_to.checked_sub(1)?)?;
        Some(Arc::clone(&last.change))
    }
}

/// Maximum number of changes that a reader copies from the shared change buffer at once.
const FETCH_MAX: usize = 256;
/// Maximum bytes that a reader fetches from the shared change buffer at once. Bounds the memory
/// that a stalled reader retains.
const FETCH_BYTES: usize = 256 << 10;

/// A reader of one Raft group's applied changes. It yields them in order and skips none.
#[derive(Debug)]
pub struct Feed {
    history: Arc<History>,
    applied: watch::Receiver<Applied>,
    stop: watch::Receiver<bool>,
    start: Arc<State>,
    after: Revision,
    fetched: VecDeque<Arc<Change>>,
}

impl Feed {
    /// Creates a change feed that starts at the latest applied state.
    pub(crate) fn new(history: Arc<History>, stop: watch::Receiver<bool>) -> Self {
        let applied = history.watch();
        let start = history.state();
        let after = start.revision;
        Self {
            history,
            applied,
            stop,
            start,
            after,
            fetched: VecDeque::new(),
        }
    }

    /// Creates a change feed that starts after revision `after`. Fails if the changes since then
    /// are not buffered.
    pub(crate) fn resume(
        history: Arc<History>,
        stop: watch::Receiver<bool>,
        after: Revision,
    ) -> Result<Self, Lagged> {
        let mut feed = Self::new(history, stop);
        feed.after = after;
        feed.fetched = feed.history.since(after, FETCH_MAX)?.into();
        Ok(feed)
    }

    /// Returns the state at the time that this reader was created or restarted. If the reader
    /// resumes from an older revision, this state already includes the first changes that it
    /// delivers.
    #[must_use]
    pub fn start(&self) -> &Arc<State> {
        &self.start
    }

    /// Returns the revision of the last delivered change, or the starting revision.
    #[must_use]
    pub fn after(&self) -> Revision {
        self.after
    }

    /// Waits for the next change. Cancel safe.
    pub async fn next(&mut self) -> Result<Arc<Change>, FeedError> {
        loop {
            if let Some(change) = self.try_next()? {
                return Ok(change);
            }
            tokio::select! {
                biased;
                changed = self.applied.changed() => changed.map_err(|_| FeedError::Stopped)?,
                () = stopped(&mut self.stop) => return Err(FeedError::Stopped),
            }
        }
    }

    /// Returns the next change without waiting.
    pub fn try_next(&mut self) -> Result<Option<Arc<Change>>, Lagged> {
        if self.fetched.is_empty() {
            // Mark the watch channel as seen before fetching, so that a concurrently published
            // change still wakes this reader.
            self.applied.borrow_and_update();
            self.fetched = self.history.since(self.after, FETCH_MAX)?.into();
        }
        let next = self.fetched.pop_front();
        if let Some(change) = &next {
            self.after = change.revision;
        }
        Ok(next)
    }

    /// Skips to the latest state and returns it.
    pub fn restart(&mut self) -> Arc<State> {
        self.applied.borrow_and_update();
        self.fetched.clear();
        self.start = self.history.state();
        self.after = self.start.revision;
        Arc::clone(&self.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(revision: u64) -> Arc<State> {
        let mut state = State::default();
        state.revision = Revision(revision);
        Arc::new(state)
    }

    fn publish(history: &History, revisions: std::ops::RangeInclusive<u64>) {
        publish_large(history, revisions, 100);
    }

    fn publish_large(history: &History, revisions: std::ops::RangeInclusive<u64>, bytes: usize) {
        let last = *revisions.end();
        let changes = revisions
            .map(|revision| SizedChange {
                change: Arc::new(Change {
                    revision: Revision(revision),
                    log_index: revision,
                    at: UnixMillis(revision),
                    events: Vec::new(),
                    before: state(revision - 1),
                    state: state(revision),
                }),
                bytes,
            })
            .collect();
        history.publish(changes, applied(last));
    }

    fn applied(revision: u64) -> Applied {
        Applied {
            state: state(revision),
            log_index: Some(revision),
            at: UnixMillis(revision),
        }
    }

    fn setup() -> (Arc<History>, watch::Sender<bool>, Feed) {
        let history = Arc::new(History::new());
        let (stop, stopped) = watch::channel(false);
        let feed = Feed::new(Arc::clone(&history), stopped);
        (history, stop, feed)
    }

    #[tokio::test]
    async fn change_feed_yields_every_state_revision_in_order() {
        let (history, _stop, mut feed) = setup();
        publish(&history, 1..=3);
        publish(&history, 4..=700);
        for revision in 1..=700 {
            let change = feed.next().await.expect("kept");
            assert_eq!(change.revision, Revision(revision));
            assert_eq!(change.state.revision, Revision(revision));
        }
        assert_eq!(feed.try_next().expect("kept").map(|c| c.revision), None);
    }

    #[test]
    fn lookup_by_raft_log_index_returns_the_last_state_change_at_or_before_that_index() {
        let (history, _stop, _feed) = setup();
        let at = |log_index| history.at(log_index).map(|change| change.revision.0);
        assert_eq!(at(7), None);
        publish(&history, 1..=3);
        history.replace(applied(10));
        assert_eq!(at(10), None, "a snapshot clears the history");
        publish(&history, 11..=13);
        assert_eq!((at(10), at(11), at(12)), (None, Some(11), Some(12)));
        assert_eq!(at(99), Some(13), "no change since");
    }

    #[tokio::test]
    async fn change_feed_reader_wakes_when_a_change_is_published() {
        let (history, _stop, mut feed) = setup();
        let waiting = tokio::spawn(async move { feed.next().await });
        tokio::task::yield_now().await;
        publish(&history, 1..=1);
        let change = waiting.await.expect("no panic").expect("kept");
        assert_eq!(change.revision, Revision(1));
    }

    #[tokio::test]
    async fn change_feed_reports_lag_when_an_unread_change_is_evicted() {
        let (history, _stop, mut feed) = setup();
        publish(&history, 1..=1);
        publish(&history, 2..=HISTORY_MAX as u64 + 5);
        assert_eq!(
            feed.next().await.expect_err("too slow"),
            FeedError::Lagged(Lagged { after: Revision(0) })
        );
        assert_eq!(feed.restart().revision, Revision(HISTORY_MAX as u64 + 5));
        publish(&history, HISTORY_MAX as u64 + 6..=HISTORY_MAX as u64 + 6);
        assert_eq!(
            feed.next().await.expect("kept").revision,
            Revision(HISTORY_MAX as u64 + 6)
        );
    }

    #[test]
    fn change_buffer_evicts_old_changes_when_over_its_byte_limit() {
        let (history, _stop, mut feed) = setup();
        publish_large(&history, 1..=100, HISTORY_BYTES / 10);
        assert_eq!(history.lock().changes.len(), 10);
        assert!(history.since(Revision(89), FETCH_MAX).is_err());
        let next = history.since(Revision(90), FETCH_MAX).expect("kept");
        assert_eq!(next.len(), 1, "a fetch is limited by bytes");
        assert!(feed.try_next().is_err());
        assert_eq!(feed.restart().revision, Revision(100));

        publish_large(&history, 101..=101, 2 * HISTORY_BYTES);
        let newest = feed.try_next().expect("the newest is kept");
        assert_eq!(newest.map(|change| change.revision), Some(Revision(101)));
        publish(&history, 102..=103);
        assert_eq!(history.lock().bytes, 200);
    }

    #[tokio::test]
    async fn installing_a_raft_snapshot_forces_change_feed_readers_to_restart() {
        let (history, _stop, mut feed) = setup();
        publish(&history, 1..=4);
        history.replace(applied(90));
        assert!(matches!(feed.next().await, Err(FeedError::Lagged(_))));
        publish(&history, 91..=91);
        assert!(history.since(Revision(4), 10).is_err());
        assert_eq!(history.since(Revision(90), 10).expect("kept").len(), 1);
    }

    #[tokio::test]
    async fn change_feed_resumes_after_a_given_state_revision() {
        let (history, stop, _feed) = setup();
        publish(&history, 1..=10);
        let mut feed =
            Feed::resume(Arc::clone(&history), stop.subscribe(), Revision(7)).expect("still kept");
        assert_eq!(feed.next().await.expect("kept").revision, Revision(8));
        let ahead = Feed::resume(Arc::clone(&history), stop.subscribe(), Revision(11));
        assert!(ahead.is_err(), "a revision this node has not reached");
    }

    #[tokio::test]
    async fn reading_the_raft_change_feed_after_shutdown_returns_a_stopped_error() {
        let (_history, stop, mut feed) = setup();
        stop.send_replace(true);
        assert_eq!(feed.next().await.expect_err("stopped"), FeedError::Stopped);
    }
}
