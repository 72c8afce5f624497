//! What nodes tell each other about viewers, which are not in the Raft log.
//!
//! [`reports`] gives every node the room's count, and settles duplicate identities and the chat
//! rate. [`webhooks`] queues the viewers' events, and copies them to a standby. The hub of
//! `flotilla-node` drives both. See `docs/audience.md`.

pub mod reports;
pub mod webhooks;

use flotilla_model::encoding::digest;
pub use flotilla_model::holders::IdentityHash;
use flotilla_model::id::{RoomName, UnixMillis};
use flotilla_model::participant::Participant;

/// A viewer's join or resume on a node. Of two arrivals with one identity, the greater stays.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Arrival {
    /// The viewer's room and identity.
    pub identity: IdentityHash,
    /// Time of the join.
    pub joined_at: UnixMillis,
    /// The first 64 bits of the SHA-256 of the viewer's sid.
    pub session: u64,
    /// Time of the join, or of the resume on this node.
    pub arrived_at: UnixMillis,
}

impl Arrival {
    /// Describes a viewer that arrives on this node at time `at`.
    #[must_use]
    pub fn of(room: &RoomName, viewer: &Participant, at: UnixMillis) -> Self {
        Self {
            identity: IdentityHash::of(room, &viewer.identity),
            joined_at: viewer.joined_at,
            session: digest(&viewer.sid),
            arrived_at: at,
        }
    }
}
