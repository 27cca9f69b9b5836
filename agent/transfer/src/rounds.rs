//! Decides how many live passes precede the final one.

use crate::wire::Pass;

/// A round with at most this much data and this many changed entries takes well under a second.
const FEW_BYTES: u64 = 16 << 20;
const FEW_ENTRIES: u64 = 500;
/// Maximum number of rounds while the tree is in use.
const ROUNDS_MAX: usize = 8;

/// Whether another round would not shorten the downtime. A round is one pass over each volume.
///
/// The first round never suffices, because it does not show how fast the data changes.
#[must_use]
pub fn has_caught_up(rounds: &[Pass]) -> bool {
    let [earlier @ .., previous, last] = rounds else {
        return false;
    };
    let still_shrinks = |of: fn(&Pass) -> u64, few| {
        // The size of the first round is that of the volume, or of the rest after an interruption.
        of(last) > few && (earlier.is_empty() || of(last) < of(previous) / 4 * 3)
    };
    rounds.len() >= ROUNDS_MAX
        || !(still_shrinks(|pass| pass.sent_bytes, FEW_BYTES)
            || still_shrinks(|pass| pass.changed_entries, FEW_ENTRIES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_end_when_few_changes_remain_or_they_stop_shrinking() {
        let caught_up = |mebibytes: &[u64]| {
            let pass = |sent: &u64| Pass {
                sent_bytes: sent << 20,
                ..Pass::default()
            };
            has_caught_up(&mebibytes.iter().map(pass).collect::<Vec<_>>())
        };
        assert!(!caught_up(&[0]));
        assert!(caught_up(&[1000, 5]));
        assert!(!caught_up(&[1, 300]));
        assert!(!caught_up(&[1000, 300, 100]));
        assert!(caught_up(&[1000, 300, 290]));
        assert!(caught_up(&[12800, 6400, 3200, 1600, 800, 400, 200, 100]));
    }
}
