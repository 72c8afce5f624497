//! What differs between inbound trunks, outbound trunks and dispatch rules: their updates, checks and conflicts.

use flotilla_model::catalog::EntryKind;
use livekit_protocol as proto;
use proto::sip_dispatch_rule::Rule as Target;

use super::field::{
    check_headers, check_host, check_mappings, check_media, compete, update, update_list,
    update_media,
};
use super::{InboundTrunk, OutboundTrunk, Rule, candidates};
use crate::api::step::Context;
use crate::api::{ApiError, ensure, invalid};
use crate::json::Described;

/// A message that the catalog stores sealed.
pub(super) trait Record: Described + 'static {
    /// The `action` of its update request.
    type Action: Clone + Send;
    const KIND: EntryKind;
    const ID_PREFIX: &'static str;

    fn id(&self) -> &str;
    fn set_id(&mut self, id: String);
    fn name(&self) -> &str;
    /// Returns the called numbers and the trunks that the record is for. An empty list stands for all.
    fn filters(&self) -> [&[String]; 2];
    fn apply(self, action: Self::Action) -> Result<Self, ApiError>;
    /// Returns `invalid_argument` for a bad field, or for a conflict with a stored record.
    fn check(&self, context: Context<'_>) -> Result<(), ApiError>;
}

/// Refuses `record` if another one `conflicts` with it on `fields`.
fn check_conflicts<T: Record>(
    context: Context<'_>,
    record: &T,
    fields: &str,
    conflicts: impl Fn(&T) -> bool,
) -> Result<(), ApiError> {
    match candidates::<T>(context, record.filters())?
        .iter()
        .find(|other| other.id() != record.id() && conflicts(other))
    {
        Some(other) => Err(invalid(&format!(
            "a conflicting {} already exists: {} {:?} takes the same calls by {fields}",
            T::KIND,
            other.id(),
            other.name()
        ))),
        None => Ok(()),
    }
}

impl Record for InboundTrunk {
    type Action = proto::update_sip_inbound_trunk_request::Action;
    const KIND: EntryKind = EntryKind::InboundTrunk;
    const ID_PREFIX: &'static str = "ST_";

    fn id(&self) -> &str {
        &self.sip_trunk_id
    }

    fn set_id(&mut self, id: String) {
        self.sip_trunk_id = id;
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn filters(&self) -> [&[String]; 2] {
        [&self.numbers, &[]]
    }

    fn apply(mut self, action: Self::Action) -> Result<Self, ApiError> {
        let given = match action {
            Self::Action::Replace(whole) => return Ok(whole),
            Self::Action::Update(given) => given,
        };
        update_list(&mut self.numbers, given.numbers)?;
        update_list(&mut self.allowed_addresses, given.allowed_addresses)?;
        update_list(&mut self.allowed_numbers, given.allowed_numbers)?;
        update(&mut self.name, given.name);
        update(&mut self.metadata, given.metadata);
        update(&mut self.auth_username, given.auth_username);
        update(&mut self.auth_password, given.auth_password);
        update(&mut self.auth_realm, given.auth_realm);
        update_media(
            &mut self.media,
            &mut self.media_encryption,
            given.media,
            given.media_encryption,
        );
        Ok(self)
    }

    fn check(&self, context: Context<'_>) -> Result<(), ApiError> {
        let is_open_to_all = self.numbers.is_empty()
            && self.allowed_addresses.is_empty()
            && self.auth_username.is_empty()
            && self.auth_password.is_empty();
        ensure(
            !is_open_to_all,
            "an inbound trunk needs numbers, allowed_addresses, or auth_username with auth_password",
        )?;
        ensure(
            matches!(self.ringing_timeout_status, 0 | 400..700),
            "ringing_timeout_status must be between 400 and 699",
        )?;
        check_headers(&self.headers)?;
        check_mappings(&self.headers_to_attributes, &self.attributes_to_headers)?;
        check_media(self.media.as_ref())?;
        super::project::check_numbers(context, &self.numbers)?;
        check_conflicts(context, self, "numbers and allowed_numbers", |other| {
            compete(&self.numbers, &other.numbers)
                && compete(&self.allowed_numbers, &other.allowed_numbers)
        })
    }
}

impl Record for OutboundTrunk {
    type Action = proto::update_sip_outbound_trunk_request::Action;
    const KIND: EntryKind = EntryKind::OutboundTrunk;
    const ID_PREFIX: &'static str = "ST_";

    fn id(&self) -> &str {
        &self.sip_trunk_id
    }

    fn set_id(&mut self, id: String) {
        self.sip_trunk_id = id;
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn filters(&self) -> [&[String]; 2] {
        [&self.numbers, &[]]
    }

    fn apply(mut self, action: Self::Action) -> Result<Self, ApiError> {
        let given = match action {
            Self::Action::Replace(whole) => return Ok(whole),
            Self::Action::Update(given) => given,
        };
        update_list(&mut self.numbers, given.numbers)?;
        update(&mut self.name, given.name);
        update(&mut self.metadata, given.metadata);
        update(&mut self.address, given.address);
        update(&mut self.transport, given.transport);
        update(&mut self.destination_country, given.destination_country);
        update(&mut self.from_host, given.from_host);
        update(&mut self.auth_username, given.auth_username);
        update(&mut self.auth_password, given.auth_password);
        update_media(
            &mut self.media,
            &mut self.media_encryption,
            given.media,
            given.media_encryption,
        );
        Ok(self)
    }

    fn check(&self, _: Context<'_>) -> Result<(), ApiError> {
        ensure(!self.numbers.is_empty(), "an outbound trunk needs numbers")?;
        check_outbound(self)
    }
}

/// Makes the checks that also apply to a trunk within `CreateSIPParticipant`.
pub(super) fn check_outbound(trunk: &OutboundTrunk) -> Result<(), ApiError> {
    ensure(
        !trunk.address.is_empty(),
        "an outbound trunk needs an address",
    )?;
    check_host("a trunk's address", &trunk.address)?;
    check_host("from_host", &trunk.from_host)?;
    check_headers(&trunk.headers)?;
    check_mappings(&trunk.headers_to_attributes, &trunk.attributes_to_headers)?;
    check_media(trunk.media.as_ref())
}

impl Record for Rule {
    type Action = proto::update_sip_dispatch_rule_request::Action;
    const KIND: EntryKind = EntryKind::DispatchRule;
    const ID_PREFIX: &'static str = "SDR_";

    fn id(&self) -> &str {
        &self.sip_dispatch_rule_id
    }

    fn set_id(&mut self, id: String) {
        self.sip_dispatch_rule_id = id;
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn filters(&self) -> [&[String]; 2] {
        [&self.numbers, &self.trunk_ids]
    }

    fn apply(mut self, action: Self::Action) -> Result<Self, ApiError> {
        let given = match action {
            Self::Action::Replace(whole) => return Ok(whole),
            Self::Action::Update(given) => given,
        };
        update_list(&mut self.trunk_ids, given.trunk_ids)?;
        update(&mut self.name, given.name);
        update(&mut self.metadata, given.metadata);
        update_media(
            &mut self.media,
            &mut self.media_encryption,
            given.media,
            given.media_encryption,
        );
        self.rule = given.rule.or(self.rule);
        self.attributes.extend(given.attributes);
        self.attributes.retain(|_, value| !value.is_empty());
        Ok(self)
    }

    fn check(&self, context: Context<'_>) -> Result<(), ApiError> {
        ensure(
            target(self).is_some(),
            "`rule` needs one of dispatch_rule_direct, dispatch_rule_individual and dispatch_rule_callee",
        )?;
        ensure(
            self.agent_split.is_none(),
            "`agent_split` is not supported; name the agents in `room_config`",
        )?;
        check_media(self.media.as_ref())?;
        check_conflicts(
            context,
            self,
            "trunk_ids, numbers, inbound_numbers and pin",
            |other| {
                pin(self) == pin(other)
                    && compete(&self.trunk_ids, &other.trunk_ids)
                    && compete(&self.numbers, &other.numbers)
                    && compete(&self.inbound_numbers, &other.inbound_numbers)
            },
        )
    }
}

pub(super) fn target(rule: &Rule) -> Option<&Target> {
    rule.rule.as_ref()?.rule.as_ref()
}

pub(super) fn pin(rule: &Rule) -> &str {
    match target(rule) {
        Some(Target::DispatchRuleDirect(one)) => &one.pin,
        Some(Target::DispatchRuleIndividual(one)) => &one.pin,
        Some(Target::DispatchRuleCallee(one)) => &one.pin,
        None => "",
    }
}
