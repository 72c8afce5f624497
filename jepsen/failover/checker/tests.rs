//! Tests the failover checker on synthetic observations.

use super::*;

fn steady(from: Ms, to: Ms, step: Ms) -> Vec<Ms> {
    let count = ((to - from) / step) as usize;
    (0..=count).map(|n| from + n as Ms * step).collect()
}

fn client(identity: &str, home: u64, others: &[&str]) -> Client {
    let mut seen = Observations::default();
    for other in others {
        for media in Media::ALL {
            let progress_times = steady(0.0, 10_000.0, media.interval_ms());
            seen.progress_times
                .insert((media, (*other).to_owned()), progress_times);
        }
        let messages = (0..200).map(|number| TimedMessage {
            number,
            at: number as Ms * 50.0 + 1.0,
        });
        seen.received
            .insert((*other).to_owned(), messages.collect());
    }
    seen.sent = (0..200)
        .map(|number| TimedMessage {
            number,
            at: number as Ms * 50.0,
        })
        .collect();
    Client {
        index: usize::from(identity == "b"),
        identity: identity.to_owned(),
        kind: Kind::Python,
        role: Role::Speaker,
        home,
        publishers: None,
        seen,
    }
}

fn window(scope: FaultScope) -> Window {
    Window {
        scope,
        fault: 4000.0,
        end: 10_000.0,
        attempts: Vec::new(),
        listed: vec!["a".to_owned(), "b".to_owned()],
        from_backend: Vec::new(),
    }
}

fn pair() -> [Client; 2] {
    [client("a", 1, &["b"]), client("b", 2, &["a"])]
}

fn silence(client: &mut Client, media: Media, sender: &str, from: Ms, to: Ms) {
    let progress_times = client
        .seen
        .progress_times
        .get_mut(&(media, sender.to_owned()));
    progress_times
        .expect("a stream of the sender")
        .retain(|stamp| *stamp <= from || *stamp >= to);
}

#[test]
fn failover_checker_reports_no_violation_for_a_call_with_uninterrupted_media_and_data() {
    let analysis = analyze(&window(FaultScope::Node(1)), &pair());
    assert_eq!(analysis.counts, Counts::default());
    assert!(analysis.gaps.iter().all(|gap| gap.ms < 1.0 && !gap.open));
    assert!(analysis.counts.violated().is_empty());
}

#[test]
fn outage_of_a_clients_outgoing_audio_is_not_reported_for_its_video_or_incoming_audio() {
    let mut clients = pair();
    silence(&mut clients[1], Media::Audio, "a", 4000.0, 4300.0);
    let analysis = analyze(&window(FaultScope::Node(1)), &clients);
    let gap = |path, media| {
        analysis
            .gaps
            .iter()
            .find(|gap| gap.path == path && gap.media == media)
            .map(|gap| gap.ms)
    };
    assert_eq!(gap(Path::HitToOthers, Media::Audio), Some(280.0));
    assert!(gap(Path::OthersToHit, Media::Audio).is_some_and(|ms| ms < 1.0));
    assert!(gap(Path::HitToOthers, Media::Video).is_some_and(|ms| ms < 1.0));
}

#[test]
fn failover_checker_ignores_an_audio_outage_that_ends_before_the_injected_fault() {
    let mut clients = pair();
    silence(&mut clients[1], Media::Audio, "a", 2000.0, 3900.0);
    let analysis = analyze(&window(FaultScope::Node(1)), &clients);
    assert!(analysis.gaps.iter().all(|gap| gap.ms < 1.0));
}

#[test]
fn failover_checker_reports_a_track_whose_media_stops_permanently_after_a_fault() {
    let mut clients = pair();
    silence(&mut clients[1], Media::Video, "a", 4000.0, 11_000.0);
    let analysis = analyze(&window(FaultScope::Node(1)), &clients);
    assert_eq!(analysis.counts.tracks_lost, 1);
    assert!(analysis.gaps.iter().any(|gap| gap.open && gap.ms > 5000.0));
    clients[1].seen.progress_times.clear();
    assert_eq!(
        analyze(&window(FaultScope::Node(1)), &clients)
            .counts
            .tracks_lost,
        2
    );
}

#[test]
fn checker_expects_no_media_from_tracks_that_a_client_did_not_subscribe_to() {
    let mut clients = pair();
    clients[1].seen.progress_times.clear();
    clients[1].publishers = Some(Vec::new());
    let analysis = analyze(&window(FaultScope::Node(1)), &clients);
    assert_eq!((analysis.counts.tracks_lost, analysis.gaps.len()), (0, 2));
}

#[test]
fn sdk_join_leave_and_unpublish_events_are_violations_only_if_they_follow_fault_injection() {
    let mut clients = pair();
    for (at, name) in [
        (3000.0, "participant_disconnected"),
        (4500.0, "participant_disconnected"),
        (4600.0, "participant_connected"),
        (4700.0, "track_unpublished"),
        (4800.0, "disconnected"),
    ] {
        clients[1].seen.events.push(Event {
            at,
            name: name.to_owned(),
            subject: None,
            text: None,
            sid: None,
        });
    }
    let counts = analyze(&window(FaultScope::Node(1)), &clients).counts;
    assert_eq!((counts.left_events, counts.joined_events), (1, 1));
    assert_eq!(
        (counts.unpublished_events, counts.disconnected_events),
        (1, 1)
    );
    assert_eq!(counts.violated().len(), 4);
}

#[test]
fn lost_and_duplicate_messages_are_counted() {
    let mut clients = pair();
    let received = clients[1].seen.received.get_mut("a").expect("planted");
    let twice = received[100];
    received.retain(|message| message.number != 90);
    received.push(twice);
    let counts = analyze(&window(FaultScope::Node(1)), &clients).counts;
    assert_eq!((counts.messages_lost, counts.messages_duplicated), (1, 1));
}

#[test]
fn failover_report_counts_clients_that_rejoined_or_vanished_after_a_node_failure() {
    let mut window = window(FaultScope::Node(1));
    let attempt = |at, request| ConnectAttempt {
        at,
        client: 0,
        node: 2,
        request,
    };
    window.attempts = vec![
        attempt(3000.0, RequestKind::Join),
        attempt(4100.0, RequestKind::Resume),
        attempt(4200.0, RequestKind::Join),
        attempt(4300.0, RequestKind::Other),
    ];
    window.listed.pop();
    let analysis = analyze(&window, &pair());
    let counts = analysis.counts;
    assert_eq!((counts.full_reconnects, counts.participants_lost), (1, 1));
    let reconnection = &analysis.reconnections[0];
    assert_eq!(
        (
            reconnection.resumes,
            reconnection.joins,
            reconnection.first_attempt_node
        ),
        (1, 1, Some(2))
    );
    assert!(
        reconnection
            .first_attempt_ms
            .is_some_and(|ms| (ms - 100.0).abs() < 1e-6)
    );
}

#[test]
fn reconnect_time_is_measured_for_clients_of_the_failed_node() {
    let mut clients = pair();
    clients[0].seen.events.push(Event {
        at: 4350.0,
        name: "reconnected".to_owned(),
        subject: None,
        text: None,
        sid: None,
    });
    let analysis = analyze(&window(FaultScope::Node(1)), &clients);
    assert_eq!(analysis.reconnections.len(), 1);
    assert_eq!(analysis.reconnections[0].reconnected_ms, Some(350.0));
}

#[test]
fn stream_counts_as_affected_by_a_link_failure_only_if_it_crosses_that_link() {
    let of = |from, to| Path::of(FaultScope::Link(1, 2), from, to);
    assert_eq!((of(1, 2), of(2, 1)), (Path::AcrossLink, Path::AcrossLink));
    assert_eq!((of(1, 3), of(1, 1)), (Path::Untouched, Path::Untouched));
}

#[test]
fn percentiles_use_nearest_rank() {
    let percentiles = Percentiles::of((1..=200).map(f64::from));
    let expected = Percentiles {
        n: 200,
        p50: 100.0,
        p99: 198.0,
        max: 200.0,
    };
    assert_eq!(percentiles, Some(expected));
    assert_eq!(Percentiles::of([]), None);
}

#[test]
fn checker_reports_media_that_stays_stalled_throughout_an_inter_node_link_outage() {
    let scope = FaultScope::Link(1, 2);
    let mut clients = pair();
    silence(&mut clients[1], Media::Audio, "a", 4000.0, 4400.0);
    let analysis = analyze(&window(scope), &clients);
    assert_eq!(
        analysis.counts.streams_stalled, 0,
        "the stream took a detour"
    );
    silence(&mut clients[1], Media::Audio, "a", 4000.0, 8100.0);
    let analysis = analyze(&window(scope), &clients);
    assert_eq!(analysis.counts.streams_stalled, 1);
    assert_eq!(analysis.counts.violated(), ["1 streams stalled"]);
}

#[test]
fn planted_loss_repeat_and_swap_are_found_for_every_kind_of_sender_and_reader() {
    type Plant = fn(&mut Vec<TimedMessage>);
    let plants: [Plant; 3] = [
        |messages| _ = messages.remove(100),
        |messages| messages.insert(101, messages[100]),
        |messages| messages.swap(100, 101),
    ];
    for role in [Role::Speaker, Role::Hidden, Role::Viewer] {
        for from in ["a", "hidden", backend::NAME] {
            for (index, plant) in plants.iter().enumerate() {
                let mut hidden = client("hidden", 1, &["a", "b", backend::NAME]);
                hidden.role = Role::Hidden;
                let mut reader = client("b", 2, &["a", "hidden", backend::NAME]);
                reader.role = role;
                reader.seen.events.push(Event {
                    at: 4100.0,
                    name: "reconnecting".to_owned(),
                    subject: None,
                    text: None,
                    sid: None,
                });
                plant(reader.seen.received.get_mut(from).expect("a sender"));
                let mut window = window(FaultScope::Node(2));
                window.from_backend.clone_from(&hidden.seen.sent);
                let clients = [
                    client("a", 1, &["b", "hidden", backend::NAME]),
                    hidden,
                    reader,
                ];
                let counts = analyze(&window, &clients).counts;
                let mut expected = [0; 3];
                expected[index] = usize::from(index != 1 || role != Role::Viewer || from == "a");
                let found = [
                    counts.messages_lost,
                    counts.messages_duplicated,
                    counts.messages_reordered,
                ];
                assert_eq!(found, expected, "from {from} to {role:?}");
            }
        }
    }
}

#[test]
fn only_an_unnumbered_message_of_a_failing_homes_last_instant_may_arrive_twice() {
    // Message 80 arrives 1 ms after the fault, and the others 50 ms apart.
    for (from, number, copies, failed, expected) in [
        ("hidden", 80, 1, 2, 0),
        ("hidden", 78, 1, 2, 1),
        ("hidden", 82, 1, 2, 1),
        ("hidden", 80, 2, 2, 2),
        ("hidden", 80, 1, 1, 1),
        ("a", 80, 1, 2, 1),
    ] {
        let mut hidden = client("hidden", 1, &["a", "b"]);
        hidden.role = Role::Hidden;
        let mut reader = client("b", 2, &["a", "hidden"]);
        let messages = reader.seen.received.get_mut(from).expect("a sender");
        for _ in 0..copies {
            messages.insert(90, messages[number]);
        }
        let clients = [client("a", 1, &["b", "hidden"]), hidden, reader];
        let analysis = analyze(&window(FaultScope::Node(failed)), &clients);
        let found = analysis.counts.messages_duplicated;
        assert_eq!(found, expected, "{from} {number} {copies} {failed}");
        assert_eq!(analysis.repeated.len(), 1);
    }
}
