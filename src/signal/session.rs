//! The signalling state machine of one participant. It implements LiveKit's signal protocol,
//! versions 0 to 18.
//!
//! A task in `flotilla-node` owns the session. The task passes client requests, room events and
//! media events to `Session::handle`, and then polls the session for outputs.
//!
//! A session never changes room state directly. It proposes commands to the Raft log and observes
//! the resulting events.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use flotilla_model::State;
use flotilla_model::command::{Command, Origin, Rejection, Reply};
use flotilla_model::event::RoomEvent;
use flotilla_model::id::{
    Epoch, Identity, ParticipantSid, RequestId, RoomName, TrackSid, UnixMillis,
};
use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_model::room::Room;
use livekit_protocol::{SignalRequest, SignalResponse};
use thiserror::Error;

use crate::config::SessionConfig;
use crate::connect::{Connect, HttpError, JoinParameters, Reconnect};
use crate::data::{self as port, DataOut};
use crate::id_source::IdSource;
use crate::media;
use crate::roster::{Batch, Infos};
use crate::token::Claims;
use crate::whip;

mod blobs;
mod connection_quality;
mod core;
mod data;
mod data_tracks;
mod departures;
mod fallback;
mod join;
mod kind;
mod leave;
mod live;
mod negotiate;
mod offers;
mod proposals;
mod publish;
mod request;
mod resource;
mod resume;
pub mod senders;
mod stream_state;
mod subscribe;
mod takeover;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod update;
mod viewer;

use self::core::{Core, Flow};
use join::Pending;
use leave::Leaving;
use live::Live;
use proposals::{Completion, Purpose};
use takeover::adopt::Adoption;
use takeover::rejoin;

pub use departures::{Departure, Departures};
pub use fallback::SignalActivity;
pub use kind::SessionKind;
pub use leave::RESUME_SETTLE;
pub use resume::{refusal as resume_refusal, removal as resume_removal};
pub use takeover::adopt::{Adopting, SessionSnapshot, may_adopt};
pub use takeover::reattach::Exchanges;
pub use takeover::rejoin::may_rejoin;
pub use viewer::{ViewerChange, viewer_of_token};

/// Arguments for starting a new session.
#[derive(Clone, Debug)]
pub struct Joining {
    /// The node's configuration.
    pub config: Arc<SessionConfig>,
    /// The client's authenticated WebSocket upgrade request.
    pub connect: Connect,
    /// Random seed for the sids and request ids that the session generates.
    pub seed: [u8; 32],
    /// The wall clock time at which the session is created. The session adds elapsed monotonic time
    /// to get later timestamps.
    pub wall: UnixMillis,
}

/// A client's request to resume its session on a new signal connection.
#[derive(Clone, Debug)]
pub struct Resuming {
    /// The verified claims of the client's token.
    pub claims: Claims,
    /// The parameters of the resume request.
    pub parameters: JoinParameters,
}

/// An input to [`Session::handle`].
#[derive(Debug)]
pub enum Input<'a> {
    /// A signal request from the client.
    Request(Box<SignalRequest>),
    /// A PATCH request of a WHIP or WHEP client. [`Output::Http`] answers it.
    Patch {
        /// A number above 0 that no earlier request had.
        id: u32,
        /// The request.
        patch: whip::Patch,
    },
    /// A change to the room's replicated state. Events must arrive in Raft log order, even during
    /// the join. Only those that a [`crate::roster::Roster`] withholds may be missing. The session
    /// ignores duplicates.
    Event {
        /// The change to the room.
        change: &'a RoomEvent,
        /// The room state after the Raft log entry that caused the event, or `None` if that entry
        /// closed the room.
        room: Option<&'a Arc<Room>>,
    },
    /// The full room state, which resynchronizes a session that missed room events. Later events
    /// follow as usual.
    Snapshot {
        /// The room, or `None` if it is closed.
        room: Option<&'a Arc<Room>>,
    },
    /// The changes that a [`crate::roster::Roster`] has withheld.
    Batch(&'a Batch),
    /// The room's current state and number of viewers, for a session that gets only some events.
    Refresh {
        /// The room as of the last dispatched event.
        room: &'a Arc<Room>,
        /// The number of viewers on all nodes.
        viewers: u32,
    },
    /// The node has changed this session's viewer.
    Viewer(ViewerChange),
    /// Senders of data messages have changed or left.
    Senders(&'a senders::Changes),
    /// Outcome of a [`Output::Propose`].
    Committed {
        /// The id of the proposal.
        request: RequestId,
        /// The state machine's reply, or the reason for the failure.
        result: Result<Reply, CommitError>,
    },
    /// Result of an [`Output::Read`].
    Read(Result<&'a State, CommitError>),
    /// A media engine event for this session's peer connections.
    Media(media::Event),
    /// The client may not know the sender of this message, which waits for [`port::Command::Announced`].
    Announce(Arc<DataOut>),
    /// Audio levels of the room's local and remote tracks, from 0 (silent) to 1. A track that
    /// becomes silent reports 0 once.
    Speakers(&'a [(TrackSid, f32)]),
    /// The room's recent departures. Pass it before each [`Self::Resume`] and [`Self::Claimed`].
    Departures(Vec<Departure>),
    /// The client resumes on a new signal connection, which replaces the old one. Check
    /// [`Session::is_resumable_by`] first. If it returns false, send [`resume_refusal`] and close.
    Resume(Box<Resuming>),
    /// The response to [`Output::Claim`]: session state collected from other nodes.
    Claimed(Box<Claimed>),
    /// The current signal connection closed. Not sent for a connection that a resume replaced.
    SignalClosed,
    /// Like [`Self::SignalClosed`], but the [forwarder](Session::forwarder) has failed. The client may
    /// never notice that, so the session continues while ICE works.
    ForwarderLost,
    /// The node is draining. The client is asked to resume, which moves it to another node. The
    /// session runs until that node takes it over.
    Drain,
    /// The node's liveness lease expired, so another node may take over the client. If the client
    /// has no signal connection, the session stops sending media. Sending restarts when the client
    /// resumes or the lease is renewed.
    LeaseExpired,
    /// The node's liveness lease is valid again, and the node is still the participant's home.
    LeaseRenewed,
    /// The node is shutting down.
    Shutdown,
    /// [`Session::deadline`] has been reached.
    Timeout,
}

/// Session state collected from other nodes during a takeover.
#[derive(Clone, Debug, Default)]
pub struct Claimed {
    /// The previous home's unreplicated session state, or `None` if no node has a copy.
    pub snapshot: Option<SessionSnapshot>,
    /// Sequence number up to which all of the room's nodes have received the client's reliable data
    /// messages. The client retransmits later messages.
    pub last_sequence: u32,
    /// The previous home may have acknowledged the client's reliable messages up to this sequence
    /// number. The restored data channels continue after it.
    pub acknowledged: u32,
    /// Each recent sender's last reliable message that the client has acknowledged.
    pub delivered: Vec<(ParticipantSid, u32)>,
    /// Whether the node has the keys and descriptions of the connection on which the client receives.
    pub has_checkpoint: bool,
    /// Set if the media engine already continues the connections on their SSRCs.
    pub restored: Option<RestoredTracks>,
}

/// The tracks of connections that the media engine has restored before their session began.
#[derive(Clone, Debug, Default)]
pub struct RestoredTracks {
    /// The tracks that the client sends.
    pub published: Vec<TrackSid>,
    /// The tracks that the client receives.
    pub subscribed: Vec<TrackSid>,
    /// The descriptions that have negotiated them.
    pub exchanges: Exchanges,
}

/// The reason why a Raft proposal failed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum CommitError {
    /// The state machine rejected the command.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// No quorum, no leader, overload or timeout. The command may still be applied later.
    #[error("{0}")]
    Unavailable(String),
}

/// An action that the caller of the sans-IO session must perform.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send this response to the client on the current signal connection.
    Reply(Box<SignalResponse>),
    /// Like [`Self::Reply`], for a `SignalResponse` that is already encoded as protobuf.
    Encoded(Bytes),
    /// Respond to a request of a WHIP or WHEP client. Such a client gets no other responses.
    Http {
        /// The id of the [`Input::Patch`], or 0 for the POST that started the session.
        id: u32,
        /// The response.
        result: Result<whip::Response, HttpError>,
    },
    /// Propose a command through Raft and respond with [`Input::Committed`]. One proposal is in
    /// flight at a time.
    Propose {
        /// The id of the proposal. Retries use the same id.
        request: RequestId,
        /// The command to replicate.
        command: Command,
    },
    /// This node is now the participant's home. Collect the session's state from other nodes, stop
    /// the previous home's session, and respond with [`Input::Claimed`].
    Claim {
        /// The participant's new epoch.
        epoch: Epoch,
        /// The participant's previous epoch, or `None` if the session missed the `ParticipantMoved`
        /// event.
        replaced: Option<Epoch>,
    },
    /// Perform a linearizable read and respond with [`Input::Read`]. One read is in flight at a time.
    Read,
    /// Send a command to the media engine.
    Media(media::Command),
    /// Pass a command to the client's [`port::Port`].
    Data(port::Command),
    /// Refuse the join with this HTTP response. The session then closes. If the join proposal may
    /// still commit, the session first proposes a leave.
    Refuse(HttpError),
    /// Close the signal connection or the session.
    Close(Close),
}

/// Whether an [`Output::Close`] closes only the signal connection or the whole session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Close {
    /// Flush the signal connection and close it with code 1000. The session stays resumable.
    Signal,
    /// Like [`Close::Signal`], but wait briefly for the client to close first. Used after a
    /// `LeaveRequest` that asks the client to resume. Native SDKs do a full reconnect if the
    /// connection closes before they have handled that request.
    Graceful,
    /// End the session and release its peer connections and all other resources. This is the last
    /// output.
    Session {
        /// The reason why the session ended.
        reason: LeaveReason,
    },
}

/// Counters of the inputs that a session discarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Discards {
    /// Requests of an unknown type.
    pub unknown_requests: u64,
    /// Number of discarded ICE candidates and SDP descriptions. Counts invalid JSON, wrong SDP
    /// types and rejected SDP.
    pub malformed_descriptions: u64,
    /// Number of client change requests refused because they are too large or the proposal queue is
    /// full.
    pub refused_changes: u64,
    /// Requests refused with `LimitExceeded`, and subscriptions beyond the fixed limit.
    pub limited_requests: u64,
    /// Number of SDP offers replaced by a newer offer before they reached the media engine.
    pub replaced_offers: u64,
    /// Participant updates coalesced by rate limiting.
    pub merged_updates: u64,
}

impl Discards {
    /// Returns every counter with its metric label.
    #[must_use]
    pub const fn by_reason(&self) -> [(&'static str, u64); 6] {
        [
            ("unknown_request", self.unknown_requests),
            ("malformed_description", self.malformed_descriptions),
            ("refused_change", self.refused_changes),
            ("limit_exceeded", self.limited_requests),
            ("replaced_offer", self.replaced_offers),
            ("merged_update", self.merged_updates),
        ]
    }
}

/// The sans-IO signalling state machine of one participant.
#[derive(Debug)]
pub struct Session {
    core: Core,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    /// The participant's join is proposed to the Raft log but not yet applied.
    Joining(Box<Pending>),
    /// This node is taking over the participant's session from its previous home.
    Adopting(Box<Adoption>),
    /// The participant is in the room.
    Live(Box<Live>),
    /// The participant's leave is proposed to the Raft log but not yet applied.
    Leaving(Leaving),
    /// The session ignores all input. If the participant moved to another node, the state is
    /// retained for the handover of its connections.
    Ended(Option<Box<Live>>),
}

impl Session {
    /// Creates a session for a joining client. [`Self::poll`] then returns the join command to
    /// propose to the Raft log.
    #[must_use]
    pub fn join(now: Instant, joining: Joining) -> Self {
        Self::join_as(now, joining, None)
    }

    /// Like [`Self::join`]. If `former` is given, the participant reuses the sid of that earlier
    /// record. See [`may_rejoin`].
    #[must_use]
    pub fn join_as(now: Instant, joining: Joining, former: Option<&Participant>) -> Self {
        let command = if former.is_some() {
            Command::Rejoin
        } else {
            Command::Join
        };
        let Connect { claims, parameters } = joining.connect;
        let mut ids = IdSource::new(joining.seed);
        let sid = former.map_or_else(|| ids.participant(), |former| former.sid.clone());
        let identity = Identity(claims.identity().to_owned());
        let room = claims.room_name();
        let mut core = Core::new(
            joining.config,
            ids,
            room,
            (identity, sid),
            claims,
            (now, joining.wall),
        );
        let mut pending = Pending::propose(&mut core, parameters, command);
        pending.subscriptions = former.map(rejoin::kept_subscriptions).unwrap_or_default();
        Self {
            core,
            phase: Phase::Joining(Box::new(pending)),
        }
    }

    /// Handles one input. Call [`Self::poll`] afterwards until it returns `None`.
    pub fn handle(&mut self, now: Instant, input: Input<'_>) {
        self.core.now = now;
        let is_traffic = matches!(input, Input::Announce(_) | Input::Speakers(_));
        if let Input::Refresh { viewers, .. } = input {
            self.core.viewers = viewers;
        }
        let flow = match input {
            Input::Committed { request, result } => self.handle_committed(now, request, result),
            Input::Timeout => self.handle_timeout(now),
            Input::Event { change, room } => self.handle_event(now, change, room),
            Input::SignalClosed => self.handle_signal_closed(now),
            Input::ForwarderLost => match &mut self.phase {
                Phase::Live(live) => {
                    live.handle_forwarder_lost(&mut self.core);
                    Flow::Stay
                }
                _ => self.handle_signal_closed(now),
            },
            Input::Drain => self.handle_drain(now),
            Input::LeaseExpired => {
                self.core.lease_expired = true;
                if let Phase::Live(live) = &mut self.phase {
                    live.fallback.handle_node_failure();
                }
                Flow::Stay
            }
            Input::Announce(message) => {
                match &mut self.phase {
                    Phase::Live(live) => live.announce_sender(&mut self.core, message),
                    _ => self
                        .core
                        .data(port::Command::Announced(message, port::Listing::Unlisted)),
                }
                Flow::Stay
            }
            Input::Departures(departures) => {
                self.core.departures = Some(departures);
                Flow::Stay
            }
            Input::LeaseRenewed => self.handle_lease_renewed(),
            Input::Shutdown => self.handle_shutdown(),
            Input::Resume(resuming) => self.handle_resume(now, *resuming),
            other => match &mut self.phase {
                Phase::Live(live) => live.handle(&mut self.core, now, other),
                Phase::Joining(pending) => {
                    pending.handle(other);
                    Flow::Stay
                }
                Phase::Adopting(adoption) => match adoption.handle(&mut self.core, now, other) {
                    Ok(flow) => flow,
                    Err((live, flow)) => {
                        self.phase = Phase::Live(live);
                        flow
                    }
                },
                Phase::Leaving(leaving) => leaving.handle(&self.core, &other),
                Phase::Ended(_) => Flow::Stay,
            },
        };
        self.transition(flow);
        if let Phase::Live(live) = &mut self.phase
            && self.core.connected
            && !is_traffic
        {
            live.start_pending_subscriptions(&mut self.core);
            live.blob_reads.send_next(&mut self.core);
            live.reconcile_data_tracks(&mut self.core);
            let flow = match live.check_playback(&mut self.core) {
                Flow::Stay => live.handle_room_move(&mut self.core),
                ended => ended,
            };
            self.transition(flow);
        }
        self.suspend_if_fenced();
    }

    /// Supplies what the node knows about the room, for the next join response or participant list.
    pub fn set_roster(&mut self, infos: Infos, viewers: u32) {
        self.core.infos = infos;
        self.core.viewers = viewers;
    }

    /// Supplies [`port::Port::accepted`], for the response to the next resume.
    pub fn set_accepted(&mut self, sequence: u32) {
        if let Phase::Live(live) = &mut self.phase {
            live.channels.last_sequence = live.channels.last_sequence.max(sequence);
        }
    }

    /// Returns the next output.
    pub fn poll(&mut self) -> Option<Output> {
        self.core.poll()
    }

    /// Returns when [`Input::Timeout`] is due, or `None` if no timer is set.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let own = match &self.phase {
            Phase::Live(live) => live.deadline(),
            Phase::Adopting(adoption) => Some(adoption.deadline()),
            Phase::Joining(_) | Phase::Leaving(_) => None,
            Phase::Ended(_) => return None,
        };
        own.into_iter().chain(self.core.proposals.deadline()).min()
    }

    /// Returns the [`Origin`] that identifies this session in its Raft proposals. After a takeover,
    /// the state machine uses it to reject proposals from the previous home.
    #[must_use]
    pub fn origin(&self) -> Origin {
        Origin {
            sid: self.core.sid.clone(),
            home: self.core.config.node,
        }
    }

    /// Returns whether a leave proposal is queued or in flight.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.core.proposals.has(&Purpose::Leave)
    }

    /// The participant's sid.
    #[must_use]
    pub fn sid(&self) -> &ParticipantSid {
        &self.core.sid
    }

    /// The participant's identity.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.core.identity
    }

    /// The room's name.
    #[must_use]
    pub fn room(&self) -> &RoomName {
        &self.core.room
    }

    /// Returns the session's kind. A joining client may yet become a viewer.
    #[must_use]
    pub const fn kind(&self) -> SessionKind {
        self.core.kind
    }

    /// Tells the session the wall-clock time at `now`. After a step of that clock, it would otherwise issue
    /// tokens that have expired.
    pub const fn set_wall_clock(&mut self, now: Instant, wall: UnixMillis) {
        self.core.clock = (now, wall);
    }

    /// Returns the counters of discarded inputs.
    #[must_use]
    pub fn discards(&self) -> Discards {
        self.core.discards
    }

    /// Returns whether a client with this token may resume the session.
    #[must_use]
    pub fn is_resumable_by(&self, claims: &Claims, reconnect: &Reconnect) -> bool {
        let record = match &self.phase {
            Phase::Live(live) => &live.me,
            Phase::Adopting(adoption) => adoption.record(&self.core),
            _ => return false,
        };
        self.core.kind.has_signalling()
            && !rejoin::is_replaced(claims, record)
            && claims.identity() == self.core.identity.as_str()
            && claims.joinable_room(Some(&self.core.room)).is_ok()
            && reconnect
                .sid
                .as_ref()
                .is_none_or(|sid| *sid == self.core.sid)
    }

    fn handle_committed(
        &mut self,
        now: Instant,
        request: RequestId,
        result: Result<Reply, CommitError>,
    ) -> Flow {
        let retry = self.core.config.proposal_retry_interval;
        let completed = self
            .core
            .proposals
            .complete(now, request, result.as_ref().err(), retry);
        let flow = match (completed, result) {
            (Completion::Nothing, _) => Flow::Stay,
            (Completion::Decided(proposal), result) => {
                self.handle_decided(now, proposal.purpose, result)
            }
            (Completion::Failed(failed), Err(error)) => {
                for proposal in failed {
                    let flow = self.handle_decided(now, proposal.purpose, Err(error.clone()));
                    if flow != Flow::Stay {
                        return flow;
                    }
                }
                Flow::Stay
            }
            (Completion::Failed(_), Ok(_)) => unreachable!("only an error lets proposals fail"),
        };
        self.core.propose_next();
        flow
    }

    fn handle_decided(
        &mut self,
        now: Instant,
        purpose: Purpose,
        result: Result<Reply, CommitError>,
    ) -> Flow {
        match (&mut self.phase, purpose) {
            (Phase::Joining(pending), Purpose::Join) => {
                match pending.handle_joined(&mut self.core, now, result) {
                    Ok((live, flow)) => {
                        self.phase = Phase::Live(Box::new(live));
                        flow
                    }
                    Err(flow) => flow,
                }
            }
            (Phase::Adopting(adoption), Purpose::Adopt) => {
                adoption.handle_decided(&mut self.core, result)
            }
            (Phase::Live(live), purpose) => {
                live.handle_decided(&mut self.core, purpose, result);
                Flow::Stay
            }
            // End the session on any result, because a rejected leave means that there is no
            // participant left to remove.
            (Phase::Leaving(leaving), Purpose::Leave) => Flow::End(leaving.reason),
            _ => Flow::Stay,
        }
    }

    fn handle_timeout(&mut self, now: Instant) -> Flow {
        self.core.proposals.handle_timeout(now);
        self.core.propose_next();
        match &mut self.phase {
            Phase::Live(live) => live.handle_timeout(&mut self.core, now),
            Phase::Adopting(adoption) => adoption.handle_timeout(&mut self.core, now),
            Phase::Joining(_) | Phase::Leaving(_) | Phase::Ended(_) => Flow::Stay,
        }
    }

    fn handle_event(&mut self, now: Instant, change: &RoomEvent, room: Option<&Arc<Room>>) -> Flow {
        match &mut self.phase {
            Phase::Joining(pending) => {
                pending.handle_event(&self.core, change, room);
                Flow::Stay
            }
            Phase::Adopting(adoption) => adoption.handle_event(&mut self.core, change, room),
            Phase::Live(live) => live.handle_event(&mut self.core, now, change, room),
            Phase::Leaving(leaving) => leaving.handle_event(&self.core, change),
            Phase::Ended(_) => Flow::Stay,
        }
    }

    /// Applies the phase transition that an input caused.
    fn transition(&mut self, flow: Flow) {
        match flow {
            Flow::Stay => {}
            Flow::Leave(reason) => {
                if !matches!(self.phase, Phase::Leaving(_) | Phase::Ended(_)) {
                    let epoch = self.epoch();
                    self.phase = Phase::Leaving(Leaving::propose(&mut self.core, reason, epoch));
                }
            }
            Flow::End(reason) => {
                if !matches!(self.phase, Phase::Ended(_)) {
                    self.core.close_signal();
                    self.core.proposals.end();
                    self.core.output(Output::Close(Close::Session { reason }));
                    let here = self.core.config.node;
                    self.phase = match std::mem::replace(&mut self.phase, Phase::Ended(None)) {
                        Phase::Live(live) if live.me.home != here => Phase::Ended(Some(live)),
                        _ => Phase::Ended(None),
                    };
                }
            }
        }
    }
}
