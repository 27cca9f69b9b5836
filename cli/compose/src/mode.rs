//! Parses the file modes of secrets, configs and tmpfs mounts.

/// The largest mode: all permissions, with the setuid, setgid and sticky bits.
const MODE_MAX: u32 = 0o7777;

/// Parses a mode. An unquoted one is a YAML number, so it is decimal unless it starts with "0",
/// "0o", "0x" or "0b". A quoted one is octal, as in Compose.
pub fn parse(text: &str, is_quoted: bool) -> Option<u32> {
    let (digits, radix) = match text.split_at_checked(2) {
        Some(("0o", digits)) => (digits, 8),
        Some(("0x", digits)) => (digits, 16),
        Some(("0b", digits)) => (digits, 2),
        _ if is_quoted || text.starts_with('0') => (text, 8),
        _ => (text, 10),
    };
    let mode = u32::from_str_radix(digits, radix).ok()?;
    (mode <= MODE_MAX).then_some(mode)
}

/// Returns whether a decimal number has the digits of a usual octal mode, such as 644 or 1777: the
/// owner can read, the group has no more rights than the owner, and others no more than the group.
pub fn looks_octal(text: &str) -> bool {
    let ([owner, group, others] | [b'1' | b'2', owner, group, others]) = *text.as_bytes() else {
        return false;
    };
    let is_usual = |digit: &u8| b"04567".contains(digit);
    [owner, group, others].iter().all(is_usual)
        && owner != b'0'
        && owner >= group
        && group >= others
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_number_is_decimal() {
        for text in ["288", "0440", "0o440", "0x120"] {
            assert_eq!(parse(text, false), Some(0o440), "{text}");
        }
        for text in ["440", "0440", "0o440"] {
            assert_eq!(parse(text, true), Some(0o440), "{text}");
        }
        for text in ["", "é", "089", "4096", "-1", "rw"] {
            assert_eq!(parse(text, false), None, "{text}");
        }
    }

    #[test]
    fn usual_modes_look_octal_only_when_written_in_octal() {
        for mode in [
            0o400, 0o440, 0o444, 0o555, 0o600, 0o644, 0o755, 0o770, 0o777, 0o1777,
        ] {
            assert!(looks_octal(&format!("{mode:o}")), "{mode:o}");
            assert!(!looks_octal(&mode.to_string()), "{mode}");
        }
    }
}
