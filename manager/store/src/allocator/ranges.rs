//! A set of free numbers, stored as ranges.

use imbl::OrdMap;

/// A set of free numbers (IP addresses or VNIs), stored as runs of consecutive numbers. A /16 that
/// is allocated in order needs only one entry. Cloning is O(1).
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct FreeRanges {
    /// Maps the first number of each run to its last number. Runs are disjoint and never adjacent.
    runs: OrdMap<u128, u128>,
}

impl FreeRanges {
    /// Creates the set `first..=last`, which is empty if `first > last`.
    pub(crate) fn new(first: u128, last: u128) -> Self {
        let runs = if first <= last {
            OrdMap::unit(first, last)
        } else {
            OrdMap::new()
        };
        Self { runs }
    }

    /// Returns the count of free numbers.
    pub(crate) fn count(&self) -> u128 {
        let runs = self.runs.iter().map(|(first, last)| last - first);
        runs.fold(0, |sum, more| sum.saturating_add(more).saturating_add(1))
    }

    /// Returns the run that contains `number`.
    fn run_of(&self, number: u128) -> Option<(u128, u128)> {
        let (&first, &last) = self.runs.get_prev(&number)?;
        (number <= last).then_some((first, last))
    }

    /// Allocates `number`. Returns false if it is not free.
    pub(crate) fn take(&mut self, number: u128) -> bool {
        let Some((first, last)) = self.run_of(number) else {
            return false;
        };
        self.runs.remove(&first);
        if first < number {
            self.runs.insert(first, number - 1);
        }
        if number < last {
            self.runs.insert(number + 1, last);
        }
        true
    }

    /// Allocates the first free number at or after `start`, wrapping around to the lowest.
    pub(crate) fn take_from(&mut self, start: u128) -> Option<u128> {
        let number = match self.run_of(start) {
            Some(_) => start,
            None => match self.runs.get_next(&start) {
                Some((&next, _)) => next,
                None => self.runs.get_min()?.0,
            },
        };
        self.take(number).then_some(number)
    }

    /// Releases a number. Returns false if it is already free.
    pub(crate) fn release(&mut self, number: u128) -> bool {
        if self.run_of(number).is_some() {
            return false;
        }
        let (mut first, mut last) = (number, number);
        if let Some((&before, &end)) = self.runs.get_prev(&number)
            && end.checked_add(1) == Some(number)
        {
            self.runs.remove(&before);
            first = before;
        }
        if let Some(next) = number.checked_add(1)
            && let Some(end) = self.runs.remove(&next)
        {
            last = end;
        }
        self.runs.insert(first, last);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_released_number_is_reused_last() {
        let mut free = FreeRanges::new(10, 13);
        let mut next = 10;
        let mut take = |free: &mut FreeRanges| {
            let taken = free.take_from(next);
            next = taken.map_or(next, |taken| taken + 1);
            taken
        };
        assert_eq!(take(&mut free), Some(10));
        assert_eq!(take(&mut free), Some(11));
        assert!(free.release(10));
        assert_eq!(take(&mut free), Some(12));
        assert_eq!(take(&mut free), Some(13));
        assert_eq!(take(&mut free), Some(10));
        assert_eq!(take(&mut free), None);
    }

    #[derive(Clone, Debug)]
    enum Step {
        Take(u128),
        TakeFrom(u128),
        Release(u128),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (0..40u128).prop_map(Step::Take),
            (0..40u128).prop_map(Step::TakeFrom),
            (5..35u128).prop_map(Step::Release),
        ]
    }

    proptest! {
        #[test]
        fn it_agrees_with_a_plain_set(steps in prop::collection::vec(step(), 0..200)) {
            let mut free = FreeRanges::new(5, 34);
            let mut plain: BTreeSet<u128> = (5..35).collect();
            for step in steps {
                match step {
                    Step::Take(number) => prop_assert_eq!(free.take(number), plain.remove(&number)),
                    Step::TakeFrom(start) => {
                        let expected = plain.range(start..).next().or(plain.first()).copied();
                        prop_assert_eq!(free.take_from(start), expected);
                        expected.map(|number| plain.remove(&number));
                    }
                    Step::Release(number) => prop_assert_eq!(free.release(number), plain.insert(number)),
                }
                let runs = free.runs.iter().flat_map(|(&first, &last)| first..=last);
                prop_assert!(runs.eq(plain.iter().copied()));
                let touching = free.runs.values().any(|last| free.runs.contains_key(&(last + 1)));
                prop_assert!(!touching);
            }
        }
    }
}
