//! Sorts the available regions by their distance from a client.

use std::net::IpAddr;

use flotilla_model::id::Region;
use flotilla_model::region::{RegionStatus, Regions};
use ipnet::IpNet;

/// A region that accepts clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Choice<'a> {
    /// The region's name.
    pub region: &'a Region,
    /// The URL to which clients connect.
    pub url: &'a str,
    /// RTT from the client's region in milliseconds, or `u32::MAX` if unknown.
    pub distance_ms: u32,
}

/// Returns the regions that accept clients, sorted by RTT from the client's region.
///
/// A longest prefix match on `address` finds the client's region. If no network matches, the local
/// region is assumed, because DNS sent the client here.
#[must_use]
pub fn nearest(regions: &Regions, address: Option<IpAddr>) -> Vec<Choice<'_>> {
    let address = address.map(|address| address.to_canonical());
    let matches = regions.reports.iter().flat_map(|(name, report)| {
        let networks = report
            .networks
            .iter()
            .filter_map(|text| text.parse::<IpNet>().ok());
        networks.filter_map(move |net| net.contains(&address?).then_some((net.prefix_len(), name)))
    });
    let Some(origin) = matches.max().map(|(_, name)| name).or(regions.own_name()) else {
        return Vec::new();
    };
    let round_trip = |from, to| regions.reports.get(from)?.round_trips_ms.get(to).copied();
    let open = regions.present().filter(|(name, record)| {
        if Some(*name) == regions.own_name() {
            !regions.is_closed()
        } else {
            record.status == RegionStatus::Serving && !regions.is_silent(name)
        }
    });
    let choices = open.filter_map(|(region, _)| {
        let measured = round_trip(origin, region).or(round_trip(region, origin));
        Some(Choice {
            region,
            url: &regions.reports.get(region)?.url,
            distance_ms: if region == origin {
                0
            } else {
                measured.unwrap_or(u32::MAX)
            },
        })
    });
    let mut choices: Vec<_> = choices.collect();
    choices.sort_by_key(|choice| (choice.distance_ms, choice.region != origin));
    choices
}
