//! Converts a service's `build` into the arguments of `docker build`.

use std::path::{Path, PathBuf};

use super::context::{Problem, clean};
use super::fields::{Field, Fields};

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

/// How to build the image of a service.
#[derive(Clone, Debug, PartialEq)]
pub struct Build {
    /// The name to give the image.
    pub image: String,
    /// Whether `image` is written in the file, and so may also be in a registry.
    pub is_named: bool,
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
}

/// Whether a context is a path, and not a URL or the address of a Git repository.
pub fn is_path(context: &str) -> bool {
    !context.contains("://") && !context.starts_with("git@")
}

/// Returns the `build` key of a service, if it is set.
pub fn given<'a>(service: &Fields<'a>) -> Option<Field<'a>> {
    service.get("build").filter(|it| !it.is_empty_or_false())
}

/// Converts the `build` key of a service whose image is `image`.
pub fn build(service: &Fields<'_>, image: &str) -> Option<Build> {
    let field = given(service)?;
    let fields = field.unchecked();
    let context = match field.is_map() {
        true => fields.get("context"),
        false => Some(field.clone()),
    };
    let context = match &context {
        Some(context) => resolved(context, context.text()?)?,
        None => resolved(&field, ".")?,
    };
    let mut flags = flags(&fields);
    if let Some(file) = fields.non_empty("dockerfile").and_then(|it| it.text()) {
        let file = match is_path(&context) {
            true => clean(&Path::new(&context).join(file)),
            false => PathBuf::from(file),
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
        image: image.to_owned(),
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
                let scope = field.context.scope_of(field.node.location);
                let inherited = || {
                    let value = field.context.variable(scope, &pair.name)?;
                    field.context.counted(field.node.location, value)
                };
                flags.push(
                    match pair.value.or_else(|| inherited().filter(|_| key == "args")) {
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
                let context = resolved(&pair.field, &pair.value?)?;
                Some(format!("--build-context={}={context}", pair.name))
            }));
        } else if !OTHERS.contains(&key) {
            field.ignore("to use it, build the image yourself and run `swarm image push`");
        }
    }
    flags
}
