//! Tells a shard which datagrams of the node's UDP port are for its engine. See [`crate::flow`].

use std::collections::HashSet;
use std::time::Instant;

use super::Engine;
use crate::flow::Flow;
use crate::path::Path;
use crate::peer::demux::{Class, classify};
use crate::peer::ice::{is_success_response, request_ufrag};

impl Engine {
    /// Whether this engine must handle a datagram. Each engine owns those that belong to no connection, such as malformed ones.
    pub fn owns(&mut self, now: Instant, from: Path, bytes: &[u8]) -> bool {
        match classify(bytes) {
            Class::Rtp | Class::Rtcp | Class::Dtls => self.has_client(now, from),
            Class::Relay => self.router.has_key_for(bytes),
            Class::Stun if self.standbys.sources_for(bytes).is_some() => true,
            Class::Stun => match request_ufrag(bytes) {
                Some(ufrag) => {
                    // A check with a forged source must not take an established connection's address to another shard.
                    let peer = self.addresses.get(from).and_then(|id| self.peers.get(&id));
                    self.has_ufrag(ufrag)
                        || peer.is_some_and(|peer| peer.is_connected_at(from))
                        || self.proxies.serves(now, from)
                }
                None => !is_success_response(bytes) || self.has_client(now, from),
            },
            Class::Unknown => true,
        }
    }

    /// Sees a datagram for which no owner is known. This engine may yet become the standby that a check is for.
    pub fn handle_unowned(&mut self, now: Instant, from: Path, bytes: &[u8]) {
        if classify(bytes) == Class::Stun {
            // The last engine that sees the datagram counts it.
            let _ = self
                .standbys
                .handle_check(now, from, bytes, &mut self.transmits);
        }
    }

    /// Returns the flow of a datagram that this engine has owned and handled. Returns `None` if its source has passed no check.
    #[must_use]
    pub fn verified_flow(&self, now: Instant, from: Path, bytes: &[u8]) -> Option<Flow> {
        let flow = Flow::of(from.remote(), bytes);
        let is_standby = || {
            self.standbys
                .sources_for(bytes)
                .is_some_and(|sources| sources.contains(&from))
        };
        (matches!(flow, Flow::Relay(_)) || self.has_client(now, from) || is_standby())
            .then_some(flow)
    }

    /// Returns the flows that this engine still expects, without those of other nodes' detours.
    #[must_use]
    pub fn flows(&self) -> HashSet<Flow> {
        let paths = self
            .addresses
            .paths()
            .chain(self.proxies.paths())
            .chain(self.standbys.paths());
        paths
            .map(|path| Flow::Client(path.remote()))
            .chain(self.router.key_identifiers().map(Flow::Relay))
            .collect()
    }

    fn has_client(&self, now: Instant, from: Path) -> bool {
        self.addresses.get(from).is_some() || self.proxies.serves(now, from)
    }
}
