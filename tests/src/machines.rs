//! Fresh machines that have only `sshd`, and a laptop that reaches them.

use anyhow::{Result, ensure};
use swarm_lab::host_dir;

use crate::cluster::Cluster;

fn sh(cluster: &Cluster, host: &str, script: &str) -> Result<String> {
    let output = cluster.host_sh(host, &format!("set -e\n{script}"))?;
    Ok(output.trim().to_owned())
}

/// Hosts without swarm and without Docker, which h4 reaches as a.example, b.example and c.example.
pub struct Machines {
    /// The hosts, on none of which swarmd runs at first.
    pub cluster: Cluster,
    /// The laptop's working directory.
    pub dir: String,
    /// Shell code that sets the laptop's variables.
    pub env: String,
}

impl Machines {
    /// Creates the hosts, and starts `sshd` on three. The name shop.example resolves to h2.
    pub fn up() -> Result<Self> {
        let mut cluster = Cluster::unformed(4)?;
        let dir = host_dir("h4").join("home").display().to_string();
        let mut hosts = "127.0.0.1 localhost\n".to_owned();
        sh(
            &cluster,
            "h4",
            &format!(
                "mkdir {dir}; cd {dir}; for key in user other host; do ssh-keygen -qt ed25519 -N '' -f $key; done"
            ),
        )?;
        for (host, name) in [("h1", "a"), ("h2", "b"), ("h3", "c"), ("h4", "laptop")] {
            cluster.stop(host)?;
            hosts += &format!("{} {name}.example\n", cluster.addr(host)?);
        }
        hosts += &format!("{} shop.example\n", cluster.addr("h2")?);
        for host in ["h1", "h2", "h3"] {
            let script = format!(
                "for dir in /usr/local /var/log /root /etc/needrestart; do mkdir -p $dir; mount -t tmpfs -o mode=755 fresh $dir; done
                mkdir /usr/local/bin /run/sshd; mount --bind /dev/null /usr/bin/docker
                echo 'echo Welcome' >/root/.bashrc
                /usr/sbin/sshd -f /dev/null -h {dir}/host -E /run/sshd.log -o DisableForwarding=yes -o PidFile=none -o StrictModes=no -o PasswordAuthentication=no \
                    -o KbdInteractiveAuthentication=no -o AuthorizedKeysFile={dir}/user.pub"
            );
            sh(&cluster, host, &script)?;
        }
        let config = format!(
            "IdentityFile {dir}/user\nIdentitiesOnly yes\nUserKnownHostsFile {dir}/known_hosts\nStrictHostKeyChecking accept-new"
        );
        sh(
            &cluster,
            "h4",
            &format!(
                "echo '{hosts}' >/run/hosts; mount --bind /run/hosts /etc/hosts
            mount -t tmpfs own /etc/ssh; echo '{config}' >/etc/ssh/ssh_config"
            ),
        )?;
        let env = format!("cd {dir}; export XDG_CONFIG_HOME={dir}; unset DOCKER_HOST");
        Ok(Self { cluster, dir, env })
    }

    /// Runs a script on the laptop, and returns both of its streams.
    pub fn run(&self, script: &str) -> Result<String> {
        let script = format!(
            "{}\n({script}) >/run/output 2>&1 || {{ cat /run/output >&2; exit 1; }}; cat /run/output",
            self.env
        );
        sh(&self.cluster, "h4", &script)
    }

    /// Like [`Self::run`], and checks that the output contains `expected`.
    pub fn prints(&self, script: &str, expected: &str) -> Result<String> {
        let output = self.run(script)?;
        ensure!(output.contains(expected), "{script}: {output}");
        Ok(output)
    }
}
