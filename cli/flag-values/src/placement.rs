//! Parses placement preferences and generic resources.

use std::collections::BTreeMap;

use swarm_proto::v1::{PlacementPreference, SpreadOver, placement_preference};

/// Parses a placement preference, e.g. "spread=node.labels.zone".
pub fn preference(text: &str) -> Result<PlacementPreference, String> {
    let (strategy, descriptor) = text
        .split_once('=')
        .ok_or("placement preference must be of the format \"<strategy>=<arg>\"")?;
    if strategy != "spread" {
        return Err(format!(
            "unsupported placement preference {strategy} (only spread is supported)"
        ));
    }
    Ok(PlacementPreference {
        preference: Some(placement_preference::Preference::Spread(SpreadOver {
            spread_descriptor: descriptor.to_owned(),
        })),
    })
}

/// Parses generic resources such as "gpu=2". A value may list several, separated by commas.
pub fn generic_resources(texts: &[String]) -> Result<BTreeMap<String, u64>, String> {
    let mut counts = BTreeMap::new();
    let fields = texts.iter().map(|text| super::csv::fields(text));
    for text in fields.collect::<Result<Vec<_>, _>>()?.concat() {
        let read = text.split_once('=').and_then(|(kind, count)| {
            let count = count.parse().ok().filter(|count| *count > 0)?;
            (!kind.is_empty()).then(|| (kind.to_owned(), count))
        });
        let (kind, count) = read.ok_or_else(|| {
            format!("invalid generic resource {text:?}: expected KIND=COUNT, as in \"gpu=2\"")
        })?;
        counts.insert(kind, count);
    }
    Ok(counts)
}
