//! Gives a single node's configuration the meaning that it has for `livekit-server`.
//!
//! A configuration without a cluster secret and without seeds may be LiveKit's, unchanged. It gets LiveKit's
//! defaults, and a value that LiveKit starts with causes at most a warning. See `docs/migrating-from-livekit.md`.

use flotilla_net::interfaces::wildcard;

use crate::strict::Ignored;
use crate::{Config, ConfigError, Value};

/// Keys whose values LiveKit does not check at its start. None of them restricts access.
const UNCHECKED: [&str; 7] = [
    "rtc.node_ip",
    "rtc.port_range_start",
    "rtc.force_tcp",
    "rtc.stun_servers",
    "rtc.turn_servers",
    "webhook.urls",
    "webhook.api_key",
];

pub(crate) fn is_single(root: &Value) -> bool {
    let is_given = |path| {
        root.get(path)
            .is_some_and(|value| *value != Value::List(Vec::new()))
    };
    !["cluster.secret", "cluster.secret_file", "cluster.seeds"]
        .into_iter()
        .any(is_given)
}

pub(crate) fn load(mut root: Value, mut ignored: Vec<Ignored>) -> Result<Config, ConfigError> {
    for section in ["limit", "room", "rtc", "turn"] {
        root.get_mut(section)
            .into_iter()
            .for_each(clear_negative_numbers);
    }
    select_keys(&mut root, &mut ignored);
    if root
        .get("turn.enabled")
        .is_none_or(|value| value.boolean() == Some(false))
    {
        root.set("turn", Value::Null);
    }
    loop {
        select_udp_ports(&mut root);
        match Config::from_tree(&root, ignored.clone(), true) {
            Ok(mut config) => {
                // Go's listener on 0.0.0.0 accepts IPv6 too, and health checks of `localhost` rely on it.
                if config.bind_addresses.iter().any(|ip| ip.is_unspecified()) {
                    config.bind_addresses.clear();
                }
                // LiveKit's `bind_addresses` are for HTTP alone, so a proxy on loopback does not hide the media.
                if root.get("rtc.bind_address").is_none()
                    && (config.bind_addresses.is_empty() || !has_media_on_an_http_port(&config))
                {
                    config.media_ips = vec![wildcard()];
                }
                return Ok(config);
            }
            Err(error) => ignored.push(remove_unusable(&mut root, &error).ok_or(error)?),
        }
    }
}

/// Services that share a port must bind the same addresses. LiveKit cannot share one.
fn has_media_on_an_http_port(config: &Config) -> bool {
    let settings = &config.connectivity;
    let turn = settings.turn.iter();
    turn.flat_map(|turn| [turn.tcp_port, turn.tls_port])
        .chain(settings.tcp_port)
        .any(|port| port != 0 && [config.port, settings.tls_port].contains(&port))
}

/// LiveKit's limits and lifetimes are signed, and a negative one means the same as 0.
fn clear_negative_numbers(value: &mut Value) {
    match value {
        Value::Map(map) => map.values_mut().for_each(clear_negative_numbers),
        Value::List(list) => list.iter_mut().for_each(clear_negative_numbers),
        Value::Integer(number) => *number = 0.max(*number),
        _ => {}
    }
}

fn select_keys(root: &mut Value, ignored: &mut Vec<Ignored>) {
    let has_file = root.get("key_file").is_some();
    let Some(Value::Map(keys)) = root.get_mut("keys") else {
        return;
    };
    let count = keys.len();
    // Placeholders beside a key file must not become valid keys.
    keys.retain(|key, secret| !has_file && !key.is_empty() && !secret.is_unset());
    if keys.len() < count {
        ignored.push(Ignored::new(
            "keys",
            if has_file {
                "key_file replaces them"
            } else {
                "an entry lacks its key or its secret"
            },
        ));
    }
}

/// Without any setting, the firewall has LiveKit's default range open.
fn select_udp_ports(root: &mut Value) {
    let is_given = |path| {
        root.get(path)
            .is_some_and(|value| value.whole_number() != Some(0))
    };
    if !is_given("rtc.udp_port")
        && !is_given("rtc.port_range_start")
        && root.get("development").and_then(Value::boolean) != Some(true)
    {
        root.set("rtc.port_range_start", Value::Integer(50_000));
        root.set("rtc.port_range_end", Value::Integer(60_000));
    }
}

/// Removes the value that has caused `error`, if LiveKit starts with it. A list keeps its other entries.
fn remove_unusable(root: &mut Value, error: &ConfigError) -> Option<Ignored> {
    let ConfigError::Value { path, reason } = error else {
        return None;
    };
    // Another key would sign events that their receiver refuses. LiveKit does not start either.
    let is_needed = path == "webhook.api_key"
        && matches!(root.get("webhook.urls"), Some(Value::List(urls)) if !urls.is_empty());
    // Nor does it start with a value of the wrong type.
    let is_mistyped = ["must be a list", "must be true or false"].contains(&&**reason);
    if is_needed || is_mistyped || !UNCHECKED.contains(&&**path) {
        return None;
    }
    let before = root.clone();
    let mut name = path.clone();
    let mut rest = Value::Null;
    if let Some(Value::List(entries)) = before.get(path) {
        let at = entries.iter().position(|entry| {
            root.set(path, Value::List(vec![entry.clone()]));
            matches!(Config::from_tree(root, Vec::new(), true), Err(ConfigError::Value { path: cause, .. }) if cause == *path)
        })?;
        name = format!("an entry of {path}");
        rest = Value::List([&entries[..at], &entries[at + 1..]].concat());
    }
    root.set(path, rest);
    if path == "rtc.port_range_start" {
        root.set("rtc.port_range_end", Value::Null);
    }
    (*root != before).then(|| Ignored::new(name, reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "\ncluster: {secret: sixteen-or-more-letters}";

    fn load(text: &str) -> Result<Config, ConfigError> {
        Config::load_with_defaults(&[], None, Some(text), &[], |_| None)
    }

    #[test]
    fn value_that_livekit_does_not_check_warns_on_a_single_node_and_fails_in_a_cluster() {
        for (text, key) in [
            ("rtc: {node_ip: host.docker.internal}", "rtc.node_ip"),
            ("rtc: {port_range_start: 40000}", "rtc.port_range_start"),
            (
                "rtc: {udp_port: 7882, port_range_end: 40000}",
                "rtc.port_range_start",
            ),
            ("rtc: {force_tcp: true, tcp_port: 0}", "rtc.force_tcp"),
            (
                "rtc: {stun_servers: ['stun:a.example:3478']}",
                "rtc.stun_servers",
            ),
            (
                "rtc: {turn_servers: [{host: a.example}]}",
                "rtc.turn_servers",
            ),
            ("webhook: {urls: ['${HOOK}']}", "webhook.urls"),
            (
                "keys: {a: a-secret}\nwebhook: {api_key: b, urls: []}",
                "webhook.api_key",
            ),
            ("keys: {a: a-secret, b: }", "keys"),
        ] {
            let ignored = load(text).expect(text).ignored;
            assert!(
                matches!(&ignored[..], [one] if one.path.ends_with(key)),
                "{ignored:?}"
            );
            load(&format!("{text}{CLUSTER}")).expect_err(text);
        }
        let config = load("webhook: {urls: [x, 'http://a.example', '']}").expect("is valid");
        assert_eq!(config.services.webhooks.all.len(), 1);
    }

    #[test]
    fn single_node_keeps_the_refusals_that_protect_it() {
        for text in [
            "room: {auto_create: never}",
            "room: {auto_creat: false}",
            "admin: {token: ''}",
            "cluster: {secret: ''}",
            "prometheus: {username: me, password: ''}",
            "keys: {a: a-secret}\nwebhook: {api_key: b, urls: ['http://a']}",
        ] {
            load(text).expect_err(text);
        }
        for secret in ["x", "change-me-to-a-long-random-secret"] {
            let config = load(&format!("keys: {{a: {secret}}}")).expect(secret);
            config.check_public(&[[10, 0, 0, 1].into()]).expect(secret);
            config
                .check_public(&[[1, 2, 3, 4].into()])
                .expect_err(secret);
        }
    }

    #[test]
    fn single_node_has_the_defaults_of_livekit() {
        for (text, port) in [
            ("", 50000),
            ("rtc: {udp_port: 0}", 50000),
            ("development: yes", 7882),
            (CLUSTER, 7882),
        ] {
            assert_eq!(load(text).expect(text).udp_port, port, "{text}");
        }
        let config = load("bind_addresses: [localhost]").expect("is valid");
        assert!(config.bind_addresses[0].is_loopback() && config.media_ips[0].is_unspecified());
    }

    #[test]
    fn media_on_the_http_port_binds_the_addresses_of_http() {
        let text = "{port: 443, bind_addresses: [192.0.2.1], rtc: {tcp_port: 443}}";
        let config = load(text).expect("is valid");
        assert_eq!(config.media_ips, config.bind_addresses);
    }

    #[test]
    fn relative_folders_are_in_the_volume_of_the_image() {
        let text = Some("recording: {directory: calls}");
        let home = |name: &str| (name == crate::HOME_VARIABLE).then(|| "/volume".to_owned());
        let config = Config::load_with_defaults(&[], None, text, &[], home).expect("is valid");
        assert!(config.data_dir.starts_with("/volume"));
        assert_eq!(
            config.services.recording.directory,
            Some("/volume/calls".into())
        );
    }

    #[test]
    fn scalars_have_the_type_that_their_key_needs() {
        for digits in [32, 64] {
            let secret = "1234".repeat(digits / 4);
            assert_eq!(
                load(&format!("keys:\n  a: {secret} # old"))
                    .expect("is valid")
                    .secret_of("a"),
                Some(&*secret)
            );
        }
        let text = "region: 1\nkey_file: ''\nturn:\nrtc: {<<: {tcp_port: 7_000}, stun_servers: , node_ip: ''}\n\
            room: {auto_create: no, empty_timeout: 1e+06}\nlimit: {max_room_name_length: -1}\n\
            prometheus: {port: 0, username: '', password: ''}\n---\nanother: document";
        let config = load(text).expect("is valid");
        assert_eq!(
            (&*config.region, config.connectivity.tcp_port),
            ("1", Some(7000))
        );
        assert_eq!(
            (
                config.cluster.room.auto_create,
                config.cluster.room.empty_timeout
            ),
            (false, 1_000_000)
        );
        assert_eq!(
            (config.prometheus_port, config.prometheus_auth),
            (None, None)
        );
    }
}
