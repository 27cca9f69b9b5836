//! The stack under test. Each task appends numbered records to its volumes, syncs them, and then
//! acknowledges them in a directory outside the hosts.

use std::fmt::Write as _;
use std::path::Path;

use crate::cluster::busybox;

/// The stack's name.
pub(super) const STACK: &str = "app";

/// A service, named after the kind of volume that it writes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Service {
    /// Two named volumes, which must stay together, and an unnamed one.
    Pair,
    /// One volume name for all replicas, so several nodes have a volume of that name.
    Plain,
    /// One volume for each slot.
    Templated,
    /// A directory that all hosts can reach.
    Shared,
}

impl Service {
    pub(super) const ALL: [Self; 4] = [Self::Pair, Self::Plain, Self::Templated, Self::Shared];

    fn key(self) -> &'static str {
        match self {
            Self::Pair => "pair",
            Self::Plain => "plain",
            Self::Templated => "templated",
            Self::Shared => "shared",
        }
    }

    pub(super) fn name(self) -> String {
        format!("{STACK}_{}", self.key())
    }

    /// The highest number of replicas that the operator asks for.
    pub(super) fn replicas_max(self) -> u64 {
        match self {
            Self::Pair | Self::Shared => 1,
            Self::Plain | Self::Templated => 2,
        }
    }

    /// Returns the names of a slot's local volumes.
    pub(super) fn local_volumes(self, slot: u64) -> Vec<String> {
        match self {
            Self::Pair => vec!["data".to_owned(), "wal".to_owned()],
            Self::Plain => vec!["plain".to_owned()],
            Self::Templated => vec![format!("shard-{slot}")],
            Self::Shared => Vec::new(),
        }
    }

    fn mounts(self) -> &'static str {
        match self {
            Self::Pair => "data:/v/data, wal:/v/wal, /v/unnamed",
            Self::Plain => "plain:/v/plain",
            Self::Templated => "shard:/v/shard",
            Self::Shared => "shared:/v/shared",
        }
    }
}

/// Each record starts a new line, because a power cut may have torn the previous one.
const WRITER: &str = r#"trap exit TERM; n=0
while :; do
  n=$((n + 1)); record="$TASK $n"
  for volume in /v/*; do printf '\n%s\n' "$record" >>$volume/$SLOT || exit 1; done
  for volume in /v/*; do dd if=/dev/null of=$volume/$SLOT conv=notrunc,fsync status=none || exit 1; done
  echo "$record" >>/acknowledged/$SLOT
  sleep 0.3 & wait
done"#;

/// Returns the Compose file. A new `version` replaces all tasks.
pub(super) fn compose_file(
    acknowledged: &Path,
    shared: &Path,
    version: u64,
    replicas: impl Fn(Service) -> u64,
) -> String {
    let (acknowledged, shared) = (acknowledged.display(), shared.display());
    let writer = serde_json::Value::from(WRITER.replace('$', "$$"));
    let mut file = format!(
        "volumes:
  data: {{name: data}}
  wal: {{name: wal}}
  plain: {{name: plain}}
  shard: {{name: 'shard-{{{{.Task.Slot}}}}'}}
  shared:
    driver_opts: {{type: none, o: bind, device: {shared}}}
    labels: {{swarm.scope: shared}}
services:
"
    );
    for service in Service::ALL {
        let _ = write!(
            file,
            "  {}:
    image: {}
    command: [sh, -c, {writer}]
    environment: {{VERSION: '{version}', TASK: '{{{{.Task.ID}}}}', SLOT: '{{{{.Service.Name}}}}.{{{{.Task.Slot}}}}'}}
    volumes: [{}, {acknowledged}:/acknowledged]
    deploy:
      replicas: {}
      restart_policy: {{delay: 100ms}}
      update_config: {{parallelism: 0, monitor: 100ms, failure_action: continue}}
      rollback_config: {{parallelism: 0, monitor: 100ms, failure_action: continue}}
",
            service.key(),
            busybox(),
            service.mounts(),
            replicas(service),
        );
    }
    file
}
