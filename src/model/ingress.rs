//! Ingresses: stream keys with which encoders publish, and URLs that a worker pulls.
//!
//! Each ingress is an entry of the [`crate::catalog`], which has no stream state. A WHIP stream to a node is
//! active while its room has the participant. A worker's stream is an [`crate::operation`].

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};

use crate::command::Rejection;
use crate::id::{EntryId, Identity, Region, RoomName};
use crate::limit;
use crate::participant::Participant;
use crate::sealed::Sealed;
use crate::track::Source;

/// The attribute that names a participant's ingress, as in LiveKit.
pub const ID_ATTRIBUTE: &str = "ingress.ingressID";
/// `livekit.ParticipantInfo.Kind.INGRESS`.
const KIND_INGRESS: i32 = 1;

/// An ingress.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Ingress {
    /// Server-assigned id.
    #[cbor(n(0), tag(14))]
    pub id: EntryId,
    /// A `livekit.IngressInfo` with the stream key or the URL, and without the participant's metadata.
    #[cbor(n(1), tag(17))]
    pub sealed: Sealed,
    /// What the server API has set.
    #[cbor(n(2), tag(14))]
    pub settings: IngressSettings,
    /// The region to which a worker's streams belong.
    #[cbor(n(3), tag(17))]
    pub region: Region,
}

/// The settings of an ingress that are no secret.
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
}

impl IngressSettings {
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        let tracks = self.audio.iter().chain(&self.video);
        let names = [
            &self.name,
            self.room.name(),
            self.identity.as_str(),
            &self.participant_name,
        ];
        for name in names
            .into_iter()
            .chain(tracks.map(|(name, _)| name.as_str()))
        {
            limit::check_name("bytes of a name", name)?;
        }
        limit::check_metadata(&self.participant_metadata)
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
