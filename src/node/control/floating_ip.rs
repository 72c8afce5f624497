//! Adds floating IPs to this host and removes them, as [`flotilla_control::floating_ip`] decides.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::floating_ip::{Assignment, Plan};
use flotilla_control::liveness::lease::Lease;
use flotilla_media::path::Local;
use flotilla_model::command::Command;
use flotilla_model::event::Event;
use flotilla_net::floating_ip::{ADDRESS_LIFETIME, FloatingIpMethod};
use flotilla_net::udp::Socket;
use flotilla_raft::interval::aligned_interval;
use flotilla_raft::{FeedError, Group};
use tracing::{debug, info, warn};

use crate::proposal::new_request;
use crate::session::Sessions;
use crate::shard::ShardCommand;

/// Interval for comparing this host's floating IPs with their assignment in the replicated state.
const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// Interval for extending the lifetime of a floating IP on this host.
const RENEW_INTERVAL: Duration = Duration::from_millis(1000);
/// Interval between network announcements of a newly acquired floating IP. It is short because the
/// previous holder may still answer for the address.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(200);
/// How long a newly acquired floating IP is announced at [`ANNOUNCE_INTERVAL`].
const FAST_ANNOUNCE_PERIOD: Duration = Duration::from_secs(5);
/// Delay between lease expiry and releasing the floating IPs. It tolerates late lease renewals on a
/// busy host.
const LEASE_EXPIRY_GRACE: Duration = Duration::from_secs(1);
/// How long this node keeps another node's floating IP after the last client on that IP has
/// resumed. The client needs the IP until its ICE restart completes.
const LINGER: Duration = Duration::from_secs(3);

/// The inputs of the floating IP task.
pub struct FloatingIpContext {
    /// Decides which floating IPs this node acquires and releases.
    pub plan: Plan,
    /// How addresses are assigned to this host.
    pub method: FloatingIpMethod,
    /// The region's Raft group.
    pub group: Group,
    /// This node's sessions.
    pub sessions: Arc<Sessions>,
    /// This node's lease. The floating IPs are released if it stays expired.
    pub lease: Lease,
}

/// A floating IP that is currently assigned to this host.
struct HeldAddress {
    address: IpAddr,
    since: Instant,
    renewed_at: Instant,
    announced_at: Instant,
    /// Time since which no client on this floating IP is waiting to resume. The IP can then return
    /// to its original node.
    idle_since: Option<Instant>,
}

/// Manages this node's floating IPs until the task is dropped.
pub async fn watch(context: FloatingIpContext) {
    let mut watcher = Watcher {
        context,
        held: Vec::new(),
        failed: Vec::new(),
        expired_since: None,
        first: true,
    };
    let mut feed = watcher.context.group.feed();
    let mut interval = aligned_interval(TICK_INTERVAL);
    loop {
        tokio::select! {
            change = feed.next() => match change {
                // Only node events reassign floating IPs, so skip all other changes.
                Ok(change) if !change.events.iter().any(Event::is_node_event) => continue,
                Ok(_) => {}
                Err(FeedError::Lagged(_)) => drop(feed.restart()),
                Err(FeedError::Stopped) => break,
            },
            _ = interval.tick() => {}
        }
        watcher.tick().await;
    }
}

struct Watcher {
    context: FloatingIpContext,
    held: Vec<HeldAddress>,
    /// Floating IPs that could not be acquired, with their retry times.
    failed: Vec<(IpAddr, Instant)>,
    expired_since: Option<Instant>,
    /// True until the first floating IP is acquired.
    first: bool,
}

impl Watcher {
    async fn tick(&mut self) {
        let now = Instant::now();
        let state = self.context.group.state();
        let mut assignment = self.context.plan.assignment(&state);
        if self.context.lease.holds(now) {
            self.expired_since = None;
        } else {
            let since = *self.expired_since.get_or_insert(now);
            let has_expired = now.saturating_duration_since(since) >= LEASE_EXPIRY_GRACE;
            if has_expired || self.first {
                assignment = Assignment::default();
            } else {
                assignment.held.retain(|address| self.holds(*address));
            }
        }
        let gone: Vec<IpAddr> = self
            .held
            .iter()
            .map(|held| held.address)
            .filter(|address| !assignment.held.contains(address))
            .collect();
        for address in gone {
            self.remove_address(address).await;
        }
        for address in &assignment.held {
            if !self.holds(*address) && self.may_try(*address, now) {
                self.take(*address).await;
            }
        }
        self.renew(now).await;
        self.context.sessions.takeover.close_departed(&state).await;
        self.release(now, &assignment.to_release).await;
    }

    fn holds(&self, address: IpAddr) -> bool {
        self.held.iter().any(|held| held.address == address)
    }

    fn may_try(&self, address: IpAddr, now: Instant) -> bool {
        let mut failed = self.failed.iter();
        failed.all(|(known, again)| *known != address || *again <= now)
    }

    async fn take(&mut self, address: IpAddr) {
        let begun = Instant::now();
        let sessions = self.context.sessions.clone();
        let Some(local) = sessions.takeover.floating_ips.insert(address) else {
            return;
        };
        let taken = self.context.method.take(address, true).await;
        let opened = taken.and_then(|()| self.open(address, local));
        let now = Instant::now();
        match opened {
            Ok(sockets) => {
                for (index, socket) in sockets.into_iter().enumerate() {
                    sessions.shards.handles()[index]
                        .send(ShardCommand::Open(Box::new(socket)))
                        .await;
                }
                self.first = false;
                self.failed.retain(|(known, _)| *known != address);
                self.held.push(HeldAddress {
                    address,
                    since: now,
                    renewed_at: now,
                    announced_at: now,
                    idle_since: None,
                });
            }
            Err(error) => {
                sessions.takeover.floating_ips.remove(address);
                if !self.failed.iter().any(|(known, _)| *known == address) {
                    warn!(%address, error = format!("{error:#}"), "cannot acquire floating IP; retrying");
                }
                self.failed.retain(|(known, _)| *known != address);
                self.failed.push((address, now + TICK_INTERVAL));
                return;
            }
        }
        let sessions_found = sessions
            .takeover
            .restore_on(&sessions.shards, address, local)
            .await;
        info!(
            %address,
            sessions = sessions_found,
            took_us = begun.elapsed().as_micros() as u64,
            "floating IP acquired"
        );
    }

    /// Binds one socket per shard on `address`, with the shard's usual port.
    fn open(&self, address: IpAddr, local: Local) -> anyhow::Result<Vec<Socket>> {
        let shards = self.context.sessions.shards.handles().iter();
        let bound = shards.map(|shard| {
            Socket::bind_secondary(SocketAddr::new(address, shard.address.port()), local)
        });
        Ok(bound.collect::<std::io::Result<_>>()?)
    }

    async fn remove_address(&mut self, address: IpAddr) {
        self.held.retain(|held| held.address != address);
        let sessions = &self.context.sessions;
        if let Some(local) = sessions.takeover.floating_ips.remove(address) {
            for shard in sessions.shards.handles() {
                shard.send(ShardCommand::Close(local)).await;
            }
        }
        match self.context.method.release(address).await {
            Ok(()) => info!(%address, "floating IP released"),
            Err(error) => {
                warn!(%address, error = format!("{error:#}"), "cannot release floating IP")
            }
        }
    }

    /// Extends the lifetime of this host's floating IPs and announces them on the network.
    async fn renew(&mut self, now: Instant) {
        debug_assert!(RENEW_INTERVAL * 2 < ADDRESS_LIFETIME);
        if self.expired_since.is_some() {
            return;
        }
        for held in &mut self.held {
            let is_new = now.saturating_duration_since(held.since) < FAST_ANNOUNCE_PERIOD;
            let announced = now.saturating_duration_since(held.announced_at);
            let announces = is_new && announced >= ANNOUNCE_INTERVAL;
            let is_due = now.saturating_duration_since(held.renewed_at) >= RENEW_INTERVAL;
            if !announces && !is_due {
                continue;
            }
            if self.context.method.command.is_some() {
                continue;
            }
            held.renewed_at = now;
            held.announced_at = now;
            if let Err(error) = self.context.method.take(held.address, true).await {
                debug!(address = %held.address, error = format!("{error:#}"), "cannot renew floating IP");
            }
        }
    }

    /// Releases the floating IPs in `to_release`, so that their original nodes can take them back.
    /// Keeps an IP while a client still needs it on this node.
    async fn release(&mut self, now: Instant, to_release: &[IpAddr]) {
        let mut due = Vec::new();
        for held in &mut self.held {
            let is_idle = to_release.contains(&held.address)
                && !self
                    .context
                    .sessions
                    .takeover
                    .is_awaiting_resume_on(held.address);
            if !is_idle {
                held.idle_since = None;
                continue;
            }
            let since = *held.idle_since.get_or_insert(now);
            if now.saturating_duration_since(since) >= LINGER {
                held.idle_since = None;
                due.push(held.address);
            }
        }
        if due.is_empty() {
            return;
        }
        let Plan { node, boot, .. } = self.context.plan;
        let command = Command::ReleaseAddresses {
            node,
            boot,
            addresses: due,
        };
        let proposal =
            self.context
                .group
                .propose_within(new_request(), command, Duration::from_secs(1));
        if let Err(error) = proposal.await {
            debug!(%error, "cannot return floating IPs to their owners; retrying");
        }
    }
}
