//! Looks up projects, enforces their limits, and carries out their suspension and deletion.

use std::sync::Arc;

use super::{Context, State};
use crate::catalog::{EntryKey, EntryKind, Value};
use crate::command::{Join, Rejection};
use crate::id::{EntryId, ProjectId, RoomName, UnixMillis};
use crate::limit;
use crate::operation::{Operation, OperationKind, Stage};
use crate::project::{AdminToken, ApiKey, Limits, Project, ProjectWebhook};
use crate::room::Room;

fn key_of(project: &ProjectId) -> EntryKey {
    EntryKind::Project.key(project.as_str().into())
}

/// Refuses one more of `what` if a project has reached `max`. 0 means no limit.
fn check_room_for(what: &str, max: u32, count: impl FnOnce() -> usize) -> Result<(), Rejection> {
    if max == 0 || count() < max as usize {
        return Ok(());
    }
    Err(Rejection::ProjectLimit(format!("{max} {what}")))
}

impl State {
    /// Returns a project's record. The default project has none.
    #[must_use]
    pub fn project(&self, id: &ProjectId) -> Option<&Project> {
        match self.entry(&key_of(&id.stored()?))?.live()? {
            Value::Project(project) => Some(project),
            _ => None,
        }
    }

    /// Returns the projects in the order of their ids, without the default one.
    pub fn projects(&self) -> impl Iterator<Item = &Project> {
        (self.values_of(EntryKind::Project)).filter_map(|value| match value {
            Value::Project(project) => Some(project),
            _ => None,
        })
    }

    /// Whether a project exists, and is not suspended.
    #[must_use]
    pub fn is_active(&self, id: &ProjectId) -> bool {
        id.is_default() || self.project(id).is_some_and(|one| !one.is_suspended)
    }

    /// Whether a project's webhooks and stores must have public addresses.
    #[must_use]
    pub fn is_confined(&self, id: &ProjectId) -> bool {
        !id.is_default()
            && !self
                .project(id)
                .is_some_and(|one| one.may_reach_private_addresses)
    }

    /// Returns a project's limits.
    #[must_use]
    pub fn limits_of(&self, id: &ProjectId) -> Limits {
        self.project(id).map(|one| one.limits).unwrap_or_default()
    }

    /// Returns an API key of the catalog, unless it is deleted.
    #[must_use]
    pub fn api_key(&self, key: &str) -> Option<&ApiKey> {
        match self.entry(&EntryKind::ApiKey.key(key.into()))?.live()? {
            Value::ApiKey(key) => Some(key),
            _ => None,
        }
    }

    /// Returns the admin token with this hash, unless it is deleted.
    #[must_use]
    pub fn admin_token(&self, hash: EntryId) -> Option<&AdminToken> {
        match self.entry(&EntryKind::AdminToken.key(hash))?.live()? {
            Value::AdminToken(token) => Some(token),
            _ => None,
        }
    }

    /// Returns the admin tokens of all projects.
    pub fn admin_tokens(&self) -> impl Iterator<Item = &AdminToken> {
        (self.values_of(EntryKind::AdminToken)).filter_map(|value| match value {
            Value::AdminToken(token) => Some(token),
            _ => None,
        })
    }

    /// Returns the webhooks that were added to a project at run time.
    pub fn webhooks_in(&self, project: &ProjectId) -> impl Iterator<Item = &ProjectWebhook> {
        (self.values_in(project, EntryKind::Webhook)).filter_map(|value| match value {
            Value::Webhook(webhook) => Some(webhook),
            _ => None,
        })
    }

    /// Returns a project's rooms, ordered by name.
    pub fn rooms_in(&self, project: &ProjectId) -> impl Iterator<Item = &Arc<Room>> {
        // The rooms of each other project are adjacent, and lie among those of the default one.
        (self.rooms.range(RoomName::new(project, "")..))
            .take_while(|(name, _)| project.is_default() || name.is_in(project))
            .filter(|(name, _)| name.is_in(project))
            .map(|(_, room)| room)
    }

    /// Counts a project's egresses that have started, and not ended.
    #[must_use]
    pub fn recordings_in(&self, project: &ProjectId) -> usize {
        let open = self.open_operations();
        let running = open.values().filter(|one| is_running_egress(one));
        running.filter(|one| one.room.is_in(project)).count()
    }

    /// Returns when a project was deleted, for as long as its tombstone lasts.
    pub(super) fn deletion_of(&self, project: &ProjectId) -> Option<UnixMillis> {
        let entry = self.entry(&key_of(&project.stored()?))?;
        entry.is_deleted.then_some(entry.written_at)
    }

    pub(super) fn check_active(&self, project: &ProjectId) -> Result<(), Rejection> {
        let refusal = || Rejection::NotPermitted("the project is suspended or deleted".to_owned());
        self.is_active(project).then_some(()).ok_or_else(refusal)
    }

    pub(super) fn check_project_room(&self, room: &RoomName) -> Result<(), Rejection> {
        let project = room.project();
        self.check_active(&project)?;
        let count = || self.rooms_in(&project).count();
        check_room_for("rooms", self.limits_of(&project).rooms, count)
    }

    /// Checks a join against its project's limit. One that replaces a session passes, and so does a recorder.
    pub(super) fn check_project_join(&self, join: &Join) -> Result<(), Rejection> {
        let project = join.room.project();
        self.check_active(&project)?;
        let max = self.limits_of(&project).participants;
        let is_recorder = || {
            let egress = self.operation(&join.identity.as_str().into());
            egress.is_some_and(|one| is_running_egress(one) && one.room == join.room)
        };
        if max == 0 || self.present(&join.room, &join.identity).is_ok() || is_recorder() {
            return Ok(());
        }
        check_room_for("participants", max, || {
            self.participants_of(&project) as usize
        })
    }

    pub(super) fn check_project_operation(&self, new: &Operation) -> Result<(), Rejection> {
        let is_start = new.kind == OperationKind::Egress
            && new.stage == Stage::Starting
            && (self.operation(&new.id)).is_none_or(|known| known.stage < Stage::Starting);
        if !is_start {
            return Ok(());
        }
        let project = new.room.project();
        let max = self.limits_of(&project).recordings;
        check_room_for("recordings", max, || self.recordings_in(&project))
    }

    /// Checks a new catalog entry against its project, and against the names of the others.
    pub(super) fn check_new_entry(&self, value: &Value) -> Result<(), Rejection> {
        let project = value.project();
        let kind = value.key().kind;
        if kind != EntryKind::Project && !project.is_default() && self.project(&project).is_none() {
            return Err(Rejection::EntryNotFound(EntryKind::Project));
        }
        let is_taken = match value {
            Value::Project(new) => self.projects().any(|one| one.name == new.name),
            Value::AdminToken(new) => (self.admin_tokens())
                .any(|one| (&one.name, &one.project) == (&new.name, &new.project)),
            _ => false,
        };
        if is_taken {
            return Err(Rejection::EntryExists(kind));
        }
        let max = match kind {
            EntryKind::ApiKey => limit::API_KEYS_MAX,
            EntryKind::Webhook => limit::WEBHOOKS_MAX,
            EntryKind::AdminToken => limit::ADMIN_TOKENS_MAX,
            _ => return Ok(()),
        };
        // These are outside the project's share of the state, and so are their tombstones.
        let stored = self
            .entries_from(&project, kind)
            .take_while(|(key, _)| key.kind == kind);
        limit::check(
            &format!("{kind}s of a project in 30 days"),
            stored.count() + 1,
            10 * max,
        )?;
        let count = self.values_in(&project, kind).count();
        limit::check(&format!("{kind}s of a project"), count + 1, max)
    }

    /// Closes the rooms of a suspended or deleted project, and drops the records of a deleted one.
    /// Each region does so when it learns of the change.
    pub(super) fn handle_project_change(&mut self, context: &mut Context<'_>, id: &ProjectId) {
        if self.is_active(id) {
            return;
        }
        for room in Vec::from_iter(self.rooms_in(id).cloned()) {
            self.delete_copy(context, &room);
        }
        let Some(at) = self.deletion_of(id) else {
            return;
        };
        let entries = self
            .entries_from(id, EntryKind::Ingress)
            // An erasure must still reach the nodes that are down.
            .filter(|(key, entry)| !entry.is_deleted && key.kind != EntryKind::Erasure);
        for tombstone in Vec::from_iter(entries.map(|(_, entry)| entry.deleted_at(at))) {
            self.store_entry(Arc::new(tombstone));
        }
        // A running one still has to end, and to tell its backup region. Its result then expires as any other.
        for operation in self.operations().values() {
            if operation.room.is_in(id) && !operation.stage.is_open() {
                self.end_operation(&operation.id);
            }
        }
        (self.outbox).discard(|receiver| receiver.project.as_ref() == Some(id));
        self.agents.forget(id);
    }

    /// Drops the events for a deleted webhook, unless another one has the same receiver.
    pub(super) fn handle_webhook_change(&mut self, before: &ProjectWebhook) {
        let receiver = before.webhook.within(&before.project).receiver;
        let remaining = self.webhooks_for(&before.project, &Default::default());
        if remaining.iter().all(|one| one.receiver != receiver) {
            self.outbox.discard(|other| *other == receiver);
        }
    }
}

fn is_running_egress(operation: &Operation) -> bool {
    operation.kind == OperationKind::Egress
        && operation.stage >= Stage::Starting
        && operation.stage.is_open()
}
