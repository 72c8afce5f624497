//! Derives a project's settings from those of the node, which are the default project's.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::id::ProjectId;

use super::{RoomTemplate, SessionConfig};
use crate::token::RoomConfigClaim;

impl SessionConfig {
    /// Returns the settings for the calls and the sessions of `project`, as they are now.
    #[must_use]
    pub fn for_project(&self, project: &ProjectId) -> Cow<'_, Self> {
        if *project == self.project {
            return Cow::Borrowed(self);
        }
        // The presets of the configuration can have credentials and webhooks.
        let mut config = Self {
            project: project.clone(),
            room_presets: BTreeMap::new(),
            ..self.clone()
        };
        if let Some(state) = self.keys.state()
            && let Some(own) = state.project(project)
        {
            config.auto_create = own.auto_create.unwrap_or(self.auto_create);
            config.remote_unmute = own.remote_unmute.unwrap_or(self.remote_unmute);
            if !own.presets.0.is_empty()
                && let Some(presets) = self.cipher.open::<String>(&own.presets)
            {
                config.room_presets = parse_presets(&presets).unwrap_or_default();
            }
            // Viewers are outside the log, where no limit could count them exactly.
            if own.limits.participants > 0 {
                config.audience_after = 0;
            }
        }
        Cow::Owned(config)
    }

    /// Whether a project's agents may upload now. A worker outlives its settings, so this reads the newest state.
    #[must_use]
    pub fn records_agents(&self, project: &ProjectId) -> bool {
        let own = self
            .keys
            .state()
            .and_then(|state| state.project(project)?.user_data_recording);
        own.unwrap_or(self.user_data_recording)
    }

    /// Like [`Self::for_project`], for a holder that outlives the call.
    #[must_use]
    pub fn shared_for(self: &Arc<Self>, project: &ProjectId) -> Arc<Self> {
        match self.for_project(project) {
            Cow::Borrowed(_) => Arc::clone(self),
            Cow::Owned(config) => Arc::new(config),
        }
    }
}

/// Parses a JSON object with a `livekit.RoomConfiguration` for each name.
///
/// # Errors
/// Returns what is wrong, also for a field that would have no effect.
pub fn parse_presets(json: &str) -> Result<BTreeMap<String, RoomTemplate>, String> {
    let presets: BTreeMap<String, RoomConfigClaim> =
        serde_json::from_str(json).map_err(|error| error.to_string())?;
    let templates = presets
        .into_iter()
        .map(|(name, preset)| match preset.unknown_field() {
            Some(field) => Err(format!("preset {name:?} has the unknown field `{field}`")),
            None => Ok((name, RoomTemplate::from(&preset))),
        });
    templates.collect()
}
