//! Test records and commands for all crates, behind the feature `fixture`.
//!
//! Each function returns a minimal valid value. A test overrides the fields that it needs:
//!
//! ```
//! use flotilla_model::cluster::Node;
//! use flotilla_model::fixture::node;
//! use flotilla_model::id::BootId;
//!
//! let restarted = Node { boot: BootId(2), ..node(1) };
//! ```

pub mod services;

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::{Formats, Node, NodeState};
use crate::command::{Command, CreateRoom, Join};
use crate::id::{BootId, NodeId, Region, UnixMillis};
use crate::participant::{Client, LeaveReason};
use crate::permission::Permission;
use crate::room::RoomOptions;
use crate::track::{Encryption, Kind, Source, Track};
use crate::unit::Size;

/// Returns a serving node with boot id 1.
#[must_use]
pub fn node(id: u64) -> Node {
    Node {
        id: NodeId(id),
        region: Region::from("here"),
        boot: BootId(1),
        cluster_address: format!("node{id}:7890"),
        admin_address: format!("node{id}:7891"),
        client_url: format!("http://node{id}:7880"),
        relay_addresses: vec![([10, 0, 0, id as u8], 7882).into()],
        capacity: 0,
        state: NodeState::Serving,
        version: "0.1.0".to_owned(),
        formats: Formats {
            log: crate::encoding::VERSION,
            mesh: 7,
        },
        returns: 0,
        standby_addresses: Vec::new(),
        zone: None,
        voting: None,
    }
}

/// The permissions of a usual participant: subscribe, publish, send data, update its own metadata.
#[must_use]
pub fn permission() -> Permission {
    Permission {
        can_subscribe: true,
        can_publish: true,
        can_publish_data: true,
        can_publish_sources: BTreeSet::new(),
        hidden: false,
        recorder: false,
        can_update_metadata: true,
        agent: false,
        can_subscribe_metrics: false,
        can_manage_agent_session: None,
    }
}

/// Returns the parameters for a room with the sid `RM_{room}`.
#[must_use]
pub fn create(room: &str) -> CreateRoom {
    CreateRoom {
        name: room.into(),
        sid: format!("RM_{room}").into(),
        options: RoomOptions::default(),
        metadata: String::new(),
    }
}

/// Returns a join at node `home` with the sid `PA_{identity}`. The join creates the room if needed.
#[must_use]
pub fn join_of(room: &str, identity: &str, home: u64) -> Join {
    Join {
        room: room.into(),
        create: Some(create(room)),
        sid: format!("PA_{identity}").into(),
        identity: identity.into(),
        name: String::new(),
        metadata: String::new(),
        attributes: BTreeMap::new(),
        kind: 0,
        kind_details: Vec::new(),
        permission: permission(),
        token_issued_at: UnixMillis(500_000),
        auto_subscribe: true,
        client: Client::default(),
        home: NodeId(home),
        setup: None,
        owner: None,
        audience_after: None,
        is_spread: None,
    }
}

/// Returns the result of [`join_of`], wrapped in `Command::Join`.
#[must_use]
pub fn join(room: &str, identity: &str, home: u64) -> Command {
    Command::Join(Box::new(join_of(room, identity, home)))
}

/// Returns the `Leave` command for a participant that leaves voluntarily.
#[must_use]
pub fn leave(room: &str, identity: &str) -> Command {
    Command::Leave {
        room: room.into(),
        identity: identity.into(),
        sid: None,
        reason: LeaveReason::ClientInitiated,
        revoke_before: None,
        epoch: None,
    }
}

/// Returns a camera track that is visible to other participants and has no codecs.
#[must_use]
pub fn track(sid: &str) -> Track {
    Track {
        sid: sid.into(),
        kind: Kind::Video,
        name: String::new(),
        source: Source::Camera,
        muted: false,
        size: Size::default(),
        simulcast: false,
        disable_dtx: false,
        stereo: false,
        disable_red: false,
        encryption: Encryption::None,
        stream: String::new(),
        features: Vec::new(),
        backup_codec_policy: 0,
        codecs: Vec::new(),
        announced: true,
    }
}

/// Returns a command that publishes a track for a participant created by [`join`].
#[must_use]
pub fn publish(room: &str, identity: &str, track: Track) -> Command {
    Command::PublishTrack {
        room: room.into(),
        identity: identity.into(),
        sid: format!("PA_{identity}").into(),
        track: Box::new(track),
    }
}

/// Makes `node` offer a standby candidate.
#[must_use]
pub fn as_standby(mut node: Node) -> Node {
    let address = ([192, 0, 2, node.id.0 as u8], 7882).into();
    node.standby_addresses = vec![crate::cluster::ShardAddresses(vec![address])];
    node
}
