//! The data directory's layout, lock and `identity` file.
//!
//! ```text
//! DATA/lock        held with flock while open; names the holding process
//! DATA/identity    format, node, cluster, checksum; text, replaced atomically
//! DATA/journal/    the write-ahead journal
//! DATA/log/        the database
//! DATA/snapshots/  one file per snapshot
//! ```
//! The store checks the identity before it opens the database, so a wrong configuration cannot
//! change another node's data. The database and journal are created under a `.creating` suffix and
//! renamed once durable. A partial creation holds no acknowledged data and is discarded.

use std::fs::{self, File, TryLockError};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use crate::disk::Disk;
use crate::fault::{Corruption, OpenError, RecordError};

/// The storage format version of the data directory. This build opens no other version.
pub const FORMAT: u64 = 7;

/// Longest cluster id, in bytes.
const CLUSTER_LENGTH_MAX: usize = 128;

/// The cluster and node that own a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster id, or `None` before the node joins a cluster.
    pub cluster: Option<String>,
    /// The node id.
    pub node: u64,
}

/// The paths inside a data directory.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    pub(crate) root: PathBuf,
    pub(crate) disk: Disk,
}

impl Layout {
    pub(crate) fn database(&self) -> PathBuf {
        self.root.join("log")
    }

    pub(crate) fn database_in_creation(&self) -> PathBuf {
        self.root.join("log.creating")
    }

    pub(crate) fn journal(&self) -> PathBuf {
        self.root.join("journal")
    }

    pub(crate) fn journal_in_creation(&self) -> PathBuf {
        self.root.join("journal.creating")
    }

    pub(crate) fn snapshots(&self) -> PathBuf {
        self.root.join("snapshots")
    }

    fn identity(&self) -> PathBuf {
        self.root.join("identity")
    }

    fn lock(&self) -> PathBuf {
        self.root.join("lock")
    }
}

/// Returns a closure that wraps an I/O error with the failed operation and its path.
pub(crate) fn failed(
    what: &'static str,
    path: &Path,
) -> impl FnOnce(std::io::Error) -> OpenError + use<> {
    let path = path.to_owned();
    move |source| OpenError::Io { what, path, source }
}

/// The exclusive lock of a data directory. Dropping it releases the lock immediately.
#[derive(Debug)]
pub(crate) struct FolderLock(File);

impl Drop for FolderLock {
    fn drop(&mut self) {
        // Unlock explicitly, because a forked child keeps a copy of the descriptor until it calls
        // `exec`. Closing only this copy would not release the lock, see flock(2).
        if let Err(error) = self.0.unlock() {
            tracing::warn!(%error, "cannot unlock the data directory");
        }
    }
}

/// Creates the data directory if needed and locks it. A simulated disk is not shared, so it has no
/// lock.
pub(crate) fn lock(layout: &Layout) -> Result<Option<FolderLock>, OpenError> {
    if layout.disk.is_simulated() {
        let made = layout.disk.create_folder(&layout.root);
        made.map_err(failed("cannot create", &layout.root))?;
        let synced = sync_ancestors(layout);
        synced.map_err(failed("cannot sync", &layout.root))?;
        return Ok(None);
    }
    if !layout.root.is_dir() {
        fs::create_dir_all(&layout.root).map_err(failed("cannot create", &layout.root))?;
        let absolute =
            fs::canonicalize(&layout.root).map_err(failed("cannot find", &layout.root))?;
        for ancestor in absolute.ancestors().skip(1) {
            // Stop at a parent directory that cannot be opened. This process did not create that
            // directory, so it needs no sync.
            if sync_folder(ancestor).is_err() {
                break;
            }
        }
    }
    let path = layout.lock();
    let mut file = File::options()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(&path)
        .map_err(failed("cannot open", &path))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            let known = file.read_to_string(&mut holder).is_ok() && !holder.trim().is_empty();
            let holder = if known {
                holder.trim().to_owned()
            } else {
                "another process".into()
            };
            return Err(OpenError::Locked {
                path: layout.root.clone(),
                holder,
            });
        }
        Err(TryLockError::Error(source)) => return Err(failed("cannot lock", &path)(source)),
    }
    let held = FolderLock(file);
    let mut file = &held.0;
    file.set_len(0)
        .and_then(|()| write!(file, "process {}", std::process::id()))
        .map_err(failed("cannot write", &path))?;
    Ok(Some(held))
}

/// Syncs all ancestors of the data directory.
fn sync_ancestors(layout: &Layout) -> std::io::Result<()> {
    let mut above = layout.root.ancestors().skip(1);
    above.try_for_each(|folder| layout.disk.sync_folder(folder))
}

/// Returns the format of the store at `root` without writing to it, or `None` if it is unreadable.
#[must_use]
pub fn stored_format(root: &Path) -> Option<u64> {
    parse_format(&fs::read_to_string(root.join("identity")).ok()?)
}

/// Checks that this build can open the data directory at `path`, which has the format `found`.
///
/// # Errors
///
/// Returns [`OpenError::Format`] for any format other than [`FORMAT`].
pub fn check_format(path: &Path, found: u64) -> Result<(), OpenError> {
    if found == FORMAT {
        return Ok(());
    }
    Err(OpenError::Format {
        path: path.to_owned(),
        found,
        supported: FORMAT,
    })
}

/// Reads the identity file. Returns `None` if it does not exist.
pub(crate) fn read(layout: &Layout) -> Result<Option<Identity>, OpenError> {
    let path = layout.identity();
    let text = match layout.disk.read(&path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed("cannot read", &path)(error)),
    };
    if let Some(found) = parse_format(&text) {
        check_format(&layout.root, found)?;
    }
    parse(&text).map(Some).map_err(|problem| {
        OpenError::Corrupt(Corruption {
            record: "identity of the data directory".into(),
            location: path.display().to_string(),
            problem,
        })
    })
}

/// Refuses a cluster id that the identity file could not hold in one line.
pub(crate) fn check_cluster(cluster: &str) -> Result<(), OpenError> {
    let fits = (1..=CLUSTER_LENGTH_MAX).contains(&cluster.len());
    if fits && !cluster.chars().any(char::is_control) && cluster.trim() == cluster {
        return Ok(());
    }
    Err(OpenError::ClusterId {
        cluster: cluster.to_owned(),
    })
}

/// Checks that the stored identity matches the caller's node and cluster.
pub(crate) fn check(layout: &Layout, found: &Identity, given: &Identity) -> Result<(), OpenError> {
    if found.node != given.node {
        return Err(OpenError::OtherNode {
            path: layout.root.clone(),
            expected: given.node,
            found: found.node,
        });
    }
    match (&found.cluster, &given.cluster) {
        (Some(found), Some(expected)) if found != expected => Err(OpenError::OtherCluster {
            path: layout.root.clone(),
            expected: expected.clone(),
            found: found.clone(),
        }),
        _ => Ok(()),
    }
}

/// Replaces the identity file atomically and durably.
pub(crate) fn write(layout: &Layout, identity: &Identity) -> Result<(), OpenError> {
    let path = layout.identity();
    let fresh = layout.root.join("identity.new");
    let disk = &layout.disk;
    let mut file = disk
        .create(&fresh)
        .map_err(failed("cannot create", &fresh))?;
    file.write_all(render(identity).as_bytes())
        .and_then(|()| file.sync_all())
        .map_err(failed("cannot write", &fresh))?;
    disk.rename(&fresh, &path)
        .map_err(failed("cannot replace", &path))?;
    disk.sync_folder(&layout.root)
        .map_err(failed("cannot sync", &layout.root))
}

/// Returns a data loss error. `what` describes the missing data.
pub(crate) fn lost(layout: &Layout, what: &str) -> OpenError {
    OpenError::Lost {
        path: layout.root.clone(),
        what: what.to_owned(),
    }
}

/// Syncs a directory, which makes its entries durable.
pub(crate) fn sync_folder(path: &Path) -> std::io::Result<()> {
    File::open(path)?.sync_all()
}

fn render(identity: &Identity) -> String {
    let mut text = format!("flotilla-storage {FORMAT}\nnode {}\n", identity.node);
    if let Some(cluster) = &identity.cluster {
        text.push_str(&format!("cluster {cluster}\n"));
    }
    append_checksum(text)
}

/// Appends a CRC-32C line to `text`, which must end with a newline.
pub(crate) fn append_checksum(mut text: String) -> String {
    let crc = crc32c::crc32c(text.as_bytes());
    text.push_str(&format!("crc32c {crc:08x}\n"));
    text
}

/// Verifies the trailing checksum line and returns the text before it.
pub(crate) fn verify_checksum(text: &str) -> Result<&str, RecordError> {
    let contents = |why: &str| RecordError::Contents(why.to_owned());
    let (lines, digits) = text
        .rsplit_once("\ncrc32c ")
        .ok_or_else(|| contents("no checksum"))?;
    let expected = u32::from_str_radix(digits.trim_end(), 16)
        .map_err(|_| contents("the checksum is not a hexadecimal number"))?;
    let body = &text[..=lines.len()];
    let found = crc32c::crc32c(body.as_bytes());
    if expected != found {
        return Err(RecordError::Checksum { expected, found });
    }
    Ok(body)
}

fn parse_format(text: &str) -> Option<u64> {
    let first = text.lines().next()?;
    first.strip_prefix("flotilla-storage ")?.parse().ok()
}

fn parse(text: &str) -> Result<Identity, RecordError> {
    let contents = |why: &str| RecordError::Contents(why.to_owned());
    parse_format(text)
        .ok_or_else(|| contents("the first line is not `flotilla-storage FORMAT`"))?;
    let body = verify_checksum(text)?;
    let mut node = None;
    let mut cluster = None;
    for line in body.lines().skip(1) {
        match line.split_once(' ') {
            Some(("node", id)) => node = id.parse().ok(),
            Some(("cluster", id)) => cluster = Some(id.to_owned()),
            _ => return Err(contents(&format!("unknown line `{line}`"))),
        }
    }
    let node = node.ok_or_else(|| contents("no node id"))?;
    Ok(Identity { cluster, node })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout() -> (tempfile::TempDir, Layout) {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let layout = Layout {
            root: folder.path().join("data"),
            disk: Disk::System,
        };
        fs::create_dir(&layout.root).expect("an empty folder");
        (folder, layout)
    }

    #[test]
    fn identity_file_round_trips_node_and_cluster_ids() {
        let (_folder, layout) = layout();
        assert!(matches!(read(&layout), Ok(None)));
        for cluster in [None, Some("crc32c harbour".to_owned())] {
            let identity = Identity { cluster, node: 7 };
            write(&layout, &identity).expect("a writable folder");
            assert_eq!(read(&layout).expect("an intact file"), Some(identity));
        }
    }

    #[test]
    fn identity_file_errors_distinguish_corruption_from_a_newer_format() {
        let (_folder, layout) = layout();
        write(
            &layout,
            &Identity {
                cluster: None,
                node: 7,
            },
        )
        .expect("a writable folder");
        let text = fs::read_to_string(layout.identity()).expect("the file");
        fs::write(layout.identity(), text.replace("node 7", "node 8")).expect("a write");
        assert!(matches!(
            read(&layout),
            Err(OpenError::Corrupt(Corruption {
                problem: RecordError::Checksum { .. },
                ..
            }))
        ));
        fs::write(layout.identity(), "flotilla-storage 99\nanything\n").expect("a write");
        assert!(matches!(
            read(&layout),
            Err(OpenError::Format {
                found: 99,
                supported: FORMAT,
                ..
            })
        ));
        fs::write(layout.identity(), [0xff, 0x00]).expect("a write");
        assert!(matches!(read(&layout), Err(OpenError::Corrupt(_))));
    }

    #[test]
    fn data_directory_cannot_be_locked_twice() {
        let (_folder, layout) = layout();
        let held = lock(&layout).expect("a free folder");
        let Err(OpenError::Locked { holder, .. }) = lock(&layout) else {
            panic!("the folder was locked twice")
        };
        assert_eq!(holder, format!("process {}", std::process::id()));
        drop(held);
        lock(&layout).expect("a free folder");
    }

    #[test]
    fn inherited_file_descriptor_does_not_keep_the_data_directory_locked() {
        let (_folder, layout) = layout();
        let held = lock(&layout).expect("a free folder").expect("a real disk");
        // Simulate a forked child by duplicating the descriptor. `dup` shares the file lock in the
        // same way as `fork`.
        let inherited = held.0.try_clone().expect("a second descriptor");
        drop(held);
        let _next = lock(&layout).expect("a free folder");
        drop(inherited);
        assert!(matches!(lock(&layout), Err(OpenError::Locked { .. })));
    }
}
