//! Keeps the phone numbers of projects apart, and gives LiveKit's SIP worker a token for the right one.

use std::collections::{BTreeSet, HashMap};
use std::slice;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flotilla_model::catalog::{EntryKind, Value};
use flotilla_model::id::ProjectId;
use flotilla_model::participant::Participant;

use super::field::{index, overlap};
use super::inbound::CALL_ID;
use crate::api::step::Context;
use crate::api::{ApiError, ensure};
use crate::token::{Claims, VideoGrant};

/// The attribute with which a node certifies that a call belongs to its participant's project.
const PROOF: &str = "flotilla.sipCall";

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
    context: Context<'_>,
    [identity, name, metadata]: [&String; 3],
    attributes: &HashMap<String, String>,
) -> Claims {
    let call = attributes.get(CALL_ID).map_or("", String::as_str);
    let proof =
        (context.config.cipher).seal_with(&proven(&context.config.project, call), Vec::new());
    let proof = (PROOF.to_owned(), BASE64_STANDARD.encode(proof));
    Claims {
        sub: identity.clone(),
        name: name.clone(),
        metadata: metadata.clone(),
        kind: "sip".to_owned(),
        attributes: attributes.clone().into_iter().chain([proof]).collect(),
        video: Some(VideoGrant {
            can_update_own_metadata: Some(true),
            ..VideoGrant::default()
        }),
        ..Claims::default()
    }
}

/// Whether the call `id` belongs to the caller's project. Any token can set the attribute with the id.
pub(super) fn owns_call(context: Context<'_>, participant: &Participant, id: &str) -> bool {
    let project = &context.config.project;
    let proof = || {
        BASE64_STANDARD
            .decode(participant.attributes.get(PROOF)?)
            .ok()
    };
    project.is_default()
        || proof().is_some_and(|proof| {
            context
                .config
                .cipher
                .open_with(&proven(project, id), &proof)
                .is_some()
        })
}

fn proven(project: &ProjectId, call: &str) -> Vec<u8> {
    format!("SIP call {project} {call}").into_bytes()
}

#[cfg(test)]
mod tests {
    use flotilla_model::State;
    use flotilla_model::command::{Command, LoggedCommand};
    use flotilla_model::fixture::{join_of, node};
    use flotilla_model::id::{RequestId, UnixMillis};

    use super::*;

    #[test]
    fn copied_attributes_give_no_other_project_a_call() {
        let base = crate::fixture::config();
        let [own, other] =
            [0, u64::MAX].map(|random| base.for_project(&ProjectId::generate(random)).into_owned());
        let now = UnixMillis(1);
        let mut state = State::default();
        let attributes = [(CALL_ID.to_owned(), "SCL_1".to_owned())].into();
        let mut join = join_of("r", "phone", 1);
        join.attributes = claims(
            Context {
                state: &state,
                config: &own,
                now,
            },
            [&String::new(); 3],
            &attributes,
        )
        .attributes;
        for (request, command) in (0..).zip([Command::PutNode(node(1)), Command::Join(join.into())])
        {
            let entry = LoggedCommand {
                at: now,
                request: RequestId(request),
                command,
                origin: None,
            };
            state.apply(&entry).result.expect("is accepted");
        }
        let phone = state
            .rooms
            .values()
            .flat_map(|room| room.participants.values())
            .next()
            .expect("has joined");
        let owns = |config, call| {
            owns_call(
                Context {
                    state: &state,
                    config,
                    now,
                },
                phone,
                call,
            )
        };
        assert_eq!(
            [
                owns(&own, "SCL_1"),
                owns(&own, "SCL_2"),
                owns(&other, "SCL_1")
            ],
            [true, false, false]
        );
    }
}
