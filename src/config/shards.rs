//! Chooses a node's number of media threads from its cores and its UDP ports.

use std::time::Duration;

use super::value::PortRange;
use super::{ConfigError, range};
use crate::value::Period;

/// Maximum number of shards of a node.
pub(crate) const SHARDS_MAX: u16 = 64;

/// A node's media threads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shards {
    /// The number of shards, each with its own UDP port.
    pub count: u16,
    /// The number that the node would choose if it had enough ports.
    desired: u16,
}

impl Shards {
    /// Takes `rtc.shards` if given, and otherwise one shard per core and port.
    pub(crate) fn choose(
        given: Option<u16>,
        udp: PortRange,

        cores: usize,
    ) -> Result<Self, ConfigError> {
        let further_ports = |last: u16| last.saturating_sub(udp.first);
        if let Some(given) = given {
            let count = range("rtc.shards", given.into(), 1, SHARDS_MAX.into())? as u16;
            if udp.first != 0 && further_ports(udp.last.unwrap_or(u16::MAX)) < count - 1 {
                let text = format!("{count} shards need {count} consecutive ports");
                return Err(ConfigError::value("rtc.udp_port", text));
            }
            let desired = count;
            return Ok(Self { count, desired });
        }
        let desired = if udp.first == 0 {
            1
        } else {
            cores.clamp(1, SHARDS_MAX.into()) as u16
        };
        let count = desired.min(udp.last.map_or(0, further_ports).saturating_add(1));
        Ok(Self { count, desired })
    }

    pub(crate) fn warning(self, first_port: u16) -> Option<String> {
        let Self { count, desired } = self;
        let last_port = first_port.saturating_add(desired - 1);
        (count < desired).then(|| {
            format!(
                "media uses only {count} of {desired} cores, because each needs its own UDP port; \
                 set `rtc.udp_port: {first_port}-{last_port}` and open those ports, \
                 or set `rtc.shards: {count}` to keep this"
            )
        })
    }
}

/// Checks `rtc.read_interval`.
pub(crate) fn read_interval(given: Option<Period>) -> Result<Duration, ConfigError> {
    let interval = given.map_or(Duration::from_micros(1800), |period| period.0);
    if interval > Duration::from_millis(10) {
        return Err(ConfigError::value(
            "rtc.read_interval",
            "must be at most 10ms",
        ));
    }
    Ok(interval)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_has_one_shard_per_core_as_far_as_its_ports_allow() {
        let choose = |given, last| {
            let udp = PortRange { first: 7882, last };
            let shards = Shards::choose(given, udp, 8).expect("valid");
            (shards.count, shards.warning(udp.first))
        };
        assert_eq!(choose(None, Some(7892)), (8, None));

        assert_eq!(choose(Some(3), None), (3, None));
        for (last, count) in [(None, 1), (Some(7884), 3)] {
            let (chosen, warning) = choose(None, last);
            assert_eq!(chosen, count);
            assert!(warning.is_some_and(|text| text.contains("`rtc.udp_port: 7882-7889`")));
        }
    }
}
