//! Timeouts and intervals of scheduled backups.

use std::time::Duration;

/// Maximum sleep of the backup loop: before retrying a failed backup, and before rereading the wall
/// clock, which may jump.
pub(crate) const BACKUP_RETRY: Duration = Duration::from_secs(60);
/// How long after a change of the state a manager looks whether that calls for a backup, so that one
/// backup covers a whole deployment.
pub(crate) const SETTLE: Duration = Duration::from_secs(2);
