//! `flotilla demo`: three local node processes behind a shared port and a [`load_balancer`]. With
//! `--regions`, each node forms its own region, with simulated [`latency`].
//!
//! This process is the supervisor. It writes the configurations, starts the nodes, restarts any
//! that exit, and stops them on Ctrl-C.

mod latency;
mod load_balancer;

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use serde_json::json;
use tokio::net::{TcpListener, UdpSocket};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use crate::commands::dev::{DEV_KEY, DEV_SECRET};
use crate::commands::{print, runtime};

/// Number of nodes in a single-region demo.
const NODES: u16 = 3;
const REGIONS: [&str; 5] = ["fra", "nyc", "sin", "syd", "gru"];
/// Shards per demo node. The nodes share one machine.
const SHARDS: u16 = 1;
/// Delay before a killed node restarts, long enough to observe the failover.
const RESTART_AFTER: Duration = Duration::from_secs(5);
/// Timeout for all nodes to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between SIGTERM and SIGKILL when the demo stops a node.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The distance from LiveKit's port 7880 to the usual admin port, 7891.
const ADMIN_OFFSET: u16 = 11;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Hides the nodes' logs once the user stops the demo. All nodes stop together, so each warns about a lost quorum.
static IS_STOPPING: AtomicBool = AtomicBool::new(false);

#[derive(Args)]
pub(crate) struct DemoArgs {
    /// Port that all nodes share. Each node also uses free ports above it.
    #[arg(long, default_value_t = 7880)]
    port: u16,
    /// Data directory for the nodes. Defaults to a temporary directory.
    #[arg(long, value_name = "FOLDER")]
    data_dir: Option<PathBuf>,
    /// Number of regions. With 1, the region has three nodes. With more, each has one node and the
    /// RTT between them is 80 ms.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=REGIONS.len() as i64))]
    regions: u16,
    /// Log level of the nodes.
    #[arg(long, default_value = "warn")]
    log_level: String,
}

impl DemoArgs {
    const fn has_regions(&self) -> bool {
        self.regions > 1
    }

    const fn nodes(&self) -> u16 {
        if self.has_regions() {
            self.regions
        } else {
            NODES
        }
    }
}

pub(crate) fn run(args: DemoArgs) -> anyhow::Result<()> {
    runtime()?.block_on(supervise(args))
}

struct Member {
    number: u16,
    config: PathBuf,
    child: Option<Child>,
    /// Time at which to restart the node's exited process.
    restart_at: Option<Instant>,
}

async fn supervise(args: DemoArgs) -> anyhow::Result<()> {
    let temporary = match &args.data_dir {
        None => Some(tempfile::TempDir::with_prefix("flotilla-")?),
        Some(_) => None,
    };
    let folder = match (&args.data_dir, &temporary) {
        (Some(folder), _) => folder.clone(),
        (None, Some(temporary)) => temporary.path().to_owned(),
        (None, None) => bail!("no folder for the nodes' data"),
    };
    std::fs::create_dir_all(&folder)
        .with_context(|| format!("cannot create {}", folder.display()))?;
    let ports = Ports::choose(&args)?;
    let secret = format!("{:032x}", rand::random::<u128>());
    let mut members = Vec::new();
    for number in 1..=args.nodes() {
        let config = folder.join(format!("node-{number}.yaml"));
        let text = configuration(&args, &folder, &ports, number, &secret);
        std::fs::write(&config, serde_json::to_string_pretty(&text)?)
            .with_context(|| format!("cannot write {}", config.display()))?;
        members.push(Member {
            number,
            config,
            child: None,
            restart_at: None,
        });
    }
    let mut frontends = Vec::new();
    for port in &ports.frontend {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).await;
        frontends.push(listener.with_context(|| format!("port {port} was taken meanwhile"))?);
    }
    let mut delays = JoinSet::new();
    for (port, to) in ports.delayed_cluster.iter().zip(&ports.cluster) {
        delays.spawn(latency::delay_tcp(
            TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).await?,
            *to,
        ));
    }
    for (port, to) in ports.delayed_udp.iter().zip(&ports.udp) {
        delays.spawn(latency::delay_udp(
            UdpSocket::bind((Ipv4Addr::LOCALHOST, *port)).await?,
            *to,
        ));
    }
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let result = tokio::select! {
        () = load_balancer::serve(frontends, ports.http.clone()) => Ok(()),
        result = keep_running(&mut members, &args, &ports) => result,
        Some(ended) = delays.join_next() => ended?.context("the link between regions"),
        _ = terminate.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    IS_STOPPING.store(result.is_ok(), Ordering::Relaxed);
    stop(&mut members).await;
    result
}

async fn keep_running(
    members: &mut [Member],
    args: &DemoArgs,
    ports: &Ports,
) -> anyhow::Result<()> {
    prepare(&members[0], "init").await?;
    members[0].child = Some(start(&members[0])?);
    for index in 1..members.len() {
        if args.has_regions() {
            // A new region joins the cluster through a running region, so wait until the previously
            // started node is up.
            while !load_balancer::is_up(ports.http[index - 1]).await {
                restart_if_exited(&mut members[index - 1], false)?;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            prepare(&members[index], "join").await?;
        }
        members[index].child = Some(start(&members[index])?);
    }
    let begun = Instant::now();
    let mut announced = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for member in members.iter_mut() {
            restart_if_exited(member, announced)?;
        }
        if !announced {
            let mut up = 0;
            for port in &ports.http {
                up += u16::from(load_balancer::is_up(*port).await);
            }
            if up == args.nodes() {
                announced = true;
                announce(args, ports);
            } else if begun.elapsed() > START_TIMEOUT {
                bail!(
                    "only {up} of {} nodes came up within {START_TIMEOUT:?}",
                    args.nodes()
                );
            }
        }
    }
}

/// Runs `flotilla cluster init` or `flotilla cluster join` for a node.
async fn prepare(member: &Member, subcommand: &str) -> anyhow::Result<()> {
    let done = own_binary()?
        .args(["cluster", subcommand, "--config"])
        .arg(&member.config)
        .stdin(Stdio::null())
        .output()
        .await
        .with_context(|| format!("starting `flotilla cluster {subcommand}`"))?;
    // Ignore the error about an already initialized data directory, because the demo may reuse one
    // from an earlier run.
    let stderr = String::from_utf8_lossy(&done.stderr).into_owned();
    if !done.status.success() && !stderr.contains("already") {
        bail!("{}", stderr.trim());
    }
    Ok(())
}

/// Detects that a node process has exited, and restarts it after `RESTART_AFTER`.
fn restart_if_exited(member: &mut Member, announced: bool) -> anyhow::Result<()> {
    if let Some(child) = &mut member.child
        && let Some(status) = child.try_wait()?
    {
        if !announced {
            bail!(
                "node {} exited during startup ({status}); see its log above",
                member.number
            );
        }
        print(&format!(
            "node {} is gone ({status}); it comes back in {} s\n",
            member.number,
            RESTART_AFTER.as_secs()
        ));
        member.child = None;
        member.restart_at = Some(Instant::now() + RESTART_AFTER);
    }
    if member
        .restart_at
        .is_some_and(|restart_at| restart_at <= Instant::now())
    {
        member.restart_at = None;
        member.child = Some(start(member)?);
        print(&format!("node {} starts again\n", member.number));
    }
    Ok(())
}

fn start(member: &Member) -> anyhow::Result<Child> {
    let mut child = own_binary()?
        .args(["start", "--config"])
        .arg(&member.config)
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        // A separate process group prevents Ctrl-C from sending SIGINT to the nodes. The supervisor
        // stops them with SIGTERM.
        .process_group(0)
        .spawn()
        .with_context(|| format!("starting node {}", member.number))?;
    let log = child
        .stderr
        .take()
        .context("a node's log")?
        .into_owned_fd()?;
    let number = member.number;
    // A thread copies a node's last lines even while the supervisor reports its exit.
    std::thread::spawn(move || {
        for line in BufReader::new(File::from(log))
            .lines()
            .map_while(Result::ok)
        {
            if !IS_STOPPING.load(Ordering::Relaxed) {
                let _ = writeln!(std::io::stderr(), "node {number}: {line}");
            }
        }
    });
    Ok(child)
}

fn own_binary() -> anyhow::Result<Command> {
    let path = std::env::current_exe().context("cannot locate the current executable")?;
    Ok(Command::new(path))
}

async fn stop(members: &mut [Member]) {
    for member in members.iter() {
        if let Some(id) = member.child.as_ref().and_then(Child::id) {
            terminate(id);
        }
    }
    for member in members.iter_mut() {
        if let Some(child) = &mut member.child
            && tokio::time::timeout(STOP_TIMEOUT, child.wait())
                .await
                .is_err()
        {
            // Ignore a failed kill, because `kill_on_drop` sends SIGKILL again.
            let _ = child.kill().await;
        }
    }
}

fn terminate(process: u32) {
    if let Some(process) = process
        .try_into()
        .ok()
        .and_then(rustix::process::Pid::from_raw)
    {
        let _ = rustix::process::kill_process(process, rustix::process::Signal::TERM);
    }
}

fn announce(args: &DemoArgs, ports: &Ports) {
    let up = match args.regions {
        1 => "Three nodes are up".to_owned(),
        count => format!(
            "{count} regions are up, with round trips of {:?}",
            latency::ONE_WAY * 2
        ),
    };
    let mut text = format!(
        "\n{up}. Open this in a browser:\n\n    http://127.0.0.1:{port}/demo/\n\nThe console is at http://127.0.0.1:{console}/, and on every other admin port.\nSDKs connect to ws://127.0.0.1:{port} (key {DEV_KEY}, secret {DEV_SECRET}); with a choice of node:\n",
        port = args.port,
        console = ports.admin(0)
    );
    for index in 0..args.nodes() {
        text.push_str(&format!(
            "    node {}  ws://127.0.0.1:{}  admin 127.0.0.1:{}  {}\n",
            index + 1,
            ports.frontend(index),
            ports.admin(index),
            if args.has_regions() {
                REGIONS[usize::from(index)]
            } else {
                ""
            }
        ));
    }
    text.push_str(
        "Kill a node to see a failover; it restarts automatically. Ctrl-C stops all nodes.\n",
    );
    print(&text);
}

/// The ports of the demo nodes. Each list has one entry per node.
struct Ports {
    /// The load balancer's port for each node.
    frontend: Vec<u16>,
    http: Vec<u16>,
    cluster: Vec<u16>,
    admin: Vec<u16>,
    udp: Vec<u16>,
    ice_tcp: Vec<u16>,
    /// Ports of the proxies that add simulated inter-region latency to the `cluster` and `udp`
    /// ports.
    delayed_cluster: Vec<u16>,
    delayed_udp: Vec<u16>,
}

impl Ports {
    fn choose(args: &DemoArgs) -> anyhow::Result<Self> {
        const NO_PORTS: &str = "no free ports above --port: choose a lower one";
        let shared = args.port;
        let nodes = args.nodes();
        let delayed = if args.has_regions() { nodes } else { 0 };
        std::net::TcpListener::bind(("127.0.0.1", shared)).with_context(|| {
            format!("port {shared} is in use: stop what listens there, or give another --port")
        })?;
        // With the default `--port`, `flotilla admin` and `flotilla doctor` then find node 1 without an address.
        let candidates = shared.saturating_add(ADMIN_OFFSET)..=u16::MAX;
        let admin: Vec<_> = candidates
            .filter(|port| is_tcp_free(*port))
            .take(nodes.into())
            .collect();
        ensure!(admin.len() == usize::from(nodes), NO_PORTS);
        let mut next = shared;
        let mut take = |count: u16, is_free: fn(u16) -> bool| {
            let mut taken = Vec::new();
            while taken.len() < usize::from(count) {
                next = next.checked_add(1).context(NO_PORTS)?;
                if is_free(next) && !admin.contains(&next) {
                    taken.push(next);
                }
            }
            Ok::<_, anyhow::Error>(taken)
        };
        Ok(Self {
            frontend: take(nodes, is_tcp_free)?,
            http: take(nodes, is_tcp_free)?,
            cluster: take(nodes, is_tcp_free)?,
            admin: admin.clone(),
            udp: take(nodes, is_udp_free)?,
            ice_tcp: take(nodes, |port| {
                std::net::TcpListener::bind(("0.0.0.0", port)).is_ok()
            })?,
            delayed_cluster: take(delayed, is_tcp_free)?,
            delayed_udp: take(delayed, is_udp_free)?,
        })
    }

    fn frontend(&self, index: u16) -> u16 {
        self.frontend[usize::from(index)]
    }

    fn admin(&self, index: u16) -> u16 {
        self.admin[usize::from(index)]
    }
}

pub(crate) fn is_tcp_free(port: u16) -> bool {
    std::net::TcpListener::bind(("127.0.0.1", port)).is_ok()
}

pub(crate) fn is_udp_free(port: u16) -> bool {
    std::net::UdpSocket::bind(("0.0.0.0", port)).is_ok()
}

fn configuration(
    args: &DemoArgs,
    folder: &Path,
    ports: &Ports,
    number: u16,
    secret: &str,
) -> serde_json::Value {
    let index = usize::from(number - 1);
    let seeds: Vec<String> = if number == 1 {
        Vec::new()
    } else {
        vec![format!("127.0.0.1:{}", ports.cluster[0])]
    };
    let mut text = json!({
        "port": ports.http[index],
        "shared_port": args.port,
        "bind_addresses": ["127.0.0.1"],
        "keys": { DEV_KEY: DEV_SECRET },
        "logging": { "level": args.log_level },
        "rtc": {
            "udp_port": ports.udp[index ],
            "tcp_port": ports.ice_tcp[index],
            "bind_address": "0.0.0.0",
            "enable_loopback_candidate": true,
            "shards": SHARDS,
        },
        // The demo shows relays, so each client stays on its node.
        "room": { "colocate_up_to": 0 },
        "signal": { "ping_interval": 2, "ping_timeout": 6 },
        "cluster": {
            // Use a generous failure detection timeout, because the nodes and a browser share one
            // machine that may be overloaded.
            "failure_detection": "2s",
            "name": "demo",
            "node_id": number,
            "data_dir": folder.join(format!("node-{number}")),
            "bind": format!("127.0.0.1:{}", ports.cluster[index]),
            "relay_ip": "127.0.0.1",
            "client_url": format!("http://127.0.0.1:{}", ports.frontend[index]),
            "secret": secret,
            "seeds": seeds,
            "node_lost_after": "5s",
            // The demo's own load balancer switches at once.
            "region_url_failover": "0s",
        },
        "admin": { "bind": format!("127.0.0.1:{}", ports.admin[index]) },
        "agents": { "enable_user_data_recording": true },
        "demo": { "enabled": true, "allow_kill": true },
    });
    if args.has_regions() {
        let cluster = &mut text["cluster"];
        cluster["region"] = json!(REGIONS[index]);
        cluster["advertise"] = json!(format!("127.0.0.1:{}", ports.delayed_cluster[index]));
        cluster["relay_port"] = json!(ports.delayed_udp[index]);
    }
    text
}
