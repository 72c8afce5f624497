//! Renders admin responses for `--json`.
//!
//! The output is not ProtoJSON: 64-bit integers are numbers, absent fields are `null`, and enum values
//! are short lowercase names. [`render`] derives it from the descriptors of `admin.proto`.

use std::sync::LazyLock;

use flotilla_node::api::admin::proto::event::What;
use flotilla_node::api::admin::proto::watch_response::Message;
use flotilla_node::api::admin::{DESCRIPTORS, proto};
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, ReflectMessage as _, Value as Field};
use serde_json::{Map, Value, json};

use super::client::{List, StatusView};

/// Shortens a protobuf enum name, for example `GROUP_ROLE_LEADER` to `leader`.
pub(super) fn name(full: &str, prefix: &str) -> String {
    full.strip_prefix(prefix).unwrap_or(full).to_lowercase()
}

pub(super) fn status(view: &StatusView) -> Value {
    let group = view.group();
    let index = |id: Option<proto::LogId>| id.map(|id| id.index);
    let term = |id: Option<proto::LogId>| id.map(|id| id.term);
    let members: Vec<Value> = group
        .members
        .iter()
        .map(|member| {
            let node = view.nodes.iter().find(|node| node.id == member.node);
            json!({
                "node": member.node,
                "role": role(member),
                "leader": group.leader == Some(member.node),
                "cluster_address": member.address,
                "matched": index(member.matched),
                "lag": member.lag,
                "silent_ms": member.silent_ms,
                "state": node.map(|node| name(node.state().as_str_name(), "NODE_STATE_")),
                "drained": node.is_some_and(|node| node.drained),
                "drain_waits_for": node.map_or(&[][..], |node| &node.drain_waits_for),
                "pressure": node.map(pressure),
                "version": node.map(|node| node.version.clone()),
            })
        })
        .collect();
    let asked = view.status.position.map(|position| position.node);
    json!({
        "health": name(view.status.health().as_str_name(), "HEALTH_"),
        "problems": view.status.problems,
        "certificate": view.status.certificate.as_ref().map(|one| render("Certificate", one)),
        "cluster": group.cluster,
        "group": group.group,
        "node": asked,
        "role": name(group.role().as_str_name(), "GROUP_ROLE_"),
        "leader": group.leader,
        "term": group.term,
        "last_log": group.last_log_index,
        "committed": index(group.committed),
        "applied": index(group.applied),
        "snapshot": index(group.snapshot),
        "purged": index(group.purged),
        "terms": {
            "committed": term(group.committed),
            "applied": term(group.applied),
            "snapshot": term(group.snapshot),
        },
        "waiting": group.waiting,
        "quorum_silent_ms": group.quorum_silent_ms,
        "fault": (!group.fault.is_empty()).then_some(&group.fault),
        "nodes": members,
        "position": position(view.status.position),
    })
}

fn pressure(node: &proto::Node) -> Value {
    let fields = |one: &proto::Pressure| json!({ "percent": one.percent, "cause": one.cause, "sick": one.sick });
    node.pressure.as_ref().map_or(Value::Null, fields)
}

/// Returns `voter` or `learner`.
pub(super) fn role(member: &proto::Member) -> &'static str {
    if member.voter { "voter" } else { "learner" }
}

pub(super) fn nodes(response: &proto::ListNodesResponse) -> Value {
    render("ListNodesResponse", response)
}

pub(super) fn takeovers(list: &List<proto::Takeover>) -> Value {
    json!({
        "takeovers": render_all("Takeover", &list.entries),
        "position": position(list.position),
    })
}

pub(super) fn webhooks(list: &List<proto::UndeliveredWebhook>) -> Value {
    json!({
        "events": render_all("UndeliveredWebhook", &list.entries),
        "position": position(list.position),
    })
}

pub(super) fn resent(response: &proto::ResendWebhooksResponse) -> Value {
    render("ResendWebhooksResponse", response)
}

pub(super) fn rooms(rooms: &[proto::Room], at: Option<proto::Position>) -> Value {
    json!({
        "rooms": render_all("Room", rooms),
        "position": position(at),
    })
}

pub(super) fn whole_room(
    shown: &proto::Room,
    participants: &List<proto::Participant>,
    tracks: &List<proto::Track>,
    at: Option<proto::Position>,
) -> Value {
    let routes: Vec<Value> = tracks
        .entries
        .iter()
        .flat_map(|track| &track.routes)
        .map(|route| render("Route", route))
        .collect();
    json!({
        "room": render("Room", shown),
        "participants": render_all("Participant", &participants.entries),
        "tracks": render_all("Track", &tracks.entries),
        "routes": routes,
        "position": position(at),
    })
}

pub(super) fn participants(list: &List<proto::Participant>) -> Value {
    json!({
        "participants": render_all("Participant", &list.entries),
        "room_version": list.room_version,
        "position": position(list.position),
    })
}

pub(super) fn tracks(list: &List<proto::Track>) -> Value {
    json!({
        "tracks": render_all("Track", &list.entries),
        "room_version": list.room_version,
        "position": position(list.position),
    })
}

pub(super) fn routes(list: &List<proto::Route>, audience: &[proto::AudienceNode]) -> Value {
    json!({
        "audience": render_all("AudienceNode", audience),
        "routes": render_all("Route", &list.entries),
        "room_version": (list.room_version > 0).then_some(list.room_version),
        "position": position(list.position),
    })
}

pub(super) fn regions(response: &proto::ListRegionsResponse) -> Value {
    render("ListRegionsResponse", response)
}

pub(super) fn region_status(status: proto::RegionStatus) -> String {
    name(status.as_str_name(), "REGION_STATUS_")
}

pub(super) fn hash(response: &proto::GetStateHashResponse) -> Value {
    let at = response.position.unwrap_or_default();
    json!({
        "node": at.node,
        "applied": at.log_index,
        "revision": at.revision,
        "state_hash": response.state_hash,
        "position": position(response.position),
    })
}

pub(super) fn snapshot(response: &proto::TriggerSnapshotResponse) -> Value {
    json!({
        "snapshot": response.snapshot.map(|snapshot| snapshot.index),
        "purged": response.purged.map(|purged| purged.index),
        "position": position(response.position),
    })
}

pub(super) fn leader(response: &proto::TransferLeaderResponse) -> Value {
    render("TransferLeaderResponse", response)
}

pub(super) fn removed(response: &proto::RemoveNodeResponse) -> Value {
    render("RemoveNodeResponse", response)
}

pub(super) fn done(at: Option<proto::Position>, room_version: Option<u64>) -> Value {
    json!({
        "room_version": room_version,
        "position": position(at),
    })
}

/// Renders one message of `flotilla admin watch` as JSON.
pub(super) fn message(message: &Message) -> Value {
    match message {
        Message::Snapshot(snapshot) => json!({
            "snapshot": {
                "nodes": render_all("Node", &snapshot.nodes),
                "rooms": render_all("Room", &snapshot.rooms),
                "participants": render_all("Participant", &snapshot.participants),
                "tracks": render_all("Track", &snapshot.tracks),
                "more": snapshot.more,
            },
            "position": position(snapshot.position),
        }),
        Message::Change(change) => json!({
            "events": change.events.iter().map(event).collect::<Vec<_>>(),
            "position": position(change.position),
        }),
        Message::Progress(progress) => json!({
            "progress": {},
            "position": position(progress.position),
        }),
    }
}

fn event(event: &proto::Event) -> Value {
    let kind = event.what.as_ref().map_or("unknown", kind);
    let what = match &event.what {
        Some(What::NodeRemoved(id)) => json!({ "id": id }),
        Some(What::SubscriptionsChanged(identity)) => json!({ "identity": identity }),
        _ => render("Event", event)[kind].take(),
    };
    let mut object = Map::new();
    object.insert("event".to_owned(), kind.into());
    if !event.room.is_empty() {
        object.insert("room".to_owned(), event.room.as_str().into());
        object.insert("room_version".to_owned(), event.room_version.into());
    }
    object.insert("what".to_owned(), what);
    Value::Object(object)
}

/// Returns the event's field name in `admin.proto`.
pub(super) fn kind(what: &What) -> &'static str {
    match what {
        What::NodeChanged(_) => "node_changed",
        What::NodeRemoved(_) => "node_removed",
        What::RoomCreated(_) => "room_created",
        What::RoomUpdated(_) => "room_updated",
        What::RoomClosed(_) => "room_closed",
        What::ParticipantJoined(_) => "participant_joined",
        What::ParticipantUpdated(_) => "participant_updated",
        What::ParticipantLeft(_) => "participant_left",
        What::ParticipantMoved(_) => "participant_moved",
        What::TrackPublished(_) => "track_published",
        What::TrackUpdated(_) => "track_updated",
        What::TrackUnpublished(_) => "track_unpublished",
        What::SubscriptionsChanged(_) => "subscriptions_changed",
        What::SubscriptionPermissionChanged(_) => "subscription_permission_changed",
        What::RoutesChanged(_) => "routes_changed",
    }
}

fn position(position: Option<proto::Position>) -> Value {
    position.map(|it| render("Position", &it)).into()
}

pub(super) fn render_all(name: &str, messages: &[impl prost::Message]) -> Value {
    messages.iter().map(|it| render(name, it)).collect()
}

/// Renders a message whose type has the given `name` in `admin.proto`.
pub(super) fn render(name: &str, message: &impl prost::Message) -> Value {
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("valid descriptors"));
    let descriptor = POOL.get_message_by_name(&format!("flotilla.admin.v1.{name}"));
    let mut dynamic = DynamicMessage::new(descriptor.expect("a message of admin.proto"));
    dynamic.transcode_from(message).expect("a matching type");
    render_message(&dynamic)
}

fn render_message(message: &DynamicMessage) -> Value {
    let descriptor = message.descriptor();
    let mut object = Map::new();
    for field in descriptor.fields() {
        let is_set = message.has_field(&field) || !field.supports_presence();
        let value = is_set.then(|| render_field(&message.get_field(&field), &field.kind()));
        object.insert(field.name().to_owned(), value.into());
    }
    match descriptor.name() {
        "Node" => {
            object["boot"] = object["boot"]
                .as_u64()
                .map(|id| format!("{id:016x}"))
                .into()
        }
        "Takeover" if object["adoption"] == "" => object["adoption"] = Value::Null,
        "Participant" => {
            let client = json!({
                "sdk": object.remove("client_sdk"),
                "version": object.remove("client_version"),
                "platform": object.remove("client_platform"),
                "single_peer_connection": object.remove("single_peer_connection"),
            });
            object.insert("client".to_owned(), client);
        }
        _ => {}
    }
    Value::Object(object)
}

fn render_field(value: &Field, kind: &Kind) -> Value {
    match value {
        Field::Bool(value) => json!(value),
        Field::I32(value) => json!(value),
        Field::I64(value) => json!(value),
        Field::U32(value) => json!(value),
        Field::U64(value) => json!(value),
        Field::F32(value) => json!(value),
        Field::F64(value) => json!(value),
        Field::String(value) => json!(value),
        Field::Bytes(value) => json!(value[..]),
        Field::EnumNumber(number) => enum_name(*number, kind).into(),
        Field::Message(message) => render_message(message),
        Field::List(items) => {
            let is_known = |item: &&Field| match (item, kind) {
                (Field::EnumNumber(number), Kind::Enum(all)) => all.get_value(*number).is_some(),
                _ => true,
            };
            let known = items.iter().filter(is_known);
            known.map(|item| render_field(item, kind)).collect()
        }
        Field::Map(entries) => {
            let entry = kind.as_message().expect("a map has an entry type");
            let kind = entry.map_entry_value_field().kind();
            let pairs = entries.iter().map(|(key, value)| {
                let key = match render_field(&key.clone().into(), &kind) {
                    Value::String(text) => text,
                    number => number.to_string(),
                };
                (key, render_field(value, &kind))
            });
            pairs.collect()
        }
    }
}

/// Returns an enum value's name without the prefix of its type. Unknown numbers map to the default.
fn enum_name(number: i32, kind: &Kind) -> Option<String> {
    let values = kind.as_enum()?;
    let default = values.default_value();
    let prefix = default.name().trim_end_matches(|letter| letter != '_');
    let value = values.get_value(number);
    Some(name(value.as_ref().unwrap_or(&default).name(), prefix))
}
