//! What differs for a viewer: a client of a large room whose participant is not in the Raft log.
//!
//! A viewer's session proposes the same commands as any other. Its node applies them locally and
//! reports the result as a [`ViewerChange`]. The refreshed token carries a [`ViewerClaim`], with
//! which any node can continue the session. See `docs/audience.md`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_model::State;
use flotilla_model::command::Rejection;
use flotilla_model::id::{Identity, NodeId, TrackSid, UnixMillis};
use flotilla_model::participant::{LeaveReason, Participant, ParticipantState};
use flotilla_model::room::Room;
use flotilla_model::routing;
use livekit_protocol as proto;
use prost::Message as _;

use super::core::{Core, Flow};
use super::live::Live;
use super::senders::{Changes, INTRODUCED_MAX, key_of};
use super::update::send_updates;
use super::{Adopting, Departure, Phase, Session, join, leave};
use crate::connect::Connect;

use crate::data::{Command, DataOut, Listing};
use crate::token::ViewerClaim;

/// Maximum number of departures per second for a client whose list of senders is unknown.
const UNLISTED_DEPARTURES_MAX: usize = 64;

/// How long a new sender's messages wait behind its introduction. The two take different
/// connections, and no SDK acknowledges a participant update.
const INTRODUCTION_DELAY: Duration = Duration::from_millis(200);
/// Number of waiting senders above which the oldest is sent early.
const DELAYED_MAX: usize = 256;

/// A change that a viewer's node has made to the viewer.
#[derive(Clone, Debug)]
pub enum ViewerChange {
    /// The viewer has this new record.
    Updated(Arc<Participant>),
    /// The viewer has left the room.
    Removed(LeaveReason),
    /// This node no longer serves the viewer. The client should resume.
    Moved,
}

/// Rebuilds a viewer's record from the token of its resume request, for the new home `node`.
///
/// # Errors
/// Fails if the token is revoked, or if the room has closed since the viewer joined.
pub fn viewer_of_token(
    connect: &Connect,
    claim: &ViewerClaim,
    node: NodeId,
    state: &State,
) -> Result<Participant, Rejection> {
    let sid = claim.sid.as_str().into();
    let join = join::join_of(&connect.claims, &connect.parameters, sid, node);
    let mut viewer = state.admit_viewer(&join, UnixMillis(claim.joined_at_ms))?;
    if viewer.joined_at.0 != claim.joined_at_ms || !join.may_be_viewer() {
        return Err(Rejection::StaleSession);
    }
    viewer.version = claim.version.saturating_add(1);
    if claim.is_active {
        viewer.state = ParticipantState::Active;
        viewer.activate_by = None;
    }
    Ok(viewer)
}

impl Session {
    /// Continues the session of a viewer that another node served. `adopting.participant` is its
    /// record on this node. The client keeps its peer connections and repeats the DTLS handshake.
    /// `last_sequence` is the last of its reliable messages that this node has had.
    #[must_use]
    pub fn resume_viewer(
        now: Instant,
        adopting: Adopting,
        room: Arc<Room>,
        viewers: u32,
        departures: Vec<Departure>,
        last_sequence: u32,
    ) -> Self {
        let mut core = adopting.core(now);
        core.kind = core.kind.in_audience();
        core.viewers = viewers;
        let mut live = Live::new(&core, now, room, adopting.participant);
        core.departures = Some(departures);
        live.introduced.is_incomplete = true;
        live.unsynced = Some(Default::default());
        live.channels.last_sequence = last_sequence;
        live.start_data(&mut core, true);
        live.update_claims(&mut core);
        let flow = live.resume(&mut core, now, adopting.resuming);
        let mut session = Self {
            core,
            phase: Phase::Live(Box::new(live)),
        };
        session.transition(flow);
        session
    }
}

/// The senders that were announced to the client only because of their data messages.
#[derive(Debug, Default)]
pub(super) struct Introduced {
    /// The hash of each sender's identity and its `ParticipantInfo`, the most recent sender last.
    senders: VecDeque<(u64, Bytes)>,
    /// The first message of each new sender, and when it may follow its introduction.
    delayed: VecDeque<(Instant, Arc<DataOut>)>,
    /// Whether a previous home may have introduced further senders.
    pub(super) is_incomplete: bool,
}

impl Introduced {
    pub(super) fn has(&self, identity: &Identity) -> bool {
        let key = key_of(identity.as_str());
        self.senders.iter().any(|(other, _)| *other == key)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.delayed.front().map(|(due, _)| *due)
    }
}

impl Live {
    pub(super) fn handle_viewer_change(&mut self, core: &mut Core, change: ViewerChange) -> Flow {
        let me = match change {
            ViewerChange::Updated(me) => me,
            ViewerChange::Removed(reason) => return leave::handle_removed(core, reason),
            ViewerChange::Moved => return leave::hand_over(core),
        };
        let before = std::mem::replace(&mut self.me, Arc::clone(&me));
        if before.version != me.version {
            self.notify(core, &me);
        }
        if !self.handle_own_update(core, core.now) && before.state != me.state {
            // The token tells a new home whether `participant_joined` was posted.
            self.refresh_token(core, core.now);
        }
        self.subscribe_to_all(core);
        Flow::Stay
    }

    /// Ends the viewer's special treatment, now that the log has its participant.
    pub(super) fn handle_promotion(&mut self, core: &mut Core) {
        core.kind = core.kind.promoted();
        self.activate_by = None;
        self.refresh_token(core, core.now);
        self.send_all_participants(core);
    }

    pub(super) fn viewer_claim(&self, core: &Core) -> Option<ViewerClaim> {
        (!core.kind.is_logged()).then(|| ViewerClaim {
            sid: self.me.sid.to_string(),
            node: core.config.node.0,
            joined_at_ms: self.me.joined_at.0,
            issued_at_ms: core.wall(core.now).0,
            version: self.me.version,
            is_active: self.me.state == ParticipantState::Active,
        })
    }

    /// Applies a publisher's new subscription permission to a viewer, for which the state machine
    /// emits no events.
    pub(super) fn handle_permission_set(&mut self, core: &mut Core, publisher: &Arc<Participant>) {
        let is_allowed = |sid: &&TrackSid| {
            self.subscribed.is_forbidden(sid) && routing::may_subscribe(&self.me, publisher, sid)
        };
        let allowed: Vec<_> = publisher.tracks.keys().filter(is_allowed).collect();
        for sid in allowed {
            self.notify_subscription_permission(core, sid, true);
        }
        // The first call ends a subscription, and the second reports it as forbidden.
        self.subscribe_to(core, publisher);
        self.subscribe_to(core, publisher);
    }

    /// Passes on the changes and departures of the senders that the client lists.
    pub(super) fn handle_senders(&mut self, core: &mut Core, changes: &Changes) {
        let mut senders = std::mem::take(&mut self.introduced.senders);
        let is_member = |identity: &Identity| {
            self.listed(core, identity).is_some() || *identity == core.identity
        };
        let mut infos = Vec::new();
        if self.introduced.is_incomplete {
            let unlisted = changes.departures().filter(|(key, change)| {
                senders.iter().all(|(other, _)| other != key) && !is_member(&change.identity)
            });
            infos.extend(
                unlisted
                    .take(UNLISTED_DEPARTURES_MAX)
                    .map(|(_, change)| change.info.clone()),
            );
        }
        senders.retain_mut(|(key, info)| {
            let Some(change) = changes.after(*key, info) else {
                return true;
            };
            if is_member(&change.identity) {
                return false;
            }
            info.clone_from(&change.info);
            infos.push(change.info.clone());
            !change.has_left
        });
        self.introduced.senders = senders;
        send_updates(core, &infos);
    }

    /// Returns the introduced senders for a complete participant list. Native SDKs remove the participants
    /// that the list after a resume lacks.
    pub(super) fn repeat_introductions(&self, core: &Core) -> Vec<Bytes> {
        let unlisted = self
            .introduced()
            .filter(|info| self.listed(core, &info.identity.as_str().into()).is_none());
        unlisted.map(|info| info.encode_to_vec().into()).collect()
    }

    /// Introduces a sender that the client does not see as a member of the room.
    pub(super) fn introduce(&mut self, core: &mut Core, message: Arc<DataOut>) {
        if self.list_sender(core, &message) {
            let due = core.now + INTRODUCTION_DELAY;
            self.introduced.delayed.push_back((due, message));
            self.send_delayed(core);
        } else {
            core.data(Command::Announced(message, Listing::Introduced));
        }
    }

    /// Lets the messages leave that have waited long enough behind an introduction.
    pub(super) fn send_delayed(&mut self, core: &mut Core) {
        loop {
            let delayed = &mut self.introduced.delayed;
            let is_full = delayed.len() > DELAYED_MAX;
            let Some((_, message)) = delayed.pop_front_if(|(due, _)| is_full || *due <= core.now)
            else {
                return;
            };
            // Many later senders may have displaced this one meanwhile.
            let listing = if self.introduced.has(&message.from_identity) {
                Listing::Introduced
            } else {
                Listing::Unlisted
            };
            core.data(Command::Announced(message, listing));
        }
    }

    /// Announces the sender of `message`, and returns whether the client did not list it. Reports
    /// the sender that has been silent longest as disconnected, if the list is full.
    fn list_sender(&mut self, core: &mut Core, message: &DataOut) -> bool {
        let key = key_of(message.from_identity.as_str());
        let all = &mut self.introduced.senders;
        let known = all.iter().rposition(|(other, _)| *other == key);
        let known = known.and_then(|at| all.remove(at));
        all.push_back((key, message.sender.clone()));
        if known
            .as_ref()
            .is_some_and(|(_, info)| *info == message.sender)
        {
            return false;
        }
        let oldest = (all.len() > INTRODUCED_MAX).then(|| all.pop_front());
        let oldest = oldest.flatten().map(|(_, info)| info);
        let oldest = oldest.and_then(|info| proto::ParticipantInfo::decode(info).ok());
        if let Some(info) = &oldest {
            core.data(Command::Forget(info.sid.as_str().into()));
        }
        let departure = oldest
            .filter(|info| self.listed(core, &info.identity.as_str().into()).is_none())
            .map(|mut info| {
                info.set_state(proto::participant_info::State::Disconnected);
                info.version = info.version.saturating_add(1);
                info.encode_to_vec().into()
            });
        let infos: Vec<_> = departure
            .into_iter()
            .chain([message.sender.clone()])
            .collect();
        send_updates(core, &infos);
        known.is_none()
    }

    /// Returns the sid and identity of each introduced sender.
    pub(super) fn introduced(&self) -> impl Iterator<Item = proto::ParticipantInfo> {
        let infos = self.introduced.senders.iter();
        infos.filter_map(|(_, info)| proto::ParticipantInfo::decode(info.clone()).ok())
    }
}
