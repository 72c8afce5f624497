//! An ICE-lite agent (RFC 8445 §2.5, §7.3, §8.2; RFC 8489).
//!
//! The transport passes in STUN requests and sends the responses. A lite agent is always controlled
//! and sends no checks. It learns the client's addresses from incoming checks and follows its
//! nomination. Those checks also serve as consent, so the connection times out when they stop.
//! For clients that ignore `a=ice-lite`, and on a [`standby`], the agent also sends [`checks`].

mod checks;
pub(crate) mod message;
pub(crate) mod standby;

#[cfg(test)]
pub(crate) mod tests;

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::{Rng, RngExt};

pub use checks::CheckMode;
use checks::Checks;
use message::{Request, RequestKind, Role};
pub use message::{answer_plain_request, is_success_response, request_ufrag};

use crate::discard::Discard;
use crate::path::{Path, PathKind};
use crate::peer::snapshot::PathSnapshot;
use crate::prefetch::prefetch;

/// The ICE username fragment (ufrag) and password of one endpoint.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The username fragment, signaled as `a=ice-ufrag`.
    pub ufrag: String,
    /// The password, signaled as `a=ice-pwd`.
    pub pwd: String,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Credentials")
            .field("ufrag", &self.ufrag)
            .finish_non_exhaustive()
    }
}

/// Length of a ufrag in characters. Its 72 bits make collisions in a cluster negligible.
const UFRAG_LEN: usize = 12;
/// Length of a password in characters: 192 bits, where RFC 8445 requires 128.
const PWD_LEN: usize = 32;
/// The characters allowed in ufrags and passwords.
const ICE_CHARS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

impl Credentials {
    fn random(shard: u16, rng: &mut (impl Rng + ?Sized)) -> Self {
        let mut text = |len: usize| -> String {
            (0..len)
                .map(|_| char::from(ICE_CHARS[rng.random_range(0..ICE_CHARS.len())]))
                .collect()
        };
        let mut ufrag = text(UFRAG_LEN);
        ufrag.pop();
        ufrag.push(ICE_CHARS[usize::from(shard) % ICE_CHARS.len()].into());
        Self {
            ufrag,
            pwd: text(PWD_LEN),
        }
    }
}

/// Returns the shard that has issued a check's ufrag. Its last character has the index, for the TURN server of any node.
#[must_use]
pub fn shard_of_check(bytes: &[u8]) -> Option<usize> {
    let last = request_ufrag(bytes)?.as_bytes().last()?;
    ICE_CHARS.iter().position(|one| one == last)
}

/// Timeouts for the client's connectivity checks.
#[derive(Clone, Copy, Debug)]
pub struct IceTimeouts {
    /// Timeout for the client's first connectivity check. It starts when the client's SDP arrives.
    pub connect: Duration,
    /// Time without a check after which the state becomes `Disconnected`.
    pub disconnected: Duration,
    /// Time in `Disconnected` after which the state becomes `Failed`.
    pub failed: Duration,
}

impl Default for IceTimeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(30),
            disconnected: Duration::from_secs(10),
            failed: Duration::from_secs(5),
        }
    }
}

/// The ICE connection state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IceState {
    /// No connectivity check has arrived yet.
    Waiting,
    /// A valid connectivity check arrived recently.
    Connected,
    /// Checks have stopped, but the connection may still recover.
    Disconnected,
    /// The connection timed out. An ICE restart can recover it.
    Failed,
}

/// An ICE state change caused by a connectivity check or a timeout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum IceChange {
    /// The first connectivity check arrived, or checks resumed after [`IceState::Disconnected`].
    Connected,
    /// The client nominated an address with the newest credentials after a restart.
    Restarted,
    /// The connection timed out.
    Failed,
}

/// Maximum number of validated client addresses. The least recently checked is evicted.
const REMOTES_MAX: usize = 8;
/// Firefox nominates every pair that it checks, and uses the one with the highest priority (RFC 5245
/// §8.1.1.2). For this long, a nominated TCP or TURN pair does not replace a direct UDP pair.
const NOMINATION_WINDOW: Duration = Duration::from_secs(3);
/// Maximum number of local ufrag/password pairs that are valid at once. Each unfinished ICE restart
/// adds a pair.
const GENERATIONS_MAX: usize = 3;
/// Maximum number of queued STUN responses. Further responses are dropped.
const TRANSMITS_MAX: usize = 64;

/// The ICE-lite agent of one peer connection.
pub(super) struct IceAgent {
    shard: u16,
    timeouts: IceTimeouts,
    /// Valid local credentials, newest first.
    local: VecDeque<Credentials>,
    /// For each entry of `local`, the ufrag from the client's SDP, once received.
    remote_ufrags: [Option<String>; GENERATIONS_MAX],
    /// The address the client nominated last.
    nominated: Option<Path>,
    /// Since when `nominated` is its present direct UDP pair.
    udp_nominated_at: Option<Instant>,
    /// Client addresses from which a valid connectivity check arrived, most recent last.
    remotes: Vec<Path>,
    state: IceState,
    /// Whether an ICE restart is waiting for a nomination.
    restarting: bool,
    /// Whether the newest credentials are those of a previous home.
    is_inherited: bool,
    /// When the current state times out.
    deadline: Option<Instant>,
    transmits: VecDeque<(Path, Bytes)>,
    retired: VecDeque<String>,
    /// The node's own connectivity checks, if the client needs them.
    checks: Option<Box<Checks>>,
}

impl IceAgent {
    pub(super) fn new(shard: u16, timeouts: IceTimeouts, rng: &mut (impl Rng + ?Sized)) -> Self {
        Self {
            shard,
            timeouts,
            local: VecDeque::from([Credentials::random(shard, rng)]),
            remote_ufrags: Default::default(),
            nominated: None,
            udp_nominated_at: None,
            remotes: Vec::new(),
            state: IceState::Waiting,
            restarting: false,
            is_inherited: false,
            deadline: None,
            transmits: VecDeque::new(),
            retired: VecDeque::new(),
            checks: None,
        }
    }

    /// Makes the agent send connectivity checks, and nominate if the client is controlled.
    pub(super) fn enable_checks(&mut self, mode: CheckMode, rng: &mut (impl Rng + ?Sized)) {
        self.checks = Some(Box::new(Checks::new(mode, rng)));
    }

    /// Continues another node's ICE session. A proxied pair is valid at once. Any other pair is the
    /// standby's own, so the agent nominates it and waits for the client.
    pub(super) fn restore(&mut self, now: Instant, path: &PathSnapshot) {
        let client = path.path();
        let local = path.credentials.iter().cloned();
        self.local = local
            .map(|(ufrag, pwd)| Credentials { ufrag, pwd })
            .collect();
        self.is_inherited = true;
        if let Some(ufrag) = &path.client_ufrag {
            self.set_remote(now, ufrag, path.client_pwd.as_deref().unwrap_or_default());
        }
        // Without checks, the consent that the client gave its previous home runs out here.
        if path.local().is_none() || self.checks.is_none() {
            self.handle_valid_check(now, client, true, 0);
        } else if let Some(checks) = &mut self.checks {
            checks.handle_request(now, client, Role::Controlled, false);
        }
        // More than one ufrag/password pair means that an ICE restart was in progress.
        self.restarting = path.credentials.len() > 1;
    }

    pub(super) const fn keep_session(&mut self) {
        self.is_inherited = false;
    }

    pub(super) const fn is_inherited(&self) -> bool {
        self.is_inherited
    }

    /// Whether the client may still send on a previous home's candidate pair.
    pub(super) const fn is_unsettled(&self) -> bool {
        self.is_inherited || self.restarting
    }

    /// Gives the client the whole timeout again, because it is about to restart ICE.
    pub(super) fn restart_timeout(&mut self, now: Instant) {
        self.extend_consent(now, self.timeouts.disconnected);
        if self.state == IceState::Waiting && self.deadline.is_some() {
            self.deadline = Some(now + self.timeouts.connect);
        }
    }

    /// Returns the ICE credentials and nominated candidate pair for a takeover, or `None` before
    /// nomination. The result's list of RTP streams is left empty.
    pub(super) fn path_snapshot(&self) -> Option<PathSnapshot> {
        let client = self.nominated?;
        let credentials = self.local.iter();
        Some(PathSnapshot {
            credentials: credentials
                .map(|c| (c.ufrag.clone(), c.pwd.clone()))
                .collect(),
            client_ufrag: self.remote_ufrags[0].clone(),
            client: client.remote(),
            kind: client.kind,
            streams: Vec::new(),
            client_pwd: None,
            successor: None,
            remote_successor: None,
            ceiling: None,
        })
    }

    /// Returns the local ufrags that are currently valid.
    pub(super) fn ufrags(&self) -> impl Iterator<Item = &str> {
        self.local.iter().map(|local| local.ufrag.as_str())
    }

    /// Returns the newest local ICE credentials, for the next SDP offer or answer.
    pub(super) fn local(&self) -> &Credentials {
        // Indexing cannot panic: `new` adds credentials, and `restart` adds new credentials before
        // removing old ones.
        &self.local[0]
    }

    /// Starts an ICE restart by generating new credentials. The old credentials and candidate pair
    /// stay valid until the client nominates with the new credentials.
    pub(super) fn restart(&mut self, now: Instant, rng: &mut (impl Rng + ?Sized)) {
        self.local.push_front(Credentials::random(self.shard, rng));
        while self.local.len() > GENERATIONS_MAX {
            self.retire_oldest();
        }
        self.restarting = true;
        self.is_inherited = false;
        self.restart_timeout(now);
        // Clear the client's ufrag, because connectivity checks with its new ufrag may arrive
        // before its SDP.
        self.remote_ufrags.rotate_right(1);
        self.remote_ufrags[0] = None;
        if let Some(checks) = &mut self.checks {
            checks.restart();
        }
        if matches!(self.state, IceState::Failed | IceState::Waiting) {
            self.state = IceState::Waiting;
            self.deadline = Some(now + self.timeouts.connect);
        }
    }

    /// Invalidates all candidate pairs and all but the newest credentials. Call it after
    /// [`Self::restart`]. Otherwise a client keeps an old pair that has a higher priority.
    pub(super) fn abandon_pairs(&mut self) {
        self.nominated = None;
        self.remotes.clear();
        while self.local.len() > 1 {
            self.retire_oldest();
        }
    }

    /// Sets the credentials from the client's SDP and starts the connect timeout.
    pub(super) fn set_remote(&mut self, now: Instant, ufrag: &str, pwd: &str) {
        if let Some(checks) = &mut self.checks {
            checks.set_remote(ufrag, pwd);
        }
        self.remote_ufrags[0] = Some(ufrag.to_owned());
        if self.state == IceState::Waiting && self.deadline.is_none() {
            self.deadline = Some(now + self.timeouts.connect);
        }
    }

    /// Returns the candidate pair to send on: the nominated pair, or else the first that passed a
    /// connectivity check.
    pub(super) fn remote(&self) -> Option<Path> {
        self.nominated.or_else(|| self.remotes.first().copied())
    }

    /// Prefetches the nominated ICE candidate pair into the CPU cache.
    pub(super) fn prefetch(&self) {
        prefetch(&self.nominated);
    }

    pub(super) fn nominated(&self) -> Option<Path> {
        self.nominated
    }

    /// Returns whether a valid connectivity check has arrived from `address`.
    pub(super) fn is_validated(&self, address: Path) -> bool {
        self.nominated == Some(address) || self.remotes.contains(&address)
    }

    pub(super) const fn state(&self) -> IceState {
        self.state
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let check_at = self.checks.as_ref().and_then(|checks| checks.deadline());
        self.deadline.into_iter().chain(check_at).min()
    }

    pub(super) fn poll_transmit(&mut self) -> Option<(Path, Bytes)> {
        self.transmits.pop_front()
    }

    /// Dequeues a local ufrag that an ICE restart has invalidated.
    pub(super) fn poll_retired(&mut self) -> Option<String> {
        self.retired.pop_front()
    }

    /// Handles a STUN binding request and queues the response, or handles a response to a check.
    pub(super) fn handle(
        &mut self,
        now: Instant,
        from: Path,
        bytes: &[u8],
    ) -> Result<Option<IceChange>, Discard> {
        if is_success_response(bytes) {
            let checks = self.checks.as_mut().ok_or(Discard::StunRefused)?;
            let role = checks.handle_response(now, from, bytes)?;
            return Ok(self.handle_valid_check(now, from, role == Role::Controlling, 0));
        }
        let mut request = Request::parse(bytes)?;
        let (ours, theirs) = request.username().ok_or(Discard::Malformed)?;
        let generation = self.local.iter().position(|local| local.ufrag == ours);
        let generation = generation.ok_or(Discard::UnknownPeer)?;
        // Until libwebrtc has the answer to its ICE restart, it combines its new ufrag with our old
        // one. If such a check succeeds, Chromium keeps that pair and never completes the restart.
        if matches!(self.remote_ufrags.get(generation), Some(Some(remote)) if remote != theirs) {
            return Err(Discard::StunRefused);
        }
        // A previous home that still proxies the old pair may be the new standby. A success would
        // make the client prefer that candidate.
        let is_proxied = from.kind.local().is_none() && !from.kind.is_connection();
        if is_proxied
            && generation == 0
            && !self.is_inherited
            && self
                .checks
                .as_ref()
                .is_some_and(|checks| checks.mode == CheckMode::Nomination)
        {
            return Err(Discard::StunRefused);
        }
        match request.verify(&self.local[generation].pwd)? {
            RequestKind::Check { role, .. }
                if role == Role::Controlled && self.checks.is_none() =>
            {
                let response = request.role_conflict(&self.local[generation].pwd)?;
                self.send(from, response);
                Err(Discard::StunRefused)
            }
            RequestKind::Check { nominates, role } => {
                // A client that becomes controlled after its nomination follows its standby now.
                let is_open = self.nominated.is_none() || self.restarting || nominates;
                if let Some(checks) = &mut self.checks
                    && generation == 0
                    && (checks.mode == CheckMode::Full || is_open)
                {
                    checks.handle_request(now, from, role, nominates);
                }
                let response = request.success(from.remote(), &self.local[generation].pwd)?;
                self.send(from, response);
                Ok(self.handle_valid_check(now, from, nominates, generation))
            }
            RequestKind::UnknownAttributes(unknown) => {
                let response = request.unknown_attributes(unknown, &self.local[generation].pwd)?;
                self.send(from, response);
                Err(Discard::StunRefused)
            }
        }
    }

    /// Updates the state and the nomination after a successful check.
    fn handle_valid_check(
        &mut self,
        now: Instant,
        from: Path,
        nominates: bool,
        generation: usize,
    ) -> Option<IceChange> {
        self.record_remote(from);
        let connected = self.state != IceState::Connected;
        self.state = IceState::Connected;
        self.deadline = Some(now + self.timeouts.disconnected);

        let is_outranked = from.kind.is_connection()
            && !self.restarting
            && self
                .udp_nominated_at
                .is_some_and(|at| now < at + NOMINATION_WINDOW);
        // Accept a nomination with old credentials only while an ICE restart is in progress.
        if nominates && !is_outranked && (generation == 0 || self.restarting) {
            if self.nominated != Some(from) || self.restarting {
                self.udp_nominated_at = matches!(from.kind, PathKind::Udp(_)).then_some(now);
            }
            self.nominated = Some(from);
        }
        if nominates && generation == 0 && self.restarting {
            self.restarting = false;
            while self.local.len() > 1 {
                self.retire_oldest();
            }
            return Some(IceChange::Restarted);
        }
        connected.then_some(IceChange::Connected)
    }

    /// Accepts other proof than a check that the client is still there, for `period`.
    pub(super) fn extend_consent(&mut self, now: Instant, period: Duration) {
        if matches!(self.state, IceState::Connected | IceState::Disconnected) {
            self.state = IceState::Connected;
            self.deadline = self.deadline.max(Some(now + period));
        }
    }

    fn record_remote(&mut self, from: Path) {
        if let Some(at) = self.remotes.iter().position(|remote| *remote == from) {
            // Move the address to the end, as the most recently used. Before nomination the order
            // must not change, because packets go to the first entry.
            if self.nominated.is_some() {
                self.remotes[at..].rotate_left(1);
            }
        } else {
            if self.remotes.len() == REMOTES_MAX {
                self.remotes.remove(0);
            }
            self.remotes.push(from);
        }
    }

    fn retire_oldest(&mut self) {
        if let Some(oldest) = self.local.pop_back() {
            self.retired.push_back(oldest.ufrag);
        }
    }

    fn send(&mut self, to: Path, response: Bytes) {
        if self.transmits.len() < TRANSMITS_MAX {
            self.transmits.push_back((to, response));
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) -> Option<IceChange> {
        if let Some(checks) = &mut self.checks
            && let Some((to, request)) = checks.poll(now, &self.local[0].ufrag)
        {
            self.send(to, request);
        }
        if self.deadline.is_none_or(|deadline| now < deadline) {
            return None;
        }
        match self.state {
            IceState::Connected => {
                self.state = IceState::Disconnected;
                self.deadline = Some(now + self.timeouts.failed);
                None
            }
            IceState::Waiting | IceState::Disconnected => {
                self.state = IceState::Failed;
                self.deadline = None;
                if let Some(checks) = &mut self.checks {
                    checks.stop();
                }
                Some(IceChange::Failed)
            }
            IceState::Failed => {
                self.deadline = None;
                None
            }
        }
    }
}

/// A local ICE host candidate: an address at which clients reach a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Candidate {
    /// The shard's UDP socket.
    Udp(SocketAddr),
    /// The node's passive TCP port (RFC 6544).
    Tcp(SocketAddr),
    /// A UDP socket of this node or of a standby, with a priority above that of [`Self::Udp`].
    Ranked {
        /// The socket's address.
        address: SocketAddr,
        /// The priority exceeds those of all lower ranks. Rank 0 is that of [`Self::Udp`].
        rank: u32,
        /// Changes the foundation, so that the client checks a known address again.
        salt: u32,
    },
}

/// The difference between the priorities of two ranks. It leaves room for 64 candidates.
const RANK_STEP: u32 = 1 << 14;
/// The highest rank whose priority is below 2³¹ (RFC 8445 §5.1.2).
const RANK_MAX: u32 = (1 << 24) / RANK_STEP;

/// Formats the `a=candidate` value of the local host candidate at `index`. Lower indices get a
/// higher priority (RFC 8445 §5.1.2.1), and UDP ranks above TCP (RFC 6544 §4.2).
#[must_use]
pub fn candidate(index: usize, candidate: Candidate) -> String {
    let (address, protocol, preference, mark, role) = match candidate {
        Candidate::Udp(address) | Candidate::Ranked { address, .. } => {
            (address, "udp", 126, "", "")
        }
        Candidate::Tcp(address) => (address, "tcp", 90, "t", " tcptype passive"),
    };
    let local_preference = 65_535_u32.saturating_sub(u32::try_from(index).unwrap_or(u32::MAX));
    let (rank, salt) = match candidate {
        Candidate::Ranked { rank, salt, .. } => (rank.min(RANK_MAX), salt),
        _ => (0, 0),
    };
    let priority = ((preference << 24) | (local_preference << 8) | 255) + rank * RANK_STEP;
    // The foundation must differ between base addresses and between protocols.
    let foundation = salt
        ^ match address.ip() {
            IpAddr::V4(ip) => u32::from(ip),
            IpAddr::V6(ip) => ip.octets().iter().fold(1, |hash: u32, byte| {
                hash.wrapping_mul(16_777_619) ^ u32::from(*byte)
            }),
        };
    format!(
        "candidate:{foundation}{mark} 1 {protocol} {priority} {} {} typ host{role}",
        address.ip(),
        address.port()
    )
}
