//! Checks that line breaks in client-supplied names cannot forge lines in a node's log.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use livekit_protocol as proto;
use proto::signal_request::Message as Request;
use serde_json::json;
use testkit::token;
use tokio::io::AsyncWriteExt as _;

use super::attack::signal::{connect_signal, drain, request_frame};
use super::testbed::Testbed;
use crate::api::Api;

/// Prefix of a forged log line.
const FORGED_PREFIX: &str = "FORGED";

/// Puts line breaks into every name that nodes may log, then searches the logs for forged lines.
pub(super) fn check(testbed: &mut Testbed) -> Result<Vec<String>> {
    let nodes = testbed.targets()?;
    let mut names = 0;
    for (number, node) in (0..).zip(&nodes) {
        for line_break in ["\n", "\r\n", "\r", "\u{2028}", "\u{85}"] {
            let name = format!("a{line_break}{FORGED_PREFIX} {number}");
            let handle = tokio::runtime::Handle::current();
            // Ignore the join's result, because the node may either reject the name or escape it.
            let _ = handle.block_on(join(number, node.http, &name));
            let api = Api::new(&format!("http://{}", node.http));
            api.call(
                "CreateRoom",
                &name,
                &json!({ "name": name, "metadata": name }),
            );
            api.call(
                "UpdateRoomMetadata",
                &name,
                &json!({ "room": name, "metadata": name }),
            );
            api.call(&format!("Unknown%0A{FORGED_PREFIX}"), &name, &json!({}));
            let closed = testbed.cluster.admin(&["close-room", &name]);
            names += 1 + usize::from(closed.is_ok());
        }
    }
    let mut forged = Vec::new();
    let mut named = 0;
    for node in &testbed.cluster.nodes {
        let log = node.log();
        named += log.matches(FORGED_PREFIX).count();
        // Split at every character that a terminal may display as a line break.
        let lines = log.split(['\n', '\r', '\u{2028}', '\u{85}']);
        forged.extend(
            lines
                .filter(|line| line.starts_with(FORGED_PREFIX))
                .map(str::to_owned),
        );
    }
    let example = forged.first().cloned().unwrap_or_default();
    ensure!(
        forged.is_empty(),
        "{} forged lines in the nodes' logs, such as {example:?}",
        forged.len()
    );
    Ok(vec![format!("{names} names, {named} times in the logs")])
}

/// Joins with `name` in the room name and identity. Then sends an invalid SDP offer, so that the
/// node logs both names.
async fn join(number: u32, port: std::net::SocketAddr, name: &str) -> Result<()> {
    let token = token::join(name, &format!("guest {name}"), &json!({}));
    let joining = async {
        let more = "&device_model=a%0AFORGED&os=a%0AFORGED";
        let mut stream = connect_signal(number, port, &token, more).await?;
        let offer = proto::SessionDescription {
            r#type: "offer".to_owned(),
            sdp: format!("v=0\r\nnot a description of {name}"),
            ..Default::default()
        };
        let track = proto::AddTrackRequest {
            cid: name.to_owned(),
            name: name.to_owned(),
            ..Default::default()
        };
        stream
            .write_all(&request_frame(Request::AddTrack(track)))
            .await?;
        stream
            .write_all(&request_frame(Request::Offer(offer)))
            .await?;
        drain(&mut stream, Duration::from_millis(100)).await;
        Ok(())
    };
    tokio::time::timeout(Duration::from_secs(5), joining)
        .await
        .context("no answer")?
}
