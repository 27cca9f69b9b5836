//! Secrets that a container gets as environment variables.
//!
//! Such a reference has the target `/proc/self/environ/NAME`, where no file can be mounted. Unlike
//! a field of its own, a target survives an update by Docker's clients.

use crate::v1::FileReference;

const TARGET_PREFIX: &str = "/proc/self/environ/";

/// Maximum bytes of a variable's name.
pub const NAME_MAX: usize = 255;
/// Maximum bytes of one value. Linux limits a variable to 128 KiB, including its name.
pub const VALUE_MAX: usize = 127 << 10;
/// Maximum bytes of the values of one task. By default, Linux limits a program's arguments and
/// environment to 2 MiB.
pub const TASK_MAX: usize = 1 << 20;

/// Returns the target that stands for the variable `name`.
#[must_use]
pub fn target(name: &str) -> String {
    format!("{TARGET_PREFIX}{name}")
}

/// Returns the name of the variable that `target` stands for; `None` for a file.
#[must_use]
pub fn name(target: &str) -> Option<&str> {
    target.strip_prefix(TARGET_PREFIX)
}

impl FileReference {
    /// Returns the name of the environment variable that gets the data; `None` for a file.
    #[must_use]
    pub fn variable(&self) -> Option<&str> {
        name(&self.target)
    }
}

/// Returns the value that a secret's data gives the variable `name`. Drops what editors and `echo`
/// add: a byte order mark, and one final line ending.
///
/// # Errors
/// Fails if no variable can hold the data. The message contains none of it.
pub fn value<'a>(name: &str, data: &'a [u8]) -> Result<&'a str, String> {
    let refused = |reason: &str| {
        format!(
            "cannot set the variable {name}, because the data {reason}: change the data, or mount the secret as a file"
        )
    };
    let text = std::str::from_utf8(data).map_err(|_| refused("is not UTF-8 text"))?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let line = text.strip_suffix("\r\n").or(text.strip_suffix('\n'));
    let text = line.unwrap_or(text);
    if text.contains('\0') {
        return Err(refused("contains a NUL byte"));
    }
    if text.len() > VALUE_MAX {
        return Err(refused(&format!("is larger than {} KiB", VALUE_MAX >> 10)));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Podman's issues 21257 and 25140: the newline of `echo` became part of a credential.
    #[test]
    fn a_value_loses_only_a_byte_order_mark_and_one_line_ending() {
        for (data, expected) in [
            ("key\n", "key"),
            ("\u{feff}key\r\n", "key"),
            ("a\nb\n\n", "a\nb\n"),
            (" é=$A \"{{.}}\"\r", " é=$A \"{{.}}\"\r"),
            ("\n", ""),
        ] {
            assert_eq!(value("A", data.as_bytes()), Ok(expected));
        }
    }

    #[test]
    fn data_that_no_variable_can_hold_is_refused_and_not_quoted() {
        let largest = vec![b'x'; VALUE_MAX];
        assert!(value("A", &largest).is_ok());
        for (end, reason) in [
            (vec![0], "NUL"),
            (vec![0xff], "UTF-8"),
            (largest, "127 KiB"),
        ] {
            let error = value("A", &[b"sesame".to_vec(), end].concat()).unwrap_err();
            assert!(
                error.contains(reason) && !error.contains("sesame"),
                "{error}"
            );
        }
    }
}
