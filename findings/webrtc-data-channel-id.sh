#!/bin/bash
# webrtc 0.21.1: `DataChannel::id` returns a local handle, and not the SCTP stream id.
# Its documentation promises the id that the application has chosen. Here the application chooses 42 and 7.
#
# Output seen:
#   chosen 42, id 0
#   chosen 7, id 1
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
mkdir src
cat >Cargo.toml <<'END'
[package]
name = "finding"
edition = "2021"

[dependencies]
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
webrtc = "=0.21.1"
END
cat >src/main.rs <<'END'
use std::sync::Arc;

use webrtc::data_channel::RTCDataChannelInit;
use webrtc::peer_connection::{PeerConnection, PeerConnectionBuilder, PeerConnectionEventHandler};

struct NoEvents;
impl PeerConnectionEventHandler for NoEvents {}

#[tokio::main]
async fn main() -> webrtc::error::Result<()> {
    let builder = PeerConnectionBuilder::new().with_handler(Arc::new(NoEvents));
    let connection = builder.with_udp_addrs(vec!["127.0.0.1:0"]).build().await?;
    for chosen in [42, 7] {
        let options = RTCDataChannelInit { negotiated: Some(chosen), ..Default::default() };
        let channel = connection.create_data_channel("data", Some(options)).await?;
        println!("chosen {chosen}, id {}", channel.id());
    }
    Ok(())
}
END
cargo run --quiet | tee /dev/stderr | diff - <(printf 'chosen 42, id 0\nchosen 7, id 1\n')
