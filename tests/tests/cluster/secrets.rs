//! Secrets and configs in the containers of services, and nowhere else.

use std::io::Write as _;
use std::process::Command;

use anyhow::{Result, ensure};
use swarm_lab::{host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::support::Commands as _;

/// Searches the hosts' disks and logs, and process arguments and environments, for `value`.
pub fn places_with(value: &str, hosts: &[String]) -> Result<String> {
    // Pass the pattern in a file: as an argument it would match itself.
    let mut pattern = tempfile::NamedTempFile::new()?;
    write!(pattern, "{value}")?;
    let mut search = Command::new("sh");
    search.args([
        "-c",
        "grep -rlaF -f \"$@\" 2>/dev/null; grep -laF -f \"$1\" /proc/[0-9]*/cmdline /proc/[0-9]*/environ 2>/dev/null",
        "sh",
    ]);
    let dirs = hosts.iter().map(|host| host_dir(host));
    let output = search.arg(pattern.path()).args(dirs).output()?;
    Ok(String::from_utf8(output.stdout)?)
}

#[test]
fn a_secret_is_in_its_containers_only_and_new_data_replaces_them() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let (old, new) = ("hunter2-before-4711", "hunter3-after-0815");
    cluster.host_sh(
        "h1",
        &format!("printf %s {old} | swarm secret create --label a=b password"),
    )?;
    let template = "{{.Service.Name}} on {{.Node.Hostname}}: {{env \"A\"}}";
    cluster.host_sh(
        "h1",
        &format!(
            "printf '%s' '{template}' | swarm config create --template-driver golang app.conf -"
        ),
    )?;
    let busybox = busybox();
    let create = format!(
        "--secret password \
         --secret source=password,target=/etc/app/key,uid=5,gid=6,mode=0400 \
         --config source=app.conf,target=/etc/app/conf --env A=b \
         --constraint node.hostname==h2 --init {busybox} sleep 1000000"
    );
    let web = cluster.create_service("h1", "web", 1, &create)?;
    let inside = |task: &str, script: &str| cluster.sh("h2", task, script);
    let output = inside(
        &web[0].name,
        "cat /run/secrets/password; echo; stat -c '%u %g %a' /etc/app/key /run/secrets/password; \
         stat -f -c %T /etc/app/key; cat /etc/app/conf; echo; echo x 2>/dev/null >/etc/app/conf || echo read-only",
    )?;
    let expected = format!("{old}\n5 6 400\n0 0 444\ntmpfs\nweb on h2: b\nread-only\n");
    ensure!(output == expected, "{output}");

    let hosts = cluster.hosts();
    let left = places_with(old, &hosts)?;
    ensure!(left.is_empty(), "the secret is in {left}");
    // Check that the search finds a planted copy.
    cluster.host_sh("h1", &format!("printf %s {old} >/var/lib/swarm/proof"))?;
    ensure!(places_with(old, &hosts)?.contains("proof"));
    cluster.host_sh("h1", "rm /var/lib/swarm/proof")?;
    for shown in ["inspect password", "inspect --pretty password", "ls"] {
        let shown = cluster.host_sh("h1", &format!("swarm secret {shown}"))?;
        ensure!(
            shown.contains("password") && !shown.contains(old),
            "{shown}"
        );
    }

    let used = cluster.try_cli("h1", "secret rm password")?;
    ensure!(
        used.0 == Some(1) && used.1.contains("is in use by the following service: web"),
        "{}",
        used.1
    );
    cluster.host_sh(
        "h1",
        &format!("printf %s {new} | swarm secret update password -"),
    )?;
    wait_until(WAIT_TIMEOUT, "the task has the new value", || {
        let tasks = cluster.tasks("h1", "web")?;
        let found = tasks.iter().any(|task| {
            let output = inside(&task.name, "cat /run/secrets/password");
            output.is_ok_and(|output| output == new)
        });
        Ok(found.then_some(()))
    })?;
    cluster.host_sh(
        "h1",
        "swarm service update -q --secret-rm password --config-rm app.conf web",
    )?;
    cluster.host_sh("h1", "swarm secret rm password && swarm config rm app.conf")?;
    for value in [old, new] {
        let left = places_with(value, &hosts)?;
        ensure!(left.is_empty(), "{value} is in {left}");
    }
    Ok(())
}
