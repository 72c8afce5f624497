//! Combines the file, the environment and the command line, and remembers where each setting comes from.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use crate::keys::{self, Key};
use crate::strict::{self, Ignored};
use crate::tree::Value;
use crate::{Config, ConfigError, access, files, parse_duration, yaml};

/// A setting that differs from its default.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Setting {
    /// Dotted path of the key.
    pub path: &'static str,
    /// The value, without secrets.
    pub value: String,
    /// A file and its line, a variable, or the command line.
    pub source: String,
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} ({})", self.path, self.value, self.source)
    }
}

/// The sources of one configuration.
#[derive(Default)]
pub(crate) struct Sources {
    /// The name and the text of the YAML document.
    document: (String, String),
    lines: BTreeMap<String, u64>,
    /// The source of each key that overrides the document.
    overrides: BTreeMap<String, String>,
    /// What the user has set.
    given: Value,
}

impl Sources {
    /// Returns the tree of all sources, and the keys without effect. Precedence, highest first: `overrides`,
    /// the environment, `body` or else `path`, `defaults`.
    pub(crate) fn merge(
        &mut self,
        defaults: &[(&str, Value)],
        (path, body): (Option<&Path>, Option<&str>),
        overrides: &[(&str, Value)],
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<(Value, Vec<Ignored>), ConfigError> {
        self.document = match (path, body.filter(|body| !body.is_empty())) {
            (_, Some(body)) => ("the configuration given as text".into(), body.into()),
            (Some(path), None) => (path.display().to_string(), files::text(path)?),
            (None, None) => Default::default(),
        };
        let document = yaml::parse(&self.document.0, &self.document.1)?;
        self.lines = document.lines;
        let mut root = strict::nest("", document.root)?;
        let is_strict = environment(strict::LENIENT).as_deref() != Some("true");
        // An override could hide a malformed section of the file.
        strict::check(&root, is_strict)?;
        strict::check_not_blank(&root)?;
        let mut others = strict::variables(&environment);
        if let Some(text) = environment("LIVEKIT_KEYS").filter(|text| !text.is_empty()) {
            others.push((
                "keys",
                yaml::parse("LIVEKIT_KEYS", &text)?.root,
                "LIVEKIT_KEYS".into(),
            ));
        }
        let flags = overrides
            .iter()
            .map(|(path, value)| (*path, value.clone(), "command line".into()));
        for (path, value, source) in others.into_iter().chain(flags) {
            root.set(path, value);
            self.overrides.insert(path.to_owned(), source);
        }
        self.given = root.clone();
        for (path, value) in defaults {
            if root.get(path).is_none() {
                root.set(path, value.clone());
            }
        }
        let mut ignored = strict::check(&root, is_strict)?;
        if document.has_more {
            ignored.push(Ignored::new(
                "the text after `---`",
                "only the first YAML document counts",
            ));
        }
        Ok((root, ignored))
    }

    /// Returns the source of the key at `path`, or of its closest section, and its line in the document.
    fn find(&self, path: &str) -> Option<(String, Option<u64>)> {
        let ends = path.match_indices(['.', '[']).map(|(end, _)| end);
        let mut paths = ends.chain([path.len()]).rev().map(|end| &path[..end]);
        paths.find_map(
            |path| match (self.overrides.get(path), self.lines.get(path)) {
                (Some(source), _) => Some((source.clone(), None)),
                (None, line) => {
                    line.map(|line| (format!("{}, line {line}", self.document.0), Some(*line)))
                }
            },
        )
    }

    /// Adds to an error where the offending key stands.
    pub(crate) fn locate(&self, error: ConfigError) -> ConfigError {
        let found = match &error {
            ConfigError::UnknownKey { path, .. } | ConfigError::Value { path, .. } => {
                self.find(path)
            }
            ConfigError::NotAMap => Some((self.document.0.clone(), Some(1))),
            _ => None,
        };
        let Some((place, line)) = found else {
            return error;
        };
        ConfigError::At {
            place,
            error: Box::new(error),
            hint: line.map_or_default(|line| yaml::hint(&self.document.1, Some(line))),
        }
    }

    /// Returns the settings of `config` that differ from their defaults.
    pub(crate) fn settings(&self, config: &Config) -> Vec<Setting> {
        let describe = |key: &'static Key| {
            let is_ignored = config.ignored.iter().any(|one| one.path == key.path);
            let (source, value) = if key.path == "keys" {
                let source = match &config.key_file {
                    Some(path) => path.display().to_string(),
                    None => self.find(key.path)?.0,
                };
                let names = config.keys.iter().map(|one| Value::from(&*one.key));
                (source, Value::List(names.collect()))
            } else if is_ignored {
                return None;
            } else {
                (self.find(key.path)?.0, self.given.get(key.path)?.clone())
            };
            (!is_default(key, &value)).then(|| Setting {
                path: key.path,
                value: show(key.path, &value),
                source,
            })
        };
        keys::all().filter_map(describe).collect()
    }
}

/// A default that depends on other settings is prose, and equals no value.
fn is_default(key: &Key, value: &Value) -> bool {
    let default = Value::from(key.default);
    let duration = |value: &Value| parse_duration(&value.text()?);
    match value {
        Value::List(items) => items.is_empty() && key.default.starts_with(['[', '{']),
        _ if key.kind == "true or false" => value.boolean() == default.boolean(),
        _ if key.kind.starts_with("duration") => duration(value) == duration(&default),
        _ if key.is_text() => value.text() == default.text(),
        _ => value.whole_number().is_some() && value.whole_number() == default.whole_number(),
    }
}

fn show(path: &str, value: &Value) -> String {
    match value {
        _ if access::is_secret(path) => "hidden".into(),
        Value::List(items) => {
            let items: Vec<_> = items.iter().map(|one| show(path, one)).collect();
            format!("[{}]", items.join(", "))
        }
        // A preset can hold a store's credentials under any name.
        Value::Map(map) if path == "room.room_configurations" => show(
            "",
            &Value::List(map.keys().map(|name| name.as_str().into()).collect()),
        ),
        Value::Map(map) => {
            let entries: Vec<_> = map
                .iter()
                .filter(|(_, one)| !one.is_unset())
                .map(|(name, one)| format!("{name}: {}", show(name, one)))
                .collect();
            format!("{{{}}}", entries.join(", "))
        }
        scalar => {
            let text = scalar.text().unwrap_or_default();
            // A URL can have a secret in its login and its query, and that of a webhook also in its path.
            let url = text.parse::<http::Uri>().unwrap_or_default();
            match (url.scheme_str(), url.host()) {
                _ if !text.contains(['@', '?']) && path != "webhook.urls" => {
                    text.escape_debug().to_string()
                }
                (Some(scheme), Some(host)) => format!("{scheme}://{host}/…"),
                _ => "hidden".into(),
            }
        }
    }
}
