//! The doctor's checks of every node: media ports, relay links, clock, disk and version.
//!
//! One admin port reports on all nodes. The doctor probes their media ports itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use flotilla_node::api::admin::proto::{CheckNodesResponse, Health, NodeCheck};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};

use super::media::{Protocol, reach};
use super::{Doctor, Outcome, STEP_TIMEOUT, list, within};
use crate::commands::admin;

/// NTP keeps clocks much closer than this.
const CLOCK_OFFSET_MS_MAX: u64 = 500;
/// Each join waits for several writes to the disk.
const FSYNC_MS_SLOW: u64 = 25;
const FSYNC_MS_MAX: u64 = 250;
/// Number of nodes whose ports are probed at once.
const NODES_AT_ONCE: usize = 8;

impl Doctor {
    pub(super) async fn check_nodes(&mut self) {
        let args = &self.args;
        if args.token.is_none() && args.address.is_none() {
            return self.report(
                "nodes",
                Outcome::skipped("the calls may have used only one node; give an admin port's --address and --token to check all"),
            );
        }
        let address = args.address.as_deref().unwrap_or("127.0.0.1:7891");
        let (status, checks) = match within(
            STEP_TIMEOUT,
            admin::check_nodes(address, args.token.as_deref(), &args.tls),
        )
        .await
        {
            Ok(answers) => answers,
            Err(error) => {
                let remedy =
                    "Give a node's admin port with --address, and its admin.token with --token.";
                return self.report("nodes", Outcome::failed(format!("{error:#}"), remedy));
            }
        };
        let problems = status.problems.join("; ").replace(char::is_control, " ");
        let remedy = "`flotilla admin status` has the details.";
        self.report(
            "nodes",
            match status.health() {
                Health::Healthy if problems.is_empty() => {
                    Outcome::ok(format!("the region of node {} is healthy", checks.node))
                }
                Health::Healthy | Health::Degraded => Outcome::warning(problems, remedy),
                _ => Outcome::failed(problems, remedy),
            },
        );
        if let Some(certificate) = &status.certificate {
            let state = admin::describe_certificate(certificate);
            let cause = certificate.failure.replace(char::is_control, " ");
            let remedy = "Check that the name leads only to the nodes, that their port 443 is open, and that they reach and trust the authority.";
            let outcome = match (certificate.expires_at_ms, &*cause) {
                (Some(_), "") => Outcome::ok(state),
                (Some(_), cause) => Outcome::warning(format!("{state}: {cause}"), remedy),
                (None, "") => {
                    Outcome::failed(state, "Wait for the first order, which takes some seconds.")
                }
                (None, cause) => Outcome::failed(format!("{state}: {cause}"), remedy),
            };
            self.report("acme", outcome);
        }
        for id in &checks.unreachable_nodes {
            let remedy = "Check that it runs this version, and open its cluster port. If it is gone for good, follow the runbook.";
            self.report(
                &format!("node {id}"),
                Outcome::failed(format!("it does not answer node {}", checks.node), remedy),
            );
        }
        let nodes = &checks.nodes;
        let probes = nodes.iter().map(async |node| {
            (
                node,
                tokio::join!(
                    ports(Protocol::Udp, node, nodes),
                    ports(Protocol::Tcp, node, nodes)
                ),
            )
        });
        let mut probes = stream::iter(probes).buffered(NODES_AT_ONCE);
        while let Some((node, (udp, tcp))) = probes.next().await {
            for (name, outcome) in [
                ("udp", udp),
                ("tcp", tcp),
                ("relays", relays(node, &checks)),
                ("clock", clock(node, nodes)),
                ("fsync", fsync(node)),
            ] {
                self.report(&format!("node {} {name}", node.id), outcome);
            }
        }
        self.report("versions", versions(nodes));
    }
}

fn addresses(protocol: Protocol, node: &NodeCheck) -> impl Iterator<Item = SocketAddr> {
    let texts = if protocol == Protocol::Udp {
        &node.udp_addresses
    } else {
        &node.tcp_addresses
    };
    texts.iter().filter_map(|text| text.parse().ok())
}

/// Each port must answer at an address that no other node offers.
async fn ports(protocol: Protocol, node: &NodeCheck, all: &[NodeCheck]) -> Outcome {
    let others = all.iter().filter(|other| other.id != node.id);
    let shared: BTreeSet<_> = others
        .flat_map(|other| addresses(protocol, other))
        .collect();
    let mut by_port: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for address in addresses(protocol, node) {
        by_port
            .entry(address.port())
            .or_default()
            .extend((!shared.contains(&address)).then_some(address));
    }
    if by_port.is_empty() {
        return Outcome::skipped("the node offers none");
    }
    if by_port.values().any(Vec::is_empty) {
        return Outcome::failed(
            format!(
                "another node also offers {}",
                list(addresses(protocol, node).filter(|one| shared.contains(one)))
            ),
            "Give each node its own rtc.node_ip. Media cannot pass a load balancer.",
        );
    }
    let results = join_all(by_port.values().map(|addresses| reach(protocol, addresses))).await;
    match results.into_iter().collect::<Result<Vec<_>, _>>() {
        Ok(reached) => Outcome::ok(format!("reached {}", list(reached))),
        Err(failure) => failure,
    }
}

fn relays(node: &NodeCheck, checks: &CheckNodesResponse) -> Outcome {
    let down: BTreeMap<_, _> = node
        .relays_down
        .iter()
        .filter(|(id, _)| !checks.unreachable_nodes.contains(id))
        .collect();
    if !down.is_empty() {
        let down = down
            .iter()
            .map(|(id, address)| format!("node {id} at UDP {address}"));
        return Outcome::failed(
            format!("no answer from {}", list(down)),
            "Open the media UDP ports between the nodes in both directions, or set cluster.relay_ip.",
        );
    }
    match BTreeSet::from_iter(&node.relays_up) {
        up if up.is_empty() => Outcome::skipped("it has no link to another node"),
        up => Outcome::ok(format!(
            "answers from {}",
            list(up.iter().map(|id| format!("node {id}")))
        )),
    }
}

/// Compares with the median, because the queried node's own clock may be the wrong one.
fn clock(node: &NodeCheck, all: &[NodeCheck]) -> Outcome {
    let mut offsets: Vec<_> = all.iter().map(|one| one.clock_offset_ms).collect();
    offsets.sort_unstable();
    let offset = node
        .clock_offset_ms
        .saturating_sub(offsets[offsets.len() / 2]);
    if offset.unsigned_abs() <= CLOCK_OFFSET_MS_MAX {
        return Outcome::ok("agrees with the cluster");
    }
    let direction = if offset > 0 { "ahead of" } else { "behind" };
    Outcome::failed(
        format!("{} ms {direction} the cluster", offset.unsigned_abs()),
        "Synchronise every node with NTP, for example with chrony.",
    )
}

fn fsync(node: &NodeCheck) -> Outcome {
    let detail = format!("a write takes {:.1} ms", node.fsync_us as f64 / 1e3);
    let remedy = "Put cluster.data_dir on an SSD that no other program keeps busy.";
    match node.fsync_us / 1000 {
        ..FSYNC_MS_SLOW => Outcome::ok(detail),
        FSYNC_MS_SLOW..FSYNC_MS_MAX => Outcome::warning(detail, remedy),
        _ => Outcome::failed(detail, remedy),
    }
}

fn versions(nodes: &[NodeCheck]) -> Outcome {
    let all: BTreeSet<_> = nodes.iter().map(|node| &node.version).collect();
    if all.len() <= 1 {
        return Outcome::ok(format!("all that answer run {}", list(all)));
    }
    Outcome::warning(
        list(
            nodes
                .iter()
                .map(|node| format!("node {} runs {}", node.id, node.version)),
        ),
        "Finish the upgrade.",
    )
}

#[cfg(test)]
mod tests {
    use super::super::Status::{Failed, Ok, Warning};
    use super::*;

    fn nodes() -> [NodeCheck; 3] {
        [
            (1, 0, 900, "0.1.0"),
            (2, -2_000, 30_000, "0.1.0"),
            (3, -1_990, 400_000, "0.2.0"),
        ]
        .map(|(id, clock_offset_ms, fsync_us, version)| NodeCheck {
            id,
            clock_offset_ms,
            fsync_us,
            version: version.to_owned(),
            udp_addresses: vec!["127.0.0.1:9".to_owned()],
            ..NodeCheck::default()
        })
    }

    #[test]
    fn odd_clock_slow_disk_and_mixed_versions_are_named() {
        let all = nodes();
        assert_eq!(
            all.each_ref().map(|node| clock(node, &all).status),
            [Failed, Ok, Ok]
        );
        assert_eq!(clock(&all[0], &all).detail, "1990 ms ahead of the cluster");
        assert_eq!(
            all.each_ref().map(|node| fsync(node).status),
            [Ok, Warning, Failed]
        );
        assert_eq!(
            [versions(&all[..2]).status, versions(&all).status],
            [Ok, Warning]
        );
    }

    #[tokio::test]
    async fn address_of_two_nodes_fails() {
        let all = nodes();
        assert_eq!(
            ports(Protocol::Udp, &all[0], &all).await.detail,
            "another node also offers 127.0.0.1:9"
        );
    }
}
