//! The node's DTLS server handshake, without the cookie exchange that rtc-dtls always makes.
//! Only a holder of the ICE password gets an answer, and [`super::flight`] bounds its repetition.
//!
//! ```text
//! ClientHello                                      ->
//!     <-  ServerHello, Certificate, ServerKeyExchange, CertificateRequest, ServerHelloDone
//! Certificate, ClientKeyExchange, CertificateVerify, Finished  ->
//!     <-  Finished
//! ```
//! No other sequence is accepted. The result is a [`DtlsSnapshot`] and its [`Cipher`].
//! See `docs/adr/dtls.md`.

use aws_lc_rs::tls_prf::Secret;
use aws_lc_rs::{constant_time, digest};
use bytes::Bytes;
use rtc_crypto::{ActiveKeyExchange, KeyExchangeAlgorithm};

use super::certificate::{INVALID_CERTIFICATE, check_key_size, public_key};
use super::cipher::{Cipher, SUITES, prf};
use super::message::{self, ClientHello, parse_vector, take_u16, take_vector, vector};
use super::provider::{ECDSA_SHA256, SCHEMES, is_signed};
use super::record::{self, ContentType, Reassembly, Record};
use super::{Certificate, DtlsSnapshot, Fingerprint, SRTP_PROFILES};
use crate::discard::Discard;

/// The suite for the node's ECDSA certificate.
const CIPHER_SUITE: u16 = SUITES[0];
/// Key exchange groups and their IANA identifiers, in order of preference.
const GROUPS: [(u16, KeyExchangeAlgorithm); 3] = [
    (29, KeyExchangeAlgorithm::X25519),
    (SECP256R1, KeyExchangeAlgorithm::P256),
    (24, KeyExchangeAlgorithm::P384),
];
const SECP256R1: u16 = 23;
/// The `ECCurveType` of a named group (RFC 8422 §5.4).
const NAMED_CURVE: u8 = 3;
/// The client certificate types `ecdsa_sign` and `rsa_sign`.
const CERTIFICATE_TYPES: [u8; 2] = [64, 1];
/// The `message_seq` of the client's Finished.
const CLIENT_FINISHED_SEQUENCE: u16 = 4;
/// The `message_seq` of the node's Finished.
const SERVER_FINISHED_SEQUENCE: u16 = 5;

/// The reason for a failed handshake.
type Failure = &'static str;
const UNEXPECTED: Failure = "the client sent a malformed or unexpected DTLS handshake message";
pub(super) const INTERNAL: Failure = "internal DTLS error";

/// A handshake in the server role, from the ClientHello until the client's Finished.
pub(super) struct Passive {
    /// All handshake messages so far, unfragmented (RFC 6347 §4.2.6).
    transcript: Vec<u8>,
    client_random: [u8; 32],
    server_random: [u8; 32],
    srtp_profile: Option<u16>,
    extended_master_secret: bool,
    rsa_bits_min: usize,
    expected: Expected,
}

/// The client's next handshake message, with the state needed to process it.
enum Expected {
    Certificate(Box<dyn ActiveKeyExchange>),
    ClientKeyExchange(Box<dyn ActiveKeyExchange>, ClientIdentity),
    CertificateVerify(Secret, ClientIdentity),
    Finished(Keys),
    /// The handshake has failed.
    Nothing,
}

struct ClientIdentity {
    fingerprint: Fingerprint,
    public_key: Vec<u8>,
}

/// The keys shared with a client that has proved possession of its certificate's private key.
struct Keys {
    client: Fingerprint,
    master_secret: Secret,
    cipher: Box<Cipher>,
    /// Reassembles the Finished message, from encrypted records only.
    reassembly: Reassembly,
}

impl Passive {
    /// Answers a ClientHello. Returns the handshake and the datagram with the node's first flight.
    pub(super) fn accept(
        certificate: &Certificate,
        rsa_bits_min: usize,
        first: &[u8],
    ) -> Result<(Self, Bytes), Failure> {
        let hello = message::body(message::CLIENT_HELLO, first).and_then(ClientHello::parse);
        let hello = hello.ok_or(UNEXPECTED)?;
        if hello.version > message::DTLS_1_2 || !hello.cipher_suites.contains(&CIPHER_SUITE) {
            return Err("the client lacks DTLS 1.2 or WebRTC's mandatory cipher suite");
        }
        let provider = certificate.provider();
        let offered = hello.groups.as_deref().unwrap_or(&[SECP256R1]);
        let group = GROUPS.into_iter().find(|(id, _)| offered.contains(id));
        let (group, algorithm) = group.ok_or("the client supports no DTLS key exchange group")?;
        let exchange = provider.crypto().start_key_exchange(algorithm);
        let exchange = exchange.or(Err(INTERNAL))?;
        let mut random = [0; 32];
        provider.random().fill(&mut random).or(Err(INTERNAL))?;
        let mut profiles = SRTP_PROFILES.into_iter().map(|profile| profile as u16);
        let srtp_profile = profiles.find(|profile| hello.srtp_profiles.contains(profile));

        let mut key_exchange = vec![NAMED_CURVE];
        key_exchange.extend(group.to_be_bytes());
        key_exchange.extend(vector(1, exchange.public_key()));
        let signed = [&hello.random[..], &random, &key_exchange].concat();
        key_exchange.extend(ECDSA_SHA256.to_be_bytes());
        key_exchange.extend(vector(2, &certificate.sign(&signed).ok_or(INTERNAL)?));
        let server_hello = hello.server_hello(&random, CIPHER_SUITE, srtp_profile);
        let chain = vector(3, &vector(3, certificate.der()));
        let flight = [
            (message::SERVER_HELLO, server_hello),
            (message::CERTIFICATE, chain),
            (message::SERVER_KEY_EXCHANGE, key_exchange),
            (message::CERTIFICATE_REQUEST, certificate_request()),
            (message::SERVER_HELLO_DONE, Vec::new()),
        ];
        // The flight has about 750 bytes, so it needs no fragmentation.
        let mut transcript = first.to_vec();
        let mut datagram = Vec::new();
        for (sequence, (kind, body)) in (0..).zip(flight) {
            let bytes = message::write(kind, sequence, &body);
            datagram.extend(record::write(
                ContentType::Handshake,
                sequence.into(),
                &bytes,
            ));
            transcript.extend(bytes);
        }
        let this = Self {
            transcript,
            client_random: hello.random,
            server_random: random,
            srtp_profile,
            extended_master_secret: hello.extended_master_secret,
            rsa_bits_min,
            expected: Expected::Certificate(exchange),
        };
        Ok((this, datagram.into()))
    }

    /// Handles the client's next plaintext handshake message.
    pub(super) fn handle_message(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let body = |kind| message::body(kind, bytes).ok_or(UNEXPECTED);
        let previous_len = self.transcript.len();
        self.transcript.extend_from_slice(bytes);
        self.expected = match std::mem::replace(&mut self.expected, Expected::Nothing) {
            Expected::Certificate(exchange) => {
                let client = ClientIdentity::parse(body(message::CERTIFICATE)?, self.rsa_bits_min)?;
                Expected::ClientKeyExchange(exchange, client)
            }
            Expected::ClientKeyExchange(exchange, client) => {
                let key = parse_vector(body(message::CLIENT_KEY_EXCHANGE)?, 1).ok_or(UNEXPECTED)?;
                let premaster = exchange.complete(key).or(Err(UNEXPECTED))?;
                Expected::CertificateVerify(self.master_secret(premaster.as_ref())?, client)
            }
            Expected::CertificateVerify(master_secret, client) => {
                client.verify(
                    body(message::CERTIFICATE_VERIFY)?,
                    &self.transcript[..previous_len],
                )?;
                let randoms = (self.client_random, self.server_random);
                let cipher = Cipher::new(master_secret.as_ref(), randoms, false).ok_or(INTERNAL)?;
                Expected::Finished(Keys {
                    client: client.fingerprint,
                    master_secret,
                    cipher,
                    reassembly: Reassembly::starting_at(CLIENT_FINISHED_SEQUENCE),
                })
            }
            Expected::Finished(_) | Expected::Nothing => return Err(UNEXPECTED),
        };
        Ok(())
    }

    /// Derives the master secret (RFC 5246 §8.1, RFC 7627 §4).
    fn master_secret(&self, premaster: &[u8]) -> Result<Secret, Failure> {
        if self.extended_master_secret {
            let hash = digest::digest(&digest::SHA256, &self.transcript);
            prf(premaster, "extended master secret", hash.as_ref(), 48).ok_or(INTERNAL)
        } else {
            let randoms = [self.client_random, self.server_random];
            prf(premaster, "master secret", randoms.as_flattened(), 48).ok_or(INTERNAL)
        }
    }

    /// Returns whether the handshake has the keys for [`Self::decrypt`].
    pub(super) const fn has_keys(&self) -> bool {
        matches!(self.expected, Expected::Finished(_))
    }

    /// Decrypts a handshake record. Returns the message for [`Self::finish`] once it is complete.
    pub(super) fn decrypt(&mut self, record: &Record<'_>) -> Result<Option<Vec<u8>>, Discard> {
        let Expected::Finished(keys) = &mut self.expected else {
            return Err(Discard::DtlsRefused);
        };
        keys.reassembly.push(&keys.cipher.open(record)?)?;
        Ok(keys.reassembly.pop())
    }

    /// Verifies the client's Finished. Returns the session, its cipher and the datagram with the last flight.
    pub(super) fn finish(
        &mut self,
        received: &[u8],
    ) -> Result<(DtlsSnapshot, Box<Cipher>, Bytes), Failure> {
        let Expected::Finished(mut keys) = std::mem::replace(&mut self.expected, Expected::Nothing)
        else {
            return Err(UNEXPECTED);
        };
        let secret = keys.master_secret.as_ref();
        let expected = self.append_finished(secret, "client finished", CLIENT_FINISHED_SEQUENCE)?;
        constant_time::verify_slices_are_equal(&expected, received)
            .or(Err("the client's DTLS Finished message is wrong"))?;

        let finished = self.append_finished(secret, "server finished", SERVER_FINISHED_SEQUENCE)?;
        let sealed = keys.cipher.seal(ContentType::Handshake, 0, &finished);
        let mut datagram = record::write(ContentType::ChangeCipherSpec, 0, &[1]);
        datagram.extend(sealed.ok_or(INTERNAL)?);
        let session = DtlsSnapshot::accepted(
            secret.try_into().or(Err(INTERNAL))?,
            (self.client_random, self.server_random),
            self.srtp_profile,
            keys.client,
        );
        Ok((session, keys.cipher, datagram.into()))
    }

    /// Computes a Finished message (RFC 5246 §7.4.9), and appends it to the transcript.
    fn append_finished(
        &mut self,
        secret: &[u8],
        label: &str,
        sequence: u16,
    ) -> Result<Vec<u8>, Failure> {
        let hash = digest::digest(&digest::SHA256, &self.transcript);
        let verify_data = prf(secret, label, hash.as_ref(), 12).ok_or(INTERNAL)?;
        let finished = message::write(message::FINISHED, sequence, verify_data.as_ref());
        self.transcript.extend_from_slice(&finished);
        Ok(finished)
    }
}

impl ClientIdentity {
    /// Parses the first certificate of a Certificate message. The chain is not validated, because
    /// WebRTC authenticates by the SDP fingerprint.
    fn parse(body: &[u8], rsa_bits_min: usize) -> Result<Self, Failure> {
        let der = parse_vector(body, 3).and_then(|mut chain| take_vector(&mut chain, 3));
        let der = der.ok_or(INVALID_CERTIFICATE)?;
        check_key_size(der, rsa_bits_min)?;
        Ok(Self {
            fingerprint: Fingerprint::of(der),
            public_key: public_key(der)?,
        })
    }

    /// Verifies the signature in the body of a CertificateVerify message (RFC 5246 §7.4.8).
    fn verify(&self, mut body: &[u8], transcript: &[u8]) -> Result<(), Failure> {
        let scheme = take_u16(&mut body).ok_or(UNEXPECTED)?;
        let signature = parse_vector(body, 2).ok_or(UNEXPECTED)?;
        is_signed(scheme, &self.public_key, transcript, signature)
            .then_some(())
            .ok_or("the client's DTLS signature is wrong")
    }
}

/// Returns a datagram with a fatal `handshake_failure` alert.
pub(super) fn failure_alert() -> Bytes {
    record::write(ContentType::Alert, 0, &[2, 40]).into()
}

fn certificate_request() -> Vec<u8> {
    let schemes = SCHEMES.map(|(id, _)| id.to_be_bytes());
    let any_authority = vector(2, &[]);
    [
        vector(1, &CERTIFICATE_TYPES),
        vector(2, schemes.as_flattened()),
        any_authority,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::dtls::RSA_BITS_MIN;
    use crate::peer::dtls::tests::{Client, certificate};

    /// A handshake that has answered a ClientHello, and the client's second flight.
    struct Started {
        server: Passive,
        /// Certificate, ClientKeyExchange and CertificateVerify.
        messages: Vec<Vec<u8>>,
        encrypted_finished: Vec<u8>,
    }

    impl Started {
        fn new() -> Self {
            let now = crate::test_epoch();
            let mut client = Client::new(now, &SRTP_PROFILES, 1200);
            let hello = client.out.pop_front().expect("a ClientHello");
            let (server, flight) =
                Passive::accept(&certificate(), RSA_BITS_MIN, &hello[record::HEADER_LEN..])
                    .expect("is valid");
            assert!(flight.len() < 1000);
            client.handle(now, &flight);
            let sent = client.out.make_contiguous().concat();
            let records: Vec<_> = record::split(&sent).flatten().collect();
            Self {
                server,
                messages: records[..3]
                    .iter()
                    .map(|record| record.payload.to_vec())
                    .collect(),
                encrypted_finished: records[4].bytes.to_vec(),
            }
        }

        fn decrypt(&mut self) -> Result<Option<Vec<u8>>, Discard> {
            let record = record::split(&self.encrypted_finished).next();
            self.server.decrypt(&record.expect("is not empty")?)
        }

        fn deliver(&mut self, order: &[usize]) -> Result<(), Failure> {
            let mut messages = order.iter().map(|index| &self.messages[*index]);
            messages.try_for_each(|message| self.server.handle_message(message))
        }
    }

    #[test]
    fn keys_require_all_client_messages_in_order() {
        for number in 0..27 {
            for len in 1..=3 {
                let order = &[number % 3, number / 3 % 3, number / 9][..len];
                let mut started = Started::new();
                assert_eq!(started.deliver(order).is_ok(), [0, 1, 2].starts_with(order));
                let decrypted = started.decrypt();
                assert_eq!(decrypted.is_ok(), order == [0, 1, 2], "{order:?}");
            }
        }
    }

    #[test]
    fn modified_client_message_fails_the_signature_check() {
        for index in 0..3 {
            let mut started = Started::new();
            *started.messages[index].last_mut().expect("has a body") ^= 1;
            let failure = "the client's DTLS signature is wrong";
            assert_eq!(started.deliver(&[0, 1, 2]), Err(failure));
        }
    }

    #[test]
    fn client_without_certificate_is_rejected() {
        let mut started = Started::new();
        started.messages[0] = message::write(message::CERTIFICATE, 1, &vector(3, &[]));
        assert!(started.deliver(&[0]).is_err());
    }

    #[test]
    fn wrong_verify_data_is_rejected() {
        for flipped in [0, 1] {
            let mut started = Started::new();
            started.deliver(&[0, 1, 2]).expect("is valid");
            let decrypted = started.decrypt();
            let mut finished = decrypted.expect("decrypts").expect("is complete");
            finished[message::HEADER_LEN] ^= flipped;
            assert_eq!(started.server.finish(&finished).is_ok(), flipped == 0);
        }
    }
}
