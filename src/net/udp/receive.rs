//! Batched receive with `recvmmsg`. With GRO, one message holds several datagrams from the same
//! sender.

use std::io;
use std::mem::{self, MaybeUninit};
use std::net::{SocketAddr, SocketAddrV4, SocketAddrV6, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::{Duration, SystemTime};

use super::{canonical, is_transient, set_option};

/// Maximum messages per `recvmmsg` call. Each message needs a 64 kB buffer, and larger batches were
/// not measurably faster.
const MESSAGES: usize = 32;
/// Number of messages per `recvmmsg` call under light load. A small batch avoids the cache misses
/// of initializing headers that stay unused.
const MESSAGES_FEW: usize = 4;
/// Buffer size per message with GRO.
const GRO_BYTES_MAX: usize = 65_536;
/// Buffer size per message without GRO. Longer datagrams are truncated and dropped.
const SINGLE_BYTES_MAX: usize = 2048;
/// Size of a message's control buffer, in 64-bit words. It fits `UDP_GRO` and a timestamp.
const CONTROL_WORDS: usize = 8;

/// Enables GRO. Returns whether the kernel supports it.
pub(super) fn enable_gro(socket: &UdpSocket) -> bool {
    set_option(socket, libc::SOL_UDP, libc::UDP_GRO, &1).is_ok()
}

/// Enables kernel receive timestamps.
pub(super) fn enable_timestamps(socket: &UdpSocket) -> io::Result<()> {
    set_option(socket, libc::SOL_SOCKET, libc::SO_TIMESTAMPNS, &1)
}

/// Buffers and read position for `recvmmsg`.
pub(super) struct Receiver {
    message_bytes: usize,
    buffer: Box<[u8]>,
    names: Box<[libc::sockaddr_storage]>,
    controls: Box<[[u64; CONTROL_WORDS]]>,
    headers: Headers,
    /// Number of messages to request in the next `recvmmsg` call.
    batch_size: usize,
    /// Whether the last `recvmmsg` call returned a partial batch, which means that the socket is
    /// empty.
    is_drained: bool,
    /// Number of messages that the last `recvmmsg` call returned.
    filled: usize,
    /// Index of the next `recvmmsg` message to pass to the caller.
    message: usize,
    offset: usize,
}

/// The arguments of `recvmmsg`, rebuilt for each call.
struct Headers {
    iovecs: Box<[libc::iovec]>,
    messages: Box<[libc::mmsghdr]>,
}

#[expect(unsafe_code, reason = "the pointers are only used within a call")]
// SAFETY: the pointers are written and used within `Receiver::fill`, by the thread that runs it.
unsafe impl Send for Headers {}

/// Returns a zeroed C struct. The all-zero bit pattern must be valid for `T`.
#[expect(
    unsafe_code,
    reason = "C structs have private padding on some platforms"
)]
const fn zeroed<T: Copy>() -> T {
    // SAFETY: only used for the plain C structs of this module's socket calls, which are integers
    // and pointers throughout.
    unsafe { MaybeUninit::<T>::zeroed().assume_init() }
}

impl Receiver {
    /// Allocates the buffers. With `gro`, each is large enough for coalesced datagrams.
    pub(super) fn new(gro: bool) -> Self {
        let message_bytes = if gro { GRO_BYTES_MAX } else { SINGLE_BYTES_MAX };
        Self {
            message_bytes,
            buffer: vec![0; MESSAGES * message_bytes].into(),
            names: vec![zeroed(); MESSAGES].into(),
            controls: vec![[0; CONTROL_WORDS]; MESSAGES].into(),
            headers: Headers {
                iovecs: vec![zeroed(); MESSAGES].into(),
                messages: vec![zeroed(); MESSAGES].into(),
            },
            batch_size: MESSAGES_FEW,
            is_drained: false,
            filled: 0,
            message: 0,
            offset: 0,
        }
    }

    /// Returns whether undelivered datagrams are buffered.
    pub(super) const fn has_more(&self) -> bool {
        self.message < self.filled
    }

    /// Passes about `limit` received datagrams to `handle`. Stops early if the socket is empty or
    /// `handle` returns false.
    pub(super) fn receive(
        &mut self,
        socket: &UdpSocket,
        limit: usize,
        mut handle: impl FnMut(SocketAddr, Option<SystemTime>, &mut [u8]) -> bool,
    ) -> io::Result<usize> {
        let mut count = 0;
        loop {
            while self.has_more() {
                let (delivered, wants_more) = self.deliver(&mut handle);
                count += delivered;
                if !wants_more {
                    return Ok(count);
                }
            }
            let drained = mem::take(&mut self.is_drained);
            self.filled = 0;
            if count >= limit || (drained && count > 0) {
                return Ok(count);
            }
            match self.fill(socket) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(count),
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Passes the remaining datagrams of the current `recvmmsg` message to `handle`. Returns their
    /// count and whether `handle` accepts more.
    fn deliver(
        &mut self,
        handle: &mut impl FnMut(SocketAddr, Option<SystemTime>, &mut [u8]) -> bool,
    ) -> (usize, bool) {
        let header = &self.headers.messages[self.message];
        let len = header.msg_len as usize;
        let from = address(&self.names[self.message]);
        let truncated = header.msg_hdr.msg_flags & libc::MSG_TRUNC != 0;
        let parsed = ControlData::of(&header.msg_hdr, &self.controls[self.message]);
        let segment = parsed.segment_bytes.unwrap_or(len);
        let start = self.message * self.message_bytes;
        let mut count = 0;
        if let Some(from) = from
            && !truncated
        {
            // Empty datagrams are skipped.
            while self.offset < len {
                let end = (self.offset + segment.max(1)).min(len);
                let datagram = &mut self.buffer[start + self.offset..start + end];
                self.offset = end;
                count += 1;
                if !handle(from, parsed.arrived, datagram) {
                    self.finish_if(len);
                    return (count, false);
                }
            }
        }
        self.finish_if(self.offset);
        (count, true)
    }

    /// Advances to the next message if `len` bytes of the current one have been delivered.
    fn finish_if(&mut self, len: usize) {
        if self.offset >= len {
            self.message += 1;
            self.offset = 0;
        }
    }

    #[expect(
        unsafe_code,
        reason = "the standard library receives one message per call"
    )]
    fn fill(&mut self, socket: &UdpSocket) -> io::Result<()> {
        self.filled = 0;
        self.message = 0;
        self.offset = 0;
        let buffers = self.buffer.chunks_exact_mut(self.message_bytes);
        let parts = buffers.zip(&mut *self.names).zip(&mut *self.controls);
        let headers = self
            .headers
            .iovecs
            .iter_mut()
            .zip(&mut *self.headers.messages);
        for (((buffer, name), control), (iovec, message)) in
            parts.zip(headers).take(self.batch_size)
        {
            *iovec = libc::iovec {
                iov_base: buffer.as_mut_ptr().cast(),
                iov_len: buffer.len(),
            };
            message.msg_len = 0;
            message.msg_hdr = zeroed();
            message.msg_hdr.msg_name = std::ptr::from_mut(name).cast();
            message.msg_hdr.msg_namelen =
                mem::size_of::<libc::sockaddr_storage>() as libc::socklen_t;
            message.msg_hdr.msg_iov = iovec;
            message.msg_hdr.msg_iovlen = 1;
            message.msg_hdr.msg_control = control.as_mut_ptr().cast();
            message.msg_hdr.msg_controllen = mem::size_of_val(control) as _;
        }
        // SAFETY: all header pointers and lengths describe buffers in `self`, which is exclusively
        // borrowed during the call.
        let received = unsafe {
            libc::recvmmsg(
                socket.as_raw_fd(),
                self.headers.messages.as_mut_ptr(),
                self.batch_size as libc::c_uint,
                libc::MSG_DONTWAIT as _,
                std::ptr::null_mut(),
            )
        };
        self.filled = usize::try_from(received).map_err(|_| io::Error::last_os_error())?;
        self.is_drained = self.filled < self.batch_size;
        self.batch_size = if self.filled < MESSAGES_FEW {
            MESSAGES_FEW
        } else {
            MESSAGES
        };
        Ok(())
    }
}

/// Converts the source address of a message. Returns `None` for a non-IP family.
#[expect(unsafe_code, reason = "an address is a C union by its family")]
fn address(name: &libc::sockaddr_storage) -> Option<SocketAddr> {
    let pointer = std::ptr::from_ref(name);
    match libc::c_int::from(name.ss_family) {
        libc::AF_INET => {
            // SAFETY: the family is `AF_INET`, and `sockaddr_storage` has the size and alignment
            // for any address.
            let v4 = unsafe { &*pointer.cast::<libc::sockaddr_in>() };
            let ip = u32::from_be(v4.sin_addr.s_addr).into();
            Some(SocketAddrV4::new(ip, u16::from_be(v4.sin_port)).into())
        }
        libc::AF_INET6 => {
            // SAFETY: the family is `AF_INET6`, and `sockaddr_storage` has the size and alignment
            // for any address.
            let v6 = unsafe { &*pointer.cast::<libc::sockaddr_in6>() };
            let ip = v6.sin6_addr.s6_addr.into();
            let port = u16::from_be(v6.sin6_port);
            let address = SocketAddrV6::new(ip, port, v6.sin6_flowinfo, v6.sin6_scope_id);
            Some(canonical(address.into()))
        }
        _ => None,
    }
}

/// The parsed control data (`cmsg`) of a received message.
#[derive(Default)]
struct ControlData {
    /// GRO segment size. The last datagram of the message may be shorter.
    segment_bytes: Option<usize>,
    arrived: Option<SystemTime>,
}

impl ControlData {
    #[expect(unsafe_code, reason = "control data is a C list")]
    fn of(header: &libc::msghdr, control: &[u64; CONTROL_WORDS]) -> Self {
        debug_assert_eq!(header.msg_control.cast_const(), control.as_ptr().cast());
        let mut parsed = Self::default();
        // SAFETY: the kernel wrote the control data and its length. The `CMSG` macros stay in
        // bounds, and level and type determine each payload type.
        unsafe {
            let mut entry = libc::CMSG_FIRSTHDR(header);
            while !entry.is_null() {
                let data = libc::CMSG_DATA(entry);
                match ((*entry).cmsg_level, (*entry).cmsg_type) {
                    (libc::SOL_UDP, libc::UDP_GRO) => {
                        let size = data.cast::<libc::c_int>().read_unaligned();
                        parsed.segment_bytes = usize::try_from(size).ok().filter(|size| *size > 0);
                    }
                    (libc::SOL_SOCKET, libc::SCM_TIMESTAMPNS) => {
                        parsed.arrived = wall_time(data.cast::<libc::timespec>().read_unaligned());
                    }
                    _ => {}
                }
                entry = libc::CMSG_NXTHDR(header, entry);
            }
        }
        parsed
    }
}

fn wall_time(time: libc::timespec) -> Option<SystemTime> {
    let since = Duration::new(time.tv_sec.try_into().ok()?, time.tv_nsec.try_into().ok()?);
    SystemTime::UNIX_EPOCH.checked_add(since)
}
