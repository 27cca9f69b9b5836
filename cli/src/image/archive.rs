//! `swarm load` and `swarm save`: import and export images as tar archives.

use std::fs::File;
use std::io::{self, IsTerminal as _};

use swarm_docker_api::engine::image::WARNING_HEADER;
use swarm_space::Guarded;

use super::pull::Progress;
use crate::engine::{ApiRequest, BodyReader, Engine, JsonLines, upload};
use crate::failure::{Failure, Result};
use crate::output::meter::Metered;

/// Load an image from a tar archive or STDIN
#[derive(clap::Args, Clone, Debug)]
pub struct Load {
    /// Read from tar archive file, instead of STDIN
    #[arg(short, long)]
    input: Option<String>,
    /// Suppress the load output
    #[arg(short, long)]
    quiet: bool,
}

/// Save one or more images to a tar archive (streamed to STDOUT by default)
#[derive(clap::Args, Clone, Debug)]
pub struct Save {
    /// Write to a file, instead of STDOUT
    #[arg(short, long)]
    output: Option<String>,
    /// Image names or IDs
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

impl Load {
    /// Uploads the archive and prints the progress.
    pub async fn run(self, engine: &Engine) -> Result {
        let source: Box<dyn io::Read + Send> = match &self.input {
            Some(path) if std::path::Path::new(path).is_dir() => {
                return Err(
                    format!("{path} is a directory: give an archive of `docker save`").into(),
                );
            }
            Some(path) => {
                Box::new(File::open(path).map_err(|error| format!("open {path}: {error}"))?)
            }
            None if io::stdin().is_terminal() => {
                return Err("requested load from stdin, but stdin is empty".into());
            }
            None => Box::new(io::stdin()),
        };
        let mut source = Metered::new(source, "Sent", self.quiet);
        let (body, _) = upload(move |out| io::copy(&mut source, out).map(drop));
        let quiet = if self.quiet { "1" } else { "0" };
        let call = ApiRequest::post(&["images", "load"]).with("quiet", quiet);
        let mut steps = JsonLines::of(engine.send_bytes(call, body).await?);
        let mut progress = Progress::new(self.quiet, false);
        while let Some(step) = steps.next().await? {
            progress.show(&step)?;
        }
        Ok(())
    }
}

impl Save {
    /// Writes the archive to a file or to standard output.
    pub async fn run(self, engine: &Engine) -> Result {
        if self.output.is_none() && io::stdout().is_terminal() {
            return Err(
                "cowardly refusing to save to a terminal. Use the -o flag or redirect".into(),
            );
        }
        let names = self.images.iter();
        let call = names.fold(ApiRequest::get(&["images", "get"]), |call, name| {
            call.with("names", name)
        });
        let response = engine.stream(call).await?;
        if let Some(warning) = response.headers().get(WARNING_HEADER) {
            let warning = String::from_utf8_lossy(warning.as_bytes());
            crate::output::warn(&format!("WARNING: {warning}"));
        }
        let mut reader = Metered::new(BodyReader::of(response), "Saved", false);
        let output = self.output.clone();
        let written = tokio::task::spawn_blocking(move || match output {
            None => io::copy(&mut reader, &mut io::stdout().lock()).map(drop),
            Some(path) => {
                // Write atomically, through a temporary file.
                let path = std::path::Path::new(&path);
                let parent = path
                    .parent()
                    .filter(|parent| !parent.as_os_str().is_empty());
                let parent = parent.unwrap_or(std::path::Path::new("."));
                let mut file = tempfile::NamedTempFile::new_in(parent)?;
                io::copy(&mut reader, &mut Guarded::new(&mut file))?;
                file.persist(path)?;
                Ok(())
            }
        });
        match written.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) if error.kind() == io::ErrorKind::BrokenPipe => Err(Failure::Exit(0)),
            Ok(Err(error)) => Err(format!("cannot write the archive: {error}").into()),
            Err(error) => Err(format!("the thread that writes the archive failed: {error}").into()),
        }
    }
}
