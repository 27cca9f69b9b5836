//! The types that go-yaml gives to unquoted scalars, and the text that Go prints for them.

use jiff::civil::{Date, Time};

/// Returns the string that Docker and Compose make of an unquoted boolean, number or timestamp,
/// e.g. "1.1" for `1.10`. Returns `None` if the scalar is a string.
pub fn canonical(text: &str) -> Option<String> {
    let keyword = match text {
        "true" | "True" | "TRUE" => "true",
        "false" | "False" | "FALSE" => "false",
        ".nan" | ".NaN" | ".NAN" => "NaN",
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => "+Inf",
        "-.inf" | "-.Inf" | "-.INF" => "-Inf",
        _ => {
            return timestamp(text)
                .or_else(|| Some(integer(text)?.to_string()))
                .or_else(|| float(text).map(format_float));
        }
    };
    Some(keyword.to_owned())
}

/// Parses a 64-bit integer in one of Go's notations: `1_000`, `0x10`, `0o17`, `017` or `0b11`.
fn integer(text: &str) -> Option<i128> {
    if text.starts_with('_') {
        return None;
    }
    let plain = text.replace('_', "").to_ascii_lowercase();
    let unsigned = plain.strip_prefix(['+', '-']).unwrap_or(&plain);
    let (radix, digits) = match unsigned.split_at_checked(2) {
        Some(("0x", digits)) => (16, digits),
        Some(("0o", digits)) => (8, digits),
        Some(("0b", digits)) => (2, digits),
        _ if unsigned.starts_with('0') => (8, unsigned),
        _ => (10, unsigned),
    };
    if digits.starts_with('+') {
        return None;
    }
    let magnitude = i128::from(u64::from_str_radix(digits, radix).ok()?);
    let value = if plain.starts_with('-') {
        -magnitude
    } else {
        magnitude
    };
    // Only a number without a sign may exceed the signed range.
    (unsigned == plain || i64::try_from(value).is_ok()).then_some(value)
}

fn float(text: &str) -> Option<f64> {
    let is_numeric = |byte: u8| byte.is_ascii_digit() || b"+-._eE".contains(&byte);
    if text.starts_with('_') || !text.bytes().all(is_numeric) {
        return None;
    }
    // After a leading dot, go-yaml allows an underscore only between digits.
    let is_digit = |c: char| c.is_ascii_digit();
    let mut underscores = text.match_indices('_');
    if text.starts_with('.')
        && !underscores
            .all(|(at, _)| text[..at].ends_with(is_digit) && text[at + 1..].starts_with(is_digit))
    {
        return None;
    }
    let value: f64 = text.replace('_', "").parse().ok()?;
    value.is_finite().then_some(value)
}

/// Formats a number as Go's `%v` does.
fn format_float(value: f64) -> String {
    let scientific = format!("{value:e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    match exponent.parse::<i32>().unwrap_or(0) {
        -4..6 => value.to_string(),
        exponent => format!("{digits}e{exponent:+03}"),
    }
}

/// Parses `2024-01-02`, `2024-01-02 03:04:05` or RFC 3339, and formats it as Go's `%v` does.
fn timestamp(text: &str) -> Option<String> {
    let (date, time, zone) = match text.split_once(['T', 't', ' ']) {
        None => (text, "0:0:0", "Z"),
        Some((date, time)) if text[date.len()..].starts_with(' ') => (date, time.trim_start(), "Z"),
        Some((date, rest)) => {
            let (time, zone) = rest.split_at(rest.find(['Z', '+', '-'])?);
            (date, time, zone)
        }
    };
    let (year, date) = date.split_once('-').filter(|(year, _)| year.len() == 4)?;
    let (month, day) = date.split_once('-')?;
    let year = year.parse().ok().filter(|_| is_digits(year))?;
    let date = Date::new(year, small(month)?, small(day)?).ok()?;
    let (time, fraction) = time.split_once(['.', ',']).unwrap_or((time, "0"));
    let [hour, minute, second] = time.split(':').collect::<Vec<_>>()[..] else {
        return None;
    };
    let nanos = format!("{fraction:0<9.9}").parse().ok();
    let nanos = nanos.filter(|_| is_digits(fraction))?;
    let time = Time::new(small(hour)?, small(minute)?, small(second)?, nanos).ok()?;
    let zone = match zone.as_bytes() {
        b"Z" | b"+00:00" | b"-00:00" => "+0000 UTC".to_owned(),
        [b'+' | b'-', _, _, b':', _, _] if is_digits(&zone[1..3]) && is_digits(&zone[4..]) => {
            format!("{0} {0}", zone.replace(':', ""))
        }
        _ => return None,
    };
    Some(format!("{date} {time} {zone}"))
}

/// Parses a number of one or two digits.
fn small(text: &str) -> Option<i8> {
    text.parse()
        .ok()
        .filter(|_| text.len() <= 2 && is_digits(text))
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn typed_scalars_are_printed_as_go_prints_them() {
        for (text, printed) in [
            ("1e3", "1000"),
            ("0x10", "16"),
            ("0o17", "15"),
            ("-017", "-15"),
            ("089", "89"),
            ("1_000", "1000"),
            ("1.10", "1.1"),
            ("1e6", "1e+06"),
            (".00001", "1e-05"),
            ("18446744073709551615", "18446744073709551615"),
            ("99999999999999999999", "1e+20"),
            ("True", "true"),
            ("2024-1-2", "2024-01-02 00:00:00 +0000 UTC"),
            (
                "2024-01-02T03:04:05.10+02:00",
                "2024-01-02 03:04:05.1 +0200 +0200",
            ),
        ] {
            assert_eq!(canonical(text).as_deref(), Some(printed), "{text}");
        }
        for text in ["yes", "22:22", "1.2.3", "_1", "1e999", "2024-02-30", "-"] {
            assert_eq!(canonical(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn resolving_never_panics(text in "(2024-1-2T3:4:5)?[0-9é:+._ Zex-]{0,12}") {
            let _ = canonical(&text);
        }
    }
}
