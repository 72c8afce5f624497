//! Lists the host's addresses for ICE candidates, and finds the network interface for a floating
//! IP.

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

/// The link-layer identity of an interface.
#[cfg(target_os = "linux")]
#[derive(PartialEq, Debug)]
pub(crate) struct Link {
    pub(crate) name: String,
    pub(crate) index: u32,
    /// The MAC address, if the interface has one.
    pub(crate) hardware: Option<[u8; 6]>,
}

/// Returns the interface called `name`. If `name` is `None`, returns an interface whose subnet
/// contains `address`.
#[cfg(target_os = "linux")]
pub(crate) fn link_for(address: Ipv4Addr, name: Option<&str>) -> Option<Link> {
    let matching = all().into_iter().filter(|one| match (name, &one.addr) {
        (Some(name), _) => one.name == name,
        (None, if_addrs::IfAddr::V4(own)) => {
            own.ip != address && own.ip & own.netmask == address & own.netmask
        }
        (None, _) => false,
    });
    let Some(interface) = matching.min_by_key(|one| !one.is_oper_up()) else {
        return link_from_sysfs(name?);
    };
    Some(Link {
        name: interface.name,
        index: interface.index?,
        hardware: interface
            .mac_addr
            .filter(|mac| !mac.is_zero())
            .map(|mac| mac.0),
    })
}

/// Looks up an interface in sysfs, because `if_addrs` omits interfaces without an IP address.
#[cfg(target_os = "linux")]
fn link_from_sysfs(name: &str) -> Option<Link> {
    let read = |file| std::fs::read_to_string(format!("/sys/class/net/{name}/{file}")).ok();
    let mac: Vec<_> = read("address")?
        .trim()
        .split(':')
        .filter_map(|octet| u8::from_str_radix(octet, 16).ok())
        .collect();
    Some(Link {
        name: name.to_owned(),
        index: read("ifindex")?.trim().parse().ok()?,
        hardware: <[u8; 6]>::try_from(mac).ok().filter(|mac| *mac != [0; 6]),
    })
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

    #[cfg(target_os = "linux")]
    #[test]
    fn interface_lookup_gives_the_same_result_by_subnet_by_name_and_from_sysfs() {
        let address = Ipv4Addr::new(127, 0, 0, 9);
        let link = link_for(address, None);
        assert!(link.is_some());
        assert_eq!(link, link_for(address, Some("lo")));
        assert_eq!(link, link_from_sysfs("lo"));
        assert_eq!(link_for(address, Some("missing")), None);
    }
}
