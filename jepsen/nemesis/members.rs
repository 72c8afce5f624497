//! Operator actions as faults: restart, drain, replacement, leader transfer and long downtime.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use testkit::cluster::wait;

use super::{Injected, Undo};
use crate::api::{Api, CallOutcome};
use crate::run::world::{RECOVERY_TIMEOUT, World};

/// Timeout for a drained node to move all its participants.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of writes attempted while a node is down, so that its log falls far behind.
const ENTRIES: usize = 480;
/// The stopped node must miss at least this many log entries. The other nodes must also purge those
/// entries.
const MISSING_MIN: u64 = 100;
/// Number of concurrent writers that grow the Raft log while a node is down.
const WRITERS: usize = 24;

/// Runs one step that undoes a fault. Returns a note for the report, if any.
pub(super) fn undo(undo: Undo, world: &mut World) -> Result<Option<String>> {
    match undo {
        Undo::Resume(id) => {
            world.admin_elsewhere(id, &["resume-node", &id.to_string()])?;
            Ok(None)
        }
        Undo::ExpectRunning(id) => {
            ensure!(
                world.is_running(id),
                "node {id} has exited: {}",
                world.log_tail(id)
            );
            Ok(None)
        }
        Undo::ExpectEmpty(id) => {
            let count = world.participants_of(id)?;
            ensure!(count == 0, "node {id} still serves {count} participants");
            Ok(Some(format!("node {id} has drained itself")))
        }
        Undo::Rejoin(id) => {
            rejoin(world, id)?;
            Ok(None)
        }
        Undo::StartOrReplace(id) => {
            world.start(id)?;
            if world.wait_until_answers(id).is_ok() {
                return Ok(Some(format!("node {id} starts with a flipped bit")));
            }
            let why = world.log_tail(id);
            world.kill(id)?;
            world.admin_elsewhere(id, &["remove-node", &id.to_string()])?;
            rejoin(world, id)?;
            Ok(Some(format!(
                "node {id} refused to start and was replaced: {why}"
            )))
        }
    }
}

fn rejoin(world: &mut World, id: u64) -> Result<()> {
    let at = world.another(id)?;
    world.cluster.wipe_and_join(id, at)?;
    world.start(id)
}

/// Kills a node and removes it from the cluster. When the fault is healed, the node rejoins with an
/// empty disk.
pub(super) fn replace(world: &mut World, target: u64) -> Result<Injected> {
    world.kill(target)?;
    let removed = world.admin_elsewhere(target, &["remove-node", &target.to_string()]);
    let mut injected = Injected::of(vec![target], format!("{target} removed, its disk emptied"));
    injected.undo.push(Undo::Rejoin(target));
    removed.context("remove-node")?;
    Ok(injected)
}

/// Kills a node, then grows and purges the Raft log, so that the node needs a Raft snapshot to
/// catch up.
pub(super) fn force_snapshot(world: &mut World, target: u64) -> Result<Injected> {
    world.kill(target)?;
    let mut injected = Injected::of(vec![target], String::new());
    injected.stopped.push(target);
    let others: Vec<u64> = world.ids().filter(|id| *id != target).collect();
    let before = world.applied(others[0])?;
    let urls: Vec<String> = others.iter().map(|id| world.url(*id)).collect();
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let url = &urls[writer % urls.len()];
            scope.spawn(move || grow_log(url, writer));
        }
    });
    let mut missing = u64::MAX;
    for id in others {
        let built = world.cluster.admin_of(id, &["snapshot", "--purge-log"])?;
        let purged = built["purged"].as_u64().context("purged")?;
        missing = missing.min(purged.saturating_sub(before));
    }
    if missing < MISSING_MIN {
        bail!("node {target} lacks {missing} entries, too few to be sure that it needs a snapshot");
    }
    injected.description =
        format!("{target} missed {missing} entries that all other nodes have purged");
    Ok(injected)
}

fn grow_log(url: &str, writer: usize) {
    let api = Api::new(url);
    let room = format!("much-{writer}");
    let mut created = false;
    for number in 0..ENTRIES / WRITERS {
        let (method, body) = if created {
            (
                "UpdateRoomMetadata",
                json!({ "room": room, "metadata": number.to_string() }),
            )
        } else {
            ("CreateRoom", json!({ "name": room, "emptyTimeout": 7200 }))
        };
        created |= matches!(api.call(method, &room, &body), CallOutcome::Done(_));
    }
}

/// Gracefully restarts each node in turn.
pub(super) fn rolling_restart(world: &mut World) -> Result<Injected> {
    let ids: Vec<u64> = world.ids().collect();
    for id in &ids {
        world.terminate(*id)?;
        world.start(*id)?;
        world.wait_until_answers(*id)?;
        world.wait_until_recovered(RECOVERY_TIMEOUT)?;
    }
    Ok(Injected::of(ids, "all, one after the other".to_owned()))
}

/// Drains a node. The node accepts participants again once the fault is healed.
pub(super) fn drain(world: &mut World, target: u64) -> Result<Injected> {
    let mut injected = Injected::of(vec![target], format!("{target} drained"));
    injected.undo.push(Undo::Resume(target));
    let id = target.to_string();
    world.admin_elsewhere(target, &["drain-node", &id])?;
    wait(DRAIN_TIMEOUT, "a drained node has no participants", || {
        Ok(world.participants_of(target)? == 0)
    })?;
    Ok(injected)
}

/// Transfers Raft leadership to another node.
pub(super) fn transfer(world: &mut World, target: u64) -> Result<Injected> {
    let to = world.another(target)?;
    world
        .cluster
        .admin_of(target, &["transfer-leader", &to.to_string()])?;
    Ok(Injected::of(
        Vec::new(),
        format!("{target} transfers leadership to {to}"),
    ))
}
