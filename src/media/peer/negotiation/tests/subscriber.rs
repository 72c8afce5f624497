//! Tests of the subscriber connection in dual peer connection mode, on which the server offers and
//! the client answers.

use super::*;

#[test]
fn subscriber_connection_negotiates_data_channels_before_tracks() {
    let mut fixture = Fixture::new(PeerRole::Subscriber);
    assert_eq!(fixture.negotiation.poll_due(fixture.now), None);
    assert_eq!(fixture.due(), Some(Due::Offer));
    let (first, offer, _) = fixture.write_offer();
    assert!((1..=256).contains(&first));
    assert_eq!(offer.sections.len(), 1);
    assert_eq!(offer.sections[0].media, Media::Application);
    assert_eq!(offer.bundle_transport().setup, Some(Setup::ActPass));
    fixture.subscribe("TR_VC1", Kind::Video);
    fixture.subscribe("TR_AM1", Kind::Audio);
    // Only one offer is outstanding at a time.
    assert_eq!(fixture.due(), None);
    let wrong = fixture
        .negotiation
        .handle_answer(fixture.now, first + 1, captures::JS_V0_ANSWER);
    assert_eq!(wrong, Err(NegotiationError::NotOutstanding(first + 1)));
    fixture
        .negotiation
        .handle_answer(fixture.now, first, captures::JS_V0_ANSWER)
        .expect("an answer of Chromium");
    assert_eq!(fixture.due(), Some(Due::Offer));
    let (second, offer, written) = fixture.write_offer();
    assert_eq!(second, first + 1);
    assert_eq!(offer.sections.len(), 3);
    assert_eq!(offer.sections[1].direction, Direction::SendOnly);
    assert_eq!(written.mid_to_track.len(), 2);
    assert!(fixture.negotiation.send_sections().is_empty());
    let answer = client_answer(&offer, &written.sdp, |_, line| line.to_owned())
        .replace("localufrag", "SZ7f");
    let fingerprint = captures::JS_V0_ANSWER
        .lines()
        .find(|line| line.starts_with("a=fingerprint"))
        .expect("a fingerprint");
    let ours = format!("a=fingerprint:sha-256 {}", Fingerprint([7; 32]));
    let answer = answer.replace(&ours, fingerprint);
    // Native clients may omit the offer id.
    fixture
        .negotiation
        .handle_answer(fixture.now, 0, &answer)
        .expect("a good answer");
    let sent = fixture.negotiation.send_sections();
    assert_eq!(sent.len(), 2);
    assert_eq!((sent[0].pt, sent[0].rtx_pt), (96, Some(97)));
    assert_eq!(sent[1].pt, 111);
    assert_eq!(fixture.due(), None);
}

/// Waits for the next offer and applies an answer that accepts it.
fn negotiate(fixture: &mut Fixture) -> (Description, LocalDescription) {
    fixture.await_offer();
    let (id, offer, written) = fixture.write_offer();
    let answer = client_answer(&offer, &written.sdp, |_, line| line.to_owned());
    fixture
        .negotiation
        .handle_answer(fixture.now, id, &answer)
        .expect("a good answer");
    (offer, written)
}

#[test]
fn freed_media_section_is_reused_with_a_new_ssrc() {
    let mut fixture = Fixture::new(PeerRole::Subscriber);
    fixture.subscribe("TR_VC1", Kind::Video);
    let (offer, _) = negotiate(&mut fixture);
    let first = offer.sections[1].ssrcs[0].ssrc;
    fixture.unsubscribe("TR_VC1");
    let (offer, written) = negotiate(&mut fixture);
    assert_eq!(offer.sections[1].direction, Direction::Inactive);
    assert!(written.mid_to_track.is_empty());
    fixture.subscribe("TR_VC3", Kind::Video);
    let (offer, written) = negotiate(&mut fixture);
    assert_eq!(offer.sections.len(), 2);
    assert_ne!(offer.sections[1].ssrcs[0].ssrc, first);
    assert_eq!(written.mid_to_track.get("1"), Some(&"TR_VC3".into()));
    assert_eq!(fixture.negotiation.send_sections().len(), 1);
}

#[test]
fn pion_client_gets_a_new_media_section_for_each_track() {
    let mut fixture = Fixture::new(PeerRole::Subscriber);
    fixture.negotiation.set_quirks(Quirks {
        forgets_codecs: true,
        ..Quirks::default()
    });
    for (track, mid) in [("TR_VC1", "1"), ("TR_VC2", "2"), ("TR_VC3", "3")] {
        fixture.subscribe(track, Kind::Video);
        let (_, written) = negotiate(&mut fixture);
        assert_eq!(written.mid_to_track.get(mid), Some(&track.into()));
        fixture.unsubscribe(track);
        negotiate(&mut fixture);
    }
}

#[test]
fn pion_clients_media_section_is_reused_at_the_section_limit() {
    let mut fixture = Fixture::new(PeerRole::Subscriber);
    fixture.negotiation.quirks.forgets_codecs = true;
    fixture.negotiation.limits.sections_max = 2;
    fixture.subscribe("TR_VC1", Kind::Video);
    negotiate(&mut fixture);
    fixture.unsubscribe("TR_VC1");
    negotiate(&mut fixture);
    fixture.subscribe("TR_VC2", Kind::Video);
    let (_, written) = negotiate(&mut fixture);
    assert_eq!(written.mid_to_track.get("1"), Some(&"TR_VC2".into()));
}

#[test]
fn server_offers_are_debounced_and_rate_limited() {
    let mut fixture = Fixture::new(PeerRole::Subscriber);
    let wait = |fixture: &mut Fixture| {
        let before = fixture.now;
        let offer = negotiate(fixture).0;
        (fixture.now - before, offer.sections.len())
    };
    assert_eq!(wait(&mut fixture), (DEBOUNCE, 1));
    fixture.subscribe("TR_VC1", Kind::Video);
    assert_eq!(
        wait(&mut fixture),
        (DEBOUNCE, 2),
        "the first track is not rate-limited"
    );
    fixture.subscribe("TR_VC2", Kind::Video);
    fixture.now += OFFER_INTERVAL_MIN / 2;
    assert_eq!(fixture.negotiation.poll_due(fixture.now), None);
    fixture.subscribe("TR_VC3", Kind::Video);
    assert_eq!(wait(&mut fixture), (OFFER_INTERVAL_MIN / 2, 4));
    fixture.now += OFFER_INTERVAL_MIN;
    fixture.unsubscribe("TR_VC3");
    assert_eq!(wait(&mut fixture), (DEBOUNCE, 4), "the interval has passed");
    for number in 4..=99 {
        fixture.subscribe(&format!("TR_VC{number}"), Kind::Video);
    }
    assert_eq!(wait(&mut fixture), (OFFER_INTERVAL_MIN, 99));
    fixture.subscribe("TR_VC100", Kind::Video);
    let growing = Duration::from_millis(1960);
    assert_eq!(wait(&mut fixture), (growing, 100), "the room keeps growing");
    fixture.now += 2 * growing;
    fixture.subscribe("TR_VC101", Kind::Video);
    assert_eq!(wait(&mut fixture), (DEBOUNCE, 101), "a single change");
    fixture.unsubscribe("TR_VC101");
    assert_eq!(wait(&mut fixture), (Duration::from_millis(600), 101));
}

#[test]
fn client_receives_a_thousand_tracks_and_no_more() {
    let mut fixture = Fixture::new(PeerRole::Subscriber);
    let now = fixture.now;
    let taken = (0..=1000).filter(|number| {
        let track = format!("TR_{number}").into();
        let formats = Some(Format::Opus);
        (fixture.negotiation).subscribe(now, &track, "PA_a|TR", Kind::Audio, formats)
    });
    assert_eq!(taken.count(), 1000);
    negotiate(&mut fixture);
    let sections = fixture.negotiation.send_sections();
    let ssrcs: IdSet<_> = sections.iter().map(|section| section.ssrc).collect();
    assert_eq!(ssrcs.len(), 1000);
}

#[test]
fn client_chooses_its_dtls_role_in_the_sdp_answer() {
    for (setup, error) in [
        ("a=setup:active", None),
        ("a=setup:passive", None),
        ("a=setup:actpass", Some(NegotiationError::Role)),
        ("a=x", Some(NegotiationError::Missing("setup"))),
    ] {
        let mut fixture = Fixture::new(PeerRole::Subscriber);
        let (id, offer, written) = fixture.write_offer();
        let answer = client_answer(&offer, &written.sdp, |_, line| line.to_owned());
        let answer = answer.replace("a=setup:active", setup);
        let outcome = fixture.negotiation.handle_answer(fixture.now, id, &answer);
        assert_eq!(outcome.err(), error, "{setup}");
    }
}

#[test]
fn answer_with_reordered_media_sections_is_accepted() {
    let mut fixture = Fixture::new(PeerRole::Subscriber);
    fixture.subscribe("TR_VC1", Kind::Video);
    fixture.subscribe("TR_AM1", Kind::Audio);
    let (id, offer, written) = fixture.write_offer();
    let answer = client_answer(&offer, &written.sdp, |index, line| match index {
        1 => line.replace("m=video 9", "m=video 0"),
        _ => line.to_owned(),
    });
    let (head, sections) = split(&answer);
    let reversed: String = sections.into_iter().rev().collect();
    fixture
        .negotiation
        .handle_answer(fixture.now, id, format!("{head}{reversed}"))
        .expect("a good answer");
    let sent = fixture.negotiation.send_sections();
    assert_eq!(sent.len(), 1);
    assert_eq!(sent[0].track, "TR_AM1".into());
}

#[test]
fn track_is_not_sent_on_a_media_section_that_the_client_rejected() {
    let mut fixture = Fixture::new(PeerRole::Subscriber);
    fixture.subscribe("TR_VC1", Kind::Video);
    fixture.subscribe("TR_AM1", Kind::Audio);
    assert_eq!(fixture.due(), Some(Due::Offer));
    let (id, offer, written) = fixture.write_offer();
    let answer = client_answer(&offer, &written.sdp, |index, line| {
        if index == 1 {
            line.replace("m=video 9", "m=video 0")
        } else {
            line.to_owned()
        }
    });
    fixture
        .negotiation
        .handle_answer(fixture.now, id, &answer)
        .expect("a good answer");
    let sent = fixture.negotiation.send_sections();
    assert_eq!(sent.len(), 1);
    assert_eq!(sent[0].track, "TR_AM1".into());
    assert_eq!(fixture.due(), Some(Due::CodecUnsupported("TR_VC1".into())));
    assert_eq!(fixture.due(), None);
}

#[test]
fn ice_restart_discards_the_unanswered_offer() {
    let mut fixture = Fixture::new(PeerRole::Subscriber);
    assert_eq!(fixture.due(), Some(Due::Offer));
    let (first, ..) = fixture.write_offer();
    fixture.negotiation.restart(fixture.now);
    assert_eq!(fixture.due(), Some(Due::Offer));
    let (second, ..) = fixture.write_offer();
    assert_eq!(second, first + 1);
    let late = fixture
        .negotiation
        .handle_answer(fixture.now, first, captures::PY_V0_ANSWER);
    assert_eq!(late, Err(NegotiationError::NotOutstanding(first)));
    fixture.now += ANSWER_TIMEOUT;
    assert_eq!(
        fixture.negotiation.poll_due(fixture.now),
        Some(Due::Unanswered)
    );
    assert_eq!(fixture.due(), None);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..Default::default() })]

    /// For any interleaving of subscriptions, offers and answers, each subscribed track ends up in
    /// exactly one section.
    #[test]
    fn each_subscribed_track_eventually_has_exactly_one_media_section(
        steps in proptest::collection::vec((0_usize..4, 0_u8..4, 0_u64..200), 1..40),
    ) {
        let mut fixture = Fixture::new(PeerRole::Subscriber);
        let names = ["TR_A", "TR_B", "TR_C", "TR_D"];
        let mut subscribed = [false; 4];
        let mut unanswered = None;
        for (track, action, pause) in steps {
            fixture.now += Duration::from_millis(pause);
            match action {
                0 => fixture.subscribe(names[track], Kind::Video),
                1 => fixture.unsubscribe(names[track]),
                2 if unanswered.is_none() => {
                    if fixture.negotiation.poll_due(fixture.now) == Some(Due::Offer) {
                        unanswered = Some(fixture.write_offer());
                    }
                }
                _ => {
                    if let Some((id, offer, written)) = unanswered.take() {
                        let answer = client_answer(&offer, &written.sdp, |_, line| line.to_owned());
                        let taken = fixture.negotiation.handle_answer(fixture.now, id, &answer);
                        prop_assert_eq!(taken, Ok(()));
                    }
                }
            }
            if action < 2 {
                subscribed[track] = action == 0;
            }
        }
        if let Some((id, offer, written)) = unanswered {
            let answer = client_answer(&offer, &written.sdp, |_, line| line.to_owned());
            prop_assert_eq!(fixture.negotiation.handle_answer(fixture.now, id, &answer), Ok(()));
        }
        while fixture.negotiation.deadline().is_some() {
            negotiate(&mut fixture);
        }
        let expected = names.iter().zip(subscribed).filter(|(_, subscribed)| *subscribed);
        let expected: Vec<TrackSid> = expected.map(|(name, _)| (*name).into()).collect();
        let mut sent: Vec<TrackSid> =
            fixture.negotiation.send_sections().into_iter().map(|section| section.track).collect();
        sent.sort();
        prop_assert_eq!(sent, expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..Default::default() })]

    #[test]
    fn randomly_corrupted_sdp_offer_never_produces_a_malformed_answer(
        which in 0..captures::ALL.len(),
        edits in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>(), 0_u8..4), 0..6),
        tracks in 0_u8..8,
    ) {
        let mut fixture = Fixture::new(PeerRole::Single);
        for index in 0..tracks {
            let kind = if index % 2 == 0 { Kind::Audio } else { Kind::Video };
            fixture.subscribe(&format!("TR_{index}"), kind);
        }
        for text in [mutate(captures::ALL[which].1, &edits), captures::ALL[which].1.to_owned()] {
            if let Ok(offer) = fixture.negotiation.read_offer(&text) {
                let written = fixture.negotiation.answer(fixture.now, offer, &local(), &mut fixture.rng);
                prop_assert!(sdp::parse(&written.sdp).is_ok(), "{}", written.sdp);
                let sent = fixture.negotiation.send_sections();
                let mut sources: Vec<u32> =
                    sent.iter().flat_map(|section| [section.ssrc, section.rtx_ssrc]).collect();
                sources.sort_unstable();
                sources.dedup();
                prop_assert_eq!(sources.len(), sent.len() * 2);
            }
            fixture.due();
        }
    }
}

#[test]
fn only_a_large_change_that_no_media_waits_for_may_queue() {
    let mut fixture = Fixture::new(PeerRole::Subscriber);
    let queues = |fixture: &mut Fixture| {
        fixture.now += Duration::from_secs(5);
        fixture.negotiation.large_change(fixture.now)
    };
    negotiate(&mut fixture);
    (0..40).for_each(|number| fixture.subscribe(&format!("TR_{number}"), Kind::Audio));
    assert_eq!(queues(&mut fixture), None, "the first tracks");
    negotiate(&mut fixture);
    assert_eq!(queues(&mut fixture), None, "no change");
    fixture.subscribe("TR_40", Kind::Audio);
    assert_eq!(queues(&mut fixture), Some(41));
    fixture.negotiation.defer(fixture.now);
    assert_eq!(fixture.negotiation.poll_due(fixture.now), None);
    fixture.negotiation.restart(fixture.now);
    assert_eq!(queues(&mut fixture), None, "an ICE restart");
    negotiate(&mut fixture);
    fixture.unsubscribe("TR_40");
    assert_eq!(queues(&mut fixture), Some(40));
}
