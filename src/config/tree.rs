//! The untyped tree of a configuration, and its conversion to typed sections.
//!
//! As in Go's `yaml.v3`, the expected type decides what a scalar means: `yes` can be true, and `1e3` can be a password.

use std::borrow::Cow;

use indexmap::IndexMap;
use serde::Deserializer;
use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, IntoDeserializer, Visitor};

use crate::{ConfigError, value};

/// A map, in the order of its source.
pub(crate) type Map = IndexMap<String, Value>;

/// A node of the tree. No scalar loses its spelling.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Value {
    /// A key without a value.
    #[default]
    Null,
    /// Exactly `true` or `false`, without quotes.
    Bool(bool),
    /// A whole number in its shortest decimal form, without quotes.
    Integer(i64),
    /// Another spelling of a boolean or a number, such as `True` or `0x10`, and its meaning.
    Spelled(String, Box<Self>),
    /// Any other scalar.
    Text(String),
    /// A sequence.
    List(Vec<Self>),
    /// A mapping.
    Map(Map),
}

impl Value {
    /// Reads a scalar without quotes.
    #[must_use]
    pub fn scalar(text: &str) -> Self {
        match (text.parse(), text.parse::<i64>()) {
            (Ok(boolean), _) => Self::Bool(boolean),
            (_, Ok(number)) if number.to_string() == text => Self::Integer(number),
            _ => Self::Text(text.to_owned()),
        }
    }

    /// Returns a scalar as it was written.
    #[must_use]
    pub fn text(&self) -> Option<Cow<'_, str>> {
        match self {
            Self::Text(text) | Self::Spelled(text, _) => Some(text.into()),
            Self::Integer(number) => Some(number.to_string().into()),
            Self::Bool(boolean) => Some(boolean.to_string().into()),
            Self::Null | Self::List(_) | Self::Map(_) => None,
        }
    }

    /// Returns the value at a dotted path, even if it is unset.
    pub(crate) fn at(&self, path: &str) -> Option<&Self> {
        path.split('.').try_fold(self, |value, name| match value {
            Self::Map(map) => map.get(name),
            _ => None,
        })
    }

    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut Self> {
        match self {
            Self::Map(map) => map.get_mut(name),
            _ => None,
        }
    }

    /// Returns the value at a dotted path, unless it is unset.
    pub(crate) fn get(&self, path: &str) -> Option<&Self> {
        self.at(path).filter(|value| !value.is_unset())
    }

    /// Sets the key at a dotted path, and creates missing sections.
    pub(crate) fn set(&mut self, path: &str, value: Self) {
        if !matches!(self, Self::Map(_)) {
            *self = Self::Map(Map::new());
        }
        let Self::Map(map) = self else { return };
        match path.split_once('.') {
            None => _ = map.insert(path.to_owned(), value),
            Some((section, rest)) => map.entry(section.to_owned()).or_default().set(rest, value),
        }
    }

    /// Whether this is what a template leaves for an unset variable.
    #[must_use]
    pub fn is_unset(&self) -> bool {
        *self == Self::Null || self.text().is_some_and(|text| text.is_empty())
    }

    /// Reads the booleans of YAML 1.1 and of Go's flags.
    pub(crate) fn boolean(&self) -> Option<bool> {
        match &*self.text()?.to_lowercase() {
            "true" | "t" | "yes" | "y" | "on" | "1" => Some(true),
            "false" | "f" | "no" | "n" | "off" | "0" => Some(false),
            _ => None,
        }
    }

    /// Reads Go's integer literals. Helm also writes large whole numbers as `1e+06`.
    pub(crate) fn whole_number(&self) -> Option<i64> {
        let text = self.text()?.replace('_', "").to_lowercase();
        let radixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)];
        let integer = radixes.into_iter().find_map(|(prefix, radix)| {
            i64::from_str_radix(text.strip_prefix(prefix)?, radix).ok()
        });
        let float = text.parse::<f64>().ok().filter(|one| one.fract() == 0.0);
        integer.or(float.map(|number| number as i64))
    }

    /// Deserializes the tree. A key without a value has its default. An error names the offending key.
    pub(crate) fn typed<T: DeserializeOwned + Default>(&self) -> Result<T, ConfigError> {
        if *self == Self::Null {
            return Ok(T::default());
        }
        serde_path_to_error::deserialize(self).map_err(|error| {
            let reason = value::requirement(error.inner().to_string());
            ConfigError::value(&error.path().to_string(), reason)
        })
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl IntoDeserializer<'_, Error> for &Value {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! whole_numbers {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            match self.whole_number() {
                Some(number) => Value::Integer(number).deserialize_any(visitor),
                None => self.deserialize_any(visitor),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for &Value {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Value::Null => visitor.visit_unit(),
            Value::Bool(boolean) => visitor.visit_bool(*boolean),
            Value::Integer(number @ 0..) => visitor.visit_u64(number.unsigned_abs()),
            Value::Integer(number) => visitor.visit_i64(*number),
            Value::Spelled(_, meaning) => meaning.deserialize_any(visitor),
            Value::Text(text) => visitor.visit_str(text),
            Value::List(items) => visitor.visit_seq(SeqDeserializer::new(
                items.iter().filter(|one| **one != Value::Null),
            )),
            Value::Map(map) => visitor.visit_map(MapDeserializer::new(
                map.iter().map(|(key, value)| (key.as_str(), value)),
            )),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Value::Map(map) = self else {
            return Err(serde::de::Error::custom("must be a map of keys"));
        };
        let given = map.iter().filter(|(_, value)| !value.is_unset());
        visitor.visit_map(MapDeserializer::new(
            given.map(|(key, value)| (key.as_str(), value)),
        ))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(self.text().unwrap_or_default().into_deserializer())
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.boolean() {
            Some(boolean) => visitor.visit_bool(boolean),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = self.whole_number().map(|number| number as f64);
        match number.or_else(|| self.text()?.replace('_', "").parse().ok()) {
            Some(number) => visitor.visit_f64(number),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.text() {
            Some(text) => visitor.visit_str(&text),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_string(visitor)
    }

    whole_numbers!(
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_i32 deserialize_i64
    );

    serde::forward_to_deserialize_any! {
        i8 i16 f32 char bytes byte_buf unit unit_struct seq tuple tuple_struct map identifier ignored_any
    }
}
