//! The replicated state (rooms, participants, tracks, subscriptions, routes and nodes) and the
//! commands that change it.
//!
//! `flotilla-raft` passes each committed [`command::LoggedCommand`] to [`State::apply`] on every
//! node, in log order. Sessions, the reconciler and the admin API read [`State`] snapshots and the
//! ordered [`event::Event`]s. The crate is deterministic and does no I/O: time and random ids
//! arrive as fields of commands.
//!
//! # Example
//!
//! A committed command creates a room. A retry gets the same reply, and changes nothing.
//!
//! ```
//! use flotilla_model::State;
//! use flotilla_model::command::{Command, CreateRoom, LoggedCommand};
//! use flotilla_model::id::{ProjectId, RequestId, RoomName, UnixMillis};
//!
//! let name = RoomName::new(&ProjectId::DEFAULT, "lobby");
//! let entry = LoggedCommand {
//!     at: UnixMillis(1_700_000_000_000),
//!     request: RequestId(1),
//!     origin: None,
//!     command: Command::CreateRoom(CreateRoom {
//!         name: name.clone(),
//!         sid: "RM_1".into(),
//!         options: Default::default(),
//!         metadata: "Welcome".into(),
//!     }),
//! };
//!
//! let mut state = State::default();
//! let applied = state.apply(&entry);
//! assert_eq!(state.rooms[&name].metadata, "Welcome");
//! assert_eq!(applied.events.len(), 1);
//!
//! let retried = state.apply(&entry);
//! assert_eq!(retried.result, applied.result);
//! assert!(retried.events.is_empty());
//! ```

pub mod agent;
pub mod apply;
pub mod catalog;
pub mod cluster;
pub mod command;
pub mod data_track;
pub mod deadline;
pub mod encoding;
pub mod erasure;
pub mod event;
pub mod export;
#[cfg(any(test, feature = "fixture"))]
pub mod fixture;
pub mod holders;
pub mod id;
pub mod ingress;
pub mod interest;
pub mod limit;
pub mod map;
pub mod media;
pub mod membership;
pub mod operation;
pub mod participant;
pub mod participants;
pub mod permission;
pub mod project;
pub mod rate;
pub mod recording;
pub mod region;
pub mod request;
pub mod room;
pub mod routing;
pub mod sealed;
pub mod size;
pub mod track;
pub mod unit;
pub mod webhook;

pub use apply::{Promotion, State};
