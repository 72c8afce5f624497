//! Tests of multi-region rooms, the server API across regions, and region administration.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::join_all;
use livekit_protocol as proto;
use proto::signal_response::Message as Response;
use serde_json::{Value, json};
use testkit::client::{Client, Options, Sender};
use testkit::cluster::{Cluster, NodeSpec, flotilla, spread, wait};
use testkit::room_service::{agent, call};
use testkit::token;
use tokio::sync::broadcast::Receiver;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(30);
const ROOM: &str = "world";

type Responses = Receiver<std::sync::Arc<Response>>;

fn spec(region: &'static str) -> NodeSpec {
    NodeSpec {
        region,
        ..NodeSpec::here()
    }
}

/// Starts one node for each entry of `regions`.
fn start(regions: &[&'static str]) -> Result<Cluster> {
    let specs: Vec<_> = regions.iter().copied().map(spec).collect();
    Cluster::start_at(
        &specs,
        &spread(json!({
            "cluster": { "region_failure_detection": "3s" },
            "room": { "revoke_tokens_on_removal": true },
        })),
    )
}

async fn join(cluster: &Cluster, node: usize, identity: &str) -> Result<Client> {
    Client::connect(Options::new(
        &cluster.nodes[node - 1].url,
        token::join(ROOM, identity, &json!({})),
    ))
    .await
}

fn api(cluster: &Cluster, node: usize, method: &str, mut body: Value) -> Result<Value> {
    body["room"] = json!(ROOM);
    call(&cluster.nodes[node - 1].url, method, ROOM, &body)
}

pub(crate) fn refused<T>(result: Result<T>, text: &str) -> Result<()> {
    let Err(error) = result else {
        bail!("not refused with: {text}")
    };
    ensure!(
        format!("{error:#}").contains(text),
        "{error:#} lacks: {text}"
    );
    Ok(())
}

async fn expect_response(
    responses: &mut Responses,
    what: &str,
    is_it: impl Fn(&Response) -> bool,
) -> Result<()> {
    let found = async {
        while !is_it(&*responses.recv().await?) {}
        Ok(())
    };
    timeout(TIMEOUT, found)
        .await
        .with_context(|| format!("missing signal response: {what}"))?
}

async fn expect_leave(responses: &mut Responses, reason: proto::DisconnectReason) -> Result<()> {
    expect_response(
        responses,
        reason.as_str_name(),
        |response| matches!(response, Response::Leave(leave) if leave.reason() == reason),
    )
    .await
}

/// Sends audio packets until `listener` receives one, and returns the sid of the receiving track.
/// Each packet ends with the byte `mark`.
pub(crate) async fn expect_audio(
    listener: &mut Client,
    sender: &Sender,
    mark: u8,
) -> Result<String> {
    for count in 0..1500 {
        sender
            .write(count * 960, false, vec![0xf8, mark].into())
            .await?;
        tokio::time::sleep(Duration::from_millis(20)).await;
        while let Ok(packet) = listener.packets.try_recv() {
            if packet.payload.ends_with(&[mark]) {
                return Ok(packet.track);
            }
        }
    }
    bail!("no packet with mark {mark} arrived")
}

/// Checks that the next data message contains `text`, and returns its sequence number.
async fn expect_message(reader: &mut Client, text: &[u8]) -> Result<u32> {
    let message = timeout(TIMEOUT, reader.messages.recv())
        .await?
        .context("the session ended")?;
    ensure!(message.user() == Some(text), "{message:?}");
    Ok(message.packet.sequence)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audio_and_data_messages_and_api_updates_reach_participants_in_other_regions() -> Result<()>
{
    let mut cluster = start(&["fra", "nyc", "nyc", "nyc", "sin"])?;
    let token = token::join(ROOM, "anna", &json!({}));
    let anna = Client::connect(Options::new(&cluster.nodes[0].url, token.clone())).await?;
    let mut to_anna = anna.responses();
    let (track, sender) = anna.publish("tone", "audio/opus").await?;
    let mut listeners = Vec::new();
    for node in 2..=5 {
        let mut listener = join(&cluster, node, &format!("at-{node}")).await?;
        ensure!(expect_audio(&mut listener, &sender, 1).await? == track.sid);
        listeners.push((node, listener));
    }
    cluster.check_crossings(ROOM)?;
    anna.send(b"hello", "", true).await?;
    for (_, listener) in &mut listeners {
        expect_message(listener, b"hello").await?;
    }

    // Kill the gateway node of region `nyc`, to check that another node becomes the gateway.
    let routes = cluster.admin(&["routes"])?;
    let mut routes = routes["routes"].as_array().into_iter().flatten();
    let crossing = routes.find(|route| route["from"] == 1 && route["to_region"] == "nyc");
    let gateway = crossing
        .and_then(|route| route["to"].as_u64())
        .context("a gateway")?;
    cluster.node(gateway).kill()?;
    listeners.retain(|(node, _)| *node as u64 != gateway);
    for (_, listener) in &mut listeners {
        expect_audio(listener, &sender, 2).await?;
    }

    // Update a participant in region `fra` through the server API of region `sin`. A read in region
    // `nyc` must return the update.
    let nyc = listeners[0].0;
    let publish = proto::PublishDataTrackRequest {
        pub_handle: 1,
        name: "pose".to_owned(),
        ..Default::default()
    };
    anna.request(proto::signal_request::Message::PublishDataTrackRequest(
        publish,
    ))
    .await?;
    expect_response(&mut to_anna, "the data track", |response| {
        matches!(response, Response::PublishDataTrackResponse(_))
    })
    .await?;
    let updated = api(
        &cluster,
        5,
        "UpdateParticipant",
        json!({ "identity": "anna", "metadata": "captain" }),
    )?;
    ensure!(updated["data_tracks"][0]["name"] == "pose", "{updated}");
    ensure!(
        api(
            &cluster,
            nyc,
            "GetParticipant",
            json!({ "identity": "anna" })
        )?["metadata"]
            == "captain"
    );
    api(
        &cluster,
        5,
        "MutePublishedTrack",
        json!({ "identity": "anna", "track_sid": track.sid, "muted": true }),
    )?;
    expect_response(
        &mut to_anna,
        "the mute",
        |response| matches!(response, Response::Mute(mute) if mute.muted),
    )
    .await?;
    api(
        &cluster,
        nyc,
        "UpdateRoomMetadata",
        json!({ "metadata": "agenda" }),
    )?;
    expect_response(&mut to_anna, "the metadata", |response| {
        matches!(response, Response::RoomUpdate(proto::RoomUpdate { room: Some(room) }) if room.metadata == "agenda")
    }).await?;
    api(
        &cluster,
        5,
        "UpdateParticipant",
        json!({ "identity": "anna", "permission": { "can_subscribe": true } }),
    )?;
    expect_response(&mut to_anna, "the track's end", |response| {
        matches!(response, Response::TrackUnpublished(_))
    })
    .await?;
    api(&cluster, 1, "SendData", json!({ "data": "aGk=" }))?;
    expect_message(&mut listeners[0].1, b"hi").await?;

    api(
        &cluster,
        5,
        "RemoveParticipant",
        json!({ "identity": "anna" }),
    )?;
    expect_leave(&mut to_anna, proto::DisconnectReason::ParticipantRemoved).await?;
    refused(
        Client::connect(Options::new(&cluster.nodes[nyc - 1].url, token.clone())).await,
        "401",
    )?;
    // Anna can join again with a newer token. Her old, revoked token must not resume the new
    // session on any node.
    let back = async {
        loop {
            match join(&cluster, 1, "anna").await {
                Ok(anna) => break anna,
                Err(_) => tokio::time::sleep(Duration::from_millis(500)).await,
            }
        }
    };
    let _anna = timeout(TIMEOUT, back).await?;
    for node in [1, nyc] {
        let resume = Options::new(&cluster.nodes[node - 1].url, format!("{token}&reconnect=1"));
        refused(Client::connect(resume).await, "Some(Leave(")?;
    }

    let mut to_first = listeners[2].1.responses();
    let second = join(&cluster, 1, "at-5").await?;
    expect_leave(&mut to_first, proto::DisconnectReason::DuplicateIdentity).await?;
    let mut to_second = second.responses();
    api(&cluster, 5, "DeleteRoom", json!({}))?;
    expect_leave(&mut to_second, proto::DisconnectReason::RoomDeleted).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_joins_in_three_regions_respect_max_participants() -> Result<()> {
    let cluster = start(&["fra", "nyc", "sin"])?;
    api(
        &cluster,
        2,
        "CreateRoom",
        json!({ "name": ROOM, "max_participants": 2 }),
    )?;
    let joins =
        (0..9).map(async |number| join(&cluster, number % 3 + 1, &format!("p{number}")).await);
    let (seated, others): (Vec<_>, Vec<_>) =
        join_all(joins).await.into_iter().partition(Result::is_ok);
    ensure!(seated.len() == 2, "{} got in", seated.len());
    others
        .into_iter()
        .try_for_each(|other| refused(other, "503"))?;
    let first = seated[0]
        .as_ref()
        .ok()
        .and_then(|client| client.join.participant.clone());
    api(
        &cluster,
        1,
        "RemoveParticipant",
        json!({ "identity": first.context("a participant")?.identity }),
    )?;
    join(&cluster, 3, "late").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejoin_after_region_loss_keeps_participant_and_track_sids() -> Result<()> {
    let mut cluster = start(&["fra", "nyc", "sin"])?;
    let mut observer = join(&cluster, 1, "witness").await?;
    let mut responses = observer.responses();
    let mut seen = Vec::new();
    for node in [2, 3] {
        let anna = join(&cluster, node, "anna").await?;
        let (track, sender) = anna.publish("tone", "audio/opus").await?;
        ensure!(expect_audio(&mut observer, &sender, node as u8).await? == track.sid);
        anna.send(b"first of this client", "", true).await?;
        let number = expect_message(&mut observer, b"first of this client").await?;
        seen.push((
            anna.join.participant.as_ref().map(|own| own.sid.clone()),
            track.sid,
            number,
        ));
        cluster.node(2).kill()?;
        wait(TIMEOUT, "nyc is lost", || {
            Ok(cluster.region_at(3, "nyc")?["status"] == "lost")
        })?;
    }
    ensure!(
        seen[0].0 == seen[1].0 && seen[0].1 == seen[1].1 && seen[0].2 < seen[1].2,
        "{seen:?}"
    );
    while let Ok(response) = responses.try_recv() {
        if let Response::Update(update) = &*response {
            let gone = proto::participant_info::State::Disconnected;
            ensure!(
                update.participants.iter().all(|info| info.state() != gone),
                "{update:?}"
            );
        }
    }
    cluster.node(2).start()?;
    wait(TIMEOUT, "nyc is back", || {
        Ok(cluster.region_at(1, "nyc")?["status"] == "serving")
    })?;
    ensure!(cluster.region_at(2, "nyc")?["participants"] == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn participant_keeps_its_sid_when_it_rejoins_a_restarted_single_node_cluster() -> Result<()> {
    let mut cluster = Cluster::start(1)?;
    let sid = |client: Client| client.join.participant.map(|own| own.sid);
    let before = join(&cluster, 1, "anna").await?;
    cluster.node(1).kill()?;
    cluster.node(1).start()?;
    cluster.wait_until_answers(1)?;
    let after = join(&cluster, 1, "anna").await?;
    let other_device = join(&cluster, 1, "anna").await?;
    let before = sid(before);
    ensure!(sid(after) == before && sid(other_device) != before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn participant_metadata_update_is_kept_if_the_client_concurrently_moves_between_regions()
-> Result<()> {
    let cluster = start(&["fra", "nyc", "sin"])?;
    let _anna = join(&cluster, 1, "anna").await?;
    let token = token::join(ROOM, "anna", &json!({}));
    for round in 1..=36 {
        let resume = Options::new(
            &cluster.nodes[round % 3].url,
            format!("{token}&reconnect=1"),
        );
        let resume = tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(round as u64 / 3)).await;
            // `Client::connect` expects a join response, so a successful resume appears as this
            // error.
            refused(Client::connect(resume).await, "Some(Reconnect(")
        });
        let change = json!({ "identity": "anna", "metadata": round.to_string() });
        api(
            &cluster,
            round / 3 % 3 + 1,
            "UpdateParticipant",
            change.clone(),
        )?;
        resume.await??;
        for node in 1..=3 {
            let read = api(
                &cluster,
                node,
                "GetParticipant",
                json!({ "identity": "anna" }),
            )?;
            ensure!(
                read["metadata"] == change["metadata"],
                "round {round}: {read}"
            );
        }
    }
    Ok(())
}

/// Returns the regions that a node recommends to a client, nearest first.
fn nearest_regions(cluster: &Cluster, node: usize, path: &str) -> Result<Vec<Value>> {
    let request = agent().get(format!("{}{path}", cluster.nodes[node - 1].url));
    let request = request.header(
        "Authorization",
        format!("Bearer {}", token::join(ROOM, "a", &json!({}))),
    );
    let answer: Value = request.call()?.body_mut().read_json()?;
    Ok(answer["regions"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|info| info["region"].clone())
        .collect())
}

#[test]
fn cli_manages_a_region_from_creation_to_removal() -> Result<()> {
    let mut cluster = start(&["fra"])?;
    let config = cluster.node(1).config().display().to_string();
    let region = |words: &[&str]| flotilla(&[&["region"], words, &["--config", &config]].concat());
    refused(region(&["fail", "fra"]), "only one region")?;
    ensure!(nearest_regions(&cluster, 1, "/settings/regions")? == ["fra"]);

    let nyc = json!({ "cluster": { "region_networks": ["192.0.2.0/24"] } });
    cluster.add(spec("nyc"), &nyc)?;
    let in_nyc = "/regions/nearest?address=192.0.2.7";
    ensure!(nearest_regions(&cluster, 1, in_nyc)? == ["nyc", "fra"]);
    ensure!(nearest_regions(&cluster, 1, "/settings/regions")? == ["fra", "nyc"]);
    refused(
        agent()
            .get(format!("{}{in_nyc}", cluster.nodes[0].url))
            .call()
            .map_err(Into::into),
        "401",
    )?;
    refused(
        cluster.add(spec("sin"), &json!({ "cluster": { "node_id": 2 } })),
        "node id 2 is in use in region nyc",
    )?;
    refused(
        region(&["fail", "atlantis"]),
        "region atlantis does not exist",
    )?;
    refused(region(&["remove", "nyc"]), "fail it first")?;

    let health = |cluster: &Cluster| agent().get(&cluster.nodes[1].url).call().is_ok();
    region(&["fail", "nyc"])?;
    wait(TIMEOUT, "nyc fails its health check", || {
        Ok(!health(&cluster))
    })?;
    ensure!(
        nearest_regions(&cluster, 1, in_nyc)? == ["fra"] && region(&["list"])?.contains("failed")
    );
    refused(
        cluster.admin_of(2, &["fail-region", "fra"]),
        "no other region serves",
    )?;
    region(&["return", "nyc"])?;
    wait(TIMEOUT, "nyc passes its health check", || {
        Ok(health(&cluster))
    })?;

    let url = format!(
        "{}/twirp/livekit.RoomService/CreateRoom",
        cluster.nodes[0].url
    );
    let create_in_two = |name: &str| {
        let request = agent()
            .post(&url)
            .header("X-Flotilla-Durability", "two-regions");
        let request = request.header(
            "Authorization",
            token::sign("a", &json!({ "roomCreate": true })),
        );
        anyhow::Ok(request.send_json(json!({ "name": name }))?)
    };
    create_in_two("safe")?;
    cluster.node(2).kill()?;
    refused(create_in_two("unsafe"), "503")?;
    let elsewhere = cluster.node(2).config().display().to_string();
    refused(
        flotilla(&["start", "--config", &elsewhere, "--region", "sin"]),
        "belongs to region `nyc`",
    )?;

    // Recreate region `nyc` with a new node, then restart the old node. The old node must detect
    // that it was replaced and fail its health check.
    region(&["fail", "nyc"])?;
    region(&["remove", "nyc"])?;
    let new = cluster.add(spec("nyc"), &nyc)?;
    ensure!(cluster.admin_of(new, &["room", "unsafe"]).is_ok());
    cluster.node(2).start()?;
    wait(TIMEOUT, "the old node knows that it is replaced", || {
        Ok(cluster.region_at(2, "nyc")?["term"] == 6)
    })?;
    ensure!(!health(&cluster) && cluster.region_at(1, "nyc")?["nodes"] == json!([new]));
    cluster.stop()
}
