//! Formats observed simulation events as a readable trace, for debugging a failing run.

use flotilla_model::event::Event;

use crate::observer::Fact;
use crate::time::Time;

/// Formats an observed event as one line. Returns `None` for frequent events, such as sent packets.
#[must_use]
pub fn line(now: Time, fact: &Fact<'_>) -> Option<String> {
    let text = match fact {
        Fact::Sent(_)
        | Fact::Relayed { .. }
        | Fact::FeedAdvanced { .. }
        | Fact::Committed { .. }
        | Fact::LeaderSample { .. }
        | Fact::Read { .. } => return None,
        Fact::NodeReceivedData { node, from, data } => {
            let (sender, sequence, _) = crate::backend::label_of(&data.payload)?;
            let of = data.revision;
            let only = &data.only;
            format!(
                "node {node} receives {sequence} of {sender} from node {from}, of revision {of}, {only}"
            )
        }
        Fact::FeedRestarted { node, state, .. } => {
            format!(
                "node {node} restarts its feed at revision {}",
                state.revision
            )
        }
        Fact::Installed { node, index, .. } => format!("node {node} installs entry {index}"),
        Fact::Applied { node, advance, .. } => {
            let entry = &advance.entry;
            let events = advance.changes.iter().flat_map(|change| &change.events);
            let events: Vec<String> = events.map(event).collect();
            let refused = advance
                .outcomes
                .iter()
                .filter_map(|(_, result)| result.as_ref().err());
            let refused: Vec<String> = refused.map(ToString::to_string).collect();
            if events.is_empty() && refused.is_empty() {
                return None;
            }
            let index = entry.index;
            let term = entry.term;
            format!(
                "node {node} applies {index} of term {term}: {} {}",
                events.join(", "),
                refused.join(", ")
            )
        }
        other => format!("{other:?}"),
    };
    Some(format!("{:10.3} {text}", now.0 as f64 / 1e6))
}

fn event(event: &Event) -> String {
    match event {
        Event::Room { room, change, .. } => {
            use flotilla_model::event::RoomEvent::{
                ParticipantJoined, ParticipantLeft, ParticipantMoved,
            };
            match change {
                ParticipantJoined(of) => format!(
                    "{room}: {} ({}) joined at {} epoch {}",
                    of.sid, of.identity, of.home, of.epoch
                ),
                ParticipantMoved {
                    participant: of, ..
                } => format!(
                    "{room}: {} ({}) moved to {} epoch {}",
                    of.sid, of.identity, of.home, of.epoch
                ),
                ParticipantLeft {
                    participant,
                    reason,
                } => format!(
                    "{room}: {} ({}) left {reason:?}",
                    participant.sid, participant.identity
                ),
                other => {
                    let text = format!("{other:?}");
                    format!(
                        "{room}: {}",
                        text.split(['(', ' ', '{']).next().unwrap_or_default()
                    )
                }
            }
        }
        other => format!("{other:?}"),
    }
}
