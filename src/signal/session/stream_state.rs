//! Tells the client when a subscribed video track is active, or paused for lack of bandwidth.
//!
//! With adaptive stream, livekit-client disables an active track that no element shows. It ignores the
//! update until it has the track, so the session repeats the update until settings arrive.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use flotilla_model::id::TrackSid;
use flotilla_model::track::Kind;
use livekit_protocol as proto;
use proto::signal_response::Message;

use super::core::Core;
use super::live::Live;

const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
const REPEATS_MAX: u8 = 3;

#[derive(Debug, Default)]
pub(super) struct StreamStates {
    paused: BTreeSet<TrackSid>,
    /// Whether a track has ever paused in this session.
    has_paused: bool,
    /// The updates to repeat, ordered by due time.
    repeats: VecDeque<Repeat>,
}

#[derive(Debug)]
struct Repeat {
    track: TrackSid,
    due: Instant,
    left: u8,
}

impl StreamStates {
    pub(super) fn forget(&mut self, track: &TrackSid) {
        self.paused.remove(track);
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.repeats.front().map(|repeat| repeat.due)
    }
}

impl Live {
    pub(super) fn handle_subscription_started(&mut self, core: &mut Core, track: TrackSid) {
        self.send_stream_state(core, track, REPEATS_MAX);
    }

    pub(super) fn handle_stream_state(
        &mut self,
        core: &mut Core,
        track: TrackSid,
        is_paused: bool,
    ) {
        if !self.subscribed.contains(&track) {
            return;
        }
        self.stream_states.has_paused = true;
        if is_paused {
            self.stream_states.paused.insert(track.clone());
        } else {
            self.stream_states.forget(&track);
        }
        self.send_stream_state(core, track, 0);
    }

    /// Sends every state after a resume, if the client may hold a wrong one. SDKs show a track as
    /// paused until they are told otherwise.
    pub(super) fn resend_stream_states(&mut self, core: &mut Core) {
        if self.stream_states.has_paused || self.me.presence.moves > 0 {
            for track in self.subscribed.tracks().cloned().collect::<Vec<_>>() {
                self.send_stream_state(core, track, 0);
            }
        }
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
                state: if self.stream_states.paused.contains(&track) {
                    proto::StreamState::Paused
                } else {
                    proto::StreamState::Active
                } as i32,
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
