//! A packet tap for load tests: counts RTP packets at the socket and decrypts only a sample.
//!
//! The tap wraps the peer connection's UDP sockets and reads each sequence number from the
//! unencrypted SRTP header. To save CPU, it passes only one packet in [`SAMPLE_INTERVAL`] to the
//! peer connection. Receiver reports and transport-wide feedback are sent as a browser would send
//! them.

use std::collections::HashMap;
use std::fmt;
use std::future::Future;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::atomic::{AtomicI64, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_media::rtp::extension::elements;
use flotilla_media::rtp::packet::Header;
use flotilla_media::rtp::rtcp::Writer;
use flotilla_media::rtp::twcc::Arrivals;
use rtc::rtcp::Packet as RtcpPacket;
use rtc::rtcp::raw_packet::RawPacket;
use rtc::rtcp::receiver_report::ReceiverReport;
use rtc::rtcp::reception_report::ReceptionReport;
use webrtc::runtime::{
    AsyncInterval, AsyncTcpListener, AsyncTcpStream, AsyncUdpSocket, JoinHandle, RecvMeta, Runtime,
    Transmit,
};

use crate::tunnel::Tunnel;

/// One in this many packets is decrypted. The rest are only counted.
const SAMPLE_INTERVAL: u64 = 64;
/// This many packets at the start of a stream are always decrypted. The peer connection needs them
/// to report the new track.
const INITIAL_PACKETS: u64 = 8;

/// URI of the RTP header extension for transport-wide sequence numbers.
pub(super) const TWCC: &str =
    "http://www.ietf.org/id/draft-holmer-rmcat-transport-wide-cc-extensions-01";
/// Sender SSRC of the client's RTCP packets.
const OWN_SSRC: u32 = 1;

/// RTP packet counters that several load test clients update from their sockets.
#[derive(Debug, Default)]
pub struct Tap {
    packets: AtomicU64,
    bytes: AtomicU64,
    missing: AtomicI64,
    reports_often: bool,
}

/// A snapshot of the cumulative counters of a [`Tap`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Reading {
    /// Number of RTP packets received.
    pub packets: u64,
    /// Total size of the RTP datagrams, in bytes.
    pub bytes: u64,
    /// Number of missing packets: gaps in the RTP sequence numbers that no late packet has filled.
    pub missing: i64,
}

impl Tap {
    /// Creates zeroed packet counters. With `reports_often`, clients imitate the Python SDK and
    /// send five receiver reports per second instead of one.
    #[must_use]
    pub fn new(reports_often: bool) -> Self {
        Self {
            reports_often,
            ..Self::default()
        }
    }

    /// Returns the current values of the counters.
    #[must_use]
    pub fn read(&self) -> Reading {
        Reading {
            packets: self.packets.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
            missing: self.missing.load(Ordering::Relaxed),
        }
    }
}

/// A client's receive statistics for one SSRC.
#[derive(Clone, Copy, Debug, Default)]
struct Stream {
    packets: u64,
    /// Extended highest sequence number (RFC 3550 §6.4.1).
    highest: u32,
}

/// One client's receive statistics, from which its RTCP feedback is built.
#[derive(Debug)]
pub(super) struct Streams {
    tap: Arc<Tap>,
    started_at: Instant,
    /// Negotiated id of the header extension for transport-wide sequence numbers, or 0 if there is
    /// none.
    twcc: AtomicU8,
    /// Statistics of the received packets. The socket task writes them, and the feedback task reads
    /// them.
    received: Mutex<Received>,
}

#[derive(Default)]
struct Received {
    streams: HashMap<u32, Stream>,
    arrivals: Arrivals,
}

impl fmt::Debug for Received {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.streams.fmt(f)
    }
}

impl Streams {
    pub(super) fn new(tap: Arc<Tap>) -> Arc<Self> {
        Arc::new(Self {
            tap,
            started_at: Instant::now(),
            twcc: AtomicU8::new(0),
            received: Mutex::default(),
        })
    }

    /// Reads the transport-wide sequence number's extension id from the server's offer.
    pub(super) fn offered(&self, sdp: &str) {
        let ids = sdp
            .lines()
            .filter_map(|line| line.strip_prefix("a=extmap:")?.split_once(' '));
        if let Some((id, _)) = ids.into_iter().find(|(_, uri)| uri.trim() == TWCC)
            && let Ok(id) = id.parse()
        {
            self.twcc.store(id, Ordering::Relaxed);
        }
    }

    /// Counts a datagram. Returns true if the peer connection should receive it.
    fn passes(&self, datagram: &[u8]) -> bool {
        let Some(&[first, second, s0, s1, _, _, _, _, r0, r1, r2, r3]) = datagram.first_chunk()
        else {
            return true;
        };
        // Always pass STUN, DTLS and RTCP (RFC 7983 §7, RFC 5761 §4).
        if !(128..=191).contains(&first) || (192..=223).contains(&second) {
            return true;
        }
        let sequence = u16::from_be_bytes([s0, s1]);
        let ssrc = u32::from_be_bytes([r0, r1, r2, r3]);
        self.tap.packets.fetch_add(1, Ordering::Relaxed);
        self.tap
            .bytes
            .fetch_add(datagram.len() as u64, Ordering::Relaxed);
        let mut received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(number) = self.transport_number(datagram) {
            let at = self.started_at.elapsed().as_micros() as u64;
            received.arrivals.record(number, at);
        }
        let stream = received.streams.entry(ssrc).or_default();
        stream.packets += 1;
        if stream.packets == 1 {
            stream.highest = u32::from(sequence);
            return true;
        }
        let step = sequence.wrapping_sub(stream.highest as u16).cast_signed();
        if step > 0 {
            stream.highest += u32::from(step.unsigned_abs());
        }
        // Count skipped sequence numbers as missing. Subtract one for a late packet, because it was
        // counted as missing earlier.
        let missing = if step > 0 { i64::from(step) - 1 } else { -1 };
        self.tap.missing.fetch_add(missing, Ordering::Relaxed);
        stream.packets <= INITIAL_PACKETS || stream.packets.is_multiple_of(SAMPLE_INTERVAL)
    }

    fn transport_number(&self, datagram: &[u8]) -> Option<u16> {
        let wanted = self.twcc.load(Ordering::Relaxed);
        if wanted == 0 {
            return None;
        }
        let (profile, range) = Header::parse(datagram).ok()?.extension?;
        let (_, value) = elements(profile, &datagram[range]).find(|(id, _)| *id == wanted)?;
        Some(u16::from_be_bytes(*value.first_chunk()?))
    }

    /// Builds transport-wide feedback for the packets received since the last call.
    pub(super) fn feedback(&self, ssrc: u32) -> Vec<Box<dyn RtcpPacket>> {
        let mut received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        let mut packets: Vec<Box<dyn RtcpPacket>> = vec![];
        while received.arrivals.is_pending() {
            let mut buffer = [0; 1200];
            let mut writer = Writer::new(&mut buffer);
            if !writer.twcc(|body| received.arrivals.write(OWN_SSRC, ssrc, body)) {
                break;
            }
            let len = writer.len();
            packets.push(Box::new(RawPacket(Bytes::copy_from_slice(&buffer[..len]))));
        }
        packets
    }

    /// Returns how many transport-wide feedback intervals pass between two RTCP receiver reports.
    pub(super) fn feedbacks_per_report(&self) -> usize {
        if self.tap.reports_often { 2 } else { 10 }
    }

    /// Builds an RTCP receiver report for `ssrc`. Returns `None` if no packet of that stream has
    /// arrived.
    pub(super) fn report(&self, ssrc: u32) -> Option<Box<dyn RtcpPacket>> {
        let received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        let stream = received.streams.get(&ssrc)?;
        Some(Box::new(ReceiverReport {
            ssrc: OWN_SSRC,
            reports: vec![ReceptionReport {
                ssrc,
                last_sequence_number: stream.highest,
                ..Default::default()
            }],
            ..Default::default()
        }))
    }
}

/// A runtime wrapper whose UDP sockets count packets or tunnel them over TCP.
#[derive(Debug)]
pub(super) struct Tapped {
    pub(super) inner: Arc<dyn Runtime>,
    pub(super) streams: Option<Arc<Streams>>,
    pub(super) tunnel: Option<Tunnel>,
}

type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

impl Runtime for Tapped {
    fn spawn(&self, future: Boxed<'static, ()>) -> Box<dyn JoinHandle> {
        self.inner.spawn(future)
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let inner = match self.tunnel.clone() {
            Some(tunnel) => tunnel.socket(socket.local_addr()?),
            None => self.inner.wrap_udp_socket(socket)?,
        };
        Ok(match self.streams.clone() {
            Some(streams) => Arc::new(Socket { inner, streams }),
            None => inner,
        })
    }

    fn wrap_tcp_listener(
        &self,
        listener: std::net::TcpListener,
    ) -> io::Result<Arc<dyn AsyncTcpListener>> {
        self.inner.wrap_tcp_listener(listener)
    }

    fn connect_tcp(&self, address: SocketAddr) -> Boxed<'_, io::Result<Arc<dyn AsyncTcpStream>>> {
        self.inner.connect_tcp(address)
    }

    fn resolve_host<'a>(&'a self, host: &'a str) -> Boxed<'a, io::Result<Vec<SocketAddr>>> {
        self.inner.resolve_host(host)
    }

    fn sleep(&self, duration: Duration) -> Boxed<'static, ()> {
        self.inner.sleep(duration)
    }

    fn interval(&self, period: Duration) -> Box<dyn AsyncInterval> {
        self.inner.interval(period)
    }

    fn block_on(&self, future: Pin<Box<dyn Future<Output = ()> + '_>>) {
        self.inner.block_on(future);
    }
}

#[derive(Debug)]
struct Socket {
    inner: Arc<dyn AsyncUdpSocket>,
    streams: Arc<Streams>,
}

impl AsyncUdpSocket for Socket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_gso_segments(&self) -> usize {
        self.inner.max_gso_segments()
    }

    fn max_gro_segments(&self) -> usize {
        self.inner.max_gro_segments()
    }

    fn poll_send(&self, cx: &mut Context<'_>, transmit: &Transmit<'_>) -> Poll<io::Result<usize>> {
        self.inner.poll_send(cx, transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let (Some(buffer), Some(meta)) = (buffers.first_mut(), meta.first_mut()) else {
            return Poll::Ready(Ok(0));
        };
        loop {
            let buffers = std::slice::from_mut(buffer);
            let metas = std::slice::from_mut(meta);
            if ready!(self.inner.poll_recv(cx, buffers, metas))? == 0 {
                return Poll::Ready(Ok(0));
            }
            let kept = retain(buffer, meta.len, meta.stride, |datagram| {
                self.streams.passes(datagram)
            });
            if kept > 0 {
                meta.len = kept;
                return Poll::Ready(Ok(1));
            }
        }
    }
}

/// Filters a GRO batch in place and returns its new length. Each datagram has `stride` bytes, but
/// the last may be shorter.
fn retain(
    buffer: &mut [u8],
    len: usize,
    stride: usize,
    mut passes: impl FnMut(&[u8]) -> bool,
) -> usize {
    let mut kept = 0;
    for from in (0..len).step_by(stride.max(1)) {
        let to = (from + stride).min(len);
        if passes(&buffer[from..to]) {
            buffer.copy_within(from..to, kept);
            kept += to - from;
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(sequence: u16) -> [u8; 20] {
        let mut packet = [0; 20];
        packet[0] = 0x80;
        packet[1] = 96;
        packet[2..4].copy_from_slice(&sequence.to_be_bytes());
        packet[8..12].copy_from_slice(&7_u32.to_be_bytes());
        packet
    }

    #[test]
    fn missing_packet_count_rises_on_a_gap_and_falls_on_late_arrival() {
        let tap = Arc::new(Tap::default());
        let streams = Streams::new(tap.clone());
        for sequence in [65_533_u16, 65_534, 1, 2, 0] {
            streams.passes(&packet(sequence));
        }
        let reading = tap.read();
        assert_eq!((reading.packets, reading.bytes), (5, 100));
        // Only sequence number 65,535 is missing.
        assert_eq!(reading.missing, 1);
        let received = streams.received.lock().expect("one thread");
        assert_eq!(received.streams[&7].highest, 65_538);
    }

    #[test]
    fn socket_filter_samples_rtp_and_passes_all_other_packets() {
        let streams = Streams::new(Arc::default());
        assert!(streams.passes(&[0, 1, 0, 0]), "STUN");
        assert!(streams.passes(&[22; 60]), "DTLS");
        assert!(
            streams.passes(&[0x80, 200, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
            "RTCP"
        );
        assert_eq!(streams.tap.read().packets, 0);
        let passed = (0..640).filter(|number| streams.passes(&packet(*number)));
        assert_eq!(passed.count() as u64, INITIAL_PACKETS + 10);
        assert!(streams.report(7).is_some());
        assert!(streams.report(8).is_none());
    }

    #[test]
    fn dropping_one_datagram_from_a_udp_gro_buffer_keeps_the_others_in_order() {
        let mut buffer = *b"aabbccddxx";
        let kept = retain(&mut buffer, 7, 2, |datagram| datagram != b"bb");
        assert_eq!(&buffer[..kept], b"aaccd");
        assert_eq!(retain(&mut buffer, 4, 2, |_| false), 0);
    }

    #[test]
    fn transport_wide_feedback_reports_each_packet_once() {
        let streams = Streams::new(Arc::default());
        streams.offered(&format!("v=0\r\na=extmap:2 urn:x\r\na=extmap:5 {TWCC}\r\n"));
        for number in 0..20_u16 {
            let mut numbered = packet(number).to_vec();
            numbered[0] |= 0x10;
            let [high, low] = (900 + number).to_be_bytes();
            numbered.splice(12..12, [0xbe, 0xde, 0, 1, 5 << 4 | 1, high, low, 0]);
            streams.passes(&numbered);
        }
        let feedback = streams.feedback(7);
        assert_eq!(feedback.len(), 1);
        let raw = feedback[0].as_any().downcast_ref::<RawPacket>();
        let bytes = &raw.expect("is made here").0;
        assert_eq!(bytes[1], 205, "transport feedback");
        assert_eq!(bytes[12..16], [3, 132, 0, 20], "from 900 on, 20 packets");
        assert!(streams.feedback(7).is_empty(), "once");
    }
}
