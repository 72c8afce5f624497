//! Decides which floating IPs this node holds. `node/control/floating_ip.rs` applies the decisions
//! of [`Plan`].
//!
//! A registered node holds its own floating IP, unless the replicated state also lists that IP for
//! another node. A node that has no lease or is declared lost holds no floating IP.
//!
//! This node acquires a lost node's IP when Raft commits the takeover. By then, the lost node's
//! lease has expired. If the owner returns, this node releases the IP once no local client depends
//! on it.

use flotilla_model::State;
use flotilla_model::id::{BootId, NodeId};
use std::net::IpAddr;

/// Selects the floating IPs that this node should hold.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// Id of the local node.
    pub node: NodeId,
    /// Random id of the current run of this node's process.
    pub boot: BootId,
    /// This node's configured floating IP.
    pub own: IpAddr,
}

/// The floating IPs that [`Plan`] assigns to this node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Assignment {
    /// The floating IPs that this node should hold.
    pub held: Vec<IpAddr>,
    /// Floating IPs taken over from a lost node that has since recovered. This node should release
    /// them soon.
    pub to_release: Vec<IpAddr>,
}

impl Plan {
    /// Returns the addresses that this node should hold in `state`.
    #[must_use]
    pub fn assignment(&self, state: &State) -> Assignment {
        let record = state.nodes.get(&self.node);
        let Some(record) = record.filter(|own| own.boot == self.boot && !own.state.is_lost())
        else {
            return Assignment::default();
        };
        let is_named_elsewhere = |address: &IpAddr| {
            let mut others = state.nodes.values().filter(|other| other.id != self.node);
            others.any(|other| !other.state.is_lost() && other.floating_ips.contains(address))
        };
        let (mut held, mut to_release) = (Vec::new(), Vec::new());
        for &address in &record.floating_ips {
            let is_elsewhere = is_named_elsewhere(&address);
            if address == self.own && is_elsewhere {
                continue;
            }
            held.push(address);
            if is_elsewhere {
                to_release.push(address);
            }
        }
        Assignment { held, to_release }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_model::cluster::{LossCause, Node, NodeState};

    use super::*;
    use crate::fixture::World;

    fn with(world: &mut World, id: u64, boot: u64, state: NodeState, addresses: &[[u8; 4]]) {
        let present = world
            .state
            .nodes
            .get(&NodeId(id))
            .or_else(|| world.state.nodes.values().next());
        let node = Node::clone(present.expect("a node"));
        let addresses: Vec<IpAddr> = addresses.iter().map(|address| (*address).into()).collect();
        let node = Node {
            id: NodeId(id),
            boot: BootId(boot),
            state,
            floating_ips: addresses,
            ..node
        };
        let node = Arc::new(node);
        world.state.nodes.insert(NodeId(id), node);
    }

    #[test]
    fn floating_ip_is_held_by_at_most_one_node() {
        let mut world = World::new();
        let (one, two) = ([10, 0, 0, 1], [10, 0, 0, 2]);
        let plan = |id: u64, boot: u64, own: [u8; 4]| Plan {
            node: NodeId(id),
            boot: BootId(boot),
            own: own.into(),
        };
        let lost = NodeState::Lost {
            cause: LossCause::Crashed,
        };
        with(&mut world, 1, 1, NodeState::Serving, &[one]);
        with(&mut world, 2, 1, NodeState::Serving, &[two]);
        let held = |world: &World, plan: Plan| plan.assignment(&world.state).held;
        assert_eq!(held(&world, plan(1, 1, one)), [IpAddr::from(one)]);
        assert_eq!(held(&world, plan(2, 1, two)), [IpAddr::from(two)]);
        assert!(held(&world, plan(1, 2, one)).is_empty(), "another boot id");
        // Node 1 is lost, and node 2 has taken over node 1's floating IP.
        with(&mut world, 1, 1, lost, &[]);
        with(&mut world, 2, 1, NodeState::Serving, &[two, one]);
        assert!(held(&world, plan(1, 1, one)).is_empty());
        let assignment = plan(2, 1, two).assignment(&world.state);
        assert_eq!(assignment.held, [two, one].map(IpAddr::from));
        assert!(assignment.to_release.is_empty());
        // Node 1 restarts and waits until node 2 releases the address.
        with(&mut world, 1, 2, NodeState::Serving, &[one]);
        assert!(held(&world, plan(1, 2, one)).is_empty());
        assert_eq!(
            plan(2, 1, two).assignment(&world.state).to_release,
            [IpAddr::from(one)]
        );
        with(&mut world, 2, 1, NodeState::Serving, &[two]);
        assert_eq!(held(&world, plan(1, 2, one)), [IpAddr::from(one)]);
        // If two nodes are configured with the same address, neither holds it.
        with(&mut world, 2, 1, NodeState::Serving, &[one]);
        assert!(held(&world, plan(1, 2, one)).is_empty());
        assert!(held(&world, plan(2, 1, one)).is_empty());
    }
}
