//! Network namespaces for a run: one per node, one per client, and one for the bridge between them.
//!
//! The parent `chaos` process creates them, re-executes itself in the bridge's namespace, and
//! deletes them on drop. Partitions are atomic nftables updates on the bridge, which drop packets
//! silently. No route leaves the namespaces. Requires root.

use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use testkit::client::{Client, Options};
use tokio::signal::unix::{SignalKind, signal};

use crate::Validity;

/// Number of nodes in the cluster.
pub(crate) const NODES: u64 = 3;

/// How much lower the nice value of nodes is than that of SDK clients and other processes.
pub(crate) const PRIORITY_BOOST: i8 = 5;

/// Namespace names, derived from an ID that the parent and child processes share.
#[derive(Clone, Copy)]
pub(crate) struct Names(pub(crate) u32);

impl Names {
    /// Returns the namespace of the bridge and the harness process.
    pub(crate) fn switch(self) -> String {
        format!("fo{}-sw", self.0)
    }

    /// Returns a node's namespace.
    pub(crate) fn node(self, id: u64) -> String {
        format!("fo{}-n{id}", self.0)
    }

    /// Returns a client's namespace.
    pub(crate) fn client(self, index: usize) -> String {
        format!("fo{}-c{index}", self.0)
    }
}

/// Address of the harness process, where the load balancer listens.
pub(crate) const SWITCH_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 79, 0, 254);

/// Connects a test client from the harness process.
pub(crate) async fn connect(url: &str, token: String) -> Result<Client> {
    Client::connect(Options {
        bind: format!("{SWITCH_ADDRESS}:0"),
        ..Options::new(url, token)
    })
    .await
}

/// Returns a node's IP address in the test network.
pub(crate) fn node_address(id: u64) -> Ipv4Addr {
    Ipv4Addr::new(10, 79, 0, u8::try_from(id).unwrap_or(u8::MAX))
}

/// Returns a client's IP address in the test network.
pub(crate) fn client_address(index: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 79, 0, 101 + u8::try_from(index).unwrap_or(100))
}

/// A set of network namespaces. Dropping it kills their processes and deletes them.
pub(crate) struct Lab {
    pub(crate) names: Names,
    namespaces: Vec<String>,
}

impl Lab {
    /// Creates the bridge and the namespaces of the nodes and clients.
    ///
    /// # Errors
    /// Fails if an `ip` or `nft` command fails, for example without root.
    pub(crate) fn new(clients: usize) -> Result<Self> {
        let names = Names(std::process::id());
        let mut lab = Self {
            names,
            namespaces: Vec::new(),
        };
        let switch = names.switch();
        lab.add(&switch)
            .context("namespaces need root and iproute2")?;
        ip(&["-n", &switch, "link", "add", "sw", "type", "bridge"])?;
        // Disable spanning tree and the learning delay, so that bridge ports forward immediately.
        ip(&[
            "-n",
            &switch,
            "link",
            "set",
            "sw",
            "type",
            "bridge",
            "forward_delay",
            "0",
        ])?;
        ip(&[
            "-n",
            &switch,
            "address",
            "add",
            &format!("{SWITCH_ADDRESS}/24"),
            "dev",
            "sw",
        ])?;
        ip(&["-n", &switch, "link", "set", "sw", "up"])?;
        for id in 1..=NODES {
            lab.plug(&names.node(id), &format!("n{id}"), node_address(id))?;
        }
        for index in 0..clients {
            lab.plug(
                &names.client(index),
                &format!("c{index}"),
                client_address(index),
            )?;
        }
        load(&switch, FAULTS)?;
        Ok(lab)
    }

    /// Creates unconnected namespaces for the nodes and the harness. The emulator connects them
    /// later.
    ///
    /// # Errors
    /// Fails if an `ip` command fails, for example without root.
    pub(crate) fn bare(nodes: u64) -> Result<Self> {
        let names = Names(std::process::id());
        let mut lab = Self {
            names,
            namespaces: Vec::new(),
        };
        lab.add(&names.switch())
            .context("namespaces need root and iproute2")?;
        for id in 1..=nodes {
            lab.add(&names.node(id))?;
        }
        Ok(lab)
    }

    fn add(&mut self, name: &str) -> Result<()> {
        ip(&["netns", "add", name])?;
        self.namespaces.push(name.to_owned());
        ip(&["-n", name, "link", "set", "lo", "up"])
    }

    fn plug(&mut self, name: &str, port: &str, address: Ipv4Addr) -> Result<()> {
        let switch = self.names.switch();
        self.add(name)?;
        ip(&[
            "link", "add", port, "netns", &switch, "type", "veth", "peer", "name", "eth0", "netns",
            name,
        ])?;
        ip(&["-n", &switch, "link", "set", port, "master", "sw"])?;
        ip(&["-n", &switch, "link", "set", port, "up"])?;
        split_batches(name, "eth0")?;
        ip(&[
            "-n",
            name,
            "address",
            "add",
            &format!("{address}/24"),
            "dev",
            "eth0",
        ])?;
        ip(&["-n", name, "link", "set", "eth0", "up"])?;
        // Add a default route, because browsers use it to select their local address. It leads only
        // to the bridge.
        ip(&["-n", name, "route", "add", "default", "dev", "eth0"])
    }
}

/// Creates bridged namespaces and re-executes this program with `--lab` in the bridge's namespace.
pub(crate) async fn reexec_bridged(clients: usize) -> Result<Validity> {
    Lab::new(clients)?.reexec(-PRIORITY_BOOST, &[], &[]).await
}

/// Creates network namespaces with no links between them, and re-executes this program there at a
/// low priority.
pub(crate) async fn reexec_bare(nodes: u64, extra_args: &[String]) -> Result<Validity> {
    reexec_bare_with(nodes, extra_args, &[]).await
}

/// Like [`reexec_bare`], with additional environment variables.
pub(crate) async fn reexec_bare_with(
    nodes: u64,
    extra_args: &[String],
    environment: &[(&str, String)],
) -> Result<Validity> {
    Lab::bare(nodes)?.reexec(10, extra_args, environment).await
}

/// Like [`reexec_bridged`], but without a bridge: the network emulator connects the namespaces
/// later.
pub(crate) async fn reexec_emulated(nodes: u64, clients: usize) -> Result<Validity> {
    let mut lab = Lab::bare(nodes)?;
    for index in 0..clients {
        lab.add(&lab.names.client(index))?;
    }
    lab.reexec(-PRIORITY_BOOST, &[], &[]).await
}

/// Re-executes this program in one namespace in which all addresses of 10.79.0.0/16 are local.
pub(crate) async fn reexec_local() -> Result<Validity> {
    let lab = Lab::bare(0)?;
    let switch = lab.names.switch();
    let net = "10.79.0.0/16";
    ip(&["-n", &switch, "route", "add", "local", net, "dev", "lo"])?;
    split_batches(&switch, "lo")?;
    lab.reexec(-15, &[], &[]).await
}

impl Lab {
    async fn reexec(
        self,
        niceness: i8,
        extra_args: &[String],
        environment: &[(&str, String)],
    ) -> Result<Validity> {
        let mut child = tokio::process::Command::new("nice")
            .args(["-n", &niceness.to_string()])
            .args(["ip", "netns", "exec", &self.names.switch()])
            .arg(std::env::current_exe().context("cannot locate the current executable")?)
            .args(std::env::args_os().skip(1))
            .args(["--lab", &self.names.0.to_string()])
            .args(extra_args)
            .envs(environment.iter().map(|(name, value)| (name, value)))
            .kill_on_drop(true)
            .spawn()
            .context("ip (package iproute2)")?;
        let mut terminate = signal(SignalKind::terminate())?;
        let ended = || Validity::Inconclusive("interrupted by a signal".to_owned());
        let status = tokio::select! {
            status = child.wait() => status?,
            _ = terminate.recv() => return Ok(ended()),
            _ = tokio::signal::ctrl_c() => return Ok(ended()),
        };
        Ok(Validity::Exit(status.code()))
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for name in self.namespaces.iter().rev() {
            for pid in pids(name) {
                let _ = Command::new("kill").args(["-KILL", &pid]).status();
            }
            let _ = ip(&["netns", "delete", name]);
        }
    }
}

fn pids(namespace: &str) -> Vec<String> {
    let listed = Command::new("ip")
        .args(["netns", "pids", namespace])
        .output()
        .map(|done| String::from_utf8_lossy(&done.stdout).into_owned())
        .unwrap_or_default();
    listed.split_whitespace().map(str::to_owned).collect()
}

/// nftables rules for partitions. The set `down` lists isolated bridge ports. The set `cut` lists
/// blocked pairs of source and destination port.
const FAULTS: &str = "
table bridge chaos {
    set down { type ifname; }
    set cut { type ifname . ifname; }
    chain from_down { type filter hook prerouting priority 0; policy accept; iifname @down drop; }
    chain to_down { type filter hook postrouting priority 0; policy accept; oifname @down drop; }
    chain between { type filter hook forward priority 0; policy accept; iifname . oifname @cut drop; }
}
";

const NAT: &str = "
table ip nat {
    chain outbound { type nat hook postrouting priority 100; oifname eth0 meta l4proto udp masquerade fully-random; }
    chain inbound { type filter hook input priority 0; iifname eth0 meta l4proto udp ct state new drop; }
}
";

/// Injects partitions at the bridge. Only the harness process uses it.
pub(crate) struct Network {
    switch: String,
}

impl Network {
    /// Creates a handle for the namespaces that this process runs in.
    pub(crate) fn new(names: Names) -> Self {
        Self {
            switch: names.switch(),
        }
    }

    /// Partitions a node from all other nodes and all clients.
    pub(crate) fn cut_node(&self, id: u64) -> Result<()> {
        load(
            &self.switch,
            &format!("add element bridge chaos down {{ n{id} }}"),
        )
    }

    /// Partitions all nodes from each other and from the clients, in one atomic update.
    pub(crate) fn cut_all(&self) -> Result<()> {
        let ports: Vec<String> = (1..=NODES).map(|id| format!("n{id}")).collect();
        let ports = ports.join(", ");
        load(
            &self.switch,
            &format!("add element bridge chaos down {{ {ports} }}"),
        )
    }

    /// Cuts the link between two nodes in both directions. Clients can still reach both nodes.
    pub(crate) fn cut_link(&self, a: u64, b: u64) -> Result<()> {
        load(
            &self.switch,
            &format!("add element bridge chaos cut {{ n{a} . n{b}, n{b} . n{a} }}"),
        )
    }

    /// Puts a client behind a NAT for UDP. It picks a random port for each destination, accepts only
    /// replies, and drops a mapping after 30 s of silence.
    pub(crate) fn add_nat(names: Names, client: usize) -> Result<()> {
        let namespace = names.client(client);
        load(&namespace, NAT)?;
        ip(&[
            "netns",
            "exec",
            &namespace,
            "sysctl",
            "-w",
            "net.netfilter.nf_conntrack_udp_timeout=30",
            "net.netfilter.nf_conntrack_udp_timeout_stream=30",
        ])
    }

    /// Heals all partitions.
    pub(crate) fn heal(&self) -> Result<()> {
        load(
            &self.switch,
            "flush set bridge chaos down\nflush set bridge chaos cut",
        )
    }
}

/// Loads nft rules in a namespace.
pub(crate) fn load(switch: &str, rules: &str) -> Result<()> {
    use std::io::Write as _;
    let mut child = Command::new("ip")
        .args(["netns", "exec", switch, "nft", "-f", "-"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("nft (package nftables)")?;
    let mut stdin = child.stdin.take().context("a piped stdin")?;
    stdin.write_all(rules.as_bytes())?;
    drop(stdin);
    let done = child.wait_with_output()?;
    ensure!(
        done.status.success(),
        "nft: {}",
        String::from_utf8_lossy(&done.stderr)
    );
    Ok(())
}

/// Disables UDP segmentation offload (GSO) on a device. Otherwise a capture shows a GSO batch as
/// one datagram.
fn split_batches(namespace: &str, device: &str) -> Result<()> {
    ip(&["-n", namespace, "link", "set", device, "gso_max_segs", "1"])
}

fn ip(arguments: &[&str]) -> Result<()> {
    let done = Command::new("ip")
        .args(arguments)
        .output()
        .context("ip (package iproute2)")?;
    ensure!(
        done.status.success(),
        "ip {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&done.stderr)
    );
    Ok(())
}
