//! Prints the results of `ls` and `inspect` commands: as a table, as JSON, through a `--format`
//! template, or as IDs only.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;

use serde::Serialize;
use serde_json::{Map, Value, json};
use swarm_text::escape;

use super::fit::{self, GAP, Medium, Step, aligned};
use super::template::{LABELS, Template};
use super::{Text, line, print, value};
use crate::failure::{Failure, Result};

/// The output flags of list commands.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Format {
    /// Only display IDs
    #[arg(short, long)]
    pub quiet: bool,
    /// Format output: 'table', 'table TEMPLATE', 'json', or a Go template
    #[arg(long)]
    pub format: Option<String>,
}

/// A column of a table: the name of its field, and its header.
pub type Column = (&'static str, &'static str);
/// The columns of a table.
pub type Columns = &'static [Column];

/// One row of a list. It may have more fields than the default table has columns.
#[derive(Clone, Debug)]
pub struct Row {
    fields: Map<String, Value>,
    labels: BTreeMap<String, String>,
    /// Text to show in the default table instead of a field's value, keyed by field name.
    cells: BTreeMap<&'static str, String>,
}

impl Row {
    /// Creates a row of string fields.
    pub fn new<const N: usize>(fields: [(&str, String); N]) -> Self {
        Self {
            fields: fields
                .into_iter()
                .map(|(name, value)| (name.to_owned(), Value::String(value)))
                .collect(),
            labels: BTreeMap::new(),
            cells: BTreeMap::new(),
        }
    }

    /// Adds the object's labels, both as the `Labels` field and for `.Label "key"` in templates.
    pub fn with_labels(mut self, labels: BTreeMap<String, String>) -> Self {
        let text: Vec<_> = labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        self.fields
            .insert("Labels".to_owned(), text.join(",").into());
        self.labels = labels;
        self
    }

    /// Adds a field of any JSON type.
    pub fn with(mut self, name: &str, value: Value) -> Self {
        self.fields.insert(name.to_owned(), value);
        self
    }

    /// Sets the text that the default table shows for a field. JSON and template output keep the
    /// field's original value, because scripts rely on it staying the same between releases.
    pub fn displayed_as(mut self, name: &'static str, text: String) -> Self {
        self.cells.insert(name, text);
        self
    }

    fn cell(&self, name: &str) -> &str {
        self.cells.get(name).map_or(self.text(name), String::as_str)
    }

    /// Returns the cell, with a mark after the ID of the row whose `Self` field is true.
    fn marked_cell(&self, name: &str) -> String {
        let mark = match self.fields.get("Self") {
            Some(Value::Bool(true)) if name == "ID" => " *",
            Some(_) if name == "ID" => "  ",
            _ => "",
        };
        format!("{}{mark}", self.cell(name))
    }

    fn text(&self, name: &str) -> &str {
        self.fields.get(name).and_then(Value::as_str).unwrap_or("")
    }

    fn template_data(&self) -> Value {
        let mut data = self.fields.clone();
        data.insert(LABELS.to_owned(), json!(self.labels));
        Value::Object(data)
    }
}

/// Prints rows in the requested format. A table marks the row whose `Self` field is true with "*".
pub fn show(format: &Format, columns: Columns, rows: &[Row]) -> Result {
    print(&render(format, columns, rows).map_err(Failure::Plain)?)
}

/// Like [`show`], and narrows the default table with `steps` if it is too wide.
pub fn show_fitted(format: &Format, columns: &[Column], steps: &[Step], rows: &[Row]) -> Result {
    print(&render_fitted(format, columns, steps, rows).map_err(Failure::Plain)?)
}

/// Formats rows in the requested format.
pub fn render(
    format: &Format,
    columns: Columns,
    rows: &[Row],
) -> std::result::Result<Text, String> {
    render_fitted(format, columns, &[], rows)
}

/// Like [`render`], and narrows the default table with `steps` if it is too wide.
pub fn render_fitted(
    format: &Format,
    columns: &[Column],
    steps: &[Step],
    rows: &[Row],
) -> std::result::Result<Text, String> {
    if format.quiet {
        return Ok(rows.iter().map(|row| row.text("ID")).collect());
    }
    match format.format.as_deref() {
        None | Some("" | "table") => {
            let column = |&(field, header): &Column| {
                let cells = rows.iter().map(|row| row.marked_cell(field));
                fit::Column {
                    field,
                    cells: std::iter::once(header.to_owned()).chain(cells).collect(),
                }
            };
            let medium = if std::io::stdout().is_terminal() {
                Medium::Terminal
            } else {
                Medium::Pipe
            };
            Ok(fit::table(
                columns.iter().map(column).collect(),
                steps,
                medium,
            ))
        }
        Some("json") => Ok(rows
            .iter()
            .map(|row| Value::Object(row.fields.clone()).to_string())
            .collect()),
        Some(text) => match text.strip_prefix("table ") {
            Some(text) => {
                let template = Template::parse(text, true)?;
                let name = |field: &str| {
                    columns
                        .iter()
                        .find(|(column, _)| *column == field)
                        .map_or_else(|| field.to_uppercase(), |(_, header)| (*header).to_owned())
                };
                let mut lines = vec![template.header(&name)];
                for row in rows {
                    lines.push(template.render(&row.template_data())?);
                }
                // Split at tabs and line feeds. Those inside field values are already escaped.
                let cells = |line: &str| line.split('\t').map(str::to_owned).collect();
                let lines = lines.iter().flat_map(|text| text.split('\n'));
                Ok(table(lines.map(cells).collect()))
            }
            None => {
                let template = Template::parse(text, true)?;
                let mut text = String::new();
                for row in rows {
                    text.push_str(&template.render(&row.template_data())?);
                    text.push('\n');
                }
                Ok(Text::document(&text))
            }
        },
    }
}

/// Returns the output for `rows` with the given `--format`.
#[cfg(test)]
pub fn rendered(format: &str, columns: Columns, rows: &[Row]) -> String {
    let format = Format {
        quiet: false,
        format: Some(format.to_owned()),
    };
    render(&format, columns, rows).unwrap().to_string()
}

/// Formats a table with left-aligned columns, three spaces apart.
pub fn table(mut rows: Vec<Vec<String>>) -> Text {
    // Escape before measuring: an escape sequence is wider than the character it replaces.
    for cell in rows.iter_mut().flatten() {
        *cell = escape(cell).into_owned();
    }
    aligned(&rows, GAP).into_iter().collect()
}

/// Prints the result of `inspect`: a JSON array indented by four spaces, or the template's output
/// for each object. Then reports the errors in `missing`.
pub fn inspected(format: Option<&str>, found: &[impl Serialize], missing: &[Failure]) -> Result {
    match format {
        None | Some("" | "json") => {
            let objects = json!(found);
            let json = match format {
                Some("json") => objects.to_string(),
                _ => indented(&objects),
            };
            print(&Text::document(&format!("{json}\n")))?;
        }
        Some(text) => {
            let template = Template::parse(text, false).map_err(Failure::Plain)?;
            for object in found {
                value(&template.render(&json!(object)).map_err(Failure::Plain)?)?;
            }
        }
    }
    finish(missing)
}

/// Acts on each object and prints its reference. Errors are reported at the end.
pub async fn each<T>(references: &[String], act: impl AsyncFn(&str) -> Result<T>) -> Result {
    let mut errors = Vec::new();
    for reference in references {
        match act(reference).await {
            Ok(_) => line(reference)?,
            Err(failure) => errors.push(failure),
        }
    }
    finish(&errors)
}

/// Fails with one line for each error, if there are any.
pub fn finish(errors: &[impl Clone + Into<Failure>]) -> Result {
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Failure::Several(
            errors.iter().cloned().map(Into::into).collect(),
        ))
    }
}

fn indented(value: &Value) -> String {
    use serde::Serialize as _;
    let mut text = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    let mut serializer = serde_json::Serializer::with_formatter(&mut text, formatter);
    match value.serialize(&mut serializer) {
        Ok(()) => String::from_utf8_lossy(&text).into_owned(),
        Err(_) => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: Columns = &[("ID", "ID"), ("Name", "NAME")];

    fn rows() -> Vec<Row> {
        let row =
            |id: &str, name: &str| Row::new([("ID", id.to_owned()), ("Name", name.to_owned())]);
        vec![
            row("a", "web").with_labels(BTreeMap::from([("k".to_owned(), "v".to_owned())])),
            row("bcd", "db"),
        ]
    }

    fn with(format: &str) -> Text {
        let format = Format {
            quiet: false,
            format: Some(format.to_owned()),
        };
        render(&format, COLUMNS, &rows()).unwrap()
    }

    #[test]
    fn a_table_has_three_spaces_between_columns() {
        let text = render(&Format::default(), COLUMNS, &rows()).unwrap();
        assert_eq!(text, "ID    NAME\na     web\nbcd   db\n");
        assert_eq!(
            render(&Format::default(), COLUMNS, &[]).unwrap(),
            "ID   NAME\n"
        );
    }

    #[test]
    fn formats_are_json_templates_and_tables_of_templates() {
        assert_eq!(with("{{.Name}}/{{.ID}}"), "web/a\ndb/bcd\n");
        assert_eq!(
            with("table {{.Name}}\\t{{.ID}}"),
            "NAME   ID\nweb    a\ndb     bcd\n"
        );
        assert_eq!(
            with("json").lines().next(),
            Some(r#"{"ID":"a","Name":"web","Labels":"k=v"}"#)
        );
        assert_eq!(with("{{.Label \"k\"}}"), "v\n\n");
    }

    #[test]
    fn a_field_forges_no_row_and_no_column_in_any_format() {
        let name = "x\ny\tz\u{9b}";
        let rows = [Row::new([
            ("ID", "a".to_owned()),
            ("Name", name.to_owned()),
        ])];
        let with = |format: &str| {
            let format = Format {
                quiet: false,
                format: Some(format.to_owned()),
            };
            render(&format, COLUMNS, &rows).unwrap()
        };
        let shown = r"x\ny\tz\u009b";
        assert_eq!(with("table"), format!("ID   NAME\na    {shown}\n"));
        assert_eq!(
            with("table {{.Name}}\\t{{.ID}}"),
            format!("NAME            ID\n{shown}   a\n")
        );
        for format in [
            "{{.ID}}\\t{{.Name}}",
            "{{printf \"%s\\t%s\" .ID (lower .Name)}}",
            "{{$name := .Name}}{{.ID}}\\t{{$name}}",
            "{{.ID}}\\t{{with .Name}}{{.}}{{end}}",
        ] {
            assert_eq!(with(format), format!("a\t{shown}\n"), "{format}");
        }
        for format in ["json", "{{json .}}", "{{. | json}}", "{{print (json .)}}"] {
            let row: Value = serde_json::from_str(&with(format)).unwrap();
            assert_eq!(row["Name"], name, "{format}");
        }
    }

    #[test]
    fn quiet_is_ids_only() {
        let format = Format {
            quiet: true,
            format: None,
        };
        assert_eq!(render(&format, COLUMNS, &rows()).unwrap(), "a\nbcd\n");
    }

    #[test]
    fn the_local_node_has_a_star() {
        let row = |id: &str, own| {
            Row::new([("ID", id.to_owned()), ("Name", "n".to_owned())])
                .with("Self", Value::Bool(own))
        };
        let text = render(
            &Format::default(),
            COLUMNS,
            &[row("a", true), row("b", false)],
        )
        .unwrap();
        assert_eq!(text, "ID    NAME\na *   n\nb     n\n");
    }

    #[test]
    fn inspect_indents_by_four() {
        assert_eq!(
            indented(&serde_json::json!([{"B": 1, "A": []}])),
            "[\n    {\n        \"B\": 1,\n        \"A\": []\n    }\n]"
        );
        assert_eq!(indented(&serde_json::json!([])), "[]");
    }
}
