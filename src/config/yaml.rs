//! Reads YAML as Go's `yaml.v3` does, because LiveKit's files were written for that.
//!
//! The expected type decides what a scalar means: `yes` can be true, and `1234` can be a password.

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, IntoDeserializer, Visitor};
use serde::{Deserialize as _, Deserializer};
use serde_norway::{Error, Value};

use crate::{ConfigError, text, value};

/// Parses the first document of `text`, and resolves its merge keys.
///
/// # Errors
/// The text is not YAML. The error names `origin`.
pub fn parse(origin: &str, text: &str) -> Result<Value, ConfigError> {
    let text: String = text.split_inclusive('\n').map(quote_long_number).collect();
    let first = serde_norway::Deserializer::from_str(&text).next();
    let parsed = first.map_or(Ok(Value::Null), Value::deserialize);
    parsed
        .and_then(|mut root| root.apply_merge().map(|()| root))
        .map_err(|error| ConfigError::Yaml {
            origin: origin.to_owned(),
            reason: error.to_string(),
        })
}

/// Quotes a secret that has only digits. The parser would refuse or round a number beyond 64 bits.
fn quote_long_number(line: &str) -> String {
    match line
        .split_once(": ")
        .and_then(|(_, rest)| rest.split_whitespace().next())
    {
        Some(word)
            if word.bytes().all(|byte| byte.is_ascii_digit()) && word.parse::<u64>().is_err() =>
        {
            line.replacen(&format!(" {word}"), &format!(" '{word}'"), 1)
        }
        _ => line.to_owned(),
    }
}

/// Deserializes the tree. A key without a value has its default. An error names the offending key.
pub(crate) fn deserialize<T: DeserializeOwned + Default>(root: &Value) -> Result<T, ConfigError> {
    if root.is_null() {
        return Ok(T::default());
    }
    serde_path_to_error::deserialize(Untyped(root.clone())).map_err(|error| {
        let reason = value::requirement(error.inner().to_string());
        ConfigError::value(&error.path().to_string(), reason)
    })
}

/// Whether a value is what a template leaves for an unset variable.
pub(crate) fn is_unset(value: &Value) -> bool {
    value.is_null() || value.as_str() == Some("")
}

/// Reads the booleans of YAML 1.1 and of Go's flags.
pub(crate) fn boolean(value: &Value) -> Option<bool> {
    match &*text(value)?.to_lowercase() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Some(true),
        "false" | "f" | "no" | "n" | "off" | "0" => Some(false),
        _ => None,
    }
}

struct Untyped(Value);

impl Untyped {
    /// Helm writes large whole numbers as `1e+06`.
    fn whole_number(self) -> Value {
        let number = text(&self.0).and_then(|text| text.replace('_', "").parse::<f64>().ok());
        match number {
            Some(number) if !self.0.is_u64() && number.fract() == 0.0 => (number as i64).into(),
            _ => self.0,
        }
    }
}

impl IntoDeserializer<'_, Error> for Untyped {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! whole_numbers {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.whole_number().$method(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Untyped {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Sequence(items) => visitor.visit_seq(SeqDeserializer::new(
                items.into_iter().filter(|one| !one.is_null()).map(Self),
            )),
            Value::Mapping(map) => visitor.visit_map(MapDeserializer::new(
                map.into_iter().map(|(key, value)| (Self(key), Self(value))),
            )),
            scalar => scalar.deserialize_any(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Value::Mapping(map) = &mut self.0 else {
            return self.0.deserialize_map(visitor);
        };
        map.retain(|_, value| !is_unset(value));
        self.deserialize_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        boolean(&self.0)
            .map_or(self.0, Value::Bool)
            .deserialize_bool(visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        text(&self.0)
            .map_or(self.0, Value::String)
            .deserialize_string(visitor)
    }

    whole_numbers!(deserialize_u16 deserialize_u32 deserialize_u64 deserialize_i32 deserialize_i64);

    serde::forward_to_deserialize_any! {
        i8 i16 u8 f32 f64 char str bytes byte_buf unit unit_struct seq tuple tuple_struct map identifier ignored_any
    }
}
