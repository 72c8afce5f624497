//! The history of calls: what is stored, how it is copied, and how it is read and erased.
//!
//! ```text
//! Raft's change feed ─► feed ────┐                   ┌─► other voters, or PostgreSQL
//! the shards' samples ─► measure ┴─► queue ─► store ─┴─► read ─► call, usage, gap
//! ```
//! [`insight`] adds what agents upload. Only [`store`] does I/O. The node's `history` module runs the tasks. See `docs/adr/history.md`.

pub mod call;
pub mod erasure;
pub mod feed;
pub mod gap;
pub mod hops;
pub mod insight;
pub mod measure;
pub mod queue;
pub mod read;
pub mod row;
pub mod store;
#[cfg(test)]
mod tests;
pub mod time;
pub mod usage;
