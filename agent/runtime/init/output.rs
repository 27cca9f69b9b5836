//! Writes messages to the standard streams.

use core::fmt::{self, Write as _};

use crate::sys;

pub const STDOUT: usize = 1;
pub const STDERR: usize = 2;

/// The longest line in bytes, with its line break. The rest of a longer one is left out.
const LINE_MAX: usize = 4096;

/// Prints a line with one write, so that it does not mix with the command's output.
pub fn print_line(stream: usize, text: fmt::Arguments<'_>) {
    let mut line = Line {
        bytes: [b'\n'; LINE_MAX],
        length: 0,
    };
    let _ = line.write_fmt(text);
    // There is nowhere to report a failure.
    let _ = sys::write(stream, &line.bytes[..=line.length]);
}

struct Line {
    bytes: [u8; LINE_MAX],
    length: usize,
}

impl fmt::Write for Line {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let free = &mut self.bytes[self.length..LINE_MAX - 1];
        let count = text.len().min(free.len());
        free[..count].copy_from_slice(&text.as_bytes()[..count]);
        self.length += count;
        Ok(())
    }
}

/// Bytes that are displayed as text, with a replacement character for invalid UTF-8.
pub struct Lossy(pub &'static [u8]);

impl fmt::Display for Lossy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            out.write_str(chunk.valid())?;
            if !chunk.invalid().is_empty() {
                out.write_char(char::REPLACEMENT_CHARACTER)?;
            }
        }
        Ok(())
    }
}
