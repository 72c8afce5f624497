//! The emulated network: one namespace per node, and one for the harness and its clients.
//!
//! Each namespace has a TUN device. [`emulator`] routes packets between them and applies the
//! [`impairment`] of each directed link. A cut link drops packets silently, and a fault applies
//! from the next packet.

pub(crate) mod emulator;
pub(crate) mod impairment;
pub(crate) mod tun;

use std::net::Ipv4Addr;

/// A host in the emulated network: the last octet of its address in 10.79.0.0/24.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Host(pub(crate) u8);

impl Host {
    /// The harness, which calls the server API.
    pub(crate) const HARNESS: Self = Self(254);

    /// Returns the emulated host on which node `id` runs.
    pub(crate) fn node(id: u64) -> Self {
        Self(u8::try_from(id).unwrap_or(99))
    }

    /// Returns the emulated host of client `index`. Indices wrap at 150.
    pub(crate) fn client(index: usize) -> Self {
        Self(101 + u8::try_from(index % 150).unwrap_or(0))
    }

    /// Returns true if exactly one client uses this address, so that the address identifies the
    /// client.
    pub(crate) fn is_dedicated_client(self) -> bool {
        (101..=200).contains(&self.0)
    }

    /// Returns the host's IP address.
    pub(crate) fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 79, 0, self.0)
    }
}
