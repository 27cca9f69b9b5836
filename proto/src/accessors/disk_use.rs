//! How full a node's disk is.

use crate::v1::DiskUse;

impl DiskUse {
    /// Returns the used share of the bytes or of the inodes, whichever is higher, in percent.
    #[must_use]
    pub fn percent_used(&self) -> u64 {
        let inodes = percent(self.total_inodes, self.free_inodes);
        inodes.max(percent(self.total_bytes, self.free_bytes))
    }

    /// Whether inodes are scarcer than bytes.
    #[must_use]
    pub fn is_short_of_inodes(&self) -> bool {
        self.percent_used() > percent(self.total_bytes, self.free_bytes)
    }
}

fn percent(total: u64, free: u64) -> u64 {
    let used = u128::from(total.saturating_sub(free)) * 100;
    used.checked_div(total.into()).unwrap_or(0) as u64
}
