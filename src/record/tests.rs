//! Simulated calls: senders with their own clocks, a link with jitter and loss, and the decoded file.

use std::time::Duration;

use bytes::Bytes;
use opus::{Application, Bitrate, Channels, Decoder, Encoder};

use crate::container::Frame;
use crate::{
    AudioCodec, Chunk, ChunkName, Codec, Container, Edit, Format, Joiner, Media, Recorder, Side,
    Source,
};

mod delay;
mod files;

const OGG: Format = Format {
    container: Container::Ogg,
    has_audio: true,
    has_video: false,
};
const VP8: Format = Format {
    container: Container::WebM,
    has_audio: false,
    has_video: true,
};

/// An RTP packet and its arrival, in milliseconds.
type Arrival = (f64, Bytes);

fn rtp(ssrc: u32, sequence: u16, timestamp: u32, marker: bool, payload: &[u8]) -> Bytes {
    [
        &[0x80, 96 | u8::from(marker) << 7][..],
        &sequence.to_be_bytes(),
        &timestamp.to_be_bytes(),
        &ssrc.to_be_bytes(),
        payload,
    ]
    .concat()
    .into()
}

fn tone(frames: usize) -> Vec<Vec<u8>> {
    let mut encoder = Encoder::new(48_000, Channels::Mono, Application::Audio).expect("valid");
    let pcm: Vec<_> = (0..960)
        .map(|at| (at as f32 * std::f32::consts::TAU / 96.0).sin() / 2.0)
        .collect();
    let mut packet = [0; 1276];
    (0..frames)
        .map(|_| {
            let length = encoder.encode_float(&pcm, &mut packet).expect("valid");
            packet[..length].to_vec()
        })
        .collect()
}

/// Sends 200 ms of tone at each of `seconds`, and nothing between. `clock` gives the sender's time at each.
fn beeps(
    ssrc: u32,
    seconds: impl IntoIterator<Item = u32>,
    clock: impl Fn(f64) -> f64,
) -> Vec<Arrival> {
    let tone = tone(10);
    let frames = seconds
        .into_iter()
        .flat_map(|second| (0..10).map(move |frame| (f64::from(second), frame)));
    frames
        .zip(65_500u32..)
        .map(|((second, frame), sequence)| {
            let timestamp = ((clock(second) * 48_000.0) as u32 + frame * 960).wrapping_sub(100_000);
            (
                second * 1000.0 + f64::from(frame) * 20.0,
                rtp(
                    ssrc,
                    sequence as u16,
                    timestamp,
                    false,
                    &tone[frame as usize],
                ),
            )
        })
        .collect()
}

const fn source(ssrc: u32, side: Side) -> Source {
    Source {
        ssrc,
        media: Media::Audio(AudioCodec::Opus, side),
        is_muted: false,
    }
}

fn dual_channel() -> Recorder {
    let mut recorder = Recorder::mixing(OGG, 128_000);
    recorder.set_streams(&[source(1, Side::Left), source(2, Side::Right)]);
    recorder
}

fn copying(format: Format) -> Recorder {
    let mut recorder = Recorder::copying(format);
    let mut source = source(1, Side::Both);
    if format.has_video {
        source.media = Media::Video(Codec::Vp8);
    }
    recorder.set_streams(&[source]);
    recorder
}

fn record(recorder: &mut Recorder, mut packets: Vec<Arrival>, seconds: u64) -> Vec<Chunk> {
    packets.sort_by(|one, other| one.0.total_cmp(&other.0));
    let mut packets = packets.into_iter().peekable();
    (1..=seconds)
        .filter_map(|second| {
            while let Some((arrived, packet)) =
                packets.next_if(|(arrived, _)| *arrived < second as f64 * 1000.0)
            {
                recorder.handle_packet(Duration::from_secs_f64(arrived / 1000.0), &packet);
            }
            recorder
                .advance(Duration::from_secs(second), second == seconds)
                .expect("valid")
        })
        .collect()
}

fn frames(format: Format, chunks: &[Chunk]) -> Vec<Frame> {
    let mut demuxer = format.container.demuxer();
    chunks
        .iter()
        .filter(|chunk| !chunk.media.bytes.is_empty())
        .flat_map(|chunk| demuxer.read(chunk.media.bytes.clone()).expect("valid"))
        .collect()
}

/// Returns start and end of each tone in both channels, in milliseconds.
fn tones(frames: &[Frame]) -> [Vec<(i64, i64)>; 2] {
    let mut decoder = Decoder::new(48_000, Channels::Stereo).expect("valid");
    let mut pcm = [[0.0; 2]; 960];
    let mut found = [Vec::new(), Vec::new()];
    for frame in frames.iter().filter(|frame| frame.data.len() > 3) {
        decoder
            .decode_float(&frame.data, pcm.as_flattened_mut(), false)
            .expect("valid");
        for (samples, time) in pcm.iter().zip(frame.time..) {
            for (tones, _) in found
                .iter_mut()
                .zip(samples)
                .filter(|(_, sample)| sample.abs() > 0.05)
            {
                match tones.last_mut() {
                    Some((_, end)) if time / 48 - *end < 15 => *end = time / 48,
                    _ => tones.push((time / 48, time / 48)),
                }
            }
        }
    }
    found
}

#[track_caller]
fn assert_beeps(found: &[(i64, i64)], seconds: impl IntoIterator<Item = u32>) {
    let expected: Vec<_> = seconds
        .into_iter()
        .map(|second| i64::from(second) * 1000)
        .collect();
    let is_close = |((start, end), at): (&(i64, i64), &i64)| {
        (start - 10 - at).abs() <= 25 && (end - start - 200).abs() <= 25
    };
    assert!(
        found.len() == expected.len() && found.iter().zip(&expected).all(is_close),
        "{found:?}"
    );
}

#[test]
fn channels_stay_together_for_ten_minutes_with_drift_jitter_and_loss() {
    let left = (0..600).step_by(5);
    let right = (60..300).chain(400..600).step_by(5);
    let sent = [
        beeps(1, left.clone(), |at| at * 1.001),
        beeps(2, right.clone(), |at| at * 0.999),
    ]
    .concat();
    let arriving = sent
        .into_iter()
        .zip(0..)
        .filter(|(_, index)| index % 30 != 5);
    let arriving = arriving.map(|((at, packet), index)| (at + f64::from(index * 37 % 61), packet));
    let chunks = record(&mut dual_channel(), arriving.collect(), 600);
    let found = tones(&frames(OGG, &chunks));
    assert_beeps(&found[0], left);
    assert_beeps(&found[1], right);
    assert_eq!(
        chunks.last().map(|chunk| chunk.duration),
        Some(Duration::from_secs(600))
    );
}

#[test]
fn sender_clock_that_pauses_or_jumps_loses_nothing() {
    for clock in [|at| at * 0.2, |at| at * 1000.0, |at| 5000.0 - at * 1000.0] {
        for mut recorder in [dual_channel(), copying(OGG)] {
            let chunks = record(&mut recorder, beeps(1, 0..4, clock), 5);
            assert_beeps(&tones(&frames(OGG, &chunks))[0], 0..4);
        }
    }
}

#[test]
fn continuous_audio_with_a_drifting_clock_has_no_gap() {
    let tone = tone(1000);
    for period_ms in [19.94, 20.06] {
        let packets = tone.iter().zip(0..).map(|(payload, index)| {
            (
                f64::from(index) * period_ms,
                rtp(1, index as u16, index * 960, false, payload),
            )
        });
        let [left, right] = tones(&frames(
            OGG,
            &record(&mut dual_channel(), packets.collect(), 22),
        ));
        assert!(
            matches!(left[..], [(_, end)] if (end as f64 - 1000.0 * period_ms).abs() < 30.0),
            "{left:?}"
        );
        assert_eq!(right, []);
    }
}

#[test]
fn malformed_and_repeated_packets_cost_only_themselves() {
    let mut packets = beeps(1, 0..3, |at| at);
    packets.push(packets[3].clone());
    // Two frames of equal size cannot have an odd length (RFC 6716 §3.4).
    packets.push((500.0, rtp(2, 0, 0, false, &[0xf9, 1, 2, 3])));
    let mut recorder = dual_channel();
    assert_beeps(
        &tones(&frames(OGG, &record(&mut recorder, packets, 4)))[0],
        0..3,
    );
    assert_eq!(
        recorder.take_discards(),
        crate::Discards {
            malformed: 1,
            late: 1
        }
    );
}

#[test]
fn stereo_stream_on_one_channel_is_the_mean_of_its_own_two() {
    // At a low bitrate, Opus codes opposite channels as one, with an inverted phase.
    let mut encoder = Encoder::new(48_000, Channels::Stereo, Application::Audio).expect("valid");
    encoder.set_bitrate(Bitrate::Bits(48_000)).expect("valid");
    let mut decoder = Decoder::new(48_000, Channels::Stereo).expect("valid");
    let mut input = crate::mixer::Input::new(AudioCodec::Opus, Side::Left);
    let mut mixer = crate::mixer::Mixer::new(128_000);
    let mut expected = Vec::new();
    let mut noise = std::iter::successors(Some(1u32), |seed| {
        Some(seed.wrapping_mul(69_069).wrapping_add(1))
    });
    for index in 0..25 {
        let samples = noise
            .by_ref()
            .take(960)
            .map(|seed| seed as i32 as f32 / 1e10);
        let mut pcm = Vec::from_iter(samples.map(|sample| [sample, -0.5 * sample]));
        let mut payload = [0; 1276];
        let length = encoder
            .encode_float(pcm.as_flattened(), &mut payload)
            .expect("valid");
        decoder
            .decode_float(&payload[..length], pcm.as_flattened_mut(), false)
            .expect("valid");
        expected.extend(pcm.iter().map(|[left, right]| [(left + right) / 2.0, 0.0]));
        let packet = crate::jitter::Packet {
            sequence: 0,
            timestamp: 0,
            marker: false,
            payload: Bytes::copy_from_slice(&payload[..length]),
            length: 960,
            time: index * 960,
        };
        assert_eq!(mixer.add(&mut input, &packet, false), Some(true));
    }
    assert!(mixer.sum == expected);
}

#[test]
fn mix_keeps_any_requested_bitrate() {
    let packets = Vec::from_iter(tone(100).iter().zip(0..).map(|(payload, index)| {
        (
            f64::from(index) * 20.0,
            rtp(1, index as u16, index * 960, false, payload),
        )
    }));
    for kbps in [6, 12, 19, 20, 64, 510] {
        let mut recorder = Recorder::mixing(OGG, kbps * 1000);
        recorder.set_streams(&[source(1, Side::Both)]);
        let written = frames(OGG, &record(&mut recorder, packets.clone(), 2));
        let bits: usize = written.iter().map(|frame| 8 * frame.data.len()).sum();
        assert!(
            (bits as u32 / 2).abs_diff(kbps * 1000) < kbps * 150,
            "{kbps}: {bits}"
        );
    }
}

#[test]
fn g711_keeps_its_length() {
    let mut recorder = Recorder::copying(OGG);
    recorder.set_streams(&[Source {
        media: Media::Audio(AudioCodec::Pcmu, Side::Both),
        ..source(1, Side::Both)
    }]);
    let square = [[0x90; 8], [0x10; 8]].concat().repeat(10);
    let packets = (0..10).map(|index| {
        (
            f64::from(index) * 20.0,
            rtp(1, index as u16, index * 160, false, &square),
        )
    });
    for channel in tones(&frames(OGG, &record(&mut recorder, packets.collect(), 1))) {
        assert_beeps(&channel, [0]);
    }
}

fn edit(file: &mut Vec<u8>, edit: &Edit) {
    file.extend(&edit.bytes);
    file[..edit.header.len()].copy_from_slice(&edit.header);
}

fn join(format: Format, parts: &[(u64, Vec<Chunk>)]) -> Vec<Frame> {
    let file = joined_file(format, parts);
    format.container.demuxer().read(file.into()).expect("valid")
}

fn joined_file(format: Format, parts: &[(u64, Vec<Chunk>)]) -> Vec<u8> {
    let stored = parts.iter().flat_map(|(start_ms, chunks)| {
        chunks.iter().zip(0..).map(|(chunk, index)| {
            (
                ChunkName {
                    start_ms: *start_ms,
                    index,
                    duration_ms: chunk.duration.as_millis() as u32,
                },
                chunk,
            )
        })
    });
    let names: Vec<_> = stored
        .clone()
        .filter_map(|(name, _)| ChunkName::parse(&name.to_string()))
        .collect();
    let mut joiner = Joiner::new(format, &names).expect("a part");
    let mut file = Vec::new();
    for (name, chunk) in stored {
        edit(
            &mut file,
            &joiner.add(name, chunk.media.bytes.clone()).expect("valid"),
        );
    }
    for last in joiner.finish().expect("valid") {
        edit(&mut file, &last);
    }
    assert_eq!(joiner.damaged, 0);
    file
}

#[test]
fn joined_parts_keep_their_times_and_the_later_one_wins() {
    let part = |ssrc| record(&mut dual_channel(), beeps(ssrc, 0..3, |at| at), 3);
    let [left, right] = tones(&join(
        OGG,
        &[(9000, part(1)), (11_000, part(2)), (17_000, part(1))],
    ));
    assert_beeps(&left, [0, 1, 8, 9, 10]);
    assert_beeps(&right, 2..5);
}

#[test]
fn video_continues_at_the_key_frame_after_a_loss() {
    let packets = |count: u16| {
        let arriving = (0..count).filter(|index| *index != 3);
        Vec::from_iter(arriving.map(|index| {
            let payload = [
                0x10,
                0x10 | u8::from(index % 5 != 1),
                0,
                0,
                0x9d,
                0x01,
                0x2a,
                16,
                0,
                16,
                0,
                0,
            ];
            (
                f64::from(index) * 100.0,
                rtp(1, index, u32::from(index) * 9000, true, &payload),
            )
        }))
    };
    let mut recorder = copying(VP8);
    let first = record(&mut recorder, packets(5), 1);
    assert!(recorder.take_key_frame_request());
    let second = record(&mut copying(VP8), packets(8), 1);
    let joined = join(VP8, &[(0, first), (60_000, second)]);
    assert_eq!(
        Vec::from_iter(joined.iter().map(|frame| (frame.time / 48, frame.is_key))),
        [
            (0, true),
            (100, false),
            (60_000, true),
            (60_100, false),
            (60_500, true),
            (60_600, false)
        ]
    );
}
