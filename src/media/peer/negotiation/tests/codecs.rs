//! Tests of codec selection for publishers and of unsupported codecs on subscribers.

use flotilla_model::media::Quirks;
use flotilla_model::track::Encryption;

use super::*;
use crate::peer::sdp::codec::Profile;

const JS_V0_CID: &str = "b86d86f1-3479-4e06-b430-7fce90dad66f";
const JS_V0_AUDIO_CID: &str = "9087e8d2-2268-4e86-8fba-7cab58891f06";
/// The H.264 and RTX payload types in Chromium's offers.
const H264: &str = "102 103 108 109 116 117";

/// Returns `sdp` with the video payload types `first` moved to the front, as Safari and
/// `setCodecPreferences` do.
fn preferring(sdp: &str, first: &str) -> String {
    let reorder = |line: &str| {
        let Some((head, formats)) = line.split_once(" UDP/TLS/RTP/SAVPF ") else {
            return line.to_owned();
        };
        if !head.starts_with("m=video") {
            return line.to_owned();
        }
        let expected: Vec<&str> = first.split(' ').collect();
        let rest = formats.split(' ').filter(|pt| !expected.contains(pt));
        let formats: Vec<&str> = expected.iter().copied().chain(rest).collect();
        format!("{head} UDP/TLS/RTP/SAVPF {}", formats.join(" "))
    };
    let lines = sdp.lines().map(reorder).collect::<Vec<_>>();
    lines.join("\r\n") + "\r\n"
}

/// Returns a video track that prefers `mime`. An empty string means no preference.
fn camera(sid: &str, cid: &str, mime: &str) -> Box<Track> {
    let mut camera = track(sid, Kind::Video, cid, &[Quality::High]);
    camera.codecs[0].mime = mime.to_owned();
    camera
}

fn names(section: &sdp::Section) -> Vec<String> {
    let mut names: Vec<String> = section.codecs.iter().map(|c| c.name.clone()).collect();
    names.dedup();
    names.retain(|name| name != "rtx");
    names.dedup();
    names
}

fn described_mime(fixture: &mut Fixture) -> Vec<(String, String)> {
    let described = fixture.negotiation.take_changed_encodings().into_iter();
    described
        .map(|(track, codecs)| (track.to_string(), codecs[0].mime.clone()))
        .collect()
}

#[test]
fn codec_from_add_track_request_is_selected_regardless_of_offer_order() {
    let offers = [
        (PeerRole::Publisher, captures::JS_V0_VIDEO, JS_V0_CID, 0),
        (PeerRole::Single, captures::JS_V1_BOTH, JS_VIDEO_CID, 7),
    ];
    for (role, offer, cid, index) in offers {
        for first in ["96 97", H264, "45 46"] {
            for (mime, name) in [("video/h264", "H264"), ("video/vp8", "VP8")] {
                let mut fixture = Fixture::new(role);
                fixture
                    .negotiation
                    .publish(fixture.now, camera("TR_VC", cid, mime));
                let offer = preferring(offer, first);
                let (answer, _) = fixture.offer(&offer);
                let section = &answer.sections[index];
                assert_eq!(names(section), [name], "{role:?} {first}");
                assert!(section.codecs.iter().any(|codec| codec.name == "rtx"));
                assert_eq!(
                    described_mime(&mut fixture),
                    [("TR_VC".to_owned(), mime.to_owned())]
                );
                assert_eq!(
                    fixture.negotiation.receive_sections()[0].codecs[0].mime,
                    mime
                );
                // Repeating the offer, as an ICE restart does, yields the same answer.
                assert_eq!(fixture.offer(&offer).0.sections, answer.sections);
            }
        }
    }
}

#[test]
fn sdp_answer_lists_unused_codecs_for_clients_that_reoffer_only_answered_codecs() {
    for (mime, order) in [
        ("video/h264", ["H264", "VP8"]),
        ("video/vp8", ["VP8", "H264"]),
    ] {
        let mut fixture = Fixture::new(PeerRole::Publisher);
        fixture.negotiation.set_quirks(Quirks {
            forgets_codecs: true,
            ..Quirks::default()
        });
        fixture
            .negotiation
            .publish(fixture.now, camera("TR_VC", JS_V0_CID, mime));
        let (answer, _) = fixture.offer(captures::JS_V0_VIDEO);
        assert_eq!(names(&answer.sections[0]), [order, ["AV1", "VP9"]].concat());
        let described = described_mime(&mut fixture);
        assert_eq!(described, [("TR_VC".to_owned(), mime.to_owned())]);
    }
}

#[test]
fn answer_omits_h264_for_clients_with_the_no_h264_quirk() {
    let mut fixture = Fixture::new(PeerRole::Publisher);
    fixture.negotiation.set_quirks(Quirks {
        no_h264: true,
        forgets_codecs: true,
        ..Quirks::default()
    });
    fixture
        .negotiation
        .publish(fixture.now, camera("TR_VC", JS_V0_CID, "video/h264"));
    let (answer, _) = fixture.offer(&preferring(captures::JS_V0_VIDEO, H264));
    assert_eq!(names(&answer.sections[0]), ["VP8", "AV1", "VP9"]);
}

#[test]
fn sdp_answer_uses_the_first_offered_codec_if_the_add_track_request_names_none() {
    for (first, name) in [("96 97", "VP8"), (H264, "H264")] {
        let mut fixture = Fixture::new(PeerRole::Publisher);
        fixture
            .negotiation
            .publish(fixture.now, camera("TR_VC", JS_V0_CID, ""));
        let (answer, _) = fixture.offer(&preferring(captures::JS_V0_VIDEO, first));
        assert_eq!(names(&answer.sections[0]), [name]);
        // A later offer with another order does not change the codec.
        let (answer, _) = fixture.offer(&preferring(captures::JS_V0_VIDEO, "45 46"));
        assert_eq!(names(&answer.sections[0]), [name]);
    }
}

#[test]
fn answer_uses_an_offered_codec_if_the_requested_codec_is_not_offered() {
    let mut fixture = Fixture::new(PeerRole::Publisher);
    fixture
        .negotiation
        .publish(fixture.now, camera("TR_VC", JS_V0_CID, "video/h265"));
    let (answer, _) = fixture.offer(captures::JS_V0_VIDEO);
    assert_eq!(names(&answer.sections[0]), ["VP8"]);
    let described = described_mime(&mut fixture);
    assert_eq!(described, [("TR_VC".to_owned(), "video/vp8".to_owned())]);
}

#[test]
fn answer_lists_constrained_baseline_before_high_profile() {
    // Phones offer the high profile before constrained baseline.
    let phone = preferring(captures::JS_V0_VIDEO, "102 108")
        .replace("profile-level-id=42001f", "profile-level-id=640c1f");
    let mut fixture = Fixture::new(PeerRole::Publisher);
    fixture
        .negotiation
        .publish(fixture.now, camera("TR_VC", JS_V0_CID, "video/h264"));
    let (answer, _) = fixture.offer(&phone);
    assert_eq!(answer.sections[0].codecs[0].pt, 108);
}

#[test]
fn publishing_a_track_with_a_codec_absent_from_the_sdp_answer_triggers_renegotiation() {
    let mut fixture = Fixture::new(PeerRole::Single);
    let (answer, _) = fixture.offer(captures::JS_V1_BOTH);
    assert_eq!(names(&answer.sections[7]), ["VP8"]);
    fixture
        .negotiation
        .publish(fixture.now, camera("TR_VC", JS_VIDEO_CID, "video/h264"));
    let described = described_mime(&mut fixture);
    assert_eq!(described[0].1, "video/vp8", "until renegotiation");
    assert_eq!(
        fixture.due(),
        Some(Due::SectionsNeeded { audio: 0, video: 0 })
    );
    let (answer, _) = fixture.offer(captures::JS_V1_BOTH);
    assert_eq!(names(&answer.sections[7]), ["H264"]);
    assert_eq!(described_mime(&mut fixture)[0].1, "video/h264");
    assert_eq!(fixture.due(), None);
}

#[test]
fn codec_is_selected_separately_for_each_published_track() {
    // Append a section for a second camera.
    let (_, camera_section) = captures::JS_V0_VIDEO
        .split_once("m=video")
        .expect("a section");
    let second = format!("m=video{camera_section}")
        .replace("a=mid:0", "a=mid:5")
        .replace(JS_V0_CID, "second");
    let offer = format!("{}{second}", captures::JS_V0_VIDEO).replace("BUNDLE 0", "BUNDLE 0 5");
    let mut fixture = Fixture::new(PeerRole::Publisher);
    fixture
        .negotiation
        .publish(fixture.now, camera("TR_V1", JS_V0_CID, "video/h264"));
    fixture
        .negotiation
        .publish(fixture.now, camera("TR_V2", "second", "video/vp8"));
    let (answer, _) = fixture.offer(&offer);
    assert_eq!(names(&answer.sections[0]), ["H264"]);
    assert_eq!(names(&answer.sections[1]), ["VP8"]);
}

#[test]
fn takeover_keeps_the_negotiated_codec() {
    let mut fixture = Fixture::new(PeerRole::Single);
    fixture
        .negotiation
        .publish(fixture.now, camera("TR_VC", JS_VIDEO_CID, "video/h264"));
    let (_, written) = fixture.offer(captures::JS_V1_BOTH);
    let descriptions = (captures::JS_V1_BOTH.into(), written.sdp.as_str().into());
    let mut restored = Negotiation::restore(
        fixture.now,
        PeerRole::Single,
        Limits::default(),
        Some(descriptions),
        &[],
        &mut fixture.rng,
    )
    .expect("usable descriptions");
    restored.publish(fixture.now, camera("TR_VC", JS_VIDEO_CID, "video/h264"));
    let received = restored.receive_sections();
    assert_eq!(received[0].codecs[0].mime, "video/h264");
}

/// Publishes an audio track modified by `change`. Returns the codec names and Opus parameters from
/// the SDP answer, and the fmtp stored for the track.
fn microphone(change: impl Fn(&mut Track), offer: &str) -> (Vec<String>, Vec<String>, String) {
    let mut microphone = track("TR_AM", Kind::Audio, JS_V0_AUDIO_CID, &[Quality::High]);
    change(&mut microphone);
    let mut fixture = Fixture::new(PeerRole::Publisher);
    fixture.negotiation.publish(fixture.now, microphone);
    let (answer, _) = fixture.offer(offer);
    let section = &answer.sections[1];
    let opus = section.codecs.iter().find(|codec| codec.name == "opus");
    let fmtp = &opus.expect("Opus").fmtp;
    let recorded = fixture.negotiation.take_changed_encodings()[0].1[0]
        .fmtp
        .clone();
    let parameters = fmtp.split(';').map(str::to_owned).collect();
    (names(section), parameters, recorded)
}

#[test]
fn answer_applies_stereo_dtx_and_red_settings_from_add_track_request() {
    let has = |parameters: &[String], expected: &str| parameters.iter().any(|p| p == expected);
    let (codecs, speech, recorded) = microphone(|_| {}, captures::JS_V0_AUDIO);
    assert_eq!(codecs, ["red", "opus"]);
    assert!(flotilla_model::track::is_red(&recorded));
    assert!(has(&speech, "usedtx=1") && has(&speech, "useinbandfec=1"));
    assert!(!has(&speech, "stereo=1"));

    let music = |track: &mut Track| {
        track.stereo = true;
        track.disable_dtx = true;
        track.disable_red = true;
    };
    let (codecs, music, recorded) = microphone(music, captures::JS_V0_AUDIO);
    assert_eq!(codecs, ["opus"]);
    assert!(!flotilla_model::track::is_red(&recorded));
    assert!(has(&music, "stereo=1") && has(&music, "maxaveragebitrate=510000"));
    assert!(!has(&music, "usedtx=1"));

    // An offered `stereo=1` describes playback and must not enable stereo publishing.
    let plays = captures::JS_V0_AUDIO.replace("minptime=10", "minptime=10;stereo=1;usedtx=1");
    let (_, speech, _) = microphone(|track| track.disable_dtx = true, &plays);
    assert!(!has(&speech, "stereo=1") && !has(&speech, "usedtx=1"));
    let sends = captures::JS_V0_AUDIO.replace("minptime=10", "minptime=10;sprop-stereo=1");
    let (_, stereo, _) = microphone(|_| {}, &sends);
    assert!(has(&stereo, "stereo=1") && !has(&stereo, "sprop-stereo=1"));

    let (codecs, ..) = microphone(
        |track| track.encryption = Encryption::Gcm,
        captures::JS_V0_AUDIO,
    );
    assert_eq!(codecs, ["opus"], "encrypted blocks cannot be split");
    let asked = |track: &mut Track| track.codecs[0].mime = "audio/opus".to_owned();
    assert_eq!(microphone(asked, captures::JS_V0_AUDIO).0, ["opus"]);
}

#[test]
fn subscribers_are_offered_stereo_and_red() {
    let mut fixture = Fixture::new(PeerRole::Subscriber);
    let music = TrackSid::from("TR_MUSIC");
    let speech = TrackSid::from("TR_SPEECH");
    for (sid, format) in [(&music, Format::Opus), (&speech, Format::Red)] {
        let stream = format!("PA_x|{sid}");
        fixture
            .negotiation
            .subscribe(fixture.now, sid, &stream, Kind::Audio, Some(format));
    }
    fixture.negotiation.set_stereo(&music, true);
    assert_eq!(fixture.due(), Some(Due::Offer));
    let (id, offer, written) = fixture.write_offer();
    let [_, music, speech] = &offer.sections[..] else {
        panic!("data and two tracks: {written:?}");
    };
    assert_eq!(names(music), ["opus", "red", "PCMU", "PCMA"]);
    assert!(music.codecs[0].fmtp.ends_with(";sprop-stereo=1"));
    assert_eq!(names(speech), ["red", "opus", "PCMU", "PCMA"]);
    assert_eq!(speech.codecs[0].fmtp, "111/111");
    assert!(!speech.codecs[1].fmtp.contains("stereo"));
    // A client without RED gets plain Opus.
    let answer = client_answer(&offer, &written.sdp, |_, line| {
        line.replace(" 63", "").replace("red/48000", "none/48000")
    });
    fixture
        .negotiation
        .handle_answer(fixture.now, id, &answer)
        .expect("a good answer");
    let sent = fixture.negotiation.send_sections();
    assert_eq!([sent[0].pt, sent[1].pt], [111, 111]);
}

#[test]
fn subscriber_without_red_support_negotiates_plain_opus_for_a_red_track() {
    let speech = TrackSid::from("TR_SPEECH");
    let subscribe = |fixture: &mut Fixture| {
        let quirks = Quirks {
            no_red: true,
            ..Quirks::default()
        };
        fixture.negotiation.set_quirks(quirks);
        let stream = "PA_x|TR_SPEECH";
        fixture
            .negotiation
            .subscribe(fixture.now, &speech, stream, Kind::Audio, Some(Format::Red));
    };
    let mut fixture = Fixture::new(PeerRole::Subscriber);
    subscribe(&mut fixture);
    assert_eq!(fixture.due(), Some(Due::Offer));
    assert_eq!(
        names(&fixture.write_offer().1.sections[1]),
        ["opus", "PCMU", "PCMA"]
    );

    let mut fixture = Fixture::new(PeerRole::Single);
    subscribe(&mut fixture);
    let (_, written) = fixture.offer(captures::JS_V1_JOIN);
    assert_eq!(fixture.negotiation.send_sections()[0].pt, 111);
    // After a takeover, the new home infers from the answer that RED is disabled.
    let restored = Negotiation::restore(
        fixture.now,
        PeerRole::Single,
        Limits::default(),
        Some((captures::JS_V1_JOIN.into(), written.sdp.as_str().into())),
        &[],
        &mut fixture.rng,
    );
    let restored = restored.expect("usable descriptions");
    let mut codecs = restored.sections.iter().flat_map(|section| &section.codecs);
    assert!(codecs.all(|codec| codec.format != Format::Red));
}

fn subscribe_h264(fixture: &mut Fixture, sid: &str) {
    let format = Format::H264(Profile::ConstrainedBaseline);
    let stream = format!("PA_x|{sid}");
    let sid = TrackSid::from(sid);
    fixture
        .negotiation
        .subscribe(fixture.now, &sid, &stream, Kind::Video, Some(format));
}

#[test]
fn codec_missing_from_subscriber_answer_is_reported_as_unsupported_once() {
    let mut fixture = Fixture::new(PeerRole::Subscriber);
    subscribe_h264(&mut fixture, "TR_V1");
    let answer = |fixture: &mut Fixture| {
        fixture.await_offer();
        let (id, offer, written) = fixture.write_offer();
        let answer = client_answer(&offer, &written.sdp, |_, line| line.replace("H264/", "X/"));
        fixture
            .negotiation
            .handle_answer(fixture.now, id, &answer)
            .expect("a good answer");
        written
    };
    answer(&mut fixture);
    let refused = |sid: &str| Some(Due::CodecUnsupported(sid.into()));
    assert_eq!(fixture.negotiation.poll_due(fixture.now), refused("TR_V1"));
    assert!(fixture.negotiation.send_sections().is_empty());
    // The section is released and reused for a track with a supported codec.
    assert!(answer(&mut fixture).mid_to_track.is_empty());
    fixture.subscribe("TR_V2", Kind::Video);
    let written = answer(&mut fixture);
    assert_eq!(written.mid_to_track.get("1"), Some(&"TR_V2".into()));
    assert_eq!(fixture.negotiation.send_sections().len(), 1);
    assert_eq!(fixture.due(), None);
    // The unsupported codec is not offered again, and no track is reported twice.
    subscribe_h264(&mut fixture, "TR_V3");
    subscribe_h264(&mut fixture, "TR_V1");
    assert_eq!(fixture.negotiation.poll_due(fixture.now), refused("TR_V3"));
    assert_eq!(fixture.negotiation.poll_due(fixture.now), None);
    // After resubscribing, the track's unsupported codec must be reported again.
    fixture.unsubscribe("TR_V1");
    subscribe_h264(&mut fixture, "TR_V1");
    assert_eq!(fixture.negotiation.poll_due(fixture.now), refused("TR_V1"));
}

#[test]
fn media_section_is_released_when_subscriber_lacks_the_track_codec() {
    let mut fixture = Fixture::new(PeerRole::Single);
    let without = captures::JS_V1_JOIN.replace("H264/", "X/");
    let sid = TrackSid::from("TR_V1");
    fixture
        .negotiation
        .subscribe(fixture.now, &sid, "PA_x|TR_V1", Kind::Video, None);
    let (_, written) = fixture.offer(&without);
    assert_eq!(written.mid_to_track.len(), 1);
    let h264 = Format::H264(Profile::ConstrainedBaseline);
    assert!(
        fixture
            .negotiation
            .set_formats(fixture.now, &sid, Some(h264).into())
    );
    assert!(
        fixture
            .negotiation
            .deadline()
            .is_some_and(|at| at <= fixture.now)
    );
    assert_eq!(fixture.due(), Some(Due::CodecUnsupported(sid.clone())));
    // Check that the track's media section is released.
    assert_eq!(
        fixture.due(),
        Some(Due::SectionsNeeded { audio: 0, video: 0 })
    );
    assert!(fixture.offer(&without).1.mid_to_track.is_empty());
    // The publisher switches to a codec that the client supports.
    assert!(
        fixture
            .negotiation
            .set_formats(fixture.now, &sid, Some(Format::Vp8).into())
    );
    assert_eq!(
        fixture.due(),
        Some(Due::SectionsNeeded { audio: 0, video: 0 })
    );
    assert_eq!(fixture.offer(&without).1.mid_to_track.len(), 1);
}

#[test]
fn client_publishing_h264_is_asked_for_an_sdp_section_to_receive_another_video_codec() {
    let mut fixture = Fixture::new(PeerRole::Single);
    fixture
        .negotiation
        .publish(fixture.now, camera("TR_VC", JS_V0_CID, "video/h264"));
    fixture.offer(captures::JS_V0_DATA);
    fixture.subscribe("TR_V1", Kind::Video);
    assert_eq!(
        fixture.due(),
        Some(Due::SectionsNeeded { audio: 0, video: 1 })
    );
}

#[test]
fn answer_omits_disabled_codecs_and_profiles() {
    let mut fixture = Fixture::new(PeerRole::Single);
    fixture.negotiation.limits.formats = codec::FormatSet::EMPTY
        .with("audio/opus", "")
        .with("video/H264", "packetization-mode=1;profile-level-id=42e01f");
    let camera = camera("TR_VC", JS_VIDEO_CID, "video/vp8");
    fixture.negotiation.publish(fixture.now, camera);
    for section in fixture.offer(captures::JS_V1_BOTH).0.sections {
        let Some(kind) = section.media.kind() else {
            continue;
        };
        let formats: Vec<_> = codec::accept(&section, kind)
            .iter()
            .map(|c| c.format)
            .collect();
        assert!(
            matches!(
                formats[..],
                [Format::Opus | Format::H264(Profile::ConstrainedBaseline)]
            ),
            "{formats:?}"
        );
    }
}

#[test]
fn subscriber_without_any_enabled_codec_is_told_that_the_codec_is_unsupported() {
    let mut fixture = Fixture::new(PeerRole::Single);
    fixture.negotiation.limits.formats = codec::FormatSet::EMPTY
        .with("audio/opus", "")
        .with("video/H264", "");
    subscribe_h264(&mut fixture, "TR_V1");

    let (answer, written) = fixture.offer(&captures::JS_V1_JOIN.replace("H264/", "X/"));

    assert!(!answer.sections.iter().any(sdp::Section::is_rejected));
    assert!(written.mid_to_track.is_empty());
    assert_eq!(fixture.due(), Some(Due::CodecUnsupported("TR_V1".into())));
}

#[test]
fn answer_rejects_only_the_publishing_section_of_a_disabled_media_kind() {
    let mut fixture = Fixture::new(PeerRole::Single);
    fixture.negotiation.limits.formats = codec::FormatSet::EMPTY.with("audio/opus", "");
    let (answer, _) = fixture.offer(captures::JS_V1_BOTH);
    for (index, section) in answer.sections.iter().enumerate() {
        assert_eq!(section.is_rejected(), index == 7, "{index}");
    }
}

#[test]
fn offer_is_accepted_with_each_rtp_profile_and_without_video_orientation() {
    assert!(captures::JS_V0_VIDEO.contains("urn:3gpp:video-orientation"));
    for profile in ["UDP/TLS/RTP/SAVP", "TCP/DTLS/RTP/SAVPF", "RTP/AVP"] {
        let mut fixture = Fixture::new(PeerRole::Publisher);
        let camera = camera("TR_VC", JS_V0_CID, "");
        fixture.negotiation.publish(fixture.now, camera);
        let (answer, _) =
            fixture.offer(&captures::JS_V0_VIDEO.replace("UDP/TLS/RTP/SAVPF", profile));
        assert_eq!(names(&answer.sections[0]), ["VP8"]);
        assert_eq!(described_mime(&mut fixture).len(), 1, "{profile}");
        assert!(!format!("{answer:?}").contains("orientation"));
    }
}

#[test]
fn subscriber_without_the_primary_codec_gets_the_backup_codec() {
    let formats = Formats {
        primary: Some(Format::Vp9),
        backup: Some(Format::Vp8),
    };
    for role in [PeerRole::Single, PeerRole::Subscriber] {
        for (lacking, expected) in [("VP9/", "video/vp8"), ("AV1/", "video/vp9")] {
            let mut fixture = Fixture::new(role);
            let now = fixture.now;
            let sid = "TR_V1".into();
            let negotiation = &mut fixture.negotiation;
            negotiation.subscribe(now, &sid, "PA_x|TR_V1", Kind::Video, formats);
            if role == PeerRole::Single {
                fixture.offer(&captures::JS_V1_JOIN.replace(lacking, "X/"));
            } else {
                fixture.await_offer();
                let (id, offer, written) = fixture.write_offer();
                let answer =
                    client_answer(&offer, &written.sdp, |_, line| line.replace(lacking, "X/"));
                let applied = fixture.negotiation.handle_answer(fixture.now, id, &answer);
                applied.expect("a good answer");
            }
            assert_eq!(fixture.negotiation.send_sections()[0].mime, expected);
            assert_eq!(fixture.due(), None);
        }
    }
}

#[test]
fn svc_track_keeps_its_announced_layers_and_simulcast_gets_its_rids() {
    let qualities = [Quality::Low, Quality::Medium, Quality::High];
    let without_rids = captures::JS_V0_VIDEO.lines();
    let without_rids =
        without_rids.filter(|line| !line.starts_with("a=rid") && !line.starts_with("a=simulcast"));
    let svc = without_rids.collect::<Vec<_>>().join("\r\n") + "\r\n";
    for (offer, has_rids) in [(&svc[..], false), (captures::JS_V0_VIDEO, true)] {
        let mut fixture = Fixture::new(PeerRole::Publisher);
        let mut camera = track("TR_VC", Kind::Video, JS_V0_CID, &qualities);
        camera.codecs[0].mime = "video/vp9".to_owned();
        fixture.negotiation.publish(fixture.now, camera);
        fixture.offer(offer);
        let (_, codecs) = fixture.negotiation.take_changed_encodings().remove(0);
        assert!(codecs[0].layers.len() > 1);
        assert!(
            codecs[0]
                .layers
                .iter()
                .all(|layer| layer.rid.is_empty() != has_rids)
        );
    }
}
