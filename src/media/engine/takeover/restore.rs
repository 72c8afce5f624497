//! Restores a peer connection in its existing ICE session, before the client resumes. Either this
//! node is the standby, or the previous home forwards the client's packets.
//!
//! `RestorePeer` restores media in both directions, with the same keys, m-lines and SSRCs.
//! After the claim, `CreatePeer` with the same id restores the data channels.

use std::collections::HashMap;
use std::time::Instant;

use flotilla_model::id::NodeId;
use flotilla_model::media::Quirks;

use crate::command::{PeerId, PeerRole};
use crate::engine::Engine;
use crate::engine::peer::{Peer, PeerParams};
use crate::event::Event;
use crate::peer::snapshot::ParsedSnapshot;

impl Engine {
    /// Restores another node's peer connection from its snapshot. On failure, a new connection is
    /// created after the claim.
    pub(crate) fn restore_peer(
        &mut self,
        now: Instant,
        id: PeerId,
        (role, negotiated_channels, quirks): (PeerRole, bool, Quirks),
        proxy: Option<NodeId>,
        mut from: ParsedSnapshot,
    ) {
        if self.peers.contains_key(&id) || self.peers.len() >= self.config.peers_max {
            tracing::warn!(
                peer = id.0,
                "cannot restore connection: duplicate peer or peer limit reached"
            );
            return;
        }
        if let Some(proxy) = proxy {
            let local_index = from.path.local();
            let Some(kind) =
                local_index.and_then(|local_index| self.proxies.proxied_kind(proxy, local_index))
            else {
                tracing::warn!(
                    peer = id.0,
                    "cannot restore connection: too many proxy nodes"
                );
                return;
            };
            from.path.kind = kind;
        } else {
            let client = self.standbys.remove(id).unwrap_or(from.path.client.into());
            from.path.client = client.remote();
            from.path.kind = client.kind;
        }
        let parts = (&from.transport, &from.path);
        let peer = Peer::restore(
            now,
            &self.config,
            (role, negotiated_channels, quirks),
            parts,
            from.descriptions,
            &mut self.rng,
        );
        let mut peer = match peer {
            Ok(peer) => peer,
            Err(reason) => {
                tracing::warn!(peer = id.0, reason, "cannot restore connection");
                return;
            }
        };
        peer.negotiation.set_quirks(quirks);
        peer.inherit_ceiling(from.path.ceiling.take());
        for stream in from
            .path
            .streams
            .iter()
            .filter(|stream| stream.needs_new_ssrcs() && !quirks.needs_stable_ssrcs)
        {
            peer.negotiation.renew_ssrcs(now, &stream.track);
        }
        for ufrag in peer.transport.ufrags() {
            self.ufrags.insert(ufrag.to_owned(), id);
        }
        let client = from.path.path();
        // A check that only the standby has seen may have a forged source.
        if proxy.is_some() || self.addresses.get(client).is_none() {
            peer.add_address(id, client, &mut self.addresses);
        }
        if proxy.is_some() {
            self.proxies.insert_restored(id, client);
        }
        let streams = from.path.streams.iter();
        let settings: HashMap<_, _> = streams.map(|sent| (&sent.track, sent.settings)).collect();
        let assigned = peer.negotiation.assigned();
        let assigned: Vec<_> = assigned
            .filter_map(|(track, stream)| {
                Some((track.clone(), stream.to_owned(), *settings.get(track)?))
            })
            .collect();
        tracing::info!(
            peer = id.0,
            is_proxied = proxy.is_some(),
            sent = from.path.streams.len(),
            assigned = assigned.len(),
            "connection restored"
        );
        self.peers.insert(id, Box::new(peer));
        self.router.restore(now, id, from.path.streams);
        self.router
            .restore_bandwidth(now, id, from.transport.fields().bandwidth);
        for (track, stream, settings) in assigned {
            self.subscribe(now, id, track, stream, settings);
        }
        self.sync(now, id);

        self.advance(now, id);
    }

    pub(crate) fn continue_negotiation(&mut self, now: Instant, id: PeerId) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        peer.withheld = None;
        peer.negotiation.unpause(now);
        peer.transport.keep_ice_session();
        self.checkpoint_soon(now, id);
        self.advance(now, id);
    }

    /// Passes a restored connection to its session. Returns `params` if no connection was restored.
    pub(crate) fn adopt_peer(
        &mut self,
        now: Instant,
        id: PeerId,
        params: PeerParams,
    ) -> Option<PeerParams> {
        let Some(peer) = self
            .peers
            .get_mut(&id)
            .filter(|peer| peer.transport.awaits_channels())
        else {
            return Some(params);
        };
        let Some(restore) = &params.restore else {
            return Some(params);
        };
        peer.negotiation.expect_subscriptions(now);
        peer.described.repeat();

        peer.negotiation.set_quirks(params.quirks);
        peer.transport
            .restore_log(now, &restore.logs, &restore.sent);
        peer.transport
            .restore_channels(&restore.channels, restore.sequence);
        peer.transport.resume_channels(now);
        peer.transport.restart_ice_timeout(now);
        if peer.transport.is_connected() {
            self.push_event(Event::Connected { peer: id });
        }
        // The first checkpoint of an epoch replaces the keys of both connections, connected or not.
        self.checkpoint(now, id);
        self.advance(now, id);
        None
    }
}
