//! `flotilla history`: finds past calls, prints a project's usage, and erases people.

use anyhow::Context as _;
use clap::{ArgGroup, Args, Subcommand};
use flotilla_history::time;
use flotilla_node::api::admin::proto;
use serde_json::Value;

use super::client::Client;
use super::{PortArgs, json, participant, table};

/// Find running and ended calls, print a project's usage, or erase a person.
#[derive(Args)]
pub(crate) struct HistoryArgs {
    #[command(flatten)]
    port: PortArgs,
    /// Name or id of the project. By default the token's project, or else `default`.
    #[arg(long, global = true)]
    project: Option<String>,
    #[command(subcommand)]
    command: HistoryCommand,
}

#[derive(Subcommand)]
enum HistoryCommand {
    /// List sessions, newest first. A session is one life of a room.
    Sessions {
        /// Only those with this participant.
        #[arg(long, value_parser = not_empty)]
        identity: Option<String>,
        /// Only those of the room with exactly this name.
        #[arg(long, value_parser = not_empty)]
        room: Option<String>,
        /// Only those that ran at or after this time: RFC 3339, a day in UTC, or an age such as `24h`.
        #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_time(text, 0))]
        since: Option<u64>,
        /// Only those that ran at or before this time. A day counts whole.
        #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_time(text, time::DAY_MS - 1))]
        until: Option<u64>,
        /// The maximum number of sessions.
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
    },
    /// Show a session with its diagnosis, participants, hops and events.
    Show {
        /// The room's sid.
        session: String,
    },
    /// Print what the agents of a session have heard and said, and why their slow turns were slow.
    Transcript {
        /// The room's sid.
        session: String,
    },
    /// Print connection time, bytes and sessions for each day in UTC.
    Usage {
        /// The first day, as YYYY-MM-DD. By default, 29 days before the last.
        #[arg(long, value_name = "DAY")]
        from: Option<String>,
        /// The last day. By default today.
        #[arg(long, value_name = "DAY")]
        to: Option<String>,
        /// Print CSV.
        #[arg(long, conflicts_with = "json")]
        csv: bool,
    },
    /// Erase a person or a session in all regions. Usage stays.
    #[command(group = ArgGroup::new("subject").required(true))]
    Erase {
        /// The person's identity.
        #[arg(long, group = "subject", value_parser = not_empty)]
        identity: Option<String>,
        /// The room's sid.
        #[arg(long, group = "subject", value_parser = not_empty)]
        session: Option<String>,
        /// Wait until no file of a reachable node has it. Otherwise that takes up to an hour.
        #[arg(long)]
        wait: bool,
    },
}

/// An empty value, as from an unset variable, must not mean all.
fn not_empty(text: &str) -> Result<String, &'static str> {
    (!text.is_empty())
        .then(|| text.to_owned())
        .ok_or("it is empty")
}

/// A day means the time `into_day` after its start.
fn parse_time(text: &str, into_day: u64) -> Result<u64, &'static str> {
    let age = || Some(flotilla_config::parse_duration(text)?.as_millis() as u64);
    let at = time::parse(text).or_else(|| Some(time::parse_day(text)? + into_day));
    let at = at.or_else(|| Some(flotilla_node::clock::wall_clock_ms().saturating_sub(age()?)));
    // 0 would leave the range open.
    at.map(|at| at.max(1))
        .ok_or("write 2027-01-31T09:00:00Z, 2027-01-31, or an age such as 90m or 7d")
}

/// Runs a history subcommand.
///
/// # Errors
/// Fails if the node is unreachable or returns an error.
pub(crate) async fn run(
    HistoryArgs {
        port,
        project,
        command,
    }: HistoryArgs,
) -> anyhow::Result<()> {
    let client = port.connect(project.as_deref()).await?;
    port.print(match command {
        HistoryCommand::Sessions {
            identity,
            room,
            since,
            until,
            limit,
        } => {
            anyhow::ensure!(
                since <= until.or(since),
                "--since must not be after --until"
            );
            let request = proto::ListSessionsRequest {
                identity: identity.unwrap_or_default(),
                room: room.unwrap_or_default(),
                since_ms: since.unwrap_or(0),
                until_ms: until.unwrap_or(0),
                page: None,
            };
            sessions(&client, request, limit).await?
        }
        HistoryCommand::Show { session } => show(&client, session).await?,
        HistoryCommand::Transcript { session } => {
            let request = proto::GetConversationRequest {
                session_id: session,
            };
            let call = client.call(request, async |mut to, request| {
                to.get_conversation(request).await
            });
            transcript(&call.await?)
        }
        HistoryCommand::Usage { from, to, csv } => {
            let request = proto::GetUsageRequest {
                from: from.unwrap_or_default(),
                to: to.unwrap_or_default(),
                csv,
            };
            usage(
                &client
                    .call(request, async |mut to, request| to.get_usage(request).await)
                    .await?,
            )
        }
        HistoryCommand::Erase {
            identity,
            session,
            wait,
        } => {
            let request = proto::EraseRequest {
                identity: identity.unwrap_or_default(),
                session_id: session.unwrap_or_default(),
                wait,
            };
            erased(
                &client
                    .call(request, async |mut to, request| to.erase(request).await)
                    .await?,
                wait,
            )
        }
    })
}

fn page(token: String, size: u32) -> Option<proto::Page> {
    Some(proto::Page {
        token,
        size,
        search: String::new(),
    })
}

fn clock(at_ms: u64) -> String {
    time::format(at_ms)[..19].replace('T', " ")
}

fn gaps(gaps: &[proto::Gap]) -> String {
    let line = |gap: &proto::Gap| {
        format!(
            "Gap from {} to {}: {}.\n",
            clock(gap.start_ms),
            clock(gap.end_ms),
            gap.reason
        )
    };
    gaps.iter().map(line).collect()
}

fn summary(sessions: &[proto::Session]) -> String {
    let header = [
        "session",
        "room",
        "started (UTC)",
        "ended",
        "participants",
        "connection seconds",
        "bytes in",
        "bytes out",
    ];
    let cells = |one: &proto::Session| {
        [
            one.id.clone(),
            table::sanitize(&one.room),
            clock(one.started_at_ms),
            one.ended_at_ms.map_or("running".to_owned(), clock),
            one.participants.to_string(),
            one.connection_seconds.to_string(),
            one.bytes_in.to_string(),
            one.bytes_out.to_string(),
        ]
    };
    table::list(
        header,
        sessions.iter().map(cells),
        "No sessions. --project chooses another project.",
    )
}

async fn sessions(
    client: &Client,
    request: proto::ListSessionsRequest,
    limit: u32,
) -> anyhow::Result<(Value, String)> {
    let mut all = proto::ListSessionsResponse::default();
    loop {
        let request = proto::ListSessionsRequest {
            page: page(all.next_page_token, limit - all.sessions.len() as u32),
            ..request.clone()
        };
        let mut part = client
            .call(request, async |mut to, request| {
                to.list_sessions(request).await
            })
            .await?;
        all.sessions.append(&mut part.sessions);
        part.sessions = all.sessions;
        all = part;
        if all.next_page_token.is_empty() || all.sessions.len() >= limit as usize {
            break;
        }
    }
    let more = if all.next_page_token.is_empty() {
        ""
    } else {
        "There are more: raise --limit.\n"
    };
    Ok((
        json::render("ListSessionsResponse", &all),
        summary(&all.sessions) + more + &gaps(&all.gaps),
    ))
}

async fn show(client: &Client, session_id: String) -> anyhow::Result<(Value, String)> {
    let request = proto::GetSessionRequest { session_id };
    let call = client
        .call(request, async |mut to, request| {
            to.get_session(request).await
        })
        .await?;
    let session = call
        .session
        .as_ref()
        .context("the response has no session")?;
    let participants = super::client::pages(async |page| {
        let request = proto::ListSessionParticipantsRequest {
            session_id: session.id.clone(),
            page,
        };
        let part = client
            .call(request, async |mut to, request| {
                to.list_session_participants(request).await
            })
            .await?;
        Ok((part.participants, part.next_page_token))
    });
    let participants = participants.await?;
    let events = super::client::pages(async |page| {
        let request = proto::ListSessionEventsRequest {
            session_id: session.id.clone(),
            page,
            participant_sids: Vec::new(),
        };
        let part = client
            .call(request, async |mut to, request| {
                to.list_session_events(request).await
            })
            .await?;
        Ok((part.events, part.next_page_token))
    });
    let events = events.await?;
    let mut json = json::render("GetSessionResponse", &call);
    json["participants"] = json::render_all("SessionParticipant", &participants);
    json["events"] = json::render_all("SessionEvent", &events);

    let stay = |one: &proto::SessionParticipant| {
        [
            table::sanitize(&one.identity),
            one.sid.clone(),
            one.kind.clone(),
            table::sanitize(format!("{} {}", one.sdk, one.sdk_version).trim()),
            one.path.clone(),
            clock(one.joined_at_ms),
            one.left_at_ms.map_or("present".to_owned(), clock),
            one.diagnosis.clone(),
        ]
    };
    let event = |one: &proto::SessionEvent| {
        [
            clock(one.at_ms),
            one.r#type.clone(),
            table::sanitize(&one.identity),
            one.text.clone(),
        ]
    };
    let header = [
        "identity",
        "sid",
        "kind",
        "SDK",
        "path",
        "joined",
        "left",
        "diagnosis",
    ];
    let parts = [
        call.diagnosis.replace(char::is_control, "\u{fffd}") + "\n" + &gaps(&call.gaps),
        summary(std::slice::from_ref(session)),
        table::list(header, participants.iter().map(stay), "No participants."),
        participant::totals(&Vec::from_iter(
            participants.iter().flat_map(|one| one.hops.clone()),
        )),
        table::list(
            ["time (UTC)", "event", "identity", "details"],
            events.iter().map(event),
            "",
        ),
    ];
    Ok((json, parts.join("\n")))
}

fn transcript(all: &proto::GetConversationResponse) -> (Value, String) {
    let items = all.items.iter().map(|one| {
        let text = [&*one.name, &one.text].join(" ");
        (one.at_ms, one.kind.replace('_', " "), text)
    });
    let slow = all.turns.iter().filter(|one| !one.sentence.is_empty());
    let slow = slow.map(|one| (one.start_ms, "slow turn".to_owned(), one.sentence.clone()));
    let mut lines = Vec::from_iter(items.chain(slow));
    lines.sort_by_key(|(at, ..)| *at);
    let line = |(at, kind, text): &(u64, String, String)| {
        format!(
            "{}  {kind:12}  {}\n",
            clock(*at),
            text.trim().replace(char::is_control, " ")
        )
    };
    let text = match (lines.is_empty(), all.is_recorded) {
        (false, _) => lines.iter().map(line).collect(),
        (true, true) => "The session has no conversation. The recording was off then, the agent lacked LIVEKIT_OBSERVABILITY_URL, or a participant is erased.\n".to_owned(),
        (true, false) => {
            "This project stores no uploads of agents: turn on its user data recording.\n"
                .to_owned()
        }
    };
    (
        json::render("GetConversationResponse", all),
        text + &gaps(&all.gaps),
    )
}

fn usage(usage: &proto::GetUsageResponse) -> (Value, String) {
    let cells = |day: &str, figures: [u64; 4]| {
        let [seconds, bytes_in, bytes_out, sessions] = figures.map(|one| one.to_string());
        [day.to_owned(), seconds, bytes_in, bytes_out, sessions]
    };
    let days = (usage.days.iter()).map(|day| {
        cells(
            &day.day,
            [
                day.connection_seconds,
                day.bytes_in,
                day.bytes_out,
                day.sessions,
            ],
        )
    });
    let total = cells(
        "total",
        [
            usage.connection_seconds,
            usage.bytes_in,
            usage.bytes_out,
            usage.sessions,
        ],
    );
    let header = [
        "day (UTC)",
        "connection seconds",
        "bytes in",
        "bytes out",
        "sessions",
    ];
    let text = match &usage.csv {
        Some(csv) => {
            eprint!("{}", gaps(&usage.gaps));
            csv.clone()
        }
        None => table::list(header, days.chain([total]), "") + &gaps(&usage.gaps),
    };
    (json::render("GetUsageResponse", usage), text)
}

fn erased(response: &proto::EraseResponse, has_waited: bool) -> (Value, String) {
    let pending = Vec::from_iter(response.pending_nodes.iter().map(ToString::to_string)).join(", ");
    let files = match (has_waited, pending.as_str()) {
        (false, _) => "The nodes rewrite their files within an hour.".to_owned(),
        (true, "") => "All nodes have rewritten their files.".to_owned(),
        (true, nodes) => format!(
            "These nodes have not rewritten their files yet, and do so when they can: {nodes}."
        ),
    };
    let count = response.sessions;
    let first = match count {
        0 => format!(
            "No session of this project has it. Unless it was erased before, check the spelling and --project.\nThe erasure is recorded anyway. {files}\n"
        ),
        1 => format!("Erased from 1 session. {files}\n"),
        _ => format!("Erased from {count} sessions. {files}\n"),
    };
    let text = response
        .remains
        .iter()
        .fold(first, |text, line| text + line + "\n");
    (json::render("EraseResponse", response), text)
}
