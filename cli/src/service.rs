//! `swarm service …`

pub mod autoscale;
mod common;
pub(crate) mod create;
mod files;
pub(crate) mod flags;
mod history;
pub(crate) mod host;
mod host_flags;
pub(crate) mod image;
mod inspect;
pub(crate) mod logs;
pub(crate) mod ls;
pub(crate) mod progress;
mod ps;
mod rm;
mod rollback;
mod run;
mod runs;
pub(crate) mod scale;
pub(crate) mod spec;
mod unmatched;
pub(crate) mod update;

use swarm_proto::v1::{GetServiceRequest, Service, ServiceSpec, UpdateServiceRequest};
use tonic::Code;

use crate::daemon::Daemon;
use crate::engine::Target;
use crate::failure::{Failure, Result};
use crate::output;

/// Manage services
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    #[command(arg = Target::short_host_flag())]
    Create(Box<create::Create>),
    History(history::History),
    Inspect(inspect::Inspect),
    Logs(logs::Logs),
    #[command(alias = "list")]
    Ls(ls::Ls),
    Ps(ps::Ps),
    #[command(alias = "remove")]
    Rm(rm::Rm),
    Rollback(rollback::Rollback),
    Run(run::Run),
    Runs(runs::Runs),
    Scale(scale::Scale),
    Update(Box<update::Update>),
}

/// Runs the subcommand.
pub async fn run(command: Command, daemon: &Daemon) -> Result {
    match command {
        Command::Create(flags) => create::run(*flags, daemon).await,
        Command::History(flags) => history::run(flags, daemon).await,
        Command::Inspect(flags) => inspect::run(flags, daemon).await,
        Command::Logs(flags) => logs::run(flags, daemon).await,
        Command::Ls(flags) => ls::run(flags, daemon).await,
        Command::Ps(flags) => ps::run(flags, daemon).await,
        Command::Rm(flags) => rm::run(flags, daemon).await,
        Command::Rollback(flags) => rollback::run(flags, daemon).await,
        Command::Run(flags) => run::run(flags, daemon).await,
        Command::Runs(flags) => runs::run(flags, daemon).await,
        Command::Scale(flags) => scale::run(flags, daemon).await,
        Command::Update(flags) => update::run(*flags, daemon).await,
    }
}

/// Maximum number of attempts when an update conflicts with a concurrent change.
const ATTEMPTS: u32 = 5;

pub(crate) async fn get(daemon: &Daemon, reference: &str) -> Result<Service> {
    let request = GetServiceRequest {
        r#ref: reference.to_owned(),
    };
    Ok(daemon.control().get_service(request).await?.into_inner())
}

/// Returns the services that exist, and a failure for each one that does not.
async fn get_all(daemon: &Daemon, references: &[String]) -> Result<(Vec<Service>, Vec<Failure>)> {
    let (mut found, mut missing) = (Vec::new(), Vec::new());
    for reference in references {
        match get(daemon, reference).await {
            Err(failure) if failure.has_code(Code::NotFound) => {
                missing.push(Failure::Missing(format!("no such service: {reference}")));
            }
            service => found.push(service?),
        }
    }
    Ok((found, missing))
}

/// Updates a service's spec by read-modify-write, retrying on a version conflict.
async fn change(
    daemon: &Daemon,
    reference: &str,
    new: impl Fn(&Service) -> std::result::Result<ServiceSpec, String>,
) -> Result<Service> {
    let mut attempt = 1;
    loop {
        let service = get(daemon, reference).await?;
        let spec = new(&service)?;
        let request = UpdateServiceRequest {
            replace_route_options: true,
            service_id: service.id.clone(),
            version: service.version(),
            spec: Some(spec),
        };
        match daemon.control().update_service(request).await {
            Ok(updated) => return Ok(output::warned(updated)),
            Err(status) if status.code() == Code::Aborted && attempt < ATTEMPTS => attempt += 1,
            Err(status) => return Err(status.into()),
        }
    }
}
