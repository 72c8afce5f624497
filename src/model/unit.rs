//! Quantities with their unit in the type, shared by the cores.

use minicbor::{Decode, Encode};

/// Bits per second.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Bitrate(pub u64);

/// Pixels.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug, Default)]
pub struct Size {
    /// Width in pixels.
    #[n(0)]
    pub width: u32,
    /// Height in pixels.
    #[n(1)]
    pub height: u32,
}
