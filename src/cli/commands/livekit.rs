//! Compatibility with the `livekit-server` command line, which has no subcommand and one flag per
//! configuration key.
//!
//! [`translate`] rewrites these arguments before clap parses them.

use std::ffi::OsString;

use anyhow::ensure;
use flotilla_config::{Config, Secret, keys};
use flotilla_node::api::listeners::tls::Certificates;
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

/// Runs a single-node cluster, like `livekit-server` without Redis.
pub(super) fn single(args: &ConfigArgs) -> anyhow::Result<()> {
    let mut config = args.load(&[])?;
    ensure!(
        config.seeds.is_empty(),
        "cluster.seeds is set: a node of a cluster is started with `flotilla start`"
    );
    // Refuse a LiveKit configuration with Redis, because it implies several nodes. Each node would
    // form its own cluster, which would split rooms.
    ensure!(
        !names_redis(&config),
        "Redis is configured, so there may be several nodes. Form a cluster with `flotilla cluster init` and `join`, \
         or remove `redis` for a single node; see docs/migrating-from-livekit.md"
    );
    if config.secret.is_none() {
        config = args.load(&[setting("cluster.bind", "127.0.0.1:7890")])?;
        config.secret = Some(Secret(format!("{:032x}", rand::random::<u128>())));
    }
    super::start(config, BootstrapMode::IfNew)
}

fn names_redis(config: &Config) -> bool {
    config.ignored.iter().any(|key| key.path == "redis")
}

/// Validates the configuration and the client-facing certificates without opening a port.
pub(super) fn check(args: &ConfigArgs) -> anyhow::Result<()> {
    let config = args.load(&[])?;
    super::require_keys(&config)?;
    config.check_public(&config.node_ips)?;
    Certificates::read(&config.connectivity.certificates)?;
    for key in &config.ignored {
        print(&format!("no effect: {}: {}\n", key.path, key.because));
    }
    if config.secret.is_none() {
        print("note: a cluster needs cluster.secret; without it, this is a single node\n");
    }
    print("The configuration is valid.\n");
    Ok(())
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
