//! Decides whether a node continues a recording, whether another one must follow it, and which path it may use.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::State;
use flotilla_model::id::{EntryId, NodeId, UnixMillis};
use flotilla_model::operation::{Operation, Recorded, Stage};
use flotilla_model::participant::Participant;
use flotilla_model::room::Room;

use super::{
    Change, Content, FileInfo, LIMIT_REACHED, Plan, STOPPED, has_ended_for, info_of, with_suffix,
};
use crate::api::Code;
use crate::api::step::Context;
use crate::convert::nanos;

/// LiveKit's end reason for a room or track that is gone.
pub const SOURCE_CLOSED: &str = "Source closed";
const NODE_STOPPED: &str = "Node stopped";
/// A failure after this much recorded time lets the successor start at once.
const STABLE_AFTER_NS: i64 = 60_000_000_000;
const DUPLICATE: &str = "Another region records the room";
/// The attribute of a recorder whose egress is its room's automatic one. Other regions see only the recorder.
const AUTOMATIC: &str = "flotilla.automatic_egress";

/// What a node does next with a recording that it captures.
#[derive(PartialEq, Debug)]
pub enum Action<'a> {
    /// It records this room, as this participant.
    Record(&'a Room, &'a Participant),
    /// Another node continues.
    Moved,
    /// It takes no more media, and the log says why.
    Ended,
    /// It must end, for this reason.
    End(&'static str),
}

/// Returns what `node` does next with the recording `id`. `is_stopping` tells whether its process ends.
pub fn next_action<'a>(
    state: &'a State,
    node: NodeId,
    (id, content): (&EntryId, &Content),
    is_stopping: bool,
) -> Action<'a> {
    let own = state.operation(id);
    let Some(egress) = own.filter(|egress| state.recording_node(egress) == Some(node)) else {
        return Action::Moved;
    };
    if egress.stage >= Stage::Ending {
        return Action::Ended;
    }
    if state.is_stopped(egress) {
        return Action::End(STOPPED);
    }
    // A participant's next session gets its own automatic egress.
    let has_session =
        |room: &Room| (egress.automatic.iter()).all(|one| one.recorded.exists_in(room));
    let room =
        (state.recorded_room(egress)).filter(|room| content.exists_in(room) && has_session(room));
    match room.zip(state.recorder(egress)) {
        None => Action::End(SOURCE_CLOSED),
        Some((room, me)) if is_duplicate(state, room, me) => Action::End(DUPLICATE),
        Some(_) if is_stopping => Action::End(NODE_STOPPED),
        Some((room, me)) => Action::Record(room, me),
    }
}

/// Whether two regions have created the room at once, and the other one has begun its automatic egress first.
fn is_duplicate(state: &State, room: &Room, me: &Participant) -> bool {
    let is_automatic =
        |one: &Participant| one.is_recorder() && one.attributes.contains_key(AUTOMATIC);
    is_automatic(me)
        && room.participants.values().any(|other| {
            (other.presence.imported_from.as_ref())
                .is_some_and(|region| !state.regions.is_silent(region))
                && is_automatic(other)
                && (other.joined_at, &other.identity) < (me.joined_at, &me.identity)
        })
}

/// Returns the attributes of the recorder of `egress`.
pub(super) fn attributes(egress: &Operation) -> BTreeMap<String, String> {
    let of_room = (egress.automatic.iter()).filter(|one| one.recorded == Recorded::Room);
    of_room
        .map(|_| (AUTOMATIC.to_owned(), "true".to_owned()))
        .collect()
}

/// Whether a change ends a recording that is still wanted, and that a new one may continue.
pub(super) fn is_interruption(change: &Change) -> bool {
    match change {
        Change::End(reason) => [NODE_STOPPED, LIMIT_REACHED].contains(reason),
        Change::Fail(error) => {
            [Code::Unavailable, Code::Internal, Code::ResourceExhausted].contains(&error.code)
        }
        _ => false,
    }
}

/// Returns how many egresses in a row have failed quickly, if `change` interrupts this one at `now`.
pub(super) fn failures(egress: &Operation, change: &Change, now: UnixMillis) -> u8 {
    let files = info_of(egress).file_results;
    let is_stable = |file: &FileInfo| (1..nanos(now) - STABLE_AFTER_NS).contains(&file.started_at);
    match (&egress.automatic, change) {
        (Some(automatic), Change::Fail(_)) if !files.iter().any(is_stable) => {
            automatic.failures.saturating_add(1)
        }
        _ => 0,
    }
}

/// Returns the open egress that continues `id`, directly or after others.
pub(in crate::api) fn open_successor(state: &State, id: &EntryId) -> Option<Arc<Operation>> {
    let interrupted = state.operation(id).filter(|one| one.automatic.is_some())?;
    let predecessor = |one: &&Arc<Operation>| state.operation(one.predecessor()?);
    let continues = |one: &Arc<Operation>| {
        let mut earlier = std::iter::successors(predecessor(&one), predecessor);
        one.room == interrupted.room
            && one.stage < Stage::Ending
            && earlier.any(|one| one.id == *id)
    };
    state
        .open_operations()
        .values()
        .find(|one| continues(one))
        .cloned()
}

/// Returns a path with the egress's id, if its file would replace that of an open, interrupted or duplicate egress.
///
/// Call it on an up-to-date state, before the file is created. The later of two egresses then sees the other.
pub fn own_name(context: Context<'_>, egress: &Operation, plan: &Plan) -> Option<String> {
    let info = info_of(egress);
    let file = info.file_results.first()?;
    let has_same_path = |other: &Operation| {
        let theirs = info_of(other).file_results.into_iter().next()?.filename;
        (theirs.trim_start_matches('/') == file.filename.trim_start_matches('/')).then_some(())?;
        let theirs = Plan::open(context, other.recording.as_ref()?).ok()?;
        (theirs.bucket() == plan.bucket()).then_some(())
    };
    let is_taken = if file.started_at == 0 {
        // A participant that joins again must not replace its earlier file.
        let may_recur =
            matches!(plan.content, Content::Participant(..)) && !plan.has_time_in_path();
        (egress.automatic.as_ref()).is_some_and(|one| one.predecessor.is_some() || may_recur)
            || (context.state.open_operations().values())
                .any(|other| other.id != egress.id && has_same_path(other).is_some())
    } else {
        egress.stage == Stage::Ending && file.size == 0 && has_ended_for(&info, DUPLICATE)
    };
    (is_taken && !file.filename.contains(egress.id.as_str()))
        .then(|| with_suffix(&file.filename, egress.id.as_str()))
}
