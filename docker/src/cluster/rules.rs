//! Placement rules such as `constraint:zone==a` and `affinity:container!=web`. Pure.
//!
//! As in classic Swarm, rules are given as environment variables or as JSON lists in two labels.
//! Rules from the environment are moved into the labels.

use std::fmt;

use regex::bytes::{Regex, RegexBuilder};
use serde_json::{Value, json};

use crate::response::ApiError;

/// Maximum number of rules of each kind per container.
const RULES_MAX: usize = 100;
/// Maximum size of a compiled pattern in bytes.
const PATTERN_MAX: usize = 1 << 20;

/// The kind of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleKind {
    /// Matches attributes of the node.
    Constraint,
    /// Matches the containers and images on the node.
    Affinity,
}

impl RuleKind {
    fn word(self) -> &'static str {
        match self {
            Self::Constraint => "constraint",
            Self::Affinity => "affinity",
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Constraint => "com.docker.swarm.constraints",
            Self::Affinity => "com.docker.swarm.affinities",
        }
    }
}

/// One constraint or affinity expression.
#[derive(Clone, Debug)]
pub struct Rule {
    /// Whether this is a constraint or an affinity.
    pub kind: RuleKind,
    /// The key in lower case: "node", "container", or a label key.
    pub key: String,
    /// Whether the rule is only a preference, ignored if no node meets it.
    pub soft: bool,
    wanted: bool,
    pattern: Regex,
    text: String,
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.kind.word(), self.text)
    }
}

impl Rule {
    /// Parses an expression such as "zone==a", "node!=h*" or "container==~/web.*/".
    ///
    /// # Errors
    /// Fails if the operator is missing, or if the key or pattern is invalid.
    pub fn parse(kind: RuleKind, text: &str) -> Result<Self, ApiError> {
        let wrong = |why: &str| {
            let word = kind.word();
            ApiError::bad_request(format!("invalid {word} {text:?}: {why}"))
        };
        let (equal, unequal) = (text.find("=="), text.find("!="));
        let (at, wanted) = match (equal, unequal) {
            (Some(at), None) => (at, true),
            (None, Some(at)) => (at, false),
            (Some(equal), Some(unequal)) => (equal.min(unequal), equal < unequal),
            (None, None) => return Err(wrong("one of the operators == and != is expected")),
        };
        let (key, value) = (&text[..at], &text[at + 2..]);
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-/".contains(&byte);
        if key.is_empty() || !key.bytes().all(allowed) {
            return Err(wrong("missing or invalid key before the operator"));
        }
        let (soft, value) = match value.strip_prefix('~') {
            Some(value) => (true, value),
            None => (false, value),
        };
        if value.is_empty() {
            return Err(wrong("missing value after the operator"));
        }
        let between = value
            .strip_prefix('/')
            .and_then(|rest| rest.strip_suffix('/'));
        let pattern = match between {
            Some(pattern) => pattern.to_owned(),
            None => format!("^{}$", regex::escape(value).replace(r"\*", ".*")),
        };
        // Match bytes rather than characters, so that the regex needs no Unicode tables.
        let pattern = RegexBuilder::new(&pattern)
            .unicode(false)
            .size_limit(PATTERN_MAX)
            .build()
            .map_err(|_| wrong("invalid pattern"))?;
        Ok(Self {
            kind,
            key: key.to_ascii_lowercase(),
            soft,
            wanted,
            pattern,
            text: text.to_owned(),
        })
    }

    /// Evaluates the rule: `==` needs one of `values` to match, and `!=` needs none to match.
    pub fn is_met<'a>(&self, mut values: impl Iterator<Item = &'a str>) -> bool {
        values.any(|value| self.pattern.is_match(value.as_bytes())) == self.wanted
    }
}

/// Extracts the rules from a container's configuration and stores them in its labels.
///
/// # Errors
/// Fails if a rule is invalid or there are too many.
pub fn take(config: &mut Value) -> Result<Vec<Rule>, ApiError> {
    let mut all = Vec::new();
    for kind in [RuleKind::Constraint, RuleKind::Affinity] {
        let mut texts = labelled(config, kind)?;
        let prefix = format!("{}:", kind.word());
        if let Some(Value::Array(environment)) = part(config, "Env") {
            environment.retain(|variable| {
                let rule = variable
                    .as_str()
                    .and_then(|text| text.strip_prefix(&prefix));
                texts.extend(rule.map(str::to_owned));
                rule.is_none()
            });
        }
        if texts.len() > RULES_MAX {
            return Err(ApiError::bad_request(format!(
                "the container has {} {} rules, but the limit is {RULES_MAX}",
                texts.len(),
                kind.word()
            )));
        }
        for text in &texts {
            all.push(Rule::parse(kind, text)?);
        }
        if !texts.is_empty() {
            set_label(config, kind.label(), &json!(texts).to_string());
        }
    }
    Ok(all)
}

fn labelled(config: &mut Value, kind: RuleKind) -> Result<Vec<String>, ApiError> {
    let labels = part(config, "Labels");
    let list = labels.and_then(|labels| labels.get(kind.label())?.as_str().map(str::to_owned));
    let Some(list) = list else {
        return Ok(Vec::new());
    };
    serde_json::from_str(&list).map_err(|_| {
        let label = kind.label();
        ApiError::bad_request(format!(
            "label {label} is not a JSON list of strings: {list}"
        ))
    })
}

/// Returns a field of a JSON object, ignoring the case of its key.
pub fn part<'a>(config: &'a mut Value, key: &str) -> Option<&'a mut Value> {
    let mut fields = config.as_object_mut()?.iter_mut();
    let found = fields.find(|(name, _)| name.eq_ignore_ascii_case(key));
    found.map(|(_, value)| value)
}

/// Sets a field of a JSON object, replacing any field whose key differs only in case.
pub fn put(config: &mut Value, key: &str, value: impl Into<Value>) {
    if let Some(fields) = config.as_object_mut() {
        fields.retain(|name, _| !name.eq_ignore_ascii_case(key));
        fields.insert(key.to_owned(), value.into());
    }
}

/// Sets a label in a container's configuration.
pub fn set_label(config: &mut Value, key: &str, value: &str) {
    if part(config, "Labels").is_none_or(|labels| !labels.is_object()) {
        put(config, "Labels", json!({}));
    }
    if let Some(labels) = part(config, "Labels") {
        labels[key] = value.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(text: &str) -> Rule {
        Rule::parse(RuleKind::Constraint, text).unwrap()
    }

    #[test]
    fn rules_match_exact_values_globs_and_regexes() {
        for (text, value, met) in [
            ("zone==a", "a", true),
            ("zone==a", "ab", false),
            ("zone!=a", "b", true),
            ("zone==a*", "ab", true),
            ("zone==a.b", "axb", false),
            ("node==/h[12]/", "h2", true),
            (r"node!=/h\d+/", "h2", false),
            ("node==~h2", "h2", true),
            ("zone==a==b", "a==b", true),
            ("zone!=a==b", "a==b", false),
        ] {
            assert_eq!(rule(text).is_met([value].into_iter()), met, "{text}");
        }
        assert!(rule("container!=web").is_met(std::iter::empty()));
        assert!(!rule("container==web").is_met(std::iter::empty()));
        assert!(rule("Zone==~a").soft && rule("Zone==~a").key == "zone");
    }

    #[test]
    fn invalid_rules_are_rejected_with_the_reason() {
        for (text, why) in [
            ("zone=a", "operators"),
            ("==a", "missing or invalid key"),
            ("a b==c", "missing or invalid key"),
            ("zone==", "missing value"),
            ("zone==~", "missing value"),
            ("zone==/(/", "pattern"),
        ] {
            let error = Rule::parse(RuleKind::Affinity, text).unwrap_err();
            assert!(error.message.contains(why), "{text}: {}", error.message);
        }
    }

    #[test]
    fn rules_move_from_the_environment_to_labels() {
        let mut config = json!({
            "env": ["A=1", "constraint:node==h2", "affinity:container!=~web*"],
            "Labels": {"com.docker.swarm.constraints": "[\"zone==a\"]", "mine": "1"},
        });
        let rules = take(&mut config).unwrap();
        let texts: Vec<_> = rules.iter().map(Rule::to_string).collect();
        assert_eq!(
            texts,
            [
                "constraint:zone==a",
                "constraint:node==h2",
                "affinity:container!=~web*"
            ]
        );
        let labels = json!({
            "com.docker.swarm.constraints": r#"["zone==a","node==h2"]"#,
            "mine": "1",
            "com.docker.swarm.affinities": r#"["container!=~web*"]"#,
        });
        assert_eq!(config, json!({"env": ["A=1"], "Labels": labels}));

        let mut plain = json!({"Env": null, "Labels": null});
        assert!(take(&mut plain).unwrap().is_empty());
        assert_eq!(plain, json!({"Env": null, "Labels": null}));
        let mut wrong = json!({"Labels": {"com.docker.swarm.affinities": "x"}});
        assert!(
            take(&mut wrong)
                .unwrap_err()
                .message
                .contains("not a JSON list")
        );
    }
}
