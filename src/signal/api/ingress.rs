//! LiveKit's `Ingress` service. The nodes take WHIP without transcoding themselves, and a worker takes the rest.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use flotilla_model::State;
use flotilla_model::catalog::{CatalogCommand, EntryKind, Value};
use flotilla_model::command::Rejection;
use flotilla_model::encoding::digest;
use flotilla_model::id::{EntryId, ProjectId, Region, RoomName, RoomSid, UnixMillis};
use flotilla_model::ingress::{Ingress, IngressSettings};
use flotilla_model::participant::{LeaveReason, Participant, ParticipantState};
use flotilla_model::track::Kind;
use livekit_protocol as proto;
use proto::IngressInput as Input;
use proto::ingress_state::Status;

use super::step::{Context, Step};
use super::worker::CallError;
use super::{ApiError, ApiRequest, Call, Format, Scope, Service, check_size, ensure, invalid, or};
use crate::config::SessionConfig;
use crate::connect::HttpError;
use crate::convert::{self, nanos};
use crate::id_source::{IdSource, format_sid};
use crate::json::describe;

pub(super) mod stream;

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

/// Returns the ingress that has this stream key, if the nodes take its streams.
///
/// # Errors
/// Returns 401 for an unknown key, and 403 for the key of an ingress that needs a worker.
pub fn with_key<'a>(
    state: &'a State,
    config: &SessionConfig,
    key: &str,
) -> Result<&'a Ingress, HttpError> {
    let (ingress, info) =
        find_key(state, config, key).ok_or_else(|| HttpError::new(401, "unknown stream key"))?;
    if info.enable_transcoding() {
        return Err(HttpError::new(
            403,
            "this ingress needs transcoding: send the stream to the ingress worker",
        ));
    }
    Ok(ingress)
}

fn find_key<'a>(
    state: &'a State,
    config: &SessionConfig,
    key: &str,
) -> Option<(&'a Ingress, proto::IngressInfo)> {
    let id = format!("{ID_PREFIX}{}", key.get(..KEY_LEN - SECRET_LEN)?);
    let ingress = state.ingress(id.into())?;
    let info: proto::IngressInfo = config.cipher.open(&ingress.sealed)?;
    verify_slices_are_equal(info.stream_key.as_bytes(), key.as_bytes()).ok()?;
    Some((ingress, info))
}

fn create(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    request.require(|grant| grant.ingress_admin)?;
    let body: proto::CreateIngressRequest = request.read()?;
    let input = Input::try_from(body.input_type).map_err(|_| invalid("unknown input_type"))?;
    let letters = format_sid("", request.id_bits(ids));
    let mut info = proto::IngressInfo {
        ingress_id: format!("{ID_PREFIX}{letters}"),
        input_type: body.input_type,
        reusable: input != Input::UrlInput,
        name: body.name,
        room_name: body.room_name,
        participant_identity: body.participant_identity,
        participant_name: body.participant_name,
        participant_metadata: body.participant_metadata,
        enable_transcoding: body.enable_transcoding.or(Some(input != Input::WhipInput)),
        audio: body.audio,
        video: body.video,
        enabled: body.enabled,
        ..Default::default()
    };
    check(request.config, &info)?;
    if input == Input::UrlInput {
        info.url = body.url;
        info.ingress_id = EntryId(info.ingress_id).within(&request.config.project).0;
        return stream::pull(request, info);
    }
    // The generator has a random seed for this request alone, and the hash hides its output.
    let secret = [(); 2].map(|()| format_sid("", digest(&ids.request())));
    info.stream_key = format!("{letters}{}", secret.concat());
    let value = seal(request.config, info, request.config.region.as_str().into());
    let key = value.key();
    let public_url = request.public_url.to_owned();
    request.change(Scope::Cluster, move |_| {
        Step::propose(CatalogCommand::Create(value), move |context| {
            current_info(context, context.value(&key)?, &public_url).map(Step::Done)
        })
    })
}

fn update(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    request.require(|grant| grant.ingress_admin)?;
    let body: proto::UpdateIngressRequest = request.read()?;
    let key = EntryKind::Ingress.key(body.ingress_id.as_str().into());
    let public_url = request.public_url.to_owned();
    request.change(Scope::Cluster, move |context| {
        // An invalid request must not end the stream.
        updated(context, context.value(&key)?, &body)?;
        Step::call(
            stream::end("UpdateIngress", &key.id, &body),
            move |context, _| {
                let stored =
                    context.update(key, move |context, value| updated(context, value, &body))?;
                stored.map(context, move |context, value| {
                    current_info(context, &value, &public_url)
                })
            },
        )
    })
}

/// Replaces the settings that `given` has.
fn updated(
    context: Context<'_>,
    value: &Value,
    given: &proto::UpdateIngressRequest,
) -> Result<Value, ApiError> {
    let (ingress, own) = open(context, value)?;
    ensure(own.reusable, "an ingress with URL input cannot be updated")?;
    let info = proto::IngressInfo {
        name: or(&given.name, &own.name),
        room_name: or(&given.room_name, &own.room_name),
        participant_identity: or(&given.participant_identity, &own.participant_identity),
        participant_name: or(&given.participant_name, &own.participant_name),
        participant_metadata: or(&given.participant_metadata, &own.participant_metadata),
        enable_transcoding: given.enable_transcoding.or(own.enable_transcoding),
        audio: given.audio.clone().or(own.audio),
        video: given.video.clone().or(own.video),
        enabled: given.enabled.or(own.enabled),
        ..own
    };
    check(context.config, &info)?;
    Ok(seal(context.config, info, ingress.region.clone()))
}

fn delete(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    request.require(|grant| grant.ingress_admin)?;
    let body: proto::DeleteIngressRequest = request.read()?;
    let key = EntryKind::Ingress.key(body.ingress_id.as_str().into());
    let public_url = request.public_url.to_owned();
    request.change(Scope::Cluster, move |context| {
        // A retried request finds the tombstone.
        let value = &context.entry(&key).ok_or_else(not_found)?.value;
        let last = current_info(context, value, &public_url)
            .ok()
            .or_else(|| value.ingress().map(plain_info));
        let response = proto::IngressInfo {
            stream_key: String::new(),
            state: Some(Default::default()),
            ..last.unwrap_or_default()
        };
        Step::call(stream::end("DeleteIngress", &key.id, &body), move |_, _| {
            Step::propose(CatalogCommand::Delete(key), |_| Ok(Step::Done(response)))
        })
    })
}

fn list(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    request.require(|grant| grant.ingress_admin)?;
    let body: proto::ListIngressRequest = request.read()?;
    let public_url = request.public_url.to_owned();
    request.query(Scope::Ingresses, move |context| {
        let is_in_room = |value: &&Value| {
            body.room_name.is_empty()
                || value
                    .ingress()
                    .is_some_and(|one| one.settings.room.name() == body.room_name)
        };
        let values = if body.ingress_id.is_empty() {
            context
                .values(EntryKind::Ingress)
                .filter(is_in_room)
                .collect()
        } else {
            vec![context.value(&EntryKind::Ingress.key(body.ingress_id.into()))?]
        };
        let items = values
            .into_iter()
            .map(|value| current_info(context, value, &public_url));
        Ok(proto::ListIngressResponse {
            items: items.collect::<Result<_, _>>()?,
            next_page_token: None,
        })
    })
}

/// Returns the rooms of the ingresses in a response to `ListIngress`.
///
/// # Errors
/// Returns `malformed` for any other bytes.
pub fn listed_rooms(
    project: &ProjectId,
    format: Format,
    response: &[u8],
) -> Result<BTreeSet<RoomName>, ApiError> {
    let listed: proto::ListIngressResponse = format.read(response)?;
    Ok(listed
        .items
        .into_iter()
        .map(|one| RoomName::new(project, &one.room_name))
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
                // All regions have the streams of workers. Those to a node are named after their participant.
                one.state
                    .filter(|state| state.resource_id.starts_with("PA_"))?,
            ))
        }));
    }
    let mut listed: proto::ListIngressResponse = format.read(own)?;
    for one in &mut listed.items {
        one.state = streams.remove(&one.ingress_id).or(one.state.take());
    }
    Ok(format.write(&listed))
}

fn not_found() -> ApiError {
    ApiError::rejected(&Rejection::EntryNotFound(EntryKind::Ingress))
}

/// Describes an ingress with its stream's state, and the URL to which encoders connect.
fn current_info(
    context: Context<'_>,
    value: &Value,
    public_url: &str,
) -> Result<proto::IngressInfo, ApiError> {
    let (ingress, mut info) = open(context, value)?;
    if !info.enable_transcoding() {
        info.url = or(&info.url, &format!("{public_url}/w"));
    }
    info.state = Some(stream_state(context.state, ingress, &info));
    Ok(info)
}

/// Returns the state of an ingress's stream, as this region knows it. `info` is the opened [`Ingress::sealed`].
pub fn stream_state(
    state: &State,
    ingress: &Ingress,
    info: &proto::IngressInfo,
) -> proto::IngressState {
    match state.publisher_of(ingress) {
        Some((room, publisher)) if !publisher.has_signalling() => state_of(&room.sid, publisher),
        _ => stream::state(state, info),
    }
}

/// Returns an ingress, and its description without a state.
fn open<'a>(
    context: Context<'_>,
    value: &'a Value,
) -> Result<(&'a Ingress, proto::IngressInfo), ApiError> {
    let ingress = value.ingress().ok_or_else(not_found)?;
    let mut info: proto::IngressInfo = context.open(ingress.id.as_str(), &ingress.sealed)?;
    info.url = url_of(context.config, &info);
    info.participant_metadata
        .clone_from(&ingress.settings.participant_metadata);
    Ok((ingress, info))
}

#[expect(deprecated, reason = "older backends read `bypass_transcoding`")]
fn seal(config: &SessionConfig, mut info: proto::IngressInfo, region: Region) -> Value {
    info.bypass_transcoding = !info.enable_transcoding();
    info.state = None;
    let settings = IngressSettings {
        name: info.name.clone(),
        room: RoomName::new(&config.project, &info.room_name),
        identity: info.participant_identity.as_str().into(),
        participant_name: info.participant_name.clone(),
        participant_metadata: std::mem::take(&mut info.participant_metadata),
        audio: info
            .audio
            .clone()
            .map(|track| (track.name, convert::source(track.source))),
        video: info
            .video
            .clone()
            .map(|track| (track.name, convert::source(track.source))),
        is_enabled: info.enabled,
    };
    Value::Ingress(Ingress {
        sealed: config.cipher.seal(&info),
        id: info.ingress_id.into(),
        settings,
        region,
    })
}

/// Returns the configured URL for an ingress's encoders, or the one that a worker pulls. It may be empty.
fn url_of(config: &SessionConfig, info: &proto::IngressInfo) -> String {
    let urls = &config.ingress;
    let [rtmp, whip, whip_worker] = [
        &urls.rtmp_base_url,
        &urls.whip_base_url,
        &urls.whip_worker_url,
    ]
    .map(|url| url.as_deref().unwrap_or_default());
    match info.input_type() {
        Input::RtmpInput => rtmp.to_owned(),
        Input::WhipInput if info.enable_transcoding() => or(whip_worker, whip),
        Input::WhipInput => whip.to_owned(),
        Input::UrlInput => info.url.clone(),
    }
}

fn check(config: &SessionConfig, info: &proto::IngressInfo) -> Result<(), ApiError> {
    if !info.enable_transcoding() {
        ensure(
            info.input_type() == Input::WhipInput,
            "only WHIP works without transcoding: leave enable_transcoding unset",
        )?;
        let has_options = info
            .audio
            .iter()
            .any(|audio| audio.encoding_options.is_some())
            || info
                .video
                .iter()
                .any(|video| video.encoding_options.is_some());
        ensure(
            !has_options,
            "encoding options and presets need enable_transcoding",
        )?;
    } else if !config.has_bus {
        return Err(CallError::NoBus.of(stream::WORKER));
    }
    ensure(
        !info.participant_identity.is_empty(),
        "an ingress needs a participant_identity",
    )?;
    let limits = &config.limits;
    check_size("name length", info.name.len(), limits.name_bytes_max)?;
    check_size(
        "room name length",
        info.room_name.len(),
        limits.room_name_bytes_max,
    )?;
    check_size(
        "identity length",
        info.participant_identity.len(),
        limits.identity_bytes_max,
    )?;
    check_size(
        "participant name length",
        info.participant_name.len(),
        limits.name_bytes_max,
    )?;
    check_size(
        "metadata size",
        info.participant_metadata.len(),
        limits.metadata_bytes_max,
    )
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
    proto::IngressInfo {
        state: Some(state),
        ..plain_info(ingress)
    }
}

/// Describes an ingress for WHIP to the nodes, without its sealed part.
#[expect(deprecated, reason = "older backends read `bypass_transcoding`")]
fn plain_info(ingress: &Ingress) -> proto::IngressInfo {
    let settings = ingress.settings.clone();
    proto::IngressInfo {
        ingress_id: ingress.id.to_string(),
        name: settings.name,
        stream_key: String::new(),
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
        room_name: settings.room.name().to_owned(),
        participant_identity: settings.identity.0,
        participant_name: settings.participant_name,
        participant_metadata: settings.participant_metadata,
        reusable: true,
        state: None,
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
