//! Access tokens: HS256 JWTs (RFC 7519, RFC 7515) with LiveKit's grants.
//!
//! `connect` and the Twirp handler verify tokens. Sessions and the server API then check the
//! resulting [`Claims`]. The caller supplies the time, so the JWT library handles only signatures.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flotilla_model::State;
use flotilla_model::id::{Identity, ProjectId, RoomName, UnixMillis};
use flotilla_model::permission::Permission;
use flotilla_model::track::Source;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use thiserror::Error;

mod grants;
mod keys;
mod resume;

pub use grants::{
    AgentGrant, FilterParams, InferenceGrant, ObservabilityGrant, RoomConfigClaim, SipGrant,
    VideoGrant, WebhookConfig,
};
pub use keys::{Fingerprint, Keys};
pub(crate) use resume::{create_for_session, verify_for_resume};

/// Tolerated clock skew between the token's issuer and this server, in seconds.
pub const LEEWAY_SECS: u64 = 60;

/// Maximum token length, in bytes.
const TOKEN_BYTES_MAX: usize = 1 << 20;

/// The reason why a token is rejected. Clients see the error message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum TokenError {
    /// The request has no token.
    #[error("no access token")]
    Missing,
    /// The token is not a well-formed JWT.
    #[error("access token is malformed")]
    Malformed,
    /// The signature algorithm is not HS256.
    #[error("access token must be signed with HS256")]
    Algorithm,
    /// `iss` is no API key.
    #[error("access token was issued with an unknown API key")]
    UnknownKey,
    /// The key's project is suspended.
    #[error("the project of this API key is suspended")]
    Suspended,
    /// Signature does not match.
    #[error("access token has a wrong signature")]
    Signature,
    /// `RemoveParticipant` has revoked the token.
    #[error("token has been revoked")]
    Revoked,
    /// `exp` is missing.
    #[error("access token has no expiry")]
    NoExpiry,
    /// `exp` is in the past.
    #[error("access token has expired")]
    Expired,
    /// `nbf` is in the future.
    #[error("access token is not valid yet")]
    NotYetValid,
    /// The token lacks the `roomJoin` grant.
    #[error("access token does not permit to join a room")]
    NoJoin,
    /// The `video` grant has no room.
    #[error("access token names no room")]
    NoRoom,
    /// The requested room differs from the token's room.
    #[error("access token is for another room")]
    OtherRoom,
    /// The token has no identity.
    #[error("access token has no identity")]
    NoIdentity,
    /// The token could not be encoded or signed.
    #[error("access token could not be signed")]
    Signing,
}

/// The claims of an access token, with LiveKit's JSON names.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Claims {
    /// The API key that signed the token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub iss: String,
    /// The participant's identity.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sub: String,
    /// The JWT ID, which legacy LiveKit tokens use for the participant identity.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub jti: String,
    /// The start of the validity period, in Unix seconds.
    #[serde(
        skip_serializing_if = "Option::is_none",
        deserialize_with = "grants::seconds"
    )]
    pub nbf: Option<u64>,
    /// The issue time, in Unix seconds.
    #[serde(
        skip_serializing_if = "Option::is_none",
        deserialize_with = "grants::seconds"
    )]
    pub iat: Option<u64>,
    /// The expiry time, in Unix seconds.
    #[serde(
        skip_serializing_if = "Option::is_none",
        deserialize_with = "grants::seconds"
    )]
    pub exp: Option<u64>,
    /// The participant's identity. Used only if the token has no `sub` claim.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub identity: String,
    /// Display name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The participant kind, such as `standard` or `agent`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// Subtypes of the participant kind, such as `cloud_agent`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kind_details: Vec<String>,
    /// Room and media permissions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub video: Option<VideoGrant>,
    /// SIP permissions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sip: Option<SipGrant>,
    /// Agent management permissions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<AgentGrant>,
    /// Inference permissions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inference: Option<InferenceGrant>,
    /// Observability permissions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observability: Option<ObservabilityGrant>,
    /// Options for the room, if the join creates it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub room_config: Option<RoomConfigClaim>,
    /// The name of a room configuration preset.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub room_preset: String,
    /// The base64 SHA-256 hash of the body, in webhook tokens.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sha256: String,
    /// Participant's metadata.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub metadata: String,
    /// Participant's attributes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub attributes: BTreeMap<String, String>,
    /// The participant's number of full reconnects when the token was issued. An outdated number
    /// shows that a newer client has replaced the token's holder. Only tokens refreshed by a node
    /// have this claim.
    #[serde(rename = "flotillaRejoins", skip_serializing_if = "Option::is_none")]
    pub rejoins: Option<u8>,
    /// The session of a viewer. Only tokens that a node refreshed for a viewer have this claim.
    #[serde(rename = "flotillaViewer", skip_serializing_if = "Option::is_none")]
    pub viewer: Option<ViewerClaim>,
    /// When the server API let the holder subscribe in this room, in Unix milliseconds. A new session
    /// with this token starts with no older video. Only tokens refreshed by a node have this claim.
    #[serde(
        rename = "flotillaPermittedAt",
        skip_serializing_if = "Option::is_none"
    )]
    pub permitted_at_ms: Option<u64>,
    /// The job that has asked for the token. Such a token reads no history.
    #[serde(rename = "flotillaJob", skip_serializing_if = "String::is_empty")]
    pub job: String,
    /// The key and secret that have signed the token. It is no claim: only a verification sets it.
    #[serde(skip)]
    pub signer: Fingerprint,
    /// The project of that key. It is no claim either.
    #[serde(skip)]
    pub project: ProjectId,
}

/// The state from which any node can continue a viewer's session, beside the token's other claims.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ViewerClaim {
    /// The participant's sid.
    pub sid: String,
    /// Id of the node that issued the token.
    pub node: u64,
    /// Time of the join, in Unix milliseconds.
    pub joined_at_ms: u64,
    /// Time at which the node issued the token, in Unix milliseconds.
    pub issued_at_ms: u64,
    /// The `ParticipantInfo.version` that the client has.
    pub version: u32,
    /// Whether the client's media transport had connected.
    pub is_active: bool,
}

impl Claims {
    /// Creates empty claims that are valid from `now` for `seconds`.
    #[must_use]
    pub fn valid_for(now: UnixMillis, seconds: u64) -> Self {
        let now = now.0 / 1000;
        Self {
            nbf: Some(now),
            iat: Some(now),
            exp: Some(now.saturating_add(seconds)),
            ..Self::default()
        }
    }

    /// Returns the participant's identity. Tries the claims `sub`, `identity` and `jti` in this
    /// order, and skips empty ones.
    #[must_use]
    pub fn identity(&self) -> &str {
        [&self.sub, &self.identity, &self.jti]
            .into_iter()
            .find(|claim| !claim.is_empty())
            .map_or("", String::as_str)
    }

    /// Returns the issue time: `nbf`, else `iat`, else 0. Ignores `nbf: 0`, which some server SDKs
    /// write into every token.
    #[must_use]
    pub fn issued_at(&self) -> UnixMillis {
        UnixMillis(
            self.nbf
                .filter(|nbf| *nbf > 0)
                .or(self.iat)
                .unwrap_or_default()
                .saturating_mul(1000),
        )
    }

    /// Checks the token against the revocations of its identity.
    ///
    /// # Errors
    ///
    /// Returns [`TokenError::Revoked`].
    pub fn check_revocation(&self, state: &State) -> Result<(), TokenError> {
        if state.is_revoked(
            &self.room_name(),
            [&self.identity().into()],
            self.issued_at(),
        ) {
            return Err(TokenError::Revoked);
        }
        Ok(())
    }

    /// Checks the token against the last change of its identity's permission. A resume needs no such check,
    /// because it continues with the changed permission.
    ///
    /// # Errors
    ///
    /// Returns [`TokenError::Revoked`].
    pub fn check_permission_change(&self, state: &State) -> Result<(), TokenError> {
        let identity = Identity::from(self.identity());
        if state.is_permission_revoked(
            &self.room_name(),
            &identity,
            self.issued_at(),
            &self.permission(),
        ) {
            return Err(TokenError::Revoked);
        }
        Ok(())
    }

    /// Returns the room of the `video` grant, which may be empty.
    #[must_use]
    pub fn room(&self) -> &str {
        self.video.as_ref().map_or("", |video| &video.room)
    }

    /// Returns that room within the token's project.
    #[must_use]
    pub fn room_name(&self) -> RoomName {
        RoomName::new(&self.project, self.room())
    }

    /// Returns the expiry time.
    #[must_use]
    pub fn expires_at(&self) -> UnixMillis {
        UnixMillis(self.exp.unwrap_or_default().saturating_mul(1000))
    }

    /// Returns the `livekit.ParticipantInfo.Kind` number. Unknown kinds map to standard.
    #[must_use]
    pub fn kind_number(&self) -> i32 {
        grants::KINDS
            .iter()
            .find(|(name, _)| self.kind.eq_ignore_ascii_case(name))
            .map_or(0, |(_, number)| *number)
    }

    /// Returns the `livekit.ParticipantInfo.KindDetail` numbers, omitting unknown names.
    #[must_use]
    pub fn kind_detail_numbers(&self) -> Vec<i32> {
        self.kind_details
            .iter()
            .filter_map(|detail| grants::kind_detail(detail))
            .collect()
    }

    /// Returns the participant permission that the token grants.
    #[must_use]
    pub fn permission(&self) -> Permission {
        let absent = VideoGrant::default();
        let video = self.video.as_ref().unwrap_or(&absent);
        let can_publish = video.can_publish.unwrap_or(true);
        Permission {
            can_subscribe: video.can_subscribe.unwrap_or(true),
            can_publish,
            can_publish_data: video.can_publish_data.unwrap_or(can_publish),
            can_publish_sources: video
                .can_publish_sources
                .iter()
                // An unknown name must stay in the list, because an empty list permits all sources.
                .map(|source| grants::source(source).unwrap_or(Source::Unknown))
                .collect(),
            hidden: video.hidden,
            recorder: video.recorder,
            can_update_metadata: video.can_update_own_metadata.unwrap_or(false),
            agent: video.agent || self.kind.eq_ignore_ascii_case("agent"),
            can_subscribe_metrics: video.can_subscribe_metrics.unwrap_or(false),
            can_manage_agent_session: video.can_manage_agent_session.filter(|may| *may),
        }
    }

    /// Stores `permission` in the `video` grant, for a refreshed token.
    pub fn set_permission(&mut self, permission: &Permission) {
        let video = self.video.get_or_insert_default();
        video.can_subscribe = Some(permission.can_subscribe);
        video.can_publish = Some(permission.can_publish);
        video.can_publish_data = Some(permission.can_publish_data);
        video.can_publish_sources = permission
            .can_publish_sources
            .iter()
            .map(|source| grants::source_name(*source).to_owned())
            .collect();
        video.hidden = permission.hidden;
        video.recorder = permission.recorder;
        video.agent = permission.agent;
        video.can_update_own_metadata = Some(permission.can_update_metadata);
        video.can_subscribe_metrics = Some(permission.can_subscribe_metrics);
        video.can_manage_agent_session = permission.can_manage_agent_session;
    }

    /// Whether the token has the `roomCreate` grant.
    #[must_use]
    pub fn may_create_rooms(&self) -> bool {
        self.video.as_ref().is_some_and(|video| video.room_create)
    }

    /// Returns the room that the token may join. `requested` is the room of a session to resume.
    ///
    /// # Errors
    ///
    /// Fails if the token lacks the join grant, a room or an identity, or is for another room.
    pub fn joinable_room<'a>(
        &'a self,
        requested: Option<&RoomName>,
    ) -> Result<&'a str, TokenError> {
        let video = self.video.as_ref().ok_or(TokenError::NoJoin)?;
        if !video.room_join {
            return Err(TokenError::NoJoin);
        }
        if video.room.is_empty() {
            return Err(TokenError::NoRoom);
        }
        if requested.is_some_and(|room| *room != self.room_name()) {
            return Err(TokenError::OtherRoom);
        }
        if self.identity().is_empty() {
            return Err(TokenError::NoIdentity);
        }
        Ok(&video.room)
    }

    /// Returns whether the token has the `roomAdmin` grant for `room`.
    #[must_use]
    pub fn administers(&self, room: &str) -> bool {
        self.video
            .as_ref()
            .is_some_and(|video| video.room_admin && video.room == room)
    }
}

#[derive(Serialize, Deserialize)]
struct Header {
    alg: String,
    #[serde(skip_deserializing)]
    typ: &'static str,
    /// The seal of a session's token.
    #[serde(rename = "flotillaResume", skip_serializing_if = "Option::is_none")]
    resume: Option<String>,
}

impl Header {
    fn hs256() -> Self {
        Self {
            alg: "HS256".to_owned(),
            typ: "JWT",
            resume: None,
        }
    }
}

/// A token that is not verified yet.
struct Parts<'a> {
    header: Header,
    payload: &'a str,
    /// The header and the payload as the signature covers them.
    message: &'a str,
    signature: &'a str,
}

impl<'a> Parts<'a> {
    fn of(token: &'a str) -> Result<Self, TokenError> {
        let token = token.trim();
        if token.is_empty() {
            return Err(TokenError::Missing);
        }
        if token.len() > TOKEN_BYTES_MAX {
            return Err(TokenError::Malformed);
        }
        let (message, signature) = token.rsplit_once('.').ok_or(TokenError::Malformed)?;
        let (header, payload) = message.split_once('.').ok_or(TokenError::Malformed)?;
        let header: Header = parse_part(header)?;
        if header.alg != "HS256" {
            return Err(TokenError::Algorithm);
        }
        Ok(Self {
            header,
            payload,
            message,
            signature,
        })
    }

    fn claims(&self) -> Result<Claims, TokenError> {
        Claims::from_json(parse_part(self.payload)?)
    }
}

impl Claims {
    /// Reads claims as leniently as LiveKit does.
    pub(crate) fn from_json(mut payload: Value) -> Result<Self, TokenError> {
        // Nodes of 0.2.0 gave such tokens to publish-only connections. No revocation of their owner reaches them.
        if payload.get("flotillaOwner").is_some() {
            return Err(TokenError::Revoked);
        }
        drop_nulls(&mut payload);
        restore_case(&mut payload, CLAIM_NAMES);
        if let Some(video) = payload.get_mut("video") {
            restore_case(video, VIDEO_GRANT_NAMES);
        }
        serde_json::from_value(payload).map_err(|_| TokenError::Malformed)
    }
}

/// Verifies a token's signature and validity period, and returns its claims.
///
/// # Errors
///
/// Returns a [`TokenError`] whose message is safe to send to the client.
pub fn verify(token: &str, keys: &Keys, now: UnixMillis) -> Result<Claims, TokenError> {
    let parts = Parts::of(token)?;
    let mut claims = parts.claims()?;
    let (project, secret) = match keys.find(&claims.iss) {
        Some(found) => found,
        None if keys.is_suspended(&claims.iss) => return Err(TokenError::Suspended),
        None => return Err(TokenError::UnknownKey),
    };
    let key = DecodingKey::from_secret(secret.as_bytes()).map_err(|_| TokenError::Signature)?;
    match jsonwebtoken::crypto::verify(
        parts.signature,
        parts.message.as_bytes(),
        &key,
        Algorithm::HS256,
    ) {
        Ok(true) => {}
        Ok(false) | Err(_) => return Err(TokenError::Signature),
    }
    check_times(&claims, now)?;
    claims.signer = Fingerprint::of(&claims.iss, &secret);
    claims.project = project;
    Ok(claims)
}

/// Returns the room and identity that a token names, for logs. Does not verify the token. Each name
/// is empty if the token is malformed, and is cut after 256 characters.
#[must_use]
pub fn claimed_names(token: &str) -> (String, String) {
    let claims = token
        .split('.')
        .nth(1)
        .and_then(|part| parse_part::<Claims>(part).ok());
    let claims = claims.unwrap_or_default();
    let cut = |name: &str| name.chars().take(256).collect();
    (cut(claims.room()), cut(claims.identity()))
}

fn parse_part<T: for<'de> Deserialize<'de>>(part: &str) -> Result<T, TokenError> {
    let bytes = URL_SAFE_NO_PAD
        .decode(part.trim_end_matches('='))
        .map_err(|_| TokenError::Malformed)?;
    serde_json::from_slice(&bytes).map_err(|_| TokenError::Malformed)
}

/// Removes `null` values recursively. Some SDKs write `null` for every unset claim.
fn drop_nulls(value: &mut Value) {
    if let Value::Object(object) = value {
        object.retain(|_, value| !value.is_null());
        object.values_mut().for_each(drop_nulls);
    }
}

const CLAIM_NAMES: &str = "iss sub jti nbf iat exp identity name kind kindDetails video sip agent \
    inference observability roomConfig roomPreset metadata attributes";
const VIDEO_GRANT_NAMES: &str = "roomCreate roomList roomRecord roomAdmin roomJoin room canPublish \
    canSubscribe canPublishData canPublishSources canUpdateOwnMetadata ingressAdmin hidden recorder \
    agent canSubscribeMetrics canManageAgentSession destinationRoom";

/// Renames the keys that differ from one of the space-separated `names` only in case. LiveKit
/// ignores case, so backends that write `RoomJoin` work with it.
fn restore_case(value: &mut Value, names: &str) {
    let Value::Object(object) = value else { return };
    for name in names.split(' ') {
        if !object.contains_key(name)
            && let Some(key) = object
                .keys()
                .find(|key| key.eq_ignore_ascii_case(name))
                .cloned()
            && let Some(value) = object.remove(&key)
        {
            object.insert(name.to_owned(), value);
        }
    }
}

fn check_times(claims: &Claims, now: UnixMillis) -> Result<(), TokenError> {
    let now = now.0 / 1000;
    let exp = claims.exp.ok_or(TokenError::NoExpiry)?;
    if now > exp.saturating_add(LEEWAY_SECS) {
        return Err(TokenError::Expired);
    }
    if claims
        .nbf
        .is_some_and(|nbf| nbf > now.saturating_add(LEEWAY_SECS))
    {
        return Err(TokenError::NotYetValid);
    }
    Ok(())
}

/// Signs `claims` and sets `iss` to `key`.
///
/// # Errors
///
/// Returns [`TokenError::Signing`] if encoding or signing fails.
pub fn create(mut claims: Claims, key: &str, secret: &str) -> Result<String, TokenError> {
    key.clone_into(&mut claims.iss);
    sign(&Header::hs256(), &encode_part(&claims)?, secret)
}

fn encode_part(part: &impl Serialize) -> Result<String, TokenError> {
    let json = serde_json::to_vec(part).map_err(|_| TokenError::Signing)?;
    Ok(URL_SAFE_NO_PAD.encode(json))
}

fn sign(header: &Header, payload: &str, secret: &str) -> Result<String, TokenError> {
    let mut token = format!("{}.{payload}", encode_part(header)?);
    let key = EncodingKey::from_secret(secret.as_bytes()).map_err(|_| TokenError::Signing)?;
    let signature = jsonwebtoken::crypto::sign(token.as_bytes(), &key, Algorithm::HS256)
        .map_err(|_| TokenError::Signing)?;
    token.push('.');
    token.push_str(&signature);
    Ok(token)
}

#[cfg(test)]
mod tests;
