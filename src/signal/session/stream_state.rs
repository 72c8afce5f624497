//! Tells the client when a subscribed video track is active.
//!
//! With adaptive stream, livekit-client then disables a track that no element shows. It ignores the
//! update until it has the track, so the session repeats the update until settings arrive.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use flotilla_model::id::TrackSid;
use flotilla_model::track::Kind;
use livekit_protocol as proto;
use proto::signal_response::Message;

use super::core::Core;
use super::live::Live;

const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
const REPEATS_MAX: u8 = 3;

/// The stream state updates to repeat.
#[derive(Debug, Default)]
pub(super) struct StreamStates {
    /// Ordered by due time.
    repeats: VecDeque<Repeat>,
}

#[derive(Debug)]
struct Repeat {
    track: TrackSid,
    due: Instant,
    left: u8,
}

impl StreamStates {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.repeats.front().map(|repeat| repeat.due)
    }
}

impl Live {
    pub(super) fn handle_subscription_started(&mut self, core: &mut Core, track: TrackSid) {
        self.send_stream_state(core, track, REPEATS_MAX);
    }

    pub(super) fn repeat_stream_states(&mut self, core: &mut Core) {
        let now = core.now;
        while let Some(repeat) = self
            .stream_states
            .repeats
            .pop_front_if(|one| one.due <= now)
        {
            if self.subscribed.awaits_settings(&repeat.track) {
                self.send_stream_state(core, repeat.track, repeat.left - 1);
            }
        }
    }

    fn send_stream_state(&mut self, core: &mut Core, track: TrackSid, repeats: u8) {
        let found = self.room.track(&track);
        let Some((publisher, _)) = found.filter(|(_, track)| track.kind == Kind::Video) else {
            return;
        };
        core.reply(Message::StreamStateUpdate(proto::StreamStateUpdate {
            stream_states: vec![proto::StreamStateInfo {
                participant_sid: publisher.sid.to_string(),
                track_sid: track.to_string(),
                state: proto::StreamState::Active as i32,
            }],
        }));
        if repeats > 0 && self.subscribed.awaits_settings(&track) {
            self.stream_states.repeats.push_back(Repeat {
                track,
                due: core.now + REPEAT_INTERVAL,
                left: repeats,
            });
        }
    }
}
