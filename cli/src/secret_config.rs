//! `swarm secret …` and `swarm config …`, which share their subcommands.

use std::fs::File;
use std::io::Read as _;

use swarm_docker_api::swarm::file;
use swarm_flag_values::key_values;
use swarm_proto::v1::{
    Annotations, Config, CreateFileRequest, FileSpec, GetFileRequest, ListFilesRequest,
    ListServicesRequest, Meta, ObjectKind, RemoveFileRequest, Secret, Service, UpdateFileRequest,
};
use tonic::{Code, Status};

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};
use crate::filter::ParsedFilters;
use crate::output;
use crate::output::fit::Step;
use crate::output::human;
use crate::output::list::{self, Columns, Format, Row};
use crate::pretty::Pretty;

const COLUMNS: Columns = &[
    ("ID", "ID"),
    ("Name", "NAME"),
    ("CreatedAt", "CREATED"),
    ("UpdatedAt", "UPDATED"),
];
const NARROWING: &[Step] = &[Step::Below("ID")];

/// Maximum number of bytes read from a file. This is above the managers' size limit, so a file that
/// is truncated here is rejected rather than stored.
const SIZE_MAX: u64 = 1 << 20;

/// The subcommands of `secret` and `config`.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Create(Create),
    Inspect(Inspect),
    #[command(alias = "list")]
    Ls(Ls),
    #[command(alias = "remove")]
    Rm(Rm),
    Update(Update),
}

/// Create a secret or config from a file or STDIN
#[derive(clap::Args, Debug)]
pub struct Create {
    /// Set labels ("key=value")
    #[arg(short, long)]
    label: Vec<String>,
    /// Template driver ("golang" expands placeholders for each task)
    #[arg(long)]
    template_driver: Option<String>,
    /// Name of the secret or config
    name: String,
    /// File with the content; "-" or omitted for STDIN
    file: Option<String>,
}

/// Display detailed information on one or more secrets or configs
#[derive(clap::Args, Debug)]
pub struct Inspect {
    /// Format output using a Go template
    #[arg(short, long)]
    format: Option<String>,
    /// Print the information in a human friendly format
    #[arg(long)]
    pretty: bool,
    /// Names or IDs
    #[arg(required = true, value_name = "NAME")]
    files: Vec<String>,
}

/// List secrets or configs
#[derive(clap::Args, Debug)]
pub struct Ls {
    /// Filter output based on conditions provided
    #[arg(short, long)]
    filter: Vec<String>,
    #[command(flatten)]
    format: Format,
}

/// Remove one or more secrets or configs
#[derive(clap::Args, Debug)]
pub struct Rm {
    /// Names or IDs
    #[arg(required = true, value_name = "NAME")]
    files: Vec<String>,
}

/// Update a secret or config, and start a rolling update of the services that use it
#[derive(clap::Args, Debug)]
pub struct Update {
    /// Add or update a label
    #[arg(long)]
    label_add: Vec<String>,
    /// Remove a label by its key
    #[arg(long)]
    label_rm: Vec<String>,
    /// Template driver for the new content ("" for none; default unchanged)
    #[arg(long)]
    template_driver: Option<String>,
    /// Name or ID
    name: String,
    /// File with the new content, or "-" for STDIN; if omitted, only labels change
    file: Option<String>,
}

/// The fields that secrets and configs have in common.
struct SecretOrConfig {
    id: String,
    meta: Option<Meta>,
    spec: FileSpec,
}

macro_rules! found {
    ($($Kind:ident),*) => {$(
        impl From<$Kind> for SecretOrConfig {
            fn from(found: $Kind) -> Self {
                Self {
                    id: found.id,
                    meta: found.meta,
                    spec: found.spec.unwrap_or_default(),
                }
            }
        }
    )*};
}

found!(Secret, Config);

/// Calls the secret or the config variant of an RPC, depending on the kind.
macro_rules! call_for_kind {
    ($daemon:expr, $kind:expr, $secret:ident, $config:ident, $request:expr) => {{
        let mut control = $daemon.control();
        match $kind {
            ObjectKind::Secret => control
                .$secret($request)
                .await
                .map(|one| output::warned(one).into()),
            _ => control
                .$config($request)
                .await
                .map(|one| output::warned(one).into()),
        }
    }};
}

/// Runs the subcommand on secrets or on configs.
pub async fn run(command: Command, kind: ObjectKind, daemon: &Daemon) -> Result {
    match command {
        Command::Create(flags) => create(flags, kind, daemon).await,
        Command::Inspect(flags) => inspect(flags, kind, daemon).await,
        Command::Ls(flags) => ls(flags, kind, daemon).await,
        Command::Rm(flags) => rm(flags, kind, daemon).await,
        Command::Update(flags) => change(flags, kind, daemon).await,
    }
}

fn read(file: &str, kind: ObjectKind) -> Result<Vec<u8>> {
    let failed = |error: std::io::Error| {
        let name = match kind {
            ObjectKind::Secret => swarm_flag_values::secret_file_name(file.as_ref()),
            _ => file.to_owned(),
        };
        format!("could not read {} data from {name}: {error}", kind.word())
    };
    let mut data = Vec::new();
    match file {
        "-" => std::io::stdin()
            .lock()
            .take(SIZE_MAX)
            .read_to_end(&mut data),
        path => File::open(path).and_then(|file| file.take(SIZE_MAX).read_to_end(&mut data)),
    }
    .map_err(failed)?;
    if data.is_empty() {
        return Err(format!("error reading from {file}: data is empty").into());
    }
    Ok(data)
}

async fn create(flags: Create, kind: ObjectKind, daemon: &Daemon) -> Result {
    let spec = FileSpec {
        annotations: Some(Annotations {
            name: flags.name,
            labels: key_values(&flags.label)?,
        }),
        data: read(flags.file.as_deref().unwrap_or("-"), kind)?.into(),
        template_driver: flags.template_driver.unwrap_or_default(),
    };
    let request = CreateFileRequest { spec: Some(spec) };
    let made: SecretOrConfig = call_for_kind!(daemon, kind, create_secret, create_config, request)?;
    output::line(&made.id)
}

async fn find(
    daemon: &Daemon,
    kind: ObjectKind,
    name: &str,
) -> std::result::Result<SecretOrConfig, Status> {
    let request = GetFileRequest {
        r#ref: name.to_owned(),
    };
    call_for_kind!(daemon, kind, get_secret, get_config, request)
}

async fn change(flags: Update, kind: ObjectKind, daemon: &Daemon) -> Result {
    let old = find(daemon, kind, &flags.name).await?;
    let mut labels = old.spec.annotations.unwrap_or_default().labels;
    for key in flags
        .label_rm
        .iter()
        .filter(|key| labels.remove(*key).is_none())
    {
        output::warn(&format!(
            "WARNING: --label-rm {key} matches nothing: {} {} has no such label",
            kind.word(),
            flags.name
        ));
    }
    labels.extend(key_values(&flags.label_add)?);
    let data = match &flags.file {
        Some(file) => read(file, kind)?,
        None if flags.label_add.is_empty() && flags.label_rm.is_empty() => {
            let message = format!(
                "nothing to change: specify a file, as in `swarm {0} update {1} new.txt`, or \"-\" for standard input",
                kind.word(),
                flags.name
            );
            return Err(message.into());
        }
        None => Vec::new(),
    };
    let request = UpdateFileRequest {
        r#ref: old.id,
        version: 0,
        spec: Some(FileSpec {
            annotations: Some(Annotations {
                name: String::new(),
                labels,
            }),
            data: data.into(),
            template_driver: flags.template_driver.unwrap_or(old.spec.template_driver),
        }),
        labels_only: false,
    };
    let has_data = flags.file.is_some();
    let found: SecretOrConfig =
        call_for_kind!(daemon, kind, update_secret, update_config, request)?;
    output::line(&flags.name)?;
    if has_data {
        let services = daemon.services(ListServicesRequest::default()).await?;
        let users = services.iter().filter(|one| uses(one, kind, &found.id));
        let users: Vec<_> = users.map(|one| one.name()).collect();
        if !users.is_empty() {
            output::warn(&format!("started a rolling update of {}", users.join(", ")));
        }
    }
    Ok(())
}

/// Returns whether the service's tasks are replaced when this secret or config gets new content.
fn uses(service: &Service, kind: ObjectKind, id: &str) -> bool {
    let spec = service.spec.as_ref().filter(|spec| !spec.is_job());
    let container = spec.and_then(|spec| spec.container());
    container.is_some_and(|container| {
        let files = match kind {
            ObjectKind::Secret => &container.secrets,
            _ => &container.configs,
        };
        files.iter().any(|file| file.id == id)
    })
}

async fn rm(flags: Rm, kind: ObjectKind, daemon: &Daemon) -> Result {
    list::each(&flags.files, async |name| {
        let request = RemoveFileRequest { r#ref: name.into() };
        let mut control = daemon.control();
        let removed = match kind {
            ObjectKind::Secret => control.remove_secret(request).await.map(drop),
            _ => control.remove_config(request).await.map(drop),
        };
        removed.map_err(Failure::from)
    })
    .await
}

async fn ls(flags: Ls, kind: ObjectKind, daemon: &Daemon) -> Result {
    let given = ParsedFilters::parse(&flags.filter, &["id", "label", "name"])?;
    let request = ListFilesRequest {
        filters: Some(given.common()),
        ..ListFilesRequest::default()
    };
    let found: Vec<SecretOrConfig> = match kind {
        ObjectKind::Secret => {
            let all = daemon.secrets(request).await?.into_iter();
            all.map(SecretOrConfig::from).collect()
        }
        _ => {
            let all = daemon.configs(request).await?.into_iter();
            all.map(SecretOrConfig::from).collect()
        }
    };
    let now = human::now();
    let rows = found.into_iter().map(|SecretOrConfig { id, meta, spec }| {
        let annotations = spec.annotations.unwrap_or_default();
        let meta = meta.unwrap_or_default();
        Row::new([
            ("ID", id),
            ("Name", annotations.name),
            ("CreatedAt", human::ago(meta.created_at.as_ref(), now)),
            ("UpdatedAt", human::ago(meta.updated_at.as_ref(), now)),
        ])
        .with_labels(annotations.labels)
    });
    list::show_fitted(&flags.format, COLUMNS, NARROWING, &rows.collect::<Vec<_>>())
}

async fn inspect(flags: Inspect, kind: ObjectKind, daemon: &Daemon) -> Result {
    if flags.pretty && flags.format.is_some() {
        return Err("--format is incompatible with human friendly format".into());
    }
    let (mut found, mut missing): (Vec<SecretOrConfig>, _) = (Vec::new(), Vec::new());
    for name in &flags.files {
        match find(daemon, kind, name).await {
            Ok(one) => found.push(one),
            Err(status) if status.code() == Code::NotFound => {
                missing.push(Failure::from(status));
            }
            Err(status) => return Err(status.into()),
        }
    }
    if flags.pretty {
        output::print(&output::Text::paragraphs(found.iter().map(pretty)))?;
        return list::finish(&missing);
    }
    let shown: Vec<_> = found
        .iter()
        .map(|one| file::File::new(&one.id, one.meta.as_ref(), Some(&one.spec)))
        .collect();
    list::inspected(flags.format.as_deref(), &shown, &missing)
}

fn pretty(found: &SecretOrConfig) -> output::Text {
    let annotations = found.spec.annotations.clone().unwrap_or_default();
    let meta = found.meta.unwrap_or_default();
    let mut out = Pretty::new();
    out.put("ID", &found.id);
    out.put("Name", &annotations.name);
    out.labels("Labels", &annotations.labels);
    out.put("Created at", &human::rfc3339(meta.created_at.as_ref()));
    out.put("Updated at", &human::rfc3339(meta.updated_at.as_ref()));
    let mut text = out.done();
    if !found.spec.data.is_empty() {
        let data = String::from_utf8_lossy(&found.spec.data);
        text.append(&output::Text::document(&format!("Data:\n{data}\n")));
    }
    text
}
