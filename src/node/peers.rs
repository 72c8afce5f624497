//! Converts media commands and events between the independent `signal` and `media` crates.
//!
//! Each of a session's two peer connections has a `PeerId` in the media engine, derived from the
//! `SessionKey`. SDP is parsed here, in the session task, to keep that work off the shard's media
//! thread.

use flotilla_media::command::{self as engine, PeerId, PeerRole};
use flotilla_media::event as engine_event;
use flotilla_media::peer::sctp::{ReceiveLog, SentMessage};
use flotilla_media::peer::snapshot::{Descriptions, TransportSnapshot};
use flotilla_signal::media::{Command, Event, Restore, Target};

/// Identifies a session within this process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SessionKey(pub u64);

impl SessionKey {
    /// Returns the key of the session that owns a peer connection.
    #[must_use]
    pub fn of(peer: PeerId) -> Self {
        Self(peer.0 >> 1)
    }

    /// Returns the peer id of the session's `target` connection.
    #[must_use]
    pub fn peer(self, target: Target) -> PeerId {
        PeerId(self.0 << 1 | u64::from(target == Target::Subscriber))
    }

    /// Returns the session's publisher and subscriber peer ids.
    #[must_use]
    pub fn peers(self) -> [PeerId; 2] {
        [self.peer(Target::Publisher), self.peer(Target::Subscriber)]
    }
}

/// Returns whether `peer` is a publisher or a subscriber peer connection.
#[must_use]
pub fn target(peer: PeerId) -> Target {
    if peer.0 & 1 == 0 {
        Target::Publisher
    } else {
        Target::Subscriber
    }
}

/// Decrypted transport snapshots of a session's connections.
#[derive(Default)]
pub struct Transports {
    /// The connection that the client publishes on.
    pub publisher: Option<Box<TransportSnapshot>>,
    /// The connection that the client subscribes on, in dual peer connection mode.
    pub subscriber: Option<Box<TransportSnapshot>>,
    /// The descriptions of the connection on which the client receives.
    pub descriptions: Option<Descriptions>,
    /// The copies of both connections' receive logs.
    pub logs: Vec<ReceiveLog>,
    /// The previous home's last messages to the client.
    pub sent: Vec<SentMessage>,
}

/// Builds the state from which the media engine restores a peer connection after a takeover.
fn restore(
    restore: Option<&Restore>,
    only: Option<Target>,
    transport: Option<Box<TransportSnapshot>>,
    (logs, sent): (Vec<ReceiveLog>, Vec<SentMessage>),
) -> Option<Box<engine::Restore>> {
    let restore = restore?;
    let channels = restore.channels.iter();
    let here = |target: Target| only.is_none_or(|only| only == target);
    Some(Box::new(engine::Restore {
        transport: transport.map(|transport| *transport),
        // A resuming client sends no SDP for a publisher-only peer connection.
        descriptions: if only != Some(Target::Publisher) {
            restore
                .descriptions
                .clone()
                .map(|(offer, answer)| (offer.into(), answer.into()))
        } else {
            None
        },
        channels: channels
            .filter(|(target, ..)| here(*target))
            .map(|(_, label, id)| (*label, *id))
            .collect(),
        sequence: restore.sequence,
        logs,
        sent,
    }))
}

/// Converts a session's command to media engine commands. If `single` is set, one peer connection
/// both publishes and subscribes. Creating the peer connections consumes `transports`.
#[must_use]
pub fn command(
    session: SessionKey,
    single: bool,
    mut command: Command,
    transports: &mut Transports,
) -> Vec<engine::Command> {
    let publisher = session.peer(Target::Publisher);
    let receiving = session.peer(if single {
        Target::Publisher
    } else {
        Target::Subscriber
    });
    let of = |target| session.peer(target);
    if let Command::CreatePeers {
        restore: Some(restore),
        ..
    } = &mut command
        && let Some(Descriptions { offer, answer }) = transports.descriptions.take()
    {
        restore.descriptions.get_or_insert((offer, answer));
    }
    let one = match command {
        Command::CreatePeers {
            single: true,
            negotiated_channels,
            quirks,
            restore: what,
        } => engine::Command::CreatePeer {
            peer: publisher,
            role: PeerRole::Single,
            negotiated_channels,
            quirks,
            restore: restore(
                what.as_deref(),
                None,
                transports.publisher.take(),
                (
                    std::mem::take(&mut transports.logs),
                    std::mem::take(&mut transports.sent),
                ),
            ),
        },
        Command::CreatePeers {
            single: false,
            negotiated_channels,
            quirks,
            restore: what,
        } => {
            let what = what.as_deref();
            let Transports {
                publisher: publishing,
                subscriber: receiving,
                logs,
                sent,
                ..
            } = std::mem::take(transports);
            return [
                (Target::Publisher, PeerRole::Publisher, publishing),
                (Target::Subscriber, PeerRole::Subscriber, receiving),
            ]
            .map(|(target, role, transport)| engine::Command::CreatePeer {
                peer: of(target),
                role,
                negotiated_channels,
                quirks,
                restore: restore(what, Some(target), transport, (logs.clone(), sent.clone())),
            })
            .into();
        }
        Command::Offer { target, id, sdp } => engine::Command::Offer {
            peer: of(target),
            id,
            sdp: Box::new(sdp.into()),
        },
        Command::Answer { target, id, sdp } => engine::Command::Answer {
            peer: of(target),
            id,
            sdp: Box::new(sdp.into()),
        },
        Command::RestartIce => {
            return session
                .peers()
                .map(|peer| engine::Command::RestartIce { peer })
                .into();
        }
        Command::CorrectPeers(reported) => {
            let targets: &[_] = if single {
                &[None]
            } else {
                &[Some(Target::Publisher), Some(Target::Subscriber)]
            };
            let correct = |only: &Option<Target>| {
                Some(engine::Command::CorrectPeer {
                    peer: only.map_or(publisher, of),
                    reported: restore(Some(&reported), *only, None, Default::default())?,
                })
            };
            return targets.iter().filter_map(correct).collect();
        }
        Command::PauseNegotiation => engine::Command::PauseNegotiation { peer: receiving },
        Command::ContinueNegotiation => {
            return session
                .peers()
                .map(|peer| engine::Command::ContinueNegotiation { peer })
                .into();
        }
        Command::Withhold(target, what) => engine::Command::Withhold {
            peer: of(target),
            what,
        },
        Command::SetCandidateProtocol(protocol) => {
            let peers = [Target::Publisher, Target::Subscriber].map(of);
            return peers
                .map(|peer| engine::Command::SetCandidateProtocol { peer, protocol })
                .into();
        }
        Command::SetSuspended { suspended } => {
            let peers = [Target::Publisher, Target::Subscriber].map(of);
            return peers
                .map(|peer| engine::Command::SetSuspended { peer, suspended })
                .into();
        }
        Command::SetConnectionQuality(quality) => engine::Command::SetConnectionQuality {
            peer: of(Target::Publisher),
            quality,
        },
        Command::Candidate { target, candidate } => engine::Command::Candidate {
            peer: of(target),
            candidate,
        },
        Command::Publish { track, epoch } => engine::Command::Publish {
            peer: publisher,
            track,
            epoch,
        },
        Command::Unpublish { track } => engine::Command::Unpublish { track },
        Command::SetMuted { track, muted } => engine::Command::SetMuted { track, muted },
        Command::Subscribe {
            track,
            stream,
            settings,
        } => engine::Command::Subscribe {
            peer: receiving,
            track,
            stream,
            settings,
        },
        Command::DescribeTrack { track } => engine::Command::DescribeTrack { track },
        Command::Unsubscribe { track } => engine::Command::Unsubscribe {
            peer: receiving,
            track,
        },
        Command::SetSettings { track, settings } => engine::Command::SetSettings {
            peer: receiving,
            track,
            settings,
        },
    };
    vec![one]
}

/// Converts an engine event to a session event. Returns `None` for node-wide events, and for data
/// and checkpoints, which take other ways.
#[must_use]
pub fn event(event: engine_event::Event) -> Option<(PeerId, Event)> {
    use engine_event::Event as From;
    Some(match event {
        From::Answer {
            peer,
            id,
            sdp,
            mid_to_track,
        } => (
            peer,
            Event::Answer {
                target: target(peer),
                id,
                sdp,
                mid_to_track,
            },
        ),
        From::Offer {
            peer,
            id,
            sdp,
            mid_to_track,
        } => (
            peer,
            Event::Offer {
                target: target(peer),
                id,
                sdp,
                mid_to_track,
            },
        ),
        From::Candidate {
            peer,
            section,
            candidate,
        } => (
            peer,
            Event::Candidate {
                target: target(peer),
                section,
                candidate,
            },
        ),
        From::SectionsNeeded { peer, audio, video } => {
            (peer, Event::SectionsNeeded { audio, video })
        }
        From::DescriptionRefused { peer, reason, .. } => (
            peer,
            Event::DescriptionRefused {
                target: target(peer),
                reason,
            },
        ),
        From::Connected { peer } => (
            peer,
            Event::Connected {
                target: target(peer),
            },
        ),
        From::Closed { peer } => (
            peer,
            Event::Closed {
                target: target(peer),
            },
        ),
        From::Path { peer, event } => (peer, Event::Path(target(peer), event)),
        From::Failed { peer, reason } => (
            peer,
            Event::Failed {
                target: target(peer),
                reason,
            },
        ),
        From::TrackDescribed {
            peer,
            track,
            codecs,
        } => (peer, Event::TrackDescribed { track, codecs }),
        From::TrackStarted { peer, track } => (peer, Event::TrackStarted { track }),
        From::TrackSubscribed { peer, track } => (peer, Event::TrackSubscribed { track }),
        From::LayerMeasured {
            peer,
            track,
            rid,
            size,
        } => (peer, Event::LayerMeasured { track, rid, size }),
        From::BFrames { peer, track } => (peer, Event::BFrames { track }),
        From::TrackEnded { peer, track } => (peer, Event::TrackEnded { track }),
        From::SubscriptionStarted { peer, track } => (peer, Event::SubscriptionStarted { track }),
        From::StreamState {
            peer,
            track,
            is_paused,
        } => (peer, Event::StreamState { track, is_paused }),
        From::ConnectionQuality { peer, quality } => {
            (peer, Event::ConnectionQuality(target(peer), quality))
        }
        From::PublisherQuality {
            peer,
            track,
            quality,
        } => (peer, Event::PublisherQuality(track, quality)),
        From::CodecUnsupported { peer, track } => (peer, Event::CodecUnsupported { track }),
        From::DataOverrun { peer } => (peer, Event::DataOverrun),
        From::ChannelOpen { peer, channel } => (
            peer,
            Event::ChannelOpen {
                target: target(peer),
                channel,
            },
        ),
        From::QualityWanted {
            peer,
            track,
            role,
            quality,
        } => (
            peer,
            Event::QualityWanted {
                track,
                role,
                quality,
            },
        ),
        From::AudioLevels { .. }
        | From::CodecReceived { .. }
        | From::RelayStarted { .. }
        | From::Checkpoint { .. }
        | From::Log { .. }
        | From::Sent { .. }
        | From::Echo { .. }
        | From::Data { .. } => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_connection_id_encodes_its_session_and_its_publisher_or_subscriber_role() {
        let session = SessionKey(7);
        for target in [Target::Publisher, Target::Subscriber] {
            let peer = session.peer(target);
            assert_eq!(SessionKey::of(peer), session);
            assert_eq!(super::target(peer), target);
        }
    }

    #[test]
    fn unsubscribe_targets_the_subscriber_peer_connection_except_in_single_connection_mode() {
        let session = SessionKey(1);
        let unsubscribe = |single| {
            let track = "TR_1".into();
            let none = &mut Transports::default();
            match command(session, single, Command::Unsubscribe { track }, none).remove(0) {
                engine::Command::Unsubscribe { peer, .. } => peer,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(unsubscribe(true), session.peer(Target::Publisher));
        assert_eq!(unsubscribe(false), session.peer(Target::Subscriber));
    }
}
