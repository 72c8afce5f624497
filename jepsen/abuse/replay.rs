//! Checks that a recorded connection between nodes can be neither read nor replayed.
//!
//! A new node enrolls through a proxy, which records the bytes. That call returns the cluster's
//! certificate, so the size of the answer shows whether a replay has succeeded.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use testkit::cluster::binary;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use super::testbed::Testbed;

/// Listen address of the recording proxy.
const PROXY: Ipv4Addr = Ipv4Addr::new(10, 79, 3, 1);
/// Advertised address of the joining node. Its request contains this text.
const JOINER: &str = "10.79.0.9:7890";
/// A lower bound of the size of an answer with the cluster's certificate, in bytes.
const CERTIFICATE_BYTES: usize = 500;
const TIMEOUT: Duration = Duration::from_secs(40);

/// Records an enrollment, and replays it at each node.
pub(super) fn check(testbed: &mut Testbed) -> Result<Vec<String>> {
    let config = joiner_config(testbed)?;
    let nodes: Vec<SocketAddr> = testbed.targets()?.iter().map(|node| node.cluster).collect();
    let checked = async {
        let (request, genuine) = record(&config, *nodes.first().context("a node")?).await?;
        let mut parts = request.windows(JOINER.len());
        ensure!(
            !parts.any(|part| part == JOINER.as_bytes()),
            "a call between nodes is readable"
        );
        for node in &nodes {
            let mut stream = TcpStream::connect(node).await?;
            stream.write_all(&request).await?;
            let answer = copy(stream, tokio::io::sink()).await.len();
            ensure!(
                answer + CERTIFICATE_BYTES < genuine.len(),
                "{node} answered a recorded call"
            );
        }
        Ok(vec![format!("{} replays refused", nodes.len())])
    };
    let limited = async { tokio::time::timeout(TIMEOUT, checked).await };
    let handle = tokio::runtime::Handle::current();
    handle
        .block_on(limited)
        .context("a node kept the connection open")?
}

/// Writes the configuration file of the joining node and returns its path.
fn joiner_config(testbed: &Testbed) -> Result<PathBuf> {
    let known = testbed.cluster.nodes.first().context("a node")?;
    let mut config: Value = serde_json::from_slice(&std::fs::read(known.config())?)?;
    config["cluster"]["node_id"] = json!(9);
    config["cluster"]["data_dir"] = json!(testbed.folder.path().join("joiner"));
    config["cluster"]["bind"] = json!(JOINER);
    config["cluster"]["advertise"] = json!(JOINER);
    let path = testbed.folder.path().join("joiner.yaml");
    std::fs::write(&path, serde_json::to_vec(&config)?)?;
    Ok(path)
}

/// Runs `cluster join` through a proxy to `node`. Returns the bytes of both directions.
async fn record(config: &Path, node: SocketAddr) -> Result<(Vec<u8>, Vec<u8>)> {
    let proxy = TcpListener::bind((PROXY, 0)).await?;
    let mut join = Command::new(binary()?);
    join.args(["cluster", "join", "--config"]).arg(config);
    join.arg("--peer").arg(proxy.local_addr()?.to_string());
    let recording = tokio::spawn(async move {
        let (from_joiner, to_joiner) = proxy.accept().await?.0.into_split();
        let (from_node, to_node) = TcpStream::connect(node).await?.into_split();
        anyhow::Ok(tokio::join!(
            copy(from_joiner, to_node),
            copy(from_node, to_joiner)
        ))
    });
    let output = join.kill_on_drop(true).output().await?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "the genuine call failed: {errors}");
    recording.await?
}

/// Copies until either end closes, and returns the bytes.
async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> Vec<u8> {
    let mut all = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = from.read(&mut buffer).await
        && to.write_all(&buffer[..count]).await.is_ok()
    {
        all.extend(&buffer[..count]);
    }
    all
}
