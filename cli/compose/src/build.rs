//! Converts a service's `build` into the arguments of `docker build`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};

use swarm_proto::image::ImageRef;

use super::context::{Problem, clean};
use super::fields::{Field, Fields, Pair};

/// Keys that are lists or maps of pairs, each with the flag for one pair.
const PAIRS: [(&str, &str); 3] = [
    ("args", "--build-arg"),
    ("labels", "--label"),
    ("ssh", "--ssh"),
];
/// Keys that have one value or a list of values, each with its flag.
const VALUES: [(&str, &str); 6] = [
    ("cache_from", "--cache-from"),
    ("cache_to", "--cache-to"),
    ("network", "--network"),
    ("shm_size", "--shm-size"),
    ("tags", "--tag"),
    ("target", "--target"),
];
const SWITCHES: [(&str, &str); 2] = [("no_cache", "--no-cache"), ("pull", "--pull")];
/// Keys that are read one by one.
const OTHERS: [&str; 5] = [
    "additional_contexts",
    "context",
    "dockerfile",
    "dockerfile_inline",
    "platforms",
];
/// The prefix of an additional context that is the image of another service.
const SERVICE: &str = "service:";

/// How to build the image of a service.
#[derive(Clone, Debug, PartialEq)]
pub struct Build {
    /// The name to give the image.
    pub image: String,
    /// Whether `image` is written in the file, and so may also be in a registry.
    pub is_named: bool,
    /// Whether the service is enabled. If not, only other builds use the image.
    pub is_deployed: bool,
    /// The full names of the services whose images are additional contexts.
    pub bases: Vec<String>,
    /// An absolute path or a URL.
    pub context: String,
    /// The flags of `docker build`, except for the name and the platform.
    pub flags: Vec<String>,
    /// The text of `dockerfile_inline`.
    pub dockerfile: Option<String>,
    /// The platform that the file asks for, such as "linux/arm64".
    pub platform: Option<String>,
    /// Where `build` is written.
    pub place: Problem,
}

impl Build {
    /// Returns the directory of the context, unless that is a URL.
    pub fn directory(&self) -> Option<&Path> {
        Some(Path::new(&self.context)).filter(|path| path.is_absolute())
    }

    /// Returns the path of the Dockerfile, unless the context is a URL.
    pub fn dockerfile_path(&self) -> Option<PathBuf> {
        let file = self.flags.iter().find_map(|it| it.strip_prefix("--file="));
        Some(self.directory()?.join(file.unwrap_or("Dockerfile")))
    }
}

/// Whether a context is a path, and not a URL or the address of a Git repository.
pub fn is_path(context: &str) -> bool {
    !context.contains("://") && !context.starts_with("git@")
}

/// Returns the `build` key of a service, if it is set.
fn given<'a>(service: &Fields<'a>) -> Option<Field<'a>> {
    service.get("build").filter(|it| !it.is_empty_or_false())
}

/// Returns the image of the service `name`. One that is built is named after it by default.
pub fn image(fields: &Fields<'_>, name: &str) -> String {
    let Some(image) = fields.get("image") else {
        let default = format!("{}:latest", name.to_ascii_lowercase());
        if given(fields).is_none() || ImageRef::parse(&default).is_err() {
            let message = "a service must have an image, e.g. image: nginx:1";
            fields.field.problem(message);
        }
        return default;
    };
    let text = image.text().unwrap_or_default().to_owned();
    if image.node.text().is_some() && ImageRef::parse(&text).is_err() {
        image.invalid("must be an image reference, e.g. nginx:1");
    }
    text
}

/// Returns the `additional_contexts` that are images of services, each with that service's name.
pub fn service_contexts<'a>(service: &Fields<'a>) -> Vec<(String, Pair<'a>)> {
    let contexts = given(service).and_then(|it| it.unchecked().get("additional_contexts"));
    let pairs = contexts.map(|it| it.pairs()).unwrap_or_default();
    let named = pairs.into_iter().filter_map(|pair| {
        let name = pair.value.as_deref()?.strip_prefix(SERVICE)?.to_owned();
        Some((name, pair))
    });
    named.collect()
}

/// Converts the builds of the `enabled` services, and of the `inactive` ones that those use as
/// contexts. Returns them by the full name of their service.
pub fn builds<'a>(
    stack: &str,
    enabled: &BTreeMap<String, Fields<'a>>,
    inactive: &BTreeMap<String, Fields<'a>>,
) -> BTreeMap<String, Build> {
    let full = |name: &str| format!("{stack}_{name}");
    let (mut builds, mut pending) = (BTreeMap::new(), Vec::from_iter(enabled));
    while let Some((name, service)) = pending.pop() {
        let Entry::Vacant(entry) = builds.entry(full(name)) else {
            continue;
        };
        let Some(mut build) = build(service, &full(name), enabled.contains_key(name)) else {
            continue;
        };
        for (base, pair) in service_contexts(service) {
            let Some(found) = enabled
                .get_key_value(&base)
                .or(inactive.get_key_value(&base))
            else {
                pair.field
                    .problem(format!("there is no service {base:?} in this stack"));
                continue;
            };
            let image = image(found.1, &full(&base));
            build.flags.push(format!(
                "--build-context={}=docker-image://{image}",
                pair.name
            ));
            build.bases.push(full(&base));
            pending.push(found);
        }
        entry.insert(build);
    }
    builds
}

/// Converts the `build` key of the service `name`, except for its `service:` contexts.
fn build(service: &Fields<'_>, name: &str, is_deployed: bool) -> Option<Build> {
    let field = given(service)?;
    let fields = field.unchecked();
    let context = if field.is_map() {
        fields.get("context")
    } else {
        Some(field.clone())
    };
    let context = match &context {
        Some(context) => resolved(context, context.text()?)?,
        None => resolved(&field, ".")?,
    };
    let mut flags = flags(&fields);
    if let Some(file) = fields.non_empty("dockerfile").and_then(|it| it.text()) {
        let file = if is_path(&context) {
            clean(&Path::new(&context).join(file))
        } else {
            PathBuf::from(file)
        };
        flags.push(format!("--file={}", file.display()));
    }
    let platforms = fields.texts("platforms");
    if let Some(field) = fields.get("platforms").filter(|_| platforms.len() > 1) {
        field.ignore("a pushed image has one platform; for several, use a registry and --no-build");
    }
    let only = <[String; 1]>::try_from(platforms).ok();
    let platform = Some(service.text("platform")).filter(|it| !it.is_empty());
    Some(Build {
        image: image(service, name),
        is_deployed,
        bases: Vec::new(),
        is_named: service.get("image").is_some(),
        context,
        flags,
        dockerfile: Some(fields.text("dockerfile_inline")).filter(|it| !it.is_empty()),
        platform: platform.or(only.map(|[platform]| platform)),
        place: field.place(""),
    })
}

fn resolved(field: &Field<'_>, context: &str) -> Option<String> {
    if !is_path(context) {
        return Some(context.to_owned());
    }
    let path = field.context.path(field.node.location, context);
    let path = path.map_err(|message| field.problem(message)).ok()?;
    Some(path.display().to_string())
}

fn flags(build: &Fields<'_>) -> Vec<String> {
    let mut flags = Vec::new();
    for (key, field) in build.given() {
        let flag = |table: &[(&str, &'static str)]| Some(table.iter().find(|it| it.0 == key)?.1);
        if let Some(flag) = flag(&PAIRS) {
            for pair in field.pairs() {
                // An argument without a value takes it from the variables.
                let inherited = || {
                    let value =
                        field
                            .context
                            .inherit(field.node.location, &field.key, &pair.name)?;
                    field.context.counted(field.node.location, value)
                };
                flags.push(
                    match pair
                        .value
                        .or_else(|| (key == "args").then(inherited).flatten())
                    {
                        Some(value) => format!("{flag}={}={value}", pair.name),
                        None => format!("{flag}={}", pair.name),
                    },
                );
            }
        } else if let Some(flag) = flag(&VALUES) {
            let values = field.one_or_more();
            flags.extend(
                values
                    .iter()
                    .filter_map(|it| Some(format!("{flag}={}", it.text()?))),
            );
        } else if let Some(flag) = flag(&SWITCHES) {
            flags.extend((field.boolean() == Some(true)).then(|| flag.to_owned()));
        } else if key == "additional_contexts" {
            flags.extend(field.pairs().into_iter().filter_map(|pair| {
                let context = pair.value.filter(|it| !it.starts_with(SERVICE))?;
                let context = resolved(&pair.field, &context)?;
                Some(format!("--build-context={}={context}", pair.name))
            }));
        } else if !OTHERS.contains(&key) {
            field.ignore("to use it, build the image yourself and run `swarm image push`");
        }
    }
    flags
}
