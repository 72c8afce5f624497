//! Holds the addresses that the log gives to this node, and goes on with whom it finds there.
//!
//! A node's record names its moving addresses: its own, and those of nodes whose people it took over.
//! [`Plan`] says which of them are to be held now; `node/control/floating_ip.rs` is its driver.
//!
//! - Its own address a node holds from when its record is in the log and nobody else's names it.
//! - Another's it takes as soon as the log gives it, which is after the other's lease has ended. When the
//!   other is back, it is held until nobody here is served there who does not know, then released.
//! - Whoever has no lease, or is taken for lost, holds nothing.

use flotilla_model::State;
use flotilla_model::id::{BootId, NodeId};
use std::net::IpAddr;

/// Which addresses are to be held.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// This node.
    pub node: NodeId,
    /// This start of it.
    pub boot: BootId,
    /// Its own moving address.
    pub own: IpAddr,
}

/// What [`Plan`] says.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Wanted {
    /// To be held.
    pub held: Vec<IpAddr>,
    /// Of those, addresses whose owner is back.
    pub owed: Vec<IpAddr>,
}

impl Plan {
    /// What is to be held in a state.
    #[must_use]
    pub fn wanted(&self, state: &State) -> Wanted {
        let record = state.nodes.get(&self.node);
        let Some(record) = record.filter(|own| own.boot == self.boot && !own.state.is_lost())
        else {
            return Wanted::default();
        };
        let is_named_elsewhere = |address: &IpAddr| {
            let mut others = state.nodes.values().filter(|other| other.id != self.node);
            others.any(|other| !other.state.is_lost() && other.moving_addresses().contains(address))
        };
        let (mut held, mut owed) = (Vec::new(), Vec::new());
        for address in record.moving_addresses() {
            let is_elsewhere = is_named_elsewhere(&address);
            if address == self.own && is_elsewhere {
                continue;
            }
            held.push(address);
            if is_elsewhere {
                owed.push(address);
            }
        }
        Wanted { held, owed }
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
            ..node
        };
        let node = Arc::new(node.with_moving_addresses(&addresses));
        world.state.nodes.insert(NodeId(id), node);
    }

    #[test]
    fn an_address_is_one_nodes() {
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
        let held = |world: &World, plan: Plan| plan.wanted(&world.state).held;
        assert_eq!(held(&world, plan(1, 1, one)), [IpAddr::from(one)]);
        assert_eq!(held(&world, plan(2, 1, two)), [IpAddr::from(two)]);
        assert!(held(&world, plan(1, 2, one)).is_empty(), "another start");
        // Node 1 is lost, and node 2 has its address.
        with(&mut world, 1, 1, lost, &[]);
        with(&mut world, 2, 1, NodeState::Serving, &[two, one]);
        assert!(held(&world, plan(1, 1, one)).is_empty());
        let wanted = plan(2, 1, two).wanted(&world.state);
        assert_eq!(wanted.held, [two, one].map(IpAddr::from));
        assert!(wanted.owed.is_empty());
        // It comes back and waits until node 2 lets go.
        with(&mut world, 1, 2, NodeState::Serving, &[one]);
        assert!(held(&world, plan(1, 2, one)).is_empty());
        assert_eq!(
            plan(2, 1, two).wanted(&world.state).owed,
            [IpAddr::from(one)]
        );
        with(&mut world, 2, 1, NodeState::Serving, &[two]);
        assert_eq!(held(&world, plan(1, 2, one)), [IpAddr::from(one)]);
        // Given one address by mistake, nobody takes it.
        with(&mut world, 2, 1, NodeState::Serving, &[one]);
        assert!(held(&world, plan(1, 2, one)).is_empty());
        assert!(held(&world, plan(2, 1, one)).is_empty());
    }
}
