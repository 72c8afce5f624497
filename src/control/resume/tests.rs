//! Tests the order of a resume's steps, and their shared deadline.

use flotilla_model::command::{Command, LoggedCommand};
use flotilla_model::fixture;
use flotilla_model::id::{RequestId, UnixMillis};

use super::*;
use crate::fixture::World;

const MS: Duration = Duration::from_millis(1);

/// Polls a resume of participant `a` until it ends. `change` edits the view of a healthy node at each millisecond.
/// Returns the steps other than waits, and their times. Calls to other nodes use all the time that they get.
fn run(client: Client, waited: u32, change: impl Fn(u128, &mut View<'_>)) -> String {
    run_in(World::new().state, client, waited, change)
}

fn run_in(
    state: State,
    client: Client,
    waited: u32,
    change: impl Fn(u128, &mut View<'_>),
) -> String {
    let participant = state.rooms[&client.room]
        .participants
        .get(&Identity::from("a"));
    let start = Instant::now();
    let mut now = start;
    let mut resume = Resume::new(client, start, waited * MS);
    let mut steps = Vec::new();
    loop {
        let at = (now - start).as_millis();
        let mut view = View {
            now,
            state: &state,
            record: participant.map(|participant| Record {
                participant,
                needs_stable_ssrcs: false,
                home: Home::Responds,
            }),
            has_session: false,
            is_revoked: false,
            lacks_lease: false,
            hears_majority: true,
            is_isolated: false,
        };
        change(at, &mut view);
        let step = resume.poll(&view);
        let text = format!("{step:?}");
        let name: String = text.chars().take_while(char::is_ascii_alphabetic).collect();
        match step {
            Step::Wait => now += MS,
            Step::FindRegion | Step::FollowLog => {}
            _ => steps.push(format!("{name} {at}")),
        }
        match step {
            Step::Read(until) | Step::RegainContact(until) => now = until.max(now),
            Step::Adopt(_) | Step::Continue | Step::Refuse(_) => return steps.join(", "),
            _ => {}
        }
    }
}

fn client() -> Client {
    Client {
        room: "r".into(),
        identity: "a".into(),
        sid: None,
        is_viewer: false,
        reattaches: false,
    }
}

fn set_home(view: &mut View<'_>, home: Home, needs_stable_ssrcs: bool) {
    view.record = view.record.map(|record| Record {
        home,
        needs_stable_ssrcs,
        ..record
    });
}

type Change = fn(u128, &mut View<'_>);

#[test]
fn resume_waits_only_for_what_its_node_lacks() {
    let cases: [(Change, &str); 11] = [
        (|_, _| {}, "FindNode 0, Adopt 0"),
        (|_, view| view.has_session = true, "FindNode 0, Continue 0"),
        (
            |_, view| {
                view.has_session = true;
                view.is_revoked = true;
            },
            "FindNode 0, Refuse 0",
        ),
        (
            |_, view| view.record = None,
            "FindNode 0, Read 0, Refuse 3000",
        ),
        (
            |at, view| _ = view.record.take_if(|_| at == 0),
            "FindNode 0, Read 0, Adopt 3000",
        ),
        (
            |_, view| set_home(view, Home::Silent, false),
            "FindNode 0, Adopt 0",
        ),
        (
            |at, view| {
                set_home(
                    view,
                    if at < 80 {
                        Home::Silent
                    } else {
                        Home::Responds
                    },
                    true,
                )
            },
            "FindNode 80, Adopt 80",
        ),
        (
            |at, view| view.lacks_lease = at < 700,
            "FindNode 700, Adopt 700",
        ),
        (
            |_, view| {
                view.lacks_lease = true;
                view.hears_majority = false;
            },
            "FindNode 150, Adopt 150",
        ),
        (
            |_, view| view.is_isolated = true,
            "FindNode 0, RegainContact 0, Adopt 4000",
        ),
        (
            |_, view| {
                view.is_isolated = true;
                set_home(view, Home::Unreachable, false);
            },
            "FindNode 0, Adopt 0",
        ),
    ];
    for (change, expected) in cases {
        assert_eq!(run(client(), 0, change), expected);
    }
}

#[test]
fn all_waits_on_all_nodes_end_at_one_deadline() {
    let lacks_all: Change = |_, view| {
        set_home(view, Home::Silent, true);
        view.lacks_lease = true;
        view.is_isolated = true;
    };
    for (waited, expected) in [
        (0, "FindNode 4000, RegainContact 4000, Adopt 4000"),
        (3900, "FindNode 100, RegainContact 100, Adopt 100"),
        (u32::MAX, "FindNode 0, RegainContact 0, Adopt 0"),
    ] {
        assert_eq!(run(client(), waited, lacks_all), expected);
    }
    let late = run(client(), 4000, |_, view| view.record = None);
    assert_eq!(
        late, "FindNode 0, Read 0, Refuse 500",
        "a read gets some time"
    );
}

#[test]
fn viewer_resumes_without_a_read_unless_it_was_promoted() {
    let viewer = || Client {
        is_viewer: true,
        ..client()
    };
    let unlogged = run(viewer(), 0, |_, view| view.record = None);
    assert_eq!(unlogged, "FindNode 0, ResumeViewer 0, Read 0, Refuse 3000");
    assert_eq!(run(viewer(), 0, |_, _| {}), "FindNode 0, Adopt 0");
}

#[test]
fn reattached_socket_waits_for_the_move_and_adopts_nothing() {
    let socket = || Client {
        reattaches: true,
        ..client()
    };
    assert_eq!(run(socket(), 0, |_, _| {}), "FindNode 0, Refuse 500");
    let moves: Change = |at, view| {
        if at >= 30 {
            set_home(view, Home::Here, false);
            view.has_session = true;
        }
    };
    assert_eq!(run(socket(), 0, moves), "FindNode 0, Continue 30");
}

#[test]
fn client_of_a_large_meeting_waits_for_its_standby() {
    for (tracks, expected) in [(31, "FindNode 0, Adopt 0"), (32, "FindNode 80, Adopt 80")] {
        let mut state = State::default();
        let nodes = (1..=3).map(|id| Command::PutNode(fixture::as_standby(fixture::node(id))));
        let tracks = (0..tracks).map(|number| fixture::track(&format!("TR_{number}")));
        let publications = tracks.map(|track| fixture::publish("r", "a", track));
        for command in nodes
            .chain([fixture::join("r", "a", 1)])
            .chain(publications)
        {
            let entry = LoggedCommand {
                at: UnixMillis(1),
                request: RequestId(u128::from(state.revision.0) + 1),
                command,
                origin: None,
            };
            state.apply(&entry).result.expect("accepted");
        }
        let steps = run_in(state, client(), 0, |at, view| {
            let home = if at < 80 {
                Home::Unreachable
            } else {
                Home::Responds
            };
            set_home(view, home, false);
        });
        assert_eq!(steps, expected);
    }
}
