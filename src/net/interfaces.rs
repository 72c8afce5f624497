//! Lists the host's addresses for ICE candidates.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use if_addrs::Interface;

/// Returns the host's addresses, IPv4 first, except loopback and link-local ones.
///
/// Interfaces whose link is down are included only if all links are down, as during boot.
#[must_use]
pub fn addresses() -> Vec<IpAddr> {
    addresses_where(|_, _| true)
}

/// Like [`addresses`], but only those that `permits` accepts by interface name and address.
#[must_use]
pub fn addresses_where(permits: impl Fn(&str, IpAddr) -> bool) -> Vec<IpAddr> {
    let mut usable = all();
    usable.retain(|one| permits(&one.name, one.ip()));
    usable.retain(|one| !one.is_loopback() && !one.is_link_local() && !one.ip().is_unspecified());
    if usable.iter().any(Interface::is_oper_up) {
        usable.retain(Interface::is_oper_up);
    }
    let mut addresses: Vec<_> = usable.iter().map(Interface::ip).collect();
    addresses.sort_by_key(IpAddr::is_ipv6);
    addresses.dedup();
    addresses
}

/// Returns whether any interface has this address, even if its link is down.
#[must_use]
pub fn is_assigned(address: IpAddr) -> bool {
    all().iter().any(|one| one.ip() == address)
}

/// The address that listens on all interfaces: `::` for both families, or `0.0.0.0` on a host without IPv6.
#[must_use]
pub fn wildcard() -> IpAddr {
    match std::net::UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)) {
        Ok(_) => Ipv6Addr::UNSPECIFIED.into(),
        Err(_) => Ipv4Addr::UNSPECIFIED.into(),
    }
}

fn all() -> Vec<Interface> {
    if_addrs::get_if_addrs().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_addresses_exclude_loopback() {
        assert!(is_assigned(Ipv4Addr::LOCALHOST.into()));
        assert!(addresses().iter().all(|address| !address.is_loopback()));
    }
}
