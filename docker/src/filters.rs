//! The `filters` parameter of list requests, in both the old and the new client format. Pure.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use regex::bytes::{Regex, RegexBuilder};
use serde_json::Value;
use swarm_docker_api::common::has_label;
use swarm_docker_api::time::parse_time;
use swarm_proto::v1;

use crate::response::ApiError;

/// Maximum number of values across all filters.
const VALUES_MAX: usize = 10_000;

/// Maximum size of a compiled pattern in bytes.
const PATTERN_MAX: usize = 1 << 18;

/// Maximum number of regular expressions in the `name` filter. Each is compiled and cached.
const PATTERNS_MAX: usize = 64;

/// Maximum length of a regular expression in bytes.
const PATTERN_TEXT_MAX: usize = 4096;

/// Values by filter name, parsed from `{"name": {"web": true}}` or `{"name": ["web"]}`.
#[derive(Clone, Debug, Default)]
pub struct Filters(BTreeMap<String, Vec<String>>, OnceLock<Vec<Pattern>>);

impl PartialEq for Filters {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl Eq for Filters {}

/// One value of the `name` filter, compiled once and reused for every object in the list.
#[derive(Clone, Debug)]
enum Pattern {
    /// A pattern whose only regex metacharacter is `.`. It is matched without compiling a regex.
    Plain(String),
    Regex(Regex),
}

impl Pattern {
    fn is_plain(text: &str) -> bool {
        !text.contains(|c: char| "\\+*?()|[]{}^$".contains(c))
    }

    /// Compiles a pattern. Returns `None` if it is invalid or too large; such a filter value
    /// matches no name.
    fn new(text: &str) -> Option<Self> {
        if Self::is_plain(text) {
            return Some(Self::Plain(text.to_owned()));
        }
        let mut builder = RegexBuilder::new(text);
        let builder = builder.unicode(false).size_limit(PATTERN_MAX);
        let regex = builder.dfa_size_limit(PATTERN_MAX).build();
        regex.ok().map(Self::Regex)
    }

    fn is_in(&self, text: &[u8]) -> bool {
        match self {
            Self::Plain(plain) if plain.is_empty() => true,
            Self::Plain(plain) => text.windows(plain.len()).any(|part| {
                let mut pairs = plain.bytes().zip(part);
                pairs.all(|(wanted, found)| wanted == b'.' || wanted == *found)
            }),
            Self::Regex(regex) => regex.is_match(text),
        }
    }
}

fn check_patterns(names: &[String]) -> Result<(), ApiError> {
    let patterns = || names.iter().filter(|name| !Pattern::is_plain(name));
    if patterns().count() > PATTERNS_MAX || patterns().any(|text| text.len() > PATTERN_TEXT_MAX) {
        return Err(ApiError::bad_request(format!(
            "invalid filter 'name': use at most {PATTERNS_MAX} regular expressions of at most {PATTERN_TEXT_MAX} bytes each"
        )));
    }
    Ok(())
}

impl Filters {
    /// Parses the `filters` query parameter. An empty string means no filters.
    ///
    /// # Errors
    /// Fails if the text is in neither format or exceeds a limit.
    pub fn parse(text: &str) -> Result<Self, ApiError> {
        let malformed = || ApiError::bad_request("invalid filter");
        if text.is_empty() {
            return Ok(Self::default());
        }
        let Ok(Value::Object(map)) = serde_json::from_str(text) else {
            return Err(malformed());
        };
        let mut filters = BTreeMap::new();
        let mut left = VALUES_MAX;
        for (name, values) in map {
            let values: Option<Vec<String>> = match values {
                Value::Object(set) => Some(set.into_iter().map(|(value, _)| value).collect()),
                Value::Array(list) => list
                    .into_iter()
                    .map(|value| value.as_str().map(str::to_owned))
                    .collect(),
                Value::Null => Some(Vec::new()),
                _ => None,
            };
            let values = values.ok_or_else(malformed)?;
            left = left.checked_sub(values.len()).ok_or_else(|| {
                ApiError::bad_request(format!(
                    "the number of filter values exceeds the limit of {VALUES_MAX}"
                ))
            })?;
            filters.insert(name, values);
        }
        let filters = Self(filters, OnceLock::new());
        check_patterns(filters.of("name"))?;
        Ok(filters)
    }

    /// Checks that every filter name is listed in `known`.
    ///
    /// # Errors
    /// Fails with the name of the first unknown filter.
    pub fn only(&self, known: &[&str]) -> Result<(), ApiError> {
        match self.0.keys().find(|name| !known.contains(&name.as_str())) {
            None => Ok(()),
            Some(unknown) => Err(ApiError::bad_request(format!("invalid filter '{unknown}'"))),
        }
    }

    /// Returns whether there are no filters.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether any of the named filters is given.
    #[must_use]
    pub fn is_of_any(&self, names: &[&str]) -> bool {
        names.iter().any(|name| self.0.contains_key(*name))
    }

    /// Returns a copy without the named filters.
    #[must_use]
    pub fn without(&self, names: &[&str]) -> Self {
        let mut left = Self(self.0.clone(), OnceLock::new());
        left.0.retain(|name, _| !names.contains(&name.as_str()));
        left
    }

    /// Replaces the values of one filter.
    #[must_use]
    pub fn with(mut self, name: &str, values: &[&str]) -> Self {
        let values = values.iter().map(|value| (*value).to_owned());
        self.0.insert(name.to_owned(), values.collect());
        Self(self.0, OnceLock::new())
    }

    /// Encodes the filters for a query. Returns an empty string if there are none.
    #[must_use]
    pub fn text(&self) -> String {
        if self.is_empty() {
            String::new()
        } else {
            serde_json::json!(self.0).to_string()
        }
    }

    /// Returns the values of one filter; empty if it is not given.
    #[must_use]
    pub fn of(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns a copy of the values of one filter.
    #[must_use]
    pub fn owned(&self, name: &str) -> Vec<String> {
        self.of(name).to_vec()
    }

    /// Returns the filters that the managers apply to every kind of object.
    pub(crate) fn common(&self) -> v1::Filters {
        v1::Filters {
            ids: self.owned("id"),
            names: self.owned("name"),
            labels: self.owned("label"),
        }
    }

    /// Returns true if the filter is not given or any of its values satisfies `passes`.
    pub fn any(&self, name: &str, passes: impl FnMut(&String) -> bool) -> bool {
        let values = self.of(name);
        values.is_empty() || values.iter().any(passes)
    }

    /// Returns true if the filter is not given or any of its patterns occurs in `text`.
    #[must_use]
    pub fn matches(&self, name: &str, text: &str) -> bool {
        let values = self.of(name);
        let prepare =
            || -> Vec<Pattern> { values.iter().filter_map(|one| Pattern::new(one)).collect() };
        let any = |patterns: &[Pattern]| patterns.iter().any(|one| one.is_in(text.as_bytes()));
        match name {
            _ if values.is_empty() => true,
            "name" => any(self.1.get_or_init(prepare)),
            _ => any(&prepare()),
        }
    }

    /// Matches a container name against the `name` filter, with or without the leading slash.
    #[must_use]
    pub fn container(&self, name: &str) -> bool {
        self.matches("name", name) || self.matches("name", &format!("/{name}"))
    }

    /// Matches labels against the `label` and `label!` filters, whose values are "key" or
    /// "key=value".
    #[must_use]
    pub fn labels(&self, labels: &BTreeMap<String, String>) -> bool {
        self.of("label")
            .iter()
            .all(|wanted| has_label(labels, wanted))
            && !self
                .of("label!")
                .iter()
                .any(|unwanted| has_label(labels, unwanted))
    }

    /// Returns the `until` filter in Unix seconds. Its value is a timestamp or an age ("24h",
    /// "10m").
    ///
    /// # Errors
    /// Fails if the value is in neither format, or if there are several.
    pub fn until(&self) -> Result<Option<i64>, ApiError> {
        let text = match self.of("until") {
            [] => return Ok(None),
            [text] => text,
            _ => {
                return Err(ApiError::bad_request(
                    "more than one until filter specified",
                ));
            }
        };
        if let Ok(span) = text.parse::<jiff::SignedDuration>() {
            return Ok(Some(jiff::Timestamp::now().as_second() - span.as_secs()));
        }
        let at = parse_time(text).map_err(ApiError::bad_request)?;
        Ok(at.map(|at| at.seconds))
    }

    /// Returns a boolean filter; `None` if it is not given.
    ///
    /// # Errors
    /// Fails if the value is not a single boolean.
    pub fn flag(&self, name: &str) -> Result<Option<bool>, ApiError> {
        match self.of(name) {
            [] => Ok(None),
            [value] if value == "1" || value == "true" => Ok(Some(true)),
            [value] if value == "0" || value == "false" => Ok(Some(false)),
            values => Err(ApiError::bad_request(format!(
                "invalid filter '{name}=[{}]'",
                values.join(" ")
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_are_equivalent() {
        let new = Filters::parse(r#"{"name":{"a":true,"b":true}}"#).unwrap();
        let old = Filters::parse(r#"{"name":["a","b"]}"#).unwrap();
        assert_eq!(new, old);
        assert_eq!(new.of("name"), ["a", "b"]);
        assert!(new.of("id").is_empty());
        assert_eq!(Filters::parse("").unwrap(), Filters::default());
    }

    #[test]
    fn unknown_filters_are_rejected_by_name() {
        let filters = Filters::parse(r#"{"bad":["x"]}"#).unwrap();
        let error = filters.only(&["name"]).unwrap_err();
        assert_eq!(error.message, "invalid filter 'bad'");
        assert!(filters.only(&["bad"]).is_ok());
        for text in ["x", "[]", r#"{"a":1}"#, r#"{"a":[1]}"#] {
            assert_eq!(Filters::parse(text).unwrap_err().message, "invalid filter");
        }
    }

    #[test]
    fn names_are_found_by_patterns() {
        let found = |pattern: &str, name: &str| {
            let filters = Filters::default().with("name", &[pattern]);
            filters.matches("name", name)
        };
        assert!(found("eb", "web") && found("^/web$", "/web") && found("w[aeiou]b", "web"));
        assert!(!found("^/we$", "/web") && !found("api", "web"));
        assert!(!found("(", "("), "no pattern");
        assert!(!found("(a{1000}){1000}", "a"), "too large");
        assert!(found("w.b", "a-web") && found("", "web") && !found("web.", "web"));
    }

    #[test]
    fn regular_expressions_are_bounded_and_plain_names_are_not() {
        let parse =
            |names: Vec<&str>| Filters::parse(&serde_json::json!({"name": names}).to_string());
        let plain = parse(vec!["web.1"; VALUES_MAX]).unwrap();
        assert!(plain.container("web.1.x") && !plain.container("api"));
        assert!(parse(vec!["^a$"; PATTERNS_MAX]).unwrap().container("a"));
        let long = "a?".repeat(PATTERN_TEXT_MAX);
        for names in [vec!["^a$"; PATTERNS_MAX + 1], vec![&long]] {
            assert!(parse(names).unwrap_err().message.contains("at most 64"));
        }
    }

    #[test]
    fn boolean_filters_accept_only_booleans() {
        let flag = |text: &str| Filters::parse(text).unwrap().flag("dangling");
        assert_eq!(flag("{}").unwrap(), None);
        assert_eq!(flag(r#"{"dangling":{"true":true}}"#).unwrap(), Some(true));
        assert_eq!(flag(r#"{"dangling":["0"]}"#).unwrap(), Some(false));
        assert_eq!(
            flag(r#"{"dangling":["maybe"]}"#).unwrap_err().message,
            "invalid filter 'dangling=[maybe]'"
        );
    }

    #[test]
    fn until_is_a_timestamp_or_an_age() {
        let of = |text: &str| {
            let filters = Filters::parse(&format!(r#"{{"until":["{text}"]}}"#)).unwrap();
            filters.until()
        };
        assert_eq!(of("1000").unwrap(), Some(1000));
        let hour = jiff::Timestamp::now().as_second() - of("1h").unwrap().unwrap();
        assert!((3600..3605).contains(&hour), "{hour}");
        assert!(of("soon").is_err());
    }

    #[test]
    fn label_filters_must_all_match_and_can_be_negated() {
        let labels = BTreeMap::from([("a".to_owned(), "1".to_owned())]);
        let passes = |text: &str| Filters::parse(text).unwrap().labels(&labels);
        assert!(passes("{}"));
        assert!(passes(r#"{"label":["a","a=1"]}"#));
        assert!(!passes(r#"{"label":["a","b"]}"#));
        assert!(!passes(r#"{"label!":["a=1"]}"#));
        assert!(passes(r#"{"label!":["a=2"]}"#));
    }
}
