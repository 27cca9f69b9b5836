//! Query strings, parsed by the rules of dockerd. Pure.

use tonic::Status;

/// The query parameters of a URL.
#[derive(Clone, Debug, Default)]
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Parses a query string.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        Self(
            form_urlencoded::parse(text.as_bytes())
                .into_owned()
                .collect(),
        )
    }

    /// Returns a parameter's first value, or an empty string if it is absent.
    #[must_use]
    pub fn get(&self, name: &str) -> &str {
        let found = self.0.iter().find(|(known, _)| known == name);
        found.map_or("", |(_, value)| value)
    }

    /// Returns all values of a parameter.
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let found = self.0.iter().filter(move |(known, _)| known == name);
        found.map(|(_, value)| value.as_str())
    }

    /// Sets a parameter to a single value, or removes it if `value` is empty.
    #[must_use]
    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.0.retain(|(known, _)| known != name);
        if !value.is_empty() {
            self.0.push((name.to_owned(), value.to_owned()));
        }
        self
    }

    /// Encodes the parameters as a query string.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = form_urlencoded::Serializer::new(String::new());
        text.extend_pairs(&self.0).finish()
    }

    /// Reads a boolean parameter: true unless it is absent or one of Docker's values for false.
    #[must_use]
    pub fn flag(&self, name: &str) -> bool {
        let value = self.get(name).trim().to_ascii_lowercase();
        !matches!(value.as_str(), "" | "0" | "no" | "false" | "none")
    }

    /// Reads one of the boolean parameters that Docker validates; false if it is absent.
    ///
    /// # Errors
    /// Fails if the value is not one of Go's spellings of true or false.
    pub fn strict_flag(&self, name: &str) -> Result<bool, Status> {
        match self.get(name) {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
            "" | "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
            text => Err(Status::invalid_argument(format!(
                "invalid value for {name}: {text}"
            ))),
        }
    }

    /// Reads an integer parameter; `None` if it is absent.
    ///
    /// # Errors
    /// Fails if the value is not a number.
    pub fn number<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, Status> {
        match self.get(name) {
            "" => Ok(None),
            text => text.parse().map(Some).map_err(|_| {
                Status::invalid_argument(format!(
                    "invalid value for {name}: {text:?} is not a number"
                ))
            }),
        }
    }

    /// Reads the `version` parameter: the object version that the client's update is based on.
    ///
    /// # Errors
    /// Fails if the parameter is missing or not a number.
    pub fn object_version(&self, kind: &str) -> Result<u64, Status> {
        let text = self.get("version");
        text.parse().map_err(|_| {
            Status::invalid_argument(format!("invalid {kind} version '{text}': invalid syntax"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_is_read_as_docker_reads_it() {
        let query = Query::parse("all=1&force=False&x=a%20b&x=c&n=12&since=1.5");
        assert!(query.flag("all"));
        assert!(!query.flag("force") && !query.flag("absent"));
        assert!(query.strict_flag("all").unwrap() && !query.strict_flag("force").unwrap());
        assert!(query.strict_flag("x").is_err());
        assert_eq!(query.all("x").collect::<Vec<_>>(), ["a b", "c"]);
        assert_eq!(query.number::<u64>("n").unwrap(), Some(12));
        assert_eq!(query.number::<u64>("absent").unwrap(), None);
        assert!(query.number::<u64>("since").is_err());
        assert!(query.object_version("service").is_err());
    }
}
