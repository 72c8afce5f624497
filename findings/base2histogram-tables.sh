#!/bin/sh
# The first histogram of base2histogram 0.2.4 takes 26 MB, although it has 252 buckets.
#
# A histogram needs one table with the bounds of its buckets, here one of 2 kB. The crate fills the tables
# of all 16 resolutions at once and keeps them. Those of the finest resolutions have over a million
# entries. openraft 0.10.2 makes such a histogram only with its feature `runtime-stats`, which Flotilla leaves off.
#
# Output seen:
#   252 buckets, 26 MB
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

mkdir src
cat > Cargo.toml <<'END'
[package]
name = "tables"
version = "0.0.0"
edition = "2021"

[dependencies]
base2histogram = "=0.2.4"
END

cat > src/main.rs <<'END'
fn resident_kb() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let line = status.lines().find(|line| line.starts_with("VmRSS:"));
    let number = line.and_then(|line| line.split_whitespace().nth(1));
    number.and_then(|number| number.parse().ok()).expect("a number of kB")
}

fn main() {
    let before = resident_kb();
    let histogram = base2histogram::Histogram::<()>::new();
    let grown = resident_kb() - before;
    println!("{} buckets, {} MB", histogram.num_buckets(), grown / 1000);
}
END

output=$(cargo run --quiet)
echo "$output"
case $output in
"252 buckets, "2[0-9]" MB") ;;
*) echo "base2histogram behaves differently now" >&2; exit 1 ;;
esac
