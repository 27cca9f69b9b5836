//! Constructors and accessors for the findings of a network check.

use crate::v1::{Denial, Hop, HopKind, HopState};

impl HopKind {
    /// Returns the lowercase name, such as "route".
    #[must_use]
    pub fn word(self) -> String {
        self.as_str_name()
            .trim_start_matches("HOP_KIND_")
            .to_lowercase()
    }

    /// Returns a finding that this stage of a connection (hop) works.
    pub fn healthy(self, text: impl Into<String>) -> Hop {
        Hop {
            kind: self.into(),
            text: text.into(),
            ..Hop::default()
        }
    }

    /// Returns a finding for a fault that was repaired.
    pub fn repaired(self, text: impl Into<String>, advice: impl Into<String>) -> Hop {
        Hop {
            state: HopState::Repaired.into(),
            advice: advice.into(),
            ..self.healthy(text)
        }
    }

    /// Returns a finding that this stage of a connection (hop) drops packets.
    pub fn broken(self, text: impl Into<String>, advice: impl Into<String>) -> Hop {
        Hop {
            state: HopState::Broken.into(),
            advice: advice.into(),
            ..self.healthy(text)
        }
    }
}

impl Hop {
    /// Marks the finding as applying only to this network.
    #[must_use]
    pub fn on(self, network: &str) -> Self {
        Self {
            network_ids: vec![network.to_owned()],
            ..self
        }
    }

    /// Marks the finding as applying only to this task.
    #[must_use]
    pub fn of(self, task: &str) -> Self {
        Self {
            task_id: task.to_owned(),
            ..self
        }
    }

    /// Whether the finding applies to this network.
    #[must_use]
    pub fn is_on(&self, network: &str) -> bool {
        self.network_ids.is_empty() || self.network_ids.iter().any(|id| id == network)
    }
}

impl Denial {
    /// Sums the counts of denied connections that have the same network, source, destination and
    /// port. Returns the most frequent first.
    #[must_use]
    pub fn sum(all: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut counts = std::collections::BTreeMap::new();
        for Self {
            network,
            from,
            to,
            port,
            count,
        } in all
        {
            let sum: &mut u64 = counts.entry((network, from, to, port)).or_default();
            *sum = sum.saturating_add(count);
        }
        let mut all: Vec<Self> = counts
            .into_iter()
            .map(|((network, from, to, port), count)| Self {
                network,
                from,
                to,
                port,
                count,
            })
            .collect();
        all.sort_by_key(|denial| std::cmp::Reverse(denial.count));
        all
    }
}
