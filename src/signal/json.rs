//! ProtoJSON as LiveKit's server reads and writes it, for API bodies and the `roomConfig` claim.
//!
//! The serde code of `livekit-protocol` omits default values, and rejects `null` and unknown enum
//! names. This module uses `prost-reflect` instead, with descriptors from `build.rs`.
//! [`normalize`] and [`add_nulls`] cover the differences between that crate and LiveKit's server.
//!
//! `build.rs` compiles the `.proto` files inside `livekit-protocol`, because copies could differ
//! from the generated code. It looks in Cargo's registry cache first, because `cargo metadata`
//! fails offline unless all test dependencies are fetched.

use std::sync::LazyLock;

use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor,
    SerializeOptions,
};
use serde_json::Value;
use thiserror::Error;

/// The protobuf descriptors of LiveKit's API. They are decoded on first use, so a node that
/// receives no JSON spends no memory on them.
static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let encoded: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/livekit.bin"));
    DescriptorPool::decode(encoded).expect("build.rs writes valid descriptors")
});

/// Request fields of unsupported features. They are ignored regardless of their content.
const IGNORED_FIELDS: [&str; 1] = ["replay_enabled"];

/// A LiveKit message with a protobuf descriptor.
pub(crate) trait Described: prost::Message + Default {
    /// The fully qualified protobuf name.
    const NAME: &'static str;

    /// Returns the message's descriptor.
    fn descriptor() -> MessageDescriptor {
        // prost writes `Sip` for the protocol's `SIP`.
        let is_meant = |one: &MessageDescriptor| one.full_name().eq_ignore_ascii_case(Self::NAME);
        POOL.get_message_by_name(Self::NAME)
            .or_else(|| POOL.all_messages().find(is_meant))
            .expect("build.rs compiles the file of every described message")
    }
}

/// Lets the named messages of `livekit_protocol` be bodies of API requests and responses.
macro_rules! describe {
    ($($message:ident)*) => {
        $(impl $crate::json::Described for livekit_protocol::$message {
            const NAME: &'static str = concat!("livekit.", stringify!($message));
        })*

        #[test]
        fn every_json_message_type_has_a_protobuf_descriptor() {
            $(<livekit_protocol::$message as $crate::json::Described>::descriptor();)*
        }
    };
}

pub(crate) use describe;

describe! { RoomConfiguration ParticipantPermission WorkerMessage ServerMessage SignalResponse WebhookEvent }

/// An error from decoding JSON into a message.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub(crate) enum JsonError {
    /// The input is empty or is not valid JSON.
    #[error("{0}")]
    Syntax(String),
    /// A message is not a JSON object.
    #[error("an object is expected")]
    NotAnObject,
    /// A field's value has the wrong type or is out of range.
    #[error("field `{0}` has a value of the wrong type")]
    Value(String),
    /// A field appears under both its snake case and its camel case name.
    #[error("duplicate field `{0}`")]
    Duplicate(String),
}

/// Decodes a message. Like LiveKit's server, it ignores any text after the first JSON value.
pub(crate) fn read<T: Described>(text: &[u8]) -> Result<T, JsonError> {
    let mut values = serde_json::Deserializer::from_slice(text).into_iter::<Value>();
    match values.next() {
        Some(Ok(value)) => from_value(value),
        Some(Err(error)) => Err(JsonError::Syntax(error.to_string())),
        None => Err(JsonError::Syntax("the body is empty".into())),
    }
}

/// Decodes a message from parsed JSON. Ignores unknown fields and unknown enum names.
pub(crate) fn from_value<T: Described>(value: Value) -> Result<T, JsonError> {
    let message = deserialize(value, &T::descriptor())?.transcode_to();
    message.map_err(|error| JsonError::Syntax(error.to_string()))
}

fn deserialize(mut value: Value, message: &MessageDescriptor) -> Result<DynamicMessage, JsonError> {
    normalize(&mut value, message)?;
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let mut track = serde_path_to_error::Track::new();
    let tracked = serde_path_to_error::Deserializer::new(value, &mut track);
    DynamicMessage::deserialize_with_options(message.clone(), tracked, &options)
        .map_err(|_| JsonError::Value(innermost_field(&track.path(), message)))
}

/// Returns the last field name in `path`, skipping list indices and map keys.
fn innermost_field(path: &serde_path_to_error::Path, root: &MessageDescriptor) -> String {
    let mut name = String::new();
    let mut message = Some(root.clone());
    for segment in path.iter().map(ToString::to_string) {
        if let Some(field) = message
            .as_ref()
            .and_then(|it| it.get_field_by_name(&segment))
        {
            name = segment;
            message = nested_message(&field);
        }
    }
    name
}

/// Renames fields to snake case, rejects duplicates, and unquotes numbers such as `"5e1"`.
fn normalize(value: &mut Value, message: &MessageDescriptor) -> Result<(), JsonError> {
    let object = value.as_object_mut().ok_or(JsonError::NotAnObject)?;
    for (key, mut value) in std::mem::take(object) {
        let field = message.get_field_by_json_name(&key);
        let Some(field) = field.or_else(|| message.get_field_by_name(&key)) else {
            continue;
        };
        if value.is_null() || IGNORED_FIELDS.contains(&field.name()) {
            continue;
        }
        let is_integer = matches!(field.kind(), Kind::Int32 | Kind::Uint32 | Kind::Int64);
        for item in items(&mut value) {
            if let Some(nested) = nested_message(&field) {
                normalize(item, &nested)?;
            } else if is_integer && let Some(Ok(number)) = item.as_str().map(str::parse) {
                *item = Value::Number(number);
            }
        }
        if object.insert(field.name().into(), value).is_some() {
            return Err(JsonError::Duplicate(field.name().into()));
        }
    }
    Ok(())
}

/// Returns the dotted path of the first field that `message` does not have.
pub(crate) fn unknown_field(value: &mut Value, message: &MessageDescriptor) -> Option<String> {
    value.as_object_mut()?.iter_mut().find_map(|(key, value)| {
        let field = message.get_field_by_json_name(key);
        let Some(field) = field.or_else(|| message.get_field_by_name(key)) else {
            return Some(key.clone());
        };
        let nested = nested_message(&field)?;
        let inner = items(value).find_map(|item| unknown_field(item, &nested))?;
        Some(format!("{key}.{inner}"))
    })
}

/// Encodes a message with snake case names, including fields that have their default value.
pub(crate) fn write<T: Described>(message: &T) -> Vec<u8> {
    serialize(&message.encode_to_vec(), &T::descriptor())
}

/// Encodes a message with camel case names and without default values, as in LiveKit's webhooks. Returns `None`
/// if a duration or a timestamp is outside the range of JSON, for which [`write`] must not be called.
///
/// An unknown enum value becomes its number. The generated serde code would fail instead.
pub(crate) fn write_compact<T: Described>(message: &T) -> Option<Vec<u8>> {
    serde_json::to_vec(&DynamicMessage::decode(T::descriptor(), &message.encode_to_vec()[..]).ok()?)
        .ok()
}

fn serialize(encoded: &[u8], message: &MessageDescriptor) -> Vec<u8> {
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .skip_default_fields(false);
    let mut value = DynamicMessage::decode(message.clone(), encoded)
        .expect("the descriptor and the generated code have the same source")
        .serialize_with_options(serde_json::value::Serializer, &options)
        .expect("durations and timestamps are checked before they are stored");
    add_nulls(&mut value, message);
    value.to_string().into_bytes()
}

/// Writes `null` for each absent message field, unless the field is `optional` or in a `oneof`.
fn add_nulls(value: &mut Value, message: &MessageDescriptor) {
    let Value::Object(object) = value else { return };
    for field in message.fields() {
        let Some(nested) = nested_message(&field) else {
            continue;
        };
        if let Some(value) = object.get_mut(field.name()) {
            items(value).for_each(|item| add_nulls(item, &nested));
        } else if field.containing_oneof().is_none() {
            object.insert(field.name().into(), Value::Null);
        }
    }
}

/// Returns the field's type if it is a LiveKit message. Maps and well-known types yield `None`.
fn nested_message(field: &FieldDescriptor) -> Option<MessageDescriptor> {
    let message = field.kind().as_message().cloned();
    message.filter(|message| !message.is_map_entry() && message.package_name() == "livekit")
}

/// Iterates over the elements of an array, or over a single value.
fn items(value: &mut Value) -> std::slice::IterMut<'_, Value> {
    match value {
        Value::Array(items) => items.iter_mut(),
        single => std::slice::from_mut(single).iter_mut(),
    }
}

#[cfg(test)]
mod tests;
