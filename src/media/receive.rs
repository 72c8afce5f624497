//! The RTP receive path.
//!
//! `demux` finds each packet's track and simulcast layer. `stream` drops duplicates and stores the
//! packet in a ring buffer for forwarding. `nack`, `keyframe` and `report` generate feedback for
//! the sender.

pub mod audio_level;
pub mod demux;
pub mod keyframe;
pub mod nack;
pub mod order;
pub mod rates;
pub mod report;
pub mod ring;
pub mod stream;
pub mod svc;
