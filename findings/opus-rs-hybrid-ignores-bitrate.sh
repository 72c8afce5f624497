#!/bin/bash
# opus-rs 0.1.40: with a variable bitrate, the encoder's hybrid mode exceeds a low target several times over.
# For stereo at 48 kHz it chooses that mode below 16 kbit/s. So 12 kbit/s gives a file three times as large as 16 kbit/s does.
#
# Output seen, for two seconds of a 440 Hz tone:
#   6 kbit/s: hybrid, 48 kbit/s
#   12 kbit/s: hybrid, 51 kbit/s
#   16 kbit/s: CELT, 16 kbit/s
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
opus-rs = "=0.1.40"
END
cat >src/main.rs <<'END'
use opus_rs::{Application, OpusEncoder};

fn main() {
    for kbps in [6, 12, 16] {
        let mut encoder = OpusEncoder::new(48_000, 2, Application::Audio).unwrap();
        encoder.bitrate_bps = kbps * 1000;
        encoder.complexity = 3;
        let mut packet = [0; 1276];
        let mut bytes = 0;
        for frame in 0..100 {
            let phase = |index: usize| (frame * 960 + index / 2) as f32 * 440.0 / 48_000.0 * std::f32::consts::TAU;
            let pcm: Vec<_> = (0..1920).map(|index| phase(index).sin() * 0.3).collect();
            bytes += encoder.encode(&pcm, 960, &mut packet).unwrap();
        }
        let mode = ["SILK", "SILK", "SILK", "hybrid", "CELT"][usize::from(packet[0] >> 5).min(4)];
        println!("{kbps} kbit/s: {mode}, {} kbit/s", bytes * 8 / 2000);
    }
}
END
cargo run --quiet --release | tee /dev/stderr |
  diff - <(printf '6 kbit/s: hybrid, 48 kbit/s\n12 kbit/s: hybrid, 51 kbit/s\n16 kbit/s: CELT, 16 kbit/s\n')
