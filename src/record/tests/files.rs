//! Finished files: their index, and audio beside video that begins later.

use mkv_element::io::blocking_impl::{ReadElement as _, ReadFrom as _};
use mkv_element::prelude as mkv;
use shiguredo_mp4::TrackKind;
use shiguredo_mp4::demux::{Input, Mp4FileDemuxer};

use super::*;

/// A VP9 stream with ten frames and one key frame in each second.
fn pictures(seconds: std::ops::Range<u16>) -> Vec<Arrival> {
    let frames = (seconds.start * 10..seconds.end * 10).map(|index| {
        // The descriptor of a whole frame, and a header for 16 by 16 pixels.
        let key = [
            0x0c, 0x82, 0x49, 0x83, 0x42, 0x20, 0x00, 0xf0, 0x00, 0xf0, 0, 0, 0, 0,
        ];
        let payload = if index % 10 == 0 {
            &key[..]
        } else {
            &[0x4c, 0x86, 0, 0, 0]
        };
        (
            f64::from(index) * 100.0,
            rtp(2, index, u32::from(index) * 9000, true, payload),
        )
    });
    frames.collect()
}

fn with_video(container: Container) -> (Format, Recorder) {
    let format = Format {
        container,
        has_audio: true,
        has_video: true,
    };
    let video = Source {
        media: Media::Video(Codec::Vp9),
        ..source(2, Side::Both)
    };
    let mut recorder = Recorder::copying(format);
    recorder.set_streams(&[source(1, Side::Both), video]);
    (format, recorder)
}

/// Joins two parts, 20 s apart. Each has beeps in its first 8 s, and video after 3 s.
fn two_parts(container: Container) -> Vec<u8> {
    let part = || {
        let packets = [beeps(1, 0..8, |at| at), pictures(3..8)].concat();
        let mut chunks = record(&mut with_video(container).1, packets, 8);
        // A node does the same with the first temporary object.
        let mut first = chunks[0].media.bytes.to_vec();
        for chunk in &chunks {
            first[..chunk.media.header.len()].copy_from_slice(&chunk.media.header);
        }
        chunks[0].media.bytes = first.into();
        chunks
    };
    joined_file(with_video(container).0, &[(0, part()), (20_000, part())])
}

#[test]
fn finished_mp4_lists_every_sample_of_both_tracks() {
    let file = Bytes::from(two_parts(Container::Mp4));
    let mut demuxer = Mp4FileDemuxer::new();
    demuxer.handle_input(Input {
        position: 0,
        data: &file,
    });
    let mut audio = Vec::new();
    let mut keys = Vec::new();
    while let Some(sample) = demuxer.next_sample().expect("is complete") {
        let data = file
            .slice(sample.data_offset as usize..)
            .slice(..sample.data_size);
        if sample.track.kind == TrackKind::Audio {
            audio.push(Frame::opus(sample.timestamp as i64, data));
        } else if sample.keyframe {
            assert!(Codec::Vp9.is_key_frame(&data));
            keys.push(sample.timestamp / 90_000);
        }
    }
    assert_beeps(&tones(&audio)[0], (0..8).chain(20..28));
    // The first picture of a part stands from its start.
    assert_eq!(keys, [0, 4, 5, 6, 7, 20, 24, 25, 26, 27]);
}

#[test]
fn finished_webm_has_a_duration_and_a_cue_for_each_key_frame() {
    let file = two_parts(Container::WebM);
    let mut rest = &file[..];
    mkv::Ebml::read_from(&mut rest).expect("valid");
    let header = mkv::Header::read_from(&mut rest).expect("valid");
    let content = rest;
    assert_eq!(*header.size, content.len() as u64);
    let segment = mkv::Segment::read_element(&header, &mut rest).expect("valid");
    assert_eq!(
        segment.info.duration.map(|ms| (ms.0 / 1000.0).round()),
        Some(28.0)
    );
    let at = |position: u64| &content[position as usize..];
    let cues = mkv::Cues::read_from(&mut at(segment.seek_head[0].seek[0].seek_position.0));
    let times = Vec::from_iter(cues.expect("valid").cue_point.iter().map(|cue| {
        let position = cue.cue_track_positions[0].cue_cluster_position.0;
        let cluster = mkv::Cluster::read_from(&mut at(position)).expect("valid");
        assert_eq!(cluster.timestamp.0, cue.cue_time.0);
        cue.cue_time.0 / 1000
    }));
    assert_eq!(times, [0, 3, 4, 5, 6, 7, 23, 24, 25, 26, 27]);
    let mut frames = Container::WebM.demuxer().read(file.into()).expect("valid");
    assert_eq!(
        frames
            .extract_if(.., |frame| frame.codec == Codec::Vp9)
            .count(),
        100
    );
    assert_beeps(&tones(&frames)[0], (0..8).chain(20..28));
}

#[test]
fn second_audio_track_of_a_publisher_is_mixed_in() {
    let mut recorder = copying(OGG);
    let mut chunks = Vec::new();
    let packets = [beeps(1, [0, 1, 4], |at| at), beeps(2, [3, 5], |at| at)].concat();
    for second in 1..=6 {
        if second == 3 {
            recorder.set_streams(&[source(1, Side::Both), source(2, Side::Both)]);
        }
        for (at, packet) in packets
            .iter()
            .filter(|(at, _)| *at as u64 / 1000 + 1 == second)
        {
            recorder.handle_packet(Duration::from_millis(*at as u64), packet);
        }
        chunks.extend(
            recorder
                .advance(Duration::from_secs(second), second == 6)
                .expect("valid"),
        );
    }
    assert_beeps(&tones(&frames(OGG, &chunks))[0], [0, 1, 3, 4, 5]);
}

#[test]
fn video_without_key_frames_gets_a_request_every_ten_seconds() {
    let mut recorder = with_video(Container::WebM).1;
    let mut packets = pictures(0..35).into_iter().zip(0u16..).peekable();
    let requests = (1..=35).filter(|second| {
        while let Some(((at, packet), index)) = packets.next_if(|(_, index)| *index < second * 10) {
            let delta = rtp(
                2,
                index,
                u32::from(index) * 9000,
                true,
                &[0x4c, 0x86, 0, 0, 0],
            );
            recorder.handle_packet(
                Duration::from_millis(at as u64),
                if index == 0 { &packet } else { &delta },
            );
        }
        recorder
            .advance(Duration::from_secs((*second).into()), false)
            .expect("valid");
        recorder.take_key_frame_request()
    });
    assert_eq!(Vec::from_iter(requests), [10, 20, 30]);
}

#[test]
fn flood_of_video_frames_leaves_the_index_small() {
    let key = pictures(0..1).remove(0).1.slice(12..);
    let flood = (0..16_000).map(|index| {
        (
            f64::from(index) / 4.0,
            rtp(2, index, u32::from(index) * 22, true, &key),
        )
    });
    let (format, mut recorder) = with_video(Container::WebM);
    let written = frames(format, &record(&mut recorder, flood.collect(), 4));
    assert_eq!(
        written
            .iter()
            .filter(|frame| frame.codec == Codec::Vp9)
            .count(),
        1250
    );
}

#[test]
fn gaps_in_stored_chunks_add_at_most_an_hour_of_silence() {
    let part = || record(&mut copying(OGG), beeps(1, [0], |at| at), 1);
    let parts = Vec::from_iter((0..10).map(|day| (day * 86_400_000, part())));
    let frames = join(OGG, &parts);
    assert_eq!(
        frames.last().map(|last| last.time / 48_000),
        Some(3600 + 10)
    );
    assert_eq!(
        frames.iter().filter(|frame| frame.data.len() > 3).count(),
        100
    );
}
