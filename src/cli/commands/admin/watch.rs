//! `flotilla admin watch`: streams changes and resumes after a broken connection.

use std::time::{Duration, Instant};

use anyhow::bail;
use flotilla_node::api::admin::proto;
use flotilla_node::api::admin::proto::watch_response::Message;
use tonic::{Code, Status};

use super::client::Client;
use super::{emit, json, table};

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum time without a message from the watch stream, after which the command stops
/// reconnecting.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run(
    client: &mut Client,
    room: String,
    after: Option<u64>,
    as_json: bool,
) -> anyhow::Result<()> {
    let mut after = after;
    let mut last_message = Instant::now();
    loop {
        let status = match client.watch(&room, after).await {
            Err(status) => status,
            Ok(mut messages) => loop {
                match messages.message().await {
                    Err(status) => break status,
                    Ok(None) => break Status::unavailable("the node ended the stream"),
                    Ok(Some(response)) => {
                        last_message = Instant::now();
                        let Some(message) = response.message else {
                            continue;
                        };
                        // Store the revision from which to resume after a reconnect. If the initial
                        // state spans several messages, only its last message sets the revision.
                        if let Some(revision) = revision(&message) {
                            after = Some(revision);
                        }
                        print(&message, as_json)?;
                    }
                }
            },
        };
        let resumable = matches!(
            status.code(),
            Code::Unavailable | Code::Unknown | Code::Cancelled
        );
        let Some(revision) = after else {
            return Err(client.explain(&status));
        };
        if !resumable {
            return Err(client.explain(&status));
        }
        if last_message.elapsed() > RECONNECT_TIMEOUT {
            bail!(
                "{} (resume with --after {revision})",
                client.explain(&status)
            );
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn revision(message: &Message) -> Option<u64> {
    let position = match message {
        Message::Snapshot(snapshot) if snapshot.more => None,
        Message::Snapshot(proto::Snapshot { position, .. })
        | Message::Change(proto::Change { position, .. })
        | Message::Progress(proto::Progress { position }) => position.as_ref(),
    };
    position.map(|position| position.revision)
}

fn print(message: &Message, as_json: bool) -> anyhow::Result<()> {
    if as_json {
        return emit(&format!("{}\n", json::message(message)));
    }
    match message {
        Message::Snapshot(snapshot) => emit(&table::snapshot(snapshot)),
        Message::Change(change) => emit(&table::change(change)),
        Message::Progress(_) => Ok(()),
    }
}
