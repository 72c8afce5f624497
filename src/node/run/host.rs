//! What a node does for its container or service manager: it leaves root, finds a writable folder, and reports its start.

use std::os::unix::fs::{MetadataExt as _, lchown};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, io};

use anyhow::Context as _;
use flotilla_config::{Config, ConfigError, HOME_VARIABLE, Persistence};
use tempfile::TempDir;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::data_dir::{DataDir, create_folder};

/// The environment variable with the id of the user and group that replace root. The image sets it.
const USER_VARIABLE: &str = "FLOTILLA_UID";

/// How long systemd waits for a node that needs other nodes. Its operator may start them one after the other.
const FIRST_START_WAIT: Duration = Duration::from_secs(3);
/// The same for a member, whose restart should end only when it serves again.
const RESTART_WAIT: Duration = Duration::from_secs(30);
/// Interval at which `key_file` is read.
const KEYS_INTERVAL: Duration = Duration::from_secs(2);

/// Changes all threads from root to the user in [`USER_VARIABLE`], and gives that user the data directory.
/// The ports must be open, and root's files read.
#[expect(
    unsafe_code,
    reason = "the standard library changes only the user of a child process"
)]
pub(super) fn leave_root(config: &Config) -> anyhow::Result<()> {
    let Ok(id) = env::var(USER_VARIABLE) else {
        return Ok(());
    };
    let id: u32 = id
        .parse()
        .with_context(|| format!("{USER_VARIABLE} must be a number"))?;
    if id == 0 || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    // SAFETY: the only pointer is that of an empty list.
    let may_change = unsafe {
        libc::setgroups(0, std::ptr::null()) == 0 && libc::seteuid(id) == 0 && libc::seteuid(0) == 0
    };
    if !may_change {
        warn!(
            "this node stays root, because it lacks CAP_SETUID or CAP_SETGID; start it as user {id}"
        );
        return Ok(());
    }
    let data = &config.data_dir;
    // A mounted folder belongs to root, and so does what `cluster init` has written. Other files are not ours to take.
    let is_new = || {
        // The user must be able to enter new parents.
        data.parent()
            .map_or(Ok(()), fs::create_dir_all)
            .and_then(|()| create_folder(data))
            .and_then(|()| fs::read_dir(data))
            .is_ok_and(|mut entries| {
                entries.all(|one| one.is_ok_and(|one| one.file_name() == "lost+found"))
            })
    };
    if config.persistence != Persistence::Never
        && (DataDir::stored_node(data).is_some() || is_new())
        && give_to(id, data).is_err()
    {
        // Without CAP_CHOWN, the user can still create a new directory in the volume.
        let _ = fs::remove_dir(data);
    }
    // SAFETY: the calls take numbers.
    if unsafe { libc::setgid(id) != 0 || libc::setuid(id) != 0 } {
        return Err(io::Error::last_os_error())
            .with_context(|| format!("cannot change to user {id}"));
    }
    info!(user = id, "the ports are open, so this node has left root");
    Ok(())
}

/// Changes the owner of a tree, without following links.
fn give_to(id: u32, path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            give_to(id, &entry?.path())?;
        }
    }
    if metadata.uid() == id {
        Ok(())
    } else {
        lchown(path, Some(id), Some(id))
    }
}

/// Returns the folder that replaces the data directory, if the node's state is temporary.
pub(super) fn temporary_state(config: &Config) -> anyhow::Result<Option<TempDir>> {
    match config.persistence {
        Persistence::Required => return Ok(None),
        // An existing directory may have state, so the node must use it or fail.
        Persistence::IfWritable => match create_folder(&config.data_dir) {
            Ok(()) => return Ok(None),
            Err(error) if may_have_state(&config.data_dir) => {
                return Err(error).context(format!(
                    "cannot reach {}, which may have this node's state; mount its disk, or run as its owner (10001 in the image)",
                    config.data_dir.display()
                ));
            }
            Err(error) => warn!(
                path = %config.data_dir.display(), %error,
                "cannot create the data directory, so this node's state is temporary: a restart loses rooms and \
                 revocations, and SIP trunks and ingresses need redis; set cluster.data_dir to a writable folder"
            ),
        },
        Persistence::Never => {}
    }
    // A container with a read-only file system still has one of the last two.
    let parents = [
        Some(env::temp_dir()),
        env::var_os(HOME_VARIABLE).map(PathBuf::from),
        Some("/dev/shm".into()),
    ];
    let folder = parents
        .into_iter()
        .flatten()
        .find_map(|parent| TempDir::with_prefix_in("flotilla-", parent).ok());
    folder
        .map(Some)
        .context("no folder is writable, not even a temporary one: set cluster.data_dir or TMPDIR")
}

/// Whether a folder that cannot be created is in a private volume, or behind a link to a missing disk.
fn may_have_state(folder: &Path) -> bool {
    let is_broken_link = |one: &Path| one.is_symlink() && !one.exists();
    folder.is_absolute() && folder.try_exists().is_err() || folder.ancestors().any(is_broken_link)
}

/// Checks that the node can write to `recording.directory`, or create it.
pub(super) fn check_recording_directory(config: &Config) -> anyhow::Result<()> {
    let Some(directory) = &config.services.recording.directory else {
        return Ok(());
    };
    let existing = directory
        .ancestors()
        .find(|one| one.exists())
        .unwrap_or(directory);
    match tempfile::tempfile_in(existing) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            let reason = format!(
                "{} is read-only. Under systemd, add it to `ReadWritePaths` with `systemctl edit flotilla`. In a container, mount a volume there",
                directory.display()
            );
            return Err(ConfigError::Value {
                path: "recording.directory".to_owned(),
                reason,
            }
            .into());
        }
        // An operator can correct the other causes while the node runs.
        Err(error) => {
            warn!(path = %directory.display(), %error, "cannot write to recording.directory, so recordings to files fail")
        }
    }
    Ok(())
}

/// Reports each change of `key_file`. Kubernetes updates a mounted Secret without any signal.
pub(super) async fn watch_keys(path: PathBuf, changed: watch::Sender<()>) {
    let read = async || tokio::fs::read(&path).await.map_err(|error| error.kind());
    let mut known = read().await;
    let mut interval = flotilla_raft::interval::aligned_interval(KEYS_INTERVAL);
    let mut previous = known.clone();
    loop {
        interval.tick().await;
        let current = read().await;
        // A file that is still being written could lack a key.
        if current == previous && current != known {
            match &current {
                Ok(_) => changed.send_replace(()),
                Err(error) => {
                    warn!(path = %path.display(), %error, "cannot read key_file any more; the known keys stay valid")
                }
            }
            known = current.clone();
        }
        previous = current;
    }
}

/// Ends systemd's wait if the start needs other nodes, and shows `activity` as the status. Returns when the start has ended.
pub(super) async fn report_slow_start(is_member: bool, mut activity: watch::Receiver<String>) {
    tokio::time::sleep(if is_member {
        RESTART_WAIT
    } else {
        FIRST_START_WAIT
    })
    .await;
    while activity.has_changed().is_ok() {
        notify(&format!(
            "READY=1\nSTATUS=starting: {}",
            *activity.borrow_and_update()
        ));
        let _ = activity.changed().await;
    }
}

/// Sends a state such as `READY=1` to systemd, if that has started the node (sd_notify(3)).
pub(super) fn notify(state: &str) {
    if let Some(path) = env::var_os("NOTIFY_SOCKET")
        && let Err(error) =
            UnixDatagram::unbound().and_then(|socket| socket.send_to(state.as_bytes(), path))
    {
        warn!(%error, "cannot reach the service manager");
    }
}
