//! Steers routine RTCP receiver reports and transport-cc feedback, those without a NACK, PLI or
//! FIR, to a second socket on the same port.
//!
//! The sockets form an `SO_REUSEPORT` group, and a classic BPF program picks the socket for each
//! datagram (socket(7)). That needs no privilege. SRTCP encrypts everything after the first header
//! (RFC 3711 §3.4), so the program classifies compound packets by length.

use std::io;
use std::net::UdpSocket;

use libc::{
    BPF_ABS, BPF_ADD, BPF_ALU, BPF_AND, BPF_H, BPF_JEQ, BPF_JGT, BPF_JMP, BPF_LD, BPF_LEN,
    BPF_MISC, BPF_MUL, BPF_RET, BPF_SUB, BPF_TAX, BPF_X, sock_filter,
};
use socket2::{SockRef, Socket};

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
/// Socket indices in the `SO_REUSEPORT` group, in bind order.
const MAIN: u32 = 0;
const REPORTS: u32 = 1;

/// Builds the BPF program, which runs on the UDP payload. An out-of-bounds read selects socket 0,
/// [`MAIN`].
fn program() -> Vec<sock_filter> {
    // Builds a BPF jump, which skips `jt` instructions if its condition is true, and `jf`
    // otherwise.
    let jump = |code: u32, k, jt, jf| {
        let code = code as u16;
        sock_filter { code, jt, jf, k }
    };
    let step = |code, k| jump(code, k, 0, 0);
    let mut program = vec![
        step(BPF_LD | BPF_H | BPF_ABS, 0),
        step(BPF_ALU | BPF_AND, VERSION_FORMAT_AND_TYPE),
        jump(BPF_JMP | BPF_JEQ, TRANSPORT_CC, 3, 0),
        step(BPF_ALU | BPF_AND, VERSION_AND_TYPE),
        jump(BPF_JMP | BPF_JEQ, RECEIVER_REPORT, 1, 0),
        step(BPF_RET, MAIN),
        step(BPF_LD | BPF_H | BPF_ABS, 2),
        jump(BPF_JMP | BPF_JGT, WORDS_MAX, 0, 1),
        step(BPF_RET, MAIN),
        // Compute the datagram length minus the report length.
        step(BPF_ALU | BPF_ADD, 1),
        step(BPF_ALU | BPF_MUL, 4),
        step(BPF_MISC | BPF_TAX, 0),
        step(BPF_LD | BPF_LEN, 0),
        step(BPF_ALU | BPF_SUB | BPF_X, 0),
    ];
    for trailer in SRTCP_TRAILER_BYTES {
        for trailing in ROUTINE_SUFFIX_BYTES {
            program.push(jump(BPF_JMP | BPF_JEQ, trailing + trailer, 0, 1));
            program.push(step(BPF_RET, REPORTS));
        }
    }
    program.push(step(BPF_RET, MAIN));
    program
}

/// Binds `reports` to the address of `main`. The kernel then delivers RTCP receiver reports to
/// `reports`. After an error, the caller must close that socket.
///
/// A second node on this host cannot bind the port, because nodes bind their main socket without
/// `SO_REUSEPORT`.
pub(super) fn divert_reports(main: &UdpSocket, reports: &Socket) -> io::Result<()> {
    let main = SockRef::from(main);
    reports.set_reuse_address(main.reuse_address()?)?;
    reports.set_reuse_port(true)?;
    main.set_reuse_port(true)?;
    reports.bind(&main.local_addr()?)?;
    let mut instructions = program();
    let program = libc::sock_fprog {
        len: instructions.len() as u16,
        filter: instructions.as_mut_ptr(),
    };
    let option = libc::SO_ATTACH_REUSEPORT_CBPF;
    set_option(reports, libc::SOL_SOCKET, option, &program)
}
