//! Compatibility with the `livekit-server` command line, which has no subcommand and one flag per
//! configuration key.
//!
//! [`translate`] rewrites these arguments before clap parses them.

use std::ffi::OsString;

use anyhow::bail;
use flotilla_config::{BusConfig, Config, ICE_TCP_PORT, Secret, keys};
use flotilla_node::run::BootstrapMode;

use super::{ConfigArgs, print, setting};

/// `livekit-server` flags and the configuration keys that they set.
const ALIASES: [(&str, &str); 6] = [
    ("redis-host", "redis.address"),
    ("redis-password", "redis.password"),
    ("turn-cert", "turn.cert_file"),
    ("turn-key", "turn.key_file"),
    ("cpuprofile", "debug_handler.cpuprofile"),
    ("memprofile", "debug_handler.memprofile"),
];

/// Rewrites `livekit-server` arguments as `flotilla` arguments. If the environment holds a
/// configuration (`has_config`), an empty command line starts a node.
pub(super) fn translate(line: Vec<OsString>, has_config: bool) -> Vec<OsString> {
    let is_flag = |word: &OsString| word.as_encoded_bytes().starts_with(b"--");
    let is_bare = line.get(1).map_or(has_config, |first| {
        is_flag(first) && first != "--help" && first != "--version"
    });
    let subcommand = if line.iter().any(|word| word == "--dev") {
        "dev"
    } else {
        "single"
    };
    let mut words = line
        .into_iter()
        .filter(|word| !is_bare || word != "--dev")
        .peekable();
    let mut translated = Vec::from_iter(words.next());
    translated.extend(is_bare.then(|| subcommand.into()));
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
        if !key.contains(['.', '_']) && key != "development" {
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
    super::start(config, bootstrap, args)
}

fn load(args: &ConfigArgs) -> anyhow::Result<(Config, BootstrapMode)> {
    let mut config = args.load(&[])?;
    if !config.seeds.is_empty() {
        return Ok((config, BootstrapMode::Never));
    }
    // Each node would form its own cluster, which would split rooms.
    if let Some(server) = config.bus.as_ref().and_then(BusConfig::remote_redis)
        && config.bootstrap_expect.is_none()
    {
        bail!(
            "`redis` names {server}, so several nodes may expect to meet there, but Flotilla uses Redis only for \
             LiveKit's workers. Also set cluster.secret, cluster.seeds and cluster.bootstrap_expect. For a single \
             node, set only `cluster.bootstrap_expect: 1`; see docs/migrating-from-livekit.md"
        );
    }
    if config.secret.is_none() {
        config = args.load(&[setting("cluster.bind", "127.0.0.1:7890")])?;
        config.secret = Some(Secret(format!("{:032x}", rand::random::<u128>())));
    }
    Ok((config, BootstrapMode::IfNew))
}

/// Checks a configuration as a start does, without opening its ports.
pub(super) fn check(args: &ConfigArgs) -> anyhow::Result<()> {
    let (config, bootstrap) = load(args)?;
    super::require_keys(&config)?;
    super::runtime()?.block_on(flotilla_node::run::check(&config))?;
    for key in &config.ignored {
        print(&format!("no effect: {}: {}\n", key.path, key.because));
    }
    if let Some(warning) = config.shards_warning() {
        print(&format!("note: {warning}\n"));
    }
    if bootstrap == BootstrapMode::IfNew {
        print(
            "note: without cluster.seeds, `flotilla --config` runs a single node; `flotilla start` first needs `cluster init` or `cluster join`\n",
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
    let own = (config.udp_port, config.udp_port + (config.shards.count - 1));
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
pub(super) fn parse_setting(text: &str) -> Result<(String, serde_norway::Value), &'static str> {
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
