//! Routes an inbound call. The SIP worker first asks for its trunk's credentials, and then for its room.
//!
//! Both answers come from the node's own state. A refusal is logged with the field on which each record failed.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::slice;

use aws_lc_rs::digest::{SHA256, digest};
use flotilla_model::id::RoomName;
use livekit_protocol as proto;
use proto::sip_dispatch_rule::Rule as Target;
use tracing::{info, warn};

use super::field::{merge_media, selects};
use super::record::{Record, pin, target};
use super::{InboundTrunk, Rule, candidates, open, project};
use crate::api::step::{Context, Step, Steps};
use crate::api::worker;
use crate::id_source::IdSource;
use crate::psrpc::rpc::{
    self, EvaluateSipDispatchRulesRequest as DispatchRequest,
    EvaluateSipDispatchRulesResponse as DispatchResponse, SipDispatchResult,
};
use crate::token::Claims;

/// The attribute that names a participant's call.
pub(super) const CALL_ID: &str = "sip.callID";
/// Maximum number of trunks, and of rules, that the log names for one refusal.
const MISMATCHES_MAX: usize = 8;

/// A call as its participant's attributes show it.
pub(super) struct Parties {
    pub(super) call_id: String,
    /// The other party's number.
    pub(super) remote: String,
    pub(super) remote_host: String,
    /// The trunk's number.
    pub(super) local: String,
}

impl Parties {
    pub(super) fn attributes(self, trunk_id: &str, hides_numbers: bool) -> HashMap<String, String> {
        let mut all = vec![
            (CALL_ID, self.call_id),
            ("sip.trunkID", trunk_id.to_owned()),
        ];
        if !hides_numbers {
            all.extend([
                ("sip.phoneNumber", self.remote),
                ("sip.hostname", self.remote_host),
                ("sip.trunkPhoneNumber", self.local),
            ]);
        }
        all.into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect()
    }
}

struct Invite {
    parties: Parties,
    source: Option<IpAddr>,
}

impl Invite {
    /// Reads `call`, or else the fields of older workers.
    fn new(call: Option<rpc::SipCall>, mut parties: Parties, mut source: String) -> Self {
        if let Some(call) = call {
            let from = call.from.unwrap_or_default();
            parties = Parties {
                call_id: call.lk_call_id,
                remote: from.user,
                remote_host: from.host,
                local: call.to.unwrap_or_default().user,
            };
            source = call.source_ip;
        }
        let source = source
            .parse()
            .or_else(|_| source.parse().map(|address: SocketAddr| address.ip()));
        Self {
            parties,
            source: source.ok().map(|ip| ip.to_canonical()),
        }
    }

    /// Returns the first field by which a trunk does not take the call.
    fn trunk_mismatch(&self, trunk: &InboundTrunk) -> Option<Field> {
        let addresses = &trunk.allowed_addresses;
        first_mismatch([
            (Field::Numbers, selects(&trunk.numbers, &self.parties.local)),
            (
                Field::AllowedNumbers,
                selects(&trunk.allowed_numbers, &self.parties.remote),
            ),
            (
                Field::AllowedAddresses,
                addresses.is_empty() || addresses.iter().any(|one| self.is_from(one.trim())),
            ),
        ])
    }

    fn is_from(&self, allowed: &str) -> bool {
        match allowed
            .parse()
            .or_else(|_| allowed.parse::<IpAddr>().map(ipnet::IpNet::from))
        {
            Ok(network) => self.source.is_some_and(|source| network.contains(&source)),
            Err(_) => {
                allowed == "*"
                    || !allowed.is_empty()
                        && allowed.eq_ignore_ascii_case(&self.parties.remote_host)
            }
        }
    }

    /// Whether no trunk is for the called number. Such a call is left to the rules.
    fn concerns_none_of(&self, trunks: &[InboundTrunk]) -> bool {
        !trunks
            .iter()
            .any(|trunk| selects(&trunk.numbers, &self.parties.local))
    }

    /// Returns the most specific trunk that takes the call.
    fn trunk<'a>(&self, trunks: &'a [InboundTrunk]) -> Option<&'a InboundTrunk> {
        trunks
            .iter()
            .filter(|trunk| self.trunk_mismatch(trunk).is_none())
            .min_by_key(|trunk| (trunk.numbers.is_empty(), trunk.allowed_numbers.is_empty()))
    }
}

/// A field on which a record can fail. A record that fails on a later one was nearer to a match.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Field {
    TrunkIds,
    Numbers,
    InboundNumbers,
    AllowedNumbers,
    AllowedAddresses,
    Pin,
}

fn first_mismatch<const N: usize>(checks: [(Field, bool); N]) -> Option<Field> {
    checks
        .into_iter()
        .find(|(_, matches)| !matches)
        .map(|(field, _)| field)
}

/// Says on which field the candidates and a few other records have failed, nearest first.
fn explain<T: Record>(
    context: Context<'_>,
    mut records: Vec<T>,
    mismatch: impl Fn(&T) -> Option<Field>,
) -> String {
    for value in context.values(T::KIND).take(MISMATCHES_MAX) {
        let other = open::<T>(context, value)
            .ok()
            .filter(|other| records.iter().all(|one| one.id() != other.id()));
        records.extend(other);
    }
    if records.is_empty() {
        return "none exists".to_owned();
    }
    let mut all: Vec<_> = records
        .iter()
        .map(|one| (mismatch(one), one.id()))
        .collect();
    all.sort_by_key(|(field, _)| field.map(std::cmp::Reverse));
    let texts = all.into_iter().take(MISMATCHES_MAX).map(|(field, id)| {
        let text = match field {
            None => "matches",
            Some(Field::TrunkIds) => "`trunk_ids` lacks the call's trunk",
            Some(Field::Numbers) => "`numbers` lacks the called number",
            Some(Field::InboundNumbers) => "`inbound_numbers` lacks the caller's number",
            Some(Field::AllowedNumbers) => "`allowed_numbers` lacks the caller's number",
            Some(Field::AllowedAddresses) => "`allowed_addresses` lacks the source address",
            Some(Field::Pin) => "`pin` is not the entered one",
        };
        format!("{id}: {text}")
    });
    Vec::from_iter(texts).join("; ")
}

/// Handles `GetSIPTrunkAuthentication`. Without a trunk the response is empty, and [`dispatch`] decides.
pub(in crate::api) fn authenticate(
    context: Context<'_>,
    request: rpc::GetSipTrunkAuthenticationRequest,
) -> Steps<rpc::GetSipTrunkAuthenticationResponse> {
    let older = Parties {
        call_id: request.sip_call_id,
        remote: request.from,
        remote_host: request.from_host,
        local: request.to,
    };
    let invite = Invite::new(request.call, older, request.src_address);
    let Some(project) = project::of_call(context, &invite.parties.local) else {
        return Ok(Step::Done(Default::default()));
    };
    let config = &context.config.for_project(&project);
    let context = Context { config, ..context };
    let trunk = invite
        .trunk(&candidates(
            context,
            [slice::from_ref(&invite.parties.local), &[]],
        )?)
        .cloned();
    let response = trunk.map(|trunk| rpc::GetSipTrunkAuthenticationResponse {
        provider_info: Some(proto::ProviderInfo {
            id: trunk.sip_trunk_id.clone(),
            name: trunk.name,
            r#type: proto::ProviderType::External.into(),
            prevent_transfer: false,
        }),
        sip_trunk_id: trunk.sip_trunk_id,
        username: trunk.auth_username,
        password: trunk.auth_password,
        realm: trunk.auth_realm,
        ..Default::default()
    });
    Ok(Step::Done(response.unwrap_or_default()))
}

/// Handles `EvaluateSIPDispatchRules`.
pub(in crate::api) fn dispatch(
    context: Context<'_>,
    request: DispatchRequest,
    ids: &mut IdSource,
) -> Steps<DispatchResponse> {
    let older = Parties {
        call_id: request.sip_call_id,
        remote: request.calling_number,
        remote_host: request.calling_host,
        local: request.called_number,
    };
    let invite = Invite::new(request.call, older, request.src_address);
    let call = &invite.parties;
    let Some(project) = project::of_call(context, &call.local) else {
        warn!(
            call = call.call_id,
            called = call.local,
            "refused an inbound SIP call: two projects have a trunk for its number"
        );
        return Ok(Step::Done(DispatchResponse {
            result: SipDispatchResult::Reject.into(),
            ..Default::default()
        }));
    };
    let config = &context.config.for_project(&project);
    let context = Context { config, ..context };
    // Only the trunk whose password the worker has checked may take the call.
    let trunks = if request.sip_trunk_id.is_empty() {
        candidates(context, [slice::from_ref(&call.local), &[]])?
    } else {
        Vec::from_iter(super::find(context, &request.sip_trunk_id).ok())
    };
    let trunk = invite.trunk(&trunks);
    let is_admitted =
        trunk.is_some() || request.sip_trunk_id.is_empty() && invite.concerns_none_of(&trunks);
    let trunk = trunk.cloned().unwrap_or_default();
    let entered = if request.no_pin {
        Some("")
    } else {
        Some(request.pin.as_str()).filter(|pin| !pin.is_empty())
    };
    let mismatch = |rule: &Rule| {
        first_mismatch([
            (
                Field::TrunkIds,
                selects(&rule.trunk_ids, &trunk.sip_trunk_id),
            ),
            (Field::Numbers, selects(&rule.numbers, &call.local)),
            (
                Field::InboundNumbers,
                selects(&rule.inbound_numbers, &call.remote),
            ),
            (
                Field::Pin,
                entered.is_none_or(|entered| entered == pin(rule)),
            ),
        ])
    };
    let rules = candidates(
        context,
        [&call.local, &trunk.sip_trunk_id].map(slice::from_ref),
    )?;
    let mut response = DispatchResponse {
        sip_trunk_id: trunk.sip_trunk_id.clone(),
        ..Default::default()
    };
    let Some(rule) = rules
        .iter()
        .filter(|rule| is_admitted && mismatch(rule).is_none())
        .min_by_key(|rule| precedence(rule))
        .cloned()
    else {
        let trunks = explain(context, trunks, |one| invite.trunk_mismatch(one));
        let rules = explain(context, rules, mismatch);
        warn!(
            call = call.call_id,
            called = call.local,
            source = invite.source.map(tracing::field::display),
            trunks,
            rules,
            "refused an inbound SIP call"
        );
        response.set_result(SipDispatchResult::Reject);
        return Ok(Step::Done(response));
    };
    let media = merge_media([
        (trunk.media.clone(), trunk.media_encryption),
        (rule.media.clone(), rule.media_encryption),
    ]);
    response.media_encryption = media.encryption.unwrap_or_default();
    response.media = Some(media);
    response
        .sip_dispatch_rule_id
        .clone_from(&rule.sip_dispatch_rule_id);
    if entered.is_none() && !pin(&rule).is_empty() {
        response.set_result(SipDispatchResult::RequestPin);
        response.request_pin = true;
        return Ok(Step::Done(response));
    }
    info!(
        call = call.call_id,
        trunk = trunk.sip_trunk_id,
        rule = rule.sip_dispatch_rule_id,
        "accepted an inbound SIP call"
    );
    response.room_name = room_name(&rule, call, ids);
    response.participant_attributes = request.extra_attributes;
    let mut response = accept(response, invite.parties, trunk, rule);
    let names = [
        &response.participant_identity,
        &response.participant_name,
        &response.participant_metadata,
    ];
    let room_config = response
        .room_config
        .as_ref()
        .and_then(crate::json::write_compact);
    let claims = Claims {
        room_preset: response.room_preset.clone(),
        room_config: room_config.and_then(|json| serde_json::from_slice(&json).ok()),
        ..project::claims(context, names, &response.participant_attributes)
    };
    response.token = worker::token(
        context,
        &RoomName::new(&project, &response.room_name),
        claims,
    )?;
    Ok(Step::Done(response))
}

/// Orders the rules that match one call. The smallest wins.
fn precedence(rule: &Rule) -> impl Ord + '_ {
    let open_filters =
        u8::from(rule.numbers.is_empty()) + u8::from(rule.inbound_numbers.is_empty());
    let room = target(rule).map(|target| match target {
        Target::DispatchRuleDirect(one) => (0, &one.room_name),
        Target::DispatchRuleIndividual(one) => (1, &one.room_prefix),
        Target::DispatchRuleCallee(one) => (2, &one.room_prefix),
    });
    (
        rule.trunk_ids.is_empty(),
        open_filters,
        pin(rule).is_empty(),
        room,
    )
}

fn room_name(rule: &Rule, call: &Parties, ids: &mut IdSource) -> String {
    let (prefix, number, is_random) = match target(rule) {
        Some(Target::DispatchRuleIndividual(one)) => (
            &one.room_prefix,
            shown_number(rule, &call.remote),
            !one.no_randomness,
        ),
        Some(Target::DispatchRuleCallee(one)) => {
            (&one.room_prefix, call.local.as_str(), one.randomize)
        }
        Some(Target::DispatchRuleDirect(one)) => return one.room_name.clone(),
        None => return String::new(),
    };
    let separator = if prefix.is_empty() { "" } else { "_" };
    let suffix = if is_random {
        ids.sid("_")
    } else {
        String::new()
    };
    format!("{prefix}{separator}{number}{suffix}")
}

/// Returns the caller's number, or only its end if the rule hides it.
fn shown_number<'a>(rule: &Rule, number: &'a str) -> &'a str {
    let shown = match number.len() {
        all if !rule.hide_phone_number => all,
        short @ ..=4 => short.min(1),
        _ => 4,
    };
    &number[number.ceil_char_boundary(number.len() - shown)..]
}

fn accept(
    response: DispatchResponse,
    call: Parties,
    trunk: InboundTrunk,
    rule: Rule,
) -> DispatchResponse {
    let identity = if rule.hide_phone_number {
        digest(&SHA256, call.remote.as_bytes()).as_ref()[..8]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    } else {
        call.remote.clone()
    };
    let participant_name = format!("Phone {}", shown_number(&rule, &call.remote));
    let mut attributes = rule.attributes;
    attributes.extend(response.participant_attributes);
    attributes.extend(call.attributes(&trunk.sip_trunk_id, rule.hide_phone_number));
    attributes.insert("sip.ruleID".to_owned(), rule.sip_dispatch_rule_id);
    DispatchResponse {
        result: SipDispatchResult::Accept.into(),
        participant_identity: format!("sip_{identity}"),
        participant_name,
        participant_metadata: rule.metadata,
        participant_attributes: attributes,
        room_preset: rule.room_preset,
        room_config: rule.room_config,
        headers: trunk.headers,
        headers_to_attributes: trunk.headers_to_attributes,
        attributes_to_headers: trunk.attributes_to_headers,
        include_headers: trunk.include_headers,
        ringing_timeout: trunk.ringing_timeout,
        ringing_timeout_status: trunk.ringing_timeout_status,
        max_call_duration: trunk.max_call_duration,
        enabled_features: Vec::from_iter(
            (trunk.krisp_enabled || rule.krisp_enabled)
                .then_some(proto::SipFeature::KrispEnabled.into()),
        ),
        ..response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trunk_decides_on_each_call_to_its_number() {
        let trunks = [InboundTrunk {
            numbers: vec!["100".into()],
            allowed_addresses: vec!["192.0.2.0/24".into()],
            ..Default::default()
        }];
        for (called, source, is_taken, is_concerned) in [
            ("100", "192.0.2.7:5060", true, true),
            ("100", "198.51.100.7", false, true),
            ("101", "192.0.2.7", false, false),
        ] {
            let parties = Parties {
                call_id: String::new(),
                remote: "1".into(),
                remote_host: "carrier.test".into(),
                local: called.into(),
            };
            let invite = Invite::new(None, parties, source.into());
            assert_eq!(invite.trunk(&trunks).is_some(), is_taken);
            assert_eq!(!invite.concerns_none_of(&trunks), is_concerned);
        }
    }
}
