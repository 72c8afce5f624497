//! A sans-IO implementation of LiveKit's signal protocol and server API.
//!
//! `flotilla-node` feeds requests, room events and media events to [`session::Session`]. The
//! session returns replies, Raft proposals, media commands and commands for its data port. The `api` module
//! converts Twirp requests into commands or queries.
//!
//! This crate uses no sockets, tasks, clock or ambient randomness.
//!
//! # Example
//!
//! A client joins with a `token`. The loop does the work of the node, and `state` that of the Raft log.
//!
//! ```
//! use flotilla_signal::connect::{Endpoint, connect};
//! use flotilla_signal::session::{CommitError, Input, Joining, Output, Session};
//! # use flotilla_signal::config::SessionConfig;
//! # use flotilla_signal::proto::{SignalResponse, signal_response::Message};
//! # use flotilla_signal::token::{self, Claims, Keys, VideoGrant};
//! # use prost::Message as _;
//! # use flotilla_model::command::{Command, LoggedCommand};
//! # use flotilla_model::id::{RequestId, UnixMillis};
//! # use flotilla_model::{State, fixture};
//! # let mut state = State::default();
//! # for (id, command) in (1..).zip([Command::PutNode(fixture::node(1))]) {
//! #     let entry = LoggedCommand { at: UnixMillis(1), request: RequestId(id), command, origin: None };
//! #     state.apply(&entry).result?;
//! # }
//! # let now = std::time::Instant::now();
//! # let wall = UnixMillis(1_700_000_000_000);
//! # let keys = Keys::new(vec![("key".into(), "secret".into())]);
//! # let config = std::sync::Arc::new(SessionConfig::new(flotilla_model::id::NodeId(1), keys));
//! # let video = Some(VideoGrant { room_join: true, room: "lobby".into(), ..Default::default() });
//! # let claims = Claims { sub: "alice".into(), video, ..Claims::valid_for(wall, 60) };
//! # let token = token::create(claims, "key", "secret")?;
//!
//! let connect = connect(Endpoint::V0, "protocol=16", Some(&token), &config, wall)?;
//! let mut session = Session::join(now, Joining { config, connect, seed: [0; 32], wall });
//!
//! let mut to_client = Vec::new();
//! while let Some(output) = session.poll() {
//!     match output {
//!         Output::Propose { request, command } => {
//!             let entry = LoggedCommand { at: wall, request, command, origin: None };
//!             let result = state.apply(&entry).result.map_err(CommitError::Rejected);
//!             session.handle(now, Input::Committed { request, result });
//!         }
//!         Output::Reply(response) => to_client.push(*response),
//!         Output::Encoded(bytes) => to_client.push(SignalResponse::decode(bytes)?),
//!         _ => {} // Commands for the media engine, among others.
//!     }
//! }
//! assert!(matches!(to_client[0].message, Some(Message::Join(_))));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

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
pub mod psrpc;
pub mod quirks;
pub mod resp;
pub mod room_config;
pub mod roster;
pub mod seal;
pub mod session;
pub mod token;
pub mod whip;
pub mod wire;

pub use livekit_protocol as proto;
