//! Detours route relay packets through a third node while a direct link is down. This module
//! configures the router's own detours and forwards transit packets for other nodes.

use std::net::SocketAddr;
use std::time::Instant;

use flotilla_model::id::NodeId;

use crate::discard::Discard;
use crate::forward::router::{Router, RouterConfig};
use crate::relay::keys::{self, LinkEnd};
use crate::relay::link::Link;
use crate::relay::transit::{self, Detour, TransitKey};
use crate::wire::Wire;

impl Router {
    /// Whether a relay packet is for this shard. The header of a transit packet names no shard, so its tag decides.
    pub(crate) fn has_key_for(&mut self, bytes: &[u8]) -> bool {
        if transit::is_transit(bytes) {
            return self
                .transit_key(bytes)
                .is_ok_and(|(key, _)| key.verify(bytes).is_ok());
        }
        keys::head(bytes)
            .ok()
            .is_none_or(|(tag, _)| self.tags.contains_key(&tag))
    }

    pub(crate) fn key_identifiers(&self) -> impl Iterator<Item = u32> {
        self.tags.keys().copied()
    }

    /// Returns the key of a packet on a detour through this node, and the address of its destination.
    fn transit_key(&mut self, bytes: &[u8]) -> Result<(&mut TransitKey, SocketAddr), Discard> {
        let (header, _) = transit::head(bytes)?;
        let known = |node| {
            let link = self.links.get(&node).filter(|link| !link.is_removed);
            link.ok_or(Discard::UnknownLink)
        };
        let from = known(header.from)?.remote;
        let target = known(header.target)?;
        if header.from == header.target || target.detour.is_some() {
            return Err(Discard::UnknownLink);
        }
        let local = self.local_end();
        let RouterConfig {
            relay_secrets,
            shard,
            ..
        } = &self.config;
        let new = || TransitKey::new(relay_secrets, *shard, from, local, header.target);
        let transit_key = self.transit_keys.entry(header).or_insert_with(new);
        if transit_key.boot != from.boot {
            *transit_key = new();
        }
        Ok((transit_key, target.address))
    }

    /// Authenticates a packet on a detour through this node, and forwards the inner relay packet to
    /// its destination node.
    pub(super) fn forward_transit<W: Wire>(
        &mut self,
        bytes: &mut [u8],
        wire: &mut W,
    ) -> Result<(), Discard> {
        let (key, target) = self.transit_key(bytes)?;
        let inside = key.open(bytes)?;
        wire.send_relay(target, |buffer| {
            let Some(room) = buffer.get_mut(..inside.len()) else {
                return 0;
            };
            room.copy_from_slice(inside);
            inside.len()
        });
        self.transit_packets += 1;
        Ok(())
    }

    /// Routes packets for `node` through `via`, or directly if `via` is `None` or unknown.
    pub fn set_detour(&mut self, now: Instant, node: NodeId, via: Option<NodeId>) {
        let next_hop = via.and_then(|via| {
            let link = self.links.get(&via).filter(|link| !link.is_removed)?;
            (via != node).then_some((link.remote, link.address))
        });
        let local = self.local_end();
        let counter = self.counter_from(now);
        let RouterConfig {
            relay_secrets,
            shard,
            ..
        } = &self.config;
        if let Some(link) = self.links.get_mut(&node) {
            let used = link.detour.as_ref();
            if used.map(|detour| (detour.via, detour.address)) == next_hop {
                return;
            }
            link.detour = next_hop.map(|next_hop| {
                Detour::new(
                    &relay_secrets.current,
                    *shard,
                    local,
                    next_hop,
                    node,
                    counter,
                )
            });
        }
        self.timers.run_soon();
    }

    /// Rebuilds the detours through node `via` after it restarted or changed its address.
    pub(super) fn renew_detours(&mut self, now: Instant, via: NodeId) {
        let concerned = |link: &&Link| {
            let detour = link.detour.as_ref();
            detour.is_some_and(|detour| detour.via.node == via)
        };
        let nodes: Vec<_> = self.links.values().filter(concerned).collect();
        let nodes: Vec<_> = nodes.iter().map(|link| link.remote.node).collect();
        for node in nodes {
            self.set_detour(now, node, Some(via));
        }
    }

    /// Returns the starting value for a relay link's nonce counter. The value grows by one per
    /// nanosecond of uptime. No link sends that fast, so the value exceeds every counter used
    /// before.
    pub(super) fn counter_from(&self, now: Instant) -> u64 {
        let age = now.saturating_duration_since(self.started_at).as_nanos();
        let age = u64::try_from(age).unwrap_or(u64::MAX);
        self.config.counters_from.saturating_add(age)
    }

    pub(super) fn local_end(&self) -> LinkEnd {
        LinkEnd {
            node: self.config.node,
            boot: self.config.boot,
        }
    }
}
