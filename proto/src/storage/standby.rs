//! The label with which a volume asks for a standby, and accessors for its standby copies.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::time::{since_epoch, span};
use crate::v1::{AssignedStandby, ClusterVolume, Standby, StandbyCopy};

/// The label of a volume or a mount that holds the interval, or "off".
pub const LABEL: &str = "swarm.standby";

/// The shortest interval, and the least time between two rounds.
pub const INTERVAL_MIN: Duration = Duration::from_secs(2);
const INTERVALS: RangeInclusive<Duration> = INTERVAL_MIN..=Duration::from_secs(24 * 3600);

/// The longest time for which a round may pause containers.
pub const PAUSE_MAX: Duration = Duration::from_secs(2);

/// What a label asks for. Of several settings for one volume, the least counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StandbySetting {
    /// A round at this interval.
    Every(Duration),
    /// No standby, even if a volume that is mounted with this one has one.
    Off,
}

/// Returns what the labels ask for, if they have [`LABEL`].
///
/// # Errors
/// Returns a message for the user.
pub fn setting(labels: &BTreeMap<String, String>) -> Result<Option<StandbySetting>, String> {
    let parse = |text: &String| {
        let interval = text.parse::<jiff::SignedDuration>().ok();
        match interval.and_then(|it| Duration::try_from(it).ok()) {
            Some(interval) if INTERVALS.contains(&interval) => Ok(StandbySetting::Every(interval)),
            _ if text == "off" => Ok(StandbySetting::Off),
            _ => Err(format!(
                "invalid volume label {LABEL}={:?}: use an interval from 2s to 24h, such as 1m, or \"off\"",
                format!("{text:.100}")
            )),
        }
    };
    labels.get(LABEL).map(parse).transpose()
}

/// Checks the labels of a volume. `is_eligible` is whether it is a named, local directory.
///
/// # Errors
/// Returns a message for the user.
pub fn check_label(labels: &BTreeMap<String, String>, is_eligible: bool) -> Result<(), String> {
    match setting(labels)? {
        Some(StandbySetting::Every(_)) if !is_eligible => Err(format!(
            "the volume label {LABEL} needs a named, local volume without a plugin or options: use such a volume, or remove the label"
        )),
        _ => Ok(()),
    }
}

impl Standby {
    /// Returns the time from the start of one round to the next.
    #[must_use]
    pub fn every(&self) -> Duration {
        span(self.interval.as_ref(), INTERVAL_MIN)
    }

    /// Returns the age beyond which the standby is behind.
    #[must_use]
    pub fn age_max(&self) -> Duration {
        self.every()
            .saturating_mul(2)
            .saturating_add(Duration::from_secs(30))
    }
}

impl AssignedStandby {
    /// As in [`Standby`].
    #[must_use]
    pub fn every(&self) -> Duration {
        span(self.interval.as_ref(), INTERVAL_MIN)
    }
}

impl StandbyCopy {
    /// Returns the time since the copy's instant.
    #[must_use]
    pub fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.time.as_ref().map_or(now, since_epoch))
    }
}

impl ClusterVolume {
    /// Returns the standby copies that are not from before a restore of the volume.
    pub fn valid_standbys(&self) -> impl Iterator<Item = &StandbyCopy> {
        self.standby_copies
            .iter()
            .filter(|it| it.serial >= self.ancestry().first_serial)
    }

    /// Returns the IDs of the nodes that have a standby copy, or are to get one.
    pub fn standby_nodes(&self) -> impl Iterator<Item = &str> {
        let copies = self.standby_copies.iter().map(|it| &*it.node_id);
        let assigned = self.standby.iter().map(|it| &*it.node_id);
        copies.chain(assigned).filter(|id| !id.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_is_an_interval_within_bounds_or_off() {
        let of = |text: &str| setting(&[(LABEL.to_owned(), text.to_owned())].into());
        let every = |seconds| Ok(Some(StandbySetting::Every(Duration::from_secs(seconds))));
        assert_eq!((of("1m"), of("1m30s")), (every(60), every(90)));
        assert_eq!((of("2s"), of("24h")), (every(2), every(86_400)));
        assert_eq!(of("off"), Ok(Some(StandbySetting::Off)));
        for invalid in ["", "60", "true", "1s", "25h", "-1m", "1d"] {
            assert!(of(invalid).unwrap_err().contains("such as 1m"), "{invalid}");
        }
    }

    #[test]
    fn a_standby_counts_unless_a_restore_has_replaced_its_data() {
        let copy = |serial| StandbyCopy {
            serial,
            ..StandbyCopy::default()
        };
        let mut volume = ClusterVolume {
            standby_copies: vec![copy(5), copy(6)],
            ..ClusterVolume::default()
        };
        let details = volume.details.get_or_insert_default();
        details.ancestry.get_or_insert_default().first_serial = 6;
        assert!(volume.valid_standbys().eq([&copy(6)]));
    }
}
