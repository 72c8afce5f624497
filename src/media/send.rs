//! Per-subscriber send state: sequence number mapping, retransmissions, RTCP reports and pauses
//! for a stalled TCP connection.
//!
//! `segment` maps the publisher's sequence numbers to the subscriber's. `history` keeps earlier
//! mappings to answer NACKs. `report` handles RTCP reports and measures the RTT.

pub mod redundancy;
pub mod report;
pub mod retransmit;
pub mod segment;
pub mod stall;
