//! Ingresses: stream keys with which encoders publish over WHIP.
//!
//! Each ingress is an entry of the [`crate::catalog`]. The entry has no stream state of
//! its own. An ingress is active while its room has a participant that joined through it.

use std::collections::BTreeMap;
use std::fmt;

use minicbor::{Decode, Encode};

use crate::command::Rejection;
use crate::id::{EntryId, Identity, RoomName};
use crate::limit;
use crate::participant::Participant;
use crate::track::Source;

/// The attribute that names a participant's ingress, as in LiveKit.
pub const ID_ATTRIBUTE: &str = "ingress.ingressID";
/// `livekit.ParticipantInfo.Kind.INGRESS`.
const KIND_INGRESS: i32 = 1;

/// The secret with which an encoder publishes. `Debug` omits it.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Default)]
#[cbor(transparent)]
pub struct StreamKey(pub String);

impl fmt::Debug for StreamKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StreamKey")
    }
}

/// A WHIP ingress.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Ingress {
    /// Server-assigned id.
    #[cbor(n(0), tag(14))]
    pub id: EntryId,
    /// Empty after the deletion.
    #[cbor(n(1), tag(14))]
    pub stream_key: StreamKey,
    /// What the server API has set.
    #[cbor(n(2), tag(14))]
    pub settings: IngressSettings,
}

/// The settings of an ingress. In an update, an empty text or `None` leaves a setting as it is.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct IngressSettings {
    /// The application's name for the ingress.
    #[cbor(n(0), tag(14))]
    pub name: String,
    /// The room to publish in. May be empty until an encoder connects.
    #[cbor(n(1), tag(14))]
    pub room: RoomName,
    /// Identity of the publishing participant.
    #[cbor(n(2), tag(14))]
    pub identity: Identity,
    /// Display name of that participant.
    #[cbor(n(3), tag(14))]
    pub participant_name: String,
    /// Metadata of that participant.
    #[cbor(n(4), tag(14))]
    pub participant_metadata: String,
    /// Name and source of the audio track.
    #[cbor(n(5), tag(14))]
    pub audio: Option<(String, Source)>,
    /// Name and source of the video track.
    #[cbor(n(6), tag(14))]
    pub video: Option<(String, Source)>,
    /// Whether encoders may connect. `None` means true.
    #[cbor(n(7), tag(14))]
    pub is_enabled: Option<bool>,
}

impl Ingress {
    /// Whether `participant` publishes through this ingress.
    #[must_use]
    pub fn has(&self, participant: &Participant) -> bool {
        participant.ingress.as_ref() == Some(&self.id)
    }

    pub(crate) fn redact(&mut self) {
        self.stream_key = StreamKey::default();
        self.settings.participant_metadata = String::new();
    }
}

impl IngressSettings {
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        let tracks = self.audio.iter().chain(&self.video);
        let names = [
            &self.name,
            &self.room.0,
            &self.identity.0,
            &self.participant_name,
        ];
        for name in names.into_iter().chain(tracks.map(|(name, _)| name)) {
            limit::check_name("bytes of a name", name)?;
        }
        limit::check_metadata(&self.participant_metadata)
    }

    pub(crate) fn update(&mut self, given: &Self) {
        for (own, given) in [
            (&mut self.name, &given.name),
            (&mut self.room.0, &given.room.0),
            (&mut self.identity.0, &given.identity.0),
            (&mut self.participant_name, &given.participant_name),
            (&mut self.participant_metadata, &given.participant_metadata),
        ] {
            if !given.is_empty() {
                own.clone_from(given);
            }
        }
        self.audio = given.audio.clone().or(self.audio.take());
        self.video = given.video.clone().or(self.video.take());
        self.is_enabled = given.is_enabled.or(self.is_enabled);
    }
}

/// Returns the ingress that a join of this kind and with these attributes names.
pub(crate) fn id_of(kind: i32, attributes: &BTreeMap<String, String>) -> Option<EntryId> {
    let id = attributes.get(ID_ATTRIBUTE)?;
    if kind != KIND_INGRESS {
        return None;
    }
    Some(id.as_str().into())
}
