//! Records pings and connection events to track the liveness of other nodes.
//!
//! `node/mesh/ping.rs` updates the [`SignBook`], and [`super::detector`] reads it.
//!
//! Two nodes take turns to ping each other. The sender confirms the reply, so three messages prove
//! contact to both nodes:
//!
//! ```text
//! round 0   node 1 ─ ping → node 2 ─ reply → node 1 ─ confirmation → node 2
//! round 1   node 2 ─ ping → node 1 ─ reply → node 2 ─ confirmation → node 1
//! ```
//!
//! In a region without participants, a reply grants a grace period of [`REST`] in which silence is
//! not counted. The other node skips its pings during that period. Its lease still expires before
//! it can be declared lost.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::State;
use flotilla_model::id::{BootId, NodeId};

use super::delay::Delays;

/// A fault of a node that still responds to pings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ailment {
    /// The node is healthy.
    None,
    /// A disk write has stalled.
    Disk,
    /// The node has stopped applying committed entries.
    Log,
    /// Most new sessions on the node fail to connect.
    Sessions,
}

/// A witness's result of an indirect ping.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finding {
    /// The witness does not know the node, or the request timed out.
    Unknown,
    /// The node responded.
    Heard,
    /// The node has been silent for longer than the failure timeout.
    Silent,
    /// The node's connections were reset and new ones are refused, or it has a new boot id.
    Gone,
}

/// Consecutive refused connections that prove a crash. The first may occur while an exiting process
/// has closed only some sockets.
const REFUSALS: u32 = 2;
/// Age at which a refused connection no longer indicates a crash.
const REFUSAL_AGE: Duration = Duration::from_secs(1);
/// Grace period in which an idle node may skip pings. It delays detection of a frozen node by at
/// most this long. Later versions must not raise it: a restarted node honours the periods granted
/// before its restart.
pub const REST: Duration = Duration::from_millis(1100);

/// The liveness record of one other node.
#[derive(Clone, Copy, Debug)]
pub struct Sign {
    /// When monitoring of the node started.
    pub since: Instant,
    /// The boot id in the node's last reply.
    pub boot: Option<BootId>,
    /// When the node's last ping, reply or confirmation arrived.
    pub heard: Option<Instant>,
    /// Send time of the newest local ping that the node answered.
    answered: Option<Instant>,
    /// Send time of the newest local reply that the node confirmed.
    confirmed: Option<Instant>,
    /// End of the grace period granted to the other node.
    promised: Option<Instant>,
    /// End of the grace period received from the other node.
    rests_until: Option<Instant>,
    /// When a ping was last skipped during a grace period.
    rested: Option<Instant>,
    /// When the node's last message arrived on a mesh link, possibly through a detour.
    pub reached: Option<Instant>,
    /// Send time of the newest link heartbeat that the node answered, possibly through a detour.
    pub echoed: Option<Instant>,
    /// When the ping stream broke, or `None` while it is open.
    pub broke: Option<Instant>,
    /// Number of consecutive refused connections.
    pub refusals: u32,
    /// Time of the last refused connection.
    pub refused_at: Option<Instant>,
    /// The health fault that the node reports, and when it was first reported.
    pub ailment: Option<(Ailment, Instant)>,
}

impl Sign {
    /// Creates the record of a node that is monitored from `now`.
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

    /// Returns whether the node's process has exited: its stream was reset and new connections are
    /// refused. Refusals alone are not enough, because a firewall can also cause them.
    #[must_use]
    pub fn is_gone(&self, now: Instant) -> bool {
        self.broke.is_some()
            && self.refusals >= REFUSALS
            && self
                .refused_at
                .is_some_and(|at| now.saturating_duration_since(at) < REFUSAL_AGE)
    }

    /// Returns the time before which the other node counts no silence. This is the send time of the
    /// newest acknowledged message, or the time of a ping skipped during a grace period.
    #[must_use]
    pub fn contact(&self) -> Option<Instant> {
        self.answered.max(self.confirmed).max(self.rested)
    }

    /// Returns whether this node may skip its ping on the other node's turn. `interval` is the ping
    /// interval.
    ///
    /// The previous ping must have been answered, and the other node must ping on its turns. Clock
    /// skew can prevent the latter.
    #[must_use]
    pub fn may_skip_ping(&self, interval: Duration, now: Instant) -> bool {
        let age = |sent: Option<Instant>| sent.map(|sent| now.saturating_duration_since(sent));
        let is_turn = |age: Duration| age.min(age.abs_diff(interval * 2)) < interval / 3;
        self.broke.is_none()
            && age(self.answered).is_some_and(|age| age < interval * 3 / 2)
            && age(self.confirmed).is_some_and(is_turn)
    }

    /// Returns when the node's last message arrived, or when monitoring started if that is later.
    #[must_use]
    pub fn last(&self) -> Instant {
        self.heard.map_or(self.since, |heard| heard.max(self.since))
    }

    /// Returns when the node's silence starts to count. During a grace period, this is in the
    /// future.
    #[must_use]
    pub fn silent_from(&self) -> Instant {
        self.last().max(self.promised.unwrap_or(self.since))
    }
}

/// Returns true if no node of this region serves a participant. The cost is linear in the number of
/// rooms.
#[must_use]
pub fn is_idle(state: &State) -> bool {
    let mut homes = state.rooms.values().flat_map(|room| room.homes.keys());
    !homes.any(|home| state.nodes.contains_key(home))
}

/// Returns whether it is `own`'s turn to ping `other` in the round nearest to the Unix time `wall`.
#[must_use]
pub fn has_turn(own: NodeId, other: NodeId, interval: Duration, wall: Duration) -> bool {
    let beat = (wall + interval / 2).as_nanos() / interval.as_nanos().max(1);
    beat.is_multiple_of(2) == (own < other)
}

/// A request to check a node's liveness on behalf of another node, as in SWIM.
#[derive(Clone, Copy, Debug)]
pub struct Question {
    /// The node to check.
    pub node: NodeId,
    /// The node's expected boot id.
    pub boot: BootId,
    /// Failure timeout: the silence after which the node is reported as silent.
    pub bound: Duration,
    /// Timeout for the response.
    pub within: Duration,
    /// When the request arrived.
    pub asked: Instant,
}

/// The liveness records of all other nodes, and this process's scheduling delays.
#[derive(Clone, Default)]
pub struct SignBook {
    signs: BTreeMap<NodeId, Sign>,
    delays: Delays,
    is_idle: bool,
}

impl SignBook {
    /// Returns the records of all monitored nodes.
    #[must_use]
    pub const fn all(&self) -> &BTreeMap<NodeId, Sign> {
        &self.signs
    }

    /// Returns the record of one node.
    #[must_use]
    pub fn of(&self, node: NodeId) -> Option<&Sign> {
        self.signs.get(&node)
    }

    /// Starts monitoring a node.
    pub fn insert(&mut self, node: NodeId, now: Instant) {
        self.signs.entry(node).or_insert_with(|| Sign::new(now));
    }

    /// Stops monitoring a node.
    pub fn remove(&mut self, node: NodeId) {
        self.signs.remove(&node);
    }

    /// Records a tick of a timer with period `expected`. Its lateness is subtracted from the
    /// silence of all nodes.
    pub fn look(&mut self, now: Instant, expected: Duration) {
        self.delays.look(now, expected);
    }

    /// Returns how long a node has been silent, excluding this process's scheduling delays.
    #[must_use]
    pub fn silence(&self, sign: &Sign, now: Instant) -> Duration {
        let last = sign.silent_from();
        let own = self.delays.since(last);
        now.saturating_duration_since(last).saturating_sub(own)
    }

    /// Returns the extension of the failure timeout after a recent local delay, which may have
    /// affected other nodes too.
    #[must_use]
    pub fn allowance(&self, now: Instant) -> Duration {
        self.delays.allowance(now)
    }

    /// Returns whether every node has an open stream and a [`Sign::contact`] newer than `within`,
    /// and this process had no recent delay.
    #[must_use]
    pub fn is_calm(&self, now: Instant, within: Duration) -> bool {
        let is_recent = |sent| now.saturating_duration_since(sent) < within;
        let answers = |sign: &Sign| sign.broke.is_none() && sign.contact().is_some_and(is_recent);
        self.signs.values().all(answers) && self.delays.recent(now).next().is_none()
    }

    /// Returns whether pings should request a grace period. It saves nothing if the ping `interval`
    /// is long.
    #[must_use]
    pub fn wants_rest(&self, interval: Duration) -> bool {
        self.is_idle && interval < REST / 2
    }

    /// Stores the result of [`is_idle`]. A late `false` delays failure detection but does not
    /// affect lease safety.
    pub const fn set_idle(&mut self, is_idle: bool) {
        self.is_idle = is_idle;
    }

    /// Grants a grace period to `node` if this node is idle too. Returns its length.
    pub fn promise(&mut self, node: NodeId, boot: BootId, now: Instant) -> Option<Duration> {
        let sign = self.signs.get_mut(&node)?;
        (self.is_idle && sign.boot == Some(boot)).then(|| {
            sign.promised = Some(now + REST);
            REST
        })
    }

    /// Ignores each node's silence for its first [`REST`]. Call it when starting in an idle region,
    /// where grace periods granted before the restart may still run.
    pub fn keep_former_promises(&mut self) {
        for sign in self.signs.values_mut() {
            sign.promised = sign.promised.max(Some(sign.since + REST));
        }
    }

    /// Starts the grace period granted in the reply to the ping sent at `sent`, minus a 10% margin
    /// for clock drift. An unhealthy node is still pinged, because only a reply reports its
    /// recovery.
    pub fn begin_rest(&mut self, node: NodeId, sent: Instant, length: Duration) {
        if let Some(sign) = self.signs.get_mut(&node)
            && sign.answered == Some(sent)
            && sign.ailment.is_none()
        {
            sign.rests_until = Some(sent + length.min(REST) * 9 / 10);
        }
    }

    /// Returns whether a grace period covers the ping that is due. If so, records contact without a
    /// ping.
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

    /// Ends the grace period, so that the next ping is sent. [`SignBook::find`] needs its reply.
    pub fn end_rest(&mut self, node: NodeId) {
        if let Some(sign) = self.signs.get_mut(&node) {
            sign.rests_until = None;
        }
    }

    /// Records a ping received from a node.
    pub fn heard(&mut self, node: NodeId, boot: BootId, now: Instant) {
        if let Some(sign) = self.signs.get_mut(&node)
            && sign.boot.is_none_or(|known| known == boot)
        {
            sign.heard = Some(now);
        }
    }

    /// Records a message on a mesh link, possibly detoured. `echo` is the send time of the
    /// heartbeat that it answers, if any.
    pub fn reached(&mut self, node: NodeId, boot: BootId, echo: Option<Instant>, now: Instant) {
        if let Some(sign) = self.signs.get_mut(&node)
            && sign.boot.is_none_or(|known| known == boot)
        {
            sign.reached = Some(now);
            // Ignore an echoed timestamp that lies in the future.
            sign.echoed = sign.echoed.max(echo.filter(|sent| *sent <= now));
        }
    }

    /// Records the result of a connect probe.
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

    /// Records that the ping stream to a node broke.
    pub fn broke(&mut self, node: NodeId, now: Instant) {
        if let Some(sign) = self.signs.get_mut(&node) {
            sign.broke = Some(now);
            sign.rests_until = None;
        }
    }

    /// Records a node's reply to the ping sent at `sent`.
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
        // Ignore an echoed timestamp that lies in the future.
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

    /// Records a node's confirmation of the reply sent at `sent`. `interval` is the ping interval.
    ///
    /// A confirmation replaces only one ping. A node whose outbound connections fail therefore
    /// loses contact, even if other nodes still reach it.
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

    /// Returns the result of an indirect ping, or `None` while it is undecided and has not timed
    /// out.
    #[must_use]
    pub fn find(&self, question: &Question, now: Instant) -> Option<Finding> {
        let Some(sign) = self.of(question.node) else {
            return Some(Finding::Unknown);
        };
        if sign.is_gone(now) || sign.boot.is_some_and(|other| other != question.boot) {
            return Some(Finding::Gone);
        }
        // Only a message that arrives after the request proves liveness.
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
    fn refused_connections_prove_a_crash_only_after_a_reset() {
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
    fn missed_reply_broken_stream_or_local_delay_ends_the_steady_state() {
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
    fn two_nodes_alternate_their_pings() {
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
    fn ping_is_skipped_only_while_the_peer_pings_on_schedule() {
        let (start, node) = (Instant::now(), NodeId(2));
        let at = |ms| start + Duration::from_millis(ms);
        let skips = |book: &SignBook, ms| book.signs[&node].may_skip_ping(INTERVAL, at(ms));
        assert!(skips(&taking_turns(start, 100), 300));
        assert!(!skips(&taking_turns(start, 150), 300), "its clock differs");
        assert!(
            !skips(&taking_turns(start, 0), 300),
            "both ping in the same round"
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
    fn confirmation_replaces_one_ping_if_the_boot_id_matches() {
        let (start, node) = (Instant::now(), NodeId(2));
        let at = |ms| start + Duration::from_millis(ms);
        let mut book = taking_turns(start, 100);
        book.broke(node, at(250));
        let mut contact_after = |boot, sent, now| {
            book.confirmed(node, BootId(boot), at(sent), INTERVAL, at(now));
            book.signs[&node].contact()
        };
        assert_eq!(contact_after(8, 300, 301), Some(at(200)), "another boot id");
        assert_eq!(contact_after(7, 310, 302), Some(at(200)), "from the future");
        assert_eq!(contact_after(7, 300, 340), Some(at(300)));
        assert_eq!(
            contact_after(7, 500, 501),
            Some(at(300)),
            "no answer between"
        );
        assert_eq!(book.signs[&node].heard, Some(at(501)));
        assert!(
            book.signs[&node].broke.is_some(),
            "the outbound stream stays broken"
        );
    }

    /// Builds an idle node's table in which node 2 granted a grace period at `start`.
    fn resting(start: Instant) -> SignBook {
        let mut book = SignBook::default();
        book.set_idle(true);
        book.insert(NodeId(2), start);
        book.answered(NodeId(2), BootId(7), start, Ailment::None, start);
        book.begin_rest(NodeId(2), start, REST);
        book
    }

    #[test]
    fn pings_are_skipped_until_shortly_before_the_grace_period_ends() {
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
    fn participant_indirect_ping_or_broken_stream_ends_the_grace_period() {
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
    fn grace_period_is_unused_with_an_unhealthy_node_or_a_long_ping_interval() {
        let (start, node) = (Instant::now(), NodeId(2));
        let mut book = resting(start);
        assert!(book.wants_rest(INTERVAL) && !book.wants_rest(INTERVAL * 10));
        let next = start + REST;
        book.answered(node, BootId(7), next, Ailment::Disk, next);
        book.begin_rest(node, next, REST);
        assert!(!book.rest(node, next + INTERVAL));
    }

    #[test]
    fn silence_counts_from_the_end_of_the_grace_period() {
        let (start, node) = (Instant::now(), NodeId(2));
        let silence = |book: &SignBook| book.silence(&book.signs[&node], start + REST + INTERVAL);
        let mut book = resting(start);
        assert_eq!(
            book.promise(node, BootId(8), start),
            None,
            "another boot id"
        );
        assert_eq!(silence(&book), REST + INTERVAL);
        assert_eq!(book.promise(node, BootId(7), start), Some(REST));
        book.set_idle(false);
        assert_eq!(book.promise(node, BootId(7), start + INTERVAL), None);
        assert_eq!(
            silence(&book),
            INTERVAL,
            "the first grace period still runs"
        );

        let mut next_start = SignBook::default();
        next_start.insert(node, start);
        next_start.keep_former_promises();
        assert_eq!(silence(&next_start), INTERVAL);
    }

    #[test]
    fn is_idle_ignores_participants_of_other_regions() {
        let mut state = crate::fixture::World::new().state;
        assert!(!is_idle(&state));
        state.nodes.remove(&NodeId(1));
        assert!(is_idle(&state));
    }

    #[test]
    fn pings_with_another_boot_id_are_ignored() {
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
    fn indirect_ping_is_pending_until_evidence_or_timeout() {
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
