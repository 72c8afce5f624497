//! Moves a client whose connection fails from UDP to ICE-TCP, and then to TURN over TLS.
//!
//! The media engine reports on the network path. This module chooses a protocol and commits it
//! through Raft. The client changes its path when it resumes or joins again.
//! See `docs/adr/tcp-and-turn.md`.
//!
//! These events move a client to the next protocol that the node offers. The Go SDK skips TCP.
//!
//! - Checks arrive, but DTLS does not complete in 10 s, or in 4 s on the JavaScript SDK's first
//!   path.
//! - No check arrives for 8 s after a fallback. After the last protocol, all candidates return.
//! - ICE fails within 90 s of the join or the previous failure, while signalling works.
//! - The client reports 25 % loss for 20 s, with `rtc.allow_udp_unstable_fallback`.
//! - The SDK simulates `force-tcp` or `force-tls`.
//!
//! The failure of the participant's own node causes no fallback, but that of its TURN node can.

use std::time::{Duration, Instant};

use flotilla_model::command::Command;
use flotilla_model::participant::Client;
use livekit_protocol as proto;
use proto::ClientConfigSetting::{Enabled, Unset};
use proto::ReconnectReason::{RrPublisherFailed, RrSubscriberFailed};
use proto::client_info::Sdk;

use super::core::Core;
use super::proposals::Purpose;
use super::{Phase, Session};
use crate::config::SessionConfig;
use crate::media::CandidateProtocol::{self, Tcp, Tls, Udp};
use crate::media::{self, PathEvent, Target};

/// A failure within this time after the join or the previous failure causes a fallback.
const SHORT_CONNECTION: Duration = Duration::from_secs(90);
/// Timeout for the first connectivity check after a fallback.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);
/// Additional time for a stalled handshake, which gives LiveKit's total of 10 s.
/// The JavaScript SDK gets none on its first path, because its `connect` fails after 15 s.
const EXTRA_TIME: Duration = Duration::from_secs(6);

/// The client's activity on its signal connection, including pings.
#[derive(Clone, Copy, Debug, Default)]
pub struct SignalActivity {
    /// Arrival time of the last request.
    pub last_request: Option<Instant>,
    /// The RTT that the client last reported, or zero.
    pub rtt: Duration,
}

impl Session {
    /// Updates the client's activity. Call it before passing a media event or a resume.
    pub fn set_signal_activity(&mut self, activity: SignalActivity) {
        if let Phase::Live(live) = &mut self.phase {
            live.fallback.signal = activity;
        }
    }
}

/// The protocol assigned to a client, and the state of its network path.
#[derive(Debug)]
pub(super) struct Fallback {
    assigned: CandidateProtocol,
    /// The protocol in use. A failure clears it, so that several reports of one failure count once.
    selected: Option<CandidateProtocol>,
    /// The time until which a failure causes a fallback. Unset after a takeover.
    short_until: Option<Instant>,
    /// Deadline for the first connectivity check over the assigned protocol.
    check_by: Option<Instant>,
    /// Deadlines of stalled DTLS handshakes, by [`Target`].
    handshake_by: [Option<Instant>; 2],
    extra_time: Duration,
    supports_tcp: bool,
    signal: SignalActivity,
}

impl Fallback {
    pub(super) fn new(config: &SessionConfig, client: &Client) -> Self {
        let stored = client.fallback.filter(|stored| is_offered(config, *stored));
        Self {
            assigned: stored.unwrap_or_default(),
            selected: None,
            short_until: None,
            check_by: None,
            handshake_by: [None; 2],
            extra_time: if client.sdk == Sdk::Js as i32 {
                Duration::ZERO
            } else {
                EXTRA_TIME
            },
            supports_tcp: client.sdk != Sdk::Go as i32,
            signal: SignalActivity::default(),
        }
    }

    /// Returns the ICE servers that the client may use, with fresh TURN credentials.
    pub(super) fn ice_servers(&self, core: &Core) -> Vec<proto::IceServer> {
        let servers = core.config.ice_servers.iter().filter_map(|server| {
            let mut server = server.offer(
                (&core.config.keys, &core.config.cipher),
                (&core.claims, &core.sid),
                core.wall(core.now),
            )?;
            server
                .urls
                .retain(|url| self.assigned != Tls || is_turn_tls(url));
            (!server.urls.is_empty()).then_some(server)
        });
        let mut servers: Vec<_> = servers.collect();
        // The ESP32 SDK gives up without an ICE server. Other clients need none.
        if servers.is_empty() && core.sdk == Sdk::Esp32 as i32 {
            servers.extend(core.config.own_stun_url.iter().map(|url| proto::IceServer {
                urls: vec![url.clone()],
                ..proto::IceServer::default()
            }));
        }
        servers
    }

    pub(super) fn client_configuration(&self) -> proto::ClientConfiguration {
        proto::ClientConfiguration {
            resume_connection: Enabled as i32,
            force_relay: if self.assigned == Tls { Enabled } else { Unset } as i32,
            ..proto::ClientConfiguration::default()
        }
    }

    pub(super) fn handle_join(&mut self, core: &mut Core) {
        self.short_until = Some(core.now + SHORT_CONNECTION);
        self.restrict_peers(core);
    }

    /// Handles a resume with the `livekit.ReconnectReason` number `reason`.
    pub(super) fn handle_resume(&mut self, core: &mut Core, reason: i32) {
        self.cancel_timers();
        if [RrPublisherFailed as i32, RrSubscriberFailed as i32].contains(&reason) {
            self.handle_failure(core);
        }
        self.restrict_peers(core);
    }

    /// Applies a fallback to the peer connections. The media engine then reports the path again.
    pub(super) fn restrict_peers(&mut self, core: &mut Core) {
        if self.assigned != Udp {
            self.selected = None;
            core.media(media::Command::SetCandidateProtocol(self.assigned));
        }
    }

    /// Handles `SimulateScenario.switch_candidate_protocol`. The SDK then reconnects by itself.
    pub(super) fn handle_switch(&mut self, core: &mut Core, number: i32) {
        let protocol = [Udp, Tcp, Tls]
            .into_iter()
            .find(|one| *one as i32 == number);
        let Some(protocol) = protocol.filter(|one| is_offered(&core.config, *one)) else {
            let reason = proto::request_response::Reason::UnsupportedType;
            return core.respond(0, reason, "this node does not offer the protocol", None);
        };
        self.assign(core, protocol, "requested by the client");
        if !core.single {
            core.media(media::Command::RestartIce);
        }
    }

    /// Starts the timeout for a connectivity check, after the client was sent candidates.
    pub(super) fn expect_check(&mut self, now: Instant) {
        if self.assigned != Udp && self.selected.is_none() {
            self.check_by.get_or_insert(now + CHECK_TIMEOUT);
        }
    }

    pub(super) fn handle_connected(&mut self, target: Target) {
        self.handshake_by[target as usize] = None;
    }

    /// Prevents a fallback for failures that a pause or partition of this node causes.
    pub(super) fn handle_node_failure(&mut self) {
        self.short_until = None;
        self.cancel_timers();
    }

    /// Handles a report of the media engine. Returns true if the client must resume.
    pub(super) fn handle_path(
        &mut self,
        core: &mut Core,
        target: Target,
        event: PathEvent,
    ) -> bool {
        match event {
            // Checks on the old path continue until the ICE restart.
            PathEvent::Selected(Udp) if self.assigned == Tcp => {}
            PathEvent::HandshakeStalled(protocol) if protocol < self.assigned => {}
            PathEvent::Selected(protocol) => {
                (self.selected, self.check_by) = (Some(protocol), None)
            }
            PathEvent::HandshakeStalled(_) => {
                self.handshake_by[target as usize] = Some(core.now + self.extra_time);
            }
            // `media::Event::Failed` follows, and makes the client resume.
            PathEvent::TimedOut if core.connected => self.handle_failure(core),
            PathEvent::TimedOut => {}
            PathEvent::Unstable { rtt } => {
                let config = core.config.fallback;
                // A signalling RTT far above the media RTT shows that TCP has the same loss.
                let is_tcp_better = |max: Duration| self.signal.rtt < max.min(rtt * 13 / 10);
                return config.on_loss
                    && config.tcp_rtt_max.is_some_and(is_tcp_better)
                    && (self.assigned, self.selected) == (Udp, Some(Udp))
                    && self.has_recent_signal(core)
                    && self
                        .next(core)
                        .is_some_and(|next| self.assign(core, next, "sustained packet loss"));
            }
        }
        false
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.handshake_by
            .into_iter()
            .flatten()
            .chain(self.check_by)
            .min()
    }

    /// Handles a connection that was not established in time. Returns true if the client must resume.
    pub(super) fn handle_timeout(&mut self, core: &mut Core) -> bool {
        if self.deadline().is_none_or(|at| core.now < at) {
            return false;
        }
        self.cancel_timers();
        // After the last protocol, allow all candidates again, because UDP may have recovered.
        let next = self.next(core).unwrap_or(Udp);
        core.connected && self.assign(core, next, "connection not established")
    }

    /// Handles the failure of a path that has worked.
    fn handle_failure(&mut self, core: &mut Core) {
        let next = self.next(core);
        // If signalling has stopped too, the client lost its whole network.
        if self.selected.take().is_none() || !self.has_recent_signal(core) || core.lease_expired {
            return;
        }
        let until = self.short_until.replace(core.now + SHORT_CONNECTION);
        if let Some(next) = next
            && until.is_some_and(|until| core.now < until)
        {
            self.assign(core, next, "short connection");
        }
    }

    fn has_recent_signal(&self, core: &Core) -> bool {
        // A short ping interval must not make a client with throttled timers count as silent.
        let silence_max = (core.config.ping_interval * 2).max(Duration::from_secs(10));
        self.signal
            .last_request
            .is_some_and(|at| core.now < at + silence_max)
    }

    /// Returns the next protocol that both the client and this node can use.
    fn next(&self, core: &Core) -> Option<CandidateProtocol> {
        let config = core.config.fallback;
        let failed = self.assigned.max(self.selected.unwrap_or_default());
        let may_use_tcp =
            self.supports_tcp && config.tcp_rtt_max.is_none_or(|max| self.signal.rtt < max);
        let mut usable = may_use_tcp.then_some(Tcp).into_iter().chain([Tls]);
        usable.find(|next| config.on_failure && *next > failed && is_offered(&core.config, *next))
    }

    /// Assigns and stores a protocol. Returns whether the protocol changed.
    fn assign(&mut self, core: &mut Core, protocol: CandidateProtocol, reason: &str) -> bool {
        if std::mem::replace(&mut self.assigned, protocol) == protocol {
            return false;
        }
        tracing::info!(room = %core.room, participant = %core.sid, ?protocol, reason, "candidate protocol changed");
        // The client's DTLS retransmission timer has backed off, so its next flight arrives late.
        self.extra_time = EXTRA_TIME;
        self.selected = None;
        self.cancel_timers();
        core.media(media::Command::SetCandidateProtocol(protocol));
        let room = core.room.clone();
        let identity = core.identity.clone();
        core.propose(
            Command::SetCandidateProtocol {
                room,
                identity,
                protocol,
            },
            Purpose::CandidateProtocol,
        );
        true
    }

    fn cancel_timers(&mut self) {
        self.check_by = None;
        self.handshake_by = [None; 2];
    }
}

/// Returns whether clients can reach this node over `protocol`.
fn is_offered(config: &SessionConfig, protocol: CandidateProtocol) -> bool {
    let mut urls = config.ice_servers.iter().flat_map(|server| &server.urls);
    match protocol {
        Udp => true,
        Tcp => config.has_ice_tcp,
        Tls => urls.any(|url| is_turn_tls(url)),
    }
}

fn is_turn_tls(url: &str) -> bool {
    url.starts_with("turns:")
}
