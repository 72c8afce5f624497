//! Per-subscriber send state: sequence number mapping, retransmissions, RTCP reports and congestion
//! control.
//!
//! ```text
//! forward::subscription ─ segment (numbers) ─ history ← NACK → retransmit
//!                       └ report (SR, RR, round trip)    REMB → congestion
//! ```

pub mod congestion;
pub mod report;
pub mod retransmit;
pub mod segment;
