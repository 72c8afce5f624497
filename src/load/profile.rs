//! The profiles: the size of the rooms, and what their participants publish.

use anyhow::{Result, bail, ensure};
use serde::Serialize;

use crate::Arguments;

/// The load of one run.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Profile {
    pub(crate) name: String,
    pub(crate) rooms: u32,
    /// Participants in each room.
    pub(crate) size: u32,
    /// How many participants of each room publish. The others may only subscribe.
    pub(crate) publishers: u32,
    /// Bitrate of each publisher's camera, or `None` for audio only.
    pub(crate) video_kbps: Option<u32>,
    /// Joins per second, or `None` for all at once.
    pub(crate) join_rate: Option<u32>,
    /// Set if the rooms begin and end during the run.
    pub(crate) calls: Option<Calls>,
    /// Reliable messages per second of each publisher.
    pub(crate) message_rate: Option<u32>,
    /// RPCs per second of each publisher.
    pub(crate) rpc_rate: Option<u32>,
}

/// Short calls that begin at a fixed rate.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Calls {
    pub(crate) per_second: u32,
    /// Duration of a call, from the time at which both hear each other.
    pub(crate) seconds: u32,
}

impl Calls {
    /// Returns the time after which as many calls end as begin.
    pub(crate) const fn warm_up_seconds(self) -> u32 {
        self.seconds + 2
    }
}

impl Profile {
    pub(crate) fn of(arguments: &Arguments) -> Result<Self> {
        let calls = (arguments.profile == "calls").then(|| Calls {
            per_second: arguments.call_rate.unwrap_or(10),
            seconds: arguments.call_seconds.unwrap_or(2),
        });
        ensure!(
            calls.is_some() || arguments.call_rate.or(arguments.call_seconds).is_none(),
            "--call-rate and --call-seconds need the profile calls"
        );
        ensure!(
            calls.is_none()
                || arguments
                    .rooms
                    .or(arguments.size)
                    .or(arguments.join_rate)
                    .is_none(),
            "the profile calls takes --call-rate, and not --rooms, --size or --join-rate"
        );
        let call_count = calls.map_or(0, |calls| {
            calls
                .per_second
                .saturating_mul(calls.warm_up_seconds().saturating_add(arguments.seconds))
        });
        let (rooms, size, is_broadcast, video_kbps, join_rate) = match arguments.profile.as_str() {
            "voice" => (50, 2, false, None, Some(20)),
            "calls" => (call_count, 2, false, None, None),
            "meeting" => (4, 6, false, Some(800), Some(20)),
            "livestream" => (1, 101, true, Some(1500), Some(20)),
            "flash-crowd" => (1, 201, true, Some(500), None),
            other => {
                bail!(
                    "unknown profile `{other}`: use voice, calls, meeting, livestream or flash-crowd"
                )
            }
        };
        ensure!(
            calls.is_none() && !is_broadcast
                || arguments.message_rate.or(arguments.rpc_rate).is_none(),
            "--message-rate and --rpc-rate need the profile voice or meeting"
        );
        let size = arguments.size.unwrap_or(size);
        Ok(Self {
            name: arguments.profile.clone(),
            rooms: arguments.rooms.unwrap_or(rooms),
            size,
            publishers: if is_broadcast { 1 } else { size },
            video_kbps: arguments.video_kbps.or(video_kbps),
            join_rate: arguments.join_rate.or(join_rate),
            calls,
            message_rate: arguments.message_rate,
            rpc_rate: arguments.rpc_rate,
        })
    }

    pub(crate) const fn participants(&self) -> u64 {
        self.rooms as u64 * self.size as u64
    }

    /// Returns the number of tracks that the participant with this `seat` of a room receives.
    pub(crate) fn subscriptions(&self, seat: u32) -> usize {
        let others = self.publishers - u32::from(seat < self.publishers);
        others as usize * (1 + usize::from(self.video_kbps.is_some()))
    }
}
