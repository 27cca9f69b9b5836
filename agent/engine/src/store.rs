//! Persistent records: one directory per kind and one file per record, replaced atomically.

use std::io;
use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;

use prost::Message;
use swarm_disk::{Disk, Threads, replace};

use crate::error::ContainerError;

/// Prefix of a temporary file. No record name starts with it.
const UNFINISHED: char = '~';

/// The records of one kind.
pub(crate) struct RecordStore<M> {
    dir: PathBuf,
    disk: Arc<dyn Disk>,
    threads: Threads,
    kind: PhantomData<fn() -> M>,
}

impl<M: Message + Default + 'static> RecordStore<M> {
    /// Opens the directory and reads all of its records.
    ///
    /// # Errors
    /// Fails on an I/O error or a damaged record, which the error names.
    pub async fn open(
        dir: PathBuf,
        disk: Arc<dyn Disk>,
        threads: Threads,
    ) -> Result<(Self, Vec<M>), ContainerError> {
        let store = Self {
            dir: dir.clone(),
            disk: disk.clone(),
            threads,
            kind: PhantomData,
        };
        let read = move || {
            if !disk.exists(&dir) {
                return Ok(Vec::new());
            }
            let mut records = Vec::new();
            for path in disk.list(&dir)? {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                if name.starts_with(UNFINISHED) {
                    disk.remove(&path)?;
                    continue;
                }
                let bytes = disk.read(&path)?;
                let record = M::decode(&*bytes).map_err(|error| {
                    io::Error::other(format!(
                        "record file {} is damaged: {error}",
                        path.display()
                    ))
                })?;
                records.push(record);
            }
            Ok::<_, io::Error>(records)
        };
        let records = store.run(async move { read() }).await?;
        Ok((store, records))
    }

    /// Writes a record and returns once it is durable.
    ///
    /// # Errors
    /// Fails on an I/O error, which leaves either the old or the new record.
    pub async fn write(&self, name: &str, record: &M) -> Result<(), ContainerError> {
        let (path, aside) = (
            self.dir.join(name),
            self.dir.join(format!("{UNFINISHED}{name}")),
        );
        let (dir, disk, bytes) = (self.dir.clone(), self.disk.clone(), record.encode_to_vec());
        self.run(async move {
            if !disk.exists(&dir) {
                disk.create_dir(&dir)?;
            }
            replace(&*disk, &path, &aside, &[&bytes]).await
        })
        .await
    }

    /// Removes a record durably. A missing record is not an error.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn remove(&self, name: &str) -> Result<(), ContainerError> {
        let (dir, path, disk) = (self.dir.clone(), self.dir.join(name), self.disk.clone());
        self.run(async move {
            match disk.remove(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                removed => removed?,
            }
            disk.sync_dir(&dir).await
        })
        .await
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> Result<T, ContainerError> {
        let failed = |reason: String| {
            ContainerError::failed(format!(
                "cannot update the records in {}: {reason}",
                self.dir.display()
            ))
        };
        match self.threads.blocking().run(work).await {
            Ok(done) => done.map_err(|error| failed(error.to_string())),
            Err(error) => Err(failed(error.to_string())),
        }
    }
}
