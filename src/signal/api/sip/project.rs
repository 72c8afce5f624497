//! Keeps the phone numbers of projects apart, and gives LiveKit's SIP worker a token for the right one.

use std::collections::{BTreeSet, HashMap};
use std::slice;

use flotilla_model::catalog::{EntryKind, Value};
use flotilla_model::id::ProjectId;
use flotilla_model::participant::Participant;

use super::field::{index, overlap};
use super::inbound::CALL_ID;
use crate::api::step::Context;
use crate::api::{ApiError, ensure};
use crate::token::{Claims, VideoGrant};

/// Returns the hashes of the called numbers and of the trunks that a record is for.
fn filters(value: &Value) -> Option<[&BTreeSet<u64>; 2]> {
    match value {
        Value::Opaque { index, .. } => Some([index.first()?, index.get(1)?]),
        _ => None,
    }
}

/// Returns the projects with an inbound trunk that lists one of `numbers`.
fn owners(context: Context<'_>, numbers: &[String]) -> BTreeSet<ProjectId> {
    let sought = index(&[numbers]).remove(0);
    let trunks = context.state.values_of(EntryKind::InboundTrunk);
    let listing =
        trunks.filter(|one| filters(one).is_some_and(|[own, _]| !own.is_disjoint(&sought)));
    listing.map(Value::project).collect()
}

/// Returns the project that takes a call to `number`. `None` if two do, after concurrent changes.
pub(super) fn of_call(context: Context<'_>, number: &String) -> Option<ProjectId> {
    let mut owners = owners(context, slice::from_ref(number));
    let first = owners.pop_first().unwrap_or_default();
    owners.is_empty().then_some(first)
}

/// Refuses the `numbers` of an inbound trunk if it could take another project's calls.
pub(super) fn check_numbers(context: Context<'_>, numbers: &[String]) -> Result<(), ApiError> {
    let project = &context.config.project;
    let mut others = context.state.projects().filter(|one| one.id != *project);
    ensure(
        owners(context, numbers)
            .iter()
            .all(|owner| owner == project)
            && !others.any(|other| overlap(&other.sip_numbers, numbers)),
        "a number of this trunk is not available",
    )?;
    let Some(own) = context.state.project(project) else {
        return Ok(());
    };
    ensure(!numbers.is_empty(), "an inbound trunk needs numbers")?;
    let is_assigned = |number: &String| overlap(&own.sip_numbers, slice::from_ref(number));
    let default = ProjectId::DEFAULT;
    let has_open = |kind, list: usize| {
        let mut all = context.state.values_in(&default, kind).filter_map(filters);
        all.any(|filters| filters[list].is_empty())
    };
    ensure(
        numbers.iter().all(is_assigned)
            || !(has_open(EntryKind::InboundTrunk, 0) || has_open(EntryKind::DispatchRule, 1)),
        "the operator must first assign these numbers to the project (`--sip-numbers`)",
    )
}

/// Returns the claims of a call's participant.
pub(super) fn claims(
    [identity, name, metadata]: [&String; 3],
    attributes: &HashMap<String, String>,
) -> Claims {
    Claims {
        sub: identity.clone(),
        name: name.clone(),
        metadata: metadata.clone(),
        kind: "sip".to_owned(),
        attributes: attributes.clone().into_iter().collect(),
        video: Some(VideoGrant {
            can_update_own_metadata: Some(true),
            ..VideoGrant::default()
        }),
        ..Claims::default()
    }
}

/// Whether a participant of another project had the call `id` before `claimant`. Any token can set that attribute.
pub(super) fn is_foreign_call(context: Context<'_>, claimant: &Participant, id: &String) -> bool {
    let rooms = context.state.rooms.values();
    let others = rooms.filter(|room| !room.name.is_in(&context.config.project));
    let mut participants = others.flat_map(|room| room.participants.values());
    participants
        .any(|one| one.attributes.get(CALL_ID) == Some(id) && one.joined_at < claimant.joined_at)
}
