//! Finds what an erasure names, in rows and in the replicated state, although it has only a keyed hash.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::hmac;
use flotilla_model::State;
use flotilla_model::erasure::{Erasure, Forget, Subject};
use flotilla_model::holders::RevocationKey;
use flotilla_model::id::{Identity, ProjectId, RoomName};
use flotilla_model::operation::{Operation, OperationKind};
use flotilla_model::sealed::Sealed;
use flotilla_model::webhook::{Notice, QueuedEvent};

use crate::row::{Kind, Row, Session, encode, storable};

/// What replaces a person in the name of a room.
pub(crate) const BLANK: &str = "erased";

/// Returns the hash of an identity, in the length that an erasure stores.
#[must_use]
pub fn hash(key: &[u8], project: &ProjectId, identity: &str) -> Subject {
    hash_with(
        &hmac::Key::new(hmac::HMAC_SHA256, key),
        project.as_str(),
        &storable(identity),
    )
}

fn hash_with(key: &hmac::Key, project: &str, stored: &str) -> Subject {
    let tag = hmac::sign(key, [project, "\0", stored].concat().as_bytes());
    Subject::Person(*tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

/// A set of erasures, with their keys opened.
#[derive(Clone, Debug, Default)]
pub struct Erasures {
    /// For each project and subject, the latest time until which it is erased.
    until: BTreeMap<String, BTreeMap<Subject, u64>>,
    /// Usually one. Two regions may each have created the first.
    keys: BTreeMap<Vec<u8>, hmac::Key>,
    ids: BTreeSet<String>,
    /// By project, the sessions whose room has an erased person in its name or tags.
    named: BTreeMap<String, BTreeSet<String>>,
}

impl Erasures {
    /// Opens the keys of `erasures`. One whose key another cluster secret has sealed matches no person.
    pub fn new<'a>(
        erasures: impl IntoIterator<Item = &'a Erasure>,
        open: impl Fn(&Sealed) -> Option<Vec<u8>>,
    ) -> Self {
        let mut all = Self::default();
        let mut sealed = Vec::new();
        for one in erasures {
            let subjects = all.until.entry(one.project.to_string()).or_default();
            let until = subjects.entry(one.subject.clone()).or_default();
            *until = one.at.0.max(*until);
            all.ids.insert(one.id.to_string());
            let named = all.named.entry(one.project.to_string()).or_default();
            named.extend(one.named.iter().map(ToString::to_string));
            if !sealed.contains(&&one.key) {
                sealed.push(&one.key);
            }
        }
        let keys = sealed.into_iter().filter_map(open);
        all.keys =
            (keys.map(|key| (key.clone(), hmac::Key::new(hmac::HMAC_SHA256, &key)))).collect();
        all
    }

    /// Returns the erasures' ids.
    #[must_use]
    pub const fn ids(&self) -> &BTreeSet<String> {
        &self.ids
    }

    /// Returns a key that is in use, so that further erasures need no further hash of each name.
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        self.keys.keys().next().map(Vec::as_slice)
    }

    /// Returns the projects in which a person is erased.
    pub(crate) fn projects_with_people(&self) -> impl Iterator<Item = &str> {
        let has_person = |subject: &Subject| matches!(subject, Subject::Person(_));
        let projects = self
            .until
            .iter()
            .filter(move |(_, all)| all.keys().any(has_person));
        projects.map(|(project, _)| project.as_str())
    }

    /// Returns the erased sessions with their projects.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = (&str, &str)> {
        self.until.iter().flat_map(|(project, all)| {
            all.keys().filter_map(move |subject| match subject {
                Subject::Session(sid) => Some((project.as_str(), sid.as_str())),
                Subject::Person(_) => None,
            })
        })
    }

    /// Returns the time until which an identity is erased.
    #[must_use]
    pub fn person(&self, project: &str, identity: &str) -> Option<u64> {
        let subjects = self.until.get(project)?;
        let stored = storable(identity);
        let hashes = self
            .keys
            .values()
            .map(|key| hash_with(key, project, &stored));
        hashes.filter_map(|hash| subjects.get(&hash).copied()).max()
    }

    /// Returns the sessions whose room has an erased person in its name or tags, with their projects.
    pub(crate) fn named(&self) -> impl Iterator<Item = (&str, &str)> {
        (self.named.iter())
            .flat_map(|(project, all)| all.iter().map(move |sid| (project.as_str(), sid.as_str())))
    }

    pub(crate) fn is_named(&self, project: &str, sid: &str) -> bool {
        self.named.get(project).is_some_and(|all| all.contains(sid))
    }

    /// Returns the identities that are erased until `at` or later, and that a room's name has as [`blank`] finds
    /// them. It hashes each run of whole words.
    pub(crate) fn people_in(&self, project: &str, name: &str, at: u64) -> Vec<String> {
        const BOUNDARIES_MAX: usize = 32;
        let positions = || name.char_indices().map(|(at, _)| at).chain([name.len()]);
        let starts = positions().filter(|at| !name[..*at].ends_with(char::is_alphanumeric));
        let mut people = Vec::new();
        for start in starts.take(BOUNDARIES_MAX) {
            let ends = positions()
                .filter(|at| start < *at && !name[*at..].starts_with(char::is_alphanumeric));
            let words = ends.take(BOUNDARIES_MAX).map(|end| &name[start..end]);
            let candidates = words.flat_map(|word| [word.to_owned(), format!("sip_{word}")]);
            people.extend(candidates.filter(|identity| self.person(project, identity) >= Some(at)));
        }
        people
    }

    /// Returns a session's row without the erased people, if the session is [named](Self::named) and has any.
    pub(crate) fn blanked(&self, session: &Row) -> Option<Row> {
        if session.kind != Kind::SESSION || !self.is_named(&session.project, &session.session) {
            return None;
        }
        let texts = texts_in(session).into_iter();
        let people = texts.flat_map(|text| self.people_in(&session.project, &text, session.at));
        people.fold(None, |blanked, identity| {
            blank_session(blanked.as_ref().unwrap_or(session), &identity).or(blanked)
        })
    }

    /// Returns the row that bars the uploads of an erased stay's session.
    pub(crate) fn bar(&self, stay: &Row) -> Row {
        stay.bar(self.person(&stay.project, &stay.name).unwrap_or(stay.at))
    }

    /// Whether a session is erased.
    #[must_use]
    pub fn has_session(&self, project: &str, sid: &str) -> bool {
        (self.until.get(project)).is_some_and(|all| all.contains_key(&Subject::Session(sid.into())))
    }

    /// Whether a row must not be stored or shown. A person's other rows have no name, and show only with her stay.
    #[must_use]
    pub fn covers(&self, row: &Row) -> bool {
        row.kind == Kind::STAY && self.person(&row.project, &row.name) >= Some(row.at)
            || self.has_session(&row.project, &row.session)
    }
}

/// Returns the name and the tags of a session's room.
fn texts_in(session: &Row) -> Vec<String> {
    let tags = session.body::<Session>().unwrap_or_default().tags;
    let tags = tags.into_iter().flat_map(<[String; 2]>::from);
    tags.chain([session.name.clone()]).collect()
}

/// Returns a session's row with an identity [blanked](blank) in its room's name and tags, if they have it.
pub(crate) fn blank_session(session: &Row, identity: &str) -> Option<Row> {
    (texts_in(session).iter()).find_map(|text| blank(text, identity))?;
    let without = |text: String| blank(&text, identity).unwrap_or(text);
    let mut body: Session = session.body().unwrap_or_default();
    let tags = std::mem::take(&mut body.tags).into_iter();
    body.tags = (tags.map(|(key, value)| (without(key), without(value)))).collect();
    Some(Row {
        name: without(session.name.clone()),
        body: encode(&body),
        ..session.clone()
    })
}

/// Returns `text` with [`BLANK`] in the place of an identity, or of the number in a SIP caller's. Returns `None`
/// if it has neither as a whole word.
#[must_use]
pub fn blank(text: &str, identity: &str) -> Option<String> {
    let replace = |word: &str| {
        let mut blanked = String::new();
        let mut copied = 0;
        for (at, _) in text.match_indices(word).take_while(|_| !word.is_empty()) {
            let end = at + word.len();
            if !text[..at].ends_with(char::is_alphanumeric)
                && !text[end..].starts_with(char::is_alphanumeric)
            {
                blanked += &text[copied..at];
                blanked += BLANK;
                copied = end;
            }
        }
        (copied > 0).then(|| blanked + &text[copied..])
    };
    match (replace(identity), identity.strip_prefix("sip_")) {
        (Some(blanked), Some(number)) => blank(&blanked, number).or(Some(blanked)),
        (None, Some(number)) => replace(number),
        (blanked, None) => blanked,
    }
}

/// What a store knows of erased people and sessions.
#[derive(Clone, Debug, Default)]
pub struct Traces {
    /// By project and identity, the names of the rooms that the person was in.
    pub people: BTreeMap<(String, String), BTreeSet<String>>,
    /// The erased sessions and stays, and the sessions of those stays.
    pub rows: Vec<Row>,
}

impl Traces {
    /// Returns the erased identities that were in `room`.
    fn people_in<'a>(&'a self, room: &'a RoomName) -> impl Iterator<Item = &'a str> {
        let people = (self.people.iter()).filter(|((project, _), rooms)| {
            project == room.project().as_str() && rooms.contains(room.name())
        });
        people.map(|((_, identity), _)| identity.as_str())
    }

    /// Whether a room was that of an erased session at this time. 0 stands for any time.
    fn has_room(&self, erasures: &Erasures, room: &RoomName, at: u64) -> bool {
        self.rows.iter().any(|row| {
            row.kind == Kind::SESSION
                && row.name == room.name()
                && row.project == room.project().as_str()
                && (at == 0 || (row.at..=row.ended_at.unwrap_or(u64::MAX)).contains(&at))
                && erasures.has_session(&row.project, &row.session)
        })
    }
}

/// Lists what `state` still has of the erased people and sessions. `texts_of` returns all texts of an egress.
#[must_use]
pub fn leftovers(
    state: &State,
    erasures: &Erasures,
    found: &Traces,
    texts_of: impl Fn(&Operation) -> Vec<String>,
) -> Forget {
    // A person that is present again has a call that the erasure leaves.
    let is_erased = |room: &RoomName, identity: &str, at: u64| {
        erasures.person(room.project().as_str(), identity) >= Some(at)
            && !(state.rooms.get(room))
                .is_some_and(|room| room.participants.contains_key(&Identity::from(identity)))
    };
    let names_person = |room: &RoomName, text: &str, at: u64| {
        (found.people_in(room))
            .any(|identity| blank(text, identity).is_some() && is_erased(room, identity, at))
    };
    // What a closed room leaves only guards against old copies, so a name that merely looks like hers may lose it too.
    let is_in_name = |room: &RoomName, at: u64| {
        let project = room.project();
        erasures.until.contains_key(project.as_str())
            && !state.rooms.contains_key(room)
            && !erasures
                .people_in(project.as_str(), room.name(), at)
                .is_empty()
    };
    let is_of_erased = |one: &Operation| {
        let at = u64::try_from(one.started_at_ns / 1_000_000).unwrap_or(0);
        let has_erasures = erasures.until.contains_key(one.room.project().as_str());
        has_erasures
            && (found.has_room(erasures, &one.room, at)
                || (texts_of(one).iter()).any(|text| {
                    // With a shared database, another region may have deleted the rows that tell her rooms.
                    let project = one.room.project();
                    let mut people = erasures.people_in(project.as_str(), text, at).into_iter();
                    is_erased(&one.room, text, at)
                        || names_person(&one.room, text, at)
                        || erasures.has_session(project.as_str(), text)
                        || people.any(|identity| is_erased(&one.room, &identity, at))
                }))
    };
    let is_about_erased = |event: &QueuedEvent| {
        let project = event.room.project();
        let has_erasures = erasures.until.contains_key(project.as_str());
        let Some((room, notice)) = has_erasures.then(|| event.content()).flatten() else {
            return false;
        };
        let at = event.at.0;
        erasures.has_session(project.as_str(), room.sid.as_str())
            || erasures.is_named(project.as_str(), room.sid.as_str())
            || names_person(&event.room, event.room.name(), at)
            || notice
                .identities()
                .any(|identity| is_erased(&event.room, identity.as_str(), at))
            || matches!(&notice, Notice::Operation(one) if is_of_erased(one))
    };
    let queued = state.outbox.queues.values().flat_map(|queue| &queue.events);
    let refused = state
        .outbox
        .refused()
        .map(|(number, one)| (number, &one.event));
    let events = queued
        .map(|(number, event)| (*number, event))
        .chain(refused);
    let operations = state.operations();
    let ended = (operations.values())
        .filter(|one| one.kind != OperationKind::Request && !one.stage.is_open());
    Forget {
        events: (events.filter(|(_, event)| is_about_erased(event)))
            .map(|(number, _)| number)
            .collect(),
        operations: (ended.filter(|one| is_of_erased(one)))
            .map(|one| one.id.clone())
            .collect(),
        people: (state.remembered())
            .filter(|(room, identity, at)| {
                is_erased(room, identity.as_str(), at.0)
                    || names_person(room, room.name(), at.0)
                    || is_in_name(room, at.0)
                    || found.has_room(erasures, room, at.0)
            })
            .map(|(room, identity, _)| RevocationKey::of(room, identity))
            .collect(),
    }
}
