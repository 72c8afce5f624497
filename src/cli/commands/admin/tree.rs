//! Draws the distribution tree of each room with viewers: publisher's node, gateways, nodes, shards.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use flotilla_node::api::admin::proto::{AudienceNode, Route};

use super::table::{node_label, sanitize};

/// The relays of one publisher's tracks, and the viewers at their ends.
struct Tree<'a> {
    /// The receiving nodes of each sending node.
    edges: BTreeMap<u64, BTreeSet<u64>>,
    regions: BTreeMap<u64, &'a str>,
    audience: &'a [&'a AudienceNode],
}

/// Returns one tree per room with viewers and per publisher.
pub(super) fn trees(routes: &[Route], audience: &[AudienceNode]) -> String {
    let mut text = String::new();
    let all: Vec<_> = audience.iter().collect();
    for audience in all.chunk_by(|one, next| one.room == next.room) {
        let room = &audience[0].room;
        let viewers: u32 = audience.iter().flat_map(|one| &one.viewers).sum();
        let _ = writeln!(text, "\n{}: {viewers} viewers", sanitize(room));
        let new = || Tree {
            edges: BTreeMap::new(),
            regions: audience
                .iter()
                .map(|one| (one.node, &*one.region))
                .collect(),
            audience,
        };
        let mut trees = BTreeMap::new();
        for route in routes.iter().filter(|route| route.room == *room) {
            let tree = trees.entry(&route.publisher).or_insert_with(new);
            tree.edges.entry(route.from).or_default().insert(route.to);
            tree.regions.insert(route.from, &route.from_region);
            tree.regions.insert(route.to, &route.to_region);
        }
        for (publisher, tree) in &trees {
            let is_root = |node: &&u64| tree.edges.values().all(|to| !to.contains(node));
            for root in tree.edges.keys().filter(is_root) {
                tree.draw(
                    &mut text,
                    *root,
                    &format!(", publisher {}", sanitize(publisher)),
                    "",
                );
            }
        }
        // Without relays, the viewers' nodes are the roots.
        if trees.is_empty() {
            for one in audience.iter() {
                new().draw(&mut text, one.node, "", "");
            }
        }
    }
    text
}

impl Tree<'_> {
    /// Writes the line of `node`, and below it those of its shards and of the nodes that it feeds.
    fn draw(&self, text: &mut String, node: u64, role: &str, indent: &str) {
        let region = self.regions.get(&node).copied().unwrap_or_default();
        let _ = writeln!(text, "node {}{role}", node_label(node, region));
        let own = self.audience.iter().filter(|one| one.node == node);
        let shards: Vec<_> = own.flat_map(|one| one.viewers.iter().enumerate()).collect();
        // Only the publisher's node and the gateways feed other nodes, which also ends any cycle.
        let fed = if indent.chars().count() < 6 {
            self.edges.get(&node)
        } else {
            None
        };
        let fed: Vec<_> = fed.into_iter().flatten().collect();
        for (at, (shard, viewers)) in shards.iter().enumerate() {
            let (branch, _) = branches(at + 1 == shards.len() + fed.len());
            let _ = writeln!(text, "{indent}{branch}shard {shard}: {viewers} viewers");
        }
        for (at, next) in fed.iter().enumerate() {
            let (branch, below) = branches(at + 1 == fed.len());
            let is_gateway = self.regions.get(next).is_some_and(|other| *other != region);
            let _ = write!(text, "{indent}{branch}");
            let role = if is_gateway { ", gateway" } else { "" };
            self.draw(text, **next, role, &format!("{indent}{below}"));
        }
    }
}

/// Returns the prefix of a child's line, and that of the lines below it.
const fn branches(is_last: bool) -> (&'static str, &'static str) {
    if is_last {
        ("└─ ", "   ")
    } else {
        ("├─ ", "│  ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tree_shows_the_publishers_node_the_gateways_the_nodes_and_their_shards() {
        let region = |node| if node < 3 { "eu" } else { "us" }.to_owned();
        let routes = [(1, 2), (1, 3), (3, 4)].map(|(from, to)| Route {
            room: "show".into(),
            publisher: "host".into(),
            from,
            to,
            from_region: region(from),
            to_region: region(to),
            ..Route::default()
        });
        let audience = [(2, vec![5, 6]), (4, vec![7])].map(|(node, viewers)| AudienceNode {
            room: "show".into(),
            node,
            region: region(node),
            viewers,
        });
        let expected = "
show: 18 viewers
node 1 eu, publisher host
├─ node 2 eu
│  ├─ shard 0: 5 viewers
│  └─ shard 1: 6 viewers
└─ node 3 us, gateway
   └─ node 4 us
      └─ shard 0: 7 viewers
";
        assert_eq!(trees(&routes, &audience), expected);
    }
}
