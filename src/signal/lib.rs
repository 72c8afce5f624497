//! A sans-IO implementation of LiveKit's signal protocol and server API.
//!
//! ```text
//! upgrade request ─ connect ─ token ─┐                       ┌─ Reply ─ wire ─ client
//! frame ─ wire ─ SignalRequest ──────┼─ session::Session ────┼─ Propose ─ Raft log
//! room events, media events, data ───┘                       └─ Media ─ engine, Data ─ sessions
//! Twirp request ─ api ─ command or query
//! ```
//!
//! `flotilla-node` feeds requests, room events and media events to [`session::Session`], and
//! executes its outputs. This crate uses no sockets, tasks, clock or ambient randomness.

pub mod agent;
pub mod api;
pub mod config;
pub mod connect;
pub mod convert;
pub mod data;
pub mod ice_servers;
pub mod id_source;
pub mod media;
pub mod quirks;
pub mod room_config;
pub mod session;
pub mod token;
pub mod wire;

pub use livekit_protocol as proto;
