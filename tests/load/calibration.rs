//! Measures the current speed of a CPU core with an AES-128-GCM calibration loop.
//!
//! The loop runs in its own process at idle priority, which also keeps the core awake. Waking a
//! core takes time. That would penalize efficient servers, because they leave the core idle more
//! often.

use std::io::Read as _;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

/// Number of packets encrypted per timing sample. Short samples are rarely preempted by the server,
/// which keeps the median accurate.
const BATCH: u32 = 50;
/// Maximum number of timing samples.
const TIMES_MAX: usize = 1 << 20;
const PACKET_LEN: usize = 1_200;

/// A child process that measures a CPU core's speed by timing an AES-GCM loop.
pub(crate) struct Calibration(Child);

impl Calibration {
    /// Starts the AES-GCM loop that measures CPU speed, pinned to `core`.
    pub(crate) fn start(core: &str) -> Result<Self> {
        let child = Command::new("taskset")
            .args(["-c", core, "chrt", "--idle", "0"])
            .arg(std::env::current_exe()?)
            .arg("--calibration")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        Ok(Self(child))
    }

    /// Stops the AES-GCM loop and returns the median time to encrypt one packet, in nanoseconds.
    pub(crate) fn finish(mut self) -> Result<f64> {
        drop(self.0.stdin.take());
        let mut text = String::new();
        let mut out = self.0.stdout.take().context("piped")?;
        out.read_to_string(&mut text)?;
        ensure!(self.0.wait()?.success(), "the calibration loop failed");
        text.trim().parse().context("nanoseconds")
    }
}

/// Encrypts packets until standard input closes, then prints the median time per packet.
#[expect(clippy::print_stdout, reason = "the parent process reads the line")]
pub(crate) fn run() -> Result<()> {
    let ended = std::thread::spawn(|| std::io::stdin().read(&mut [0]));
    let key = UnboundKey::new(&AES_128_GCM, &[7; 16]).context("16 bytes are a key")?;
    let key = LessSafeKey::new(key);
    let mut packet = [0; PACKET_LEN];
    let mut taken = Vec::new();
    let mut number = 0_u32;
    while taken.is_empty() || !ended.is_finished() {
        let started = Instant::now();
        for _ in 0..BATCH {
            number += 1;
            let mut nonce = [0; 12];
            nonce[..4].copy_from_slice(&number.to_be_bytes());
            let nonce = Nonce::assume_unique_for_key(nonce);
            let _tag = key
                .seal_in_place_separate_tag(nonce, Aad::empty(), &mut packet)
                .context("seals")?;
        }
        if taken.len() < TIMES_MAX {
            taken.push(started.elapsed() / BATCH);
        }
    }
    taken.sort_unstable();
    println!("{}", taken[taken.len() / 2].as_nanos());
    Ok(())
}
