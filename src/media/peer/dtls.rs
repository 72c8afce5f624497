//! DTLS 1.2 (RFC 6347, RFC 5764, RFC 8842). The node is the DTLS server, unless
//! the client chooses `a=setup:passive` or the node takes the client role.
//!
//! The transport passes in datagrams and polls for datagrams and events. The parts are:
//! - record validation and handshake reassembly (`record`), and record protection (`cipher`);
//! - retransmission timers (`flight`);
//! - a server handshake without cookie exchange (`passive`);
//! - a client handshake, which rtc-dtls runs (`active`).

mod active;
mod certificate;
mod cipher;
mod flight;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod message;
mod passive;
mod provider;
mod record;
mod snapshot;

#[cfg(test)]
pub(crate) mod tests;

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use rtc_dtls::endpoint::{Endpoint, EndpointEvent};
use rtc_dtls::extension::extension_use_srtp::SrtpProtectionProfile;

pub use certificate::{Certificate, CertificateError, Fingerprint};
#[cfg(feature = "fuzzing")]
pub use fuzz::check_handshake;
pub use snapshot::DtlsSnapshot;

use active::{Unconfirmed, drain_transmits};
use cipher::Cipher;
use flight::Flight;
use passive::Passive;
use record::{ContentType, Reassembly, Record};

use crate::contain::contain;
use crate::discard::Discard;
use crate::peer::srtp::{SrtpReceiver, SrtpSender};

/// A fixed dummy address that rtc-dtls sees instead of the client's real address, which may change.
/// Each connection has its own rtc-dtls endpoint, so the address need not be unique.
const PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);

/// The smallest RSA key that a client can use, in bits. LiveKit's ESP32 SDK had such keys before
/// version 0.3.10.
pub const RSA_BITS_MIN: usize = 1024;
/// Timeout for the handshake. Clients also time out after about 30 s.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum encrypted bytes accepted before the handshake completes.
const EARLY_BYTES_MAX: usize = 64 * 1024;
/// Maximum application data records buffered before the fingerprint is verified.
const UNVERIFIED_RECORDS_MAX: usize = 16;
/// The SRTP profiles in order of preference. AES-GCM needs a quarter of the CPU time.
const SRTP_PROFILES: [SrtpProtectionProfile; 2] = [
    SrtpProtectionProfile::Srtp_Aead_Aes_128_Gcm,
    SrtpProtectionProfile::Srtp_Aes128_Cm_Hmac_Sha1_80,
];
/// Exporter label for SRTP keying material (RFC 5764 §4.2).
const EXPORTER_LABEL: &str = "EXTRACTOR-dtls_srtp";

/// The level of an alert that ends a connection, and the whole close_notify alert (RFC 5246 §7.2).
const FATAL: u8 = 2;
const CLOSE_NOTIFY: [u8; 2] = [1, 0];

const WRONG_FINGERPRINT: &str = "the client's certificate does not match its SDP fingerprint";

/// An event that the DTLS layer reports to its `Transport`.
pub(super) enum DtlsEvent {
    /// The node has sent its Finished as the DTLS client. The client's certificate and signature are verified.
    KeysDerived,
    /// The handshake completed, and the client's certificate matches its SDP fingerprint.
    Connected,
    /// Decrypted application data.
    Data(Bytes),
    /// The client has closed the connection.
    Closed,
    /// The connection failed for the given reason.
    Failed(&'static str),
}

/// The state of a DTLS connection.
enum Phase {
    /// No complete ClientHello yet.
    Listening,
    /// The handshake is in progress, and the node is the DTLS server.
    Accepting(Box<Passive>),
    /// The handshake is in progress, and the node is the DTLS client.
    Connecting(Box<Endpoint>),
    /// Handshake done, but the client's fingerprint is not known or not checked yet.
    Unverified,
    /// Established and verified.
    Connected,
    /// Closed or failed.
    Closed,
}

/// The DTLS state of one peer connection.
pub(super) struct Dtls {
    certificate: Arc<Certificate>,
    /// The smallest RSA key accepted from the client, in bits.
    pub(super) rsa_bits_min: usize,
    phase: Phase,
    /// The certificate fingerprint from the client's SDP.
    fingerprint: Option<Fingerprint>,
    reassembly: Reassembly,
    flight: Flight,
    /// Whether a timer repeats the server's last flight, beyond what RFC 6347 §4.2.4 asks for.
    pub(super) has_last_flight_timer: bool,
    /// Whether this node is the DTLS client.
    is_active: bool,
    /// Whether the DTLS client role offers only AES-GCM for SRTP, and sends with its Finished (RFC 7918).
    pub(super) has_false_start: bool,
    unconfirmed: Option<Box<Unconfirmed>>,
    /// Sequence counter for the plaintext records passed to rtc-dtls.
    records_in: u64,
    /// Sequence number of the next plaintext record to send.
    records_out: u64,
    early_bytes: usize,
    /// Encrypted records that arrived before the server handshake could process them.
    early_records: Vec<Vec<u8>>,
    /// Application data buffered until the client's fingerprint is verified.
    unverified_data: Vec<Bytes>,
    handshake_deadline: Option<Instant>,
    /// Snapshot of the established DTLS session, exported for takeover.
    session: Option<DtlsSnapshot>,
    /// Set from the node's Finished until the connection ends.
    cipher: Option<Box<Cipher>>,
    /// Sequence number of the next encrypted record to send.
    sequence: u64,
    /// The first sequence number that another home may use.
    sequence_end: u64,
    transmits: VecDeque<Bytes>,
    events: VecDeque<DtlsEvent>,
}

impl Dtls {
    pub(super) fn new(certificate: Arc<Certificate>) -> Self {
        Self {
            certificate,
            rsa_bits_min: RSA_BITS_MIN,
            phase: Phase::Listening,
            fingerprint: None,
            reassembly: Reassembly::default(),
            flight: Flight::new(flight::INTERVAL_MIN),
            has_last_flight_timer: true,
            is_active: false,
            has_false_start: false,
            unconfirmed: None,
            records_in: 0,
            records_out: 0,
            early_bytes: 0,
            early_records: Vec::new(),
            unverified_data: Vec::new(),
            handshake_deadline: None,
            session: None,
            cipher: None,
            sequence: 0,
            sequence_end: snapshot::RECORDS_PER_HOME,
            transmits: VecDeque::new(),
            events: VecDeque::new(),
        }
    }

    /// Restores a DTLS session from another node's snapshot. Skips `skip` record sequence numbers,
    /// because that node may have used them and the client rejects replays.
    pub(super) fn import(
        certificate: Arc<Certificate>,
        snapshot: &DtlsSnapshot,
        skip: u32,
    ) -> Result<Self, Discard> {
        let session = snapshot.skip(skip);
        if session.sequence() >= snapshot::SEQUENCE_MAX {
            return Err(Discard::LimitReached);
        }
        let mut this = Self::new(certificate);
        this.cipher = Some(
            session
                .cipher(session.is_active())
                .ok_or(Discard::Malformed)?,
        );
        this.phase = Phase::Connected;
        this.fingerprint = Some(session.client());
        this.is_active = session.is_active();
        this.sequence = session.sequence();
        this.sequence_end = snapshot.range_end();
        this.session = Some(session);
        Ok(this)
    }

    /// Returns the DTLS session state for a takeover, or `None` if DTLS is not connected.
    pub(super) fn export(&self) -> Option<DtlsSnapshot> {
        if !self.is_connected() {
            return None;
        }
        Some(self.session.as_ref()?.at(self.sequence))
    }

    /// Returns the sequence number of the next outgoing DTLS record.
    pub(super) const fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Derives the SRTP contexts. Returns `None` without verified keys, or if SRTP was not negotiated.
    pub(super) fn srtp(&self) -> Option<(SrtpSender, SrtpReceiver)> {
        match &self.phase {
            Phase::Connected => self.session.as_ref()?.srtp(),
            _ => self.unconfirmed.as_ref()?.session.srtp(),
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        matches!(self.phase, Phase::Connected)
    }

    /// Whether the handshake has ever completed.
    pub(super) const fn was_established(&self) -> bool {
        self.session.is_some()
    }

    /// Sets the fingerprint from the client's SDP. The DTLS client role needs it before its handshake.
    pub(super) fn set_fingerprint(&mut self, fingerprint: Fingerprint) {
        self.fingerprint = Some(fingerprint);
        self.verify();
    }

    /// Notes a valid ICE check, which lets the timer retransmit the current flight again.
    pub(super) const fn handle_ice_check(&mut self) {
        self.flight.handle_peer_traffic();
    }

    /// Handles a datagram of DTLS records.
    pub(super) fn handle(&mut self, now: Instant, datagram: &[u8]) -> Result<(), Discard> {
        if matches!(self.phase, Phase::Closed) {
            return Err(Discard::NotConnected);
        }
        self.flight.handle_peer_traffic();
        let mut outcome = Ok(());
        let mut repeated = false;
        for record in record::split(datagram) {
            let result = record.and_then(|record| self.handle_record(now, &record));
            match result {
                Ok(is_duplicate) => repeated |= is_duplicate,
                Err(reason) => outcome = Err(reason),
            }
        }
        if repeated {
            let mut datagrams = VecDeque::new();
            self.flight.handle_peer_retransmit(now, &mut datagrams);
            self.retransmit(datagrams);
        }
        outcome
    }

    /// Handles one DTLS record. Returns true if the record is a handshake retransmission.
    fn handle_record(&mut self, now: Instant, record: &Record<'_>) -> Result<bool, Discard> {
        let established = matches!(self.phase, Phase::Unverified | Phase::Connected);
        match (record.epoch, record.content) {
            // Plaintext records after the handshake are stale or forged, so do not process them. A
            // handshake record may mean that the client missed our last flight, so report it as a
            // retransmission.
            (0, ContentType::Handshake) if established => Ok(true),
            (0, _) if established => Err(Discard::DtlsRefused),
            (0, ContentType::Handshake) => self.handle_handshake(now, record.payload),
            (0, ContentType::ChangeCipherSpec) if record.payload == [1] => {
                // The server handshake changes keys after CertificateVerify, without this record.
                if self.is_active() {
                    let bytes = self.plain_record(ContentType::ChangeCipherSpec, record.payload);
                    self.feed(now, &bytes)?;
                }
                Ok(false)
            }
            (0, ContentType::Alert) => self.handle_plain_alert(record.payload),
            // As the DTLS client, ignore retransmissions of the DTLS server's final flight.
            (1, ContentType::Handshake) if established => Ok(!self.is_active()),
            (1, ContentType::Handshake | ContentType::Alert | ContentType::ApplicationData) => {
                if !established {
                    self.early_bytes += record.bytes.len();
                    if self.early_bytes > EARLY_BYTES_MAX {
                        return Err(Discard::LimitReached);
                    }
                }
                self.handle_encrypted(now, record)?;
                Ok(false)
            }
            _ => Err(Discard::DtlsRefused),
        }
    }

    fn handle_handshake(&mut self, now: Instant, payload: &[u8]) -> Result<bool, Discard> {
        // A client that chose `a=setup:passive` must not send a ClientHello.
        if self.is_active() && payload.first() == Some(&message::CLIENT_HELLO) {
            return Err(Discard::DtlsRefused);
        }
        let repeated = self.reassembly.push(payload)?;
        while let Some(message) = self.reassembly.pop() {
            if self.is_active() {
                let bytes = self.plain_record(ContentType::Handshake, &message);
                self.feed(now, &bytes)?;
            } else if let Err(reason) = self.accept_message(now, &message) {
                return Err(self.refuse(reason));
            }
        }
        Ok(repeated)
    }

    /// Passes a plaintext message to the server handshake.
    fn accept_message(&mut self, now: Instant, message: &[u8]) -> Result<(), &'static str> {
        match &mut self.phase {
            Phase::Listening => {
                let (passive, flight) =
                    guarded(|| Passive::accept(&self.certificate, self.rsa_bits_min, message))?;
                self.phase = Phase::Accepting(Box::new(passive));
                self.handshake_deadline = Some(now + HANDSHAKE_TIMEOUT);
                self.send_flight(now, flight);
            }
            Phase::Accepting(passive) => {
                guarded(|| passive.handle_message(message))?;
                self.retry_early_records(now);
            }
            _ => {}
        }
        Ok(())
    }

    /// Handles an encrypted record, or passes it to the handshake while that is in progress.
    fn handle_encrypted(&mut self, now: Instant, record: &Record<'_>) -> Result<(), Discard> {
        let is_handshake = record.content == ContentType::Handshake;
        let passive = match &mut self.phase {
            Phase::Accepting(passive) if is_handshake && passive.has_keys() => passive,
            Phase::Accepting(_) => {
                self.early_records.push(record.bytes.to_vec());
                return Ok(());
            }
            Phase::Connecting(_)
                if self.unconfirmed.is_some() && record.content == ContentType::ApplicationData =>
            {
                self.early_records.push(record.bytes.to_vec());
                return Ok(());
            }
            // A buffered duplicate of the client's Finished.
            Phase::Unverified | Phase::Connected if is_handshake => return Ok(()),
            Phase::Unverified | Phase::Connected => return self.handle_established(record),
            _ => return self.feed(now, record.bytes),
        };
        let Some(finished) = passive.decrypt(record)? else {
            return Ok(());
        };
        let (session, cipher, flight) =
            guarded(|| passive.finish(&finished)).map_err(|reason| self.refuse(reason))?;
        self.cipher = Some(cipher);
        self.send_flight(now, flight);
        self.flight.mark_last(self.has_last_flight_timer);
        self.establish(session);
        self.retry_early_records(now);
        Ok(())
    }

    /// Handles application data or an alert after the handshake.
    fn handle_established(&mut self, record: &Record<'_>) -> Result<(), Discard> {
        let cipher = self.cipher.as_mut().ok_or(Discard::NotConnected)?;
        let payload = cipher.open(record)?;
        match (record.content, &payload[..]) {
            // Not a failure: clients send close_notify when they leave.
            (ContentType::Alert, [_, 0]) => {
                self.close(true);
                self.events.push_back(DtlsEvent::Closed);
            }
            (ContentType::Alert, [FATAL, _]) => self.fail("the client reported a DTLS error"),
            (ContentType::Alert, _) => return Err(Discard::DtlsRefused),
            (_, []) => {}
            _ if self.is_connected() => {
                // Application data proves that the client has our last flight.
                self.flight.end();
                self.events.push_back(DtlsEvent::Data(payload));
            }
            // The SDP fingerprint may arrive after the handshake.
            _ if self.unverified_data.len() < UNVERIFIED_RECORDS_MAX => {
                self.unverified_data.push(payload)
            }
            _ => return Err(Discard::LimitReached),
        }
        Ok(())
    }

    fn retry_early_records(&mut self, now: Instant) {
        let buffered = std::mem::take(&mut self.early_records);
        for record in buffered
            .iter()
            .flat_map(|bytes| record::split(bytes))
            .flatten()
        {
            // Ignore the error, which serves only to count discarded packets on arrival.
            let _ = self.handle_encrypted(now, &record);
        }
    }

    fn send_flight(&mut self, now: Instant, datagram: Bytes) {
        self.flight.begin(now, std::slice::from_ref(&datagram));
        self.transmits.push_back(datagram);
    }

    /// Fails the server handshake with an alert. Returns the discard reason for the datagram.
    fn refuse(&mut self, reason: &'static str) -> Discard {
        self.transmits.push_back(passive::failure_alert());
        self.fail(reason);
        Discard::DtlsRefused
    }

    /// Fails the handshake on a fatal plaintext alert. Discards other plaintext alerts.
    fn handle_plain_alert(&mut self, payload: &[u8]) -> Result<bool, Discard> {
        match payload {
            [FATAL, _] if matches!(self.phase, Phase::Accepting(_) | Phase::Connecting(_)) => {
                self.fail("the client refused the DTLS handshake");
                Ok(false)
            }
            [1 | FATAL, _] => Err(Discard::DtlsRefused),
            _ => Err(Discard::Malformed),
        }
    }

    /// Builds a plaintext DTLS record as input for rtc-dtls. The sequence number comes from a local
    /// counter, because received plaintext sequence numbers could be forged.
    fn plain_record(&mut self, content: ContentType, payload: &[u8]) -> Vec<u8> {
        self.records_in += 1;
        record::write(content, self.records_in, payload)
    }

    /// Passes one record to the client handshake, and collects the resulting datagrams.
    fn feed(&mut self, now: Instant, record: &[u8]) -> Result<(), Discard> {
        let Phase::Connecting(endpoint) = &mut self.phase else {
            return Err(Discard::DtlsRefused);
        };
        let read = contain("dtls", || {
            endpoint.read(now, PEER, None, BytesMut::from(record))
        });
        let Ok(read) = read else {
            self.fail(passive::INTERNAL);
            return Err(Discard::DtlsRefused);
        };
        let mut sent = drain_transmits(endpoint);
        if self.unconfirmed.is_some() {
            // The endpoint's record numbers would repeat those of `seal`.
            sent.clear();
        } else if read.is_ok() {
            self.take_keys(&sent)
                .map_err(|reason| self.refuse(reason))?;
        }
        if !sent.is_empty() {
            self.flight.begin(now, &sent);
        }
        self.transmits.extend(sent);
        let Ok(events) = read else {
            self.fail(active::FAILED);
            return Ok(());
        };
        for event in events {
            match event {
                EndpointEvent::HandshakeComplete => self.finish_active(now),
                EndpointEvent::PeerClosed => {
                    self.close(false);
                    self.events.push_back(DtlsEvent::Closed);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Ends a successful handshake in either role.
    fn establish(&mut self, session: DtlsSnapshot) {
        self.reassembly = Reassembly::default();
        self.handshake_deadline = None;
        self.sequence = self.sequence.max(session.sequence());
        self.session = Some(session);
        self.phase = Phase::Unverified;
        self.verify();
    }

    /// Verifies the client's certificate against its SDP fingerprint.
    fn verify(&mut self) {
        let (Phase::Unverified, Some(expected)) = (&self.phase, self.fingerprint) else {
            return;
        };
        if self.session.as_ref().map(DtlsSnapshot::client) != Some(expected) {
            self.close(true);
            self.events.push_back(DtlsEvent::Failed(WRONG_FINGERPRINT));
            return;
        }
        self.phase = Phase::Connected;
        self.events.push_back(DtlsEvent::Connected);
        self.events
            .extend(self.unverified_data.drain(..).map(DtlsEvent::Data));
    }

    fn fail(&mut self, reason: &'static str) {
        self.close(false);
        self.events.push_back(DtlsEvent::Failed(reason));
    }

    /// Encrypts the next record. Returns `None` without keys.
    fn seal(&mut self, content: ContentType, payload: &[u8]) -> Option<Bytes> {
        let record = self.cipher.as_mut()?.seal(content, self.sequence, payload);
        self.sequence += 1;
        record
    }

    /// Encrypts and queues application data. Fails the connection at the end of this home's range of
    /// record numbers, because the client would take the next home's records for replays.
    pub(super) fn send(&mut self, data: &[u8]) -> Result<(), Discard> {
        if !self.is_connected() && !self.is_in_false_start() {
            return Err(Discard::NotConnected);
        }
        // Keep one number for close_notify.
        if self.sequence + 1 >= self.sequence_end {
            self.fail("the DTLS record numbers are exhausted");
            return Err(Discard::LimitReached);
        }
        let record = self.seal(ContentType::ApplicationData, data);
        self.transmits
            .push_back(record.ok_or(Discard::LimitReached)?);
        Ok(())
    }

    /// Closes the connection. Sends close_notify if `alert` is set; a takeover closes silently.
    pub(super) fn close(&mut self, alert: bool) {
        if alert && let Some(record) = self.seal(ContentType::Alert, &CLOSE_NOTIFY) {
            self.transmits.push_back(record);
        }
        self.phase = Phase::Closed;
        self.cipher = None;
        self.unconfirmed = None;
        self.flight.end();
        self.handshake_deadline = None;
    }

    /// Returns the next datagram. Plaintext records get new numbers on each transmission, because
    /// the peer would drop a retransmitted flight as a replay (RFC 6347 §4.2.2).
    pub(super) fn poll_transmit(&mut self) -> Option<Bytes> {
        let datagram = self.transmits.pop_front()?;
        if !record::starts_in_plaintext(&datagram) {
            return Some(datagram);
        }
        let mut numbered = BytesMut::from(datagram);
        record::renumber(&mut numbered, &mut self.records_out);
        Some(numbered.freeze())
    }

    pub(super) fn poll_event(&mut self) -> Option<DtlsEvent> {
        self.events.pop_front()
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        [self.flight.deadline(), self.handshake_deadline]
            .into_iter()
            .flatten()
            .min()
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        let mut datagrams = VecDeque::new();
        self.flight.handle_timeout(now, &mut datagrams);
        self.retransmit(datagrams);
        if self
            .handshake_deadline
            .is_some_and(|handshake_deadline| now >= handshake_deadline)
        {
            self.fail("the DTLS handshake timed out");
        }
    }
}

/// Runs a step of the server handshake, and turns a library's panic into a failure.
fn guarded<T>(step: impl FnOnce() -> Result<T, &'static str>) -> Result<T, &'static str> {
    contain("dtls", step).unwrap_or(Err(passive::INTERNAL))
}
