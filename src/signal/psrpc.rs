//! psrpc 0.7, with which LiveKit's egress, ingress and SIP workers make calls over a publish/subscribe bus.
//!
//! ```text
//! caller ── Request ──▶ all servers ── Bid ──▶ caller ── Grant ──▶ one server ── Response ──▶ caller
//! ```
//! `flotilla-node` moves the payloads. A server acts only after a grant, so a request without one may be repeated.

use std::fmt::Write as _;
use std::io::Read as _;
use std::time::{Duration, Instant};

use prost::Message as _;

use wire::{Bid, Envelope, Grant, Request, Response};

/// Generated from `proto/bus.proto`.
#[expect(missing_docs, reason = "generated code")]
pub mod wire {
    include!(concat!(env!("OUT_DIR"), "/bus.rs"));
}

/// Generated from LiveKit's `rpc/*.proto`.
#[expect(missing_docs, reason = "generated code")]
pub mod rpc {
    include!(concat!(env!("OUT_DIR"), "/rpc.rs"));
}

/// Maximum size of a payload in bytes, before and after decompression.
pub const PAYLOAD_BYTES_MAX: usize = 2 << 20;
/// Maximum length of a request's id and of its caller's name.
const ID_BYTES_MAX: usize = 128;
const TYPE_PREFIX: &str = "type.googleapis.com/internal.";
/// How long a caller waits for the first bid. Two attempts must fit into the 3 s in which the API answers.
pub const BID_TIMEOUT: Duration = Duration::from_millis(900);
/// How long a caller waits for a better bid, as in LiveKit.
const BETTER_BID_TIMEOUT: Duration = Duration::from_millis(500);

/// The content of a payload.
#[derive(Clone, PartialEq, Debug)]
pub enum Message {
    /// From a caller to all servers of a method.
    Request(Request),
    /// From a server that can handle the request.
    Bid(Bid),
    /// From the caller, naming the chosen server.
    Grant(Grant),
    /// The result of a request.
    Response(Response),
}

impl Message {
    /// Decodes a payload. Returns `None` if it is malformed, too large or of another type.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let envelope = Envelope::decode(payload).ok()?;
        let mut content = Vec::new();
        match envelope.compression {
            0 => content = envelope.content,
            1 => {
                _ = flate2::read::GzDecoder::new(&envelope.content[..])
                    .take(PAYLOAD_BYTES_MAX as u64 + 1)
                    .read_to_end(&mut content)
                    .ok()?
            }
            _ => return None,
        }
        let content = Some(&content[..]).filter(|content| content.len() <= PAYLOAD_BYTES_MAX)?;
        Some(match envelope.type_url.strip_prefix(TYPE_PREFIX)? {
            "Request" => Self::Request(
                Request::decode(content)
                    .ok()
                    .filter(|one| one.id.len().max(one.caller.len()) <= ID_BYTES_MAX)?,
            ),
            "ClaimRequest" => Self::Bid(Bid::decode(content).ok()?),
            "ClaimResponse" => Self::Grant(Grant::decode(content).ok()?),
            "Response" => Self::Response(Response::decode(content).ok()?),
            _ => return None,
        })
    }

    /// Returns the payload, without compression.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let (name, content) = match self {
            Self::Request(request) => ("Request", request.encode_to_vec()),
            Self::Bid(bid) => ("ClaimRequest", bid.encode_to_vec()),
            Self::Grant(grant) => ("ClaimResponse", grant.encode_to_vec()),
            Self::Response(response) => ("Response", response.encode_to_vec()),
        };
        Envelope {
            type_url: format!("{TYPE_PREFIX}{name}"),
            content,
            compression: 0,
        }
        .encode_to_vec()
    }

    /// Returns the id of the request that the message belongs to.
    #[must_use]
    pub fn id(&self) -> &str {
        let (Self::Request(Request { id, .. })
        | Self::Bid(Bid { id, .. })
        | Self::Grant(Grant { id, .. })
        | Self::Response(Response { id, .. })) = self;
        id
    }
}

/// Names the servers of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Address {
    /// The protobuf name of the service, without its package.
    pub service: String,
    /// The method's name.
    pub method: String,
    /// Selects the server of one egress, ingress or call by its id. Empty selects all.
    pub topic: String,
}

impl Address {
    /// Creates an address.
    #[must_use]
    pub fn new(service: &str, method: &str, topic: &str) -> Self {
        Self {
            service: service.to_owned(),
            method: method.to_owned(),
            topic: topic.to_owned(),
        }
    }

    /// Returns the channel of the requests.
    #[must_use]
    pub fn requests(&self) -> String {
        channel(&[&self.service, &self.method, &self.topic, "REQ"])
    }

    /// Returns the channel of the grants.
    #[must_use]
    pub fn grants(&self) -> String {
        channel(&[&self.service, &self.method, &self.topic, "RCLAIM"])
    }
}

/// Returns the channel on which `caller` gets bids.
#[must_use]
pub fn bids(service: &str, caller: &str) -> String {
    channel(&[service, caller, "CLAIM"])
}

/// Returns the channel on which `caller` gets responses.
#[must_use]
pub fn responses(service: &str, caller: &str) -> String {
    channel(&[service, caller, "RES"])
}

fn channel(parts: &[&str]) -> String {
    let mut name = String::new();
    for part in parts.iter().filter(|part| !part.is_empty()) {
        for letter in part.chars() {
            let _ = match u32::from(letter) {
                _ if letter.is_ascii_alphanumeric() || letter == '_' => name.write_char(letter),
                code @ ..=0xffff => write!(name, "u+{code:04x}"),
                code => write!(name, "U+{code:08x}"),
            };
        }
        name.push('|');
    }
    name.pop();
    name
}

/// Chooses the highest bid for one request.
#[derive(Debug)]
pub struct Selection {
    best: Option<Bid>,
    deadline: Instant,
}

impl Selection {
    /// Begins to wait for the first bid, until `deadline`.
    #[must_use]
    pub const fn new(deadline: Instant) -> Self {
        Self {
            best: None,
            deadline,
        }
    }

    /// Takes a bid. An affinity of 1 cannot be beaten, and so ends the wait.
    pub fn handle_bid(&mut self, now: Instant, bid: Bid) {
        if bid.affinity >= 0.0
            && self
                .best
                .as_ref()
                .is_none_or(|best| bid.affinity > best.affinity)
        {
            if bid.affinity >= 1.0 {
                self.deadline = now;
            } else if self.best.is_none() {
                self.deadline = now + BETTER_BID_TIMEOUT;
            }
            self.best = Some(bid);
        }
    }

    /// Returns the time at which to call [`Self::finish`].
    #[must_use]
    pub const fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns the grant for the best bid, if there was any.
    #[must_use]
    pub fn finish(self) -> Option<Grant> {
        self.best.map(|bid| Grant {
            id: bid.id,
            server: bid.server,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bid(server: &str, affinity: f32) -> Bid {
        Bid {
            id: "REQ_1".into(),
            server: server.into(),
            affinity,
        }
    }

    #[test]
    fn channel_names_omit_empty_parts_and_escape_separators() {
        assert_eq!(Address::new("S", "M", "").requests(), "S|M|REQ");
        assert_eq!(
            Address::new("S", "M", "a_|\u{1f600}").grants(),
            "S|M|a_u+007cU+0001f600|RCLAIM"
        );
    }

    #[test]
    fn compressed_payload_is_read_up_to_the_limit() {
        for (bytes, is_read) in [(100, true), (PAYLOAD_BYTES_MAX, false)] {
            let message = Message::Bid(bid(&"x".repeat(bytes), 1.0));
            let plain = Envelope::decode(&message.encode()[..]).expect("valid");
            let mut content = Vec::new();
            flate2::read::GzEncoder::new(&plain.content[..], flate2::Compression::fast())
                .read_to_end(&mut content)
                .expect("in memory");
            let payload = Envelope {
                content,
                compression: 1,
                ..plain
            }
            .encode_to_vec();
            assert_eq!(Message::decode(&payload), is_read.then_some(message));
        }
    }

    #[test]
    fn highest_bid_wins_and_the_best_possible_one_ends_the_wait() {
        let now = crate::fixture::start();
        let mut selection = Selection::new(now + BID_TIMEOUT);
        for (server, affinity, wait) in [
            ("broken", f32::NAN, BID_TIMEOUT),
            ("full", -1.0, BID_TIMEOUT),
            ("idle", 0.5, BETTER_BID_TIMEOUT),
            ("busy", 1.0, Duration::ZERO),
            ("late", 0.5, Duration::ZERO),
        ] {
            selection.handle_bid(now, bid(server, affinity));
            assert_eq!(selection.deadline(), now + wait, "{server}");
        }
        assert_eq!(selection.finish().expect("has bids").server, "busy");
    }
}
