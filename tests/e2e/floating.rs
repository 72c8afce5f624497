//! Tests floating IP takeover. Media continues in both directions without a client resume, and the
//! IP later returns to its owner.

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use flotilla_media::peer::snapshot::SRTP_INDEX_SKIP;
use serde_json::json;
use testkit::client::{Client, Options, Packet};
use testkit::cluster::{Cluster, NodeSpec, free_udp, spread, wait};
use testkit::token;
use tokio::task::JoinHandle;

const ROOM: &str = "floating";
/// Timeout for each step, long enough for a loaded two-core machine.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn cluster() -> Result<Cluster> {
    let spec = |id: u8| NodeSpec {
        address: IpAddr::V4(Ipv4Addr::new(127, 0, 0, 10 + id)),
        floating: Some(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 20 + id))),
        ..NodeSpec::here()
    };
    let settings = json!({ "rtc": { "udp_port": free_udp(1)? } });
    Cluster::start_at(&[spec(1), spec(2), spec(3)], &spread(settings))
}

async fn join(cluster: &Cluster, node: u64, identity: &str) -> Result<Client> {
    let url = &cluster.nodes[usize::try_from(node)? - 1].url;
    let token = token::join(ROOM, identity, &json!({}));
    let options = Options::new(url, token);
    Client::connect(Options {
        keeps_media: true,
        ..options
    })
    .await
}

/// Publishes an audio track and returns the task that sends its packets.
async fn publish_audio(client: &Client, interval: Duration) -> Result<JoinHandle<()>> {
    let (_, sender) = client.publish("tone", "audio/opus").await?;
    Ok(tokio::spawn(async move {
        let mut tick = tokio::time::interval(interval);
        for count in 0_u32.. {
            tick.tick().await;
            let payload = Bytes::from([&[0xf8][..], &count.to_be_bytes()].concat());
            if sender
                .write(count.wrapping_mul(960), false, payload)
                .await
                .is_err()
            {
                return;
            }
        }
    }))
}

async fn next(client: &mut Client) -> Result<Packet> {
    let packet = tokio::time::timeout(TIMEOUT, client.packets.recv()).await;
    packet
        .context("nothing arrives")?
        .context("the session ended")
}

/// Collects packets until one arrives later than `since + span`.
async fn receive_for(client: &mut Client, since: Instant, span: Duration) -> Result<Vec<Packet>> {
    let mut received = Vec::new();
    loop {
        let packet = next(client).await?;
        let is_last = packet.at > since + span;
        received.push(packet);
        if is_last {
            return Ok(received);
        }
    }
}

/// Returns the longest interval without a packet after `since`.
fn longest_silence(packets: &[Packet], since: Instant) -> Duration {
    let times = packets
        .iter()
        .map(|packet| packet.at)
        .filter(|at| *at > since);
    let times: Vec<Instant> = std::iter::once(since).chain(times).collect();
    let gaps = times.windows(2).map(|pair| pair[1] - pair[0]);
    gaps.max().unwrap_or_default()
}

fn home(cluster: &Cluster, identity: &str) -> Result<u64> {
    let listed = cluster.admin(&["participants", ROOM])?;
    let list = listed["participants"].as_array().context("a list")?;
    let one = list.iter().find(|one| one["identity"] == identity);
    one.and_then(|one| one["home"].as_u64())
        .with_context(|| format!("{identity} is not there: {listed}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn floating_ip_takeover_keeps_media_flowing_without_a_resume() -> Result<()> {
    let mut cluster = cluster()?;
    let leader = cluster.leader()?;
    let victim = (1..=3).find(|id| *id != leader).context("three nodes")?;
    let other = (1..=3)
        .find(|id| *id != leader && *id != victim)
        .context("three nodes")?;
    let mut alice = join(&cluster, victim, "alice").await?;
    let mut bob = join(&cluster, other, "bob").await?;
    let frame = Duration::from_millis(20);
    let publishers = [
        publish_audio(&alice, frame).await?,
        publish_audio(&bob, frame).await?,
    ];
    for client in [&mut alice, &mut bob] {
        let begun = Instant::now();
        receive_for(client, begun, Duration::from_secs(2)).await?;
    }

    for round in 0..2 {
        // Kill Alice's original home node in the first iteration, and her new home in the second.
        let dying = home(&cluster, "alice")?;
        ensure!(round == 1 || dying == victim);
        if dying == other {
            // Stop if Alice has moved to Bob's node, because killing that node would interrupt Bob
            // too.
            break;
        }
        let killed = Instant::now();
        cluster.node(dying).kill()?;
        let span = Duration::from_secs(3);
        let (down, up) = tokio::join!(
            receive_for(&mut alice, killed, span),
            receive_for(&mut bob, killed, span)
        );
        let (down, up) = (
            down.context("media to alice")?,
            up.context("media from alice")?,
        );
        eprintln!(
            "round {round}: to the dead node's client {:?}, from it {:?}",
            longest_silence(&down, killed),
            longest_silence(&up, killed)
        );
        let sources: std::collections::BTreeSet<u32> = down.iter().map(|p| p.ssrc).collect();
        ensure!(sources.len() == 1, "expected one SSRC: {sources:?}");
        let home = home(&cluster, "alice")?;
        ensure!(home != dying, "alice has no new home");
        let log = cluster.nodes[usize::try_from(home)? - 1].log();
        ensure!(
            log.contains("session restored on a floating IP"),
            "node {home} did not restore the session"
        );
        cluster.node(dying).start()?;
        cluster.wait_until_answers(dying)?;
        let began = Instant::now();
        // Wait until Alice's new standby node has received a takeover checkpoint. Checkpoints are
        // sent twice a second.
        receive_for(&mut alice, began, Duration::from_millis(1500)).await?;
    }

    // Drop Alice without resuming. Once her session times out, the floating IPs must return to
    // their original nodes.
    drop(alice);
    let limit = Duration::from_secs(60);
    wait(limit, "every node has its own address", || {
        let logs = cluster.nodes.iter().map(|node| (node.id, node.log()));
        Ok(logs.into_iter().all(|(id, log)| {
            let own = format!("address=127.0.0.{}", 20 + id);
            let last = log.lines().rev().find(|line| {
                line.contains(&own)
                    && (line.contains("floating IP acquired")
                        || line.contains("floating IP released"))
            });
            last.is_some_and(|line| line.contains("floating IP acquired"))
        }))
    })?;
    for one in publishers {
        one.abort();
    }
    bob.leave().await;
    cluster.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audio_does_not_stall_at_the_per_checkpoint_packet_limit_if_the_standby_is_healthy()
-> Result<()> {
    let cluster = cluster()?;
    let alice = join(&cluster, 1, "alice").await?;
    let mut bob = join(&cluster, 1, "bob").await?;
    let _sending = publish_audio(&alice, Duration::from_millis(1)).await?;
    // A node may send at most `SRTP_INDEX_SKIP` packets after the last checkpoint that its standby
    // acknowledged. Receiving more proves that newer checkpoints are acknowledged.
    for _ in 0..SRTP_INDEX_SKIP + SRTP_INDEX_SKIP / 4 {
        next(&mut bob).await?;
    }
    Ok(())
}
