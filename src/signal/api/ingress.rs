//! LiveKit's `Ingress` service, for WHIP without transcoding. The nodes take the streams themselves.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use flotilla_model::State;
use flotilla_model::catalog::{CatalogCommand, EntryKind, Patch, Value};
use flotilla_model::command::{Command, Rejection};
use flotilla_model::encoding::digest;
use flotilla_model::id::{EntryId, RoomName, RoomSid, UnixMillis};
use flotilla_model::ingress::{Ingress, IngressSettings, StreamKey};
use flotilla_model::participant::{LeaveReason, Participant, ParticipantState};
use flotilla_model::track::Kind;
use livekit_protocol as proto;
use proto::ingress_state::Status;

use super::{ApiError, ApiRequest, Call, Code, Format, Scope, Service, check_size};
use crate::convert::{self, nanos};
use crate::id_source::{IdSource, format_sid};
use crate::json::describe;

pub(super) const SERVICE: Service = Service {
    name: "Ingress",
    methods: &[
        ("CreateIngress", create),
        ("UpdateIngress", update),
        ("ListIngress", list),
        ("DeleteIngress", delete),
    ],
};

describe! {
    IngressInfo CreateIngressRequest UpdateIngressRequest DeleteIngressRequest
    ListIngressRequest ListIngressResponse
}

const ID_PREFIX: &str = "IN_";
/// A stream key is the id's 12 letters and 24 random ones, which are 120 bits.
const KEY_LEN: usize = 36;
const SECRET_LEN: usize = 24;

/// Returns whether a credential has the form of a stream key. An access token is longer.
#[must_use]
pub fn is_stream_key(credential: &str) -> bool {
    credential.len() == KEY_LEN && credential.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// Returns the ingress that has this stream key.
#[must_use]
pub fn with_key<'a>(state: &'a State, key: &str) -> Option<&'a Ingress> {
    let id = format!("{ID_PREFIX}{}", key.get(..KEY_LEN - SECRET_LEN)?);
    let ingress = state.ingress(id.into())?;
    let equal = verify_slices_are_equal(ingress.stream_key.0.as_bytes(), key.as_bytes());
    equal.is_ok().then_some(ingress)
}

fn create(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    request.require(|grant| grant.ingress_admin)?;
    let body: proto::CreateIngressRequest = request.read()?;
    if body.input_type != proto::IngressInput::WhipInput as i32 {
        let text = "Flotilla has only WHIP ingress: set input_type to WHIP_INPUT";
        return Err(ApiError::new(Code::Unavailable, text));
    }
    if body.participant_identity.is_empty() {
        let text = "an ingress needs a participant_identity";
        return Err(ApiError::new(Code::InvalidArgument, text));
    }
    let given = proto::UpdateIngressRequest {
        name: body.name,
        room_name: body.room_name,
        participant_identity: body.participant_identity,
        participant_name: body.participant_name,
        participant_metadata: body.participant_metadata,
        enable_transcoding: body.enable_transcoding,
        audio: body.audio,
        video: body.video,
        enabled: body.enabled,
        ..Default::default()
    };
    // A retried request gets the same id, and so creates no second ingress.
    let letters = format_sid(
        "",
        digest(&request.request_id.unwrap_or_else(|| ids.request())),
    );
    // The generator has a random seed for this request alone, and the hash hides its output.
    let secret = [(); 2].map(|()| format_sid("", digest(&ids.request())));
    let ingress = Ingress {
        id: EntryId(format!("{ID_PREFIX}{letters}")),
        stream_key: StreamKey(format!("{letters}{}", secret.concat())),
        settings: settings(request, given)?,
    };
    Ok(propose(CatalogCommand::Create(Value::Ingress(ingress))))
}

fn update(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    request.require(|grant| grant.ingress_admin)?;
    let body: proto::UpdateIngressRequest = request.read()?;
    let key = EntryKind::Ingress.key(body.ingress_id.as_str().into());
    let patch = Patch::Ingress(settings(request, body)?);
    Ok(propose(CatalogCommand::Update(key, patch)))
}

fn delete(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    request.require(|grant| grant.ingress_admin)?;
    let id = EntryId(request.read::<proto::DeleteIngressRequest>()?.ingress_id);
    Ok(propose(CatalogCommand::Delete(EntryKind::Ingress.key(id))))
}

fn list(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    request.require(|grant| grant.ingress_admin)?;
    let body: proto::ListIngressRequest = request.read()?;
    Ok(Call::from_state(
        Scope::Ingresses,
        None,
        move |request, states| {
            let state = states.after;
            let items = if body.ingress_id.is_empty() {
                state
                    .values_of(EntryKind::Ingress)
                    .filter_map(Value::ingress)
                    .filter(|one| {
                        body.room_name.is_empty() || one.settings.room.0 == body.room_name
                    })
                    .map(|one| current_info(request, state, one))
                    .collect()
            } else {
                let named = state.ingress(body.ingress_id.into());
                vec![current_info(request, state, named.ok_or_else(not_found)?)]
            };
            Ok(proto::ListIngressResponse {
                items,
                next_page_token: None,
            })
        },
    ))
}

/// Returns the rooms of the ingresses in a response to `ListIngress`.
///
/// # Errors
/// Returns `malformed` for any other bytes.
pub fn listed_rooms(format: Format, response: &[u8]) -> Result<BTreeSet<RoomName>, ApiError> {
    let listed: proto::ListIngressResponse = format.read(response)?;
    Ok(listed
        .items
        .into_iter()
        .map(|one| one.room_name.into())
        .collect())
}

/// Adds the active streams in other regions' responses to `ListIngress` to this region's response.
///
/// # Errors
/// Returns `malformed` if a response cannot be decoded.
pub fn merge_lists(format: Format, own: &[u8], others: &[Vec<u8>]) -> Result<Vec<u8>, ApiError> {
    let mut streams = BTreeMap::new();
    for other in others {
        let items = format
            .read::<proto::ListIngressResponse>(other)?
            .items
            .into_iter();
        streams.extend(items.filter_map(|one| {
            Some((
                one.ingress_id,
                one.state.filter(|state| !state.resource_id.is_empty())?,
            ))
        }));
    }
    let mut listed: proto::ListIngressResponse = format.read(own)?;
    for one in &mut listed.items {
        one.state = streams.remove(&one.ingress_id).or(one.state.take());
    }
    Ok(format.write(&listed))
}

/// Proposes `command`, and responds with the ingress or its tombstone.
fn propose(command: CatalogCommand) -> Call {
    let key = command.key();
    Call::from_state(
        Scope::Cluster,
        Some(Command::Catalog(Box::new(command))),
        move |request, states| {
            let entry = states.after.entry(&key);
            let ingress = entry
                .and_then(|one| one.value.ingress())
                .ok_or_else(not_found)?;
            Ok(current_info(request, states.after, ingress))
        },
    )
}

fn not_found() -> ApiError {
    ApiError::rejected(&Rejection::EntryNotFound(EntryKind::Ingress))
}

/// Describes an ingress with its stream's state, and the URL to which encoders connect.
fn current_info(request: &ApiRequest<'_>, state: &State, ingress: &Ingress) -> proto::IngressInfo {
    let active = state.publisher_of(ingress);
    let configured = request.config.whip_base_url.clone();
    proto::IngressInfo {
        url: configured.unwrap_or_else(|| format!("{}/w", request.public_url)),
        ..info(ingress, active.map(|(room, one)| state_of(&room.sid, one)))
    }
}

fn settings(
    request: &ApiRequest<'_>,
    given: proto::UpdateIngressRequest,
) -> Result<IngressSettings, ApiError> {
    if given.enable_transcoding == Some(true) {
        let text = "Flotilla does not transcode: leave enable_transcoding unset";
        return Err(ApiError::new(Code::Unavailable, text));
    }
    if (given.audio.iter()).any(|audio| audio.encoding_options.is_some())
        || (given.video.iter()).any(|video| video.encoding_options.is_some())
    {
        let text = "encoding options and presets need transcoding: leave them unset";
        return Err(ApiError::new(Code::InvalidArgument, text));
    }
    let limits = &request.config.limits;
    for (what, text, limit) in [
        (
            "ingress id length",
            &given.ingress_id,
            limits.name_bytes_max,
        ),
        ("name length", &given.name, limits.name_bytes_max),
        (
            "room name length",
            &given.room_name,
            limits.room_name_bytes_max,
        ),
        (
            "identity length",
            &given.participant_identity,
            limits.identity_bytes_max,
        ),
        (
            "participant name length",
            &given.participant_name,
            limits.name_bytes_max,
        ),
        (
            "metadata size",
            &given.participant_metadata,
            limits.metadata_bytes_max,
        ),
    ] {
        check_size(what, text.len(), limit)?;
    }
    Ok(IngressSettings {
        name: given.name,
        room: given.room_name.into(),
        identity: given.participant_identity.into(),
        participant_name: given.participant_name,
        participant_metadata: given.participant_metadata,
        audio: (given.audio).map(|track| (track.name, convert::source(track.source))),
        video: (given.video).map(|track| (track.name, convert::source(track.source))),
        is_enabled: given.enabled,
    })
}

/// Returns the `ingress_info` of a webhook event. `end` is set for `ingress_ended`.
pub(super) fn event_info(
    ingress: &Ingress,
    (room, publisher): (&RoomSid, &Participant),
    end: Option<(UnixMillis, LeaveReason)>,
) -> proto::IngressInfo {
    let mut state = state_of(room, publisher);
    if let Some((at, reason)) = end {
        state.ended_at = nanos(at);
        state.updated_at = nanos(at);
        state.set_status(Status::EndpointInactive);
        if !reason.is_client_initiated() && reason != LeaveReason::ParticipantRemoved {
            state.error = format!("the stream ended with reason {reason:?}");
        }
    }
    info(ingress, Some(state))
}

#[expect(deprecated, reason = "older backends read `bypass_transcoding`")]
fn info(ingress: &Ingress, state: Option<proto::IngressState>) -> proto::IngressInfo {
    let settings = ingress.settings.clone();
    proto::IngressInfo {
        ingress_id: ingress.id.to_string(),
        name: settings.name,
        stream_key: ingress.stream_key.0.clone(),
        url: String::new(),
        input_type: proto::IngressInput::WhipInput as i32,
        bypass_transcoding: true,
        enable_transcoding: Some(false),
        audio: settings
            .audio
            .map(|(name, source)| proto::IngressAudioOptions {
                name,
                source: source as i32,
                encoding_options: None,
            }),
        video: settings
            .video
            .map(|(name, source)| proto::IngressVideoOptions {
                name,
                source: source as i32,
                encoding_options: None,
            }),
        room_name: settings.room.0,
        participant_identity: settings.identity.0,
        participant_name: settings.participant_name,
        participant_metadata: settings.participant_metadata,
        reusable: true,
        state: Some(state.unwrap_or_default()),
        enabled: settings.is_enabled,
    }
}

fn state_of(room: &RoomSid, publisher: &Participant) -> proto::IngressState {
    let mime_of = |kind| {
        let track = publisher.tracks.values().find(|track| track.kind == kind)?;
        Some(track.codecs.first()?.mime_type().to_owned())
    };
    proto::IngressState {
        status: match publisher.state {
            ParticipantState::Active => Status::EndpointPublishing as i32,
            _ => Status::EndpointBuffering as i32,
        },
        video: mime_of(Kind::Video).map(|mime_type| proto::InputVideoState {
            mime_type,
            ..Default::default()
        }),
        audio: mime_of(Kind::Audio).map(|mime_type| proto::InputAudioState {
            mime_type,
            ..Default::default()
        }),
        room_id: room.to_string(),
        started_at: nanos(publisher.joined_at),
        updated_at: nanos(publisher.joined_at),
        resource_id: publisher.sid.to_string(),
        tracks: (publisher.tracks.values())
            .map(|track| convert::track_info(track))
            .collect(),
        ..Default::default()
    }
}
