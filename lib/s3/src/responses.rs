//! Reads the responses to listings and uploads. No I/O.

use percent_encoding::percent_decode_str;
use roxmltree::Node;

use crate::error::Failure;
use crate::xml::{self, children, text};

/// The storage classes whose objects cannot be read until they are restored.
const ARCHIVE_CLASSES: [&str; 4] = ["GLACIER", "DEEP_ARCHIVE", "ColdArchive", "DeepColdArchive"];

/// An entry of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object {
    /// Its key, relative to the address.
    pub name: String,
    /// In bytes.
    pub size: u64,
    /// Whether it is in an archive storage class.
    pub is_archived: bool,
}

/// One response to a listing.
#[derive(Debug)]
pub(crate) struct Page {
    pub objects: Vec<Object>,
    pub next: Option<Next>,
}

/// How to ask for the next page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Token(String),
    /// The last key, for a server that knows only the first version of the request.
    After(String),
}

fn read<T>(body: &str, read: impl FnOnce(Node<'_, '_>) -> T) -> Result<T, Failure> {
    xml::read(body, read).map_err(|error| Failure::Invalid(format!("{:.200}", error.to_string())))
}

/// Reads a page, and keeps the objects whose keys start with `root`.
pub(crate) fn page(body: &str, root: &str) -> Result<Page, Failure> {
    let page = read(body, |list| {
        let has = |name| children(list, name).next().is_some();
        let is_listing = list.tag_name().name().starts_with("List") || has("IsTruncated");
        if !(is_listing || has("Contents")) || has("Buckets") {
            return None;
        }
        // A server may ignore the request to encode keys, or encode them without saying so.
        let keys = |raw: &str| {
            let decoded = |it: &str| percent_decode_str(it).decode_utf8_lossy().into_owned();
            let mut all = [
                decoded(&raw.replace('+', " ")),
                decoded(raw),
                raw.to_owned(),
            ];
            if !has("EncodingType") {
                all.reverse();
            }
            all.into_iter()
        };
        let key = |raw| keys(raw).find(|it| it.starts_with(root));
        let objects = children(list, "Contents").filter_map(|entry| {
            Some(Object {
                name: key(text(entry, "Key")?)?.split_off(root.len()),
                size: text(entry, "Size")
                    .and_then(|it| it.trim().parse().ok())
                    .unwrap_or(0),
                is_archived: text(entry, "StorageClass")
                    .is_some_and(|it| ARCHIVE_CLASSES.contains(&it.trim())),
            })
        });
        let last = || {
            let listed = children(list, "Contents").filter_map(|it| text(it, "Key"));
            key(text(list, "NextMarker").or(listed.last())?).map(Next::After)
        };
        let token = text(list, "NextContinuationToken").map(|it| Next::Token(it.to_owned()));
        let is_truncated =
            text(list, "IsTruncated").map(|it| it.trim().eq_ignore_ascii_case("true"));
        Some(Page {
            objects: objects.collect(),
            next: match is_truncated {
                Some(true) => Some(token.or_else(last)?),
                Some(false) => None,
                None => token,
            },
        })
    });
    page?.ok_or_else(|| Failure::Invalid("it is not a complete listing of a bucket".to_owned()))
}

/// Returns the ID of a new multipart upload.
pub(crate) fn upload_id(body: &str) -> Result<String, Failure> {
    let id = read(body, |root| {
        text(root, "UploadId").map(|it| it.trim().to_owned())
    })?;
    id.ok_or_else(|| Failure::Invalid("it has no ID for the upload".to_owned()))
}

/// Whether the response confirms a multipart upload.
pub(crate) fn is_completion(body: &str) -> bool {
    let confirms = |root: Node<'_, '_>| {
        root.tag_name().name().starts_with("Complete") || text(root, "ETag").is_some()
    };
    read(body, confirms).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_root_names_and_unknown_elements_do_not_matter() {
        for (root, namespace) in [
            (
                "ListBucketResult",
                r#"xmlns="http://doc.s3.amazonaws.com/2006-03-01""#,
            ),
            ("ListObjectsV2Response", ""),
        ] {
            let body = format!(
                "\u{feff}\n<?xml version='1.0'?><{root} {namespace}><IsTruncated>false</IsTruncated><Contents>\
                 <Generation>1</Generation><Key>a/b&amp;c</Key><Size>3</Size><StorageClass>GLACIER</StorageClass></Contents></{root}>"
            );
            let expected = Object {
                name: "b&c".to_owned(),
                size: 3,
                is_archived: true,
            };
            assert_eq!(page(&body, "a/").unwrap().objects, [expected]);
        }
        let created = "<InitiateMultipartUpload><UploadId>u</UploadId></InitiateMultipartUpload>";
        assert_eq!(upload_id(created).unwrap(), "u");
        assert!(is_completion("  <CompleteMultipartUploadOutput/>") && !is_completion("<html/>"));
        assert!(page("<html/>", "").is_err());
    }

    #[test]
    fn keys_are_decoded_and_a_truncated_listing_goes_on_without_a_token() {
        for (key, encoding) in [("a+%2B%25/x", "url"), ("a%20+%25/x", "url"), ("a +%/x", "")] {
            let encoding = encoding.replace("url", "<EncodingType>url</EncodingType>");
            let body = format!(
                "<ListBucketResult>{encoding}<IsTruncated>true</IsTruncated><Contents><Key>{key}</Key></Contents></ListBucketResult>"
            );
            let page = page(&body, "a +%/").unwrap();
            assert_eq!(page.objects[0].name, "x");
            assert_eq!(page.next, Some(Next::After("a +%/x".to_owned())));
        }
    }
}
