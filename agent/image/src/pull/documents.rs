//! Keeps recently fetched manifests and configurations in memory.
//!
//! Resolving an image fetches them without storing an image. The pull that follows finds them here,
//! and so does not count against the registry's limit a second time.

use parking_lot::Mutex;
use swarm_proto::recent::Recent;

/// Maximum total size of the documents, in bytes: those of about 100 images.
const BYTES_MAX: usize = 2 << 20;

/// Documents by "registry/repository@digest", oldest first. The repository is part of the key,
/// because access to one repository must not reveal the documents of another.
#[derive(Default)]
pub(super) struct RecentDocuments(Mutex<Recent<(String, Vec<u8>), BYTES_MAX>>);

impl RecentDocuments {
    pub fn get(&self, key: &str) -> Option<Vec<u8>> {
        let documents = self.0.lock();
        let (_, bytes) = documents.iter().find(|(known, _)| known == key)?;
        Some(bytes.clone())
    }

    pub fn insert(&self, key: String, bytes: &[u8]) {
        let mut documents = self.0.lock();
        documents.retain(|(known, _)| *known != key);
        let size = key.len() + bytes.len();
        documents.push((key, bytes.to_vec()), size);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_documents_make_room() {
        let documents = RecentDocuments::default();
        for key in ["a", "b", "c"] {
            documents.insert(key.into(), &vec![0; BYTES_MAX * 2 / 5]);
        }
        let kept = ["a", "b", "c"].map(|key| documents.get(key).is_some());
        assert_eq!(kept, [false, true, true]);
    }
}
