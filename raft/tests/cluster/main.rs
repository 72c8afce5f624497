//! Multi-node tests in one process, with real gRPC on loopback and real storage.
//!
//! Each node has its own runtime, so a test can kill it instantly.

mod failure;
mod feed;
mod harness;
mod joining;
mod recovery;
mod replication;
mod voters;
