//! `flotilla dev`: a single-node cluster with LiveKit's well-known development key.

use std::path::PathBuf;

use clap::Args;

use super::{ConfigArgs, print, setting};
use crate::demo::{is_tcp_free, is_udp_free};
pub(crate) use flotilla_config::access::{DEV_KEY, DEV_SECRET};
use flotilla_node::run::BootstrapMode;
use flotilla_node::telemetry;

#[derive(Args)]
pub(crate) struct DevArgs {
    #[command(flatten)]
    config: ConfigArgs,
}

pub(crate) fn run(args: DevArgs) -> anyhow::Result<()> {
    let temporary = TemporaryFolder::create()?;
    let loopback = serde_norway::Value::String("127.0.0.1".into());
    let defaults = [
        setting("development", true),
        (
            "bind_addresses",
            serde_norway::Value::Sequence(vec![loopback]),
        ),
        setting("rtc.bind_address", "0.0.0.0"),
        setting("rtc.enable_loopback_candidate", true),
        setting("rtc.udp_port", or_free(7882, is_udp_free, free_udp)?),
        setting("cluster.bind", loopback_at(7890)?),
        setting("cluster.data_dir", temporary.path.display()),
        setting("admin.bind", loopback_at(7891)?),
        setting("demo.enabled", true),
    ];
    let load = || {
        let mut config = args.config.load(&defaults)?;
        if config.keys.is_empty() {
            config.keys.push(flotilla_config::ApiKey {
                key: DEV_KEY.into(),
                secret: DEV_SECRET.into(),
            });
        }
        anyhow::Ok(config)
    };
    let config = load()?;
    let temporary = Some(temporary).filter(|folder| folder.path == config.data_dir);
    telemetry::start_logging(&config.log_level, config.log_json)?;
    telemetry::warn_of_ignored_keys(&config);
    let key = &config.keys[0];
    let secret = if key.secret == DEV_SECRET {
        DEV_SECRET
    } else {
        "(as configured)"
    };
    print(&format!(
        "Development node\n  URL         ws://127.0.0.1:{port}\n  API key     {}\n  API secret  {secret}\n  demo page   http://127.0.0.1:{port}/demo/\n  console     {scheme}://{admin}/\n  admin port  {admin}\n",
        key.key,
        admin = config.admin_bind,
        scheme = if config.admin_tls.is_some() {
            "https"
        } else {
            "http"
        },
        port = config.port,
    ));
    let ended = super::serve(config, BootstrapMode::IfNew, load);
    drop(temporary);
    ended
}

/// Returns a loopback address with the preferred TCP port, or with any free port.
fn loopback_at(preferred: u16) -> anyhow::Result<String> {
    let port = or_free(preferred, is_tcp_free, free_tcp)?;
    Ok(format!("127.0.0.1:{port}"))
}

/// Returns `preferred` if that port is free, otherwise any free port.
fn or_free(
    preferred: u16,
    is_free: fn(u16) -> bool,
    any: fn() -> std::io::Result<u16>,
) -> std::io::Result<u16> {
    if is_free(preferred) {
        return Ok(preferred);
    }
    any()
}

fn free_tcp() -> std::io::Result<u16> {
    let listener = std::net::TcpListener::bind(("127.0.0.1", 0))?;
    Ok(listener.local_addr()?.port())
}

fn free_udp() -> std::io::Result<u16> {
    let socket = std::net::UdpSocket::bind(("0.0.0.0", 0))?;
    Ok(socket.local_addr()?.port())
}

/// A temporary directory that is deleted on drop.
pub(crate) struct TemporaryFolder {
    pub(crate) path: PathBuf,
}

impl TemporaryFolder {
    pub(crate) fn create() -> anyhow::Result<Self> {
        let name = format!("flotilla-{:016x}", rand::random::<u64>());
        let path = std::env::temp_dir().join(name);
        std::fs::create_dir(&path)?;
        Ok(Self { path })
    }
}

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        // Ignore errors, because leftover files in the system's temporary directory are harmless.
        let _ = std::fs::remove_dir_all(&self.path);
    }
}
