//! Firewall rules and node settings that force clients to send media over TCP or TLS.

use std::path::Path;

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde_json::{Value, json};
use testkit::cluster::{NodeSpec, merge, wait};

use super::testbed::{MEDIA_TIMEOUT, ROOM, Testbed};
use crate::lab::load;

/// The media transport between a client and its node, named as in the admin API.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum MediaPath {
    /// ICE over TCP.
    Tcp,
    /// TURN over TCP.
    TurnTcp,
    /// TURN over TLS. Of the test clients, only Chromium trusts the test certificate.
    TurnTls,
}

impl MediaPath {
    /// Returns the node settings for this transport. For TURN, writes a hosts file and a
    /// certificate to the directory `home`.
    pub(super) fn settings(self, specs: &mut [NodeSpec], home: &Path) -> Result<Value> {
        let mut turn = json!({ "enabled": true, "domain": "node1.test", "allow_restricted_peer_cidrs": ["10.0.0.0/8"] });
        match self {
            Self::Tcp => return Ok(json!({})),
            Self::TurnTcp => turn["tcp_port"] = json!(443),
            Self::TurnTls => turn["tls_port"] = json!(443),
        }
        let mut hosts = "127.0.0.1 localhost\n".to_owned();
        let mut names = Vec::new();
        for (id, spec) in (1..).zip(specs) {
            let name = format!("node{id}.test");
            // Also list the name with a trailing dot, because Chromium resolves that form first.
            hosts += &format!("{} {name} {name}.\n", spec.address);
            names.push(format!("DNS:{name}"));
            spec.environment
                .push(("FLOTILLA_TURN_DOMAIN".to_owned(), name));
        }
        std::fs::write(home.join("hosts"), hosts)?;
        merge(&mut turn, &testkit::tls::issue(home, &names.join(","))?);
        Ok(json!({ "turn": turn }))
    }

    /// Forces clients onto this transport. Firewall rules block every transport with a higher ICE
    /// priority.
    pub(super) fn enforce(self, testbed: &Testbed) -> Result<()> {
        let tcp = if self == Self::Tcp { "accept" } else { "drop" };
        let rule = "add rule bridge chaos between iifname \"c*\"";
        load(
            &testbed.names.switch(),
            &format!("{rule} meta l4proto udp drop\n{rule} tcp dport 7881 {tcp}"),
        )
    }

    /// Waits until the admin API reports that every client uses this transport.
    pub(super) fn confirm(self, testbed: &Testbed) -> Result<()> {
        let kind = self.to_possible_value().context("a name")?;
        tokio::task::block_in_place(|| {
            wait(MEDIA_TIMEOUT, "all clients are on the path", || {
                let listed = testbed.cluster.admin(&["participants", ROOM])?;
                let all = listed["participants"].as_array().context("a list")?;
                Ok(all
                    .iter()
                    .all(|one| one["paths"][0]["kind"] == kind.get_name()))
            })
        })
    }
}
