//! The conditions for a backup that is stored in a directory. They are sent as the gRPC metadata of
//! a `BackupVolumeRequest`.

use std::time::Duration;

use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

const VOLUME_ID: &str = "swarm-volume-id";
const INTERVAL: &str = "swarm-backup-interval-seconds";

/// What the volume's node must observe, beyond the request's message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Terms {
    /// The ID under which the backup is filed. The node refuses another volume of the same name.
    pub volume_id: Option<String>,
    /// The interval of the schedule, in whole seconds, if the backup is a scheduled one.
    pub interval: Option<Duration>,
}

impl Terms {
    /// Reads the terms of a request.
    ///
    /// # Errors
    /// Fails if a value is malformed.
    pub fn read(metadata: &MetadataMap) -> Result<Self, Status> {
        let text = |key| {
            let text = metadata.get(key).map(|value| value.to_str());
            text.transpose().map_err(|_| invalid(key))
        };
        let seconds = text(INTERVAL)?.map(str::parse).transpose();
        Ok(Self {
            volume_id: text(VOLUME_ID)?.map(str::to_owned),
            interval: seconds
                .map_err(|_| invalid(INTERVAL))?
                .map(Duration::from_secs),
        })
    }

    /// Creates a request with these terms.
    ///
    /// # Errors
    /// Fails if the ID is not valid in metadata.
    pub fn request<T>(&self, message: T) -> Result<Request<T>, Status> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        if let Some(id) = &self.volume_id {
            metadata.insert(VOLUME_ID, id.parse().map_err(|_| invalid(VOLUME_ID))?);
        }
        if let Some(interval) = self.interval {
            metadata.insert(INTERVAL, interval.as_secs().into());
        }
        Ok(request)
    }
}

fn invalid(key: &str) -> Status {
    Status::invalid_argument(format!("the request has an invalid value for {key}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_survive_a_request_and_malformed_ones_are_refused() {
        let scheduled = Terms {
            volume_id: Some("x".to_owned()),
            interval: Some(Duration::from_secs(60)),
        };
        for terms in [scheduled, Terms::default()] {
            let mut request = terms.request(()).unwrap();
            assert_eq!(Terms::read(request.metadata()).unwrap(), terms);
            request.metadata_mut().insert(INTERVAL, (-1).into());
            assert!(Terms::read(request.metadata()).is_err());
        }
    }
}
