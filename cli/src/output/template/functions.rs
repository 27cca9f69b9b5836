//! Template functions: Go's built-ins and Docker's additions.

use std::cmp::Ordering;

use serde_json::Value;

/// Maximum number of padding characters for `pad` and `printf`.
const FILL_MAX: usize = 1024;

/// Calls the template function `name`.
pub fn call(name: &str, args: &[Value]) -> Result<Value, String> {
    let text = |position: usize| args.get(position).map(show).unwrap_or_default();
    let last = || args.last().map(show).unwrap_or_default();
    let number = |position: usize| {
        let value = args.get(position).and_then(Value::as_u64).unwrap_or(0);
        usize::try_from(value).unwrap_or(0).min(FILL_MAX)
    };
    let least = |count: usize| {
        if args.len() < count {
            Err(format!(
                "template: wrong number of args for {name}: want {count}"
            ))
        } else {
            Ok(())
        }
    };
    Ok(match name {
        "and" => chosen(args, false),
        "or" => chosen(args, true),
        "not" => (!truth(args.last().unwrap_or(&Value::Null))).into(),
        "eq" => {
            least(2)?;
            args[1..].iter().any(|other| same(&args[0], other)).into()
        }
        "ne" => {
            least(2)?;
            (!same(&args[0], &args[1])).into()
        }
        "lt" | "le" | "gt" | "ge" => {
            least(2)?;
            let order = compare(&args[0], &args[1])?;
            match name {
                "lt" => order.is_lt(),
                "le" => order.is_le(),
                "gt" => order.is_gt(),
                _ => order.is_ge(),
            }
            .into()
        }
        "index" => {
            least(1)?;
            args[1..]
                .iter()
                .try_fold(args[0].clone(), |value, key| index(&value, key))?
        }
        "slice" => {
            least(1)?;
            slice(&args[0], args.get(1), args.get(2))?
        }
        "len" => match args.last() {
            Some(Value::Array(items)) => items.len(),
            Some(Value::Object(map)) => map.len(),
            Some(Value::Null) => 0,
            _ => last().len(),
        }
        .into(),
        "json" => swarm_text::escape(&args.last().unwrap_or(&Value::Null).to_string()).into(),
        "lower" => last().to_lowercase().into(),
        "upper" => last().to_uppercase().into(),
        "title" => {
            let text = last();
            let mut chars = text.chars();
            let first = chars.next().into_iter().flat_map(char::to_uppercase);
            first.chain(chars).collect::<String>().into()
        }
        "join" => match args.first() {
            Some(Value::Array(items)) => {
                let items: Vec<_> = items.iter().map(show).collect();
                items.join(&text(1)).into()
            }
            Some(Value::Null) => "".into(),
            _ => text(0).into(),
        },
        "split" => text(0).split(text(1).as_str()).map(Value::from).collect(),
        "truncate" => text(0).chars().take(number(1)).collect::<String>().into(),
        "pad" => {
            let fill = |position| " ".repeat(number(position));
            format!("{}{}{}", fill(1), text(0), fill(2)).into()
        }
        "print" => args.iter().map(show).collect::<String>().into(),
        "println" => {
            let parts: Vec<_> = args.iter().map(show).collect();
            format!("{}\n", parts.join(" ")).into()
        }
        "printf" => {
            least(1)?;
            printf(&text(0), &args[1..]).into()
        }
        _ => {
            return Err(format!(
                "template parsing error: function {name:?} not defined"
            ));
        }
    })
}

/// Implements `and` and `or`: returns the first argument whose truth value equals `wanted`, or the
/// last argument if none does.
fn chosen(args: &[Value], wanted: bool) -> Value {
    let found = args.iter().find(|value| truth(value) == wanted);
    found.or(args.last()).cloned().unwrap_or(Value::Null)
}

fn same(one: &Value, other: &Value) -> bool {
    match (one.as_f64(), other.as_f64()) {
        (Some(one), Some(other)) => one == other,
        _ => one == other,
    }
}

fn compare(one: &Value, other: &Value) -> Result<Ordering, String> {
    let order = match (one, other) {
        (Value::String(one), Value::String(other)) => Some(one.cmp(other)),
        _ => one
            .as_f64()
            .zip(other.as_f64())
            .and_then(|(one, other)| one.partial_cmp(&other)),
    };
    order.ok_or_else(|| "template: incompatible types for comparison".to_owned())
}

fn index(value: &Value, key: &Value) -> Result<Value, String> {
    match (value, key) {
        (Value::Object(map), Value::String(key)) => {
            // In Go, a missing key of a string map yields the empty string.
            Ok(map.get(key).cloned().unwrap_or_else(|| "".into()))
        }
        (Value::Array(items), Value::Number(_)) => key
            .as_u64()
            .and_then(|position| items.get(usize::try_from(position).ok()?))
            .cloned()
            .ok_or_else(|| format!("template: error calling index: index out of range: {key}")),
        (Value::Null, _) => Err("template: error calling index: index of untyped nil".to_owned()),
        _ => Err(format!(
            "template: error calling index: cannot index with {key}"
        )),
    }
}

fn slice(value: &Value, from: Option<&Value>, to: Option<&Value>) -> Result<Value, String> {
    let position = |at: Option<&Value>, otherwise: usize| match at {
        Some(at) => at.as_u64().and_then(|at| usize::try_from(at).ok()),
        None => Some(otherwise),
    };
    let cut = match value {
        Value::String(text) => position(from, 0)
            .zip(position(to, text.len()))
            .and_then(|(from, to)| text.get(from..to))
            .map(Value::from),
        Value::Array(items) => position(from, 0)
            .zip(position(to, items.len()))
            .and_then(|(from, to)| items.get(from..to))
            .map(|items| items.to_vec().into()),
        _ => {
            return Err(
                "template: error calling slice: can't slice a value of this type".to_owned(),
            );
        }
    };
    cut.ok_or_else(|| "template: error calling slice: index out of range".to_owned())
}

/// Implements `printf` for `%s %v %d %q %t %f %x %%`, with `-`, `0`, a width and a precision.
fn printf(format: &str, args: &[Value]) -> String {
    let mut out = String::new();
    let mut args = args.iter();
    let mut rest = format;
    while let Some((before, after)) = rest.split_once('%') {
        out.push_str(before);
        let flags = after.len() - after.trim_start_matches(['-', '+', '#', '0', ' ']).len();
        let (flags, after) = after.split_at(flags);
        let (width, after) = digits(after);
        let (precision, after) = match after.strip_prefix('.') {
            Some(after) => {
                let (number, after) = digits(after);
                (Some(number), after)
            }
            None => (None, after),
        };
        let mut chars = after.chars();
        let verb = chars.next();
        rest = chars.as_str();
        let mut text = match (verb, precision) {
            (Some('%'), _) => {
                out.push('%');
                continue;
            }
            (None, _) => "%!(NOVERB)".to_owned(),
            (Some(verb), _) => match (args.next(), verb) {
                (None, verb) => format!("%!{verb}(MISSING)"),
                (Some(value), 'q') => Value::from(show(value)).to_string(),
                (Some(value), 'x') if value.is_u64() => {
                    format!("{:x}", value.as_u64().unwrap_or_default())
                }
                (Some(value), 'f') if value.is_number() => {
                    let digits = precision.unwrap_or(6);
                    format!("{:.digits$}", value.as_f64().unwrap_or_default())
                }
                (Some(value), 's' | 'v' | 'd' | 't') => show(value),
                (Some(value), verb) => format!("%!{verb}({})", show(value)),
            },
        };
        if let (Some(most), Some('s')) = (precision, verb) {
            text = text.chars().take(most).collect();
        }
        let missing = width.saturating_sub(text.chars().count());
        let fill = |with: &str| with.repeat(missing);
        out += &match (flags.contains('-'), flags.contains('0')) {
            (true, _) => text + &fill(" "),
            (false, true) => fill("0") + &text,
            (false, false) => fill(" ") + &text,
        };
    }
    out + rest
}

fn digits(text: &str) -> (usize, &str) {
    let end = text.find(|char: char| !char.is_ascii_digit());
    let (number, rest) = text.split_at(end.unwrap_or(text.len()));
    let number = if number.is_empty() {
        0
    } else {
        number.parse().unwrap_or(FILL_MAX)
    };
    (number.min(FILL_MAX), rest)
}

/// Returns whether `if` treats the value as true.
pub fn truth(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(yes) => *yes,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => !map.is_empty(),
    }
}

/// Formats a value as Go does.
pub fn show(value: &Value) -> String {
    match value {
        Value::Null => "<no value>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(show).collect();
            format!("[{}]", items.join(" "))
        }
        Value::Object(map) => {
            let item = |(key, value): (&String, &Value)| format!("{key}:{}", show(value));
            format!(
                "map[{}]",
                map.iter().map(item).collect::<Vec<_>>().join(" ")
            )
        }
        other => other.to_string(),
    }
}
