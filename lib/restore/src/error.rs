//! Why the restore of one backup or copy cannot be planned.

/// A request that is ambiguous or cannot be met. `name` is that of the volume.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PlanError {
    #[error("this node knows of no volume {name} on node {node}")]
    NoVolume { name: String, node: String },
    #[error("several nodes have a volume {name}: choose with --node ({nodes})")]
    SeveralNodes { name: String, nodes: String },
    #[error(
        "slots wait for several volumes named {name}: choose the one to restore with --from ({nodes})"
    )]
    SeveralAwaited { name: String, nodes: String },
    #[error("that node has copies of several volumes named {name}: choose {offers}")]
    SeveralCopies { name: String, offers: String },
    #[error("slots use several volumes named {name}: choose the node with --from ({nodes})")]
    SeveralInUse { name: String, nodes: String },
    #[error(
        "{slots} already uses volume {name} on {host}; for other data there, scale its service to 0, and choose {offers}"
    )]
    AlreadyInUse {
        slots: String,
        name: String,
        host: String,
        offers: String,
    },
    #[error("node {host} is not Ready: start it, and run the command again")]
    NodeNotReady { host: String },
    #[error(
        "{slots} uses another volume {name} on {host}: first move that with `swarm volume move {name} NODE --from {host}`"
    )]
    NameTaken {
        slots: String,
        name: String,
        host: String,
    },
}
