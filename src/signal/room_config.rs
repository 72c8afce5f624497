//! What a room is made with: a request or a token's `roomConfig`, over a named configuration, over the defaults.
//!
//! `session::join` and `api` turn a [`RoomTemplate`] into a command.

use std::sync::Arc;

use flotilla_model::agent::AgentRequest;
use flotilla_model::command::CreateRoom;
use flotilla_model::id::RoomName;
use flotilla_model::room::{RoomOptions, RoomSetup};
use livekit_protocol as proto;
use thiserror::Error;

use crate::config::SessionConfig;
use crate::convert;
use crate::id_source::IdSource;
use crate::token::{Claims, RoomConfigClaim};

/// No entry of `room.room_configurations` has this name.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("unknown room configuration {0:?}")]
pub struct UnknownPreset(String);

/// What was asked for, without the defaults.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RoomTemplate {
    /// Zero: not given.
    pub options: RoomOptions,
    /// Empty: not given.
    pub metadata: String,
    /// Agents and webhooks.
    pub setup: RoomSetup,
}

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
            setup: RoomSetup {
                agents: request.agents.into_iter().map(agent_request).collect(),
                ..RoomSetup::default()
            },
        }
    }
}

impl From<&RoomConfigClaim> for RoomTemplate {
    fn from(claim: &RoomConfigClaim) -> Self {
        let mut template = Self::from(convert::create_room_request(Some(claim.known())));
        template.setup.webhooks.clone_from(&claim.webhooks);
        template
    }
}

impl RoomTemplate {
    /// What a token asks for.
    ///
    /// # Errors
    /// Its `roomPreset` is not configured.
    pub fn of_token(claims: &Claims, config: &SessionConfig) -> Result<Self, UnknownPreset> {
        claims
            .room_config
            .as_ref()
            .map(Self::from)
            .unwrap_or_default()
            .over(&claims.room_preset, config)
    }

    /// Takes what is not given from a named configuration, if `preset` is not empty.
    ///
    /// # Errors
    /// No configuration has that name.
    pub fn over(mut self, preset: &str, config: &SessionConfig) -> Result<Self, UnknownPreset> {
        if preset.is_empty() {
            return Ok(self);
        }
        let below = config
            .room_presets
            .get(preset)
            .ok_or_else(|| UnknownPreset(preset.to_owned()))?;
        self.options = self.options.or(&below.options);
        if self.metadata.is_empty() {
            self.metadata.clone_from(&below.metadata);
        }
        if self.setup.agents.is_empty() {
            self.setup.agents.clone_from(&below.setup.agents);
        }
        self.setup.webhooks.extend(below.setup.webhooks.clone());
        Ok(self)
    }

    /// The room, if it has to be created.
    pub fn room(&self, name: RoomName, config: &SessionConfig, ids: &mut IdSource) -> CreateRoom {
        CreateRoom {
            name,
            sid: ids.room(),
            options: self.options.or(&config.room_defaults),
            metadata: self.metadata.clone(),
        }
    }
}

pub(crate) fn agent_request(asked: proto::RoomAgentDispatch) -> Arc<AgentRequest> {
    Arc::new(AgentRequest {
        never_restarts: asked.restart_policy() == proto::JobRestartPolicy::JrpNever,
        agent_name: asked.agent_name,
        deployment: asked.deployment,
        metadata: asked.metadata,
        attributes: asked.attributes.into_iter().collect(),
    })
}
