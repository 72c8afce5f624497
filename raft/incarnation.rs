//! Two numbers that identify a data directory: its incarnation and its generation.
//!
//! The Raft membership stores each node's incarnation. Each Raft RPC names the incarnation that it
//! is meant for. A wiped node has a new incarnation, so it cannot vote or acknowledge entries as
//! the old member.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_storage::Storage;

use crate::error::StartError;

const INCARNATION: &str = "incarnation";
const GENERATION: &str = "generation";

/// Reads the data directory's random id (incarnation). Generates and persists the id on first use.
pub(crate) fn load(storage: &Storage) -> Result<u64, StartError> {
    if let Some(stored) = read(storage, INCARNATION)? {
        return Ok(stored);
    }
    let drawn = rand::random_range(1..=u64::MAX);
    write(storage, INCARNATION, drawn)?;
    Ok(drawn)
}

/// Orders the recoveries of a group: 0 until the first one. A joining node adopts its group's.
pub(crate) struct Generation {
    number: AtomicU64,
    storage: Storage,
}

impl Generation {
    pub(crate) fn load(storage: &Storage) -> Result<Self, StartError> {
        Ok(Self {
            number: read(storage, GENERATION)?.unwrap_or(0).into(),
            storage: storage.clone(),
        })
    }

    pub(crate) fn get(&self) -> u64 {
        self.number.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, number: u64) -> Result<(), StartError> {
        if number != self.get() {
            write(&self.storage, GENERATION, number)?;
            self.number.store(number, Ordering::Relaxed);
        }
        Ok(())
    }
}

fn read(storage: &Storage, file: &str) -> Result<Option<u64>, StartError> {
    let invalid = |_| io::Error::new(ErrorKind::InvalidData, "not a number");
    let parse = |text: String| text.trim().parse().map_err(invalid);
    let text = storage.read_metadata(file);
    (text.and_then(|text| text.map(parse).transpose())).map_err(|error| failed(file, error))
}

fn write(storage: &Storage, file: &str, number: u64) -> Result<(), StartError> {
    let written = storage.write_metadata(file, &format!("{number}\n"));
    written.map_err(|error| failed(file, error))
}

fn failed(file: &str, error: io::Error) -> StartError {
    let path = file.to_owned();
    StartError::File { path, error }
}
