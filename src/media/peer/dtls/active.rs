//! The node's DTLS client role, used when the remote peer chooses `a=setup:passive`, as LiveKit's
//! Go SDK does.
//!
//! A DTLS server retransmits its last flight only when it receives our flight with new record
//! numbers (RFC 6347 §4.2.4). Plaintext records are therefore renumbered on each transmission. The
//! record number of `Finished` is authenticated, so rtc-dtls must re-encode that flight.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use rtc_dtls::endpoint::Endpoint;
use rtc_shared::TransportProtocol;

use super::{Dtls, DtlsSnapshot, Fingerprint, HANDSHAKE_TIMEOUT, PEER, Phase, record};
use crate::peer::contain::contain;

/// Maximum number of times that rtc-dtls re-encodes a handshake flight for retransmission. Later
/// retransmissions reuse the stored datagrams.
const REBUILDS_MAX: u32 = 7;

/// Retransmission state for the DTLS client role.
#[derive(Default)]
pub(super) struct Active {
    /// Sequence number of the next plaintext record.
    next_record: u64,
    /// Number of times that rtc-dtls has re-encoded the current handshake flight for
    /// retransmission.
    rebuilds: u32,
}

impl Active {
    /// Assigns new sequence numbers to the plaintext records of a datagram.
    fn renumber(&mut self, datagram: &[u8]) -> Bytes {
        let mut numbered = BytesMut::from(datagram);
        record::renumber(&mut numbered, &mut self.next_record);
        numbered.freeze()
    }

    /// Prepares a new handshake flight for sending: renumbers its plaintext DTLS records and resets
    /// `rebuilds`.
    pub(super) fn begin_flight(&mut self, datagrams: &mut [Bytes]) {
        self.rebuilds = 0;
        for datagram in datagrams {
            *datagram = self.renumber(datagram);
        }
    }
}

impl Dtls {
    /// Sends the ClientHello, unless a handshake has already started.
    pub(in crate::peer) fn begin(&mut self, now: Instant) {
        if !matches!(self.phase, Phase::Listening) {
            return;
        }
        let mut endpoint = Endpoint::new(PEER, TransportProtocol::UDP, None);
        let config = self.certificate.config();
        let begun = contain("dtls", || endpoint.connect(now, PEER, config, None));
        if !matches!(begun, Ok(Ok(()))) {
            self.fail("cannot start the DTLS handshake");
            return;
        }
        let mut sent = drain_transmits(&mut endpoint);
        let mut active = Active::default();
        active.begin_flight(&mut sent);
        self.active = Some(active);
        self.phase = Phase::Connecting(Box::new(endpoint));
        self.handshake_deadline = Some(now + HANDSHAKE_TIMEOUT);
        self.flight.begin(now, &sent);
        self.transmits.extend(sent);
    }

    /// Extracts the session from an endpoint that has completed its handshake.
    pub(super) fn finish_active(&mut self, now: Instant, endpoint: Box<Endpoint>) {
        self.flight.end();
        let session = endpoint.get_connection_state(PEER).and_then(|state| {
            let client = Fingerprint::of(state.peer_certificates.first()?);
            DtlsSnapshot::read(&state.marshal_binary().ok()?, client)
        });
        match session {
            Some(session) => self.establish(now, endpoint, session),
            None => self.fail("the DTLS handshake failed"),
        }
    }

    /// Returns whether the node is the DTLS client.
    pub(in crate::peer) const fn is_active(&self) -> bool {
        self.active.is_some()
    }

    /// Returns whether a handshake has started, after which the DTLS roles cannot change.
    pub(in crate::peer) const fn has_begun(&self) -> bool {
        !matches!(self.phase, Phase::Listening)
    }

    /// Retransmits a flight. In the DTLS client role, its records get new sequence numbers.
    pub(super) fn retransmit(&mut self, now: Instant, datagrams: VecDeque<Bytes>) {
        let Some(active) = self.active.as_mut().filter(|_| !datagrams.is_empty()) else {
            self.transmits.extend(datagrams);
            return;
        };
        let mut flight = Vec::from(datagrams);
        if let Phase::Connecting(endpoint) = &mut self.phase
            && active.rebuilds < REBUILDS_MAX
        {
            active.rebuilds += 1;
            // Fire rtc-dtls's 1 ms retransmission timer, so that it re-encodes the flight. Ignore
            // any error, because it surfaces with the next incoming record.
            let _ = contain("dtls", || endpoint.handle_timeout(PEER, now));
            let rebuilt = drain_transmits(endpoint);
            if !rebuilt.is_empty() {
                flight = rebuilt;
            }
        }
        for datagram in &flight {
            let datagram = active.renumber(datagram);
            self.transmits.push_back(datagram);
        }
    }
}

/// Removes and returns the datagrams that rtc-dtls has queued.
pub(super) fn drain_transmits(endpoint: &mut Endpoint) -> Vec<Bytes> {
    let transmits = std::iter::from_fn(|| endpoint.poll_transmit());
    transmits
        .map(|transmit| transmit.message.freeze())
        .collect()
}
