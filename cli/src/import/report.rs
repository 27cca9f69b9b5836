//! Prints the plan and the progress of an import.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use swarm_proto::v1::ImportOutcome;

use super::batch::{Batch, Pull, Volume};
use crate::output;
use crate::output::human::show_bytes;

/// The warning about the way back.
pub const WRITES_ARE_LOST: &str =
    "Going back to Docker loses the writes made since the import: they are not carried back.";

/// Prints a line of progress. A closed output must not end an import halfway.
pub fn say(line: &str) {
    let _ = output::line(line);
}

/// Describes the plan of a whole import.
pub fn as_json(batches: &[Batch], left_behind: &BTreeSet<String>) -> Value {
    let plans = batches.iter().map(|batch| {
        json!({
            "Title": batch.title,
            "Import": steps(batch),
            "AlreadyHere": batch.present,
            "Warnings": batch.warnings,
            "Problems": batch.problems,
        })
    });
    json!({"Plans": plans.collect::<Value>(), "StaysInDocker": left_behind})
}

fn steps(batch: &Batch) -> Vec<String> {
    let mut steps = Vec::new();
    for node in &batch.labels {
        let labels = node
            .added
            .iter()
            .map(|(key, value)| format!("{key}={value}"));
        let labels = Vec::from_iter(labels).join(", ");
        steps.push(format!("node {}: labels {labels}", node.place.hostname));
    }
    steps.extend(
        batch
            .networks
            .iter()
            .map(|spec| format!("network {}", spec.name())),
    );
    steps.extend(
        batch
            .configs
            .iter()
            .map(|spec| format!("config {}", spec.name())),
    );
    steps.extend(
        batch
            .secrets
            .iter()
            .map(|(_, spec)| format!("secret {}", spec.name())),
    );
    for copy in &batch.images {
        let (image, node) = (&copy.image, &copy.place.hostname);
        steps.push(match &copy.share_as {
            Some(name) => format!("image {image} on {node} (copied, for all nodes as {name})"),
            None => format!("image {image} on {node} (copied)"),
        });
    }
    for Pull { place, image, .. } in &batch.pulls {
        let image = without_digest(image);
        steps.push(format!("image {image} on {} (pulled)", place.hostname));
    }
    steps.extend(batch.volumes.iter().map(volume_line));
    for service in &batch.services {
        let endpoints = service.spec.endpoint.iter();
        let ports = endpoints
            .flat_map(|it| &it.ports)
            .filter(|it| it.published_port != 0);
        let ports: String = ports
            .map(|it| format!(", port {}", it.published_port))
            .collect();
        steps.push(format!("service {}{ports}", service.spec.name()));
    }
    steps
}

/// Returns the lines that describe a batch.
pub fn lines(batch: &Batch) -> Vec<String> {
    let sections = [
        section("Import", &steps(batch)),
        section("Already here", &batch.present),
        section("Warnings", &batch.warnings),
        section("Cannot import", &batch.problems),
    ];
    let indented = sections
        .into_iter()
        .flatten()
        .map(|line| format!("  {line}"));
    let mut lines: Vec<String> = indented.collect();
    if !lines.is_empty() {
        lines.insert(0, format!("Plan for {}", batch.title));
    }
    lines
}

/// Shortens an image reference for display.
pub fn without_digest(image: &str) -> &str {
    image.split_once('@').map_or(image, |(name, _)| name)
}

/// Returns a heading with its items, or nothing if there are none.
pub fn section<'a>(heading: &str, items: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    let mut lines: Vec<String> = items.into_iter().map(|item| format!("  {item}")).collect();
    if !lines.is_empty() {
        lines.insert(0, format!("{heading}:"));
    }
    lines
}

fn volume_line(volume: &Volume) -> String {
    let size = show_bytes(volume.size);
    let result = match volume.outcome {
        ImportOutcome::Unspecified => "not checked".to_owned(),
        ImportOutcome::Created => size,
        ImportOutcome::Replaced => format!("{size}, supersedes an unused earlier import"),
        ImportOutcome::Defined => "definition only".to_owned(),
        ImportOutcome::KeptUsed => "not copied: the volume here has been used".to_owned(),
        ImportOutcome::KeptOther => "not copied: the volume here is another one".to_owned(),
    };
    let slots: String = volume
        .slots
        .iter()
        .map(|slot| format!(", for {slot}"))
        .collect();
    let nested = volume.nested.iter();
    let nested =
        String::from_iter(nested.map(|it| format!(", with an anonymous volume as {}/", it.path)));
    format!(
        "volume {} on {} ({result}){slots}{nested}",
        volume.name, volume.place.hostname
    )
}
