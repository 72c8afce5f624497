//! Protobuf's JSON mapping, as LiveKit's server API reads and writes it.
//!
//! `room_service` hands in request bodies and takes responses, `token` hands in the `roomConfig` claim.
//! The serde code generated for `livekit-protocol` writes neither zero values nor the names of the
//! `.proto` files, and refuses `null` and enum names of newer versions. So JSON goes through the wire
//! format here, by the tables in [`schema`]: what they do not name is ignored.
//!
//! Source: the ProtoJSON format of protobuf's language guide (proto 3).

use prost::bytes::Buf as _;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use serde_json::{Map, Number, Value};
use thiserror::Error;

use crate::connect::decode_base64;

mod schema;

pub(crate) use schema::Described;

/// Why a text is not the message that is expected.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub(crate) enum JsonError {
    /// Not JSON, or nothing at all.
    #[error("{0}")]
    Syntax(String),
    /// The message is not an object.
    #[error("an object is expected")]
    NotAnObject,
    /// A value of the wrong type or out of range.
    #[error("field `{0}` has a value of the wrong type")]
    Value(&'static str),
    /// A field stands there under both of its names.
    #[error("field `{0}` stands there twice")]
    Twice(&'static str),
}

/// A field of a message.
#[derive(Clone, Copy)]
pub(crate) struct Field {
    number: u32,
    /// As in the `.proto` file.
    name: &'static str,
    kind: Kind,
    count: Count,
}

/// What a field holds.
#[derive(Clone, Copy)]
enum Kind {
    Text,
    Bytes,
    Bool,
    Int32,
    Uint32,
    Int64,
    Enum(Names),
    Message(&'static [Field]),
    /// `map<string, string>`.
    Texts,
}

/// An enum's names, both ways.
#[derive(Clone, Copy)]
struct Names {
    of_number: fn(i32) -> Option<&'static str>,
    number_of: fn(&str) -> Option<i32>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Count {
    One,
    /// `optional`, or one of several: absent is not the same as zero, and is not written.
    Optional,
    Many,
}

impl Field {
    /// Both names are read: the one of the `.proto` file, and the same in camel case.
    fn is_named(&self, key: &str) -> bool {
        if key == self.name {
            return true;
        }
        let mut key = key.chars();
        let mut upper = false;
        for letter in self.name.chars() {
            if letter == '_' {
                upper = true;
                continue;
            }
            let expected = if upper {
                letter.to_ascii_uppercase()
            } else {
                letter
            };
            upper = false;
            if key.next() != Some(expected) {
                return false;
            }
        }
        key.next().is_none()
    }

    /// What is written for a field that is not there.
    fn absent(&self) -> Option<Value> {
        match (self.count, self.kind) {
            (Count::Optional, _) => None,
            (Count::Many, _) => Some(Value::Array(Vec::new())),
            (Count::One, Kind::Texts) => Some(Value::Object(Map::new())),
            (Count::One, Kind::Message(_)) => Some(Value::Null),
            (Count::One, Kind::Text | Kind::Bytes) => Some(Value::String(String::new())),
            (Count::One, kind) => Some(number(kind, 0)),
        }
    }
}

/// Reads a message. Only the first JSON value counts, as for LiveKit's server.
///
/// # Errors
/// [`JsonError`] for what is not JSON, or not of the types that the message has.
pub(crate) fn read<T: Described>(text: &[u8]) -> Result<T, JsonError> {
    let mut values = serde_json::Deserializer::from_slice(text).into_iter::<Value>();
    match values.next() {
        Some(Ok(value)) => from_value(&value),
        Some(Err(error)) => Err(JsonError::Syntax(error.to_string())),
        None => Err(JsonError::Syntax("the body is empty".into())),
    }
}

/// The same from a JSON value.
///
/// # Errors
/// [`JsonError`] if it is not of the types that the message has.
pub(crate) fn from_value<T: Described>(value: &Value) -> Result<T, JsonError> {
    let mut wire = Vec::new();
    encode(value, T::FIELDS, &mut wire)?;
    T::decode(wire.as_slice()).map_err(|error| JsonError::Syntax(error.to_string()))
}

/// Writes a message: every field, under the name of the `.proto` file.
pub(crate) fn write<T: Described>(message: &T) -> Vec<u8> {
    let value = decode(&message.encode_to_vec(), T::FIELDS);
    serde_json::to_vec(&value).expect("a JSON value can be written")
}

fn encode(value: &Value, fields: &[Field], wire: &mut Vec<u8>) -> Result<(), JsonError> {
    let Value::Object(object) = value else {
        return Err(JsonError::NotAnObject);
    };
    let mut seen = Vec::new();
    for (key, value) in object {
        let Some(field) = fields.iter().find(|field| field.is_named(key)) else {
            continue;
        };
        if value.is_null() {
            continue;
        }
        if seen.contains(&field.number) {
            return Err(JsonError::Twice(field.name));
        }
        seen.push(field.number);
        match (field.count, value) {
            (Count::Many, Value::Array(items)) => {
                for item in items {
                    encode_one(item, field, wire)?;
                }
            }
            (Count::Many, _) => return Err(JsonError::Value(field.name)),
            _ => encode_one(value, field, wire)?,
        }
    }
    Ok(())
}

fn encode_one(value: &Value, field: &Field, wire: &mut Vec<u8>) -> Result<(), JsonError> {
    let wrong = JsonError::Value(field.name);
    let varint = match (field.kind, value) {
        (Kind::Text, Value::String(text)) => {
            put_bytes(wire, field.number, text.as_bytes());
            return Ok(());
        }
        (Kind::Bytes, Value::String(text)) => {
            let bytes = decode_base64(text.as_bytes()).ok_or(wrong)?;
            put_bytes(wire, field.number, &bytes);
            return Ok(());
        }
        (Kind::Message(fields), _) => {
            let mut inner = Vec::new();
            encode(value, fields, &mut inner)?;
            put_bytes(wire, field.number, &inner);
            return Ok(());
        }
        (Kind::Texts, Value::Object(texts)) => {
            for (key, value) in texts {
                let text = value.as_str().ok_or(JsonError::Value(field.name))?;
                let mut entry = Vec::new();
                put_bytes(&mut entry, 1, key.as_bytes());
                put_bytes(&mut entry, 2, text.as_bytes());
                put_bytes(wire, field.number, &entry);
            }
            return Ok(());
        }
        (Kind::Bool, Value::Bool(on)) => u64::from(*on),
        (Kind::Enum(names), Value::String(name)) => match (names.number_of)(name) {
            Some(number) => i64::from(number) as u64,
            // A name of a newer version.
            None => return Ok(()),
        },
        (Kind::Int32 | Kind::Enum(_), _) => {
            let number = integer(value).and_then(|number| i32::try_from(number).ok());
            i64::from(number.ok_or(wrong)?) as u64
        }
        (Kind::Uint32, _) => {
            let number = integer(value).and_then(|number| u32::try_from(number).ok());
            u64::from(number.ok_or(wrong)?)
        }
        (Kind::Int64, _) => integer(value).ok_or(wrong)? as u64,
        _ => return Err(wrong),
    };
    encode_key(field.number, WireType::Varint, wire);
    encode_varint(varint, wire);
    Ok(())
}

/// A whole number, also as text or with an exponent.
fn integer(value: &Value) -> Option<i64> {
    match value {
        Value::Number(number) => whole(number),
        Value::String(text) if text.trim() == text => whole(&serde_json::from_str(text).ok()?),
        _ => None,
    }
}

fn whole(number: &Number) -> Option<i64> {
    /// Above it, a floating-point number does not say which whole number is meant.
    const EXACT_MAX: f64 = 9_007_199_254_740_992.0;
    number.as_i64().or_else(|| {
        let number = number.as_f64()?;
        (number.fract() == 0.0 && number.abs() <= EXACT_MAX).then_some(number as i64)
    })
}

fn put_bytes(wire: &mut Vec<u8>, number: u32, bytes: &[u8]) {
    encode_key(number, WireType::LengthDelimited, wire);
    encode_varint(bytes.len() as u64, wire);
    wire.extend_from_slice(bytes);
}

/// The bytes are our own encoding; what would not decode is left out.
fn decode(wire: &[u8], fields: &[Field]) -> Value {
    let absent = fields
        .iter()
        .filter_map(|field| Some((field.name.to_owned(), field.absent()?)));
    let mut object: Map<String, Value> = absent.collect();
    let mut rest = wire;
    while let Some((number, part)) = next_part(&mut rest) {
        let Some(field) = fields.iter().find(|field| field.number == number) else {
            continue;
        };
        let entry = object.entry(field.name).or_insert(Value::Null);
        match (entry, field.kind, part) {
            (Value::Array(items), kind, part) => decode_items(items, kind, part),
            (Value::Object(texts), Kind::Texts, Part::Bytes(bytes)) => {
                let (key, text) = decode_entry(bytes);
                texts.insert(key, Value::String(text));
            }
            (entry, kind, part) => *entry = decode_one(kind, part),
        }
    }
    Value::Object(object)
}

/// Numbers of a list stand in one part.
fn decode_items(items: &mut Vec<Value>, kind: Kind, part: Part<'_>) {
    match (kind, part) {
        (Kind::Text | Kind::Bytes | Kind::Message(_) | Kind::Texts, _) | (_, Part::Varint(_)) => {
            items.push(decode_one(kind, part));
        }
        (_, Part::Bytes(mut packed)) => {
            while let Ok(varint) = decode_varint(&mut packed) {
                items.push(number(kind, varint));
            }
        }
    }
}

fn decode_one(kind: Kind, part: Part<'_>) -> Value {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    match (kind, part) {
        (Kind::Message(fields), Part::Bytes(bytes)) => decode(bytes, fields),
        (Kind::Bytes, Part::Bytes(bytes)) => Value::String(STANDARD.encode(bytes)),
        (_, Part::Bytes(bytes)) => Value::String(text(bytes)),
        (kind, Part::Varint(varint)) => number(kind, varint),
    }
}

/// A 64-bit number is a text: JavaScript would round it.
fn number(kind: Kind, varint: u64) -> Value {
    match kind {
        Kind::Bool => Value::Bool(varint != 0),
        Kind::Int64 => Value::String((varint as i64).to_string()),
        Kind::Enum(names) => match (names.of_number)(varint as i32) {
            Some(name) => Value::String(name.to_owned()),
            None => Value::Number((varint as i32).into()),
        },
        Kind::Int32 => Value::Number((varint as i32).into()),
        _ => Value::Number(varint.into()),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn decode_entry(wire: &[u8]) -> (String, String) {
    let (mut key, mut value) = (String::new(), String::new());
    let mut rest = wire;
    while let Some((number, part)) = next_part(&mut rest) {
        match (number, part) {
            (1, Part::Bytes(bytes)) => key = text(bytes),
            (2, Part::Bytes(bytes)) => value = text(bytes),
            _ => {}
        }
    }
    (key, value)
}

#[derive(Clone, Copy)]
enum Part<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
}

/// The next field of a message; none of ours has fixed length.
fn next_part<'a>(rest: &mut &'a [u8]) -> Option<(u32, Part<'a>)> {
    if !rest.has_remaining() {
        return None;
    }
    let (number, wire_type) = decode_key(rest).ok()?;
    let varint = decode_varint(rest).ok()?;
    match wire_type {
        WireType::Varint => Some((number, Part::Varint(varint))),
        WireType::LengthDelimited => {
            let (bytes, after) = rest.split_at_checked(usize::try_from(varint).ok()?)?;
            *rest = after;
            Some((number, Part::Bytes(bytes)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
