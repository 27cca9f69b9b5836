//! Names and numbers of Linux signals.

/// The standard signals without the `SIG` prefix, in the order of their numbers from 1. The numbers
/// are the same on x86, ARM, RISC-V, POWER and s390.
const NAMES: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2",
    "PIPE", "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG",
    "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];
/// The first real-time signal, as in glibc and Docker.
const RTMIN: i32 = 34;
/// The last real-time signal.
const RTMAX: i32 = 64;

/// Parses a signal name or number, such as "SIGTERM", "term", "15" or "RTMIN+3".
#[must_use]
pub fn parse(text: &str) -> Option<i32> {
    if let Ok(number) = text.parse() {
        return (1..=RTMAX).contains(&number).then_some(number);
    }
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    if let Some(rest) = name.strip_prefix("RTMIN") {
        return Some(RTMIN + offset(rest, '+')?);
    }
    if let Some(rest) = name.strip_prefix("RTMAX") {
        return Some(RTMAX - offset(rest, '-')?);
    }
    // Legacy aliases.
    let name = match name {
        "CLD" => "CHLD",
        "IOT" => "ABRT",
        "POLL" => "IO",
        other => other,
    };
    (1..)
        .zip(NAMES)
        .find_map(|(number, known)| (known == name).then_some(number))
}

/// Parses the optional offset of a real-time signal, such as "+3".
fn offset(text: &str, sign: char) -> Option<i32> {
    if text.is_empty() {
        return Some(0);
    }
    let offset = text.strip_prefix(sign)?.parse().ok()?;
    (0..=RTMAX - RTMIN).contains(&offset).then_some(offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_names_and_numbers() {
        for (text, number) in [
            ("SIGHUP", 1),
            ("SIGTERM", 15),
            ("term", 15),
            ("9", 9),
            ("WINCH", 28),
            ("SYS", 31),
            ("SIGRTMIN", 34),
            ("SIGRTMIN+3", 37),
            ("RTMAX-1", 63),
            ("SIGRTMAX", 64),
            ("SIGCLD", 17),
            ("iot", 6),
            ("SIGPOLL", 29),
        ] {
            assert_eq!(parse(text), Some(number), "{text}");
        }
        for invalid in ["", "0", "65", "SIGNOPE", "RTMIN-1", "RTMAX-31"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
