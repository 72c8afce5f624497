//! Assigns an IPv4 address through rtnetlink and announces it by gratuitous ARP (RFC 826, RFC 5944
//! §4.6).
//!
//! The kernel expires the address if this process dies or is paused. Assignment needs
//! `CAP_NET_ADMIN`, and the announcement needs `CAP_NET_RAW`.

use std::io;
use std::mem;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

use anyhow::{Context as _, bail};

use super::ADDRESS_LIFETIME;
use crate::interfaces::{self, Link};

/// ARP hardware type of Ethernet, the only supported link type.
const ARPHRD_ETHER: u16 = 1;
const ETHERTYPE_IPV4: u16 = 0x0800;
const ARP_REQUEST: u16 = 1;

pub(super) fn take(address: IpAddr, name: Option<&str>, announce: bool) -> anyhow::Result<()> {
    let (address, link) = find(address, name)?;
    let seconds = ADDRESS_LIFETIME.as_secs() as u32;
    change(libc::RTM_NEWADDR, address, link.index, Some(seconds))
        .with_context(|| format!("{address} cannot be added to {}", link.name))?;
    if announce && let Some(hardware) = link.hardware {
        self::announce(address, link.index, hardware)
            .with_context(|| format!("{address} cannot be announced on {}", link.name))?;
    }
    Ok(())
}

pub(super) fn release(address: IpAddr, name: Option<&str>) -> anyhow::Result<()> {
    let (address, link) = find(address, name)?;
    match change(libc::RTM_DELADDR, address, link.index, None) {
        Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => Ok(()),
        other => other.with_context(|| format!("{address} cannot be removed from {}", link.name)),
    }
}

fn find(address: IpAddr, name: Option<&str>) -> anyhow::Result<(Ipv4Addr, Link)> {
    let IpAddr::V4(address) = address else {
        bail!("{address}: set rtc.floating_command, only IPv4 addresses are moved without one");
    };
    let link = interfaces::link_for(address, name).with_context(|| {
        format!("no interface is in the network of {address}: set rtc.floating_interface")
    })?;
    Ok((address, link))
}

/// Adds or removes an address, and waits for the netlink acknowledgement.
#[expect(unsafe_code, reason = "the standard library has no netlink sockets")]
fn change(kind: u16, address: Ipv4Addr, index: u32, seconds: Option<u32>) -> io::Result<()> {
    // SAFETY: `socket` takes no pointers, and the new descriptor has no other owner.
    let socket = unsafe {
        let fd = libc::socket(
            libc::AF_NETLINK,
            libc::SOCK_RAW | libc::SOCK_CLOEXEC,
            libc::NETLINK_ROUTE,
        );
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        OwnedFd::from_raw_fd(fd)
    };
    let message = message(kind, address, index, seconds);
    // SAFETY: the pointer and length describe `message`.
    let sent = unsafe {
        libc::send(
            socket.as_raw_fd(),
            message.as_ptr().cast(),
            message.len(),
            0,
        )
    };
    if sent < 0 {
        return Err(io::Error::last_os_error());
    }
    let mut response = [0_u8; 1024];
    // SAFETY: the pointer and length describe `response`.
    let received = unsafe {
        libc::recv(
            socket.as_raw_fd(),
            response.as_mut_ptr().cast(),
            response.len(),
            0,
        )
    };
    let received = usize::try_from(received).map_err(|_| io::Error::last_os_error())?;
    parse_ack(&response[..received])
}

/// Converts the error code of a netlink acknowledgement into a result.
fn parse_ack(response: &[u8]) -> io::Result<()> {
    let code = response
        .get(HEADER..)
        .and_then(|rest| rest.first_chunk::<4>())
        .map(|bytes| i32::from_ne_bytes(*bytes));
    match code {
        Some(0) => Ok(()),
        Some(code) => Err(io::Error::from_raw_os_error(-code)),
        None => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Size of `nlmsghdr`, in bytes.
const HEADER: usize = 16;

/// Encodes a netlink request: `nlmsghdr`, `ifaddrmsg`, `IFA_LOCAL`, `IFA_ADDRESS` and an optional
/// lifetime.
fn message(kind: u16, address: Ipv4Addr, index: u32, seconds: Option<u32>) -> Vec<u8> {
    let create = if kind == libc::RTM_NEWADDR {
        libc::NLM_F_CREATE | libc::NLM_F_REPLACE
    } else {
        0
    };
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_ACK | create) as u16;
    let mut bytes = Vec::with_capacity(64);
    bytes.extend(0_u32.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(flags.to_ne_bytes());
    bytes.extend(1_u32.to_ne_bytes());
    bytes.extend(0_u32.to_ne_bytes());
    // `ifaddrmsg`: family, prefix length, flags, scope (universe).
    bytes.extend([libc::AF_INET as u8, 32, 0, 0]);
    bytes.extend(index.to_ne_bytes());
    let mut attribute = |kind: u16, value: &[u8]| {
        bytes.extend(((4 + value.len()) as u16).to_ne_bytes());
        bytes.extend(kind.to_ne_bytes());
        bytes.extend(value);
    };
    attribute(libc::IFA_LOCAL, &address.octets());
    attribute(libc::IFA_ADDRESS, &address.octets());
    if let Some(seconds) = seconds {
        // `ifa_cacheinfo`: preferred and valid lifetimes, then two timestamps that the kernel sets.
        let mut times = Vec::with_capacity(16);
        for value in [seconds, seconds, 0, 0] {
            times.extend(value.to_ne_bytes());
        }
        attribute(libc::IFA_CACHEINFO, &times);
    }
    let len = bytes.len() as u32;
    bytes[..4].copy_from_slice(&len.to_ne_bytes());
    bytes
}

/// Broadcasts a gratuitous ARP request for the address.
#[expect(unsafe_code, reason = "packet sockets are not in the standard library")]
fn announce(address: Ipv4Addr, index: u32, hardware: [u8; 6]) -> io::Result<()> {
    let protocol = (libc::ETH_P_ARP as u16).to_be();
    // SAFETY: `socket` takes no pointers, and the new descriptor has no other owner.
    let socket = unsafe {
        let fd = libc::socket(
            libc::AF_PACKET,
            libc::SOCK_DGRAM | libc::SOCK_CLOEXEC,
            libc::c_int::from(protocol),
        );
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        OwnedFd::from_raw_fd(fd)
    };
    let packet = announcement(address, hardware);
    // SAFETY: an all-zero `sockaddr_ll` is valid.
    let mut to: libc::sockaddr_ll = unsafe { mem::zeroed() };
    to.sll_family = libc::AF_PACKET as u16;
    to.sll_protocol = protocol;
    to.sll_ifindex = index as libc::c_int;
    to.sll_halen = 6;
    to.sll_addr[..6].fill(0xff);
    // SAFETY: the pointers and lengths are those of the packet and the address.
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            packet.as_ptr().cast(),
            packet.len(),
            0,
            std::ptr::from_ref(&to).cast(),
            mem::size_of::<libc::sockaddr_ll>() as libc::socklen_t,
        )
    };
    if sent < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Encodes a gratuitous ARP request, whose sender and target are both `address`.
fn announcement(address: Ipv4Addr, hardware: [u8; 6]) -> Vec<u8> {
    let mut packet = Vec::with_capacity(28);
    packet.extend(ARPHRD_ETHER.to_be_bytes());
    packet.extend(ETHERTYPE_IPV4.to_be_bytes());
    packet.extend([6, 4]);
    packet.extend(ARP_REQUEST.to_be_bytes());
    packet.extend(hardware);
    packet.extend(address.octets());
    packet.extend([0; 6]);
    packet.extend(address.octets());
    packet
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn netlink_and_arp_messages_have_the_expected_layout() {
        let address = Ipv4Addr::new(10, 79, 0, 201);
        let bytes = message(libc::RTM_NEWADDR, address, 7, Some(3));
        assert_eq!(bytes.len(), HEADER + 8 + 8 + 8 + 20);
        assert_eq!(bytes[..4], (bytes.len() as u32).to_ne_bytes());
        assert_eq!(bytes[HEADER..HEADER + 4], [2, 32, 0, 0]);
        assert_eq!(bytes[HEADER + 4..HEADER + 8], 7_u32.to_ne_bytes());
        assert_eq!(bytes[HEADER + 12..HEADER + 16], [10, 79, 0, 201]);
        let shorter = message(libc::RTM_DELADDR, address, 7, None);
        assert_eq!(shorter.len(), HEADER + 8 + 8 + 8);
        let arp = announcement(address, [2, 0, 0, 0, 0, 9]);
        assert_eq!(arp.len(), 28);
        assert_eq!(arp[14..18], arp[24..28], "sender and target are equal");
    }

    #[test]
    fn netlink_error_code_becomes_an_io_error() {
        let acknowledgement = |code: i32| {
            let mut bytes = vec![0; HEADER];
            bytes.extend(code.to_ne_bytes());
            bytes
        };
        assert!(parse_ack(&acknowledgement(0)).is_ok());
        let refused = parse_ack(&acknowledgement(-libc::EPERM)).expect_err("refused");
        assert_eq!(refused.raw_os_error(), Some(libc::EPERM));
        assert!(parse_ack(&[]).is_err());
    }
}
