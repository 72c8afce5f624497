//! LiveKit's `RoomService`.
//!
//! Each handler turns a request into a command, a query or a data message. `flotilla-node` executes
//! the resulting [`Call`] and then uses the types here to encode the response.

use flotilla_model::State;
use flotilla_model::command::{Command, Outcome, ParticipantUpdate, Rejection, Reply};
use flotilla_model::extension::ExtensionChange;
use flotilla_model::id::{Identity, ParticipantSid, RoomName, TrackSid, UnixMillis};
use flotilla_model::participant::LeaveReason;
use flotilla_model::room::Room;
use livekit_protocol as proto;
use prost::Message as _;

use super::{ApiError, ApiRequest, Call, Code, Format, check, identity};
use crate::convert;
use crate::data::{DataOut, content};
use crate::id_source::IdSource;
use crate::media::Channel;
use crate::room_config::RoomTemplate;
use crate::session::CommitError;

/// Which response a proposal is answered with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Answer {
    format: Format,
    shape: Shape,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Shape {
    Room(Vec<crate::config::EnabledCodec>),
    DeleteRoom,
    RemoveParticipant,
    Muted,
    Participant,
    Subscriptions,
    /// A move or forward of this identity to this room.
    Arrival(RoomName, Identity),
}

/// A question to the state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Query {
    format: Format,
    what: What,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum What {
    Rooms(Vec<String>, Vec<crate::config::EnabledCodec>),
    Participants(RoomName),
    Participant(RoomName, Identity),
}

/// A message for participants.
#[derive(Clone, PartialEq, Debug)]
pub struct SendData {
    format: Format,
    /// Room.
    pub room: RoomName,
    /// For [`crate::data::Nonces`].
    pub nonce: Option<[u8; 16]>,
    bytes_max: usize,
    request: proto::SendDataRequest,
}

/// The service's methods.
pub const METHODS: &[&str] = &[
    "CreateRoom",
    "ListRooms",
    "DeleteRoom",
    "ListParticipants",
    "GetParticipant",
    "RemoveParticipant",
    "MutePublishedTrack",
    "UpdateParticipant",
    "UpdateSubscriptions",
    "SendData",
    "UpdateRoomMetadata",
    "ForwardParticipant",
    "MoveParticipant",
    "PerformRpc",
];

impl ApiRequest<'_> {
    fn propose(&self, command: Command, shape: Shape) -> Call {
        let format = self.format;
        Call::Propose {
            command,
            after: None,
            answer: Answer { format, shape },
        }
    }

    fn read_state(&self, what: What) -> Call {
        let format = self.format;
        Call::Read(Query { format, what })
    }

    fn room_shape(&self) -> Shape {
        Shape::Room(self.config.enabled_codecs.clone())
    }
}

/// A room that exists takes over what the request says.
pub(super) fn create_room(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    request.require(|video| video.room_create)?;
    let asked: proto::CreateRoomRequest = request.read()?;
    let (name, preset) = (
        request.room_name(asked.name.clone())?,
        asked.room_preset.clone(),
    );
    request.check_metadata(&asked.metadata)?;
    let template = RoomTemplate::from(asked).over(&preset, request.config);
    let template =
        template.map_err(|unknown| ApiError::new(Code::InvalidArgument, unknown.to_string()))?;
    let command = Command::PutRoom {
        create: template.room(name, request.config, ids),
        options: template.options,
    };
    Ok(request.propose(command.with_setup(template.setup), request.room_shape()))
}

/// A move and a forward have the same request, and both have an empty response.
pub(super) fn send_to_room(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    let asked: proto::MoveParticipantRequest = request.read()?;
    let (room, identity) = (
        request.require_admin(&asked.room)?,
        identity(&asked.identity)?,
    );
    request.require(|video| video.destination_room == asked.destination_room)?;
    let destination = request.default_room(asked.destination_room, ids)?;
    if destination.name == room {
        return Err(ApiError::new(
            Code::InvalidArgument,
            "the destination is the participant's own room",
        ));
    }
    let shape = Shape::Arrival(destination.name.clone(), identity.clone());
    let change = Box::new(match request.method {
        "MoveParticipant" => ExtensionChange::Move(destination),
        _ => ExtensionChange::Forward(destination, ids.participant()),
    });
    Ok(request.propose(
        Command::Extend {
            room,
            identity,
            sid: None,
            change,
        },
        shape,
    ))
}

pub(super) fn list_rooms(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    request.require(|video| video.room_list)?;
    let asked: proto::ListRoomsRequest = request.read()?;
    Ok(request.read_state(What::Rooms(
        asked.names,
        request.config.enabled_codecs.clone(),
    )))
}

pub(super) fn delete_room(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    request.require(|video| video.room_create)?;
    let asked: proto::DeleteRoomRequest = request.read()?;
    if asked.room.is_empty() {
        return Err(ApiError::rejected(&Rejection::RoomNotFound));
    }
    let room = RoomName(asked.room);
    Ok(request.propose(Command::DeleteRoom { room }, Shape::DeleteRoom))
}

pub(super) fn list_participants(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    let asked: proto::ListParticipantsRequest = request.read()?;
    let room = request.require_admin(&asked.room)?;
    Ok(request.read_state(What::Participants(room)))
}

pub(super) fn get_participant(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    let asked: proto::RoomParticipantIdentity = request.read()?;
    let room = request.require_admin(&asked.room)?;
    Ok(request.read_state(What::Participant(room, identity(&asked.identity)?)))
}

/// Tokens issued before now are revoked, unless the request names another time; a new one lets the
/// participant in again. They are revoked as well if the participant is not there, which the response says.
pub(super) fn remove_participant(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    let asked: proto::RoomParticipantIdentity = request.read()?;
    let room = request.require_admin(&asked.room)?;
    let identity = identity(&asked.identity)?;
    let seconds = match u64::try_from(asked.revoke_token_ts) {
        Ok(0) | Err(_) => request.now.0 / 1000,
        Ok(seconds) => seconds,
    };
    let leave = |revoke_before| Command::Leave {
        room: room.clone(),
        identity: identity.clone(),
        sid: None,
        reason: LeaveReason::ParticipantRemoved,
        revoke_before,
    };
    let format = request.format;
    Ok(Call::Propose {
        command: leave(None),
        after: Some(leave(Some(UnixMillis(seconds.saturating_mul(1000))))),
        answer: Answer {
            format,
            shape: Shape::RemoveParticipant,
        },
    })
}

pub(super) fn mute_published_track(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    let asked: proto::MuteRoomTrackRequest = request.read()?;
    let room = request.require_admin(&asked.room)?;
    if !asked.muted && !request.config.remote_unmute {
        return Err(ApiError::new(
            Code::FailedPrecondition,
            "remote unmute not enabled",
        ));
    }
    let command = Command::SetTrackMuted {
        room,
        identity: identity(&asked.identity)?,
        track: TrackSid(asked.track_sid),
        muted: asked.muted,
    };
    Ok(request.propose(command, Shape::Muted))
}

pub(super) fn update_participant(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    let asked: proto::UpdateParticipantRequest = request.read()?;
    let room = request.require_admin(&asked.room)?;
    let limits = &request.config.limits;
    request.check_metadata(&asked.metadata)?;
    check("name length", asked.name.len(), limits.name_bytes_max)?;
    let bytes = asked
        .attributes
        .iter()
        .map(|(k, v)| k.len() + v.len())
        .sum();
    check("attribute size", bytes, limits.attributes_bytes_max)?;
    let some = |text: String| (!text.is_empty()).then_some(text);
    let command = Command::UpdateParticipant {
        room,
        identity: identity(&asked.identity)?,
        update: ParticipantUpdate {
            name: some(asked.name),
            metadata: some(asked.metadata),
            attributes: asked.attributes.into_iter().collect(),
            permission: asked.permission.as_ref().map(convert::permission),
        },
    };
    Ok(request.propose(command, Shape::Participant))
}

pub(super) fn update_subscriptions(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    let asked: proto::UpdateSubscriptionsRequest = request.read()?;
    let room = request.require_admin(&asked.room)?;
    let of_participants = asked
        .participant_tracks
        .into_iter()
        .flat_map(|p| p.track_sids);
    let tracks = asked
        .track_sids
        .into_iter()
        .chain(of_participants)
        .take(request.config.limits.tracks_per_request_max)
        .map(|sid| (TrackSid(sid), asked.subscribe))
        .collect();
    let command = Command::UpdateSubscriptions {
        room,
        identity: identity(&asked.identity)?,
        tracks,
    };
    Ok(request.propose(command, Shape::Subscriptions))
}

pub(super) fn update_room_metadata(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    let asked: proto::UpdateRoomMetadataRequest = request.read()?;
    let room = request.require_admin(&asked.room)?;
    request.check_metadata(&asked.metadata)?;
    let command = Command::SetRoomMetadata {
        room,
        metadata: asked.metadata,
    };
    Ok(request.propose(command, request.room_shape()))
}

pub(super) fn send_data(request: &ApiRequest<'_>) -> Result<Call, ApiError> {
    let asked: proto::SendDataRequest = request.read()?;
    let room = request.require_admin(&asked.room)?;
    let nonce = match asked.nonce.len() {
        0 => request.request_id.map(|id| id.0.to_be_bytes()),
        bytes => Some(asked.nonce.as_slice().try_into().map_err(|_| {
            let text = format!("nonce must have 16 bytes or none, not {bytes}");
            ApiError::new(Code::InvalidArgument, text)
        })?),
    };
    Ok(Call::Send(SendData {
        format: request.format,
        room,
        nonce,
        bytes_max: request.config.limits.data_message_bytes_max,
        request: asked,
    }))
}

impl Answer {
    /// Whether a state shows the change. A moved participant's client has to join its new room first.
    #[must_use]
    pub fn is_shown_by(&self, state: &State) -> bool {
        let Shape::Arrival(room, identity) = &self.shape else {
            return true;
        };
        state
            .rooms
            .get(room)
            .is_some_and(|room| room.participants.contains_key(identity))
    }

    /// The response to a proposal's outcome.
    ///
    /// # Errors
    /// An [`ApiError`] that is the response.
    pub fn finish(&self, result: Result<&Reply, &CommitError>) -> Result<Vec<u8>, ApiError> {
        let of_participant = matches!(self.shape, Shape::RemoveParticipant | Shape::Participant);
        let reply = result.map_err(|error| match error {
            CommitError::Rejected(Rejection::RoomNotFound) if of_participant => {
                ApiError::rejected(&Rejection::ParticipantNotFound)
            }
            error => ApiError::from(error),
        })?;
        let format = self.format;
        Ok(match (&self.shape, &reply.outcome) {
            (Shape::Room(codecs), Outcome::Room(room)) => {
                format.write(&convert::room(room, codecs))
            }
            (Shape::Arrival(..), _) => format.write(&proto::MoveParticipantResponse {}),
            (Shape::DeleteRoom, _) => format.write(&proto::DeleteRoomResponse {}),
            (Shape::RemoveParticipant, _) => format.write(&proto::RemoveParticipantResponse {}),
            (Shape::Subscriptions, _) => format.write(&proto::UpdateSubscriptionsResponse {}),
            (Shape::Muted, Outcome::Track(track)) => format.write(&proto::MuteRoomTrackResponse {
                track: Some(convert::track_info(track)),
            }),
            (Shape::Participant, Outcome::Participant(participant)) => {
                format.write(&convert::participant_info(participant))
            }
            (Shape::Room(_) | Shape::Muted | Shape::Participant, _) => {
                let text = "the change had an unexpected outcome";
                return Err(ApiError::new(Code::Internal, text));
            }
        })
    }
}

impl Query {
    /// The response from a state.
    ///
    /// # Errors
    /// `not_found` if the participant asked for is not there.
    pub fn run(&self, state: &State) -> Result<Vec<u8>, ApiError> {
        let format = self.format;
        Ok(match &self.what {
            What::Rooms(names, codecs) => {
                let wanted = |room: &Room| {
                    names.is_empty() || names.iter().any(|name| name == room.name.as_str())
                };
                let rooms = state.rooms.values().filter(|room| wanted(room));
                format.write(&proto::ListRoomsResponse {
                    rooms: rooms.map(|room| convert::room(room, codecs)).collect(),
                })
            }
            What::Participants(room) => {
                let room = state.rooms.get(room);
                let participants = room.into_iter().flat_map(|room| room.participants.values());
                format.write(&proto::ListParticipantsResponse {
                    participants: participants.map(|p| convert::participant_info(p)).collect(),
                })
            }
            What::Participant(room, identity) => {
                let room = state.rooms.get(room);
                let participant = room
                    .and_then(|room| room.participants.get(identity))
                    .ok_or_else(|| ApiError::rejected(&Rejection::ParticipantNotFound))?;
                format.write(&convert::participant_info(participant))
            }
        })
    }
}

impl SendData {
    /// The message for the room's sessions.
    ///
    /// # Errors
    /// `invalid_argument` if it is longer, with its envelope, than clients take messages.
    #[expect(deprecated, reason = "receivers read the deprecated fields")]
    pub fn message(&self, room: &Room) -> Result<DataOut, ApiError> {
        let asked = &self.request;
        let mut destinations: Vec<Identity> = asked
            .destination_identities
            .iter()
            .map(|identity| Identity(identity.clone()))
            .collect();
        let named = |sid: &ParticipantSid| asked.destination_sids.iter().any(|s| s == sid.as_str());
        if !asked.destination_sids.is_empty() {
            let by_sid = room.participants.values().filter(|p| named(&p.sid));
            destinations.extend(by_sid.map(|participant| participant.identity.clone()));
            if destinations.is_empty() {
                // All of them are gone, which must not mean everybody.
                destinations.push(Identity(String::new()));
            }
        }
        let identities: Vec<String> = destinations.iter().map(ToString::to_string).collect();
        let packet = proto::DataPacket {
            kind: asked.kind,
            destination_identities: identities.clone(),
            value: Some(proto::data_packet::Value::User(proto::UserPacket {
                payload: asked.data.clone(),
                destination_sids: asked.destination_sids.clone(),
                destination_identities: identities,
                topic: asked.topic.clone(),
                nonce: self.nonce.map(Vec::from).unwrap_or_default(),
                ..proto::UserPacket::default()
            })),
            ..proto::DataPacket::default()
        };
        let payload = packet.encode_to_vec();
        check("data with its envelope", payload.len(), self.bytes_max)?;
        Ok(DataOut {
            from: ParticipantSid(String::new()),
            from_identity: Identity(String::new()),
            channel: match asked.kind() {
                proto::data_packet::Kind::Reliable => Channel::Reliable,
                proto::data_packet::Kind::Lossy => Channel::Lossy,
            },
            destinations,
            sequence: 0,
            content: content::USER,
            payload: payload.into(),
        })
    }

    /// The response once it is on its way.
    #[must_use]
    pub fn finish(&self) -> Vec<u8> {
        self.format.write(&proto::SendDataResponse {})
    }
}
