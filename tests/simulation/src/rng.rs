//! The simulation's random numbers: one independent stream per purpose, all derived from the seed.

use crate::libc_seam::next_random;

/// A deterministic random number generator.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates the stream for a seed and a purpose.
    pub fn new(seed: u64, purpose: &str) -> Self {
        let mut state = seed ^ 0x5177_a21d_7d15_aa01;
        for byte in purpose.bytes() {
            state = state.rotate_left(7) ^ u64::from(byte);
            next_random(&mut state);
        }
        Self(state)
    }

    /// Returns a uniformly distributed `u64`.
    pub fn word(&mut self) -> u64 {
        next_random(&mut self.0)
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.word()) * u128::from(bound)) >> 64) as u64
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// Returns true with probability 1/`times`; always false if `times` is 0.
    pub fn once_in(&mut self, times: u64) -> bool {
        times > 0 && self.below(times) == 0
    }

    /// Returns true with the given probability, in parts per million.
    pub fn ppm(&mut self, probability: u64) -> bool {
        self.below(1_000_000) < probability
    }

    /// Picks a random element.
    pub fn pick<'a, T>(&mut self, among: &'a [T]) -> Option<&'a T> {
        let at = self.below(among.len() as u64) as usize;
        among.get(at)
    }

    /// Picks an element with a probability proportional to its weight.
    pub fn weighted<T: Copy>(&mut self, among: &[(T, u64)]) -> T {
        let mut at = self.below(among.iter().map(|(_, weight)| weight).sum());
        let chosen = among
            .iter()
            .find(|(_, weight)| match at.checked_sub(*weight) {
                Some(rest) => {
                    at = rest;
                    false
                }
                None => true,
            });
        chosen.or(among.first()).expect("the list is not empty").0
    }

    /// Randomizes weights: about a quarter become 0, and a quarter are quadrupled. Seeds that
    /// focus on a few operations find bugs that an even mix misses.
    pub fn stress<T: Copy>(&mut self, among: &[(T, u64)]) -> Vec<(T, u64)> {
        let mut stressed: Vec<(T, u64)> = among
            .iter()
            .map(|(what, weight)| (*what, weight * [0, 1, 1, 4][self.below(4) as usize]))
            .collect();
        if stressed.iter().all(|(_, weight)| *weight == 0) {
            stressed = among.to_vec();
        }
        stressed
    }

    /// Returns a value with the given mean: usually lower, occasionally several times higher.
    pub fn around(&mut self, mean: u64) -> u64 {
        // The product of two uniform values has a long tail, and a mean of a quarter of its range.
        let (a, b) = (self.below(1 << 16), self.below(1 << 16));
        ((u128::from(mean) * 4 * u128::from(a) * u128::from(b)) >> 32) as u64
    }
}
