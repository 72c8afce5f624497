//! Parses RTP and RTCP without copying, and writes them into the caller's buffer.
//!
//! This module is independent of tracks and peer connections. It follows RFC 3550, 3551, 4585,
//! 4588, 5104, 6464, 8285 and the drafts for REMB and transport-wide congestion control.

pub mod extension;
pub mod packet;
pub mod rtcp;
pub mod sequence;
pub mod twcc;
