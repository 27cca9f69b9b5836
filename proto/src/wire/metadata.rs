//! gRPC metadata of the Control API: the object and field that an error concerns, and the warnings
//! of a response whose message has no field for them. All values are percent-encoded.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Response, Status};

use crate::v1::{Cause, ObjectKind};

/// The kind of the object that an error concerns, such as "service".
pub const OBJECT_KIND: &str = "swarm-object-kind";
/// The name of that object.
pub const OBJECT: &str = "swarm-object";
/// The dotted path of the field within the object's spec, such as "endpoint.ports".
pub const FIELD: &str = "swarm-field";
/// The name or ID, as given in the request, that matches no object.
pub const MISSING: &str = "swarm-missing";
/// One warning. The key may be repeated.
const WARNING: &str = "swarm-warning";

/// Maximum encoded bytes of the values of one key. gRPC clients limit all metadata to 8 KiB.
const VALUES_MAX: usize = 4 << 10;
/// The bytes that HTTP/2 counts for a header in addition to its name and value.
const HEADER_OVERHEAD: usize = 32;
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// Appends as many of the values as fit into [`VALUES_MAX`].
fn append<'a>(map: &mut MetadataMap, key: &'static str, values: impl IntoIterator<Item = &'a str>) {
    let mut size = 0;
    for value in values {
        let encoded = utf8_percent_encode(value, ESCAPED).to_string();
        size += HEADER_OVERHEAD + key.len() + encoded.len();
        if let (true, Ok(value)) = (size <= VALUES_MAX, MetadataValue::try_from(encoded)) {
            map.append(key, value);
        }
    }
}

/// Returns the decoded values of `key`.
#[must_use]
pub fn values(map: &MetadataMap, key: &'static str) -> Vec<String> {
    let all = map.get_all(key).into_iter();
    all.map(|value| {
        percent_decode(value.as_bytes())
            .decode_utf8_lossy()
            .into_owned()
    })
    .collect()
}

/// Records the object that an error concerns, unless the error already names one.
#[must_use]
pub fn with_object(mut status: Status, kind: ObjectKind, name: &str) -> Status {
    if !status.metadata().contains_key(OBJECT_KIND) {
        append(status.metadata_mut(), OBJECT_KIND, [kind.word()]);
        append(status.metadata_mut(), OBJECT, [name]);
    }
    status
}

/// Records the field that an error concerns, unless the error already names one.
#[must_use]
pub fn with_field(mut status: Status, path: &str) -> Status {
    if !status.metadata().contains_key(FIELD) {
        append(status.metadata_mut(), FIELD, [path]);
    }
    status
}

/// Records the cause of an error, for [`crate::cause::of_status`].
#[must_use]
pub fn with_cause(mut status: Status, cause: Cause) -> Status {
    append(
        status.metadata_mut(),
        crate::cause::HEADER,
        [cause.as_str_name()],
    );
    status
}

/// Records the reference that matches no object.
#[must_use]
pub fn with_missing(mut status: Status, reference: &str) -> Status {
    append(status.metadata_mut(), MISSING, [reference]);
    status
}

/// Builds a response that carries warnings for the user.
pub fn with_warnings<T>(message: T, warnings: &[String]) -> Response<T> {
    let mut response = Response::new(message);
    append(
        response.metadata_mut(),
        WARNING,
        warnings.iter().map(String::as_str),
    );
    response
}

/// Returns the warnings of a response.
#[must_use]
pub fn warnings<T>(response: &Response<T>) -> Vec<String> {
    values(response.metadata(), WARNING)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_object_and_field_are_kept_whatever_their_characters() {
        let status = with_object(
            Status::not_found("x"),
            ObjectKind::Secret,
            "gr\u{fc}n\n100%",
        );
        let status = with_object(with_field(status, "data"), ObjectKind::Service, "web");
        let status = with_field(status, "task");
        let read = |key| values(status.metadata(), key);
        assert_eq!(read(OBJECT_KIND), ["secret"]);
        assert_eq!(read(OBJECT), ["gr\u{fc}n\n100%"]);
        assert_eq!(read(FIELD), ["data"]);
    }

    #[test]
    fn warnings_are_bounded() {
        let many = vec!["x".repeat(1000); 20];
        assert_eq!(warnings(&with_warnings((), &many)), many[..3]);
    }
}
