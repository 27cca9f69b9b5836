//! Tests a bucket with every kind of request that backups and restores send.

use std::io::{self, Read as _};

use swarm_proto::id::random_id;

use crate::bucket::Bucket;
use crate::client::Body;
use crate::upload;

/// The start of the test object's name. The rest is random, since a bucket may refuse to overwrite.
const PREFIX: &str = ".swarm-write-test-";
const CONTENT: &str = "swarm";

impl Bucket {
    /// Writes an object in both ways, and lists, reads and deletes it. Returns warnings about what works
    /// for backups, but not for restores or retention.
    ///
    /// # Errors
    /// Fails if a backup would.
    pub async fn check(&self) -> io::Result<Vec<String>> {
        self.list(PREFIX, false).await?;
        let names = [(); 2].map(|()| format!("{PREFIX}{}", random_id()));
        let tested = self.exercise(&names).await;
        let (_, removed) = tokio::join!(self.remove(&names[0]), self.remove(&names[1]));
        let mut warnings = tested?;
        if removed.is_ok_and(|keeps_version| keeps_version) {
            warnings.push("the bucket keeps the versions of deleted objects, so it grows until a lifecycle rule expires its noncurrent versions".to_owned());
        }
        Ok(warnings)
    }

    async fn exercise(&self, [whole, in_parts]: &[String; 2]) -> io::Result<Vec<String>> {
        let (client, address) = (&*self.0, self.address());
        upload::put(client, &address.key(whole), &Body::new(CONTENT)).await?;
        upload::in_one_part(client, &address.key(in_parts), Body::new(CONTENT)).await?;
        let listed = self.list(PREFIX, false).await?;
        if !listed.iter().any(|it| it.name == *in_parts) {
            return Err(io::Error::other(
                "the server does not list an object that it has stored; check that the endpoint does not contain the bucket's name",
            ));
        }
        let (download, mut data) = (self.download(in_parts), Vec::new());
        let read = move || download.take(64).read_to_end(&mut data).map(|_| data);
        match tokio::task::spawn_blocking(read).await? {
            Ok(data) if data == CONTENT.as_bytes() => Ok(Vec::new()),
            Ok(_) => Err(io::Error::other(
                "the server returns other data than it was sent; check the endpoint and any proxy",
            )),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(vec![format!(
                "a restore with these credentials could not read the backups: {error}"
            )]),
            Err(error) => Err(error),
        }
    }
}
