//! Chooses how a new home takes over a participant's connections. See `docs/internals/takeover.md`.
//!
//! A new home continues with the SRTP indices and DTLS record numbers that follow those in a
//! connection snapshot. Two homes that restore the same snapshot would reuse nonces (RFC 3711
//! §9.1). All rules that reject stale snapshots are in [`choose_mode`].

use flotilla_model::State;
use flotilla_model::cluster::{LossCause, NodeState};
use flotilla_model::id::{Epoch, NodeId, Region};

pub mod claim;
pub mod credit;
pub mod replicas;

/// Why a participant moved to another home, or got a new epoch on the same node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Cause {
    /// The previous home was declared lost.
    Lost(LossCause),
    /// The previous home was removed from the cluster.
    Removed,
    /// The home restarted.
    Restarted,
    /// The previous home is draining.
    Drained,
    /// The client resumed at another node, or an operator moved it.
    Moved,
}

impl Cause {
    /// Returns the cause's label for metrics, logs and JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Lost(cause) => cause.name(),
            Self::Removed => "removed",
            Self::Restarted => "restarted",
            Self::Drained => "drained",
            Self::Moved => "moved",
        }
    }

    /// Derives a takeover's cause from the previous home's status in the replicated state before
    /// and after the move.
    #[must_use]
    pub fn of(before: &State, after: &State, from: NodeId, to: NodeId) -> Self {
        let (Some(then), now) = (before.node(from), after.node(from)) else {
            return Self::Moved;
        };
        match now.map(|now| (now.state, now.boot)) {
            None => Self::Removed,
            Some((NodeState::Lost { cause }, _)) => Self::Lost(cause),
            Some((_, boot)) if from == to && boot != then.boot => Self::Restarted,
            Some((NodeState::Draining, _)) => Self::Drained,
            Some((NodeState::Serving, _)) => Self::Moved,
        }
    }
}

/// How a participant's connections continue on the new home.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// The previous home still runs, and proxies packets between the client and the new home.
    Proxied,
    /// The standby nominates its own ICE candidate, and continues media before the client resumes.
    Standby,
    /// The DTLS and SRTP keys are restored from a takeover checkpoint. The client restarts ICE and
    /// receives new SSRCs.
    IceRestart,
    /// No node has the connection's DTLS and SRTP keys. The client makes a new DTLS handshake.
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
            Self::Standby => "standby",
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
        /// The participant's epoch immediately before the move. `None` if the session missed the
        /// `ParticipantMoved` event.
        replaced: Option<Epoch>,
        /// Epoch of the connection snapshot in the previous home's `ProxyOffer`. `None` if no node
        /// offered to forward the client's packets.
        proxied: Option<Epoch>,
    },
    /// The log has moved the participant from a lost node to its standby.
    HomeLost {
        /// The participant's epoch immediately before the move.
        replaced: Epoch,
    },
    /// The client joined again.
    Rejoin,
}

/// The metadata of a takeover checkpoint: a participant's connection state, as stored on one node.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointInfo {
    /// The epoch of the home that made the checkpoint.
    pub epoch: Epoch,
    /// The takeover checkpoint's sequence number within `epoch`.
    pub number: u64,
    /// Whether the checkpoint has the DTLS and SRTP keys of a connection.
    pub has_keys: bool,
}

/// The result of [`choose_mode`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Decision {
    /// The fastest takeover mode that is safe.
    pub mode: Mode,
    /// Index into the checkpoints passed to [`choose_mode`]. The new home may reuse that
    /// checkpoint's encryption keys.
    pub checkpoint: Option<usize>,
}

/// Chooses the takeover mode. `epoch` is the participant's epoch on the new home, and `checkpoints`
/// lists the available checkpoints.
#[must_use]
pub fn choose_mode(epoch: Epoch, trigger: Trigger, checkpoints: &[CheckpointInfo]) -> Decision {
    let newest = checkpoints.iter().enumerate();
    let newest = newest.max_by_key(|(_, checkpoint)| (checkpoint.epoch, checkpoint.number));
    let usable = newest.filter(|(_, newest)| {
        newest.has_keys
            && match trigger {
                // Ignore a takeover checkpoint from before a rejoin or region change, because the
                // client may have negotiated new keys since.
                Trigger::Resume { previous, .. } => newest.epoch.term() >= previous.term(),
                Trigger::HomeLost { .. } => true,
                Trigger::Rejoin => false,
            }
    });
    // Only the participant's most recent home may forward the client's packets. The proxy's epoch
    // must therefore equal the epoch that this move replaced. State from another region can be
    // stale, so also check that no checkpoint has an epoch between the proxy's and ours.
    let is_current = |proxied: Epoch, replaced| {
        let is_between = |other: &CheckpointInfo| proxied < other.epoch && other.epoch < epoch;
        replaced == Some(proxied) && !checkpoints.iter().any(is_between)
    };
    let mode = match (trigger, usable) {
        (Trigger::Rejoin, _) => Mode::Rejoin,
        (
            Trigger::Resume {
                replaced, proxied, ..
            },
            _,
        ) if proxied.is_some_and(|proxied| is_current(proxied, replaced)) => Mode::Proxied,
        // A home of a later epoch may have continued the SRTP streams of an older checkpoint.
        (Trigger::HomeLost { replaced }, Some((_, newest))) if newest.epoch == replaced => {
            Mode::Standby
        }
        (_, Some(_)) => Mode::IceRestart,
        (_, None) => Mode::Handshake,
    };
    let checkpoint = usable.map(|(index, _)| index);
    Decision { mode, checkpoint }
}

/// Returns the regions that this one backs up, that have clients, and of which no node `answers`.
///
/// While one of a region's nodes answers, a standby there may take over instead.
pub fn silent_regions(
    state: &State,
    answers: impl Fn(NodeId) -> bool,
) -> impl Iterator<Item = &Region> {
    let regions = &state.regions;
    regions
        .others()
        .map(|(region, _)| region)
        .filter(move |region| {
            regions.is_backup_of(region)
                && state.has_clients_in(region)
                && !state.nodes_in(region).any(|node| answers(node.id))
        })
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
    fn takeover_uses_a_former_home_as_media_proxy_only_if_it_was_the_latest_home() {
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
    fn standby_continues_streams_only_from_a_checkpoint_of_the_replaced_epoch() {
        let trigger = Trigger::HomeLost { replaced: Epoch(5) };
        let mode = |stored| choose_mode(Epoch(9), trigger, &[checkpoint(stored, 1)]).mode;
        assert_eq!(
            [4, 5, 9].map(mode),
            [Mode::IceRestart, Mode::Standby, Mode::IceRestart]
        );
    }

    #[test]
    fn takeover_uses_encryption_keys_only_from_the_newest_checkpoint() {
        let mut stored = [checkpoint(4, 9), checkpoint(5, 2), checkpoint(5, 1)];
        assert_eq!(resume(5, &stored), (Mode::IceRestart, Some(1)));
        stored[1].has_keys = false;
        assert_eq!(resume(5, &stored), (Mode::Handshake, None));
        assert_eq!(resume(5, &[]), (Mode::Handshake, None));
    }

    #[test]
    fn takeover_needs_a_new_dtls_handshake_if_the_checkpoint_predates_a_participant_rejoin() {
        let later = 1 << 62;
        let stored = [checkpoint(5, 1)];
        assert!(Epoch(later).term() > Epoch(5).term());
        assert_eq!(resume(later, &stored), (Mode::Handshake, None));
        let rejoin = choose_mode(Epoch(later), Trigger::Rejoin, &stored);
        assert_eq!((rejoin.mode, rejoin.checkpoint), (Mode::Rejoin, None));
    }
}
