//! LiveKit's server API: Twirp services and webhooks.
//!
//! `flotilla-node` verifies the token and passes the body and claims to [`Method::parse`]. It then
//! executes the returned [`Call`], which also encodes the response. Errors follow Twirp version 7.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use flotilla_model::command::{Command, CreateRoom, Rejection};
use flotilla_model::encoding::digest;
use flotilla_model::id::{EntryId, Identity, RequestId, RoomName, UnixMillis};

use crate::config::{RoomTemplate, SessionConfig};
use crate::id_source::IdSource;
use crate::json::{self, Described};
use crate::token::{Claims, VideoGrant};

mod attempt;
mod dispatch;
pub mod egress;
mod error;
pub mod ingress;
pub mod io_info;
pub mod room;
pub mod rpc;
mod sip;
pub mod step;
pub mod webhook;
pub mod worker;

pub use error::{ApiError, Code};
pub use room::{ListWriter, Query, Responder, SendData};
use step::{Context, Next, Step, Steps};

/// The Twirp services. Routing, metric labels and the fuzzer read this table.
const SERVICES: &[Service] = &[
    room::SERVICE,
    dispatch::SERVICE,
    ingress::SERVICE,
    egress::SERVICE,
    sip::SERVICE,
];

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
    /// Returns `bad_route` for an unknown method.
    pub fn find(service: &str, name: &str) -> Result<Self, ApiError> {
        let short = service.strip_prefix("livekit.").unwrap_or_default();
        let found = Self::all().find(|method| method.service == short && method.name == name);
        found.ok_or_else(|| ApiError::no_route(&format!("POST /twirp/{service}/{name}")))
    }

    /// Decodes a request and checks that its token permits it.
    ///
    /// # Errors
    ///
    /// Returns the Twirp error to send to the caller.
    pub fn parse(self, request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
        assert_eq!(request.claims.project, request.config.project);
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
        match self {
            Self::Protobuf => T::decode(body).map_err(|error| Self::malformed("protobuf", &error)),
            Self::Json => json::read(body).map_err(|error| Self::malformed("json", &error)),
        }
    }

    fn malformed(format: &str, error: &dyn std::error::Error) -> ApiError {
        ApiError::new(
            Code::Malformed,
            format!("the {format} request could not be decoded: {error}"),
        )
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
    /// The settings for the token's project.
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
    /// Performs a linearizable read, and then executes [`step`]s. The last one has the encoded response.
    Steps {
        /// What the steps read or change.
        scope: Scope,
        /// How long the steps may wait for a worker. `None` if they change nothing.
        change: Option<Duration>,
        /// The record that an earlier attempt may have left in any region. That region then takes the call.
        attempt: Option<EntryId>,
        /// Computes the first step.
        first: Next<(), Vec<u8>>,
    },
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
    /// One egress, whose id names its region.
    Egress(EntryId),
    /// The egresses of all regions. [`egress::merge_lists`] joins their responses.
    Egresses,
}

impl Call {
    /// Sends a retry to the region that has the record `id`.
    fn following(mut self, id: Option<EntryId>) -> Self {
        if let Self::Steps { attempt, .. } = &mut self {
            *attempt = id;
        }
        self
    }

    /// Returns what a region stores if it cannot pass this call of `method` on. Only a revocation, a deletion
    /// and a stop have such a command.
    #[must_use]
    pub fn restriction(&self, method: Method, now: UnixMillis) -> Option<Command> {
        match self {
            Self::Propose { command, .. } => command.restriction(now),
            Self::Steps {
                scope: Scope::Egress(id),
                ..
            } if method.name == "StopEgress" => Some(Command::stop_recording(id, now)),
            _ => None,
        }
    }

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
            Self::Steps { scope, .. } => scope.clone(),
        }
    }
}

impl ApiRequest<'_> {
    fn read<T: Described>(&self) -> Result<T, ApiError> {
        self.format.read(self.body)
    }

    /// Returns a call that responds from the state.
    fn query<T: Described + 'static>(
        &self,
        scope: Scope,
        respond: impl FnOnce(Context<'_>) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<Call, ApiError> {
        self.steps(scope, None, |context| respond(context).map(Step::Done))
    }

    /// Returns a call that changes something, and waits for no slow worker.
    fn change<T: Described + 'static>(
        &self,
        scope: Scope,
        first: impl FnOnce(Context<'_>) -> Steps<T> + Send + 'static,
    ) -> Result<Call, ApiError> {
        self.steps(scope, Some(Duration::ZERO), first)
    }

    fn steps<T: Described + 'static>(
        &self,
        scope: Scope,
        change: Option<Duration>,
        first: impl FnOnce(Context<'_>) -> Steps<T> + Send + 'static,
    ) -> Result<Call, ApiError> {
        let format = self.format;
        let first = Next::new(move |context, ()| {
            first(context)?.map(context, move |_, response| Ok(format.write(&response)))
        });
        Ok(Call::Steps {
            scope,
            change,
            attempt: None,
            first,
        })
    }

    /// Returns bits for a new record's id. A retried request gets the same, and so creates no second record.
    fn id_bits(&self, ids: &mut IdSource) -> u64 {
        digest(&self.request_id.unwrap_or_else(|| ids.request()))
    }

    fn require(&self, grant: impl Fn(&VideoGrant) -> bool) -> Result<(), ApiError> {
        if self.claims.video.as_ref().is_some_and(grant) {
            return Ok(());
        }
        Err(ApiError::not_permitted())
    }

    /// Returns the caller's room with this name.
    fn room(&self, name: &str) -> RoomName {
        RoomName::new(&self.config.project, name)
    }

    fn require_admin(&self, room: &str) -> Result<RoomName, ApiError> {
        if !self.claims.administers(room) {
            return Err(ApiError::not_permitted());
        }
        Ok(self.room(room))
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
        Ok(self.room(&name))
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

/// Returns `invalid_argument` with `problem`, unless `is_valid`.
fn ensure(is_valid: bool, problem: &str) -> Result<(), ApiError> {
    is_valid.then_some(()).ok_or_else(|| invalid(problem))
}

fn invalid(problem: &str) -> ApiError {
    ApiError::new(Code::InvalidArgument, problem)
}

/// Returns `given`, or `default` if that is empty.
fn or(given: &str, default: &str) -> String {
    if given.is_empty() { default } else { given }.to_owned()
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
