//! Adds moving addresses to this host and removes them.
//!
//! [`flotilla_control::floating_ip`] decides.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_control::floating_ip::{Plan, Wanted};
use flotilla_control::liveness::lease::Lease;
use flotilla_media::path::Local;
use flotilla_model::command::Command;
use flotilla_model::event::Event;
use flotilla_net::floating_ip::{ADDRESS_LIFETIME, FloatingIpMethod};
use flotilla_net::udp::Socket;
use flotilla_raft::beat::beat;
use flotilla_raft::{FeedError, Group};
use tracing::{debug, info, warn};

use crate::proposal::new_request;
use crate::session::Sessions;
use crate::shard::Order;

/// How often it is looked whether all is as it should be.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// How often an address that is held is asked for again.
const KEEP_INTERVAL: Duration = Duration::from_millis(1000);
/// How often the network is told at first: whoever held the address before may still answer for it.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(200);
/// For how long it is told as often.
const ANNOUNCED_OFTEN: Duration = Duration::from_secs(5);
/// A lease may be without contact for so long before its addresses are given up: on a busy machine it
/// comes back at once.
const LAPSED_MAX: Duration = Duration::from_secs(1);
/// How long an address whose owner is back is kept after the last client there has found out: its
/// restart of ICE ends on it.
const LINGER: Duration = Duration::from_secs(3);

/// What the driver needs.
pub struct Keeping {
    /// Which addresses.
    pub plan: Plan,
    /// How they come here.
    pub method: FloatingIpMethod,
    /// The region's group.
    pub group: Group,
    /// Whom clients are served by.
    pub sessions: Arc<Sessions>,
    /// This node's right to serve.
    pub lease: Lease,
}

/// An address that is held.
struct Held {
    address: IpAddr,
    since: Instant,
    kept_at: Instant,
    announced_at: Instant,
    /// When nobody was found there who does not know.
    idle_since: Option<Instant>,
}

/// Keeps until the task is dropped.
pub async fn watch(keeping: Keeping) {
    let mut watcher = Watcher {
        keeping,
        held: Vec::new(),
        failed: Vec::new(),
        lapsed_since: None,
        first: true,
    };
    let mut feed = watcher.keeping.group.feed();
    let mut look = beat(LOOK_INTERVAL);
    loop {
        tokio::select! {
            change = feed.next() => match change {
                // Whom the log gives to this node comes together with the address.
                Ok(change) if !change.events.iter().any(Event::is_of_nodes) => continue,
                Ok(_) => {}
                Err(FeedError::Lagged(_)) => drop(feed.restart()),
                Err(FeedError::Stopped) => break,
            },
            _ = look.tick() => {}
        }
        watcher.look().await;
    }
}

struct Watcher {
    keeping: Keeping,
    held: Vec<Held>,
    /// Addresses that could not be taken, and when it is tried again.
    failed: Vec<(IpAddr, Instant)>,
    lapsed_since: Option<Instant>,
    /// Nothing has been held yet.
    first: bool,
}

impl Watcher {
    async fn look(&mut self) {
        let now = Instant::now();
        let state = self.keeping.group.state();
        let mut wanted = self.keeping.plan.wanted(&state);
        if self.keeping.lease.holds(now) {
            self.lapsed_since = None;
        } else {
            let since = *self.lapsed_since.get_or_insert(now);
            let has_lapsed = now.saturating_duration_since(since) >= LAPSED_MAX;
            if has_lapsed || self.first {
                wanted = Wanted::default();
            } else {
                wanted.held.retain(|address| self.holds(*address));
            }
        }
        let gone: Vec<IpAddr> = self
            .held
            .iter()
            .map(|held| held.address)
            .filter(|address| !wanted.held.contains(address))
            .collect();
        for address in gone {
            self.give(address).await;
        }
        for address in &wanted.held {
            if !self.holds(*address) && self.may_try(*address, now) {
                self.take(*address).await;
            }
        }
        self.keep(now).await;
        self.keeping.sessions.takeover.close_departed(&state).await;
        self.release(now, &wanted.owed).await;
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
        let sessions = self.keeping.sessions.clone();
        let Some(local) = sessions.takeover.floating_ips.insert(address) else {
            return;
        };
        let taken = self.keeping.method.take(address, true).await;
        let opened = taken.and_then(|()| self.open(address, local));
        let now = Instant::now();
        match opened {
            Ok(sockets) => {
                for (index, socket) in sockets.into_iter().enumerate() {
                    sessions.shards.handles()[index]
                        .send(Order::Open(Box::new(socket)))
                        .await;
                }
                self.first = false;
                self.failed.retain(|(known, _)| *known != address);
                self.held.push(Held {
                    address,
                    since: now,
                    kept_at: now,
                    announced_at: now,
                    idle_since: None,
                });
            }
            Err(error) => {
                sessions.takeover.floating_ips.remove(address);
                if !self.failed.iter().any(|(known, _)| *known == address) {
                    warn!(%address, error = format!("{error:#}"), "an address cannot be taken; trying again");
                }
                self.failed.retain(|(known, _)| *known != address);
                self.failed.push((address, now + LOOK_INTERVAL));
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
            "an address is here"
        );
    }

    /// The same port for each shard as that of its main socket, at another address.
    fn open(&self, address: IpAddr, local: Local) -> anyhow::Result<Vec<Socket>> {
        let shards = self.keeping.sessions.shards.handles().iter();
        let bound = shards.map(|shard| {
            Socket::bind_secondary(SocketAddr::new(address, shard.address.port()), local)
        });
        Ok(bound.collect::<std::io::Result<_>>()?)
    }

    async fn give(&mut self, address: IpAddr) {
        self.held.retain(|held| held.address != address);
        let sessions = &self.keeping.sessions;
        if let Some(local) = sessions.takeover.floating_ips.remove(address) {
            for shard in sessions.shards.handles() {
                shard.send(Order::Close(local)).await;
            }
        }
        match self.keeping.method.release(address).await {
            Ok(()) => info!(%address, "an address is given up"),
            Err(error) => warn!(%address, error = format!("{error:#}"), "an address is still here"),
        }
    }

    /// Asks again for what is held, and tells the network.
    async fn keep(&mut self, now: Instant) {
        debug_assert!(KEEP_INTERVAL * 2 < ADDRESS_LIFETIME);
        if self.lapsed_since.is_some() {
            return;
        }
        for held in &mut self.held {
            let is_new = now.saturating_duration_since(held.since) < ANNOUNCED_OFTEN;
            let announced = now.saturating_duration_since(held.announced_at);
            let announces = is_new && announced >= ANNOUNCE_INTERVAL;
            let is_due = now.saturating_duration_since(held.kept_at) >= KEEP_INTERVAL;
            if !announces && !is_due {
                continue;
            }
            if self.keeping.method.command.is_some() {
                continue;
            }
            held.kept_at = now;
            held.announced_at = now;
            if let Err(error) = self.keeping.method.take(held.address, true).await {
                debug!(address = %held.address, error = format!("{error:#}"), "an address was not kept");
            }
        }
    }

    /// Gives addresses back to owners that have come back.
    async fn release(&mut self, now: Instant, owed: &[IpAddr]) {
        let mut due = Vec::new();
        for held in &mut self.held {
            let is_idle = owed.contains(&held.address)
                && !self
                    .keeping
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
        let Plan { node, boot, .. } = self.keeping.plan;
        let command = Command::ReleaseAddresses {
            node,
            boot,
            addresses: due,
        };
        let proposal =
            self.keeping
                .group
                .propose_within(new_request(), command, Duration::from_secs(1));
        if let Err(error) = proposal.await {
            debug!(%error, "addresses are given back later");
        }
    }
}
