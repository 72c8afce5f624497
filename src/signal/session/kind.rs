//! The kinds of session, and what each may do.
//!
//! A session learns its kind when it joins or is taken over. A promotion or a lost permission changes it.
//! Other code asks the questions below, so a new kind must answer each of them here.

use flotilla_model::participant::Client;
use flotilla_model::permission::Permission;

use crate::roster::View;

/// How a session's client connects, and where its participant is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SessionKind {
    /// An SDK whose participant is in the Raft log.
    Sdk,
    /// An SDK in a large room. Only its node stores the participant. See `docs/audience.md`.
    SdkViewer,
    /// A publisher over WHIP. Its participant is in the log.
    Whip,
    /// A player over WHEP whose participant is in the log.
    Whep,
    /// A player over WHEP in a large room. Only its node stores the participant.
    WhepViewer,
}

/// What a session does when its node drains.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DrainAction {
    /// It asks the client to resume on another node.
    Resume,
    /// It ends, and the client connects again.
    Leave,
    /// It stays until the node stops, because few encoders reconnect.
    Stay,
}

impl SessionKind {
    /// Returns the kind for a participant in the log.
    pub(super) const fn of(client: &Client, permission: &Permission) -> Self {
        match client.uses_http {
            None => Self::Sdk,
            Some(_) if permission.can_publish => Self::Whip,
            Some(_) => Self::Whep,
        }
    }

    /// Returns the kind of the same client as a viewer.
    pub(super) const fn in_audience(self) -> Self {
        match self {
            Self::Sdk | Self::SdkViewer => Self::SdkViewer,
            Self::Whip | Self::Whep | Self::WhepViewer => Self::WhepViewer,
        }
    }

    /// Returns the kind of the same client once the log has its participant.
    pub(super) const fn promoted(self) -> Self {
        match self {
            Self::SdkViewer => Self::Sdk,
            Self::WhepViewer => Self::Whep,
            Self::Sdk | Self::Whip | Self::Whep => self,
        }
    }

    /// Returns the kind after a change of permissions. An encoder that may not publish can only play.
    pub(super) const fn limited_to(self, permission: &Permission) -> Self {
        match self {
            Self::Whip if !permission.can_publish => Self::Whep,
            _ => self,
        }
    }

    /// Whether the Raft log has the participant. Otherwise its node applies its commands, and room
    /// states and events do not show it.
    #[must_use]
    pub const fn is_logged(self) -> bool {
        match self {
            Self::Sdk | Self::Whip | Self::Whep => true,
            Self::SdkViewer | Self::WhepViewer => false,
        }
    }

    /// Whether the client has a signal connection, and so can resume, renegotiate and receive data.
    #[must_use]
    pub const fn has_signalling(self) -> bool {
        match self {
            Self::Sdk | Self::SdkViewer => true,
            Self::Whip | Self::Whep | Self::WhepViewer => false,
        }
    }

    /// Whether the standby needs each new [`super::SessionSnapshot`].
    #[must_use]
    pub const fn checkpoints_session(self) -> bool {
        self.is_logged() && self.has_signalling()
    }

    /// Whether the session chooses the client's tracks, and ends without them.
    pub(super) const fn follows_stream(self) -> bool {
        match self {
            Self::Whep | Self::WhepViewer => true,
            Self::Sdk | Self::SdkViewer | Self::Whip => false,
        }
    }

    /// Returns the participants that the client sees.
    pub(super) const fn view(self) -> View {
        if self.is_logged() {
            View::Room
        } else {
            View::Stage
        }
    }

    pub(super) const fn drain_action(self) -> DrainAction {
        match self {
            Self::Sdk | Self::SdkViewer => DrainAction::Resume,
            Self::Whep | Self::WhepViewer => DrainAction::Leave,
            Self::Whip => DrainAction::Stay,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoder_stays_through_a_drain_only_while_it_may_publish() {
        let client = Client {
            uses_http: Some(true),
            ..Client::default()
        };
        let mut permission = flotilla_model::fixture::permission();
        let kind = SessionKind::of(&client, &permission);
        assert_eq!(
            kind.limited_to(&permission).drain_action(),
            DrainAction::Stay
        );
        permission.can_publish = false;
        assert_eq!(
            kind.limited_to(&permission).drain_action(),
            DrainAction::Leave
        );
    }
}
