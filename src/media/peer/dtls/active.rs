//! The node's DTLS client role, used when the remote peer chooses `a=setup:passive`, as LiveKit's
//! Go SDK does.
//!
//! A DTLS server retransmits its last flight only when it receives our flight with new record
//! numbers (RFC 6347 §4.2.4). The
//! record number of `Finished` is authenticated, so rtc-dtls must re-encode that flight.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use rtc_dtls::endpoint::Endpoint;
use rtc_shared::TransportProtocol;

use super::certificate::check_key_size;
use super::{Dtls, DtlsSnapshot, Fingerprint, HANDSHAKE_TIMEOUT, PEER, Phase};
use crate::contain::contain;

/// Maximum number of times that rtc-dtls re-encodes a handshake flight for retransmission. Later
/// retransmissions reuse the stored datagrams.
const REBUILDS_MAX: u32 = 7;

/// Retransmission state for the DTLS client role.
#[derive(Default)]
pub(super) struct Active {
    /// Number of times that rtc-dtls has re-encoded the current handshake flight for
    /// retransmission.
    rebuilds: u32,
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
        let sent = drain_transmits(&mut endpoint);
        self.active = Some(Active::default());
        self.phase = Phase::Connecting(Box::new(endpoint));
        self.handshake_deadline = Some(now + HANDSHAKE_TIMEOUT);
        self.flight.begin(now, &sent);
        self.transmits.extend(sent);
    }

    /// Extracts the session from an endpoint that has completed its handshake.
    pub(super) fn finish_active(&mut self, now: Instant, endpoint: Box<Endpoint>) {
        self.flight.end();
        match self.session_of(&endpoint) {
            Ok(session) => self.establish(now, endpoint, session),
            Err(reason) => self.fail(reason),
        }
    }

    fn session_of(&self, endpoint: &Endpoint) -> Result<DtlsSnapshot, &'static str> {
        const FAILED: &str = "the DTLS handshake failed";
        let state = endpoint.get_connection_state(PEER).ok_or(FAILED)?;
        let der = state.peer_certificates.first().ok_or(FAILED)?;
        check_key_size(der, self.rsa_bits_min)?;
        let exported = state.marshal_binary().or(Err(FAILED))?;
        DtlsSnapshot::read(&exported, Fingerprint::of(der)).ok_or(FAILED)
    }

    /// Returns whether the node is the DTLS client.
    pub(in crate::peer) const fn is_active(&self) -> bool {
        self.active.is_some()
    }

    /// Returns whether a handshake has started, after which the DTLS roles cannot change.
    pub(in crate::peer) const fn has_begun(&self) -> bool {
        !matches!(self.phase, Phase::Listening)
    }

    /// Retransmits a flight. In the DTLS client role, rtc-dtls encodes it again.
    pub(super) fn retransmit(&mut self, now: Instant, datagrams: VecDeque<Bytes>) {
        if datagrams.is_empty() {
            return;
        }
        let Some(active) = &mut self.active else {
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
        self.transmits.extend(flight);
    }
}

/// Removes and returns the datagrams that rtc-dtls has queued.
pub(super) fn drain_transmits(endpoint: &mut Endpoint) -> Vec<Bytes> {
    let transmits = std::iter::from_fn(|| endpoint.poll_transmit());
    transmits
        .map(|transmit| transmit.message.freeze())
        .collect()
}
