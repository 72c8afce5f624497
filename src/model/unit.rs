//! Unit newtypes shared by the sans-IO crates.

use minicbor::{Decode, Encode};

/// Bits per second.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Bitrate(pub u64);

/// A video resolution.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Debug, Default)]
pub struct Size {
    /// Width in pixels.
    #[n(0)]
    pub width: u32,
    /// Height in pixels.
    #[n(1)]
    pub height: u32,
}
