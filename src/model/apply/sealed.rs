//! Lists the sealed values of the state, and replaces them after a change of the cluster secret.

use std::sync::Arc;

use super::State;
use crate::catalog::Entry;
use crate::sealed::{Container, Reseal, Sealed};

impl State {
    /// Returns a change for each sealed value that `reseal` replaces. Takes time linear in entries and rooms.
    pub fn reseals(&self, reseal: impl Fn(&Sealed) -> Option<Sealed>) -> Vec<Reseal> {
        let catalog = self.catalog();
        let entries = catalog.iter().filter_map(|(key, entry)| {
            Some((Container::Entry(key.clone()), entry.live()?.sealed()))
        });
        let rooms = self.rooms.values().filter_map(|room| {
            Some((
                Container::Room(room.name.clone()),
                &room.services.egress.as_ref()?.sealed,
            ))
        });
        let operations = self.open_operations();
        let recordings = operations.values().filter_map(|one| {
            Some((
                Container::Operation(one.id.clone()),
                &one.recording.as_ref()?.request,
            ))
        });
        entries
            .chain(rooms)
            .chain(recordings)
            .filter_map(|(container, old)| {
                Some(Reseal {
                    container,
                    new: reseal(old)?,
                    old: old.clone(),
                })
            })
            .collect()
    }

    /// Applies one result of [`Self::reseals`], without any event.
    pub fn reseal(&mut self, change: &Reseal) {
        match &change.container {
            Container::Entry(key) => {
                if let Some(entry) = self
                    .entry(key)
                    .filter(|entry| *entry.value.sealed() == change.old)
                {
                    let mut entry = Entry::clone(entry);
                    entry.value.set_sealed(change.new.clone());
                    // The smallest step lets a concurrent update in another region win.
                    entry.written_at = entry.written_at.after(1);
                    self.store_entry(Arc::new(entry));
                }
            }
            Container::Operation(id) => {
                if let Some(mut egress) = self.operation(id).cloned().map(Arc::unwrap_or_clone)
                    && let Some(recording) = &mut egress.recording
                    && recording.request == change.old
                {
                    recording.request.clone_from(&change.new);
                    egress.written_at = egress.written_at.after(1);
                    self.store_operation(Arc::new(egress));
                }
            }
            Container::Room(name) => {
                let egress = self
                    .rooms
                    .get_mut(name)
                    .and_then(|room| Arc::make_mut(room).services.egress.as_mut());
                if let Some(egress) = egress
                    .filter(|egress| egress.sealed == change.old)
                    .map(Arc::make_mut)
                {
                    egress.sealed.clone_from(&change.new);
                    egress.reseals = egress.reseals.saturating_add(1);
                }
            }
        }
    }
}
