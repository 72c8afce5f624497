//! The keys `cluster.region_*`. The values of the region's leader count.

use std::time::Duration;

use ipnet::IpNet;

use super::ConfigError;

/// Networks of one region. All regions keep them, and compare each asked address with them.
const NETWORKS_MAX: usize = 4096;

/// What other regions learn of this one, and how it judges them.
#[derive(Clone, Debug)]
pub struct RegionConfig {
    /// Where clients reach the region.
    pub url: Option<String>,
    /// Networks of the clients for which it is the nearest.
    pub networks: Vec<IpNet>,
    /// Time without a message after which another region is silent.
    pub failure_detection: Duration,
}

impl RegionConfig {
    pub(crate) fn new(
        url: Option<String>,
        networks: Vec<IpNet>,
        failure_detection: Option<Duration>,
    ) -> Result<Self, ConfigError> {
        if url
            .as_ref()
            .is_some_and(|url| !url.starts_with("ws://") && !url.starts_with("wss://"))
        {
            return Err(ConfigError::value(
                "cluster.region_url",
                "must begin with wss:// or ws://",
            ));
        }
        if networks.len() > NETWORKS_MAX {
            return Err(ConfigError::value(
                "cluster.region_networks",
                format!("at most {NETWORKS_MAX} are possible"),
            ));
        }
        let failure_detection = failure_detection.unwrap_or(Duration::from_secs(5));
        if failure_detection < Duration::from_secs(3) {
            let why = "must be 3s or more: a feed takes that long to get round one frozen node";
            return Err(ConfigError::value("cluster.region_failure_detection", why));
        }
        Ok(Self {
            url,
            networks,
            failure_detection,
        })
    }
}
