//! Parses STUN binding requests and builds responses, with rtc-stun.
//!
//! Handles short-term credentials (RFC 8489 §9.1) and ICE attributes (RFC 8445 §7.1). Attributes
//! after MESSAGE-INTEGRITY are not trusted.

use std::net::SocketAddr;

use bytes::Bytes;
use rtc_crypto::RTCCrypto;
use rtc_crypto::providers::AwsLcRsCrypto;
use rtc_stun::attributes::{
    ATTR_FINGERPRINT, ATTR_ICE_CONTROLLED, ATTR_ICE_CONTROLLING, ATTR_MESSAGE_INTEGRITY,
    ATTR_PRIORITY, ATTR_USE_CANDIDATE, ATTR_USERNAME, AttrType, RawAttribute,
};
use rtc_stun::error_code::{
    CODE_FORBIDDEN, CODE_ROLE_CONFLICT, CODE_UNKNOWN_ATTRIBUTE, ErrorCodeAttribute,
};
use rtc_stun::fingerprint::FINGERPRINT;
use rtc_stun::integrity::MessageIntegrity;
use rtc_stun::message::{
    BINDING_ERROR, BINDING_REQUEST, BINDING_SUCCESS, MAGIC_COOKIE, Message, MessageType, Setter,
    TransactionId,
};
use rtc_stun::uattrs::UnknownAttributes;
use rtc_stun::xoraddr::XorMappedAddress;

use crate::contain::contain;
use crate::discard::Discard;
use crate::framing::FRAME_LEN_MAX;

/// Length of a STUN header in bytes.
const HEADER_LEN: usize = 20;
/// Maximum request length in bytes. ICE checks have about 120.
const MESSAGE_LEN_MAX: usize = 1280;
/// Maximum number of attributes per message.
const ATTRIBUTES_MAX: usize = 32;
/// The stateless crypto provider.
const CRYPTO: &dyn RTCCrypto = &AwsLcRsCrypto;

/// Returns the local ufrag of a binding request, which the engine uses to find the peer. Does not
/// authenticate or allocate. Returns `None` for other messages.
#[must_use]
pub fn request_ufrag(message: &[u8]) -> Option<&str> {
    let (header, mut rest) = message.split_first_chunk::<HEADER_LEN>()?;
    let &[t0, t1, l0, l1, c0, c1, c2, c3, ..] = header;
    if [t0, t1] != [0, 1] || u32::from_be_bytes([c0, c1, c2, c3]) != MAGIC_COOKIE {
        return None;
    }
    rest = rest.get(..usize::from(u16::from_be_bytes([l0, l1])))?;
    for _ in 0..ATTRIBUTES_MAX {
        let (&[t0, t1, l0, l1], value) = rest.split_first_chunk::<4>()?;
        let len = usize::from(u16::from_be_bytes([l0, l1]));
        if u16::from_be_bytes([t0, t1]) == ATTR_USERNAME.0 {
            let username = std::str::from_utf8(value.get(..len)?).ok()?;
            return username.split_once(':').map(|(ours, _)| ours);
        }
        rest = value.get(len.next_multiple_of(4)..)?;
    }
    None
}

/// Decodes a STUN message of any type. Its length must equal that of `bytes`.
pub(crate) fn decode(bytes: &[u8]) -> Result<Message, Discard> {
    let len = bytes.get(2..4).ok_or(Discard::Malformed)?;
    let len = HEADER_LEN + usize::from(u16::from_be_bytes([len[0], len[1]]));
    if len != bytes.len() || len > FRAME_LEN_MAX {
        return Err(Discard::Malformed);
    }
    let message = contain("stun", || {
        let mut message = Message::new();
        message.unmarshal_binary(bytes).map(|()| message)
    });
    let message = message
        .map_err(|_| Discard::StunRefused)?
        .map_err(|_| Discard::Malformed)?;
    if message.attributes.0.len() > ATTRIBUTES_MAX {
        return Err(Discard::LimitReached);
    }
    Ok(message)
}

/// Returns whether MESSAGE-INTEGRITY is valid for `key` (RFC 8489 §14.5).
///
/// `message` is mutable because verification temporarily changes its length field.
pub(crate) fn is_signed_with(message: &mut Message, key: &[u8]) -> bool {
    let mut attributes = message.attributes.0.iter();
    let hmac = attributes.find(|attribute| attribute.typ == ATTR_MESSAGE_INTEGRITY);
    let has_hmac = hmac.is_some_and(|hmac| hmac.value.len() == 20);
    let check = || MessageIntegrity::check(message, key, CRYPTO).is_ok();
    has_hmac && contain("stun", check) == Ok(true)
}

/// Returns whether `bytes` starts with the type of a binding success response.
#[must_use]
pub fn is_success_response(bytes: &[u8]) -> bool {
    bytes.starts_with(&[1, 1])
}

/// Answers a binding request without credentials, as a STUN server does (RFC 8489 §6.3.1).
///
/// # Errors
/// [`Discard`] if `bytes` is any other message.
pub fn answer_plain_request(bytes: &[u8], from: SocketAddr) -> Result<Bytes, Discard> {
    let request = decode(bytes).or(Err(Discard::StunRefused))?;
    if request.typ != BINDING_REQUEST || request.contains(ATTR_USERNAME) {
        return Err(Discard::StunRefused);
    }
    build(BINDING_SUCCESS, request.transaction_id, &[&mapped(from)])
}

/// The role of an ICE agent (RFC 8445 §6.1.1).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    Controlling,
    Controlled,
}

impl Role {
    pub(super) const fn opposite(self) -> Self {
        match self {
            Self::Controlling => Self::Controlled,
            Self::Controlled => Self::Controlling,
        }
    }
}

/// A connectivity check that the node sends. In the controlling role, it nominates its pair.
pub(super) struct OwnCheck {
    pub(super) transaction: [u8; 12],
    pub(super) username: String,
    pub(super) role: Role,
    pub(super) tie_breaker: u64,
}

impl OwnCheck {
    /// Encodes the check, signed with the client's password.
    pub(super) fn encode(self, pwd: &str) -> Result<Bytes, Discard> {
        /// The priority of a peer-reflexive candidate (RFC 8445 §5.1.2.1).
        const PRIORITY: u32 = 110 << 24 | 0xffff << 8 | 255;
        let attribute = |typ, value: &[u8]| RawAttribute {
            typ,
            length: 0,
            value: value.to_vec(),
        };
        let mut attributes = vec![
            attribute(ATTR_USERNAME, self.username.as_bytes()),
            attribute(ATTR_PRIORITY, &PRIORITY.to_be_bytes()),
        ];
        let tie_breaker = self.tie_breaker.to_be_bytes();
        match self.role {
            Role::Controlled => attributes.push(attribute(ATTR_ICE_CONTROLLED, &tie_breaker)),
            Role::Controlling => attributes.extend([
                attribute(ATTR_ICE_CONTROLLING, &tie_breaker),
                attribute(ATTR_USE_CANDIDATE, &[]),
            ]),
        }
        let setters: Vec<_> = attributes.iter().map(|one| one as &dyn Setter).collect();
        build_signed(
            BINDING_REQUEST,
            TransactionId(self.transaction),
            &setters,
            pwd,
        )
    }

    /// Verifies that `bytes` is the client's response to the check with this transaction id.
    pub(super) fn verify_response(
        bytes: &[u8],
        transaction: [u8; 12],
        pwd: &str,
    ) -> Result<(), Discard> {
        let mut response = decode(bytes)?;
        let is_valid = response.transaction_id.0 == transaction
            && is_signed_with(&mut response, pwd.as_bytes());
        is_valid.then_some(()).ok_or(Discard::StunRefused)
    }
}

/// The classification of an authenticated binding request.
pub(super) enum RequestKind {
    /// A connectivity check.
    Check {
        /// Whether the request has USE-CANDIDATE.
        nominates: bool,
        /// The role that the client claims.
        role: Role,
    },
    /// The request has unknown comprehension-required attributes.
    UnknownAttributes(Vec<AttrType>),
}

/// A parsed STUN binding request from the client.
pub(super) struct Request {
    message: Message,
}

impl Request {
    /// Parses a binding request. Requires MESSAGE-INTEGRITY and a valid FINGERPRINT.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, Discard> {
        if bytes.len() > MESSAGE_LEN_MAX {
            return Err(Discard::Malformed);
        }
        let message = decode(bytes)?;
        if message.typ != BINDING_REQUEST {
            return Err(Discard::StunRefused);
        }
        let attributes = &message.attributes.0;
        // FINGERPRINT must be the last attribute, after MESSAGE-INTEGRITY.
        let last_is = |back: usize, wanted: AttrType| {
            let at = attributes.len().checked_sub(back);
            at.and_then(|at| attributes.get(at))
                .is_some_and(|attribute| attribute.typ == wanted)
        };
        let once = |wanted: AttrType| attributes.iter().filter(|a| a.typ == wanted).count() == 1;
        if !last_is(1, ATTR_FINGERPRINT) || !once(ATTR_MESSAGE_INTEGRITY) || !once(ATTR_FINGERPRINT)
        {
            return Err(Discard::Malformed);
        }
        FINGERPRINT
            .check(&message)
            .map_err(|_| Discard::Malformed)?;
        Ok(Self { message })
    }

    /// Returns the local ufrag and the client's ufrag.
    pub(super) fn username(&self) -> Option<(&str, &str)> {
        let username = self
            .signed()
            .find(|attribute| attribute.typ == ATTR_USERNAME)?;
        std::str::from_utf8(&username.value).ok()?.split_once(':')
    }

    /// Verifies MESSAGE-INTEGRITY and classifies the request.
    pub(super) fn verify(&mut self, pwd: &str) -> Result<RequestKind, Discard> {
        if !is_signed_with(&mut self.message, pwd.as_bytes()) {
            return Err(Discard::StunRefused);
        }

        let known = [
            ATTR_USERNAME,
            ATTR_PRIORITY,
            ATTR_USE_CANDIDATE,
            ATTR_MESSAGE_INTEGRITY,
        ];
        let unknown: Vec<AttrType> = self
            .signed()
            .map(|attribute| attribute.typ)
            .filter(|typ| typ.required() && !known.contains(typ))
            .collect();
        if !unknown.is_empty() {
            return Ok(RequestKind::UnknownAttributes(unknown));
        }
        let role = if self.has(ATTR_ICE_CONTROLLED) {
            Role::Controlled
        } else {
            Role::Controlling
        };
        Ok(RequestKind::Check {
            nominates: role == Role::Controlling && self.has(ATTR_USE_CANDIDATE),
            role,
        })
    }

    fn has(&self, wanted: AttrType) -> bool {
        self.signed().any(|attribute| attribute.typ == wanted)
    }

    /// Returns the attributes that MESSAGE-INTEGRITY covers.
    fn signed(&self) -> impl Iterator<Item = &RawAttribute> {
        self.message
            .attributes
            .0
            .iter()
            .take_while(|a| a.typ != ATTR_MESSAGE_INTEGRITY)
    }

    /// Builds a success response with the request's source address.
    pub(super) fn success(&self, from: SocketAddr, pwd: &str) -> Result<Bytes, Discard> {
        self.response(BINDING_SUCCESS, &[&mapped(from)], pwd)
    }

    /// Builds a 487 (Role Conflict) response.
    pub(super) fn role_conflict(&self, pwd: &str) -> Result<Bytes, Discard> {
        let error = ErrorCodeAttribute {
            code: CODE_ROLE_CONFLICT,
            reason: b"Role Conflict".to_vec(),
        };
        self.response(BINDING_ERROR, &[&error], pwd)
    }

    /// Builds a 403 (Forbidden) response, after which the client does not use the pair (RFC 7675 §5.2).
    pub(super) fn forbidden(&self, pwd: &str) -> Result<Bytes, Discard> {
        let error = ErrorCodeAttribute {
            code: CODE_FORBIDDEN,
            reason: b"Forbidden".to_vec(),
        };
        self.response(BINDING_ERROR, &[&error], pwd)
    }

    /// Builds a 420 (Unknown Attribute) response.
    pub(super) fn unknown_attributes(
        &self,
        unknown: Vec<AttrType>,
        pwd: &str,
    ) -> Result<Bytes, Discard> {
        let reason = b"Unknown Attribute".to_vec();
        let error = ErrorCodeAttribute {
            code: CODE_UNKNOWN_ATTRIBUTE,
            reason,
        };
        let unknown = UnknownAttributes(unknown);
        self.response(BINDING_ERROR, &[&error, &unknown], pwd)
    }

    fn response(
        &self,
        typ: MessageType,
        attributes: &[&dyn Setter],
        pwd: &str,
    ) -> Result<Bytes, Discard> {
        build_signed(typ, self.message.transaction_id, attributes, pwd)
    }
}

fn mapped(address: SocketAddr) -> XorMappedAddress {
    XorMappedAddress {
        ip: address.ip(),
        port: address.port(),
    }
}

/// Encodes a message that ends with MESSAGE-INTEGRITY and FINGERPRINT.
fn build_signed(
    typ: MessageType,
    transaction: TransactionId,
    attributes: &[&dyn Setter],
    pwd: &str,
) -> Result<Bytes, Discard> {
    let signature =
        MessageIntegrity::new_short_term_integrity_with_provider(pwd.to_owned(), CRYPTO);
    let last: [&dyn Setter; 2] = [&signature, &FINGERPRINT];
    build(typ, transaction, &[attributes, &last].concat())
}

fn build(
    typ: MessageType,
    transaction: TransactionId,
    attributes: &[&dyn Setter],
) -> Result<Bytes, Discard> {
    let mut message = Message::new();
    message.typ = typ;
    message.transaction_id = transaction;
    message.write_header();
    for setter in attributes {
        setter.add_to(&mut message).or(Err(Discard::StunRefused))?;
    }
    Ok(Bytes::from(message.raw))
}
