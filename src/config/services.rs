//! The keys for webhooks, agents, data tracks, audiences and named room configurations.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use flotilla_model::limit::{self, REVOCATION_MS};
use flotilla_model::webhook::Webhook;
use flotilla_net::network::Network;
use flotilla_signal::config::{IngressConfig, RecordingConfig, RoomTemplate};
use flotilla_signal::token::RoomConfigClaim;
use flotilla_signal::token::{FilterParams, WebhookConfig};
use http::Uri;
use serde::Deserialize;

use super::{ApiKey, ConfigError, access};
use crate::strict::Ignored;

/// LiveKit's open server does not send these events, and a receiver may fail on an unknown one.
const AGENT_JOB_EVENTS: [&str; 3] = ["agent_job_pending", "agent_job_started", "agent_job_ended"];

/// Settings for webhooks, room presets, data tracks, agents and audiences.
#[derive(Clone, Debug)]
pub struct Services {
    /// Webhook settings.
    pub webhooks: Webhooks,
    /// Settings of the Ingress API.
    pub ingress: IngressConfig,
    /// What the nodes record themselves.
    pub recording: RecordingConfig,
    /// Room configurations by name.
    pub room_presets: BTreeMap<String, RoomTemplate>,
    /// Whether clients may publish data tracks.
    pub data_tracks: bool,
    /// Whether `RemoveParticipant` revokes tokens even if the request has no `revoke_token_ts`.
    pub revoke_tokens_on_removal: bool,
    /// The value of `token_revocation.enabled`.
    pub has_token_revocation: bool,
    /// Whether a job that fails on a connected worker runs again.
    pub restart_failed_agent_jobs: bool,
    /// Number of logged participants from which further clients that may not publish join as viewers.
    /// 0 means never.
    pub audience_after: u32,
    /// Number of participants up to which a room stays on one node of a region. 0 means never.
    pub colocate_up_to: u32,
    /// Packets times recipients per second that a room's chat may cost one shard. 0 means no limit.
    pub audience_deliveries_per_second: u32,
    /// Maximum size of an agent worker's message, in bytes.
    pub worker_message_bytes_max: usize,
    /// What jobs are told about their uploads.
    pub agents: Agents,
}

/// The `agents` section.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Agents {
    /// Whether the history stores what agents upload, unless their project decides.
    pub enable_user_data_recording: bool,
    /// Whether jobs are told to keep personal data out of their telemetry.
    pub enable_user_data_redaction: bool,
}

/// Webhook settings (`webhook.*`).
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Webhooks {
    /// One webhook per configured URL.
    #[serde(skip)]
    pub all: BTreeSet<Webhook>,
    /// The API key that signs webhook events, unless a room's webhook names a different key.
    pub api_key: String,
    urls: Vec<String>,
    filter_params: FilterParams,
    agent_job_events: bool,
    allow_own_addresses: Option<bool>,
    block_private_addresses: bool,
    blocked_cidrs: Vec<Network>,
    allowed_cidrs: Vec<Network>,
    #[serde(skip)]
    is_for_projects: bool,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct ServicesFile {
    development: bool,
    enable_data_tracks: Option<bool>,
    webhook: Webhooks,
    room: RoomSection,
    limit: LimitSection,
    recording: RecordingSection,
    ingress: IngressConfig,
    token_revocation: TokenRevocationSection,
    agents: Agents,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct TokenRevocationSection {
    enabled: bool,
    ttl: Option<crate::value::Period>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RoomSection {
    enable_full_room_in_webhooks: bool,
    revoke_tokens_on_removal: bool,
    restart_failed_agent_jobs: bool,
    audience_after: Option<u32>,
    colocate_up_to: Option<u32>,
    audience_deliveries_per_second: Option<u32>,
    room_configurations: BTreeMap<String, Option<RoomConfigClaim>>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct LimitSection {
    agent_signal_message_size_limit: Option<usize>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RecordingSection {
    workers_only: bool,
    directory: Option<std::path::PathBuf>,
    storage: crate::storage::StorageSection,
    copy_composites: bool,
    max_per_node: Option<usize>,
    min_free_mb: Option<u64>,
    max_file_mb: Option<std::num::NonZeroU64>,
    max_duration: Option<crate::value::Period>,
    refuse_unrecordable_tracks: bool,
    store_timeout: Option<crate::value::Period>,
}

impl RecordingSection {
    fn resolve(self) -> Result<RecordingConfig, ConfigError> {
        let defaults = RecordingConfig::default();
        let bytes = |mb: u64| mb.saturating_mul(1_000_000);
        let directory = self.directory.map(std::path::absolute).transpose();
        let storage = self.storage.resolve()?;
        if storage.is_some() && !matches!(directory, Ok(None)) {
            return Err(ConfigError::value(
                "recording.storage",
                "cannot be set together with `recording.directory`",
            ));
        }
        Ok(RecordingConfig {
            storage,
            copies_composites: self.copy_composites,
            workers_only: self.workers_only,
            directory: directory
                .map_err(|why| ConfigError::value("recording.directory", why.to_string()))?,
            max_per_node: self.max_per_node.unwrap_or(defaults.max_per_node),
            min_free_bytes: self.min_free_mb.map(bytes),
            max_file_bytes: (self.max_file_mb)
                .map_or(defaults.max_file_bytes, |mb| bytes(mb.get())),
            max_duration: (self.max_duration.map(|period| period.0)).filter(|time| !time.is_zero()),
            refuses_unrecordable_tracks: self.refuse_unrecordable_tracks,
            store_timeout: self
                .store_timeout
                .map_or(defaults.store_timeout, |period| period.0),
        })
    }
}

impl Services {
    pub(crate) fn new(
        file: ServicesFile,
        keys: &[ApiKey],
        ignored: &mut Vec<Ignored>,
    ) -> Result<Self, ConfigError> {
        if (file.token_revocation.ttl.as_ref())
            .is_some_and(|ttl| ttl.0.as_millis() > REVOCATION_MS.into())
        {
            ignored.push(Ignored::new(
                "token_revocation.ttl",
                "a revocation is kept for 30 days",
            ));
        }
        let mut webhooks = file.webhook;
        if file.development {
            webhooks.allow_own_addresses.get_or_insert(true);
        }
        for url in std::mem::take(&mut webhooks.urls) {
            // Leave the signing key empty, so that the Raft leader uses its configured API key when
            // sending. Queued events then survive a key rotation.
            let config = WebhookConfig {
                url,
                signing_key: String::new(),
                filter_params: webhooks.filter_params.clone(),
            };
            let mut webhook =
                Webhook::try_from(config).map_err(|why| ConfigError::value("webhook.urls", why))?;
            if !webhooks.agent_job_events {
                webhook.exclude.extend(AGENT_JOB_EVENTS.map(str::to_owned));
            }
            webhooks.all.insert(Webhook {
                has_full_room: file.room.enable_full_room_in_webhooks,
                ..webhook
            });
        }
        // `keys` may be empty, because `flotilla dev` adds its API key after parsing.
        let is_known = |name: &str| {
            name.is_empty() || keys.is_empty() || keys.iter().any(|key| key.key == name)
        };
        if !is_known(&webhooks.api_key) {
            return Err(ConfigError::value(
                "webhook.api_key",
                "must be one of `keys`",
            ));
        }
        for (name, preset) in &file.room.room_configurations {
            if let Some(field) = preset.as_ref().and_then(RoomConfigClaim::unknown_field) {
                let path = format!("room.room_configurations.{name}.{field}");
                return Err(ConfigError::value(
                    &path,
                    "is no field of LiveKit's `RoomConfiguration`",
                ));
            }
        }
        let presets = file.room.room_configurations.into_iter();
        let room_presets: BTreeMap<_, _> = presets
            .map(|(name, given)| {
                (
                    name,
                    given.as_ref().map(RoomTemplate::from).unwrap_or_default(),
                )
            })
            .collect();
        let for_rooms = webhooks.for_rooms();
        let of_rooms = room_presets.values().map(|preset| {
            (
                "room.room_configurations",
                &preset.setup.webhooks,
                &for_rooms,
            )
        });
        for (path, all, policy) in of_rooms.chain([("webhook.urls", &webhooks.all, &webhooks)]) {
            limit::check_webhooks(all).map_err(|why| ConfigError::value(path, why.to_string()))?;
            for Webhook { receiver, .. } in all {
                if !is_known(&receiver.api_key) {
                    return Err(ConfigError::value(
                        path,
                        "a signing_key must be one of `keys`",
                    ));
                }
                let ip = receiver
                    .url
                    .parse()
                    .ok()
                    .and_then(|url| Webhooks::literal_address(&url));
                ip.map_or(Ok(()), |ip| policy.check(ip, &[]))
                    .map_err(|why| ConfigError::value(path, why))?;
            }
        }
        Ok(Self {
            webhooks,
            ingress: file.ingress,
            agents: file.agents,
            recording: file.recording.resolve()?,
            room_presets,
            data_tracks: file.enable_data_tracks.unwrap_or(true),
            revoke_tokens_on_removal: file.room.revoke_tokens_on_removal,
            has_token_revocation: file.token_revocation.enabled,
            restart_failed_agent_jobs: file.room.restart_failed_agent_jobs,
            audience_after: file.room.audience_after.unwrap_or(500),
            colocate_up_to: file.room.colocate_up_to.unwrap_or(16),
            audience_deliveries_per_second: file
                .room
                .audience_deliveries_per_second
                .unwrap_or(16_000),
            worker_message_bytes_max: match file.limit.agent_signal_message_size_limit {
                Some(0) => usize::MAX,
                given => given.unwrap_or(2 << 20),
            },
        })
    }
}

impl Webhooks {
    /// A URL's host, if that is an IP address.
    #[must_use]
    pub fn literal_address(url: &Uri) -> Option<IpAddr> {
        url.host()?.trim_matches(['[', ']']).parse().ok()
    }

    /// Returns the settings for per-room URLs. Tokens can set those, so they may not point to this
    /// node's own addresses by default.
    #[must_use]
    pub fn for_rooms(&self) -> Self {
        Self {
            allow_own_addresses: self.allow_own_addresses.or(Some(false)),
            ..self.clone()
        }
    }

    /// Returns the settings for the URLs of a project that may reach no private address.
    #[must_use]
    pub fn for_projects(&self) -> Self {
        Self {
            allow_own_addresses: Some(false),
            block_private_addresses: true,
            // The operator's exceptions lead to its own hosts.
            allowed_cidrs: Vec::new(),
            is_for_projects: true,
            ..self.clone()
        }
    }

    /// Returns whether [`Self::check`] can fail for any address.
    #[must_use]
    pub fn blocks_addresses(&self) -> bool {
        self.allow_own_addresses == Some(false)
            || self.block_private_addresses
            || !self.blocked_cidrs.is_empty()
    }

    /// Checks whether webhooks may be sent to `ip`. `own` lists this node's external addresses,
    /// such as a NAT address.
    ///
    /// # Errors
    /// Fails if the address is blocked. The message names the responsible configuration key.
    pub fn check(&self, ip: IpAddr, own: &[IpAddr]) -> Result<(), String> {
        let ip = ip.to_canonical();
        let is_in = |list: &[Network]| list.iter().any(|net| net.contains(ip));
        // Cloud metadata services expose credentials on link-local addresses. Such addresses
        // therefore get the same restrictions as this node's own addresses.
        let is_link_local = match ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        let is_own = || {
            ip.is_loopback()
                || ip.is_unspecified()
                || is_link_local
                || own.contains(&ip)
                || flotilla_net::interfaces::is_assigned(ip)
        };
        if is_in(&self.allowed_cidrs) {
            Ok(())
        } else if is_in(&self.blocked_cidrs) {
            Err(format!("{ip} is in webhook.blocked_cidrs"))
        } else if self.is_for_projects && (access::is_local(ip) || is_own()) {
            Err(format!(
                "{ip} is a private address, for which the project needs --allow-private-addresses"
            ))
        } else if self.block_private_addresses && access::is_local(ip) {
            Err(format!(
                "{ip} is refused by webhook.block_private_addresses"
            ))
        } else if self.allow_own_addresses == Some(false) && is_own() {
            Err(format!(
                "{ip} is this node's own or a link-local address; webhook.allow_own_addresses permits it"
            ))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::Config;

    #[test]
    fn exception_for_the_operators_hosts_applies_to_no_confined_project() {
        let text = "{keys: {key: a-long-secret}, webhook: {allowed_cidrs: [10.0.0.0/8]}}";
        let config = Config::load(None, Some(text), &[], |_| None).expect("the text is valid");
        let webhooks = config.services.webhooks;
        let ip = [10, 0, 0, 5].into();
        assert_eq!(webhooks.for_rooms().check(ip, &[]), Ok(()));
        let refusal = webhooks.for_projects().check(ip, &[]);
        assert!(refusal.is_err_and(|why| why.contains("--allow-private-addresses")));
    }

    #[test]
    fn agent_job_webhooks_are_excluded_unless_they_are_enabled() {
        for (setting, is_excluded) in [("", true), (", agent_job_events: true", false)] {
            let text = format!(
                "{{keys: {{key: a-long-secret}}, webhook: {{urls: ['http://a']{setting}}}}}"
            );
            let config = Config::load(None, Some(&text), &[], |_| None).expect("the text is valid");
            let webhook = config.services.webhooks.all.first().expect("it has a URL");
            assert_eq!(webhook.exclude.contains("agent_job_ended"), is_excluded);
        }
    }

    #[test]
    fn config_with_a_malformed_or_forbidden_webhook_url_fails_to_load_with_a_reason() {
        for (webhook, refusal) in [
            ("urls: ['http://10.9.8.7/hook', 'https://example.org']", ""),
            ("urls: ['example.org']", "http://"),
            ("api_key: other", "webhook.api_key"),
            (
                "urls: ['http://127.0.0.1:7891'], allow_own_addresses: false",
                "allow_own_addresses",
            ),
            (
                "urls: ['http://[::1]'], allow_own_addresses: false",
                "allow_own_addresses",
            ),
            (
                "urls: ['http://169.254.0.1'], allow_own_addresses: false",
                "allow_own_addresses",
            ),
            ("urls: ['http://127.0.0.1']", ""),
            (
                "urls: ['http://10.9.8.7'], block_private_addresses: true",
                "block_private_addresses",
            ),
            (
                "urls: ['http://10.9.8.7'], blocked_cidrs: [10.0.0.0/8]",
                "blocked_cidrs",
            ),
            (
                "urls: ['http://10.9.8.7'], blocked_cidrs: [10.0.0.0/8], allowed_cidrs: [10.9.8.7]",
                "",
            ),
        ] {
            let text = format!("{{keys: {{key: a-long-secret}}, webhook: {{{webhook}}}}}");
            let error = Config::load(None, Some(&text), &[], |_| None)
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default();
            assert!(
                error.contains(refusal) && error.is_empty() == refusal.is_empty(),
                "{webhook}: {error}"
            );
        }
    }
}
