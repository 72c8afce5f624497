//! Checks that a recorded cluster RPC cannot be replayed: at another node, with another body, or a
//! second time.
//!
//! A new node joins through a proxy, which records its `Enroll` call. That call returns the
//! cluster's certificate and changes no state, so the reply shows whether a replay succeeded.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use h2::RecvStream;
use http::{HeaderMap, Request, Response};
use serde_json::{Value, json};
use testkit::cluster::binary;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;

use super::testbed::Testbed;

/// Listen address of the recording proxy.
const PROXY: Ipv4Addr = Ipv4Addr::new(10, 79, 3, 1);
/// Advertised address of the joining node.
const JOINER: &str = "10.79.0.9:7890";
/// Path suffix of the gRPC method to record.
const METHOD: &str = "/Enroll";
/// Timeout for one RPC.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A recorded unary gRPC request.
#[derive(Clone, Debug)]
struct Call {
    request: Request<()>,
    body: Bytes,
}

/// A unary gRPC response.
#[derive(Clone, Debug)]
struct Reply {
    headers: HeaderMap,
    body: Bytes,
    trailers: HeaderMap,
}

impl Reply {
    /// Returns true if the gRPC status is 0 (OK).
    fn is_ok(&self) -> bool {
        let status = self.trailers.get("grpc-status");
        status.or_else(|| self.headers.get("grpc-status")) == Some(&"0".parse().expect("a digit"))
    }
}

/// Replays recorded cluster RPCs. Fails if a node accepts a replay.
pub(super) fn check(testbed: &mut Testbed) -> Result<Vec<String>> {
    let config = joiner_config(testbed)?;
    let nodes: Vec<SocketAddr> = testbed.targets()?.iter().map(|node| node.cluster).collect();
    let handle = tokio::runtime::Handle::current();
    let results = handle.block_on(async {
        tokio::time::timeout(CALL_TIMEOUT * 8, replay(&config, &nodes))
            .await
            .context("the calls were not answered")?
    })?;
    let accepted: Vec<&str> = results
        .iter()
        .filter(|(_, accepted)| *accepted)
        .map(|(what, _)| *what)
        .collect();
    ensure!(
        accepted.is_empty(),
        "a node accepted a recorded call {}",
        accepted.join(", and ")
    );
    Ok(vec![format!("{} replays refused", results.len())])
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

async fn replay(config: &Path, nodes: &[SocketAddr]) -> Result<Vec<(&'static str, bool)>> {
    let [first, second, ..] = *nodes else {
        bail!("two nodes are needed");
    };
    // Record a new RPC for each attempt, or a node could reject it merely as a duplicate.
    let mut changed = Recording::capture(config, first).await?.call;
    changed.body = with_other_port(&changed.body)?;
    let changed = send(first, &changed).await?;
    let moved = Recording::capture(config, first).await?.call;
    let moved = send(second, &moved).await?;
    let recording = Recording::capture(config, first).await?;
    let genuine = send(first, &recording.call).await?;
    let is_ok = genuine.is_ok();
    let again = send(first, &recording.call).await?;
    let error_output = recording.finish(genuine).await?;
    ensure!(is_ok, "the genuine call was refused: {error_output}");
    Ok(vec![
        ("with another body", changed.is_ok()),
        ("at another node", moved.is_ok()),
        ("a second time", again.is_ok()),
    ])
}

/// An intercepted RPC, and the joining node that waits for its response.
struct Recording {
    call: Call,
    deliver: Deliver,
    joining: Child,
}

impl Recording {
    /// Runs `cluster join` through the proxy until its `Enroll` call is intercepted.
    async fn capture(config: &Path, node: SocketAddr) -> Result<Self> {
        let proxy = TcpListener::bind((PROXY, 0)).await?;
        let address = proxy.local_addr()?.to_string();
        let (recorded, mut record) = mpsc::channel(1);
        tokio::spawn(serve(proxy, node, recorded));
        let mut joining = Command::new(binary()?)
            .args(["cluster", "join", "--config"])
            .arg(config)
            .args(["--peer", &address])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let recorded = tokio::select! {
            recorded = record.recv() => recorded,
            _ = joining.wait() => None,
        };
        let Some((call, deliver)) = recorded else {
            let error_output = joining.wait_with_output().await?.stderr;
            bail!(
                "no call was intercepted: {}",
                String::from_utf8_lossy(&error_output)
            );
        };
        Ok(Self {
            call,
            deliver,
            joining,
        })
    }

    /// Delivers the reply to the joining node and returns that node's stderr.
    async fn finish(self, reply: Reply) -> Result<String> {
        let _ = self.deliver.send(reply);
        let error_output = self.joining.wait_with_output().await?.stderr;
        Ok(String::from_utf8_lossy(&error_output).into_owned())
    }
}

type Deliver = tokio::sync::oneshot::Sender<Reply>;

/// Proxies RPCs to `node`, but diverts the `Enroll` RPC to the `recorded` channel.
async fn serve(
    listener: TcpListener,
    node: SocketAddr,
    recorded: mpsc::Sender<(Call, Deliver)>,
) -> Result<()> {
    loop {
        let (stream, _) = listener.accept().await?;
        let recorded = recorded.clone();
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(stream).await?;
            while let Some(next) = connection.accept().await {
                let (request, mut respond) = next?;
                let recorded = recorded.clone();
                tokio::spawn(async move {
                    let (head, body) = request.into_parts();
                    let (body, _) = read(body).await?;
                    let request = Request::from_parts(head, ());
                    // Skip the request for the node's authentication challenge, which has the same
                    // path but no body.
                    let is_recorded = request.uri().path().ends_with(METHOD) && !body.is_empty();
                    let call = Call { request, body };
                    let reply = if is_recorded {
                        let (deliver, delivered) = tokio::sync::oneshot::channel();
                        recorded.send((call, deliver)).await?;
                        delivered.await?
                    } else {
                        send(node, &call).await?
                    };
                    let mut response = Response::new(());
                    *response.headers_mut() = reply.headers;
                    let only_headers = reply.body.is_empty() && reply.trailers.is_empty();
                    let mut stream = respond.send_response(response, only_headers)?;
                    if !only_headers {
                        stream.send_data(reply.body, false)?;
                        stream.send_trailers(reply.trailers)?;
                    }
                    anyhow::Ok(())
                });
            }
            anyhow::Ok(())
        });
    }
}

/// Sends a recorded RPC to a node and returns the response.
async fn send(node: SocketAddr, call: &Call) -> Result<Reply> {
    let calling = async {
        let stream = TcpStream::connect(node).await?;
        let (sender, connection) = h2::client::handshake(stream).await?;
        tokio::spawn(connection);
        let mut sender = sender.ready().await?;
        let (response, mut body) = sender.send_request(call.request.clone(), false)?;
        body.send_data(call.body.clone(), true)?;
        let (head, body) = response.await?.into_parts();
        let (body, trailers) = read(body).await?;
        Ok(Reply {
            headers: head.headers,
            body,
            trailers,
        })
    };
    tokio::time::timeout(CALL_TIMEOUT, calling)
        .await
        .with_context(|| format!("{node} does not answer"))?
}

async fn read(mut body: RecvStream) -> Result<(Bytes, HeaderMap)> {
    let mut bytes = Vec::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        bytes.extend_from_slice(&chunk);
        body.flow_control().release_capacity(chunk.len())?;
    }
    let trailers = body.trailers().await?.unwrap_or_default();
    Ok((bytes.into(), trailers))
}

/// Returns `body` with a different port in the joining node's address.
fn with_other_port(body: &[u8]) -> Result<Bytes> {
    let address = JOINER.as_bytes();
    let found = body.windows(address.len()).position(|part| part == address);
    let end = found.context("the call has no address in it")? + address.len();
    let mut changed = body.to_vec();
    changed[end - 1] = b'1';
    Ok(changed.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_attack_helper_changes_only_the_port_in_a_captured_cluster_join_request() -> Result<()>
    {
        let changed = with_other_port(b"\x3a\x0e10.79.0.9:7890\x3a")?;
        assert_eq!(changed[..], b"\x3a\x0e10.79.0.9:7891\x3a"[..]);
        Ok(())
    }
}
