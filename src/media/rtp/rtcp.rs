//! Parses and writes compound RTCP packets without allocating.
//!
//! Publishers send sender reports and BYE. Subscribers send receiver reports, NACK, PLI, FIR and
//! REMB. See RFC 3550 §6, RFC 3611 §4, RFC 4585 §6, RFC 5104 §4.3.1 and draft-alvestrand-rmcat-remb.

use crate::discard::Discard;

const SENDER_REPORT: u8 = 200;
const RECEIVER_REPORT: u8 = 201;
const SOURCE_DESCRIPTION: u8 = 202;
const BYE: u8 = 203;
const TRANSPORT_FEEDBACK: u8 = 205;
const PAYLOAD_FEEDBACK: u8 = 206;
const EXTENDED_REPORT: u8 = 207;
const BLOCK_RRTR: u8 = 4;
const BLOCK_DLRR: u8 = 5;
const FORMAT_NACK: u8 = 1;
const FORMAT_TWCC: u8 = 15;
const FORMAT_PLI: u8 = 1;
const FORMAT_FIR: u8 = 4;
const FORMAT_REMB: u8 = 15;

/// Maximum number of report blocks, NACK pairs or SSRCs written to one packet.
pub const REPORT_BLOCKS_MAX: usize = 31;

/// An RTCP report block: the reception statistics for one SSRC.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReportBlock {
    /// SSRC of the reported stream.
    pub ssrc: u32,
    /// Fraction of packets lost since the last report, in 1/256.
    pub fraction_lost: u8,
    /// Cumulative packets lost, as a signed 24-bit value. Duplicates reduce it.
    pub packets_lost: i32,
    /// Extended highest sequence number received. The upper 16 bits count wraparounds.
    pub highest_sequence: u32,
    /// Interarrival jitter in RTP timestamp units.
    pub jitter: u32,
    /// Middle 32 bits of the last sender report's NTP timestamp (LSR), or 0 if no report has
    /// arrived.
    pub last_report: u32,
    /// Delay since the last sender report arrived (DLSR), in 1/65,536 s.
    pub delay: u32,
}

/// The sender information of a sender report (RFC 3550 §6.4.1).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SenderInfo {
    /// Wall time, 32.32 fixed point seconds since 1900.
    pub ntp: u64,
    /// The RTP timestamp that corresponds to `ntp`.
    pub rtp: u32,
    /// Total number of RTP packets sent on this SSRC.
    pub packets: u32,
    /// Payload bytes sent.
    pub bytes: u32,
}

/// A receiver reference time report (RRTR, RFC 3611 §4.4). Its answer gives a receiver the RTT.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReferenceTime {
    /// The receiver's SSRC.
    pub ssrc: u32,
    /// Middle 32 bits of the report's NTP timestamp.
    pub time: u32,
}

/// One packet within a compound RTCP packet.
#[derive(Clone, Copy, Debug)]
pub enum Packet<'a> {
    /// Sender report.
    SenderReport {
        /// The sender's SSRC.
        ssrc: u32,
        /// Timestamps and counters of the sent stream.
        info: SenderInfo,
        /// Reception statistics for the streams that this report's author receives.
        blocks: Blocks<'a>,
    },
    /// Receiver report.
    ReceiverReport {
        /// The reporter's SSRC.
        ssrc: u32,
        /// Reception statistics, one block per received stream.
        blocks: Blocks<'a>,
    },
    /// Source description (SDES). The content is ignored.
    SourceDescription,
    /// BYE, with the SSRCs that have ended.
    Bye(Ssrcs<'a>),
    /// Generic NACK: a retransmission request (RFC 4585 §6.2.1).
    Nack {
        /// SSRC of the stream with missing packets.
        media: u32,
        /// The missing sequence numbers.
        pairs: NackPairs<'a>,
    },
    /// Picture loss indication: a key frame request (RFC 4585 §6.3.1).
    Pli {
        /// SSRC of the stream that needs a key frame.
        media: u32,
    },
    /// Full intra request: a key frame request (RFC 5104 §4.3.1).
    Fir(FirEntries<'a>),
    /// Receiver estimated maximum bitrate.
    Remb {
        /// The bandwidth estimate, in bits per second.
        bitrate_bps: u64,
        /// The SSRCs that the estimate covers.
        ssrcs: Ssrcs<'a>,
    },
    /// Transport-wide feedback: the whole packet, see [`crate::rtp::twcc`].
    Twcc(&'a [u8]),
    /// An extended report with an RRTR block. Other blocks are ignored.
    ReferenceTime(ReferenceTime),
    /// An extended report that answers an RRTR, and has none itself (RFC 3611 §4.5).
    Dlrr {
        /// The answered RRTR.
        to: ReferenceTime,
        /// Time since its arrival, in 1/65,536 s.
        delay: u32,
    },
    /// An unsupported packet type.
    Other,
}

/// Iterator over the packets in a compound RTCP packet. It stops after the first parse error.
pub struct Packets<'a> {
    rest: &'a [u8],
}

/// Returns an iterator over the packets of a compound packet.
#[must_use]
pub fn packets(compound: &[u8]) -> Packets<'_> {
    Packets { rest: compound }
}

impl<'a> Iterator for Packets<'a> {
    type Item = Result<Packet<'a>, Discard>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let result = self.advance();
        if result.is_err() {
            self.rest = &[];
        }
        Some(result)
    }
}

impl<'a> Packets<'a> {
    fn advance(&mut self) -> Result<Packet<'a>, Discard> {
        let head: &[u8; 4] = self.rest.first_chunk().ok_or(Discard::Truncated)?;
        if head[0] >> 6 != 2 {
            return Err(Discard::Malformed);
        }
        let len = (usize::from(u16::from_be_bytes([head[2], head[3]])) + 1) * 4;
        let (whole, rest) = self.rest.split_at_checked(len).ok_or(Discard::Truncated)?;
        let mut body = &whole[4..];
        if head[0] & 0x20 != 0 {
            let padding = usize::from(*body.last().ok_or(Discard::Malformed)?);
            let end = body.len().checked_sub(padding).ok_or(Discard::Malformed)?;
            body = &body[..end];
        }
        self.rest = rest;
        parse_one(head[0] & 0x1f, head[1], whole, body)
    }
}

fn parse_one<'a>(
    count: u8,
    packet_type: u8,
    whole: &'a [u8],
    body: &'a [u8],
) -> Result<Packet<'a>, Discard> {
    Ok(match (packet_type, count) {
        (SENDER_REPORT, _) => {
            let fixed: &[u8; 24] = body.first_chunk().ok_or(Discard::Truncated)?;
            let info = SenderInfo {
                ntp: (u64::from(word(fixed, 4)) << 32) | u64::from(word(fixed, 8)),
                rtp: word(fixed, 12),
                packets: word(fixed, 16),
                bytes: word(fixed, 20),
            };
            Packet::SenderReport {
                ssrc: word(fixed, 0),
                info,
                blocks: blocks(count, &body[24..])?,
            }
        }
        (RECEIVER_REPORT, _) => {
            let fixed: &[u8; 4] = body.first_chunk().ok_or(Discard::Truncated)?;
            Packet::ReceiverReport {
                ssrc: word(fixed, 0),
                blocks: blocks(count, &body[4..])?,
            }
        }
        (SOURCE_DESCRIPTION, _) => Packet::SourceDescription,
        (BYE, _) => {
            let len = usize::from(count) * 4;
            Packet::Bye(Ssrcs(body.get(..len).ok_or(Discard::Truncated)?))
        }
        (TRANSPORT_FEEDBACK, FORMAT_NACK) => {
            let fixed: &[u8; 8] = body.first_chunk().ok_or(Discard::Truncated)?;
            Packet::Nack {
                media: word(fixed, 4),
                pairs: NackPairs(&body[8..]),
            }
        }
        (TRANSPORT_FEEDBACK, FORMAT_TWCC) => Packet::Twcc(whole),
        (PAYLOAD_FEEDBACK, FORMAT_PLI) => {
            let fixed: &[u8; 8] = body.first_chunk().ok_or(Discard::Truncated)?;
            Packet::Pli {
                media: word(fixed, 4),
            }
        }
        (PAYLOAD_FEEDBACK, FORMAT_FIR) => {
            Packet::Fir(FirEntries(body.get(8..).ok_or(Discard::Truncated)?))
        }
        (PAYLOAD_FEEDBACK, FORMAT_REMB) => remb(body)?,
        (EXTENDED_REPORT, _) => extended_report(body)?,
        _ => Packet::Other,
    })
}

fn extended_report(body: &[u8]) -> Result<Packet<'_>, Discard> {
    let (ssrc, mut rest) = body.split_first_chunk().ok_or(Discard::Truncated)?;
    let mut packet = Packet::Other;
    while !rest.is_empty() {
        let &[kind, _, high, low] = rest.first_chunk().ok_or(Discard::Truncated)?;
        let words = usize::from(u16::from_be_bytes([high, low]));
        let block = rest.split_off(..4 + 4 * words).ok_or(Discard::Truncated)?;
        match kind {
            BLOCK_RRTR if words == 2 => {
                packet = Packet::ReferenceTime(ReferenceTime {
                    ssrc: u32::from_be_bytes(*ssrc),
                    time: word(block, 6),
                });
            }
            BLOCK_RRTR => return Err(Discard::Malformed),
            BLOCK_DLRR if words % 3 != 0 => return Err(Discard::Malformed),
            BLOCK_DLRR if words > 0 && matches!(packet, Packet::Other) => {
                let to = ReferenceTime {
                    ssrc: word(block, 4),
                    time: word(block, 8),
                };
                packet = Packet::Dlrr {
                    to,
                    delay: word(block, 12),
                };
            }
            _ => {}
        }
    }
    Ok(packet)
}

fn remb(body: &[u8]) -> Result<Packet<'_>, Discard> {
    let fixed: &[u8; 16] = body.first_chunk().ok_or(Discard::Truncated)?;
    if &fixed[8..12] != b"REMB" {
        return Ok(Packet::Other);
    }
    let exponent = u32::from(fixed[13] >> 2);
    let mantissa = u64::from(word(fixed, 12) & 0x3_ffff);
    let len = usize::from(fixed[12]) * 4;
    Ok(Packet::Remb {
        bitrate_bps: if exponent > 40 {
            u64::MAX
        } else {
            mantissa << exponent
        },
        ssrcs: Ssrcs(body[16..].get(..len).ok_or(Discard::Truncated)?),
    })
}

fn blocks(count: u8, bytes: &[u8]) -> Result<Blocks<'_>, Discard> {
    let len = usize::from(count) * 24;
    Ok(Blocks(bytes.get(..len).ok_or(Discard::Truncated)?))
}

fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// Iterator over the report blocks of a sender or receiver report.
#[derive(Clone, Copy, Debug)]
pub struct Blocks<'a>(&'a [u8]);

impl Iterator for Blocks<'_> {
    type Item = ReportBlock;

    fn next(&mut self) -> Option<ReportBlock> {
        let (block, rest) = self.0.split_at_checked(24)?;
        self.0 = rest;
        Some(ReportBlock {
            ssrc: word(block, 0),
            fraction_lost: block[4],
            packets_lost: ((word(block, 4) << 8) as i32) >> 8,
            highest_sequence: word(block, 8),
            jitter: word(block, 12),
            last_report: word(block, 16),
            delay: word(block, 20),
        })
    }
}

/// A list of SSRCs.
#[derive(Clone, Copy, Debug)]
pub struct Ssrcs<'a>(&'a [u8]);

impl Iterator for Ssrcs<'_> {
    type Item = u32;

    fn next(&mut self) -> Option<u32> {
        let (bytes, rest) = self.0.split_at_checked(4)?;
        self.0 = rest;
        Some(word(bytes, 0))
    }
}

/// The packet id and bitmask pairs of a NACK.
#[derive(Clone, Copy, Debug)]
pub struct NackPairs<'a>(&'a [u8]);

impl NackPairs<'_> {
    /// Returns the requested sequence numbers.
    pub fn sequences(self) -> impl Iterator<Item = u16> {
        self.0.as_chunks::<4>().0.iter().flat_map(|pair| {
            let first = u16::from_be_bytes([pair[0], pair[1]]);
            let mask = u32::from(u16::from_be_bytes([pair[2], pair[3]])) << 1 | 1;
            (0..=16)
                .filter(move |bit| mask >> bit & 1 == 1)
                .map(move |bit| first.wrapping_add(bit))
        })
    }
}

/// Iterator over the SSRCs of a full intra request.
#[derive(Clone, Copy, Debug)]
pub struct FirEntries<'a>(&'a [u8]);

impl Iterator for FirEntries<'_> {
    type Item = u32;

    fn next(&mut self) -> Option<u32> {
        let (entry, rest) = self.0.split_at_checked(8)?;
        self.0 = rest;
        Some(word(entry, 0))
    }
}

/// Builds a compound RTCP packet in a buffer. Methods return `false` and write nothing if their
/// packet does not fit.
pub struct Writer<'a> {
    buffer: &'a mut [u8],
    len: usize,
}

impl<'a> Writer<'a> {
    /// Starts an empty compound packet.
    #[must_use]
    pub fn new(buffer: &'a mut [u8]) -> Self {
        Self { buffer, len: 0 }
    }

    /// Returns the number of bytes written so far.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether no packet has been written.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the number of free bytes in the buffer.
    #[must_use]
    pub fn free(&self) -> usize {
        self.buffer.len() - self.len
    }

    fn reserve(&mut self, count: u8, packet_type: u8, body_len: usize) -> Option<&mut [u8]> {
        let total = 4 + body_len;
        let packet = self.buffer.get_mut(self.len..)?.get_mut(..total)?;
        packet[0] = 0x80 | (count & 0x1f);
        packet[1] = packet_type;
        packet[2..4].copy_from_slice(&((total / 4 - 1) as u16).to_be_bytes());
        self.len += total;
        Some(&mut packet[4..])
    }

    /// Appends a sender report with up to 31 blocks.
    pub fn sender_report(&mut self, ssrc: u32, info: &SenderInfo, blocks: &[ReportBlock]) -> bool {
        let blocks = &blocks[..blocks.len().min(REPORT_BLOCKS_MAX)];
        let body_len = 24 + blocks.len() * 24;
        let Some(body) = self.reserve(blocks.len() as u8, SENDER_REPORT, body_len) else {
            return false;
        };
        body[0..4].copy_from_slice(&ssrc.to_be_bytes());
        body[4..12].copy_from_slice(&info.ntp.to_be_bytes());
        body[12..16].copy_from_slice(&info.rtp.to_be_bytes());
        body[16..20].copy_from_slice(&info.packets.to_be_bytes());
        body[20..24].copy_from_slice(&info.bytes.to_be_bytes());
        write_blocks(&mut body[24..], blocks);
        true
    }

    /// Appends a receiver report with up to 31 blocks.
    pub fn receiver_report(&mut self, ssrc: u32, blocks: &[ReportBlock]) -> bool {
        let blocks = &blocks[..blocks.len().min(REPORT_BLOCKS_MAX)];
        let body_len = 4 + blocks.len() * 24;
        let Some(body) = self.reserve(blocks.len() as u8, RECEIVER_REPORT, body_len) else {
            return false;
        };
        body[0..4].copy_from_slice(&ssrc.to_be_bytes());
        write_blocks(&mut body[4..], blocks);
        true
    }

    /// Appends an SDES packet with a CNAME of up to 255 bytes.
    pub fn source_description(&mut self, ssrc: u32, name: &str) -> bool {
        let name = &name.as_bytes()[..name.len().min(255)];
        // SSRC, item header, name, then at least one zero byte up to a 32-bit boundary.
        let body_len = 4 + (2 + name.len() + 4) / 4 * 4;
        let Some(body) = self.reserve(1, SOURCE_DESCRIPTION, body_len) else {
            return false;
        };
        body.fill(0);
        body[0..4].copy_from_slice(&ssrc.to_be_bytes());
        body[4] = 1;
        body[5] = name.len() as u8;
        body[6..6 + name.len()].copy_from_slice(name);
        true
    }

    /// Appends an RRTR with this NTP timestamp (RFC 3611 §4.4).
    pub fn reference_time(&mut self, sender: u32, ntp: u64) -> bool {
        let Some(body) = self.reserve(0, EXTENDED_REPORT, 16) else {
            return false;
        };
        body[..4].copy_from_slice(&sender.to_be_bytes());
        body[4..8].copy_from_slice(&[BLOCK_RRTR, 0, 0, 2]);
        body[8..].copy_from_slice(&ntp.to_be_bytes());
        true
    }

    /// Appends the answer to an RRTR that arrived `delay` ago, in 1/65,536 s (DLRR, RFC 3611 §4.5).
    pub fn dlrr(&mut self, sender: u32, to: ReferenceTime, delay: u32) -> bool {
        let Some(body) = self.reserve(0, EXTENDED_REPORT, 20) else {
            return false;
        };
        let head = u32::from_be_bytes([BLOCK_DLRR, 0, 0, 3]);
        body.copy_from_slice(
            [sender, head, to.ssrc, to.time, delay]
                .map(u32::to_be_bytes)
                .as_flattened(),
        );
        true
    }

    /// Appends a BYE packet.
    pub fn bye(&mut self, ssrc: u32) -> bool {
        let Some(body) = self.reserve(1, BYE, 4) else {
            return false;
        };
        body.copy_from_slice(&ssrc.to_be_bytes());
        true
    }

    /// Appends a NACK. `sequences` must ascend, modulo 2^16. Returns how many of them fit.
    pub fn nack(&mut self, sender: u32, media: u32, sequences: &[u16]) -> usize {
        let room = self.free().saturating_sub(12) / 4;
        let mut pairs = 0;
        let mut taken = 0;
        while pairs < room.min(REPORT_BLOCKS_MAX) && taken < sequences.len() {
            taken += pair_len(&sequences[taken..]);
            pairs += 1;
        }
        if taken == 0 {
            return 0;
        }
        let Some(body) = self.reserve(FORMAT_NACK, TRANSPORT_FEEDBACK, 8 + pairs * 4) else {
            return 0;
        };
        body[0..4].copy_from_slice(&sender.to_be_bytes());
        body[4..8].copy_from_slice(&media.to_be_bytes());
        let mut rest = &sequences[..taken];
        for pair in body[8..].as_chunks_mut::<4>().0 {
            let (now, later) = rest.split_at(pair_len(rest));
            let mask = now[1..].iter().fold(0_u16, |mask, sequence| {
                mask | 1 << (sequence.wrapping_sub(now[0]) - 1)
            });
            pair[0..2].copy_from_slice(&now[0].to_be_bytes());
            pair[2..4].copy_from_slice(&mask.to_be_bytes());
            rest = later;
        }
        taken
    }

    /// Appends a picture loss indication, which requests a key frame.
    pub fn pli(&mut self, sender: u32, media: u32) -> bool {
        let Some(body) = self.reserve(FORMAT_PLI, PAYLOAD_FEEDBACK, 8) else {
            return false;
        };
        body[0..4].copy_from_slice(&sender.to_be_bytes());
        body[4..8].copy_from_slice(&media.to_be_bytes());
        true
    }

    /// Appends a REMB bandwidth estimate for up to 31 streams.
    pub fn remb(&mut self, sender: u32, bitrate_bps: u64, ssrcs: &[u32]) -> bool {
        let ssrcs = &ssrcs[..ssrcs.len().min(REPORT_BLOCKS_MAX)];
        let body_len = 16 + ssrcs.len() * 4;
        let Some(body) = self.reserve(FORMAT_REMB, PAYLOAD_FEEDBACK, body_len) else {
            return false;
        };
        let exponent = (64 - bitrate_bps.leading_zeros()).saturating_sub(18);
        let mantissa = (bitrate_bps >> exponent) as u32;
        body[0..4].copy_from_slice(&sender.to_be_bytes());
        body[4..8].fill(0);
        body[8..12].copy_from_slice(b"REMB");
        let packed = ((ssrcs.len() as u32) << 24) | (exponent << 18) | mantissa;
        body[12..16].copy_from_slice(&packed.to_be_bytes());
        for (slot, ssrc) in body[16..].as_chunks_mut().0.iter_mut().zip(ssrcs) {
            *slot = ssrc.to_be_bytes();
        }
        true
    }

    /// Appends transport-wide feedback. `write` fills the body and returns its length, a multiple
    /// of 4. A length of 0 omits the packet.
    pub fn twcc(&mut self, write: impl FnOnce(&mut [u8]) -> usize) -> bool {
        let start = self.len;
        if self.reserve(FORMAT_TWCC, TRANSPORT_FEEDBACK, 0).is_none() {
            return false;
        }
        let used = write(&mut self.buffer[self.len..]);
        if used == 0 {
            self.len = start;
            return false;
        }
        self.len += used;
        self.buffer[start + 2..start + 4].copy_from_slice(&((used / 4) as u16).to_be_bytes());
        true
    }
}

/// Returns how many of the ascending `sequences` fit into one NACK entry (packet id and bitmask).
fn pair_len(sequences: &[u16]) -> usize {
    let first = sequences[0];
    sequences
        .iter()
        .take_while(|sequence| sequence.wrapping_sub(first) <= 16)
        .count()
}

fn write_blocks(body: &mut [u8], blocks: &[ReportBlock]) {
    for (slot, block) in body.as_chunks_mut::<24>().0.iter_mut().zip(blocks) {
        slot[0..4].copy_from_slice(&block.ssrc.to_be_bytes());
        slot[4..8].copy_from_slice(
            &block
                .packets_lost
                .clamp(-0x80_0000, 0x7f_ffff)
                .to_be_bytes(),
        );
        slot[4] = block.fraction_lost;
        slot[8..12].copy_from_slice(&block.highest_sequence.to_be_bytes());
        slot[12..16].copy_from_slice(&block.jitter.to_be_bytes());
        slot[16..20].copy_from_slice(&block.last_report.to_be_bytes());
        slot[20..24].copy_from_slice(&block.delay.to_be_bytes());
    }
}

#[cfg(test)]
mod tests;
