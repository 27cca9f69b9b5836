//! `swarm version`

use serde_json::{Value, json};
use swarm_docker_api::engine::system;

use crate::engine::{ApiRequest, Engine};
use crate::failure::Result;
use crate::output::template::Template;
use crate::output::{self, Text};

/// Show the versions of this client and of swarmd
#[derive(clap::Args, Debug)]
pub struct Version {
    /// Format output using a Go template, or 'json'
    #[arg(short, long)]
    format: Option<String>,
}

/// Prints both versions. If swarmd does not respond, prints the client's and then fails.
pub async fn run(flags: Version, engine: &Engine) -> Result {
    let server: Result<system::Version> = engine.fetch(ApiRequest::get(&["version"])).await;
    let server = server.map(with_own_version);
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let versions = json!({
        "Client": {"Version": env!("CARGO_PKG_VERSION"), "Os": std::env::consts::OS, "Arch": arch},
        "Server": server.as_ref().ok(),
    });
    let printed = match flags.format.as_deref() {
        None | Some("") => output::print(&text(&versions)),
        Some("json") => output::line(&versions.to_string()),
        Some(template) => match Template::parse(template, false)?.render(&versions) {
            Ok(text) => output::value(&text),
            Err(error) => Err(error.into()),
        },
    };
    server.and(printed)
}

/// Replaces the release of Docker that the engine reports with that of swarmd.
fn with_own_version(mut server: system::Version) -> system::Version {
    let own = server.components.pop_if(|it| it.name == "swarm");
    if let Some(own) = own {
        server
            .components
            .iter_mut()
            .for_each(|it| it.version.clone_from(&own.version));
        server.version = own.version;
    }
    server
}

fn text(versions: &Value) -> Text {
    let sides = ["Client", "Server"].into_iter();
    let sides = sides.filter(|side| !versions[side].is_null());
    Text::paragraphs(sides.map(|side| {
        let field = |name: &str| versions[side][name].as_str().unwrap_or_default();
        let mut text = Text::from_iter([
            format!("{side}:"),
            format!(" Version:      {}", field("Version")),
            format!(" OS/Arch:      {}/{}", field("Os"), field("Arch")),
        ]);
        if side == "Server" {
            let (newest, oldest) = (field("ApiVersion"), field("MinAPIVersion"));
            text.line(&format!(
                " API version:  {newest} (minimum version {oldest})"
            ));
        }
        text
    }))
}
