//! Simulates latency between demo regions with delaying TCP and UDP proxies.
//!
//! Each node advertises its proxy ports to the other nodes. The delay therefore needs no privilege
//! and no code in the node.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// Simulated one-way latency between demo regions.
pub(super) const ONE_WAY: Duration = Duration::from_millis(40);
/// Maximum number of datagrams or TCP reads that a proxy buffers while it delays them.
const IN_FLIGHT_MAX: usize = 4096;
const READ_BYTES: usize = 16 * 1024;

/// Proxies connections to loopback port `to`, with delay. Returns only on error.
pub(super) async fn delay_tcp(listener: TcpListener, to: u16) -> io::Result<()> {
    loop {
        let (mut caller, _) = listener.accept().await?;
        tokio::spawn(async move {
            let mut node = TcpStream::connect((Ipv4Addr::LOCALHOST, to)).await?;
            caller.set_nodelay(true)?;
            node.set_nodelay(true)?;
            let (from_caller, to_caller) = caller.split();
            let (from_node, to_node) = node.split();
            tokio::select! {
                ended = copy_delayed(from_caller, to_node) => ended,
                ended = copy_delayed(from_node, to_caller) => ended,
            }
        });
    }
}

async fn copy_delayed(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> io::Result<()> {
    let (line, mut arriving) = mpsc::channel(IN_FLIGHT_MAX);
    let read = async move {
        let mut buffer = vec![0; READ_BYTES];
        while let Ok(len @ 1..) = from.read(&mut buffer).await {
            let _ = line
                .send((Instant::now() + ONE_WAY, buffer[..len].to_vec()))
                .await;
        }
        Ok(())
    };
    let write = async {
        while let Some((due, bytes)) = arriving.recv().await {
            sleep_until(due).await;
            to.write_all(&bytes).await?;
        }
        Ok(())
    };
    tokio::try_join!(read, write).map(drop)
}

/// Delays datagrams and forwards them to loopback port `to`. Replies do not pass through here,
/// because each node has its own delaying proxy.
pub(super) async fn delay_udp(socket: UdpSocket, to: u16) -> io::Result<()> {
    let (line, mut arriving) = mpsc::channel(IN_FLIGHT_MAX);
    let receive = async {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let len = socket.recv(&mut buffer).await?;
            let _ = line.try_send((Instant::now() + ONE_WAY, buffer[..len].to_vec()));
        }
    };
    let send = async {
        while let Some((due, bytes)) = arriving.recv().await {
            sleep_until(due).await;
            let _ = socket.send_to(&bytes, (Ipv4Addr::LOCALHOST, to)).await;
        }
    };
    tokio::select! {
        failed = receive => failed,
        () = send => Ok(()),
    }
}
