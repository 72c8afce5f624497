//! Has the kernel sort a port's datagrams into two sockets: routine receiver reports, and all others.
//!
//! The sockets form an `SO_REUSEPORT` group, and a classic BPF program picks one for each datagram
//! (socket(7)). That needs no privilege. SRTCP leaves only the first header in the clear (RFC 3711 §3.4),
//! so the program judges what follows a report by its length.

use std::io;
use std::net::UdpSocket;

use libc::{
    BPF_ABS, BPF_ADD, BPF_ALU, BPF_AND, BPF_H, BPF_JEQ, BPF_JGT, BPF_JMP, BPF_LD, BPF_LEN,
    BPF_MISC, BPF_MUL, BPF_RET, BPF_SUB, BPF_TAX, BPF_X, sock_filter,
};
use socket2::{SockRef, Socket};

use super::set_option;

/// The version and the packet type in the first two bytes of RTCP (RFC 3550 §6.4.2).
const VERSION_AND_TYPE: u32 = 0xc0ff;
const RECEIVER_REPORT: u32 = 0x8000 | 201;
/// The length field of a report with 31 blocks. Longer datagrams would fill the buffer between two reads.
const WORDS_MAX: u32 = 1 + 31 * 6;
/// Bytes behind a routine report: nothing, or a bandwidth estimate (REMB) for one or two streams.
/// A PLI has 12 and a FIR 20. A NACK has 12, and 4 for each entry, so one of three or four entries looks routine.
const ROUTINE: [u32; 3] = [0, 24, 28];
/// Bytes of SRTCP's index and tag, with AES-GCM and with HMAC-SHA1.
const TRAILERS: [u32; 2] = [20, 14];
/// Places in the group, in the order of binding.
const MAIN: u32 = 0;
const REPORTS: u32 = 1;

/// The program sees the datagram's payload. A read beyond its end returns 0, which is [`MAIN`].
fn program() -> Vec<sock_filter> {
    // A comparison skips `jt` instructions if it holds, and `jf` if not.
    let jump = |code: u32, k, jt, jf| {
        let code = code as u16;
        sock_filter { code, jt, jf, k }
    };
    let step = |code, k| jump(code, k, 0, 0);
    let mut program = vec![
        step(BPF_LD | BPF_H | BPF_ABS, 0),
        step(BPF_ALU | BPF_AND, VERSION_AND_TYPE),
        jump(BPF_JMP | BPF_JEQ, RECEIVER_REPORT, 1, 0),
        step(BPF_RET, MAIN),
        step(BPF_LD | BPF_H | BPF_ABS, 2),
        jump(BPF_JMP | BPF_JGT, WORDS_MAX, 0, 1),
        step(BPF_RET, MAIN),
        // The datagram's bytes less those of the report.
        step(BPF_ALU | BPF_ADD, 1),
        step(BPF_ALU | BPF_MUL, 4),
        step(BPF_MISC | BPF_TAX, 0),
        step(BPF_LD | BPF_LEN, 0),
        step(BPF_ALU | BPF_SUB | BPF_X, 0),
    ];
    for trailer in TRAILERS {
        for behind in ROUTINE {
            program.push(jump(BPF_JMP | BPF_JEQ, behind + trailer, 0, 1));
            program.push(step(BPF_RET, REPORTS));
        }
    }
    program.push(step(BPF_RET, MAIN));
    program
}

/// Binds `reports` to the address of `main`. After an error the caller must close `reports`.
///
/// Every node binds its main socket without `SO_REUSEPORT`, so a second node still finds the port taken.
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
