//! Parsers for durations, IP lists and port ranges.

use std::fmt;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::time::Duration;

use serde::de::{self, Deserialize, Deserializer, Visitor};

/// Rewrites serde's error about a wrong type or range as “must be …”, without Rust's type names.
/// The result omits the value, which may be a secret. Other errors stay as they are.
pub(crate) fn requirement(error: String) -> String {
    let mismatch = error.strip_prefix("invalid ");
    let Some((_, expected)) = mismatch.and_then(|text| text.rsplit_once(", expected ")) else {
        return error;
    };
    let expected = match expected {
        "u16" => "a whole number from 0 to 65535",
        "u32" => "a whole number from 0 to 4294967295",
        "u64" | "usize" => "a whole number, 0 or more",
        "i32" => "a whole number",
        "f64" => "a number",
        "a boolean" => "true or false",
        "a sequence" => "a list",
        other if other.starts_with("struct ") => "a map of keys",
        other => other,
    };
    format!("must be {expected}")
}

/// A duration in Go syntax: `50ms`, `1.5s`, `2m`, `1h30m`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Period(pub(crate) Duration);

impl<'de> Deserialize<'de> for Period {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer).unwrap_or_default();
        parse_duration(&text).map(Self).ok_or_else(|| {
            de::Error::custom(format!(
                "`{text}` is not a duration; write a number with one of the units ms, s, m, h and d, such as 5s"
            ))
        })
    }
}

/// Deserializes a limit as LiveKit's files write it: `1000`, `1_000` or `1e3`. A negative number
/// becomes 0, which disables the limit.
pub(crate) fn limit<'de, D: Deserializer<'de>>(deserializer: D) -> Result<usize, D::Error> {
    f64::deserialize(deserializer)
        .ok()
        .filter(|number| number.is_finite())
        .map(|number| number.max(0.0).ceil() as usize)
        .ok_or_else(|| de::Error::custom("a number is expected"))
}

/// Parses a duration in Go syntax, such as `1h30m`, or with `d` for days. Returns `None` for invalid input.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    let mut rest = text.trim();
    let mut total = 0.0_f64;
    if rest.is_empty() {
        return None;
    }
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let number: f64 = rest[..digits].parse().ok()?;
        rest = &rest[digits..];
        let end = rest
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(rest.len());
        total += number
            * match &rest[..end] {
                "ns" => 1e-9,
                "us" | "µs" => 1e-6,
                "ms" => 1e-3,
                "s" => 1.0,
                "m" => 60.0,
                "h" => 3600.0,
                "d" => 86_400.0,
                _ => return None,
            };
        rest = &rest[end..];
    }
    Duration::try_from_secs_f64(total).ok()
}

/// Deserializes listen addresses as Go reads them. A name means its first IPv4 address.
pub(crate) fn bind_addresses<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<IpAddr>, D::Error> {
    let resolve = |text: &String| {
        let found = (text.trim_matches(['[', ']', ' ']), 0)
            .to_socket_addrs()
            .into_iter()
            .flatten();
        found
            .map(|address| address.ip())
            .min_by_key(IpAddr::is_ipv6)
            .ok_or_else(|| {
                de::Error::custom(format!("`{text}` is not an IP address or a known name"))
            })
    };
    Vec::<String>::deserialize(deserializer)?
        .iter()
        .filter(|text| !text.is_empty())
        .map(resolve)
        .collect()
}

/// Comma-separated IP addresses, LiveKit's syntax for a dual-stack `node_ip`.
#[derive(Default)]
pub(crate) struct IpList(pub(crate) Vec<IpAddr>);

impl<'de> Deserialize<'de> for IpList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
        let parse = |part: &str| {
            part.trim()
                .parse()
                .map_err(|_| de::Error::custom(format!("`{part}` is not an IP address")))
        };
        text.split_terminator(',')
            .map(parse)
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

/// A single port or an inclusive port range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PortRange {
    pub(crate) first: u16,
    pub(crate) last: Option<u16>,
}

impl<'de> Deserialize<'de> for PortRange {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct PortVisitor;
        impl Visitor<'_> for PortVisitor {
            type Value = PortRange;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a port such as 7882, or a range such as \"7882-7885\"")
            }

            fn visit_u64<E: de::Error>(self, port: u64) -> Result<PortRange, E> {
                let first = u16::try_from(port)
                    .map_err(|_| E::custom(format!("{port} is not a port number")))?;
                Ok(PortRange { first, last: None })
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<PortRange, E> {
                let parse = |part: &str| {
                    part.trim()
                        .parse::<u16>()
                        .map_err(|_| E::custom(format!("`{text}` is not a port or a range")))
                };
                match text.split_once('-') {
                    None => Ok(PortRange {
                        first: parse(text)?,
                        last: None,
                    }),
                    Some((first, last)) => Ok(PortRange {
                        first: parse(first)?,
                        last: Some(parse(last)?),
                    }),
                }
            }
        }
        deserializer.deserialize_any(PortVisitor)
    }
}

/// Replaces a leading `~`, and each part of a path that is `$NAME` or `${NAME}`.
pub(crate) fn expand_path(path: &str, environment: impl Fn(&str) -> Option<String>) -> String {
    let expand = |(at, part): (usize, &str)| {
        let name = if (at, part) == (0, "~") {
            Some("HOME")
        } else {
            part.strip_prefix('$')
        };
        name.and_then(|name| environment(name.trim_matches(['{', '}'])))
            .unwrap_or_else(|| part.to_owned())
    };
    path.split('/')
        .enumerate()
        .map(expand)
        .collect::<Vec<_>>()
        .join("/")
}
