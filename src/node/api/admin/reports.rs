//! Collects what each node knows only of itself: its API keys, its scheduled backups, and the progress of its drain.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_control::drain::{self, Remaining};
use flotilla_model::State;
use flotilla_model::cluster::NodeState;
use flotilla_model::id::NodeId;
use flotilla_raft::Lane;

use super::proto::admin_client::AdminClient;
use super::proto::{GetNodeReportRequest, GetNodeReportResponse as Report};
use super::service::AdminService;

/// The status must stay quick beside a node that has just frozen.
const REPORT_TIMEOUT: Duration = Duration::from_millis(600);

impl AdminService {
    pub(super) fn report(&self) -> Report {
        let context = &self.context;
        let mut api_keys: Vec<_> = context
            .keys
            .pairs()
            .iter()
            .map(|(key, _)| key.clone())
            .collect();
        api_keys.sort();
        let remaining = if draining(&context.group.state()).any(|node| node == context.node) {
            Remaining {
                copies_history: context.history.is_copying(),
                ..context.drain.remaining()
            }
        } else {
            Remaining::default()
        };
        Report {
            node: context.node.0,
            api_keys,
            api_keys_digest: context.keys.digest(),
            sessions: remaining.sessions as u32,
            forwarded: remaining.forwarded as u32,
            recordings: remaining.recordings as u32,
            closed: remaining.is_closed,
            copies_history: remaining.copies_history,
            backup_problem: (context.backup_problem.lock().ok())
                .and_then(|problem| problem.clone()),
        }
    }

    /// Returns the reports of those `nodes` that answer, in the order of their ids.
    async fn reports(&self, nodes: Vec<NodeId>) -> Vec<Report> {
        let mesh = &self.context.mesh;
        let (own, others): (Vec<_>, Vec<_>) = (nodes.into_iter())
            .filter(|node| *node == self.context.node || !mesh.is_unreachable(*node))
            .partition(|node| *node == self.context.node);
        let ask = async |_, channel| {
            AdminClient::new(channel)
                .get_node_report(GetNodeReportRequest {})
                .await
        };
        let replies = mesh
            .call_each(others, Lane::Clients, REPORT_TIMEOUT, ask)
            .await;
        let mut all: Vec<_> = replies
            .answered
            .into_iter()
            .map(|(_, report)| report)
            .collect();
        all.extend(own.iter().map(|_| self.report()));
        all.sort_by_key(|report| report.node);
        all
    }

    /// Returns the warnings about this region's nodes, and about one node of each other region.
    pub(super) async fn node_warnings(&self, state: &State) -> Vec<String> {
        let mesh = &self.context.mesh;
        let of_others = state.regions.others().filter_map(|(region, _)| {
            let mut nodes = state.nodes_in(region);
            nodes.find(|node| !node.state.is_lost() && !mesh.is_unreachable(node.id))
        });
        let own = state.nodes.values().filter(|node| !node.state.is_lost());
        let nodes = own
            .map(|node| node.id)
            .chain(of_others.map(|node| node.id))
            .collect();
        let reports = self.reports(nodes).await;
        let keys = key_problem(&reports);
        let backups = reports.into_iter().filter_map(|one| one.backup_problem);
        keys.into_iter().chain(backups).collect()
    }

    /// Returns what each draining node waits for. An empty list means that it is drained.
    pub(super) async fn drains(&self, state: &State) -> BTreeMap<NodeId, Vec<String>> {
        let reports = self.reports(draining(state).collect()).await;
        let (_, voters) = self.context.group.voters();
        let responds = |node| node == self.context.node || !self.context.mesh.is_unreachable(node);
        let of = |node: NodeId| {
            let report = reports.iter().find(|report| report.node == node.0);
            let remaining = report.map(|report| Remaining {
                sessions: report.sessions as usize,
                forwarded: report.forwarded as usize,
                recordings: report.recordings as usize,
                is_closed: report.closed,
                copies_history: report.copies_history,
            });
            (
                node,
                drain::waits_for(state, node, remaining, &voters, responds),
            )
        };
        draining(state).map(of).collect()
    }
}

fn draining(state: &State) -> impl Iterator<Item = NodeId> {
    let nodes = state.nodes.values();
    nodes
        .filter(|node| node.state == NodeState::Draining)
        .map(|node| node.id)
}

fn key_problem(reports: &[Report]) -> Option<String> {
    let mut groups: Vec<(&Report, Vec<String>)> = Vec::new();
    for report in reports {
        match groups
            .iter_mut()
            .find(|(first, _)| first.api_keys_digest == report.api_keys_digest)
        {
            Some((_, nodes)) => nodes.push(report.node.to_string()),
            None => groups.push((report, vec![report.node.to_string()])),
        }
    }
    let describe = |(first, nodes): &(&Report, Vec<String>)| {
        format!("{} on node {}", first.api_keys.join(", "), nodes.join(", "))
    };
    let described: Vec<_> = groups.iter().map(describe).collect();
    (groups.len() > 1).then(|| {
        format!(
            "the nodes have different API keys or secrets ({}): where the names match, a secret differs. Give all nodes the same keys",
            described.join(" / ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_disagree_about_a_key_or_its_secret_are_named() {
        let report = |node, names: &str, api_keys_digest| Report {
            node,
            api_keys: names.split(' ').map(str::to_owned).collect(),
            api_keys_digest,
            ..Report::default()
        };
        assert_eq!(key_problem(&[report(1, "a", 7), report(2, "a", 7)]), None);
        let reports = [
            report(1, "a", 7),
            report(2, "a b", 8),
            report(3, "a", 7),
            report(4, "a", 9),
        ];
        let problem = key_problem(&reports).expect("they differ");
        assert!(
            problem.contains("(a on node 1, 3 / a, b on node 2 / a on node 4)"),
            "{problem}"
        );
    }
}
