//! The objects below one address.

use std::io;
use std::sync::Arc;

use rusty_s3::actions::ListObjectsV2;
use swarm_proto::v1::S3Credentials;

use crate::address::Address;
use crate::client::{Body, Client};
use crate::download::Download;
use crate::error::Failure;
use crate::upload::Upload;

/// Maximum number of objects in one listing.
const OBJECTS_MAX: usize = 1_000_000;
/// Maximum number of pages in one listing. A page may be empty although more follow.
const PAGES_MAX: usize = 20_000;
/// The object with which [`Bucket::check`] tests the right to write.
const PROBE: &str = ".swarm-write-test";

/// An entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// Its key, relative to the address.
    pub name: String,
    /// In bytes.
    pub size: u64,
}

/// A client for the objects below an [`Address`]. Clones share their connections.
///
/// An error's text says why and what to do, but does not name the object.
#[derive(Clone)]
pub struct Bucket(Arc<Client>);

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

    /// Checks that objects can be listed and written. They need not be deletable.
    ///
    /// # Errors
    /// Fails like the request that is refused.
    pub async fn check(&self) -> io::Result<()> {
        let (client, key, body) = (&*self.0, self.0.address.key(PROBE), Body::new("swarm"));
        self.list(PROBE, false).await?;
        let put = || client.bucket.put_object(Some(&client.credentials), &key);
        client.call(|| client.request_with(put(), &body)).await?;
        let _ = self.remove(PROBE).await;
        Ok(())
    }

    /// Lists the objects whose names start with `prefix`. Unless `is_recursive` is set, omits those
    /// with a further slash.
    ///
    /// # Errors
    /// Fails if a request does.
    pub async fn list(&self, prefix: &str, is_recursive: bool) -> io::Result<Vec<Object>> {
        let client = &*self.0;
        let (root, prefix) = (client.address.key(""), client.address.key(prefix));
        let (mut objects, mut token) = (Vec::new(), None::<String>);
        for _ in 0..PAGES_MAX {
            let build = || {
                let mut list = client.bucket.list_objects_v2(Some(&client.credentials));
                if !prefix.is_empty() {
                    list.with_prefix(prefix.clone());
                }
                if !is_recursive {
                    list.with_delimiter("/");
                }
                if let Some(token) = &token {
                    list.with_continuation_token(token.clone());
                }
                client.request(&list)
            };
            let (_, body) = client.call(build).await?;
            let page = ListObjectsV2::parse_response(&body);
            let page = page.map_err(|error| Failure::Invalid(error.to_string()))?;
            objects.extend(page.contents.into_iter().filter_map(|entry| {
                // Amazon encodes a space as "+", which the parser leaves.
                let encoded = || entry.key.strip_prefix(&root.replace(' ', "+"));
                Some(Object {
                    name: entry.key.strip_prefix(&root).or_else(encoded)?.to_owned(),
                    size: entry.size.unwrap_or_default(),
                })
            }));
            token = page.next_continuation_token.filter(|next| !next.is_empty());
            if token.is_none() {
                return Ok(objects);
            } else if objects.len() > OBJECTS_MAX {
                break;
            }
        }
        Err(io::Error::other(format!(
            "the listing exceeds the limit of {OBJECTS_MAX} objects; delete old backups, or use another path"
        )))
    }

    /// Deletes an object, if it exists.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::PermissionDenied`] if the credentials may not delete.
    pub async fn remove(&self, name: &str) -> io::Result<()> {
        let (client, key) = (&*self.0, self.0.address.key(name));
        let delete =
            || client.request(&client.bucket.delete_object(Some(&client.credentials), &key));
        match client.call(delete).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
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
