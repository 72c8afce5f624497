//! The parts of `flotilla-load` that tests and benchmarks also use.

pub mod process;
pub mod synthetic;
pub mod token;
