//! Credentials in the replicated state: stream keys, SIP passwords and the keys of object stores.
//!
//! `flotilla-signal` seals them before a proposal, and the state machine never opens them. After a change of
//! the cluster secret, a node replaces each with [`crate::command::Command::Reseal`].

use std::fmt;

use minicbor::{Decode, Encode};

use crate::catalog::EntryKey;
use crate::id::RoomName;

/// A protobuf message, encrypted with a key that derives from the cluster secret. Empty in a tombstone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Default)]
#[cbor(transparent)]
pub struct Sealed(#[cbor(n(0), tag(17), with = "minicbor::bytes")] pub Vec<u8>);

impl fmt::Debug for Sealed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sealed({} bytes)", self.0.len())
    }
}

/// The record that contains a [`Sealed`] value.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub enum Container {
    /// A catalog entry.
    #[cbor(n(0), tag(17))]
    Entry(#[cbor(n(0), tag(17))] EntryKey),
    /// A room with automatic egress.
    #[cbor(n(1), tag(17))]
    Room(#[cbor(n(0), tag(17))] RoomName),
    /// A recording.
    #[cbor(n(2), tag(17))]
    Operation(#[cbor(n(0), tag(17))] crate::id::EntryId),
}

/// Replaces a sealed value by the same content under another key.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Reseal {
    /// Where the value is.
    #[cbor(n(0), tag(17))]
    pub container: Container,
    /// The expected value. Any other stays as it is.
    #[cbor(n(1), tag(17))]
    pub old: Sealed,
    /// The value under the current key.
    #[cbor(n(2), tag(17))]
    pub new: Sealed,
}
