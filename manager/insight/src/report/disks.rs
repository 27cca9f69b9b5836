//! Findings about nearly full disks: what uses the space, and how to free it.

use swarm_proto::defaults::DISK_WARNING_PERCENT;
use swarm_proto::v1::{DiskConsumer, DiskConsumerKind as Kind, DiskUse, Node, Severity};

use super::code::Code;
use super::findings::Findings;
use super::objects;

/// Disk usage, in percent, at which an error is reported.
const ERROR_PERCENT: u64 = 95;
/// Maximum number of consumers that are listed for one disk.
const CONSUMERS_MAX: usize = 5;

pub(super) fn check(node: &Node, disk: &DiskUse, found: &mut Findings) {
    let (path, share) = (&disk.path, disk.percent_used());
    if share < DISK_WARNING_PERCENT {
        return;
    }
    let text = if disk.is_short_of_inodes() {
        format!("the disk that contains {path} has used {share} % of its inodes")
    } else {
        format!("the disk that contains {path} is {share} % full")
    };
    let host = node.hostname();
    let remedy = match disk.consumers.first() {
        Some(largest) => remedy(largest, host),
        None => format!(
            "remove what is unused with `swarm rm CONTAINER --node {host}`, `swarm rmi IMAGE --node {host}` and `swarm volume prune --node {host}`"
        ),
    };
    let advice = format!("enlarge the disk, or {remedy}");
    let finding = found.add(Code::DiskFull, objects::node(node), text, advice);
    for consumer in disk.consumers.iter().take(CONSUMERS_MAX) {
        let amount = match (disk.is_short_of_inodes(), consumer.bytes >> 30) {
            (true, _) => format!("{} inodes", consumer.inodes),
            (false, gibibytes @ 10..) => format!("{gibibytes} GiB"),
            (false, _) => format!("{} MiB", consumer.bytes >> 20),
        };
        found[finding].detail(format!("{amount}: {}", describe(consumer, path)));
    }
    if share >= ERROR_PERCENT {
        found[finding].raise(Severity::Error);
    }
}

fn describe(consumer: &DiskConsumer, data_dir: &str) -> String {
    let name = &consumer.name;
    match consumer.kind() {
        Kind::Layer => format!("the writable layer of container {name}"),
        Kind::Log => format!("the log of container {name}"),
        Kind::Volume => format!("volume {name}"),
        Kind::Images => "images".to_owned(),
        Kind::Path => name.clone(),
        Kind::Other => format!("files outside {data_dir}, or deleted files that are still open"),
    }
}

fn remedy(consumer: &DiskConsumer, host: &str) -> String {
    let DiskConsumer { name, service, .. } = consumer;
    match consumer.kind() {
        Kind::Layer | Kind::Log if service.is_empty() => {
            format!("remove the container with `swarm rm -f {name} --node {host}`")
        }
        Kind::Layer | Kind::Log => format!(
            "discard the container's files with `swarm rm -f {name} --node {host}`, which replaces the task, or with `swarm service rm {service}`"
        ),
        Kind::Volume => format!(
            "delete files in the volume, move it with `swarm volume move {name} NODE`, or delete all its data with `swarm volume rm {name} --node {host}`"
        ),
        Kind::Images => format!(
            "remove unused images with `swarm images --node {host}` and `swarm rmi IMAGE --node {host}`, and pushed ones with `swarm image rm`"
        ),
        Kind::Path if name.ends_with("/runtime/logs") => format!(
            "keep fewer logs of ended tasks: lower `log-retention-size` with `ssh -t root@{host} editor /etc/swarm/swarmd.toml`, and run `ssh root@{host} systemctl restart swarmd`"
        ),
        Kind::Path | Kind::Other => {
            format!("find the large files with `ssh root@{host} du -xh -d 3 /`")
        }
    }
}
