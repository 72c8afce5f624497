//! The settings for a new room. A request or a token's `roomConfig` overrides a named preset, which
//! overrides the defaults.
//!
//! `session::join` and `api` turn a [`RoomTemplate`] into a command.

use std::sync::Arc;

use flotilla_model::agent::AgentRequest;
use flotilla_model::command::CreateRoom;
use flotilla_model::id::RoomName;
use flotilla_model::operation::AutoEgress;
use flotilla_model::room::RoomSetup;
use livekit_protocol as proto;
use thiserror::Error;

use crate::config::{EgressTemplate, RoomTemplate, SessionConfig};
use crate::convert;
use crate::id_source::IdSource;
use crate::token::{Claims, RoomConfigClaim};

/// The error for a preset name that is not in `room.room_configurations`.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("unknown room configuration {0:?}")]
pub struct UnknownPreset(String);

impl Default for RoomTemplate {
    fn default() -> Self {
        Self::from(proto::CreateRoomRequest::default())
    }
}

impl From<proto::CreateRoomRequest> for RoomTemplate {
    fn from(request: proto::CreateRoomRequest) -> Self {
        Self {
            options: convert::room_options(&request),
            metadata: request.metadata,
            egress: request
                .egress
                .map(|egress| EgressTemplate(Box::new(egress))),
            setup: RoomSetup {
                agents: request.agents.into_iter().map(agent_request).collect(),
                ..RoomSetup::default()
            },
        }
    }
}

impl From<&RoomConfigClaim> for RoomTemplate {
    fn from(claim: &RoomConfigClaim) -> Self {
        let mut template = Self::from(convert::create_room_request(Some(claim.parsed())));
        template.setup.webhooks.clone_from(&claim.webhooks);
        template
    }
}

impl RoomTemplate {
    /// Returns the room settings that a token requests.
    ///
    /// # Errors
    ///
    /// Fails if the token's `roomPreset` is not configured.
    pub fn of_token(claims: &Claims, config: &SessionConfig) -> Result<Self, UnknownPreset> {
        claims
            .room_config
            .as_ref()
            .map(Self::from)
            .unwrap_or_default()
            .with_preset(&claims.room_preset, config)
    }

    /// Fills unset values from the named preset. An empty name changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if the preset is not configured.
    pub fn with_preset(
        mut self,
        preset: &str,
        config: &SessionConfig,
    ) -> Result<Self, UnknownPreset> {
        if preset.is_empty() {
            return Ok(self);
        }
        let base = config
            .room_presets
            .get(preset)
            .ok_or_else(|| UnknownPreset(preset.to_owned()))?;
        self.options = self.options.or(&base.options);
        if self.metadata.is_empty() {
            self.metadata.clone_from(&base.metadata);
        }
        if self.setup.agents.is_empty() {
            self.setup.agents.clone_from(&base.setup.agents);
        }
        self.egress = self.egress.or_else(|| base.egress.clone());
        self.setup.webhooks.extend(base.setup.webhooks.clone());
        Ok(self)
    }

    /// Returns what to add to the room, with its automatic egress sealed.
    #[must_use]
    pub fn into_setup(self, config: &SessionConfig) -> RoomSetup {
        let egress = self.egress.map(|EgressTemplate(mut egress)| {
            let unsupported = [
                egress.room_egress.take().is_some(),
                egress.participant_egress.take().is_some(),
                egress.track_egress.take().is_some(),
            ];
            if unsupported.contains(&true) || egress == Box::default() {
                tracing::warn!("only `room`, `participant` and `tracks` of a room's `egress` take effect; see docs/workers.md");
            }
            Arc::new(AutoEgress {
                reseals: 0,
                sealed: config.cipher.seal(&egress),
                records_room: egress.room.is_some(),
                records_participants: egress.participant.is_some(),
                records_tracks: egress.tracks.is_some(),
                salt: None,
            })
        });
        RoomSetup {
            egress,
            ..self.setup
        }
    }

    /// Applies the defaults, and returns the parameters for creating the room.
    ///
    /// Either bound of the playout delay replaces both default bounds, as in LiveKit.
    pub fn room(&self, name: RoomName, config: &SessionConfig, ids: &mut IdSource) -> CreateRoom {
        let mut options = self.options.or(&config.room_defaults);
        let delay = (
            self.options.min_playout_delay_ms,
            self.options.max_playout_delay_ms,
        );
        if delay != (0, 0) {
            (options.min_playout_delay_ms, options.max_playout_delay_ms) = delay;
        }
        CreateRoom {
            name,
            sid: ids.room(),
            options,
            metadata: self.metadata.clone(),
        }
    }
}

pub(crate) fn agent_request(dispatch: proto::RoomAgentDispatch) -> Arc<AgentRequest> {
    Arc::new(AgentRequest {
        never_restarts: dispatch.restart_policy() == proto::JobRestartPolicy::JrpNever,
        agent_name: dispatch.agent_name,
        deployment: dispatch.deployment,
        metadata: dispatch.metadata,
        attributes: dispatch.attributes.into_iter().collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    #[test]
    fn automatic_egress_stores_no_unsupported_field() {
        let config = fixture::config();
        let sealed_len = |room_egress| {
            let template = RoomTemplate::from(proto::CreateRoomRequest {
                egress: Some(proto::RoomEgress {
                    room_egress,
                    ..Default::default()
                }),
                ..Default::default()
            });
            template
                .into_setup(&config)
                .egress
                .expect("is given")
                .sealed
                .0
                .len()
        };
        assert_eq!(sealed_len(Some(Default::default())), sealed_len(None));
    }

    #[test]
    fn either_bound_of_the_playout_delay_replaces_both_default_bounds() {
        let mut config = fixture::config();
        config.room_defaults.min_playout_delay_ms = 500;
        config.room_defaults.max_playout_delay_ms = 2_000;
        let delay = |min_playout_delay, max_playout_delay| {
            let template = RoomTemplate::from(proto::CreateRoomRequest {
                min_playout_delay,
                max_playout_delay,
                ..proto::CreateRoomRequest::default()
            });
            let room = template.room("a".into(), &config, &mut IdSource::new([0; 32]));
            (
                room.options.min_playout_delay_ms,
                room.options.max_playout_delay_ms,
            )
        };
        assert_eq!(delay(0, 0), (500, 2_000));
        assert_eq!(delay(0, 100), (0, 100));
        assert_eq!(delay(3_000, 0), (3_000, 0));
    }
}
