//! Catches panics in protocol libraries, so that one connection cannot crash a whole shard.
//!
//! Input to the rtc-* crates is validated first; this is defense in depth. After a panic, the
//! caller must discard the library's state, which may be inconsistent.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Error for a panic caught in a protocol library. The library's state must not be reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Panicked;

/// Runs `work`, turning a panic into an error.
pub(crate) fn contain<T>(protocol: &'static str, work: impl FnOnce() -> T) -> Result<T, Panicked> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|_| {
        tracing::error!(
            protocol,
            "protocol library panicked; closing the connection"
        );
        Panicked
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_in_a_third_party_library_call_is_caught_and_returned_as_an_error() {
        assert_eq!(contain("test", || 7), Ok(7));
        let hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(|_| {}));
        let outcome = contain("test", || -> u32 { panic!("on purpose") });
        std::panic::set_hook(hook);
        assert_eq!(outcome, Err(Panicked));
    }
}
