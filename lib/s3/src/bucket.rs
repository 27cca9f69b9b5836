//! The objects below one address.

use std::io;
use std::sync::Arc;

use rusty_s3::S3Action as _;
use swarm_proto::v1::S3Credentials;

use crate::address::Address;
use crate::client::{Client, header};
use crate::download::Download;
use crate::error::code_of;
use crate::responses::{self, Next, Object};
use crate::upload::Upload;

/// Maximum number of objects in one listing.
const OBJECTS_MAX: usize = 1_000_000;
/// Maximum number of pages in one listing. A page may be empty although more follow.
const PAGES_MAX: usize = 20_000;

/// A client for the objects below an [`Address`]. Clones share their connections.
///
/// An error's text says why and what to do, but does not name the object.
#[derive(Clone)]
pub struct Bucket(pub(crate) Arc<Client>);

impl Bucket {
    /// Creates a client. Sends nothing.
    ///
    /// # Errors
    /// Fails if the credentials are malformed.
    pub async fn new(address: Address, credentials: S3Credentials) -> io::Result<Self> {
        let client = tokio::task::spawn_blocking(move || Client::new(address, &credentials));
        Ok(Self(Arc::new(client.await??)))
    }

    /// Returns the address.
    #[must_use]
    pub fn address(&self) -> &Address {
        &self.0.address
    }

    /// Lists the objects whose names start with `prefix`. Unless `is_recursive` is set, omits those
    /// with a further slash.
    ///
    /// # Errors
    /// Fails if a request does.
    pub async fn list(&self, prefix: &str, is_recursive: bool) -> io::Result<Vec<Object>> {
        let client = &*self.0;
        let (root, prefix) = (client.address.key(""), client.address.key(prefix));
        let (mut objects, mut next) = (Vec::new(), None);
        for _ in 0..PAGES_MAX {
            let build = || {
                let mut list = client.bucket().list_objects_v2(Some(&client.credentials));
                if !prefix.is_empty() {
                    list.with_prefix(prefix.clone());
                }
                if !is_recursive {
                    list.with_delimiter("/");
                }
                match &next {
                    Some(Next::Token(token)) => list.with_continuation_token(token.clone()),
                    Some(Next::After(key)) => {
                        list.with_start_after(key.clone());
                        list.query_mut().insert("marker", key.clone());
                    }
                    None => {}
                }
                client.request(&list)
            };
            let (_, body) = client.call(build).await.map_err(explain_listing)?;
            let page = responses::page(&body, &root)?;
            objects.extend(page.objects);
            if page.next.is_none() {
                return Ok(objects);
            } else if objects.len() > OBJECTS_MAX {
                break;
            }
            next = page.next;
        }
        Err(io::Error::other(format!(
            "the listing exceeds the limit of {OBJECTS_MAX} objects; delete old backups, or use another path"
        )))
    }

    /// Deletes an object, if it exists. Returns whether the bucket keeps it as a noncurrent version.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::PermissionDenied`] if the credentials or a lock forbid it.
    pub async fn remove(&self, name: &str) -> io::Result<bool> {
        let (client, key) = (&*self.0, self.0.address.key(name));
        let delete = || {
            client.request(
                &client
                    .bucket()
                    .delete_object(Some(&client.credentials), &key),
            )
        };
        match client.call(delete).await {
            Ok((headers, _)) => {
                Ok(header(&headers, "x-amz-delete-marker").is_some_and(|it| it == "true"))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Starts to write an object. Must be called within a runtime.
    #[must_use]
    pub fn upload(&self, name: &str) -> Upload {
        Upload::start(self.0.clone(), self.0.address.key(name))
    }

    /// Starts to read an object. Must be called within a runtime.
    #[must_use]
    pub fn download(&self, name: &str) -> Download {
        Download::start(self.0.clone(), self.0.address.key(name))
    }
}

/// A server takes a listing for the request of an object if the bucket's name is in the path twice.
fn explain_listing(error: io::Error) -> io::Error {
    if code_of(&error) == Some("NoSuchKey") {
        io::Error::other(format!(
            "{error}; remove the bucket's name from the endpoint. Backups that were written with it are at s3://BUCKET/BUCKET/PATH"
        ))
    } else {
        error
    }
}
