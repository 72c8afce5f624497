//! Patterns of network delay, and clocks that misbehave. The file must not depend on the former.

use super::*;

const SECONDS: u32 = 30;

/// Maps the time at which a packet is sent to its arrival, both in milliseconds.
type Link = fn(f64) -> f64;

/// Holds the packets back for `length` ms, four times.
fn stalls(at: f64, length: f64) -> f64 {
    let starts = [2050.0, 6250.0, 10_500.0, 14_750.0].into_iter();
    starts
        .filter(|start| *start <= at)
        .fold(at, |at, start| at.max(start + length))
}

const LINKS: [(&str, Link); 9] = [
    ("stalls of 0.8 s", |at| stalls(at, 800.0)),
    ("stalls of 1.5 s", |at| stalls(at, 1500.0)),
    ("stalls of 3 s", |at| stalls(at, 3000.0)),
    ("a burst every 2 s", |at| match at {
        ..1000.0 => at,
        _ => (at / 2000.0).ceil() * 2000.0,
    }),
    ("a stall that drains slowly", |at| match at {
        ..3100.0 => at,
        _ => at.max(5600.0 + (at - 3100.0) * 0.8),
    }),
    ("a queue that grows to 3 s", |at| {
        at + (3000.0 - (at - 12_000.0).abs() * 0.3).max(0.0)
    }),
    ("a detour of 0.7 s for 3 s", |at| match at {
        4100.0..7100.0 => at + 700.0,
        7100.0..7800.0 => 7800.0,
        _ => at,
    }),
    ("jitter that reorders", |at| at + at * 7.0 % 230.0),
    ("a stall of the first packets", |at| at.max(2100.0)),
];

/// Returns a tone of [`SECONDS`] without a pause.
fn continuous(ssrc: u32) -> Vec<Arrival> {
    let tone = tone(50 * SECONDS as usize);
    let packets = tone.iter().zip(0..).map(|(payload, index)| {
        (
            f64::from(index) * 20.0,
            rtp(ssrc, index as u16, index * 960, false, payload),
        )
    });
    packets.collect()
}

fn through(link: Link, packets: &[Arrival]) -> Vec<Arrival> {
    (packets.iter())
        .map(|(at, packet)| (link(*at), packet.clone()))
        .collect()
}

#[test]
fn copied_audio_has_exactly_the_packets_that_were_sent_with_any_delay() {
    let sent = continuous(1);
    for (name, link) in LINKS {
        let mut recorder = copying(OGG);
        let chunks = record(&mut recorder, through(link, &sent), 32);
        let written = frames(OGG, &chunks);
        let differing =
            (sent.iter().zip(&written)).position(|((_, sent), frame)| sent[12..] != frame.data);
        assert_eq!(differing, None, "{name}");
        assert!(written.len() >= sent.len(), "{name}");
    }
}

#[test]
fn mix_keeps_a_delayed_speaker_whole_and_in_time_with_another() {
    let punctual = beeps(2, 0..SECONDS, |at| at);
    let sent = [continuous(1), beeps(1, 0..SECONDS, |at| at)];
    for (name, link) in LINKS {
        let [whole, interrupted] = sent.each_ref().map(|sent| {
            let packets = [through(link, sent), punctual.clone()].concat();
            let chunks = record(&mut dual_channel(), packets, 32);
            tones(&frames(OGG, &chunks))
        });
        assert_beeps(&whole[1], 0..SECONDS);
        assert!(
            matches!(whole[0][..], [(0..50, 29_950..30_100)]),
            "{name}: {whole:?}"
        );
        let is_close = |(left, right): (&(i64, i64), &(i64, i64))| {
            (left.0 - right.0).abs() <= 100 && (left.1 - left.0 - 200).abs() <= 25
        };
        let [left, right] = &interrupted;
        assert!(
            left.len() == right.len() && left.iter().zip(right).all(is_close),
            "{name}: {left:?}"
        );
    }
}

#[test]
fn sound_after_a_very_long_stall_comes_later_and_its_pauses_make_up_the_time() {
    let link: Link = |at| match at {
        3100.0..11_000.0 => 11_000.0,
        _ => at,
    };
    for mut recorder in [dual_channel(), copying(OGG)] {
        let packets = through(link, &beeps(1, 0..SECONDS, |at| at));
        let chunks = record(&mut recorder, packets, 32);
        let [found, _] = tones(&frames(OGG, &chunks));
        let sound: i64 = found.iter().map(|(start, end)| end - start).sum();
        assert!((5900..6500).contains(&sound), "{found:?}");
        assert_beeps(&found[found.len() - 10..], 20..SECONDS);
    }
}

/// Returns how far the file lags behind the clock after each second, in milliseconds.
fn lags(mut recorder: Recorder, packets: Vec<Arrival>) -> Vec<u128> {
    let mut packets = packets.into_iter().peekable();
    let mut written = Duration::ZERO;
    let mut lag_at = |now: Duration| {
        while let Some((at, packet)) = packets.next_if(|(at, _)| *at < now.as_millis() as f64) {
            recorder.handle_packet(Duration::from_secs_f64(at / 1000.0), &packet);
        }
        let chunk = recorder.advance(now, false).expect("valid");
        written = chunk.map_or(written, |chunk| chunk.duration);
        (now - written).as_millis()
    };
    (1..=10).map(|at| lag_at(Duration::from_secs(at))).collect()
}

#[test]
fn mix_waits_only_for_a_stream_that_is_behind_and_not_muted() {
    let mut packets = [continuous(1), continuous(2)[..100].to_vec()].concat();
    packets.sort_by(|one, other| one.0.total_cmp(&other.0));
    assert_eq!(
        lags(dual_channel(), packets.clone()),
        [420, 420, 1020, 2020, 3020, 4020, 420, 420, 420, 420]
    );
    let mut recorder = dual_channel();
    let muted = Source {
        is_muted: true,
        ..source(2, Side::Right)
    };
    recorder.set_streams(&[source(1, Side::Left), muted]);
    assert_eq!(lags(recorder, packets), [420; 10]);
}

#[test]
fn timestamps_that_stand_still_lose_no_sound() {
    let tone = tone(250);
    let packets = tone
        .iter()
        .zip(0..)
        .map(|(payload, index)| (f64::from(index) * 20.0, rtp(1, index, 7, false, payload)));
    let chunks = record(&mut dual_channel(), packets.collect(), 6);
    let [found, _] = tones(&frames(OGG, &chunks));
    assert!(matches!(found[..], [(0..20, 4980..5030)]), "{found:?}");
}

#[test]
fn sender_that_races_lengthens_the_file_by_at_most_twenty_seconds() {
    let payload = &tone(1)[0];
    let packets = Vec::from_iter((0..10_000).map(|index| {
        (
            f64::from(index),
            rtp(1, index as u16, index * 960, false, payload),
        )
    }));
    for mut recorder in [dual_channel(), copying(OGG)] {
        let chunks = record(&mut recorder, packets.clone(), 10);
        let length = chunks.last().expect("a chunk").duration;
        assert!(length < Duration::from_millis(30_100), "{length:?}");
        assert!(recorder.take_discards().late > 8000);
    }
}

#[test]
fn video_keeps_its_frame_times_through_stalls() {
    let key_frame = [0x10, 0x10, 0, 0, 0x9d, 0x01, 0x2a, 16, 0, 16, 0, 0];
    let sent = Vec::from_iter((0..500).map(|index| {
        (
            f64::from(index) * 40.0,
            rtp(1, index as u16, index * 3600, true, &key_frame),
        )
    }));
    let packets = through(|at| stalls(at, 3000.0), &sent);
    let written = frames(VP8, &record(&mut copying(VP8), packets, 21));
    assert_eq!(written.len(), sent.len());
    for (frame, (at, _)) in written.iter().zip(&sent) {
        assert!((frame.time / 48 - *at as i64).abs() <= 10, "{at}");
    }
}
