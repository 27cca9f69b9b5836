//! The loop shared by the `rm` subcommands of swarm objects.

use tonic::Status;

use crate::failure::{Failure, Result};
use crate::output;
use crate::output::list;

/// Removes each object and prints its reference. Errors are reported at the end.
pub async fn each(
    references: &[String],
    remove: impl AsyncFn(String) -> std::result::Result<(), Status>,
) -> Result {
    let mut errors = Vec::new();
    for reference in references {
        match remove(reference.clone()).await {
            Ok(()) => output::line(reference)?,
            Err(status) => errors.push(Failure::from(status)),
        }
    }
    list::finish(&errors)
}
