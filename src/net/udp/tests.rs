//! Tests of the UDP socket on loopback: unbatched, with `sendmmsg` and `recvmmsg`, and with GSO and
//! GRO.

#[cfg(target_os = "linux")]
use flotilla_media::{flow::Flow, path::Path};
use std::collections::BTreeMap;
use std::time::Instant;

use super::*;

const ALL: [Offload; 3] = [Offload::Single, Offload::Batches, Offload::Segments];

fn bind(address: &str, offload: Offload) -> (Socket, Waker, SocketAddr) {
    let (socket, waker) =
        Socket::bind_with(address.parse().expect("address"), offload).expect("bind");
    let address = socket.local_address().expect("bound");
    (socket, waker, address)
}

/// Receives until `expected` datagrams have arrived or five seconds have passed.
fn drain(socket: &mut Socket, expected: usize) -> Vec<(SocketAddr, Vec<u8>)> {
    let mut seen = Vec::new();
    let give_up = Instant::now() + Duration::from_secs(5);
    while seen.len() < expected && Instant::now() < give_up {
        socket
            .wait(&[], Some(Duration::from_millis(500)))
            .expect("wait");
        socket
            .receive(|from, bytes| {
                seen.push((from, bytes.to_vec()));
                true
            })
            .expect("receive");
    }
    seen
}

#[test]
fn socket_wait_ends_on_a_datagram_or_a_wakeup_or_a_timeout() {
    for offload in ALL {
        let (mut left, waker, to) = bind("127.0.0.1:0", offload);
        let right = UdpSocket::bind("127.0.0.1:0").expect("bind");
        right.send_to(b"hello", to).expect("send");
        let seen = drain(&mut left, 1);
        let from = right.local_addr().expect("bound");
        assert_eq!(seen, [(from, b"hello".to_vec())]);

        let started = Instant::now();
        waker.wake();
        waker.wake();
        left.wait(&[], Some(Duration::from_secs(5))).expect("wait");
        assert!(started.elapsed() < Duration::from_secs(4));
        let started = Instant::now();
        left.wait(&[], Some(Duration::from_millis(20)))
            .expect("wait");
        assert!(
            started.elapsed() >= Duration::from_millis(20),
            "wake-up consumed"
        );
        left.wake_self();
        left.wait(&[], Some(Duration::from_secs(5))).expect("wait");
        assert!(started.elapsed() < Duration::from_secs(4));
    }
}

#[test]
fn concurrent_socket_wakeups_are_never_lost() {
    let (mut socket, waker, _) = bind("127.0.0.1:0", Offload::Segments);
    let (orders, waiting) = std::sync::mpsc::channel();
    let thread = std::thread::spawn(move || {
        for order in 0..20_000_u32 {
            orders.send(order).expect("the receiver is there");
            waker.wake();
            if order % 64 == 0 {
                std::thread::yield_now();
            }
        }
    });
    let mut taken = 0;
    while taken < 20_000 {
        let started = Instant::now();
        socket
            .wait(&[], Some(Duration::from_secs(10)))
            .expect("wait");
        assert!(started.elapsed() < Duration::from_secs(9), "after {taken}");
        taken += waiting.try_iter().count();
    }
    thread.join().expect("sends all");
}

#[test]
fn queued_datagrams_arrive_intact_and_in_order_per_destination() {
    for offload in ALL {
        let (mut sender, _, from) = bind("127.0.0.1:0", offload);
        let mut receivers: Vec<_> = (0..5).map(|_| bind("127.0.0.1:0", offload)).collect();
        let mut queue = TransmitQueue::new(1024);
        let mut sent: BTreeMap<SocketAddr, Vec<Vec<u8>>> = BTreeMap::new();
        for index in 0..500_usize {
            let (_, _, to) = &receivers[index * 7 % 5];
            // Mimic media traffic: runs of full-size packets with a few short ones between them.
            let len = if index % 23 < 20 {
                1200
            } else {
                40 + index % 300
            };
            let bytes: Vec<u8> = (0..len).map(|at| (at * 31 + index) as u8).collect();
            assert!(queue.push(*to, &bytes));
            sent.entry(*to).or_default().push(bytes);
        }
        let report = sender.send(&queue);
        assert_eq!((report.sent, report.dropped), (500, 0), "{offload:?}");
        match sender.offload() {
            Offload::Single => assert_eq!(report.calls, 500),
            Offload::Batches => assert!(report.calls < 10, "{}", report.calls),
            Offload::Segments => assert!(report.calls < 5, "{}", report.calls),
        }
        for (receiver, _, address) in &mut receivers {
            let expected = &sent[address];
            let seen = drain(receiver, expected.len());
            assert!(seen.iter().all(|(source, _)| *source == from));
            assert!(
                seen.iter().map(|(_, bytes)| bytes).eq(expected),
                "{offload:?}"
            );
        }
    }
}

#[test]
fn datagrams_left_unread_by_one_udp_receive_call_are_delivered_by_later_calls() {
    for offload in ALL {
        let (mut sender, _, _) = bind("127.0.0.1:0", offload);
        let (mut receiver, _, to) = bind("127.0.0.1:0", offload);
        let mut queue = TransmitQueue::new(256);
        for index in 0..100_u8 {
            assert!(queue.push(to, &[index; 300]));
        }
        assert_eq!(sender.send(&queue).sent, 100);
        let mut seen = Vec::new();
        let started = Instant::now();
        while seen.len() < 100 {
            // `wait` must return immediately while datagrams are buffered.
            receiver
                .wait(&[], Some(Duration::from_secs(10)))
                .expect("wait");
            let count = receiver
                .receive(|_, bytes| {
                    seen.push(bytes[0]);
                    seen.len() % 3 != 0
                })
                .expect("receive");
            assert!(count <= 3);
        }
        assert!(started.elapsed() < Duration::from_secs(5));
        assert_eq!(seen, (0..100).collect::<Vec<u8>>());
    }
}

#[test]
fn dual_stack_socket_sends_and_receives_ipv4() {
    for offload in ALL {
        let Ok((mut dual, _)) = Socket::bind_with("[::]:0".parse().expect("address"), offload)
        else {
            return; // no IPv6 here
        };
        let port = dual.local_address().expect("bound").port();
        let (mut v4, _, v4_address) = bind("127.0.0.1:0", offload);
        let mut queue = TransmitQueue::new(16);
        for _ in 0..4 {
            assert!(queue.push(SocketAddr::from(([127, 0, 0, 1], port)), b"ping"));
        }
        assert_eq!(v4.send(&queue).sent, 4);
        let seen = drain(&mut dual, 4);
        assert_eq!(seen, vec![(v4_address, b"ping".to_vec()); 4]);
        queue.clear();
        for _ in 0..4 {
            assert!(queue.push(v4_address, b"pong"));
        }
        assert_eq!(dual.send(&queue).sent, 4);
        assert_eq!(drain(&mut v4, 4).len(), 4);
    }
}

#[test]
fn unreachable_destination_does_not_affect_other_datagrams() {
    for offload in ALL {
        let (mut sender, _, _) = bind("127.0.0.1:0", offload);
        let (mut receiver, _, to) = bind("127.0.0.1:0", offload);
        let mut queue = TransmitQueue::new(64);
        // Sending to port 0 always fails.
        let unreachable = SocketAddr::from(([127, 0, 0, 1], 0));
        for _ in 0..10 {
            assert!(queue.push(to, &[1; 500]));
            assert!(queue.push(unreachable, &[2; 500]));
        }
        let report = sender.send(&queue);
        assert_eq!((report.sent, report.dropped), (10, 10), "{offload:?}");
        assert_eq!(drain(&mut receiver, 10).len(), 10);
        queue.clear();
        assert!(queue.push(to, b"and again"));
        assert_eq!(sender.send(&queue).sent, 1);
    }
}

#[test]
fn bind_fails_if_the_port_is_in_use() {
    let (_socket, _, address) = bind("127.0.0.1:0", Offload::Segments);
    let error = Socket::bind(address).err().expect("taken");
    assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
}

/// A socket bound to the wildcard address and a socket bound to a specific IP share one port. Only Linux has a second loopback address.
#[cfg(target_os = "linux")]
#[test]
fn socket_sharing_a_port_with_a_wildcard_socket_receives_only_datagrams_to_its_ip() {
    let client = std::net::UdpSocket::bind("127.0.0.1:0").expect("binds");
    let timeout = Some(Duration::from_secs(5));
    client.set_read_timeout(timeout).expect("is set");
    let to = client.local_addr().expect("is bound");
    let mut shared =
        SharedPort::bind(([0, 0, 0, 0], 0).into(), &[[127, 0, 0, 9].into()], 1).expect("binds");
    let ShardSockets {
        mut main,
        mut secondary,
        ..
    } = shared.shards.remove(0);
    let port = shared.address.port();
    let address = SocketAddr::from(([127, 0, 0, 9], port));
    assert!(
        Socket::bind(([127, 0, 0, 9], port).into()).is_err(),
        "another node cannot bind the port"
    );

    client
        .send_to(b"main", ("127.0.0.1", port))
        .expect("is sent");
    client.send_to(b"beside", address).expect("is sent");
    let mut seen = Vec::new();
    while seen.len() < 2 {
        main.wait(&secondary, timeout).expect("waits");
        for socket in std::iter::once(&mut main).chain(&mut secondary) {
            let local = socket.local();
            let received = socket.receive(|from, bytes| {
                seen.push((local, from, bytes.to_vec()));
                true
            });
            received.expect("receives");
        }
    }
    seen.sort();
    assert_eq!(
        seen,
        [(0, to, b"main".to_vec()), (192, to, b"beside".to_vec())]
    );

    let mut queue = TransmitQueue::new(16);
    queue.push(to, b"one");
    queue.push(Path::new(to, PathKind::Udp(192)), b"two");
    queue.push(Path::new(to, PathKind::Udp(4)), b"no such socket");
    let sent = main.send(&queue).sent + secondary[0].send(&queue).sent;
    assert_eq!(sent, 2);
    let mut answers = Vec::new();
    for _ in 0..2 {
        let mut buffer = [0; 32];
        let (len, from) = client.recv_from(&mut buffer).expect("arrives");
        answers.push((from.ip().to_string(), buffer[..len].to_vec()));
    }
    answers.sort();
    let expected = [("127.0.0.1", &b"one"[..]), ("127.0.0.9", b"two")];
    assert_eq!(
        answers,
        expected.map(|(ip, bytes)| (ip.to_owned(), bytes.to_vec()))
    );
}

#[test]
fn udp_send_drops_queued_datagrams_when_the_callers_predicate_returns_false() {
    for offload in ALL {
        let (mut sender, _, _) = bind("127.0.0.1:0", offload);
        let (mut receiver, _, to) = bind("127.0.0.1:0", offload);
        let mut queue = TransmitQueue::new(16);
        for index in 0..10_u8 {
            assert!(queue.push(to, &[index; 300]));
        }
        let report = sender.send_while(&queue, &|| false);
        assert_eq!((report.sent, report.dropped), (0, 10), "{offload:?}");
        assert_eq!(sender.send(&queue).sent, 10, "nothing is left over");
        assert_eq!(drain(&mut receiver, 10).len(), 10);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn rtcp_receiver_reports_without_nack_or_pli_arrive_on_a_dedicated_udp_socket() {
    // Builds an RTCP packet with length field `words`, followed by `trailing` bytes.
    let packet = |first: u8, kind: u8, words: u8, trailing: usize| {
        let mut bytes = vec![first, kind, 0, words];
        bytes.resize((usize::from(words) + 1) * 4 + trailing, 0);
        bytes
    };
    // The first two are transport-cc feedback. The last two reports include a REMB, and are as long
    // as those of the Python SDK.
    let reports = [
        packet(0x8f, 205, 6, 20),
        packet(0xaf, 205, 9, 14),
        packet(0x81, 201, 7, 20),
        packet(0x80, 201, 1, 14),
        packet(0x81, 201, 7, 44),
        packet(0x82, 201, 13, 48),
    ];
    let others = [
        // Three receiver reports that also carry feedback: NACK and REMB, only NACK, only PLI.
        packet(0x82, 201, 13, 64),
        packet(0x81, 201, 7, 36),
        packet(0x81, 201, 7, 32),
        // An oversized report and a truncated report.
        packet(0x9f, 201, 200, 20),
        vec![0x81, 201, 0, 7],
        // Not receiver reports: a sender report, a NACK, an RTP packet and non-RTP datagrams.
        packet(0x80, 200, 6, 20),
        packet(0x81, 205, 3, 20),
        packet(0x80, 96, 7, 20),
        packet(0xc1, 201, 7, 20),
        vec![0x80],
    ];
    for (address, is_shared) in [
        ("127.0.0.1:0", false),
        ("0.0.0.0:0", true),
        ("[::]:0", false),
    ] {
        if address == "[::]:0" && UdpSocket::bind(address).is_err() {
            continue;
        }
        let further = is_shared.then_some([127, 0, 0, 2].into());
        let mut port =
            SharedPort::bind(address.parse().expect("an address"), further.as_slice(), 1)
                .expect("binds");
        let bound = port.address;
        let ShardSockets {
            mut main,
            reports: second,
            ..
        } = port.shards.remove(0);
        let mut second = second.expect("a second socket");
        let taken = Socket::bind(bound).err().map(|error| error.kind());
        assert_eq!(taken, Some(io::ErrorKind::AddrInUse));
        // Use several clients, because without the BPF program the kernel picks a socket by source
        // port.
        for _ in 0..8 {
            let client = UdpSocket::bind("127.0.0.1:0").expect("bind");
            for datagram in reports.iter().chain(&others) {
                let to = ("127.0.0.1", bound.port());
                client.send_to(datagram, to).expect("send");
            }
            for (socket, expected) in [(&mut second, &reports[..]), (&mut main, &others[..])] {
                let seen = drain(socket, expected.len());
                let seen: Vec<_> = seen.into_iter().map(|(_, bytes)| bytes).collect();
                assert_eq!(seen, expected, "at {address}");
            }
        }
    }
}

#[cfg(target_os = "linux")]
#[test]
fn kernel_steers_each_flow_to_its_shard_even_if_the_table_is_too_large() {
    let wildcard = crate::interfaces::wildcard();
    let report = [&[0x80, 201, 0, 1][..], &[0; 24]].concat();
    for (count, others) in [(2, 0), (5, 300), (32, 20_000)] {
        let mut port =
            SharedPort::bind((wildcard, 0).into(), &[[127, 0, 0, 2].into()], count).expect("binds");
        let clients: Vec<_> = ["127.0.0.1:0", "127.0.0.2:0", "[::1]:0"]
            .repeat(20)
            .into_iter()
            .filter_map(|address| UdpSocket::bind(address).ok())
            .collect();
        let address = |client: &UdpSocket| client.local_addr().expect("is bound");
        let flows = clients
            .iter()
            .map(|client| Flow::Client(address(client)))
            .chain((0..others).map(Flow::Relay));
        let flows: Vec<_> = flows.zip((0..count).cycle()).collect();
        let steered = port
            .steering
            .as_mut()
            .expect("Linux steers")
            .replace(&flows)
            .expect("attaches");
        assert!(steered >= flows.len().min(300), "{steered}");
        let send = |client: &UdpSocket, bytes: &[u8], socket: &mut Socket| {
            client
                .send_to(bytes, (address(client).ip(), port.address.port()))
                .expect("is sent");
            assert_eq!(drain(socket, 1), [(address(client), bytes.to_vec())]);
        };
        for (at, (flow, shard)) in flows[..steered].iter().enumerate() {
            let sockets = &mut port.shards[*shard];
            match flow {
                Flow::Client(from) if from.ip() == IpAddr::from([127, 0, 0, 2]) => {
                    send(&clients[at], &report, &mut sockets.secondary[0])
                }
                Flow::Client(_) => {
                    send(&clients[at], &[0x80; 40], &mut sockets.main);
                    send(
                        &clients[at],
                        &report,
                        sockets.reports.as_mut().expect("is open"),
                    );
                }
                Flow::Relay(tag) => {
                    let transit = [&[0xc2; 25][..], &[0xc1], &tag.to_be_bytes(), &[0; 40]].concat();
                    for bytes in [&transit, &transit[25..]] {
                        assert_eq!(Flow::of(port.address, bytes), *flow);
                        send(&clients[0], bytes, &mut sockets.main);
                    }
                }
            }
        }
    }
}

#[cfg(target_os = "linux")]
#[test]
fn datagrams_beyond_the_receive_buffer_are_counted() {
    let (socket, _, address) = bind("127.0.0.1:0", Offload::Segments);
    socket2::SockRef::from(&socket.socket)
        .set_recv_buffer_size(1)
        .expect("shrinks");
    assert_eq!(socket.kernel_drops(), 0);
    for _ in 0..1000 {
        socket.socket.send_to(&[0; 1000], address).expect("is sent");
    }
    assert!((1..1000).contains(&socket.kernel_drops()));
}
