//! Turns RTP packets into Ogg, WebM and MP4 files, without I/O. `flotilla-node` supplies packets and time.
//!
//! ```text
//! RTP ─▶ jitter ─┬─▶ mixer ────────┬─▶ container ─▶ chunks of one part ─▶ Joiner ─▶ one file
//!                └─▶ depacketizer ─┘
//! ```
//! A *part* is what one node records. See `docs/adr/recording.md`.

mod container;
mod depacketizer;
mod jitter;
mod join;
mod mixer;
mod recorder;

pub use container::{Codec, Container, Edit, Format, FormatError};
pub use join::{ChunkName, Joiner};
pub use mixer::{AudioCodec, Side};
pub use recorder::{Chunk, Discards, Media, Recorder, Source};

#[cfg(test)]
mod tests;
