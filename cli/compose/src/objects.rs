//! Converts the top-level `networks`, `volumes`, `secrets` and `configs` into names and specs.

use std::collections::{BTreeMap, BTreeSet};

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::host::{HOST_NETWORK, NO_NETWORK};
use swarm_proto::names::{is_container_name, is_file_name, is_service_name};
use swarm_proto::template;
use swarm_proto::v1::{Annotations, FileSpec, NetworkSpec, ObjectKind};

use super::context::{Context, Problem};
use super::fields::{Field, Fields};
use super::is_enabled;
use super::network_options;
use super::places::Places;
use super::unset_restrictions;
use super::yaml::{Node, Value};

/// The predefined network of the tasks that are on no cluster network.
pub const BRIDGE: &str = "bridge";
/// The predefined networks that services can use. They exist on every node.
pub const PREDEFINED: [&str; 3] = [BRIDGE, HOST_NETWORK, NO_NETWORK];
/// The network of the services that name none.
pub const DEFAULT: &str = "default";
const NETWORK_KEYS: [&str; 10] = [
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
];
const VOLUME_KEYS: [&str; 5] = ["driver", "driver_opts", "external", "labels", "name"];
/// Exclusive upper limit on the size of a secret, in bytes.
const SECRET_MAX: usize = 500 << 10;
/// Exclusive upper limit on the size of a config, in bytes.
const CONFIG_MAX: usize = 1000 << 10;

/// The top-level objects, keyed by their names in the Compose file.
pub struct Objects<'a> {
    pub networks: BTreeMap<String, Network>,
    /// Only those that a service of an enabled profile mounts.
    pub volumes: BTreeMap<String, Volume>,
    pub secrets: BTreeMap<String, File<'a>>,
    pub configs: BTreeMap<String, File<'a>>,
}

pub struct Network {
    pub name: String,
    /// `Err` for an external network.
    pub spec: Result<NetworkSpec, ExternalNetwork>,
}

/// The errors to report about an external network, once the cluster's networks are known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalNetwork {
    /// The error if it does not exist.
    pub missing: Problem,
    /// The error if it is not internal, for a network that the file declares as internal.
    pub not_internal: Option<Problem>,
}

#[derive(Clone, Default)]
pub struct Volume {
    pub name: String,
    pub driver: String,
    pub options: BTreeMap<String, String>,
    /// `None` for an external volume.
    pub labels: Option<BTreeMap<String, String>>,
}

pub struct File<'a> {
    pub name: String,
    pub kind: ObjectKind,
    pub is_external: bool,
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
        let context = model.field.context;
        let mut networks: BTreeMap<_, _> = used(model, "networks", &NETWORK_KEYS)
            .map(|(short, fields)| (short.to_owned(), network(short, &fields)))
            .collect();
        networks.entry(DEFAULT.to_owned()).or_insert_with(|| {
            let name = format!("{}_default", context.stack);
            Network {
                spec: Ok(overlay(context, &name)),
                name,
            }
        });
        let mounted: BTreeSet<&str> = section("services")
            .filter(|(_, service)| is_enabled(&service.unchecked()))
            .flat_map(|(_, service)| named_in(service.node, "volumes"))
            .collect();
        Self {
            networks,
            volumes: used(model, "volumes", &VOLUME_KEYS)
                .filter(|(short, _)| mounted.contains(short))
                .inspect(|(_, fields)| unset_restrictions::report_volume(fields))
                .map(|(short, fields)| (short.to_owned(), volume(short, &fields)))
                .collect(),
            secrets: section("secrets").map(file(ObjectKind::Secret)).collect(),
            configs: section("configs").map(file(ObjectKind::Config)).collect(),
        }
    }

    /// Returns where the networks, secrets and configs are declared.
    pub fn places(&self, model: &Fields<'_>) -> Places {
        let mut places = Places::default();
        let declared = model.get("networks").map(|field| field.entries());
        for (short, field) in declared.unwrap_or_default() {
            if let Some(network) = self.networks.get(short) {
                places.add(ObjectKind::Network, &network.name, &field);
            }
        }
        for file in self.secrets.values().chain(self.configs.values()) {
            places.add(file.kind, &file.name, &file.fields.field);
        }
        places
    }
}

/// Returns the top-level networks or volumes that any service uses, and warns about the others.
fn used<'a>(
    model: &Fields<'a>,
    key: &str,
    known: &[&str],
) -> impl Iterator<Item = (&'a str, Fields<'a>)> {
    let services = model.get("services").and_then(|all| all.node.map());
    let services = services.into_iter().flat_map(BTreeMap::values);
    let names: BTreeSet<&str> = services
        .flat_map(|service| named_in(service, key))
        .collect();
    let section = model.get(key).map(|field| field.entries());
    let entries = section.unwrap_or_default().into_iter();
    entries.filter_map(move |(short, field)| {
        let fields = field.map(known);
        let is_used = names.contains(short) || (key, short) == ("networks", DEFAULT);
        if !is_used {
            field.ignore("no service uses it");
        }
        is_used.then_some((short, fields))
    })
}

/// Returns the names of the top-level objects that a service refers to under `key`.
pub fn named_in<'a>(service: &'a Node, key: &str) -> Vec<&'a str> {
    let name = |item: &'a Node| match item.text() {
        Some(text) => text.split(':').next(),
        None => item.map()?.get("source")?.text(),
    };
    match service.map().and_then(|map| Some(&map.get(key)?.value)) {
        Some(Value::List(items)) => items.iter().filter_map(name).collect(),
        Some(Value::Map(map)) => map.keys().map(String::as_str).collect(),
        _ => Vec::new(),
    }
}

/// Adds the stack's namespace label to an object's labels.
pub fn with_stack(
    context: &Context<'_>,
    mut labels: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    labels.insert(STACK_LABEL.to_owned(), context.stack.to_owned());
    labels
}

/// Returns an object's name in the cluster, and whether the object is external.
fn naming(short: &str, fields: &Fields<'_>) -> (String, bool) {
    let external = fields.get("external");
    let old_form = external.as_ref().filter(|field| field.is_map());
    let old_name = old_form.map(|field| field.open_map(&["name"]).text("name"));
    let is_external =
        old_form.is_some() || external.is_some_and(|field| field.boolean().unwrap_or_default());
    let name = Some(fields.text("name")).filter(|name| !name.is_empty());
    let name = name.or(old_name.filter(|name| !name.is_empty()));
    if is_external {
        for (key, field) in fields.given() {
            if !matches!(key, "external" | "internal" | "name") {
                field.ignore("an external object is used as it exists");
            }
        }
    }
    let stack = fields.field.context.stack;
    let name = name.unwrap_or_else(|| {
        if is_external {
            short.to_owned()
        } else {
            format!("{stack}_{short}")
        }
    });
    (name, is_external)
}

fn check_name(field: &Field<'_>, name: &str, is_good: bool, rule: &str) {
    if !is_good {
        field.problem(format!(
            "the name must consist of {rule} (the full name is {name:?})"
        ));
    }
}

const NAME_RULE: &str = "letters, digits, - and _ only, at most 63 characters";

fn overlay(context: &Context<'_>, name: &str) -> NetworkSpec {
    NetworkSpec {
        annotations: Some(Annotations {
            name: name.to_owned(),
            labels: with_stack(context, BTreeMap::new()),
        }),
        driver: "overlay".to_owned(),
        ..NetworkSpec::default()
    }
}

fn network(short: &str, fields: &Fields<'_>) -> Network {
    let field = &fields.field;
    let (name, is_external) = naming(short, fields);
    if !is_external && PREDEFINED.contains(&name.as_str()) {
        field.problem(format!(
            "the predefined network {name} cannot be created: choose another name, or add `external: true`"
        ));
    }
    if is_external {
        let missing = field.place(format!(
            "the external network {name} does not exist: create it first with `swarm network create {name}`"
        ));
        network_options::check_external(fields);
        let internal = fields
            .get("internal")
            .filter(|it| it.boolean() == Some(true));
        let not_internal = internal.map(|field| field.place(format!(
            "the external network {name} is not internal: create it again with `swarm network create --internal {name}`, or remove this key"
        )));
        return Network {
            name,
            spec: Err(ExternalNetwork {
                missing,
                not_internal,
            }),
        };
    }
    check_name(field, &name, is_service_name(&name), NAME_RULE);
    let spec = NetworkSpec {
        annotations: Some(Annotations {
            name: name.clone(),
            labels: with_stack(field.context, fields.labels("labels")),
        }),
        ..network_options::spec(fields)
    };
    Network {
        name,
        spec: Ok(spec),
    }
}

fn volume(short: &str, fields: &Fields<'_>) -> Volume {
    let field = &fields.field;
    let (name, is_external) = naming(short, fields);
    // A name that contains a Go template is expanded per task, so it cannot be validated here.
    let plain = !template::is_plain(&name) || is_container_name(&name);
    check_name(field, &name, plain, "letters, digits, -, _ and . only");
    if is_external {
        return Volume {
            name,
            ..Volume::default()
        };
    }
    let options = fields.labels("driver_opts");
    if let Some(device) = options.get("device").filter(|it| it.starts_with('.')) {
        field.warn(format!(
            "the device {device} is not copied to the nodes, which need an absolute path of their own: send a file with `configs`, or remove `driver_opts` for an ordinary named volume"
        ));
    }
    let given = fields.non_empty("driver");
    let driver = match given.as_ref().and_then(|driver| driver.text()) {
        None | Some("local" | "default") if options.is_empty() => "",
        None | Some("local" | "default") => "local",
        Some(plugin) => plugin,
    };
    if let Some(given) = given.as_ref().filter(|_| !driver.is_empty())
        && !swarm_proto::volume_record::is_plugin_name(driver)
    {
        given.invalid("must be local or the name of a volume plugin's socket, without `.sock`");
    }
    Volume {
        name,
        driver: driver.to_owned(),
        options,
        labels: Some(with_stack(field.context, fields.labels("labels"))),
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
    if !is_external {
        check_file(&name, &fields);
    }
    File {
        name,
        kind,
        is_external,
        fields,
    }
}

/// Checks the name and the source of a secret or config that the stack creates.
fn check_file(name: &str, fields: &Fields<'_>) {
    let field = &fields.field;
    let is_good = is_file_name(name);
    let rule = "letters, digits, -, _ and . only, at most 64 characters";
    check_name(field, name, is_good, rule);
    if let Some(driver) = fields.non_empty("driver") {
        driver.problem("secret and config drivers are not supported: use `file` or `environment`");
        return;
    }
    if let Some(options) = fields.get("driver_opts") {
        options.ignore("there is no `driver`");
    }
    let sources = ["content", "environment", "file"];
    let mut sources = sources.iter().filter_map(|source| fields.get(source));
    match (sources.next(), sources.next()) {
        (None, _) if field.node.is_null() || field.is_map() => {
            field.problem("must have a source, e.g. file: ./password.txt, or external: true");
        }
        (Some(_), Some(second)) => {
            second.problem("only one of file, environment and content can be given");
        }
        _ => {}
    }
}

impl File<'_> {
    /// Builds the spec of the secret or config; `None` if it is external or cannot be read.
    pub fn spec(&self) -> Option<FileSpec> {
        if self.is_external {
            return None;
        }
        let context = self.fields.field.context;
        let (field, data) = self.data()?;
        let limit = match self.kind {
            ObjectKind::Secret => SECRET_MAX,
            _ => CONFIG_MAX,
        };
        if data.is_empty() || data.len() >= limit {
            field.problem(format!(
                "the content must be 1 to {} bytes long (actual size: {})",
                limit - 1,
                data.len()
            ));
        }
        let template = self
            .fields
            .keyword("template_driver", &[("golang", "golang")]);
        Some(FileSpec {
            annotations: Some(Annotations {
                name: self.name.clone(),
                labels: with_stack(context, self.fields.labels("labels")),
            }),
            data: data.into(),
            template_driver: template.unwrap_or_default().to_owned(),
        })
    }

    fn data(&self) -> Option<(Field<'_>, Vec<u8>)> {
        let context = self.fields.field.context;
        if let Some(content) = self.fields.get("content") {
            let data = content.text()?.into();
            return Some((content, data));
        }
        if let Some(variable) = self.fields.get("environment") {
            let scope = context.scope_of(variable.node.location);
            let name = variable.text()?;
            if let Some(incomplete) = context.incomplete_variable(scope, name) {
                variable.problem(format!(
                    "{incomplete}: set that variable, or give it a default, as in ${{NAME:-VALUE}}"
                ));
            }
            let value = context.variable(scope, name);
            if value.is_none() {
                variable.invalid("must name a variable that is set");
            }
            let value = context.counted(variable.node.location, value?)?;
            return Some((variable, value.into()));
        }
        let file = self.fields.get("file")?;
        let data = file.read_file(file.text()?)?;
        Some((file, data))
    }
}
