//! Tests of flow control and slow consumers. Most use dcsctp, Chromium's SCTP library, as the
//! client.

use dcsctp::api::DcSctpSocket as _;

use super::restart::{BINARY, Link};
use super::*;
use crate::backlog::Backlog;

/// Returns a 1,000-byte message that starts with `number`.
fn numbered(number: u32) -> Vec<u8> {
    let mut message = number.to_be_bytes().to_vec();
    message.resize(1000, 0);
    message
}

fn number(message: &[u8]) -> u32 {
    let bytes = message.first_chunk().expect("a number");
    u32::from_be_bytes(*bytes)
}

fn run_for(link: &mut Link, time: Duration) {
    let until = link.now + time;
    link.browser.wake_at(until);
    link.run(time, |link| link.now >= until);
}

#[test]
fn sender_gets_backpressure_while_recipients_do_not_read() {
    const COUNT: u32 = 1500;
    let mut link = Link::opened();
    link.retained_tokens = Some(Vec::new());
    for index in 0..COUNT {
        link.browser.send(2, BINARY, &numbered(index));
    }
    run_for(&mut link, Duration::from_secs(2));
    let taken = link.received.len();
    assert!((100..1000).contains(&taken), "{taken}");
    run_for(&mut link, Duration::from_secs(5));
    let more = link.received.len() - taken;
    assert!(more < 60, "{more} through a closed window");
    for _ in 0..1000 {
        link.retained_tokens = Some(Vec::new());
        run_for(&mut link, Duration::from_millis(50));
    }
    let received = link.received.iter().map(|(_, message)| number(message));
    assert!(received.eq(0..COUNT), "all, in order");
}

#[test]
fn reliable_messages_to_a_briefly_unresponsive_client_are_queued_without_blocking_senders() {
    const COUNT: u32 = 400;
    let mut link = Link::opened();
    let backlog = Backlog::default();
    for index in 0..COUNT {
        let message = numbered(index).into();
        let share = backlog.add(1000);
        let sent = link
            .server
            .send_shared(link.now, Channel::Reliable, message, Some(share), None);
        assert_eq!(sent, Ok(()));
    }
    assert!(backlog.bytes() > Backlog::FULL);
    for _ in 0..10 {
        link.now += Duration::from_millis(100);
        link.server.handle_timeout(link.now);
        while link.server.poll_transmit().is_some() {}
    }
    assert_eq!(backlog.bytes(), 0);
    link.run(Duration::from_secs(30), |link| {
        link.browser.received.len() == COUNT as usize
    });
    let received = link.browser.received.iter();
    assert!(received.map(|(_, m)| number(m)).eq(0..COUNT));
}

#[test]
fn slow_consumer_loses_messages_instead_of_blocking_senders() {
    let mut link = Link::new();
    // The client reads at half of `slow_below_bps`, so it counts as a slow consumer.
    let limits = DataLimits {
        slow_below_bps: 800_000,
        ..DataLimits::default()
    };
    link.server = Sctp::new(ChannelPlan::Client, limits);
    link.open(2);
    link.run(Duration::from_secs(1), |link| link.opened.len() == 1);
    let backlog = Backlog::default();
    let mut sent = 0;
    let mut down = VecDeque::new();
    for _ in 0..400 {
        for _ in 0..50 {
            if backlog.bytes() >= Backlog::FULL {
                break;
            }
            let message = numbered(sent).into();
            let share = backlog.add(1000);
            let result =
                link.server
                    .send_shared(link.now, Channel::Reliable, message, Some(share), None);
            assert_eq!(result, Ok(()));
            sent += 1;
        }
        link.now += Duration::from_millis(25);
        link.server.handle_timeout(link.now);
        down.extend(std::iter::from_fn(|| link.server.poll_transmit()));
        if let Some(packet) = down.pop_front() {
            link.browser.socket.handle_input(&packet);
        }
        for packet in link.browser.drive(link.now) {
            let _ = link.server.handle(link.now, packet);
        }
    }
    assert!(link.server.counts().reliable_skipped > 1000);
    // Expect high throughput, because the sender is blocked only until the client is detected as
    // slow.
    assert!(sent > 10_000, "{sent}");
    let received: Vec<u32> = link
        .browser
        .received
        .iter()
        .map(|(_, message)| number(message))
        .collect();
    assert!(received.len() > 100 && received.is_sorted());
    assert!(received.windows(2).any(|two| two[1] > two[0] + 1), "a gap");
}

/// Returns the time that a client with a small buffer needs to read `count` 100-byte messages.
/// `each` is the interval between reads, if any.
fn time_to_read(count: u32, each: Option<Duration>) -> Duration {
    let mut net = Net::new(ChannelPlan::Client, 0.0);
    net.client = Client::with_buffer(net.now, 1500);
    let limits = DataLimits {
        slow_below_bps: 20_000,
        ..DataLimits::default()
    };
    net.server = Sctp::new(ChannelPlan::Client, limits);
    net.run(|net| net.client.connected);
    net.client.open(net.now, 2, Channel::Reliable);
    net.run(|net| !net.opened.is_empty() && net.client.acknowledged.contains(&2));
    let start = net.now;
    for index in 0..count {
        let message = numbered(index)[..100].to_vec().into();
        net.server
            .send(net.now, Channel::Reliable, message)
            .expect("open");
    }
    while net.client.received.len() < count as usize {
        if let Some(each) = each {
            let until = net.now + each;
            net.client.reads = Some(0);
            net.run_until(until);
            net.client.read_some(net.now, 2, 1);
        } else {
            let known = net.client.received.len();
            net.run(|net| net.client.received.len() > known);
        }
    }
    let received = net.client.received.iter();
    assert!(received.map(|(_, message)| number(message)).eq(0..count));
    net.now - start
}

#[test]
fn sctp_delivery_keeps_pace_with_a_client_whose_receive_buffer_is_only_1500_bytes() {
    let time = time_to_read(400, None);
    assert!(time < Duration::from_secs(2), "{time:?}");
    let time = time_to_read(400, Some(Duration::from_millis(20)));
    assert!(time < Duration::from_secs(12), "{time:?}");
}

#[test]
fn slow_consumer_loses_nothing_and_blocks_no_sender_without_a_threshold() {
    const COUNT: u32 = 400;
    let mut link = Link::opened();
    let backlog = Backlog::default();
    let mut down = VecDeque::new();
    for index in 0..COUNT {
        let message = numbered(index).into();
        let share = Some(backlog.add(1000));
        let sent = link
            .server
            .send_shared(link.now, Channel::Reliable, message, share, None);
        assert_eq!(sent, Ok(()));
    }
    // One packet per 125 ms is about 64 kbit/s.
    for _ in 0..24 {
        link.now += Duration::from_millis(125);
        link.server.handle_timeout(link.now);
        down.extend(std::iter::from_fn(|| link.server.poll_transmit()));
        if let Some(packet) = down.pop_front() {
            link.browser.socket.handle_input(&packet);
        }
        for packet in link.browser.drive(link.now) {
            let _ = link.server.handle(link.now, packet);
        }
    }
    assert_eq!(backlog.bytes(), 0);
    link.run(Duration::from_secs(60), |link| {
        link.browser.received.len() == COUNT as usize
    });
}
