//! RTP payloads for a recording. The first byte chooses the codec, and each payload follows its length.

use std::time::Duration;

use flotilla_record::{
    AudioCodec, ChunkName, Codec, Container, Format, Joiner, Media, Recorder, Side, Source,
};

/// No payload may end the recording, or damage its file.
pub(super) fn run(bytes: &[u8]) {
    let [choice, payloads @ ..] = bytes else {
        return;
    };
    let media = match choice % 8 {
        1 => Media::Video(Codec::Vp8),
        2 => Media::Video(Codec::Vp9),
        3 => Media::Video(Codec::H264),
        5 => Media::Audio(AudioCodec::Opus, Side::Left),
        7 => Media::Audio(AudioCodec::Pcmu, Side::Left),
        _ => Media::Audio(AudioCodec::Opus, Side::Both),
    };
    let has_video = matches!(media, Media::Video(_));
    let format = Format {
        container: match (choice & 8, has_video) {
            (0, false) => Container::Ogg,
            (0, true) => Container::WebM,
            _ => Container::Mp4,
        },
        has_audio: !has_video || choice & 16 != 0,
        has_video,
    };
    let mut recorder = match choice % 8 {
        0..4 => Recorder::copying(format),
        _ => Recorder::mixing(format, 128_000),
    };
    recorder.set_streams(&[Source {
        ssrc: 0,
        media,
        is_muted: false,
    }]);
    let mut rest = payloads;
    let mut count = 0u16;
    while let [length, tail @ ..] = rest
        && count < 16
    {
        let payload;
        (payload, rest) = tail.split_at(tail.len().min((*length).into()));
        count += 1;
        let timestamp = u32::from(count) * 960;
        // An empty payload stands for a lost packet.
        if !payload.is_empty() {
            let packet = [
                &[0x80, 0xe0][..],
                &count.to_be_bytes(),
                &timestamp.to_be_bytes(),
                &[0; 4],
                payload,
            ]
            .concat();
            recorder.handle_packet(Duration::from_millis(20) * count.into(), &packet.into());
        }
    }
    if let Some(chunk) = recorder
        .advance(Duration::from_millis(500), true)
        .expect("the recording continues")
        && !chunk.media.bytes.is_empty()
    {
        let name = ChunkName {
            start_ms: 0,
            index: 0,
            duration_ms: 500,
        };
        let mut joiner = Joiner::new(format, &[name]).expect("one part");
        joiner
            .add(name, chunk.media.bytes)
            .and_then(|_| joiner.finish())
            .expect("the file is written");
        assert_eq!(joiner.damaged, 0);
    }
}
