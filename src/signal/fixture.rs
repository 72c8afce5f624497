//! The clock, configuration and token claims with which this crate's tests start.

use std::time::Instant;

use flotilla_model::id::{NodeId, UnixMillis};

use crate::config::SessionConfig;
use crate::token::{Claims, Fingerprint, Keys, VideoGrant};

/// Returns the start instant of a test. No other test code reads the clock.
#[expect(
    clippy::disallowed_methods,
    reason = "tests need one instant to count from"
)]
pub(crate) fn start() -> Instant {
    Instant::now()
}

/// Wall clock at which the tests begin.
pub(crate) const WALL: UnixMillis = UnixMillis(1_700_000_000_000);

pub(crate) fn config() -> SessionConfig {
    let keys = Keys::new(vec![("devkey".into(), "secret".into())]);
    SessionConfig::new(NodeId(1), keys)
}

pub(crate) fn claims(identity: &str) -> Claims {
    Claims {
        iss: "devkey".into(),
        signer: Fingerprint::of("devkey", "secret"),
        sub: identity.into(),
        exp: Some(WALL.0 / 1000 + 3600),
        nbf: Some(WALL.0 / 1000),
        video: Some(VideoGrant {
            room_join: true,
            room: "room".into(),
            can_update_own_metadata: Some(true),
            ..VideoGrant::default()
        }),
        ..Claims::default()
    }
}
