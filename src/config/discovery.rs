//! The keys with which the nodes of a cluster find each other.

use std::net::SocketAddr;

use super::ConfigError;

/// Checks the seeds, and that they can amount to `cluster.bootstrap_expect` nodes.
pub(crate) fn check_seeds(seeds: &[String], expect: Option<u32>) -> Result<(), ConfigError> {
    for seed in seeds {
        let authority = seed.parse::<http::uri::Authority>().ok();
        if authority.is_none_or(|one| one.port_u16().is_none() || one.host().is_empty()) {
            let reason = format!(
                "`{seed}` is not host:port; the default cluster port is 7890, and IPv6 addresses need brackets"
            );
            return Err(ConfigError::value("cluster.seeds", reason));
        }
    }
    let is_address = |seed: &String| seed.parse::<SocketAddr>().is_ok();
    let reason = match expect {
        Some(0) => "must be at least 1; remove the key if this node only joins".to_owned(),
        // The node is alone.
        Some(1) if seeds.is_empty() => return Ok(()),
        Some(expect) if seeds.iter().all(is_address) && seeds.len() < expect as usize => format!(
            "is {expect}, but cluster.seeds names {} nodes: list the cluster address of every node",
            seeds.len()
        ),
        _ => return Ok(()),
    };
    Err(ConfigError::value("cluster.bootstrap_expect", reason))
}

#[cfg(test)]
mod tests {
    use crate::Config;

    fn load(text: &str) -> Result<Config, String> {
        Config::load(None, Some(text), &[], |_| None).map_err(|error| error.to_string())
    }

    #[test]
    fn bootstrap_expect_needs_enough_seeds() {
        let cluster = |text| load(&format!("cluster: {{ bootstrap_expect: 3, {text} }}"));
        assert!(cluster("seeds: ['all:7890']").is_ok());
        for seeds in ["", "seeds: ['10.0.0.1:7890', '10.0.0.2:7890']"] {
            assert!(cluster(seeds).is_err_and(|text| text.contains("list the cluster address")));
        }
        assert!(cluster("seeds: [all]").is_err_and(|text| text.contains("not host:port")));
    }

    #[test]
    fn variables_of_a_kubernetes_service_set_no_key() {
        let variable = |name: &str| (name == "FLOTILLA_PORT").then(|| "tcp://10.0.0.1:80".into());
        assert_eq!(
            Config::load(None, None, &[], variable)
                .expect("is valid")
                .port,
            7880
        );
    }

    #[test]
    fn example_secrets_are_refused() {
        for text in [
            "keys: { key: your-long-api-secret }",
            "cluster: { secret: REPLACE-ME-with-a-secret }",
        ] {
            assert!(
                load(text).is_err_and(|text| text.contains("example")),
                "{text}"
            );
        }
    }
}
