//! A video track's primary and backup codec. Each has its own layers in [`Track::layers`].
//!
//! A subscriber gets the codec that its media section negotiated.

use std::ops::Range;

use flotilla_model::track::Kind;

use super::{CodecRole, Layer, REORDER_CLIENT, REORDER_RELAY, Track};
use crate::codec::Codec;
use crate::forward::select::LAYERS_MAX;
use crate::forward::subscription::NO_LAYER;

impl Track {
    /// Returns the indices of a codec's layers. They are empty if the track has no such codec.
    #[must_use]
    pub fn layers_of(&self, role: CodecRole) -> Range<usize> {
        let start = role as usize * LAYERS_MAX;
        start.min(self.layers.len())..(start + LAYERS_MAX).min(self.layers.len())
    }

    /// Creates the backup codec's layers, if it has none.
    pub fn add_backup_layers(&mut self) {
        let reordering = match self.inbound {
            Some(_) => REORDER_RELAY,
            None => REORDER_CLIENT,
        };
        if self.kind == Kind::Video {
            let missing = self.layers.len()..2 * LAYERS_MAX;
            self.layers
                .extend(missing.map(|index| Layer::new(index, reordering, None)));
        }
    }

    /// Takes the backup codec from [`Self::codecs`]. Call it after they change.
    pub fn update_backup(&mut self) {
        self.is_changed = true;
        self.backup = match &self.codecs[..] {
            [primary, backup, ..] if self.kind == Kind::Video && primary.mime != backup.mime => {
                Some(Codec::from_mime(&backup.mime)).filter(|codec| codec.has_key_frames())
            }
            _ => None,
        };
        if self.backup.is_some() {
            self.add_backup_layers();
        }
    }

    /// Gives the subscription at `index` the codec that it has negotiated.
    pub(super) fn assign_codec(&mut self, index: usize) {
        let subscription = &mut self.subscriptions[index];
        let role = match self.backup {
            Some(codec) if subscription.accepts(codec) => CodecRole::Backup,
            _ => CodecRole::Primary,
        };
        if std::mem::replace(&mut subscription.role, role) != role {
            subscription.pause();
            subscription.target = NO_LAYER;
        }
    }
}

/// Returns the codec that the layer `index` belongs to.
pub(super) fn role_of(index: usize) -> CodecRole {
    if index < LAYERS_MAX {
        CodecRole::Primary
    } else {
        CodecRole::Backup
    }
}
