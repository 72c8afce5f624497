//! Converts health faults and indirect ping results to and from protobuf.

use flotilla_control::liveness::table::{Ailment, Finding};

use super::proto::{self, inquire_reply};

impl From<Ailment> for proto::Ailment {
    fn from(value: Ailment) -> Self {
        match value {
            Ailment::None => Self::None,
            Ailment::Disk => Self::Disk,
            Ailment::Log => Self::Log,
            Ailment::Sessions => Self::Sessions,
        }
    }
}

impl From<proto::Ailment> for Ailment {
    fn from(value: proto::Ailment) -> Self {
        match value {
            proto::Ailment::None => Self::None,
            proto::Ailment::Disk => Self::Disk,
            proto::Ailment::Log => Self::Log,
            proto::Ailment::Sessions => Self::Sessions,
        }
    }
}

impl From<Finding> for inquire_reply::Finding {
    fn from(value: Finding) -> Self {
        match value {
            Finding::Unknown => Self::Unknown,
            Finding::Heard => Self::Heard,
            Finding::Silent => Self::Silent,
            Finding::Gone => Self::Gone,
        }
    }
}

impl From<inquire_reply::Finding> for Finding {
    fn from(value: inquire_reply::Finding) -> Self {
        match value {
            inquire_reply::Finding::Unknown => Self::Unknown,
            inquire_reply::Finding::Heard => Self::Heard,
            inquire_reply::Finding::Silent => Self::Silent,
            inquire_reply::Finding::Gone => Self::Gone,
        }
    }
}
