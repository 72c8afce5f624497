//! Consensus: Raft groups that store their log in `flotilla-storage` and apply it to
//! `flotilla-model`.
//!
//! Any node can propose a command, and followers forward it to the leader. Every node applies
//! committed commands in log order and publishes the changes on a change feed.
//!
//! A node runs the [`Group`] of its region. The group calls peers through [`Channels`] and serves
//! them through [`Groups::routes`]. Crates above this one do not use openraft directly.

mod appender;
mod autopilot;
mod blocking;
mod budget;
mod channels;
mod clock;
mod clock_step;
mod config;
mod connector;
mod demand;
mod envelope;
mod error;
mod expedite;
mod feed;
mod group;
mod groups;
mod incarnation;
pub mod interval;
mod leader_stream;
mod machine;
mod maintenance;
mod membership;
mod network;
mod pending;
mod proposer;
mod proto;
mod reader;
mod recovery;
mod scrub;
mod service;
mod status;
mod stop;
mod timers;
mod tls;
mod types;
mod verify;
mod weight;
#[cfg(feature = "fuzzing")]
mod wire;

pub use channels::{
    ByteStream, ChannelError, Channels, Connection, Dialer, Lane, STOP_GRACE, ServeError, Tunnel,
};
pub use clock::{Clock, wall};
pub use config::{GroupConfig, GroupId};
pub use error::{BootstrapError, ChangeError, JoinError, ProposeError, ReadError, StartError};
pub use feed::{Applied, Change, Feed, FeedError, HISTORY_MAX, Lagged};
pub use group::Group;
pub use groups::Groups;
pub use recovery::{Image, ImageOrigin, Objection, PendingRecovery};
pub use scrub::{CompactError, SCRUBBED};
pub use status::{MemberStatus, Position, Role, StateHash, Status};
pub use tls::{PeerChannel, RootKey, Tls};
pub use types::Member;
pub use verify::Mismatch;
#[cfg(feature = "fuzzing")]
pub use wire::check_wire;
