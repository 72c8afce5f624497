//! Tests of files as people save them, and of the settings that `config check` lists.

use super::*;

const KEYS: &str = "keys:\n  main: thirty-two-or-more-letters-of-a-secret\n";

/// Returns a text as editors on Unix and Windows save it.
fn savings(text: &str) -> Vec<Vec<u8>> {
    let windows = text.replace('\n', "\r\n");
    let marked = format!("\u{feff}{windows}");
    let utf16 = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect();
    let wide = [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)];
    let narrow = [
        text.to_owned(),
        format!("\u{feff}{text}"),
        windows,
        marked.clone(),
    ];
    narrow
        .map(String::into_bytes)
        .into_iter()
        .chain(wide)
        .collect()
}

/// Loads a configuration. `OTHER` in it is the path of a second file.
fn load_saved(main: &[u8], other: &[u8]) -> Result<Config, String> {
    let folder = tempfile::tempdir().expect("is writable");
    let [path, other_path] = ["main.yaml", "other"].map(|name| folder.path().join(name));
    std::fs::write(&other_path, other).expect("is writable");
    std::fs::write(&path, main).expect("is writable");
    let name = String::from_utf8_lossy(main).replace("OTHER", &other_path.to_string_lossy());
    if name.contains(&*other_path.to_string_lossy()) {
        std::fs::write(&path, name).expect("is writable");
    }
    Config::load_with_defaults(&[], Some(&path), None, &[], |_| None)
        .map_err(|error| error.to_string())
}

fn each(text: &str) -> impl Iterator<Item = Result<Config, String>> {
    savings(text)
        .into_iter()
        .map(|bytes| load_saved(&bytes, b""))
}

#[test]
fn every_spelling_of_a_setting_applies() {
    for settings in [
        "room:\n  auto_create: false\n  max_participants: 7\n",
        "room.auto_create: no\nroom.max_participants: 0x7\n",
        "room.auto_create: Off\nroom:\n  max_participants: '7'\n",
        "room:\n  <<:\n    <<: {auto_create: false, max_participants: 1}\n    max_participants: 7\n",
        "room:\n  max_participants:\t&seven 07\n  empty_timeout: *seven\n  auto_create: !!bool false\n",
    ] {
        for config in each(&format!("{KEYS}{settings}")) {
            let room = config.expect(settings).cluster.room;
            assert_eq!(
                (room.auto_create, room.max_participants),
                (false, 7),
                "{settings}"
            );
        }
    }
}

#[test]
fn secret_that_looks_like_a_number_keeps_its_text() {
    let long = "9876543210".repeat(5);
    for secret in [
        "31415926535897932384626e43",
        "1e999",
        "0xfeedc0de0000",
        "2718281.828459040",
        "0012345678",
        "+1234567",
        "1_234_567",
        "TRUE",
        &long,
        &long[..30],
    ] {
        for text in [
            format!("keys:\n  a:\t{secret}\n"),
            format!("keys: {{ a: {secret} }}\n"),
        ] {
            for config in each(&text) {
                assert_eq!(config.expect(&text).secret_of("a"), Some(secret));
            }
        }
    }
}

#[test]
fn files_that_a_configuration_names_are_read_alike() {
    for bytes in savings("one: the-first-secret\ntwo: the-second-secret\n") {
        let pairs = load_saved(b"key_file: OTHER", &bytes)
            .expect("is valid")
            .key_pairs();
        let expected = [("one", "the-first-secret"), ("two", "the-second-secret")];
        assert_eq!(
            pairs,
            expected.map(|(key, secret)| (key.into(), secret.into()))
        );
    }
    let from_files = savings("an-admin-token\n")
        .into_iter()
        .map(|bytes| load_saved(b"admin.token_file: OTHER", &bytes));
    for config in from_files.chain(each("admin:\n  token: |\n    an-admin-token\n")) {
        assert_eq!(
            config.expect("is valid").admin_token.expect("is set").0,
            "an-admin-token"
        );
    }
    for bytes in savings("username: anna\ncredential: 00123\n") {
        let text = b"rtc.turn_servers: [{host: a.example, port: 443, credentials_file: OTHER}]";
        let servers = load_saved(text, &bytes)
            .expect("is valid")
            .connectivity
            .ice_servers(&[]);
        assert!(
            matches!(&servers[0].login, Login::Fixed(name, word) if name == "anna" && word == "00123")
        );
    }
}

#[test]
fn values_that_livekit_accepts_have_its_meaning() {
    for config in each("turn: {enabled: true, tcp_port: 443, proxy_protocol: true}\n") {
        let turn = config
            .expect("is valid")
            .connectivity
            .turn
            .expect("is enabled");
        let trusts = |ip: &str| {
            turn.proxies()
                .iter()
                .any(|one| one.contains(ip.parse().expect("an address")))
        };
        assert_eq!(
            ["127.0.0.2", "::1", "10.0.0.1"].map(trusts),
            [true, true, false]
        );
    }
    for config in each("webhook.urls: ['http://a.example/new caf\u{e9}?a=%20']\n") {
        let all = config.expect("is valid").services.webhooks.all;
        assert_eq!(
            all.first().expect("has one").receiver.url,
            "http://a.example/new%20caf%C3%A9?a=%20"
        );
    }
    let ignored = each("port: 1\n---\nport: 2\n")
        .next()
        .expect("has one")
        .expect("is valid")
        .ignored;
    assert!(ignored[0].because.contains("first YAML document"));
}

#[test]
fn mistake_is_refused_with_its_file_its_line_and_its_cause() {
    for (settings, line, cause) in [
        ("admin:\n  token: ${ADMIN_TOKEN}\n", 4, "does not expand"),
        ("  more: ${API_SECRET}\n", 3, "does not expand"),
        (
            "cluster.secret: ${A_LONG_CLUSTER_SECRET}\n",
            3,
            "does not expand",
        ),
        ("webhook:\n  urls: http://a.example\n", 4, "must be a list"),
        ("rtc:\n  udp_port: many\n", 4, "`rtc.udp_port`"),
        ("room:\n  auto_create: ''\n", 4, "empty text"),
        (
            "room.room_configurations:\n  small:\n    max_participant: 2\n",
            5,
            "small.max_participant`",
        ),
        (
            "room.room_configurations:\n  a:\n    agents: [{agent_nam: b}]\n",
            5,
            "agents.agent_nam`",
        ),
        (
            "room.auto_creat: false\n",
            3,
            "did you mean `room.auto_create`",
        ),
        (
            "room: {auto_create: true}\nroom.auto_create: false\n",
            4,
            "set twice",
        ),
        ("port: 1\nport: 2\n", 4, "duplicate"),
        ("room:\n\tauto_create: false\n", 4, "tab"),
        (
            "room:\n\u{a0}\u{a0}auto_create: false\n",
            4,
            "no-break space",
        ),
        ("room:\n  auto_create:\u{a0}false\n", 4, "no-break space"),
    ] {
        for result in each(&format!("{KEYS}{settings}")) {
            let error = result.expect_err(settings);
            for part in ["main.yaml", &format!("line {line}"), cause] {
                assert!(error.contains(part), "{settings}: {error}");
            }
            assert!(!error.contains("thirty-two"), "{error}");
        }
    }
    let latin = load_saved(b"port: 1\nregion: k\xf6ln\n", b"").expect_err("is Latin-1");
    assert!(latin.contains("main.yaml: line 2 is not UTF-8"), "{latin}");
    let variable = |name: &str| (name == "LIVEKIT_KEYS").then(|| "key:secret".to_owned());
    let error =
        Config::load_with_defaults(&[], None, None, &[], variable).expect_err("lacks a space");
    let error = error.to_string();
    assert!(
        error.starts_with("LIVEKIT_KEYS") && error.contains("a space after the colon"),
        "{error}"
    );
}

#[test]
fn file_that_is_too_large_or_expands_too_far_is_refused() {
    let mut nested = "a0: &a0 [x, x]\n".to_owned();
    for level in 1..40 {
        nested += &format!("a{level}: &a{level} [*a{0}, *a{0}]\n", level - 1);
    }
    let repeated = format!("a: &a {}\nb: [{}]\n", "x".repeat(1 << 20), "*a,".repeat(90));
    for text in [nested, repeated, "#".repeat((16 << 20) + 1)] {
        let error = load_saved(text.as_bytes(), b"").expect_err("is too large");
        assert!(error.contains("16 MiB"), "{error}");
    }
}

#[test]
fn misspelled_variable_is_refused_but_those_of_other_programs_are_not() {
    for (name, nearest) in [
        ("FLOTILLA_ADMIN_TOKN", "FLOTILLA_ADMIN_TOKEN"),
        ("FLOTILLA_ROOM_AUTOCREATE", "FLOTILLA_ROOM_AUTO_CREATE"),
        ("FLOTILLA_CLUSTR_SECRET", "FLOTILLA_CLUSTER_SECRET"),
        ("FLOTILLA_PROT", "FLOTILLA_PORT"),
    ] {
        let error = strict::check_variable(name, "1")
            .expect_err(name)
            .to_string();
        assert!(error.ends_with(&format!("{nearest}?")), "{error}");
    }
    for name in [
        "HOME",
        "BIN",
        "VERSION",
        "ADMIN_ADDRESS",
        "RTC_UDP_PORT",
        "TURN_SERVICE_HOST",
        "TURN_PORT_443_TCP_ADDR",
    ] {
        strict::check_variable(&format!("FLOTILLA_{name}"), "1").expect(name);
    }
    strict::check_variable("FLOTILLA_TURN_PORT", "tcp://10.0.0.1:443").expect("is a Service");
}

#[test]
fn settings_that_differ_from_their_defaults_are_listed_with_their_sources_and_without_secrets() {
    let text = "keys: {main: hush-hush-hush}\nport: 7880\ndrain.timeout: 0.5m\nroom:\n  auto_create: no\n\
        admin.token: hush-hush-hush\nwebhook.urls: ['https://me:hush@a.example/hush']\n\
        rtc.turn_servers: [{host: t.example, port: 1, secret: hush}]\n\
        room.room_configurations: {small: {metadata: hush}}\nregion: file\n";
    let variable = |name: &str| (name == "FLOTILLA_REGION").then(|| "fra".to_owned());
    let flags = [("rtc.tcp_port", Value::Integer(443))];
    let defaults = [("demo.enabled", Value::Bool(true))];
    let config = Config::load_with_defaults(&defaults, None, Some(text), &flags, variable)
        .expect("is valid");
    let lines = config.settings.iter().map(|one| {
        one.to_string()
            .replace("the configuration given as text, ", "")
    });
    assert_eq!(
        BTreeSet::from_iter(lines),
        [
            "keys: [main] (line 1)",
            "room.auto_create: no (line 5)",
            "admin.token: hidden (line 6)",
            "webhook.urls: [https://a.example/…] (line 7)",
            "rtc.turn_servers: [{host: t.example, port: 1, secret: hidden}] (line 8)",
            "room.room_configurations: [small] (line 9)",
            "region: fra (FLOTILLA_REGION)",
            "rtc.tcp_port: 443 (command line)",
        ]
        .map(String::from)
        .into()
    );
}

#[test]
fn secret_with_a_slip_in_braces_is_refused_and_not_shown() {
    for text in [
        "admin: {token:hush-hush-hush}",
        "rtc.turn_servers: [{host: a, port: 1, username: u, credential:hush}]",
        "rtc.turn_servers: [{host: a, port: 1, username: u, credential: one,hush}]",
    ] {
        let error = load_saved(text.as_bytes(), b"").expect_err(text);
        assert!(
            error.contains("a space after") && !error.contains("hush"),
            "{error}"
        );
    }
}

#[test]
fn preset_takes_every_spelling_of_booleans_and_numbers() {
    let preset = |text: &str| {
        let config = load(&format!("room.room_configurations: {{a: {{{text}}}}}")).expect(text);
        format!("{:?}", config.services.room_presets)
    };
    assert_eq!(
        preset("sync_streams: True, max_participants: 0x10, empty_timeout: 1e+03, metadata: 007"),
        preset("sync_streams: true, max_participants: 16, empty_timeout: 1000, metadata: '007'")
    );
}

#[test]
fn hashed_cluster_name_has_the_quotes_that_yaml_needs() {
    for name in [
        "prod",
        "prod-2",
        "it's",
        "'Prod #2'",
        "'a: b'",
        "'True'",
        "'0x10'",
        "'12'",
        "'@it''s'",
    ] {
        let lines = load(&format!("cluster.name: {name}"))
            .expect(name)
            .cluster
            .describe();
        assert_eq!(lines[0], format!("cluster.name: {name}"));
    }
}

#[test]
fn wrong_secret_in_a_file_names_that_file() {
    for (key, content, cause) in [
        ("cluster.secret_file", "", "at least 16"),
        ("admin.token_file", "# ours\nan-admin-token", "one line"),
    ] {
        let text = format!("{key}: OTHER");
        let error = load_saved(text.as_bytes(), content.as_bytes()).expect_err(key);
        assert!(
            error.contains("/other: ") && error.contains(cause),
            "{error}"
        );
    }
}
