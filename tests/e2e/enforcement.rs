//! Tests that the server enforces mutes and permissions against clients that ignore them.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use serde_json::{Value, json};
use testkit::client::{Client, Options, Packet};
use testkit::cluster::Cluster;
use testkit::{room_service, token};
use tokio::time::timeout;

const ROOM: &str = "enforcement";
const SPEECH: &[u8] = b"\xf8speech";
const TIMEOUT: Duration = Duration::from_secs(15);
/// Time without a packet after which the test considers a track stopped.
const IDLE: Duration = Duration::from_secs(1);

async fn join(cluster: &Cluster, node: usize, identity: &str) -> Result<Client> {
    let token = token::join(ROOM, identity, &json!({}));
    let options = Options::new(&cluster.nodes[node].url, token);
    Client::connect(Options {
        keeps_media: true,
        ..options
    })
    .await
}

fn api(cluster: &Cluster, method: &str, mut body: Value) -> Result<()> {
    body["room"] = json!(ROOM);
    room_service::call(&cluster.nodes[1].url, method, ROOM, &body).map(drop)
}

/// Publishes audio and keeps sending, whatever the server signals. Returns the track's sid.
async fn publish(client: &Client) -> Result<String> {
    let (track, sender) = client.publish("speech", "audio/opus").await?;
    tokio::spawn(async move {
        let mut tick = tokio::time::interval(Duration::from_millis(20));
        for count in 0..u32::MAX / 960 {
            tick.tick().await;
            let _ = sender.write(count * 960, false, Bytes::from(SPEECH)).await;
        }
    });
    Ok(track.sid)
}

/// Receives packets until one has the payload `SPEECH`, and returns them all.
async fn until_speech(client: &mut Client) -> Result<Vec<Packet>> {
    let mut packets = Vec::<Packet>::new();
    while packets.last().is_none_or(|last| last.payload != SPEECH) {
        let packet = timeout(TIMEOUT, client.packets.recv()).await;
        packets.push(packet.context("no audio")?.context("session ended")?);
    }
    Ok(packets)
}

/// Receives packets until none arrives for `IDLE`, and returns them all.
async fn until_idle(client: &mut Client) -> Result<Vec<Packet>> {
    let mut packets = Vec::new();
    let receive = async {
        while let Ok(Some(packet)) = timeout(IDLE, client.packets.recv()).await {
            packets.push(packet);
        }
    };
    timeout(TIMEOUT, receive)
        .await
        .context("audio is still forwarded")?;
    Ok(packets)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mute_stops_audio_on_all_nodes_while_the_publisher_keeps_sending() -> Result<()> {
    let cluster = Cluster::start_spread(2)?;
    let speaker = join(&cluster, 0, "speaker").await?;
    let sid = publish(&speaker).await?;
    let mut listeners = Vec::new();
    for (node, identity) in [(0, "local"), (1, "remote")] {
        let mut listener = join(&cluster, node, identity).await?;
        let packets = until_speech(&mut listener).await?;
        listeners.push((listener, packets));
    }

    let mute = json!({ "identity": "speaker", "track_sid": sid, "muted": true });
    api(&cluster, "MutePublishedTrack", mute)?;
    for (listener, packets) in &mut listeners {
        packets.extend(until_idle(listener).await?);
    }
    let mut late = join(&cluster, 1, "late").await?;
    let packets = until_idle(&mut late).await?;
    ensure!(packets.iter().all(|packet| packet.payload != SPEECH));
    listeners.push((late, packets));

    let unmute = livekit_protocol::MuteTrackRequest { sid, muted: false };
    speaker
        .request(livekit_protocol::signal_request::Message::Mute(unmute))
        .await?;
    for (mut listener, mut packets) in listeners {
        packets.extend(until_speech(&mut listener).await?);
        for pair in packets.windows(2) {
            ensure!(pair[1].sequence == pair[0].sequence.wrapping_add(1));
        }
        listener.leave().await;
    }
    speaker.leave().await;
    cluster.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoking_subscribe_or_publish_source_permission_stops_audio() -> Result<()> {
    let cluster = Cluster::start_spread(2)?;
    let speaker = join(&cluster, 0, "speaker").await?;
    publish(&speaker).await?;
    for (node, identity, target, permission) in [
        (0, "local", "local", json!({ "can_subscribe": false })),
        (
            1,
            "remote",
            "speaker",
            json!({ "can_publish": true, "can_publish_sources": ["CAMERA"] }),
        ),
    ] {
        let mut listener = join(&cluster, node, identity).await?;
        until_speech(&mut listener).await?;
        let update = json!({ "identity": target, "permission": permission });
        api(&cluster, "UpdateParticipant", update)?;
        until_idle(&mut listener).await?;
        listener.leave().await;
    }
    speaker.leave().await;
    cluster.stop()
}
