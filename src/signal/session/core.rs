//! State shared by all phases of a session: ids, clock, outputs and the queue of Raft proposals.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use flotilla_model::command::Command;
use flotilla_model::id::{Identity, NodeId, ParticipantSid, RoomName, UnixMillis};
use flotilla_model::participant::Client;
use livekit_protocol as proto;
use proto::request_response::{Reason, Request};
use proto::signal_response::Message;

use super::proposals::{Proposal, Proposals, Purpose};
use super::{Close, CommitError, Discards, Output, SessionKind};
use crate::config::{EnabledCodec, SessionConfig};
use crate::id_source::IdSource;
use crate::media::{self, Quirks};
use crate::quirks::{is_webkit, quirks, resumes_on_close};
use crate::roster::Infos;
use crate::token::Claims;
use flotilla_model::media::CandidateDelivery;

#[derive(Debug)]
pub(super) struct Core {
    pub(super) config: Arc<SessionConfig>,
    pub(super) ids: IdSource,
    pub(super) proposals: Proposals,
    pub(super) room: RoomName,
    pub(super) identity: Identity,
    pub(super) sid: ParticipantSid,
    pub(super) claims: Claims,
    /// Client's signal protocol version.
    pub(super) protocol: u32,
    /// The client's `livekit.ClientInfo.SDK` number.
    pub(super) sdk: i32,
    /// Whether to make the client resume by closing the signal connection instead of sending a
    /// `LeaveRequest`.
    pub(super) resumes_on_close: bool,
    pub(super) single: bool,
    /// Whether this node's region had a backup region at the join.
    pub(super) has_backup_region: bool,
    /// Whether video may pause when its lowest layer does not fit the client's bandwidth.
    pub(super) allows_pause: bool,
    pub(super) quirks: Quirks,
    /// Whether a signal connection is open. Without one, responses are dropped, because a resume
    /// sends the full state again.
    pub(super) connected: bool,
    /// Whether the node's liveness lease has expired, so that another node may take over the
    /// client.
    pub(super) lease_expired: bool,
    /// The node through which the signal connection passes, if any.
    pub(super) forwarder: Option<NodeId>,
    /// Whether the media engine has yet to create this session's peer connections. Media commands
    /// are dropped until then.
    pub(super) peers_pending: bool,
    /// The room's recent departures, for the next full participant list.
    pub(super) departures: Option<Vec<super::Departure>>,
    /// The room's encoded participants, for the next full participant list.
    pub(super) infos: Infos,
    pub(super) kind: SessionKind,
    /// The room's number of viewers on all nodes.
    pub(super) viewers: u32,
    pub(super) discards: Discards,
    outputs: VecDeque<Output>,
    /// Time of the input that is being handled.
    pub(super) now: Instant,
    /// The last reading of the wall clock, and its instant.
    pub(super) clock: (Instant, UnixMillis),
}

/// How the session's lifecycle phase changes after an input.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub(super) enum Flow {
    /// Stay in the current phase.
    Stay,
    /// Propose that the participant leaves the room.
    Leave(flotilla_model::participant::LeaveReason),
    /// End the session without proposing the participant's removal from the room.
    End(flotilla_model::participant::LeaveReason),
}

impl Core {
    pub(super) fn new(
        config: Arc<SessionConfig>,
        ids: IdSource,
        room: RoomName,
        (identity, sid): (Identity, ParticipantSid),
        claims: Claims,
        (started, started_wall): (Instant, UnixMillis),
    ) -> Self {
        Self {
            proposals: Proposals::new(config.limits.proposals_max),
            config,
            ids,
            room,
            identity,
            sid,
            claims,
            protocol: 0,
            allows_pause: true,
            sdk: 0,
            resumes_on_close: false,
            single: false,
            has_backup_region: false,
            quirks: Quirks::default(),
            connected: true,
            lease_expired: false,
            forwarder: None,
            peers_pending: false,
            departures: None,
            infos: Infos::default(),
            kind: SessionKind::Sdk,
            viewers: 0,
            discards: Discards::default(),
            outputs: VecDeque::new(),
            now: started,
            clock: (started, started_wall),
        }
    }

    /// Converts the monotonic time `now` to wall clock time.
    pub(super) fn wall(&self, now: Instant) -> UnixMillis {
        let (read_at, reading) = self.clock;
        let elapsed = now.saturating_duration_since(read_at).as_millis();
        let elapsed = u64::try_from(elapsed).unwrap_or(u64::MAX);
        reading.after(elapsed)
    }

    pub(super) fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(super) fn output(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    /// Records the client's protocol version and quirks. `device` is its device model, if known.
    pub(super) fn set_client(&mut self, client: &Client, device: &str) {
        self.protocol = client.protocol;
        self.sdk = client.sdk;
        self.single = client.single_peer_connection;
        let is_recorder = self
            .claims
            .video
            .as_ref()
            .is_some_and(|video| video.recorder);
        self.quirks = quirks(client, device, is_recorder);
        if is_webkit(client) && !self.config.has_safari_standby_candidate {
            self.quirks.standby_candidate = None;
        }
        // Agents run near their nodes, and would only gain libwebrtc's log line about each rejected section.
        self.quirks.needs_short_descriptions &= !self.claims.kind.eq_ignore_ascii_case("agent");
        self.resumes_on_close = resumes_on_close(client);
    }

    /// Whether the client gets a standby's candidate in the backup region too. Only libwebrtc shows that
    /// standby when it has lost its home.
    pub(super) fn takes_remote_standby(&self) -> bool {
        self.config.has_remote_standby_candidate
            && self.quirks.standby_candidate == Some(CandidateDelivery::Trickle)
            && self.sdk != livekit_protocol::client_info::Sdk::Go as i32
    }

    /// Codecs that the client may publish with, in LiveKit's order: VP8, other video, audio.
    pub(super) fn publish_codecs(&self) -> Vec<EnabledCodec> {
        let may_publish = |codec: &&EnabledCodec| self.quirks.may_publish(&codec.mime);
        let enabled = self.config.enabled_codecs.iter();
        let mut codecs: Vec<_> = enabled.filter(may_publish).cloned().collect();
        codecs.sort_by_key(|codec| {
            let mime = codec.mime.to_ascii_lowercase();
            let is_common = matches!(mime.as_str(), "video/vp8" | "audio/opus");
            (mime.starts_with("audio/"), !is_common)
        });
        codecs
    }

    fn can_reply(&self) -> bool {
        self.connected && self.kind.has_signalling()
    }

    pub(super) fn reply(&mut self, message: Message) {
        if self.can_reply() && self.understands(&message) {
            self.output(Output::Reply(Box::new(proto::SignalResponse {
                message: Some(message),
            })));
        }
    }

    pub(super) fn reply_encoded(&mut self, response: Bytes) {
        if self.can_reply() {
            self.output(Output::Encoded(response));
        }
    }

    /// Returns false for the messages that LiveKit withholds from this client's protocol version.
    fn understands(&self, message: &Message) -> bool {
        match message {
            Message::SpeakersChanged(_) => self.protocol >= 3,
            Message::ConnectionQuality(_) => self.protocol >= 5,
            // Old versions of the Rust SDK cannot decode an unknown message.
            Message::TrackSubscribed(_) | Message::RequestResponse(_) => {
                self.protocol >= 10 || self.sdk != proto::client_info::Sdk::Rust as i32
            }
            _ => true,
        }
    }

    /// Returns the primary peer connection. The client receives data on it, and becomes active
    /// once it is established.
    pub(super) fn primary(&self) -> media::Target {
        if self.single || self.quirks.publisher_is_primary {
            media::Target::Publisher
        } else {
            media::Target::Subscriber
        }
    }

    pub(super) fn media(&mut self, command: media::Command) {
        if !self.peers_pending {
            self.output(Output::Media(command));
        }
    }

    /// Closes the signal connection after the queued responses.
    pub(super) fn close_signal(&mut self) {
        if self.connected {
            self.output(Output::Close(Close::Signal));
            self.connected = false;
        }
    }

    /// Lets the client close the signal connection, after it was asked to resume.
    pub(super) fn close_signal_gracefully(&mut self) {
        if self.connected {
            self.output(Output::Close(Close::Graceful));
            self.connected = false;
        }
    }

    /// Queues a Raft proposal. Returns false if the queue is full.
    pub(super) fn propose(&mut self, command: Command, purpose: Purpose) -> bool {
        let request = self.ids.request();
        let proposal = Proposal {
            request,
            command,
            purpose,
        };
        let queued = self.proposals.push(proposal);
        self.discards.refused_changes += u64::from(!queued);
        self.propose_next();
        queued
    }

    /// Emits the next queued Raft proposal, unless another proposal is in flight.
    pub(super) fn propose_next(&mut self) {
        if let Some((request, command)) = self.proposals.send_next() {
            self.output(Output::Propose { request, command });
        }
    }

    pub(super) fn respond(
        &mut self,
        request_id: u32,
        reason: Reason,
        message: impl Into<String>,
        request: Option<Request>,
    ) {
        // Skip the success response for protocol 14 or older, where clients expect only failures.
        if reason == Reason::Ok && self.protocol <= 14 {
            return;
        }
        if reason == Reason::LimitExceeded {
            self.discards.limited_requests += 1;
        }
        self.reply(Message::RequestResponse(proto::RequestResponse {
            request_id,
            reason: reason as i32,
            message: message.into(),
            request,
        }));
    }

    /// Sends the client an error response for a request whose Raft proposal failed.
    pub(super) fn respond_failed(
        &mut self,
        request_id: u32,
        error: &CommitError,
        request: Option<Request>,
    ) {
        use flotilla_model::command::Rejection;
        let reason = match error {
            CommitError::Rejected(Rejection::NotPermitted(_)) => Reason::NotAllowed,
            CommitError::Rejected(
                Rejection::LimitExceeded(_) | Rejection::StateFull(_) | Rejection::ProjectLimit(_),
            ) => Reason::LimitExceeded,
            CommitError::Rejected(Rejection::TrackNotFound | Rejection::ParticipantNotFound) => {
                Reason::NotFound
            }
            CommitError::Rejected(Rejection::TrackExists) => Reason::DuplicateName,
            CommitError::Rejected(_) | CommitError::Unavailable(_) => Reason::UnclassifiedError,
        };
        self.respond(request_id, reason, error.to_string(), request);
    }
}
