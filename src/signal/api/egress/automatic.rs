//! Turns a pending automatic egress into a request for a worker, or into its failure.
//!
//! The state machine creates the pending [`Operation`], and the region's leader calls these functions.

use std::time::Duration;

use flotilla_model::command::Command;
use flotilla_model::operation::{Operation, OperationCommand, Recorded, Stage};
use livekit_protocol as proto;
use proto::egress_info::Request;

use super::{failed, launch, record, recording};
use crate::api::step::{Context, Steps};
use crate::api::{ApiError, Code};
use crate::convert::nanos;

/// How often an automatic egress is offered before it fails. That takes about 8 s.
const ATTEMPTS: u32 = 3;
/// The wait after one interruption. It doubles with each further one, up to a minute.
const BACKOFF: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Returns how long a pending egress waits before it is offered again, after these failed `attempts`.
#[must_use]
pub fn pending_delay(context: Context<'_>, pending: &Operation, attempts: u32) -> Duration {
    let failures = pending.automatic.as_ref().map_or(0, |one| one.failures);
    let backoff = failures.checked_sub(1).map_or(Duration::ZERO, |doublings| {
        BACKOFF_MAX.min(BACKOFF * (1 << doublings.min(8)))
    });
    let waited = Duration::from_millis(context.now.0.saturating_sub(pending.written_at.0));
    if attempts < ATTEMPTS {
        backoff.saturating_sub(waited)
    } else {
        2 * BACKOFF
    }
}

/// Offers a pending egress to the nodes and the workers once.
///
/// # Errors
/// Returns `not_found` if its room has closed.
pub fn start_pending(context: Context<'_>, pending: &Operation) -> Steps<proto::EgressInfo> {
    launch(
        context,
        describe(pending, Some(request(context, pending)?)),
        0,
    )
}

/// Returns the command that ends a pending egress with `error`, unless a worker has reported it meanwhile.
/// Returns `None` if it should be offered again after these failed `attempts`.
///
/// If it only lacks a free node, its failure is reported once. Its successor then waits for one.
#[must_use]
pub fn fail_pending(
    context: Context<'_>,
    pending: &Operation,
    error: &ApiError,
    attempts: u32,
) -> Option<Command> {
    use Code::{AlreadyExists, DeadlineExceeded, ResourceExhausted, Unavailable};
    let info = describe(pending, request(context, pending).ok());
    let may_pass = [
        AlreadyExists,
        DeadlineExceeded,
        ResourceExhausted,
        Unavailable,
    ]
    .contains(&error.code);
    let lacks_node = may_pass
        && match recording::start(context, &info) {
            Ok(_) => error.code == Unavailable,
            Err(refusal) => recording::is_temporary(refusal),
        };
    let is_successor = pending.predecessor().is_some();
    if may_pass && attempts < ATTEMPTS || lacks_node && is_successor {
        return None;
    }
    let info = failed(info, error, context.now);
    let mut failure = Operation {
        stage: Stage::Abandoned,
        ..record(context, &info)
    };
    // The request's own webhooks may be the reason for the failure.
    if flotilla_model::limit::check_webhooks(&failure.webhooks).is_err() {
        failure.webhooks.clear();
    }
    let expected = Some(pending.written_at);
    Some(Command::Operation(
        if lacks_node && pending.automatic.is_some() {
            OperationCommand::Interrupt(failure.into(), expected, 1)
        } else {
            OperationCommand::Replace(failure.into(), expected)
        },
    ))
}

pub(super) fn describe(pending: &Operation, request: Option<Request>) -> proto::EgressInfo {
    proto::EgressInfo {
        egress_id: pending.id.to_string(),
        room_name: pending.room.name().to_owned(),
        room_id: match &pending.stage {
            Stage::Pending(sid, _) => sid.to_string(),
            _ => String::new(),
        },
        started_at: nanos(pending.written_at),
        request,
        ..Default::default()
    }
}

fn request(context: Context<'_>, pending: &Operation) -> Result<Request, ApiError> {
    // The sid changes if another region has created the room at the same time. A later room has its own egress.
    let room = context.state.rooms.get(&pending.room);
    let (stored, recorded) = match (&pending.stage, room) {
        (Stage::Pending(sid, recorded), Some(room))
            if room.sid == *sid || room.created_at < pending.written_at =>
        {
            room.services.egress.as_ref().zip(Some(recorded))
        }
        _ => None,
    }
    .ok_or_else(|| {
        ApiError::new(
            Code::NotFound,
            "the room has closed before its egress began",
        )
    })?;
    crate::api::check_size(
        "request size",
        stored.sealed.0.len(),
        super::REQUEST_BYTES_MAX,
    )?;
    let egress: proto::RoomEgress = context.open("the room", &stored.sealed)?;
    let room_name = pending.room.name().to_owned();
    Ok(match recorded {
        Recorded::Room => Request::RoomComposite(proto::RoomCompositeEgressRequest {
            room_name,
            ..egress.room.unwrap_or_default()
        }),
        Recorded::Participant(identity, _) => {
            Request::Participant(proto::ParticipantEgressRequest {
                room_name,
                identity: identity.to_string(),
                ..participant_outputs(egress.participant.unwrap_or_default())
            })
        }
        Recorded::Track(sid) => Request::Track(proto::TrackEgressRequest {
            room_name,
            track_id: sid.to_string(),
            output: Some(proto::track_egress_request::Output::File(track_file(
                egress.tracks.unwrap_or_default(),
            ))),
            webhooks: Vec::new(),
        }),
    })
}

fn participant_outputs(given: proto::AutoParticipantEgress) -> proto::ParticipantEgressRequest {
    use proto::auto_participant_egress::Options as Given;
    use proto::participant_egress_request::Options;
    proto::ParticipantEgressRequest {
        file_outputs: given.file_outputs,
        segment_outputs: given.segment_outputs,
        options: given.options.map(|options| match options {
            Given::Preset(preset) => Options::Preset(preset),
            Given::Advanced(advanced) => Options::Advanced(advanced),
        }),
        ..Default::default()
    }
}

fn track_file(given: proto::AutoTrackEgress) -> proto::DirectFileOutput {
    use proto::auto_track_egress::Output as Given;
    use proto::direct_file_output::Output;
    proto::DirectFileOutput {
        filepath: with_track_id(given.filepath),
        disable_manifest: given.disable_manifest,
        output: given.output.map(|output| match output {
            Given::S3(store) => Output::S3(store),
            Given::Gcp(store) => Output::Gcp(store),
            Given::Azure(store) => Output::Azure(store),
            Given::AliOss(store) => Output::AliOss(store),
        }),
    }
}

/// Makes a path differ between tracks. For a folder, the worker names the file after the track.
fn with_track_id(mut path: String) -> String {
    if !(path.is_empty() || path.ends_with('/') || path.contains("{track_id}")) {
        path.insert_str(path.find('.').unwrap_or(path.len()), "-{track_id}");
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn automatic_track_path_gets_the_track_id_before_its_first_dot() {
        for (given, path) in [
            ("", ""),
            ("calls/", "calls/"),
            ("{track_id}.ogg", "{track_id}.ogg"),
            ("a", "a-{track_id}"),
            ("a.b.ogg", "a-{track_id}.b.ogg"),
        ] {
            assert_eq!(with_track_id(given.into()), path);
        }
    }
}
