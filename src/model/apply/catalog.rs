//! Creates, changes, deletes and expires catalog entries, and merges those of other regions.

use std::sync::Arc;

use minicbor::{Decode, Encode};

use super::{Context, State, done};
use crate::catalog::{CatalogCommand, Entry, EntryKey, EntryKind, Value};
use crate::command::{Rejection, Reply};
use crate::deadline::Due;
use crate::encoding::adapter;
use crate::id::{ProjectId, Version};
use crate::limit;
use crate::map::Map;

#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug, Default)]
pub(super) struct Catalog(
    #[cbor(n(0), with = "adapter")] Map<EntryKey, Arc<Entry>>,
    /// Derived index of the entries by project.
    #[cbor(skip)]
    Map<(ProjectId, EntryKey), Arc<Entry>>,
);

impl State {
    /// Returns all catalog entries, including tombstones.
    #[must_use]
    pub fn catalog(&self) -> Map<EntryKey, Arc<Entry>> {
        self.catalog.clone().unwrap_or_default().0
    }

    /// Returns a catalog entry or its tombstone.
    #[must_use]
    pub fn entry(&self, key: &EntryKey) -> Option<&Arc<Entry>> {
        self.catalog.as_ref()?.0.get(key)
    }

    /// Returns the catalog's values of one kind in the order of their ids, without deleted ones.
    pub fn values_of(&self, kind: EntryKind) -> impl Iterator<Item = &Value> {
        self.catalog
            .iter()
            .flat_map(move |all| all.0.range(kind.key("".into())..))
            .take_while(move |(key, _)| key.kind == kind)
            .filter_map(|(_, entry)| entry.live())
    }

    /// Returns one project's entries of one kind in the order of their ids, without deleted ones.
    pub fn entries_in(
        &self,
        project: &ProjectId,
        kind: EntryKind,
    ) -> impl Iterator<Item = &Arc<Entry>> {
        self.entries_from(project, kind)
            .take_while(move |(key, _)| key.kind == kind)
            .map(|(_, entry)| entry)
            .filter(|entry| !entry.is_deleted)
    }

    /// Like [`Self::entries_in`], for their values.
    pub fn values_in(&self, project: &ProjectId, kind: EntryKind) -> impl Iterator<Item = &Value> {
        self.entries_in(project, kind).map(|entry| &entry.value)
    }

    /// Returns one project's entries and tombstones of the kind `first`, and of all later kinds.
    pub(super) fn entries_from(
        &self,
        project: &ProjectId,
        first: EntryKind,
    ) -> impl Iterator<Item = (&EntryKey, &Arc<Entry>)> {
        self.catalog
            .iter()
            .flat_map(move |all| all.1.range((project.clone(), first.key("".into()))..))
            .take_while(move |((owner, _), _)| owner == project)
            .map(|((_, key), entry)| (key, entry))
    }

    /// Replaces the catalog without any event, and returns the previous entries. A backup in format 5
    /// stores them apart.
    pub fn replace_catalog(&mut self, entries: Vec<Entry>) -> Vec<Entry> {
        let previous = self.catalog();
        previous.keys().for_each(|key| self.end_entry(key));
        for entry in entries {
            self.store_entry(Arc::new(entry));
        }
        previous.values().map(|one| Entry::clone(one)).collect()
    }

    pub(super) fn run_catalog(
        &mut self,
        context: &mut Context<'_>,
        command: &CatalogCommand,
    ) -> Result<Reply, Rejection> {
        let key = command.key();
        let known = self.entry(&key);
        let current = || {
            known
                .and_then(|one| one.live())
                .cloned()
                .ok_or(Rejection::EntryNotFound(key.kind))
        };
        let value = match command {
            CatalogCommand::Restore(entry) => {
                entry.value.check()?;
                self.merge_entry(context, &Arc::new(entry.clone()));
                return Ok(done(Version(0)));
            }
            CatalogCommand::Create(_) if known.is_some() => return Ok(done(Version(0))),
            CatalogCommand::Create(value) => {
                limit::check(
                    "catalog entries",
                    self.catalog().len() + 1,
                    limit::CATALOG_ENTRIES_MAX,
                )?;
                self.check_new_entry(value)?;
                value.clone()
            }
            CatalogCommand::Replace(value, expected) => {
                current()?;
                if known.is_some_and(|one| one.written_at != *expected) {
                    return Err(Rejection::ConcurrentChange);
                }
                value.clone()
            }
            CatalogCommand::Delete(_) => {
                let mut value = current()?;
                value.redact();
                value
            }
        };
        value.check()?;
        let entry = Entry {
            value,
            // Another region's clock may be ahead, and this change must win over the one it has seen.
            written_at: known.map_or(context.at, |one| context.at.max(one.written_at.after(1))),
            is_deleted: matches!(command, CatalogCommand::Delete(_)),
        };
        self.merge_entry(context, &Arc::new(entry));
        Ok(done(Version(0)))
    }

    /// Stores an entry if it supersedes the known one, and returns whether it does.
    pub(super) fn merge_entry(&mut self, context: &mut Context<'_>, entry: &Arc<Entry>) -> bool {
        let is_newer = match self.entry(&entry.value.key()) {
            Some(known) => entry.supersedes(known),
            None => entry.expires_at().is_none_or(|at| context.at < at),
        };
        if !is_newer {
            return false;
        }
        // Another region may have written the entry before it knew of the project's deletion.
        let entry = &match self.deletion_of(&entry.value.project()) {
            Some(at) if !entry.is_deleted && entry.value.key().kind != EntryKind::Erasure => {
                Arc::new(entry.deleted_at(at))
            }
            _ => Arc::clone(entry),
        };
        let before = self.store_entry(Arc::clone(entry));
        if before.as_ref() == Some(entry) {
            return false;
        }
        // A kind whose changes affect rooms has its hook here.
        match (before.as_ref().map(|one| &one.value), &entry.value) {
            (Some(Value::Ingress(before)), _) => self.handle_ingress_change(context, before, entry),
            (Some(Value::Webhook(before)), _) => self.handle_webhook_change(before),
            (_, Value::Project(project)) => self.handle_project_change(context, &project.id),
            _ => {}
        }
        true
    }

    /// Returns the entry that `entry` replaces.
    pub(super) fn store_entry(&mut self, entry: Arc<Entry>) -> Option<Arc<Entry>> {
        let key = entry.value.key();
        let replaced = self
            .catalog
            .get_or_insert_default()
            .0
            .insert(key.clone(), Arc::clone(&entry));
        self.index_entry(key, replaced.as_deref(), Some(&entry));
        replaced
    }

    /// Drops an entry without leaving a tombstone.
    pub(super) fn end_entry(&mut self, key: &EntryKey) {
        let removed = self.catalog.as_mut().and_then(|all| all.0.remove(key));
        self.index_entry(key.clone(), removed.as_deref(), None);
    }

    pub(super) fn index_catalog(&mut self) {
        for (key, entry) in self.catalog() {
            self.index_entry(key, None, Some(&entry));
        }
    }

    fn index_entry(&mut self, key: EntryKey, old: Option<&Entry>, new: Option<&Arc<Entry>>) {
        if let Some(Catalog(_, by_project)) = &mut self.catalog {
            if let Some(old) = old {
                by_project.remove(&(old.value.project(), key.clone()));
            }
            if let Some(new) = new {
                by_project.insert((new.value.project(), key.clone()), Arc::clone(new));
            }
        }
        let before = old.and_then(Entry::expires_at);
        let after = new.and_then(|new| new.expires_at());
        self.deadlines.change(Due::Entry(key), before, after);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, LoggedCommand};
    use crate::encoding::{decode_snapshot, encode_snapshot};
    use crate::fixture::{join, node};
    use crate::id::{RequestId, UnixMillis};
    use crate::ingress::{ID_ATTRIBUTE, Ingress, IngressSettings};
    use crate::sealed::Sealed;

    fn key() -> EntryKey {
        EntryKind::Ingress.key("IN_1".into())
    }

    fn apply(state: &mut State, at: u64, command: Command) -> Result<Reply, Rejection> {
        let entry = LoggedCommand {
            at: UnixMillis(at),
            request: RequestId(u128::from(state.revision.0) + 1),
            command,
            origin: None,
        };
        state.apply(&entry).result
    }

    fn change(state: &mut State, at: u64, command: CatalogCommand) -> Arc<Entry> {
        apply(state, at, Command::Catalog(Box::new(command))).expect("accepted");
        Arc::clone(state.entry(&key()).expect("stored"))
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

    fn ingress(settings: IngressSettings) -> Value {
        Value::Ingress(Ingress {
            id: key().id,
            sealed: Sealed(vec![1]),
            region: "eu".into(),
            settings,
        })
    }

    fn update(settings: IngressSettings) -> CatalogCommand {
        CatalogCommand::Replace(ingress(settings), UnixMillis(1))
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
        let create = CatalogCommand::Create(ingress(settings("first", "show")));
        change(&mut state, 1, create);
        apply(&mut state, 1, encoder_join()).expect("accepted");

        state
    }

    #[test]
    fn publisher_stays_only_while_its_ingress_admits_it() {
        let disabled = IngressSettings {
            is_enabled: Some(false),
            ..settings("", "show")
        };
        for (command, stays) in [
            (update(settings("second", "show")), true),
            (update(settings("", "other")), false),
            (update(disabled), false),
            (CatalogCommand::Delete(key()), false),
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
    fn update_from_an_outdated_read_is_refused() {
        let mut state = publishing();
        change(&mut state, 1, update(settings("second", "show")));
        assert_eq!(
            apply(&mut state, 1, update(settings("third", "show")).into()),
            Err(Rejection::ConcurrentChange)
        );
    }

    #[test]
    fn resealed_entry_replaces_its_copies_but_no_update() {
        let mut state = publishing();
        let copy = Arc::clone(state.entry(&key()).expect("stored"));
        for one in state.reseals(|_| Some(Sealed(vec![2]))) {
            state.reseal(&one);
        }
        let resealed = state.entry(&key()).expect("stored");
        assert_eq!(resealed.value.sealed().0, [2]);
        assert!(resealed.supersedes(&copy));
        assert!(
            change(&mut publishing(), 9, update(settings("second", "show"))).supersedes(resealed)
        );
    }

    #[test]
    fn regions_agree_on_concurrent_changes_in_any_order() {
        let rename = |name| update(settings(name, "show"));
        let early = change(&mut publishing(), 5, rename("early"));
        let late = change(&mut publishing(), 9, rename("late"));
        let deleted = change(&mut publishing(), 2, CatalogCommand::Delete(key()));
        for (winner, loser) in [(&late, &early), (&deleted, &late)] {
            for order in [[winner, loser], [loser, winner]] {
                let mut state = publishing();
                let mut events = Vec::new();
                for record in order {
                    state.merge_entry(&mut Context::new(UnixMillis(10), &mut events), record);
                }
                assert_eq!(state.entry(&key()), Some(winner));
            }
        }
    }

    #[test]
    fn deleted_ingress_expires_also_after_a_snapshot() {
        let mut state = publishing();
        change(&mut state, 2, CatalogCommand::Delete(key()));
        let mut state = decode_snapshot(&encode_snapshot(&state)).expect("valid");
        apply(&mut state, 2 + limit::CATALOG_TOMBSTONE_MS, Command::Expire).expect("accepted");
        assert!(state.catalog().is_empty());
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
        change(&mut state, 3, CatalogCommand::Delete(key()));
        assert!(state.present(&"show".into(), &"obs".into()).is_err());
    }
}
