//! Steers each datagram of a port to its shard's socket. Routine RTCP receiver reports and transport-cc feedback,
//! those without a NACK, PLI or FIR, go to that shard's second socket.
//!
//! The sockets form an `SO_REUSEPORT` group, and a classic BPF program picks the socket for each
//! datagram (socket(7)). That needs no privilege. SRTCP encrypts everything after the first header
//! (RFC 3711 §3.4), so the program classifies compound packets by length.
//!
//! The Python SDK puts each NACK behind a report. So a report counts as routine only if nothing
//! follows it, or as many bytes as a REMB for one or two streams has.

use std::io;
use std::net::{IpAddr, UdpSocket};

use flotilla_media::flow::Flow;
use flotilla_media::relay::{keys, transit};
use libc::{
    BPF_A, BPF_ABS, BPF_ADD, BPF_ALU, BPF_AND, BPF_B, BPF_H, BPF_IMM, BPF_JA, BPF_JEQ, BPF_JGE,
    BPF_JGT, BPF_JMP, BPF_LD, BPF_LDX, BPF_LEN, BPF_MEM, BPF_MISC, BPF_MUL, BPF_RET, BPF_RSH,
    BPF_ST, BPF_SUB, BPF_TAX, BPF_W, BPF_X, SKF_NET_OFF, sock_filter,
};

use super::set_option;

/// Mask for the version and packet type in the first two bytes of RTCP (RFC 3550 §6.4.2).
const VERSION_AND_TYPE: u32 = 0xc0ff;
const RECEIVER_REPORT: u32 = 0x8000 | 201;
/// The same with the feedback message type, and its value for transport-cc (RFC 4585 §6.1).
const VERSION_FORMAT_AND_TYPE: u32 = 0xdfff;
const TRANSPORT_CC: u32 = 0x8f00 | 205;
/// Maximum length of a receiver report that goes to the second socket, in 32-bit words. It allows
/// 31 report blocks. Longer datagrams could fill that socket's buffer.
const WORDS_MAX: u32 = 1 + 31 * 6;
/// A compound RTCP packet is steered to the second socket only if this many bytes follow its
/// receiver report. 24 and 28 are the sizes of a REMB for one and two streams.
///
/// This excludes a PLI (12 bytes) and a FIR (20 bytes). A NACK with three or four entries has the
/// size of a REMB, and is steered by mistake.
const ROUTINE_SUFFIX_BYTES: [u32; 3] = [0, 24, 28];
/// Bytes of SRTCP's index and tag, with AES-GCM and with HMAC-SHA1.
const SRTCP_TRAILER_BYTES: [u32; 2] = [20, 14];
/// The multiplier of Fibonacci hashing.
const MULTIPLIER: u32 = 0x9e37_79b1;
/// Number of ranges that share their return instructions. A conditional jump skips at most 255 instructions.
const BLOCK_RANGES: usize = 64;

type Program = Vec<sock_filter>;

const fn step(code: u32, k: u32) -> sock_filter {
    sock_filter {
        code: code as u16,
        jt: 0,
        jf: 0,
        k,
    }
}

/// Compares the accumulator with `k`, and skips one of two numbers of instructions.
const fn jump(test: u32, k: u32, if_true: usize, if_false: usize) -> sock_filter {
    sock_filter {
        jt: if_true as u8,
        jf: if_false as u8,
        ..step(BPF_JMP | test, k)
    }
}

fn branch(test: u32, k: u32, then: &[sock_filter], otherwise: &[sock_filter]) -> Program {
    [
        &[jump(test, k, 0, then.len() + 1)],
        then,
        &[step(BPF_JMP | BPF_JA, otherwise.len() as u32)],
        otherwise,
    ]
    .concat()
}

/// Loads `offset` for a routine report, and 0 for any other datagram.
fn load_if_report(offset: u32) -> Program {
    let [yes, no] = [offset, 0].map(|value| [step(BPF_LD | BPF_IMM, value)]);
    let mut by_suffix = no.to_vec();
    for trailer in SRTCP_TRAILER_BYTES {
        for suffix in ROUTINE_SUFFIX_BYTES {
            by_suffix = branch(BPF_JEQ, suffix + trailer, &yes, &by_suffix);
        }
    }
    // The datagram's length minus the report's.
    let suffix = [
        step(BPF_ALU | BPF_ADD, 1),
        step(BPF_ALU | BPF_MUL, 4),
        step(BPF_MISC | BPF_TAX, 0),
        step(BPF_LD | BPF_LEN, 0),
        step(BPF_ALU | BPF_SUB | BPF_X, 0),
    ];
    let mut by_length = vec![step(BPF_LD | BPF_H | BPF_ABS, 2)];
    by_length.extend(branch(
        BPF_JGT,
        WORDS_MAX,
        &no,
        &[&suffix, &by_suffix[..]].concat(),
    ));
    let mut program = vec![
        step(BPF_LD | BPF_H | BPF_ABS, 0),
        step(BPF_ALU | BPF_AND, VERSION_FORMAT_AND_TYPE),
        jump(BPF_JEQ, TRANSPORT_CC, 2, 0),
        step(BPF_ALU | BPF_AND, VERSION_AND_TYPE),
    ];
    program.extend(branch(BPF_JEQ, RECEIVER_REPORT, &by_length, &no));
    program
}

/// Hashes a flow to 31 bits. The kernel would need two instructions to compare a larger number.
fn hash(flow: Flow) -> u32 {
    let value = match flow {
        Flow::Relay(tag) => tag,
        Flow::Client(address) => {
            let low = match address.ip() {
                IpAddr::V4(ip) => ip.to_bits(),
                IpAddr::V6(ip) => ip.to_bits() as u32,
            };
            low.wrapping_mul(MULTIPLIER)
                .wrapping_add(address.port().into())
        }
    };
    value.wrapping_mul(MULTIPLIER) >> 1
}

/// Loads the [`hash`] of the datagram's flow. IP options give a wrong one, and the shard then hands the datagram over.
fn load_hash() -> Program {
    let in_header = |size, at: i32| step(BPF_LD | BPF_ABS | size, (SKF_NET_OFF + at) as u32);
    let source = |ip_at, port_at| {
        [
            in_header(BPF_H, port_at),
            step(BPF_MISC | BPF_TAX, 0),
            in_header(BPF_W, ip_at),
            step(BPF_ALU | BPF_MUL, MULTIPLIER),
            step(BPF_ALU | BPF_ADD | BPF_X, 0),
        ]
    };
    let mut value = vec![in_header(BPF_B, 0)];
    value.extend(branch(BPF_JGE, 6 << 4, &source(20, 40), &source(12, 20)));
    for (first_byte, start) in [
        (transit::FIRST_BYTE, transit::HEAD_LEN),
        (keys::FIRST_BYTE, 0),
    ] {
        value = branch(
            BPF_JEQ,
            first_byte.into(),
            &[step(BPF_LD | BPF_W | BPF_ABS, start as u32 + 1)],
            &value,
        );
    }
    [
        &[step(BPF_LD | BPF_B | BPF_ABS, 0)],
        &value[..],
        &[
            step(BPF_ALU | BPF_MUL, MULTIPLIER),
            step(BPF_ALU | BPF_RSH, 1),
        ],
    ]
    .concat()
}

/// Finds the accumulator in `ranges` by binary search, and returns that range's shard plus the index register.
/// Each range is its lowest hash and its shard.
fn search(ranges: &[(u32, usize)]) -> Program {
    if ranges.len() > BLOCK_RANGES {
        let (low, high) = ranges.split_at((ranges.len() / 2).next_multiple_of(BLOCK_RANGES));
        let low = search(low);
        return [
            vec![
                jump(BPF_JGE, high[0].0, 0, 1),
                step(BPF_JMP | BPF_JA, low.len() as u32),
            ],
            low,
            search(high),
        ]
        .concat();
    }
    let mut shards: Vec<_> = ranges.iter().map(|(_, shard)| *shard).collect();
    shards.sort_unstable();
    shards.dedup();
    let finish = |shard: &usize| {
        [
            step(BPF_LD | BPF_IMM, *shard as u32),
            step(BPF_ALU | BPF_ADD | BPF_X, 0),
            step(BPF_RET | BPF_A, 0),
        ]
    };
    let mut program = Vec::new();
    let mut open = vec![ranges];
    while let Some(part) = open.pop() {
        if part.len() == 1 {
            continue;
        }
        // A part of n ranges has n - 1 jumps, in preorder. The return instructions follow the last jump.
        let to_end = ranges.len() - 2 - program.len();
        let distance = |half: &[(u32, usize)], to_jump| match half {
            [(_, shard)] => to_end + 3 * shards.partition_point(|one| one < shard),
            _ => to_jump,
        };
        let (low, high) = part.split_at(part.len() / 2);
        program.push(jump(
            BPF_JGE,
            high[0].0,
            distance(high, low.len() - 1),
            distance(low, 0),
        ));
        open.extend([high, low]);
    }
    program.extend(shards.iter().flat_map(finish));
    program
}

/// Replaces the program of the group that has `socket`. The sockets for reports begin at index `reports`,
/// which is 0 if there are none. Any shard may get a flow that is not in `flows`.
///
/// Fails with `OutOfMemory` if the program exceeds the kernel's limits, such as `net.core.optmem_max`.
pub(super) fn attach(
    socket: &UdpSocket,
    flows: &[(Flow, usize)],
    reports: usize,
) -> io::Result<()> {
    let mut ranges: Vec<_> = flows
        .iter()
        .map(|(flow, shard)| (hash(*flow), *shard))
        .collect();
    ranges.sort_unstable();
    ranges.dedup_by_key(|(_, shard)| *shard);
    // The program runs on the UDP payload. A read beyond its end selects socket 0.
    let mut instructions = load_if_report(reports as u32);
    if ranges.is_empty() {
        instructions.push(step(BPF_RET | BPF_A, 0));
    } else {
        instructions.extend(
            [
                vec![step(BPF_ST, 0)],
                load_hash(),
                vec![step(BPF_LDX | BPF_MEM, 0)],
                search(&ranges),
            ]
            .concat(),
        );
    }
    if instructions.len() > libc::BPF_MAXINSNS as usize {
        return Err(io::ErrorKind::OutOfMemory.into());
    }
    let program = libc::sock_fprog {
        len: instructions.len() as u16,
        filter: instructions.as_mut_ptr(),
    };
    set_option(
        socket,
        libc::SOL_SOCKET,
        libc::SO_ATTACH_REUSEPORT_CBPF,
        &program,
    )
}
