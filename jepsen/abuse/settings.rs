//! Checks that a node refuses to start with accidentally insecure settings. Also checks that the
//! demo API is off in production and rejects cross-origin kill requests.

use std::io::Read as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use testkit::cluster::{Cluster, NodeSpec, binary, merge};
use testkit::room_service::agent;

use super::node_address;
use super::testbed::Testbed;

/// Timeout for a node to reject its configuration and exit.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a node to exit after a kill request.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns insecure settings, each with the configuration key that the node's error must mention.
fn insecure_settings() -> Vec<(Value, &'static str)> {
    vec![
        (json!({ "admin": { "token": "" } }), "admin.token"),
        (json!({ "admin": { "token": "  " } }), "admin.token"),
        (json!({ "admin": { "token": null } }), "admin.token"),
        (
            json!({ "prometheus": { "port": 12001, "password": "a long enough password" } }),
            "prometheus.username",
        ),
        (
            json!({ "prometheus": { "port": 12001, "username": "", "password": "a long enough password" } }),
            "prometheus.username",
        ),
        (
            json!({ "prometheus": { "port": 12001, "username": "monitor" } }),
            "prometheus.password",
        ),
        (json!({ "keys": { "key": "s" } }), "keys"),
        (json!({ "cluster": { "secret": "" } }), "cluster.secret"),
    ]
}

/// Checks that a node refuses to start with insecure settings, then checks the demo API. Returns
/// the violations.
pub(super) fn check(testbed: &mut Testbed) -> Result<Vec<String>> {
    let settings = insecure_settings();
    let mut violations = Vec::new();
    let usual = start_with(testbed, &json!({}))?;
    for (more, key) in &settings {
        ensure!(
            !usual.contains(key),
            "a valid configuration is refused: {usual}"
        );
        let error_output = start_with(testbed, more)?;
        if !error_output.contains(key) {
            let error_output: String = error_output.trim().chars().take(200).collect();
            violations.push(format!("{more} is not refused by {key}: {error_output:?}"));
        }
    }
    let paths = check_demo_disabled(testbed, &mut violations)?;
    let pages = check_cross_origin_kill(testbed, &mut violations)?;
    ensure!(violations.is_empty(), "{}", violations.join("\n    "));
    Ok(vec![
        format!("{} settings refused", settings.len()),
        format!("{paths} demo paths closed"),
        format!("{pages} foreign pages refused"),
    ])
}

/// Starts a node with additional settings and returns its error. Kills the node if it keeps
/// running.
fn start_with(testbed: &Testbed, more: &Value) -> Result<String> {
    let known = testbed.cluster.nodes.first().context("a node")?;
    let mut config: Value = serde_json::from_slice(&std::fs::read(known.config())?)?;
    let address = node_address(9).to_string();
    let own = json!({
        "port": 12002,
        "bind_addresses": [address],
        "rtc": { "node_ip": address },
        "cluster": {
            "node_id": 9,
            "data_dir": testbed.folder.path().join("open"),
            "bind": format!("{address}:12003"),
            "advertise": format!("{address}:12003"),
        },
        "admin": { "bind": format!("{address}:12004") },
    });
    if let Some(config) = config.as_object_mut() {
        config.remove("prometheus");
    }
    merge(&mut config, &own);
    merge(&mut config, more);
    let path = testbed.folder.path().join("open.yaml");
    std::fs::write(&path, serde_json::to_vec(&config)?)?;
    let mut node = Command::new(binary()?)
        .args(["start", "--config"])
        .arg(&path)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let begin = Instant::now();
    while node.try_wait()?.is_none() && begin.elapsed() < REFUSAL_TIMEOUT {
        std::thread::sleep(Duration::from_millis(20));
    }
    let runs = node.try_wait()?.is_none();
    node.kill()?;
    node.wait()?;
    let mut error_output = String::new();
    if let Some(mut output) = node.stderr.take() {
        output.read_to_string(&mut error_output)?;
    }
    // Only the final error counts, because a warning in the log can name a key too.
    Ok(match error_output.rsplit_once("flotilla: ") {
        _ if runs => "it starts".to_owned(),
        Some((_, error)) => error.to_owned(),
        None => "it exits without an error".to_owned(),
    })
}

/// Checks that a production node responds with 404 under `/demo/api`. Returns the number of paths
/// tried.
fn check_demo_disabled(testbed: &Testbed, violations: &mut Vec<String>) -> Result<usize> {
    let gets = [
        "cluster",
        "cluster?room=call",
        "session?room=call&identity=a",
        "kill",
        "other",
    ];
    let node = testbed.cluster.nodes.last().context("a node")?;
    let url = format!("{}/demo/api", node.url);
    for path in gets {
        let response = agent()
            .get(format!("{url}/{path}"))
            .config()
            .http_status_as_error(false)
            .build()
            .call()?;
        if response.status() != 404 {
            violations.push(format!(
                "GET /demo/api/{path} returned {}",
                response.status()
            ));
        }
    }
    let response = request_kill(&node.url, None)?;
    if response != 404 {
        violations.push(format!("POST /demo/api/kill returned {response}"));
    }
    Ok(gets.len() + 1)
}

/// Sends the demo's kill request for node 1 with the given `Origin`. Returns the HTTP status.
fn request_kill(url: &str, origin: Option<&str>) -> Result<u16> {
    let agent = agent();
    let mut request = agent
        .post(format!("{url}/demo/api/kill?node=1"))
        .config()
        .http_status_as_error(false)
        .build();
    if let Some(origin) = origin {
        request = request.header("Origin", origin);
    }
    Ok(request.send_empty()?.status().as_u16())
}

/// Starts a demo node and checks that only a same-origin request can kill it.
fn check_cross_origin_kill(testbed: &Testbed, violations: &mut Vec<String>) -> Result<usize> {
    let spec = NodeSpec {
        address: node_address(8).into(),
        binary: Some(testbed.folder.path().join("flotilla")),
        ..NodeSpec::here()
    };
    let settings = json!({ "demo": { "enabled": true, "allow_kill": true } });
    let mut demo = Cluster::start_at(&[spec], &settings)?;
    let url = demo.nodes[0].url.clone();
    let mut ended = |limit: Duration| {
        let begin = Instant::now();
        while demo.nodes[0].is_running() && begin.elapsed() < limit {
            std::thread::sleep(Duration::from_millis(20));
        }
        !demo.nodes[0].is_running()
    };
    let foreign = ["https://elsewhere.example", "null", "http://10.79.0.8"];
    for origin in foreign {
        let status = request_kill(&url, Some(origin))?;
        if ended(KILL_TIMEOUT / 10) {
            violations.push(format!("a page of {origin} killed a node: {status}"));
            return Ok(foreign.len());
        }
        if status < 400 {
            violations.push(format!("a page of {origin} got status {status}"));
        }
    }
    request_kill(&url, Some(&url))?;
    if !ended(KILL_TIMEOUT) {
        violations.push("the demo's own page cannot kill a node".to_owned());
    }
    Ok(foreign.len())
}
