//! A shard's UDP socket, with batched receive and send.
//!
//! One shard thread owns the socket, and other threads wake it through a [`Waker`]. Linux uses
//! `recvmmsg` with GRO and `sendmmsg` with GSO. A single datagram costs 2.4 us to send, against 1.0
//! us each in a GSO batch of four. Without kernel support, each datagram takes one system call.

#[cfg(target_os = "linux")]
mod group;
mod port;
#[cfg(target_os = "linux")]
mod receive;
#[cfg(target_os = "linux")]
mod send;
#[cfg(target_os = "linux")]
mod steering;
#[cfg(test)]
mod tests;

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use flotilla_media::path::{Local, PathKind};
use flotilla_media::transmit::TransmitQueue;
use socket2::{Domain, Protocol, Socket as RawSocket, Type};

pub use port::{ShardSockets, SharedPort, Steering};

/// Buffer size for unbatched receives. Media packets stay below the 1,500-byte MTU.
const DATAGRAM_BYTES_MAX: usize = 2048;
/// Datagrams per call of [`Socket::receive`]. A larger batch delays timers, and a smaller one costs
/// system calls.
pub const BATCH_MAX: usize = 256;
/// Requested `SO_RCVBUF` and `SO_SNDBUF`. The kernel may grant less.
const BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// Maximum wait for send buffer space before a datagram is dropped. A longer wait delays receiving,
/// and a shorter one drops keyframe packets.
const WRITABLE_TIMEOUT: Duration = Duration::from_millis(1);
const CONNECTIONS_INDEX: usize = 2;
const REPORTS_INDEX: usize = 3;
const FIRST_SECONDARY_INDEX: usize = 4;

/// The level of batching in socket system calls.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Offload {
    /// One system call per datagram.
    Single,
    /// `sendmmsg` and `recvmmsg`.
    Batches,
    /// `sendmmsg` with GSO and `recvmmsg` with GRO.
    Segments,
}

/// A non-blocking UDP socket. Other threads can interrupt [`Socket::wait`] through a [`Waker`].
pub struct Socket {
    socket: UdpSocket,
    /// The number that identifies this socket among the shard's UDP sockets. The main socket is 0.
    local: Local,
    wake: UnixStream,
    waker: Waker,
    io: Io,
    /// Descriptors that [`Self::wait`] polls, in order: wake-up pipe, this socket, TCP poller, RTCP
    /// receiver report socket, and the shard's other UDP sockets.
    poll_fds: Vec<libc::pollfd>,
}

/// The I/O backend and its buffers.
enum Io {
    Single {
        buffer: Box<[u8; DATAGRAM_BYTES_MAX]>,
    },
    #[cfg(target_os = "linux")]
    Batched {
        receiver: Box<receive::Receiver>,
        sender: Box<send::Sender>,
    },
}

/// Interrupts another thread's [`Socket::wait`].
#[derive(Clone)]
pub struct Waker {
    pipe: Arc<UnixStream>,
    pending: Arc<AtomicBool>,
}

/// The result of sending a transmit queue.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Sent {
    /// Datagrams that the kernel accepted.
    pub sent: usize,
    /// Datagrams that were dropped, for example because the buffer was full or the destination
    /// unreachable.
    pub dropped: usize,
    /// Number of system calls made to send the datagrams.
    pub calls: usize,
}

impl Waker {
    /// Wakes the waiting thread. Skips the system call if a wakeup is already pending.
    pub fn wake(&self) {
        if !self.pending.swap(true, Ordering::AcqRel) {
            // A failed write is harmless, because a full pipe already wakes the thread.
            let _ = (&*self.pipe).write(&[0]);
        }
    }
}

impl Socket {
    /// Binds a UDP socket with the best batching that the kernel supports. `[::]` also accepts
    /// IPv4.
    ///
    /// # Errors
    /// Returns the OS error, for example `AddrInUse`.
    pub fn bind(address: SocketAddr) -> io::Result<(Self, Waker)> {
        Self::bind_with(address, Offload::Segments)
    }

    /// Like [`Self::bind`], with the offload limited to `offload_max`.
    ///
    /// # Errors
    /// Returns the OS error.
    pub fn bind_with(address: SocketAddr, offload_max: Offload) -> io::Result<(Self, Waker)> {
        let raw = raw_socket(address)?;
        raw.bind(&address.into())?;
        Self::open(raw, address, offload_max)
    }

    fn open(
        raw: RawSocket,
        address: SocketAddr,
        offload_max: Offload,
    ) -> io::Result<(Self, Waker)> {
        let socket: UdpSocket = raw.into();

        let (pipe, wake) = UnixStream::pair()?;
        pipe.set_nonblocking(true)?;
        wake.set_nonblocking(true)?;
        let waker = Waker {
            pipe: Arc::new(pipe),
            pending: Arc::new(AtomicBool::new(false)),
        };
        let socket = Self {
            poll_fds: [wake.as_raw_fd(), socket.as_raw_fd(), -1, -1]
                .map(readable)
                .into(),
            io: Io::new(&socket, address, offload_max),
            socket,
            local: 0,
            wake,
            waker: waker.clone(),
        };
        Ok((socket, waker))
    }

    /// Returns the level of system call batching in use, which may be lower than requested.
    #[must_use]
    pub fn offload(&self) -> Offload {
        match &self.io {
            Io::Single { .. } => Offload::Single,
            #[cfg(target_os = "linux")]
            Io::Batched { sender, .. } => sender.offload(),
        }
    }

    /// Returns this socket's number within the shard. The main socket is 0.
    #[must_use]
    pub const fn local(&self) -> Local {
        self.local
    }

    /// Returns how many datagrams the kernel has dropped at this socket, usually because its buffer was full.
    /// The count wraps. Only Linux has it.
    #[must_use]
    pub fn kernel_drops(&self) -> u32 {
        #[cfg(target_os = "linux")]
        if let Some(counters) = get_option::<{ libc::SK_MEMINFO_DROPS as usize + 1 }>(
            &self.socket,
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
        ) {
            return counters[libc::SK_MEMINFO_DROPS as usize];
        }
        0
    }

    /// Returns the local address.
    ///
    /// # Errors
    /// Returns the OS error.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Blocks until this or a secondary socket is readable, a [`Waker`] fires, or the timeout
    /// expires. `None` waits forever.
    ///
    /// # Errors
    /// Returns any OS error except `EINTR`.
    pub fn wait(&mut self, secondary: &[Self], timeout: Option<Duration>) -> io::Result<()> {
        // Check for datagrams already buffered in user space, because `poll` does not report them.
        let has_more = self.has_more() || secondary.iter().any(Self::has_more);
        let timeout = if has_more {
            Some(Duration::ZERO)
        } else {
            timeout
        };
        self.poll_fds.truncate(FIRST_SECONDARY_INDEX);
        self.poll_fds
            .extend(secondary.iter().map(|one| readable(one.socket.as_raw_fd())));
        wait_for(&mut self.poll_fds, timeout)?;
        if self.poll_fds[0].revents != 0 {
            let mut drained = [0; 64];
            while matches!(self.wake.read(&mut drained), Ok(count) if count == drained.len()) {}
            // Clear `pending` only after draining the pipe. Otherwise a concurrent waker could set
            // the flag and have its byte drained, which would suppress all later wake-ups. A
            // wake-up skipped before this point is harmless, because its work is already queued.
            self.waker.pending.swap(false, Ordering::AcqRel);
        }
        Ok(())
    }

    /// Makes [`Self::wait`] also return when the TCP connection poller is ready. `None` stops
    /// watching it.
    pub fn watch_connections(&mut self, poll: Option<RawFd>) {
        self.poll_fds[CONNECTIONS_INDEX].fd = poll.unwrap_or(-1);
    }

    /// Makes [`Self::wait`] also return when `reports`, the socket for RTCP receiver reports, is
    /// readable. `None` stops watching it.
    pub fn watch_reports(&mut self, reports: Option<&Self>) {
        self.poll_fds[REPORTS_INDEX].fd = reports.map_or(-1, |reports| reports.socket.as_raw_fd());
    }

    /// Returns whether the socket for RTCP receiver reports was readable in the last
    /// [`Self::wait`].
    #[must_use]
    pub fn saw_reports(&self) -> bool {
        self.poll_fds[REPORTS_INDEX].revents != 0
    }

    /// Returns whether the last `wait` reported activity on a TCP connection.
    #[must_use]
    pub fn saw_connections(&self) -> bool {
        self.poll_fds[CONNECTIONS_INDEX].revents != 0
    }

    /// Returns whether `secondary[at]` was readable in the last wait or has buffered datagrams.
    #[must_use]
    pub fn saw_datagram(&self, secondary: &[Self], at: usize) -> bool {
        let fd = self.poll_fds.get(FIRST_SECONDARY_INDEX + at);
        fd.is_some_and(|fd| fd.revents != 0) || secondary[at].has_more()
    }

    fn has_more(&self) -> bool {
        match &self.io {
            Io::Single { .. } => false,
            #[cfg(target_os = "linux")]
            Io::Batched { receiver, .. } => receiver.has_more(),
        }
    }

    /// Makes the next [`Self::wait`] return at once.
    pub fn wake_self(&self) {
        self.waker.wake();
    }

    /// Passes up to one batch of datagrams to `handle`, and stops early if it returns false.
    /// Returns the count. IPv4-mapped source addresses are converted to IPv4.
    ///
    /// # Errors
    /// Returns OS errors, except ICMP errors from earlier sends.
    pub fn receive(
        &mut self,
        mut handle: impl FnMut(SocketAddr, &mut [u8]) -> bool,
    ) -> io::Result<usize> {
        self.receive_timed(|from, _, bytes| handle(from, bytes))
    }

    /// Like [`Self::receive`], with the kernel's arrival timestamp if the socket provides one.
    ///
    /// # Errors
    /// Returns OS errors, except ICMP errors from earlier sends.
    pub fn receive_timed(
        &mut self,
        mut handle: impl FnMut(SocketAddr, Option<SystemTime>, &mut [u8]) -> bool,
    ) -> io::Result<usize> {
        match &mut self.io {
            Io::Single { buffer } => {
                let handle = |from, bytes: &mut [u8]| handle(from, None, bytes);
                receive_single(&self.socket, &mut buffer[..], handle)
            }
            #[cfg(target_os = "linux")]
            Io::Batched { receiver, .. } => receiver.receive(&self.socket, BATCH_MAX, handle),
        }
    }

    /// Sends the queued datagrams that belong to this socket, in order per destination. The caller
    /// clears the queue.
    pub fn send(&mut self, queue: &TransmitQueue) -> Sent {
        self.send_while(queue, &|| true)
    }

    /// Like [`Self::send`], but drops the remaining datagrams once `may_send` returns false. Calls
    /// `may_send` before every batch, because the process can be suspended between batches.
    pub fn send_while(&mut self, queue: &TransmitQueue, may_send: &dyn Fn() -> bool) -> Sent {
        let own = PathKind::Udp(self.local);
        if !queue
            .datagrams()
            .iter()
            .any(|datagram| datagram.to.kind == own)
        {
            return Sent::default();
        }
        #[cfg(target_os = "linux")]
        if let Io::Batched { sender, .. } = &mut self.io {
            return sender.send(&self.socket, self.local, queue, may_send);
        }
        send_single(&self.socket, self.local, queue, may_send)
    }
}

impl Io {
    #[cfg(target_os = "linux")]
    fn new(socket: &UdpSocket, address: SocketAddr, offload_max: Offload) -> Self {
        if offload_max == Offload::Single {
            return Self::single();
        }
        send::forbid_fragments(socket);
        let segments = offload_max == Offload::Segments;
        Self::Batched {
            receiver: Box::new(receive::Receiver::new(
                segments && receive::enable_gro(socket),
            )),
            sender: Box::new(send::Sender::new(
                address.is_ipv6(),
                segments && send::supports_gso(socket),
            )),
        }
    }

    #[cfg(not(target_os = "linux"))]
    fn new(_: &UdpSocket, _: SocketAddr, _: Offload) -> Self {
        Self::single()
    }

    fn single() -> Self {
        Self::Single {
            buffer: Box::new([0; DATAGRAM_BYTES_MAX]),
        }
    }
}

fn receive_single(
    socket: &UdpSocket,
    buffer: &mut [u8],
    mut handle: impl FnMut(SocketAddr, &mut [u8]) -> bool,
) -> io::Result<usize> {
    let mut count = 0;
    while count < BATCH_MAX {
        match socket.recv_from(buffer) {
            Ok((length, from)) => {
                count += 1;
                if !handle(canonical(from), &mut buffer[..length]) {
                    break;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) if is_transient(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(count)
}

const fn readable(fd: RawFd) -> libc::pollfd {
    libc::pollfd {
        fd,
        events: libc::POLLIN,
        revents: 0,
    }
}

/// Creates an unbound, non-blocking socket with the options for media traffic.
pub fn raw_socket(address: SocketAddr) -> io::Result<RawSocket> {
    let raw = RawSocket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    if address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED) {
        raw.set_only_v6(false)?;
    }
    // Small buffers lose packets only under load. `SharedPort` warns of them.
    let _ = raw.set_recv_buffer_size(BUFFER_BYTES);
    let _ = raw.set_send_buffer_size(BUFFER_BYTES);
    raw.set_nonblocking(true)?;
    Ok(raw)
}

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "the standard library lacks these options")]
fn set_option<T>(
    socket: &impl std::os::fd::AsRawFd,
    level: libc::c_int,
    option: libc::c_int,
    value: &T,
) -> io::Result<()> {
    let pointer = std::ptr::from_ref(value);
    let len = size_of::<T>() as libc::socklen_t;
    // SAFETY: the pointer and length describe `value`, which the kernel only reads.
    match unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, pointer.cast(), len) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "the standard library lacks these options")]
fn get_option<const WORDS: usize>(
    socket: &UdpSocket,
    level: libc::c_int,
    option: libc::c_int,
) -> Option<[u32; WORDS]> {
    let mut value = [0_u32; WORDS];
    let mut len = size_of_val(&value) as libc::socklen_t;
    // SAFETY: `value` and `len` are live, and `len` is the length of `value`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            option,
            value.as_mut_ptr().cast(),
            &mut len,
        )
    };
    (result == 0).then_some(value)
}

fn send_single(
    socket: &UdpSocket,
    local: Local,
    queue: &TransmitQueue,
    may_send: &dyn Fn() -> bool,
) -> Sent {
    let mut report = Sent::default();
    let is_ipv6 = socket.local_addr().is_ok_and(|address| address.is_ipv6());
    let datagrams = queue.datagrams().iter();
    for datagram in datagrams.filter(|datagram| datagram.to.kind == PathKind::Udp(local)) {
        let to = datagram.to.remote();
        let to = if is_ipv6 { mapped(to) } else { to };
        let mut waited = false;
        loop {
            if !may_send() {
                report.dropped += 1;
                break;
            }
            report.calls += 1;
            match socket.send_to(queue.bytes(datagram), to) {
                Ok(_) => report.sent += 1,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && !waited => {
                    waited = true;
                    wait_writable(socket);
                    continue;
                }
                Err(_) => report.dropped += 1,
            }
            break;
        }
    }
    report
}

/// Returns whether a receive error is `EINTR` or an ICMP error from an earlier send.
fn is_transient(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::HostUnreachable
            | io::ErrorKind::NetworkUnreachable
            | io::ErrorKind::Interrupted
    )
}

/// Converts an IPv4-mapped IPv6 address to IPv4.
pub fn canonical(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V6(v6) if v6.ip().to_ipv4_mapped().is_some() => {
            SocketAddr::new(address.ip().to_canonical(), address.port())
        }
        other => other,
    }
}

/// Converts an IPv4 address to its IPv4-mapped form, for an IPv6 socket.
fn mapped(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(v4) => SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port()),
        v6 @ SocketAddr::V6(_) => v6,
    }
}

/// Waits briefly for space in the send buffer.
fn wait_writable(socket: &UdpSocket) {
    let mut fds = [libc::pollfd {
        fd: socket.as_raw_fd(),
        events: libc::POLLOUT,
        revents: 0,
    }];
    // Errors are ignored, because the retried send reports them.
    let _ = wait_for(&mut fds, Some(WRITABLE_TIMEOUT));
}

/// Without `ppoll`, the timeout is rounded up to milliseconds.
#[cfg(not(target_os = "linux"))]
#[expect(unsafe_code, reason = "the standard library has no call for it")]
fn wait_for(poll_fds: &mut [libc::pollfd], timeout: Option<Duration>) -> io::Result<()> {
    let in_ms = |timeout: Duration| i32::try_from(timeout.as_micros().div_ceil(1000));
    let timeout_ms = timeout.map_or(-1, |timeout| in_ms(timeout).unwrap_or(i32::MAX));
    let count = poll_fds.len() as libc::nfds_t;
    // SAFETY: `poll_fds` outlives the call, and `count` is its length.
    poll_result(unsafe { libc::poll(poll_fds.as_mut_ptr(), count, timeout_ms) })
}

#[cfg(target_os = "linux")]
#[expect(
    unsafe_code,
    reason = "ppoll waits with the resolution that pacing needs"
)]
fn wait_for(poll_fds: &mut [libc::pollfd], timeout: Option<Duration>) -> io::Result<()> {
    let timeout = timeout.map(|timeout| libc::timespec {
        tv_sec: timeout.as_secs() as libc::time_t,
        tv_nsec: timeout.subsec_nanos() as libc::c_long,
    });
    let pointer = timeout
        .as_ref()
        .map_or(std::ptr::null(), std::ptr::from_ref);
    // SAFETY: `poll_fds` and `timeout` outlive the call, and the length is that of `poll_fds`.
    let result = unsafe {
        libc::ppoll(
            poll_fds.as_mut_ptr(),
            poll_fds.len() as libc::nfds_t,
            pointer,
            std::ptr::null(),
        )
    };
    poll_result(result)
}

/// Converts the return value of `poll` or `ppoll`. A signal counts as a wakeup.
fn poll_result(result: libc::c_int) -> io::Result<()> {
    if result < 0 {
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
    Ok(())
}
