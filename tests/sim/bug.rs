//! Deliberately injected bugs, which test that the simulator detects invariant violations. Each bug
//! changes one decision. A run without an injected bug uses the production logic unchanged.

use std::fmt;

macro_rules! bugs {
    ($($(#[doc = $doc:literal])* $name:ident = $text:literal,)*) => {
        /// A deliberately injected bug that the simulator must detect.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Bug {
            $($(#[doc = $doc])* $name,)*
        }

        impl Bug {
            /// All bugs that can be injected into a simulation.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the bug's name in simulation plan files and reports.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }
        }
    };
}

bugs! {
    /// A join takes its room from the token, but not its project.
    ProjectIgnored = "project-ignored",
    /// A log entry is acknowledged before it is synced to disk.
    AckBeforeSync = "ack-before-sync",
    /// A vote is granted without being persisted.
    VoteForgotten = "vote-forgotten",
    /// An entry is committed once a single voter has it.
    CommitAlone = "commit-alone",
    /// The election timeout is not randomized.
    ElectionTimeoutFixed = "election-timeout-fixed",
    /// Raft snapshots omit the token revocations.
    SnapshotForgetsRevocations = "snapshot-forgets-revocations",
    /// A linearizable read skips ReadIndex and uses the local state.
    ReadWithoutIndex = "read-without-index",
    /// A retried proposal gets a new request id.
    RetryUnderNewId = "retry-under-new-id",
    /// The media engine sends packets without checking that the node's lease is valid.
    LeaseNotChecked = "lease-not-checked",
    /// The leader declares a node lost without first asking other nodes to ping that node.
    LossWithoutQuorum = "loss-without-quorum",
    /// After a takeover, the previous home keeps serving the participant. That node receives no
    /// claim, and ignores the move in the Raft log.
    PreviousHomeKeepsServing = "previous-home-keeps-serving",
    /// A node answers a claim while its stalled session still sends media.
    LateSessionKeepsSending = "late-session-keeps-sending",
    /// A home sends a SACK before a second node has the message.
    EarlySack = "early-sack",
    /// The media engine accepts relayed packets of any epoch.
    RelayEpochNotChecked = "relay-epoch-not-checked",
    /// The media engine keeps relaying a track that has no remote subscriber.
    RelayLeaked = "relay-leaked",
    /// Data messages that a participant missed during a takeover are not resent.
    MovesNotReplayed = "moves-not-replayed",
    /// No node passes on a copy or a replay of a message of the server API.
    ApiNotReplayed = "api-not-replayed",
    /// The same for a hidden participant's message.
    HiddenNotReplayed = "hidden-not-replayed",
    /// A node delivers a data message too early, before its replicated state has caught up with the
    /// sender's.
    DataBeforeRevision = "data-before-revision",
    /// After a takeover, the session acknowledges a client's data message even if only one node has
    /// received it.
    SequenceFromOneNode = "sequence-from-one-node",
    /// Inter-node links deliver retransmitted frames twice.
    MeshRepeats = "mesh-repeats",
    /// Participants without a session are removed without waiting for the resume timeout.
    OrphansLeaveAtOnce = "orphans-leave-at-once",
    /// A node skips one committed state change instead of dispatching it.
    FeedSkips = "feed-skips",
    /// A resume is answered with a new session.
    ResumeMakesNewSession = "resume-makes-new-session",
    /// A room is closed when its last participant on one node leaves.
    RoomClosedWhenLocallyEmpty = "room-closed-when-locally-empty",
    /// Each replica applies commands with its own clock instead of the leader's timestamp.
    ClockInApply = "clock-in-apply",
}

impl fmt::Display for Bug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
