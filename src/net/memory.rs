//! A memory budget shared by many clients. Each client reserves bytes through a [`Share`].

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A byte limit shared by all clients. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Budget {
    used: Arc<AtomicUsize>,
    max: usize,
}

impl Budget {
    /// Creates a budget of `max` bytes. 0 means no limit.
    #[must_use]
    pub fn new(max: usize) -> Self {
        Self {
            used: Arc::default(),
            max: if max == 0 { usize::MAX } else { max },
        }
    }

    /// Creates a reservation of 0 bytes against this memory budget.
    #[must_use]
    pub fn share(&self) -> Share {
        Share {
            budget: self.clone(),
            bytes: 0,
        }
    }

    /// Returns the total number of reserved bytes.
    #[must_use]
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns the limit, in bytes.
    #[must_use]
    pub fn max(&self) -> usize {
        self.max
    }
}

/// One client's reservation in a [`Budget`]. It is released on drop.
#[derive(Debug)]
pub struct Share {
    budget: Budget,
    bytes: usize,
}

impl Share {
    /// Reserves more bytes. Returns false and reserves nothing if that would exceed the budget.
    #[must_use]
    pub fn grow(&mut self, bytes: usize) -> bool {
        let max = self.budget.max;
        let grown = self
            .budget
            .used
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |used| {
                used.checked_add(bytes).filter(|used| *used <= max)
            });
        if grown.is_ok() {
            self.bytes += bytes;
        }
        grown.is_ok()
    }

    /// Releases all reserved bytes.
    pub fn clear(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        self.budget.used.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_reservations_stay_within_the_budget_and_are_released_on_drop() {
        let budget = Budget::new(10);
        let mut one = budget.share();
        let mut two = budget.share();
        assert!(one.grow(6));
        assert!(!two.grow(5));
        assert!(two.grow(4));
        assert_eq!(budget.used(), 10);
        drop(one);
        assert_eq!(budget.used(), 4);
        assert!(two.grow(6));
        two.clear();
        assert_eq!(budget.used(), 0);
        assert!(Budget::new(0).share().grow(usize::MAX / 2), "no limit");
    }
}
