//! RTP payloads for a recording. The first byte chooses the codec, and each payload follows its length.

use std::time::Duration;

use flotilla_record::{AudioCodec, ChunkName, Format, Joiner, Recorder, Side, Source};

/// No payload may end the recording, or damage its file.
pub(super) fn run(bytes: &[u8]) {
    let [choice, payloads @ ..] = bytes else {
        return;
    };
    let copied = [Format::Opus, Format::Vp8, Format::Vp9, Format::H264]
        .get(usize::from(choice % 8))
        .copied();
    let mut recorder = copied.map_or_else(|| Recorder::mixing(128_000), Recorder::copying);
    let codec = if choice % 8 == 7 {
        AudioCodec::Pcmu
    } else {
        AudioCodec::Opus
    };
    recorder.set_streams([Source {
        ssrc: 0,
        codec,
        side: if choice % 2 == 0 {
            Side::Both
        } else {
            Side::Left
        },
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
    {
        let name = ChunkName {
            start_ms: 0,
            index: 0,
            duration_ms: 500,
        };
        let mut joiner = Joiner::new(copied.unwrap_or(Format::Opus), &[name]).expect("one part");
        joiner
            .add(name, chunk.bytes)
            .and_then(|_| joiner.finish())
            .expect("the file is written");
        assert_eq!(joiner.damaged, 0);
    }
}
