//! Parses the WebSocket upgrade request into [`JoinParameters`], from individual query parameters
//! or an encoded `join_request`.
//!
//! `flotilla-node` calls this module for `/rtc`, `/rtc/v1` and their `/validate` endpoints. The
//! result starts or resumes a session. Errors are HTTP statuses with a plain text body.

use std::collections::BTreeMap;
use std::io::Read as _;

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use flate2::read::GzDecoder;
use flotilla_model::command::Rejection;
use flotilla_model::id::{Identity, NodeId, ParticipantSid, UnixMillis};
use flotilla_model::media::OfferedSection;
use flotilla_model::participant::Client;
use livekit_protocol::{
    AddTrackRequest, ClientInfo, JoinRequest, SessionDescription, SyncState, WrappedJoinRequest,
    client_info, wrapped_join_request,
};
use prost::Message as _;
use thiserror::Error;

use crate::config::{RoomTemplate, SessionConfig};
use crate::token::{self, Claims, TokenError};

/// An HTTP error response to a WebSocket upgrade request.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{status}: {text}")]
pub struct HttpError {
    /// HTTP status.
    pub status: u16,
    /// The plain text body.
    pub text: String,
}

impl HttpError {
    /// Creates an error with any status.
    #[must_use]
    pub fn new(status: u16, text: impl Into<String>) -> Self {
        Self {
            status,
            text: text.into(),
        }
    }

    /// Creates a 400 error for a malformed request.
    #[must_use]
    pub fn bad_request(text: impl Into<String>) -> Self {
        Self::new(400, text)
    }

    /// Creates a 503 error, after which clients may retry.
    #[must_use]
    pub fn unavailable(text: impl Into<String>) -> Self {
        Self::new(503, text)
    }
}

impl From<TokenError> for HttpError {
    /// Creates a 401 error, which clients do not retry.
    fn from(error: TokenError) -> Self {
        Self {
            status: match error {
                TokenError::NoRoom | TokenError::NoIdentity => 400,
                _ => 401,
            },
            text: error.to_string(),
        }
    }
}

impl From<&Rejection> for HttpError {
    fn from(rejection: &Rejection) -> Self {
        let status = match rejection {
            // Keep the text of this error stable, because the JavaScript SDK matches on it.
            Rejection::RoomNotFound => 404,
            Rejection::TokenRevoked | Rejection::NotPermitted(_) => 401,
            Rejection::LimitExceeded(_) => 400,
            Rejection::ProjectLimit(_) => 429,
            _ => 503,
        };
        Self {
            status,
            text: rejection.to_string(),
        }
    }
}

/// The signal endpoint that a client requested.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Endpoint {
    /// `/rtc`: two peer connections, or one if the query has a `join_request`.
    V0,
    /// `/rtc/v1`: one peer connection, `join_request` required.
    V1,
}

impl JoinParameters {
    /// Whether the client makes a new DTLS handshake when an ICE restart changes the fingerprint.
    /// Pion, on which the Go SDK is built, does not.
    #[must_use]
    pub fn can_repeat_handshake(&self) -> bool {
        self.client.sdk() != client_info::Sdk::Go
    }
}

/// A client's request to resume its session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reconnect {
    /// The sid of the participant to resume. If an older client omits it, the session is selected
    /// by identity alone.
    pub sid: Option<ParticipantSid>,
    /// `livekit.ReconnectReason` number.
    pub reason: i32,
}

/// The options of a connecting client.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct JoinParameters {
    /// The client's SDK and platform.
    pub client: ClientInfo,
    /// Whether the client uses one peer connection instead of two.
    pub single_peer_connection: bool,
    /// Whether the client subscribes to all media tracks automatically.
    pub auto_subscribe: bool,
    /// Whether the client subscribes to all data tracks automatically.
    pub auto_subscribe_data: bool,
    /// Whether the client requests video quality by the size of its video elements.
    pub adaptive_stream: bool,
    /// The client's `subscriber_allow_pause` option, if it has set one.
    pub allow_pause: Option<bool>,
    /// Participant metadata. Unless empty, it overrides the token's metadata.
    pub metadata: String,
    /// Participant attributes, merged into those of the token.
    pub attributes: BTreeMap<String, String>,
    /// Tracks that the client publishes as part of the join.
    pub add_tracks: Vec<AddTrackRequest>,
    /// The client's initial SDP offer.
    pub publisher_offer: Option<SessionDescription>,
    /// Set if the client resumes a session.
    pub reconnect: Option<Reconnect>,
    /// The `SyncState` in which a resuming client reports its tracks, subscriptions and data
    /// channels.
    pub sync_state: Option<SyncState>,
    /// Set for a WHIP or WHEP client, which has no signal connection.
    pub http: Option<HttpClient>,
    /// The node that has passed the connection on, if any.
    pub forwarder: Option<NodeId>,
    /// Set if that node attaches the socket of a client that knows nothing of a takeover. It is the
    /// [digest](crate::wire::Confirmation::digest) that the previous home last confirmed.
    pub reattaches: Option<std::num::NonZeroU64>,
}

/// A parsed and authenticated WebSocket upgrade request.
#[derive(Clone, PartialEq, Debug)]
pub struct Connect {
    /// The claims of the verified token.
    pub claims: Claims,
    /// The client's join options from the query string.
    pub parameters: JoinParameters,
}

/// Parses and authenticates an upgrade request. `authorization` is the value of the `Authorization`
/// header.
///
/// # Errors
///
/// Returns 401 for token errors, and 400 for a malformed request or an exceeded limit.
pub fn connect(
    endpoint: Endpoint,
    query: &str,
    authorization: Option<&str>,
    config: &SessionConfig,
    now: UnixMillis,
) -> Result<Connect, HttpError> {
    let query = Query::parse(query);
    let bearer = authorization.map(|value| match value.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token,
        _ => value,
    });
    let token = bearer
        .filter(|token| !token.is_empty())
        .or_else(|| query.get("access_token"))
        .unwrap_or_default();
    let (claims, parameters) = match token::verify(token, &config.keys, now) {
        Ok(claims) => {
            claims.joinable_room(None)?;
            (claims, parse_parameters(endpoint, &query, config)?)
        }
        Err(error) => resume_without_key(token, (endpoint, &query), config, now).ok_or(error)?,
    };
    check(&claims, &parameters, config)?;
    // The suffix would let one token fill a room, or replace another identity's session.
    let is_set = |name| query.get(name).is_some_and(|value| !value.is_empty());
    if is_set("publish") && !is_set("join_request") {
        return Err(HttpError::bad_request(
            "`publish` is not supported: give this connection a token with its own identity",
        ));
    }
    if parameters.reconnect.is_none() {
        check_preset(&claims, config)?;
    }
    Ok(Connect { claims, parameters })
}

pub(crate) fn check_preset(claims: &Claims, config: &SessionConfig) -> Result<(), HttpError> {
    if claims.room_preset.is_empty() {
        return Ok(());
    }
    let template = RoomTemplate::of_token(claims, &config.for_project(&claims.project)).map(drop);
    template.map_err(|unknown| HttpError::bad_request(unknown.to_string()))
}

/// Accepts the token of a running session whose API key is gone, if the request resumes that session.
fn resume_without_key(
    token: &str,
    (endpoint, query): (Endpoint, &Query),
    config: &SessionConfig,
    now: UnixMillis,
) -> Option<(Claims, JoinParameters)> {
    let (claims, sid) = token::verify_for_resume(token, &config.keys, &config.cipher, now)?;
    claims.joinable_room(None).ok()?;
    let mut parameters = parse_parameters(endpoint, query, config).ok()?;
    let asked = parameters
        .reconnect
        .as_mut()?
        .sid
        .get_or_insert(sid.clone());
    (*asked == sid).then_some((claims, parameters))
}

pub(crate) fn check(
    claims: &Claims,
    parameters: &JoinParameters,
    config: &SessionConfig,
) -> Result<(), HttpError> {
    let limits = &config.limits;
    let too_long = |what: &str, bytes: usize, limit: usize| {
        if bytes > limit {
            return Err(HttpError::bad_request(format!(
                "{what} of {bytes} bytes is longer than {limit}"
            )));
        }
        Ok(())
    };
    too_long("room name", claims.room().len(), limits.room_name_bytes_max)?;
    too_long(
        "identity",
        claims.identity().len(),
        limits.identity_bytes_max,
    )?;
    let metadata = claims.metadata.len().max(parameters.metadata.len());
    too_long("metadata", metadata, limits.metadata_bytes_max)?;
    let mut attributes = claims.attributes.clone();
    attributes.extend(parameters.attributes.clone());
    // A refreshed token has the attributes of all earlier updates, which may exceed the limit of one.
    if claims.rejoins.is_some() {
        attributes.clone_from(&parameters.attributes);
    }
    for (bytes, limit) in limits.attribute_sizes(&attributes) {
        too_long("attributes", bytes, limit)?;
    }
    let changes_itself = !parameters.metadata.is_empty() || !parameters.attributes.is_empty();
    if changes_itself && !claims.permission().can_update_metadata {
        return Err(HttpError {
            status: 401,
            text: "access token does not permit to set own metadata or attributes".into(),
        });
    }
    Ok(())
}

/// Parses a query string without verifying its token.
///
/// # Errors
///
/// Returns 400 if the query or its `join_request` is malformed.
pub fn parameters(
    endpoint: Endpoint,
    query: &str,
    config: &SessionConfig,
) -> Result<JoinParameters, HttpError> {
    parse_parameters(endpoint, &Query::parse(query), config)
}

fn parse_parameters(
    endpoint: Endpoint,
    query: &Query,
    config: &SessionConfig,
) -> Result<JoinParameters, HttpError> {
    Ok(match (query.get("join_request"), endpoint) {
        (Some(text), _) if !text.is_empty() => {
            let request =
                decode_join_request(text.as_bytes(), config.limits.join_request_bytes_max)?;
            from_join_request(request)
        }
        (_, Endpoint::V1) => return Err(HttpError::bad_request("join_request is missing")),
        (_, Endpoint::V0) => from_query(query)?,
    })
}

/// Decodes a `join_request` parameter, which is a `WrappedJoinRequest` in base64.
///
/// # Errors
///
/// Returns 400 if it is malformed or decompresses to more than `bytes_max` bytes.
pub fn decode_join_request(text: &[u8], bytes_max: usize) -> Result<JoinRequest, HttpError> {
    let malformed = |what: &str| HttpError::bad_request(format!("join_request: {what}"));
    if text.len() > bytes_max.saturating_mul(2) {
        return Err(malformed("too long"));
    }
    let wrapped = decode_base64(text).ok_or_else(|| malformed("not base64"))?;
    let wrapped = WrappedJoinRequest::decode(wrapped.as_slice())
        .map_err(|_| malformed("not a WrappedJoinRequest"))?;
    let bytes = match wrapped_join_request::Compression::try_from(wrapped.compression) {
        Ok(wrapped_join_request::Compression::None) => wrapped.join_request,
        Ok(wrapped_join_request::Compression::Gzip) => {
            let limit = bytes_max as u64;
            let mut inflated = Vec::new();
            GzDecoder::new(wrapped.join_request.as_slice())
                .take(limit + 1)
                .read_to_end(&mut inflated)
                .map_err(|_| malformed("not gzip"))?;
            inflated
        }
        Err(_) => return Err(malformed("unknown compression")),
    };
    if bytes.len() > bytes_max {
        return Err(malformed("too long when inflated"));
    }
    JoinRequest::decode(bytes.as_slice()).map_err(|_| malformed("not a JoinRequest"))
}

/// Decodes standard or URL-safe base64, with or without padding, because SDKs differ.
fn decode_base64(text: &[u8]) -> Option<Vec<u8>> {
    const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true);
    let engine = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);
    let url_safe: Vec<u8> = text
        .iter()
        .map(|byte| match byte {
            // Treat a space as `+`, because query decoding turns an unescaped `+` into a space.
            b'+' | b' ' => b'-',
            b'/' => b'_',
            other => *other,
        })
        .collect();
    engine.decode(url_safe).ok()
}

fn from_join_request(request: JoinRequest) -> JoinParameters {
    let settings = request.connection_settings;
    JoinParameters {
        client: request.client_info.unwrap_or_default(),
        single_peer_connection: true,
        auto_subscribe: settings.as_ref().is_none_or(|s| s.auto_subscribe),
        auto_subscribe_data: settings
            .as_ref()
            .is_some_and(|s| s.auto_subscribe_data_track()),
        adaptive_stream: settings.as_ref().is_some_and(|s| s.adaptive_stream),
        allow_pause: settings.as_ref().and_then(|s| s.subscriber_allow_pause),
        metadata: request.metadata,
        attributes: request.participant_attributes.into_iter().collect(),
        add_tracks: request.add_track_requests,
        publisher_offer: request
            .publisher_offer
            .filter(|offer| !offer.sdp.is_empty()),
        reconnect: request.reconnect.then_some(Reconnect {
            sid: some_sid(request.participant_sid),
            reason: request.reconnect_reason,
        }),
        sync_state: request.sync_state,
        http: None,
        forwarder: None,
        reattaches: None,
    }
}

fn some_sid(sid: String) -> Option<ParticipantSid> {
    (!sid.is_empty()).then_some(ParticipantSid(sid))
}

fn from_query(query: &Query) -> Result<JoinParameters, HttpError> {
    let text = |name: &str| query.get(name).unwrap_or_default().to_owned();
    let number = |name: &str| query.get(name).and_then(|value| value.parse::<i32>().ok());
    let client = ClientInfo {
        sdk: sdk(query.get("sdk").unwrap_or_default()),
        version: text("version"),
        protocol: number("protocol").unwrap_or(0),
        os: text("os"),
        os_version: text("os_version"),
        device_model: text("device_model"),
        browser: text("browser"),
        browser_version: text("browser_version"),
        network: text("network"),
        client_protocol: number("client_protocol").unwrap_or(0),
        capabilities: query
            .get("capabilities")
            .unwrap_or_default()
            .split(',')
            .filter_map(capability)
            .collect(),
        ..ClientInfo::default()
    };
    Ok(JoinParameters {
        client,
        single_peer_connection: false,
        auto_subscribe: query.flag("auto_subscribe").unwrap_or(true),
        auto_subscribe_data: query.flag("auto_subscribe_data_track").unwrap_or(false),
        adaptive_stream: query.flag("adaptive_stream").unwrap_or(false),
        allow_pause: query.flag("subscriber_allow_pause"),
        attributes: attributes(query.get("attributes").unwrap_or_default())?,
        reconnect: query.flag("reconnect").unwrap_or(false).then(|| Reconnect {
            sid: some_sid(text("sid")),
            reason: number("reconnect_reason").unwrap_or(0),
        }),
        ..JoinParameters::default()
    })
}

fn attributes(text: &str) -> Result<BTreeMap<String, String>, HttpError> {
    if text.is_empty() {
        return Ok(BTreeMap::new());
    }
    decode_base64(text.as_bytes())
        .and_then(|json| serde_json::from_slice(&json).ok())
        .ok_or_else(|| HttpError::bad_request("attributes: not base64 of a JSON object of texts"))
}

fn capability(name: &str) -> Option<i32> {
    let name = name.trim();
    client_info::Capability::from_str_name(name)
        .map(|capability| capability as i32)
        .or_else(|| name.parse().ok())
        .filter(|number| *number != 0)
}

/// Maps the `sdk` query parameter to a `livekit.ClientInfo.SDK` number.
fn sdk(text: &str) -> i32 {
    use client_info::Sdk;
    let sdk = match text.to_ascii_lowercase().as_str() {
        "js" => Sdk::Js,
        "ios" | "swift" => Sdk::Swift,
        "android" => Sdk::Android,
        "flutter" => Sdk::Flutter,
        "go" => Sdk::Go,
        "unity" => Sdk::Unity,
        "reactnative" => Sdk::ReactNative,
        "rust" => Sdk::Rust,
        "python" => Sdk::Python,
        "cpp" => Sdk::Cpp,
        "unityweb" => Sdk::UnityWeb,
        "node" => Sdk::Node,
        "unreal" => Sdk::Unreal,
        "esp32" => Sdk::Esp32,
        "dotnet" => Sdk::Dotnet,
        _ => Sdk::Unknown,
    };
    sdk as i32
}

/// Maximum number of query parameters. Further ones are ignored.
const PARAMETERS_MAX: usize = 64;

/// A parsed query string. For a repeated name, the first value wins.
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    /// Like Go, it skips a parameter with a malformed escape.
    pub(crate) fn parse(query: &str) -> Self {
        let pairs = query
            .split('&')
            .filter(|pair| !pair.is_empty())
            .take(PARAMETERS_MAX)
            .filter_map(|pair| {
                let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
                Some((percent_decode(name)?, percent_decode(value)?))
            })
            .collect();
        Self(pairs)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let (_, value) = self.0.iter().find(|(known, _)| known == name)?;
        Some(value)
    }

    /// Parses a boolean parameter. As in LiveKit, only `1` and `true` are true.
    fn flag(&self, name: &str) -> Option<bool> {
        self.get(name)
            .map(|value| value == "1" || value.eq_ignore_ascii_case("true"))
    }
}

fn percent_decode(text: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, tail)) = rest.split_first() {
        rest = tail;
        match first {
            b'+' => bytes.push(b' '),
            b'%' => {
                let (digits, tail) = rest.split_at_checked(2)?;
                let digits = std::str::from_utf8(digits).ok()?;
                bytes.push(u8::from_str_radix(digits, 16).ok()?);
                rest = tail;
            }
            other => bytes.push(*other),
        }
    }
    String::from_utf8(bytes).ok()
}

/// What a client without signalling wants to receive, and how its session ends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HttpClient {
    /// The sections on which it receives. Each gets at most one track.
    pub(crate) sections: Vec<OfferedSection>,
    pub(crate) publisher: Option<Identity>,
    /// Whether the client finds the end of its session by its own consent timer (RFC 7675).
    pub(crate) ends_by_consent: bool,
}

/// Returns the client information for the replicated state.
#[must_use]
pub fn client(parameters: &JoinParameters) -> Client {
    let info = &parameters.client;
    Client {
        sdk: info.sdk,
        version: info.version.clone(),
        protocol: u32::try_from(info.protocol).unwrap_or(0),
        client_protocol: info.client_protocol,
        capabilities: info.capabilities.clone(),
        os: info.os.clone(),
        browser: info.browser.clone(),
        single_peer_connection: parameters.single_peer_connection,
        adaptive_stream: parameters.adaptive_stream,
        fallback: None,
        uses_http: parameters.http.is_some().then_some(true),
    }
}

#[cfg(test)]
mod tests;
