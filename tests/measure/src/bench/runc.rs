//! Baseline for start times: containers started by `runc` or `crun` alone, without network, logs or cluster.

use std::fs;
use std::time::Instant;

use anyhow::{Context as _, Result};
use serde_json::Value;
use swarm_lab::host_dir;
use swarm_tests::cluster::Cluster;

/// Bundles like that of a running task of `host`: the same file system, processes and limits.
pub(super) struct Bundles<'a> {
    cluster: &'a Cluster,
    host: &'static str,
}

/// Where the bundles are on the host.
const DIR: &str = "/var/lib/swarm/bare";

impl<'a> Bundles<'a> {
    /// Makes `count` bundles like the container of `task`.
    ///
    /// # Errors
    /// Fails if the task is not on the host or its container configuration is malformed.
    pub(super) fn new(
        cluster: &'a Cluster,
        host: &'static str,
        task: &str,
        count: usize,
    ) -> Result<Self> {
        let lib = host_dir(host).join("lib");
        let container = lib.join("runtime/containers").join(task);
        let read = |name: &str| -> Result<Value> {
            Ok(serde_json::from_slice(&fs::read(container.join(name))?)?)
        };
        let (shim, mut config) = (read("shim.json")?, read("config.json")?);
        config["process"]["capabilities"] = shim["aside"]["capabilities"].clone();
        config["root"]["path"] = "rootfs".into();
        let namespaces = config["linux"]["namespaces"].as_array_mut();
        // Without a path, runc creates an empty network namespace.
        namespaces
            .context("namespaces")?
            .iter_mut()
            .find(|namespace| namespace["type"] == "network")
            .context("a network namespace")?
            .as_object_mut()
            .context("an object")?
            .remove("path");
        let layers = shim["layers"].as_array().context("layers")?;
        let dir = shim["layers_dir"].as_str().context("a directory")?;
        let lower: Vec<String> = layers
            .iter()
            .rev()
            .filter_map(|layer| Some(format!("{dir}/{}/fs", layer.as_str()?)))
            .collect();
        let group = shim["cgroup"].as_str().context("a control group")?;
        let group = group.trim_end_matches(task).to_owned();
        let bundles = Self { cluster, host };
        for number in 0..count {
            let bundle = lib.join(format!("bare/{number}"));
            for part in ["rootfs", "upper", "work"] {
                fs::create_dir_all(bundle.join(part))?;
            }
            config["linux"]["cgroupsPath"] = format!("{group}bare{number}").into();
            fs::write(bundle.join("config.json"), serde_json::to_vec(&config)?)?;
            let own = format!("{DIR}/{number}");
            fs::write(
                bundle.join("start"),
                format!(
                    "mount -t overlay overlay -o lowerdir={},upperdir={own}/upper,workdir={own}/work {own}/rootfs\n\
                     $1 --root {DIR}/state run -d --bundle {own} bare{number} </dev/null >/dev/null 2>{own}/error || \
                     {{ cat {own}/error >&2; exit 1; }}\n",
                    lower.join(":")
                ),
            )?;
        }
        Ok(bundles)
    }

    /// Starts `count` containers with `runtime`, two at a time, then removes them. Returns the
    /// seconds to start.
    ///
    /// # Errors
    /// Fails if a container does not start.
    pub(super) fn start(&self, runtime: &str, count: usize) -> Result<f64> {
        let numbers = format!("seq 0 {}", count - 1);
        let begin = Instant::now();
        let started = self.run(&format!(
            "{numbers} | xargs -P 2 -I N sh {DIR}/N/start {runtime}"
        ));
        let took = begin.elapsed().as_secs_f64();
        let removed = self.run(&format!(
            "{numbers} | xargs -I N {runtime} --root {DIR}/state delete -f bareN"
        ));
        started.and(removed).map(|()| took)
    }

    /// Runs a script in a new mount namespace, so that its mounts end with it. crun refuses to run
    /// on a host with both cgroup versions, so the namespace hides version 2.
    fn run(&self, script: &str) -> Result<()> {
        let hide = "[ ! -d /sys/fs/cgroup/unified ] || umount /sys/fs/cgroup/unified";
        let script = format!("unshare --mount sh -c '{hide}; {script}'");
        self.cluster.host_sh(self.host, &script).map(drop)
    }
}
