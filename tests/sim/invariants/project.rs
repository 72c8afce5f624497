//! No client receives a packet from a client of another project, although their rooms have the same name.

use std::collections::BTreeMap;

use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::id::{ParticipantSid, ProjectId, TrackSid};

use super::Invariant;
use crate::observer::{Context, Fact};

/// Compares the projects in the clients' tokens, and so relies on nothing that a node says about a room.
#[derive(Default)]
pub struct Isolation {
    projects: BTreeMap<ParticipantSid, ProjectId>,
    publishers: BTreeMap<TrackSid, ParticipantSid>,
}

impl Invariant for Isolation {
    fn name(&self) -> &'static str {
        "project-isolation"
    }

    fn observe(&mut self, _: &Context, fact: &Fact<'_>) -> Result<(), String> {
        match *fact {
            Fact::Joined { sid, project, .. } => {
                _ = self.projects.insert(sid.clone(), project.clone())
            }
            Fact::Applied { advance, .. } => {
                for event in advance.changes.iter().flat_map(|change| &change.events) {
                    if let Event::Room {
                        change: RoomEvent::TrackPublished { publisher, track },
                        ..
                    } = event
                    {
                        self.publishers
                            .insert(track.sid.clone(), publisher.sid.clone());
                    }
                }
            }
            Fact::Sent(packet) => {
                if let Some(publisher) = self.publishers.get(packet.track)
                    && let Some(from) = self.projects.get(publisher)
                    && let Some(to) = self.projects.get(packet.subscriber)
                    && from != to
                {
                    return Err(format!(
                        "{} of project {to} gets the media of {publisher} of project {from}",
                        packet.subscriber
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
