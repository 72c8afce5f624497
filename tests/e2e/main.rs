//! Rooms that span nodes, from outside: real processes, the test client, one file per subject.

mod api;
mod blobs;
mod connectivity;
mod enforcement;
mod failover;
mod floating;
mod leader_loss;
mod media;
mod regions;
mod shards;
