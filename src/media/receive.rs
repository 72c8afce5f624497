//! The RTP receive path: deduplicates and stores packets, and generates feedback for their sender.
//!
//! ```text
//! router → demux (ssrc, mid, rid → layer) → stream → ring → forward
//!                                              └→ nack, keyframe, report → RTCP or relay feedback
//! ```

pub mod audio_level;
pub mod demux;
pub mod keyframe;
pub mod nack;
pub mod report;
pub mod ring;
pub mod stream;
