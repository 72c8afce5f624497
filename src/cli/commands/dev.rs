//! `flotilla dev`: a single-node cluster with LiveKit's well-known development key.

use std::net::{Ipv6Addr, TcpListener};

use flotilla_config::{HOME_VARIABLE, Persistence, Value};

use super::{ConfigArgs, print, setting};
use crate::demo::is_udp_free;
pub(crate) use flotilla_config::access::{DEV_KEY, DEV_SECRET};
use flotilla_node::run::BootstrapMode;
use flotilla_node::telemetry;

pub(super) fn run(args: &ConfigArgs) -> anyhow::Result<()> {
    let mut defaults = vec![setting("development", true)];
    let given = args.load(&defaults)?;
    defaults.extend(super::livekit::private_ports(&given)?);
    if !is_udp_free(7882) {
        defaults.push(setting("rtc.udp_port", 0));
    }
    // With its own keys, the node serves other machines. The demo would give them tokens, even through a local proxy.
    let has_own_keys = !given.keys.is_empty()
        || given.key_file.is_some()
        || given.ignored.iter().any(|one| one.path == "keys");
    if !has_own_keys {
        let ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, 0))
            .is_ok()
            .then_some("::1");
        defaults.push((
            "bind_addresses",
            Value::List(
                ["127.0.0.1"]
                    .into_iter()
                    .chain(ipv6)
                    .map(Value::from)
                    .collect(),
            ),
        ));
        defaults.push(setting("rtc.bind_address", "0.0.0.0"));
        defaults.push(setting("demo.enabled", true));
    }
    // LiveKit keeps trunks and ingresses in Redis, even in development mode.
    let uses_volume = given.bus.is_some() && std::env::var_os(HOME_VARIABLE).is_some();
    let load = || {
        let mut config = args.load(&defaults)?;
        if config.persistence == Persistence::IfWritable && !uses_volume {
            config.persistence = Persistence::Never;
        }
        if config.keys.is_empty() && !has_own_keys {
            config.keys.push(flotilla_config::ApiKey {
                key: DEV_KEY.into(),
                secret: DEV_SECRET.into(),
            });
        }
        anyhow::Ok(config)
    };
    let config = load()?;
    super::require_keys(&config)?;
    telemetry::logs::start_logging(&config.log_level, config.log_json)?;
    telemetry::logs::warn_of_ignored_keys(&config);
    let key = &config.keys[0];
    let secret = if key.secret == DEV_SECRET {
        DEV_SECRET
    } else {
        "(as configured)"
    };
    let demo = if config.demo {
        format!("http://127.0.0.1:{}/demo/", config.port)
    } else {
        "off; `demo.enabled` would give a token to anyone who asks".to_owned()
    };
    print(&format!(
        "Development node\n  URL         ws://127.0.0.1:{port}\n  API key     {}\n  API secret  {secret}\n  demo page   {demo}\n  console     {scheme}://{admin}/\n  admin port  {admin}\n",
        key.key,
        admin = config.admin_bind,
        scheme = if config.admin_tls.is_some() {
            "https"
        } else {
            "http"
        },
        port = config.port,
    ));
    super::serve(config, BootstrapMode::IfNew, load)
}
