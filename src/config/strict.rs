//! Operations on the untyped YAML tree: refuses unknown keys, collects ignored LiveKit keys, and
//! reads environment overrides.

use super::ConfigError;
use super::keys::{self, Shape};
use super::tree::{Map, Value};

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

/// Checks all keys and returns the ignored ones.
///
/// # Errors
/// Returns `UnknownKey` for the first unknown key if `is_strict`, or `NotAMap` if the root is not a
/// map.
pub fn check(root: &Value, is_strict: bool) -> Result<Vec<Ignored>, ConfigError> {
    let mut ignored = Vec::new();
    match root {
        Value::Null => {}
        Value::Map(map) => walk("", map, is_strict, &mut ignored)?,
        _ => return Err(ConfigError::NotAMap),
    }
    Ok(ignored)
}

fn walk(
    prefix: &str,
    map: &Map,
    is_strict: bool,
    ignored: &mut Vec<Ignored>,
) -> Result<(), ConfigError> {
    for (name, value) in map {
        // Without a space after the colon, the value is part of the key. It may be a secret.
        if is_strict && let Some((name, _)) = name.split_once(':') {
            return Err(ConfigError::value(
                &join(prefix, name),
                "needs a space after its colon",
            ));
        }
        let path = join(prefix, name.split_inclusive(':').next().unwrap_or_default());
        if let Some((_, because)) = keys::ignored().find(|(known, _)| *known == path) {
            ignored.push(Ignored::new(path, because));
        } else if keys::all().any(|key| key.path == path) {
            // The key is known. Deserialization checks its type later.
        } else if is_section(&path) {
            match value {
                Value::Map(inner) => walk(&path, inner, is_strict, ignored)?,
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

/// Returns the dotted path of a section's key.
pub(crate) fn join(section: &str, name: &str) -> String {
    if section.is_empty() {
        name.to_owned()
    } else {
        format!("{section}.{name}")
    }
}

/// Moves dotted keys, such as `room.auto_create`, into their sections. `value` is the section at `prefix`.
pub(crate) fn nest(prefix: &str, value: Value) -> Result<Value, ConfigError> {
    let Value::Map(map) = value else {
        return Ok(value);
    };
    let has_keys = |path: &str| {
        is_section(path)
            || keys::all().any(|key| key.path == path && key.shape == Shape::Map)
            || keys::ignored().any(|(known, _)| known == path)
    };
    let mut nested = Value::Map(Map::new());
    for (name, value) in map {
        let (name, value) = match name.split_once('.') {
            Some((head, rest)) if has_keys(&join(prefix, head)) => (
                head.to_owned(),
                Value::Map([(rest.to_owned(), value)].into()),
            ),
            _ => (name, value),
        };
        let path = join(prefix, &name);
        let value = match value {
            Value::Map(_) if is_section(&path) => nest(&path, value)?,
            _ => value,
        };
        combine(prefix, &mut nested, Value::Map([(name, value)].into()))?;
    }
    Ok(nested)
}

fn combine(path: &str, into: &mut Value, value: Value) -> Result<(), ConfigError> {
    match (into, value) {
        (Value::Map(into), Value::Map(map)) => {
            for (name, value) in map {
                match into.get_mut(&name) {
                    Some(known) => combine(&join(path, &name), known, value)?,
                    None => _ = into.insert(name, value),
                }
            }
        }
        (Value::Map(_), Value::Null) => {}
        (into @ Value::Null, value @ Value::Map(_)) => *into = value,
        _ => {
            return Err(ConfigError::value(
                path,
                "is set twice, with dots and in its section: remove one",
            ));
        }
    }
    Ok(())
}

/// Refuses `""` for a key that takes no text, as LiveKit does. It would silently mean the default.
pub(crate) fn check_not_blank(root: &Value) -> Result<(), ConfigError> {
    const SERVER_KEYS: &str =
        "protocol username credential credentials_file secret secret_file ttl host port";
    let is_stray = |(name, value): (&String, &Value)| {
        value.is_unset() && !SERVER_KEYS.split(' ').any(|one| one == name)
    };
    if let Some(Value::List(servers)) = root.get("rtc.turn_servers")
        && servers
            .iter()
            .any(|one| matches!(one, Value::Map(map) if map.iter().any(is_stray)))
    {
        // The word may be part of a secret.
        let reason = "a server has a word without a value: put a space after each colon, and quotes around a text with a comma";
        return Err(ConfigError::value("rtc.turn_servers", reason));
    }
    let is_blank = |key: &&keys::Key| !key.is_text() && root.at(key.path) == Some(&"".into());
    keys::all().find(is_blank).map_or(Ok(()), |key| {
        Err(ConfigError::value(
            key.path,
            format!(
                "is an empty text: write a value ({}), or remove the key",
                key.kind
            ),
        ))
    })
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

/// Returns the keys that the environment sets, each with its value and its variable. `LIVEKIT_RTC_UDP_PORT` and
/// `FLOTILLA_RTC_UDP_PORT` both set `rtc.udp_port`, and the later entry takes precedence.
pub(crate) fn variables<'a>(
    lookup: impl Fn(&str) -> Option<String>,
) -> Vec<(&'a str, Value, String)> {
    let mut found = Vec::new();
    for (name, path) in [
        ("REDIS_HOST", "redis.address"),
        ("REDIS_PASSWORD", "redis.password"),
        ("LIVEKIT_TURN_CERT", "turn.cert_file"),
        ("LIVEKIT_TURN_KEY", "turn.key_file"),
    ] {
        if let Some(text) = lookup(name).filter(|text| !text.is_empty()) {
            found.push((path, Value::Text(text), name.to_owned()));
        }
    }
    for prefix in ["LIVEKIT_", "FLOTILLA_"] {
        for key in keys::all().filter(|key| key.shape != Shape::Map) {
            let name = variable(prefix, key.path);
            // Compose passes an unset variable as an empty one. Only a protection must not vanish silently.
            let is_unset = |text: &String| {
                text.is_empty()
                    && !crate::access::SECURITY_KEYS.contains(&key.path)
                    && !["prometheus.username", "prometheus.password"].contains(&key.path)
            };
            if let Some(text) =
                lookup(&name).filter(|text| !is_service_address(text) && !is_unset(text))
            {
                found.push((key.path, value_of(key.shape, &text), name));
            }
        }
    }
    found
}

/// Refuses a `FLOTILLA_` variable that looks like a setting but is none. Other names with that prefix are common in
/// Compose files and in Kubernetes.
///
/// # Errors
/// The name has a section's prefix, or differs from a setting's by two letters at most.
pub fn check_variable(name: &str, value: &str) -> Result<(), ConfigError> {
    let Some(rest) = name.strip_prefix("FLOTILLA_") else {
        return Ok(());
    };
    let is_link =
        rest.contains("SERVICE_") || rest.split('_').any(|part| part.parse::<u16>().is_ok());
    // A Service named `flotilla-turn` also gets `FLOTILLA_TURN_PORT=tcp://…`. The last name is that of `--address`.
    let is_other = is_link || is_service_address(value) || rest == "ADMIN_ADDRESS";
    let settings = keys::all().filter(|key| key.shape != Shape::Map);
    let distances = settings
        .map(|key| variable("", key.path))
        .map(|known| (strsim::osa_distance(rest, &known), known));
    let Some((distance, nearest)) = distances.min() else {
        return Ok(());
    };
    let is_in_section = rest.split_once('_').is_some_and(|(head, _)| {
        keys::all().any(|key| key.path.starts_with(&format!("{}.", head.to_lowercase())))
    });
    let is_close = distance <= if rest.len() < 8 { 1 } else { 2 };
    if distance == 0 || is_other || !is_in_section && !is_close {
        return Ok(());
    }
    Err(ConfigError::UnknownVariable {
        name: name.to_owned(),
        nearest: format!("FLOTILLA_{nearest}"),
    })
}

/// Kubernetes sets `FLOTILLA_PORT=tcp://…` beside a Service named `flotilla`.
fn is_service_address(value: &str) -> bool {
    ["tcp://", "udp://"]
        .iter()
        .any(|one| value.starts_with(one))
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
        Shape::List => {
            let items = text.split(',').map(str::trim);
            Value::List(
                items
                    .filter(|item| !item.is_empty())
                    .map(Value::from)
                    .collect(),
            )
        }
        Shape::Scalar | Shape::Map => Value::scalar(text),
    }
}

/// Name of the environment variable that turns the error for an unknown configuration key into a
/// warning.
pub const LENIENT: &str = "LIVEKIT_DISABLE_STRICT_CONFIG";
