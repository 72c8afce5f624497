//! Converts health faults and indirect ping results to and from protobuf.

use flotilla_control::liveness::table::{Finding, HealthFault};

use super::proto::{self, indirect_ping_reply};

impl From<HealthFault> for proto::HealthFault {
    fn from(value: HealthFault) -> Self {
        match value {
            HealthFault::None => Self::None,
            HealthFault::Disk => Self::Disk,
            HealthFault::Log => Self::Log,
        }
    }
}

impl From<proto::HealthFault> for HealthFault {
    fn from(value: proto::HealthFault) -> Self {
        match value {
            proto::HealthFault::None => Self::None,
            proto::HealthFault::Disk => Self::Disk,
            proto::HealthFault::Log => Self::Log,
        }
    }
}

impl From<Finding> for indirect_ping_reply::Finding {
    fn from(value: Finding) -> Self {
        match value {
            Finding::Unknown => Self::Unknown,
            Finding::Heard => Self::Heard,
            Finding::Silent => Self::Silent,
            Finding::Gone => Self::Gone,
        }
    }
}

impl From<indirect_ping_reply::Finding> for Finding {
    fn from(value: indirect_ping_reply::Finding) -> Self {
        match value {
            indirect_ping_reply::Finding::Unknown => Self::Unknown,
            indirect_ping_reply::Finding::Heard => Self::Heard,
            indirect_ping_reply::Finding::Silent => Self::Silent,
            indirect_ping_reply::Finding::Gone => Self::Gone,
        }
    }
}
