//! Handles a join, from the WebSocket upgrade request to the `JoinResponse`.
//!
//! Room events already arrive while the join is being committed. The response is built from the
//! newest room state seen, so the client misses no update and gets none twice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::command::{Command, CreateRoom, Join, Outcome, Rejection, Reply};
use flotilla_model::data_track::DataTrackChange;
use flotilla_model::event::RoomEvent;
use flotilla_model::id::{NodeId, ParticipantSid, TrackSid};
use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_model::room::Room;
use livekit_protocol as proto;

use super::core::{Core, Flow};
use super::kind::SessionKind;
use super::live::Live;
use super::proposals::Purpose;
use super::{CommitError, Input, Output, data_tracks};
use crate::config::{PROTOCOL, RoomTemplate};
use crate::connect::{self, HttpError, JoinParameters};
use crate::media;
use crate::token::Claims;
use crate::{convert, wire};

/// A join that has been proposed through Raft but not yet applied.
#[derive(Debug)]
pub(super) struct Pending {
    parameters: JoinParameters,
    /// The subscriptions to keep from the previous session with this sid.
    pub(super) subscriptions: BTreeMap<TrackSid, bool>,
    /// The newest room state received with an event.
    newest: Option<Arc<Room>>,
    /// The leave reason, if an event has already removed this participant.
    removed: Option<LeaveReason>,
}

impl Pending {
    pub(super) fn propose(
        core: &mut Core,
        parameters: JoinParameters,
        command: fn(Box<Join>) -> Command,
    ) -> Self {
        let client = connect::client(&parameters);
        core.set_client(&client, &parameters.client.device_model);
        if let Some(http) = &parameters.http {
            core.quirks.needs_close_notify = !http.ends_by_consent;
            core.quirks.needs_dependency_descriptor = client.browser == "Chrome";
        }
        core.forwarder = parameters.forwarder;
        core.allows_pause = parameters.allow_pause.unwrap_or(core.config.allow_pause);
        if !parameters.metadata.is_empty() {
            core.claims.metadata.clone_from(&parameters.metadata);
        }
        core.claims.attributes.extend(
            parameters
                .attributes
                .iter()
                // A join request cannot remove an attribute of the token.
                .filter(|(_, value)| !value.is_empty())
                .map(|(key, value)| (key.clone(), value.clone())),
        );
        let claims = &core.claims;
        let mut join = join_of(claims, &parameters, core.sid.clone(), core.config.node);
        core.kind = SessionKind::of(&join.client, &join.permission);
        let audience_after = Some(core.config.audience_after).filter(|after| *after > 0);
        join.audience_after = if join.may_be_viewer() {
            audience_after
        } else {
            None
        };
        // `of_token` should not fail here, because the WebSocket upgrade already refused tokens
        // with an unknown room preset.
        let mut template = RoomTemplate::of_token(claims, &core.config).unwrap_or_default();
        template.setup.is_repeated = claims.rejoins.is_some() && !template.setup.agents.is_empty();
        let join = Join {
            create: create_room(core, &template),
            ..join
        };
        core.propose(
            command(Box::new(join)).with_setup(template.into_setup(&core.config)),
            Purpose::Join,
        );
        Self {
            parameters,
            newest: None,
            subscriptions: BTreeMap::new(),
            removed: None,
        }
    }

    pub(super) fn handle_event(
        &mut self,
        core: &Core,
        change: &RoomEvent,
        room: Option<&Arc<Room>>,
    ) {
        if let RoomEvent::ParticipantLeft {
            participant,
            reason,
        } = change
            && participant.sid == core.sid
        {
            self.removed = Some(*reason);
        }
        if let Some(room) = room {
            self.newest = Some(Arc::clone(room));
        }
    }

    /// Keeps the room state that arrives during the join. Client requests before
    /// the join response are ignored.
    pub(super) fn handle(&mut self, input: Input<'_>) {
        match input {
            Input::Snapshot { room: Some(room) } => self.newest = Some(Arc::clone(room)),
            Input::Batch(batch) => self.newest = Some(Arc::clone(&batch.room)),
            _ => {}
        }
    }

    pub(super) fn handle_joined(
        &mut self,
        core: &mut Core,
        now: Instant,
        result: Result<Reply, CommitError>,
    ) -> Result<(Live, Flow), Flow> {
        let (room, me) = match joined(result) {
            Ok(joined) => joined,
            Err(error) => {
                core.output(Output::Refuse(error.refusal));
                core.connected = false;
                // If the outcome of the join proposal is unknown, propose a leave, because the join
                // may still commit.
                return Err(if error.decided {
                    Flow::End(LeaveReason::JoinFailure)
                } else {
                    Flow::Leave(LeaveReason::JoinFailure)
                });
            }
        };
        if !core.connected {
            return Err(Flow::Leave(LeaveReason::SignalClose));
        }
        if room.participants.with_sid(&me.sid).is_none() {
            core.kind = core.kind.in_audience();
        }
        let (room, me) = self.newest_of(room, me);
        let parameters = std::mem::take(&mut self.parameters);
        let mut live = Live::new(core, now, room, me);
        let offer = parameters.publisher_offer.as_ref();
        if let Some((http, offer)) = parameters.http.as_ref().zip(offer)
            && let Err(refusal) = live.open_resource(http, &offer.sdp)
        {
            core.output(Output::Refuse(refusal));
            return Ok((live, Flow::Leave(LeaveReason::JoinFailure)));
        }
        live.published.inherit(now, &live.me);
        // SDKs built on LiveKit's Rust SDK get trickled ICE candidates if they use one peer
        // connection. LiveKit's server does the same.
        live.trickles = core.single && crate::quirks::has_rust_core(&live.me.client);
        if live.me.presence.rejoins > 0 {
            // This client reuses an earlier client's sid. Store empty track settings to replace
            // the earlier client's settings on the standby nodes.
            live.subscribed.set_track_settings(BTreeMap::new());
        }
        let others = live.others(core);
        core.reply_encoded(wire::join_response(&live.join_response(core), &others));
        live.refresh_token(core, now);
        live.start_data(core, false);
        live.start_media(core, parameters);
        live.propose_subscriptions(core, std::mem::take(&mut self.subscriptions));
        let flow = match self.removed {
            Some(reason) => super::leave::handle_removed(core, reason),
            None => Flow::Stay,
        };
        Ok((live, flow))
    }

    /// Returns `room` and `me`, or their newer versions if a room event has already delivered them.
    fn newest_of(
        &mut self,
        room: Arc<Room>,
        me: Arc<Participant>,
    ) -> (Arc<Room>, Arc<Participant>) {
        let newer = self
            .newest
            .take()
            .filter(|newest| newest.version > room.version);
        let Some(newer) = newer else {
            return (room, me);
        };
        match newer.participants.get(&me.identity) {
            Some(newer_me) if newer_me.sid == me.sid => {
                let me = Arc::clone(newer_me);
                (newer, me)
            }
            _ => (room, me),
        }
    }
}

/// Builds the join of a client from its token and request, without a room to create.
pub(super) fn join_of(
    claims: &Claims,
    parameters: &JoinParameters,
    sid: ParticipantSid,
    home: NodeId,
) -> Join {
    Join {
        room: claims.room_name(),
        create: None,
        sid,
        identity: claims.identity().into(),
        name: claims.name.clone(),
        metadata: claims.metadata.clone(),
        attributes: claims.attributes.clone(),
        kind: claims.kind_number(),
        kind_details: claims.kind_detail_numbers(),
        permission: claims.permission(),
        token_issued_at: claims.issued_at(),
        auto_subscribe: parameters.auto_subscribe,
        client: connect::client(parameters),
        home,
        setup: None,
        owner: None,
        audience_after: None,
        is_spread: None,
    }
}

struct Refused {
    refusal: HttpError,
    decided: bool,
}

fn joined(result: Result<Reply, CommitError>) -> Result<(Arc<Room>, Arc<Participant>), Refused> {
    match result {
        Ok(Reply {
            outcome: Outcome::Joined { room, participant },
            ..
        }) => Ok((room, participant)),
        Ok(_) => Err(Refused {
            refusal: HttpError::unavailable("the join had an unexpected outcome"),
            decided: false,
        }),
        Err(CommitError::Rejected(rejection)) => Err(Refused {
            refusal: HttpError::from(&rejection),
            // Treat `StaleSession` as an unknown outcome, because an earlier attempt of this join
            // proposal may have been applied.
            decided: rejection != Rejection::StaleSession,
        }),
        Err(CommitError::Unavailable(text)) => Err(Refused {
            refusal: HttpError::unavailable(text),
            decided: false,
        }),
    }
}

/// Builds the parameters with which a join creates a missing room. Returns `None` unless
/// `auto_create` or the token permits room creation.
fn create_room(core: &mut Core, template: &RoomTemplate) -> Option<CreateRoom> {
    (core.config.auto_create || core.claims.may_create_rooms())
        .then(|| template.room(core.room.clone(), &core.config, &mut core.ids))
}

impl Live {
    fn join_response(&self, core: &Core) -> proto::JoinResponse {
        let config = &core.config;
        let subscriber_primary = core.primary() == media::Target::Subscriber;
        proto::JoinResponse {
            room: Some(convert::room(
                &self.room,
                core.viewers,
                &config.enabled_codecs,
            )),
            participant: Some(proto::ParticipantInfo {
                // This client has published nothing yet. Any tracks in the record come from an
                // earlier client with the same sid.
                tracks: Vec::new(),
                ..convert::participant_info(&self.me, &core.config.region)
            }),
            other_participants: Vec::new(),
            server_version: config.server_version.clone(),
            ice_servers: self.fallback.ice_servers(core),
            subscriber_primary,
            alternative_url: String::new(),
            client_configuration: Some(self.fallback.client_configuration()),
            server_region: config.region.clone(),
            ping_timeout: self.ping_timeout(core).as_secs() as i32,
            ping_interval: config.ping_interval.as_secs() as i32,
            server_info: Some(convert::server_info(config)),
            sif_trailer: convert::sif_trailer(&self.room.sid),
            enabled_publish_codecs: core.publish_codecs().iter().map(convert::codec).collect(),
            // SDKs built on LiveKit's Rust SDK need `fast_publish` when they use a single peer
            // connection.
            fast_publish: self.me.permission.can_publish,
        }
    }

    /// Creates the peer connections. Adds tracks and subscriptions before handling the client's
    /// first SDP offer, so that the answer includes them.
    fn start_media(&mut self, core: &mut Core, parameters: JoinParameters) {
        core.media(media::Command::CreatePeers {
            single: core.single,
            negotiated_channels: negotiates_channels(core),
            quirks: core.quirks,
            restore: None,
        });
        if core.kind.has_signalling() {
            self.fallback.handle_join(core);
        }
        for request in parameters.add_tracks {
            self.add_track(core, request);
        }
        self.subscribe_to_all(core);
        if parameters.auto_subscribe_data {
            data_tracks::propose(
                core,
                DataTrackChange::SubscribeAll,
                Purpose::DataTrack(None),
            );
        }
        if let Some(offer) = parameters.publisher_offer {
            if self.me.client.sdk == proto::client_info::Sdk::Go as i32 {
                self.offers.hold(core.now, GO_SDK_ANSWER_DELAY);
            }
            self.handle_offer(core, offer);
        }
    }
}

/// Delay before answering the offer in a join request from LiveKit's Go SDK. It gives the SDK time
/// to set its local description. A higher value slows the join.
const GO_SDK_ANSWER_DELAY: Duration = Duration::from_millis(100);

/// Returns whether the client uses negotiated data channels with fixed ids (protocol 18 and later).
pub(super) fn negotiates_channels(core: &Core) -> bool {
    core.single && PROTOCOL >= 18 && core.protocol >= 18
}
