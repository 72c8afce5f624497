//! The sockets with which all shards of a node share one UDP port.
//!
//! They form one `SO_REUSEPORT` group for each local address. On Linux, [`Steering`] tells the kernel which
//! socket gets a flow. Elsewhere the kernel chooses, and the shards hand datagrams over.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use flotilla_media::flow::Flow;
use flotilla_media::path::FIXED;
use socket2::SockRef;
use tracing::{info, warn};

use super::{BUFFER_BYTES, Offload, Socket, Waker, raw_socket};
#[cfg(target_os = "linux")]
use super::{receive::enable_timestamps, steering::attach};

/// A node's UDP port for media.
pub struct SharedPort {
    /// The bound address.
    pub address: SocketAddr,
    /// The sockets of each shard.
    pub shards: Vec<ShardSockets>,
    /// `None` if the kernel cannot steer datagrams.
    pub steering: Option<Steering>,
}

/// One shard's part of a [`SharedPort`].
pub struct ShardSockets {
    /// The socket on the first address.
    pub main: Socket,
    /// Interrupts the wait of `main`.
    pub waker: Waker,
    /// Gets the routine RTCP reports of that address, with their arrival times. It needs steering.
    pub reports: Option<Socket>,
    /// The sockets on further addresses, numbered from the start of [`FIXED`].
    pub secondary: Vec<Socket>,
}

/// The kernel's table of flows and their shards.
pub struct Steering {
    /// One socket of each group, with the index of that group's first socket for reports.
    groups: Vec<(UdpSocket, usize)>,
    /// A number of flows that has been too large, less a margin.
    flows_max: usize,
}

impl SharedPort {
    /// Binds `count` shards to `address`, and to its port on each address of `further`.
    /// Call it before the process changes its user, because a group's sockets need one owner.
    ///
    /// # Errors
    /// Returns the OS error. That is `AddrInUse` if another node has the port.
    pub fn bind(address: SocketAddr, further: &[IpAddr], count: usize) -> io::Result<Self> {
        // The first socket binds exclusively, and permits the others only afterwards.
        let first = Socket::bind(address)?;
        let address = first.0.local_address()?;
        let share = |socket: SockRef<'_>| {
            socket
                .set_reuse_port(true)
                .and_then(|()| socket.set_reuse_address(!further.is_empty()))
        };
        share(SockRef::from(&first.0.socket))?;
        warn_of_small_buffers(&SockRef::from(&first.0.socket));
        let join = |ip: IpAddr| {
            let address = SocketAddr::new(ip, address.port());
            let raw = raw_socket(address)?;
            share(SockRef::from(&raw))?;
            raw.bind(&address.into())?;
            Socket::open(raw, address, Offload::Segments)
        };
        let mut shards = Vec::new();
        for opened in [Ok(first)]
            .into_iter()
            .chain((1..count).map(|_| join(address.ip())))
        {
            let (main, waker) = opened?;
            let secondary = further.iter().zip(FIXED).map(|(ip, local)| {
                Ok(Socket {
                    local,
                    ..join(*ip)?.0
                })
            });
            // Without timestamps, a shard estimates the age of its datagrams.
            let _ = enable_timestamps(&main.socket);
            shards.push(ShardSockets {
                main,
                waker,
                reports: None,
                secondary: secondary.collect::<io::Result<_>>()?,
            });
        }
        // A socket's index is its place in the order of binding, so these can close again without changing any other.
        let mut steer = || {
            let reports: Vec<_> = (0..count)
                .map(|_| Ok(join(address.ip())?.0))
                .collect::<io::Result<_>>()?;
            reports
                .iter()
                .try_for_each(|one| enable_timestamps(&one.socket))?;
            let mut groups = vec![(shards[0].main.socket.try_clone()?, count)];
            attach(&groups[0].0, &[], count)?;
            for one in &shards[0].secondary {
                groups.push((one.socket.try_clone()?, 0));
            }
            for (shard, reports) in shards.iter_mut().zip(reports) {
                shard.reports = Some(reports);
            }
            io::Result::Ok(Steering {
                groups,
                flows_max: usize::MAX,
            })
        };
        let steering = steer().inspect_err(|error| info!(%error, "the kernel cannot steer datagrams, so media costs more CPU time"));
        Ok(Self {
            address,
            steering: steering.ok(),
            shards,
        })
    }
}

impl Steering {
    /// Steers as many of the first `flows` to their shards as the kernel takes. Returns their number.
    ///
    /// # Errors
    /// Returns the OS error. The previous table then stays in use.
    pub fn replace(&mut self, flows: &[(Flow, usize)]) -> io::Result<usize> {
        loop {
            let count = flows.len().min(self.flows_max);
            match self
                .groups
                .iter()
                .try_for_each(|(socket, reports)| attach(socket, &flows[..count], *reports))
            {
                // A table this small fails only while the machine is short of memory.
                Err(error) if error.kind() == io::ErrorKind::OutOfMemory && count > 256 => {
                    self.flows_max = count - count / 8
                }
                attached => return attached.map(|()| count),
            }
        }
    }
}

fn warn_of_small_buffers(socket: &SockRef<'_>) {
    // Linux reports twice the size that it has granted (socket(7)).
    let [receive, send] =
        [socket.recv_buffer_size(), socket.send_buffer_size()].map(|size| size.unwrap_or(0) / 2);
    if cfg!(target_os = "linux") && receive.min(send) < BUFFER_BYTES {
        warn!(
            receive,
            send,
            "the UDP buffers are small, so the kernel may drop media; on the host, set net.core.rmem_max and net.core.wmem_max to {BUFFER_BYTES}"
        );
    }
}

#[cfg(not(target_os = "linux"))]
fn enable_timestamps(_: &UdpSocket) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(not(target_os = "linux"))]
fn attach(_: &UdpSocket, _: &[(Flow, usize)], _: usize) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
