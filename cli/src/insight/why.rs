//! `swarm why`

use serde_json::json;
use swarm_proto::v1::{ExplainRequest, Explanation, ObjectKind};
use swarm_restore::{Inventory, Wording};
use swarm_text::escape;
use tonic::Code;

use super::events::is_json;
use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::output::{self, Text, human};
use crate::volume::inventory;

/// Explain the state of a stack, service, task, node, network or volume
#[derive(clap::Args, Debug)]
pub struct Why {
    /// Format output: 'json'
    #[arg(long)]
    format: Option<String>,
    /// Optional object type ("stack", "service", "task", "node", "network", "volume"), then the name or ID
    #[arg(value_names = ["KIND", "NAME"], num_args = 1..=2, required = true)]
    what: Vec<String>,
}

/// Prints the root cause, then the details that support it.
pub async fn run(flags: Why, daemon: &Daemon) -> Result {
    let (kind, stack, name) = match &flags.what[..] {
        [kind, name] if kind == "stack" => (ObjectKind::Unspecified, true, name),
        [kind, name] => (self::kind(kind)?, false, name),
        [name, ..] => (ObjectKind::Unspecified, false, name),
        [] => return Err("specify the object to explain".into()),
    };
    let request = ExplainRequest {
        kind: kind.into(),
        r#ref: name.clone(),
        stack,
    };
    let mut insight = daemon.insight().max_decoding_message_size(usize::MAX);
    let explanation = match insight.explain(request).await {
        Err(status) if status.code() == Code::NotFound && !stack => {
            return Err(with_copies(status.into(), kind, name, daemon).await);
        }
        explained => explained?.into_inner(),
    };
    if is_json(flags.format.as_deref())? {
        output::json(&as_json(&explanation))
    } else {
        output::print(&text(&explanation))
    }
}

/// Adds the copies that are left of a volume with this name, or that have the name themselves.
async fn with_copies(not_found: Failure, kind: ObjectKind, name: &str, daemon: &Daemon) -> Failure {
    if name.is_empty() || !matches!(kind, ObjectKind::Unspecified | ObjectKind::ClusterVolume) {
        return not_found;
    }
    let copies = inventory::unlisted_copies(daemon, inventory::named(name)).await;
    let copies = copies.unwrap_or_default();
    if copies.is_empty() {
        return not_found;
    }
    let words = Wording {
        inventory: &Inventory::default(),
        now: Some(human::now()),
    };
    let lines = copies.iter().map(|it| {
        let (shown, command) = (words.copy(it), words.command(it, None));
        format!("There is {shown}; {command} gives it back to its slots.").into()
    });
    Failure::Several([not_found].into_iter().chain(lines).collect())
}

/// Parses a kind other than "stack". The error lists only the kinds that can be explained.
fn kind(word: &str) -> std::result::Result<ObjectKind, String> {
    super::kind(word).map_err(|_| {
        format!("unknown kind {word:?}: must be one of stack, service, task, node, network, volume")
    })
}

fn as_json(explanation: &Explanation) -> serde_json::Value {
    let parts = explanation.parts.iter().map(|part| {
        json!({"Subject": part.subject, "Well": part.healthy, "Text": part.text, "Lines": part.lines})
    });
    let kind = match explanation.kind() {
        ObjectKind::Unspecified => "stack",
        kind => kind.word(),
    };
    json!({
        "Kind": kind,
        "ID": explanation.id,
        "Name": explanation.name,
        "Well": explanation.healthy,
        "Summary": explanation.summary,
        "Code": explanation.code,
        "Parts": parts.collect::<Vec<_>>(),
        "Advice": explanation.advice,
        "Findings": super::findings::as_json(&explanation.findings),
        "Outdated": explanation.outdated,
    })
}

/// Formats an explanation: its summary, its details (marked "!" if unhealthy), then its advice.
fn text(explanation: &Explanation) -> Text {
    let width = explanation
        .parts
        .iter()
        .map(|part| escape(part.title()).chars().count());
    let width = width.max().unwrap_or(0).min(24);
    let mut text = Text::from_iter([explanation.summary.as_str(), ""]);
    for part in &explanation.parts {
        let mark = if part.healthy { ' ' } else { '!' };
        text.line(&format!(
            "{mark} {:width$}  {}",
            escape(part.title()),
            part.text
        ));
        for line in &part.lines {
            text.line(&format!("  {:width$}    {line}", ""));
        }
    }
    if !explanation.advice.is_empty() {
        text.line("");
    }
    let advice = explanation.advice.iter();
    let advice = advice.flat_map(|it| super::findings::advice_lines(it));
    for (at, advice) in advice.enumerate() {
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
    fn the_cause_comes_first_and_unhealthy_parts_are_marked() {
        let part = |subject: &str, healthy, lines: &[&str]| ExplanationPart {
            subject: subject.to_owned(),
            healthy,
            text: "text".to_owned(),
            lines: lines.iter().map(|line| (*line).to_owned()).collect(),
        };
        let explanation = Explanation {
            summary: "web waits".to_owned(),
            parts: vec![
                part(ExplanationPart::DESIRED, true, &[]),
                part("web.1", false, &["h1 is full"]),
            ],
            advice: vec!["add a node".to_owned()],
            ..Explanation::default()
        };
        assert_eq!(
            text(&explanation),
            "web waits\n\n  desired  text\n! web.1    text\n             h1 is full\n\nTo do: add a node\n"
        );
        assert_eq!(as_json(&explanation)["Parts"][0]["Subject"], "wanted");
    }

    #[test]
    fn an_unknown_kind_lists_those_that_can_be_explained() {
        let error = kind("stak").unwrap_err();
        assert!(
            error.contains("stack") && !error.contains("secret"),
            "{error}"
        );
    }
}
