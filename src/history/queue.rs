//! The rows that wait for the local store. No producer ever waits: a full queue refuses new rows.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::row::{Kind, Row, Rows};

/// Memory for waiting rows. At 300 bytes a row, it bridges some 2,000 calls.
const BYTES_MAX: usize = 8 << 20;

/// Keeps only the newest version of each row.
#[derive(Debug, Default)]
pub struct Queue {
    /// The feed and the `stats` task add rows, and the writer takes them.
    waiting: Mutex<Waiting>,
    is_filled: Notify,
}

#[derive(Debug, Default)]
struct Waiting {
    rows: Rows,
    /// Bytes that the writer has taken, and may return.
    taken: usize,
    refused: u64,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds all of `rows`, and returns true. A full queue takes only their usage, which is small and has no other copy.
    pub fn push(&self, mut rows: Vec<Row>) -> bool {
        if rows.is_empty() {
            return true;
        }
        let mut waiting = self.lock();
        let fits = waiting.rows.bytes() + waiting.taken < BYTES_MAX;
        if !fits {
            waiting.refused += rows.extract_if(.., |row| row.kind != Kind::USAGE).count() as u64;
        }
        waiting.rows.extend(rows);
        self.is_filled.notify_one();
        fits
    }

    /// Waits until a row has been added since the last call.
    pub async fn filled(&self) {
        self.is_filled.notified().await;
    }

    /// Takes all rows. They count toward the limit until [`Self::finish`].
    pub fn take(&self) -> Vec<Row> {
        let mut waiting = self.lock();
        waiting.taken = waiting.rows.bytes();
        std::mem::take(&mut waiting.rows).into_vec()
    }

    /// Ends a [`Self::take`], and puts back the rows that could not be written.
    pub fn finish(&self, unwritten: Vec<Row>) {
        let mut waiting = self.lock();
        waiting.taken = 0;
        if !unwritten.is_empty() {
            waiting.rows.extend(unwritten);
            self.is_filled.notify_one();
        }
    }

    /// Returns the number of rows that were refused since the last call.
    pub fn take_refused(&self) -> u64 {
        std::mem::take(&mut self.lock().refused)
    }
}
