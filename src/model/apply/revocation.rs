//! Stores revocations, and checks tokens against them.

use super::State;
use crate::deadline::Due;
use crate::holders::RevocationKey;
use crate::id::{Identity, RoomName, UnixMillis};
use crate::limit;
use crate::permission::{Permission, PermissionChange, Revocation};
use crate::project::heaviest;

impl State {
    /// Whether a token for `room`, issued at `issued_at`, is revoked for one of `identities`.
    #[must_use]
    pub fn is_revoked<'a>(
        &self,
        room: &RoomName,
        identities: impl IntoIterator<Item = &'a Identity>,
        issued_at: UnixMillis,
    ) -> bool {
        identities.into_iter().any(|identity| {
            self.revocations
                .get(&RevocationKey::of(room, identity))
                .is_some_and(|revocation| issued_at < revocation.before)
        })
    }

    /// Whether a token is older than a change of its identity's permission, and grants another one.
    #[must_use]
    pub fn is_permission_revoked(
        &self,
        room: &RoomName,
        identity: &Identity,
        issued_at: UnixMillis,
        granted: &Permission,
    ) -> bool {
        self.permission_change(RevocationKey::of(room, identity))
            .is_some_and(|change| {
                issued_at < change.before && granted.digest() != change.permission
            })
    }

    fn permission_change(&self, key: RevocationKey) -> Option<PermissionChange> {
        self.revocations.get(&key)?.permission_change
    }

    pub(super) fn revoke_permissions(
        &mut self,
        at: UnixMillis,
        key: RevocationKey,
        permission: u64,
    ) {
        let earlier = self.permission_change(key).map(|change| change.before);
        // The later of two changes must win, even in the same millisecond.
        let before = UnixMillis(at.0.saturating_sub(limit::REVOCATION_LEEWAY_MS)).above(earlier);
        let revocation = Revocation {
            permission_change: Some(PermissionChange { before, permission }),
            ..Revocation::until(at.after(limit::REVOCATION_MS))
        };
        self.revoke(key, revocation);
    }

    /// Moves the changes of permissions that lie after `at` back to it.
    pub(super) fn limit_permission_changes(&mut self, at: UnixMillis) {
        let before = UnixMillis(at.0.saturating_sub(limit::REVOCATION_LEEWAY_MS));
        for (key, revocation) in &self.revocations.clone() {
            if let Some(change) = revocation
                .permission_change
                .filter(|one| one.before > before)
            {
                let permission_change = Some(PermissionChange { before, ..change });
                self.revocations.insert(
                    *key,
                    Revocation {
                        permission_change,
                        ..*revocation
                    },
                );
            }
        }
    }

    pub(super) fn revoke(&mut self, key: RevocationKey, revocation: Revocation) {
        let earlier = self.revocations.get(&key).copied();
        if earlier.is_none() && self.revocations.len() >= limit::REVOCATIONS_MAX {
            self.end_least_revocation();
        }
        let merged = earlier.map_or(revocation, |earlier| earlier.merged(revocation));
        self.deadlines.change(
            Due::Revocation(key),
            earlier.map(|earlier| earlier.until),
            Some(merged.until),
        );
        self.revocations.insert(key, merged);
    }

    /// Removes a token revocation and its expiry deadline.
    pub(super) fn end_revocation(&mut self, key: RevocationKey) {
        let removed = self.revocations.remove(&key);
        if let Some(revocation) = removed {
            let due = Due::Revocation(key);
            self.deadlines.change(due, Some(revocation.until), None);
        }
    }

    /// Whether a full table takes another region's revocation. Without this, two full tables would trade for ever.
    pub(super) fn outranks_least_revocation(&self, key: RevocationKey, new: Revocation) -> bool {
        let heaviest = self.heaviest_revoker();
        let mut own = (self.revocations.iter()).filter(|(known, _)| known.project == key.project);
        key.project != heaviest || own.any(|(_, known)| known.until < new.until)
    }

    fn heaviest_revoker(&self) -> Option<u64> {
        heaviest(self.revocations.keys().map(|key| (key.project, 1))).flatten()
    }

    /// Makes room in a full table. Changes of permissions are frequent, so they must not push a removal out.
    fn end_least_revocation(&mut self) {
        let heaviest = self.heaviest_revoker();
        let rank = |one: &Revocation| {
            let removes = one.before > UnixMillis(0) || one.viewers_until.is_some();
            (removes || one.permission_change.is_none(), one.until)
        };
        let own = (self.revocations.iter()).filter(|(key, _)| key.project == heaviest);
        let least = own.min_by_key(|(_, one)| rank(one));
        if let Some(key) = least.map(|(key, _)| *key) {
            self.end_revocation(key);
        }
    }
}
