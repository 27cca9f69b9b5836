//! A short-lived cache for results that every browser polls.

use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::sync::Mutex;
use tonic::Status;

/// How long a result is reused.
const TTL: Duration = Duration::from_secs(4);

/// One cached result. Every role may read the whole cluster, so all logins share it.
#[derive(Default)]
pub struct Cached(Mutex<Option<(Instant, Value)>>);

impl Cached {
    /// Returns the cached result, or awaits `fresh` if that is too old. Errors are not cached.
    pub async fn get(
        &self,
        fresh: impl Future<Output = Result<Value, Status>>,
    ) -> Result<Value, Status> {
        let mut last = self.0.lock().await;
        if let Some((at, known)) = &*last
            && at.elapsed() < TTL
        {
            return Ok(known.clone());
        }
        let value = fresh.await?;
        *last = Some((Instant::now(), value.clone()));
        Ok(value)
    }
}
