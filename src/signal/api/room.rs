//! LiveKit's `RoomService`.
//!
//! Each handler turns a request into a command, a query or a data message. `flotilla-node` executes
//! the resulting [`Call`] and then uses the types here to encode the response.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_model::State;
use flotilla_model::command::{Command, CreateRoom, Outcome, ParticipantUpdate, Rejection, Reply};
use flotilla_model::id::{Identity, ProjectId, RoomName, TrackSid, UnixMillis};
use flotilla_model::limit;
use flotilla_model::limit::REVOCATION_LEEWAY_MS;
use flotilla_model::participant::LeaveReason;
use flotilla_model::room::Room;
use livekit_protocol as proto;
use prost::Message as _;

use super::{ApiError, ApiRequest, Call, Code, Format, Scope, Service, check_size, identity, rpc};
use crate::config::RoomTemplate;
use crate::convert;
use crate::data::{DataOut, content};
use crate::id_source::IdSource;
use crate::json::describe;
use crate::media::Channel;
use crate::session::CommitError;

pub(super) const SERVICE: Service = Service {
    name: "RoomService",
    methods: &[
        ("CreateRoom", create_room),
        ("ListRooms", list_rooms),
        ("DeleteRoom", delete_room),
        ("ListParticipants", list_participants),
        ("GetParticipant", get_participant),
        ("RemoveParticipant", remove_participant),
        ("MutePublishedTrack", mute_published_track),
        ("UpdateParticipant", update_participant),
        ("UpdateSubscriptions", update_subscriptions),
        ("SendData", send_data),
        ("UpdateRoomMetadata", update_room_metadata),
        ("MoveParticipant", move_participant),
        ("ForwardParticipant", forward_participant),
        ("PerformRpc", rpc::perform),
    ],
};

describe! {
    Room CreateRoomRequest UpdateRoomMetadataRequest
    ListRoomsRequest ListRoomsResponse DeleteRoomRequest DeleteRoomResponse
    ParticipantInfo RoomParticipantIdentity UpdateParticipantRequest
    ListParticipantsRequest ListParticipantsResponse RemoveParticipantResponse
    MoveParticipantRequest MoveParticipantResponse MuteRoomTrackRequest MuteRoomTrackResponse
    UpdateSubscriptionsRequest UpdateSubscriptionsResponse SendDataRequest SendDataResponse
    PerformRpcRequest PerformRpcResponse
}

/// Encodes the response to a `RoomService` request from the result of its Raft command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Responder {
    format: Format,
    region: String,
    kind: ResponseKind,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum ResponseKind {
    Room(RoomWriter),
    DeleteRoom,
    RemoveParticipant,
    /// The response to a `RemoveParticipant` that succeeds for an absent participant too.
    Revocation,
    Muted,
    Participant,
    Subscriptions,
    /// The response to `MoveParticipant` or `ForwardParticipant`. Holds the destination room and
    /// the participant's identity.
    Transfer(RoomName, Identity),
}

/// Converts rooms to protobuf.
#[derive(Clone, PartialEq, Eq, Debug)]
struct RoomWriter {
    codecs: Vec<crate::config::EnabledCodec>,
    viewers: BTreeMap<RoomName, u32>,
}

impl RoomWriter {
    fn room(&self, room: &Room) -> proto::Room {
        let viewers = self.viewers.get(&room.name).copied().unwrap_or(0);
        convert::room(room, viewers, &self.codecs)
    }
}

/// Encodes a `ListParticipantsResponse` in parts, so that a long list is never in memory at once.
#[derive(Debug)]
pub struct ListWriter {
    format: Format,
    has_begun: bool,
}

impl ListWriter {
    /// Encodes the next participants.
    pub fn write(&mut self, participants: Vec<proto::ParticipantInfo>) -> Vec<u8> {
        if self.format == Format::Protobuf {
            return proto::ListParticipantsResponse { participants }.encode_to_vec();
        }
        let mut bytes = Vec::new();
        for participant in &participants {
            let is_first = !std::mem::replace(&mut self.has_begun, true);
            bytes.extend(if is_first {
                &b"{\"participants\":["[..]
            } else {
                b","
            });
            bytes.extend(self.format.write(participant));
        }
        bytes
    }

    /// Returns the last bytes of the response.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        if self.has_begun {
            b"]}".to_vec()
        } else {
            self.format
                .write(&proto::ListParticipantsResponse::default())
        }
    }
}

/// A read-only `RoomService` request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Query {
    format: Format,
    region: String,
    kind: QueryKind,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum QueryKind {
    Rooms(ProjectId, BTreeSet<RoomName>, RoomWriter),
    Participants(RoomName),
    Participant(RoomName, Identity),
}

/// A decoded `SendData` request.
#[derive(Clone, PartialEq, Debug)]
pub struct SendData {
    format: Format,
    /// The destination room.
    pub room: RoomName,
    /// The nonce that identifies retries of this `SendData` call. See [`crate::data::Nonces`].
    pub(super) nonce: Option<[u8; 16]>,
    bytes_max: usize,
    request: proto::SendDataRequest,
}

impl ApiRequest<'_> {
    fn propose(&self, command: Command, kind: ResponseKind) -> Call {
        let format = self.format;
        Call::Propose {
            command,
            answer: Responder {
                format,
                region: self.config.region.clone(),
                kind,
            },
        }
    }

    fn read_state(&self, kind: QueryKind) -> Call {
        let format = self.format;
        Call::Read(Query {
            format,
            region: self.config.region.clone(),
            kind,
        })
    }

    fn room_response(&self) -> ResponseKind {
        ResponseKind::Room(self.room_writer())
    }

    fn room_writer(&self) -> RoomWriter {
        RoomWriter {
            codecs: self.config.enabled_codecs.clone(),
            viewers: self.viewers.clone(),
        }
    }
}

/// Handles `CreateRoom`. An existing room keeps its options and metadata, as in LiveKit.
fn create_room(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    request.require(|video| video.room_create)?;
    let body: proto::CreateRoomRequest = request.read()?;
    let name = request.room_name(body.name.clone())?;
    let preset = body.room_preset.clone();
    request.check_metadata(&body.metadata)?;
    if body.agents.len()
        > limit::configured(request.config.limits.dispatches_max, limit::DISPATCHES_MAX)
    {
        return Err(ApiError::new(Code::InvalidArgument, "too many agents"));
    }
    for agent in &body.agents {
        request.check_metadata(&agent.metadata)?;
        request.check_attributes(&agent.attributes)?;
    }
    let template = RoomTemplate::from(body).with_preset(&preset, request.config);
    let mut template =
        template.map_err(|unknown| ApiError::new(Code::InvalidArgument, unknown.to_string()))?;
    // Backends often repeat this call for each join. Only the first call dispatches agents.
    template.setup.is_repeated = !template.setup.agents.is_empty();
    let command = Command::PutRoom {
        create: template.room(name, request.config, ids),
        options: template.options.clone(),
        setup: None,
    };
    Ok(request.propose(
        command.with_setup(template.into_setup(request.config)),
        request.room_response(),
    ))
}

fn move_participant(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    transfer(request, ids, |room, identity, destination| {
        Command::MoveParticipant {
            room,
            identity,
            destination,
        }
    })
}

fn forward_participant(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    let forwarded_sid = ids.participant();
    transfer(request, ids, |room, identity, destination| {
        Command::ForwardParticipant {
            room,
            identity,
            destination,
            forwarded_sid,
        }
    })
}

/// Handles `MoveParticipant` and `ForwardParticipant`, whose messages have the same fields.
fn transfer(
    request: &ApiRequest<'_>,
    ids: &mut IdSource,
    command: impl FnOnce(RoomName, Identity, Box<CreateRoom>) -> Command,
) -> Result<Call, ApiError> {
    let body: proto::MoveParticipantRequest = request.read()?;
    let room = request.require_admin(&body.room)?;
    let identity = identity(&body.identity)?;
    request.require(|video| video.destination_room == body.destination_room)?;
    let destination = request.default_room(body.destination_room, ids)?;
    if destination.name == room {
        return Err(ApiError::new(
            Code::InvalidArgument,
            "the destination is the participant's own room",
        ));
    }
    let kind = ResponseKind::Transfer(destination.name.clone(), identity.clone());
    let command = command(room, identity, Box::new(destination));
    Ok(request.propose(command, kind))
}

fn list_rooms(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    request.require(|video| video.room_list)?;
    let body: proto::ListRoomsRequest = request.read()?;
    Ok(request.read_state(QueryKind::Rooms(
        request.config.project.clone(),
        body.names.iter().map(|name| request.room(name)).collect(),
        request.room_writer(),
    )))
}

/// Joins responses to `ListRooms` into one, ordered by name. Of two rooms with one name, the older stays.
///
/// # Errors
/// Returns `malformed` if a response cannot be decoded.
pub fn merge_lists(format: Format, responses: &[Vec<u8>]) -> Result<Vec<u8>, ApiError> {
    let mut rooms = Vec::new();
    for response in responses {
        rooms.extend(format.read::<proto::ListRoomsResponse>(response)?.rooms);
    }
    rooms.sort_by(|one, other| {
        (&one.name, one.creation_time_ms).cmp(&(&other.name, other.creation_time_ms))
    });
    rooms.dedup_by(|one, other| one.name == other.name);
    Ok(format.write(&proto::ListRoomsResponse { rooms }))
}

fn delete_room(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    request.require(|video| video.room_create)?;
    let body: proto::DeleteRoomRequest = request.read()?;
    if body.room.is_empty() {
        return Err(ApiError::rejected(&Rejection::RoomNotFound));
    }
    let room = request.room(&body.room);
    Ok(request.propose(Command::DeleteRoom { room }, ResponseKind::DeleteRoom))
}

fn list_participants(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::ListParticipantsRequest = request.read()?;
    let room = request.require_admin(&body.room)?;
    Ok(request.read_state(QueryKind::Participants(room)))
}

fn get_participant(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::RoomParticipantIdentity = request.read()?;
    let room = request.require_admin(&body.room)?;
    Ok(request.read_state(QueryKind::Participant(room, identity(&body.identity)?)))
}

/// Handles `RemoveParticipant`, and revokes tokens issued before `revoke_token_ts`.
///
/// Without that field, tokens stay valid unless `room.revoke_tokens_on_removal` or `token_revocation.enabled` is
/// set. A revocation applies even if the participant is absent and the response is `not_found`.
fn remove_participant(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::RoomParticipantIdentity = request.read()?;
    let room = request.require_admin(&body.room)?;
    let identity = identity(&body.identity)?;
    let config = request.config;
    let now = request.now.0 / 1000;
    let leeway = REVOCATION_LEEWAY_MS / 1000;
    let is_checked = config.has_token_revocation && body.revoke_token_ts != 0;
    if is_checked && body.revoke_token_ts.abs_diff(now.cast_signed()) > leeway {
        let text = "revoke_token_ts must be within 60 seconds of the present";
        return Err(ApiError::new(Code::InvalidArgument, text));
    }
    let seconds = match u64::try_from(body.revoke_token_ts) {
        Ok(0) | Err(_) if config.revoke_tokens_on_removal => Some(now),
        Ok(0) | Err(_) => config
            .has_token_revocation
            .then(|| now.saturating_sub(leeway)),
        // A time in milliseconds would refuse all new tokens. As seconds, it is after the year 5000.
        Ok(millis @ 100_000_000_000..) => Some(millis.min(request.now.0) / 1000),
        Ok(seconds) => Some(seconds),
    };
    let leave = Command::Leave {
        room,
        identity,
        sid: None,
        reason: LeaveReason::ParticipantRemoved,
        revoke_before: seconds.map(|seconds| UnixMillis(seconds.saturating_mul(1000))),
        epoch: None,
    };
    let kind = if is_checked {
        ResponseKind::Revocation
    } else {
        ResponseKind::RemoveParticipant
    };
    Ok(request.propose(leave, kind))
}

fn mute_published_track(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::MuteRoomTrackRequest = request.read()?;
    let room = request.require_admin(&body.room)?;
    if !body.muted && !request.config.remote_unmute {
        return Err(ApiError::new(
            Code::FailedPrecondition,
            "remote unmute not enabled",
        ));
    }
    let command = Command::SetTrackMuted {
        room,
        identity: identity(&body.identity)?,
        track: TrackSid(body.track_sid),
        muted: body.muted,
    };
    Ok(request.propose(command, ResponseKind::Muted))
}

fn update_participant(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::UpdateParticipantRequest = request.read()?;
    let room = request.require_admin(&body.room)?;
    let limits = &request.config.limits;
    request.check_metadata(&body.metadata)?;
    check_size("name length", body.name.len(), limits.name_bytes_max)?;
    request.check_attributes(&body.attributes)?;
    let some = |text: String| (!text.is_empty()).then_some(text);
    let command = Command::UpdateParticipant {
        room,
        identity: identity(&body.identity)?,
        update: ParticipantUpdate {
            name: some(body.name),
            metadata: some(body.metadata),
            attributes: body.attributes.into_iter().collect(),
            permission: body.permission.as_ref().map(convert::permission),
            is_from_api: Some(true),
            attribute_bytes_max: Some(limits.attribute_bytes_max()),
        },
    };
    Ok(request.propose(command, ResponseKind::Participant))
}

fn update_subscriptions(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::UpdateSubscriptionsRequest = request.read()?;
    let room = request.require_admin(&body.room)?;
    let of_participants = body
        .participant_tracks
        .into_iter()
        .flat_map(|p| p.track_sids);
    let tracks = body
        .track_sids
        .into_iter()
        .chain(of_participants)
        .take(request.config.limits.tracks_per_request_max)
        .map(|sid| (TrackSid(sid), body.subscribe))
        .collect();
    let command = Command::UpdateSubscriptions {
        room,
        identity: identity(&body.identity)?,
        tracks,
    };
    Ok(request.propose(command, ResponseKind::Subscriptions))
}

fn update_room_metadata(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::UpdateRoomMetadataRequest = request.read()?;
    let room = request.require_admin(&body.room)?;
    request.check_metadata(&body.metadata)?;
    let command = Command::SetRoomMetadata {
        room,
        metadata: body.metadata,
    };
    Ok(request.propose(command, request.room_response()))
}

fn send_data(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::SendDataRequest = request.read()?;
    let room = request.require_admin(&body.room)?;
    let nonce = match body.nonce.len() {
        0 => request.request_id.map(|id| id.0.to_be_bytes()),
        bytes => Some(body.nonce.as_slice().try_into().map_err(|_| {
            let text = format!("nonce must have 16 bytes or none, not {bytes}");
            ApiError::new(Code::InvalidArgument, text)
        })?),
    };
    Ok(Call::Send(SendData {
        format: request.format,
        room,
        nonce,
        bytes_max: request.config.limits.data_message_bytes_max,
        request: body,
    }))
}

impl Responder {
    /// Returns whether the request's effect is visible in `state`. `MoveParticipant` is complete
    /// only when the client has joined its new room.
    #[must_use]
    pub fn is_visible_in(&self, state: &State) -> bool {
        let ResponseKind::Transfer(room, identity) = &self.kind else {
            return true;
        };
        state
            .rooms
            .get(room)
            .is_some_and(|room| room.participants.contains_key(identity))
    }

    /// Encodes the response from the command's result.
    ///
    /// # Errors
    ///
    /// Returns the Twirp error if the command failed.
    pub fn finish(&self, result: Result<&Reply, &CommitError>) -> Result<Vec<u8>, ApiError> {
        // Muting an absent track succeeds, as in LiveKit, because a track can end at any moment.
        if let (ResponseKind::Muted, Err(CommitError::Rejected(Rejection::TrackNotFound))) =
            (&self.kind, result)
        {
            return Ok(self
                .format
                .write(&proto::MuteRoomTrackResponse { track: None }));
        }
        if self.kind == ResponseKind::Revocation
            && let Ok(_)
            | Err(CommitError::Rejected(
                Rejection::RoomNotFound | Rejection::ParticipantNotFound,
            )) = result
        {
            return Ok(self.format.write(&proto::RemoveParticipantResponse {}));
        }
        let of_participant = matches!(
            self.kind,
            ResponseKind::RemoveParticipant | ResponseKind::Participant
        );
        let reply = result.map_err(|error| match error {
            CommitError::Rejected(Rejection::RoomNotFound) if of_participant => {
                ApiError::rejected(&Rejection::ParticipantNotFound)
            }
            CommitError::Rejected(Rejection::LimitExceeded(text))
                if self.kind == ResponseKind::Participant =>
            {
                ApiError::new(Code::InvalidArgument, text)
            }
            // The caller's token is valid, so `unauthenticated` would mislead.
            CommitError::Rejected(Rejection::NotPermitted(text))
                if matches!(self.kind, ResponseKind::Transfer(..)) =>
            {
                ApiError::new(Code::FailedPrecondition, text)
            }
            error => ApiError::from(error),
        })?;
        let format = self.format;
        Ok(match (&self.kind, &reply.outcome) {
            (ResponseKind::Room(writer), Outcome::Room(room)) => format.write(&writer.room(room)),
            (ResponseKind::Transfer(..), _) => format.write(&proto::MoveParticipantResponse {}),
            (ResponseKind::DeleteRoom, _) => format.write(&proto::DeleteRoomResponse {}),
            (ResponseKind::RemoveParticipant | ResponseKind::Revocation, _) => {
                format.write(&proto::RemoveParticipantResponse {})
            }
            (ResponseKind::Subscriptions, _) => {
                format.write(&proto::UpdateSubscriptionsResponse {})
            }
            (ResponseKind::Muted, Outcome::Track(track)) => {
                format.write(&proto::MuteRoomTrackResponse {
                    track: Some(convert::track_info(track)),
                })
            }
            (ResponseKind::Participant, Outcome::Participant(participant)) => {
                format.write(&convert::participant_info(participant, &self.region))
            }
            (ResponseKind::Room(_) | ResponseKind::Muted | ResponseKind::Participant, _) => {
                let text = "the change had an unexpected outcome";
                return Err(ApiError::new(Code::Internal, text));
            }
        })
    }
}

impl Query {
    pub(super) fn scope(&self) -> Scope {
        match &self.kind {
            QueryKind::Rooms(_, names, _) => Scope::Rooms(names.clone()),
            QueryKind::Participants(room) | QueryKind::Participant(room, _) => {
                Scope::Room(room.clone())
            }
        }
    }

    /// Returns the room whose viewers belong to the response. Also returns the identity, if the
    /// request asks for only one participant.
    #[must_use]
    pub const fn subject(&self) -> Option<(&RoomName, Option<&Identity>)> {
        match &self.kind {
            QueryKind::Rooms(..) => None,
            QueryKind::Participants(room) => Some((room, None)),
            QueryKind::Participant(room, identity) => Some((room, Some(identity))),
        }
    }

    /// Encodes the response to `GetParticipant` for a viewer.
    #[must_use]
    pub fn write_viewer(&self, viewer: &proto::ParticipantInfo) -> Vec<u8> {
        self.format.write(viewer)
    }

    /// Returns the encoder for the response to `ListParticipants` in a room with viewers.
    #[must_use]
    pub const fn list_writer(&self) -> ListWriter {
        ListWriter {
            format: self.format,
            has_begun: false,
        }
    }

    /// Runs the query against `state` and encodes the response.
    ///
    /// # Errors
    ///
    /// Returns `not_found` if the requested participant does not exist.
    pub fn run(&self, state: &State) -> Result<Vec<u8>, ApiError> {
        let format = self.format;
        Ok(match &self.kind {
            QueryKind::Rooms(project, names, writer) => {
                let write = |room: &Arc<Room>| writer.room(room);
                let rooms = if names.is_empty() {
                    state.rooms_in(project).map(write).collect()
                } else {
                    names
                        .iter()
                        .filter_map(|name| state.rooms.get(name))
                        .map(write)
                        .collect()
                };
                format.write(&proto::ListRoomsResponse { rooms })
            }
            QueryKind::Participants(room) => {
                let room = state.rooms.get(room);
                let participants = room.into_iter().flat_map(|room| room.participants.values());
                format.write(&proto::ListParticipantsResponse {
                    participants: participants
                        .map(|p| convert::participant_info(p, &self.region))
                        .collect(),
                })
            }
            QueryKind::Participant(room, identity) => {
                let room = state.rooms.get(room);
                let participant = room
                    .and_then(|room| room.participants.get(identity))
                    .ok_or_else(|| ApiError::rejected(&Rejection::ParticipantNotFound))?;
                format.write(&convert::participant_info(participant, &self.region))
            }
        })
    }
}

impl SendData {
    /// Returns the destination sids that belong to no logged participant of `room`.
    #[must_use]
    #[expect(deprecated, reason = "older server SDKs send it")]
    pub fn unknown_sids(&self, room: &Room) -> Vec<String> {
        let sids = self.request.destination_sids.iter();
        let unknown = sids.filter(|sid| room.participants.with_sid(&sid.as_str().into()).is_none());
        unknown.cloned().collect()
    }

    /// Builds the data message for the room's sessions. `viewers` are the identities that belong to
    /// [`Self::unknown_sids`].
    ///
    /// # Errors
    ///
    /// Returns `invalid_argument` if the encoded packet exceeds the message size limit.
    #[expect(deprecated, reason = "receivers read the deprecated fields")]
    pub fn message(&self, room: &Room, viewers: Vec<Identity>) -> Result<DataOut, ApiError> {
        let body = &self.request;
        let mut destinations: Vec<Identity> = body
            .destination_identities
            .iter()
            .map(|identity| Identity(identity.clone()))
            .collect();
        if !body.destination_sids.is_empty() {
            let sids = body.destination_sids.iter();
            let logged = sids.filter_map(|sid| room.participants.with_sid(&sid.as_str().into()));
            destinations.extend(logged.map(|one| one.identity.clone()).chain(viewers));
            if destinations.is_empty() {
                // All named recipients have left. Add a placeholder, because an empty list means
                // broadcast.
                destinations.push(Identity(String::new()));
            }
        }
        let identities: Vec<String> = destinations.iter().map(ToString::to_string).collect();
        let packet = proto::DataPacket {
            kind: body.kind,
            destination_identities: identities.clone(),
            value: Some(proto::data_packet::Value::User(proto::UserPacket {
                payload: body.data.clone(),
                destination_sids: body.destination_sids.clone(),
                destination_identities: identities,
                topic: body.topic.clone(),
                nonce: self.nonce.map(Vec::from).unwrap_or_default(),
                ..proto::UserPacket::default()
            })),
            ..proto::DataPacket::default()
        };
        let payload = packet.encode_to_vec();
        check_size("data with its envelope", payload.len(), self.bytes_max)?;
        let channel = match body.kind() {
            proto::data_packet::Kind::Reliable => Channel::Reliable,
            proto::data_packet::Kind::Lossy => Channel::Lossy,
        };
        Ok(DataOut {
            destinations,
            ..DataOut::new(channel, content::USER, payload.into())
        })
    }

    /// Encodes the empty response.
    #[must_use]
    pub fn finish(&self) -> Vec<u8> {
        self.format.write(&proto::SendDataResponse {})
    }
}
