//! What waits for a TCP connection, and what is dropped when its client reads too slowly.
//!
//! ```text
//! push ─┬─ the socket keeps up ────────────┬─► ready ─► socket
//!       └─ it does not ─► audio, video ────┘   audio first
//! ```
//! The shell keeps the kernel's own queue short, so that old packets are still here to be dropped.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Bytes after which no further packet joins a write. They can no longer be dropped.
const WRITE_BYTES: usize = 8 * 1024;
/// Wait of a video packet at which the connection is congested. Less would take a key frame on a slow
/// line for congestion.
const VIDEO_WAIT_MAX: Duration = Duration::from_millis(700);
/// Longest wait of any packet.
const WAIT_MAX: Duration = Duration::from_millis(1200);
/// How long video is dropped after congestion: until its sender has heard of that, also at another node.
const VIDEO_PAUSE: Duration = Duration::from_millis(400);
/// Packets in each of the two queues. A full one is treated as one that has waited too long.
const PACKETS_MAX: usize = 1024;

/// The place of a video packet in its stream.
#[derive(Clone, Copy, Debug)]
pub struct VideoPart {
    ssrc: [u8; 4],
    ends_frame: bool,
}

impl VideoPart {
    /// Reads an SRTP packet's header, which is in the clear.
    #[must_use]
    pub fn of(packet: &[u8]) -> Option<Self> {
        let header = packet.first_chunk::<12>()?;
        Some(Self {
            ssrc: *header.last_chunk()?,
            ends_frame: header[1] & 0x80 != 0,
        })
    }

    /// Keeps `begun` a list of the streams whose last packet did not end a frame.
    fn note(self, begun: &mut Vec<[u8; 4]>) {
        begun.retain(|ssrc| *ssrc != self.ssrc);
        if !self.ends_frame {
            begun.push(self.ssrc);
        }
    }
}

struct Queued {
    at: Instant,
    video: Option<VideoPart>,
    bytes: Vec<u8>,
}

/// What an outbox has given up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Losses {
    /// Video has waited too long: its sender is to pause, and to go on with a key frame.
    pub is_congested: bool,
    /// Video packets.
    pub video: usize,
    /// Audio, data, RTCP and STUN packets.
    pub other: usize,
}

/// See the module's documentation.
#[derive(Default)]
pub struct Outbox {
    ready: Vec<u8>,
    is_blocked: bool,
    other: VecDeque<Queued>,
    video: VecDeque<Queued>,
    begun: Vec<[u8; 4]>,
    paused_until: Option<Instant>,
    losses: Losses,
}

impl Outbox {
    /// Queues a packet that `write` appends with its framing.
    pub fn push(
        &mut self,
        now: Instant,
        video: Option<VideoPart>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        if video.is_some() && self.paused_until.is_some_and(|until| now < until) {
            self.losses.video += 1;
            return;
        }
        let queue = if video.is_some() {
            &mut self.video
        } else {
            &mut self.other
        };
        if !self.is_blocked && queue.is_empty() && self.ready.len() < WRITE_BYTES {
            if let Some(part) = video {
                part.note(&mut self.begun);
            }
            return write(&mut self.ready);
        }
        let mut bytes = Vec::new();
        write(&mut bytes);
        queue.push_back(Queued {
            at: now,
            video,
            bytes,
        });
        self.expire(now);
    }

    /// Queues an answer of TURN, which clients on TCP never ask for twice. Returns `false` if the client
    /// asks on without reading.
    pub fn push_reply(&mut self, reply: &[u8]) -> bool {
        self.ready.extend_from_slice(reply);
        self.ready.len() < 4 * WRITE_BYTES
    }

    /// The bytes to write next; empty if nothing waits.
    pub fn ready(&mut self) -> &[u8] {
        self.is_blocked = false;
        if self.ready.is_empty() {
            while self.ready.len() < WRITE_BYTES
                && let Some(packet) = self.other.pop_front().or_else(|| self.video.pop_front())
            {
                if let Some(part) = packet.video {
                    part.note(&mut self.begun);
                }
                self.ready.extend_from_slice(&packet.bytes);
            }
        }
        &self.ready
    }

    /// The socket took this many bytes of [`Self::ready`].
    pub fn consume(&mut self, bytes: usize) {
        self.ready.drain(..bytes);
    }

    /// The socket takes nothing until the next call of [`Self::ready`].
    pub fn block(&mut self) {
        self.is_blocked = true;
    }

    /// Whether [`Self::block`] holds.
    #[must_use]
    pub const fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Drops what is too old. Returns all losses since the last call. To be called ten times a second.
    pub fn take_losses(&mut self, now: Instant) -> Losses {
        self.expire(now);
        std::mem::take(&mut self.losses)
    }

    fn expire(&mut self, now: Instant) {
        let is_over = |queue: &VecDeque<Queued>, wait| {
            queue.len() > PACKETS_MAX || queue.front().is_some_and(|first| first.at + wait <= now)
        };
        if is_over(&self.video, VIDEO_WAIT_MAX) {
            self.losses.is_congested = true;
            self.paused_until = Some(now + VIDEO_PAUSE);
            // Only a frame whose first part is on its way is completed.
            let (before, mut begun) = (self.video.len(), self.begun.clone());
            self.video.retain(|packet| {
                let part = packet.video.filter(|part| begun.contains(&part.ssrc));
                part.map(|part| part.note(&mut begun)).is_some()
            });
            if is_over(&self.video, WAIT_MAX) {
                self.video.clear();
                self.begun.clear();
            }
            self.losses.video += before - self.video.len();
        }
        while is_over(&self.other, WAIT_MAX) {
            self.other.pop_front();
            self.losses.other += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A full stop is audio. Letters are video, and a capital ends a frame.
    fn push(outbox: &mut Outbox, now: Instant, packets: &str) {
        for byte in packets.bytes() {
            let part = VideoPart {
                ssrc: [1; 4],
                ends_frame: byte.is_ascii_uppercase(),
            };
            outbox.push(now, (byte != b'.').then_some(part), |out| out.push(byte));
        }
    }

    /// What a client reads after a stall of this length in the middle of a frame, and what it has lost.
    fn after_stall(stall: Duration) -> (String, Losses) {
        let (start, mut outbox) = (crate::test_epoch(), Outbox::default());
        push(&mut outbox, start, "aAb");
        outbox.block();
        push(&mut outbox, start, "bB.cC.d");
        let losses = outbox.take_losses(start + stall);
        push(&mut outbox, start + stall, "D");
        let mut read = String::new();
        while let Some(byte) = outbox.ready().first() {
            read.push(char::from(*byte));
            outbox.consume(1);
        }
        (read, losses)
    }

    #[test]
    fn audio_goes_first_and_video_is_dropped_in_whole_frames() {
        let lost = |video, other| Losses {
            is_congested: video > 0,
            video,
            other,
        };
        assert_eq!(
            after_stall(VIDEO_WAIT_MAX / 2),
            ("aAb..bBcCdD".into(), lost(0, 0))
        );
        assert_eq!(after_stall(VIDEO_WAIT_MAX), ("aAb..bB".into(), lost(3, 0)));
        assert_eq!(after_stall(WAIT_MAX), ("aAb".into(), lost(5, 2)));
    }

    #[test]
    fn a_client_that_reads_nothing_takes_bounded_memory() {
        let (now, mut outbox) = (crate::test_epoch(), Outbox::default());
        push(&mut outbox, now, &"a.".repeat(20_000));
        assert_eq!(
            (outbox.ready.len(), outbox.other.len(), outbox.video.len()),
            (WRITE_BYTES, PACKETS_MAX, 0)
        );
        assert!(!(0..1000).all(|_| outbox.push_reply(&[0; 100])));
    }
}
