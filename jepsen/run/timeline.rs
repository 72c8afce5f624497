//! Records each injected fault with its injection, healing and recovery times.

use serde::{Deserialize, Serialize};

use crate::history::{Kind, Operation};
use crate::nemesis::{FaultClass, Role};
use crate::wire::checker::CutOff;

/// Result of a fault injection.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Outcome {
    /// The fault was injected.
    Installed,
    /// This machine or cluster size does not support the fault.
    Missing(String),
    /// The injection failed and may have taken partial effect.
    Indeterminate(String),
}

/// One injected fault. Times are nanoseconds since the run began.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct Fault {
    pub(crate) class: FaultClass,
    pub(crate) role: Role,
    pub(crate) hit: Vec<u64>,
    /// The Raft leader at injection time.
    pub(crate) leader: u64,
    pub(crate) description: String,
    pub(crate) outcome: Outcome,
    pub(crate) at: u64,
    pub(crate) healed: u64,
    /// Time at which every node accepted writes again. It is the same for faults that were injected
    /// as a group.
    pub(crate) recovered: u64,
    /// Whether the fault was injected in a group with other faults.
    pub(crate) combined: bool,
    pub(crate) remarks: Vec<String>,
}

impl Fault {
    /// Returns the nodes that this fault may have kept from the others.
    pub(crate) fn cut_offs(&self) -> impl Iterator<Item = CutOff> {
        let is_orderly = matches!(
            self.class,
            FaultClass::Drain | FaultClass::LeaderTransfer | FaultClass::RollingRestart
        );
        let affects_all = matches!(
            self.class,
            FaultClass::Ring
                | FaultClass::Bridge
                | FaultClass::Delay
                | FaultClass::Jitter
                | FaultClass::Loss
                | FaultClass::Corruption
        );
        (1..=u64::from(u8::MAX))
            .filter(move |node| !is_orderly && (affects_all || self.hit.contains(node)))
            .map(|node| CutOff {
                node,
                during: self.at as f64 / 1e9..=self.recovered as f64 / 1e9,
            })
    }

    /// Returns the longest interval without an acknowledged write at any node, from injection to
    /// recovery.
    pub(crate) fn unavailable_ns(&self, operations: &[Operation]) -> u64 {
        let mut last = self.at;
        let mut longest = 0;
        let acknowledged = operations
            .iter()
            .filter(|operation| operation.kind == Kind::Ok && operation.f == "write")
            .map(|operation| operation.time)
            .filter(|time| (self.at..=self.recovered).contains(time));
        for time in acknowledged {
            longest = longest.max(time - last);
            last = time;
        }
        longest.max(self.recovered.saturating_sub(last))
    }

    /// Returns the longest interval without an acknowledged write, from injection to healing.
    pub(crate) fn unavailable_during_ns(&self, operations: &[Operation]) -> u64 {
        let during = Self {
            recovered: self.healed,
            ..self.clone()
        };
        during.unavailable_ns(operations)
    }

    /// Counts the operations acknowledged while the fault was active.
    pub(crate) fn acknowledged_during(&self, operations: &[Operation]) -> usize {
        operations
            .iter()
            .filter(|operation| operation.kind == Kind::Ok)
            .filter(|operation| (self.at..=self.healed).contains(&operation.time))
            .count()
    }
}

/// Count, median, 99th percentile and maximum of a sample.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Percentiles {
    pub(crate) n: usize,
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    pub(crate) max: f64,
}

impl Percentiles {
    /// Computes nearest-rank percentiles. All are zero for an empty sample.
    pub(crate) fn of(mut samples: Vec<f64>) -> Self {
        samples.sort_by(f64::total_cmp);
        let at = |share: f64| {
            let index = (samples.len() as f64 * share).ceil() as usize;
            samples.get(index.saturating_sub(1)).copied().unwrap_or(0.0)
        };
        Self {
            n: samples.len(),
            p50: at(0.5),
            p99: at(0.99),
            max: samples.last().copied().unwrap_or(0.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Action, History};

    #[test]
    fn unavailability_is_the_longest_interval_without_an_acknowledged_write() {
        let history = History::new();
        let action = Action {
            process: "0".to_owned(),
            f: "write",
            key: String::new(),
            value: String::new(),
            node: 1,
        };
        for _ in 0..3 {
            history.add(&action, Kind::Ok, None, None);
        }
        let mut operations = history.operations();
        for (operation, time) in operations.iter_mut().zip([100, 180, 900]) {
            operation.time = time;
        }
        let fault = Fault {
            class: FaultClass::Kill,
            role: Role::Leader,
            hit: vec![1],
            leader: 1,
            description: String::new(),
            outcome: Outcome::Installed,
            at: 150,
            healed: 500,
            recovered: 1000,
            combined: false,
            remarks: Vec::new(),
        };
        assert_eq!(fault.unavailable_ns(&operations), 720);
        assert_eq!(fault.unavailable_during_ns(&operations), 320);
        assert_eq!(fault.acknowledged_during(&operations), 1);
        assert_eq!(fault.unavailable_ns(&[]), 850);
    }

    #[test]
    fn percentiles_use_nearest_rank() {
        let percentiles = Percentiles::of((1..=100).rev().map(f64::from).collect());
        assert_eq!(
            (
                percentiles.n,
                percentiles.p50,
                percentiles.p99,
                percentiles.max
            ),
            (100, 50.0, 99.0, 100.0)
        );
        assert_eq!(Percentiles::of(vec![]), Percentiles::default());
    }
}
