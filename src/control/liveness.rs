//! Failure detection and fencing.
//!
//! [`table`] records the pings of other nodes. [`detector`] suspects unresponsive nodes, and
//! [`quorum`] decides whether enough voters agree to declare a node lost. [`fence`] renews this
//! node's [`lease`], which expires before another node may take over. [`health`] detects faults of
//! a node that still responds.

mod delay;
pub mod detector;
pub mod fence;
pub mod health;
pub mod lease;
pub mod quorum;
pub mod table;
