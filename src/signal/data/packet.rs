//! Inspects and rewrites an encoded `livekit.DataPacket`, preserving unknown fields.
//!
//! Clients may send fields that the server does not know, and receivers must get them. This module
//! therefore works on the protobuf wire format. It replaces the server-controlled fields and copies
//! all others.

use bytes::Bytes;
use flotilla_model::id::Identity;
use thiserror::Error;

/// Protobuf field numbers of the payload variants (the `value` oneof) of `livekit.DataPacket`.
pub mod content {
    /// Field number of a `UserPacket` payload.
    pub const USER: u32 = 2;
    /// Field number of an `ActiveSpeakerUpdate` payload, which only the server may send.
    pub const SPEAKER: u32 = 3;
    /// Field number of a `Transcription` payload, which only agents send.
    pub const TRANSCRIPTION: u32 = 7;
    /// Field number of a `MetricsBatch` payload, which only participants with the metrics
    /// permission receive.
    pub const METRICS: u32 = 8;
    /// Field number of a `ChatMessage` payload.
    pub const CHAT: u32 = 9;
    /// Field number of an `RpcRequest` payload.
    pub const RPC_REQUEST: u32 = 10;
    /// Field number of an `RpcResponse` payload.
    pub const RPC_RESPONSE: u32 = 12;
    /// Field number of a `DataStream.Header` payload.
    pub const STREAM_HEADER: u32 = 13;
    /// Field number of a `DataStream.Chunk` payload.
    pub const STREAM_CHUNK: u32 = 14;
    /// Field number of a `DataStream.Trailer` payload.
    pub const STREAM_TRAILER: u32 = 15;
    /// Field number of an `EncryptedPacket` payload.
    pub const ENCRYPTED: u32 = 18;
}

const KIND: u32 = 1;
const PARTICIPANT_IDENTITY: u32 = 4;
const DESTINATION_IDENTITIES: u32 = 5;
const SEQUENCE: u32 = 16;
const PARTICIPANT_SID: u32 = 17;
const ON_BEHALF_OF: u32 = 20;
const ACTUAL_SENDER: u32 = 21;

const CHAT_GENERATED: u32 = 6;
const HEADER_TEXT: u32 = 9;
const TEXT_GENERATED: u32 = 5;

const USER_PARTICIPANT_SID: u32 = 1;
const USER_DESTINATION_SIDS: u32 = 3;
const USER_PARTICIPANT_IDENTITY: u32 = 5;
const USER_DESTINATION_IDENTITIES: u32 = 6;
const USER_NONCE: u32 = 11;

/// Maximum number of destinations in a packet.
const DESTINATIONS_MAX: usize = 10_000;

/// The reason why a data packet is discarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum PacketError {
    /// A tag, length or varint is truncated or too long.
    #[error("data packet is malformed")]
    Malformed,
    /// A string field is not valid UTF-8.
    #[error("data packet holds a text that is not UTF-8")]
    Text,
    /// The packet has too many destinations.
    #[error("data packet names too many destinations")]
    Destinations,
}

/// The routing fields of a data packet.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RoutingFields {
    /// The sender identity that the client claims. It is not verified.
    pub participant_identity: String,
    /// The recipients. If the packet lists none, they come from its `UserPacket`.
    pub destinations: Vec<Identity>,
    /// The recipients' sids, which older clients send instead of identities.
    pub destination_sids: Vec<String>,
    /// The sender's sequence number.
    pub sequence: u32,
    /// The protobuf field number of the packet's payload variant, or 0 if it is unknown. See
    /// [`content`].
    pub content: u32,
    /// Whether the payload is a chat message, or the header of a text stream.
    pub is_text: bool,
}

/// The values of the server-controlled fields of a data packet.
#[derive(Clone, Copy, Debug)]
pub struct Rewrite<'a> {
    /// Whether the packet's `kind` is lossy.
    pub lossy: bool,
    /// The sender's identity, or empty for a hidden sender.
    pub identity: &'a str,
    /// The sender's sid, or empty for a hidden sender.
    pub sid: &'a str,
    /// The sequence number, or 0 for none.
    pub sequence: u32,
    /// The recipients' identities. An empty list means broadcast.
    pub destinations: &'a [Identity],
    /// Set if an agent sends text or an encrypted packet for another participant (signal protocol 20).
    pub delegation: Option<Delegation<'a>>,
}

/// The identities in a packet that an agent sends for another participant.
#[derive(Clone, Copy, Debug)]
pub struct Delegation<'a> {
    /// That participant.
    pub on_behalf_of: &'a str,
    /// The agent, or empty if it is hidden.
    pub agent: &'a str,
}

/// Extracts the routing fields of an encoded packet.
///
/// # Errors
///
/// Returns [`PacketError`] if the packet is malformed or has too many destinations.
pub fn inspect(packet: &[u8]) -> Result<RoutingFields, PacketError> {
    let mut seen = RoutingFields::default();
    let mut user_destinations = Vec::new();
    for field in Fields(packet) {
        let field = field?;
        match (field.number, field.value) {
            (PARTICIPANT_IDENTITY, Value::Bytes(text)) => {
                seen.participant_identity = string(text)?;
            }
            (DESTINATION_IDENTITIES, Value::Bytes(text)) => {
                push(&mut seen.destinations, Identity(string(text)?))?;
            }
            (ON_BEHALF_OF, Value::Bytes(text)) if seen.participant_identity.is_empty() => {
                seen.participant_identity = string(text)?;
            }
            (SEQUENCE, Value::Varint(number)) => seen.sequence = number as u32,
            (number, Value::Bytes(bytes)) if is_content(number) => {
                seen.content = number;
                seen.is_text = number == content::CHAT
                    || number == content::STREAM_HEADER
                        && Fields(bytes).flatten().any(|one| one.number == HEADER_TEXT);
                if number == content::USER {
                    inspect_user(bytes, &mut seen.destination_sids, &mut user_destinations)?;
                }
            }
            _ => {}
        }
    }
    if seen.destinations.is_empty() {
        seen.destinations = user_destinations;
    }
    Ok(seen)
}

/// Returns the nonce of a `UserPacket`, which identifies retries of a `SendData` call.
#[must_use]
pub fn nonce(packet: &[u8]) -> Option<[u8; 16]> {
    let find = |message, number| {
        Fields(message)
            .flatten()
            .find_map(|field| match field.value {
                Value::Bytes(bytes) if field.number == number => Some(bytes),
                _ => None,
            })
    };
    find(find(packet, content::USER)?, USER_NONCE)?
        .try_into()
        .ok()
}

fn inspect_user(
    user: &[u8],
    sids: &mut Vec<String>,
    identities: &mut Vec<Identity>,
) -> Result<(), PacketError> {
    for field in Fields(user) {
        let field = field?;
        match (field.number, field.value) {
            (USER_DESTINATION_SIDS, Value::Bytes(text)) => push(sids, string(text)?)?,
            (USER_DESTINATION_IDENTITIES, Value::Bytes(text)) => {
                push(identities, Identity(string(text)?))?;
            }
            _ => {}
        }
    }
    Ok(())
}

fn push<T>(list: &mut Vec<T>, item: T) -> Result<(), PacketError> {
    if list.len() >= DESTINATIONS_MAX {
        return Err(PacketError::Destinations);
    }
    list.push(item);
    Ok(())
}

/// Returns whether a field number belongs to the `value` oneof of `DataPacket`.
fn is_content(number: u32) -> bool {
    matches!(number, 2 | 3 | 6..=15 | 18)
}

/// Replaces the server-controlled fields, and copies all others unchanged.
///
/// # Errors
///
/// Returns [`PacketError`] if the packet is malformed.
pub fn rewrite(packet: &[u8], with: &Rewrite<'_>) -> Result<Bytes, PacketError> {
    let mut out =
        Vec::with_capacity(packet.len() + with.identity.len() * 2 + with.sid.len() * 2 + 32);
    if with.lossy {
        put_varint_field(&mut out, KIND, 1);
    }
    put_text(&mut out, PARTICIPANT_IDENTITY, with.identity);
    for destination in with.destinations {
        put_text(&mut out, DESTINATION_IDENTITIES, destination.as_str());
    }
    for field in Fields(packet) {
        let field = field?;
        match (field.number, field.value) {
            (
                KIND
                | PARTICIPANT_IDENTITY
                | DESTINATION_IDENTITIES
                | SEQUENCE
                | PARTICIPANT_SID
                | ON_BEHALF_OF
                | ACTUAL_SENDER,
                _,
            ) => {}
            (content::USER, Value::Bytes(user)) => {
                let user = rewrite_user(user, with)?;
                put_bytes(&mut out, content::USER, &user);
            }
            (content::CHAT, Value::Bytes(chat)) if with.delegation.is_some() => {
                put_with_flag(&mut out, content::CHAT, chat, CHAT_GENERATED);
            }
            (content::STREAM_HEADER, Value::Bytes(header)) if with.delegation.is_some() => {
                put_bytes(&mut out, content::STREAM_HEADER, &generated_header(header)?);
            }
            _ => out.extend_from_slice(field.raw),
        }
    }
    if with.sequence != 0 {
        put_varint_field(&mut out, SEQUENCE, u64::from(with.sequence));
    }
    put_text(&mut out, PARTICIPANT_SID, with.sid);
    if let Some(delegation) = with.delegation {
        put_text(&mut out, ON_BEHALF_OF, delegation.on_behalf_of);
        put_text(&mut out, ACTUAL_SENDER, delegation.agent);
    }
    Ok(out.into())
}

/// Marks a text stream as generated.
fn generated_header(header: &[u8]) -> Result<Vec<u8>, PacketError> {
    let mut out = Vec::new();
    for field in Fields(header) {
        let field = field?;
        match (field.number, field.value) {
            (HEADER_TEXT, Value::Bytes(text)) => {
                put_with_flag(&mut out, HEADER_TEXT, text, TEXT_GENERATED)
            }
            _ => out.extend_from_slice(field.raw),
        }
    }
    Ok(out)
}

/// Writes `message` as the field `number`, with its boolean field `flag` set. The last value counts.
fn put_with_flag(out: &mut Vec<u8>, number: u32, message: &[u8], flag: u32) {
    let mut message = message.to_vec();
    put_varint_field(&mut message, flag, 1);
    put_bytes(out, number, &message);
}

fn rewrite_user(user: &[u8], with: &Rewrite<'_>) -> Result<Vec<u8>, PacketError> {
    let mut out = Vec::with_capacity(user.len() + with.identity.len() + with.sid.len() + 8);
    put_text(&mut out, USER_PARTICIPANT_SID, with.sid);
    for field in Fields(user) {
        let field = field?;
        if !matches!(
            field.number,
            USER_PARTICIPANT_SID | USER_PARTICIPANT_IDENTITY | USER_DESTINATION_IDENTITIES
        ) {
            out.extend_from_slice(field.raw);
        }
    }
    put_text(&mut out, USER_PARTICIPANT_IDENTITY, with.identity);
    for destination in with.destinations {
        put_text(&mut out, USER_DESTINATION_IDENTITIES, destination.as_str());
    }
    Ok(out)
}

fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

fn put_varint_field(out: &mut Vec<u8>, number: u32, value: u64) {
    put_varint(out, u64::from(number) << 3);
    put_varint(out, value);
}

fn put_bytes(out: &mut Vec<u8>, number: u32, bytes: &[u8]) {
    put_varint(out, (u64::from(number) << 3) | 2);
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Writes a string field. An empty string is omitted, as in proto3.
fn put_text(out: &mut Vec<u8>, number: u32, text: &str) {
    if !text.is_empty() {
        put_bytes(out, number, text.as_bytes());
    }
}

fn string(bytes: &[u8]) -> Result<String, PacketError> {
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(text.to_owned()),
        Err(_) => Err(PacketError::Text),
    }
}

struct Field<'a> {
    number: u32,
    value: Value<'a>,
    /// The field's original bytes, including its tag.
    raw: &'a [u8],
}

enum Value<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
    Fixed,
}

/// An iterator over the top-level fields of an encoded message.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn read(&mut self) -> Result<Field<'a>, PacketError> {
        let start = self.0;
        let tag = self.varint()?;
        let number = u32::try_from(tag >> 3).map_err(|_| PacketError::Malformed)?;
        if number == 0 || number > 0x1fff_ffff {
            return Err(PacketError::Malformed);
        }
        let value = match tag & 7 {
            0 => Value::Varint(self.varint()?),
            1 => self.fixed(8)?,
            2 => {
                let length = usize::try_from(self.varint()?).map_err(|_| PacketError::Malformed)?;
                Value::Bytes(self.take(length)?)
            }
            5 => self.fixed(4)?,
            // Reject all other wire types, including protobuf groups, which proto3 does not
            // support.
            _ => return Err(PacketError::Malformed),
        };
        let raw = &start[..start.len() - self.0.len()];
        Ok(Field { number, value, raw })
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], PacketError> {
        let (taken, rest) = self
            .0
            .split_at_checked(length)
            .ok_or(PacketError::Malformed)?;
        self.0 = rest;
        Ok(taken)
    }

    fn fixed(&mut self, length: usize) -> Result<Value<'a>, PacketError> {
        self.take(length)?;
        Ok(Value::Fixed)
    }

    fn varint(&mut self) -> Result<u64, PacketError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let (byte, rest) = self.0.split_first().ok_or(PacketError::Malformed)?;
            self.0 = rest;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(PacketError::Malformed)
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<Field<'a>, PacketError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = self.read();
        if field.is_err() {
            self.0 = &[];
        }
        Some(field)
    }
}

#[cfg(test)]
#[expect(deprecated, reason = "the deprecated fields are what is rewritten")]
mod tests {
    use super::*;
    use livekit_protocol::{DataPacket, UserPacket, data_packet};
    use proptest::prelude::*;
    use prost::Message as _;

    const UNKNOWN: [u8; 6] = [0xc2, 0x3e, 0x03, b'n', b'e', b'w']; // field 1000

    fn packet() -> DataPacket {
        DataPacket {
            participant_identity: "forged".into(),
            destination_identities: vec!["bob".into(), "eve".into()],
            sequence: 9,
            value: Some(data_packet::Value::User(UserPacket {
                payload: b"hello".to_vec(),
                topic: Some("greetings".into()),
                participant_identity: "forged too".into(),
                destination_sids: vec!["PA_bob".into()],
                ..UserPacket::default()
            })),
            ..DataPacket::default()
        }
    }

    fn with(destinations: &[Identity]) -> Rewrite<'_> {
        Rewrite {
            lossy: true,
            identity: "alice",
            sid: "PA_alice",
            sequence: 7,
            destinations,
            delegation: None,
        }
    }

    #[test]
    fn inspecting_a_data_packet_extracts_its_routing_fields() {
        let seen = inspect(&packet().encode_to_vec()).expect("well formed");
        assert_eq!(seen.participant_identity, "forged");
        assert_eq!(
            seen.destinations,
            vec![Identity::from("bob"), Identity::from("eve")]
        );
        assert_eq!(seen.destination_sids, vec!["PA_bob".to_owned()]);
        assert_eq!((seen.sequence, seen.content), (9, content::USER));
    }

    #[test]
    fn data_packet_without_destination_identities_uses_those_of_its_nested_user_packet() {
        let packet = DataPacket {
            value: Some(data_packet::Value::User(UserPacket {
                destination_identities: vec!["bob".into()],
                ..UserPacket::default()
            })),
            ..DataPacket::default()
        };
        let seen = inspect(&packet.encode_to_vec()).expect("well formed");
        assert_eq!(seen.destinations, vec![Identity::from("bob")]);
    }

    #[test]
    fn rewritten_data_packet_has_the_senders_identity_and_keeps_unknown_protobuf_fields() {
        let mut bytes = packet().encode_to_vec();
        bytes.extend(UNKNOWN);
        let destinations = [Identity::from("bob")];
        let out = rewrite(&bytes, &with(&destinations)).expect("well formed");
        assert!(out.windows(UNKNOWN.len()).any(|window| window == UNKNOWN));
        let out = DataPacket::decode(out).expect("well formed");
        assert_eq!(out.kind, data_packet::Kind::Lossy as i32);
        assert_eq!(out.participant_identity, "alice");
        assert_eq!(out.participant_sid, "PA_alice");
        assert_eq!(out.sequence, 7);
        assert_eq!(out.destination_identities, vec!["bob".to_owned()]);
        let Some(data_packet::Value::User(user)) = out.value else {
            panic!("user packet expected");
        };
        assert_eq!(user.participant_identity, "alice");
        assert_eq!(user.participant_sid, "PA_alice");
        assert_eq!(user.payload, b"hello");
        assert_eq!(user.topic.as_deref(), Some("greetings"));
    }

    #[test]
    fn data_packet_from_a_hidden_participant_is_forwarded_without_sender_identity_or_sid() {
        let out = rewrite(
            &packet().encode_to_vec(),
            &Rewrite {
                lossy: false,
                identity: "",
                sid: "",
                sequence: 0,
                destinations: &[],
                delegation: None,
            },
        )
        .expect("well formed");
        let out = DataPacket::decode(out).expect("well formed");
        assert_eq!(out.participant_identity, "");
        assert_eq!(out.participant_sid, "");
        assert_eq!((out.kind, out.sequence), (0, 0));
        assert!(out.destination_identities.is_empty());
    }

    #[test]
    fn malformed_packets_are_rejected() {
        for bytes in [
            &[0x00][..],
            &[0x0a],
            &[0x0a, 0x05, 1],
            &[0x0b, 0x0c],
            &[0xff; 12],
            &[0x22, 0x01, 0xff],
        ] {
            assert!(inspect(bytes).is_err(), "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn setting_the_sender_fields_of_a_fuzzed_data_packet_fails_or_yields_a_parsable_packet(bytes in proptest::collection::vec(any::<u8>(), 0..256)) {
            let seen = inspect(&bytes);
            let out = rewrite(&bytes, &with(&[]));
            if let (Ok(seen), Ok(out)) = (seen, out) {
                let again = inspect(&out).expect("what was rewritten is well formed");
                prop_assert_eq!(again.participant_identity, "alice");
                prop_assert_eq!(again.sequence, 7);
                prop_assert_eq!(again.content, seen.content);
            }
        }

        #[test]
        fn data_packet_stays_valid_protobuf_after_its_sender_and_sequence_are_rewritten(payload in proptest::collection::vec(any::<u8>(), 0..64), sequence in any::<u32>(), sid in "[A-Z_a-z0-9]{0,20}") {
            let mut packet = packet();
            if let Some(data_packet::Value::User(user)) = &mut packet.value {
                user.payload.clone_from(&payload);
            }
            let out = rewrite(&packet.encode_to_vec(), &Rewrite { lossy: false, identity: "alice", sid: &sid, sequence, destinations: &[], delegation: None }).expect("well formed");
            let out = DataPacket::decode(out).expect("well formed");
            prop_assert_eq!(out.sequence, sequence);
            prop_assert_eq!(&out.participant_sid, &sid);
            let Some(data_packet::Value::User(user)) = out.value else { panic!("user packet expected") };
            prop_assert_eq!(user.payload, payload);
        }
    }
}
