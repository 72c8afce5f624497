//! Tests of SDP negotiation: section assignment, publication binding and offer validation.

use std::net::SocketAddr;

use flotilla_model::fixture;
use flotilla_model::track::{Layer, Quality, Track, TrackCodec};
use flotilla_model::unit::Size;
use proptest::prelude::*;
use rand::SeedableRng as _;
use rand_chacha::ChaCha12Rng;

use super::*;
use crate::peer::ice::Candidate;
use crate::peer::sdp::tests::{captures, mutate};
use crate::peer::sdp::{self, Description};

mod codecs;
mod first_answer;
mod subscriber;

/// A negotiation with a virtual clock and a seeded random generator.
struct Fixture {
    now: Instant,
    rng: ChaCha12Rng,
    negotiation: Negotiation,
}

const CANDIDATES: [Candidate; 1] = [Candidate::Udp(SocketAddr::new(
    std::net::IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)),
    7882,
))];

fn local() -> Local<'static> {
    Local {
        ufrag: "localufrag",
        pwd: "localpwdlocalpwdlocalpwd",
        fingerprint: Fingerprint([7; 32]),
        setup: Setup::Passive,
        candidates: &CANDIDATES,
        sctp_port: 5000,
        message_bytes_max: 65_536,
    }
}

impl Fixture {
    fn new(role: PeerRole) -> Self {
        let mut rng = ChaCha12Rng::from_seed([3; 32]);
        let now = crate::test_epoch();
        let negotiation = Negotiation::new(now, role, Limits::default(), &mut rng);
        Self {
            now,
            rng,
            negotiation,
        }
    }

    fn offer(&mut self, sdp: &str) -> (Description, LocalDescription) {
        let offer = self
            .negotiation
            .read_offer(sdp)
            .expect("an offer that can be answered");
        let written = self
            .negotiation
            .answer(self.now, offer, &local(), &mut self.rng);
        (sdp::parse(&written.sdp).expect("our own text"), written)
    }

    fn subscribe(&mut self, track: &str, kind: Kind) {
        let format = match kind {
            Kind::Audio => Format::Opus,
            Kind::Video => Format::Vp8,
        };
        let stream = format!("PA_bob|{track}");
        let sid = TrackSid::from(track);
        assert!(
            self.negotiation
                .subscribe(self.now, &sid, &stream, kind, Some(format))
        );
    }

    fn unsubscribe(&mut self, track: &str) {
        self.negotiation
            .unsubscribe(self.now, &TrackSid::from(track));
    }

    /// Advances the clock past the debounce delay and polls.
    fn due(&mut self) -> Option<Due> {
        self.now += Duration::from_millis(20);
        self.negotiation.poll_due(self.now)
    }

    /// Advances the clock until the next offer is due.
    fn await_offer(&mut self) {
        while self.negotiation.poll_due(self.now) != Some(Due::Offer) {
            let at = self.negotiation.deadline().expect("an offer to come");
            self.now = self.now.max(at);
        }
    }

    fn write_offer(&mut self) -> (u32, Description, LocalDescription) {
        let (id, written) = self
            .negotiation
            .write_offer(self.now, &local(), &mut self.rng);
        (id, sdp::parse(&written.sdp).expect("our own text"), written)
    }
}

fn track(sid: &str, kind: Kind, cid: &str, qualities: &[Quality]) -> Box<Track> {
    let layer = |quality: &Quality| Layer {
        quality: *quality,
        size: Size {
            width: 320 << (*quality as u32),
            height: 180 << (*quality as u32),
        },
        bitrate_bps: 100_000 << (*quality as u32),
        rid: String::new(),
        ssrc: 0,
        repair_ssrc: 0,
    };
    Box::new(Track {
        kind,
        size: Size {
            width: 1280,
            height: 720,
        },
        simulcast: qualities.len() > 1,
        codecs: vec![TrackCodec {
            mime: String::new(),
            fmtp: String::new(),
            cid: cid.to_owned(),
            mid: String::new(),
            layers: qualities.iter().map(layer).collect(),
        }],
        announced: false,
        ..fixture::track(sid)
    })
}

const JS_VIDEO_CID: &str = "1c40ce2e-9acf-467d-b58f-8595be7a2456";
const JS_AUDIO_CID: &str = "bb08be43-dfa6-4423-9113-aa30e25b48f5";

#[test]
fn sdp_answers_accept_every_media_section_of_offers_captured_from_livekit_sdks() {
    for (name, sdp) in captures::ALL
        .iter()
        .filter(|(name, _)| name.ends_with("offer"))
    {
        let role = if name.contains("dual_pc") {
            PeerRole::Publisher
        } else {
            PeerRole::Single
        };
        let mut fixture = Fixture::new(role);
        let offer = sdp::parse(sdp).expect("a capture");
        let (answer, written) = fixture.offer(sdp);
        assert!(answer.ice_lite, "{name}");
        assert_eq!(answer.bundle, offer.bundle, "{name}");
        assert_eq!(
            answer.bundle_transport().setup,
            Some(Setup::Passive),
            "{name}"
        );
        assert!(written.mid_to_track.is_empty(), "{name}");
        assert_eq!(answer.sections.len(), offer.sections.len(), "{name}");
        for (theirs, ours) in offer.sections.iter().zip(&answer.sections) {
            assert_eq!(
                (&theirs.mid, &theirs.media),
                (&ours.mid, &ours.media),
                "{name}"
            );
            assert!(!ours.is_rejected(), "{name}");
            if theirs.media.kind().is_none() {
                continue;
            }
            let expected = match theirs.direction {
                Direction::SendOnly => Direction::RecvOnly,
                _ => Direction::Inactive,
            };
            assert_eq!(ours.direction, expected, "{name} {}", ours.mid);
            for extmap in ours.extensions.iter() {
                assert!(theirs.extensions.contains(extmap), "{name} {extmap:?}");
            }
            for codec in ours.codecs.iter() {
                let offered = theirs.codecs.iter().find(|offered| offered.pt == codec.pt);
                let offered = offered.unwrap_or_else(|| panic!("{name}: {codec:?}"));
                assert_eq!(
                    (&offered.name, &offered.fmtp),
                    (&codec.name, &codec.fmtp),
                    "{name}"
                );
            }
            if theirs.media == Media::Audio {
                // Expect RED on media sections where the client receives. Where it publishes,
                // expect RED only if the track requests it.
                let formats = if theirs.direction.sends() {
                    &["111"][..]
                } else {
                    &["111", "63", "0", "8"]
                };
                assert_eq!(&*ours.formats, formats, "{name}");
            } else {
                assert_eq!(ours.formats[0], "96", "{name}");
            }
        }
    }
}

#[test]
fn answer_keeps_the_offered_simulcast_order() {
    let mut fixture = Fixture::new(PeerRole::Single);
    let (_, written) = fixture.offer(captures::PY_V1_BOTH);
    assert!(
        written
            .sdp
            .contains("a=rid:h recv\r\na=rid:q recv\r\na=simulcast:recv h;q\r\n")
    );
}

#[test]
fn subscription_is_assigned_to_an_unused_media_section() {
    let mut fixture = Fixture::new(PeerRole::Single);
    fixture.offer(captures::JS_V1_JOIN);
    assert_eq!(fixture.due(), None);
    fixture.subscribe("TR_VC1", Kind::Video);
    fixture.subscribe("TR_AM1", Kind::Audio);
    assert_eq!(
        fixture.due(),
        Some(Due::SectionsNeeded { audio: 0, video: 0 })
    );
    assert!(fixture.negotiation.send_sections().is_empty());
    // Another subscription must not trigger a second request for media sections while the first is
    // pending.
    fixture.subscribe("TR_VC2", Kind::Video);
    assert_eq!(fixture.due(), None);
    let (answer, written) = fixture.offer(captures::JS_V1_JOIN);
    let expected: BTreeMap<String, TrackSid> = [("0", "TR_AM1"), ("3", "TR_VC1"), ("4", "TR_VC2")]
        .map(|(mid, track)| (mid.to_owned(), track.into()))
        .into();
    assert_eq!(written.mid_to_track, expected);
    assert_eq!(answer.sections[3].direction, Direction::SendOnly);
    assert_eq!(answer.sections[5].direction, Direction::Inactive);
    let msid = answer.sections[3].msid.clone().expect("an msid");
    assert_eq!(
        (msid.stream.as_str(), msid.track.as_str()),
        ("PA_bob|TR_VC1", "TR_VC1")
    );
    let sent = fixture.negotiation.send_sections();
    assert_eq!(sent.len(), 3);
    let video = sent
        .iter()
        .find(|section| section.mid == "3")
        .expect("the video section");
    assert_eq!(
        (video.pt, video.rtx_pt, video.mime.as_str()),
        (96, Some(97), "video/vp8")
    );
    let pair = answer.sections[3].ssrcs[0];
    assert_eq!((video.ssrc, Some(video.rtx_ssrc)), (pair.ssrc, pair.repair));
    assert_eq!(video.extensions.mid, Some(4));
    assert_eq!(video.extensions.twcc, Some(3));
    assert_eq!(fixture.due(), None);
    // An identical offer gets the same answer.
    let (again, _) = fixture.offer(captures::JS_V1_JOIN);
    assert_eq!(again, answer);
}

#[test]
fn request_for_media_sections_is_repeated_only_after_its_timeout() {
    let mut fixture = Fixture::new(PeerRole::Single);
    fixture.offer(captures::PY_V1_JOIN);
    for index in 0..5 {
        fixture.subscribe(&format!("TR_VC{index}"), Kind::Video);
    }
    fixture.subscribe("TR_AM0", Kind::Audio);
    assert_eq!(
        fixture.due(),
        Some(Due::SectionsNeeded { audio: 0, video: 2 })
    );
    // Deliver an offer that the client sent before it received the request for more media sections.
    // No second request may follow.
    let (_, written) = fixture.offer(captures::PY_V1_JOIN);
    assert_eq!(written.mid_to_track.len(), 4);
    assert_eq!(fixture.due(), None);
    fixture.now += SECTIONS_TIMEOUT;
    assert!(
        fixture
            .negotiation
            .deadline()
            .is_some_and(|at| at <= fixture.now)
    );
    assert_eq!(
        fixture.due(),
        Some(Due::SectionsNeeded { audio: 0, video: 2 })
    );
    assert_eq!(fixture.due(), None);

    // A client that has not offered since then is slow. It adds the sections of every request.
    fixture.subscribe("TR_VC5", Kind::Video);
    for video in [1, 0, 0] {
        fixture.now += SECTIONS_TIMEOUT;
        assert_eq!(fixture.due(), Some(Due::SectionsNeeded { audio: 0, video }));
    }
}

#[test]
fn media_section_is_negotiated_inactive_before_it_is_reused() {
    let mut fixture = Fixture::new(PeerRole::Single);
    for (index, kind) in [Kind::Video; 3].into_iter().enumerate() {
        fixture.subscribe(&format!("TR_VC{index}"), kind);
    }
    fixture.offer(captures::JS_V1_JOIN);
    let first = fixture.negotiation.send_sections();
    assert_eq!(first.len(), 3);
    fixture.unsubscribe("TR_VC1");
    fixture.subscribe("TR_VC9", Kind::Video);
    assert_eq!(fixture.negotiation.send_sections().len(), 2);
    // The unsubscribed track's media section cannot be reused until an answer marks it inactive.
    assert_eq!(
        fixture.due(),
        Some(Due::SectionsNeeded { audio: 0, video: 1 })
    );
    let (answer, written) = fixture.offer(captures::JS_V1_JOIN);
    assert_eq!(answer.sections[4].direction, Direction::Inactive);
    assert!(answer.sections[4].msid.is_none());
    assert!(!written.mid_to_track.contains_key("4"));
    let (answer, written) = fixture.offer(captures::JS_V1_JOIN);
    assert_eq!(written.mid_to_track.get("4"), Some(&"TR_VC9".into()));
    let fresh = answer.sections[4].ssrcs[0].ssrc;
    assert!(
        first
            .iter()
            .all(|old| old.ssrc != fresh && old.rtx_ssrc != fresh)
    );
}

#[test]
fn no_media_section_is_requested_for_a_codec_that_the_client_lacks() {
    let mut fixture = Fixture::new(PeerRole::Single);
    fixture.offer(captures::JS_V1_JOIN);
    let sid = TrackSid::from("TR_VC1");
    fixture.negotiation.subscribe(
        fixture.now,
        &sid,
        "PA_x|TR_VC1",
        Kind::Video,
        Some(Format::H265),
    );
    assert_eq!(fixture.due(), Some(Due::CodecUnsupported(sid)));
    assert_eq!(fixture.due(), None);
    fixture.offer(captures::JS_V1_JOIN);
    assert!(fixture.negotiation.send_sections().is_empty());
    assert_eq!(fixture.due(), None);
}

#[test]
fn subscribed_track_whose_codec_is_learned_after_the_sdp_answer_needs_no_new_offer() {
    let mut fixture = Fixture::new(PeerRole::Single);
    let sid = TrackSid::from("TR_VC1");
    fixture
        .negotiation
        .subscribe(fixture.now, &sid, "PA_x|TR_VC1", Kind::Video, None);
    let (_, written) = fixture.offer(captures::JS_V1_JOIN);
    assert_eq!(written.mid_to_track.len(), 1);
    assert!(fixture.negotiation.send_sections().is_empty());
    let h264 = Format::from_mime("video/h264", "packetization-mode=1;profile-level-id=42e01f");
    assert!(
        fixture
            .negotiation
            .set_formats(fixture.now, &sid, h264.into())
    );
    let sent = fixture.negotiation.send_sections();
    assert_eq!((sent[0].pt, sent[0].rtx_pt), (108, Some(109)));
}

#[test]
fn track_gets_its_media_section_whether_published_before_or_after_offer() {
    let all = [Quality::Low, Quality::Medium, Quality::High];
    let mut fixture = Fixture::new(PeerRole::Single);
    let video = track("TR_VC", Kind::Video, JS_VIDEO_CID, &all);
    assert!(fixture.negotiation.publish(fixture.now, video));
    fixture.offer(captures::JS_V1_BOTH);
    let audio = track("TR_AM", Kind::Audio, JS_AUDIO_CID, &[]);
    assert_eq!(fixture.negotiation.receive_sections().len(), 1);
    assert!(fixture.negotiation.publish(fixture.now, audio));
    let received = fixture.negotiation.receive_sections();
    assert_eq!(received.len(), 2);
    assert_eq!(
        (received[0].mid.as_str(), received[0].track.as_str()),
        ("7", "TR_VC")
    );
    assert_eq!(received[0].rids, ["q", "h", "f"]);
    assert!(received[0].feedback.twcc && received[0].feedback.remb && received[0].feedback.pli);
    assert_eq!(received[0].codecs[0].mime, "video/vp8");
    assert_eq!(received[0].codecs.len(), 1);
    assert_eq!(received[1].ssrcs, [(2_480_357_381, None)]);
    assert_eq!(received[1].extensions.audio_level, Some(1));
    let described: BTreeMap<_, _> = fixture
        .negotiation
        .take_changed_encodings()
        .into_iter()
        .collect();
    let codec = &described[&"TR_VC".into()][0];
    assert_eq!(
        (codec.mime.as_str(), codec.mid.as_str()),
        ("video/vp8", "7")
    );
    assert_eq!(codec.fmtp, "");
    let layers: Vec<_> = codec
        .layers
        .iter()
        .map(|l| (l.quality, l.rid.as_str(), l.size.width))
        .collect();
    assert_eq!(
        layers,
        [
            (Quality::Low, "q", 320),
            (Quality::Medium, "h", 640),
            (Quality::High, "f", 1280)
        ]
    );
    let codec = &described[&"TR_AM".into()][0];
    assert_eq!(codec.layers[0].ssrc, 2_480_357_381);
    assert!(codec.fmtp.contains("useinbandfec=1"));
    assert!(fixture.negotiation.take_changed_encodings().is_empty());
}

#[test]
fn sdp_offer_keeps_only_the_newer_of_two_pending_tracks_with_the_same_client_track_id() {
    let mut fixture = Fixture::new(PeerRole::Single);
    for sid in ["TR_VC1", "TR_VC2"] {
        let video = track(sid, Kind::Video, JS_VIDEO_CID, &[]);
        fixture.negotiation.publish(fixture.now, video);
        fixture.now += Duration::from_millis(100);
    }
    assert!(fixture.negotiation.take_ended().is_empty());
    fixture.offer(captures::JS_V1_VIDEO);
    assert_eq!(fixture.negotiation.take_ended(), ["TR_VC1".into()]);
    let received = fixture.negotiation.receive_sections();
    assert_eq!(received[0].track, "TR_VC2".into());
}

#[test]
fn ssrcs_learned_from_packets_are_kept_across_renegotiation() {
    let mut fixture = Fixture::new(PeerRole::Single);
    let sid = TrackSid::from("TR_VC");
    let video = track(
        "TR_VC",
        Kind::Video,
        JS_VIDEO_CID,
        &[Quality::Low, Quality::High],
    );
    fixture.negotiation.publish(fixture.now, video);
    fixture.offer(captures::JS_V1_VIDEO);
    let (_, mut codecs) = fixture.negotiation.take_changed_encodings().remove(0);
    codecs[0].layers[2].ssrc = 4242;
    fixture.negotiation.learn(&sid, &codecs);
    assert_eq!(
        fixture.negotiation.take_changed_encodings()[0].1[0].layers[2].ssrc,
        4242
    );
    codecs[0].layers[2].repair_ssrc = 4343;
    fixture.negotiation.learn(&sid, &codecs);
    fixture.offer(captures::JS_V1_BOTH);
    let (_, codecs) = fixture.negotiation.take_changed_encodings().remove(0);
    assert_eq!(
        (codecs[0].layers[2].ssrc, codecs[0].layers[2].repair_ssrc),
        (4242, 4343)
    );
}

#[test]
fn rids_q_and_h_map_to_low_and_medium_quality() {
    let mut fixture = Fixture::new(PeerRole::Publisher);
    let cid = "587f0e7e-9e0b-4c05-95f2-e027a321beca";
    let video = track("TR_VC", Kind::Video, cid, &[Quality::Low, Quality::Medium]);
    fixture.negotiation.publish(fixture.now, video);
    fixture.offer(captures::PY_V0_OFFER);
    let (_, codecs) = fixture.negotiation.take_changed_encodings().remove(0);
    let layers: Vec<_> = codecs[0]
        .layers
        .iter()
        .map(|l| (l.quality, l.rid.as_str()))
        .collect();
    assert_eq!(layers, [(Quality::Low, "q"), (Quality::Medium, "h")]);
}

#[test]
fn track_matching_no_msid_is_assigned_an_sdp_section_of_the_same_kind_after_a_timeout() {
    let mut fixture = Fixture::new(PeerRole::Single);
    fixture.offer(captures::JS_V1_BOTH);
    let unmatched = track("TR_V1", Kind::Video, "some-other-id", &[Quality::High]);
    fixture.negotiation.publish(fixture.now, unmatched);
    assert!(fixture.negotiation.receive_sections().is_empty());
    assert_eq!(fixture.due(), None);
    fixture.now += FALLBACK_FOR_TESTS;
    assert_eq!(fixture.negotiation.poll_due(fixture.now), Some(Due::Bound));
    assert_eq!(
        fixture.negotiation.receive_sections()[0].track,
        "TR_V1".into()
    );
    // A track whose cid equals the msid must replace the track that matched only by media kind.
    let named = track("TR_V2", Kind::Video, JS_VIDEO_CID, &[Quality::High]);
    fixture.negotiation.publish(fixture.now, named);
    assert_eq!(
        fixture.negotiation.receive_sections()[0].track,
        "TR_V2".into()
    );
    assert_eq!(fixture.negotiation.receive_sections().len(), 1);
}

const FALLBACK_FOR_TESTS: Duration = Duration::from_secs(1);

#[test]
fn published_track_ends_when_its_media_section_is_stopped() {
    let mut fixture = Fixture::new(PeerRole::Single);
    fixture
        .negotiation
        .publish(fixture.now, track("TR_AM", Kind::Audio, JS_AUDIO_CID, &[]));
    fixture.offer(captures::JS_V1_BOTH);
    assert!(fixture.negotiation.take_ended().is_empty());
    let inactive = captures::JS_V1_BOTH.replace("a=sendonly", "a=inactive");
    let (answer, _) = fixture.offer(&inactive);
    assert_eq!(answer.sections[8].direction, Direction::Inactive);
    assert_eq!(fixture.negotiation.take_ended(), ["TR_AM".into()]);
    assert!(fixture.negotiation.take_ended().is_empty());
    assert!(fixture.negotiation.receive_sections().is_empty());
    // The track is received again when a new offer contains its client track id (cid).
    fixture.offer(captures::JS_V1_BOTH);
    assert_eq!(fixture.negotiation.receive_sections().len(), 1);
    assert_eq!(fixture.negotiation.take_changed_encodings().len(), 1);
    // A stopped transceiver has port 0.
    let (head, tail) = captures::JS_V1_BOTH
        .rsplit_once("m=audio 9")
        .expect("the last section");
    let (answer, _) =
        fixture.offer(&format!("{head}m=audio 0{tail}").replace(" 7 8\r\n", " 7\r\n"));
    assert!(answer.sections[8].is_rejected());
    assert_eq!(fixture.negotiation.take_ended(), ["TR_AM".into()]);
    // The browser recycles the section for its next transceiver, with a new mid (RFC 8829 §5.2.2).
    fixture
        .negotiation
        .publish(fixture.now, track("TR_AN", Kind::Audio, "next", &[]));
    let next = captures::JS_V1_BOTH
        .replace(" 7 8\r\n", " 7 30\r\n")
        .replace("a=mid:8\r\n", "a=mid:30\r\n")
        .replace(JS_AUDIO_CID, "next");
    let (answer, _) = fixture.offer(&next);
    assert_eq!(answer.sections[8].mid, "30");
    assert!(!answer.sections[8].is_rejected());
    let received = fixture.negotiation.receive_sections();
    let received: Vec<_> = received.iter().map(|s| (&*s.mid, &*s.track.0)).collect();
    assert_eq!(received, [("30", "TR_AN")]);
}

#[test]
fn later_offer_may_change_the_ufrag_but_not_the_certificate() {
    let mut fixture = Fixture::new(PeerRole::Single);
    let first = fixture
        .negotiation
        .read_offer(captures::JS_V1_JOIN)
        .expect("an offer");
    assert!(!first.restarts_ice);
    fixture.offer(captures::JS_V1_JOIN);
    let restarted = captures::JS_V1_JOIN.replace("gp9F", "Xp9F");
    assert!(
        fixture
            .negotiation
            .read_offer(&restarted)
            .expect("an offer")
            .restarts_ice
    );
    let other = captures::JS_V1_JOIN.replace("0D:52:33:61", "0D:52:33:62");
    assert_eq!(
        fixture.negotiation.read_offer(&other).err(),
        Some(NegotiationError::Certificate)
    );
}

#[test]
fn offer_with_too_many_unused_media_sections_is_rejected() {
    let fixture = Fixture::new(PeerRole::Single);
    let join = captures::JS_V1_JOIN;
    let audio = join.split("m=").find(|part| part.starts_with("audio"));
    let audio = audio.expect("a section");
    let with = |more: usize| {
        let mids: String = (0..more).map(|number| format!(" x{number}")).collect();
        let section = |number| {
            let mid = format!("a=mid:x{number}\r\n");
            format!("m={}", audio.replace("a=mid:0\r\n", &mid))
        };
        let sections: String = (0..more).map(section).collect();
        let bundle = "BUNDLE 0 1 2 3 4 5 6";
        let text = join.replace(bundle, &format!("{bundle}{mids}")) + &sections;
        fixture.negotiation.read_offer(&text).map(|_| ())
    };
    assert_eq!(with(57), Ok(()));
    assert_eq!(with(58), Err(NegotiationError::TooManySections(64)));
}

#[test]
fn invalid_offers_are_rejected_with_a_specific_error() {
    let fixture = Fixture::new(PeerRole::Single);
    let error = |sdp: &str| fixture.negotiation.read_offer(sdp).expect_err("a refusal");
    let join = captures::JS_V1_JOIN;
    assert_eq!(
        error(&join.replace("a=setup:actpass\r\n", "")),
        NegotiationError::Missing("setup")
    );
    assert_eq!(
        error(&join.replace("BUNDLE 0 1 2 3 4 5 6", "BUNDLE 0 1 2 3 4 5")),
        NegotiationError::NotBundled("6".to_owned())
    );
    assert_eq!(
        error(&join.replace("a=rtcp-mux\r\n", "")),
        NegotiationError::NotMultiplexed("0".to_owned())
    );
    assert_eq!(
        error(&join.replace("a=fingerprint:sha-256", "a=fingerprint:sha-1")),
        NegotiationError::Missing("sha-256 fingerprint")
    );
    assert_eq!(error("v=0\r\n"), NegotiationError::Empty);
    assert!(matches!(error("hello"), NegotiationError::Parse(_)));
    let mut fixture = fixture;
    fixture.offer(captures::JS_V1_VIDEO);
    assert_eq!(
        fixture.negotiation.read_offer(join).err(),
        Some(NegotiationError::SectionCount {
            expected: 8,
            found: 7
        })
    );
    let swapped = captures::JS_V1_VIDEO.replace("a=mid:3\r\n", "a=mid:x3\r\n");
    let swapped = swapped.replace("BUNDLE 0 1 2 3", "BUNDLE 0 1 2 x3");
    assert_eq!(
        fixture.negotiation.read_offer(&swapped).err(),
        Some(NegotiationError::SectionChanged(3))
    );
    let subscriber = Fixture::new(PeerRole::Subscriber);
    assert_eq!(
        subscriber.negotiation.read_offer(join).err(),
        Some(NegotiationError::WrongDirection("offer"))
    );
}

#[test]
fn answer_rejects_only_the_media_section_without_a_supported_codec() {
    let mut fixture = Fixture::new(PeerRole::Publisher);
    let unknown = captures::PY_V0_OFFER.replace("VP8/90000", "VC1/90000");
    let (answer, _) = fixture.offer(&unknown);
    assert!(answer.sections[0].is_rejected());
    assert_eq!(answer.bundle, ["1", "2"]);
    assert_eq!(answer.sections[1].direction, Direction::RecvOnly);
}

#[test]
fn sendrecv_section_is_not_used_for_subscriptions() {
    let mut fixture = Fixture::new(PeerRole::Single);
    fixture.subscribe("TR_VC1", Kind::Video);
    let (answer, written) =
        fixture.offer(&captures::JS_V0_DATA.replace("a=sendonly", "a=sendrecv"));
    assert_eq!(answer.sections[0].direction, Direction::RecvOnly);
    assert!(written.mid_to_track.is_empty());
    assert_eq!(
        fixture.due(),
        Some(Due::SectionsNeeded { audio: 0, video: 1 })
    );
}

#[test]
fn reordered_media_sections_are_matched_by_mid() {
    let mut fixture = Fixture::new(PeerRole::Single);
    fixture.subscribe("TR_AM1", Kind::Audio);
    fixture.subscribe("TR_VC1", Kind::Video);
    let (answer, written) = fixture.offer(captures::JS_V1_JOIN);
    assert_eq!(written.mid_to_track.len(), 2);
    let sent = fixture.negotiation.send_sections();
    // Offer the same media sections in a different order, preceded by a new section.
    let (head, sections) = split(captures::JS_V1_JOIN);
    let new = sections[0]
        .replace("a=mid:0\r\n", "a=mid:new\r\n")
        .replace("a=recvonly", "a=inactive");
    let reversed: String = sections.iter().rev().cloned().collect();
    let reversed = format!("{head}{new}{reversed}").replace("BUNDLE 0", "BUNDLE new 0");
    let (reversed, again) = fixture.offer(&reversed);
    assert_eq!(again.mid_to_track, written.mid_to_track);
    let mids = reversed.sections.iter().map(|section| section.mid.as_str());
    assert_eq!(
        mids.collect::<Vec<_>>(),
        ["new", "6", "5", "4", "3", "2", "1", "0"]
    );
    for section in &answer.sections {
        assert_eq!(reversed.section(&section.mid, 0), Some(section));
    }
    let same = |a: &SendSection, b: &SendSection| (&a.mid, a.ssrc) == (&b.mid, b.ssrc);
    let again = fixture.negotiation.send_sections();
    assert!(again.len() == 2 && sent.iter().all(|a| again.iter().any(|b| same(a, b))));
}

/// Splits an SDP into its session part and its media sections.
fn split(sdp: &str) -> (String, Vec<String>) {
    let mut parts = sdp.trim_end().split("\r\nm=");
    let head = parts.next().unwrap_or_default();
    let sections = parts.map(|part| format!("m={part}\r\n"));
    (format!("{head}\r\n"), sections.collect())
}

#[test]
fn answer_has_extmap_allow_mixed_only_if_offered() {
    const LINE: &str = "a=extmap-allow-mixed\r\n";
    let offer = captures::JS_V1_JOIN.replace(LINE, "");
    let (head, sections) = split(&offer);
    let with = format!("{head}{LINE}{}", sections.concat());
    let mut fixture = Fixture::new(PeerRole::Single);
    for (offer, is_offered) in [(&offer, false), (&with, true), (&offer, false)] {
        let (_, written) = fixture.offer(offer);
        assert_eq!(split(&written.sdp).0.contains(LINE), is_offered);
    }
    let (_, _, written) = Fixture::new(PeerRole::Subscriber).write_offer();
    assert!(written.sdp.contains(LINE));
}

#[test]
fn sdp_answer_accepts_simulcast_rids_that_the_offer_marks_as_paused() {
    let mut fixture = Fixture::new(PeerRole::Single);
    let all = [Quality::Low, Quality::Medium, Quality::High];
    let video = track("TR_VC", Kind::Video, JS_VIDEO_CID, &all);
    fixture.negotiation.publish(fixture.now, video);
    let offer = captures::JS_V1_VIDEO.replace("simulcast:send q;h;f", "simulcast:send q;~h;~f");
    assert_ne!(offer, captures::JS_V1_VIDEO);
    let (_, written) = fixture.offer(&offer);
    assert!(written.sdp.contains("a=simulcast:recv q;h;f\r\n"));
    assert_eq!(
        fixture.negotiation.receive_sections()[0].rids,
        ["q", "h", "f"]
    );
}

/// Builds a client's SDP answer that accepts every media section. `change` can rewrite each line.
fn client_answer(
    offer: &Description,
    written: &str,
    change: impl Fn(usize, &str) -> String,
) -> String {
    let mut text = String::new();
    let mut index = None;
    for line in written.lines() {
        if line.starts_with("m=") {
            index = Some(index.map_or(0, |index: usize| index + 1));
        }
        let line = match line {
            "a=setup:actpass" => "a=setup:active",
            "a=sendonly" => "a=recvonly",
            "a=ice-lite" | "a=end-of-candidates" => continue,
            line if ["a=msid", "a=ssrc", "a=candidate"]
                .iter()
                .any(|p| line.starts_with(p)) =>
            {
                continue;
            }
            line => line,
        };
        text.push_str(&change(index.unwrap_or(0), line));
        text.push_str("\r\n");
    }
    assert_eq!(
        sdp::parse(&text).map(|answer| answer.sections.len()),
        Ok(offer.sections.len())
    );
    text
}

/// Returns an offer with one audio section per direction. `None` is a stopped one.
fn audio_offer(directions: &[Option<&str>]) -> String {
    let mut bundle = String::new();
    let mut sections = String::new();
    for (mid, direction) in directions.iter().enumerate() {
        let port = direction.map_or(0, |_| 9);
        bundle.extend(direction.map(|_| format!(" {mid}")));
        sections += &format!(
            "m=audio {port} UDP/TLS/RTP/SAVPF 111\r\na=mid:{mid}\r\na=rtcp-mux\r\na=rtpmap:111 opus/48000/2\r\na={}\r\n",
            direction.unwrap_or("inactive")
        );
    }
    let Local {
        pwd, fingerprint, ..
    } = local();
    format!(
        "v=0\r\na=group:BUNDLE{bundle}\r\na=ice-ufrag:user\r\na=ice-pwd:{pwd}\r\na=fingerprint:sha-256 {fingerprint}\r\na=setup:actpass\r\n{sections}"
    )
}

#[test]
fn dead_sections_do_not_count_as_live_ones() {
    for dead in [Some("inactive"), None] {
        let mut fixture = Fixture::new(PeerRole::Single);
        let mut directions = vec![Some("sendonly")];
        while directions.len() < 1400 {
            directions.extend([dead; 50]);
            fixture.offer(&audio_offer(&directions));
        }
        fixture.subscribe("TR_A", Kind::Audio);
        let due = fixture.negotiation.poll_due(fixture.now + DEBOUNCE);
        assert_eq!(due, Some(Due::SectionsNeeded { audio: 1, video: 0 }));
        directions.fill(Some("recvonly"));
        let refusal = fixture
            .negotiation
            .read_offer(audio_offer(&directions))
            .err();
        assert_eq!(refusal, Some(NegotiationError::TooManyLiveSections(1320)));
    }
}

#[test]
fn transport_stays_on_the_tagged_section_when_the_first_one_is_recycled() {
    let mut fixture = Fixture::new(PeerRole::Publisher);
    let both = audio_offer(&[Some("sendonly"); 2]);
    fixture.offer(&both);
    fixture.offer(&audio_offer(&[None, Some("sendonly")]));
    let (answer, written) = fixture.offer(
        &both
            .replace("mid:0", "mid:2")
            .replace("BUNDLE 0 1", "BUNDLE 1 2"),
    );
    assert_eq!(answer.bundle, ["1", "2"]);
    assert!(written.sdp.find("a=candidate") > written.sdp.find("a=mid:1"));
}
