//! Draws progress lines on standard output.

use std::io::IsTerminal as _;

use crate::failure::Result;
use crate::output;

/// The progress display: updates lines in place on a terminal, and appends them otherwise.
pub struct Screen {
    /// The terminal width in columns; `None` if the output is not a terminal.
    pub terminal: Option<usize>,
    quiet: bool,
    drawn: Vec<(String, String)>,
}

impl Screen {
    /// Creates a display; if `quiet` is set, it prints only warnings.
    pub fn new(quiet: bool) -> Self {
        let width = terminal_size::terminal_size().map(|(width, _)| usize::from(width.0));
        Self {
            terminal: std::io::stdout().is_terminal().then(|| width.unwrap_or(80)),
            quiet,
            drawn: Vec::new(),
        }
    }

    /// Appends a line that is never redrawn or truncated.
    pub fn line(&mut self, text: &str) -> Result {
        if self.quiet {
            return Ok(());
        }
        self.continue_below();
        output::line(text)
    }

    /// Writes a line to standard error.
    pub fn warn(&mut self, text: &str) {
        self.continue_below();
        output::warn(text);
    }

    /// Stops updating the lines drawn so far on a terminal. Other output follows, which may wrap, so
    /// their distance from the cursor becomes unknown.
    fn continue_below(&mut self) {
        if self.terminal.is_some() {
            self.drawn.clear();
        }
    }

    /// Blanks the line called `name`, if it has been drawn.
    pub fn erase(&mut self, name: &str) -> Result {
        if self.drawn.iter().any(|(known, _)| known == name) {
            self.draw(name, "")
        } else {
            Ok(())
        }
    }

    /// Sets the text of the line called `name`, adding the line if it is new.
    pub fn draw(&mut self, name: &str, text: &str) -> Result {
        if self.quiet {
            return Ok(());
        }
        // Escape before truncating to the terminal width.
        let text = &*swarm_text::escape(text);
        let position = self.drawn.iter().position(|(known, _)| known == name);
        if let Some(position) = position
            && self.drawn[position].1 == text
        {
            return Ok(());
        }
        match (self.terminal, position) {
            (None, _) => {
                if !text.is_empty() {
                    output::line(text)?;
                }
            }
            (Some(width), None) => output::line(&cut(text, width))?,
            (Some(width), Some(position)) => {
                let up = self.drawn.len() - position;
                output::print(&output::Text::overwrite(up, &cut(text, width)))?;
            }
        }
        match position {
            Some(position) => text.clone_into(&mut self.drawn[position].1),
            None => self.drawn.push((name.to_owned(), text.to_owned())),
        }
        Ok(())
    }
}

fn cut(text: &str, width: usize) -> String {
    if text.chars().count() < width {
        return text.to_owned();
    }
    let begin: String = text.chars().take(width.saturating_sub(2)).collect();
    begin + "…"
}
