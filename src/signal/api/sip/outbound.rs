//! Asks a SIP worker to dial a number or to transfer a call, at most once for each request.
//!
//! The bus grants a call to one worker. Unlike the start of an egress, an [`attempt`] with an unknown result is
//! never repeated.

use std::time::Duration;

use flotilla_model::command::Rejection;
use flotilla_model::id::Identity;
use flotilla_model::operation::{Operation, Stage};
use livekit_protocol as proto;
use prost::Message;

use super::field::{check_headers, check_media, dialtone, is_one_line, is_token, merge_media};
use super::inbound::{CALL_ID, Parties};
use super::record::check_outbound;
use super::{OutboundTrunk, find, read_with};
use crate::api::attempt::{self, POLL_INTERVAL};
use crate::api::step::{Context, Step, Steps};
use crate::api::worker::{self, CallError, CallResult, WorkerCall};
use crate::api::{ApiError, ApiRequest, Call, Code, Scope, ensure, invalid, or};
use crate::id_source::{IdSource, format_sid};
use crate::psrpc::wire::Response;
use crate::psrpc::{Address, rpc};

const WORKER: &str = "SIP";
/// LiveKit's timeout for dialling, and its default for a transfer.
const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
/// LiveKit's timeout with `wait_until_answered`.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(80);
/// Maximum time for a transfer. It is below the lifetime of the request's record.
const TRANSFER_TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// How long a retry waits for the first attempt's participant. The worker joins before it dials.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const DISPLAY_NAME_BYTES_MAX: usize = 128;

/// Handles `CreateSIPParticipant`.
pub(super) fn dial(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::CreateSipParticipantRequest = read_with(request, |grant| grant.call)?;
    let room = request.room_name(body.room_name.clone())?;
    check_call(&body)?;
    let bits = request.id_bits(ids);
    let call_id = format_sid("SCL_", bits);
    let record = attempt::record(request, "SCL_", &room);
    let timeout = if body.wait_until_answered {
        ANSWER_TIMEOUT
    } else {
        DIAL_TIMEOUT
    };
    // The room may come to be in another region, or close.
    let attempt = record.as_ref().map(|record| record.id.clone());
    let call = request.steps(Scope::Room(room.clone()), Some(timeout), move |context| {
        let trunk = trunk_of(context, &body)?;
        let parties = Parties {
            call_id: call_id.clone(),
            remote: body.sip_call_to.clone(),
            remote_host: trunk.address.clone(),
            local: own_number(&body, &trunk, bits)?,
        };
        worker::check_permission(context, &context.config.project)?;
        let mut body = worker_request(body, trunk, parties);
        let names = [
            &body.participant_identity,
            &body.participant_name,
            &body.participant_metadata,
        ];
        let claims = super::project::claims(context, names, &body.participant_attributes);
        body.token = worker::token(context, &room, claims)?;
        let callee = Callee {
            identity: body.participant_identity.as_str().into(),
            must_answer: body.wait_until_answered,
        };
        let call = WorkerCall::new(
            Address::new("SIPInternal", "CreateSIPParticipant", ""),
            &body,
            timeout,
        );
        call_once(context, call, record, Some(callee))?.map(context, move |_, result| {
            let joined: rpc::InternalCreateSipParticipantResponse =
                worker::response(WORKER, result)?;
            Ok(proto::SipParticipantInfo {
                participant_id: joined.participant_id,
                participant_identity: joined.participant_identity,
                room_name: room.name().to_owned(),
                sip_call_id: call_id,
            })
        })
    })?;
    Ok(call.following(attempt))
}

fn check_call(body: &proto::CreateSipParticipantRequest) -> Result<(), ApiError> {
    ensure(
        !body.sip_trunk_id.is_empty() || body.trunk.is_some() || !body.sip_number.is_empty(),
        "a call needs sip_trunk_id, or trunk with sip_number",
    )?;
    ensure(
        !body.sip_call_to.is_empty() && !body.sip_call_to.contains('@'),
        "sip_call_to must be a number or a user name, without a host",
    )?;
    ensure(
        is_one_line(&body.sip_call_to) && is_one_line(&body.sip_number),
        "a number has a control character",
    )?;
    ensure(
        body.to_user_override.is_empty() || is_token(&body.to_user_override),
        "to_user_override must be a number or a user name, without a host",
    )?;
    let unescaped = body.display_name().replace(r"\\", "").replace("\\\"", "");
    let is_quotable =
        is_one_line(&unescaped) && !unescaped.contains('"') && !unescaped.ends_with('\\');
    ensure(
        is_quotable && body.display_name().len() <= DISPLAY_NAME_BYTES_MAX,
        "display_name must be one line of at most 128 bytes, with its quotes escaped",
    )?;
    check_headers(&body.headers)?;
    check_media(body.media.as_ref())
}

/// Returns the stored trunk that a request names, or the one that it contains.
fn trunk_of(
    context: Context<'_>,
    body: &proto::CreateSipParticipantRequest,
) -> Result<OutboundTrunk, ApiError> {
    let given = body.trunk.clone().unwrap_or_default();
    let given = OutboundTrunk {
        address: given.hostname,
        destination_country: given.destination_country,
        transport: given.transport,
        auth_username: given.auth_username,
        auth_password: given.auth_password,
        headers_to_attributes: given.headers_to_attributes,
        attributes_to_headers: given.attributes_to_headers,
        from_host: given.from_host,
        ..Default::default()
    };
    if body.trunk.is_some() {
        check_outbound(&given)?;
    }
    if body.sip_trunk_id.is_empty() {
        return Ok(given);
    }
    let stored: OutboundTrunk = find(context, &body.sip_trunk_id)?;
    Ok(OutboundTrunk {
        from_host: or(&stored.from_host, &given.from_host),
        ..stored
    })
}

/// Returns the number that the callee sees: the request's, or a random one of the trunk.
fn own_number(
    body: &proto::CreateSipParticipantRequest,
    trunk: &OutboundTrunk,
    bits: u64,
) -> Result<String, ApiError> {
    let of_trunk = (bits as usize)
        .checked_rem(trunk.numbers.len())
        .map_or("", |at| &trunk.numbers[at]);
    match or(&body.sip_number, of_trunk) {
        number if number.is_empty() => Err(ApiError::new(
            Code::FailedPrecondition,
            "a call without sip_trunk_id needs sip_number",
        )),
        // LiveKit adds the sign for this carrier, which needs E.164.
        number if trunk.address.ends_with("twilio.com") && !number.starts_with('+') => {
            Ok(format!("+{number}"))
        }
        number => Ok(number),
    }
}

fn worker_request(
    body: proto::CreateSipParticipantRequest,
    trunk: OutboundTrunk,
    parties: Parties,
) -> rpc::InternalCreateSipParticipantRequest {
    let media = merge_media([
        (trunk.media, trunk.media_encryption),
        (body.media, body.media_encryption),
    ]);
    let dialtone = dialtone(body.dialtone, body.play_dialtone || body.play_ringtone);
    rpc::InternalCreateSipParticipantRequest {
        sip_call_id: parties.call_id.clone(),
        number: parties.local.clone(),
        participant_identity: or(
            &body.participant_identity,
            &format!("sip_{}", body.sip_call_to),
        ),
        participant_attributes: body
            .participant_attributes
            .into_iter()
            .chain(parties.attributes(&trunk.sip_trunk_id, body.hide_phone_number))
            .collect(),
        headers: trunk.headers.into_iter().chain(body.headers).collect(),
        include_headers: if body.include_headers == 0 {
            trunk.include_headers
        } else {
            body.include_headers
        },
        dialtone,
        play_dialtone: dialtone != 0,
        enabled_features: Vec::from_iter(
            body.krisp_enabled
                .then_some(proto::SipFeature::KrispEnabled.into()),
        ),
        media_encryption: media.encryption.unwrap_or_default(),
        media: Some(media),
        hostname: trunk.from_host,
        username: trunk.auth_username,
        password: trunk.auth_password,
        sip_trunk_id: trunk.sip_trunk_id,
        address: trunk.address,
        transport: trunk.transport,
        destination_country: trunk.destination_country,
        headers_to_attributes: trunk.headers_to_attributes,
        attributes_to_headers: trunk.attributes_to_headers,
        call_to: body.sip_call_to,
        room_name: body.room_name,
        participant_name: body.participant_name,
        participant_metadata: body.participant_metadata,
        sip_request_uri: body.sip_request_uri,
        sip_from_header: body.sip_from_header,
        sip_to_header: body.sip_to_header,
        to_user_override: body.to_user_override,
        display_name: body.display_name,
        destination: body.destination,
        dtmf: body.dtmf,
        ringing_timeout: body.ringing_timeout,
        max_call_duration: body.max_call_duration,
        wait_until_answered: body.wait_until_answered,
        ..Default::default()
    }
}

/// Handles `TransferSIPParticipant`.
pub(super) fn transfer(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::TransferSipParticipantRequest = read_with(request, |grant| grant.call)?;
    ensure(
        !body.room_name.is_empty() && !body.participant_identity.is_empty(),
        "a transfer needs room_name and participant_identity",
    )?;
    let room = request.require_admin(&body.room_name)?;
    check_headers(&body.headers)?;
    let transfer_to = refer_to(&body.transfer_to)
        .ok_or_else(|| invalid("transfer_to must be a sip:, sips: or tel: URI"))?;
    let given = body.ringing_timeout.and_then(|given| {
        Duration::try_from_secs_f64(given.seconds as f64 + f64::from(given.nanos) / 1e9).ok()
    });
    let timeout = given
        .filter(|given| !given.is_zero())
        .unwrap_or(DIAL_TIMEOUT)
        .min(TRANSFER_TIMEOUT_MAX);
    let record = attempt::record(request, "RQ_", &room);
    request.steps(Scope::Room(room.clone()), Some(timeout), move |context| {
        let first_attempt = record
            .as_ref()
            .and_then(|record| context.state.operation(&record.id));
        let participant = context
            .state
            .rooms
            .get(&room)
            .and_then(|room| room.participants.get(&Identity(body.participant_identity)));
        let sip_call_id = match participant {
            Some(one) => one
                .attributes
                .get(CALL_ID)
                .filter(|id| super::project::owns_call(context, one, id))
                .cloned()
                .ok_or_else(|| invalid("the participant has no SIP call"))?,
            // A successful transfer ends the call.
            None if first_attempt.is_some_and(|first| first.stage != Stage::Abandoned) => {
                String::new()
            }
            None => return Err(ApiError::rejected(&Rejection::ParticipantNotFound)),
        };
        let address = Address::new("SIPInternal", "TransferSIPParticipant", &sip_call_id);
        let dialtone = dialtone(body.dialtone, body.play_dialtone);
        let body = rpc::InternalTransferSipParticipantRequest {
            sip_call_id,
            transfer_to,
            dialtone,
            play_dialtone: dialtone != 0,
            headers: body.headers,
            ringing_timeout: Some(timeout.into()),
            ..Default::default()
        };
        // The worker's response has the same fields as the API's.
        call_once(
            context,
            WorkerCall::new(address, &body, timeout),
            record,
            None,
        )?
        .map(context, |_, result| {
            worker::response::<proto::TransferSipParticipantResponse>(WORKER, result)
        })
    })
}

/// Returns the value of `Refer-To`. A SIP URI gets angle brackets, so that its parameters stay its own (RFC 3261 §20).
fn refer_to(given: &str) -> Option<String> {
    let uri = given
        .strip_prefix('<')
        .and_then(|rest| rest.strip_suffix('>'))
        .unwrap_or(given);
    match uri.split_once(':')?.0 {
        _ if !is_one_line(uri) => None,
        "sip" | "sips" => Some(format!("<{uri}>")),
        "tel" => Some(uri.to_owned()),
        _ => None,
    }
}

/// The participant that shows how a call has fared, if the node that dialled it has died.
struct Callee {
    identity: Identity,
    must_answer: bool,
}

/// Makes `call`, unless an earlier attempt may have reached a worker. Then it waits for that attempt's result.
fn call_once(
    context: Context<'_>,
    call: WorkerCall,
    record: Option<Operation>,
    callee: Option<Callee>,
) -> Steps<CallResult> {
    let Some(mut record) = record else {
        return Step::call(call, |_, result| Ok(Step::Done(result)));
    };
    let earlier = context.state.operation(&record.id);
    if let Some(ended) = earlier.filter(|earlier| earlier.stage == Stage::Ended) {
        return Ok(Step::Done(
            Response::decode(&ended.info[..]).or(Err(CallError::NoResponse)),
        ));
    }
    let joined = callee.as_ref().and_then(|callee| {
        let participant = context
            .state
            .rooms
            .get(&record.room)?
            .participants
            .get(&callee.identity)?;
        let is_answered = participant
            .attributes
            .get("sip.callStatus")
            .is_some_and(|status| status == "active");
        (participant.attributes.get(CALL_ID) == Some(&record.id.0))
            .then_some((participant, is_answered || !callee.must_answer))
    });
    let (since, timeout) = match (joined, earlier) {
        (Some((participant, true)), _) => {
            let joined = rpc::InternalCreateSipParticipantResponse {
                participant_id: participant.sid.to_string(),
                participant_identity: participant.identity.to_string(),
                sip_call_id: record.id.0,
            };
            return Ok(Step::Done(Ok(Response {
                body: joined.encode_to_vec(),
                ..Default::default()
            })));
        }
        (Some((ringing, false)), _) => {
            // The record may be in another region, so the end of this call must not lead to a second one.
            record.stage = Stage::Active;
            record.written_at = context.now;
            (ringing.joined_at, call.timeout)
        }
        // The result of a refused call follows its participant's departure.
        (None, _) if record.stage == Stage::Active => (record.written_at, 10 * POLL_INTERVAL),
        (None, Some(earlier)) if earlier.stage.is_open() => (
            earlier.written_at,
            if callee.is_some() {
                JOIN_TIMEOUT
            } else {
                call.timeout
            },
        ),
        (None, _) => {
            return attempt::begin(context, record.clone(), |context, is_first| {
                if is_first {
                    Step::call(call, |_, result| store_result(record, result))
                } else {
                    call_once(context, call, Some(record), callee)
                }
            });
        }
    };
    if context.now > since.after(timeout.as_millis() as u64) {
        return Err(ApiError::new(
            Code::Aborted,
            "an earlier attempt of this request may have dialled, and its result is unknown; it is not repeated",
        ));
    }
    Step::wait(POLL_INTERVAL, move |context| {
        call_once(context, call, Some(record), callee)
    })
}

/// Stores a result for retries. The caller gets it even if that fails.
fn store_result(record: Operation, result: CallResult) -> Steps<CallResult> {
    let record = match &result {
        Ok(response) => Operation {
            stage: Stage::Ended,
            info: response.encode_to_vec(),
            ..record
        },
        Err(CallError::NoResponse) => return Ok(Step::Done(result)),
        Err(_) => Operation {
            stage: Stage::Abandoned,
            ..record
        },
    };
    Step::try_propose(record, |_, _| Ok(Step::Done(result)))
}
