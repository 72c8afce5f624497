//! Renders admin responses as text tables.

use std::fmt::Write as _;
use std::time::{SystemTime, UNIX_EPOCH};

use comfy_table::{Table, presets};
use flotilla_node::api::admin::proto;
use flotilla_node::api::admin::proto::event::What;

use super::client::StatusView;
use super::json::{kind, name, region_status, role};

/// Maximum number of characters in a cell.
const CELL_MAX: usize = 48;

fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_HORIZONTAL_ONLY);
    table.set_header(header.iter().copied());
    table
}

pub(super) fn row(table: &mut Table, cells: Vec<String>) {
    table.add_row(cells.into_iter().map(|cell| sanitize(&cell)));
}

/// Renders a list, or says `nothing`. Unlike [`row`], it cuts no text, because ids and URLs get copied from it.
pub(super) fn list<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
    nothing: &str,
) -> String {
    let mut list = table(&header);
    list.add_rows(rows.map(|cells| cells.map(|cell| cell.replace(char::is_control, "\u{fffd}"))));
    print(&list, nothing)
}

fn print(table: &Table, nothing: &str) -> String {
    if table.is_empty() {
        format!("{nothing}\n")
    } else {
        format!("{table}\n")
    }
}

/// Replaces control characters and truncates long text, because table cells can contain untrusted
/// client input.
pub(super) fn sanitize(text: &str) -> String {
    let printable = |c: char| if c.is_control() { '\u{fffd}' } else { c };
    let mut shown: String = text.chars().take(CELL_MAX + 1).map(printable).collect();
    if shown.chars().count() > CELL_MAX {
        shown.pop();
        shown.pop();
        shown.push('…');
    }
    shown
}

/// Shows a value that the queried node may not know.
fn or_unknown<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "unknown".to_owned(), |value| value.to_string())
}

/// Shows a value that may not exist.
fn or_none<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "none".to_owned(), |value| value.to_string())
}

fn yes(value: bool) -> String {
    if value { "yes" } else { "" }.to_owned()
}

/// Formats the time elapsed since `at_ms`, in seconds, minutes, hours or days.
pub(super) fn ago(at_ms: u64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.map_or(0, |now| now.as_millis() as u64);
    let seconds = now.saturating_sub(at_ms) / 1000;
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

fn pressure(node: &proto::Node) -> String {
    match &node.pressure {
        Some(proto::Pressure { percent: 0, .. }) => "0 %".to_owned(),
        Some(proto::Pressure { percent, cause, .. }) => format!("{percent} % ({cause})"),
        None => String::new(),
    }
}

/// Describes the certificate that the cluster orders, without any failure.
pub(crate) fn describe_certificate(certificate: &proto::Certificate) -> String {
    let names = certificate.domains.join(", ");
    let [next, expiry] = [
        Some(certificate.next_order_at_ms),
        certificate.expires_at_ms,
    ]
    .map(|at| at.map(flotilla_history::time::format));
    match expiry.zip(next) {
        Some((expiry, next)) => format!(
            "the certificate for {names} is valid until {expiry}; the next order is at {next}"
        ),
        None => format!("there is no certificate for {names} yet"),
    }
}

pub(super) fn status(view: &StatusView) -> String {
    let group = view.group();
    let index = |id: Option<proto::LogId>| or_none(id.map(|id| id.index));
    let position = view.status.position.unwrap_or_default();
    let voters = group.members.iter().filter(|member| member.voter).count();
    let nodes = match group.members.len() {
        1 => "1 node, which votes".to_owned(),
        count => format!("{count} nodes, of which {voters} vote"),
    };
    let nodes = (view.status.health() == proto::Health::Healthy).then_some(nodes);
    let summary = Vec::from_iter(nodes.into_iter().chain(view.status.problems.clone()));
    let summary = summary.join("; ").replace(char::is_control, " ");
    let health = name(view.status.health().as_str_name(), "HEALTH_");
    let mut text = format!("{health}: {summary}\n\n");
    let mut line = |what: &str, value: &str| {
        let _ = writeln!(text, "{what:<10}{value}");
    };
    line("cluster", &sanitize(&group.cluster));
    line("group", &sanitize(&group.group));
    if let Some(certificate) = &view.status.certificate {
        line("tls", &describe_certificate(certificate));
    }
    let own = name(group.role().as_str_name(), "GROUP_ROLE_");
    line("queried", &format!("node {} ({own})", position.node));
    let leader = or_none(group.leader);
    line("leader", &format!("{leader}, term {}", group.term));
    line(
        "log",
        &format!(
            "last {}, committed {}, applied {}, snapshot {}, purged {}",
            or_none(group.last_log_index),
            index(group.committed),
            index(group.applied),
            index(group.snapshot),
            index(group.purged),
        ),
    );
    line("revision", &position.revision.to_string());
    if !group.fault.is_empty() {
        line("FAULT", &sanitize(&group.fault));
    }
    let mut table = table(&[
        "node",
        "role",
        "cluster port",
        "matched",
        "lag",
        "last contact",
        "state",
        "pressure",
        "version",
    ]);
    for member in &group.members {
        let node = view.nodes.iter().find(|node| node.id == member.node);
        let leads = group.leader == Some(member.node);
        row(
            &mut table,
            vec![
                member.node.to_string(),
                if leads { "leader" } else { role(member) }.to_owned(),
                member.address.clone(),
                or_unknown(member.matched.map(|id| id.index)),
                or_unknown(member.lag),
                match member.silent_ms {
                    None if leads => String::new(),
                    silent => or_unknown(silent.map(|ms| format!("{ms} ms ago"))),
                },
                or_unknown(node.map(node_state)),
                node.map(pressure).unwrap_or_default(),
                or_unknown(node.map(|node| node.version.clone())),
            ],
        );
    }
    text + &print(&table, "The node is in no cluster yet.") + &drains(&view.nodes)
}

fn node_state(node: &proto::Node) -> String {
    if node.drained {
        return "drained".to_owned();
    }
    name(node.state().as_str_name(), "NODE_STATE_")
}

/// Says what each draining node waits for.
fn drains(nodes: &[proto::Node]) -> String {
    let waiting = nodes.iter().filter(|node| !node.drain_waits_for.is_empty());
    let line = |node: &proto::Node| {
        let causes = node
            .drain_waits_for
            .join(", and for ")
            .replace(char::is_control, " ");
        format!(
            "Node {} is not safe to stop: its drain waits for {causes}.\n",
            node.id
        )
    };
    waiting.map(line).collect()
}

pub(super) fn takeovers(takeovers: &[proto::Takeover]) -> String {
    let mut table = table(&[
        "number",
        "room",
        "participant",
        "cause",
        "from",
        "to",
        "epoch",
        "detected",
        "decided",
        "adopted",
        "first packet",
    ]);
    // Show each takeover step as the delay since the step that it depends on.
    let after = |at: Option<u64>, before: Option<u64>| match (at, before) {
        (Some(at), Some(before)) => format!("+{} ms", at.saturating_sub(before)),
        _ => String::new(),
    };
    for takeover in takeovers {
        let decided = Some(takeover.decided_at_ms);
        row(
            &mut table,
            vec![
                takeover.number.to_string(),
                takeover.room.clone(),
                takeover.sid.clone(),
                takeover.cause.clone(),
                takeover.from.to_string(),
                takeover.to.to_string(),
                takeover.epoch.to_string(),
                after(takeover.detected_at_ms, takeover.heard_at_ms),
                after(decided, takeover.detected_at_ms),
                format!(
                    "{} {}",
                    after(takeover.adopted_at_ms, decided),
                    takeover.adoption
                ),
                after(takeover.first_packet_at_ms, decided),
            ],
        );
    }
    print(&table, "No takeover.")
}

pub(super) fn webhooks(events: &[proto::UndeliveredWebhook]) -> String {
    let mut table = table(&[
        "number", "id", "event", "room", "about", "url", "age", "state",
    ]);
    for event in events {
        let state = if event.refused {
            format!("refused: {}", event.reason)
        } else {
            "queued".to_owned()
        };
        row(
            &mut table,
            vec![
                event.number.to_string(),
                event.id.clone(),
                event.event.clone(),
                event.room.clone(),
                format!("{} {}", event.identity, event.subject)
                    .trim()
                    .to_owned(),
                event.url.clone(),
                ago(event.created_at_ms),
                state,
            ],
        );
    }
    print(&table, "No undelivered webhook events.")
}

pub(super) fn nodes(nodes: &[proto::Node]) -> String {
    let mut table = table(&[
        "node",
        "region",
        "zone",
        "may vote",
        "state",
        "pressure",
        "participants",
        "rooms",
        "clients",
        "cluster port",
        "admin port",
        "relays",
        "version",
    ]);
    for node in nodes {
        let capacity = match node.capacity {
            0 => String::new(),
            capacity => format!(" of {capacity}"),
        };
        row(
            &mut table,
            vec![
                node.id.to_string(),
                node.region.clone(),
                node.zone.clone(),
                if node.may_vote { "yes" } else { "no" }.to_owned(),
                node_state(node),
                pressure(node),
                format!("{}{capacity}", node.participants),
                node.rooms.to_string(),
                node.client_url.clone(),
                node.cluster_address.clone(),
                node.admin_address.clone(),
                node.relay_addresses
                    .chunk_by(String::eq)
                    .map(|same| &*same[0])
                    .collect::<Vec<_>>()
                    .join(" "),
                node.version.clone(),
            ],
        );
    }
    print(&table, "No node.") + &drains(nodes)
}

pub(super) fn rooms(rooms: &[proto::Room]) -> String {
    let has_regions = rooms.iter().any(|room| !room.holders.is_empty());
    let mut header = vec![
        "room",
        "sid",
        "version",
        "participants",
        "tracks",
        "relays",
        "node:participants",
        "age",
    ];
    if has_regions {
        header.extend(["holders", "copies"]);
    }
    let mut table = table(&header);
    for room in rooms {
        let mut cells = vec![
            room.name.clone(),
            room.sid.clone(),
            room.version.to_string(),
            room.participants.to_string(),
            room.tracks.to_string(),
            room.routes.to_string(),
            homes(room),
            ago(room.created_at_ms),
        ];
        if has_regions {
            cells.extend([room.holders.join(" "), room.copies.join(" ")]);
        }
        row(&mut table, cells);
    }
    print(&table, "No room.")
}

fn homes(room: &proto::Room) -> String {
    let mut homes: Vec<_> = room.homes.iter().collect();
    homes.sort();
    let homes = homes
        .into_iter()
        .map(|(node, count)| format!("{node}:{count}"));
    homes.collect::<Vec<_>>().join(" ")
}

pub(super) fn room(
    shown: &proto::Room,
    present: &[proto::Participant],
    published: &[proto::Track],
) -> String {
    let routed: Vec<proto::Route> = published
        .iter()
        .flat_map(|track| track.routes.iter().cloned())
        .collect();
    [
        rooms(std::slice::from_ref(shown)),
        participants(present),
        tracks(published),
        routes(&routed),
    ]
    .join("\n")
}

pub(super) fn participants(participants: &[proto::Participant]) -> String {
    let mut table = table(&[
        "identity", "name", "sid", "state", "node", "epoch", "path", "tracks", "client", "joined",
    ]);
    for participant in participants {
        let mut paths: Vec<_> = participant.paths.iter().map(|path| &*path.kind).collect();
        paths.dedup();
        row(
            &mut table,
            vec![
                participant.identity.clone(),
                participant.name.clone(),
                participant.sid.clone(),
                name(participant.state().as_str_name(), "PARTICIPANT_STATE_"),
                participant.home.to_string(),
                participant.epoch.to_string(),
                paths.join(", "),
                participant.tracks.len().to_string(),
                format!(
                    "{} {}",
                    participant.client_platform, participant.client_version
                ),
                ago(participant.joined_at_ms),
            ],
        );
    }
    print(&table, "No participant.")
}

pub(super) fn tracks(tracks: &[proto::Track]) -> String {
    let mut table = table(&[
        "track",
        "publisher",
        "kind",
        "source",
        "codec",
        "layers",
        "size",
        "muted",
        "node",
        "relayed to",
    ]);
    for track in tracks {
        let codecs: Vec<&str> = track
            .codecs
            .iter()
            .map(|codec| codec.mime.as_str())
            .collect();
        let layers = track.codecs.first().map_or(0, |codec| codec.layers.len());
        let to: Vec<String> = track
            .routes
            .iter()
            .map(|route| route.to.to_string())
            .collect();
        let size = match (track.width, track.height) {
            (0, 0) => String::new(),
            (width, height) => format!("{width}x{height}"),
        };
        row(
            &mut table,
            vec![
                track.sid.clone(),
                track.publisher.clone(),
                name(track.kind().as_str_name(), "TRACK_KIND_"),
                name(track.source().as_str_name(), "TRACK_SOURCE_"),
                codecs.join(" "),
                layers.to_string(),
                size,
                yes(track.muted),
                track.home.to_string(),
                to.join(" "),
            ],
        );
    }
    print(&table, "No track.")
}

pub(super) fn regions(response: &proto::ListRegionsResponse) -> String {
    let mut regions = table(&[
        "region",
        "status",
        "term",
        "node ids",
        "leader",
        "rooms",
        "participants",
        "backup",
        "copy",
        "round trip",
        "import lag",
        "export lag",
        "silent regions",
        "url",
    ]);
    let own = response.regions.iter().find(|region| region.own);
    for region in &response.regions {
        let is_silent = own.is_some_and(|own| own.silent.contains(&region.name));
        let round_trip = own.and_then(|own| own.round_trips_ms.get(&region.name));
        // A region has no round trip and no lag towards itself.
        let of_other = |value: Option<String>| {
            if region.own {
                value.unwrap_or_default()
            } else {
                or_unknown(value)
            }
        };
        let nodes: Vec<_> = region.nodes.iter().map(ToString::to_string).collect();
        let cells = vec![
            format!("{}{}", region.name, if region.own { " (here)" } else { "" }),
            region_status(region.status()) + if is_silent { " (silent)" } else { "" },
            region.term.to_string(),
            nodes.join(" "),
            or_unknown(region.leader),
            region.rooms.to_string(),
            region.participants.to_string(),
            match region.former_backup.as_str() {
                "" => region.backup.clone(),
                former => format!("{} (was {former})", region.backup),
            },
            match region.backup_state() {
                proto::BackupState::Unspecified => String::new(),
                state => name(state.as_str_name(), "BACKUP_STATE_"),
            },
            of_other(round_trip.map(|time| format!("{time} ms"))),
            of_other(region.import_lag.map(|lag| lag.to_string())),
            of_other(region.export_lag.map(|lag| lag.to_string())),
            region.silent.join(" "),
            region.url.clone(),
        ];
        row(&mut regions, cells);
    }
    let mut conflicts = table(&["room", "setting", "value that lost to a later write"]);
    for conflict in response.conflicts.iter().cloned() {
        row(
            &mut conflicts,
            vec![conflict.room, conflict.setting, conflict.value],
        );
    }
    print(&regions, "No regions.") + &print(&conflicts, "No conflicting writes.")
}

/// Formats a node ID, followed by its region if there is one.
pub(super) fn node_label(node: u64, region: &str) -> String {
    format!("{node} {region}").trim_end().to_owned()
}

pub(super) fn routes(routes: &[proto::Route]) -> String {
    let mut table = table(&[
        "room",
        "track",
        "publisher",
        "kind",
        "from",
        "to",
        "epoch",
        "active",
        "wanted",
        "packets",
        "repaired",
        "lost",
    ]);
    for route in routes {
        let live = route.live.as_ref();
        let count = |count: fn(&proto::RelayCounters) -> u64| or_unknown(live.map(count));
        row(
            &mut table,
            vec![
                route.room.clone(),
                route.track.clone(),
                route.publisher.clone(),
                name(route.kind().as_str_name(), "TRACK_KIND_"),
                node_label(route.from, &route.from_region),
                node_label(route.to, &route.to_region),
                route.epoch.to_string(),
                or_unknown(live.map(|live| if live.active { "yes" } else { "no" })),
                or_unknown(live.map(|live| name(live.wanted().as_str_name(), "QUALITY_"))),
                count(|live| live.packets),
                count(|live| live.packets_repaired),
                count(|live| live.packets_lost),
            ],
        );
    }
    print(&table, "No track is relayed between nodes.")
}

pub(super) fn hash(response: &proto::GetStateHashResponse) -> String {
    let at = response.position.unwrap_or_default();
    format!(
        "node {}  log index {}  revision {}  state hash {}\n",
        at.node, at.log_index, at.revision, response.state_hash
    )
}

pub(super) fn snapshot(snapshot: &proto::Snapshot) -> String {
    let at = snapshot.position.unwrap_or_default();
    let mut text = format!("at revision {}, log index {}\n", at.revision, at.log_index);
    if !snapshot.nodes.is_empty() {
        text += &nodes(&snapshot.nodes);
    }
    if !snapshot.rooms.is_empty() {
        text += &rooms(&snapshot.rooms);
    }
    if !snapshot.participants.is_empty() {
        text += &participants(&snapshot.participants);
    }
    if !snapshot.tracks.is_empty() {
        text += &tracks(&snapshot.tracks);
    }
    text
}

pub(super) fn change(change: &proto::Change) -> String {
    let at = change.position.unwrap_or_default();
    let mut text = String::new();
    for event in &change.events {
        let Some(what) = &event.what else { continue };
        let room = match event.room.as_str() {
            "" => "-".to_owned(),
            room => format!("{} v{}", sanitize(room), event.room_version),
        };
        let kind = kind(what).replace('_', " ");
        let detail = detail(what);
        let _ = writeln!(text, "{:>8}  {room:<24}  {kind:<22}  {detail}", at.revision);
    }
    text
}

fn detail(what: &What) -> String {
    match what {
        What::NodeChanged(node) => format!("{} {}", node.id, sanitize(&node.client_url)),
        What::NodeRemoved(id) => id.to_string(),
        What::RoomCreated(room) | What::RoomUpdated(room) | What::RoomClosed(room) => {
            sanitize(&room.sid)
        }
        What::ParticipantJoined(participant)
        | What::ParticipantUpdated(participant)
        | What::ParticipantMoved(participant) => format!(
            "{} {} on node {}",
            sanitize(&participant.identity),
            name(participant.state().as_str_name(), "PARTICIPANT_STATE_"),
            participant.home
        ),
        What::ParticipantLeft(left) => {
            let identity = left
                .participant
                .as_ref()
                .map(|left| sanitize(&left.identity));
            let reason = name(left.reason().as_str_name(), "LEAVE_REASON_");
            format!("{}: {reason}", identity.unwrap_or_default())
        }
        What::TrackPublished(track) | What::TrackUpdated(track) | What::TrackUnpublished(track) => {
            format!(
                "{} {} of {}{}",
                sanitize(&track.sid),
                name(track.source().as_str_name(), "TRACK_SOURCE_"),
                sanitize(&track.publisher),
                if track.muted { ", muted" } else { "" }
            )
        }
        What::SubscriptionsChanged(identity) => sanitize(identity),
        What::SubscriptionPermissionChanged(changed) => format!(
            "{} {} subscribe to {} of {}",
            sanitize(&changed.subscriber),
            if changed.allowed { "may" } else { "may not" },
            sanitize(&changed.track),
            sanitize(&changed.publisher)
        ),
        What::RoutesChanged(routes) => match routes.count {
            0 => "none".to_owned(),
            _ if routes.routes.is_empty() => format!("{} relays", routes.count),
            _ => routes
                .routes
                .iter()
                .map(|route| format!("{} {}>{}", sanitize(&route.track), route.from, route.to))
                .collect::<Vec<_>>()
                .join(", "),
        },
    }
}
