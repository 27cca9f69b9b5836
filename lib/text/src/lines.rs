//! Splits a file of settings, such as an environment file, into lines.

/// Returns the lines of a file, without indentation, comments and blank lines.
pub fn lines(text: &str) -> impl Iterator<Item = &str> {
    numbered_lines(text).map(|(_, line)| line)
}

/// Like [`lines`], but also returns the line numbers, starting at 1.
pub fn numbered_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    // Unlike `str::lines`, also removes the carriage return of an unterminated last line.
    let lines = text.split('\n');
    let lines = lines.map(|line| line.strip_suffix('\r').unwrap_or(line).trim_start());
    (1..)
        .zip(lines)
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}
