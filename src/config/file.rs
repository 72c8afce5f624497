//! The YAML file's sections as written, before [`crate::Config`] checks them and applies defaults.

use std::net::IpAddr;
use std::path::PathBuf;

use serde::Deserialize;

use crate::value::{self, IpList, Period};
use crate::{LimitConfig, RoomConfig};

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct File {
    pub(crate) port: Option<u16>,
    #[serde(deserialize_with = "value::bind_addresses")]
    pub(crate) bind_addresses: Vec<IpAddr>,
    pub(crate) shared_port: Option<u16>,
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) region: Option<String>,
    pub(crate) development: bool,
    pub(crate) enable_participant_data_blob: bool,
    pub(crate) log_level: Option<String>,
    pub(crate) prometheus_port: Option<u16>,
    pub(crate) logging: Logging,
    pub(crate) prometheus: Prometheus,
    pub(crate) rtc: Rtc,
    pub(crate) room: RoomConfig,
    pub(crate) limit: LimitConfig,
    pub(crate) signal: Signal,
    pub(crate) cluster: Cluster,
    pub(crate) admin: Admin,
    pub(crate) drain: Drain,
    pub(crate) rebalance: Rebalance,
    pub(crate) demo: Demo,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct Logging {
    pub(crate) level: Option<String>,
    pub(crate) json: bool,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct Prometheus {
    pub(crate) port: Option<u16>,
    pub(crate) username: Option<String>,
    pub(crate) password: Option<String>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct Rtc {
    pub(crate) bind_address: Option<IpAddr>,
    pub(crate) node_ip: IpList,
    pub(crate) standby_candidate: Option<bool>,
    pub(crate) standby_candidate_safari: Option<bool>,
    pub(crate) standby_candidate_remote: Option<bool>,
    pub(crate) enable_loopback_candidate: Option<bool>,
    #[serde(deserialize_with = "value::limit")]
    pub(crate) datachannel_slow_threshold: usize,
    #[serde(deserialize_with = "value::limit")]
    pub(crate) data_channel_max_buffered_amount: usize,
    pub(crate) shards: Option<u16>,
    pub(crate) read_interval: Option<Period>,
    pub(crate) audio_repair_wait: Option<Period>,
    pub(crate) audio_copies: Option<bool>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct Signal {
    pub(crate) ping_interval: Option<u32>,
    pub(crate) ping_timeout: Option<u32>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct Cluster {
    pub(crate) name: Option<String>,
    pub(crate) region: Option<String>,
    pub(crate) node_id: Option<u64>,
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) bind: Option<String>,
    pub(crate) advertise: Option<String>,
    pub(crate) relay_ip: Option<IpAddr>,
    pub(crate) relay_port: Option<u16>,
    pub(crate) region_url: Option<String>,
    pub(crate) backup_regions: Vec<String>,
    pub(crate) region_networks: Vec<ipnet::IpNet>,
    pub(crate) region_failure_detection: Option<Period>,
    pub(crate) region_url_failover: Option<Period>,
    pub(crate) client_url: Option<String>,
    pub(crate) secret: Option<String>,
    pub(crate) secret_file: Option<PathBuf>,
    pub(crate) seeds: Vec<String>,
    pub(crate) bootstrap_expect: Option<u32>,
    pub(crate) voters: Option<u16>,
    pub(crate) heartbeat: Option<Period>,
    pub(crate) election_timeout_min: Option<Period>,
    pub(crate) election_timeout_max: Option<Period>,
    pub(crate) voter_replace_after: Option<Period>,
    pub(crate) node_remove_after: Option<Period>,
    pub(crate) zone: Option<String>,
    pub(crate) may_vote: Option<bool>,
    pub(crate) previous_secrets: Vec<String>,
    pub(crate) failure_detection: Option<Period>,
    pub(crate) node_lost_after: Option<Period>,
    pub(crate) clock_skew_max: Option<Period>,
    pub(crate) tls: Tls,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct Tls {
    pub(crate) cert_file: Option<PathBuf>,
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) client_ca_file: Option<PathBuf>,
    pub(crate) domain: Option<String>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct Admin {
    pub(crate) bind: Option<String>,
    pub(crate) advertise: Option<String>,
    pub(crate) token: Option<String>,
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) tls: Tls,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct Drain {
    pub(crate) notice: Option<Period>,
    pub(crate) participants_per_second: Option<u32>,
    pub(crate) timeout: Option<Period>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct Rebalance {
    pub(crate) participants_per_second: Option<u32>,
    pub(crate) after: Option<Period>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct Demo {
    pub(crate) enabled: bool,
    pub(crate) allow_kill: bool,
}
