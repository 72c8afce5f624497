//! Limits what a participant's tracks, names and bitrate can take from other recordings, and from the node's disk.

use std::time::Duration;

use flotilla_model::State;
use flotilla_model::cluster::NodeState;
use flotilla_model::operation::{Operation, Recorded, Stage};
use flotilla_model::participant::Participant;
use flotilla_model::recording::MIX_COST;

use super::plan::Refusal;
use crate::api::{ApiError, Code};
use crate::config::{RECORDED_TRACKS_MAX, RecordingConfig};

/// LiveKit's end reason, and its error, for `EGRESS_LIMIT_REACHED`.
pub const LIMIT_REACHED: &str = "Session limit reached";
const NO_FREE_NODE: Refusal = "all have reached `recording.max_per_node`";
const PARTICIPANT_IS_FULL: Refusal = "16 other tracks of its publisher are recorded";
const ROOM_IS_FULL: Refusal = "its room has half of what `recording.max_per_node` allows";
/// The bounds of the default reserve. A node's pressure rises below 64 MiB.
const RESERVE_BYTES: [u64; 2] = [128 << 20, 2 << 30];
/// The spare bytes that a recording needs to begin, without and with video. So no successor takes what audio needs.
const START_BYTES: [u64; 2] = [32 << 20, 128 << 20];
/// A recording ends if the spare bytes would not last it this long. So the one that fills a disk ends first.
const DISK_HORIZON_SECONDS: u64 = 300;
/// The shortest time over which a bitrate is averaged, because video begins with a key frame.
const AVERAGE_SECONDS_MIN: u64 = 10;

/// The space of a file system, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Disk {
    /// What any user can still write.
    pub free: u64,
    /// The whole file system.
    pub size: u64,
}

impl Disk {
    /// Returns the free bytes above the reserve, which is for the Raft log and other programs.
    #[must_use]
    pub fn spare_bytes(self, config: &RecordingConfig) -> u64 {
        (self.free).saturating_sub(config.min_free_bytes.unwrap_or(self.default_reserve()))
    }

    /// Whether the disk of the data directory takes a file of a spool. A setting can only raise its reserve.
    #[must_use]
    pub fn can_spool(self, bytes: usize, config: &RecordingConfig) -> bool {
        let reserve = (self.default_reserve()).max(config.min_free_bytes.unwrap_or(0));
        self.free.saturating_sub(reserve) >= bytes as u64
    }

    fn default_reserve(self) -> u64 {
        let [least, most] = RESERVE_BYTES;
        (self.size / 10).clamp(least, most)
    }
}

/// How far a node has come with its part.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// The size of the part.
    pub bytes: u64,
    /// The length of the part.
    pub duration: Duration,
    /// Whether the file takes video.
    pub has_video: bool,
    /// The time since the egress's first packet.
    pub age: Duration,
    /// The result of [`Disk::spare_bytes`]. `None` for a store.
    pub spare_bytes: Option<u64>,
}

impl Progress {
    /// Returns the end reason, if the recording has reached a limit.
    ///
    /// # Errors
    /// Returns `resource_exhausted` if the disk has no room for it.
    pub fn check(self, config: &RecordingConfig) -> Result<Option<&'static str>, ApiError> {
        let needed = match self.bytes {
            0 => START_BYTES[usize::from(self.has_video)],
            bytes => {
                bytes / self.duration.as_secs().max(AVERAGE_SECONDS_MIN) * DISK_HORIZON_SECONDS
            }
        };
        if self.spare_bytes.is_some_and(|spare| spare <= needed) {
            let text =
                "the disk of `recording.directory` is nearly full; see `recording.min_free_mb`";
            return Err(ApiError::new(Code::ResourceExhausted, text));
        }
        let is_too_long = config.max_duration.is_some_and(|limit| self.age >= limit);
        Ok((is_too_long || self.bytes >= config.max_file_bytes).then_some(LIMIT_REACHED))
    }
}

/// Whether a refusal ends when other recordings do.
pub(in crate::api) fn is_temporary(refusal: Refusal) -> bool {
    [NO_FREE_NODE, PARTICIPANT_IS_FULL, ROOM_IS_FULL].contains(&refusal)
}

/// Chooses the node for a new recording.
pub(super) fn place(
    state: &State,
    config: &RecordingConfig,
    egress: &Operation,
) -> Result<flotilla_model::id::NodeId, Refusal> {
    let free = state.free_recording_nodes(egress, config.max_per_node);
    let node = *free.first().ok_or(NO_FREE_NODE)?;
    // A backend chooses how many other egresses there are, and a participant does not.
    let is_of_publisher = |one: &&std::sync::Arc<Operation>| {
        (one.automatic.as_ref()).is_some_and(|automatic| automatic.recorded != Recorded::Room)
    };
    let Some(pending) = state.operation(&egress.id).filter(is_of_publisher) else {
        return Ok(node);
    };
    let publisher = publisher_of(state, pending).ok_or("its track or participant is gone")?;
    let open = state.open_operations();
    // Earlier pending ones count too, because the leader starts all of them at once.
    let own = open.values().filter(|other| {
        let is_earlier = (other.written_at, &other.id) < (pending.written_at, &pending.id);
        let counts = match other.stage {
            Stage::Pending(..) => is_earlier,
            _ => other.recording.is_some() && other.stage < Stage::Ending,
        };
        counts
            && other.room == egress.room
            && publisher_of(state, other)
                .is_some_and(|theirs| theirs.identity == publisher.identity)
    });
    if own.count() >= RECORDED_TRACKS_MAX {
        return Err(PARTICIPANT_IS_FULL);
    }
    let others = state.other_recordings(egress);
    let of_room = others.iter().filter(|other| other.room == egress.room);
    let cost: usize = of_room
        .filter_map(|other| Some(other.recording.as_ref()?.cost()))
        .sum();
    let nodes = state.nodes.values();
    let serving = nodes
        .filter(|node| node.state == NodeState::Serving)
        .count();
    if cost >= config.max_per_node.saturating_mul(serving * MIX_COST) / 2 {
        return Err(ROOM_IS_FULL);
    }
    Ok(node)
}

/// Returns the participant whose track has caused an automatic egress.
fn publisher_of<'a>(state: &'a State, egress: &Operation) -> Option<&'a Participant> {
    let room = state.rooms.get(&egress.room)?;
    match &egress.automatic.as_ref()?.recorded {
        Recorded::Room => None,
        Recorded::Participant(_, sid) => Some(room.participants.with_sid(sid)?),
        Recorded::Track(sid) => Some(room.track(sid)?.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    #[test]
    fn reserve_grows_with_the_disk_within_bounds() {
        let config = RecordingConfig::default();
        for (size, reserve) in [
            (500 * MB, 128 << 20),
            (8000 * MB, 800 * MB),
            (900_000 * MB, 2 << 30),
        ] {
            assert_eq!(
                Disk { free: size, size }.spare_bytes(&config),
                size - reserve
            );
        }
    }

    #[test]
    fn no_setting_lets_a_spool_take_the_reserve_of_the_log() {
        let disk = Disk {
            free: 900 * MB,
            size: 8000 * MB,
        };
        for (setting, room) in [
            (None, 100 * MB),
            (Some(0), 100 * MB),
            (Some(890 * MB), 10 * MB),
        ] {
            let config = RecordingConfig {
                min_free_bytes: setting,
                ..RecordingConfig::default()
            };
            let takes = [room, room + 1].map(|bytes| disk.can_spool(bytes as usize, &config));
            assert_eq!(takes, [true, false]);
        }
    }

    #[test]
    fn video_ends_before_audio_on_a_disk_that_fills() {
        let continues = |bytes, spare| {
            let progress = Progress {
                bytes,
                duration: Duration::from_secs(60),
                spare_bytes: Some(spare),
                ..Progress::default()
            };
            progress.check(&RecordingConfig::default()).is_ok()
        };
        let [new, audio, video] = [0, MB, 60 * MB];
        for (spare, expected) in [
            (400 * MB, [true, true, true]),
            (200 * MB, [true, true, false]),
            (20 * MB, [false, true, false]),
            (0, [false; 3]),
        ] {
            assert_eq!(
                [new, audio, video].map(|bytes| continues(bytes, spare)),
                expected
            );
        }
    }

    #[test]
    fn size_or_age_ends_a_recording() {
        let config = RecordingConfig {
            max_file_bytes: 10,
            max_duration: Some(Duration::from_secs(10)),
            ..RecordingConfig::default()
        };
        for (bytes, seconds, has_ended) in [(9, 9, false), (10, 9, true), (9, 10, true)] {
            let progress = Progress {
                bytes,
                age: Duration::from_secs(seconds),
                ..Progress::default()
            };
            assert_eq!(
                progress.check(&config),
                Ok(has_ended.then_some(LIMIT_REACHED))
            );
        }
    }
}
