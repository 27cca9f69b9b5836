//! Detects changes that a container makes to one of our nftables tables in its sandbox.

use std::io;

use crate::host::family::Family;
use crate::host::firewall::Rule;
use crate::host::nft::Nft;

/// The rules of a table just after they were written. The default has none, and is always intact.
#[derive(Debug, Default)]
pub struct Snapshot {
    table: &'static str,
    /// The rules of each family that has some.
    rules: Vec<(Family, Vec<Rule>)>,
}

impl Snapshot {
    /// Reads the rules of `table` in both families.
    pub fn take(nft: &Nft, table: &'static str) -> io::Result<Self> {
        let mut rules = Vec::new();
        for family in Family::BOTH {
            let found = nft.rules(family.number(), table)?;
            if !found.is_empty() {
                rules.push((family, found));
            }
        }
        Ok(Self { table, rules })
    }

    /// Whether the table had no rules.
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Whether the kernel still has the same rules.
    pub fn is_intact(&self, nft: &Nft) -> io::Result<bool> {
        for (family, rules) in &self.rules {
            if nft.rules(family.number(), self.table)? != *rules {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
