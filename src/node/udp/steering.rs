//! Has the kernel sort a port's datagrams into two sockets: receiver reports, and all others.
//!
//! The sockets form an `SO_REUSEPORT` group, and a classic BPF program picks one for each datagram
//! (socket(7)). That needs no privilege. SRTCP leaves the first header in the clear (RFC 3711 §3.4).

use std::io;
use std::net::UdpSocket;

use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_H, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET};
use socket2::{SockRef, Socket};

use super::set_option;

/// The version and the packet type in the first two bytes of RTCP (RFC 3550 §6.4.2).
const VERSION_AND_TYPE: u32 = 0xc0ff;
const RECEIVER_REPORT: u32 = 0x8000 | 201;
/// Places in the group, in the order of binding.
const MAIN: u32 = 0;
const REPORTS: u32 = 1;

/// Reads the datagram's payload. A read beyond its end returns 0, which is [`MAIN`].
const PROGRAM: [libc::sock_filter; 5] = [
    instruction(BPF_LD | BPF_H | BPF_ABS, 0, 0),
    instruction(BPF_ALU | BPF_AND | BPF_K, VERSION_AND_TYPE, 0),
    instruction(BPF_JMP | BPF_JEQ | BPF_K, RECEIVER_REPORT, 1),
    instruction(BPF_RET | BPF_K, REPORTS, 0),
    instruction(BPF_RET | BPF_K, MAIN, 0),
];

/// `skipped`: instructions that a comparison skips when it fails.
const fn instruction(code: u32, operand: u32, skipped: u8) -> libc::sock_filter {
    libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf: skipped,
        k: operand,
    }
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
    let mut instructions = PROGRAM;
    let program = libc::sock_fprog {
        len: instructions.len() as u16,
        filter: instructions.as_mut_ptr(),
    };
    let option = libc::SO_ATTACH_REUSEPORT_CBPF;
    set_option(reports, libc::SOL_SOCKET, option, &program)
}
