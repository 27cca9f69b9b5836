//! Networks, volumes, secrets and configs of a stack: what they are called, and what is made.

use std::collections::BTreeMap;
use std::path::Path;

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::names::is_container_name;
use swarm_proto::v1::{Annotations, FileSpec, IpamOptions, IpamPool, NetworkSpec, ObjectKind};

use super::context::{Context, Problem};
use super::fields::{Field, Fields};

/// Networks that every node has by itself.
const OF_NODES: [&str; 3] = ["bridge", HOST, "none"];
/// The one of them that services can be on.
pub const HOST: &str = "host";
/// A secret has fewer bytes than this.
const SECRET_MAX: usize = 500 << 10;
/// So does a config.
const CONFIG_MAX: usize = 1000 << 10;

/// All by the names that the file gives them.
pub struct Objects<'a> {
    pub networks: BTreeMap<String, Network>,
    pub volumes: BTreeMap<String, Volume>,
    pub secrets: BTreeMap<String, File<'a>>,
    pub configs: BTreeMap<String, File<'a>>,
}

pub struct Network {
    pub name: String,
    /// Err: others have made it; what to say if they have not.
    pub spec: Result<NetworkSpec, Problem>,
}

#[derive(Clone, Default)]
pub struct Volume {
    pub name: String,
    pub driver: String,
    pub options: BTreeMap<String, String>,
    /// None: others have made it.
    pub labels: Option<BTreeMap<String, String>>,
}

pub struct File<'a> {
    pub name: String,
    pub kind: ObjectKind,
    is_external: bool,
    fields: Fields<'a>,
}

impl<'a> Objects<'a> {
    pub fn read(model: &Fields<'a>) -> Self {
        let section = |name: &str| {
            let section = model.get(name).map(|field| field.entries());
            section.unwrap_or_default().into_iter()
        };
        let file = |kind| {
            move |(short, field): (&str, Field<'a>)| (short.to_owned(), file(short, &field, kind))
        };
        let all = model.field.all;
        let mut networks: BTreeMap<_, _> = section("networks")
            .map(|(short, field)| (short.to_owned(), network(short, &field)))
            .collect();
        networks.entry("default".to_owned()).or_insert_with(|| {
            let name = format!("{}_default", all.stack);
            Network {
                spec: Ok(overlay(all, &name)),
                name,
            }
        });
        Self {
            networks,
            volumes: section("volumes")
                .map(|(short, field)| (short.to_owned(), volume(short, &field)))
                .collect(),
            secrets: section("secrets").map(file(ObjectKind::Secret)).collect(),
            configs: section("configs").map(file(ObjectKind::Config)).collect(),
        }
    }
}

/// The labels of an object, with the one that names its stack.
pub fn with_stack(
    all: &Context<'_>,
    mut labels: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    labels.insert(STACK_LABEL.to_owned(), all.stack.to_owned());
    labels
}

/// What an object is called in the cluster, and whether others have made it.
fn naming(short: &str, fields: &Fields<'_>) -> (String, bool) {
    let external = fields.get("external");
    let old_form = external.as_ref().filter(|field| field.is_map());
    let old_name = old_form.map(|field| field.map(&["name"]).text("name"));
    let is_external =
        old_form.is_some() || external.is_some_and(|field| field.yes().unwrap_or_default());
    let name = Some(fields.text("name")).filter(|name| !name.is_empty());
    let name = name.or(old_name.filter(|name| !name.is_empty()));
    if is_external {
        for (key, field) in fields.given() {
            if !matches!(key, "external" | "name") {
                field.problem("an external one is made by others: leave this out");
            }
        }
    }
    let stack = fields.field.all.stack;
    let name = name.unwrap_or_else(|| match is_external {
        true => short.to_owned(),
        false => format!("{stack}_{short}"),
    });
    (name, is_external)
}

/// Whether a service or a network may be called so.
pub fn is_name(name: &str) -> bool {
    is_plain(name, b"-_") && name.len() <= 63
}

fn is_plain(name: &str, others: &[u8]) -> bool {
    let is_end = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    let bytes = name.as_bytes();
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || others.contains(byte);
    is_end(bytes.first()) && is_end(bytes.last()) && bytes.iter().all(is_allowed)
}

fn check_name(field: &Field<'_>, name: &str, is_good: bool, rule: &str) {
    if !is_good {
        field.problem(format!("the name must have {rule} (it would be {name:?})"));
    }
}

const NAME_RULE: &str = "letters, digits, - and _ only, at most 63";

fn overlay(all: &Context<'_>, name: &str) -> NetworkSpec {
    NetworkSpec {
        annotations: Some(Annotations {
            name: name.to_owned(),
            labels: with_stack(all, BTreeMap::new()),
        }),
        driver: "overlay".to_owned(),
        ..NetworkSpec::default()
    }
}

fn network(short: &str, field: &Field<'_>) -> Network {
    let fields = field.map(&[
        "attachable",
        "driver",
        "driver_opts",
        "enable_ipv4",
        "enable_ipv6",
        "external",
        "internal",
        "ipam",
        "labels",
        "name",
    ]);
    let (name, is_external) = naming(short, &fields);
    if name == HOST && is_external {
    } else if OF_NODES.contains(&name.as_str()) {
        field.problem(format!(
            "services cannot be on the network {name} of a node: take an overlay, or the external network host"
        ));
    } else {
        check_name(field, &name, is_name(&name), NAME_RULE);
    }
    if is_external {
        let message = format!(
            "the network {name} is external, and not there: create it first, with `swarm network create {name}`"
        );
        let missing = field.all.would_be(field.node.place, &field.key, message);
        return Network {
            name,
            spec: Err(missing),
        };
    }
    let mut spec = overlay(field.all, &name);
    if let Some(driver) = fields.get("driver") {
        match driver.text() {
            Some("overlay") | None => {}
            Some(macvlan @ "macvlan") => macvlan.clone_into(&mut spec.driver),
            Some("bridge" | "default") => {
                driver.warn("a bridge does not reach other nodes: overlay is taken instead");
            }
            Some(_) => driver.wrong("must be overlay, which reaches all nodes, or macvlan"),
        }
    }
    spec.no_ipv4 = fields.get("enable_ipv4").and_then(|field| field.yes()) == Some(false);
    spec.ipv6 = fields.yes("enable_ipv6");
    let labels = with_stack(field.all, fields.labels("labels"));
    spec.annotations = Some(Annotations {
        name: name.clone(),
        labels,
    });
    spec.driver_opts = fields.labels("driver_opts");
    spec.internal = fields.yes("internal");
    spec.attachable = fields.yes("attachable");
    spec.ipam = fields.get("ipam").map(|field| ipam(&field));
    Network {
        name,
        spec: Ok(spec),
    }
}

fn ipam(field: &Field<'_>) -> IpamOptions {
    let fields = field.map(&["config", "driver", "options"]);
    if let Some(field) = fields.get("options").filter(|field| !field.asks_nothing()) {
        field.problem("cannot be honoured: leave this out");
    }
    let pool = |field: Field<'_>| {
        let fields = field.map(&["aux_addresses", "gateway", "ip_range", "subnet"]);
        IpamPool {
            subnet: fields.text("subnet"),
            ip_range: fields.text("ip_range"),
            gateway: fields.text("gateway"),
            auxiliary_addresses: fields.labels("aux_addresses"),
        }
    };
    let driver = fields.get("driver");
    let driver = driver.and_then(|driver| driver.word(&[("default", "")]));
    IpamOptions {
        driver: driver.unwrap_or_default().to_owned(),
        configs: fields.items("config").into_iter().map(pool).collect(),
    }
}

fn volume(short: &str, field: &Field<'_>) -> Volume {
    let fields = field.map(&["driver", "driver_opts", "external", "labels", "name"]);
    let (name, is_external) = naming(short, &fields);
    // Each task fills its own name in.
    let plain = name.contains("{{") || is_container_name(&name);
    check_name(field, &name, plain, "letters, digits, -, _ and . only");
    if let Some(driver) = fields.get("driver")
        && driver
            .text()
            .is_some_and(|driver| !matches!(driver, "local" | "default"))
    {
        driver.wrong("must be local, which also mounts NFS by `driver_opts`");
    }
    let options = fields.labels("driver_opts");
    Volume {
        name,
        driver: if options.is_empty() {
            String::new()
        } else {
            "local".to_owned()
        },
        options,
        labels: (!is_external).then(|| with_stack(field.all, fields.labels("labels"))),
    }
}

fn file<'a>(short: &str, field: &Field<'a>, kind: ObjectKind) -> File<'a> {
    let mut known = vec![
        "driver",
        "driver_opts",
        "environment",
        "external",
        "file",
        "labels",
        "name",
        "template_driver",
    ];
    if kind == ObjectKind::Config {
        known.push("content");
    }
    let fields = field.map(&known);
    let (name, is_external) = naming(short, &fields);
    let is_good = is_plain(&name, b"-_.") && name.len() <= 64;
    check_name(
        field,
        &name,
        is_good,
        "letters, digits, -, _ and . only, at most 64",
    );
    if let Some(driver) = fields.get("driver") {
        driver.problem("cannot be honoured: use `file` or `environment`");
    }
    let sources = ["content", "environment", "file"];
    let mut sources = sources.iter().filter_map(|source| fields.get(source));
    match (sources.next(), sources.next()) {
        (None, _) if !is_external && !field.node.is_null() && !field.is_map() => {}
        (None, _) if !is_external => {
            field.problem(
                "must say where it comes from, e.g. file: ./password.txt, or external: true",
            );
        }
        (Some(_), Some(second)) => {
            second.problem("only one of file, environment and content can be given")
        }
        _ => {}
    }
    File {
        name,
        kind,
        is_external,
        fields,
    }
}

impl File<'_> {
    /// What is made of it; `None` if others have made it.
    pub fn spec(&self) -> Option<FileSpec> {
        if self.is_external {
            return None;
        }
        let all = self.fields.field.all;
        let (field, data) = self.data()?;
        let limit = match self.kind {
            ObjectKind::Secret => SECRET_MAX,
            _ => CONFIG_MAX,
        };
        if data.is_empty() || data.len() >= limit {
            field.problem(format!(
                "must have 1 to {} bytes (it has {})",
                limit - 1,
                data.len()
            ));
        }
        let template = self.fields.get("template_driver");
        let template = template.and_then(|driver| driver.word(&[("golang", "golang")]));
        Some(FileSpec {
            annotations: Some(Annotations {
                name: self.name.clone(),
                labels: with_stack(all, self.fields.labels("labels")),
            }),
            data: data.into(),
            template_driver: template.unwrap_or_default().to_owned(),
        })
    }

    fn data(&self) -> Option<(Field<'_>, Vec<u8>)> {
        let all = self.fields.field.all;
        if let Some(content) = self.fields.get("content") {
            let data = content.text()?.into();
            return Some((content, data));
        }
        if let Some(variable) = self.fields.get("environment") {
            let value = all.variable(all.scope_of(variable.node.place), variable.text()?);
            if value.is_none() {
                variable.wrong("must be a variable that is set");
            }
            return Some((variable, value?.into()));
        }
        let file = self.fields.get("file")?;
        let path = all.path(file.node.place, file.text()?);
        let read = |path: &Path| match all.read(path) {
            Ok(Some(data)) => Ok(data),
            Ok(None) => Err(format!("the file {} is not there", all.shown_path(path))),
            Err(message) => Err(format!("the file {} {message}", all.shown_path(path))),
        };
        match path.and_then(|path| read(&path)) {
            Ok(data) => Some((file, data)),
            Err(message) => {
                file.problem(message);
                None
            }
        }
    }
}
