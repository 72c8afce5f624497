//! Sockets and other host resources: batched UDP, TCP ports with connection limits, floating IPs,
//! memory budgets and thread priorities.
//!
//! This crate knows neither rooms nor configuration. Its caller passes limits and counters.

pub mod floating_ip;
pub mod interfaces;
pub mod memory;
pub mod network;
pub mod priority;
pub mod tcp;
pub mod udp;
