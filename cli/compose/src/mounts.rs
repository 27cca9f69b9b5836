//! Converts a service's `volumes` and `tmpfs` into mounts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use swarm_proto::keyword::Keyword as _;
use swarm_proto::mount::{self, PROPAGATIONS, RECURSIVE_MODES};
use swarm_proto::template::is_plain;
use swarm_proto::v1::{Mount, MountConsistency, MountType};
use swarm_proto::validate;

use super::context::clean;
use super::fields::{Field, Fields};
use super::objects::Volume;

type Volumes = BTreeMap<String, Volume>;

/// The path of the Docker API's socket, on the node and in a container.
const API_SOCKET: &str = "/var/run/docker.sock";

/// Returns all mounts of a service.
pub fn mounts(service: &Fields<'_>, volumes: &Volumes) -> Vec<Mount> {
    let mut targets = BTreeSet::new();
    let mut checked = |field: &Field<'_>, mut mount: Mount| {
        let target = clean(Path::new(&mount.target));
        // Managers reject ".." in a target, while Docker resolves it.
        if mount.target.starts_with('/') && mount::absolute(&mount.target).is_none() {
            mount.target = target.display().to_string();
        }
        check(field, &mount);
        if !targets.insert(target) {
            field.problem(format!("duplicate mount point: {}", mount.target));
        }
        mount
    };
    let mut all = Vec::new();
    for field in service.items("volumes") {
        let mount = if field.is_map() {
            long(&field, volumes)
        } else {
            short(&field, volumes)
        };
        all.extend(mount.map(|mount| checked(&field, mount)));
    }
    let tmpfs_fields = service.get("tmpfs").map(|field| field.one_or_more());
    let mut tmpfs_mounts: Vec<(&Field<'_>, Mount)> = Vec::new();
    for field in tmpfs_fields.iter().flatten() {
        if let Some(mount) = tmpfs(field) {
            // As in Compose, the last entry for a path applies.
            tmpfs_mounts.retain(|(_, earlier)| earlier.target != mount.target);
            tmpfs_mounts.push((field, mount));
        }
    }
    all.extend(
        tmpfs_mounts
            .into_iter()
            .map(|(field, mount)| checked(field, mount)),
    );
    if service.boolean("use_api_socket") && !targets.contains(Path::new(API_SOCKET)) {
        all.push(Mount {
            r#type: MountType::Bind.into(),
            source: API_SOCKET.to_owned(),
            target: API_SOCKET.to_owned(),
            ..Mount::default()
        });
    }
    all
}

/// Reports an invalid mount. If its paths contain Go templates, only the target is checked here;
/// the manager validates the rest after expanding the templates.
fn check(field: &Field<'_>, mount: &Mount) {
    if mount::target(&mount.target).is_none() {
        field.invalid("must have an absolute path in the container, e.g. data:/var/lib/data");
    } else if is_plain(&mount.source) && is_plain(&mount.target) {
        field.check(validate::container::mount(mount));
    }
}

/// Reads the short syntax: "data:/var/lib/data:ro", "./conf:/etc/app" or "/cache".
fn short(field: &Field<'_>, volumes: &Volumes) -> Option<Mount> {
    let Some((source, target, options)) = mount::split_volume(field.text()?) else {
        field.invalid("must be SOURCE:TARGET or SOURCE:TARGET:ro, e.g. data:/var/lib/data:ro");
        return None;
    };
    let mut mount = if source.starts_with(['/', '.', '~']) {
        bind(field, source)?
    } else {
        volume(field, source, volumes)?
    };
    target.clone_into(&mut mount.target);
    for option in options.split(',') {
        // Of "ro" and "rw", the last one applies.
        mount.read_only &= option != "rw";
        if option == "U" {
            field.warn("Podman's option \"U\" is ignored: the source keeps its owner");
        } else if mount.apply_options(option).is_err() {
            field.problem(format!(
                "the option {option:?} cannot be applied: remove it, or use ro, rw, nocopy or a propagation such as rslave"
            ));
        }
    }
    Some(mount)
}

fn bind(field: &Field<'_>, source: &str) -> Option<Mount> {
    let source = match mount::absolute(source) {
        Some(_) => source.to_owned(),
        None => {
            let path = field.context.path(field.node.location, source);
            let path = path.map_err(|message| field.problem(message)).ok()?;
            let path = path.display().to_string();
            let message = format!(
                "{source} is not copied to the nodes, which mount their own {path}: send a file with `configs`, build a directory into the image, or keep data in a named volume"
            );
            field
                .context
                .note_local_bind(field.node.location, &field.key, message);
            path
        }
    };
    Some(Mount {
        r#type: MountType::Bind.into(),
        source,
        ..Mount::default()
    })
}

/// Builds a volume mount. An empty `source` gives each container an anonymous volume.
fn volume(field: &Field<'_>, source: &str, volumes: &Volumes) -> Option<Mount> {
    let mut mount = Mount {
        r#type: MountType::Volume.into(),
        ..Mount::default()
    };
    if source.is_empty() {
        return Some(mount);
    }
    let Some(volume) = volumes.get(source) else {
        field.problem(format!(
            "the volume {source:?} is not declared in the top-level `volumes:`: add it there, or write ./{source} for a directory"
        ));
        return None;
    };
    mount.source.clone_from(&volume.name);
    mount.volume_driver.clone_from(&volume.driver);
    mount.volume_options.clone_from(&volume.options);
    mount.volume_labels = volume.labels.clone().unwrap_or_default();
    Some(mount)
}

fn long(field: &Field<'_>, volumes: &Volumes) -> Option<Mount> {
    let fields = field.map(&[
        "bind",
        "consistency",
        "image",
        "read_only",
        "source",
        "target",
        "tmpfs",
        "type",
        "volume",
    ]);
    let Some(kind) = fields.get("type") else {
        field.problem("a mount must have a type, e.g. type: volume");
        return None;
    };
    let kind = match kind.node.text() {
        Some("") => MountType::Volume,
        _ => kind.keyword(MountType::WORDS)?,
    };
    let source = fields.text("source");
    let mut mount = match kind {
        MountType::Bind if source.is_empty() => {
            field.problem("a bind mount must have a source, e.g. source: ./conf");
            return None;
        }
        MountType::Bind => bind(&fields.get("source")?, &source)?,
        MountType::Volume => volume(
            &fields.get("source").unwrap_or(field.clone()),
            &source,
            volumes,
        )?,
        MountType::Tmpfs => Mount {
            r#type: kind.into(),
            ..Mount::default()
        },
    };
    mount.target = fields.text("target");
    mount.read_only = fields.boolean("read_only");
    match MountConsistency::parse(&fields.text("consistency")) {
        Ok(parsed) => (mount.shared, mount.consistency) = parsed,
        Err(error) => field.problem(error),
    }
    for &(key, of) in MountType::WORDS {
        let Some(options) = fields.get(key).filter(|field| !field.is_empty_or_false()) else {
            continue;
        };
        if kind == of {
            self::options(&options, kind, &mut mount)
        } else {
            options.problem(format!(
                "these options are valid only for a mount with `type: {key}`"
            ))
        }
    }
    Some(mount)
}

fn options(field: &Field<'_>, kind: MountType, mount: &mut Mount) {
    match kind {
        MountType::Bind => {
            let fields = field.map(&["create_host_path", "propagation", "recursive", "selinux"]);
            mount.create_source = fields.boolean("create_host_path");
            if let Some(given) = fields.non_empty("propagation") {
                let words = PROPAGATIONS.map(|word| (word, word));
                mount.bind_propagation = given.keyword(&words).unwrap_or_default().to_owned();
            }
            if let Some(given) = fields.get("recursive") {
                let words = RECURSIVE_MODES.map(|word| (word, word));
                mount.bind_recursive = given.keyword(&words).unwrap_or_default().to_owned();
            }
        }
        MountType::Volume => {
            let fields = field.map(&["labels", "nocopy", "subpath"]);
            mount.volume_labels.extend(fields.labels("labels"));
            mount.no_copy = fields.boolean("nocopy");
            mount.sub_path = fields.text("subpath");
        }
        MountType::Tmpfs => {
            let fields = field.map(&["mode", "size"]);
            let size = fields.get("size").and_then(|size| size.size());
            mount.tmpfs_size_bytes = size.unwrap_or_default();
            let mode = fields.get("mode").and_then(|mode| mode.mode());
            mount.tmpfs_mode = mode.unwrap_or_default();
        }
    }
}

/// Reads a `tmpfs` entry: "/run" or "/run:size=64m,mode=1777".
fn tmpfs(field: &Field<'_>) -> Option<Mount> {
    let text = field.text().filter(|text| !text.is_empty())?;
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let is_valid = |option: &&str| {
        let alone = Mount::tmpfs("/tmp", option);
        let is_valid = alone.is_ok_and(|mount| validate::container::mount(&mount).is_ok());
        if !is_valid {
            field.problem(format!(
                "the option {option:?} is invalid: valid options include size=64m, mode=1777, uid=1000 and exec"
            ));
        }
        is_valid
    };
    let options: Vec<&str> = options.split(',').filter(is_valid).collect();
    Mount::tmpfs(target, &options.join(",")).ok()
}
