//! A track's traffic counters. They keep their totals when a layer, subscription or relay is
//! removed, so metrics never decrease.

use flotilla_model::id::NodeId;

use super::{Outbound, Track};
use crate::forward::subscription::Subscription;
use crate::stats::Traffic;

impl Track {
    /// Returns the traffic since the track was created.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        let mut traffic = self.traffic_without_outputs();
        for subscription in &self.subscriptions {
            traffic.add_subscription(subscription);
        }
        for relay in &self.outbound {
            traffic.add_relay(relay);
        }
        traffic
    }

    /// Returns the traffic without that of the current subscriptions and relays.
    pub(super) fn traffic_without_outputs(&self) -> Traffic {
        let mut traffic = self.removed_traffic;
        for stream in self.received_streams() {
            traffic.received_packets += stream.counters.packets;
            traffic.received_bytes += stream.counters.bytes;
            traffic.received_packets_lost += stream.nack.unrecovered();
        }
        traffic
    }

    /// Removes the subscription at `index` and keeps its traffic counts.
    pub fn remove_subscription(&mut self, index: usize) {
        self.removed_traffic
            .add_subscription(&self.subscriptions.remove(index));
    }

    /// Removes the relay to a node and keeps its traffic counts.
    pub fn remove_outbound(&mut self, node: NodeId) {
        for relay in self.outbound.extract_if(.., |relay| relay.node == node) {
            self.removed_traffic.add_relay(&relay);
        }
    }
}

impl Traffic {
    fn add_subscription(&mut self, subscription: &Subscription) {
        self.sent_packets += subscription.packets;
        self.sent_bytes += subscription.bytes;
        self.sent_retransmissions += subscription.cold.retransmissions.sent();
        self.sent_audio_copies += subscription.cold.copies;
    }

    fn add_relay(&mut self, relay: &Outbound) {
        self.relayed_packets += relay.packets;
        self.relayed_bytes += relay.bytes;
        self.relayed_redundant_packets += relay.redundant_packets;
    }
}
