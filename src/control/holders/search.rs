//! Finds the region that serves a client whose room may be in other regions.
//!
//! The client's region imports the room, or offers the client to a region that has more of it.
//! `node/api/holders/clients.rs` and the simulator execute the steps of a [`Search`].

use std::collections::{BTreeSet, VecDeque};

use flotilla_model::State;
use flotilla_model::holders::RoomHash;
use flotilla_model::id::{Identity, ParticipantSid, Region, RoomName};

use super::{is_out_of_reach, substitutes};

/// A client that joins or resumes.
#[derive(Clone, Debug)]
pub struct Client {
    /// The room in its token.
    pub room: RoomName,
    /// The identity in its token.
    pub identity: Identity,
    /// What it asks for.
    pub intent: Intent,
    /// Whether it is a viewer, and so in no log.
    pub is_viewer: bool,
    /// Whether its token or the settings let it create the room.
    pub may_create: bool,
}

/// What a client asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Intent {
    /// A new session.
    Join,
    /// A new session that needs a published track, as that of a WHEP player does.
    Play,
    /// Its earlier session, with the sid if it names one.
    Resume(Option<ParticipantSid>),
}

/// What a region must have to take a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expected {
    /// The client's room.
    Room,
    /// A participant with the client's identity.
    Participant,
}

impl Client {
    /// Whether `state` has what is `expected`, or can tell the client why its session has ended.
    #[must_use]
    pub fn finds(&self, expected: Expected, state: &State) -> bool {
        self.has(expected, state) || self.was_removed(state)
    }

    fn has(&self, expected: Expected, state: &State) -> bool {
        let room = state.rooms.get(&self.room);
        room.is_some_and(|room| {
            expected == Expected::Room || room.participants.contains_key(&self.identity)
        })
    }

    fn was_removed(&self, state: &State) -> bool {
        let Intent::Resume(Some(sid)) = &self.intent else {
            return false;
        };
        state
            .removal_reason(self.room.clone(), self.identity.clone(), sid.clone())
            .is_some()
    }
}

/// What other regions have answered about the room.
#[derive(Clone, Default, Debug)]
pub struct Findings {
    /// All regions that have answered.
    pub answered: BTreeSet<Region>,
    /// Those that have the room, its holders first.
    pub having: Vec<Region>,
    /// Those that remember its deletion.
    pub remembering: Vec<Region>,
}

/// The next action of a [`Search`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Perform a linearizable read.
    Read,
    /// Ask all other regions for the room, and call [`Search::handle_findings`].
    Locate,
    /// Become a holder, import the room, and call [`Search::handle_findings`].
    Import,
    /// Offer the client to this region. The search ends if that takes it, and needs [`Search::handle_declined`] if it refuses.
    Offer(Region, Expected),
    /// Serve the client in this region.
    Serve,
    /// Refuse the client, because only unreachable regions can serve it.
    Refuse,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Start,
    Read,
    Located,
    Importable,
    Imported,
    End,
}

/// One search for a client's room.
#[derive(Debug)]
pub struct Search {
    client: Client,
    phase: Phase,
    offers: VecDeque<(Region, Expected)>,
    findings: Findings,
    declined: BTreeSet<Region>,
}

impl Search {
    /// Begins a search.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self {
            client,
            phase: Phase::Start,
            offers: VecDeque::new(),
            findings: Findings::default(),
            declined: BTreeSet::new(),
        }
    }

    /// Returns the client.
    #[must_use]
    pub const fn client(&self) -> &Client {
        &self.client
    }

    /// Takes the result of [`Step::Locate`] or [`Step::Import`].
    pub fn handle_findings(&mut self, findings: Findings) {
        self.findings = findings;
    }

    /// Records that `region` has answered an offer, and lacks what was expected.
    pub fn handle_declined(&mut self, region: Region) {
        self.declined.insert(region);
    }

    /// Returns the next step. `state` must include the effects of the previous one.
    pub fn poll(&mut self, state: &State, is_reachable: impl Fn(&Region) -> bool) -> Step {
        let lacks_room = !self.client.has(Expected::Room, state);
        while !self.client.was_removed(state) {
            if let Some((region, expected)) = self.offers.pop_front() {
                return Step::Offer(region, expected);
            }
            match self.phase {
                // Only a join that may create the room relies on the index.
                Phase::Start
                    if lacks_room
                        && !state.is_held_elsewhere(&self.client.room)
                        && (self.client.intent != Intent::Join || !self.client.may_create) =>
                {
                    self.phase = Phase::Read;
                    return Step::Read;
                }
                Phase::Read if lacks_room => {
                    self.phase = Phase::Located;
                    return Step::Locate;
                }
                Phase::Start | Phase::Read | Phase::Located => self.plan(state, &is_reachable),
                Phase::Importable => {
                    self.phase = Phase::Imported;
                    return Step::Import;
                }
                Phase::Imported => self.plan_after_import(state),
                Phase::End if lacks_room && self.must_refuse(state) => return Step::Refuse,
                Phase::End => break,
            }
        }
        Step::Serve
    }

    /// Offers the client to the backup regions of unreachable holders, and decides whether to import from the others.
    fn plan(&mut self, state: &State, is_reachable: impl Fn(&Region) -> bool) {
        let name = &self.client.room;
        let located = std::mem::take(&mut self.findings);
        let wanted = if self.lacks_session(state) {
            state.regions.other_holders(RoomHash::of(name))
        } else {
            state.missing_holders(name)
        };
        let can_import = !located.having.is_empty() || wanted.into_iter().any(&is_reachable);
        let needs_room = !self.client.has(Expected::Room, state) && !can_import;
        let mut regions = Vec::new();
        if needs_room || self.lacks_participant(state) {
            regions = substitutes(state, name, is_reachable);
        }
        if self.lacks_session(state) && !can_import {
            regions.extend(&located.remembering);
        }
        self.offer(regions, needs_room);
        self.phase = if can_import {
            Phase::Importable
        } else {
            Phase::End
        };
    }

    /// Offers the client to the regions that have what the import did not bring.
    fn plan_after_import(&mut self, state: &State) {
        let lacks_room = !self.client.has(Expected::Room, state);
        let having = std::mem::take(&mut self.findings.having);
        let mut regions = substitutes(state, &self.client.room, |holder| {
            self.findings.answered.contains(holder)
        });
        regions.retain(|region| {
            lacks_room || self.lacks_participant(state) && !self.declined.contains(*region)
        });
        // A participant whose node has just failed is not imported.
        if lacks_room || self.lacks_session(state) {
            regions.extend(&having);
        }
        self.offer(regions, lacks_room);
        self.phase = Phase::End;
    }

    fn offer(&mut self, regions: Vec<&Region>, needs_room: bool) {
        let expected = if needs_room {
            Expected::Room
        } else {
            Expected::Participant
        };
        self.offers
            .extend(regions.into_iter().map(|region| (region.clone(), expected)));
    }

    fn lacks_participant(&self, state: &State) -> bool {
        !self.client.is_viewer && !self.client.has(Expected::Participant, state)
    }

    fn lacks_session(&self, state: &State) -> bool {
        matches!(self.client.intent, Intent::Resume(_)) && self.lacks_participant(state)
    }

    fn must_refuse(&self, state: &State) -> bool {
        let name = &self.client.room;
        let has_answered = |region: &Region| {
            self.findings.answered.contains(region) || self.declined.contains(region)
        };
        (!self.client.may_create || state.regions.is_controlled(RoomHash::of(name)))
            && is_out_of_reach(state, name, has_answered)
    }
}
