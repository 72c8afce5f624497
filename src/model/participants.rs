//! The participants of a room, with counts and indexes, so that no caller needs to scan them.

use std::ops::Deref;
use std::sync::Arc;

use minicbor::decode::Error;
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder};

use crate::encoding::adapter;
use crate::id::{Identity, NodeId, ParticipantSid};
use crate::map::Map;
use crate::participant::Participant;

/// A room's participants by identity. Dereferences to that map. Cloning takes constant time.
///
/// The counts and indexes are derived from the records and are not encoded.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Participants {
    records: Map<Identity, Arc<Participant>>,
    sids: Map<(ParticipantSid, Identity), ()>,
    members: Map<(Group, Identity), ()>,
    counts: Counts,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Group {
    Home(NodeId),
    Stage,
    Featured,
    WithTracks,
}

/// Numbers of participants by property.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Participants that count toward `max_participants`.
    pub seats: u32,
    /// Participants with a data track or an announced media track.
    pub publishers: u32,
    /// Participants that record the room.
    pub recorders: u32,
    /// Participants that a shard other than the room's may serve.
    pub spread: u32,
    /// The `seats` of participants that are not hidden. Clients and backends see this number.
    pub visible: u32,
    /// The `publishers` that are not hidden.
    pub visible_publishers: u32,
}

/// The properties of a participant that the counts and indexes depend on, apart from its sid.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Keys {
    groups: [Option<Group>; 3],
    /// One flag per field of [`Counts`], in order.
    counted: [bool; 6],
}

impl Keys {
    fn of(one: &Participant) -> Self {
        Self {
            groups: [
                Some(Group::Home(one.home)),
                if one.is_on_stage() {
                    Some(Group::Stage)
                } else {
                    one.featured_at.map(|_| Group::Featured)
                },
                one.has_tracks().then_some(Group::WithTracks),
            ],
            counted: [
                one.needs_seat(),
                one.is_publisher(),
                one.is_recorder(),
                one.presence.shard.is_some() || one.presence.is_spread.is_some(),
                one.needs_seat() && !one.permission.hidden,
                one.is_publisher() && !one.permission.hidden,
            ],
        }
    }
}

impl Participants {
    /// Returns the numbers of participants by property.
    #[must_use]
    pub const fn counts(&self) -> Counts {
        self.counts
    }

    /// Looks up a participant by its sid.
    #[must_use]
    pub fn with_sid(&self, sid: &ParticipantSid) -> Option<&Arc<Participant>> {
        let mut from = self.sids.range((sid.clone(), Identity(String::new()))..);
        let ((_, identity), ()) = from.next().filter(|((first, _), ())| first == sid)?;
        self.records.get(identity)
    }

    /// Returns the participants whose home is `node`, in order of identity.
    pub fn at(&self, node: NodeId) -> impl Iterator<Item = &Arc<Participant>> {
        self.group(Group::Home(node))
    }

    /// Returns the participants outside the stage that viewers see, in order of identity.
    pub fn featured(&self) -> impl Iterator<Item = &Arc<Participant>> {
        self.group(Group::Featured)
    }

    /// Returns the participants on the stage, in order of identity.
    pub fn stage(&self) -> impl Iterator<Item = &Arc<Participant>> {
        self.group(Group::Stage)
    }

    /// Returns the participants that have a media track or a data track, in order of identity.
    pub fn with_tracks(&self) -> impl Iterator<Item = &Arc<Participant>> {
        self.group(Group::WithTracks)
    }

    fn group(&self, group: Group) -> impl Iterator<Item = &Arc<Participant>> {
        let from = self.members.range((group, Identity(String::new()))..);
        from.take_while(move |((other, _), ())| *other == group)
            .filter_map(|((_, identity), ())| self.records.get(identity))
    }

    /// Adds a participant. Returns the one with the same identity that it replaces, if any.
    pub fn insert(&mut self, participant: Arc<Participant>) -> Option<Arc<Participant>> {
        let identity = participant.identity.clone();
        let replaced = self.remove(&identity);
        self.index(&identity, None, Some(Keys::of(&participant)));
        self.sids
            .insert((participant.sid.clone(), identity.clone()), ());
        self.records.insert(identity, participant);
        replaced
    }

    /// Removes a participant and returns its record.
    pub fn remove(&mut self, identity: &Identity) -> Option<Arc<Participant>> {
        // Check first, because `remove` copies shared B+ tree nodes even if the key is absent.
        self.records.get(identity)?;
        let removed = self.records.remove(identity)?;
        self.index(identity, Some(Keys::of(&removed)), None);
        self.sids.remove(&(removed.sid.clone(), identity.clone()));
        Some(removed)
    }

    /// Changes a participant and returns its new record. `change` must keep the identity and sid.
    pub(crate) fn update(
        &mut self,
        identity: &Identity,
        change: impl FnOnce(&mut Participant),
    ) -> Option<Arc<Participant>> {
        let record = self.records.get_mut(identity)?;
        let before = Keys::of(record);
        change(Arc::make_mut(record));
        let changed = Arc::clone(record);
        self.index(identity, Some(before), Some(Keys::of(&changed)));
        Some(changed)
    }

    fn index(&mut self, identity: &Identity, before: Option<Keys>, after: Option<Keys>) {
        let groups = |keys: Option<Keys>| keys.map_or([None; 3], |keys| keys.groups);
        for (old, new) in groups(before).into_iter().zip(groups(after)) {
            if old == new {
                continue;
            }
            if let Some(old) = old {
                self.members.remove(&(old, identity.clone()));
            }
            if let Some(new) = new {
                self.members.insert((new, identity.clone()), ());
            }
        }
        let Counts {
            seats,
            publishers,
            recorders,
            spread,
            visible,
            visible_publishers,
        } = &mut self.counts;
        for (at, count) in [
            seats,
            publishers,
            recorders,
            spread,
            visible,
            visible_publishers,
        ]
        .into_iter()
        .enumerate()
        {
            let share = |keys: Option<Keys>| u32::from(keys.is_some_and(|keys| keys.counted[at]));
            *count = *count + share(after) - share(before);
        }
    }
}

impl Deref for Participants {
    type Target = Map<Identity, Arc<Participant>>;

    fn deref(&self) -> &Self::Target {
        &self.records
    }
}

impl<C> Encode<C> for Participants {
    fn encode<W: Write>(
        &self,
        encoder: &mut Encoder<W>,
        context: &mut C,
    ) -> Result<(), minicbor::encode::Error<W::Error>> {
        adapter::encode(&self.records, encoder, context)
    }
}

impl<C> Decode<'_, C> for Participants {
    fn decode(decoder: &mut Decoder<'_>, context: &mut C) -> Result<Self, Error> {
        let records: Map<Identity, Arc<Participant>> = adapter::decode(decoder, context)?;
        let mut participants = Self::default();
        for participant in records.values() {
            participants.insert(Arc::clone(participant));
        }
        Ok(participants)
    }
}
