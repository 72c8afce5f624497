//! Tests of the age of lossy messages behind a link with a limited rate.

use super::*;

/// Payload size at which LiveKit's SDKs split a frame.
const PACKET_BYTES: usize = 16_000;

/// Bytes that DTLS, UDP, IPv6 and Ethernet add to a packet.
const OVERHEAD_BYTES: u64 = 99;

/// A link to the client with a drop-tail queue.
struct Link {
    kbps: u64,
    rtt_ms: u64,
    /// Capacity of the queue, as the time to send its content.
    queue_ms: u64,
    /// Whether the link had no limit before, so that the sender's windows start at their maximum.
    was_wide: bool,
}

impl Link {
    const fn lossless(kbps: u64, rtt_ms: u64) -> Self {
        Self {
            kbps,
            rtt_ms,
            queue_ms: 60_000,
            was_wide: false,
        }
    }
}

struct Outcome {
    /// Sorted ages of complete frames in milliseconds.
    ages: Vec<u16>,
    /// Number of FORWARD TSN chunks that the server sent.
    forward_tsns: usize,
}

/// Sends a frame every `interval_ms` for ten seconds.
fn run(link: &Link, channel: Channel, frame_bytes: usize, interval_ms: u16) -> Outcome {
    let mut net = Net::opened_by_client(0.0);
    if link.was_wide {
        for _ in 0..40 {
            net.server
                .send(net.now, channel, vec![0x18; PACKET_BYTES].into())
                .expect("open");
        }
        net.settle();
        assert_eq!(net.client.received.drain(..).count(), 40);
    }
    let start = net.now;
    let packets = frame_bytes.div_ceil(PACKET_BYTES);
    let mut free_at = start;
    let mut in_flight = VecDeque::new();
    let mut arrived = HashMap::<u16, usize>::new();
    let mut ages = Vec::new();
    let mut forward_tsns = 0;
    for ms in 0..12_000_u16 {
        let now = start + Duration::from_millis(ms.into());
        if ms < 10_000 && ms % interval_ms == 0 {
            for index in 0..packets {
                let mut packet = vec![0; frame_bytes / packets];
                packet[0] = (u8::from(index == 0) << 4) | (u8::from(index + 1 == packets) << 3);
                packet[6..8].copy_from_slice(&ms.to_be_bytes());
                net.server.send(now, channel, packet.into()).expect("open");
            }
        }
        while let Some(packet) = net.server.poll_transmit() {
            forward_tsns += wire::chunks(&packet)
                .filter(|chunk| chunk.kind == wire::FORWARD_TSN)
                .count();
            let bytes = packet.len() as u64 + OVERHEAD_BYTES;
            let sent_at = free_at.max(now) + Duration::from_micros(bytes * 8000 / link.kbps);
            if sent_at <= now + Duration::from_millis(link.queue_ms) {
                free_at = sent_at;
                in_flight.push_back((sent_at + Duration::from_millis(link.rtt_ms), packet));
            }
        }
        while let Some((_, packet)) = in_flight.pop_front_if(|(at, _)| *at <= now) {
            net.client.handle(now, packet);
        }
        net.client.handle_timeout(now);
        for packet in net.client.out.drain(..) {
            net.server.handle(now, packet).expect("valid");
        }
        net.server.handle_timeout(now);
        for (_, packet) in net.client.received.drain(..) {
            let sent = u16::from_be_bytes([packet[6], packet[7]]);
            let count = arrived.entry(sent).or_default();
            *count += 1;
            ages.extend((*count == packets).then_some(ms - sent));
        }
    }
    ages.sort_unstable();
    Outcome { ages, forward_tsns }
}

#[test]
fn lossy_messages_stay_fresh_and_fill_a_narrow_link() {
    let link = Link::lossless(800, 20);
    for (channel, bytes, interval_ms, median_max) in [
        (Channel::Lossy, 200, 1, 400),
        (Channel::Lossy, 4000, 20, 400),
        (Channel::DataTrack, 4000, 20, 400),
        (Channel::DataTrack, 40_000, 50, 1000),
    ] {
        let Outcome { ages, .. } = run(&link, channel, bytes, interval_ms);
        assert!(ages[ages.len() / 2] <= median_max, "{bytes}: {ages:?}");
        assert!(ages.len() * bytes > 750_000, "{bytes}: {}", ages.len());
    }
}

#[test]
fn link_with_spare_capacity_delivers_every_frame() {
    for (kbps, rtt_ms, channel, bytes, interval_ms) in [
        (8000, 20, Channel::DataTrack, 600_000, 1000),
        (50_000, 100, Channel::DataTrack, 600_000, 1000),
        (50_000, 20, Channel::Lossy, 300_000, 2000),
        (5000, 100, Channel::DataTrack, 4000, 20),
    ] {
        let Outcome { ages, .. } = run(&Link::lossless(kbps, rtt_ms), channel, bytes, interval_ms);
        assert_eq!(
            ages.len(),
            usize::from(10_000 / interval_ms),
            "{kbps} kbit/s, {rtt_ms} ms: {ages:?}"
        );
    }
}

#[test]
fn forward_tsn_chunks_do_not_multiply_when_a_wide_link_narrows_and_drops_packets() {
    for (queue_ms, rtt_ms) in [(60, 20), (100, 20), (100, 100), (260, 1)] {
        let link = Link {
            kbps: 800,
            rtt_ms,
            queue_ms,
            was_wide: true,
        };
        let Outcome { ages, forward_tsns } = run(&link, Channel::DataTrack, 4000, 20);
        assert!(forward_tsns <= 120, "{queue_ms} ms: {forward_tsns}");
        assert!(ages.len() >= 160, "{queue_ms} ms: {}", ages.len());
    }
}
