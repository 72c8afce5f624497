//! The command line of `flotilla`.
//!
//! `main` calls [`run`]. Flags and environment variables match those of `livekit-server` where the
//! meaning is the same.

use std::ffi::{CString, OsString};
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, CommandFactory as _, Parser, Subcommand};
use flotilla_config::{Config, Value, reference, strict};
use flotilla_node::run::BootstrapMode;
use flotilla_node::run::Restart;
use flotilla_node::telemetry;

use crate::demo;

pub(crate) mod admin;
mod cluster;
pub(crate) mod dev;
mod doctor;
mod generate;
mod keys;
mod livekit;
#[cfg(test)]
mod manual;
mod node;
mod recovery;
mod region;
mod token;

/// A LiveKit-compatible SFU cluster.
#[derive(Parser)]
#[command(
    name = "flotilla",
    version,
    about,
    propagate_version = true,
    args_override_self = true
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run one development node for this machine, with key `devkey` and secret `secret`.
    Dev(ConfigArgs),
    /// Run a local three-node cluster with a demo page.
    Demo(demo::DemoArgs),
    /// Run a node of a cluster.
    Start(ConfigArgs),
    /// Run a single-node cluster, unless `cluster.seeds` is set. This is the default when the
    /// arguments are those of `livekit-server`.
    Single(ConfigArgs),
    /// Write and check configuration files.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Bootstrap, join, back up, restore or recover a cluster, show its status, or remove a node.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Drain a node or return it to service.
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// List regions, take one out of service, return it to service, or remove it.
    #[command(subcommand)]
    Region(region::RegionCommand),
    /// Inspect or change a running cluster through a node's admin port.
    Admin(admin::AdminArgs),
    /// Manage projects with their API keys, webhooks and limits, through a node's admin port.
    Project(admin::project::ProjectArgs),
    /// Find running and ended calls, print a project's usage, or erase a person, through a node's admin port.
    History(admin::history::HistoryArgs),
    /// Test a deployment as a client does: TLS, token, WebSocket, and media over UDP, TCP and TURN. Exit with 2 if a check fails.
    Doctor(doctor::DoctorArgs),
    /// List the nodes of the cluster.
    ListNodes(ConfigArgs),
    /// List the ports that the configured node listens on.
    Ports(ConfigArgs),
    /// Print the completion script for a shell.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Generate an API key, its secret, and a cluster secret.
    GenerateKeys,
    /// Create access tokens.
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Print the configuration reference.
    #[command(hide = true)]
    ConfigReference {
        /// Print the table of LiveKit's configuration keys instead of the configuration reference.
        #[arg(long)]
        livekit: bool,
    },
}

#[derive(Subcommand)]
enum ConfigCommand {
    /// Write the configuration and the secrets of a new cluster with TLS, and print the next steps.
    Generate(generate::GenerateArgs),
    /// Check a configuration as a start does, without opening its ports, and list its settings and the keys that have no effect.
    Check {
        /// A Flotilla or LiveKit configuration file.
        #[arg(conflicts_with = "config")]
        file: Option<PathBuf>,
        #[command(flatten)]
        config: Box<ConfigArgs>,
    },
}

/// Configuration sources and overrides.
#[derive(Args, Clone, Debug, Default)]
struct ConfigArgs {
    /// YAML configuration file.
    #[arg(long, value_name = "FILE", env = "LIVEKIT_CONFIG_FILE")]
    config: Option<PathBuf>,
    /// Inline YAML configuration, used instead of a file.
    #[arg(
        long,
        value_name = "YAML",
        env = "LIVEKIT_CONFIG",
        hide_env_values = true
    )]
    config_body: Option<String>,
    /// API keys, one `key: secret` per line; also read from LIVEKIT_KEYS.
    #[arg(long, value_name = "YAML", hide_env_values = true)]
    keys: Option<String>,
    /// File with API keys.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Address that HTTP and media listen on; may be repeated.
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    bind: Vec<String>,
    /// HTTP port.
    #[arg(long)]
    port: Option<u16>,
    /// UDP port for media.
    #[arg(long, value_name = "PORT", env = "UDP_PORT")]
    udp_port: Option<String>,
    /// Address offered to clients for media.
    #[arg(long, value_name = "IP", env = "NODE_IP")]
    node_ip: Option<String>,
    /// Region of this node.
    #[arg(long)]
    region: Option<String>,
    /// ID of this node.
    #[arg(long, value_name = "NUMBER")]
    node_id: Option<u64>,
    /// Data directory.
    #[arg(long, value_name = "FOLDER")]
    data_dir: Option<PathBuf>,
    /// Set any configuration key. `--rtc.tcp_port 7881` is short for `--set rtc.tcp_port=7881`.
    #[arg(long, value_name = "KEY=VALUE", value_parser = livekit::parse_setting)]
    set: Vec<(String, Value)>,
    /// Warn about unknown keys instead of failing.
    #[arg(long)]
    disable_strict_config: bool,
}

impl ConfigArgs {
    fn overrides(&self) -> anyhow::Result<Vec<(&str, Value)>> {
        let text = |text: &str| Value::from(text);
        let mut given: Vec<_> = self
            .set
            .iter()
            .map(|(key, value)| (key.as_str(), value.clone()))
            .collect();
        if let Some(keys) = self.keys.as_ref().filter(|keys| !keys.is_empty()) {
            let keys = flotilla_config::yaml::parse("--keys", keys)?.root;
            given.push(("keys", keys));
        }
        if let Some(path) = &self.key_file {
            given.push(("key_file", text(&path.to_string_lossy())));
        }
        if !self.bind.is_empty() {
            let list = self.bind.iter().map(|address| text(address)).collect();
            given.push(("bind_addresses", Value::List(list)));
        }
        given.extend(
            self.udp_port
                .iter()
                .map(|ports| setting("rtc.udp_port", ports)),
        );
        let numbers = [
            ("port", self.port.map(u64::from)),
            ("cluster.node_id", self.node_id),
        ];
        for (key, number) in numbers {
            if let Some(number) = number {
                given.push(setting(key, number));
            }
        }
        let texts = [
            ("rtc.node_ip", self.node_ip.clone()),
            ("cluster.region", self.region.clone()),
            (
                "cluster.data_dir",
                self.data_dir
                    .as_ref()
                    .map(|path| path.to_string_lossy().into_owned()),
            ),
        ];
        for (key, given_text) in texts {
            if let Some(given_text) = given_text {
                given.push((key, text(&given_text)));
            }
        }
        // Compose passes an unset variable as an empty one.
        let flags = given.split_off(self.set.len());
        given.extend(flags.into_iter().filter(|(_, value)| !value.is_unset()));
        Ok(given)
    }

    /// Loads the configuration. Precedence, highest first: arguments, environment, file,
    /// `defaults`.
    fn load(&self, defaults: &[(&'static str, Value)]) -> anyhow::Result<Config> {
        let overrides = self.overrides()?;
        let environment = |name: &str| match name {
            strict::LENIENT if self.disable_strict_config => Some("true".to_owned()),
            _ => std::env::var(name).ok(),
        };
        if environment(strict::LENIENT).as_deref() != Some("true") {
            for (name, value) in std::env::vars_os() {
                strict::check_variable(&name.to_string_lossy(), &value.to_string_lossy())?;
            }
        }
        let mut config = Config::load_with_defaults(
            defaults,
            self.config.as_deref(),
            self.config_body.as_deref(),
            &overrides,
            environment,
        )?;
        for key in
            std::env::vars_os().filter_map(|(name, _)| strict::ignored_variable(name.to_str()?))
        {
            if !config.ignored.contains(&key) {
                config.ignored.push(key);
            }
        }
        flotilla_node::run::assign_node_id(&mut config);
        if config.is_single {
            livekit::ignore_unusable(&mut config);
            // A command must reach this node, even if another one has the default port. A start passes its own default.
            if defaults.is_empty()
                && config.admin_bind == std::net::SocketAddr::from(([127, 0, 0, 1], 7891))
                && let Some(address) =
                    flotilla_node::data_dir::DataDir::stored_admin_address(&config.data_dir)
            {
                config.admin_bind = address;
            }
        }
        Ok(config)
    }
}

/// Pairs a configuration key with a YAML scalar.
fn setting(key: &'static str, value: impl ToString) -> (&'static str, Value) {
    (key, Value::scalar(&value.to_string()))
}

/// Parses the arguments and runs the subcommand.
///
/// # Errors
/// Returns the subcommand's error, worded for the operator.
pub(crate) fn run() -> anyhow::Result<()> {
    match Cli::parse_from(livekit::arguments()).command {
        Command::Dev(args) => dev::run(&args),
        Command::Demo(args) => demo::run(args),
        Command::Start(args) => start(args.load(&[])?, BootstrapMode::Never, &args),
        Command::Single(args) => livekit::single(&args),
        Command::Config(ConfigCommand::Generate(args)) => generate::run(&args),
        Command::Config(ConfigCommand::Check { file, mut config }) => {
            // `LIVEKIT_CONFIG` would take precedence over the file.
            if file.is_some() {
                config.config = file;
                config.config_body = None;
            }
            livekit::check(&config)
        }
        Command::ListNodes(args) => cluster::administer(&args.load(&[])?, &["nodes"]),
        Command::Ports(args) => args.load(&[]).map(|config| livekit::ports(&config)),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "flotilla", &mut script);
            print(&String::from_utf8_lossy(&script));
            Ok(())
        }
        Command::Cluster(command) => cluster::run(command),
        Command::Node(command) => node::run(command),
        Command::Region(command) => region::run(command),
        Command::Admin(args) => runtime()?.block_on(admin::run(args)),
        Command::Project(args) => runtime()?.block_on(admin::project::run(args)),
        Command::History(args) => runtime()?.block_on(admin::history::run(args)),
        Command::Doctor(args) => runtime()?.block_on(doctor::run(args)),
        Command::GenerateKeys => keys::run(),
        Command::Token(command) => token::run(command),
        Command::ConfigReference { livekit } => {
            print(&if livekit {
                reference::livekit_table()
            } else {
                reference::render()
            });
            Ok(())
        }
    }
}

fn start(config: Config, bootstrap: BootstrapMode, args: &ConfigArgs) -> anyhow::Result<()> {
    telemetry::logs::start_logging(&config.log_level, config.log_json)?;
    telemetry::logs::warn_of_ignored_keys(&config);
    require_keys(&config)?;
    serve(config, bootstrap, || args.load(&[]))
}

fn require_keys(config: &Config) -> anyhow::Result<()> {
    if config.keys.is_empty() {
        anyhow::bail!(
            "no API key is configured: clients cannot join without one. \
             `flotilla generate-keys` prints one for `keys`"
        );
    }
    Ok(())
}

/// Runs a node until it stops.
fn serve(
    config: Config,
    bootstrap: BootstrapMode,
    reload: impl Fn() -> anyhow::Result<Config>,
) -> anyhow::Result<()> {
    let runtime = runtime()?;
    let ended = runtime.block_on(flotilla_node::run::run(config, bootstrap, reload));
    // Leak the runtime, so that blocked disk I/O cannot delay the exit. Dropping the runtime would
    // also drop the session tasks, which marks their pending data messages as delivered. Clients
    // would then get acknowledgements for undelivered messages.
    std::mem::forget(runtime);
    match ended {
        Err(error) if error.is::<Restart>() => {
            tracing::warn!("{error}");
            Err(error.context(format!("cannot replace the process: {}", exec_self())))
        }
        ended => ended,
    }
}

/// Replaces this process by a new run of the same command line. Returns only with an error.
///
/// `Command::exec` would first unignore SIGPIPE, while other threads still write to sockets.
#[expect(unsafe_code, reason = "the standard library has no plain execvp")]
fn exec_self() -> std::io::Error {
    let to_c = |text: OsString| CString::new(text.into_vec()).unwrap_or_default();
    let args: Vec<CString> = std::env::args_os().map(to_c).collect();
    // An upgrade may have deleted the running file.
    let running = std::env::current_exe().ok().filter(|path| path.exists());
    let program = running.map(|path| to_c(path.into()));
    let program = program
        .or_else(|| args.first().cloned())
        .unwrap_or_default();
    let pointers = args.iter().map(|arg| arg.as_ptr());
    let pointers: Vec<_> = pointers.chain([std::ptr::null()]).collect();
    // SAFETY: `program` and `args` are C strings that outlive the call, and the list ends with null.
    unsafe { libc::execvp(program.as_ptr(), pointers.as_ptr()) };
    std::io::Error::last_os_error()
}

pub(crate) fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    // Use at least two Tokio worker threads, so that one long task cannot delay Raft heartbeats.
    let threads = std::thread::available_parallelism().map_or(2, |threads| threads.get().max(2));
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .thread_name("flotilla")
        .build()
        .context("starting the runtime")
}

/// Prints command output to stdout. Logs use stderr.
#[expect(clippy::print_stdout, reason = "the command line's own output")]
pub(crate) fn print(text: &str) {
    print!("{text}");
}
