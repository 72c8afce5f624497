//! Test clusters of real `flotilla` processes, bootstrapped with the CLI.
//!
//! Tests observe a cluster only through HTTP, signalling and `flotilla admin --json`. Dropping a
//! cluster kills its nodes. [`Cluster::stop`] fails if a node has panicked.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::token::{KEY, SECRET};

const CLUSTER_SECRET: &str = "test cluster secret, long enough";
const ADMIN_TOKEN: &str = "test admin token";

/// Returns the binary under test: `FLOTILLA_BIN`, or `flotilla` in a parent folder of the test
/// binary. With a separate `build.build-dir`, a test binary is outside the target folder, and needs the variable.
///
/// # Errors
/// Fails if the binary has not been built.
pub fn binary() -> Result<PathBuf> {
    if let Some(chosen) = std::env::var_os("FLOTILLA_BIN") {
        return Ok(chosen.into());
    }
    let own = std::env::current_exe()?;
    own.ancestors()
        .map(|folder| folder.join("flotilla"))
        .find(|path| path.is_file())
        .context("no flotilla binary: make build")
}

/// The environment in which a test node runs.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    /// Region name.
    pub region: &'static str,
    /// IP address of all the node's listeners.
    pub address: IpAddr,
    /// Network namespace. `None` uses the namespace of the test.
    pub namespace: Option<String>,
    /// The binary to run. `None` uses [`binary`].
    pub binary: Option<PathBuf>,
    /// The node's data directory. `None` puts it next to the configuration file.
    pub data: Option<PathBuf>,

    /// Additional environment variables.
    pub environment: Vec<(String, String)>,
}

impl NodeSpec {
    /// Returns a spec for a node on loopback, in the test's own network namespace.
    #[must_use]
    pub fn here() -> Self {
        Self {
            region: "local",
            address: IpAddr::V4(Ipv4Addr::LOCALHOST),
            namespace: None,
            binary: None,
            data: None,

            environment: Vec::new(),
        }
    }

    fn program(&self) -> Result<PathBuf> {
        self.binary.clone().map_or_else(binary, Ok)
    }
}

/// The ports of a node.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    /// For clients and the server API.
    pub http: u16,
    /// For media.
    pub udp: u16,
    /// For other nodes.
    pub cluster: u16,
    /// For the admin API.
    pub admin: u16,
}

impl From<u16> for Ports {
    /// Keeps the distances of the default ports.
    fn from(http: u16) -> Self {
        Self {
            http,
            udp: http + 2,
            cluster: http + 10,
            admin: http + 11,
        }
    }
}

/// Returns the configuration that a client needs of a server. LiveKit reads it too.
#[must_use]
pub fn server_config(address: IpAddr, ports: Ports) -> Value {
    json!({
        "port": ports.http,
        "bind_addresses": [address],
        "keys": { KEY: SECRET },
        "rtc": { "udp_port": ports.udp, "node_ip": address },
    })
}

/// Returns the configuration of a cluster's node, which otherwise has the default settings.
#[must_use]
pub fn node_config(
    id: u64,
    (address, ports): (IpAddr, Ports),
    data: &Path,
    seeds: &[String],
) -> Value {
    let cluster_address = format!("{address}:{}", ports.cluster);
    let mut config = server_config(address, ports);
    config["admin"] = json!({ "bind": format!("{address}:{}", ports.admin), "token": ADMIN_TOKEN });
    config["cluster"] = json!({
        "name": "test",
        "node_id": id,
        "data_dir": data,
        "bind": cluster_address,
        "advertise": cluster_address,
        "secret": CLUSTER_SECRET,
        "seeds": seeds,
    });
    config
}

/// A test node: its `flotilla` process and its listen addresses.
pub struct Node {
    /// Node id, starting at 1.
    pub id: u64,
    /// Base URL for HTTP and WebSocket.
    pub url: String,
    /// The UDP port of media.
    pub udp_port: u16,
    spec: NodeSpec,
    cluster_address: String,
    admin_address: String,
    config: PathBuf,
    log: PathBuf,
    process: Option<Child>,
}

impl Node {
    fn new(
        id: u64,
        folder: &Path,
        seeds: &[String],
        spec: NodeSpec,
        settings: &Value,
    ) -> Result<Self> {
        let home = folder.join(format!("n{id}"));
        std::fs::create_dir_all(&home)?;
        // Use the default ports if the node has its own network namespace, because they cannot
        // conflict there.
        let ports = if spec.namespace.is_some() {
            Ports::from(7880)
        } else {
            Ports {
                http: free_tcp()?,
                udp: free_udp(1)?,
                cluster: free_tcp()?,
                admin: free_tcp()?,
            }
        };
        let address = spec.address;
        let config = home.join("flotilla.yaml");
        let data = spec.data.clone().unwrap_or_else(|| home.join("data"));
        let mut text = node_config(id, (address, ports), &data, seeds);
        // Tests must not depend on the machine's load.
        let limit = json!({ "shard_load_percent": 0, "commit_delay": "0s" });
        merge(
            &mut text,
            &json!({ "region": spec.region, "rtc": { "shards": 2 }, "limit": limit }),
        );
        merge(&mut text, settings);
        std::fs::write(&config, serde_json::to_vec_pretty(&text)?)?;
        Ok(Self {
            id,
            url: format!("http://{address}:{}", ports.http),
            udp_port: ports.udp,
            spec,
            cluster_address: format!("{address}:{}", ports.cluster),
            admin_address: format!("{address}:{}", ports.admin),
            config,
            log: home.join("log.txt"),
            process: None,
        })
    }

    /// Runs `flotilla cluster join` and starts the node.
    fn join(&mut self, peer: &str) -> Result<()> {
        let config = self.config.display().to_string();
        run(
            &self.spec.program()?,
            &["cluster", "join", "--config", &config, "--peer", peer],
        )?;
        self.start()
    }

    /// Starts the process.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start(&mut self) -> Result<()> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let program = self.spec.program()?;
        let mut command = match &self.spec.namespace {
            None => Command::new(program),
            Some(namespace) => {
                // `ip` execs the program, so the child's pid is the node's pid.
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace]).arg(program);
                command
            }
        };
        let child = command
            .args(["start", "--config"])
            .arg(&self.config)
            .env("RUST_BACKTRACE", "1")
            .envs(
                self.spec
                    .environment
                    .iter()
                    .map(|(name, value)| (name, value)),
            )
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        self.process = Some(child);
        Ok(())
    }

    /// Sets the binary for the node's next start.
    pub fn set_binary(&mut self, program: &Path) {
        self.spec.binary = Some(program.to_owned());
    }

    /// Returns the pid of the running process.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    /// Returns true if the process was started and has not exited.
    pub fn is_running(&mut self) -> bool {
        let ended = self.process.as_mut().map(Child::try_wait);
        matches!(ended, Some(Ok(None)))
    }

    /// Sends SIGKILL and waits for the process to exit.
    ///
    /// # Errors
    /// Fails if the process cannot be killed.
    pub fn kill(&mut self) -> Result<()> {
        if let Some(mut child) = self.process.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Pauses the process with SIGSTOP.
    ///
    /// # Errors
    /// Fails if the process is not running or cannot be signalled.
    pub fn freeze(&self) -> Result<()> {
        self.signal("STOP")
    }

    /// Resumes a paused process with SIGCONT.
    ///
    /// # Errors
    /// Fails if the process is not running or cannot be signalled.
    pub fn thaw(&self) -> Result<()> {
        self.signal("CONT")
    }

    /// Sends the process a signal, such as `TERM`, without waiting for its effect.
    ///
    /// # Errors
    /// Fails if the process is not running.
    pub fn signal(&self, name: &str) -> Result<()> {
        let pid = self.pid().context("the node does not run")?;
        // Use the `kill` builtin of `sh`, so that the tests do not need the procps package.
        let done = Command::new("sh")
            .args(["-c", &format!("kill -{name} {pid}")])
            .status()?;
        ensure!(done.success(), "kill -{name} {pid}");
        Ok(())
    }

    /// Returns the HTTP listener's `host:port`.
    #[must_use]
    pub fn client_address(&self) -> &str {
        self.url.trim_start_matches("http://")
    }

    /// Returns the `host:port` on which the node listens for other nodes.
    #[must_use]
    pub fn cluster_address(&self) -> &str {
        &self.cluster_address
    }

    /// Returns the path of the node's configuration file.
    #[must_use]
    pub fn config(&self) -> &Path {
        &self.config
    }

    /// Returns the arguments that point `flotilla admin` at this node.
    #[must_use]
    pub fn admin_arguments(&self) -> [&str; 4] {
        ["--address", &self.admin_address, "--token", ADMIN_TOKEN]
    }

    /// Sends SIGTERM and waits for the process to exit.
    ///
    /// # Errors
    /// Kills the process and fails if it still runs after 45 s. A drain alone may take 30 s.
    pub fn terminate(&mut self) -> Result<()> {
        let Some(mut child) = self.process.take() else {
            return Ok(());
        };
        let pid = child.id().to_string();
        Command::new("sh")
            .args(["-c", &format!("kill -TERM {pid}")])
            .stderr(Stdio::null())
            .status()?;
        let deadline = Instant::now() + Duration::from_secs(45);
        while Instant::now() < deadline {
            if child.try_wait()?.is_some() {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        child.kill()?;
        child.wait()?;
        bail!("node {} did not stop within 45 s of SIGTERM", self.id)
    }

    fn answers(&self) -> bool {
        crate::room_service::agent().get(&self.url).call().is_ok()
    }

    /// Returns the node's log output so far.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

/// Returns the lines of a node's log that report a panic. A panic of sled is left out if the node
/// answers it by refusing its data directory.
#[must_use]
pub fn panics(log: &str) -> Vec<&str> {
    let mut found: Vec<&str> = Vec::new();
    for line in log.lines().filter(|line| line.contains("panicked")) {
        let is_refusal = line.starts_with("flotilla: the data directory ")
            && found.pop_if(|last| last.contains("/sled-")).is_some();
        if !is_refusal {
            found.push(line);
        }
    }
    found
}

/// A test cluster with one or more regions.
pub struct Cluster {
    /// The nodes. Node `n` has index `n - 1`.
    pub nodes: Vec<Node>,
    folder: TempDir,
}

impl Cluster {
    /// Bootstraps and starts a cluster of `count` nodes on loopback.
    ///
    /// # Errors
    /// Fails if a node does not start. The error includes the end of its log.
    pub fn start(count: u64) -> Result<Self> {
        let specs = vec![NodeSpec::here(); usize::try_from(count)?];
        Self::start_at(&specs, &json!({}))
    }

    /// Like [`Self::start`], with the settings of [`spread`].
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn start_spread(count: usize) -> Result<Self> {
        Self::start_at(&vec![NodeSpec::here(); count], &spread(json!({})))
    }

    /// Starts one node for each entry of `specs`, with `settings` merged into each configuration.
    ///
    /// # Errors
    /// Fails if a node does not start. The error includes the end of its log.
    pub fn start_at(specs: &[NodeSpec], settings: &Value) -> Result<Self> {
        let folder = TempDir::with_prefix("flotilla-test-")?;
        let mut nodes: Vec<Node> = Vec::new();
        for (id, spec) in (1..).zip(specs) {
            let seeds: Vec<String> = nodes
                .first()
                .map(|first| first.cluster_address.clone())
                .into_iter()
                .collect();
            nodes.push(Node::new(
                id,
                folder.path(),
                &seeds,
                spec.clone(),
                settings,
            )?);
        }
        let seed = nodes
            .first()
            .context("a cluster has a node")?
            .cluster_address
            .clone();
        let mut cluster = Self { nodes, folder };
        let config = cluster.nodes[0].config.display().to_string();
        let program = cluster.nodes[0].spec.program()?;
        run(&program, &["cluster", "init", "--config", &config])?;
        cluster.nodes[0].start()?;
        cluster.wait_for(0)?;
        for index in 1..cluster.nodes.len() {
            cluster.nodes[index].join(&seed)?;
        }
        for index in 1..cluster.nodes.len() {
            cluster.wait_for(index)?;
        }
        cluster.wait_until_formed()?;
        Ok(cluster)
    }

    /// Joins a new node to the cluster, using node 1 as the seed. Returns the new node's id.
    ///
    /// # Errors
    /// Fails if `cluster join` fails or the node does not start.
    pub fn add(&mut self, spec: NodeSpec, settings: &Value) -> Result<u64> {
        let id = self.nodes.len() as u64 + 1;
        // Remove the node's directory, because an earlier rejected `cluster join` may have left
        // files in it.
        let _ = std::fs::remove_dir_all(self.folder.path().join(format!("n{id}")));
        let mut node = Node::new(id, self.folder.path(), &[], spec, settings)?;
        node.join(&self.nodes[0].cluster_address)?;
        self.nodes.push(node);
        self.wait_until_answers(id)?;
        self.wait_until_formed()?;
        Ok(id)
    }

    /// Waits until each region has all its Raft voters, and has learned the nodes, URL and backup of
    /// every other region.
    fn wait_until_formed(&self) -> Result<()> {
        let mut regions: BTreeMap<_, Vec<u64>> = BTreeMap::new();
        for node in self.nodes.iter().filter(|node| node.process.is_some()) {
            regions.entry(node.spec.region).or_default().push(node.id);
        }
        let limit = Duration::from_secs(20);
        for nodes in regions.values() {
            wait(limit, "every node votes", || {
                Ok(self.voters(nodes[0])? >= nodes.len().min(3))
            })?;
            if regions.len() > 1 {
                for (name, theirs) in regions.iter() {
                    wait(limit, "the regions know each other", || {
                        let seen = self.region_at(nodes[0], name)?;
                        Ok(seen["nodes"] == json!(theirs)
                            && seen["url"] != ""
                            && seen["status"] == "serving"
                            && seen["leader"].is_u64()
                            && seen["backup_state"] == "complete")
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Runs `flotilla admin regions` against `node` and returns the entry of the region `name`.
    ///
    /// # Errors
    /// Fails if the node does not respond or does not list the region.
    pub fn region_at(&self, node: u64, name: &str) -> Result<Value> {
        let listed = self.admin_of(node, &["regions"])?;
        let mut regions = listed["regions"].as_array().into_iter().flatten();
        regions
            .find(|region| region["name"] == name)
            .cloned()
            .context("the region is not listed")
    }

    /// Checks that the room has relays between regions, and that no track is relayed into the same
    /// region twice.
    ///
    /// # Errors
    /// Fails with the output of `flotilla admin routes` otherwise.
    pub fn check_crossings(&self, room: &str) -> Result<()> {
        let listed = self
            .nodes
            .iter()
            .find_map(|node| self.admin_of(node.id, &["routes", room]).ok())
            .context("no region has the room")?;
        let routes = listed["routes"].as_array().into_iter().flatten();
        let crossing = routes.filter(|route| route["from_region"] != route["to_region"]);
        let entries: Vec<_> = crossing
            .map(|route| (route["track"].as_str(), route["to_region"].as_str()))
            .collect();
        ensure!(
            !entries.is_empty() && BTreeSet::from_iter(&entries).len() == entries.len(),
            "{listed}"
        );
        Ok(())
    }

    /// Sends SIGKILL to all given nodes, then waits for them to exit.
    ///
    /// # Errors
    /// Fails if a process cannot be killed.
    pub fn kill_together(&mut self, ids: RangeInclusive<u64>) -> Result<()> {
        let mut children: Vec<_> = ids.filter_map(|id| self.node(id).process.take()).collect();
        children.iter_mut().try_for_each(Child::kill)?;
        Ok(children
            .iter_mut()
            .try_for_each(|child| child.wait().map(drop))?)
    }

    fn wait_for(&self, index: usize) -> Result<()> {
        let node = &self.nodes[index];
        let what = format!("node {} answers", node.id);
        wait(Duration::from_secs(20), &what, || Ok(node.answers())).with_context(|| {
            let log = node.log();
            log[log.len().saturating_sub(2000)..].to_owned()
        })
    }

    /// Waits until a restarted node passes its HTTP health check.
    ///
    /// # Errors
    /// Times out after 20 s.
    pub fn wait_until_answers(&self, id: u64) -> Result<()> {
        self.wait_for(usize::try_from(id)? - 1)
    }

    /// The node with this id.
    pub fn node(&mut self, id: u64) -> &mut Node {
        let index = usize::try_from(id).expect("small") - 1;
        &mut self.nodes[index]
    }

    /// Runs `flotilla admin … --json` against the first running node.
    ///
    /// # Errors
    /// Returns the command's output if it fails.
    pub fn admin(&self, arguments: &[&str]) -> Result<Value> {
        let node = self
            .nodes
            .iter()
            .find(|node| node.process.is_some())
            .context("no node runs")?;
        self.admin_of(node.id, arguments)
    }

    /// Runs `flotilla admin … --json` against node `id`.
    ///
    /// # Errors
    /// Returns the command's output if it fails.
    pub fn admin_of(&self, id: u64, arguments: &[&str]) -> Result<Value> {
        let node = &self.nodes[usize::try_from(id)? - 1];
        let mut all = vec!["admin"];
        all.extend(node.admin_arguments());
        all.push("--json");
        all.extend(arguments);
        Ok(serde_json::from_str(&flotilla(&all)?)?)
    }

    /// Wipes the data directory of a stopped and removed node, then rejoins that node to the
    /// cluster through `seed_node`.
    ///
    /// # Errors
    /// Returns the output of `cluster join` if it fails.
    pub fn wipe_and_join(&mut self, id: u64, seed_node: u64) -> Result<()> {
        let peer = self.node(seed_node).cluster_address.clone();
        let node = self.node(id);
        ensure!(!node.is_running(), "node {id} still runs");
        let text = std::fs::read(&node.config)?;
        let config: Value = serde_json::from_slice(&text)?;
        let data = config["cluster"]["data_dir"].as_str().context("a folder")?;
        match std::fs::remove_dir_all(data) {
            Err(failure) if failure.kind() != std::io::ErrorKind::NotFound => {
                return Err(failure.into());
            }
            _ => {}
        }
        let config = node.config.display().to_string();
        let program = node.spec.program()?;
        let arguments = ["cluster", "join", "--config", &config, "--peer", &peer];
        run_in(node.spec.namespace.as_deref(), &program, &arguments)?;
        Ok(())
    }

    fn voters(&self, node: u64) -> Result<usize> {
        let status = self.admin_of(node, &["status"])?;
        let nodes = status["nodes"].as_array().context("status lists nodes")?;
        Ok(nodes.iter().filter(|node| node["role"] == "voter").count())
    }

    /// Returns the Raft leader's node id.
    ///
    /// # Errors
    /// Fails if `flotilla admin status` fails or reports no leader.
    pub fn leader(&self) -> Result<u64> {
        self.admin(&["status"])?["leader"]
            .as_u64()
            .context("no leader")
    }

    /// Stops all nodes.
    ///
    /// # Errors
    /// Fails if a node has logged a panic or does not stop.
    pub fn stop(mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.terminate()?;
        }
        for node in &self.nodes {
            let log = node.log();
            let panic = panics(&log).into_iter().next();
            ensure!(
                panic.is_none(),
                "node {}: {}",
                node.id,
                panic.unwrap_or_default()
            );
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            let _ = node.kill();
        }
    }
}

/// Runs `flotilla` to completion and returns its standard output.
///
/// # Errors
/// Returns the command's output if it fails.
pub fn flotilla(arguments: &[&str]) -> Result<String> {
    run(&binary()?, arguments)
}

fn run(program: &Path, arguments: &[&str]) -> Result<String> {
    run_in(None, program, arguments)
}

fn run_in(namespace: Option<&str>, program: &Path, arguments: &[&str]) -> Result<String> {
    let mut command = match namespace {
        None => Command::new(program),
        Some(namespace) => {
            let mut command = Command::new("ip");
            command.args(["netns", "exec", namespace]).arg(program);
            command
        }
    };
    let done = command.args(arguments).stdin(Stdio::null()).output()?;
    let out = String::from_utf8_lossy(&done.stdout);
    let err = String::from_utf8_lossy(&done.stderr);
    // The JSON status of an unhealthy region is an answer too, unless the node has no log yet.
    let is_status = matches!(done.status.code(), Some(2 | 3)) && out.contains("\"cluster\"");
    ensure!(
        done.status.success() || is_status,
        "flotilla {}: {out}{err}",
        arguments.join(" ")
    );
    Ok(out.into_owned())
}

/// Polls `condition` until it is true.
///
/// # Errors
/// Times out after `limit`, reporting `what` and the condition's last error.
pub fn wait(
    limit: Duration,
    what: &str,
    mut condition: impl FnMut() -> Result<bool>,
) -> Result<()> {
    let deadline = Instant::now() + limit;
    let mut last = None;
    while Instant::now() < deadline {
        match condition() {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(failure) => last = Some(failure),
        }
        std::thread::sleep(Duration::from_millis(30));
    }
    bail!("not within {limit:?}: {what} ({last:?})")
}

/// Port range for test nodes. It is below the ephemeral range, so outgoing connections cannot take
/// a port before its node binds it.
const PORTS: std::ops::Range<u16> = 12_000..32_000;

/// Allocates `count` consecutive free ports and returns the first.
fn free_ports(count: u16, is_free: impl Fn(u16) -> bool) -> Result<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let span = PORTS.end - PORTS.start - count;
    // Offset by pid, so that concurrent test binaries use different ports.
    let begin = std::process::id() % u32::from(span);
    for _ in 0..span / count {
        let offset = u32::from(NEXT.fetch_add(count, Ordering::Relaxed)) + begin;
        let first = PORTS.start + u16::try_from(offset % u32::from(span))?;
        if (first..first + count).all(&is_free) {
            return Ok(first);
        }
    }
    bail!("no {count} free ports in a row in {PORTS:?}")
}

/// Returns the first of `count` consecutive free UDP ports on loopback.
///
/// # Errors
/// Fails if there is no such range.
pub fn free_udp(count: u16) -> Result<u16> {
    free_ports(count, |port| UdpSocket::bind(("127.0.0.1", port)).is_ok())
}

/// Turns colocation off in `settings`, so that each client's home is the node that it connects to.
/// Only a test of relays or of a particular home needs this.
#[must_use]
pub fn spread(mut settings: Value) -> Value {
    merge(&mut settings, &json!({ "room": { "colocate_up_to": 0 } }));
    settings
}

/// Merges `settings` recursively into a JSON configuration.
pub fn merge(into: &mut Value, settings: &Value) {
    match (into, settings) {
        (Value::Object(into), Value::Object(settings)) => {
            for (key, value) in settings {
                merge(into.entry(key.clone()).or_insert(Value::Null), value);
            }
        }
        (into, settings) => *into = settings.clone(),
    }
}

/// Returns a TCP port that is free on loopback.
///
/// # Errors
/// Fails if no port is free.
pub fn free_tcp() -> Result<u16> {
    free_ports(1, |port| TcpListener::bind(("127.0.0.1", port)).is_ok())
}
