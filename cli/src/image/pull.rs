//! `swarm pull`, also used by `run`: pulls an image and shows the progress of each layer.

use std::io::IsTerminal as _;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use swarm_docker_api::engine::progress::ProgressMessage;
use swarm_docker_api::engine::system::AuthConfig;
use swarm_docker_api::serialize::to_json;
use swarm_proto::image::ImageRef;
use swarm_proto::v1::RegistryAuth;

use crate::engine::{ApiRequest, Engine, JsonLines};
use crate::failure::Result;
use crate::node_choice::OneNode;
use crate::output::human::show_bytes;
use crate::{auth, output};

/// Width of a progress bar, in characters.
const BAR: usize = 50;

/// Download an image from a registry to this node
#[derive(clap::Args, Clone, Debug)]
pub struct Pull {
    #[command(flatten)]
    node: OneNode,
    /// Set platform if server is multi-platform capable
    #[arg(long, default_value = "")]
    platform: String,
    /// Suppress verbose output
    #[arg(short, long)]
    quiet: bool,
    /// Image reference ("nginx" means docker.io/library/nginx:latest)
    image: String,
}

impl Pull {
    /// Pulls the image and prints its full reference.
    pub async fn run(self, engine: &Engine) -> Result {
        let engine = &self.node.engine(engine.target()).await?;
        if !self.quiet && tagged(&self.image) != self.image {
            output::line("Using default tag: latest")?;
        }
        let fetch = Fetch {
            image: &self.image,
            platform: &self.platform,
            quiet: self.quiet,
            to_stderr: false,
        };
        fetch.run(engine).await?;
        output::line(&full(&self.image))
    }
}

/// Splits a reference into name and tag. A colon before a slash introduces a port, not a tag.
pub fn split(image: &str) -> (&str, Option<&str>) {
    match image.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') && !image.contains('@') => (name, Some(tag)),
        _ => (image, None),
    }
}

/// Appends ":latest" to a reference that has neither tag nor digest.
pub fn tagged(image: &str) -> String {
    if image.contains('@') || split(image).1.is_some() {
        image.to_owned()
    } else {
        format!("{image}:latest")
    }
}

/// Returns the fully qualified reference, e.g. "docker.io/library/nginx:latest".
fn full(image: &str) -> String {
    match ImageRef::parse(image) {
        Ok(image) => image.whole(),
        Err(_) => tagged(image),
    }
}

/// Adds registry credentials to a request, if there are any.
pub fn with_credentials(call: ApiRequest, auth: Option<RegistryAuth>) -> ApiRequest {
    let Some(auth) = auth else { return call };
    let auth = to_json(&AuthConfig::from(auth));
    call.header("x-registry-auth", URL_SAFE.encode(auth.to_string()))
}

/// The parameters of an image pull.
pub struct Fetch<'a> {
    /// The image reference as the user gave it.
    pub image: &'a str,
    /// The platform to pull for; empty for the node's platform.
    pub platform: &'a str,
    /// Suppress progress output.
    pub quiet: bool,
    /// Print progress to standard error instead of standard output.
    pub to_stderr: bool,
}

impl Fetch<'_> {
    /// Pulls the image and prints the progress.
    pub async fn run(&self, engine: &Engine) -> Result {
        let tagged = tagged(self.image);
        let (name, tag) = match tagged.split_once('@') {
            Some((name, digest)) => (name, Some(digest)),
            None => split(&tagged),
        };
        let platform = Some(self.platform).filter(|platform| !platform.is_empty());
        let call = ApiRequest::post(&["images", "create"])
            .with("fromImage", name)
            .some("tag", tag)
            .some("platform", platform);
        let call = with_credentials(call, auth::for_image(self.image)?);
        let mut steps = JsonLines::of(engine.stream(call).await?);
        let mut progress = Progress::new(self.quiet, self.to_stderr);
        while let Some(step) = steps.next().await? {
            progress.show(&step)?;
        }
        Ok(())
    }
}

/// The progress display. A terminal gets one line per layer, updated in place; other output gets
/// one line per status change.
pub struct Progress {
    quiet: bool,
    to_stderr: bool,
    terminal: bool,
    /// Layer IDs, in the order of their lines.
    lines: Vec<String>,
}

impl Progress {
    /// Creates an empty display.
    pub fn new(quiet: bool, to_stderr: bool) -> Self {
        let terminal = if to_stderr {
            std::io::stderr().is_terminal()
        } else {
            std::io::stdout().is_terminal()
        };
        Self {
            quiet,
            to_stderr,
            terminal,
            lines: Vec::new(),
        }
    }

    /// Prints one progress message from the daemon. Fails if the message reports an error.
    pub fn show(&mut self, step: &ProgressMessage) -> Result {
        if let Some(error) = &step.error {
            return Err(format!("Error response from daemon: {error}").into());
        }
        let text = if self.quiet { None } else { self.text(step) };
        match text {
            Some(text) if self.to_stderr => {
                output::eprint(&text);
                Ok(())
            }
            Some(text) => output::print(&text),
            None => Ok(()),
        }
    }

    fn text(&mut self, step: &ProgressMessage) -> Option<output::Text> {
        let one_line = |line: &str| output::Text::from_iter([line]);
        if let Some(text) = &step.stream {
            return Some(one_line(text.trim_end_matches('\n')));
        }
        let status = step.status.as_deref().unwrap_or_default();
        let Some(id) = &step.id else {
            // Forget the layer lines above, so that later progress is printed below this line.
            self.lines.clear();
            return Some(one_line(status));
        };
        let detail = step.progress_detail.clone().unwrap_or_default();
        let done = detail.current;
        if !self.terminal {
            // Without a terminal, messages with byte counts would flood the output.
            if let (Some(done), Some(total)) = (done, detail.total) {
                let (done, total) = (show_bytes(done), show_bytes(total));
                output::activity::show(&format!("{id}: {status} {done} of {total}"));
            }
            return done.is_none().then(|| one_line(&format!("{id}: {status}")));
        }
        let bar = done.map(|done| bar(done, detail.total.unwrap_or_default()));
        let line = format!("{id}: {status} {}", bar.unwrap_or_default());
        let line = line.trim_end();
        match self.lines.iter().position(|known| known == id) {
            None => {
                self.lines.push(id.to_owned());
                Some(one_line(line))
            }
            Some(position) => {
                let up = self.lines.len() - position;
                Some(output::Text::overwrite(up, line))
            }
        }
    }
}

/// Formats a progress bar, e.g. "[=====>     ]  1.2MB/12MB".
fn bar(done: u64, all: u64) -> String {
    if all == 0 {
        return show_bytes(done);
    }
    let length = usize::try_from(done.min(all).saturating_mul(BAR as u64) / all).unwrap_or(BAR);
    let head = if length < BAR { ">" } else { "" };
    let rest = " ".repeat(BAR.saturating_sub(length + 1));
    format!(
        "[{}{head}{rest}]  {}/{}",
        "=".repeat(length),
        show_bytes(done),
        show_bytes(all)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_completed_with_registry_and_tag() {
        assert_eq!(full("nginx"), "docker.io/library/nginx:latest");
        assert_eq!(tagged("a.b:5000/c"), "a.b:5000/c:latest");
        assert_eq!(tagged("c@sha256:ab"), "c@sha256:ab");
        assert_eq!(split("a.b:5000/c:1"), ("a.b:5000/c", Some("1")));
    }

    #[test]
    fn a_layer_has_one_line_that_changes_on_a_terminal() {
        let step = |done: Option<u64>, status: &str| {
            let step = ProgressMessage::status("abc", status);
            match done {
                Some(done) => step.with_bytes(done, 100),
                None => step,
            }
        };
        let mut progress = Progress::new(false, false);
        progress.terminal = true;
        let first = progress.text(&step(Some(50), "Downloading")).unwrap();
        assert!(
            first.starts_with("abc: Downloading [=========================>"),
            "{first}"
        );
        assert!(first.ends_with("]  50B/100B\n"), "{first}");
        let second = progress.text(&step(None, "Pull complete")).unwrap();
        assert_eq!(second, "\u{1b}[1A\u{1b}[2K\rabc: Pull complete\u{1b}[1B\r");
        progress.terminal = false;
        assert_eq!(progress.text(&step(Some(1), "Downloading")), None);
        assert_eq!(
            progress.text(&step(None, "Pull complete")).unwrap(),
            "abc: Pull complete\n"
        );
        assert!(
            progress
                .show(&ProgressMessage::error("no such image"))
                .is_err()
        );
        assert_eq!(bar(100, 100), format!("[{}]  100B/100B", "=".repeat(50)));
    }
}
