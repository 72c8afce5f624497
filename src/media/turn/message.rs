//! Parses and encodes TURN messages with rtc-stun and rtc-turn. Attributes after MESSAGE-INTEGRITY
//! are ignored (RFC 8489 §14.5).

use std::net::SocketAddr;
use std::ops::Range;

use rtc_crypto::providers::AwsLcRsCrypto;
use rtc_stun::attributes::{self as attribute, AttrType};
use rtc_stun::error_code::{ErrorCode, ErrorCodeAttribute};
use rtc_stun::fingerprint::FINGERPRINT;
use rtc_stun::integrity::MessageIntegrity;
use rtc_stun::message::{
    ATTRIBUTE_HEADER_SIZE, CLASS_ERROR_RESPONSE, CLASS_INDICATION, CLASS_SUCCESS_RESPONSE, Getter,
    MESSAGE_HEADER_SIZE, METHOD_DATA, Message, MessageType, Setter, TransactionId,
};
use rtc_turn::proto::data::Data;
use rtc_turn::proto::peeraddr::PeerAddress;

use super::REALM;
use crate::peer::ice::message::{decode, is_signed_with};

/// The attributes of a response.
pub(super) type Attributes = Vec<Box<dyn Setter>>;

/// The comprehension-required attributes that this server supports.
const SUPPORTED_ATTRIBUTES: [AttrType; 12] = [
    attribute::ATTR_USERNAME,
    attribute::ATTR_REALM,
    attribute::ATTR_NONCE,
    attribute::ATTR_CHANNEL_NUMBER,
    attribute::ATTR_LIFETIME,
    attribute::ATTR_XOR_PEER_ADDRESS,
    attribute::ATTR_DATA,
    attribute::ATTR_REQUESTED_TRANSPORT,
    attribute::ATTR_REQUESTED_ADDRESS_FAMILY,
    attribute::ATTR_DONT_FRAGMENT,
    attribute::ATTR_EVEN_PORT,
    attribute::ATTR_RESERVATION_TOKEN,
];

/// Why a message is refused. The codes are those of RFC 8489 §14.8 and RFC 8656 §19.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TurnError {
    /// The request has no MESSAGE-INTEGRITY, as is normal for a client's first request.
    Challenge,
    /// The nonce differs from the one issued to this client.
    StaleNonce,
    /// Unknown user or wrong password.
    BadCredentials,
    /// The credentials have expired.
    ExpiredCredentials,
    /// The allocation belongs to another user.
    OtherUser,
    /// The message is invalid or lacks a required attribute.
    Malformed,
    /// A comprehension-required attribute is not supported.
    UnknownAttribute,
    /// The message needs an allocation and none exists, or it requests a second one.
    AllocationMismatch,
    /// The requested relay transport is not UDP.
    UnsupportedTransport,
    /// The node has no address in the requested family.
    UnsupportedFamily,
    /// The peer's address family differs from the allocation's.
    PeerFamily,
    /// The peer is not a media address of this cluster, or has no permission.
    ForbiddenPeer,
    /// The participant or the address has too many allocations.
    Quota,
    /// The node or allocation is full, or the request has EVEN-PORT or RESERVATION-TOKEN.
    NoCapacity,
    /// The client exceeded the request rate limit. No response is sent.
    TooManyRequests,
}

impl TurnError {
    /// Returns the STUN error code, and the name used as reason phrase and metric label.
    #[must_use]
    pub const fn code_and_name(self) -> (u16, &'static str) {
        match self {
            Self::Challenge => (401, "challenge"),
            Self::StaleNonce => (438, "stale_nonce"),
            Self::BadCredentials => (401, "bad_credentials"),
            Self::ExpiredCredentials => (401, "expired_credentials"),
            Self::OtherUser => (441, "other_user"),
            Self::Malformed => (400, "malformed"),
            Self::UnknownAttribute => (420, "unknown_attribute"),
            Self::AllocationMismatch => (437, "allocation_mismatch"),
            Self::UnsupportedTransport => (442, "unsupported_transport"),
            Self::UnsupportedFamily => (440, "unsupported_family"),
            Self::PeerFamily => (443, "peer_family"),
            Self::ForbiddenPeer => (403, "forbidden_peer"),
            Self::Quota => (486, "quota"),
            Self::NoCapacity => (508, "no_capacity"),
            Self::TooManyRequests => (508, "too_many_requests"),
        }
    }
}

/// A client's STUN message.
pub(super) struct TurnMessage {
    /// The message up to, but excluding, MESSAGE-INTEGRITY.
    message: Message,
    /// The complete message, if it has MESSAGE-INTEGRITY.
    signed: Option<Message>,
}

impl TurnMessage {
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, TurnError> {
        let mut message = decode(bytes).map_err(|_| TurnError::Malformed)?;
        let mut attributes = message.attributes.0.iter();
        let signature = attributes.position(|one| one.typ == attribute::ATTR_MESSAGE_INTEGRITY);
        let signed = signature.map(|_| message.clone());
        message
            .attributes
            .0
            .truncate(signature.unwrap_or(usize::MAX));
        Ok(Self { message, signed })
    }

    pub(super) const fn kind(&self) -> MessageType {
        self.message.typ
    }

    pub(super) const fn id(&self) -> TransactionId {
        self.message.transaction_id
    }

    pub(super) const fn is_signed(&self) -> bool {
        self.signed.is_some()
    }

    /// Verifies MESSAGE-INTEGRITY. Returns the key for signing the response.
    pub(super) fn verify(&self, name: &str, password: String) -> Result<Vec<u8>, TurnError> {
        let key = MessageIntegrity::long_term_integrity_key(
            name.to_owned(),
            REALM.to_owned(),
            password,
            &AwsLcRsCrypto,
        );
        let key = key.ok().map(|key| key.to_vec());
        key.filter(|key| {
            self.signed
                .as_ref()
                .is_some_and(|signed| is_signed_with(&mut signed.clone(), key))
        })
        .ok_or(TurnError::BadCredentials)
    }

    pub(super) fn unknown(&self) -> Vec<AttrType> {
        let kinds = self.message.attributes.0.iter().map(|one| one.typ);
        kinds
            .filter(|kind| kind.required() && !SUPPORTED_ATTRIBUTES.contains(kind))
            .collect()
    }

    pub(super) fn value(&self, kind: AttrType) -> Option<&[u8]> {
        let mut attributes = self.message.attributes.0.iter();
        attributes
            .find(|one| one.typ == kind)
            .map(|one| &one.value[..])
    }

    pub(super) fn text(&self, kind: AttrType) -> Result<&str, TurnError> {
        let text = self
            .value(kind)
            .and_then(|value| str::from_utf8(value).ok());
        text.ok_or(TurnError::Malformed)
    }

    pub(super) fn get<T: Getter + Default>(&self) -> Result<T, TurnError> {
        get(&self.message)
    }

    /// Returns all XOR-PEER-ADDRESS values. Fails if there is none.
    pub(super) fn peers(&self) -> Result<Vec<SocketAddr>, TurnError> {
        self.value(attribute::ATTR_XOR_PEER_ADDRESS)
            .ok_or(TurnError::Malformed)?;
        let all = self.message.attributes.0.iter();
        all.filter(|one| one.typ == attribute::ATTR_XOR_PEER_ADDRESS)
            .map(|one| {
                // rtc-stun reads only the first attribute of each type, so decode each address from
                // its own message.
                let mut alone = Message::new();
                alone.transaction_id = self.id();
                alone.attributes.0.push(one.clone());
                get(&alone).map(|PeerAddress { ip, port }| SocketAddr::new(ip, port))
            })
            .collect()
    }

    /// Returns the byte range of the DATA attribute's value.
    pub(super) fn data(&self) -> Result<Range<usize>, TurnError> {
        let mut at = MESSAGE_HEADER_SIZE;
        for one in &self.message.attributes.0 {
            at += ATTRIBUTE_HEADER_SIZE;
            if one.typ == attribute::ATTR_DATA {
                return Ok(at..at + one.value.len());
            }
            at += one.value.len().next_multiple_of(4);
        }
        Err(TurnError::Malformed)
    }

    pub(super) fn reply(
        &self,
        error: Option<TurnError>,
        mut attributes: Attributes,
        key: Option<Vec<u8>>,
    ) -> Vec<u8> {
        let mut class = CLASS_SUCCESS_RESPONSE;
        if let Some((code, name)) = error.map(TurnError::code_and_name) {
            class = CLASS_ERROR_RESPONSE;
            attributes.push(Box::new(ErrorCodeAttribute {
                code: ErrorCode(code),
                reason: name.into(),
            }));
        }
        if let Some(key) = key {
            attributes.push(Box::new(MessageIntegrity::new_raw_integrity_with_provider(
                key,
                &AwsLcRsCrypto,
            )));
        }
        attributes.push(Box::new(FINGERPRINT));
        encode(
            self.id(),
            MessageType::new(self.kind().method, class),
            attributes,
        )
    }
}

fn get<T: Getter + Default>(message: &Message) -> Result<T, TurnError> {
    let mut value = T::default();
    value.get_from(message).map_err(|_| TurnError::Malformed)?;
    Ok(value)
}

/// Encodes a Data indication (RFC 8656 §11.3).
pub(super) fn data_indication(id: TransactionId, peer: SocketAddr, datagram: &[u8]) -> Vec<u8> {
    let peer = PeerAddress {
        ip: peer.ip(),
        port: peer.port(),
    };
    let kind = MessageType::new(METHOD_DATA, CLASS_INDICATION);
    encode(
        id,
        kind,
        vec![Box::new(peer), Box::new(Data(datagram.to_vec()))],
    )
}

pub(super) fn encode(id: TransactionId, kind: MessageType, attributes: Attributes) -> Vec<u8> {
    let mut parts: Attributes = vec![Box::new(id), Box::new(kind)];
    parts.extend(attributes);
    let mut message = Message::new();
    message
        .build(&parts)
        .expect("our attributes are within their limits");
    message.raw
}
