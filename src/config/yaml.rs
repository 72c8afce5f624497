//! Parses YAML into a [`Value`], and keeps each scalar's text and each key's line.
//!
//! serde gives a scalar's text only to a caller that expects a string. A first pass therefore finds the scalars.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{self, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_saphyr::{Spanned, Tagged};

use crate::ConfigError;
use crate::files::BYTES_MAX;
use crate::tree::{Map, Value};

/// Maximum number of scalars, lists and maps, with those that aliases repeat.
const NODES_MAX: usize = 200_000;
/// The deepest keys whose lines are kept. No setting has a longer path.
const DEPTH_MAX: usize = 6;
/// The longest path whose line is kept, in bytes.
const PATH_BYTES_MAX: usize = 256;

/// The first document of a YAML text, with its merge keys resolved.
#[derive(Debug, Default)]
pub struct Document {
    /// The content.
    pub root: Value,
    /// The line of each key, by its dotted path.
    pub(crate) lines: BTreeMap<String, u64>,
    /// Whether another document follows.
    pub(crate) has_more: bool,
}

/// Parses the first document of `text`.
///
/// # Errors
/// The text is not YAML, or is too large. The error names `origin`.
pub fn parse(origin: &str, text: &str) -> Result<Document, ConfigError> {
    let mut document = Document::default();
    let mut shape = Shape::Null;
    let parsed = read_first(text, |deserializer| {
        Shape::deserialize(deserializer).map(|found| shape = found)
    })
    .and_then(|_| {
        read_first(text, |deserializer| {
            let reader = Reader {
                shape: &shape,
                path: Some((0, "")),
                lines: &mut document.lines,
            };
            reader
                .deserialize(deserializer)
                .map(|root| document.root = root)
        })
    });
    document.has_more = parsed.map_err(|error| {
        let line = error.location().map(|at| at.line());
        let reason = match error.budget_breach() {
            Some(_) => {
                "it is nested too deeply, or expands to more than 16 MiB or 200,000 values".into()
            }
            None => error.render_with_formatter(&serde_saphyr::UserMessageFormatter),
        };
        ConfigError::Yaml {
            origin: origin.to_owned(),
            reason: reason + &hint(text, line),
        }
    })?;
    Ok(document)
}

/// Runs `read` on the first document. Returns whether there is a second one.
fn read_first(
    text: &str,
    read: impl FnOnce(serde_saphyr::Deserializer<'_, '_>) -> Result<(), serde_saphyr::Error>,
) -> Result<bool, serde_saphyr::Error> {
    // A snippet could show a secret.
    let options = serde_saphyr::options! {
        with_snippet: false,
        strict_booleans: true,
        leading_zero_numbers_as_strings: true,
        allow_numeric_underscores: false,
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::AsString,
        budget: serde_saphyr::budget! {
            max_total_scalar_bytes: BYTES_MAX,
            max_nodes: NODES_MAX,
        },
    };
    match serde_saphyr::with_deserializer_from_str_with_options(text, options, read) {
        Err(serde_saphyr::Error::MultipleDocuments { .. }) => Ok(true),
        result => result.map(|()| false),
    }
}

/// Names white space that looks right, in a text that has caused an error. `near` is the error's line.
pub(crate) fn hint(text: &str, near: Option<u64>) -> String {
    let describe = |(number, line): (u64, &str)| {
        let code = line.split('#').next()?;
        if code.trim_start_matches(' ').starts_with('\t') && !code.trim().is_empty() {
            Some(format!(
                "; line {number} is indented with a tab: use spaces"
            ))
        } else if code.contains('\u{a0}') {
            Some(format!(
                "; line {number} has a no-break space (U+00A0): type a plain space instead"
            ))
        } else {
            None
        }
    };
    let lines = (1..).zip(text.lines());
    let mut close = lines.filter(|(number, _)| near.is_none_or(|near| near.abs_diff(*number) <= 2));
    close.find_map(describe).unwrap_or_default()
}

/// A document without its texts.
enum Shape {
    Null,
    Text,
    /// A number or a boolean, as YAML resolves it.
    Plain(String),
    /// The same with a tag such as `!!int`, which makes its spelling irrelevant.
    Tagged(String),
    List(Vec<Self>),
    Map(Vec<Self>),
}

impl<'de> Deserialize<'de> for Shape {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(match Tagged::deserialize(deserializer)? {
            Tagged(Untagged(Self::Plain(text)), Some(_)) => Self::Tagged(text),
            Tagged(Untagged(shape), _) => shape,
        })
    }
}

struct Untagged(Shape);

impl<'de> Deserialize<'de> for Untagged {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Shape::Null).map(Self)
    }
}

macro_rules! plain {
    ($($method:ident($kind:ty))*) => {$(
        fn $method<E>(self, value: $kind) -> Result<Self, E> {
            Ok(Self::Plain(value.to_string()))
        }
    )*};
}

impl<'de> Visitor<'de> for Shape {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a scalar, a list or a map")
    }

    plain! {
        visit_bool(bool) visit_f64(f64) visit_i64(i64) visit_u64(u64) visit_i128(i128) visit_u128(u128)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(Self::Text)
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(Self::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self, A::Error> {
        let items = std::iter::from_fn(|| list.next_element().transpose());
        items.collect::<Result<_, _>>().map(Self::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        let entries = std::iter::from_fn(|| map.next_entry::<IgnoredAny, _>().transpose());
        let values = entries.map(|entry| entry.map(|(_, value)| value));
        values.collect::<Result<_, _>>().map(Self::Map)
    }
}

/// Reads a node whose shape is known.
struct Reader<'a> {
    shape: &'a Shape,
    /// The node's depth and dotted path, if the lines of its keys are needed.
    path: Option<(usize, &'a str)>,
    lines: &'a mut BTreeMap<String, u64>,
}

impl<'de> DeserializeSeed<'de> for Reader<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        match self.shape {
            Shape::Null => IgnoredAny::deserialize(deserializer).map(|_| Value::Null),
            Shape::Text => String::deserialize(deserializer).map(Value::Text),
            Shape::Tagged(text) => {
                IgnoredAny::deserialize(deserializer).map(|_| Value::scalar(text))
            }
            Shape::Plain(meaning) => {
                let text = String::deserialize(deserializer)?;
                Ok(match Value::scalar(meaning) {
                    value if text == *meaning => value,
                    value => Value::Spelled(text, value.into()),
                })
            }
            Shape::List(_) | Shape::Map(_) => deserializer.deserialize_any(self),
        }
    }
}

impl<'a> Reader<'a> {
    fn children(&self) -> &'a [Shape] {
        match self.shape {
            Shape::List(children) | Shape::Map(children) => children,
            Shape::Null | Shape::Text | Shape::Plain(_) | Shape::Tagged(_) => &[],
        }
    }
}

impl<'de> Visitor<'de> for Reader<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list or a map")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        for shape in self.children() {
            let lines = &mut *self.lines;
            items.extend(list.next_element_seed(Reader {
                shape,
                path: None,
                lines,
            })?);
        }
        list.next_element::<IgnoredAny>()?;
        Ok(Value::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut entries = Map::new();
        let mut shapes = self.children().iter();
        while let Some(key) = map.next_key::<Spanned<Option<String>>>()? {
            let name = key.value.unwrap_or_default();
            let shape = shapes
                .next()
                .ok_or_else(|| de::Error::custom("a map has changed"))?;
            let own = self
                .path
                .map(|(depth, parent)| (depth + 1, crate::strict::join(parent, &name)));
            let own =
                own.filter(|(depth, path)| *depth <= DEPTH_MAX && path.len() <= PATH_BYTES_MAX);
            let path = own.as_ref().map(|(depth, path)| (*depth, path.as_str()));
            let lines = &mut *self.lines;
            lines.extend(path.map(|(_, path)| (path.to_owned(), key.referenced.line())));
            entries.insert(name, map.next_value_seed(Reader { shape, path, lines })?);
        }
        Ok(Value::Map(entries))
    }
}
