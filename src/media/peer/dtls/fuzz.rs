//! Fuzzes the server handshake. A handshake has fresh random values, so the input describes edits
//! to the datagrams of a live client.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::{Certificate, Dtls, DtlsEvent, passive};

/// Number of retransmission timeouts that the handshake may take.
const ROUNDS: usize = 8;

/// Runs a handshake in which `edits` changes the client's datagrams. Each edit has four bytes: the
/// kind of edit with the datagram's number, a 16-bit offset, and a value.
///
/// # Panics
/// Panics if the server fails internally, if the two ends disagree on their keys, or if an
/// unchanged handshake fails.
pub fn check_handshake(edits: &[u8]) {
    static CERTIFICATE: OnceLock<Arc<Certificate>> = OnceLock::new();
    let certificate =
        CERTIFICATE.get_or_init(|| Arc::new(Certificate::generate().expect("generates")));
    let (edits, _) = edits.as_chunks::<4>();
    #[expect(clippy::disallowed_methods, reason = "the origin of a virtual clock")]
    let mut now = Instant::now();
    let [mut client, mut server] = [(); 2].map(|()| {
        let mut end = Dtls::new(certificate.clone());
        end.set_fingerprint(certificate.fingerprint());
        end
    });
    client.begin(now);
    let mut number = 0;
    for _ in 0..ROUNDS {
        while let Some(datagram) = client.poll_transmit() {
            let own = edits.iter().filter(|edit| edit[0] & 3 == number);
            for edited in own.fold(vec![datagram.to_vec()], apply) {
                let _ = server.handle(now, &edited);
            }
            number = number.saturating_add(1);
        }
        while let Some(datagram) = server.poll_transmit() {
            let _ = client.handle(now, &datagram);
        }
        now += Duration::from_millis(250);
        client.handle_timeout(now);
        server.handle_timeout(now);
    }
    while let Some(event) = server.poll_event() {
        assert!(!matches!(event, DtlsEvent::Failed(passive::INTERNAL)));
    }
    if client.is_connected() && server.is_connected() {
        while client.poll_transmit().is_some() {}
        client.send(b"data").expect("is connected");
        let _ = server.handle(now, &client.poll_transmit().expect("has a record"));
        assert!(matches!(server.poll_event(), Some(DtlsEvent::Data(data)) if data == "data"));
    } else {
        assert!(!edits.is_empty(), "the unchanged handshake failed");
    }
}

/// Applies one edit to the last of the datagrams that replace an original one.
fn apply(mut datagrams: Vec<Vec<u8>>, &[kind, high, low, value]: &[u8; 4]) -> Vec<Vec<u8>> {
    let Some(mut bytes) = datagrams.pop().filter(|bytes| !bytes.is_empty()) else {
        return datagrams;
    };
    let at = usize::from(u16::from_be_bytes([high, low])) % bytes.len();
    match (kind >> 2) % 6 {
        0 => bytes[at] ^= value,
        1 => bytes.truncate(at),
        2 => bytes.insert(at, value),
        3 => drop(bytes.remove(at)),
        4 => return datagrams,
        _ => datagrams.push(bytes.clone()),
    }
    datagrams.push(bytes);
    datagrams
}
