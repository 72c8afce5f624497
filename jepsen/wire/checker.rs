//! Checks three takeover invariants on captured packets, in capture order.
//!
//! **No SRTP index reuse.** Two different packets must not share the same keys, SSRC and index (RFC
//! 3711 §9.1). The checker estimates RTP indices as a receiver does (§3.3.1).
//!
//! Each DTLS handshake starts a new key generation. A client may also change its address without a
//! handshake. The checker then finds the generation from the RTP streams that continue at the new
//! address. If no stream continues, it checks RTP per client and RTCP per address.
//!
//! **No DTLS nonce reuse.** Two different records must not share a key and an explicit nonce (RFC 5288 §3).
//! Nodes choose those nonces at random, so the check covers all keys of a client together.
//!
//! **A previous home stops sending.** The checker treats the node that sends SRTP to a client as
//! that client's home. Once another node starts sending, the previous home must stop. It may send
//! again after it has answered a connectivity check in a newer ICE session.
//!
//! There are two exceptions, both recognized by a jump in the SRTP index ([`INDEX_JUMP`]). First, a
//! previous home may proxy packets for the new home. These count as packets of the new home.
//! Second, a previous home may be the standby, which takes the client back without a new ICE session.
//! A standby's first nomination in an ICE session also makes it the home.
//!
//! A home that is cut off from other nodes cannot know of that nomination. It may send until its
//! client restarts ICE, or stops sending to it. If the client's WebSocket ends on another node, that
//! home cannot know of the resume either. It may then send until the client stops sending to it.
//! Both apply only during a [`CutOff`] that the run has injected.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet, VecDeque};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;

use serde::Serialize;

use super::packet::{BindingRequest, Datagram, MacAddress, PacketKind};

/// Maximum number of descriptions in each list of `Findings`. Further findings are only counted.
const LISTED_MAX: usize = 20;

/// Number of a client's recent events that are printed with a violation.
const TRACE_LENGTH: usize = 12;

/// Minimum jump in the SRTP or SRTCP index that indicates a takeover. A new home skips at least
/// 2^13 indices. This threshold is half of that, and exceeds any burst of lost packets.
const INDEX_JUMP: u64 = 1 << 12;

/// A DTLS sequence number jump of at least this size indicates a takeover. This threshold is half
/// of the 2^24 numbers that a new home skips.
const RECORD_JUMP: u64 = 1 << 23;

/// Number of DTLS records that a new home's first direct one may overtake on their way through a proxy.
const OVERTAKEN_MAX: u64 = 64;

/// Seconds for which a node without a lease sends after a client's last packet, with a margin.
const FENCE_SECONDS: f64 = 3.1;

/// Packet counts and takeover safety violations found in a packet capture.
#[derive(Clone, Default, Debug, Serialize)]
pub(crate) struct Findings {
    /// Number of encrypted packets from nodes to clients.
    pub(crate) packets: u64,
    /// Number of DTLS handshakes. Each creates a new set of SRTP keys, called a generation.
    pub(crate) generations: u64,
    /// Number of times that a client changed its address and kept its SRTP keys, without a new DTLS
    /// handshake.
    pub(crate) continued: u64,
    /// Descriptions of the first few cases that `continued` counts.
    pub(crate) inherited_keys: Vec<String>,
    /// Number of packets whose SRTP keys cannot be attributed to a captured DTLS handshake.
    pub(crate) unattributed: u64,
    /// Number of truncated SRTCP packets, whose index is unknown.
    pub(crate) unreadable: u64,
    /// Number of packets that a previous home forwarded to a client on behalf of the new home.
    pub(crate) proxied: u64,
    /// Number of times that a client's home changed.
    pub(crate) moves: u64,
    /// Number of SRTP indices and DTLS nonces that protect a second packet.
    pub(crate) index_reused: u64,
    pub(crate) older_after_newer: u64,
    /// Descriptions of the first violations.
    pub(crate) violations: Vec<String>,
    /// The sender and time of each packet that is allowed only if its sender was cut off.
    #[serde(skip)]
    unaware: Vec<(u64, f64)>,
}

/// A time in which a fault may have kept a node from the others, in seconds of the capture's clock.
pub(crate) struct CutOff {
    pub(crate) node: u64,
    pub(crate) during: RangeInclusive<f64>,
}

impl Findings {
    /// Completes the check. A previous home that has sent outside these times is a violation.
    pub(crate) fn with_faults(mut self, faults: &[CutOff]) -> Self {
        for (node, at) in std::mem::take(&mut self.unaware) {
            if !(faults.iter()).any(|fault| fault.node == node && fault.during.contains(&at)) {
                self.older_after_newer += 1;
                self.add_violation(format!(
                    "{at:.3}: node {node} was not cut off, but sent after the new home"
                ));
            }
        }
        self
    }

    fn add_violation(&mut self, violation: String) {
        if self.violations.len() < LISTED_MAX {
            self.violations.push(violation);
        }
    }

    /// Returns true if no SRTP index was reused and no previous home sent packets after the new
    /// home.
    pub(crate) fn passed(&self) -> bool {
        self.index_reused == 0 && self.older_after_newer == 0 && self.unaware.is_empty()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Generation(usize);

/// An SRTP or SRTCP stream, identified by SSRC. Each has its own packet index.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Stream {
    Rtp(u32),
    Rtcp(u32),
}

/// A client's current home node.
struct Home {
    node: MacAddress,
    /// Position in the packet capture at which the node became the home.
    since: u64,
    /// The number of its first DTLS record to each port of the client.
    first_records: HashMap<u16, u64>,
}

#[derive(Default)]
struct Sessions {
    known: HashSet<String>,
    newest: String,
    /// Position in the capture of the connectivity check that began the newest ICE session.
    begun: u64,
}

/// Detects SRTP index reuse, and previous homes that still send. It consumes datagrams in capture
/// order.
pub(crate) struct WireChecker {
    is_node: fn(Ipv4Addr) -> bool,
    findings: Findings,
    datagrams: u64,
    /// The SRTP key generation in use at each client address, with the ClientHello random of its
    /// handshake.
    generations: HashMap<SocketAddrV4, (Generation, Option<[u8; 32]>)>,
    /// Per client, a placeholder ID for SRTP keys whose DTLS handshake is unknown.
    unknown: HashMap<Ipv4Addr, Generation>,
    unknown_reports: HashMap<SocketAddrV4, Generation>,
    /// Number of IDs assigned to sets of SRTP keys so far. Keys whose DTLS handshake was not
    /// captured also get an ID.
    count: usize,
    /// ID of the most recently used SRTP keys, per client and stream.
    last_seen: HashMap<(Ipv4Addr, Stream), Generation>,
    /// Highest SRTP or SRTCP index, per set of SRTP keys and stream.
    highest: HashMap<(Generation, Stream), u64>,
    /// Hash of the packet sent with each SRTP index. A repeated index with the same hash is a
    /// retransmission; a different hash means nonce reuse.
    digests: HashMap<(Generation, Stream, u64), u64>,
    /// Hash of the record that each client got with each DTLS nonce.
    nonces: HashMap<(Ipv4Addr, [u8; 8]), u64>,
    /// Unanswered ICE checks, each with its ufrag and its position in the capture.
    unanswered: HashMap<(SocketAddrV4, [u8; 12]), (String, u64)>,
    /// The ICE sessions between a client's and a node's address.
    sessions: HashMap<(SocketAddrV4, SocketAddrV4), Sessions>,
    /// The nodes that responded in each ICE session, in order.
    answered: HashMap<(Ipv4Addr, String), Vec<MacAddress>>,
    /// The nodes that have sent a nomination, each with the ICE session.
    nominators: HashSet<(MacAddress, String)>,
    /// The clients that a standby has nominated, and that have begun no ICE session since.
    unresumed: HashSet<Ipv4Addr>,
    /// The node of each client's newest TCP connection.
    signalling: HashMap<Ipv4Addr, Ipv4Addr>,
    /// Each node and client whose newest common ICE session was signalled through another node.
    forwarded: HashSet<(MacAddress, Ipv4Addr)>,
    /// When each client address last sent to each node address, in seconds.
    last_sent: HashMap<(SocketAddrV4, SocketAddrV4), f64>,
    /// The client address that was last answered in each ICE session.
    session_addresses: HashMap<String, SocketAddrV4>,
    homes: HashMap<Ipv4Addr, (Home, Vec<MacAddress>)>,
    /// The SRTP indices that each node used on each stream. Separates the node's own packets from
    /// those that it forwarded for a new home.
    sent: HashMap<(MacAddress, Generation, Stream), SentRange>,
    /// Highest DTLS sequence number sent to each client address.
    records: HashMap<SocketAddrV4, u64>,
    /// RTCP streams, each with the node that first sent it.
    first_reporters: HashSet<(MacAddress, Generation, Stream)>,
    /// When each previous home began to forward a client's packets, as a position in the capture.
    /// Keyed by node and client.
    proxies: HashMap<(MacAddress, Ipv4Addr), u64>,
    /// Each client's recent ICE and takeover events, and whether a violation report already
    /// includes them.
    traces: HashMap<Ipv4Addr, (VecDeque<String>, bool)>,
}

#[derive(Default)]
struct SentRange {
    own: u64,
    proxied_from: Option<u64>,
}

impl WireChecker {
    /// Creates a checker. `is_node` distinguishes node addresses from client addresses.
    pub(crate) fn new(is_node: fn(Ipv4Addr) -> bool) -> Self {
        Self {
            is_node,
            findings: Findings::default(),
            datagrams: 0,
            generations: HashMap::new(),
            unknown: HashMap::new(),
            unknown_reports: HashMap::new(),
            count: 0,
            last_seen: HashMap::new(),
            highest: HashMap::new(),
            digests: HashMap::new(),
            nonces: HashMap::new(),
            unanswered: HashMap::new(),
            sessions: HashMap::new(),
            answered: HashMap::new(),
            homes: HashMap::new(),
            nominators: HashSet::new(),
            unresumed: HashSet::new(),
            signalling: HashMap::new(),
            forwarded: HashSet::new(),
            last_sent: HashMap::new(),
            session_addresses: HashMap::new(),
            sent: HashMap::new(),
            records: HashMap::new(),
            first_reporters: HashSet::new(),
            proxies: HashMap::new(),
            traces: HashMap::new(),
        }
    }

    /// Ends the check and returns the packet counts and violations.
    pub(crate) fn findings(self) -> Findings {
        self.findings
    }

    /// Processes the next captured datagram.
    pub(crate) fn handle(&mut self, datagram: &Datagram) {
        self.datagrams += 1;
        let down = (self.is_node)(*datagram.from.ip());
        if !down {
            self.last_sent
                .insert((datagram.from, datagram.to), datagram.at);
        }
        match (datagram.classify(), down) {
            (PacketKind::BindingRequest(check), false) => self.check(datagram, check),
            (PacketKind::BindingRequest(_), true) => self.nomination(datagram),
            (PacketKind::BindingSuccess(transaction), true) => self.answer(datagram, transaction),
            (PacketKind::ClientHello(random), false) => self.hello(datagram.from, random),
            (PacketKind::ClientHello(random), true) => self.hello(datagram.to, random),
            (PacketKind::Rtp { ssrc, sequence }, true) => self.media(datagram, ssrc, sequence),
            (PacketKind::Rtcp { ssrc, index }, true) => self.report(datagram, ssrc, index),
            (PacketKind::Dtls(record), true) => self.record(datagram, record),
            (PacketKind::Syn, false) if (self.is_node)(*datagram.to.ip()) => {
                self.signalling
                    .insert(*datagram.from.ip(), *datagram.to.ip());
            }
            _ => {}
        }
    }

    fn record(&mut self, datagram: &Datagram, record: Option<u64>) {
        self.check_nonces(datagram);
        let path = (datagram.mac, *datagram.to.ip());
        if let Some(record) = record {
            let highest = self.records.entry(datagram.to).or_insert(record);
            let is_jump = record >= *highest + RECORD_JUMP;
            *highest = (*highest).max(record);
            if is_jump && !self.takes_over(datagram) {
                self.proxies.entry(path).or_insert(self.datagrams);
            }
        }
        let is_overtaken = record.is_some_and(|record| self.is_overtaken(datagram, record));
        if !is_overtaken && !self.is_proxy(datagram) {
            self.check_sender(datagram);
        }
        if let Some(record) = record
            && let Some((home, _)) = self.homes.get_mut(datagram.to.ip())
            && home.node == datagram.mac
        {
            home.first_records
                .entry(datagram.to.port())
                .or_insert(record);
        }
    }

    /// Whether a record directly precedes the home's first one, and so is the home's own, through a proxy.
    /// A proxy that has sent no record of its own shows no jump.
    fn is_overtaken(&self, datagram: &Datagram, record: u64) -> bool {
        let is_next = |first: &u64| record < *first && *first <= record + OVERTAKEN_MAX;
        (self.homes.get(datagram.to.ip()))
            .is_some_and(|(home, _)| home.first_records.values().any(is_next))
    }

    fn check(&mut self, datagram: &Datagram, check: BindingRequest) {
        let key = (datagram.from, check.transaction);
        self.unanswered.insert(key, (check.session, self.datagrams));
    }

    fn nomination(&mut self, datagram: &Datagram) {
        let Some(session) = datagram.nominated_session() else {
            return;
        };
        let before = self.session_addresses.get(&session);
        let keys = before
            .and_then(|address| self.generations.get(address))
            .copied();
        if self.nominators.insert((datagram.mac, session)) && self.takes_over(datagram) {
            self.unresumed.insert(*datagram.to.ip());
            self.proxies.remove(&(datagram.mac, *datagram.to.ip()));
            // Behind a NAT, the standby uses the session's keys towards another port.
            self.generations
                .extend(keys.map(|keys| (datagram.to, keys)));
            self.records.remove(&datagram.to);
        }
    }

    fn answer(&mut self, datagram: &Datagram, transaction: [u8; 12]) {
        let Some((session, request_number)) = self.unanswered.remove(&(datagram.to, transaction))
        else {
            return;
        };
        self.session_addresses.insert(session.clone(), datagram.to);
        let key = (datagram.to, datagram.from);
        let named = (*datagram.to.ip(), session.clone());
        let nodes = self.answered.entry(named).or_default();
        if nodes.is_empty() {
            self.unresumed.remove(datagram.to.ip());
        }
        if !nodes.contains(&datagram.mac) {
            nodes.push(datagram.mac);
            let path = (datagram.mac, *datagram.to.ip());
            let signalling = self.signalling.get(datagram.to.ip());
            if signalling.is_some_and(|node| node != datagram.from.ip()) {
                self.forwarded.insert(path);
            } else {
                self.forwarded.remove(&path);
            }
        }
        let sessions = self.sessions.entry(key).or_default();
        if sessions.known.insert(session.clone()) {
            sessions.begun = request_number;
            sessions.newest.clone_from(&session);
            self.trace_event(datagram, &format!("answers in session {session}"));
        }
    }

    fn hello(&mut self, client: SocketAddrV4, random: [u8; 32]) {
        let known = self.generations.get(&client);
        if known.is_some_and(|(_, begun_by)| *begun_by == Some(random)) {
            return;
        }
        self.findings.generations += 1;
        self.records.remove(&client);
        let generation = self.begin();
        self.generations.insert(client, (generation, Some(random)));
    }

    fn begin(&mut self) -> Generation {
        self.count += 1;
        Generation(self.count)
    }

    fn media(&mut self, datagram: &Datagram, ssrc: u32, sequence: u16) {
        self.findings.packets += 1;
        let stream = Stream::Rtp(ssrc);
        let generation = self.generation(datagram, stream);
        let highest = self.highest.get(&(generation, stream));
        let index = highest.map_or(u64::from(sequence), |highest| estimate(*highest, sequence));
        if !self.is_proxied(datagram, generation, stream, index) {
            self.check_sender(datagram);
        }
        self.check_index(generation, stream, index, datagram);
    }

    fn report(&mut self, datagram: &Datagram, ssrc: u32, index: Option<u32>) {
        self.findings.packets += 1;
        let Some(index) = index else {
            self.check_sender(datagram);
            self.findings.unreadable += 1;
            return;
        };
        let stream = Stream::Rtcp(ssrc);
        let generation = self.generation(datagram, stream);
        let key = (datagram.mac, generation, stream);
        if !self.highest.contains_key(&(generation, stream)) {
            self.first_reporters.insert(key);
        }
        if !self.is_proxied(datagram, generation, stream, index.into())
            && !self.first_reporters.contains(&key)
        {
            self.check_sender(datagram);
        }
        self.check_index(generation, stream, u64::from(index), datagram);
    }

    /// Returns true if the sending node only forwards this packet on behalf of the client's new
    /// home.
    fn is_proxied(
        &mut self,
        datagram: &Datagram,
        generation: Generation,
        stream: Stream,
        index: u64,
    ) -> bool {
        let client = *datagram.to.ip();
        let highest = self.highest.entry((generation, stream)).or_insert(index);
        let is_jump = index >= *highest + INDEX_JUMP;
        *highest = (*highest).max(index);
        let path = (datagram.mac, client);
        let key = (datagram.mac, generation, stream);
        let own = SentRange {
            own: index,
            proxied_from: None,
        };
        if is_jump && self.takes_over(datagram) {
            self.sent.insert(key, own);
            return false;
        }
        if let Some(since) = self.proxies.get(&path)
            && self.has_returned(datagram, *since)
        {
            // The client reconnected to this node, so stop treating the node's packets as forwarded
            // for another home.
            self.proxies.remove(&path);
            let of_client = |known: &(MacAddress, Generation, Stream)| {
                known.0 != path.0 || known.1 != generation
            };
            self.sent.retain(|known, _| of_client(known));
        }
        // If this node already proxies the new home's packets, treat a packet with a new SSRC as
        // proxied too.
        let is_new_at_proxy = !self.sent.contains_key(&key) && self.is_proxy(datagram);
        let is_proxied = match self.sent.get_mut(&key) {
            None if is_new_at_proxy => true,
            None => {
                self.sent.insert(key, own);
                false
            }
            Some(SentRange { proxied_from, .. })
                if proxied_from.is_some_and(|from| index >= from) =>
            {
                true
            }
            Some(sent) if index >= sent.own + INDEX_JUMP => {
                sent.proxied_from = Some(index.saturating_sub(INDEX_JUMP / 2));
                self.proxies.entry(path).or_insert(self.datagrams);
                true
            }
            Some(sent) => {
                sent.own = sent.own.max(index);
                false
            }
        };
        self.findings.proxied += u64::from(is_proxied);
        is_proxied
    }

    /// Returns the ID of the SRTP keys that protect this packet to a client.
    fn generation(&mut self, datagram: &Datagram, stream: Stream) -> Generation {
        let client = datagram.to;
        let at_address = self.generations.get(&client).copied();
        if let Some((begun, Some(_))) = at_address {
            self.last_seen.insert((*client.ip(), stream), begun);
            return begun;
        }
        let continued = at_address.map(|(generation, _)| generation);
        let unknown = self.unknown.get(client.ip()).copied();
        let generation = match stream {
            Stream::Rtp(_) => {
                let seen = self.last_seen.get(&(*client.ip(), stream)).copied();
                match seen.filter(|seen| Some(*seen) != unknown) {
                    Some(seen) => {
                        if continued.is_none() {
                            self.inherit_keys(datagram, stream, seen);
                        }
                        Some(seen)
                    }
                    None => seen.or(continued),
                }
            }
            Stream::Rtcp(_) => continued,
        };
        let generation = generation.filter(|generation| Some(*generation) != unknown);
        let generation = generation.unwrap_or_else(|| {
            self.findings.unattributed += 1;
            let fresh = Generation(self.count + 1);
            let placeholder = match stream {
                Stream::Rtp(_) => *self.unknown.entry(*client.ip()).or_insert(fresh),
                Stream::Rtcp(_) => *self.unknown_reports.entry(client).or_insert(fresh),
            };
            self.count = self.count.max(placeholder.0);
            placeholder
        });
        self.last_seen.insert((*client.ip(), stream), generation);
        generation
    }

    /// Records that a new client address continues with existing SRTP keys, without a DTLS
    /// handshake.
    fn inherit_keys(&mut self, datagram: &Datagram, stream: Stream, generation: Generation) {
        self.findings.continued += 1;
        if self.findings.inherited_keys.len() < LISTED_MAX {
            let at = datagram.at;
            let from = datagram.from;
            let client = datagram.to;
            let description = format!(
                "{at:.3} {from} -> {client}: {stream:?} of key {}",
                generation.0
            );
            self.findings.inherited_keys.push(description);
        }
        self.generations.insert(datagram.to, (generation, None));
    }

    fn check_index(
        &mut self,
        generation: Generation,
        stream: Stream,
        index: u64,
        datagram: &Datagram,
    ) {
        let digest = datagram.digest();
        let before = self.digests.insert((generation, stream, index), digest);
        if before.is_some_and(|before| before != digest) {
            self.findings.index_reused += 1;
            self.findings.add_violation(format!(
                "{:.3} {} -> {}: {stream:?} index {index} protects a second packet",
                datagram.at, datagram.from, datagram.to
            ));
        }
    }

    fn check_nonces(&mut self, datagram: &Datagram) {
        for (nonce, digest) in datagram.dtls_nonces() {
            let before = self.nonces.insert((*datagram.to.ip(), nonce), digest);
            if before.is_some_and(|before| before != digest) {
                self.findings.index_reused += 1;
                self.findings.add_violation(format!(
                    "{datagram}: nonce {nonce:02x?} protects a second record"
                ));
            }
        }
    }

    /// Called when the packet index jumps, which indicates a takeover. Records the sender as the
    /// client's new home. Returns true if the home changed.
    fn takes_over(&mut self, datagram: &Datagram) -> bool {
        let home = self.homes.get(datagram.to.ip());
        let takes_over = home.is_some_and(|(home, _)| home.node != datagram.mac);
        if takes_over {
            self.set_home(datagram);
        }
        takes_over
    }

    /// Records the node that sent `datagram` as the home of the receiving client.
    fn set_home(&mut self, datagram: &Datagram) {
        let client = *datagram.to.ip();
        let node = datagram.mac;
        let since = self.datagrams;
        let home = Home {
            node,
            since,
            first_records: HashMap::new(),
        };
        match self.homes.entry(client) {
            Entry::Vacant(first) => {
                first.insert((home, Vec::new()));
            }
            Entry::Occupied(mut known) => {
                let (present, earlier) = known.get_mut();
                let before = std::mem::replace(present, home);
                if !earlier.contains(&before.node) {
                    earlier.push(before.node);
                }
                self.findings.moves += 1;
            }
        }
        self.trace_event(datagram, &format!("serves, by {:?}", datagram.classify()));
    }

    /// Adds to the client's recent events, which are printed with a violation.
    fn trace_event(&mut self, datagram: &Datagram, what: &str) {
        let (trace, reported) = self.traces.entry(*datagram.to.ip()).or_default();
        if trace.len() == TRACE_LENGTH {
            trace.pop_front();
        }
        let node = datagram.mac.0[5];
        trace.push_back(format!(
            "{:.3} {} ({node}) to port {} {what}",
            datagram.at,
            datagram.from,
            datagram.to.port()
        ));
        *reported = false;
    }

    /// Returns true if the client began a new ICE session with the datagram's sender after capture
    /// position `since`. The session does not count if the client's current home answered it first.
    fn has_returned(&self, datagram: &Datagram, since: u64) -> bool {
        let session = self.sessions.get(&(datagram.to, datagram.from));
        session.is_some_and(|session| session.begun > since) && !self.answered_later(datagram)
    }

    /// Returns true if the sending node answered a connectivity check after the current home did.
    /// Only the client's newest ICE session counts.
    fn answered_later(&self, datagram: &Datagram) -> bool {
        let client = *datagram.to.ip();
        let later = || {
            let (home, _) = self.homes.get(&client)?;
            let session = self.sessions.get(&(datagram.to, datagram.from))?;
            let nodes = self.answered.get(&(client, session.newest.clone()))?;
            let rank = |node| nodes.iter().position(|answered| *answered == node);
            let is_standby = self
                .nominators
                .contains(&(datagram.mac, session.newest.clone()));
            Some(!is_standby && rank(datagram.mac)? > rank(home.node)?)
        };
        later().unwrap_or(false)
    }

    /// Returns true if the sending node is a proxy for the client's home. If two nodes answer
    /// checks in the same ICE session, the checker treats the later node as a proxy.
    fn is_proxy(&mut self, datagram: &Datagram) -> bool {
        let path = (datagram.mac, *datagram.to.ip());
        if self.proxies.contains_key(&path) {
            return true;
        }
        let is_proxy = self.answered_later(datagram);
        if is_proxy {
            self.proxies.insert(path, self.datagrams);
            self.trace_event(datagram, "proxies for another node");
        }
        is_proxy
    }

    /// Records the sending node as the client's home. A packet from a previous home is a violation
    /// instead, unless the client has reconnected to that node.
    fn check_sender(&mut self, datagram: &Datagram) {
        let client = *datagram.to.ip();
        if let Some((home, earlier)) = self.homes.get(&client) {
            if home.node == datagram.mac {
                return;
            }
            if earlier.contains(&datagram.mac) && !self.has_returned(datagram, home.since) {
                let is_contacted = self
                    .last_sent
                    .get(&(datagram.to, datagram.from))
                    .is_some_and(|at| datagram.at < at + FENCE_SECONDS);
                let is_unaware = self.unresumed.contains(&client)
                    || self.forwarded.contains(&(datagram.mac, client));
                if is_contacted && is_unaware {
                    let node = datagram.from.ip().octets()[3].into();
                    self.findings.unaware.push((node, datagram.at));
                } else {
                    self.report_stale_home(datagram);
                }
                return;
            }
        }
        self.set_home(datagram);
    }

    /// Records a violation: a previous home sent the client a packet after the new home had started
    /// sending.
    fn report_stale_home(&mut self, datagram: &Datagram) {
        self.findings.older_after_newer += 1;
        if let Some((trace, reported)) = self.traces.get_mut(datagram.to.ip())
            && !std::mem::replace(reported, true)
        {
            let events: Vec<String> = trace.iter().cloned().collect();
            self.findings
                .add_violation(format!("preceding events: {}", events.join("; ")));
        }
        self.findings.add_violation(format!(
            "{:.3} {} -> {}: a previous home sent after the new home, {:?}",
            datagram.at,
            datagram.from,
            datagram.to,
            datagram.classify()
        ));
    }
}

/// Estimates the SRTP index of `sequence` as the one nearest to `highest` (RFC 3711 §3.3.1).
fn estimate(highest: u64, sequence: u16) -> u64 {
    let last = (highest & 0xffff) as u16;
    let step = sequence.wrapping_sub(last).cast_signed();
    highest
        .checked_add_signed(i64::from(step))
        .unwrap_or(u64::from(sequence))
}

#[cfg(test)]
mod tests;
