//! Turns a pending automatic egress into a request for a worker, or into its failure.
//!
//! The state machine creates the pending [`Operation`], and the region's leader calls these functions.

use flotilla_model::command::Command;
use flotilla_model::operation::{Operation, OperationCommand, Recorded, Stage};
use livekit_protocol as proto;
use proto::egress_info::Request;

use super::{failed, launch, record};
use crate::api::step::{Context, Steps};
use crate::api::{ApiError, Code};
use crate::convert::nanos;

/// Offers a pending egress to the workers once.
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
#[must_use]
pub fn fail_pending(context: Context<'_>, pending: &Operation, error: &ApiError) -> Command {
    let info = failed(
        describe(pending, request(context, pending).ok()),
        error,
        context.now,
    );
    let mut failure = Operation {
        stage: Stage::Abandoned,
        ..record(context, &info)
    };
    // The request's own webhooks may be the reason for the failure.
    if flotilla_model::limit::check_webhooks(&failure.webhooks).is_err() {
        failure.webhooks.clear();
    }
    Command::Operation(OperationCommand::Replace(
        failure.into(),
        Some(pending.written_at),
    ))
}

fn describe(pending: &Operation, request: Option<Request>) -> proto::EgressInfo {
    proto::EgressInfo {
        egress_id: pending.id.to_string(),
        room_name: pending.room.to_string(),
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
            "the room has closed before a worker took its egress",
        )
    })?;
    crate::api::check_size(
        "request size",
        stored.sealed.0.len(),
        super::REQUEST_BYTES_MAX,
    )?;
    let egress: proto::RoomEgress = context.open("the room", &stored.sealed)?;
    let room_name = pending.room.to_string();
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
