//! Making and reading what a check of the network has found.

use crate::v1::{Denial, Hop, HopKind, HopState};

impl HopKind {
    /// "route"
    #[must_use]
    pub fn word(self) -> String {
        self.as_str_name()
            .trim_start_matches("HOP_KIND_")
            .to_lowercase()
    }

    /// It is as it should be.
    pub fn well(self, text: impl Into<String>) -> Hop {
        Hop {
            kind: self.into(),
            text: text.into(),
            ..Hop::default()
        }
    }

    /// It was wrong, and packets pass again.
    pub fn mended(self, text: impl Into<String>, advice: impl Into<String>) -> Hop {
        Hop {
            state: HopState::Mended.into(),
            advice: advice.into(),
            ..self.well(text)
        }
    }

    /// Packets stop here.
    pub fn broken(self, text: impl Into<String>, advice: impl Into<String>) -> Hop {
        Hop {
            state: HopState::Broken.into(),
            advice: advice.into(),
            ..self.well(text)
        }
    }
}

impl Hop {
    /// It concerns this network only.
    #[must_use]
    pub fn on(self, network: &str) -> Self {
        Self {
            network_ids: vec![network.to_owned()],
            ..self
        }
    }

    /// It concerns this task only.
    #[must_use]
    pub fn of(self, task: &str) -> Self {
        Self {
            task_id: task.to_owned(),
            ..self
        }
    }

    /// Whether it concerns this network.
    #[must_use]
    pub fn is_on(&self, network: &str) -> bool {
        self.network_ids.is_empty() || self.network_ids.iter().any(|id| id == network)
    }
}

impl Denial {
    /// Adds up those of one kind. The most frequent come first.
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
