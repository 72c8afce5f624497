//! Turns a WHIP (RFC 9725) or WHEP request into a join.
//!
//! `flotilla-node` passes in the credential and the offer's sections. The result starts an ordinary
//! session, whose `session/resource.rs` answers the offer and later PATCH requests.
//!
//! A simulcast layer's first key frame sets its rank, and later sizes change none. Until then, the
//! rank is a guess from `max-width`, from customary names, or from the order of the offer.

use std::sync::Arc;

use flotilla_model::id::{Identity, UnixMillis, fnv1a};
use flotilla_model::ingress::{ID_ATTRIBUTE, Ingress};
use flotilla_model::media::OfferedSection;
use flotilla_model::participant::{Participant, ParticipantState};
use flotilla_model::room::Room;
use flotilla_model::track::{Kind, Source, Track};
use livekit_protocol as proto;

use crate::config::SessionConfig;
use crate::connect::{self, Connect, HttpClient, HttpError, JoinParameters, Query};
use crate::quirks::apply_user_agent;
use crate::token::{self, Claims, VideoGrant};

mod ranking;

pub(crate) use ranking::Ranking;

/// The signal protocol version that the session assumes: the last without negotiated data channels.
const PROTOCOL: i32 = 17;
/// Maximum number of audio and video sections in an offer.
const SECTIONS_MAX: usize = 16;
pub(crate) const UFRAG: &str = "a=ice-ufrag:";

/// The sender of a request.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The claims of its token, or those that its stream key stands for.
    pub claims: Claims,
    /// The ingress of its stream key.
    pub ingress: Option<Ingress>,
}

/// The query parameters of a request.
#[derive(Default)]
pub struct Parameters {
    /// `access_token`, for players that cannot set a header.
    pub token: Option<String>,
    /// `participant`: the publisher to play.
    pub publisher: Option<Identity>,
}

/// A validated offer.
#[derive(Debug)]
pub struct Offer<'a> {
    /// The SDP text.
    pub sdp: String,
    /// Its audio and video sections.
    pub sections: Vec<OfferedSection>,
    /// See [`Parameters::publisher`].
    pub publisher: Option<Identity>,
    /// The request's `User-Agent`.
    pub user_agent: &'a str,
}

/// A PATCH request for trickle ICE or an ICE restart (RFC 9725 §4.3).
#[derive(Clone, Debug)]
pub struct Patch {
    /// The `If-Match` header.
    pub if_match: String,
    /// The body, an SDP fragment (RFC 8840).
    pub fragment: String,
}

/// A session's successful response.
#[derive(Clone, PartialEq, Debug)]
pub enum Response {
    /// The SDP answer to the POST.
    Created {
        /// The last segment of the resource's URL: the sid, and for a viewer `-` and its node.
        resource: String,
        /// The SDP answer.
        answer: String,
        /// Identifies the ICE session, with quotation marks.
        etag: String,
        /// STUN and TURN servers.
        ice_servers: Vec<proto::IceServer>,
    },
    /// ICE has restarted.
    Restarted {
        /// The node's new credentials and its candidates.
        fragment: String,
        /// Identifies the new ICE session, with quotation marks.
        etag: String,
    },
    /// The client's candidates are accepted.
    Trickled,
}

impl Parameters {
    /// Parses a query string.
    ///
    /// # Errors
    /// Returns 400 if it is malformed.
    pub fn parse(query: &str) -> Result<Self, HttpError> {
        let query = Query::parse(query);
        Ok(Self {
            token: query.get("access_token").map(str::to_owned),
            publisher: query.get("participant").map(Identity::from),
        })
    }
}

impl Caller {
    /// Verifies a join token.
    ///
    /// # Errors
    /// As [`connect::connect`].
    pub fn of_token(
        token: &str,
        config: &SessionConfig,
        now: UnixMillis,
    ) -> Result<Self, HttpError> {
        let claims = token::verify(token, &config.keys, now)?;
        claims.joinable_room(None)?;
        connect::check(&claims, &JoinParameters::default(), config)?;
        connect::check_preset(&claims, config)?;
        Ok(Self {
            // Such a client never resumes or rejoins.
            claims: Claims {
                rejoins: None,
                viewer: None,
                ..claims
            },
            ingress: None,
        })
    }

    /// Returns the caller that has the stream key of `ingress`.
    ///
    /// # Errors
    /// Returns 403 if the ingress is disabled or has no room.
    pub fn of_ingress(ingress: Ingress, now: UnixMillis) -> Result<Self, HttpError> {
        let settings = &ingress.settings;
        if settings.is_enabled == Some(false) {
            return Err(HttpError::new(403, "the ingress is disabled"));
        }
        if settings.room.name().is_empty() {
            let text = "the ingress has no room; set one with UpdateIngress";
            return Err(HttpError::new(403, text));
        }
        let claims = Claims {
            project: settings.room.project(),
            sub: settings.identity.to_string(),
            name: settings.participant_name.clone(),
            metadata: settings.participant_metadata.clone(),
            kind: "ingress".to_owned(),
            attributes: [(ID_ATTRIBUTE.to_owned(), ingress.id.to_string())].into(),
            video: Some(VideoGrant {
                room_join: true,
                room: settings.room.name().to_owned(),
                can_subscribe: Some(false),
                can_publish_data: Some(false),
                ..VideoGrant::default()
            }),
            ..Claims::valid_for(now, 0)
        };
        Ok(Self {
            claims,
            ingress: Some(ingress),
        })
    }

    /// Builds the join. The node accepts all sections of an offer or none (RFC 9725 §4.4.3).
    ///
    /// # Errors
    /// Returns 403 for a missing permission, and 422 for a section that the node cannot serve.
    pub fn join(mut self, offer: Offer<'_>, config: &SessionConfig) -> Result<Connect, HttpError> {
        if !(1..=SECTIONS_MAX).contains(&offer.sections.len()) {
            let text = format!(
                "the offer needs 1 to {SECTIONS_MAX} audio or video sections: sendonly for WHIP, recvonly for WHEP"
            );
            return Err(HttpError::new(422, text));
        }
        let (sending, sections): (Vec<_>, Vec<_>) =
            offer.sections.into_iter().partition(|one| one.sends);
        let add_tracks = (sending.iter())
            .map(|section| self.track_request(section, &offer.sdp, config))
            .collect::<Result<Vec<_>, _>>()?;
        if !sections.is_empty() && !self.claims.permission().can_subscribe {
            return Err(HttpError::new(403, "no permission to subscribe"));
        }
        if sending.is_empty() {
            // A player then joins a large room as a viewer.
            let video = self.claims.video.get_or_insert_default();
            video.can_publish = Some(false);
            video.can_publish_data = Some(false);
        }
        let mut client = proto::ClientInfo {
            protocol: PROTOCOL,
            ..proto::ClientInfo::default()
        };
        apply_user_agent(&mut client, offer.user_agent);
        // libdatachannel names itself only in the origin line.
        if sections.is_empty() && offer.sdp.contains("\no=rtc ") {
            flotilla_model::participant::Client::LIBDATACHANNEL.clone_into(&mut client.browser);
        }
        let parameters = JoinParameters {
            client,
            single_peer_connection: true,
            auto_subscribe: !sections.is_empty(),
            add_tracks,
            publisher_offer: Some(offer_description(0, offer.sdp)),
            http: Some(HttpClient {
                sections,
                publisher: offer.publisher,
                // FFmpeg has that timer from version 8.1 on. Version 8.0 has libavformat 62.3.
                ends_by_consent: (offer.user_agent.strip_prefix("Lavf/"))
                    .is_some_and(|version| !version.starts_with("62.3.")),
            }),
            ..JoinParameters::default()
        };
        Ok(Connect {
            claims: self.claims,
            parameters,
        })
    }

    fn track_request(
        &self,
        section: &OfferedSection,
        sdp: &str,
        config: &SessionConfig,
    ) -> Result<proto::AddTrackRequest, HttpError> {
        let settings = self.ingress.as_ref().map(|ingress| &ingress.settings);
        let (kind, name, source, chosen) = match section.kind {
            Kind::Audio => {
                let chosen = settings.and_then(|all| all.audio.clone());
                (
                    "audio",
                    "synthesized-microphone",
                    Source::Microphone,
                    chosen,
                )
            }
            Kind::Video => {
                let chosen = settings.and_then(|all| all.video.clone());
                ("video", "synthesized-camera", Source::Camera, chosen)
            }
        };
        let (chosen_name, chosen_source) = chosen.unzip();
        let source = (chosen_source.filter(|one| *one != Source::Unknown)).unwrap_or(source);
        if !self.claims.permission().may_publish(section.kind, source) {
            return Err(HttpError::new(
                403,
                format!("no permission to publish {kind}"),
            ));
        }
        let enabled = config.enabled_codecs.iter().map(|codec| &*codec.mime);
        let enabled: Vec<_> = enabled.filter(|mime| mime.starts_with(kind)).collect();
        let is_enabled = |mime: &&str| enabled.iter().any(|one| one.eq_ignore_ascii_case(mime));
        if !section.mime_types.iter().any(is_enabled) {
            let text = format!(
                "the offer has no supported {kind} codec; use one of: {}",
                enabled.join(", ")
            );
            return Err(HttpError::new(422, text));
        }
        Ok(proto::AddTrackRequest {
            cid: section.track_id.clone(),
            name: (chosen_name.filter(|one| !one.is_empty())).unwrap_or_else(|| name.to_owned()),
            r#type: match section.kind {
                Kind::Audio => proto::TrackType::Audio as i32,
                Kind::Video => proto::TrackType::Video as i32,
            },
            source: source as i32,
            audio_features: Vec::from_iter(
                (section.is_stereo).then_some(proto::AudioTrackFeature::TfStereo as i32),
            ),
            layers: layers(&section.rids, sdp),
            ..proto::AddTrackRequest::default()
        })
    }
}

impl HttpClient {
    /// Chooses a track for each section. Tracks come from the earliest publisher with video, and then
    /// from the next ones. `is_allowed` selects the tracks that the client may receive.
    ///
    /// # Errors
    /// Returns 404 if there is no track, and 422 if the client lacks the codec of one.
    pub fn choose_tracks<'a>(
        &self,
        room: Option<&'a Room>,
        is_allowed: impl Fn(&Participant, &Track) -> bool,
    ) -> Result<Vec<&'a Arc<Track>>, HttpError> {
        let is_named = |one: &Participant| self.publisher.iter().all(|name| *name == one.identity);
        let mut tracks: Vec<_> = (room.into_iter().flat_map(Room::tracks))
            .filter(|(one, track)| is_named(one) && track.announced && is_allowed(one, track))
            // A WHIP publisher is active only after all its tracks are announced.
            .filter(|(one, _)| one.state == ParticipantState::Active && !one.permission.hidden)
            .collect();
        tracks.sort_by_key(|(one, track)| {
            let has_video = one.tracks.values().any(|track| track.kind == Kind::Video);
            (!has_video, one.joined_at, &one.sid, track.source)
        });
        let mut chosen = Vec::new();
        for section in &self.sections {
            let Some(next) = tracks.iter().position(|(_, one)| one.kind == section.kind) else {
                continue;
            };
            let (_, track) = tracks.remove(next);
            let mut codecs = track.codecs.iter().map(|codec| codec.mime.as_str());
            if !codecs.any(|mime| section.mime_types.contains(&mime)) {
                let mime = track.codecs.first().map_or("", |codec| codec.mime.as_str());
                let text = format!("the stream uses {mime}, which the offer lacks");
                return Err(HttpError::new(422, text));
            }
            chosen.push(track);
        }
        if chosen.is_empty() && !self.sections.is_empty() {
            let text = match self.publisher {
                Some(_) => "that participant has no stream to play",
                None => "the offer only receives, and the room has no stream to play",
            };
            return Err(HttpError::new(404, text));
        }
        Ok(chosen)
    }
}

/// Returns the rest of the first line that starts with `prefix`.
pub(crate) fn value<'a>(sdp: &'a str, prefix: &str) -> Option<&'a str> {
    sdp.lines().find_map(|line| line.strip_prefix(prefix))
}

/// Returns the suffix of a resource's URL that names the client's ICE session in an offer or fragment.
/// It is no secret.
#[must_use]
pub fn ice_suffix(sdp: &str) -> Option<String> {
    let ufrag = value(sdp, UFRAG)?;
    Some(format!(".{:08x}", fnv1a(ufrag.as_bytes()) as u32))
}

/// Returns whether a fragment only adds candidates to the first ICE session of `resource`.
#[must_use]
pub fn is_trickle(resource: &str, fragment: &str) -> bool {
    ice_suffix(fragment).is_none_or(|suffix| resource.ends_with(&suffix))
}

/// Returns a WHEP offer in which no section sends. Some players offer `sendrecv`, or no direction.
#[must_use]
pub fn receive_only(sdp: &str) -> String {
    let sdp = sdp.replace("\na=sendrecv", "\na=recvonly");
    sdp.replace("\na=sendonly", "\na=inactive")
        .replacen("\nm=", "\na=recvonly\r\nm=", 1)
}

pub(crate) fn offer_description(id: u32, sdp: String) -> proto::SessionDescription {
    proto::SessionDescription {
        r#type: "offer".to_owned(),
        sdp,
        id,
        ..proto::SessionDescription::default()
    }
}

/// Guesses the forwarded simulcast layers, lowest first, until key frames show their sizes. The order
/// comes from `max-width` (RFC 8851 §5), or else from customary names, or else from the offer.
fn layers(rids: &[String], sdp: &str) -> Vec<proto::VideoLayer> {
    const NAMES: [&[&str]; 4] = [
        &["q", "h", "f"],
        &["l", "m", "h"],
        &["low", "mid", "high"],
        // OBS
        &["3", "2", "1", "0"],
    ];
    let restriction = |rid: &str, name: &str| {
        let prefix = format!("a=rid:{rid} ");
        let line = value(sdp, &prefix);
        let mut parts = line.unwrap_or_default().split([' ', ';']);
        let value = parts.find_map(|part| part.strip_prefix(name)?.parse().ok());
        value.unwrap_or(0)
    };
    let mut layers: Vec<_> = (rids.iter())
        .map(|rid| proto::VideoLayer {
            rid: rid.clone(),
            width: restriction(rid, "max-width="),
            height: restriction(rid, "max-height="),
            ..proto::VideoLayer::default()
        })
        .collect();
    let has_all = |names: &&&[&str]| rids.iter().all(|rid| names.contains(&rid.as_str()));
    if layers.iter().all(|layer| layer.width > 0) {
        layers.sort_by_key(|layer| layer.width);
    } else if let Some(names) = NAMES.iter().find(has_all) {
        layers.sort_by_key(|layer| names.iter().position(|name| *name == layer.rid));
    }
    ranking::forwarded(&layers)
        .map(|(quality, layer)| proto::VideoLayer {
            quality: quality as i32,
            ..layer.clone()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simulcast_layers_are_ordered_by_width_or_name_or_position() {
        let sized = "a=rid:0 send max-width=1280;max-height=720\r\na=rid:1 send max-width=640\r\n";
        for (offered, sdp, expected) in [
            ("0 1", sized, "1 0"),
            ("0 1 2", sized, "2 1 0"),
            ("a b c", "", "a b c"),
            ("f h q", "", "q h f"),
            ("h m l", "", "l m h"),
            ("high low", "", "low high"),
        ] {
            let rids: Vec<_> = offered.split(' ').map(str::to_owned).collect();
            let found: Vec<_> = layers(&rids, sdp).into_iter().map(|one| one.rid).collect();
            assert_eq!(found.join(" "), expected);
        }
    }
}
