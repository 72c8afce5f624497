//! Operations on the untyped YAML tree: refuses unknown keys, collects ignored LiveKit keys, and
//! applies environment overrides.

use serde_norway::{Mapping, Value};

use super::ConfigError;
use super::keys::{self, Shape};

/// A configured key that has no effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ignored {
    /// Dotted path of the key.
    pub path: String,
    /// Why the key is ignored.
    pub because: String,
}

impl Ignored {
    /// Pairs a key with the reason.
    pub fn new(path: impl Into<String>, because: &str) -> Self {
        Self {
            path: path.into(),
            because: because.to_owned(),
        }
    }
}

/// The keys of a feature that no longer exists.
const REMOVED: [&str; 3] = [
    "rtc.floating_ip",
    "rtc.floating_interface",
    "rtc.floating_command",
];
const REMOVED_BECAUSE: &str = "floating IPs no longer exist: delete this key; rtc.standby_candidate replaces them, and is on by default";

/// Checks all keys and returns the ignored ones.
///
/// # Errors
/// Returns `UnknownKey` for the first unknown key if `is_strict`, or `NotAMap` if the root is not a
/// map.
pub fn check(root: &Value, is_strict: bool) -> Result<Vec<Ignored>, ConfigError> {
    let mut ignored = Vec::new();
    match root {
        Value::Null => {}
        Value::Mapping(map) => walk("", map, is_strict, &mut ignored)?,
        _ => return Err(ConfigError::NotAMap),
    }
    Ok(ignored)
}

fn walk(
    prefix: &str,
    map: &Mapping,
    is_strict: bool,
    ignored: &mut Vec<Ignored>,
) -> Result<(), ConfigError> {
    for (key, value) in map {
        let name = match key {
            Value::String(name) => name.clone(),
            other => serde_norway::to_string(other)
                .unwrap_or_default()
                .trim()
                .to_owned(),
        };
        let path = if prefix.is_empty() {
            name
        } else {
            format!("{prefix}.{name}")
        };
        if REMOVED.contains(&path.as_str()) {
            return Err(ConfigError::value(&path, REMOVED_BECAUSE));
        }
        if let Some((_, because)) = keys::ignored().find(|(known, _)| *known == path) {
            ignored.push(Ignored::new(path, because));
        } else if keys::all().any(|key| key.path == path) {
            // The key is known. Deserialization checks its type later.
        } else if is_section(&path) {
            match value {
                Value::Mapping(inner) => walk(&path, inner, is_strict, ignored)?,
                Value::Null => {}
                _ => {
                    return Err(ConfigError::Value {
                        path,
                        reason: "a map of keys is expected here".into(),
                    });
                }
            }
        } else if !is_strict {
            ignored.push(Ignored::new(path, "not a known key"));
        } else {
            return Err(ConfigError::UnknownKey {
                nearest: nearest(&path),
                path,
            });
        }
    }
    Ok(())
}

fn is_section(path: &str) -> bool {
    let is_below = |known: &str| {
        known
            .strip_prefix(path)
            .is_some_and(|rest| rest.starts_with('.'))
    };
    keys::all().any(|key| is_below(key.path)) || keys::ignored().any(|(known, _)| is_below(known))
}

/// Returns the known key most similar to `path`, or `None` if none is close.
#[must_use]
pub fn nearest(path: &str) -> Option<String> {
    let last = |text: &str| text.rsplit('.').next().unwrap_or(text).to_owned();
    let name = last(path);
    keys::all()
        .map(|key| key.path)
        .chain(keys::ignored().map(|(path, _)| path))
        .map(|known| {
            // Score the full path to catch typos, and the last segment to catch a correct name in
            // the wrong section.
            let whole = strsim::jaro_winkler(path, known);
            let leaf = strsim::jaro_winkler(&name, &last(known)) - 0.02;
            (whole.max(leaf), known)
        })
        .filter(|(score, _)| *score > 0.8)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, known)| known.to_owned())
}

/// Applies environment overrides. `LIVEKIT_RTC_UDP_PORT` and `FLOTILLA_RTC_UDP_PORT` both set
/// `rtc.udp_port`, and the latter takes precedence.
pub fn overlay(root: &mut Value, lookup: impl Fn(&str) -> Option<String>) {
    for (name, path) in [
        ("REDIS_HOST", "redis.address"),
        ("REDIS_PASSWORD", "redis.password"),
        ("LIVEKIT_TURN_CERT", "turn.cert_file"),
        ("LIVEKIT_TURN_KEY", "turn.key_file"),
    ] {
        if let Some(text) = lookup(name).filter(|text| !text.is_empty()) {
            set(root, path, Value::String(text));
        }
    }
    for prefix in ["LIVEKIT_", "FLOTILLA_"] {
        for path in REMOVED {
            if let Some(text) = lookup(&variable(prefix, path)) {
                set(root, path, Value::String(text));
            }
        }
        for key in keys::all().filter(|key| key.shape != Shape::Map) {
            let name = variable(prefix, key.path);
            // Kubernetes sets `FLOTILLA_PORT=tcp://…` beside a Service named `flotilla`.
            let is_link =
                |text: &String| ["tcp://", "udp://"].iter().any(|one| text.starts_with(one));
            // Compose passes an unset variable as an empty one. Only a protection must not vanish silently.
            let is_unset = |text: &String| {
                text.is_empty()
                    && !crate::access::SECURITY_KEYS.contains(&key.path)
                    && !["prometheus.username", "prometheus.password"].contains(&key.path)
            };
            if let Some(text) = lookup(&name).filter(|text| !is_link(text) && !is_unset(text)) {
                set(root, key.path, value_of(key.shape, &text));
            }
        }
    }
}

/// Parses a YAML boolean or number. Any other input becomes a string, and so does a number whose spelling would change.
#[must_use]
pub fn scalar(text: &str) -> Value {
    match serde_norway::from_str(text) {
        Ok(value @ (Value::Bool(_) | Value::Number(_)))
            if crate::text(&value).as_deref() == Some(text) =>
        {
            value
        }
        _ => Value::String(text.to_owned()),
    }
}

/// Returns the value at `path`, unless it is null or empty.
pub(crate) fn get<'a>(root: &'a Value, path: &str) -> Option<&'a Value> {
    path.split('.')
        .try_fold(root, |value, name| value.get(name))
        .filter(|value| !crate::yaml::is_unset(value))
}

/// Sets the key at `path`, unless the key already has a value.
pub fn set_default(root: &mut Value, path: &str, value: Value) {
    if get(root, path).is_none() {
        set(root, path, value);
    }
}

/// Sets one key and creates missing parent sections.
pub fn set(root: &mut Value, path: &str, value: Value) {
    if !root.is_mapping() {
        *root = Value::Mapping(Mapping::new());
    }
    let Value::Mapping(map) = root else { return };
    match path.split_once('.') {
        None => {
            map.insert(Value::String(path.to_owned()), value);
        }
        Some((section, rest)) => {
            let key = Value::String(section.to_owned());
            let mut inner = map.remove(&key).unwrap_or(Value::Null);
            set(&mut inner, rest, value);
            map.insert(key, inner);
        }
    }
}

fn variable(prefix: &str, path: &str) -> String {
    format!("{prefix}{}", path.replace('.', "_").to_uppercase())
}

/// Returns the ignored key or section that the environment variable `name` sets, if any.
#[must_use]
pub fn ignored_variable(name: &str) -> Option<Ignored> {
    let sets = |path| {
        name.strip_prefix(&variable("LIVEKIT_", path))
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('_'))
    };
    // `LIVEKIT_API_KEY` and `LIVEKIT_API_SECRET` are SDK variables, not keys of the ignored `api`
    // section.
    let (path, because) = keys::ignored().find(|(path, _)| {
        sets(path) && !["LIVEKIT_API_KEY", "LIVEKIT_API_SECRET"].contains(&name)
    })?;
    Some(Ignored::new(path, because))
}

/// Parses the value of an environment variable or flag. Commas separate list items.
#[must_use]
pub fn value_of(shape: Shape, text: &str) -> Value {
    match shape {
        Shape::List => text
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .collect(),
        Shape::Scalar | Shape::Map => scalar(text),
    }
}

/// Name of the environment variable that turns the error for an unknown configuration key into a
/// warning.
pub const LENIENT: &str = "LIVEKIT_DISABLE_STRICT_CONFIG";
