//! Batched send with `sendmmsg`. With GSO, one message holds up to 54 datagrams for one
//! destination.
//!
//! The datagrams of a message have equal size, except that the last may be shorter. If the kernel
//! refuses GSO, they are resent one by one, and GSO is disabled for that destination.

use std::collections::HashSet;
use std::io;
use std::mem::{self, MaybeUninit};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;

use flotilla_media::flow::Flow;
use flotilla_media::path::{Local, PathKind};
use flotilla_media::transmit::{Datagram, TransmitQueue};
use socket2::SockAddr;

use super::group::Groups;
use super::{Offload, Sent, mapped, send_single, set_option, wait_writable};

/// Maximum messages per `sendmmsg` call.
const MESSAGES: usize = 128;
/// Maximum `iovec` entries per `sendmmsg` call.
const IOVECS: usize = 1024;
/// Maximum GSO segments per message. 54 segments of 1,200 bytes fit into a message; the kernel
/// allows 64.
const SEGMENTS_MAX: usize = 54;
/// Maximum bytes per message: the UDP payload limit of IPv4.
const MESSAGE_BYTES_MAX: usize = 65_507;
/// Maximum number of destinations remembered as having failed with GSO. The set is cleared when
/// full.
const NO_GSO_MAX: usize = 1024;
/// Number of consecutive GSO failures that disable GSO for the whole socket.
const GSO_FAILURES_MAX: u32 = 8;

/// Returns whether the kernel supports UDP GSO.
pub(super) fn supports_gso(socket: &UdpSocket) -> bool {
    super::get_option::<1>(socket, libc::SOL_UDP, libc::UDP_SEGMENT).is_some()
}

/// Makes the kernel refuse datagrams above the path MTU, instead of fragmenting them. It then
/// generates no IP fragment ID, which saves a tenth of the send time.
pub(super) fn forbid_fragments(socket: &UdpSocket) {
    set_mtu_discovery(socket, libc::IP_PMTUDISC_DO);
}

/// Restores the kernel's default if `error` reports a datagram above the path MTU. Returns whether
/// the caller should send that datagram again.
fn allow_fragments_after(socket: &UdpSocket, error: &io::Error) -> bool {
    let is_too_long = error.raw_os_error() == Some(libc::EMSGSIZE);
    if is_too_long {
        set_mtu_discovery(socket, libc::IP_PMTUDISC_WANT);
    }
    is_too_long
}

fn set_mtu_discovery(socket: &UdpSocket, mode: libc::c_int) {
    // An IPv6 socket needs both options, because it can send to IPv4-mapped addresses. An IPv4
    // socket refuses the second.
    let _ = set_option(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, &mode);
    let _ = set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, &mode);
}

/// Groups datagrams by destination and sends them in batches.
pub(super) struct Sender {
    is_ipv6: bool,
    segments: bool,
    /// Whether each datagram needs its own system call, because the kernel lacks `sendmmsg`.
    single: bool,
    groups: Groups,
    messages: Vec<Message>,
    iovecs: Vec<ByteRange>,
    buffers: SendBuffers,
    no_gso: HashSet<SocketAddr>,
    gso_failures: u32,
}

/// Datagrams for one destination that are sent as one GSO message.
#[derive(Clone, Copy)]
struct Message {
    to: SocketAddr,
    /// Queue index of the first datagram. `Groups::next` yields the others.
    first: usize,
    datagrams: usize,
    /// GSO segment size. The last datagram may be shorter.
    size: u16,
    /// The message's index range in `Sender::iovecs`.
    ranges: (usize, usize),
}

/// A byte range in the transmit queue's buffer.
#[derive(Clone, Copy)]
struct ByteRange {
    start: usize,
    len: usize,
}

/// The arguments of `sendmmsg`, rebuilt for each call.
struct SendBuffers {
    headers: Box<[libc::mmsghdr]>,
    names: Vec<SockAddr>,
    iovecs: Vec<libc::iovec>,
    controls: Box<[Control]>,
}

#[expect(unsafe_code, reason = "the pointers are only used within a call")]
// SAFETY: the pointers are written and used within `SendBuffers::send`, by the thread that runs it.
unsafe impl Send for SendBuffers {}

/// A `UDP_SEGMENT` control message.
#[derive(Clone, Copy)]
#[repr(C)]
struct Control {
    header: libc::cmsghdr,
    size: u16,
    padding: [u8; 6],
}

#[expect(
    unsafe_code,
    reason = "C structs have private padding on some platforms"
)]
const fn zeroed<T: Copy>() -> T {
    // SAFETY: only used for the plain C structs of this module's socket calls, which are integers
    // and pointers throughout.
    unsafe { MaybeUninit::<T>::zeroed().assume_init() }
}

/// Classification of a `sendmmsg` error.
enum SendError {
    /// The kernel cannot segment this message.
    GsoUnsupported,
    /// A single datagram exceeds the path MTU.
    TooLong,
    /// The send buffer is full.
    Full,
    /// A signal interrupted the call.
    Interrupted,
    /// The kernel has no `sendmmsg`.
    NoBatches,
    /// Any other error. The message is dropped.
    Other,
}

impl SendError {
    fn of(error: &io::Error, uses_gso: bool) -> Self {
        match error.raw_os_error() {
            Some(libc::EINTR) => Self::Interrupted,
            Some(libc::EAGAIN | libc::ENOBUFS) => Self::Full,
            Some(libc::ENOSYS) => Self::NoBatches,
            Some(libc::EIO | libc::EINVAL | libc::EMSGSIZE | libc::EOPNOTSUPP) if uses_gso => {
                Self::GsoUnsupported
            }
            Some(libc::EMSGSIZE) => Self::TooLong,
            _ => Self::Other,
        }
    }
}

impl Sender {
    pub(super) fn new(is_ipv6: bool, segments: bool) -> Self {
        Self {
            is_ipv6,
            segments,
            single: false,
            groups: Groups::default(),
            messages: Vec::with_capacity(MESSAGES),
            iovecs: Vec::with_capacity(IOVECS),
            buffers: SendBuffers {
                headers: vec![zeroed(); MESSAGES].into(),
                names: Vec::with_capacity(MESSAGES),
                iovecs: Vec::with_capacity(IOVECS),
                controls: vec![zeroed(); MESSAGES].into(),
            },
            no_gso: HashSet::new(),
            gso_failures: 0,
        }
    }

    pub(super) const fn offload(&self) -> Offload {
        match (self.single, self.segments) {
            (true, _) => Offload::Single,
            (false, false) => Offload::Batches,
            (false, true) => Offload::Segments,
        }
    }

    pub(super) fn send(
        &mut self,
        socket: &UdpSocket,
        local: Local,
        queue: &TransmitQueue,
        may_send: &dyn Fn() -> bool,
    ) -> Sent {
        if self.single {
            return send_single(socket, local, queue, may_send);
        }
        let mut report = Sent::default();
        let datagrams = queue.datagrams();
        let mut groups = mem::take(&mut self.groups);
        groups.fill(datagrams);
        let groups_here = groups.groups().iter();
        for group in groups_here.filter(|group| group.to.kind == PathKind::Udp(local)) {
            let to = group.to.remote();
            let use_gso = self.segments && !self.no_gso.contains(&to);
            let mut at = Some(group.first);
            while let Some(first) = at {
                at = self.add_message(to, first, use_gso, queue, &groups);
                if self.messages.len() == MESSAGES || self.iovecs.len() + SEGMENTS_MAX > IOVECS {
                    self.flush(socket, queue, &groups, &mut report, may_send);
                }
            }
        }
        self.flush(socket, queue, &groups, &mut report, may_send);
        self.groups = groups;
        report
    }

    /// Builds one `sendmmsg` message, starting at datagram `first`. Returns the index of the first
    /// datagram that did not fit.
    fn add_message(
        &mut self,
        to: SocketAddr,
        first: usize,
        use_gso: bool,
        queue: &TransmitQueue,
        groups: &Groups,
    ) -> Option<usize> {
        let datagrams = queue.datagrams();
        // The kernel steers a whole message by its first datagram, and the shards of this node have one address.
        let flow = |datagram: &Datagram| Flow::of(to, queue.bytes(datagram));
        let has_one_flow = |next| {
            matches!(flow(&datagrams[first]), Flow::Client(_))
                || flow(&datagrams[first]) == flow(next)
        };
        let first_range = self.iovecs.len();
        let size = datagrams[first].len;
        let mut count = 0;
        let mut bytes = 0;
        let mut at = Some(first);
        while let Some(index) = at {
            let datagram = &datagrams[index];
            let len = usize::from(datagram.len);
            let fits =
                count < SEGMENTS_MAX && datagram.len <= size && bytes + len <= MESSAGE_BYTES_MAX;
            if count > 0 && !(use_gso && fits && has_one_flow(datagram)) {
                break;
            }
            self.add_range(first_range, datagram.start as usize, len);
            count += 1;
            bytes += len;
            at = groups.next(index);
            if datagram.len < size {
                break;
            }
        }
        self.messages.push(Message {
            to,
            first,
            datagrams: count,
            size,
            ranges: (first_range, self.iovecs.len()),
        });
        at
    }

    /// Appends a byte range to the message whose ranges start at index `from`. Adjacent ranges are
    /// merged.
    fn add_range(&mut self, from: usize, start: usize, len: usize) {
        if self.iovecs.len() > from
            && let Some(last) = self.iovecs.last_mut()
            && last.start + last.len == start
        {
            last.len += len;
            return;
        }
        self.iovecs.push(ByteRange { start, len });
    }

    /// Sends all pending messages.
    fn flush(
        &mut self,
        socket: &UdpSocket,
        queue: &TransmitQueue,
        groups: &Groups,
        report: &mut Sent,
        may_send: &dyn Fn() -> bool,
    ) {
        if !self.messages.is_empty() {
            self.buffers
                .prepare(&self.messages, &self.iovecs, queue, self.is_ipv6);
        }
        let mut at = 0;
        let mut waited = false;
        while let Some(message) = self.messages.get(at).copied() {
            if !may_send() {
                let left = self.messages[at..].iter();
                report.dropped += left.map(|message| message.datagrams).sum::<usize>();
                break;
            }
            report.calls += 1;
            match self.buffers.send(socket, at, self.messages.len()) {
                // `sendmmsg` should never return 0. Drop the message to guarantee progress.
                Ok(0) => {
                    report.dropped += message.datagrams;
                    at += 1;
                }
                Ok(taken) => {
                    let taken = &self.messages[at..at + taken];
                    report.sent += taken.iter().map(|message| message.datagrams).sum::<usize>();
                    if taken.iter().any(|message| message.datagrams > 1) {
                        self.gso_failures = 0;
                    }
                    at += taken.len();
                    waited = false;
                }
                Err(error) => match SendError::of(&error, message.datagrams > 1) {
                    SendError::Interrupted => {}
                    SendError::Full if !waited => {
                        waited = true;
                        wait_writable(socket);
                    }
                    SendError::GsoUnsupported => {
                        self.record_gso_failure(message.to);
                        self.send_without_gso(socket, queue, groups, message, report);
                        at += 1;
                    }
                    SendError::NoBatches => {
                        self.single = true;
                        set_mtu_discovery(socket, libc::IP_PMTUDISC_WANT);
                        self.send_without_gso(socket, queue, groups, message, report);
                        at += 1;
                    }
                    SendError::TooLong => {
                        self.send_without_gso(socket, queue, groups, message, report);
                        at += 1;
                    }
                    SendError::Full | SendError::Other => {
                        report.dropped += message.datagrams;
                        at += 1;
                    }
                },
            }
        }
        self.messages.clear();
        self.iovecs.clear();
    }

    fn record_gso_failure(&mut self, to: SocketAddr) {
        self.gso_failures += 1;
        if self.gso_failures >= GSO_FAILURES_MAX {
            self.segments = false;
            tracing::info!("GSO disabled for this socket after repeated failures");
        }
        if self.no_gso.len() >= NO_GSO_MAX {
            self.no_gso.clear();
        }
        self.no_gso.insert(to);
    }

    /// Sends a message's datagrams one by one.
    fn send_without_gso(
        &self,
        socket: &UdpSocket,
        queue: &TransmitQueue,
        groups: &Groups,
        message: Message,
        report: &mut Sent,
    ) {
        let to = if self.is_ipv6 {
            mapped(message.to)
        } else {
            message.to
        };
        let chain = std::iter::successors(Some(message.first), |at| groups.next(*at));
        for index in chain.take(message.datagrams) {
            report.calls += 1;
            let send = || socket.send_to(queue.bytes(&queue.datagrams()[index]), to);
            let sent = match send() {
                Err(error) if allow_fragments_after(socket, &error) => send(),
                sent => sent,
            };
            match sent {
                Ok(_) => report.sent += 1,
                Err(_) => report.dropped += 1,
            }
        }
    }
}

impl SendBuffers {
    /// Builds the `sendmmsg` headers. The vectors are preallocated for a full batch.
    fn prepare(
        &mut self,
        messages: &[Message],
        ranges: &[ByteRange],
        queue: &TransmitQueue,
        is_ipv6: bool,
    ) {
        let arena = queue.arena();
        self.names.clear();
        self.iovecs.clear();
        self.names.extend(messages.iter().map(|message| {
            SockAddr::from(if is_ipv6 {
                mapped(message.to)
            } else {
                message.to
            })
        }));
        self.iovecs.extend(ranges.iter().map(|range| {
            let bytes = &arena[range.start..range.start + range.len];
            libc::iovec {
                iov_base: bytes.as_ptr().cast_mut().cast(),
                iov_len: bytes.len(),
            }
        }));
        let buffers = self
            .headers
            .iter_mut()
            .zip(&mut *self.controls)
            .zip(&self.names);
        for (message, ((header, control), name)) in messages.iter().zip(buffers) {
            let iovecs = &mut self.iovecs[message.ranges.0..message.ranges.1];
            header.msg_len = 0;
            header.msg_hdr = zeroed();
            header.msg_hdr.msg_name = name.as_ptr().cast_mut().cast();
            header.msg_hdr.msg_namelen = name.len();
            header.msg_hdr.msg_iov = iovecs.as_mut_ptr();
            header.msg_hdr.msg_iovlen = iovecs.len() as _;
            if message.datagrams > 1 {
                *control = Control::new(message.size);
                header.msg_hdr.msg_control = std::ptr::from_mut(control).cast();
                header.msg_hdr.msg_controllen = mem::size_of::<Control>() as _;
            }
        }
    }

    /// Sends the prepared messages `from..to`. Returns how many the kernel accepted.
    #[expect(
        unsafe_code,
        reason = "the standard library sends one message per call"
    )]
    fn send(&mut self, socket: &UdpSocket, from: usize, to: usize) -> io::Result<usize> {
        let headers = &mut self.headers[from..to];
        // SAFETY: `prepare` pointed the headers at buffers of `self`, which have not changed, and
        // at the queue, which the caller still borrows. The kernel only reads these buffers.
        let taken = unsafe {
            libc::sendmmsg(
                socket.as_raw_fd(),
                headers.as_mut_ptr(),
                headers.len() as libc::c_uint,
                libc::MSG_DONTWAIT as _,
            )
        };
        usize::try_from(taken).map_err(|_| io::Error::last_os_error())
    }
}

impl Control {
    fn new(size: u16) -> Self {
        let mut header: libc::cmsghdr = zeroed();
        header.cmsg_len = (mem::size_of::<libc::cmsghdr>() + mem::size_of::<u16>()) as _;
        header.cmsg_level = libc::SOL_UDP;
        header.cmsg_type = libc::UDP_SEGMENT;
        Self {
            header,
            size,
            padding: [0; 6],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn udp_segment_control_message_matches_the_kernel_cmsg_layout() {
        let control = Control::new(1200);
        #[expect(unsafe_code, reason = "the macros are unsafe functions")]
        // SAFETY: these macros only do arithmetic.
        let (len, space) = unsafe { (libc::CMSG_LEN(2), libc::CMSG_SPACE(2)) };
        assert_eq!(control.header.cmsg_len as u32, len);
        assert_eq!(mem::size_of::<Control>() as u32, space);
        assert_eq!(
            mem::offset_of!(Control, size),
            mem::size_of::<libc::cmsghdr>()
        );
    }

    /// Batches datagrams of the given sizes for one destination. Returns the number of datagrams in
    /// each GSO batch.
    fn message_lengths(sizes: &[usize]) -> Vec<usize> {
        let mut queue = TransmitQueue::new(256);
        let to = SocketAddr::from(([127, 0, 0, 1], 9));
        for size in sizes {
            assert!(queue.push(to, &vec![0; *size]));
        }
        let mut sender = Sender::new(false, true);
        let mut groups = Groups::default();
        groups.fill(queue.datagrams());
        let mut at = Some(0);
        while let Some(first) = at {
            at = sender.add_message(to, first, true, &queue, &groups);
        }
        sender
            .messages
            .iter()
            .map(|message| message.datagrams)
            .collect()
    }

    #[test]
    fn gso_segments_have_equal_size_except_the_last() {
        assert_eq!(message_lengths(&[100, 100, 100]), [3]);
        assert_eq!(message_lengths(&[100, 100, 50, 50, 50, 60]), [3, 2, 1]);
        assert_eq!(message_lengths(&[50, 100, 100, 20, 100]), [1, 3, 1]);
        assert_eq!(message_lengths(&[1200; 120]), [54, 54, 12]);
        assert_eq!(message_lengths(&[1472; 50]), [44, 6]);
    }
}
