//! A session's bounded queue of Raft proposals.
//!
//! Only one proposal is in flight, because concurrent proposals, such as a mute and an unmute,
//! could commit in either order. While Raft is unavailable, state updates such as mutes are
//! coalesced and retried. Client requests that expect a response fail instead.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use flotilla_model::command::Command;
use flotilla_model::encoding::encoded_len;
use flotilla_model::id::{RequestId, TrackSid};
use flotilla_model::limit;
use livekit_protocol as proto;
use prost::Message as _;

use super::CommitError;

/// Maximum total size of the client requests in the proposal queue, in bytes. A single larger
/// request is still accepted.
const WAITING_BYTES_MAX: usize = 256 << 10;
/// Maximum number of metadata requests in one proposal. Their responses are sent at once, so they
/// must fit into the signal connection's queue.
const MERGED_MAX: usize = 512;

/// The operation that a Raft proposal performs, which determines how its result is handled.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Purpose {
    Join,
    /// Make this node the participant's home.
    Adopt,
    Activate,
    CandidateProtocol,
    Leave,
    /// Publish a new track, or add a codec to an existing track.
    Publish {
        track: TrackSid,
        fresh: bool,
        request: Box<proto::AddTrackRequest>,
    },
    Describe(TrackSid),
    Unpublish(TrackSid),
    Mute(TrackSid),
    Subscriptions,
    DataSubscriptions,
    /// A data track change, with the request to echo in an error response.
    DataTrack(Option<Box<proto::request_response::Request>>),
    SubscriptionPermission,
    Metadata(proto::UpdateParticipantMetadata),
    /// Consecutive metadata requests that were merged into one command of `bytes` bytes.
    MergedMetadata {
        request_ids: Vec<u32>,
        bytes: usize,
    },
    AudioTrack(proto::UpdateLocalAudioTrack),
    VideoTrack(proto::UpdateLocalVideoTrack),
    /// Store a data blob. Holds the client's request id and the key.
    StoreDataBlob(u32, proto::DataBlobKey),
}

impl Purpose {
    /// Returns whether the proposal is retried until it is applied or rejected.
    fn is_retried(&self) -> bool {
        match self {
            Self::Adopt
            | Self::Activate
            | Self::Leave
            | Self::Describe(_)
            | Self::Unpublish(_)
            | Self::Mute(_)
            | Self::Subscriptions
            | Self::DataSubscriptions
            | Self::DataTrack(None)
            | Self::SubscriptionPermission => true,
            Self::Join
            | Self::CandidateProtocol
            | Self::Publish { .. }
            | Self::Metadata(_)
            | Self::MergedMetadata { .. }
            | Self::AudioTrack(_)
            | Self::VideoTrack(_)
            | Self::DataTrack(Some(_))
            | Self::StoreDataBlob(..) => false,
        }
    }

    /// Returns the size in bytes of the retained client request.
    fn size(&self) -> usize {
        match self {
            Self::Publish { request, .. } => request.encoded_len(),
            Self::Metadata(request) => request.encoded_len(),
            Self::MergedMetadata { bytes, .. } => *bytes,
            _ => 0,
        }
    }

    /// Returns whether this proposal supersedes `older`.
    fn replaces(&self, older: &Self) -> bool {
        self == older
            && matches!(
                self,
                Self::Adopt
                    | Self::Activate
                    | Self::CandidateProtocol
                    | Self::Leave
                    | Self::Describe(_)
                    | Self::Unpublish(_)
                    | Self::Mute(_)
                    | Self::SubscriptionPermission
            )
    }
}

#[derive(Clone, Debug)]
pub(super) struct Proposal {
    pub(super) request: RequestId,
    pub(super) command: Command,
    pub(super) purpose: Purpose,
}

#[derive(Debug)]
pub(super) struct Proposals {
    waiting: VecDeque<Proposal>,
    in_flight: Option<Proposal>,
    retry_at: Option<Instant>,
    waiting_max: usize,
}

/// The effect of a Raft proposal's result on the session's proposal queue.
#[derive(Debug)]
pub(super) enum Completion {
    /// The result does not belong to the proposal in flight.
    Nothing,
    /// The proposal in flight was applied or rejected.
    Decided(Box<Proposal>),
    /// Raft is unavailable. Contains the proposals that will not be retried, such as client
    /// requests that expect a response.
    Failed(Vec<Proposal>),
}

impl Proposals {
    pub(super) fn new(waiting_max: usize) -> Self {
        Self {
            waiting: VecDeque::new(),
            in_flight: None,
            retry_at: None,
            waiting_max,
        }
    }

    /// Queues a Raft proposal. Returns false if the queue is full.
    ///
    /// Updates that are retried on failure, such as mutes, ignore the limit. They cannot pile up,
    /// because a newer update replaces the queued one.
    pub(super) fn push(&mut self, proposal: Proposal) -> bool {
        let older = self
            .waiting
            .iter_mut()
            .find(|waiting| proposal.purpose.replaces(&waiting.purpose));
        if let Some(older) = older {
            // Use the new request id. The older proposal may already have been applied, so its id
            // would be treated as a duplicate.
            older.request = proposal.request;
            older.command = proposal.command;
            return true;
        }
        if self.merge_metadata(&proposal) {
            return true;
        }
        if self.is_full_for(&proposal) && !proposal.purpose.is_retried() {
            return false;
        }
        self.waiting.push_back(proposal);
        true
    }

    /// Merges a metadata request into the preceding one if the queue is half full. A client can thus
    /// update faster than its write rate. Returns whether the request was merged.
    fn merge_metadata(&mut self, proposal: &Proposal) -> bool {
        let (Purpose::Metadata(request), Command::UpdateParticipant { update: new, .. }) =
            (&proposal.purpose, &proposal.command)
        else {
            return false;
        };
        if self.waiting.len() < self.waiting_max / 2
            && self.waiting_bytes() + request.encoded_len() < WAITING_BYTES_MAX / 2
        {
            return false;
        }
        let Some(Proposal {
            command: Command::UpdateParticipant { update, .. },
            purpose,
            ..
        }) = self.waiting.back_mut()
        else {
            return false;
        };
        let mut request_ids = match purpose {
            Purpose::Metadata(first) => vec![first.request_id],
            Purpose::MergedMetadata { request_ids, .. } if request_ids.len() < MERGED_MAX => {
                request_ids.clone()
            }
            _ => return false,
        };
        let mut attributes = update.attributes.clone();
        attributes.extend(new.attributes.clone());
        let bytes = limit::attribute_bytes(&attributes).into_iter();
        // One request that is too large must not fail the others.
        if bytes
            .zip(new.attribute_bytes_max.into_iter().flatten())
            .any(|(bytes, max)| bytes > max)
            || limit::check_attributes(&attributes).is_err()
        {
            return false;
        }
        update.attributes = attributes;
        update.name = new.name.clone().or_else(|| update.name.take());
        update.metadata = new.metadata.clone().or_else(|| update.metadata.take());
        request_ids.push(request.request_id);
        let bytes = encoded_len(&*update);
        *purpose = Purpose::MergedMetadata { request_ids, bytes };
        true
    }

    fn waiting_bytes(&self) -> usize {
        self.waiting.iter().map(|one| one.purpose.size()).sum()
    }

    fn is_full_for(&self, proposal: &Proposal) -> bool {
        let bytes = self.waiting_bytes();
        self.waiting.len() >= self.waiting_max
            || bytes > 0 && bytes + proposal.purpose.size() > WAITING_BYTES_MAX
    }

    /// Returns the queued command for `purpose`, so that the caller can extend the command.
    /// Replaces its request id with `request`.
    pub(super) fn waiting_mut(
        &mut self,
        purpose: &Purpose,
        request: RequestId,
    ) -> Option<&mut Command> {
        let waiting = self
            .waiting
            .iter_mut()
            .find(|waiting| waiting.purpose == *purpose)?;
        waiting.request = request;
        Some(&mut waiting.command)
    }

    /// Returns whether a proposal with this purpose is queued or in flight.
    pub(super) fn has(&self, purpose: &Purpose) -> bool {
        let mut all = self.waiting.iter().chain(&self.in_flight);
        all.any(|proposal| proposal.purpose == *purpose)
    }

    /// Returns whether a `StoreDataBlob` is queued or in flight.
    pub(super) fn has_blob_store(&self) -> bool {
        let mut all = self.waiting.iter().chain(&self.in_flight);
        all.any(|proposal| matches!(proposal.purpose, Purpose::StoreDataBlob(..)))
    }

    /// Returns whether a change of a data track is queued or in flight.
    pub(super) fn has_data_track(&self) -> bool {
        let mut all = self.waiting.iter().chain(&self.in_flight);
        all.any(|proposal| matches!(proposal.purpose, Purpose::DataTrack(_)))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_none()
    }

    /// Drops the queued proposals but keeps the one in flight. Also keeps a change of protocol,
    /// which applies to the client's next join.
    pub(super) fn clear(&mut self) {
        self.waiting
            .retain(|proposal| proposal.purpose == Purpose::CandidateProtocol);
    }

    /// Drops all proposals, including the one in flight, and cancels retries.
    pub(super) fn end(&mut self) {
        self.waiting.clear();
        self.in_flight = None;
        self.retry_at = None;
    }

    pub(super) fn send_next(&mut self) -> Option<(RequestId, Command)> {
        if self.in_flight.is_some() || self.retry_at.is_some() {
            return None;
        }
        let next = self.waiting.pop_front()?;
        let asked = (next.request, next.command.clone());
        self.in_flight = Some(next);
        Some(asked)
    }

    /// Completes the proposal in flight, and schedules a retry if Raft was unavailable.
    pub(super) fn complete(
        &mut self,
        now: Instant,
        request: RequestId,
        error: Option<&CommitError>,
        retry: Duration,
    ) -> Completion {
        let Some(completed) = self
            .in_flight
            .take_if(|in_flight| in_flight.request == request)
        else {
            return Completion::Nothing;
        };
        if !matches!(error, Some(CommitError::Unavailable(_))) {
            return Completion::Decided(Box::new(completed));
        }
        let (kept, failed): (Vec<_>, Vec<_>) = self
            .waiting
            .drain(..)
            .partition(|waiting| waiting.purpose.is_retried());
        let mut failed = failed;
        self.waiting = kept.into();
        if completed.purpose.is_retried() {
            self.waiting.push_front(completed);
        } else {
            failed.insert(0, completed);
        }
        if !self.waiting.is_empty() {
            self.retry_at = Some(now + retry);
        }
        Completion::Failed(failed)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.retry_at.take_if(|at| *at <= now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::testing;

    fn proposal(number: u128, purpose: Purpose) -> Proposal {
        Proposal {
            request: RequestId(number),
            command: Command::Noop,
            purpose,
        }
    }

    fn metadata() -> Purpose {
        Purpose::Metadata(proto::UpdateParticipantMetadata::default())
    }

    const RETRY: Duration = Duration::from_secs(1);

    fn unavailable() -> CommitError {
        CommitError::Unavailable("no leader".into())
    }

    #[test]
    fn session_sends_raft_proposals_in_order_one_at_a_time() {
        let now = testing::start();
        let mut proposals = Proposals::new(8);
        assert!(proposals.push(proposal(1, metadata())));
        assert!(proposals.push(proposal(2, Purpose::Activate)));
        assert_eq!(proposals.send_next(), Some((RequestId(1), Command::Noop)));
        assert_eq!(proposals.send_next(), None);
        let other = proposals.complete(now, RequestId(9), None, RETRY);
        assert!(matches!(other, Completion::Nothing));
        let completed = proposals.complete(now, RequestId(1), None, RETRY);
        assert!(matches!(completed, Completion::Decided(p) if p.purpose == metadata()));
        assert_eq!(proposals.send_next(), Some((RequestId(2), Command::Noop)));
    }

    #[test]
    fn quorum_loss_fails_client_initiated_proposals_but_server_initiated_ones_are_retried() {
        let now = testing::start();
        let mut proposals = Proposals::new(8);
        assert!(proposals.push(proposal(1, Purpose::Activate)));
        assert!(proposals.push(proposal(2, metadata())));
        assert!(proposals.send_next().is_some());
        let Completion::Failed(failed) =
            proposals.complete(now, RequestId(1), Some(&unavailable()), RETRY)
        else {
            panic!("the queued request must fail");
        };
        assert_eq!(failed.len(), 1);
        assert_eq!(failed[0].request, RequestId(2));
        assert_eq!(proposals.send_next(), None);
        assert_eq!(proposals.deadline(), Some(now + RETRY));
        proposals.handle_timeout(now + RETRY);
        assert_eq!(proposals.send_next(), Some((RequestId(1), Command::Noop)));
    }

    #[test]
    fn session_refuses_a_raft_proposal_that_would_exceed_the_byte_limit_of_its_queue() {
        let large = || {
            Purpose::Metadata(proto::UpdateParticipantMetadata {
                metadata: "m".repeat(WAITING_BYTES_MAX / 2),
                ..Default::default()
            })
        };
        let mut proposals = Proposals::new(100);
        assert!(proposals.push(proposal(1, large())));
        assert!(!proposals.push(proposal(2, large())));
        assert!(proposals.push(proposal(3, metadata())));
        assert!(proposals.send_next().is_some());
        assert!(proposals.push(proposal(4, large())));
    }

    #[test]
    fn full_raft_proposal_queue_refuses_metadata_updates_but_accepts_track_mutes() {
        let mut proposals = Proposals::new(1);
        assert!(proposals.push(proposal(1, metadata())));
        assert!(!proposals.push(proposal(2, metadata())));
        let mute = || Purpose::Mute("TR_1".into());
        assert!(proposals.push(proposal(3, mute())));
        assert!(proposals.push(proposal(4, mute())));
        assert!(proposals.send_next().is_some());
        let now = testing::start();
        proposals.complete(now, RequestId(1), None, RETRY);
        assert_eq!(proposals.send_next(), Some((RequestId(4), Command::Noop)));
        assert!(proposals.has(&mute()));
        proposals.complete(now, RequestId(4), None, RETRY);
        assert_eq!(proposals.send_next(), None);
    }
}
