#!/bin/bash
# rtc-rtp 0.21.1: `Vp9Packet` refuses a flexible-mode payload descriptor with three reference indices.
# RFC 9628 §4.2 allows up to three. The parser reports "too many" as soon as it has read the third.
#
# Output seen:
#   1: Ok([1])
#   2: Ok([1, 2])
#   3: Err(ErrTooManyPDiff)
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
bytes = "1"
rtc-rtp = { version = "=0.21.1", default-features = false }
END
cat >src/main.rs <<'END'
use rtc_rtp::codec::vp9::Vp9Packet;
use rtc_rtp::packetizer::Depacketizer;

fn main() {
    for count in 1..=3_u8 {
        // A predicted frame in flexible mode with picture id 9. The low bit announces another index.
        let mut payload = vec![0xdc, 9];
        payload.extend((1..=count).map(|index| index << 1 | u8::from(index < count)));
        payload.push(0x86);
        let mut packet = Vp9Packet::default();
        let parsed = packet.depacketize(&payload.into());
        println!("{count}: {:?}", parsed.map(|_| packet.pdiff));
    }
}
END
cargo run --quiet | tee /dev/stderr | diff - <(printf '1: Ok([1])\n2: Ok([1, 2])\n3: Err(ErrTooManyPDiff)\n')
