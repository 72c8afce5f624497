//! Compatibility with the `livekit-server` command line, which has no subcommand and one flag per
//! configuration key.
//!
//! [`translate`] rewrites these arguments before clap parses them.

use std::ffi::OsString;
use std::net::TcpListener;
use std::path::Path;

use clap::CommandFactory as _;
use flotilla_config::strict::Ignored;
use flotilla_config::{BusConfig, Config, HOME_VARIABLE, ICE_TCP_PORT, Secret, Value, keys};
use flotilla_node::data_dir::DataDir;
use flotilla_node::run::BootstrapMode;
use flotilla_node::telemetry;

use super::{Cli, ConfigArgs, print, setting};
use crate::demo::is_tcp_free;

/// `livekit-server` flags and the configuration keys that they set.
const ALIASES: [(&str, &str); 6] = [
    ("redis-host", "redis.address"),
    ("redis-password", "redis.password"),
    ("turn-cert", "turn.cert_file"),
    ("turn-key", "turn.key_file"),
    ("cpuprofile", "debug_handler.cpuprofile"),
    ("memprofile", "debug_handler.memprofile"),
];

/// Variables with which an empty command line starts a node.
const CONFIG_VARIABLES: [&str; 5] = [
    "LIVEKIT_CONFIG",
    "LIVEKIT_CONFIG_FILE",
    "LIVEKIT_KEYS",
    "LIVEKIT_KEY_FILE",
    "LIVEKIT_DEVELOPMENT",
];
/// The longest region name that fits into a Raft group's name.
const REGION_NAME_MAX: usize = 57;
/// The file that the image reads if it gets no arguments.
const IMAGE_CONFIG: &str = "/etc/flotilla/flotilla.yaml";
/// First words of Compose commands. `livekit-server` ignores any word that is no subcommand.
const IGNORED_WORDS: [&str; 5] = ["livekit-server", "livekit", "server", "serve", "run"];

/// Returns this process's arguments in Flotilla's syntax.
pub(super) fn arguments() -> Vec<OsString> {
    let is_set = |name| std::env::var_os(name).is_some();
    let mut line: Vec<_> = std::env::args_os().collect();
    if line.len() == 1 && is_set(HOME_VARIABLE) && Path::new(IMAGE_CONFIG).exists() {
        line.extend(["start", "--config", IMAGE_CONFIG].map(OsString::from));
    }
    translate(line, CONFIG_VARIABLES.into_iter().any(is_set))
}

/// Gives a command line of `livekit-server` its subcommand. Flotilla's own lines stay as they are.
fn add_subcommand(line: &mut Vec<OsString>, has_config: bool) {
    let is_ignored = |word: &OsString| {
        IGNORED_WORDS
            .iter()
            .any(|one| Path::new(word).ends_with(one))
            || word == "start" && line.iter().any(|word| word == "--dev")
    };
    let has_dash = |word: &OsString| word.as_encoded_bytes().starts_with(b"-");
    if line
        .get(1)
        .is_some_and(|first| !has_dash(first) && is_ignored(first))
    {
        line.remove(1);
    }
    if let Some(first) = line.get_mut(1).filter(|first| *first == "-v") {
        *first = "--version".into();
    }
    let is_bare = |first: &OsString| {
        has_dash(first)
            && !["-h", "--help", "-V", "--version"]
                .iter()
                .any(|one| first == one)
    };
    if !line.get(1).map_or(has_config, is_bare) {
        return;
    }
    let mut subcommand = OsString::from("single");
    let mut words = line.split_off(1).into_iter().peekable();
    while let Some(word) = words.next() {
        // Go's flags have one dash or two.
        let flag = word
            .to_str()
            .filter(|word| word.starts_with('-'))
            .map(|word| word.trim_start_matches('-'));
        match flag {
            Some("dev" | "dev=true" | "dev=1") if subcommand == "single" => {
                subcommand = "dev".into()
            }
            Some(
                "dev"
                | "dev=true"
                | "dev=1"
                | "dev=false"
                | "dev=0"
                | "disable-strict-config=false",
            ) => {}
            Some("disable-strict-config" | "disable-strict-config=true") => {
                line.push("--disable-strict-config".into())
            }
            Some(flag) => {
                // Only a flag for a key can be a boolean, which has no value.
                let may_be_boolean = flag.contains(['.', '_']) || flag == "development";
                let is_value = |next: &OsString| {
                    let text = next.to_string_lossy();
                    let is_flag = text.starts_with("--")
                        || may_be_boolean && has_dash(next) && text.parse::<f64>().is_err();
                    !flag.contains('=') && (!is_flag || flag == "config-body")
                };
                let value = words.next_if(is_value);
                let is_empty = value.as_ref().map_or(
                    flag.split_once('=')
                        .is_some_and(|(_, value)| value.is_empty()),
                    |value| value.is_empty(),
                );
                if !is_empty || flag.contains('.') {
                    line.push(format!("--{flag}").into());
                    line.extend(value);
                }
            }
            None if Cli::command().find_subcommand(&word).is_some() && word != "start" => {
                subcommand = word
            }
            None => {}
        }
    }
    line.insert(1, subcommand);
}

/// Rewrites `livekit-server` arguments as `flotilla` arguments. If the environment holds a
/// configuration (`has_config`), an empty command line starts a node.
fn translate(mut line: Vec<OsString>, has_config: bool) -> Vec<OsString> {
    let is_flag = |word: &OsString| word.as_encoded_bytes().starts_with(b"--");
    add_subcommand(&mut line, has_config);
    let mut words = line.into_iter().peekable();
    let mut translated = Vec::from_iter(words.next());
    while let Some(mut word) = words.next() {
        // Join flag and value with `=`, because YAML that starts with `---` would parse as a flag.
        if word == "--config-body"
            && let Some(body) = words.next()
        {
            word.push("=");
            word.push(body);
        }
        let flag = word
            .to_str()
            .and_then(|word| word.strip_prefix("--"))
            .unwrap_or_default();
        let (name, value) = flag
            .split_once('=')
            .map_or((flag, None), |(name, value)| (name, Some(value.into())));
        let key = ALIASES
            .iter()
            .find(|(alias, _)| *alias == name)
            .map_or(name, |(_, key)| key);
        // A flag with a dot or an underscore names a LiveKit configuration key and becomes `--set`.
        // Flotilla's own flags contain neither, and pass through unchanged.
        if !key.contains(['.', '_']) && !["development", "environment"].contains(&key) {
            translated.push(word);
            continue;
        }
        let mut setting = OsString::from(format!("--set={key}="));
        setting.push(
            value
                .or_else(|| words.next_if(|next| !is_flag(next)))
                .unwrap_or("true".into()),
        );
        translated.push(setting);
    }
    translated
}

/// Runs a node as `livekit-server` does: alone, unless its configuration names other nodes.
pub(super) fn single(args: &ConfigArgs) -> anyhow::Result<()> {
    let (config, bootstrap) = load(args)?;
    if config.is_single && config.development && config.keys.is_empty() {
        return super::dev::run(args);
    }
    super::start(config, bootstrap, args)
}

fn load(args: &ConfigArgs) -> anyhow::Result<(Config, BootstrapMode)> {
    let mut config = args.load(&[])?;
    if !config.seeds.is_empty() {
        return Ok((config, BootstrapMode::Never));
    }
    if config.secret.is_none() {
        config = args.load(&private_ports(&config)?)?;
        config.secret = Some(Secret(format!("{:032x}", rand::random::<u128>())));
    }
    Ok((config, BootstrapMode::IfNew))
}

/// Returns the default cluster and admin addresses of a single node. LiveKit has neither port, so they may be taken.
pub(super) fn private_ports(config: &Config) -> std::io::Result<Vec<(&'static str, Value)>> {
    let own = [
        Some(config.port),
        config.connectivity.tcp_port,
        config.prometheus_port,
    ];
    let choose = |(key, mut port)| {
        if own.contains(&Some(port)) || !is_tcp_free(port) {
            port = TcpListener::bind(("127.0.0.1", 0))?.local_addr()?.port();
        }
        Ok(setting(key, format!("127.0.0.1:{port}")))
    };
    [("cluster.bind", 7890), ("admin.bind", 7891)]
        .into_iter()
        .map(choose)
        .collect()
}

/// Replaces a single node's settings that would stop it, although LiveKit starts with them.
pub(super) fn ignore_unusable(config: &mut Config) {
    if let Err(error) = telemetry::logs::env_filter(&config.log_level) {
        let is_quiet = ["fatal", "panic", "dpanic"].contains(&&*config.log_level);
        config.log_level = if is_quiet { "error" } else { "info" }.to_owned();
        config
            .ignored
            .push(Ignored::new("logging.level", &error.to_string()));
    }
    // The name is part of the Raft group's.
    let fit = |one: char| {
        if one.is_ascii_alphanumeric() || "_.".contains(one) {
            one
        } else {
            '-'
        }
    };
    let name: String = config
        .region
        .chars()
        .map(fit)
        .take(REGION_NAME_MAX)
        .collect();
    if name != config.region {
        config.ignored.push(Ignored::new(
            "region",
            &format!("the node uses `{name}` instead"),
        ));
        config.region = name;
    }
    // The log's records and the ids of recordings have the region's name.
    if let Some(stored) =
        DataDir::stored_region(&config.data_dir).filter(|stored| *stored != config.region)
    {
        config.ignored.push(Ignored::new(
            "region",
            &format!("the data directory keeps its first name, `{stored}`"),
        ));
        config.region = stored;
    }
}

/// Checks a configuration as a start does, without opening its ports.
pub(super) fn check(args: &ConfigArgs) -> anyhow::Result<()> {
    let (config, bootstrap) = load(args)?;
    if !config.development {
        super::require_keys(&config)?;
    }
    telemetry::logs::start_logging("warn", false)?;
    super::runtime()?.block_on(flotilla_node::run::check(&config))?;
    for setting in &config.settings {
        print(&format!("{setting}\n"));
    }
    for key in &config.ignored {
        print(&format!("no effect: {}: {}\n", key.path, key.because));
    }

    if bootstrap == BootstrapMode::IfNew {
        print(
            "note: without cluster.seeds, `flotilla --config` runs a single node; `flotilla start` first needs cluster.secret, and `cluster init` or `cluster join`\n",
        );
    }
    print("The configuration is valid.\n");
    Ok(())
}

/// Prints the ports that the configured node listens on.
pub(super) fn ports(config: &Config) {
    let settings = &config.connectivity;
    let turn = settings.turn.clone().unwrap_or_default();
    let others = [
        ("TCP", config.port, "HTTP and WebSocket"),
        ("TCP", settings.tls_port, "HTTPS"),
        (
            "TCP",
            settings.tcp_port.unwrap_or(ICE_TCP_PORT),
            "media over TCP",
        ),
        ("UDP", turn.udp_port, "TURN"),
        ("TCP", turn.tcp_port, "TURN"),
        ("TCP", turn.tls_port, "TURN over TLS"),
        ("TCP", config.cluster_bind.port(), "other nodes only"),
        ("TCP", config.admin_bind.port(), "admin; keep it private"),
        (
            "TCP",
            config
                .bus
                .as_ref()
                .and_then(BusConfig::bind)
                .map_or(0, |bind| bind.port()),
            "LiveKit's workers; keep it private",
        ),
        (
            "TCP",
            config.prometheus_port.unwrap_or(0),
            "metrics; keep it private",
        ),
    ];
    let own = (config.udp_port, config.udp_port);
    let (first, last) = config.addresses.udp_range.unwrap_or(own);
    let udp = if first == last {
        first.to_string()
    } else {
        format!("{first}-{last}")
    };
    print(&format!(
        "UDP {udp:<12}media, for clients and other nodes\n"
    ));
    for (protocol, port, purpose) in others.into_iter().filter(|(_, port, _)| *port != 0) {
        print(&format!("{protocol} {port:<12}{purpose}\n"));
    }
}

/// Parses the `KEY=VALUE` argument of `--set`. Commas separate list items.
pub(super) fn parse_setting(text: &str) -> Result<(String, Value), &'static str> {
    let (path, value) = text.split_once('=').ok_or("KEY=VALUE is expected")?;
    let shape = keys::all()
        .find(|key| key.path == path)
        .map_or(keys::Shape::Scalar, |key| key.shape);
    Ok((
        path.to_owned(),
        flotilla_config::strict::value_of(shape, value),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn livekit_server_arguments_translate_to_flotilla_arguments() {
        for (line, expected) in [
            ("x", "x"),
            (
                "x --config-body ---\na_b:",
                "x single --config-body=---\na_b:",
            ),
            ("x --help", "x --help"),
            ("x /livekit-server -config f -dev=true", "x dev --config f"),
            ("x start --dev --node-ip= --config ", "x dev"),
            ("x --dev=false --region dev stray", "x single --region dev"),
            ("x --redis-password -a", "x single --set=redis.password=-a"),
            ("x --config f ports", "x ports --config f"),
            (
                "x --limit.num_tracks -1",
                "x single --set=limit.num_tracks=-1",
            ),
            ("x start --config a_b.yaml", "x start --config a_b.yaml"),
            ("x --bind 0.0.0.0 --dev", "x dev --bind 0.0.0.0"),
            (
                "x --config f --redis-host h:1",
                "x single --config f --set=redis.address=h:1",
            ),
            (
                "x --turn.enabled --rtc.tcp_port=1 --log_level warn",
                "x single --set=turn.enabled=true --set=rtc.tcp_port=1 --set=log_level=warn",
            ),
        ] {
            let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
            assert_eq!(translate(words(line), false), words(expected));
        }
    }
}
