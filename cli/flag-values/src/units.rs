//! Parses durations, sizes and CPU counts.

use std::time::Duration;

/// Parses a Go duration: "10s", "1m30s", "1.5h", "0".
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("time: invalid duration {text:?}");
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let mut rest = text;
    let mut total = 0.0;
    if rest.is_empty() {
        return Err(invalid());
    }
    while !rest.is_empty() {
        let digits = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .ok_or_else(|| {
                format!(
                    "time: missing unit in duration {text:?}: expected a value such as 5s or 1m30s"
                )
            })?;
        let number: f64 = rest[..digits].parse().map_err(|_| invalid())?;
        rest = &rest[digits..];
        let unit = rest
            .find(|c: char| c.is_ascii_digit() || c == '.')
            .unwrap_or(rest.len());
        total += number
            * match &rest[..unit] {
                "h" => 3600.0,
                "m" => 60.0,
                "s" => 1.0,
                "ms" => 1e-3,
                "us" | "µs" => 1e-6,
                "ns" => 1e-9,
                _ => return Err(invalid()),
            };
        rest = &rest[unit..];
    }
    // Limit durations to about 31 years, which is ample and fits into a protobuf duration.
    if total > 1e9 {
        return Err(invalid());
    }
    Ok(Duration::from_nanos((total * 1e9).round() as u64))
}

/// Parses a size into bytes: "512m", "1.5GiB", "100".
pub fn parse_size(text: &str) -> Result<i64, String> {
    swarm_proto::size::parse(text).ok_or_else(|| format!("invalid size: '{text}'"))
}

/// Parses a CPU count such as "1.5" into nano-CPUs.
pub fn parse_cpus(text: &str) -> Result<i64, String> {
    let cpus: f64 = text
        .parse()
        .ok()
        .filter(|cpus: &f64| cpus.is_finite() && (0.0..1e6).contains(cpus))
        .ok_or_else(|| {
            format!("invalid cpu value {text:?}: failed to parse value as a rational number")
        })?;
    Ok((cpus * 1e9).round() as i64)
}
