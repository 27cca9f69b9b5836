//! The URL of a place in S3-compatible storage. No I/O.

use std::fmt;
use std::str::FromStr;

use percent_encoding::percent_decode_str;
use reqwest::Url;
use rusty_s3::UrlStyle;

/// The start of every [`Address`].
pub const SCHEME: &str = "s3://";
/// Maximum length of a URL in bytes. With the longest file name, a key stays below S3's 1,024.
const URL_MAX: usize = 512;
/// The region of servers that have none.
const DEFAULT_REGION: &str = "us-east-1";

/// `s3://BUCKET[/PATH][?endpoint=URL][&region=REGION][&addressing=path|virtual]`
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Address {
    /// The bucket's name.
    pub bucket: String,
    /// A key or the start of keys, without a slash at either end. It is not percent-encoded.
    pub path: String,
    endpoint: Option<Url>,
    region: Option<String>,
    is_virtual: Option<bool>,
}

impl Address {
    /// Sets an option that the URL lacks.
    ///
    /// # Errors
    /// Fails if the option is unknown or its value is invalid.
    pub fn set_default(&mut self, option: &str, value: &str) -> Result<(), String> {
        match (option, value) {
            ("endpoint", _) if self.endpoint.is_none() => self.endpoint = Some(endpoint(value)?),
            ("region", _) if value.is_empty() || !value.chars().all(is_name_character) => {
                return Err(format!("invalid region {value:?}"));
            }
            ("region", _) => drop(self.region.get_or_insert_with(|| value.to_owned())),
            ("addressing", "path" | "virtual") => {
                self.is_virtual.get_or_insert(value == "virtual");
            }
            ("endpoint", _) => {}
            _ => {
                return Err(format!(
                    "invalid option {option:?}: use endpoint=URL, region=REGION or addressing=path|virtual"
                ));
            }
        }
        Ok(())
    }

    /// Returns the address of `name` below this one.
    #[must_use]
    pub fn join(&self, name: &str) -> Self {
        Self {
            path: self.key(name).trim_end_matches('/').to_owned(),
            ..self.clone()
        }
    }

    /// Returns the address above this one, and the last part of the path.
    #[must_use]
    pub fn split(&self) -> (Self, String) {
        let (path, name) = self.path.rsplit_once('/').unwrap_or(("", &self.path));
        let parent = Self {
            path: path.to_owned(),
            ..self.clone()
        };
        (parent, name.to_owned())
    }

    /// Completes this address from `known`, if that names the same bucket and this one names no
    /// other server. Returns whether it does.
    pub fn complete_from(&mut self, known: &Self) -> bool {
        let is_same = self.bucket == known.bucket
            && (self.endpoint.is_none() || self.endpoint == known.endpoint);
        if is_same {
            self.endpoint.clone_from(&known.endpoint);
            self.region = self.region.take().or(known.region.clone());
            self.is_virtual = self.is_virtual.or(known.is_virtual);
        }
        is_same
    }

    /// Returns this address with another region, if that is a valid name.
    pub(crate) fn in_region(&self, region: &str) -> Option<Self> {
        let mut other = Self {
            region: None,
            ..self.clone()
        };
        other.set_default("region", region).ok().map(|()| other)
    }

    pub(crate) fn key(&self, name: &str) -> String {
        if self.path.is_empty() {
            name.to_owned()
        } else {
            format!("{}/{name}", self.path)
        }
    }

    pub(crate) fn to_bucket(&self) -> Result<rusty_s3::Bucket, String> {
        let region = self.region.as_deref().unwrap_or(DEFAULT_REGION);
        let server = match &self.endpoint {
            Some(url) => url.clone(),
            None => endpoint(&format!("s3.{region}.amazonaws.com"))?,
        };
        // Amazon's certificates do not cover a bucket name with a dot.
        let is_usual = self.endpoint.is_none() && !self.bucket.contains('.');
        let style = if self.is_virtual.unwrap_or(is_usual) {
            UrlStyle::VirtualHost
        } else {
            UrlStyle::Path
        };
        rusty_s3::Bucket::new(server, style, self.bucket.clone(), region.to_owned())
            .map_err(|error| format!("invalid bucket or endpoint: {error}"))
    }
}

fn is_name_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "_.-".contains(c)
}

/// Parses the URL of a server. A bare host name means HTTPS.
fn endpoint(text: &str) -> Result<Url, String> {
    let parsed = if text.contains("://") {
        Url::parse(text)
    } else {
        Url::parse(&format!("https://{text}"))
    };
    let is_valid = |url: &Url| {
        matches!(url.scheme(), "http" | "https")
            && url.username().is_empty()
            && url.password().is_none()
            && url.query().is_none()
            && url.fragment().is_none()
            && !url.as_str().contains(['&', '%'])
    };
    // The text is not repeated, because it may hold a password.
    let mut url = parsed
        .ok()
        .filter(is_valid)
        .ok_or("invalid endpoint: expected https://HOST[:PORT], without credentials")?;
    // Without the slash, the bucket would replace the last part of the path.
    url.set_path(&format!("{}/", url.path().trim_end_matches('/')));
    Ok(url)
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let rest = text
            .strip_prefix(SCHEME)
            .ok_or("expected s3://BUCKET[/PATH]")?;
        let bounded = |text: &str| match text.len() {
            ..=URL_MAX => Ok(()),
            _ => Err(format!("the URL exceeds the limit of {URL_MAX} bytes")),
        };
        bounded(text)?;
        let (place, options) = rest.split_once('?').unwrap_or((rest, ""));
        let (bucket, path) = place.split_once('/').unwrap_or((place, ""));
        if !bucket.starts_with(|c: char| c.is_ascii_alphanumeric())
            || !bucket.chars().all(is_name_character)
        {
            return Err("invalid bucket name: expected s3://BUCKET[/PATH][?endpoint=URL], without credentials".into());
        }
        let parts = Vec::from_iter(path.split('/').filter(|part| !part.is_empty()));
        if parts.iter().any(|part| matches!(*part, "." | "..")) || path.contains(char::is_control) {
            return Err("the path must have no \".\", \"..\" or control character".into());
        }
        let mut address = Self {
            bucket: bucket.to_owned(),
            path: parts.join("/"),
            ..Self::default()
        };
        for option in options.split('&').filter(|option| !option.is_empty()) {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            address.set_default(name, &percent_decode_str(value).decode_utf8_lossy())?;
        }
        // A schedule stores the printed form, which may be longer.
        bounded(&address.to_string())?;
        address.to_bucket().map(|_| address)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.path.is_empty() { "" } else { "/" };
        write!(f, "{SCHEME}{}{slash}{}", self.bucket, self.path)?;
        let server = self.endpoint.as_ref().map(Url::as_str);
        let style = |is_virtual| if is_virtual { "virtual" } else { "path" };
        let options = [
            ("endpoint", server.map(|url| url.trim_end_matches('/'))),
            ("region", self.region.as_deref()),
            ("addressing", self.is_virtual.map(style)),
        ];
        let mut separator = '?';
        for (name, value) in options {
            if let Some(value) = value {
                write!(f, "{separator}{name}={value}")?;
                separator = '&';
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_one_spelling_and_leads_to_its_server() {
        for (given, shown, object) in [
            ("s3://b", "s3://b", "https://b.s3.us-east-1.amazonaws.com/x"),
            (
                "s3://a.b//my dir/?region=eu-west-1",
                "s3://a.b/my dir?region=eu-west-1",
                "https://s3.eu-west-1.amazonaws.com/a.b/my%20dir/x",
            ),
            (
                "s3://b/c?endpoint=http%3A%2F%2F[::1]:9000/",
                "s3://b/c?endpoint=http://[::1]:9000",
                "http://[::1]:9000/b/c/x",
            ),
            (
                "s3://b?addressing=virtual&endpoint=s3.example",
                "s3://b?endpoint=https://s3.example&addressing=virtual",
                "https://b.s3.example/x",
            ),
        ] {
            let address: Address = given.parse().unwrap();
            assert_eq!(address.to_string(), shown);
            assert_eq!(shown.parse(), Ok(address.clone()));
            let bucket = address.to_bucket().unwrap();
            assert_eq!(bucket.object_url(&address.key("x")).as_str(), object);
        }
    }

    #[test]
    fn an_invalid_address_is_refused_without_repeating_a_password() {
        for text in [
            "s3://",
            "s3://key:hunter2@b",
            "s3://b/../c",
            "s3://b?secret=hunter2",
            "s3://b?endpoint=https://key:hunter2@host",
            "s3://b?endpoint=ftp://host",
            "s3://b?region=a/b",
        ] {
            assert!(!text.parse::<Address>().unwrap_err().contains("hunter2"));
        }
    }
}
