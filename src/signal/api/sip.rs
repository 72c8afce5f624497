//! LiveKit's `SIP` service. This file manages trunks and dispatch rules, which are sealed entries of the catalog.
//!
//! [`record`] has the rules for each kind. [`inbound`] answers the SIP worker's questions about a call, and
//! [`outbound`] asks it to dial or transfer.

#![expect(deprecated, reason = "SDKs and workers still use the older fields")]

use flotilla_model::catalog::{CatalogCommand, EntryKind, Value};
use flotilla_model::command::Rejection;
use livekit_protocol as proto;
use proto::{
    SipDispatchRuleInfo as Rule, SipInboundTrunkInfo as InboundTrunk,
    SipOutboundTrunkInfo as OutboundTrunk,
};

use super::step::{Context, Step};
use super::{ApiError, ApiRequest, Call, Scope, Service, check_size, ensure, invalid};
use crate::id_source::{IdSource, format_sid};
use crate::json::{self, Described, describe};
use crate::token::SipGrant;
use record::Record;

mod field;
pub(super) mod inbound;
mod outbound;
mod project;
mod record;

pub(super) const SERVICE: Service = Service {
    name: "SIP",
    methods: &[
        ("CreateSIPInboundTrunk", |request, ids| {
            create(
                request,
                ids,
                read::<proto::CreateSipInboundTrunkRequest>(request)?.trunk,
            )
        }),
        ("CreateSIPOutboundTrunk", |request, ids| {
            create(
                request,
                ids,
                read::<proto::CreateSipOutboundTrunkRequest>(request)?.trunk,
            )
        }),
        ("UpdateSIPInboundTrunk", |request, _| {
            let body: proto::UpdateSipInboundTrunkRequest = read(request)?;
            update::<InboundTrunk>(request, body.sip_trunk_id, body.action)
        }),
        ("UpdateSIPOutboundTrunk", |request, _| {
            let body: proto::UpdateSipOutboundTrunkRequest = read(request)?;
            update::<OutboundTrunk>(request, body.sip_trunk_id, body.action)
        }),
        ("GetSIPInboundTrunk", |request, _| {
            let id = read::<proto::GetSipInboundTrunkRequest>(request)?.sip_trunk_id;
            request.query(Scope::Cluster, move |context| {
                Ok(proto::GetSipInboundTrunkResponse {
                    trunk: Some(find(context, &id)?),
                })
            })
        }),
        ("GetSIPOutboundTrunk", |request, _| {
            let id = read::<proto::GetSipOutboundTrunkRequest>(request)?.sip_trunk_id;
            request.query(Scope::Cluster, move |context| {
                Ok(proto::GetSipOutboundTrunkResponse {
                    trunk: Some(find(context, &id)?),
                })
            })
        }),
        ("ListSIPInboundTrunk", list_inbound),
        ("ListSIPOutboundTrunk", list_outbound),
        ("ListSIPTrunk", list_trunks),
        ("DeleteSIPTrunk", delete_trunk),
        ("CreateSIPDispatchRule", create_rule),
        ("UpdateSIPDispatchRule", |request, _| {
            let body: proto::UpdateSipDispatchRuleRequest = read(request)?;
            update::<Rule>(request, body.sip_dispatch_rule_id, body.action)
        }),
        ("ListSIPDispatchRule", list_rules),
        ("DeleteSIPDispatchRule", delete_rule),
        ("CreateSIPParticipant", outbound::dial),
        ("TransferSIPParticipant", outbound::transfer),
    ],
};

describe! {
    SipInboundTrunkInfo CreateSipInboundTrunkRequest UpdateSipInboundTrunkRequest
    GetSipInboundTrunkRequest GetSipInboundTrunkResponse ListSipInboundTrunkRequest ListSipInboundTrunkResponse
    SipOutboundTrunkInfo CreateSipOutboundTrunkRequest UpdateSipOutboundTrunkRequest
    GetSipOutboundTrunkRequest GetSipOutboundTrunkResponse ListSipOutboundTrunkRequest ListSipOutboundTrunkResponse
    SipTrunkInfo ListSipTrunkRequest ListSipTrunkResponse DeleteSipTrunkRequest
    SipDispatchRuleInfo CreateSipDispatchRuleRequest UpdateSipDispatchRuleRequest DeleteSipDispatchRuleRequest
    ListSipDispatchRuleRequest ListSipDispatchRuleResponse
    CreateSipParticipantRequest SipParticipantInfo TransferSipParticipantRequest TransferSipParticipantResponse
}

fn read<T: Described>(request: &ApiRequest<'_>) -> Result<T, ApiError> {
    read_with(request, |grant| grant.admin)
}

fn read_with<T: Described>(
    request: &ApiRequest<'_>,
    grant: fn(&SipGrant) -> bool,
) -> Result<T, ApiError> {
    if !request.claims.sip.as_ref().is_some_and(grant) {
        return Err(ApiError::not_permitted());
    }
    check_size(
        "request size",
        request.body.len(),
        flotilla_model::limit::METADATA_BYTES_MAX,
    )?;
    request.read()
}

fn create<T: Record>(
    request: &ApiRequest<'_>,
    ids: &mut IdSource,
    record: Option<T>,
) -> Result<Call, ApiError> {
    let mut record = record.ok_or_else(|| invalid("the request needs a trunk"))?;
    ensure(
        record.id().is_empty(),
        "the server chooses the id: leave it empty",
    )?;
    record.set_id(format_sid(T::ID_PREFIX, request.id_bits(ids)));
    request.change(Scope::Cluster, move |context| {
        Step::propose(CatalogCommand::Create(seal(context, &record)?), |_| {
            Ok(Step::Done(record))
        })
    })
}

fn create_rule(request: &ApiRequest<'_>, ids: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::CreateSipDispatchRuleRequest = read(request)?;
    let older_form = Rule {
        rule: body.rule,
        trunk_ids: body.trunk_ids,
        hide_phone_number: body.hide_phone_number,
        inbound_numbers: body.inbound_numbers,
        name: body.name,
        metadata: body.metadata,
        attributes: body.attributes,
        room_preset: body.room_preset,
        room_config: body.room_config,
        ..Default::default()
    };
    create(request, ids, body.dispatch_rule.or(Some(older_form)))
}

fn update<T: Record>(
    request: &ApiRequest<'_>,
    id: String,
    action: Option<T::Action>,
) -> Result<Call, ApiError> {
    let action = action.ok_or_else(|| invalid("the request needs `replace` or `update`"))?;
    ensure(!id.is_empty(), "the request needs an id")?;
    request.change(Scope::Cluster, move |context| {
        let stored = context.update(T::KIND.key(id.as_str().into()), move |context, value| {
            let mut record = open::<T>(context, value)?.apply(action.clone())?;
            ensure(
                ["", &id].contains(&record.id()),
                "`replace` must have no id, or that of the request",
            )?;
            record.set_id(id.clone());
            seal(context, &record)
        })?;
        stored.map(context, |context, value| open::<T>(context, &value))
    })
}

/// Checks a record by itself and against the others, and encrypts it.
fn seal<T: Record>(context: Context<'_>, record: &T) -> Result<Value, ApiError> {
    record.check(context)?;
    ensure(
        json::write_compact(record).is_some(),
        "a duration or a timestamp is out of range",
    )?;
    Ok(Value::Opaque {
        key: T::KIND.key(record.id().into()),
        name: record.name().to_owned(),
        sealed: context.config.cipher.seal(record),
        index: field::index(&record.filters()),
        project: context.config.project.stored(),
    })
}

fn open<T: Record>(context: Context<'_>, value: &Value) -> Result<T, ApiError> {
    context.open(value.key().id.as_str(), value.sealed())
}

fn find<T: Record>(context: Context<'_>, id: &str) -> Result<T, ApiError> {
    ensure(!id.is_empty(), "the request needs an id")?;
    open(context, context.value(&T::KIND.key(id.into()))?)
}

/// Returns all records of a kind, in the order of their ids.
fn all<T: Record>(context: Context<'_>) -> Result<Vec<T>, ApiError> {
    context
        .values(T::KIND)
        .map(|value| open(context, value))
        .collect()
}

/// Returns at least the records whose [`Record::filters`] overlap with `filters`, and decrypts hardly any other.
fn candidates<T: Record>(
    context: Context<'_>,
    filters: [&[String]; 2],
) -> Result<Vec<T>, ApiError> {
    let sought = field::index(&filters);
    let may_match = |value: &&Value| match value {
        Value::Opaque { index, .. } => index
            .iter()
            .zip(&sought)
            .all(|(own, sought)| own.is_empty() || sought.is_empty() || !own.is_disjoint(sought)),
        _ => false,
    };
    context
        .values(T::KIND)
        .filter(may_match)
        .map(|value| open(context, value))
        .collect()
}

/// Returns one page of the records that `is_selected` accepts. Non-empty `ids` also select, and give the order.
fn select<T: Record>(
    context: Context<'_>,
    ids: &[String],
    page: Option<proto::Pagination>,
    is_selected: impl Fn(&T) -> bool,
) -> Result<Vec<T>, ApiError> {
    let mut records = if ids.is_empty() {
        all::<T>(context)?
    } else {
        let mut seen = std::collections::BTreeSet::new();
        let values = ids
            .iter()
            .filter(|id| seen.insert(*id))
            .filter_map(|id| context.value(&T::KIND.key(id.as_str().into())).ok());
        values
            .map(|value| open(context, value))
            .collect::<Result<_, _>>()?
    };
    records.retain(is_selected);
    Ok(paginate(records, page, T::id))
}

fn paginate<T>(mut items: Vec<T>, page: Option<proto::Pagination>, id: fn(&T) -> &str) -> Vec<T> {
    if let Some(page) = page {
        items.retain(|one| id(one) > page.after_id.as_str());
        items.sort_by(|one, other| id(one).cmp(id(other)));
        if page.limit > 0 {
            items.truncate(page.limit as usize);
        }
    }
    items
}

/// Whether a record's list passes a request's filter. On either side, an empty list stands for all values.
fn passes(own: &[String], filter: &[String]) -> bool {
    own.is_empty() || filter.is_empty() || field::overlap(own, filter)
}

fn list_inbound(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::ListSipInboundTrunkRequest = read(request)?;
    request.query(Scope::Cluster, move |context| {
        let items = select(
            context,
            &body.trunk_ids,
            body.page,
            |trunk: &InboundTrunk| passes(&trunk.numbers, &body.numbers),
        )?;
        Ok(proto::ListSipInboundTrunkResponse { items })
    })
}

fn list_outbound(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::ListSipOutboundTrunkRequest = read(request)?;
    request.query(Scope::Cluster, move |context| {
        let items = select(
            context,
            &body.trunk_ids,
            body.page,
            |trunk: &OutboundTrunk| passes(&trunk.numbers, &body.numbers),
        )?;
        Ok(proto::ListSipOutboundTrunkResponse { items })
    })
}

fn list_rules(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let body: proto::ListSipDispatchRuleRequest = read(request)?;
    request.query(Scope::Cluster, move |context| {
        let items = select(
            context,
            &body.dispatch_rule_ids,
            body.page,
            |rule: &Rule| passes(&rule.trunk_ids, &body.trunk_ids),
        )?;
        Ok(proto::ListSipDispatchRuleResponse { items })
    })
}

/// Handles the deprecated `ListSIPTrunk`, which shows both kinds of trunk in one form.
fn list_trunks(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    use proto::sip_trunk_info::TrunkKind;
    let body: proto::ListSipTrunkRequest = read(request)?;
    request.query(Scope::Cluster, move |context| {
        let inbound = all(context)?
            .into_iter()
            .map(|trunk: InboundTrunk| proto::SipTrunkInfo {
                kind: TrunkKind::TrunkInbound.into(),
                sip_trunk_id: trunk.sip_trunk_id,
                name: trunk.name,
                metadata: trunk.metadata,
                outbound_number: trunk.numbers.into_iter().next().unwrap_or_default(),
                inbound_addresses: trunk.allowed_addresses,
                inbound_numbers: trunk.allowed_numbers,
                inbound_username: trunk.auth_username,
                inbound_password: trunk.auth_password,
                ..Default::default()
            });
        let outbound = all(context)?
            .into_iter()
            .map(|trunk: OutboundTrunk| proto::SipTrunkInfo {
                kind: TrunkKind::TrunkOutbound.into(),
                sip_trunk_id: trunk.sip_trunk_id,
                name: trunk.name,
                metadata: trunk.metadata,
                outbound_number: trunk.numbers.into_iter().next().unwrap_or_default(),
                outbound_address: trunk.address,
                transport: trunk.transport,
                outbound_username: trunk.auth_username,
                outbound_password: trunk.auth_password,
                ..Default::default()
            });
        Ok(proto::ListSipTrunkResponse {
            items: paginate(inbound.chain(outbound).collect(), body.page, |trunk| {
                &trunk.sip_trunk_id
            }),
        })
    })
}

/// Handles `DeleteSIPTrunk`. As in LiveKit, it succeeds for an unknown id, and the trunk's rules stay.
fn delete_trunk(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let id = read::<proto::DeleteSipTrunkRequest>(request)?.sip_trunk_id;
    ensure(!id.is_empty(), "the request needs an id")?;
    request.change(Scope::Cluster, move |context| {
        let keys = [EntryKind::InboundTrunk, EntryKind::OutboundTrunk]
            .map(|kind| kind.key(id.as_str().into()));
        let done = Ok(Step::Done(proto::SipTrunkInfo {
            sip_trunk_id: id,
            ..Default::default()
        }));
        match keys.into_iter().find(|key| context.value(key).is_ok()) {
            Some(key) => Step::propose(CatalogCommand::Delete(key), |_| done),
            None => done,
        }
    })
}

fn delete_rule(request: &ApiRequest<'_>, _: &mut IdSource) -> Result<Call, ApiError> {
    let id = read::<proto::DeleteSipDispatchRuleRequest>(request)?.sip_dispatch_rule_id;
    ensure(!id.is_empty(), "the request needs an id")?;
    request.change(Scope::Cluster, move |context| {
        let key = Rule::KIND.key(id.as_str().into());
        // A retried request finds the tombstone.
        let entry = context
            .entry(&key)
            .ok_or_else(|| ApiError::rejected(&Rejection::EntryNotFound(key.kind)))?;
        let last = Rule {
            sip_dispatch_rule_id: id,
            ..open(context, &entry.value).unwrap_or_default()
        };
        Step::propose(CatalogCommand::Delete(key), |_| Ok(Step::Done(last)))
    })
}
