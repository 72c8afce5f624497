//! Bugs that are planted to test that the simulator detects them. Each bug changes one decision. A
//! run without a planted bug uses the production logic unchanged.

use std::fmt;

macro_rules! bugs {
    ($($(#[doc = $doc:literal])* $name:ident = $text:literal,)*) => {
        /// A planted bug.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Bug {
            $($(#[doc = $doc])* $name,)*
        }

        impl Bug {
            /// All planted bugs.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Returns the name used in plans and reports.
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
    /// A log entry is acknowledged before it is synced to disk.
    AckBeforeSync = "ack-before-sync",
    /// A vote is granted without being persisted.
    VoteForgotten = "vote-forgotten",
    /// An entry is committed once a single voter has it.
    CommitAlone = "commit-alone",
    /// The election timeout is not randomized.
    ElectionTimeoutFixed = "election-timeout-fixed",
    /// A snapshot leaves the revoked tokens out.
    SnapshotForgetsRevocations = "snapshot-forgets-revocations",
    /// A linearizable read skips ReadIndex and uses the local state.
    ReadWithoutIndex = "read-without-index",
    /// A retried proposal gets a new request id.
    RetryUnderNewId = "retry-under-new-id",
    /// The media engine sends without checking the lease.
    LeaseNotChecked = "lease-not-checked",
    /// The leader declares a node lost without indirect pings.
    LossWithoutQuorum = "loss-without-quorum",
    /// A node allows an idle peer to pause its pings, but its failure detector still counts those
    /// pings as missed.
    PingPauseIgnored = "ping-pause-ignored",
    /// After a takeover, the previous home keeps serving the participant. It receives no claim and
    /// ignores the move in the log.
    PreviousHomeKeepsServing = "previous-home-keeps-serving",
    /// The media engine accepts relayed packets of any epoch.
    RelayEpochNotChecked = "relay-epoch-not-checked",
    /// The media engine keeps relaying a track that has no remote subscriber.
    RelayLeaked = "relay-leaked",
    /// Data messages are not replayed to a participant that has moved.
    MovesNotReplayed = "moves-not-replayed",
    /// A node delivers a data message before it has applied the state revision at which the message
    /// was sent.
    DataBeforeRevision = "data-before-revision",
    /// After a takeover, the session acknowledges the client's data messages up to the highest
    /// sequence number that any single node has received.
    SequenceFromOneNode = "sequence-from-one-node",
    /// The mesh delivers retransmitted frames twice.
    MeshRepeats = "mesh-repeats",
    /// Participants without a session are removed without waiting for the resume timeout.
    OrphansLeaveAtOnce = "orphans-leave-at-once",
    /// A node skips an item of the change feed.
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
