//! Tells the client its own connection quality, and that of the participants it subscribes to.
//!
//! The media engine measures each peer connection. The worse of the client's connections decides.
//! An entry is sent when it is first known and when its level changes, and again after a resume.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::id::{ParticipantSid, TrackSid};
use flotilla_model::media::{ConnectionQuality, QualityLevel};
use livekit_protocol as proto;
use proto::signal_response::Message;

use super::core::Core;
use super::live::Live;
use crate::media::{self, Target};

/// Time from the first established peer connection to the client's first entry about itself.
const FIRST_AFTER: Duration = Duration::from_secs(3);
/// The same on a new home. The client keeps its former entry until the engine has measured.
const FIRST_AFTER_MOVE: Duration = Duration::from_secs(7);

#[derive(Debug, Default)]
pub(super) struct Qualities {
    publisher: ConnectionQuality,
    subscriber: ConnectionQuality,
    /// The entries that the client has, or gets when it resumes.
    sent: BTreeMap<ParticipantSid, ConnectionQuality>,
    first_at: Option<Instant>,
}

impl Qualities {
    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.first_at
    }

    pub(super) fn handle_connected(&mut self, core: &Core, has_moved: bool) {
        if !self.sent.contains_key(&core.sid) {
            self.first_at.get_or_insert(
                core.now
                    + if has_moved {
                        FIRST_AFTER_MOVE
                    } else {
                        FIRST_AFTER
                    },
            );
        }
    }

    pub(super) fn handle_timeout(&mut self, core: &mut Core) {
        if self.first_at.take_if(|at| *at <= core.now).is_some() {
            self.update(core, core.sid.clone(), self.publisher.min(self.subscriber));
        }
    }

    pub(super) fn handle_own(
        &mut self,
        core: &mut Core,
        target: Target,
        quality: ConnectionQuality,
    ) {
        // A node without its lease is the likely cause of the silence. livekit-client would leave
        // the room after 10 s of `LOST`.
        let quality = if core.lease_expired {
            quality.max(ConnectionQuality::WORST)
        } else {
            quality
        };
        match target {
            Target::Publisher => self.publisher = quality,
            Target::Subscriber => self.subscriber = quality,
        }
        let own = self.publisher.min(self.subscriber);
        core.media(media::Command::SetConnectionQuality(own));
        self.update(core, core.sid.clone(), own);
    }

    pub(super) fn forget(&mut self, participant: &ParticipantSid) {
        self.sent.remove(participant);
    }

    /// Sends all entries again, because the client may have missed some.
    pub(super) fn repeat(&self, core: &mut Core) {
        send(core, self.sent.iter());
    }

    fn update(&mut self, core: &mut Core, participant: ParticipantSid, quality: ConnectionQuality) {
        if self.sent.get(&participant).map(|sent| sent.level()) != Some(quality.level()) {
            send(core, [(&participant, &quality)].into_iter());
            self.sent.insert(participant, quality);
        }
    }
}

impl Live {
    pub(super) fn handle_publisher_quality(
        &mut self,
        core: &mut Core,
        track: &TrackSid,
        quality: ConnectionQuality,
    ) {
        if let Some((publisher, _)) = self.room.track(track)
            && self.subscribed.contains(track)
            && self.is_visible(core, publisher)
        {
            self.qualities.update(core, publisher.sid.clone(), quality);
        }
    }
}

fn send<'a>(
    core: &mut Core,
    entries: impl Iterator<Item = (&'a ParticipantSid, &'a ConnectionQuality)>,
) {
    let updates = entries.map(|(sid, quality)| proto::ConnectionQualityInfo {
        participant_sid: sid.to_string(),
        quality: match quality.level() {
            // Clients know `LOST` from protocol 11.
            QualityLevel::Lost if core.protocol >= 11 => proto::ConnectionQuality::Lost,
            QualityLevel::Lost | QualityLevel::Poor => proto::ConnectionQuality::Poor,
            QualityLevel::Good => proto::ConnectionQuality::Good,
            QualityLevel::Excellent => proto::ConnectionQuality::Excellent,
        } as i32,
        score: quality.opinion_score(),
    });
    let updates: Vec<_> = updates.collect();
    if !updates.is_empty() {
        core.reply(Message::ConnectionQuality(proto::ConnectionQualityUpdate {
            updates,
        }));
    }
}
