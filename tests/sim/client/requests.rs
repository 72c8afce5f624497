//! The requests with which a simulated client joins and resumes. They depend on its SDK.

use flotilla_signal::connect::{Connect, JoinParameters, Reconnect};
use flotilla_signal::proto;
use flotilla_signal::proto::client_info::Sdk;
use flotilla_signal::token::{Claims, VideoGrant};

use super::Client;

impl Client {
    fn claims(&self) -> Claims {
        let seconds = 1_700_000_000 + self.issued_at;
        Claims {
            project: self.room.project(),
            sub: self.identity.clone(),
            iat: Some(seconds),
            nbf: Some(seconds),
            exp: Some(seconds + 36_000),
            video: Some(VideoGrant {
                room_join: true,
                room: self.room.name().to_owned(),
                hidden: self.number % 5 == 2,
                can_update_own_metadata: Some(true),
                ..VideoGrant::default()
            }),
            ..Claims::default()
        }
    }

    pub(super) fn connect(&self, resume: bool) -> Connect {
        let reconnect = resume.then(|| Reconnect {
            sid: self.sid.clone(),
            reason: 0,
        });
        Connect {
            claims: self.claims(),
            parameters: JoinParameters {
                client: proto::ClientInfo {
                    sdk: self.sdk as i32,
                    protocol: 16,
                    ..proto::ClientInfo::default()
                },
                single_peer_connection: matches!(self.sdk, Sdk::Js | Sdk::Rust),
                auto_subscribe: true,
                reconnect,
                ..JoinParameters::default()
            },
        }
    }

    /// Builds the `SyncState` request that follows a resume.
    pub(super) fn sync_state(&self) -> proto::SyncState {
        proto::SyncState {
            publish_tracks: self
                .tracks
                .keys()
                .map(|sid| proto::TrackPublishedResponse {
                    cid: format!("cid-{sid}"),
                    track: Some(proto::TrackInfo {
                        sid: sid.0.clone(),
                        ..proto::TrackInfo::default()
                    }),
                })
                .collect(),
            datachannel_receive_states: self
                .received
                .iter()
                .filter(|(sid, _)| !self.anonymous.contains(*sid))
                .take(if self.sdk == Sdk::Go { 0 } else { usize::MAX })
                .map(|(sid, last)| proto::DataChannelReceiveState {
                    publisher_sid: sid.0.clone(),
                    last_seq: *last,
                })
                .collect(),
            ..proto::SyncState::default()
        }
    }
}
