//! Tests of the configuration: keys, values, environment, hash.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use flotilla_signal::ice_servers::Login;

use super::{Config, ConfigError, Value, keys, strict, value, yaml};

mod files;

fn load(text: &str) -> Result<Config, ConfigError> {
    Config::load(None, Some(text), &[], |_| None)
}

#[test]
fn livekit_config_loads_and_reports_ignored_keys() {
    let config = load(
        "port: 7880\nbind_addresses: ['']\nrtc:\n  udp_port: 7882-7892\n  tcp_port: 7881\n  use_external_ip: false\nredis:\n  address: localhost:6379\nkeys:\n  key1: secret1\n  key2: 424242\nlogging:\n  level: info\n  pion_level: error\nroom:\n  auto_create: false\n",
    )
    .expect("valid");
    assert_eq!(config.udp_port, 7882);
    assert!(!config.cluster.room.auto_create);
    assert_eq!(config.keys[0].key, "key1");
    assert_eq!(config.secret_of("key2"), Some("424242"));
    let ignored: Vec<_> = config.ignored.iter().map(|i| i.path.as_str()).collect();
    assert_eq!(ignored, ["logging.pion_level"]);
}

#[test]
fn unknown_key_error_suggests_a_similar_key() {
    for (text, path, expected) in [
        ("rtc:\n  udp_prot: 1\n", "rtc.udp_prot", "rtc.udp_port"),
        ("prot: 1\n", "prot", "port"),
        (
            "cluster:\n  heartbeet: 1s\n",
            "cluster.heartbeet",
            "cluster.heartbeat",
        ),
        ("node_id: 3\n", "node_id", "cluster.node_id"),
        ("seeds: []\n", "seeds", "cluster.seeds"),
    ] {
        match load(text) {
            Err(ConfigError::UnknownKey {
                path: named,
                nearest,
            }) => {
                assert_eq!(named, path);
                assert_eq!(nearest.as_deref(), Some(expected));
            }
            other => panic!("{text}: {other:?}"),
        }
    }
    let far = load("zzzzqqq: 1\n").expect_err("unknown").to_string();
    assert!(
        far.contains("`zzzzqqq`") && far.contains("docs/config.md"),
        "{far}"
    );
}

#[test]
fn invalid_value_is_reported_with_its_config_key() {
    for (text, part) in [
        (
            "port: many\n",
            "`port`: must be a whole number from 0 to 65535",
        ),
        ("development: 3\n", "`development`: must be true or false"),
        (
            "cluster:\n  previous_secrets: 3\n",
            "secrets`: must be a list",
        ),
        ("room:\n  enabled_codecs: [vp8]\n", "must be a map of keys"),
        ("rtc:\n  shards: 0\n", "`rtc.shards`"),
        ("rtc:\n  udp_port: 70000\n", "`rtc.udp_port`"),
        ("cluster:\n  voters: 2\n", "1, 3, 5 or 7"),
        ("cluster:\n  heartbeat: 50\n", "`cluster.heartbeat`"),
        ("cluster:\n  heartbeat: 100ms\n", "twice"),
        ("cluster:\n  secret: short\n", "16 characters"),
        ("cluster:\n  bind: nowhere\n", "address:port"),
        ("cluster: 7\n", "`cluster`"),
        ("- a\n- b\n", "map of keys"),
        ("admin:\n  tls:\n    cert_file: a\n", "`admin.tls`"),
        ("signal:\n  ping_timeout: 1\n", "ping_interval"),
    ] {
        let error = load(text).expect_err(text).to_string();
        assert!(error.contains(part), "{text}: {error}");
    }
}

#[test]
fn empty_weak_or_incomplete_credentials_are_refused() {
    for (text, parts) in [
        ("admin:\n  token: ''\n", ["`admin.token`", "remove the key"]),
        (
            "admin:\n  token: '  '\n",
            ["`admin.token`", "remove the key"],
        ),
        ("admin:\n  token:\n", ["`admin.token`", "remove the key"]),
        ("admin:\n  token: x\n", ["`admin.token`", "8 characters"]),
        (
            "admin:\n  token_file: ''\n",
            ["`admin.token_file`", "remove the key"],
        ),
        (
            "cluster:\n  secret: ''\n",
            ["`cluster.secret`", "remove the key"],
        ),
        (
            "prometheus:\n  password: hush\n",
            ["`prometheus.username`", "prometheus.password is set"],
        ),
        (
            "prometheus:\n  username: me\n",
            ["`prometheus.password`", "prometheus.username is set"],
        ),
        (
            "prometheus:\n  username: me\n  password:\n",
            ["`prometheus.password`", "is missing"],
        ),
        ("keys:\n  one: x\n", ["API key `one`", "at least 6"]),
        ("keys:\n  one: ''\n", ["`keys`", "must read"]),
        (
            "demo:\n  allow_kill: true\n",
            ["`demo.allow_kill`", "demo.enabled"],
        ),
    ] {
        let refused = load(text).expect_err(text).to_string();
        for part in parts {
            assert!(refused.contains(part), "{text}: {refused}");
        }
    }
    let empty = |name: &str| (name == "FLOTILLA_ADMIN_TOKEN").then(String::new);
    let refused = Config::load(None, None, &[], empty).expect_err("an empty variable");
    assert!(refused.to_string().contains("`admin.token`"), "{refused}");
}

#[test]
fn short_api_secrets_need_development_mode_or_private_addresses() {
    let public: IpAddr = "1.2.3.4".parse().expect("is an address");
    let private = [
        "10.0.0.1",
        "127.0.0.1",
        "100.64.1.2",
        "192.0.2.2",
        "fd00::1",
        "::ffff:192.168.1.1",
    ]
    .map(|address| address.parse::<IpAddr>().expect("is an address"));
    let short = load("keys:\n  devkey: secret\n").expect("valid");
    short.check_public(&private).expect("is private");
    let refused = short
        .check_public(&[private[0], public])
        .expect_err("is public");
    assert!(
        refused.to_string().contains("API key `devkey`"),
        "{refused}"
    );
    for text in [
        "development: true\nkeys:\n  any: x\n",
        "keys:\n  any: sixteen-letters-\n",
    ] {
        let config = load(text).expect(text);
        config.check_public(&[public]).expect(text);
    }
}

#[test]
fn weak_secret_gets_a_warning_except_in_a_local_demo() {
    for (settings, is_weak) in [
        ("", true),
        ("demo:\n  enabled: true\n", true),
        ("bind_addresses: [127.0.0.1]\n", true),
        (
            "demo:\n  enabled: true\nbind_addresses: [127.0.0.1]\n",
            false,
        ),
    ] {
        let config = load(&format!("{settings}keys:\n  devkey: secret\n")).expect(settings);
        assert_eq!(config.weak_secret().is_some(), is_weak, "{settings}");
    }
}

#[test]
fn per_node_limits_are_validated_and_do_not_affect_the_config_hash() {
    let config = load(
        "limit:\n  max_connections: 5\n  proxy_addresses: [10.0.0.0/8, '::1']\n  request_timeout: 3s\n",
    )
    .expect("valid");
    assert_eq!(config.limit.max_connections, 5);
    assert_eq!(config.limit.request_timeout, Duration::from_secs(3));
    assert_eq!(config.limit.proxy_addresses.len(), 2);
    let base = load("").expect("valid").cluster.hash();
    assert_eq!(config.cluster.hash(), base);
    for (text, part) in [
        ("limit:\n  proxy_addresses: [nginx]\n", "`nginx`"),
        ("limit:\n  read_timeout: 10ms\n", "`limit.read_timeout`"),
        ("limit:\n  max_connections: -1\n", "`limit.max_connections`"),
    ] {
        let refused = load(text).expect_err(text).to_string();
        assert!(refused.contains(part), "{text}: {refused}");
    }
}

#[test]
fn environment_overrides_file_and_flags_override_environment() {
    let environment = |name: &str| match name {
        "LIVEKIT_PORT" => Some("1000".to_owned()),
        "FLOTILLA_PORT" => Some("2000".to_owned()),
        "LIVEKIT_KEYS" => Some("a: secret-a\nc: secret-c".to_owned()),
        "FLOTILLA_CLUSTER_NODE_ID" => Some("7".to_owned()),
        _ => None,
    };
    let config =
        Config::load(None, Some("port: 1\nkeys:\n  x: y\n"), &[], environment).expect("valid");
    assert_eq!((config.port, config.node_id), (2000, 7));
    assert_eq!(config.secret_of("c"), Some("secret-c"));
    assert_eq!(config.secret_of("x"), None);
    let overridden = [("port", Value::scalar("3000"))];
    let config = Config::load(None, None, &overridden, environment).expect("valid");
    assert_eq!(config.port, 3000);
}

#[test]
fn config_hash_covers_only_cluster_wide_settings() {
    let base = load("").expect("valid").cluster.hash();
    assert_eq!(
        base,
        load("port: 99\nlimit:\n  num_participants: 3\n")
            .expect("valid")
            .cluster
            .hash()
    );
    for text in ["cluster:\n  voters: 5\n", "room:\n  empty_timeout: 1\n"] {
        assert_ne!(base, load(text).expect("valid").cluster.hash(), "{text}");
    }
}

#[test]
fn supported_config_keys_are_unique_and_absent_from_the_ignore_list() {
    let mut seen = BTreeSet::new();
    for key in keys::all() {
        assert!(seen.insert(key.path), "{} twice", key.path);
        assert!(
            keys::ignored().all(|(path, _)| path != key.path),
            "{} is also ignored",
            key.path
        );
    }
}

#[test]
fn every_documented_config_key_is_parsed() {
    // Set each configuration key to an invalid value. Loading must fail, which proves that the key
    // is parsed.
    for key in keys::all().filter(|key| key.path != "keys") {
        let text = format!("{}: {{a: [b]}}", key.path);
        assert!(load(&text).is_err(), "{} is not read", key.path);
    }
}

#[test]
fn documented_defaults_equal_real_defaults() {
    // TLS and TURN are enabled, so that their defaults take effect.
    let base = "{tls: {cert_file: a, key_file: b}, turn: {enabled: true, tls_port: 1, domain: a.org}, worker_bus: {password: sixteen-or-more-letters}}";
    let describe = |path: &str, value: Option<Value>| {
        let overrides = Vec::from_iter(value.map(|value| (path, value)));
        let base = (path != "turn.enabled").then_some(base);
        let config = Config::load(None, base, &overrides, |_| None).expect(path);
        let net = &config.connectivity;
        // Some defaults are not stored in `Config`. For those keys, compute the effective value.
        match path {
            "rtc.tcp_port" => net.tcp_port.unwrap_or(crate::ICE_TCP_PORT).to_string(),
            "turn.public_tls_port" => net.ice_servers(&[])[0].urls.concat(),
            "turn.ttl_seconds" => match net.ice_servers(&[])[0].login {
                Login::Embedded(ttl) => format!("{ttl:?}"),
                _ => panic!("the embedded server comes first"),
            },
            "turn.per_user_relay_allocation_limit" => net
                .turn
                .as_ref()
                .expect("enabled")
                .per_participant()
                .to_string(),
            _ => format!("{config:?}"),
        }
    };
    let mut checked = 0;
    for key in keys::all() {
        // Compare only documented defaults that start with a literal value. Skip prose such as
        // "none", and `[::]`, which depends on the host.
        let word = key
            .default
            .split([' ', ','])
            .next()
            .unwrap_or_default()
            .trim_start_matches("[::]");
        if word.starts_with(|c: char| c.is_alphabetic() || c == '`')
            && word.parse::<bool>().is_err()
        {
            continue;
        }
        let value = yaml::parse("", word).expect(key.path).root;
        assert_eq!(
            describe(key.path, Some(value)),
            describe(key.path, None),
            "{}",
            key.path
        );
        checked += 1;
    }
    assert!(checked > 70, "only {checked} defaults are literals");
}

#[test]
fn durations_are_parsed_in_golang_syntax() {
    for (text, expected) in [
        ("50ms", Some(50)),
        ("1.5s", Some(1500)),
        ("1h30m", Some(5_400_000)),
        ("5", None),
        ("", None),
        ("s", None),
        ("5 parsecs", None),
    ] {
        assert_eq!(
            value::parse_duration(text),
            expected.map(Duration::from_millis),
            "{text}"
        );
    }
}

/// Returns the table rows of `docs/limits.md`, without headers.
fn table_of_limits() -> Vec<String> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/limits.md");
    let page = std::fs::read_to_string(path).expect("is readable");
    let rows = page
        .lines()
        .filter(|line| line.starts_with("| ") && !line.starts_with("| limit |"));
    rows.map(str::to_owned).collect()
}

/// Concatenates all Rust sources in a directory, except tests.
fn sources(folder: &Path) -> String {
    let mut all = String::new();
    for entry in std::fs::read_dir(folder).expect("is readable") {
        let path = entry.expect("is readable").path();
        if path.file_stem().is_some_and(|name| name == "tests") {
            continue;
        }
        if path.is_dir() {
            all += &sources(&path);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            all += &std::fs::read_to_string(&path).expect("is readable");
        }
    }
    all
}

/// Returns the backticked key and metric names in `row`, without metric labels.
fn names(row: &str) -> Vec<&str> {
    let quoted = row.split('`').skip(1).step_by(2);
    quoted
        .map(|name| name.split('{').next().unwrap_or(name))
        .collect()
}

#[test]
fn documented_limits_match_the_config_keys_and_metric_names() {
    let rows = table_of_limits();
    let named: BTreeSet<&str> = rows.iter().flat_map(|row| names(row)).collect();
    for key in keys::all().filter(|key| key.path.starts_with("limit.")) {
        assert!(named.contains(key.path), "{} is not in the table", key.path);
    }
    let metrics = concat!(
        include_str!("../node/telemetry.rs"),
        include_str!("../node/telemetry/audience.rs"),
        include_str!("../node/telemetry/media.rs"),
        include_str!("../node/telemetry/services.rs")
    );
    let folder = |name| Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name);
    let sources = ["net", "node", "signal", "media"].map(|name| sources(&folder(name)));
    for row in &rows {
        let cells: Vec<&str> = row.split(" | ").collect();
        assert_eq!(cells.len(), 4, "{row}");
        for key in names(cells[1]) {
            let is_key = keys::all().any(|known| known.path == key);
            assert!(is_key, "`{key}` is no configuration key: {row}");
        }
        for metric in names(cells[2]) {
            let quoted = format!("\"{metric}\"");
            assert!(metrics.contains(&quoted), "`{metric}` is no metric: {row}");
        }
        for label in cells[2].split("=\"").skip(1) {
            let quoted = format!("\"{}\"", label.split('"').next().unwrap_or_default());
            let is_label = sources.iter().any(|sources| sources.contains(&quoted));
            assert!(is_label, "{quoted} labels no metric: {row}");
        }
    }
}

#[test]
fn livekit_migration_guide_lists_the_keys_without_effect() {
    let all = super::reference::livekit_table();
    assert!(!all.contains("unknown"), "{all}");
    let mut groups = std::collections::BTreeMap::<&str, Vec<&str>>::new();
    for row in all.lines() {
        if let Some((key, reason)) = row.trim_matches(['|', ' ']).split_once(" | no effect: ") {
            groups.entry(reason).or_default().push(key);
        }
    }
    let rows: Vec<_> = groups
        .iter()
        .map(|(reason, keys)| format!("| {} | {reason} |", keys.join(", ")))
        .collect();
    let table = format!("| keys | reason |\n|---|---|\n{}\n", rows.join("\n"));
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/migrating-from-livekit.md");
    let page = std::fs::read_to_string(&path).expect("is readable");
    let marker = "<!-- A test generates the rest of this page. -->\n\n";
    let (guide, stored) = page.split_once(marker).expect("has the marker");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, format!("{guide}{marker}{table}")).expect("is writable");
    } else {
        assert!(stored == table, "run this test with UPDATE_DOCS=1");
    }
}

#[test]
fn commented_configuration_has_only_keys_with_an_effect() {
    let sample = include_str!("../../deploy/flotilla.yaml");
    // Enable the optional settings too. Their lines have a key of lowercase letters after `# `.
    let is_key = |text: &str| {
        let mut letters = text.trim_start().chars();
        letters.all(|letter| letter.is_ascii_lowercase() || "_3".contains(letter))
    };
    let enabled: Vec<_> = sample
        .lines()
        .map(|line| match line.replacen("# ", "", 1) {
            bare if bare.split_once(':').is_some_and(|(key, _)| is_key(key)) => bare,
            _ => line.to_owned(),
        })
        .collect();
    for text in [sample, &enabled.join("\n")] {
        let root = yaml::parse("the sample", text).expect("is YAML").root;
        assert!(strict::check(&root, true).expect("is known").is_empty());
    }
}

#[test]
fn env_vars_set_list_values_and_unsupported_env_vars_are_reported() {
    let variables = [
        (
            "LIVEKIT_WEBHOOK_URLS",
            "https://a.example, https://b.example",
        ),
        ("REDIS_HOST", "redis:6379"),
        (strict::LENIENT, "true"),
    ];
    let lookup = |name: &str| {
        variables
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| (*value).to_owned())
    };
    let config = Config::load(None, Some("news: 1"), &[], lookup).expect("is valid");
    assert_eq!(config.services.webhooks.all.len(), 2);
    assert!(config.ignored.iter().map(|key| &key.path).eq(["news"]));
    assert!(
        matches!(config.bus, Some(crate::BusConfig::Redis(redis)) if redis.addresses == ["redis:6379"])
    );
    let named = [
        "LIVEKIT_AUDIO_ACTIVE_LEVEL",
        "LIVEKIT_API_KEY",
        "LIVEKIT_PORT",
    ]
    .map(|name| Some(strict::ignored_variable(name)?.path));
    assert_eq!(named, [Some("audio".to_owned()), None, None]);
}

#[test]
fn limits_accept_the_number_formats_of_livekit_files() {
    for (text, expected) in [("-1", 0), ("1_000", 1000), ("1.5e3", 1500), ("7", 7)] {
        let config = load(&format!("limit: {{bytes_per_sec: {text}}}")).expect(text);
        assert_eq!(config.limit.bytes_per_sec, expected);
    }
    assert!(load("limit: {num_tracks: many}").is_err());
}

#[test]
fn deprecated_room_limits_override_the_limit_section_unless_zero() {
    let text = "limit: {max_metadata_size: 1, max_room_name_length: 2}\nroom: {max_metadata_size: 3, max_room_name_length: 0}";
    let limit = load(text).expect("valid").cluster.limit;
    assert_eq!(
        (limit.max_metadata_size, limit.max_room_name_length),
        (3, 2)
    );
}

#[test]
fn unsupported_codecs_are_skipped_without_disabling_their_media_kind() {
    for (listed, expected, warnings) in [
        ("{mime: video/theora}, {mime: video/av1}", "video/av1", 1),
        (
            "{mime: video/H263}, {mime: audio/G722}",
            "video/VP8 audio/opus",
            2,
        ),
        ("{mime: audio/opus}, {mime: video/rtx}", "audio/opus", 0),
    ] {
        let config = load(&format!("room: {{enabled_codecs: [{listed}]}}")).expect(listed);
        let enabled = config.enabled_codecs.iter().flatten();
        let mimes: Vec<_> = enabled.map(|codec| codec.mime.as_str()).collect();
        assert_eq!(mimes.join(" "), expected);
        assert_eq!(config.ignored.len(), warnings);
    }
}

#[test]
fn settings_are_described_by_their_keys() {
    let lines = load("room: { empty_timeout: 7 }")
        .expect("is valid")
        .cluster
        .describe();
    let keys: Vec<_> = keys::all().map(|key| key.path).collect();
    for line in &lines {
        assert!(
            keys.iter().any(|key| line.starts_with(&format!("{key}: "))),
            "{line}"
        );
    }
    for line in [
        "cluster.voters: 3",
        "room.empty_timeout: 7",
        "cluster.heartbeat: 50ms",
        "room.playout_delay.min: 0",
        "room.sync_streams: false",
    ] {
        assert!(lines.iter().any(|one| one == line), "{lines:?}");
    }
}
