//! The demo's TCP load balancer, with one frontend port per node.
//!
//! Each frontend prefers its own node and fails over to the next healthy node. A client can
//! therefore resume at the same URL after its node is killed.

use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum concurrent connections per frontend. Further connections wait in the listen backlog.
const CONNECTIONS_MAX: usize = 1_000;
/// Backoff after `accept` fails, for example without free file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Serves all frontends forever. `frontends[i]` prefers the node at port `nodes[i]`.
pub(super) async fn serve(frontends: Vec<TcpListener>, nodes: Vec<u16>) {
    let mut tasks = JoinSet::new();
    for (index, frontend) in frontends.into_iter().enumerate() {
        let mut order = nodes.clone();
        order.rotate_left(index);
        tasks.spawn(serve_one(frontend, order));
    }
    while tasks.join_next().await.is_some() {}
}

async fn serve_one(frontend: TcpListener, order: Vec<u16>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        match frontend.accept().await {
            Ok((client, _)) => {
                connections.spawn(splice(client, order.clone()));
            }
            Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
        }
    }
}

/// Proxies a client connection to the first healthy node in `order`.
async fn splice(mut client: TcpStream, order: Vec<u16>) {
    for port in order {
        if !is_up(port).await {
            continue;
        }
        if let Ok(mut node) = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
            // Disable Nagle's algorithm, because it would delay small signalling messages.
            let _ = client.set_nodelay(true);
            let _ = node.set_nodelay(true);
            let _ = copy_bidirectional(&mut client, &mut node).await;
            return;
        }
    }
}

/// Returns whether the node's health endpoint responds with 200.
pub(super) async fn is_up(port: u16) -> bool {
    let ask = async {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        let mut answer = [0; 12];
        stream.read_exact(&mut answer).await?;
        std::io::Result::Ok(answer.ends_with(b" 200"))
    };
    matches!(
        tokio::time::timeout(HEALTH_CHECK_TIMEOUT, ask).await,
        Ok(Ok(true))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a fake node that responds to health checks with `status` and to other requests with
    /// `name`.
    async fn node(name: &'static str, status: &'static str) -> (u16, tokio::task::JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("it listens").port();
        let task = tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut asked = [0; 5];
                if stream.read_exact(&mut asked).await.is_ok() {
                    let is_check = &asked == b"GET /";
                    let answer = if is_check { status } else { name };
                    let _ = stream.write_all(answer.as_bytes()).await;
                }
            }
        });
        (port, task)
    }

    async fn ask(port: u16) -> String {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))
            .await
            .expect("the front listens");
        stream.write_all(b"hello").await.expect("sent");
        let mut answer = String::new();
        let _ = stream.read_to_string(&mut answer).await;
        answer
    }

    #[tokio::test]
    async fn load_balancer_uses_the_preferred_node_unless_it_is_unhealthy() {
        let (one, first) = node("one", "HTTP/1.0 200 OK").await;
        let (two, _second) = node("two", "HTTP/1.0 406 No").await;
        let (three, _third) = node("three", "HTTP/1.0 200 OK").await;
        let mut frontends = Vec::new();
        for _ in 0..3 {
            frontends.push(TcpListener::bind("127.0.0.1:0").await.expect("a port"));
        }
        let ports: Vec<u16> = frontends
            .iter()
            .map(|frontend| frontend.local_addr().expect("it listens").port())
            .collect();
        let serving = tokio::spawn(serve(frontends, vec![one, two, three]));
        assert_eq!(ask(ports[0]).await, "one");
        assert_eq!(ask(ports[1]).await, "three");
        assert_eq!(ask(ports[2]).await, "three");
        first.abort();
        let _ = first.await;
        assert_eq!(ask(ports[0]).await, "three");
        serving.abort();
    }
}
