//! Connections whose clients do not know that their node is gone: the address has moved here, or the
//! former home lends the path, and this engine goes on in its place.
//!
//! ```text
//! GoOn ─► path, keys, sections, SSRCs as they were ─► media both ways, at once
//! CreatePeer of the same id (the client has come) ─► data channels go on, the rest stays
//! ```

use std::time::Instant;

use flotilla_model::id::NodeId;
use flotilla_model::media::Quirks;

use crate::command::{Continuation, PeerId, PeerRole};
use crate::engine::Engine;
use crate::engine::peer::{Peer, Plan};
use crate::event::Event;
use crate::peer::sdp::Parsed;

impl Engine {
    /// Goes on with another node's connection. One that cannot be waits for its client to resume.
    pub(crate) fn restore_peer(
        &mut self,
        now: Instant,
        id: PeerId,
        (role, negotiated_channels, quirks): (PeerRole, bool, Quirks),
        proxy: Option<NodeId>,
        mut from: Continuation<(Parsed, Parsed)>,
    ) {
        if self.peers.contains_key(&id) || self.peers.len() >= self.config.peers_max {
            tracing::warn!(peer = id.0, "there is no place for a connection to go on");
            return;
        }
        if let Some(proxy) = proxy {
            let own = from.passage.local();
            let Some(kind) = own.and_then(|own| self.proxies.proxied_kind(proxy, own)) else {
                tracing::warn!(peer = id.0, "too many nodes lend paths");
                return;
            };
            from.passage.kind = kind;
        }
        let parts = (&from.transport, &from.passage);
        let peer = Peer::restore(
            now,
            &self.config,
            (role, negotiated_channels),
            parts,
            from.descriptions,
            &mut self.rng,
        );
        let mut peer = match peer {
            Ok(peer) => peer,
            Err(reason) => {
                tracing::warn!(peer = id.0, reason, "a connection waits for its client");
                return;
            }
        };
        peer.negotiation.set_quirks(quirks);
        for ufrag in peer.transport.ufrags() {
            self.ufrags.insert(ufrag.to_owned(), id);
        }
        let client = from.passage.path();
        peer.add_address(id, client, &mut self.addresses);
        if proxy.is_some() {
            self.proxies.insert_restored(id, client);
        }
        let assigned = peer.negotiation.assigned();
        let assigned: Vec<_> = assigned
            .filter_map(|(track, stream)| {
                let mut streams = from.passage.streams.iter();
                let sent = streams.find(|sent| sent.track == *track)?;
                Some((track.clone(), stream.to_owned(), sent.settings))
            })
            .collect();
        tracing::info!(
            peer = id.0,
            is_proxied = proxy.is_some(),
            sent = from.passage.streams.len(),
            assigned = assigned.len(),
            "a connection goes on"
        );
        self.peers.insert(id, Box::new(peer));
        self.router.restore(now, id, from.passage.streams);
        for (track, stream, settings) in assigned {
            self.subscribe(now, id, track, stream, settings);
        }
        self.sync(now, id);
        self.advance(now, id);
    }

    /// The client of a connection that went on without its knowing has come: the plan is carried out
    /// with what is here, or given back to begin with if client and engine have other sections.
    pub(crate) fn resume_restored(
        &mut self,
        now: Instant,
        id: PeerId,
        mut plan: Plan,
    ) -> Option<Plan> {
        let Some(peer) = self
            .peers
            .get_mut(&id)
            .filter(|peer| peer.is_awaiting_resume)
        else {
            return Some(plan);
        };
        let Some(restore) = &mut plan.restore else {
            return Some(plan);
        };
        let descriptions = restore.descriptions.as_ref();
        if !peer.negotiation.resume_restored(now, descriptions) {
            tracing::info!(peer = id.0, "client and engine have other sections");
            restore.transport = peer.transport.export();
            self.close_peer(now, id);
            return Some(plan);
        }
        peer.is_awaiting_resume = false;
        peer.negotiation.set_quirks(plan.quirks);
        if !restore.channels.is_empty() || peer.opens_channels() {
            peer.transport
                .restore_channels(&restore.channels, restore.sequence);
            peer.transport.resume_channels(now);
        }
        self.push_event(Event::Connected { peer: id });
        self.advance(now, id);
        None
    }
}
