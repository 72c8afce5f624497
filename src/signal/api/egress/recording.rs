//! The decisions of an egress that nodes record: its start, its tracks, and each change of its `EgressInfo`.
//!
//! `flotilla-node` reports each [`Change`]. [`apply`] turns it into a compare-and-set, which fences a previous node.

use std::collections::BTreeMap;

use flotilla_model::command::{Command, Join, Rehome, Rejection};
use flotilla_model::id::{NodeId, ParticipantSid, TrackSid, UnixMillis};
use flotilla_model::operation::{Operation, OperationCommand, Stage};
use flotilla_model::permission::Permission;
use flotilla_model::recording::{RecordedTrack, Recording};
use livekit_protocol as proto;
use proto::EgressStatus as Status;
use proto::participant_info::Kind as ParticipantKind;
pub use proto::{EgressInfo, FileInfo};

pub use super::info_of;
use super::{find, record, room_of};
use crate::api::step::{Context, Step, Steps};
use crate::api::{ApiError, Code};
use crate::config::RecordingConfig;
use crate::convert::nanos;
use crate::session::CommitError;

mod lifecycle;
mod limits;
mod names;
mod plan;
mod tracks;

pub(super) use lifecycle::open_successor;
pub use lifecycle::{Action, SOURCE_CLOSED, next_action, own_name};
pub(super) use limits::is_temporary;
pub use limits::{Disk, LIMIT_REACHED, Progress};
pub use names::{Layout, check_path, next_part, sibling, with_suffix};
pub(super) use plan::ABILITIES;
use plan::Refusal;
pub use plan::{AudioMixing, AzureBlobUpload, Content, GcpUpload, Plan, S3Upload, Store};
pub use tracks::{Search, Selection};

/// LiveKit's end reason for `StopEgress`.
pub const STOPPED: &str = "StopEgress API";
/// The end of the error while a store is down.
pub const RETRYING: &str = "; retrying";
/// From this length on, `details` names no further track.
const DETAILS_BYTES_MAX: usize = 4000;
/// A shorter time between two parts is not reported as missing, in nanoseconds.
const GAP_MIN_NS: i64 = 100_000_000;
const PART_IS_MISSING: &str =
    "a part of the recording is missing: its node was lost, or the cluster was restored";

/// A step in the life of a recording.
#[derive(Clone, Debug)]
pub enum Change {
    /// This node is responsible from now on.
    Node(NodeId),
    /// The same, because the reporting node is full.
    PassOn(NodeId),
    /// The track that names the file has appeared.
    Track(RecordedTrack),
    /// The new value of [`Recording::channels`].
    Channels(BTreeMap<TrackSid, bool>),
    /// A file has begun, or is complete and has a size. A previous node may report this too.
    File(FileInfo),
    /// The first file gets this path. See [`own_name`].
    Rename(String),
    /// The joined file lacks this much time between its parts.
    Gap(std::time::Duration),
    /// Why media is left out. A previous node may report this too. Unlike `error`, its note in `details` outlasts later problems.
    Omit(String),
    /// A problem with which the recording continues.
    Warn(String),
    /// That problem is over.
    Clear(String),
    /// The recording takes no more media, for one of LiveKit's end reasons.
    End(&'static str),
    /// The same, for an error. The first one stays.
    Fail(ApiError),
    /// All is stored. The text is the manifest's location, or empty.
    Finish(String),
}

/// Returns the command that gives `info`, with its credentials, to a node.
pub(super) fn start(context: Context<'_>, info: &EgressInfo) -> Result<Command, Refusal> {
    let config = &context.config.recording;
    if config.workers_only {
        return Err("`recording.workers_only` is set");
    }
    let plan = Plan::of_egress(info, config)?;
    if plan.store.is_none() && config.directory.is_none() {
        return Err(
            "it has no store, and neither `recording.directory` nor `recording.storage` is set",
        );
    }
    let room = context
        .state
        .rooms
        .get(&room_of(info))
        .ok_or("it has no room")?;
    let track = match plan
        .find_track(room)
        .or(Err("its track has another codec"))?
    {
        Search::Complete(track) => Some(track),
        _ => None,
    };
    let mut started = EgressInfo {
        // An automatic egress began with its room or track.
        started_at: match info.started_at {
            0 => nanos(context.now),
            pending_since => pending_since,
        },
        updated_at: nanos(context.now),
        source_type: proto::EgressSourceType::Sdk.into(),
        ..info.clone()
    };
    if track.is_some() || matches!(plan.content, Content::Mix(..)) {
        name_file(&plan, &mut started, track.as_ref());
    }
    let mut egress = record(context, &started);
    egress.recording = Some(Box::new(Recording {
        node: context.config.node,
        request: context.config.cipher.seal(info),
        room: room.sid.clone(),
        track,
        channels: BTreeMap::new(),
        file_nodes: Vec::new(),
        full_nodes: None,
        may_mix: matches!(plan.content, Content::Participant(..)).then_some(true),
    }));
    let node = limits::place(context.state, config, &egress)?;
    if let Some(recording) = &mut egress.recording {
        recording.node = node;
    }
    let pending = context
        .state
        .operation(&egress.id)
        .map(|pending| pending.written_at);
    Ok(Command::Operation(OperationCommand::Replace(
        egress.into(),
        pending,
    )))
}

fn name_file(plan: &Plan, info: &mut EgressInfo, track: Option<&RecordedTrack>) {
    info.file_results = vec![FileInfo {
        filename: plan.filename(info, track),
        ..FileInfo::default()
    }];
    copy_result(info);
}

#[expect(deprecated, reason = "backends still read the single result")]
fn copy_result(info: &mut EgressInfo) {
    info.result = info
        .file_results
        .first()
        .cloned()
        .map(proto::egress_info::Result::File);
}

/// Handles `StopEgress`. The recording's node sees the new status. For an interrupted egress, it stops the successor.
pub(in crate::api) fn stop(context: Context<'_>, id: String) -> Steps<EgressInfo> {
    let successor = open_successor(context.state, &id.as_str().into());
    let egress = match &successor {
        Some(successor) => successor,
        None => find(context, &id)?,
    };
    let stopped = if egress.stage < Stage::Starting {
        let mut info = info_of(egress);
        end(&mut info, STOPPED);
        Some(Operation {
            stage: Stage::Abandoned,
            ..record(context, &finished(info, context.now))
        })
    } else if egress.recording.is_none() && egress.stage < Stage::Ending {
        let text = format!(
            "a worker continues this egress as {}; stop that one",
            egress.id
        );
        return Err(ApiError::new(Code::FailedPrecondition, text));
    } else {
        changed(context, egress, &Change::End(STOPPED))
    };
    let Some(stopped) = stopped else {
        return Ok(Step::Done(info_of(egress)));
    };
    // The recording's own region may still run, and its later reports would replace a status from here.
    if egress.region.as_str() != context.config.region && !context.state.is_stopped(egress) {
        let command = Command::stop_recording(&egress.id, context.now);
        return Step::propose(command, |context| stop(context, id));
    }
    if !context.state.regions.supervises(egress) {
        let text = format!(
            "region {} may still record, because it has not confirmed the stop; try again",
            egress.region
        );
        return Err(ApiError::new(Code::Unavailable, text));
    }
    let info = info_of(&stopped);
    Step::try_propose(replace(egress, stopped), |_, result| match result {
        Ok(()) => Ok(Step::Done(info)),
        Err(CommitError::Rejected(Rejection::ConcurrentChange)) => {
            Step::wait(std::time::Duration::from_millis(20), |context| {
                stop(context, id)
            })
        }
        Err(error) => Err(ApiError::from(&error)),
    })
}

/// Returns the command for a change by this node. `None` if it changes nothing, or another node is responsible.
pub fn apply(context: Context<'_>, egress: &Operation, change: &Change) -> Option<Command> {
    if context.state.recording_node(egress) != Some(context.config.node)
        && !matches!(change, Change::File(_) | Change::Clear(_) | Change::Omit(_))
    {
        return None;
    }
    let new = changed(context, egress, change)?;
    let is_interrupted = egress.automatic.is_some()
        && egress.stage < Stage::Ending
        && lifecycle::is_interruption(change)
        && !context.state.is_stopped(egress);
    Some(if is_interrupted {
        Command::Operation(OperationCommand::Interrupt(
            new.into(),
            Some(egress.written_at),
            lifecycle::failures(egress, change, context.now),
        ))
    } else {
        replace(egress, new)
    })
}

/// Returns the commands that end the recordings in a backup's `state`. Each may have been stopped since.
pub fn end_restored(state: &flotilla_model::State) -> Vec<Command> {
    let open = state.open_operations();
    let own = open
        .values()
        .filter(|egress| egress.recording.is_some() && state.regions.supervises(egress));
    own.map(|egress| {
        let mut info = info_of(egress);
        end(&mut info, "Cluster restored");
        info.updated_at += 1;
        replace(
            egress,
            Operation {
                stage: Stage::Ending,
                updated_at_ns: info.updated_at,
                info: prost::Message::encode_to_vec(&info),
                ..Operation::clone(egress)
            },
        )
    })
    .collect()
}

fn replace(old: &Operation, new: Operation) -> Command {
    Command::Operation(OperationCommand::Replace(new.into(), Some(old.written_at)))
}

fn changed(context: Context<'_>, egress: &Operation, change: &Change) -> Option<Operation> {
    let Some(mut recording) = egress.recording.clone() else {
        return with_late_file(context, egress, change);
    };
    let before = info_of(egress);
    let mut info = before.clone();
    match change {
        Change::Node(node) => recording.node = *node,
        Change::PassOn(node) => {
            (recording.full_nodes.get_or_insert_default()).push(context.config.node);
            recording.node = *node;
        }
        Change::Track(track) => name_file(
            &Plan::open(context, &recording).ok()?,
            &mut info,
            Some(recording.track.insert(track.clone())),
        ),
        Change::Channels(channels) => recording.channels.clone_from(channels),
        Change::File(file) => {
            if add_file(&mut info, file) && file.location.starts_with('/') {
                recording.file_nodes.push(context.config.node);
            }
        }
        Change::Rename(path) => info.file_results.first_mut()?.filename.clone_from(path),
        Change::Gap(missing) => note_gap(&mut info, missing.as_nanos() as i64),
        Change::Omit(text) => {
            if info.details.len() < DETAILS_BYTES_MAX && !info.details.contains(text) {
                info.details += &format!("; gap: {text}");
            }
            if info.error_code == 0 {
                info.error.clone_from(text);
            }
        }
        Change::Warn(text) if info.error_code == 0 => info.error.clone_from(text),
        Change::Clear(text) if info.error_code == 0 && info.error == *text => info.error.clear(),
        Change::End(reason) => end(&mut info, reason),
        Change::Fail(error) if info.error_code == 0 => {
            end(&mut info, "Failure");
            info.error.clone_from(&error.msg);
            info.error_code = error.status().into();
        }
        Change::Warn(_) | Change::Clear(_) | Change::Fail(_) => {}
        Change::Finish(manifest) => {
            info = EgressInfo {
                manifest_location: manifest.clone(),
                ..finished(info, context.now)
            };
            note_missing_media(context.state, &mut info, egress);
        }
    }
    for (file, node) in info.file_results.clone().iter().zip(&recording.file_nodes) {
        if machine_of(&info, file).is_none() {
            let address = context.state.nodes.get(node);
            let host = address.and_then(|node| node.cluster_address.rsplit_once(':'));
            let host = host.map_or(String::new(), |(host, _)| format!(" ({host})"));
            info.details += &format!("; {} is on node {node}{host}", file.filename);
        }
    }
    info.details = info.details.trim_start_matches("; ").to_owned();
    copy_result(&mut info);
    let mut new = egress.clone();
    if info != before {
        info.updated_at = nanos(context.now).max(before.updated_at + 1);
        new = record(context, &info);
    }
    new.recording = new.stage.is_open().then_some(recording);
    (new != *egress).then_some(new)
}

/// Returns the node and the host that have a local file, such as `node 2 (10.0.0.2)`.
#[must_use]
pub fn machine_of<'a>(info: &'a EgressInfo, file: &FileInfo) -> Option<&'a str> {
    let (_, rest) = (info.details).split_once(&format!("{} is on ", file.filename))?;
    rest.split(';').next()
}

/// Adds the file that a node has stored after another has ended the egress.
fn with_late_file(context: Context<'_>, egress: &Operation, change: &Change) -> Option<Operation> {
    let mut info = info_of(egress);
    let Change::File(file) = change else {
        return None;
    };
    let is_known = |known: &FileInfo| known.filename == file.filename;
    if egress.stage != Stage::Ended || file.size == 0 || info.file_results.iter().any(is_known) {
        return None;
    }
    if info.error == PART_IS_MISSING || info.status() == Status::EgressAborted {
        info.error.clear();
        info.error_code = 0;
    }
    if info.file_results.is_empty() {
        info.set_status(Status::EgressComplete);
    }
    info.file_results.push(file.clone());
    info.details += &format!("; {} was stored after the end", file.filename);
    info.updated_at = nanos(context.now).max(info.updated_at + 1);
    copy_result(&mut info);
    Some(record(context, &info))
}

fn note_gap(info: &mut EgressInfo, nanos: i64) {
    let text = format!(
        "; gap: {:.1} s are missing between the parts",
        nanos as f64 / 1e9
    );
    if nanos >= GAP_MIN_NS && !info.details.contains(&text) {
        info.details += &text;
    }
}

/// Notes the gaps between the files of a finished egress, and before them.
fn note_missing_media(state: &flotilla_model::State, info: &mut EgressInfo, egress: &Operation) {
    let files = &info.file_results;
    let between = (files.iter().zip(files.iter().skip(1)))
        .filter(|(file, _)| file.size > 0)
        .map(|(file, next)| (next.started_at - file.ended_at).max(0));
    let nanos = between.sum();
    note_gap(info, nanos);
    for file in info.file_results.iter().filter(|file| file.size == 0) {
        info.details += &format!("; gap: {} lacks its end", file.filename);
    }
    if let Some(id) = egress.predecessor() {
        let earlier = state
            .operation(id)
            .and_then(|one| info_of(one).file_results.pop());
        let is_seamless = (earlier.zip(info.file_results.first()))
            .is_some_and(|(last, first)| first.started_at - last.ended_at < GAP_MIN_NS);
        let gap = if is_seamless { "" } else { "gap: " };
        info.details += &format!("; {gap}this egress continues {id}");
    }
}

/// Stores a file's result, and returns whether that file has just begun.
fn add_file(info: &mut EgressInfo, file: &FileInfo) -> bool {
    if info.status() == Status::EgressStarting {
        info.set_status(Status::EgressActive);
    }
    let Some(known) = info
        .file_results
        .iter_mut()
        .find(|known| known.filename == file.filename)
    else {
        info.file_results.push(file.clone());
        return true;
    };
    let has_begun = known.started_at == 0;
    if has_begun || file.size > 0 {
        known.clone_from(file);
    }
    has_begun
}

fn end(info: &mut EgressInfo, reason: &str) {
    if info.status() != Status::EgressEnding {
        info.set_status(Status::EgressEnding);
        info.details = format!("End reason: {reason}; {}", info.details)
            .trim_end_matches("; ")
            .to_owned();
    }
}

/// The rest of `details` has names that users choose.
fn has_ended_for(info: &EgressInfo, reason: &str) -> bool {
    (info.details.strip_prefix("End reason: ")).is_some_and(|rest| rest.starts_with(reason))
}

/// Returns `info` with its final status, and with only the files that are stored. With a file, it has not failed.
pub fn finished(mut info: EgressInfo, now: UnixMillis) -> EgressInfo {
    let is_stored = |file: &FileInfo| !file.location.is_empty();
    // The process that has waited for the store may be gone.
    if info.error_code == 0 && info.error.ends_with(RETRYING) {
        info.error.clear();
    }
    if info.error.is_empty()
        && info
            .file_results
            .iter()
            .any(|file| file.started_at != 0 && !is_stored(file))
    {
        PART_IS_MISSING.clone_into(&mut info.error);
    }
    info.file_results.retain(is_stored);
    info.ended_at = nanos(now);
    let (status, code) = match (info.error_code, info.file_results.len(), &*info.error) {
        (0, 1.., _) if has_ended_for(&info, LIMIT_REACHED) => {
            LIMIT_REACHED.clone_into(&mut info.error);
            (Status::EgressLimitReached, 413)
        }
        // `ResourceExhausted`, as for a full disk.
        (429, 1.., _) => (Status::EgressLimitReached, 429),
        (code, 1.., _) => (Status::EgressComplete, code),
        (0, 0, "") => {
            info.error = "Start signal not received".to_owned();
            (Status::EgressAborted, 412)
        }
        (0, ..) => (Status::EgressFailed, 412),
        (code, ..) => (Status::EgressFailed, code),
    };
    EgressInfo {
        status: status.into(),
        error_code: code,
        ..info
    }
}

/// Returns the next command that makes the recorder an active participant on `home`, if it needs one.
pub fn enter(
    context: Context<'_>,
    egress: &Operation,
    home: NodeId,
    new_sid: ParticipantSid,
) -> Option<Command> {
    let room = context.state.recorded_room(egress)?.name.clone();
    let identity = egress.id.as_str().into();
    match context.state.recorder(egress) {
        Some(me) if me.home != home => Some(Command::Rehome {
            moves: vec![Rehome {
                room,
                identity,
                sid: me.sid.clone(),
                epoch: me.epoch,
                home,
            }],
        }),
        Some(me) => me.needs_activation().then(|| Command::Activate {
            room,
            identity,
            sid: me.sid.clone(),
        }),
        // The API has removed it. Only the loss of its region lets it join again.
        None if egress.stage > Stage::Starting
            && egress.region.as_str() == context.config.region =>
        {
            None
        }
        None => Some(Command::Join(Box::new(Join {
            room,
            identity,
            home,
            sid: new_sid,
            kind: ParticipantKind::Egress.into(),
            permission: Permission {
                can_subscribe: true,
                can_publish: false,
                can_publish_data: false,
                hidden: true,
                recorder: true,
                can_publish_sources: Default::default(),
                can_update_metadata: false,
                agent: false,
                can_subscribe_metrics: false,
                can_manage_agent_session: None,
            },
            token_issued_at: UnixMillis(egress.started_at_ns as u64 / 1_000_000),
            // A relay carries only what a subscriber on its node requests.
            auto_subscribe: true,
            create: None,
            name: String::new(),
            metadata: String::new(),
            attributes: lifecycle::attributes(egress),
            kind_details: Vec::new(),
            client: Default::default(),
            setup: None,
            owner: None,
            audience_after: None,
            is_spread: None,
        }))),
    }
}

impl Plan {
    fn of_egress(info: &EgressInfo, config: &RecordingConfig) -> Result<Self, Refusal> {
        Ok(Self {
            project: room_of(info).project(),
            ..Self::of(info.request.clone(), config)?
        })
    }

    /// Decrypts the request of a recording.
    ///
    /// # Errors
    /// This node lacks the cluster secret of the request, or its version cannot record it.
    pub fn open(context: Context<'_>, recording: &Recording) -> Result<Self, ApiError> {
        let info: EgressInfo = context.open("the egress", &recording.request)?;
        Self::of_egress(&info, &context.config.recording).map_err(|why| {
            ApiError::new(
                Code::Unimplemented,
                format!("this node cannot continue the egress, because {why}"),
            )
        })
    }
}
