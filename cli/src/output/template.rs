//! An interpreter for the subset of Go templates used with `--format`. No I/O.
//!
//! The gtmpl crate is not used because it iterates over maps in random order and always runs the
//! `else` branch of a `range`.

mod functions;
mod parse;

use functions::{call, show, truth};
use serde_json::Value;
use swarm_text::escape;

/// A parsed template.
#[derive(Debug)]
pub struct Template {
    nodes: Vec<Node>,
    for_list: bool,
}

#[derive(Debug)]
enum Node {
    Text(String),
    Show(Pipeline),
    /// `{{$a := …}}`, which shadows an earlier `$a` until the end of the block.
    Declare(String, Pipeline),
    /// `{{$a = …}}`, which changes the innermost `$a`, or declares it if there is none.
    Assign(String, Pipeline),
    /// The declared variables, the condition, the `if` branch and the `else` branch.
    If(Vec<String>, Pipeline, Vec<Node>, Vec<Node>),
    With(Vec<String>, Pipeline, Vec<Node>, Vec<Node>),
    Range(Vec<String>, Pipeline, Vec<Node>, Vec<Node>),
}

/// Commands, each with its arguments; the result of one is the last argument of the next.
type Pipeline = Vec<Vec<Part>>;

#[derive(Debug)]
enum Part {
    Is(Value),
    /// A field path, such as `.A.B`.
    Field(Vec<String>),
    /// A variable and a field path, such as `$a.B`. The root variable `$` has an empty name.
    Variable(String, Vec<String>),
    /// A pipeline in parentheses and a field path, such as `(…).B`.
    Group(Pipeline, Vec<String>),
    Function(String),
}

/// Maximum number of template nodes executed for one object. Without a limit, nested `range`
/// blocks could take exponential time.
const STEPS_MAX: usize = 100_000;
/// Maximum size of one object's output and of each variable, in bytes. Without a limit, repeatedly
/// appending a variable to itself would use exponential memory.
const TEXT_MAX: usize = 16 << 20;

/// The state of one rendering: variables, step count and output.
struct Scope {
    variables: Vec<(String, Value)>,
    steps: usize,
    out: String,
}

impl Template {
    /// Parses a template. If `for_list` is set (`ls` commands), a missing field is an error and
    /// printed fields are escaped. Otherwise (`inspect`), a missing field prints as `<no value>`
    /// and fields are not escaped.
    pub fn parse(text: &str, for_list: bool) -> Result<Self, String> {
        Ok(Self {
            nodes: parse::template(text)?,
            for_list,
        })
    }

    /// Renders the template for one object.
    pub fn render(&self, data: &Value) -> Result<String, String> {
        let mut scope = Scope {
            variables: vec![(String::new(), data.clone())],
            steps: 0,
            out: String::new(),
        };
        self.run(&self.nodes, data, &mut scope)?;
        Ok(scope.out)
    }

    /// Renders the header of `table …`, replacing each top-level field with its column title.
    pub fn header(&self, name: &dyn Fn(&str) -> String) -> String {
        let title = |node: &Node| match node {
            Node::Text(text) => text.clone(),
            Node::Show(pipeline) => field(pipeline).map(name).unwrap_or_default(),
            _ => String::new(),
        };
        self.nodes.iter().map(title).collect()
    }

    fn run(&self, nodes: &[Node], dot: &Value, scope: &mut Scope) -> Result<(), String> {
        let outside = scope.variables.len();
        for node in nodes {
            scope.steps += 1;
            if scope.steps > STEPS_MAX || scope.out.len() > TEXT_MAX {
                return Err(
                    "template: the output is too large or takes too many steps to compute"
                        .to_owned(),
                );
            }
            match node {
                Node::Text(text) => scope.out.push_str(text),
                Node::Show(pipeline) => {
                    let text = show(&self.evaluate(pipeline, dot, scope, self.for_list)?);
                    scope.out.push_str(&text);
                }
                Node::Declare(name, pipeline) | Node::Assign(name, pipeline) => {
                    let value = self.value(pipeline, dot, scope)?;
                    if value.as_str().is_some_and(|text| text.len() > TEXT_MAX) {
                        return Err(
                            "template: a variable exceeds the size limit of 16 MiB".to_owned()
                        );
                    }
                    // `:=` overwrites a variable of the same name only if this block declared it;
                    // outer ones are shadowed. Overwriting keeps repeated `:=` from using memory.
                    let visible = match node {
                        Node::Declare(..) => &mut scope.variables[outside..],
                        _ => &mut scope.variables[..],
                    };
                    let known = visible.iter_mut().rev().find(|(is, _)| is == name);
                    match known {
                        Some((_, old)) => *old = value,
                        None => scope.variables.push((name.clone(), value)),
                    }
                }
                Node::If(names, pipeline, yes, no) => {
                    let value = self.value(pipeline, dot, scope)?;
                    let branch = if truth(&value) { yes } else { no };
                    self.inside(names, [&value], branch, dot, scope)?;
                }
                Node::With(names, pipeline, yes, no) => {
                    let value = self.value(pipeline, dot, scope)?;
                    let (branch, dot) = if truth(&value) {
                        (yes, &value)
                    } else {
                        (no, dot)
                    };
                    self.inside(names, [&value], branch, dot, scope)?;
                }
                Node::Range(names, pipeline, body, none) => {
                    let items: Vec<(Value, Value)> = match self.value(pipeline, dot, scope)? {
                        Value::Array(items) => {
                            let numbered = items.into_iter().enumerate();
                            numbered
                                .map(|(position, item)| (position.into(), item))
                                .collect()
                        }
                        Value::Object(map) => map
                            .into_iter()
                            .map(|(key, item)| (key.into(), item))
                            .collect(),
                        _ => Vec::new(),
                    };
                    if items.is_empty() {
                        self.run(none, dot, scope)?;
                    }
                    for (key, item) in &items {
                        match names.len() {
                            2 => self.inside(names, [key, item], body, item, scope)?,
                            _ => self.inside(names, [item], body, item, scope)?,
                        }
                    }
                }
            }
        }
        scope.variables.truncate(outside);
        Ok(())
    }

    /// Runs a block with the variables `names` bound to `values`.
    fn inside<const N: usize>(
        &self,
        names: &[String],
        values: [&Value; N],
        block: &[Node],
        dot: &Value,
        scope: &mut Scope,
    ) -> Result<(), String> {
        let outside = scope.variables.len();
        let named = names.iter().cloned().zip(values.into_iter().cloned());
        scope.variables.extend(named);
        self.run(block, dot, scope)?;
        scope.variables.truncate(outside);
        Ok(())
    }

    fn value(&self, pipeline: &Pipeline, dot: &Value, scope: &Scope) -> Result<Value, String> {
        self.evaluate(pipeline, dot, scope, false)
    }

    /// Evaluates a pipeline. If `escaping` is set, control characters are escaped in each field as
    /// it is read, not in the result, so tabs and line feeds written in the template are preserved.
    fn evaluate(
        &self,
        pipeline: &Pipeline,
        dot: &Value,
        scope: &Scope,
        escaping: bool,
    ) -> Result<Value, String> {
        // Do not escape fields that are piped into `json`, since that would alter its output.
        let last_json = pipeline.iter().rposition(
            |command| matches!(command.first(), Some(Part::Function(name)) if name == "json"),
        );
        let mut piped: Option<Value> = None;
        for (position, command) in pipeline.iter().enumerate() {
            let escaping = escaping && last_json.is_none_or(|json| position > json);
            let (first, args) = command
                .split_first()
                .ok_or("template parsing error: missing value for command")?;
            let mut values = args
                .iter()
                .map(|part| self.part(part, dot, scope, escaping))
                .collect::<Result<Vec<_>, _>>()?;
            values.extend(piped.take());
            piped = Some(match first {
                Part::Function(name) => call(name, &values)?,
                Part::Field(path) if path.last().is_some_and(|last| last == "Label") => {
                    let key = values.first().map(show).unwrap_or_default();
                    dot.get(LABELS)
                        .or_else(|| dot.get("Labels"))
                        .and_then(|labels| labels.get(&key))
                        .map_or_else(|| "".into(), |label| escaped_if(escaping, label.clone()))
                }
                other if values.is_empty() => self.part(other, dot, scope, escaping)?,
                _ => return Err("template: can't give argument to non-function".to_owned()),
            });
        }
        Ok(piped.unwrap_or(Value::Null))
    }

    fn part(
        &self,
        part: &Part,
        dot: &Value,
        scope: &Scope,
        escaping: bool,
    ) -> Result<Value, String> {
        match part {
            Part::Is(value) => Ok(value.clone()),
            Part::Function(name) => call(name, &[]),
            Part::Field(path) => Ok(escaped_if(escaping, self.field(dot, path)?)),
            Part::Group(pipeline, path) => {
                self.field(&self.evaluate(pipeline, dot, scope, escaping)?, path)
            }
            Part::Variable(name, path) => {
                let known = scope.variables.iter().rev().find(|(is, _)| is == name);
                let (_, value) = known.ok_or_else(|| {
                    format!("template parsing error: undefined variable \"${name}\"")
                })?;
                Ok(escaped_if(escaping, self.field(value, path)?))
            }
        }
    }

    fn field(&self, of: &Value, path: &[String]) -> Result<Value, String> {
        let mut value = of;
        for field in path {
            value = match value.get(field) {
                Some(value) => value,
                None if self.for_list => {
                    return Err(format!(
                        "template: :1: executing \"\" at <.{}>: can't evaluate field {field}",
                        path.join(".")
                    ));
                }
                None => return Ok(Value::Null),
            };
        }
        let mut value = value.clone();
        if let Value::Object(fields) = &mut value {
            fields.remove(LABELS);
        }
        Ok(value)
    }
}

/// Escapes every string and key of a value.
fn escaped_if(escaping: bool, value: Value) -> Value {
    let escaped = |value| escaped_if(true, value);
    match value {
        Value::String(text) if escaping => escape(&text).into(),
        Value::Array(items) if escaping => items.into_iter().map(escaped).collect(),
        Value::Object(map) if escaping => map
            .into_iter()
            .map(|(key, value)| (escape(&key).into_owned(), escaped(value)))
            .collect(),
        other => other,
    }
}

/// The hidden field of a row that holds its labels as a map, for `.Label`. It is never printed.
pub const LABELS: &str = "_labels";

/// Returns the last path component of the first field in a pipeline.
fn field(pipeline: &Pipeline) -> Option<&str> {
    pipeline.iter().flatten().find_map(|part| match part {
        Part::Field(path) | Part::Variable(_, path) => path.last().map(String::as_str),
        Part::Group(inner, path) => path.last().map(String::as_str).or_else(|| field(inner)),
        Part::Is(_) | Part::Function(_) => None,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn render(template: &str, data: &Value) -> Result<String, String> {
        Template::parse(template, false)?.render(data)
    }

    #[test]
    fn common_templates_render() {
        let data = json!({
            "ID": "abc", "Spec": {"Name": "web", "Labels": {"a": "b"}}, "N": 3,
            "VIPs": [{"Addr": "10.0.0.2/24"}, {"Addr": "10.0.1.2/24"}], "None": [], "_labels": {"k": "v"},
        });
        for (template, text) in [
            ("{{.ID}}: {{ .Spec.Name }}", "abc: web"),
            ("{{json .Spec}}", r#"{"Name":"web","Labels":{"a":"b"}}"#),
            ("{{.Spec.Name | upper}}", "WEB"),
            ("{{upper .ID}}\\t{{.N}}", "ABC\t3"),
            ("{{.Label \"k\"}}", "v"),
            ("{{.Label \"x\"}}", ""),
            (
                "{{range .VIPs}}{{.Addr}} {{end}}",
                "10.0.0.2/24 10.0.1.2/24 ",
            ),
            ("{{range .None}}x{{else}}none{{end}}", "none"),
            ("{{if .None}}yes{{else}}no{{end}}", "no"),
            ("{{truncate .ID 2}}|{{pad .N 1 1}}|", "ab| 3 |"),
            ("{{.Missing}}", "<no value>"),
            ("{{.Spec.Labels}}", "map[a:b]"),
            (
                "{{json .Spec}}{{len .}}",
                r#"{"Name":"web","Labels":{"a":"b"}}5"#,
            ),
            (
                "{{index .Spec.Labels \"a\"}}{{index .Spec.Labels \"x\"}}",
                "b",
            ),
            ("{{(index .VIPs 0).Addr}}", "10.0.0.2/24"),
            ("{{if eq .ID \"x\" \"abc\"}}same{{end}}", "same"),
            ("{{if gt .N 3}}a{{else if eq .N 3}}b{{else}}c{{end}}", "b"),
            ("{{if and .ID (not .None)}}both{{end}}", "both"),
            ("{{with .Spec}}{{.Name}} {{$.ID}}{{end}}", "web abc"),
            ("{{with .None}}x{{else}}none{{end}}", "none"),
            (
                "{{range $k, $v := .Spec.Labels}}{{$k}}={{$v}}{{end}}",
                "a=b",
            ),
            ("{{range $i, $v := .VIPs}}{{$i}}{{end}}", "01"),
            ("{{$n := 1}}{{if .N}}{{$n := 2}}{{$n}}{{end}}{{$n}}", "21"),
            (
                "{{$n := 1}}{{range .VIPs}}{{$n}}{{$n := 2}}{{$n = 3}}{{$n}}{{end}}{{$n}}",
                "13131",
            ),
            ("{{$id := .ID}}{{range .VIPs}}{{$id}}{{end}}", "abcabc"),
            (
                "{{$n := 0}}{{range .VIPs}}{{$n = .Addr}}{{end}}{{$n}}",
                "10.0.1.2/24",
            ),
            (
                "{{printf \"%-5s|%05d|%.1s|%q|%%\" .ID .N .ID .ID}}",
                "abc  |00003|a|\"abc\"|%",
            ),
            ("{{slice .ID 0 2}}{{len .VIPs}}{{/* nothing */}}", "ab2"),
            ("{{len .Missing}}[{{join .Missing \",\"}}]", "0[]"),
            ("a  {{- .N -}}  b", "a3b"),
            ("{{\"}}\"}}{{`{{`}}", "}}{{"),
            (
                "{{range split \"a,b\" \",\"}}{{println .}}{{end}}",
                "a\nb\n",
            ),
        ] {
            assert_eq!(render(template, &data).unwrap(), text, "{template}");
        }
    }

    #[test]
    fn invalid_templates_are_rejected() {
        for invalid in [
            "{{.A",
            "{{}}",
            "{{nonsense .A}}",
            "{{range .A}}",
            "{{end}}",
            "{{\"a}}",
            "{{.A | }}",
            "{{(.A}}",
            "{{.A)}}",
            "{{.A..B}}",
            "{{$x}}",
            "{{else}}",
            "{{if .A}}{{else}}{{else}}{{end}}",
            "{{index .A 1}}",
            "{{lt 1 \"a\"}}",
        ] {
            assert!(render(invalid, &json!({})).is_err(), "{invalid}");
        }
        let strict = Template::parse("{{.Nope}}", true).unwrap();
        let error = strict.render(&json!({"ID": "x"})).unwrap_err();
        assert!(error.contains("can't evaluate field Nope"), "{error}");
    }

    proptest! {
        #[test]
        fn parsing_and_rendering_never_panic(text in "[{}.a-zA-Z|\" 0-9é$:=(),%-]{0,40}") {
            let _ = render(&text, &json!({"a": [1, 2], "b": {"c": "d"}}));
            let _ = render(&format!("{{{{{text}}}}}"), &json!({"a": [1, 2]}));
        }
    }
}
