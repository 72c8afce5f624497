//! Creates, changes and deletes ingresses, and merges those of other regions.

use std::sync::Arc;

use minicbor::{Decode, Encode};

use super::{Context, State, done};
use crate::command::{Join, Rejection, Reply};
use crate::deadline::Due;
use crate::encoding::{adapter, digest};
use crate::id::{IngressId, UnixMillis, Version};
use crate::ingress::{Ingress, IngressCommand, IngressSettings, StreamKey, id_of};
use crate::limit;
use crate::map::Map;
use crate::participant::{LeaveReason, Participant};
use crate::room::Room;
use crate::webhook::Notice;

#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub(super) struct Ingresses(#[cbor(n(0), with = "adapter")] Map<IngressId, Arc<Ingress>>);

impl State {
    /// Returns all ingresses by id, including recently deleted ones.
    #[must_use]
    pub fn ingresses(&self) -> Map<IngressId, Arc<Ingress>> {
        self.ingresses.clone().unwrap_or_default().0
    }

    /// Replaces all ingresses without any event, and returns the previous ones. A backup stores them
    /// apart, because they hold stream keys.
    pub fn replace_ingresses(&mut self, ingresses: Vec<Ingress>) -> Vec<Ingress> {
        let previous = self.ingresses();
        previous.keys().for_each(|id| self.end_ingress(id));
        for one in ingresses {
            self.ingresses
                .get_or_insert_default()
                .0
                .insert(one.id.clone(), Arc::new(one));
        }
        self.index_ingresses();
        previous.values().map(|one| Ingress::clone(one)).collect()
    }

    /// Returns an ingress, even if it was recently deleted.
    #[must_use]
    pub fn ingress(&self, id: &IngressId) -> Option<&Arc<Ingress>> {
        self.ingresses.as_ref()?.0.get(id)
    }

    /// Returns the room and the participant of an active ingress.
    #[must_use]
    pub fn publisher_of(&self, ingress: &Ingress) -> Option<(&Arc<Room>, &Arc<Participant>)> {
        let found = self.present(&ingress.settings.room, &ingress.settings.identity);
        found.ok().filter(|(_, one)| ingress.has(one))
    }

    pub(super) fn run_ingress(
        &mut self,
        context: &mut Context<'_>,
        command: &IngressCommand,
    ) -> Result<Reply, Rejection> {
        let changed = |id| {
            let known = self.ingress(id).filter(|one| !one.is_deleted);
            let mut ingress = Ingress::clone(known.ok_or(Rejection::IngressNotFound)?);
            // Another region's clock may be ahead, and this change must win over the one it has seen.
            ingress.written_at = context.at.max(ingress.written_at.after(1));
            Ok::<_, Rejection>(ingress)
        };
        let ingress = match command {
            IngressCommand::Create(id, ..) if self.ingress(id).is_some() => {
                return Ok(done(Version(0)));
            }
            IngressCommand::Create(id, stream_key, settings) => {
                let count = self.ingresses().len() + 1;
                limit::check("ingresses", count, limit::INGRESSES_MAX)?;
                Ingress {
                    id: id.clone(),
                    stream_key: stream_key.clone(),
                    settings: settings.clone(),
                    written_at: context.at,
                    is_deleted: false,
                }
            }
            IngressCommand::Update(id, given) => {
                let mut ingress = changed(id)?;
                ingress.settings.update(given);
                ingress
            }
            IngressCommand::Delete(id) => {
                let mut ingress = changed(id)?;
                ingress.settings.participant_metadata = String::new();
                (ingress.stream_key, ingress.is_deleted) = (StreamKey::default(), true);
                ingress
            }
        };
        check(&ingress.settings)?;
        self.put_ingress(context, &Arc::new(ingress));
        Ok(done(Version(0)))
    }

    /// Stores a record if it is newer than the known one, and returns whether it is. A deletion wins
    /// over every change. Removes a publisher that the record no longer admits.
    pub(super) fn put_ingress(
        &mut self,
        context: &mut Context<'_>,
        ingress: &Arc<Ingress>,
    ) -> bool {
        let rank = |one: &Ingress| (one.is_deleted, one.written_at, digest(one));
        let known = self.ingress(&ingress.id).cloned();
        let is_newer = match &known {
            Some(known) => rank(known) < rank(ingress),
            None => expiry(ingress).is_none_or(|at| context.at < at),
        };
        if !is_newer {
            return false;
        }
        let all = &mut self.ingresses.get_or_insert_default().0;
        all.insert(ingress.id.clone(), Arc::clone(ingress));
        let due = Due::Ingress(ingress.id.clone());
        let before = known.as_deref().and_then(expiry);
        self.deadlines.change(due, before, expiry(ingress));
        if let Some(known) = known.filter(|known| self.publisher_of(known).is_some())
            && let IngressSettings { room, identity, .. } = &known.settings
            && !ingress.admits(room, identity)
        {
            self.remove_participant(context, room, identity, LeaveReason::ParticipantRemoved);
        }
        true
    }

    /// Refuses a join whose ingress has changed since its node checked the stream key.
    pub(super) fn check_ingress(&self, join: &Join) -> Result<(), Rejection> {
        match id_of(join.kind, &join.attributes).and_then(|id| self.ingress(&id)) {
            Some(ingress) if !ingress.admits(&join.room, &join.identity) => Err(
                Rejection::NotPermitted("the ingress has changed".to_owned()),
            ),
            _ => Ok(()),
        }
    }

    /// Returns the value of [`Participant::ingress`] for a join.
    pub(super) fn ingress_of(&self, join: &Join) -> Option<IngressId> {
        let id = id_of(join.kind, &join.attributes)?;
        self.all_read(15).then_some(id)
    }

    /// Drops the record of a deleted ingress.
    pub(super) fn end_ingress(&mut self, id: &IngressId) {
        let removed = self.ingresses.as_mut().and_then(|all| all.0.remove(id));
        let before = removed.as_deref().and_then(expiry);
        self.deadlines
            .change(Due::Ingress(id.clone()), before, None);
    }

    pub(super) fn index_ingresses(&mut self) {
        for (id, ingress) in &self.ingresses() {
            self.deadlines
                .change(Due::Ingress(id.clone()), None, expiry(ingress));
        }
    }

    /// Returns the `ingress_started` or `ingress_ended` event that goes with a participant's event.
    pub(super) fn ingress_notice(&self, notice: &Notice) -> Option<Notice> {
        let (publisher, end) = match notice {
            Notice::Joined(one) => (one, None),
            Notice::Left(one, reason) => (one, Some(*reason)),
            _ => return None,
        };
        let known = self.ingress(publisher.ingress.as_ref()?)?;
        let ingress = Box::new(Ingress {
            stream_key: StreamKey::default(),
            ..Ingress::clone(known)
        });
        Some(Notice::Ingress(ingress, Arc::clone(publisher), end))
    }
}

fn expiry(ingress: &Ingress) -> Option<UnixMillis> {
    let at = ingress.written_at.after(limit::INGRESS_TOMBSTONE_MS);
    ingress.is_deleted.then_some(at)
}

fn check(settings: &IngressSettings) -> Result<(), Rejection> {
    let tracks = settings.audio.iter().chain(&settings.video);
    let names = [
        &settings.name,
        &settings.room.0,
        &settings.identity.0,
        &settings.participant_name,
    ];
    for name in names.into_iter().chain(tracks.map(|(name, _)| name)) {
        limit::check_name("bytes of a name", name)?;
    }
    limit::check_metadata(&settings.participant_metadata)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, LoggedCommand};
    use crate::encoding::{decode_snapshot, encode_snapshot};
    use crate::fixture::{join, node};
    use crate::id::RequestId;
    use crate::ingress::ID_ATTRIBUTE;

    fn apply(state: &mut State, at: u64, command: Command) -> Result<Reply, Rejection> {
        let entry = LoggedCommand {
            at: UnixMillis(at),
            request: RequestId(u128::from(state.revision.0) + 1),
            command,
            origin: None,
        };
        state.apply(&entry).result
    }

    fn change(state: &mut State, at: u64, command: IngressCommand) -> Arc<Ingress> {
        apply(state, at, Command::Ingress(Box::new(command))).expect("accepted");
        Arc::clone(state.ingress(&"IN_1".into()).expect("stored"))
    }

    fn settings(name: &str, room: &str) -> IngressSettings {
        IngressSettings {
            name: name.to_owned(),
            room: room.into(),
            identity: "obs".into(),
            participant_name: String::new(),
            participant_metadata: String::new(),
            audio: None,
            video: None,
            is_enabled: None,
        }
    }

    fn encoder_join() -> Command {
        let mut command = join("show", "obs", 1);
        if let Command::Join(join) = &mut command {
            join.kind = 1;
            join.attributes.insert(ID_ATTRIBUTE.into(), "IN_1".into());
        }
        command
    }

    fn publishing() -> State {
        let mut state = State::default();
        apply(&mut state, 1, Command::PutNode(node(1))).expect("accepted");
        let key = StreamKey("secret".into());
        let create = IngressCommand::Create("IN_1".into(), key, settings("first", "show"));
        change(&mut state, 1, create);
        apply(&mut state, 1, encoder_join()).expect("accepted");
        assert!(!format!("{state:?}").contains("secret"));
        state
    }

    #[test]
    fn publisher_stays_only_while_its_ingress_admits_it() {
        let update = |given| IngressCommand::Update("IN_1".into(), given);
        let disabled = IngressSettings {
            is_enabled: Some(false),
            ..settings("", "")
        };
        for (command, stays) in [
            (update(settings("second", "")), true),
            (update(settings("", "other")), false),
            (update(disabled), false),
            (IngressCommand::Delete("IN_1".into()), false),
        ] {
            let mut state = publishing();
            change(&mut state, 2, command);
            assert_eq!(state.present(&"show".into(), &"obs".into()).is_ok(), stays);
            if !stays {
                assert!(apply(&mut state, 3, encoder_join()).is_err());
            }
        }
    }

    #[test]
    fn regions_agree_on_concurrent_changes_in_any_order() {
        let rename = |name| IngressCommand::Update("IN_1".into(), settings(name, ""));
        let early = change(&mut publishing(), 5, rename("early"));
        let late = change(&mut publishing(), 9, rename("late"));
        let deleted = change(&mut publishing(), 2, IngressCommand::Delete("IN_1".into()));
        for (winner, loser) in [(&late, &early), (&deleted, &late)] {
            for order in [[winner, loser], [loser, winner]] {
                let (mut state, mut events) = (publishing(), Vec::new());
                for record in order {
                    state.put_ingress(&mut Context::new(UnixMillis(10), &mut events), record);
                }
                assert_eq!(state.ingress(&winner.id), Some(winner));
            }
        }
    }

    #[test]
    fn deleted_ingress_expires_also_after_a_snapshot() {
        let mut state = publishing();
        change(&mut state, 2, IngressCommand::Delete("IN_1".into()));
        let mut state = decode_snapshot(&encode_snapshot(&state)).expect("valid");
        apply(&mut state, 2 + limit::INGRESS_TOMBSTONE_MS, Command::Expire).expect("accepted");
        assert!(state.ingresses().is_empty());
    }

    #[test]
    fn deletion_ends_a_stream_whose_attribute_was_cleared() {
        let mut state = publishing();
        let mut update = crate::command::ParticipantUpdate::default();
        update.attributes.insert(ID_ATTRIBUTE.into(), String::new());
        let clear = Command::UpdateParticipant {
            room: "show".into(),
            identity: "obs".into(),
            update,
        };
        apply(&mut state, 2, clear).expect("accepted");
        change(&mut state, 3, IngressCommand::Delete("IN_1".into()));
        assert!(state.present(&"show".into(), &"obs".into()).is_err());
    }
}
