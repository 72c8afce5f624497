//! The node's DTLS client role. The remote peer asks for it with `a=setup:passive`, as LiveKit's
//! Go SDK does, or the node takes it to save a round trip. Only then does the node use False Start (RFC 7918).
//!
//! A DTLS server retransmits its last flight only when it receives our flight with new record
//! numbers (RFC 6347 §4.2.4). The record number of `Finished` is authenticated, so each repetition is encrypted again.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use rtc_dtls::endpoint::Endpoint;
use rtc_shared::TransportProtocol;

use super::certificate::check_key_size;
use super::record;
use super::{
    Dtls, DtlsEvent, DtlsSnapshot, Fingerprint, HANDSHAKE_TIMEOUT, PEER, Phase, WRONG_FINGERPRINT,
};
use crate::contain::contain;

pub(super) const FAILED: &str = "the DTLS handshake failed";

/// The session from the node's Finished until the peer's.
///
/// rtc-dtls only reads the peer's Finished then. The node encrypts all its records itself, with one counter.
pub(super) struct Unconfirmed {
    pub(super) session: DtlsSnapshot,
    /// The node's Finished message in plaintext.
    finished: Bytes,
}

impl Dtls {
    /// Sends the ClientHello, unless a handshake has already started.
    pub(in crate::peer) fn begin(&mut self, now: Instant) {
        if !matches!(self.phase, Phase::Listening) {
            return;
        }
        let mut endpoint = Endpoint::new(PEER, TransportProtocol::UDP, None);
        let config = self.certificate.config(self.has_false_start);
        let begun = contain("dtls", || endpoint.connect(now, PEER, config, None));
        if !matches!(begun, Ok(Ok(()))) {
            self.fail("cannot start the DTLS handshake");
            return;
        }
        let sent = drain_transmits(&mut endpoint);
        self.is_active = true;
        self.phase = Phase::Connecting(Box::new(endpoint));
        self.handshake_deadline = Some(now + HANDSHAKE_TIMEOUT);
        self.flight.begin(now, &sent);
        self.transmits.extend(sent);
    }

    /// Takes the keys once the flight in `sent` has the node's Finished, and checks the peer's fingerprint.
    ///
    /// rtc-dtls has verified the peer's signature over both randoms and its key share by then. So only
    /// the holder of the certificate in the SDP can derive the keys.
    pub(super) fn take_keys(&mut self, sent: &[Bytes]) -> Result<(), &'static str> {
        let mut records = sent.iter().flat_map(|one| record::split(one)).flatten();
        let finished = records.find(|record| record.epoch > 0);
        let (Phase::Connecting(handshake), Some(finished)) = (&self.phase, finished) else {
            return Ok(());
        };
        let session = self.session_of(handshake)?;
        if self.fingerprint != Some(session.client()) {
            return Err(WRONG_FINGERPRINT);
        }
        let mut peer = session.cipher(false).ok_or(FAILED)?;
        let finished = peer.open(&finished).or(Err(FAILED))?;
        self.cipher = Some(session.cipher(true).ok_or(FAILED)?);
        self.sequence = session.sequence();
        self.unconfirmed = Some(Box::new(Unconfirmed { session, finished }));
        self.events.push_back(DtlsEvent::KeysDerived);
        Ok(())
    }

    /// Whether the node waits for the peer's Finished.
    pub(in crate::peer) const fn is_unconfirmed(&self) -> bool {
        self.unconfirmed.is_some()
    }

    /// Whether the node may send before the peer's Finished.
    pub(in crate::peer) const fn is_in_false_start(&self) -> bool {
        self.has_false_start && self.unconfirmed.is_some()
    }

    /// Ends the handshake once the peer has accepted the node's Finished.
    pub(in crate::peer) fn finish_active(&mut self, now: Instant) {
        self.flight.end();
        match self.unconfirmed.take() {
            Some(unconfirmed) => self.establish(unconfirmed.session),
            None => self.fail(FAILED),
        }
        self.retry_early_records(now);
    }

    fn session_of(&self, endpoint: &Endpoint) -> Result<DtlsSnapshot, &'static str> {
        let state = endpoint.get_connection_state(PEER).ok_or(FAILED)?;
        let der = state.peer_certificates.first().ok_or(FAILED)?;
        check_key_size(der, self.rsa_bits_min)?;
        let exported = state.marshal_binary().or(Err(FAILED))?;
        DtlsSnapshot::read(&exported, Fingerprint::of(der)).ok_or(FAILED)
    }

    /// Returns whether the node is the DTLS client.
    pub(in crate::peer) const fn is_active(&self) -> bool {
        self.is_active
    }

    /// Returns whether a handshake has started, after which the DTLS roles cannot change.
    pub(in crate::peer) const fn has_begun(&self) -> bool {
        !matches!(self.phase, Phase::Listening)
    }

    /// Retransmits a flight. In the DTLS client role, its Finished gets a new record number.
    pub(super) fn retransmit(&mut self, datagrams: VecDeque<Bytes>) {
        let Some(finished) = self.unconfirmed.as_ref().map(|one| one.finished.clone()) else {
            return self.transmits.extend(datagrams);
        };
        for datagram in datagrams {
            let mut renewed = Vec::with_capacity(datagram.len());
            for record in record::split(&datagram).flatten() {
                if record.epoch == 0 {
                    renewed.extend(record.bytes);
                } else {
                    renewed.extend(self.seal(record.content, &finished).unwrap_or_default());
                }
            }
            self.transmits.push_back(renewed.into());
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
