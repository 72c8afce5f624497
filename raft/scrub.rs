//! Compacts this node's log on request: for an operator, and to remove the bytes of an erased person.

use std::time::Duration;

use flotilla_model::command::Command;
use flotilla_model::id::RequestId;
use thiserror::Error;

use crate::blocking::blocking;
use crate::error::ProposeError;
use crate::group::Group;
use crate::status::{Position, Status};

/// The file with the caller's note of the last scrub. It belongs to the log, so a new log has none.
pub const SCRUBBED: &str = "scrubbed";
/// Timeout for building a snapshot, and for a purge.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which they are polled.
const POLL: Duration = Duration::from_millis(20);

/// Why the log was not compacted.
#[derive(Debug, Error)]
pub enum CompactError {
    /// The group has stopped, or has no quorum.
    #[error(transparent)]
    Proposal(#[from] ProposeError),
    /// A step takes too long.
    #[error("no {0} within {TIMEOUT:?}")]
    Timeout(&'static str),
    /// The files cannot be rewritten.
    #[error("{0}")]
    Files(String),
}

impl Group {
    /// Builds a snapshot of all that is applied, and with `purges` drops the log before it. Returns its position.
    ///
    /// # Errors
    /// The group has stopped, or a step takes too long.
    pub async fn compact(&self, purges: bool) -> Result<Option<Position>, CompactError> {
        let applied = self.status().applied;
        // openraft ignores the trigger while it builds an older snapshot.
        let snapshot = self.reach(
            "snapshot",
            applied,
            |status| status.snapshot,
            || self.trigger_snapshot(),
        );
        let snapshot = snapshot.await?;
        if purges && let Some(last) = snapshot {
            let purge = || self.purge_log(last.index);
            self.reach("purge of the log", snapshot, |status| status.purged, purge)
                .await?;
        }
        Ok(snapshot)
    }

    /// Repeats `trigger` until the position that `of` selects is at least `wanted`, and returns it.
    async fn reach<F: Future<Output = Result<(), ProposeError>>>(
        &self,
        what: &'static str,
        wanted: Option<Position>,
        of: fn(&Status) -> Option<Position>,
        trigger: impl Fn() -> F,
    ) -> Result<Option<Position>, CompactError> {
        let reached = async {
            loop {
                trigger().await?;
                tokio::time::sleep(POLL).await;
                let at = of(&self.status());
                if at >= wanted {
                    return Ok(at);
                }
            }
        };
        (tokio::time::timeout(TIMEOUT, reached).await).unwrap_or(Err(CompactError::Timeout(what)))
    }

    /// Leaves this node's files with nothing but the present state and later entries, and stores `note`.
    ///
    /// # Errors
    /// See [`CompactError`].
    pub async fn scrub(&self, note: String) -> Result<(), CompactError> {
        // The store purges only whole runs of entries. This entry begins a new one.
        self.propose(RequestId(rand::random()), Command::Noop)
            .await?;
        self.compact(true).await?;
        let storage = self.core.storage.clone();
        let rewrite = move || {
            storage.scrub().map_err(|error| error.to_string())?;
            (storage.write_metadata(SCRUBBED, &(note + "\n"))).map_err(|error| error.to_string())
        };
        let rewritten = blocking(&self.core.storage, rewrite).await;
        (rewritten.map_err(|error| error.to_string()).flatten()).map_err(CompactError::Files)
    }

    /// Returns the note of the last [`Self::scrub`], or an empty text. It blocks.
    #[must_use]
    pub fn scrubbed(&self) -> String {
        let note = self.core.storage.read_metadata(SCRUBBED);
        note.ok().flatten().unwrap_or_default()
    }
}
