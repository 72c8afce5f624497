//! LiveKit's server API: Twirp services and webhooks.
//!
//! `flotilla-node` verifies the token and passes the method, body and claims to [`parse`]. It then
//! executes the returned [`Call`], which also encodes the response. Errors follow Twirp version 7.

use std::collections::{BTreeMap, HashMap};

use flotilla_model::command::{Command, CreateRoom, Rejection};
use flotilla_model::id::{Identity, RequestId, RoomName, UnixMillis};

use crate::config::{RoomTemplate, SessionConfig};
use crate::id_source::IdSource;
use crate::json::{self, Described};
use crate::token::{Claims, VideoGrant};

pub mod dispatch;
mod error;
pub mod ingress;
pub mod room;
pub mod rpc;
pub mod webhook;

pub use error::{ApiError, Code};
pub use room::{ListWriter, Query, Responder, SendData};

/// The encoding of request and response bodies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// `application/protobuf`.
    Protobuf,
    /// `application/json`.
    Json,
}

impl Format {
    /// Parses a `Content-Type` header.
    ///
    /// # Errors
    ///
    /// Returns `bad_route` for an unsupported type, as Twirp specifies.
    pub fn of(content_type: &str) -> Result<Self, ApiError> {
        let media_type = content_type.split(';').next().unwrap_or_default().trim();
        if media_type.eq_ignore_ascii_case("application/protobuf") {
            Ok(Self::Protobuf)
        } else if media_type.eq_ignore_ascii_case("application/json") {
            Ok(Self::Json)
        } else {
            let text = format!("unexpected Content-Type: {content_type:?}");
            Err(ApiError::new(Code::BadRoute, text))
        }
    }

    /// `Content-Type` of the response.
    #[must_use]
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Protobuf => "application/protobuf",
            Self::Json => "application/json",
        }
    }

    pub(crate) fn read<T: Described>(self, body: &[u8]) -> Result<T, ApiError> {
        let malformed = |format: &str, error: String| {
            let text = format!("the {format} request could not be decoded: {error}");
            ApiError::new(Code::Malformed, text)
        };
        match self {
            Self::Protobuf => {
                T::decode(body).map_err(|error| malformed("protobuf", error.to_string()))
            }
            Self::Json => json::read(body).map_err(|error| malformed("json", error.to_string())),
        }
    }

    fn write<T: Described>(self, message: &T) -> Vec<u8> {
        match self {
            Self::Protobuf => message.encode_to_vec(),
            Self::Json => json::write(message),
        }
    }
}

/// An authenticated Twirp request and its context.
#[derive(Clone, Copy, Debug)]
pub struct ApiRequest<'a> {
    /// The Twirp method name, which is the last segment of the URL path.
    pub method: &'a str,
    /// The encoding of the request and the response.
    pub format: Format,
    /// The encoded request body.
    pub body: &'a [u8],
    /// The claims of the verified token.
    pub claims: &'a Claims,
    /// The node's configuration.
    pub config: &'a SessionConfig,
    /// The caller's idempotency key, which is the same for all retries of a call.
    pub request_id: Option<RequestId>,
    /// The current wall clock time, never earlier than the latest timestamp that the node has seen.
    pub now: UnixMillis,
    /// The number of viewers of each room that has any.
    pub viewers: &'a BTreeMap<RoomName, u32>,
}

/// The action that the node must execute for a server API request.
#[derive(Clone, PartialEq, Debug)]
pub enum Call {
    /// Proposes a command through Raft. [`Responder::finish`] encodes the API response from the
    /// result.
    Propose {
        /// The command to propose.
        command: Command,
        /// Encodes the response from the command's result.
        answer: Responder,
    },
    /// Performs a linearizable read. [`Query::run`] encodes the response.
    Read(Query),
    /// Sends [`SendData::message`] to participants. [`SendData::finish`] encodes the response.
    Send(SendData),
    /// Calls an RPC method on a participant's client.
    Rpc(rpc::Rpc),
    /// A call of `AgentDispatchService`.
    Dispatch(dispatch::DispatchCall),
    /// A call of the `Ingress` service.
    Ingress(ingress::IngressCall),
}

/// Decodes a request and checks that its token permits it.
///
/// # Errors
///
/// Returns the Twirp error to send to the caller.
pub fn parse(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    match request.method {
        "CreateRoom" => room::create_room(request, ids),
        "ListRooms" => room::list_rooms(request),
        "DeleteRoom" => room::delete_room(request),
        "ListParticipants" => room::list_participants(request),
        "GetParticipant" => room::get_participant(request),
        "RemoveParticipant" => room::remove_participant(request),
        "MutePublishedTrack" => room::mute_published_track(request),
        "UpdateParticipant" => room::update_participant(request),
        "UpdateSubscriptions" => room::update_subscriptions(request),
        "SendData" => room::send_data(request),
        "UpdateRoomMetadata" => room::update_room_metadata(request),
        "MoveParticipant" | "ForwardParticipant" => room::move_or_forward(request, ids),
        "PerformRpc" => rpc::perform(request, ids),
        "CreateDispatch" => dispatch::create(request, ids),
        "DeleteDispatch" => dispatch::delete(request),
        "ListDispatch" => dispatch::list(request),
        "CreateIngress" => ingress::create(request, ids),
        "UpdateIngress" => ingress::update(request),
        "DeleteIngress" => ingress::delete(request),
        "ListIngress" => ingress::list(request),
        other => Err(ApiError::new(
            Code::BadRoute,
            format!("no handler for method {other:?} of livekit.RoomService"),
        )),
    }
}

impl ApiRequest<'_> {
    fn read<T: Described>(&self) -> Result<T, ApiError> {
        self.format.read(self.body)
    }

    fn require(&self, grant: impl Fn(&VideoGrant) -> bool) -> Result<(), ApiError> {
        if self.claims.video.as_ref().is_some_and(grant) {
            return Ok(());
        }
        Err(ApiError::not_permitted())
    }

    fn require_admin(&self, room: &str) -> Result<RoomName, ApiError> {
        if !self.claims.administers(room) {
            return Err(ApiError::not_permitted());
        }
        Ok(RoomName(room.to_owned()))
    }

    fn room_name(&self, name: String) -> Result<RoomName, ApiError> {
        if name.is_empty() {
            return Err(ApiError::new(Code::InvalidArgument, "no room name"));
        }
        check_size(
            "room name length",
            name.len(),
            self.config.limits.room_name_bytes_max,
        )?;
        Ok(RoomName(name))
    }

    fn default_room(&self, name: String, ids: &mut IdSource) -> Result<CreateRoom, ApiError> {
        Ok(RoomTemplate::default().room(self.room_name(name)?, self.config, ids))
    }

    fn check_attributes(&self, attributes: &HashMap<String, String>) -> Result<(), ApiError> {
        let mut sizes = self.config.limits.attribute_sizes(attributes).into_iter();
        sizes.try_for_each(|(bytes, limit)| check_size("attribute size", bytes, limit))
    }

    fn check_metadata(&self, metadata: &str) -> Result<(), ApiError> {
        check_size(
            "metadata size",
            metadata.len(),
            self.config.limits.metadata_bytes_max,
        )
    }
}

/// Returns `invalid_argument` if `bytes` exceeds `limit`.
fn check_size(what: &str, bytes: usize, limit: usize) -> Result<(), ApiError> {
    if bytes <= limit {
        return Ok(());
    }
    Err(ApiError::new(
        Code::InvalidArgument,
        format!("{what} exceeds limits: {bytes} bytes, at most {limit}"),
    ))
}

/// Parses a participant identity. Returns `not_found` for an empty string, because no participant
/// has an empty identity.
fn identity(text: &str) -> Result<Identity, ApiError> {
    if text.is_empty() {
        return Err(ApiError::rejected(&Rejection::ParticipantNotFound));
    }
    Ok(Identity(text.to_owned()))
}

#[cfg(test)]
mod tests;
