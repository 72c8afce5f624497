//! A sans-IO implementation of LiveKit's signal protocol and server API.
//!
//! `flotilla-node` feeds requests, room events and media events to [`session::Session`]. The
//! session returns replies, Raft proposals, media commands and data messages. The `api` module
//! converts Twirp requests into commands or queries.
//!
//! This crate uses no sockets, tasks, clock or ambient randomness.

pub mod agent;
pub mod api;
pub mod config;
pub mod connect;
pub mod convert;
pub mod data;
#[cfg(test)]
mod fixture;
pub mod ice_servers;
pub mod id_source;
mod json;
pub mod media;
pub mod quirks;
pub mod room_config;
pub mod roster;
pub mod session;
pub mod token;
pub mod whip;
pub mod wire;

pub use livekit_protocol as proto;
