//! Parses the ranges in port filters and CPU sets. Pure.

use std::ops::RangeInclusive;

/// Parses a number or range, such as "3" or "0-3".
pub fn range(text: &str) -> Option<RangeInclusive<u32>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}
