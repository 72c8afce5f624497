//! The part of a session that serves a WHIP or WHEP client, which has no signal connection.
//!
//! Such a client gets one SDP answer. Afterwards it can only restart ICE (RFC 9725 §4.3), so its
//! sections are fixed and only a standby candidate can move it. See `docs/adr/whip.md`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::id::{Identity, TrackSid, UnixMillis};
use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_model::routing::is_subscribed;
use flotilla_model::track::{Kind, Track};

use super::Output;
use super::core::{Core, Flow};
use super::live::Live;
use super::negotiate::REJOIN_GRACE;
use crate::connect::{HttpClient, HttpError};
use crate::media::Event;
use crate::whip::{Patch, Response, UFRAG, offer_description, value};

/// How long a player waits for its stream to return.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);

const PWD: &str = "a=ice-pwd:";
/// The lines of an SDP answer that the response to an ICE restart repeats.
const FRAGMENT_LINES: [&str; 8] = [
    "a=ice-lite",
    "a=group:",
    "m=",
    "a=mid:",
    UFRAG,
    PWD,
    "a=candidate:",
    "a=end-of-candidates",
];

/// The state behind the URL of a WHIP or WHEP session.
#[derive(Debug, Default)]
pub(super) struct Resource {
    /// The offer of the POST. An ICE restart repeats it with other credentials.
    offer: String,
    /// The ufrags of the current ICE session. The node's ufrag is the entity tag.
    own_ufrag: String,
    client_ufrag: String,
    /// The request whose offer the media engine has, and the client's ufrag in it.
    negotiating: (u32, String),
    /// The tracks that have a section.
    played: Vec<Played>,
    /// Whether the player has named its publisher.
    has_named_publisher: bool,
    /// When the session ends, unless its stream returns.
    pub(super) stream_by: Option<Instant>,
}

/// The current or last track of one section.
#[derive(Debug)]
struct Played {
    track: Arc<Track>,
    publisher: Identity,
    joined_at: UnixMillis,
    /// Set while the section waits for another track.
    ended_at: Option<UnixMillis>,
}

impl Played {
    fn new((publisher, track): (&Arc<Participant>, &Arc<Track>)) -> Self {
        Self {
            track: Arc::clone(track),
            publisher: publisher.identity.clone(),
            joined_at: publisher.joined_at,
            ended_at: None,
        }
    }

    /// Whether `other` may be the departed publisher under a new identity. A crashed encoder can return
    /// before its earlier session has timed out.
    fn is_replaced_by(&self, other: &Participant) -> bool {
        let overlap = if other.has_signalling() {
            Duration::ZERO
        } else {
            STREAM_TIMEOUT
        };
        other.joined_at > self.joined_at
            && Some(other.joined_at.after(overlap.as_millis() as u64)) >= self.ended_at
    }
}

impl Live {
    /// Chooses the tracks to play. Call it before the session subscribes.
    pub(super) fn open_resource(
        &mut self,
        http: &HttpClient,
        offer: &str,
    ) -> Result<(), HttpError> {
        let played = http.choose_tracks(Some(&self.room), |publisher, track| {
            is_subscribed(&self.me, publisher, track)
        })?;
        self.resource = Some(Box::new(Resource {
            offer: offer.to_owned(),
            own_ufrag: String::new(),
            client_ufrag: String::new(),
            negotiating: (0, value(offer, UFRAG).unwrap_or_default().to_owned()),
            played: played
                .iter()
                .filter_map(|track| self.room.track(&track.sid))
                .map(Played::new)
                .collect(),
            has_named_publisher: http.publisher.is_some(),
            stream_by: None,
        }));
        Ok(())
    }

    /// Continues the session of an encoder whose connection this node has restored as its standby.
    pub(super) fn continue_resource(&mut self, core: &mut Core, now: Instant) -> Flow {
        core.connected = true;
        self.resource = Some(Box::default());
        self.leave_reason = LeaveReason::MediaFailure;
        self.wait_for_resume(now + core.config.resume_timeout);
        self.create_peers(core, None);
        Flow::Stay
    }

    pub(super) fn handle_patch(&mut self, core: &mut Core, id: u32, patch: &Patch) {
        let Some(resource) = &mut self.resource else {
            return;
        };
        let result = match resource.restart_offer(id, patch) {
            Ok(Some(sdp)) => return self.handle_offer(core, offer_description(id, sdp)),
            // An ICE-lite agent learns the client's addresses from its checks.
            Ok(None) => Ok(Response::Trickled),
            Err(error) => Err(error),
        };
        core.output(Output::Http { id, result });
    }

    /// Handles the media events that mean something else without signalling. Returns `None` for others.
    pub(super) fn handle_resource_event(
        &mut self,
        core: &mut Core,
        now: Instant,
        event: &Event,
    ) -> Option<Flow> {
        let resource = self.resource.as_mut()?;
        match event {
            &Event::Answer { id, ref sdp, .. } => {
                resource.client_ufrag.clone_from(&resource.negotiating.1);
                resource.own_ufrag = value(sdp, UFRAG).unwrap_or_default().to_owned();
                let etag = format!("\"{}\"", resource.own_ufrag);
                let result = Ok(match id {
                    0 => Response::Created {
                        resource: if core.kind.is_logged() {
                            core.sid.to_string()
                        } else {
                            format!("{}-{}", core.sid, core.config.node.0)
                        },
                        answer: sdp.clone(),
                        etag,
                        ice_servers: self.fallback.ice_servers(core),
                    },
                    _ => Response::Restarted {
                        fragment: fragment_of(sdp),
                        etag,
                    },
                });
                self.resume_by = None;
                core.output(Output::Http { id, result });
            }
            Event::DescriptionRefused { reason, .. } => {
                let id = resource.negotiating.0;
                let result = Err(HttpError::bad_request(reason));
                core.output(Output::Http { id, result });
                // A failed ICE restart leaves the session as it is (RFC 9725 §4.3.3).
                if id == 0 {
                    return Some(Flow::Leave(LeaveReason::JoinFailure));
                }
            }
            Event::Connected { .. } => {
                self.resume_by = None;
                return None;
            }
            // Wait for the client's DELETE, which would otherwise get 404.
            Event::Closed { .. } => {
                self.leave_reason = LeaveReason::ClientInitiated;
                self.wait_for_resume(now + REJOIN_GRACE);
            }
            // Wait for an ICE restart.
            Event::Failed { reason, .. } => {
                tracing::info!(room = %core.room, participant = %core.sid, reason, "media failed");
                self.leave_reason = LeaveReason::MediaFailure;
                self.wait_for_resume(now + core.config.media_failed_timeout);
            }
            Event::Restarted => return Some(Flow::Leave(LeaveReason::MediaFailure)),
            // The client could not follow a fallback to TCP.
            Event::Path(..) => {}
            _ => return None,
        }
        Some(Flow::Stay)
    }

    /// Gives a player the next track in place of one that has ended. The session ends if the player loses
    /// its permission, if the codec changes, or if the stream does not return. It can then connect again.
    pub(super) fn check_playback(&mut self, core: &mut Core) -> Flow {
        const END: Flow = Flow::Leave(LeaveReason::ParticipantRemoved);
        let resource = match &mut self.resource {
            Some(resource) if core.kind.follows_stream() && !resource.played.is_empty() => resource,
            _ => return Flow::Stay,
        };
        if !self.me.permission.can_subscribe {
            return END;
        }
        let mut returned = Vec::new();
        for index in 0..resource.played.len() {
            let played = &mut resource.played[index];
            match self.room.track(&played.track.sid) {
                Some((publisher, track)) if !is_subscribed(&self.me, publisher, track) => {
                    return END;
                }
                Some(_) => {
                    played.ended_at = None;
                    continue;
                }
                // The event that ends the subscription is yet to come.
                None if self.subscribed.contains(&played.track.sid) => continue,
                None => played.ended_at.get_or_insert(core.wall(core.now)),
            };
            let played = &resource.played[index];
            let has_left = !self.room.participants.contains_key(&played.publisher);
            let may_switch = has_left && !resource.has_named_publisher;
            let candidates = self.room.tracks().filter(|(one, track)| {
                (one.identity == played.publisher || may_switch && played.is_replaced_by(one))
                    && track.kind == played.track.kind
                    && !one.permission.hidden
                    && !resource.plays(&track.sid)
                    && track.announced
                    && is_subscribed(&self.me, one, track)
            });
            let next = candidates
                .min_by_key(|(one, track)| (one.joined_at, track.source != played.track.source));
            let Some((publisher, track)) = next else {
                continue;
            };
            if codec_of(track) != codec_of(&played.track) {
                return END;
            }
            resource.played[index] = Played::new((publisher, track));
            returned.push(Arc::clone(publisher));
        }
        // Video continues without its audio.
        let has_video = resource
            .played
            .iter()
            .any(|one| one.track.kind == Kind::Video);
        let mut essential = resource
            .played
            .iter()
            .filter(|one| !has_video || one.track.kind == Kind::Video);
        if essential.any(|one| one.ended_at.is_none()) {
            resource.stream_by = None;
        } else if *resource.stream_by.get_or_insert(core.now + STREAM_TIMEOUT) <= core.now {
            return END;
        }
        for publisher in returned {
            self.subscribe_to(core, &publisher);
        }
        Flow::Stay
    }
}

/// Returns the MIME type of a track's primary codec, without redundancy.
fn codec_of(track: &Track) -> &str {
    match track.codecs.first().map_or("", |codec| &codec.mime) {
        "audio/red" => "audio/opus",
        mime => mime,
    }
}

impl Resource {
    /// Whether a section has this track.
    pub(super) fn plays(&self, track: &TrackSid) -> bool {
        self.played.iter().any(|one| one.track.sid == *track)
    }

    /// Returns the offer that restarts ICE, or `None` if the request only adds candidates.
    fn restart_offer(&mut self, id: u32, patch: &Patch) -> Result<Option<String>, HttpError> {
        if self.offer.is_empty() {
            return Err(HttpError::new(
                422,
                "this session has moved to another node; start a new one with POST to restart ICE",
            ));
        }
        let tag = patch.if_match.trim().trim_matches('"');
        if tag != "*" && tag != self.own_ufrag {
            let text = "If-Match is not the ETag of the current ICE session";
            return Err(HttpError::new(412, text));
        }
        let is_sdp = |line: &str| line.is_empty() || line.as_bytes().get(1) == Some(&b'=');
        if patch.fragment.is_empty() || !patch.fragment.lines().all(is_sdp) {
            return Err(HttpError::bad_request("the body is not an SDP fragment"));
        }
        let ufrag = value(&patch.fragment, UFRAG);
        let Some(ufrag) = ufrag.filter(|ufrag| *ufrag != self.client_ufrag) else {
            return Ok(None);
        };
        let pwd = if tag == "*" {
            value(&patch.fragment, PWD)
        } else {
            None
        };
        let Some(pwd) = pwd else {
            let text = "a new ice-ufrag restarts ICE, which needs an ice-pwd and `If-Match: *`";
            return Err(HttpError::bad_request(text));
        };
        self.negotiating = (id, ufrag.to_owned());
        let line = |line: &str| match line {
            _ if line.starts_with(UFRAG) => format!("{UFRAG}{ufrag:.300}\r\n"),
            _ if line.starts_with(PWD) => format!("{PWD}{pwd:.300}\r\n"),
            _ => format!("{line}\r\n"),
        };
        Ok(Some(self.offer.lines().map(line).collect()))
    }
}

/// Returns the ICE lines of an answer, up to the end of its candidates.
fn fragment_of(answer: &str) -> String {
    let mut fragment = String::new();
    for line in answer.split_inclusive('\n') {
        if FRAGMENT_LINES.iter().any(|start| line.starts_with(start)) {
            fragment.push_str(line);
        }
        if line.starts_with("a=end-of-candidates") {
            break;
        }
    }
    fragment
}
