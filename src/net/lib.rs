//! Sockets and other host resources: batched UDP, TCP ports with connection limits,
//! memory budgets and thread priorities.
//!
//! This crate does not depend on rooms or the node configuration. Its caller passes in limits and
//! metric counters.

pub mod interfaces;
pub mod memory;
pub mod network;
pub mod priority;
pub mod tcp;
pub mod udp;
