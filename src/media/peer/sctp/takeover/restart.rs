//! Restarts a client's SCTP association after a takeover. The new home sends an INIT chunk. The
//! client then resets its sequence numbers but keeps its channels open (RFC 9260 §5.2).
//!
//! rtc-sctp waits a second before its first retransmission, which would stall data noticeably. This
//! module retransmits handshake packets sooner.

use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_model::media::Channel;
use rtc_sctp::{AssociationHandle, ClientConfig};

use crate::peer::sctp::{
    CHANNELS, ChannelPlan, PEER, PreviousAssociation, Sctp, Session, contain, transport_config,
};

/// The reserved stream id (RFC 8832 §3).
const NO_STREAM: u16 = u16::MAX;
/// Initial retransmission timeout of the handshake. It doubles with each retransmission.
const RTO_INITIAL: Duration = Duration::from_millis(150);
/// Once the retransmission timeout exceeds this value, further retransmissions are left to
/// rtc-sctp's own timer.
const RTO_MAX: Duration = Duration::from_secs(1);

/// An association restart that is planned or in progress.
pub(crate) struct AssociationRestart {
    /// SCTP stream id of each data channel that the client has open.
    streams: [Option<u16>; CHANNELS.len()],
    /// Handle of the new association, once its handshake has started.
    handle: Option<AssociationHandle>,
    /// The last handshake packets, kept for retransmission.
    unanswered: Vec<Bytes>,
    retransmit: Option<(Instant, Duration)>,
}

impl AssociationRestart {
    pub(crate) fn new(channels: &[(Channel, u16)]) -> Self {
        let mut streams = [None; CHANNELS.len()];
        for (channel, id) in channels {
            // Ignore reserved and duplicate stream ids, because the client's list is untrusted.
            if *id != NO_STREAM && !streams.contains(&Some(*id)) {
                streams[*channel as usize].get_or_insert(*id);
            }
        }
        Self {
            streams,
            handle: None,
            unanswered: Vec::new(),
            retransmit: None,
        }
    }

    /// Returns whether this restart initiated the association `handle`.
    pub(crate) fn initiated(&self, handle: AssociationHandle) -> bool {
        self.handle == Some(handle)
    }

    /// Returns the client's open channels and their stream ids.
    pub(crate) fn channels(&self) -> Vec<(Channel, u16)> {
        CHANNELS
            .into_iter()
            .zip(self.streams)
            .filter_map(|(channel, stream)| Some((channel, stream?)))
            .collect()
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.retransmit.map(|(at, _)| at)
    }

    /// Keeps the handshake packets just sent, and starts their retransmission timer. Ignores
    /// packets of other associations.
    pub(crate) fn sent<'a>(
        &mut self,
        now: Instant,
        handle: AssociationHandle,
        packets: impl ExactSizeIterator<Item = &'a Bytes>,
    ) {
        if self.initiated(handle) && packets.len() > 0 {
            self.unanswered = packets.cloned().collect();
            self.retransmit = Some((now + RTO_INITIAL, RTO_INITIAL));
        }
    }

    /// Returns the packets that are due for retransmission.
    fn take_due(&mut self, now: Instant) -> &[Bytes] {
        let Some((_, after)) = self.retransmit.take_if(|(at, _)| *at <= now) else {
            return &[];
        };
        let after = after * 2;
        self.retransmit = (after <= RTO_MAX).then_some((now + after, after));
        &self.unanswered
    }
}

impl Sctp {
    /// Returns the channels whose stream ids this node chooses.
    pub(crate) fn planned_channels(&self) -> Vec<(Channel, u16)> {
        let ids: &[u16] = match self.plan {
            ChannelPlan::Client => &[],
            ChannelPlan::Negotiated => &[100, 101, 102],
            // The DTLS client uses even stream ids, the DTLS server odd ones (RFC 8832 §6).
            ChannelPlan::Server if self.is_dtls_client => &[0, 2, 4],
            ChannelPlan::Server => &[1, 3, 5],
        };
        CHANNELS.into_iter().zip(ids.iter().copied()).collect()
    }

    /// Prepares to restore SCTP after a takeover, from the previous home's state if that is available.
    ///
    /// The checkpoint's stream ids take precedence over those that the client has `reported`.
    /// Once channels are known, further calls do nothing.
    pub(crate) fn restore_channels(
        &mut self,
        reported: &[(Channel, u16)],
        previous: Option<PreviousAssociation>,
    ) {
        self.skip_start();
        if self.restart.is_some() || self.restored.is_some() || self.is_open(Channel::Reliable) {
            return;
        }
        if let Some(ids) = previous.as_ref().and_then(|it| it.state.custom.as_ref()) {
            self.custom.clone_from(ids);
        }
        self.resumable = previous.or(self.resumable.take());
        let stored = self.resumable.as_ref().and_then(|it| it.state.channels);
        let ids = CHANNELS.into_iter().zip(stored.unwrap_or_default());
        let mut channels: Vec<_> = ids
            .filter_map(|(channel, id)| Some((channel, id?)))
            .collect();
        channels.extend(reported);
        if !channels.is_empty() {
            channels.extend(self.planned_channels());
        }
        if self.current.is_some() {
            // After a new DTLS handshake, the client may have started an association itself.
            self.open_negotiated(&AssociationRestart::new(&channels).channels());
        } else if self.plan != ChannelPlan::Client
            || channels
                .iter()
                .any(|(channel, _)| *channel == Channel::Reliable)
            || !reported.is_empty()
        {
            self.restart = Some(AssociationRestart::new(&channels));
        }
    }

    /// Restores or restarts the association after a takeover. Called once packets can reach the
    /// client.
    pub(crate) fn begin(&mut self, now: Instant) {
        let Some(restart) = &self.restart else {
            return;
        };
        if restart.handle.is_some() || self.current.is_some() || self.restored.is_some() {
            return;
        }
        let channels = restart.channels();
        if let Some(previous) = self.resumable.take()
            && previous.state.is_restorable()
            && !channels.is_empty()
            && self.resume(now, previous, &channels)
        {
            return;
        }
        self.restart_association(now);
    }

    /// Sends an INIT to restart the client's existing association.
    pub(crate) fn restart_association(&mut self, now: Instant) {
        let Some(restart) = &mut self.restart else {
            return;
        };
        let endpoint = &mut self.endpoint;
        let limits = &self.limits;
        let begun = contain("sctp", || {
            endpoint.connect(now, ClientConfig::new(transport_config(limits)), PEER)
        });
        let Ok(Ok((handle, association))) = begun else {
            self.restart = None;
            return;
        };
        restart.handle = Some(handle);
        self.pending.push_back(Session {
            handle,
            association: Box::new(association),
        });
        // The result can be ignored, because this call only queues the INIT packet for sending.
        let _ = self.drive(now);
    }

    pub(crate) fn retransmit_handshake(&mut self, now: Instant) {
        if let Some(restart) = &mut self.restart {
            self.transmits.extend(restart.take_due(now).iter().cloned());
        }
    }
}
