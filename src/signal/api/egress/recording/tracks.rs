//! Finds the track that names a recording's file, and chooses the tracks that it takes.

use std::collections::BTreeMap;

use flotilla_model::id::TrackSid;
use flotilla_model::participant::Participant;
use flotilla_model::recording::RecordedTrack;
use flotilla_model::room::Room;
use flotilla_model::routing::is_subscribed;
use flotilla_model::track::{Encryption, Kind, Source, Track};
use livekit_protocol::participant_info::Kind as ParticipantKind;

use super::names::is_supported;
use super::{ABILITIES, AudioMixing, Content, Plan};
use crate::api::{ApiError, Code};

/// Maximum number of tracks in a mix. Muted ones give way first, and then those of the participants with most.
const TRACKS_MAX: usize = 128;

/// The result of [`Plan::find_track`].
#[derive(PartialEq, Eq, Debug)]
pub enum Search {
    /// The room lacks this track or participant, such as `track TR_a`.
    Absent(String),
    /// The participant has published nothing yet, or the recording is a mix.
    Unpublished,
    /// The participant has only this audio. A camera often follows within a second.
    LacksVideo(RecordedTrack),
    /// The video, or else the audio.
    Complete(RecordedTrack),
}

/// The tracks that a recording takes now.
#[derive(Debug, Default)]
pub struct Selection<'a> {
    /// Each with its lower-case MIME type. With two channels, the flag says whether it is on the right one.
    pub tracks: Vec<(&'a Track, &'a str, Option<bool>)>,
    /// Why tracks are left out.
    pub problems: Vec<String>,
}

fn mime_of(track: &Track) -> Option<&str> {
    Some(track.codecs.first()?.mime.as_str()).filter(|mime| !mime.is_empty())
}

impl Content {
    /// Returns the tracks that the request names.
    fn named_tracks(&self) -> Vec<&TrackSid> {
        match self {
            Self::Track(sid) => vec![sid],
            Self::Composite { audio, video } => audio.iter().chain(video).collect(),
            Self::Mix(..) | Self::Participant(..) => Vec::new(),
        }
    }

    fn includes(&self, publisher: &Participant, track: &Track) -> bool {
        match self {
            Self::Mix(..) => track.kind == Kind::Audio,
            Self::Participant(identity, wants_screen) => {
                let is_screen =
                    matches!(track.source, Source::ScreenShare | Source::ScreenShareAudio);
                publisher.identity == *identity && is_screen == *wants_screen
            }
            Self::Track(sid) => track.sid == *sid,
            Self::Composite { audio, video } => {
                let named = if track.kind == Kind::Audio {
                    audio
                } else {
                    video
                };
                named.as_ref() == Some(&track.sid)
            }
        }
    }

    /// Whether `room` still has something to record.
    pub(super) fn exists_in(&self, room: &Room) -> bool {
        match self {
            Self::Mix(..) => true,
            Self::Participant(identity, _) => room.participants.contains_key(identity),
            _ => (self.named_tracks().iter()).any(|sid| room.track(sid).is_some()),
        }
    }
}

impl Plan {
    /// Looks for the track whose publisher and codec name the file. A track counts once its codec is negotiated.
    ///
    /// # Errors
    /// Nodes do not record that codec.
    pub fn find_track(&self, room: &Room) -> Result<Search, ApiError> {
        match &self.content {
            Content::Mix(..) => return Ok(Search::Unpublished),
            Content::Participant(identity, _) if !self.content.exists_in(room) => {
                return Ok(Search::Absent(format!("participant {identity}")));
            }
            _ => {}
        }
        let ready = Vec::from_iter(room.tracks().filter_map(|(publisher, track)| {
            let is_wanted = track.announced && self.content.includes(publisher, track);
            let mime = mime_of(track)?;
            // A camera with another codec must not keep a participant's audio from being recorded.
            let is_left_out =
                matches!(self.content, Content::Participant(..)) && !is_supported(mime);
            (is_wanted && !is_left_out).then_some((publisher, track, mime))
        }));
        let mut named = self.content.named_tracks().into_iter();
        if let Some(sid) = named.find(|sid| ready.iter().all(|(_, track, _)| track.sid != **sid)) {
            return Ok(Search::Absent(format!("track {sid}")));
        }
        let Some((publisher, track, mime)) = ready
            .iter()
            .min_by_key(|(_, track, _)| track.kind == Kind::Audio)
        else {
            return Ok(Search::Unpublished);
        };
        if !is_supported(mime) {
            let text = format!("{mime} is not supported. {ABILITIES}");
            return Err(ApiError::new(Code::InvalidArgument, text));
        }
        let found = RecordedTrack {
            publisher: publisher.identity.clone(),
            source: track.source,
            mime: (*mime).to_owned(),
        };
        Ok(match (&self.content, track.kind) {
            (Content::Participant(..), Kind::Audio) => Search::LacksVideo(found),
            _ => Search::Complete(found),
        })
    }

    /// Chooses the tracks for `recorder`, and updates the alternating `channels`. A new track gets the emptier one.
    ///
    /// `video` is the file's video track so far, with its MIME type. It stays while it exists, and its codec always.
    pub fn select<'a>(
        &self,
        (room, recorder): (&'a Room, &Participant),
        channels: &mut BTreeMap<TrackSid, bool>,
        video: &mut Option<(Option<TrackSid>, String)>,
    ) -> Selection<'a> {
        let mut wanted = Vec::from_iter(room.tracks().filter(|(publisher, track)| {
            is_subscribed(recorder, publisher, track) && self.content.includes(publisher, track)
        }));
        let current = video.as_ref().and_then(|(sid, _)| sid.clone());
        wanted.sort_by_key(|(publisher, track)| {
            (
                track.muted,
                current.as_ref() != Some(&track.sid),
                publisher.joined_at,
            )
        });
        let mut counts = BTreeMap::<_, usize>::new();
        wanted.sort_by_cached_key(|(publisher, track)| {
            let count = counts.entry(&publisher.identity).or_default();
            *count += 1;
            (track.muted, *count)
        });
        channels.retain(|sid, _| room.track(sid).is_some());
        let mut selection = Selection::default();
        let mut has_video = false;
        for (publisher, track) in wanted {
            let Some(mime) = mime_of(track) else {
                continue;
            };
            let is_video = track.kind != Kind::Audio;
            // A publisher's backup codec may become its primary one.
            let has_codec =
                |(_, first): &(_, String)| track.codecs.iter().any(|one| one.mime == *first);
            let fits = video.as_ref().map_or(is_supported(mime), has_codec);
            let problem = if track.encryption != Encryption::None {
                "is end-to-end encrypted, and cannot be recorded"
            } else if is_video && !fits && !matches!(self.content, Content::Track(_)) {
                "has a video codec that this file cannot take"
            } else if is_video && has_video || selection.tracks.len() >= TRACKS_MAX {
                if track.muted {
                    continue;
                }
                "is left out, because a file takes one video and mixes 128 tracks"
            } else {
                if is_video {
                    has_video = true;
                    video.get_or_insert_with(|| (None, mime.to_owned())).0 =
                        Some(track.sid.clone());
                }
                let is_right = self.channel(publisher, track, channels);
                selection.tracks.push((track, mime, is_right));
                continue;
            };
            selection
                .problems
                .push(format!("track {} {problem}", track.sid));
        }
        selection
    }

    /// Returns whether a track is on the right channel. `None` means both.
    fn channel(
        &self,
        publisher: &Participant,
        track: &Track,
        channels: &mut BTreeMap<TrackSid, bool>,
    ) -> Option<bool> {
        match self.content {
            Content::Mix(AudioMixing::DualChannelAgent, _) => {
                Some(publisher.kind != ParticipantKind::Agent as i32)
            }
            Content::Mix(AudioMixing::DualChannelAlternate, _) => {
                let is_left_fuller =
                    2 * channels.values().filter(|is_right| **is_right).count() < channels.len();
                Some(*channels.entry(track.sid.clone()).or_insert(is_left_fuller))
            }
            _ => None,
        }
    }
}
