//! Tests of what only a connection's first answer decides.

use super::*;

fn python_offer() -> &'static str {
    let is_wanted = |(name, sdp): &&(&str, &str)| {
        name.ends_with("offer")
            && !name.contains("dual_pc")
            && sdp.contains("a=sctp-init:")
            && sdp.matches("m=video").count() > 1
    };
    captures::ALL.iter().find(is_wanted).expect("a capture").1
}

#[test]
fn sctp_init_is_repeated_by_every_answer_and_by_a_new_home() {
    let offer = python_offer();
    for role in [PeerRole::Single, PeerRole::Publisher] {
        let mut fixture = Fixture::new(role);
        let read = fixture.negotiation.read_offer(offer).expect("is valid");
        assert_eq!(read.sctp_init().expect("is base64")[0], 1, "an INIT chunk");
        fixture.negotiation.set_sctp_init(b"ours");
        fixture.offer(offer);
        let (answer, written) = fixture.offer(offer);
        assert_eq!(answer.sctp_init(), Some("b3Vycw=="));

        let descriptions = Some((offer.into(), written.sdp.into()));
        let limits = Limits::default();
        let restored = Negotiation::restore(
            fixture.now,
            role,
            limits,
            descriptions,
            &[],
            &mut fixture.rng,
        );
        fixture.negotiation = restored.expect("restores");
        assert_eq!(fixture.offer(offer).0.sctp_init(), Some("b3Vycw=="));
    }
}

#[test]
fn sctp_init_that_is_not_base64_is_ignored() {
    let offer = python_offer().replace("a=sctp-init:", "a=sctp-init:?");
    let mut fixture = Fixture::new(PeerRole::Single);
    let read = fixture.negotiation.read_offer(&offer).expect("is valid");
    assert_eq!(read.sctp_init(), None);
    assert_eq!(fixture.offer(&offer).0.sctp_init(), None);
}

#[test]
fn short_first_answer_keeps_only_the_video_sections_with_a_track() {
    let mut fixture = Fixture::new(PeerRole::Single);
    fixture.negotiation.set_quirks(Quirks {
        needs_short_descriptions: true,
        ..Quirks::default()
    });
    fixture.subscribe("TR_camera", Kind::Video);
    let (answer, written) = fixture.offer(python_offer());
    for section in &answer.sections {
        let is_spare =
            section.media == Media::Video && !written.mid_to_track.contains_key(&section.mid);
        assert_eq!(section.is_rejected(), is_spare, "{}", section.mid);
    }
    fixture.subscribe("TR_screen", Kind::Video);
    assert_eq!(
        fixture.due(),
        Some(Due::SectionsNeeded { audio: 0, video: 1 })
    );
}
