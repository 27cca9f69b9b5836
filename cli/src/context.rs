//! `swarm context …`

use serde_json::json;

use crate::contexts::{Context, Contexts, DEFAULT, NAME_MAX, is_allowed_in_name};
use crate::engine::Target;
use crate::failure::Result;
use crate::output::fit::Step;
use crate::output::list::{self, Columns, Format, Row};
use crate::output::{self, JsonFlag};
use crate::ssh::Destination;

const COLUMNS: Columns = &[("Name", "NAME"), ("Host", "HOST")];

/// The context commands.
#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Create or replace a context; a tcp:// address also needs --cert-path
    Create {
        /// Name of the context
        #[arg(value_name = "CONTEXT")]
        context_name: String,
        /// Address of a manager ("ssh://USER@HOST" or "tcp://HOST:2376")
        address: String,
    },
    /// List contexts
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Remove one or more contexts
    #[command(alias = "remove")]
    Rm {
        /// Names of contexts
        #[arg(required = true, value_name = "CONTEXT")]
        context_names: Vec<String>,
    },
    /// Print the name of the current context
    Show {
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Set the current context ("default" is the swarmd of this machine)
    Use {
        /// Name of the context
        #[arg(value_name = "CONTEXT")]
        context_name: String,
    },
}

/// Runs the subcommand. `target` has the global options as they were given.
pub fn run(command: Command, target: &Target) -> Result {
    let mut all = Contexts::load()?;
    let active = target.context.clone().unwrap_or_else(|| all.active());
    match command {
        Command::Create {
            context_name,
            address,
        } => {
            check_name(&context_name)?;
            all.contexts
                .insert(context_name.clone(), context(address, target)?);
            all.save()?;
            output::line(&context_name)
        }
        Command::Ls { format } => ls(&all, &active, &format, target),
        Command::Rm { context_names } => {
            for name in &context_names {
                all.get(name)?
                    .ok_or("the context \"default\" cannot be removed")?;
            }
            all.contexts.retain(|name, _| !context_names.contains(name));
            all.current.take_if(|name| context_names.contains(name));
            all.save()?;
            output::lines(context_names)
        }
        Command::Show { json } if json.is_set() => output::json(&json!({ "Name": active })),
        Command::Show { .. } => output::line(&active),
        Command::Use { context_name } => {
            all.get(&context_name)?;
            // "default" is stored too, so that `node add` knows that the user has chosen it.
            all.current = Some(context_name.clone());
            all.save()?;
            if all.active() != context_name || target.is_explicit() {
                output::warn(
                    "WARNING: SWARM_CONTEXT, SWARM_HOST or SWARM_SOCKET is set, and overrides the current context",
                );
            }
            output::line(&context_name)
        }
    }
}

fn check_name(name: &str) -> Result {
    if name == DEFAULT {
        return Err("\"default\" is a reserved context name".into());
    }
    if (1..=NAME_MAX).contains(&name.len()) && name.chars().all(is_allowed_in_name) {
        Ok(())
    } else {
        Err(format!(
            "invalid context name {name:?}: expected at most {NAME_MAX} letters, digits, -, _ or ."
        )
        .into())
    }
}

fn context(host: String, target: &Target) -> Result<Context> {
    let cert_path = if host.starts_with(Destination::SCHEME) {
        host.parse::<Destination>()?;
        None
    } else if host.starts_with("tcp://") {
        let dir = target.cert_path.as_ref();
        let dir = dir.ok_or(
            "a tcp:// address requires --cert-path, a directory written by `swarm cert create`",
        )?;
        Some(
            dir.canonicalize()
                .map_err(|error| format!("open {}: {error}", dir.display()))?,
        )
    } else {
        return Err(format!(
            "invalid address {:?}: expected ssh://USER@HOST or tcp://HOST:2376",
            swarm_text::secrets::mask_address(&host)
        )
        .into());
    };
    Ok(Context {
        host,
        cert_path,
        ..Context::default()
    })
}

fn ls(all: &Contexts, active: &str, format: &Format, target: &Target) -> Result {
    let local = (DEFAULT, vec![format!("unix://{}", target.socket.display())]);
    let named = all
        .contexts
        .iter()
        .map(|(name, it)| (name.as_str(), it.hosts()));
    let contexts = [local].into_iter().chain(named);
    if format.quiet {
        return output::lines(contexts.map(|(name, _)| name));
    }
    let rows = contexts.map(|(name, hosts)| {
        let mark = if name == active { " *" } else { "" };
        Row::new([("Name", name.to_owned()), ("Host", hosts[0].clone())])
            .with("Hosts", json!(hosts))
            .displayed_as("Host", hosts.join(", "))
            .with("Current", json!(name == active))
            .displayed_as("Name", format!("{name}{mark}"))
    });
    list::show_fitted(
        format,
        COLUMNS,
        &[Step::Below("Host")],
        &rows.collect::<Vec<_>>(),
    )
}
