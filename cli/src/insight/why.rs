//! `swarm why`

use serde_json::json;
use swarm_proto::v1::{ExplainRequest, Explanation, ObjectKind};
use swarm_text::escape;

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::{self, Text};

/// Say why a service, task, node or network is as it is
#[derive(clap::Args, Debug)]
pub struct Why {
    /// Format output: 'json'
    #[arg(long)]
    format: Option<String>,
    /// "service", "task", "node" or "network" (may be left out), and its name or ID
    #[arg(value_names = ["KIND", "NAME"], num_args = 1..=2, required = true)]
    what: Vec<String>,
}

/// Prints the cause first, then the chain that leads to it.
pub async fn run(flags: Why, daemon: &Daemon) -> Result {
    let (kind, name) = match &flags.what[..] {
        [kind, name] => (super::kind(kind)?, name),
        [name, ..] => (ObjectKind::Unspecified, name),
        [] => return Err("name what is to be explained".into()),
    };
    let request = ExplainRequest {
        kind: kind.into(),
        r#ref: name.clone(),
    };
    let told = daemon.insight().explain(request).await?.into_inner();
    match flags.format.as_deref() {
        None => output::print(&text(&told)),
        Some("json") => output::line(&as_json(&told).to_string()),
        Some(other) => Err(format!("unknown format {other:?}: it can be json").into()),
    }
}

fn as_json(told: &Explanation) -> serde_json::Value {
    let parts = told.parts.iter().map(|part| {
        json!({"Subject": part.subject, "Well": part.well, "Text": part.text, "Lines": part.lines})
    });
    json!({
        "Kind": super::word(told.kind()),
        "ID": told.id,
        "Name": told.name,
        "Well": told.well,
        "Summary": told.summary,
        "Code": told.code,
        "Parts": parts.collect::<Vec<_>>(),
        "Advice": told.advice,
    })
}

/// The cause; each part below it, with "!" before what is not well; what to do.
fn text(told: &Explanation) -> Text {
    let width = told
        .parts
        .iter()
        .map(|part| escape(&part.subject).chars().count());
    let width = width.max().unwrap_or(0).min(24);
    let mut text = Text::from_iter([told.summary.as_str(), ""]);
    for part in &told.parts {
        let mark = if part.well { ' ' } else { '!' };
        text.line(&format!(
            "{mark} {:width$}  {}",
            escape(&part.subject),
            part.text
        ));
        for line in &part.lines {
            text.line(&format!("  {:width$}    {line}", ""));
        }
    }
    if !told.advice.is_empty() {
        text.line("");
    }
    for (at, advice) in told.advice.iter().enumerate() {
        let head = if at == 0 { "To do: " } else { "       " };
        text.line(&format!("{head}{advice}"));
    }
    text
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::ExplanationPart;

    use super::*;

    #[test]
    fn the_cause_is_the_first_line_and_what_is_wrong_is_marked() {
        let part = |subject: &str, well, lines: &[&str]| ExplanationPart {
            subject: subject.to_owned(),
            well,
            text: "text".to_owned(),
            lines: lines.iter().map(|line| (*line).to_owned()).collect(),
        };
        let told = Explanation {
            summary: "web waits".to_owned(),
            parts: vec![
                part("wanted", true, &[]),
                part("web.1", false, &["h1 is full"]),
            ],
            advice: vec!["add a node".to_owned()],
            ..Explanation::default()
        };
        assert_eq!(
            text(&told),
            "web waits\n\n  wanted  text\n! web.1   text\n            h1 is full\n\nTo do: add a node\n"
        );
    }
}
