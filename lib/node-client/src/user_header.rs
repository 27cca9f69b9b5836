//! The header in which a manager tells a node for which user it sends a request. The node uses it
//! for the audit only, and ignores it on a connection that has a user of its own.

use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use swarm_proto::v1::Author;

const USER: HeaderName = HeaderName::from_static("swarm-user");

/// Names `user` in the headers, in place of any user that they name.
pub fn set(headers: &mut HeaderMap, user: Option<&Author>) {
    headers.remove(USER);
    if let Some(Author { name, from }) = user {
        let [name, from] = [name, from].map(|text| utf8_percent_encode(text, NON_ALPHANUMERIC));
        let value = HeaderValue::try_from(format!("{name}@{from}"));
        headers.insert(USER, value.expect("percent-encoded text is ASCII"));
    }
}

/// Returns the user that the headers name.
#[must_use]
pub fn get(headers: &HeaderMap) -> Option<Author> {
    let (name, from) = headers.get(USER)?.to_str().ok()?.split_once('@')?;
    let decoded = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    Some(Author {
        name: decoded(name),
        from: decoded(from),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_arrives_and_replaces_the_one_that_a_client_sent() {
        let user = Author {
            name: "zoë@ops as root\n".to_owned(),
            from: "fd00::1".to_owned(),
        };
        let mut headers = HeaderMap::from_iter([(USER, HeaderValue::from_static("other@"))]);
        set(&mut headers, Some(&user));
        assert_eq!(get(&headers), Some(user));
        set(&mut headers, None);
        assert_eq!(get(&headers), None);
    }
}
