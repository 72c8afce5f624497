//! The node's DTLS client role. The remote peer asks for it with `a=setup:passive`, as LiveKit's
//! Go SDK does, or the node takes it to save a round trip. It then also uses False Start (RFC 7918).
//!
//! A DTLS server retransmits its last flight only when it receives our flight with new record
//! numbers (RFC 6347 §4.2.4). The
//! record number of `Finished` is authenticated, so rtc-dtls must re-encode that flight.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use rtc_dtls::endpoint::Endpoint;
use rtc_shared::TransportProtocol;

use super::certificate::check_key_size;
use super::snapshot::sequence_after;
use super::{
    Dtls, DtlsEvent, DtlsSnapshot, Fingerprint, HANDSHAKE_TIMEOUT, PEER, Phase, WRONG_FINGERPRINT,
    endpoint_for,
};
use crate::contain::contain;

/// Maximum number of times that rtc-dtls re-encodes a handshake flight for retransmission. Later
/// retransmissions reuse the stored datagrams.
const REBUILDS_MAX: u32 = 7;
/// The record numbers for data before the peer's Finished. The handshake keeps the lower ones. A repeated
/// Finished must stay within the peer's replay window of 64 records (RFC 6347 §4.1.2.6).
pub(super) const UNCONFIRMED_RECORDS: Range<u64> = 16..60;
const FAILED: &str = "the DTLS handshake failed";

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
        let config = self.certificate.config(self.has_false_start);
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

    /// Lets the node send with its Finished. rtc-dtls has verified the peer's signature over both randoms
    /// and its key share by then. So only the holder of the certificate in the SDP can derive the keys.
    pub(super) fn false_start(&mut self, now: Instant) -> Result<(), &'static str> {
        let (Phase::Connecting(handshake), true, None) =
            (&self.phase, self.has_false_start, &self.unconfirmed)
        else {
            return Ok(());
        };
        let session = self.session_of(handshake)?.at(UNCONFIRMED_RECORDS.start);
        if self.fingerprint != Some(session.client()) {
            return Err(WRONG_FINGERPRINT);
        }
        let endpoint = endpoint_for(now, &self.certificate, &session).or(Err(FAILED))?;
        self.sequence = session.sequence();
        self.unconfirmed = Some((endpoint, session));
        self.events.push_back(DtlsEvent::FalseStart);
        Ok(())
    }

    /// Extracts the session from an endpoint that has completed its handshake.
    pub(super) fn finish_active(&mut self, now: Instant, endpoint: Box<Endpoint>) {
        self.flight.end();
        let established = match self.unconfirmed.take() {
            Some(unconfirmed) => Ok(unconfirmed),
            None => self
                .session_of(&endpoint)
                .map(|session| (endpoint, session)),
        };
        match established {
            Ok((endpoint, session)) => self.establish(now, endpoint, session),
            Err(reason) => self.fail(reason),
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
            let rebuilt = drain_handshake(endpoint);
            if !rebuilt.is_empty() {
                flight = rebuilt;
            }
        }
        self.transmits.extend(flight);
    }
}

/// Like [`drain_transmits`], but discards a record whose number belongs to the data of a False Start.
pub(super) fn drain_handshake(endpoint: &mut Endpoint) -> Vec<Bytes> {
    let mut sent = drain_transmits(endpoint);
    sent.retain(|datagram| sequence_after(datagram) <= Some(UNCONFIRMED_RECORDS.start));
    sent
}

/// Removes and returns the datagrams that rtc-dtls has queued.
pub(super) fn drain_transmits(endpoint: &mut Endpoint) -> Vec<Bytes> {
    let transmits = std::iter::from_fn(|| endpoint.poll_transmit());
    transmits
        .map(|transmit| transmit.message.freeze())
        .collect()
}
