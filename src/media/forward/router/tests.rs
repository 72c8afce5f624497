//! Router tests on a virtual clock, with seeded lossy networks and subscribers that validate every
//! frame.

mod audio;
mod bad_input;
mod bandwidth;
mod cache;
mod clients;
mod detours;
mod fan_out;
mod loss;
mod mute;
mod publish;
mod relay;
mod samples;
mod simulcast;
mod svc;
mod viewer;
mod world;
