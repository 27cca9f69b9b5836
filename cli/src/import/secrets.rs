//! Reads Docker's secrets, which its API does not return, through a task that mounts them.
//!
//! The task's image is empty, and it runs the host's `sleep` and `cat`, so it needs no registry.
//! The output of `exec` goes only to the client, never to a log or the disk.

use std::path::Path;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use serde_json::{Value, json};
use swarm_proto::v1::FileSpec;

use super::docker::{Docker, poll};
use super::hosts::Host;
use super::model::Task;
use super::snapshot::{SECRET_READER, Snapshot};
use crate::failure::Result;

/// The host's directories with programs and libraries.
const PROGRAM_DIRS: [&str; 4] = ["/usr", "/bin", "/lib", "/lib64"];
/// How long the task lives if the import is killed, in seconds.
const LIFETIME: &str = "600";
/// Maximum time for the task to start, or to disappear.
const TIMEOUT: Duration = Duration::from_secs(60);
/// A tar archive without files.
static EMPTY_TAR: [u8; 1024] = [0; 1024];

/// Returns the host for the task: this one, unless Docker starts no tasks on it.
pub fn reader_host(snapshot: &Snapshot) -> Option<&Host> {
    let hosts = snapshot.hosts.iter();
    let usable =
        hosts.filter(|it| it.unavailable.is_none() && it.docker.spec.availability == "active");
    usable.min_by_key(|host| !host.place.engine.node_id.is_empty())
}

/// Starts the task. The caller must call [`clean_up`], whatever the result.
pub async fn start(manager: Docker<'_>, host: &Host, secrets: &[(String, FileSpec)]) -> Result {
    let docker = manager.at(&host.place);
    let path = format!("/images/create?fromSrc=-&repo={SECRET_READER}");
    docker
        .call("POST", &path, Bytes::from_static(&EMPTY_TAR))
        .await?;
    let image: Value = docker.get(&format!("/images/{SECRET_READER}/json")).await?;
    let dirs = PROGRAM_DIRS.iter().filter(|dir| Path::new(dir).exists());
    let mounts =
        dirs.map(|dir| json!({"Type": "bind", "Source": dir, "Target": dir, "ReadOnly": true}));
    let files = secrets.iter().map(|(id, spec)| {
        let file = json!({"Name": id, "UID": "0", "GID": "0", "Mode": 0o400});
        json!({"SecretID": id, "SecretName": spec.name(), "File": file})
    });
    let spec = json!({
        "Name": SECRET_READER,
        "TaskTemplate": {
            "ContainerSpec": {
                // Docker never pulls an image that is named by its ID.
                "Image": image["Id"],
                "Command": ["sleep", LIFETIME],
                "StopSignal": "SIGKILL",
                "Init": false,
                "CapabilityDrop": ["ALL"],
                "Mounts": Vec::from_iter(mounts),
                "Secrets": Vec::from_iter(files),
            },
            "LogDriver": {"Name": "none"},
            "RestartPolicy": {"Condition": "none"},
            "Placement": {"Constraints": [format!("node.id=={}", host.docker.id)]},
        },
    });
    manager.post("/services/create", &spec).await.map(drop)
}

/// Waits for the task, and returns the secrets with their data.
pub async fn read(
    manager: Docker<'_>,
    host: &Host,
    secrets: &[(String, FileSpec)],
) -> Result<Vec<FileSpec>> {
    let service: Value = manager.get(&format!("/services/{SECRET_READER}")).await?;
    let started = poll(TIMEOUT, async || {
        let tasks: Vec<Task> = manager.get("/tasks").await?;
        let task = tasks
            .into_iter()
            .find(|task| service["ID"] == task.service_id.as_str());
        let task = task.unwrap_or_default();
        let why = format!(
            "Docker's task that reads the secrets does not run: {}; create them with `swarm secret create` instead",
            task.status["Err"].as_str().unwrap_or(task.state())
        );
        match task.container_id() {
            Some(id) if task.state() == "running" => Ok(Ok(id.to_owned())),
            _ if task.is_live() => Ok(Err(why)),
            _ => Err(why.into()),
        }
    });
    let container = started.await?;
    let mut complete = Vec::new();
    for (id, spec) in secrets {
        let data = cat(
            manager.at(&host.place),
            &container,
            &format!("/run/secrets/{id}"),
        )
        .await?;
        let name = spec.name();
        let data = data.ok_or(format!(
            "cannot read secret {name} in Docker's task; create it with `swarm secret create`"
        ))?;
        complete.push(FileSpec {
            data,
            ..spec.clone()
        });
    }
    Ok(complete)
}

/// Returns a file of a container, or `None` if it cannot be read whole.
async fn cat(docker: Docker<'_>, container: &str, file: &str) -> Result<Option<Bytes>> {
    let command = json!({"Cmd": ["cat", file], "AttachStdout": true});
    let created = docker
        .post(&format!("/containers/{container}/exec"), &command)
        .await?;
    let created: Value = serde_json::from_slice(&created).unwrap_or_default();
    let exec = format!("/exec/{}", created["Id"].as_str().unwrap_or_default());
    let output = docker.post(&format!("{exec}/start"), &json!({})).await?;
    let exit_code = poll(TIMEOUT, async || {
        let state: Value = docker.get(&format!("{exec}/json")).await?;
        let code = state["ExitCode"]
            .as_i64()
            .filter(|_| state["Running"] != true);
        Ok(code.ok_or_else(|| "`cat` does not end in Docker's task".to_owned()))
    });
    let succeeded = exit_code.await? == 0;
    Ok(standard_output(output).filter(|data| succeeded && !data.is_empty()))
}

/// Extracts standard output from Docker's multiplexed stream. Returns `None` if it is cut short.
fn standard_output(mut stream: Bytes) -> Option<Bytes> {
    let mut data = Vec::new();
    while !stream.is_empty() {
        let is_stdout = stream.try_get_u32_le().ok()? == 1;
        let length = stream.try_get_u32().ok()? as usize;
        let frame = stream.get(..length)?;
        data.extend_from_slice(if is_stdout { frame } else { &[] });
        stream.advance(length);
    }
    Some(data.into())
}

/// Removes the service and its image, including those of an import that was killed.
pub async fn clean_up(manager: Docker<'_>, hosts: &[Host]) -> Result {
    manager
        .delete(&format!("/services/{SECRET_READER}"))
        .await?;
    let image = format!("/images/{SECRET_READER}");
    for host in hosts.iter().filter(|host| host.unavailable.is_none()) {
        let docker = manager.at(&host.place);
        // Docker refuses until the task's container is gone.
        let remove = async || Ok(docker.delete(&image).await.map_err(|it| it.reason()));
        poll(TIMEOUT, remove).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_frames_of_standard_output_are_data() {
        let stream = Bytes::from_static(
            b"\x01\0\0\0\0\0\0\x02\xff\n\x02\0\0\0\0\0\0\x01e\x01\0\0\0\0\0\0\x01\0",
        );
        assert_eq!(standard_output(stream.clone()).unwrap(), b"\xff\n\0"[..]);
        for length in [3, 9, stream.len() - 1] {
            assert_eq!(standard_output(stream.slice(..length)), None);
        }
    }
}
