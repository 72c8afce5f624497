//! The ICE sessions of other nodes' clients, for which this node is the standby.
//!
//! A client checks its standby's candidate. The standby refuses, so that the client stays with its
//! home, and records the source address. Keepalives then hold the client's NAT mapping open.
//! No packet makes this node send media. See `docs/adr/standby-candidate.md`.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::{Rng, RngExt};

mod probe;

use probe::Probe;

use super::message::{OwnCheck, Request, Role};
use super::{Credentials, REMOTES_MAX, UFRAG_LEN, request_ufrag};
use crate::discard::Discard;
use crate::id::PeerId;
use crate::index::IdMap;
use crate::path::{Path, PathKind};
use crate::peer::snapshot::PathSnapshot;
use crate::transmit::TransmitQueue;

/// Interval between keepalives. Common NATs drop an idle mapping after 30 s.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Time without a packet from the client after which its session is dropped (RFC 7675 §5.1).
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Interval of the one timer that serves all sessions.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of checks that wait for their credentials. The oldest is evicted.
const EARLY_MAX: usize = 4096;
/// Maximum length of such a check, in bytes.
const EARLY_LEN_MAX: usize = 256;
/// How long such a check waits.
const EARLY_AGE_MAX: Duration = Duration::from_secs(10);

/// The sessions, by the id that each connection gets if it is restored.
#[derive(Default)]
pub(crate) struct StandbyTable {
    sessions: IdMap<PeerId, Session>,
    by_ufrag: HashMap<String, PeerId>,
    by_transaction: HashMap<[u8; 12], PeerId>,
    /// Unverified checks, oldest first. Some clients check only before the first checkpoint exists.
    early: VecDeque<(Instant, Path, Box<[u8]>)>,
    scan_at: Option<Instant>,
}

struct Session {
    local: Credentials,
    remote: Credentials,
    /// The client's address as its home sees it.
    at_home: SocketAddr,
    /// Sources of valid checks, most recent last.
    sources: Vec<Path>,
    heard_at: Instant,
    keepalive_at: Instant,
    transaction: [u8; 12],
    probe: Option<Probe>,
}

impl Session {
    /// Returns the source on the network that the client uses. Without any, returns the address that
    /// the home sees, which works if no NAT filters by address.
    fn path(&self) -> Path {
        let likeness = |path: &Path| {
            (
                path.remote() == self.at_home,
                path.remote().ip() == self.at_home.ip(),
            )
        };
        self.sources
            .iter()
            .copied()
            .max_by_key(likeness)
            .unwrap_or(self.at_home.into())
    }
}

impl StandbyTable {
    /// Adds or updates a session from its checkpoint, and answers the checks that arrived earlier.
    pub(crate) fn insert(
        &mut self,
        now: Instant,
        id: PeerId,
        path: PathSnapshot,
        transmits: &mut TransmitQueue,
    ) {
        let (Some((ufrag, pwd)), Some(client_ufrag), Some(client_pwd)) = (
            path.credentials.into_iter().next(),
            path.client_ufrag,
            path.client_pwd,
        ) else {
            return;
        };
        if let Some(known) = self.sessions.get_mut(&id)
            && known.local.ufrag == ufrag
        {
            known.at_home = path.client;
            return;
        }
        self.remove(id);
        self.by_ufrag.insert(ufrag.clone(), id);
        let early = self
            .early
            .iter()
            .filter(|(.., bytes)| request_ufrag(bytes) == Some(&ufrag));
        let early: Vec<_> = early.take(4 * REMOTES_MAX).cloned().collect();
        let session = Session {
            local: Credentials { ufrag, pwd },
            remote: Credentials {
                ufrag: client_ufrag,
                pwd: client_pwd,
            },
            at_home: path.client,
            sources: Vec::new(),
            heard_at: now,
            keepalive_at: now + KEEPALIVE_INTERVAL,
            transaction: [0; 12],
            probe: None,
        };
        self.sessions.insert(id, session);
        self.scan_at.get_or_insert(now + SCAN_INTERVAL);
        for (_, from, bytes) in early {
            // The check was counted as a discard when it arrived.
            let _ = self.handle_check(now, from, &bytes, transmits);
        }
    }

    /// Removes a session. Returns the path on which its client is most likely to answer.
    pub(crate) fn remove(&mut self, id: PeerId) -> Option<Path> {
        let session = self.sessions.remove(&id)?;
        if self.by_ufrag.get(&session.local.ufrag) == Some(&id) {
            self.by_ufrag.remove(&session.local.ufrag);
        }
        self.by_transaction.remove(&session.transaction);
        Some(session.path())
    }

    /// Starts or continues a session's [`Probe`]. Returns whether the client has shown since the last such
    /// result that it has lost its home.
    pub(crate) fn probe(&mut self, now: Instant, id: PeerId) -> bool {
        let Some(session) = self.sessions.get_mut(&id) else {
            return false;
        };
        session.probe.take_if(|probe| probe.has_ended(now));
        // After a refusal, the client checks this node again only once it gets a check.
        if session.probe.is_none() {
            session.keepalive_at = now;
            self.scan_at = Some(now);
        }
        session
            .probe
            .get_or_insert_with(|| Probe::new(now))
            .poll(now)
    }

    /// Returns the verified sources of the session that a check or a response names.
    pub(crate) fn sources_for(&self, bytes: &[u8]) -> Option<&[Path]> {
        let id = match request_ufrag(bytes) {
            Some(ufrag) => self.by_ufrag.get(ufrag),
            None => self.by_transaction.get(bytes.get(8..20)?),
        };
        Some(&self.sessions.get(id?)?.sources)
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = Path> {
        self.sessions
            .values()
            .flat_map(|session| session.sources.iter().copied())
    }

    /// Whether the session's client has reached this node.
    pub(crate) fn is_reachable(&self, id: PeerId) -> bool {
        self.sessions
            .get(&id)
            .is_some_and(|session| !session.sources.is_empty())
    }

    /// Returns the number of sessions whose client has reached this node.
    pub(crate) fn reachable_count(&self) -> usize {
        self.sessions
            .values()
            .filter(|session| !session.sources.is_empty())
            .count()
    }

    /// Handles a check that belongs to no peer connection.
    ///
    /// # Errors
    /// [`Discard::UnknownPeer`] for unknown credentials or a proxied UDP path. Such a check gets no answer.
    pub(crate) fn handle_check(
        &mut self,
        now: Instant,
        from: Path,
        bytes: &[u8],
        transmits: &mut TransmitQueue,
    ) -> Result<(), Discard> {
        let ufrag = request_ufrag(bytes).ok_or(Discard::Malformed)?;
        // The previous home forwards checks before this node has restored the connection.
        // They belong to the client's selected pair, so a refusal would fail its connection.
        if matches!(from.kind, PathKind::Proxied { .. }) && !from.kind.is_connection() {
            return Err(Discard::UnknownPeer);
        }
        let is_direct = matches!(from.kind, PathKind::Udp(_));
        let Some(session) = self
            .by_ufrag
            .get(ufrag)
            .and_then(|id| self.sessions.get_mut(id))
        else {
            if is_direct && ufrag.len() == UFRAG_LEN && bytes.len() <= EARLY_LEN_MAX {
                if self.early.len() == EARLY_MAX {
                    self.early.pop_front();
                }
                self.early.push_back((now, from, bytes.into()));
                self.scan_at.get_or_insert(now + SCAN_INTERVAL);
            }
            return Err(Discard::UnknownPeer);
        };
        let mut request = Request::parse(bytes)?;
        request.verify(&session.local.pwd)?;
        let is_probed_path = from == session.path();
        match session
            .probe
            .as_mut()
            .filter(|probe| is_probed_path && !probe.has_ended(now))
        {
            Some(probe) => probe.handle_check(now),
            None => _ = transmits.push(from, &request.forbidden(&session.local.pwd)?),
        }
        if is_direct {
            session.sources.retain(|known| *known != from);
            if session.sources.len() == REMOTES_MAX {
                session.sources.remove(0);
            }
            session.sources.push(from);
            session.heard_at = now;
        }
        Ok(())
    }

    /// Handles the response to a keepalive.
    pub(crate) fn handle_response(&mut self, now: Instant, bytes: &[u8]) -> Result<(), Discard> {
        let id = bytes
            .get(8..20)
            .and_then(|transaction| self.by_transaction.get(transaction));
        let session = id
            .and_then(|id| self.sessions.get_mut(id))
            .ok_or(Discard::StunRefused)?;
        OwnCheck::verify_response(bytes, session.transaction, &session.remote.pwd)?;
        session.heard_at = now;
        if session.sources.is_empty() {
            session.sources.push(session.path());
        }
        Ok(())
    }

    pub(crate) const fn deadline(&self) -> Option<Instant> {
        self.scan_at
    }

    /// Sends the keepalives that are due, and drops what has expired.
    pub(crate) fn handle_timeout(
        &mut self,
        now: Instant,
        rng: &mut impl Rng,
        transmits: &mut TransmitQueue,
    ) {
        if self.scan_at.is_none_or(|at| now < at) {
            return;
        }
        let expired = self
            .early
            .partition_point(|(at, ..)| *at + EARLY_AGE_MAX < now);
        self.early.drain(..expired);
        let mut silent = Vec::new();
        for (id, session) in &mut self.sessions {
            if now > session.heard_at + SILENCE_MAX {
                silent.push(*id);
            } else if session.keepalive_at <= now && !transmits.is_nearly_full() {
                self.by_transaction.remove(&session.transaction);
                session.transaction = rng.random();
                self.by_transaction.insert(session.transaction, *id);
                // Repeat an unanswered keepalive soon, so that a lossy link keeps its mapping.
                let is_overdue = !session.sources.is_empty()
                    && now > session.heard_at + KEEPALIVE_INTERVAL * 3 / 2;
                session.keepalive_at = now
                    + if session
                        .probe
                        .as_ref()
                        .is_some_and(|probe| !probe.has_ended(now))
                    {
                        SCAN_INTERVAL
                    } else if is_overdue {
                        2 * SCAN_INTERVAL
                    } else {
                        KEEPALIVE_INTERVAL
                    };
                let keepalive = OwnCheck {
                    transaction: session.transaction,
                    username: format!("{}:{}", session.remote.ufrag, session.local.ufrag),
                    role: Role::Controlled,
                    // libdatachannel reads 0 as no role.
                    tie_breaker: 1,
                };
                if let Ok(bytes) = keepalive.encode(&session.remote.pwd) {
                    transmits.push(session.path(), &bytes);
                }
            }
        }
        for id in silent {
            self.remove(id);
        }
        let is_empty = self.sessions.is_empty() && self.early.is_empty();
        self.scan_at = (!is_empty).then(|| now + SCAN_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;
    use crate::peer::ice::tests::{Check, respond};

    const ID: PeerId = PeerId(2);

    fn credentials(pwd: &str) -> Credentials {
        Credentials {
            ufrag: "twelve+chars".to_owned(),
            pwd: pwd.to_owned(),
        }
    }

    fn address(host: u8, port: u16) -> Path {
        SocketAddr::from(([192, 0, 2, host], port)).into()
    }

    fn checkpoint() -> PathSnapshot {
        let Credentials { ufrag, pwd } = credentials("ours");
        PathSnapshot {
            credentials: vec![(ufrag, pwd)],
            client_ufrag: Some("them".to_owned()),
            client_pwd: Some("theirs".to_owned()),
            client: address(7, 1).remote(),
            kind: PathKind::default(),
            streams: Vec::new(),
            successor: None,
            remote_successor: None,
            ceiling: None,
        }
    }

    #[test]
    fn early_check_is_refused_and_recorded_once_its_credentials_arrive() {
        let now = crate::test_epoch();
        let mut table = StandbyTable::default();
        let queue = &mut TransmitQueue::new(1024);
        for (from, pwd) in [
            (address(7, 2), "ours"),
            (address(8, 3), "ours"),
            (address(7, 4), "forged"),
        ] {
            let check = Check::new(&credentials(pwd), true).bytes();
            assert_eq!(
                table.handle_check(now, from, &check, queue),
                Err(Discard::UnknownPeer)
            );
        }
        assert!(queue.is_empty());
        table.insert(now, ID, checkpoint(), queue);
        assert_eq!(queue.datagrams().len(), 2);
        assert!(
            queue
                .datagrams()
                .iter()
                .all(|one| queue.bytes(one).starts_with(&[1, 0x11])),
            "error responses"
        );
        assert_eq!(table.remove(ID), Some(address(7, 2)));
    }

    #[test]
    fn check_that_the_previous_home_forwards_is_not_refused() {
        let now = crate::test_epoch();
        let mut table = StandbyTable::default();
        let queue = &mut TransmitQueue::new(1024);
        table.insert(now, ID, checkpoint(), queue);
        let from = Path::new(
            checkpoint().client,
            PathKind::Proxied { proxy: 0, local: 0 },
        );
        let check = Check::new(&credentials("ours"), true).bytes();
        assert_eq!(
            table.handle_check(now, from, &check, queue),
            Err(Discard::UnknownPeer)
        );
        assert!(queue.is_empty());
    }

    #[test]
    fn probed_client_gets_a_keepalive_and_no_refusal_until_the_probe_ends() {
        let now = crate::test_epoch();
        let mut table = StandbyTable::default();
        let queue = &mut TransmitQueue::new(1024);
        table.insert(now, ID, checkpoint(), queue);
        assert!(!table.probe(now, ID));
        table.handle_timeout(now, &mut rand_chacha::ChaCha8Rng::seed_from_u64(1), queue);
        let check = Check::new(&credentials("ours"), false).bytes();
        for (at, datagrams) in [(now, 1), (now + KEEPALIVE_INTERVAL, 2)] {
            assert_eq!(table.handle_check(at, address(7, 1), &check, queue), Ok(()));
            assert_eq!(queue.datagrams().len(), datagrams);
        }
    }

    #[test]
    fn unknown_checks_fill_only_a_bounded_table() {
        let now = crate::test_epoch();
        let mut table = StandbyTable::default();
        let queue = &mut TransmitQueue::new(1024);
        let check = Check::new(&credentials("any"), false).bytes();
        for port in 0..10_000 {
            assert!(
                table
                    .handle_check(now, address(7, port), &check, queue)
                    .is_err()
            );
        }
        assert_eq!(table.early.len(), EARLY_MAX);
        table.handle_timeout(
            now + 2 * EARLY_AGE_MAX,
            &mut rand_chacha::ChaCha8Rng::seed_from_u64(1),
            queue,
        );
        assert!(queue.is_empty() && table.deadline().is_none());
    }

    #[test]
    fn keepalives_continue_only_while_the_client_answers() {
        let start = crate::test_epoch();
        let mut table = StandbyTable::default();
        let queue = &mut TransmitQueue::new(1024);
        let rng = &mut rand_chacha::ChaCha8Rng::seed_from_u64(1);
        table.insert(start, ID, checkpoint(), queue);
        let mut sent = Vec::new();
        while let Some(now) = table.deadline() {
            table.handle_timeout(now, rng, queue);
            for keepalive in queue.datagrams() {
                sent.push((now - start).as_secs());
                let pwd = if sent.len() <= 2 { "theirs" } else { "forged" };
                let _ = table.handle_response(now, &respond(queue.bytes(keepalive), pwd));
            }
            queue.clear();
        }
        assert_eq!(sent, [10, 20, 30, 40, 42, 44, 46, 48, 50]);
    }
}
