//! Lays out a table: aligns its columns, and narrows a default table until it fits [`WIDTH`]
//! columns, as far as its reader allows. No I/O.

use swarm_text::escape;

use super::Text;

/// The width that the default tables of everyday commands keep to, in characters.
pub const WIDTH: usize = 100;
/// The space between two columns, in characters.
pub(super) const GAP: usize = 3;
/// The space between the columns of a table that would be too wide with [`GAP`].
const NARROW_GAP: usize = 2;
/// The start of a line that continues a row.
const INDENT: &str = "    ";

/// Where a table goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Medium {
    /// All steps apply.
    Terminal,
    /// A pipe or a file. A script needs one line for each row and all columns with their headers,
    /// so only [`Step::Shorten`] applies.
    Pipe,
}

/// The part of a cell that [`Step::Shorten`] removes.
#[derive(Clone, Copy, Debug)]
pub enum Cut {
    Start,
    End,
    /// The start of an image reference. In a pipe, the image's own name and its tag stay whole, and
    /// nothing is cut unless the table then fits.
    Registry,
}

/// A way to narrow a table, with the field of the column that it concerns.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Leaves the column out.
    Hide(&'static str),
    /// Uses this header instead.
    Rename(&'static str, &'static str),
    /// Cuts long cells as far as needed, but to no fewer characters than these.
    Shorten(&'static str, usize, Cut),
    /// Prints each cell that is not empty below its row, after the column's header.
    Below(&'static str),
}

/// Returns `steps`, or none if the user has asked for the whole table.
pub fn unless(no_trunc: bool, steps: &[Step]) -> &[Step] {
    if no_trunc { &[] } else { steps }
}

/// A column of a table.
#[derive(Clone)]
pub struct Column {
    pub field: &'static str,
    /// The header, followed by the cell of each row.
    pub cells: Vec<String>,
}

impl Column {
    fn width(&self) -> usize {
        self.cells.iter().map(|it| length(it)).max().unwrap_or(0)
    }
}

fn length(text: &str) -> usize {
    text.chars().count()
}

fn width(columns: &[Column], gap: usize) -> usize {
    let padded: usize = columns.iter().map(|column| column.width() + gap).sum();
    padded.saturating_sub(gap)
}

/// Formats a table, after as many of `steps` as it needs to fit.
pub fn table(mut columns: Vec<Column>, steps: &[Step], medium: Medium) -> Text {
    // Escape before measuring: an escape sequence is wider than the character it replaces.
    for cell in columns.iter_mut().flat_map(|column| &mut column.cells) {
        *cell = escape(cell).into_owned();
    }
    let mut below = Vec::new();
    for step in steps {
        let excess = width(&columns, NARROW_GAP).saturating_sub(WIDTH);
        if excess > 0 && (medium == Medium::Terminal || matches!(step, Step::Shorten(..))) {
            apply(*step, excess, medium, &mut columns, &mut below);
        }
    }
    let gap = if steps.is_empty() || width(&columns, GAP) <= WIDTH {
        GAP
    } else {
        NARROW_GAP
    };
    let count = columns.first().map_or(0, |column| column.cells.len());
    let row = |at: usize| Vec::from_iter(columns.iter().map(|column| column.cells[at].clone()));
    let rows = Vec::from_iter((0..count).map(row));
    let mut text = Text::new();
    for (at, line) in aligned(&rows, gap).iter().enumerate() {
        text.line(line);
        // The first column to move is the least important, so it comes last.
        for column in below.iter().rev() {
            if at > 0 && !column.cells[at].is_empty() {
                for line in wrapped(&column.cells[0], &column.cells[at]) {
                    text.line(&line);
                }
            }
        }
    }
    text
}

/// Returns one line for each row, with the columns `gap` spaces apart.
pub(super) fn aligned(rows: &[Vec<String>], gap: usize) -> Vec<String> {
    let mut widths: Vec<usize> = Vec::new();
    for row in rows {
        for (position, cell) in row.iter().enumerate() {
            let width = cell.chars().count();
            match widths.get_mut(position) {
                Some(widest) => *widest = width.max(*widest),
                None => widths.push(width),
            }
        }
    }
    let mut lines = Vec::new();
    for row in rows {
        let mut line = String::new();
        for (position, cell) in row.iter().enumerate() {
            line.push_str(cell);
            if position + 1 < row.len() {
                let fill = widths[position] - cell.chars().count() + gap;
                line.push_str(&" ".repeat(fill));
            }
        }
        lines.push(line.trim_end().to_owned());
    }
    lines
}

fn apply(
    step: Step,
    excess: usize,
    medium: Medium,
    columns: &mut Vec<Column>,
    below: &mut Vec<Column>,
) {
    let (Step::Hide(field)
    | Step::Rename(field, _)
    | Step::Shorten(field, ..)
    | Step::Below(field)) = step;
    let Some(at) = columns.iter().position(|column| column.field == field) else {
        return;
    };
    match step {
        Step::Hide(_) => drop(columns.remove(at)),
        Step::Below(_) => below.push(columns.remove(at)),
        Step::Rename(_, header) => header.clone_into(&mut columns[at].cells[0]),
        Step::Shorten(_, minimum, cut) => {
            let limit = columns[at].width().saturating_sub(excess).max(minimum);
            let mut shortened = columns[at].clone();
            for cell in shortened.cells.iter_mut().skip(1) {
                shorten(cell, limit, cut, medium);
            }
            let fits = shortened.width() + excess <= columns[at].width();
            if fits || !matches!((cut, medium), (Cut::Registry, Medium::Pipe)) {
                columns[at] = shortened;
            }
        }
    }
}

/// Cuts a cell to `limit` characters, including the ellipsis.
fn shorten(cell: &mut String, limit: usize, cut: Cut, medium: Medium) {
    let limit = match (cut, medium) {
        (Cut::Registry, Medium::Pipe) => {
            let name = cell.rfind('/').map_or(cell.as_str(), |at| &cell[at..]);
            limit.max(length(name) + 1)
        }
        _ => limit,
    };
    if length(cell) <= limit {
        return;
    }
    *cell = match cut {
        Cut::End => cell.chars().take(limit - 1).chain(['…']).collect(),
        Cut::Start | Cut::Registry => {
            let end = cell.chars().skip(length(cell) + 1 - limit);
            std::iter::once('…').chain(end).collect()
        }
    };
}

/// Breaks a cell into indented lines between its words. A word that fits no line stays whole.
fn wrapped(header: &str, cell: &str) -> Vec<String> {
    let (mut lines, mut line) = (Vec::new(), format!("{INDENT}{header}:"));
    for word in cell.split_whitespace() {
        if length(&line) + 1 + length(word) > WIDTH {
            lines.push(std::mem::replace(&mut line, format!("{INDENT} ")));
        }
        line.push(' ');
        line.push_str(word);
    }
    lines.push(line);
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEPS: &[Step] = &[
        Step::Shorten("IMAGE", 10, Cut::Registry),
        Step::Below("NOTE"),
        Step::Hide("ID"),
    ];

    fn shown(image: &str, note: &str, steps: &[Step]) -> String {
        shown_on(Medium::Terminal, image, note, steps)
    }

    fn shown_on(medium: Medium, image: &str, note: &str, steps: &[Step]) -> String {
        let column = |(field, cell): (&'static str, &str)| Column {
            field,
            cells: vec![field.to_owned(), cell.to_owned()],
        };
        let columns = [("ID", "a"), ("IMAGE", image), ("NOTE", note)];
        table(columns.map(column).into(), steps, medium).to_string()
    }

    #[test]
    fn a_pipe_gets_every_column_and_one_line_for_each_row() {
        let note = "n".repeat(200);
        let steps = [STEPS, &[Step::Rename("IMAGE", "I")]].concat();
        assert_eq!(
            shown_on(Medium::Pipe, "example.com/storefront:1.2", &note, &steps),
            format!(
                "ID  IMAGE                       NOTE\na   example.com/storefront:1.2  {note}\n"
            )
        );
        let note = "n".repeat(78);
        assert_eq!(
            shown_on(Medium::Pipe, "example.com/storefront:1.2", &note, &steps),
            format!("ID  IMAGE             NOTE\na   …/storefront:1.2  {note}\n")
        );
    }

    #[test]
    fn a_text_keeps_its_start() {
        let steps = [Step::Shorten("NOTE", 10, Cut::End)];
        let text = shown_on(
            Medium::Pipe,
            "b",
            &format!("first{}", "n".repeat(200)),
            &steps,
        );
        let row = text.lines().nth(1).unwrap();
        assert!(row.contains("  first") && row.ends_with('…'), "{row}");
        assert_eq!(length(row), WIDTH);
    }

    #[test]
    fn a_table_that_fits_or_has_no_steps_is_unchanged() {
        assert_eq!(
            shown("b", "c", STEPS),
            "ID   IMAGE   NOTE
a    b       c
"
        );
        assert!(shown("b", &"c".repeat(200), &[]).lines().count() == 2);
    }

    #[test]
    fn the_steps_end_as_soon_as_the_table_fits() {
        let text = shown(&format!("{}:tag", "b".repeat(200)), "note", STEPS);
        let row = text.lines().nth(1).unwrap();
        assert!(
            row.starts_with("a   …b") && row.ends_with(":tag  note"),
            "{row}"
        );
        assert_eq!(length(row), WIDTH);
    }

    #[test]
    fn a_cell_below_its_row_keeps_all_words() {
        let text = shown("b", &"word ".repeat(50), STEPS);
        assert!(
            text.starts_with(
                "ID   IMAGE
a    b
    NOTE: word "
            ),
            "{text}"
        );
        assert_eq!(text.matches("word").count(), 50);
        assert!(text.lines().all(|line| length(line) <= WIDTH), "{text}");
    }
}
