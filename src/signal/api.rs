//! LiveKit's server API: Twirp services and webhooks.
//!
//! `flotilla-node` verifies the token and passes the body and claims to [`Method::parse`]. It then
//! executes the returned [`Call`], which also encodes the response. Errors follow Twirp version 7.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use flotilla_model::State;
use flotilla_model::command::{Command, CreateRoom, Rejection};
use flotilla_model::id::{Identity, RequestId, RoomName, UnixMillis};

use crate::config::{RoomTemplate, SessionConfig};
use crate::id_source::IdSource;
use crate::json::{self, Described};
use crate::token::{Claims, VideoGrant};

mod dispatch;
mod error;
pub mod ingress;
pub mod room;
pub mod rpc;
pub mod webhook;

pub use error::{ApiError, Code};
pub use room::{ListWriter, Query, Responder, SendData};

/// The Twirp services. Routing, metric labels and the fuzzer read this table.
const SERVICES: &[Service] = &[room::SERVICE, dispatch::SERVICE, ingress::SERVICE];
/// LiveKit's services that Flotilla lacks. A call that matches no row of [`SERVICES`] is told so.
const MISSING_SERVICES: &[&str] = &["Egress", "SIP"];

/// Decodes the body of one method, and checks that the token permits the call.
type Handler = fn(&ApiRequest<'_>, &mut IdSource) -> Result<Call, ApiError>;

struct Service {
    /// The protobuf name, without the package `livekit`.
    name: &'static str,
    methods: &'static [(&'static str, Handler)],
}

/// One method of a Twirp service.
#[derive(Clone, Copy, Debug)]
pub struct Method {
    /// The service's name without its package, such as `RoomService`.
    pub service: &'static str,
    /// The method's name, such as `CreateRoom`.
    pub name: &'static str,
    handler: Handler,
}

impl Method {
    /// Returns the methods of all services.
    pub fn all() -> impl Iterator<Item = Self> {
        SERVICES.iter().flat_map(|service| {
            service.methods.iter().map(|&(name, handler)| Self {
                service: service.name,
                name,
                handler,
            })
        })
    }

    /// Finds the method of a URL path. `service` includes the package, as in `livekit.RoomService`.
    ///
    /// # Errors
    ///
    /// Returns `unavailable` for a service that only LiveKit has, and `bad_route` otherwise.
    pub fn find(service: &str, name: &str) -> Result<Self, ApiError> {
        let short = service.strip_prefix("livekit.").unwrap_or_default();
        let found = Self::all().find(|method| method.service == short && method.name == name);
        found.ok_or_else(|| {
            if MISSING_SERVICES.contains(&short) {
                ApiError::new(
                    Code::Unavailable,
                    format!("Flotilla has no {short} service"),
                )
            } else {
                ApiError::no_route(&format!("POST /twirp/{service}/{name}"))
            }
        })
    }

    /// Decodes a request and checks that its token permits it.
    ///
    /// # Errors
    ///
    /// Returns the Twirp error to send to the caller.
    pub fn parse(self, request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
        (self.handler)(request, ids)
    }
}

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
    /// The scheme and host at which the caller has reached the cluster, such as `https://example.com`.
    pub public_url: &'a str,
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
#[derive(Debug)]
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
    /// Performs a linearizable read, proposes the command if there is one, and responds from the state.
    FromState(Option<Command>, StateResponder),
}

/// The rooms that a call reads or changes. It decides which regions answer the call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Scope {
    /// Only records that all regions share.
    Cluster,
    /// One room.
    Room(RoomName),
    /// The rooms of `ListRooms`: all, if the set is empty. [`room::merge_lists`] joins the regions' responses.
    Rooms(BTreeSet<RoomName>),
    /// The rooms of the ingresses in the response. [`ingress::merge_lists`] joins the regions' responses.
    Ingresses,
}

/// The replicated state around a request's command.
#[derive(Clone, Copy, Debug)]
pub struct States<'a> {
    /// The result of the linearizable read.
    pub before: &'a State,
    /// A state that includes the command, and possibly later ones.
    pub after: &'a State,
}

type Respond = dyn FnOnce(&ApiRequest<'_>, States<'_>) -> Result<Vec<u8>, ApiError> + Send;

/// Encodes the response of a [`Call::FromState`].
pub struct StateResponder(Box<Respond>, Scope);

impl StateResponder {
    /// Encodes the response to `request`.
    ///
    /// # Errors
    ///
    /// Returns `not_found` if the state lacks the request's subject.
    pub fn finish(self, request: &ApiRequest<'_>, states: States<'_>) -> Result<Vec<u8>, ApiError> {
        self.0(request, states)
    }
}

impl fmt::Debug for StateResponder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StateResponder")
    }
}

impl Call {
    /// Returns the rooms that the call reads or changes.
    #[must_use]
    pub fn scope(&self) -> Scope {
        match self {
            Self::Propose { command, .. } => {
                command.room().cloned().map_or(Scope::Cluster, Scope::Room)
            }
            Self::Read(query) => query.scope(),
            Self::Send(send) => Scope::Room(send.room.clone()),
            Self::Rpc(rpc) => Scope::Room(rpc.room.clone()),
            Self::FromState(_, responder) => responder.1.clone(),
        }
    }

    /// Returns a call whose response is the message that `respond` computes.
    fn from_state<T: Described>(
        scope: Scope,
        command: Option<Command>,
        respond: impl FnOnce(&ApiRequest<'_>, States<'_>) -> Result<T, ApiError> + Send + 'static,
    ) -> Self {
        let responder = StateResponder(
            Box::new(|request, states| Ok(request.format.write(&respond(request, states)?))),
            scope,
        );
        Self::FromState(command, responder)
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
