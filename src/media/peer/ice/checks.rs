//! The node's own connectivity checks, for clients that ignore `a=ice-lite` (RFC 8445 §7.3.1.4).
//!
//! LiveKit's server is a full ICE agent for protocol versions below 6, and its ESP32 SDK relies on
//! that. The SDK stays controlled on its subscriber connection, and waits for a nomination. Its
//! keepalives are not valid checks, so the responses to the node's checks serve as consent.
//!
//! A [standby](super::standby) also sends checks. It takes the controlling role from the client
//! (§7.3.1.1), and nominates its own pair. That client may still be controlled after an ICE restart.
//!
//! The node checks only an address from which the client has sent a valid check to some node.
//!
//! A full ICE agent is not needed: a node has a public address, so every client can start the
//! checks. Only a mock of the ESP32 SDK has tested this.

use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::Credentials;
use super::message::{OwnCheck, Role};
use crate::discard::Discard;
use crate::path::Path;

/// Interval between the transmissions of an unanswered check.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(400);
/// Time from a response to the next check, as in LiveKit.
const CONSENT_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between nominations in [`CheckMode::Nomination`].
const NOMINATION_INTERVAL: Duration = Duration::from_millis(100);
/// Number of nominations that a silent client gets.
const NOMINATIONS_MAX: u8 = 100;
/// Number of nominations after the first response. A client may use one only to change its role.
const NOMINATIONS_AFTER_RESPONSE: u8 = 5;

/// Why the node sends connectivity checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CheckMode {
    /// The client needs a full agent, which checks continuously.
    Full,
    /// The client has a standby candidate. The node only nominates, if the client is controlled.
    Nomination,
}

/// The node's connectivity checks on one candidate pair.
pub(super) struct Checks {
    pub(super) mode: CheckMode,
    rng: ChaCha8Rng,
    tie_breaker: u64,
    /// The id of the check that is unanswered or next.
    transaction: [u8; 12],
    /// The credentials from the client's SDP.
    remote: Option<Credentials>,
    pair: Option<Pair>,
}

/// The candidate pair to check.
struct Pair {
    path: Path,
    /// The node's role, which is the one that the client has not taken.
    role: Role,
    due: Instant,
    /// Number of checks left in [`CheckMode::Nomination`].
    remaining: u8,
}

impl Checks {
    pub(super) fn new(mode: CheckMode, mut rng: &mut (impl Rng + ?Sized)) -> Self {
        let mut rng = ChaCha8Rng::from_rng(&mut rng);
        Self {
            mode,
            tie_breaker: match mode {
                CheckMode::Full => rng.random(),
                CheckMode::Nomination => u64::MAX,
            },
            transaction: rng.random(),
            rng,
            remote: None,
            pair: None,
        }
    }

    pub(super) fn set_remote(&mut self, ufrag: &str, pwd: &str) {
        self.remote = Some(Credentials {
            ufrag: ufrag.to_owned(),
            pwd: pwd.to_owned(),
        });
    }

    /// Stops until the client has sent new credentials and a new check.
    pub(super) fn restart(&mut self) {
        self.remote = None;
        self.stop();
    }

    /// Stops until the client sends another check.
    pub(super) fn stop(&mut self) {
        self.pair = None;
    }

    /// Selects the pair of the client's first valid check, or the pair that the client nominates.
    pub(super) fn handle_request(&mut self, now: Instant, from: Path, role: Role, nominates: bool) {
        let role = role.opposite();
        if self.mode == CheckMode::Nomination && role == Role::Controlled {
            if nominates {
                self.stop();
            }
            return;
        }
        let is_kept = |pair: &Pair| pair.role == role && (pair.path == from || !nominates);
        if !self.pair.as_ref().is_some_and(is_kept) {
            self.pair = Some(Pair {
                path: from,
                role,
                due: now,
                remaining: NOMINATIONS_MAX,
            });
        }
    }

    /// Verifies the response to the current check. Returns the node's role in that check.
    pub(super) fn handle_response(
        &mut self,
        now: Instant,
        from: Path,
        bytes: &[u8],
    ) -> Result<Role, Discard> {
        let pair = self.pair.as_mut().filter(|pair| pair.path == from);
        let (pair, remote) = pair.zip(self.remote.as_ref()).ok_or(Discard::StunRefused)?;
        OwnCheck::verify_response(bytes, self.transaction, &remote.pwd)?;
        self.transaction = self.rng.random();
        match self.mode {
            CheckMode::Full => pair.due = now + CONSENT_INTERVAL,
            CheckMode::Nomination => {
                pair.remaining = pair.remaining.min(NOMINATIONS_AFTER_RESPONSE)
            }
        }
        Ok(pair.role)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let pair = self.pair.as_ref().filter(|pair| pair.remaining > 0)?;
        self.remote.as_ref().and(Some(pair.due))
    }

    /// Returns the check that is due, with its destination.
    pub(super) fn poll(&mut self, now: Instant, local_ufrag: &str) -> Option<(Path, Bytes)> {
        let remote = self.remote.as_ref()?;
        let pair = self
            .pair
            .as_mut()
            .filter(|pair| pair.due <= now && pair.remaining > 0)?;
        match self.mode {
            CheckMode::Full => pair.due = now + RETRANSMIT_INTERVAL,
            CheckMode::Nomination => {
                pair.due = now + NOMINATION_INTERVAL;
                pair.remaining -= 1;
            }
        }
        let check = OwnCheck {
            transaction: self.transaction,
            username: format!("{}:{local_ufrag}", remote.ufrag),
            role: pair.role,
            tie_breaker: self.tie_breaker,
        };
        Some((pair.path, check.encode(&remote.pwd).ok()?))
    }
}
