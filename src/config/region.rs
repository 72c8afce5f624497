//! Multi-region settings (`cluster.region_*`). If a region's nodes have different values, those of
//! its Raft leader apply.

use std::time::Duration;

use flotilla_model::id::Region;
use ipnet::IpNet;

use super::ConfigError;

/// Maximum client networks per region. Every region stores them and scans them for each
/// nearest-region lookup.
const NETWORKS_MAX: usize = 4096;

/// This region's settings for a multi-region cluster.
#[derive(Clone, Debug)]
pub struct RegionConfig {
    /// URL at which clients reach the region.
    pub url: Option<String>,
    /// Client networks for which this region is the nearest.
    pub networks: Vec<IpNet>,
    /// Time without a message from another region after which this region reports it as
    /// unreachable.
    pub failure_detection: Duration,
    /// Longest time until a lost region's URL leads to another region.
    pub url_failover: Duration,
    /// The other regions that may be this one's backup region, best first. Empty means the nearest.
    pub backups: Vec<Region>,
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
                format!("at most {NETWORKS_MAX} networks are allowed"),
            ));
        }
        let failure_detection = failure_detection.unwrap_or(Duration::from_secs(5));
        if failure_detection < Duration::from_secs(3) {
            let why = "must be 3s or more: a feed takes that long to fail over from a frozen node";
            return Err(ConfigError::value("cluster.region_failure_detection", why));
        }
        Ok(Self {
            url,
            networks,
            failure_detection,
            url_failover: Duration::from_secs(30),
            backups: Vec::new(),
        })
    }

    /// Sets `cluster.region_url_failover`, if it is given.
    pub(crate) fn with_url_failover(
        mut self,
        given: Option<Duration>,
    ) -> Result<Self, ConfigError> {
        self.url_failover = given.unwrap_or(self.url_failover);
        if self.url_failover > Duration::from_secs(600) {
            let why = "must be 10m or less: participants without a client stay that long";
            return Err(ConfigError::value("cluster.region_url_failover", why));
        }
        Ok(self)
    }

    /// Sets `cluster.backup_regions`. The list may contain `own`, so that several regions can share it.
    pub(crate) fn with_backups(
        mut self,
        own: &str,
        names: Vec<String>,
    ) -> Result<Self, ConfigError> {
        if !names.is_empty() && names.iter().all(|name| name == own) {
            let why = format!(
                "names only this node's own region `{own}`: name another region, or leave it empty for the nearest"
            );
            return Err(ConfigError::value("cluster.backup_regions", why));
        }
        self.backups = names
            .into_iter()
            .filter(|name| name != own)
            .map(Region)
            .collect();
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_regions_may_include_the_own_region_but_not_only_it() {
        let backups = |names: &[&str]| {
            let config = RegionConfig::new(None, Vec::new(), None)?;
            config
                .with_backups("fra", names.iter().map(ToString::to_string).collect())
                .map(|config| config.backups)
        };
        assert_eq!(backups(&["fra", "nyc"]).expect("is valid"), ["nyc".into()]);
        let error = backups(&["fra"]).expect_err("is refused").to_string();
        assert!(error.contains("cluster.backup_regions") && error.contains("own region `fra`"));
    }
}
