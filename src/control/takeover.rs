//! Chooses how a new home takes over a participant's connections. See `docs/takeover.md`.
//!
//! A home continues with the SRTP indices and DTLS record numbers that follow its snapshot. Two
//! homes that restore the same snapshot would reuse nonces (RFC 3711 §9.1). All rules that reject
//! stale snapshots are in [`choose_mode`].

use std::time::Duration;

use flotilla_model::id::Epoch;

pub mod credit;

/// How a participant's connections continue on the new home.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// The previous home still runs, and proxies the client's path.
    Proxied,
    /// The address of the client's path has moved to the new home.
    FloatingIp,
    /// A checkpoint has the keys. The client restarts ICE and receives new SSRCs.
    IceRestart,
    /// No node has the keys. The client makes a new DTLS handshake.
    Handshake,
    /// The client joins again with new connections, and keeps its sid.
    Rejoin,
}

impl Mode {
    /// The mode's name in metrics, logs and the admin API.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Proxied => "proxied",
            Self::FloatingIp => "floating_ip",
            Self::IceRestart => "ice_restart",
            Self::Handshake => "handshake",
            Self::Rejoin => "rejoin",
        }
    }
}

/// The event that starts a takeover.
#[derive(Clone, Copy, Debug)]
pub enum Trigger {
    /// The client resumed on the new home.
    Resume {
        /// The participant's epoch when the resume arrived.
        previous: Epoch,
        /// The epoch that the move replaced. `None` if the session missed the move's event.
        replaced: Option<Epoch>,
        /// The epoch of the snapshot that a proxy offers, if one does.
        proxied: Option<Epoch>,
    },
    /// A floating IP moved to the new home, which has a checkpoint of a path on that address.
    FloatingIp {
        /// The last epoch at which another node may have become the home.
        moved_elsewhere: Epoch,
        /// Time since that checkpoint arrived.
        age: Duration,
    },
    /// The client joined again.
    Rejoin,
}

/// The metadata of a checkpoint that one node stores.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointInfo {
    /// The epoch of the home that made the checkpoint.
    pub epoch: Epoch,
    /// The checkpoint's sequence number within that epoch.
    pub number: u64,
    /// Whether the checkpoint has the keys of a connection.
    pub has_keys: bool,
}

/// The result of [`choose_mode`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Decision {
    /// The fastest safe mode.
    pub mode: Mode,
    /// The index of the checkpoint whose keys the new home may use.
    pub checkpoint: Option<usize>,
}

/// Maximum age of a restorable path. In an older snapshot, the address and streams may be outdated.
const PATH_AGE_MAX: Duration = Duration::from_secs(5);

/// Chooses the mode for a new home at `epoch`, given the checkpoints that it knows.
#[must_use]
pub fn choose_mode(epoch: Epoch, trigger: Trigger, checkpoints: &[CheckpointInfo]) -> Decision {
    let newest = checkpoints.iter().enumerate();
    let newest = newest.max_by_key(|(_, checkpoint)| (checkpoint.epoch, checkpoint.number));
    let usable = newest.filter(|(_, newest)| {
        newest.has_keys
            && match trigger {
                // The client may have negotiated new keys since an earlier term.
                Trigger::Resume { previous, .. } => newest.epoch.term() >= previous.term(),
                Trigger::FloatingIp { .. } => true,
                Trigger::Rejoin => false,
            }
    });
    // The log proves that no home followed the proxy if this move replaced the proxy's epoch. A copy of
    // another region's record can be stale, so no checkpoint may show such a home either.
    let is_current = |proxied: Epoch, replaced| {
        let is_between = |other: &CheckpointInfo| proxied < other.epoch && other.epoch < epoch;
        replaced == Some(proxied) && !checkpoints.iter().any(is_between)
    };
    // A later home, or this node at its current epoch, may have used the indices after the checkpoint.
    let is_superseded = |made: Epoch, moved_elsewhere| made < moved_elsewhere || made >= epoch;
    let mode = match (trigger, usable) {
        (Trigger::Rejoin, _) => Mode::Rejoin,
        (
            Trigger::Resume {
                replaced, proxied, ..
            },
            _,
        ) if proxied.is_some_and(|proxied| is_current(proxied, replaced)) => Mode::Proxied,
        (
            Trigger::FloatingIp {
                moved_elsewhere,
                age,
            },
            Some((_, newest)),
        ) if age < PATH_AGE_MAX && !is_superseded(newest.epoch, moved_elsewhere) => {
            Mode::FloatingIp
        }
        (_, Some(_)) => Mode::IceRestart,
        (_, None) => Mode::Handshake,
    };
    let checkpoint = usable.map(|(index, _)| index);
    Decision { mode, checkpoint }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint(epoch: u64, number: u64) -> CheckpointInfo {
        CheckpointInfo {
            epoch: Epoch(epoch),
            number,
            has_keys: true,
        }
    }

    fn resume(previous: u64, checkpoints: &[CheckpointInfo]) -> (Mode, Option<usize>) {
        let trigger = Trigger::Resume {
            previous: Epoch(previous),
            replaced: None,
            proxied: None,
        };
        let decision = choose_mode(Epoch(previous + 1), trigger, checkpoints);
        (decision.mode, decision.checkpoint)
    }

    #[test]
    fn a_proxy_is_used_only_if_the_move_replaced_its_epoch() {
        let uses = |proxied, replaced: Option<u64>, stored| {
            let trigger = Trigger::Resume {
                previous: Epoch(17),
                replaced: replaced.map(Epoch),
                proxied: Some(Epoch(proxied)),
            };
            choose_mode(Epoch(25), trigger, &[checkpoint(stored, 1)]).mode == Mode::Proxied
        };
        assert!(uses(17, Some(17), 17));
        assert!(uses(17, Some(17), 25), "the claiming session's checkpoint");
        assert!(!uses(17, Some(19), 17), "no node has a checkpoint of 19");
        assert!(!uses(17, Some(17), 19), "this region's copy is stale");
        assert!(!uses(17, None, 17), "the move's event was missed");
        assert!(!uses(0, Some(17), 0), "the proxy names no epoch");
    }

    #[test]
    fn a_floating_ip_needs_a_recent_checkpoint_of_the_last_home() {
        let mode = |stored, moved_elsewhere, age| {
            let trigger = Trigger::FloatingIp {
                moved_elsewhere: Epoch(moved_elsewhere),
                age,
            };
            choose_mode(Epoch(9), trigger, &[checkpoint(stored, 1)]).mode
        };
        assert_eq!(mode(5, 5, Duration::ZERO), Mode::FloatingIp);
        assert_eq!(mode(5, 6, Duration::ZERO), Mode::IceRestart);
        assert_eq!(mode(9, 5, Duration::ZERO), Mode::IceRestart);
        assert_eq!(mode(5, 5, PATH_AGE_MAX), Mode::IceRestart);
    }

    #[test]
    fn only_the_keys_of_the_newest_checkpoint_are_used() {
        let mut stored = [checkpoint(4, 9), checkpoint(5, 2), checkpoint(5, 1)];
        assert_eq!(resume(5, &stored), (Mode::IceRestart, Some(1)));
        stored[1].has_keys = false;
        assert_eq!(resume(5, &stored), (Mode::Handshake, None));
        assert_eq!(resume(5, &[]), (Mode::Handshake, None));
    }

    #[test]
    fn keys_of_an_earlier_term_are_not_used() {
        let (later, stored) = (1 << 62, [checkpoint(5, 1)]);
        assert!(Epoch(later).term() > Epoch(5).term());
        assert_eq!(resume(later, &stored), (Mode::Handshake, None));
        let rejoin = choose_mode(Epoch(later), Trigger::Rejoin, &stored);
        assert_eq!((rejoin.mode, rejoin.checkpoint), (Mode::Rejoin, None));
    }
}
