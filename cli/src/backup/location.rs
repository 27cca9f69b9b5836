//! Opens the directory or the `s3://` URL that a command names, and finds the credentials for it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use swarm_backup::destination::Destination;
use swarm_flag_values::{secret_file, text_file};
use swarm_proto::v1::{GetBackupCredentialsRequest, S3Credentials};
use swarm_s3::{Address, Bucket, SCHEME, check_credentials};

use crate::daemon::Daemon;
use crate::failure::{Failure, Result};

pub const NO_SCHEDULE: &str = "no backups are scheduled: name a directory or an s3:// URL";
const NO_CREDENTIALS: &str = "no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use --credentials-file";

/// The options for an `s3://` URL.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Access {
    /// AWS credentials file for an s3:// URL (default: $AWS_ACCESS_KEY_ID and
    /// $AWS_SECRET_ACCESS_KEY, or those of the backup schedule)
    #[arg(long, value_name = "FILE")]
    credentials_file: Option<PathBuf>,
}

impl Access {
    /// Whether the command line names a file.
    pub fn is_given(&self) -> bool {
        self.credentials_file.is_some()
    }

    /// Returns the credentials in the file, or else in the environment.
    fn credentials(&self) -> Result<Option<S3Credentials>> {
        let Some(path) = &self.credentials_file else {
            let found = S3Credentials {
                access_key_id: variable("AWS_ACCESS_KEY_ID")?.unwrap_or_default(),
                secret_access_key: variable("AWS_SECRET_ACCESS_KEY")?.unwrap_or_default(),
                session_token: variable("AWS_SESSION_TOKEN")?.unwrap_or_default(),
                trusted_pem: String::new(),
            };
            return Ok((found != S3Credentials::default()).then_some(found));
        };
        let (text, profile) = (secret_file(path)?, variable("AWS_PROFILE")?);
        let profile = profile.as_deref().unwrap_or("default");
        let found = of_profile(&text, profile);
        if found.access_key_id.is_empty() || found.secret_access_key.is_empty() {
            return Err(format!(
                "{} needs aws_access_key_id and aws_secret_access_key under [{profile}]",
                path.display()
            )
            .into());
        }
        Ok(Some(found))
    }
}

/// Whether `location` is a URL, and not a path.
pub fn is_url(location: &str) -> bool {
    location.starts_with(SCHEME)
}

/// Opens a directory or a URL. Sends nothing to the bucket. With a `connection`, the user needs no
/// credentials for the bucket of the backup schedule.
pub async fn open(
    location: &str,
    access: &Access,
    connection: Option<&Daemon>,
) -> Result<Destination> {
    if !is_url(location) {
        return directory(location);
    }
    let (address, credentials) = resolve(location, access, connection).await?;
    bucket(address, credentials).await
}

/// Opens the location of the backup schedule. A directory is looked for on this host.
pub async fn open_scheduled(access: &Access, daemon: &Daemon) -> Result<Destination> {
    let schedule = daemon.cluster().await?.backup_schedule;
    let location = schedule.ok_or(NO_SCHEDULE)?.dir;
    if !is_url(&location) {
        return directory(&location);
    }
    // The environment may hold the credentials for another server.
    let credentials = if access.is_given() {
        with_ca(access.credentials()?.unwrap_or_default())?
    } else {
        of_schedule(daemon).await?
    };
    bucket(location.parse::<Address>()?, credentials).await
}

/// Opens the directory or the prefix above a file, and returns it with the file's name.
pub async fn open_parent(
    location: &str,
    access: &Access,
    connection: Option<&Daemon>,
) -> Result<(Destination, String)> {
    if !is_url(location) {
        let (dir, name) = location.split_at(location.rfind('/').map_or(0, |at| at + 1));
        return Ok((directory(dir)?, name.to_owned()));
    }
    let (address, credentials) = resolve(location, access, connection).await?;
    let (parent, name) = address.split();
    Ok((bucket(parent, credentials).await?, name))
}

/// Completes a URL from the environment, and returns it with its credentials.
pub async fn resolve(
    url: &str,
    access: &Access,
    connection: Option<&Daemon>,
) -> Result<(Address, S3Credentials)> {
    let parsed = url.parse::<Address>();
    let mut address = parsed.map_err(|why| format!("invalid S3 URL: {why}"))?;
    for (option, name) in [
        ("endpoint", "AWS_ENDPOINT_URL_S3"),
        ("endpoint", "AWS_ENDPOINT_URL"),
        ("region", "AWS_REGION"),
        ("region", "AWS_DEFAULT_REGION"),
    ] {
        if let Some(value) = variable(name)? {
            address
                .set_default(option, &value)
                .map_err(|why| format!("{name}: {why}"))?;
        }
    }
    if let Some(given) = access.credentials()? {
        return Ok((address, with_ca(given)?));
    }
    let daemon = connection.ok_or(NO_CREDENTIALS)?;
    // A node that is no manager has no schedule.
    let schedule = daemon
        .cluster()
        .await
        .ok()
        .and_then(|cluster| cluster.backup_schedule);
    let known = schedule.and_then(|schedule| schedule.dir.parse::<Address>().ok());
    if known.is_some_and(|known| address.complete_from(&known)) {
        Ok((address, of_schedule(daemon).await?))
    } else {
        Err(NO_CREDENTIALS.into())
    }
}

/// Returns the error for a location without `what`.
pub fn lacks_backups(destination: &Destination, what: &str) -> Failure {
    let hint = match destination {
        Destination::Directory(_) => "",
        Destination::S3(_) => {
            "; if they were deleted from a versioned bucket, see \"Deleted backups\" in docs/recovery.md"
        }
    };
    format!("{} has no {what}{hint}", destination.show("")).into()
}

fn directory(path: &str) -> Result<Destination> {
    // A mistyped scheme must not leave the backups on this host.
    match path.split_once("://") {
        Some((scheme, _)) if !scheme.contains('/') => {
            Err(format!("unknown scheme {scheme:?}: use a path, or s3://BUCKET[/PATH]").into())
        }
        _ if path.starts_with("s3:") => Err("invalid S3 URL: use s3://BUCKET[/PATH]".into()),
        _ => Ok(Destination::Directory(path.into())),
    }
}

async fn bucket(address: Address, credentials: S3Credentials) -> Result<Destination> {
    let bucket = Bucket::new(address, credentials).await;
    Ok(Destination::S3(bucket.map_err(|error| error.to_string())?))
}

async fn of_schedule(daemon: &Daemon) -> Result<S3Credentials> {
    let (mut client, request) = (daemon.volume_control(), GetBackupCredentialsRequest {});
    let response = client.get_backup_credentials(request).await;
    with_ca(response.map_err(Failure::from)?.into_inner())
}

/// Adds the CA that the environment names, and validates the result.
fn with_ca(mut credentials: S3Credentials) -> Result<S3Credentials> {
    if let Some(path) = variable("AWS_CA_BUNDLE")? {
        let added = text_file(path).map_err(|why| format!("AWS_CA_BUNDLE: {why}"))?;
        if !credentials.trusted_pem.contains(&added) {
            credentials.trusted_pem = format!("{added}\n{}", credentials.trusted_pem);
        }
    }
    check_credentials(&credentials)?;
    Ok(credentials)
}

fn variable(name: &str) -> Result<Option<String>> {
    Ok(swarm_flag_values::variable(name)?.filter(|value| !value.is_empty()))
}

/// Reads a profile of a credentials file. Settings before the first section belong to "default".
fn of_profile(text: &str, profile: &str) -> S3Credentials {
    let (mut section, mut settings) = ("default", BTreeMap::new());
    for line in text.lines().map(str::trim) {
        if let Some((name, _)) = line.strip_prefix('[').and_then(|it| it.split_once(']')) {
            section = name.trim_start_matches("profile ").trim();
        } else if let Some((name, value)) = line.split_once('=').filter(|_| section == profile) {
            settings.insert(name.trim().to_lowercase(), value.trim().to_owned());
        }
    }
    let setting = |name: &str| settings.get(name).cloned().unwrap_or_default();
    S3Credentials {
        access_key_id: setting("aws_access_key_id"),
        secret_access_key: setting("aws_secret_access_key"),
        session_token: setting("aws_session_token"),
        trusted_pem: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_gives_the_credentials_of_one_profile() {
        let text = "[default]\naws_access_key_id = a\nAWS_SECRET_ACCESS_KEY=b=\n\
                    # aws_session_token = old\n[profile other]\naws_access_key_id = c\n";
        let found = |profile| {
            let found = of_profile(text, profile);
            [
                found.access_key_id,
                found.secret_access_key,
                found.session_token,
            ]
        };
        assert_eq!(found("default"), ["a", "b=", ""]);
        assert_eq!(found("other"), ["c", "", ""]);
    }

    #[test]
    fn another_scheme_is_not_taken_for_a_directory() {
        assert!(directory("S3://bucket").is_err() && directory("sftp://host/dir").is_err());
        assert!(directory("./a://b").is_ok());
    }
}
