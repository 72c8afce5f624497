//! Signs of life as values: what was heard of other nodes, when, and what that makes of them.
//!
//! `node/mesh/ping.rs` feeds a [`SignBook`] from its streams; [`super::detector`] decides by it.
//!
//! Two nodes take turns with their pings. The node that has the turn confirms the reply, so three
//! messages give both nodes contact:
//!
//! ```text
//! beat 0   node 1 ─ ping → node 2 ─ reply → node 1 ─ confirmation → node 2
//! beat 1   node 2 ─ ping → node 1 ─ reply → node 2 ─ confirmation → node 1
//! ```
//!
//! In a region without participants, nodes rest. A reply then promises that no silence counts for
//! [`REST`]. The promise stands in for the next pings, so a lease still ends before a verdict.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::id::{BootId, NodeId};

use super::delay::Delays;

/// What keeps a node from working although it answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ailment {
    /// Nothing.
    None,
    /// A write to its disk does not end.
    Disk,
    /// It is behind what the group has committed.
    Log,
    /// Sessions that begin there do not connect.
    Sessions,
}

/// What one node knows of another node's life.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finding {
    /// Nothing.
    Unknown,
    /// The node answers.
    Heard,
    /// The node has been silent for longer than the bound.
    Silent,
    /// Its connections were reset and new ones are refused, or another start answers.
    Gone,
}

/// Refusals in a row that make a process gone. The first may fall into the moment in which a dying
/// process has lost one socket but not yet the other.
const REFUSALS: u32 = 2;
/// A refusal older than this says nothing of the present.
const REFUSAL_AGE: Duration = Duration::from_secs(1);
/// Time for which a promise holds. An idle node that freezes is found later by up to as much.
/// It must not rise in a later version: a node that starts keeps the promises of its last start.
pub const REST: Duration = Duration::from_millis(1100);

/// What is known of another node's life.
#[derive(Clone, Copy, Debug)]
pub struct Sign {
    /// Since when it is listened to.
    pub since: Instant,
    /// The start that answered last.
    pub boot: Option<BootId>,
    /// When anything of it arrived last.
    pub heard: Option<Instant>,
    /// When the newest of our pings that it answered was sent.
    answered: Option<Instant>,
    /// When the newest of our replies that it confirmed was sent.
    confirmed: Option<Instant>,
    /// Until when this node has promised to count no silence.
    promised: Option<Instant>,
    /// Until when the other node's promise stands in for pings.
    rests_until: Option<Instant>,
    /// When that promise last stood in for a ping.
    rested: Option<Instant>,
    /// When anything of it arrived last over the mesh's links, which may lead by way of another node.
    pub reached: Option<Instant>,
    /// When the newest heartbeat of a link was sent that it answered: as `contact`, but maybe by way of
    /// another node.
    pub echoed: Option<Instant>,
    /// When its open stream broke; `None` while one is open.
    pub broke: Option<Instant>,
    /// How often in a row nobody listened at its port.
    pub refusals: u32,
    /// When that was last.
    pub refused_at: Option<Instant>,
    /// What it says is wrong with itself, and since when.
    pub ailment: Option<(Ailment, Instant)>,
}

impl Sign {
    /// Nothing known yet.
    #[must_use]
    pub const fn new(now: Instant) -> Self {
        Self {
            since: now,
            boot: None,
            heard: None,
            answered: None,
            confirmed: None,
            promised: None,
            rests_until: None,
            rested: None,
            reached: None,
            echoed: None,
            broke: None,
            refusals: 0,
            refused_at: None,
            ailment: None,
        }
    }

    /// Whether its process is certainly gone: it was connected, the connection was reset, and since
    /// then nobody listens at its port. A refusal alone does not count: a filter on the way can
    /// refuse, too, but leaves open streams silent.
    #[must_use]
    pub fn is_gone(&self, now: Instant) -> bool {
        self.broke.is_some()
            && self.refusals >= REFUSALS
            && self
                .refused_at
                .is_some_and(|at| now.saturating_duration_since(at) < REFUSAL_AGE)
    }

    /// When the newest ping or reply was sent that the other node echoed, or a promise stood in for one.
    /// The other node counts no silence before that time.
    #[must_use]
    pub fn contact(&self) -> Option<Instant> {
        self.answered.max(self.confirmed).max(self.rested)
    }

    /// Whether this node may leave out its ping at the other node's turn. `interval`: time between beats.
    ///
    /// The own ping of the last beat must have its answer, and the other node must keep to its turns.
    /// An older node does not, nor does one whose clock differs.
    #[must_use]
    pub fn may_skip_ping(&self, interval: Duration, now: Instant) -> bool {
        let age = |sent: Option<Instant>| sent.map(|sent| now.saturating_duration_since(sent));
        let is_turn = |age: Duration| age.min(age.abs_diff(interval * 2)) < interval / 3;
        self.broke.is_none()
            && age(self.answered).is_some_and(|age| age < interval * 3 / 2)
            && age(self.confirmed).is_some_and(is_turn)
    }

    /// When it was last known to live: heard, or begun to be listened to.
    #[must_use]
    pub fn last(&self) -> Instant {
        self.heard.map_or(self.since, |heard| heard.max(self.since))
    }

    /// From when its silence counts. That is in the future while it rests.
    #[must_use]
    pub fn silent_from(&self) -> Instant {
        self.last().max(self.promised.unwrap_or(self.since))
    }
}

/// Whether no node of this region serves a participant. Takes time in proportion to the rooms.
#[must_use]
pub fn is_idle(state: &State) -> bool {
    let mut homes = state.rooms.values().flat_map(|room| room.homes.keys());
    !homes.any(|home| state.nodes.contains_key(home))
}

/// Whether `own` has the turn to ping `other` at the beat nearest to `wall`, the time since 1970.
#[must_use]
pub fn has_turn(own: NodeId, other: NodeId, interval: Duration, wall: Duration) -> bool {
    let beat = (wall + interval / 2).as_nanos() / interval.as_nanos().max(1);
    beat.is_multiple_of(2) == (own < other)
}

/// What was asked about a node.
#[derive(Clone, Copy, Debug)]
pub struct Question {
    /// About whom.
    pub node: NodeId,
    /// About which start of it.
    pub boot: BootId,
    /// Silence that counts.
    pub bound: Duration,
    /// How long the answer may take.
    pub within: Duration,
    /// When it was asked.
    pub asked: Instant,
}

/// The signs of all nodes, and this process's own delays.
#[derive(Clone, Default)]
pub struct SignBook {
    signs: BTreeMap<NodeId, Sign>,
    delays: Delays,
    is_idle: bool,
}

impl SignBook {
    /// All of them.
    #[must_use]
    pub const fn all(&self) -> &BTreeMap<NodeId, Sign> {
        &self.signs
    }

    /// One node's.
    #[must_use]
    pub fn of(&self, node: NodeId) -> Option<&Sign> {
        self.signs.get(&node)
    }

    /// A node is listened to from now on.
    pub fn insert(&mut self, node: NodeId, now: Instant) {
        self.signs.entry(node).or_insert_with(|| Sign::new(now));
    }

    /// A node is no longer listened to.
    pub fn remove(&mut self, node: NodeId) {
        self.signs.remove(&node);
    }

    /// A watcher that should look every `expected` looks now. What it is late is this process's own
    /// delay and will be nobody's silence.
    pub fn look(&mut self, now: Instant, expected: Duration) {
        self.delays.look(now, expected);
    }

    /// How long a node has been silent, this process's own delays taken off.
    #[must_use]
    pub fn silence(&self, sign: &Sign, now: Instant) -> Duration {
        let last = sign.silent_from();
        let own = self.delays.since(last);
        now.saturating_duration_since(last).saturating_sub(own)
    }

    /// How much longer than usual others may be silent at present, because this process was late a moment
    /// ago and they may be starved as it was.
    #[must_use]
    pub fn allowance(&self, now: Instant) -> Duration {
        self.delays.allowance(now)
    }

    /// Whether every node's [`Sign::contact`] is younger than `within`, on a stream that is
    /// still open, and this process has run in time lately.
    #[must_use]
    pub fn is_calm(&self, now: Instant, within: Duration) -> bool {
        let is_recent = |sent| now.saturating_duration_since(sent) < within;
        let answers = |sign: &Sign| sign.broke.is_none() && sign.contact().is_some_and(is_recent);
        self.signs.values().all(answers) && self.delays.recent(now).next().is_none()
    }

    /// Whether a ping asks for a promise. That saves nothing if beats are far apart (`interval`).
    #[must_use]
    pub fn wants_rest(&self, interval: Duration) -> bool {
        self.is_idle && interval < REST / 2
    }

    /// Notes what [`is_idle`] finds. A late `false` delays verdicts, but no lease outlasts one.
    pub const fn set_idle(&mut self, is_idle: bool) {
        self.is_idle = is_idle;
    }

    /// An idle node asks for a promise. Returns its length, if this node is idle too.
    pub fn promise(&mut self, node: NodeId, boot: BootId, now: Instant) -> Option<Duration> {
        let sign = self.signs.get_mut(&node)?;
        (self.is_idle && sign.boot == Some(boot)).then(|| {
            sign.promised = Some(now + REST);
            REST
        })
    }

    /// Counts no silence during the first [`REST`] of each sign. For a node that starts in an idle
    /// region: other nodes may still rest on promises of its last start.
    pub fn keep_former_promises(&mut self) {
        for sign in self.signs.values_mut() {
            sign.promised = sign.promised.max(Some(sign.since + REST));
        }
    }

    /// The reply to the ping that was sent at `sent` has a promise of this `length`.
    /// A tenth of it is the margin for clocks that do not run equally fast.
    /// An ailing node is still pinged, because only a reply says that it has recovered.
    pub fn begin_rest(&mut self, node: NodeId, sent: Instant, length: Duration) {
        if let Some(sign) = self.signs.get_mut(&node)
            && sign.answered == Some(sent)
            && sign.ailment.is_none()
        {
            sign.rests_until = Some(sent + length.min(REST) * 9 / 10);
        }
    }

    /// Lets a node's promise stand in for the ping that is due. Returns whether it does.
    pub fn rest(&mut self, node: NodeId, now: Instant) -> bool {
        let holds = |sign: &&mut Sign| sign.rests_until.is_some_and(|until| now < until);
        match self.signs.get_mut(&node).filter(holds) {
            Some(sign) if self.is_idle => {
                sign.rested = Some(now);
                true
            }
            _ => false,
        }
    }

    /// The next ping to a node is sent in any case. [`SignBook::find`] needs its answer.
    pub fn end_rest(&mut self, node: NodeId) {
        if let Some(sign) = self.signs.get_mut(&node) {
            sign.rests_until = None;
        }
    }

    /// Something of a node arrived: its own ping.
    pub fn heard(&mut self, node: NodeId, boot: BootId, now: Instant) {
        if let Some(sign) = self.signs.get_mut(&node)
            && sign.boot.is_none_or(|known| known == boot)
        {
            sign.heard = Some(now);
        }
    }

    /// Something of it arrived over a link of the mesh, maybe by way of another node; `echo` is when the
    /// heartbeat was sent that it answers, if it answers one.
    pub fn reached(&mut self, node: NodeId, boot: BootId, echo: Option<Instant>, now: Instant) {
        if let Some(sign) = self.signs.get_mut(&node)
            && sign.boot.is_none_or(|known| known == boot)
        {
            sign.reached = Some(now);
            // An echo from the future is nonsense.
            sign.echoed = sign.echoed.max(echo.filter(|sent| *sent <= now));
        }
    }

    /// Its port was tried.
    pub fn knocked(&mut self, node: NodeId, refused: bool, now: Instant) {
        if let Some(sign) = self.signs.get_mut(&node) {
            if refused {
                sign.refusals = sign.refusals.saturating_add(1);
                sign.refused_at = Some(now);
            } else {
                sign.refusals = 0;
            }
        }
    }

    /// Its open stream broke.
    pub fn broke(&mut self, node: NodeId, now: Instant) {
        if let Some(sign) = self.signs.get_mut(&node) {
            sign.broke = Some(now);
            sign.rests_until = None;
        }
    }

    /// It answered a ping that was sent at `sent`.
    pub fn answered(
        &mut self,
        node: NodeId,
        boot: BootId,
        sent: Instant,
        ailment: Ailment,
        now: Instant,
    ) {
        let Some(sign) = self.signs.get_mut(&node) else {
            return;
        };
        sign.boot = Some(boot);
        sign.heard = Some(now);
        // A token is an echo: one from the future is nonsense.
        if sent <= now {
            sign.answered = sign.answered.max(Some(sent));
        }
        sign.broke = None;
        sign.refusals = 0;
        sign.ailment = match ailment {
            Ailment::None => None,
            ailment => Some(match sign.ailment {
                Some((known, since)) if known == ailment => (known, since),
                _ => (ailment, now),
            }),
        };
    }

    /// It confirmed a reply that was sent at `sent`. `interval`: time between beats.
    ///
    /// That stands in for one ping only. A node whose own connections fail thus loses contact, although
    /// other nodes still reach it.
    pub fn confirmed(
        &mut self,
        node: NodeId,
        boot: BootId,
        sent: Instant,
        interval: Duration,
        now: Instant,
    ) {
        self.heard(node, boot, now);
        if let Some(sign) = self.signs.get_mut(&node)
            && sign.boot == Some(boot)
            && sign.answered.is_some_and(|own| sent < own + interval * 2)
            && sent <= now
        {
            sign.confirmed = sign.confirmed.max(Some(sent));
        }
    }

    /// What this node finds about another one: as soon as it is clear, and when the time for the answer
    /// is over.
    #[must_use]
    pub fn find(&self, question: &Question, now: Instant) -> Option<Finding> {
        let Some(sign) = self.of(question.node) else {
            return Some(Finding::Unknown);
        };
        if sign.is_gone(now) || sign.boot.is_some_and(|other| other != question.boot) {
            return Some(Finding::Gone);
        }
        // Only what arrives after the question proves life.
        if sign.heard.is_some_and(|heard| heard >= question.asked) {
            return Some(Finding::Heard);
        }
        if self.silence(sign, now) >= question.bound {
            return Some(Finding::Silent);
        }
        (now.saturating_duration_since(question.asked) >= question.within)
            .then_some(Finding::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_counts_only_after_a_reset() {
        let now = Instant::now();
        let mut sign = Sign::new(now);
        sign.refusals = 5;
        sign.refused_at = Some(now);
        assert!(!sign.is_gone(now), "it was never connected");
        sign.broke = Some(now);
        assert!(sign.is_gone(now));
        assert!(!sign.is_gone(now + REFUSAL_AGE), "that was long ago");
        sign.refusals = 1;
        assert!(!sign.is_gone(now), "once may be chance");
    }

    #[test]
    fn a_missing_answer_a_broken_stream_or_a_delay_ends_the_calm() {
        let (start, ms, node) = (Instant::now(), Duration::from_millis, NodeId(2));
        let is_calm = |book: &SignBook, at| book.is_calm(start + ms(at), ms(150));
        let answer = |book: &mut SignBook, at| {
            let at = start + ms(at);
            book.answered(node, BootId(7), at, Ailment::None, at);
        };
        let mut book = SignBook::default();
        book.insert(node, start);
        assert!(!is_calm(&book, 0), "it has never answered");
        answer(&mut book, 0);
        assert!(is_calm(&book, 100));
        book.heard(node, BootId(7), start + ms(190));
        assert!(!is_calm(&book, 200), "its own pings are no answers");
        answer(&mut book, 200);
        book.broke(node, start + ms(210));
        assert!(!is_calm(&book, 210));
        book.look(start + ms(300), ms(100));
        book.look(start + ms(430), ms(100));
        answer(&mut book, 3_400);
        assert!(!is_calm(&book, 3_400), "this process was late");
        assert!(is_calm(&book, 3_500));
    }

    const INTERVAL: Duration = Duration::from_millis(100);

    /// Node 2 has answered a ping at 0 and 200 ms, and confirmed a reply at `confirmed` ms.
    fn taking_turns(start: Instant, confirmed: u64) -> SignBook {
        let (node, at) = (NodeId(2), |ms| start + Duration::from_millis(ms));
        let mut book = SignBook::default();
        book.insert(node, start);
        book.answered(node, BootId(7), at(0), Ailment::None, at(0));
        book.confirmed(node, BootId(7), at(confirmed), INTERVAL, at(confirmed));
        book.answered(node, BootId(7), at(200), Ailment::None, at(200));
        book
    }

    #[test]
    fn exactly_one_of_two_nodes_has_each_turn() {
        let turns = |own, other| {
            [7_000, 7_099, 7_230, 7_301].map(|wall| {
                let wall = Duration::from_millis(wall);
                has_turn(NodeId(own), NodeId(other), INTERVAL, wall)
            })
        };
        assert_eq!(turns(1, 5), [true, false, true, false]);
        assert_eq!(turns(5, 1), [false, true, false, true]);
    }

    #[test]
    fn a_ping_is_skipped_only_while_the_other_node_keeps_to_its_turns() {
        let (start, node) = (Instant::now(), NodeId(2));
        let at = |ms| start + Duration::from_millis(ms);
        let skips = |book: &SignBook, ms| book.signs[&node].may_skip_ping(INTERVAL, at(ms));
        assert!(skips(&taking_turns(start, 100), 300));
        assert!(!skips(&taking_turns(start, 150), 300), "its clock differs");
        assert!(
            !skips(&taking_turns(start, 0), 300),
            "so far that turns meet"
        );

        let mut book = taking_turns(start, 100);
        book.confirmed(node, BootId(7), at(295), INTERVAL, at(295));
        assert!(skips(&book, 300), "its ping came a little early");
        assert!(!skips(&book, 500), "the own ping at 400 ms has no answer");
        book.answered(node, BootId(7), at(600), Ailment::None, at(600));
        assert!(!skips(&book, 700), "it missed its turn at 500 ms");

        let mut book = taking_turns(start, 100);
        book.broke(node, at(250));
        assert!(!skips(&book, 300));
    }

    #[test]
    fn a_confirmation_stands_in_for_one_ping_of_the_same_start() {
        let (start, node) = (Instant::now(), NodeId(2));
        let at = |ms| start + Duration::from_millis(ms);
        let mut book = taking_turns(start, 100);
        book.broke(node, at(250));
        let mut contact_after = |boot, sent, now| {
            book.confirmed(node, BootId(boot), at(sent), INTERVAL, at(now));
            book.signs[&node].contact()
        };
        assert_eq!(contact_after(8, 300, 301), Some(at(200)), "another start");
        assert_eq!(contact_after(7, 310, 302), Some(at(200)), "from the future");
        assert_eq!(contact_after(7, 300, 340), Some(at(300)));
        assert_eq!(
            contact_after(7, 500, 501),
            Some(at(300)),
            "no answer between"
        );
        assert_eq!(book.signs[&node].heard, Some(at(501)));
        assert!(book.signs[&node].broke.is_some(), "that is the own stream");
    }

    /// An idle node's book. Node 2 has answered a ping of `start` with a promise.
    fn resting(start: Instant) -> SignBook {
        let mut book = SignBook::default();
        book.set_idle(true);
        book.insert(NodeId(2), start);
        book.answered(NodeId(2), BootId(7), start, Ailment::None, start);
        book.begin_rest(NodeId(2), start, REST);
        book
    }

    #[test]
    fn a_promise_stands_in_for_pings_until_shortly_before_its_end() {
        let (start, node) = (Instant::now(), NodeId(2));
        let at = |ms| start + Duration::from_millis(ms);
        let mut book = resting(start);
        book.begin_rest(node, start, REST * 100);
        book.begin_rest(node, at(5_000), REST);
        assert!(book.rest(node, at(900)));
        assert!(!book.rest(node, at(1_000)));
        assert_eq!(book.signs[&node].contact(), Some(at(900)));
    }

    #[test]
    fn a_participant_a_question_or_a_broken_stream_ends_a_rest() {
        let (start, node) = (Instant::now(), NodeId(2));
        let mut books = [resting(start), resting(start), resting(start)];
        books[0].set_idle(false);
        books[1].end_rest(node);
        books[2].broke(node, start);
        for mut book in books {
            assert!(!book.rest(node, start + INTERVAL));
            assert_eq!(book.signs[&node].contact(), Some(start));
        }
    }

    #[test]
    fn no_rest_begins_with_an_ailing_node_or_between_rare_pings() {
        let (start, node) = (Instant::now(), NodeId(2));
        let mut book = resting(start);
        assert!(book.wants_rest(INTERVAL) && !book.wants_rest(INTERVAL * 10));
        let next = start + REST;
        book.answered(node, BootId(7), next, Ailment::Disk, next);
        book.begin_rest(node, next, REST);
        assert!(!book.rest(node, next + INTERVAL));
    }

    #[test]
    fn silence_counts_from_the_end_of_a_promise() {
        let (start, node) = (Instant::now(), NodeId(2));
        let silence = |book: &SignBook| book.silence(&book.signs[&node], start + REST + INTERVAL);
        let mut book = resting(start);
        assert_eq!(book.promise(node, BootId(8), start), None, "another start");
        assert_eq!(silence(&book), REST + INTERVAL);
        assert_eq!(book.promise(node, BootId(7), start), Some(REST));
        book.set_idle(false);
        assert_eq!(book.promise(node, BootId(7), start + INTERVAL), None);
        assert_eq!(silence(&book), INTERVAL, "the first promise still holds");

        let mut next_start = SignBook::default();
        next_start.insert(node, start);
        next_start.keep_former_promises();
        assert_eq!(silence(&next_start), INTERVAL);
    }

    #[test]
    fn only_participants_of_the_own_region_count() {
        let mut state = crate::fixture::World::new().state;
        assert!(!is_idle(&state));
        state.nodes.remove(&NodeId(1));
        assert!(is_idle(&state));
    }

    #[test]
    fn signs_of_another_start_do_not_count() {
        let now = Instant::now();
        let mut book = SignBook::default();
        book.insert(NodeId(2), now);
        book.answered(NodeId(2), BootId(7), now, Ailment::None, now);
        let later = now + Duration::from_secs(1);
        let heard = |book: &SignBook| book.of(NodeId(2)).and_then(|sign| sign.heard);
        book.heard(NodeId(2), BootId(8), later);
        assert_eq!(heard(&book), Some(now));
        book.heard(NodeId(2), BootId(7), later);
        assert_eq!(heard(&book), Some(later));
        book.heard(NodeId(3), BootId(1), later);
        assert!(book.of(NodeId(3)).is_none(), "no such node");
    }

    #[test]
    fn a_finding_waits_until_it_is_clear() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let question = |boot| Question {
            node: NodeId(2),
            boot: BootId(boot),
            bound: ms(500),
            within: ms(200),
            asked: start + ms(100),
        };
        let mut book = SignBook::default();
        book.insert(NodeId(2), start);
        book.answered(NodeId(2), BootId(7), start, Ailment::None, start);
        assert_eq!(book.find(&question(7), start + ms(150)), None);
        assert_eq!(
            book.find(&question(8), start + ms(150)),
            Some(Finding::Gone)
        );
        let late = book.find(&question(7), start + ms(300));
        assert_eq!(late, Some(Finding::Unknown));
        let silent = book.find(&question(7), start + ms(500));
        assert_eq!(silent, Some(Finding::Silent));
        book.heard(NodeId(2), BootId(7), start + ms(110));
        let heard = book.find(&question(7), start + ms(150));
        assert_eq!(heard, Some(Finding::Heard));
    }
}
