//! The send queue of a TCP connection, with a drop policy for slow clients.
//!
//! When the socket cannot keep up, audio and video wait in separate queues, and audio is sent
//! first. The caller keeps the kernel's send buffer short, so that stale packets can still be
//! dropped here.
//!
//! Video that has waited too long is dropped, except for a partly sent frame. That client's video
//! then pauses, for 0.5 to 16 s, and continues at about a third of its rate. So other subscribers
//! get few extra key frames.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Target size of one socket write, in bytes. It is small, because stale packets cannot be dropped
/// once they are in the write buffer.
const WRITE_BYTES: usize = 8 * 1024;
/// Queueing delay of video above which the TCP connection is considered congested. A lower value
/// would trigger on a single key frame over a slow link.
const VIDEO_WAIT_MAX: Duration = Duration::from_millis(700);
/// Queueing delay after which a packet of any kind is dropped.
const WAIT_MAX: Duration = Duration::from_millis(1200);
/// How long to drop new video packets after detecting congestion. The pause gives the congestion
/// notice time to reach the sending engine, which may run on another node.
const VIDEO_PAUSE: Duration = Duration::from_millis(400);
/// How long after that pause the rest of a frame is dropped, if the pause has dropped its beginning.
const FRAME_REST_MAX: Duration = Duration::from_millis(100);
/// Maximum number of packets per queue. A full queue drops packets as if they had exceeded their
/// queueing delay.
const PACKETS_MAX: usize = 1024;

/// The SSRC, timestamp and marker bit of a video packet, used to drop whole frames.
#[derive(Clone, Copy, Debug)]
pub struct VideoPart {
    ssrc: [u8; 4],
    timestamp: [u8; 4],
    ends_frame: bool,
}

impl VideoPart {
    /// Parses the unencrypted header of an SRTP packet.
    #[must_use]
    pub fn of(packet: &[u8]) -> Option<Self> {
        let header = packet.first_chunk::<12>()?;
        Some(Self {
            ssrc: *header.last_chunk()?,
            timestamp: *header[4..].first_chunk()?,
            ends_frame: header[1] & 0x80 != 0,
        })
    }

    /// Updates `open_frames`, the list of SSRCs whose last packet did not end a frame.
    fn update_open_frames(self, open_frames: &mut Vec<[u8; 4]>) {
        open_frames.retain(|ssrc| *ssrc != self.ssrc);
        if !self.ends_frame {
            open_frames.push(self.ssrc);
        }
    }
}

struct Queued {
    at: Instant,
    video: Option<VideoPart>,
    bytes: Vec<u8>,
}

/// Counts of the packets that an [`Outbox`] dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Losses {
    /// Whether video was queued for too long and dropped. The sender must pause and resume at a key
    /// frame.
    pub is_congested: bool,
    /// Number of dropped video packets.
    pub video: usize,
    /// Number of dropped audio, data, RTCP and STUN packets.
    pub other: usize,
}

/// A bounded TCP send queue that gives video the lowest priority.
#[derive(Default)]
pub struct Outbox {
    ready: Vec<u8>,
    is_blocked: bool,
    other: VecDeque<Queued>,
    video: VecDeque<Queued>,
    open_frames: Vec<[u8; 4]>,
    paused_until: Option<Instant>,
    /// The last packet of each SSRC that the pause has dropped.
    dropped: Vec<VideoPart>,
    losses: Losses,
}

impl Outbox {
    /// Queues a packet. `write` must append the packet, including its TCP framing, to the given
    /// buffer.
    pub fn push(
        &mut self,
        now: Instant,
        video: Option<VideoPart>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        if video.is_some_and(|part| self.pause_drops(now, part)) {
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
                part.update_open_frames(&mut self.open_frames);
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

    fn pause_drops(&mut self, now: Instant, part: VideoPart) -> bool {
        let Some(until) = self
            .paused_until
            .filter(|until| now < *until + FRAME_REST_MAX)
        else {
            self.dropped.clear();
            return false;
        };
        if now < until {
            self.dropped.retain(|earlier| earlier.ssrc != part.ssrc);
            self.dropped.push(part);
            return true;
        }
        self.dropped.iter().any(|earlier| {
            !earlier.ends_frame && (earlier.ssrc, earlier.timestamp) == (part.ssrc, part.timestamp)
        })
    }

    /// Queues a TURN response. It is never dropped, because TCP clients do not retransmit requests.
    /// Returns `false` if the write buffer exceeds its limit.
    pub fn push_reply(&mut self, reply: &[u8]) -> bool {
        self.ready.extend_from_slice(reply);
        self.ready.len() < 4 * WRITE_BYTES
    }

    /// Returns the bytes to write next, or an empty slice if nothing is queued.
    pub fn ready(&mut self) -> &[u8] {
        self.is_blocked = false;
        if self.ready.is_empty() {
            while self.ready.len() < WRITE_BYTES
                && let Some(packet) = self.other.pop_front().or_else(|| self.video.pop_front())
            {
                if let Some(part) = packet.video {
                    part.update_open_frames(&mut self.open_frames);
                }
                self.ready.extend_from_slice(&packet.bytes);
            }
        }
        &self.ready
    }

    /// Removes the first `bytes` bytes of [`Self::ready`], after the socket has accepted them.
    pub fn consume(&mut self, bytes: usize) {
        self.ready.drain(..bytes);
    }

    /// Marks the socket as unwritable until the next call of [`Self::ready`].
    pub fn block(&mut self) {
        self.is_blocked = true;
    }

    /// Returns whether the socket is marked as unwritable.
    #[must_use]
    pub const fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Drops expired packets and returns the losses since the last call. Call this every 100 ms.
    pub fn take_losses(&mut self, now: Instant) -> Losses {
        self.expire(now);
        std::mem::take(&mut self.losses)
    }

    fn expire(&mut self, now: Instant) {
        let exceeds_limit = |queue: &VecDeque<Queued>, wait| {
            queue.len() > PACKETS_MAX || queue.front().is_some_and(|first| first.at + wait <= now)
        };
        if exceeds_limit(&self.video, VIDEO_WAIT_MAX) {
            self.losses.is_congested = true;
            self.paused_until = Some(now + VIDEO_PAUSE);
            // Drop queued video, except the packets that complete a frame already partly written.
            let before = self.video.len();
            let mut open_frames = self.open_frames.clone();
            self.video.retain(|packet| {
                let part = packet.video.filter(|part| open_frames.contains(&part.ssrc));
                part.map(|part| part.update_open_frames(&mut open_frames))
                    .is_some()
            });
            if exceeds_limit(&self.video, WAIT_MAX) {
                self.video.clear();
                self.open_frames.clear();
            }
            self.losses.video += before - self.video.len();
        }
        while exceeds_limit(&self.other, WAIT_MAX) {
            self.other.pop_front();
            self.losses.other += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pushes one packet per character: `.` is audio, a letter is video, and a capital ends a
    /// frame.
    fn push(outbox: &mut Outbox, now: Instant, packets: &str) {
        for byte in packets.bytes() {
            let part = VideoPart {
                ssrc: [1; 4],
                timestamp: [byte.to_ascii_lowercase(); 4],
                ends_frame: byte.is_ascii_uppercase(),
            };
            outbox.push(now, (byte != b'.').then_some(part), |out| out.push(byte));
        }
    }

    /// Blocks the socket mid-frame for `stall`. Returns the packets delivered and the losses.
    fn after_stall(stall: Duration) -> (String, Losses) {
        let start = crate::test_epoch();
        let mut outbox = Outbox::default();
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
    fn stalled_connection_drops_whole_video_frames_before_audio() {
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
    fn pause_that_ends_within_a_frame_drops_its_rest() {
        let start = crate::test_epoch();
        let mut outbox = Outbox::default();
        outbox.block();
        push(&mut outbox, start, "aA");
        let paused = start + VIDEO_WAIT_MAX;
        assert!(outbox.take_losses(paused).is_congested);
        push(&mut outbox, paused, "bb");
        push(&mut outbox, paused + VIDEO_PAUSE, "bBcC");
        assert_eq!(outbox.ready(), b"cC");
    }

    #[test]
    fn tcp_send_queue_stays_bounded_when_the_client_never_reads() {
        let now = crate::test_epoch();
        let mut outbox = Outbox::default();
        push(&mut outbox, now, &"a.".repeat(20_000));
        assert_eq!(
            (outbox.ready.len(), outbox.other.len(), outbox.video.len()),
            (WRITE_BYTES, PACKETS_MAX, 0)
        );
        assert!(!(0..1000).all(|_| outbox.push_reply(&[0; 100])));
    }
}
