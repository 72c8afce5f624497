//! Sans-IO cluster control: failure detection, leases, drains, detours and region imports.
//!
//! Each module takes the time and its observations as arguments and returns actions.
//! `flotilla-node` runs them with real clocks and sockets, the simulator with virtual ones.
//!
//! # Example
//!
//! A client arrives at node 1, and `state` has its small room on node 2. Node 2 serves it, if it is reachable.
//!
//! ```
//! use flotilla_control::placement::{Arrival, candidates};
//! use flotilla_model::id::NodeId;
//! # use flotilla_model::command::{Command, LoggedCommand};
//! # use flotilla_model::id::{RequestId, UnixMillis};
//! # use flotilla_model::{State, fixture};
//! # let mut state = State::default();
//! # for (id, command) in (1..).zip([Command::PutNode(fixture::node(1)), Command::PutNode(fixture::node(2)), fixture::join("lobby", "alice", 2)]) {
//! #     let entry = LoggedCommand { at: UnixMillis(1), request: RequestId(id), command, origin: None };
//! #     state.apply(&entry).result?;
//! # }
//!
//! let arrival = Arrival { node: NodeId(1), room: &"lobby".into(), resumes: None, leaves: None };
//! let colocate_up_to = 16;
//! assert_eq!(candidates(&state, arrival, colocate_up_to, |_| Some(Default::default())), [NodeId(2), NodeId(1)]);
//! assert_eq!(candidates(&state, arrival, colocate_up_to, |_| None), [NodeId(1)]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod acme;
pub mod audience;
pub mod autopilot;
pub mod backup_region;
pub mod bootstrap;
pub mod detours;
pub mod drain;
#[cfg(any(test, feature = "fixture"))]
pub mod fixture;

pub mod holders;
pub mod liveness;
pub mod mirror;
pub mod nearest;
pub mod orphans;
pub mod placement;
pub mod pressure;
pub mod rebalance;
pub mod reconcile;
pub mod regions;
pub mod resume;
pub mod single;
pub mod stats;
pub mod takeover;
pub mod webhooks;
pub mod workers;
