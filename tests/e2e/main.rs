//! End-to-end tests with real server processes and the test client, one file per subject.

mod api;
mod audience;
mod blobs;
mod enforcement;
mod every_client;
mod failover;

mod leader_loss;
mod media;
mod placement;
mod regions;
mod shards;

/// Tests that need root or system packages. `make test-system` runs them; `make test` does not.
mod system {
    mod connectivity;
}
