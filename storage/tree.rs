//! The ordered key-value map that stores records: sled, or an in-memory map under simulation.
//!
//! A deterministic simulation cannot run sled's threads. After a power cut, the in-memory map keeps
//! all committed writes and a prefix of the later ones.

use std::ops::RangeBounds;
use std::sync::{Arc, PoisonError, RwLock};

use sled::IVec;

use crate::fault::StoreError;
#[cfg(feature = "simulation")]
use crate::simulation::SimulatedDisk;

/// A key and its record, or a read error.
type ScanItem = Result<(IVec, IVec), sled::Error>;

/// A handle to the ordered key-value map that stores the records. Clones share the map.
#[derive(Clone, Debug)]
pub(crate) enum Tree {
    Sled(sled::Db),
    #[cfg(feature = "simulation")]
    Simulated(SimulatedDisk),
}

/// The current [`Tree`] of a database, which is opened again after an I/O error. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct SharedTree(Arc<RwLock<Option<Tree>>>);

impl SharedTree {
    pub(crate) fn new(tree: Tree) -> Self {
        Self(Arc::new(RwLock::new(Some(tree))))
    }

    /// Returns a handle. The database cannot be opened again until it is dropped.
    pub(crate) fn get(&self) -> Result<Tree, StoreError> {
        let tree = self.0.read().unwrap_or_else(PoisonError::into_inner);
        tree.clone()
            .ok_or_else(|| StoreError::Io("the database is not open".into()))
    }

    /// Returns the previous tree, so that the caller closes it outside the lock.
    pub(crate) fn replace(&self, tree: Option<Tree>) -> Option<Tree> {
        let mut current = self.0.write().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut current, tree)
    }
}

/// An iterator over records in key order.
#[cfg_attr(
    feature = "simulation",
    expect(
        clippy::large_enum_variant,
        reason = "there is one at a time, on the stack"
    )
)]
pub(crate) enum Records {
    Sled(sled::Iter),
    #[cfg(feature = "simulation")]
    Simulated(std::vec::IntoIter<(IVec, IVec)>),
}

impl Tree {
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<IVec>, sled::Error> {
        match self {
            Self::Sled(tree) => tree.get(key),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => Ok(disk.record(key)),
        }
    }

    /// Writes a record, or deletes it. Nothing is durable before the database commits.
    pub(crate) fn put(&self, key: &IVec, record: Option<&[u8]>) -> Result<(), sled::Error> {
        match self {
            Self::Sled(tree) => match record {
                Some(record) => tree.insert(key, record),
                None => tree.remove(key),
            }
            .map(|_| ()),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => disk.put_record(key, record).map_err(sled::Error::Io),
        }
    }

    pub(crate) fn range<'a>(&self, range: impl RangeBounds<&'a [u8]>) -> Records {
        match self {
            Self::Sled(tree) => Records::Sled(tree.range(range)),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => Records::Simulated(disk.records(range).into_iter()),
        }
    }

    pub(crate) fn scan_prefix(&self, prefix: impl AsRef<[u8]>) -> Records {
        match self {
            Self::Sled(tree) => Records::Sled(tree.scan_prefix(prefix)),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => {
                let prefix = prefix.as_ref();
                let mut records = disk.records(prefix..);
                records.retain(|(key, _)| key.starts_with(prefix));
                Records::Simulated(records.into_iter())
            }
        }
    }
}

impl Iterator for Records {
    type Item = ScanItem;

    fn next(&mut self) -> Option<ScanItem> {
        match self {
            Self::Sled(records) => records.next(),
            #[cfg(feature = "simulation")]
            Self::Simulated(records) => records.next().map(Ok),
        }
    }
}

impl DoubleEndedIterator for Records {
    fn next_back(&mut self) -> Option<ScanItem> {
        match self {
            Self::Sled(records) => records.next_back(),
            #[cfg(feature = "simulation")]
            Self::Simulated(records) => records.next_back().map(Ok),
        }
    }
}
