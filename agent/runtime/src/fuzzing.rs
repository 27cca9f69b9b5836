//! Fuzzing entry points for layers, registry responses, image configurations, passwd and group
//! files, logs and host files.
//!
//! Each function takes untrusted input and panics if an invariant is violated; `seeds` provides
//! valid inputs. Built only with the `fuzzing` feature. Layers are really unpacked, which needs
//! root.

use std::path::Path;

pub use swarm_image::fuzzing::{image_urls, layer, with_checksums};
use swarm_image::{ImageConfig, ImageProcess};
use swarm_proto::v1::{ContainerSpec, HostOptions};
use swarm_sys::owner::Owner;

use crate::ContainerConfig;
use crate::RuntimeError;
use crate::logs::file;
use crate::shim::exec;
use crate::spec::bundle::{self, NodeFacts};
use crate::spec::host::HostFacts;
use crate::spec::seccomp::profile;
use crate::spec::user::{self, UserSpec};
use crate::spec::{cdi, resources};

/// Fuzzes the parsers of registry responses: manifests, indexes, image configurations, challenges,
/// tokens and errors. Every accepted image configuration must yield either a valid OCI spec or a
/// fatal error.
pub fn registry_answer(data: &[u8]) {
    let Some(image) = swarm_image::fuzzing::registry_answer(data) else {
        return;
    };
    container(&image, ContainerSpec::default());
}

/// Builds an OCI spec from `image` and `spec`, and checks that the result is valid or a fatal
/// error.
fn container(image: &ImageConfig, spec: ContainerSpec) {
    let config = ContainerConfig {
        log: None,
        owner: Owner::Task("t1".into()),
        name: "web.1.t1".into(),
        spec,
        resources: Default::default(),
        host: HostOptions::default(),
        hostname: "t1".into(),
        netns: "/run/netns/x".into(),
        etc_hosts: String::new(),
        resolv_conf: String::new(),
        files: Vec::new(),
        filled: Vec::new(),
        reserved: Vec::new(),
    };
    let host = HostFacts {
        open_files: 1024,
        capabilities: u64::MAX,
        oom_score_adj: 0,
        masked: Vec::new(),
    };
    let node = NodeFacts {
        rootfs: Path::new("/rootfs"),
        dir: Path::new("/dir"),
        cgroup: "/swarm/t1",
        host: &host,
        architecture: "x86_64",
    };
    match bundle::build(&image.config, &config, &node) {
        Ok(built) => {
            assert!((1..=64).contains(&built.stop_signal));
            let text = serde_json::to_string(&built.spec).expect("all paths are UTF-8");
            serde_json::from_str::<oci_spec::runtime::Spec>(&text).expect("the runtime reads it");
        }
        Err(error) => assert!(error.is_fatal(), "{error}"),
    }
}

/// Builds the OCI spec for a task's container with a minimal image. Any spec that the managers
/// accept must either build or fail with a permanent error.
///
/// # Errors
/// Fails if the configuration is rejected.
pub fn build(config: &ContainerConfig) -> Result<(), RuntimeError> {
    let image = ImageProcess {
        cmd: vec!["sh".into()],
        ..ImageProcess::default()
    };
    let node = NodeFacts {
        rootfs: Path::new("/rootfs"),
        dir: Path::new("/dir"),
        cgroup: "/swarm/t1",
        host: &HostFacts {
            open_files: 524_288,
            capabilities: u64::MAX,
            oom_score_adj: 0,
            masked: Vec::new(),
        },
        architecture: "x86_64",
    };
    let built = bundle::build(&image, config, &node)?;
    let text = serde_json::to_string(&built.spec).expect("all paths are UTF-8");
    serde_json::from_str::<oci_spec::runtime::Spec>(&text).expect("the runtime reads it");
    Ok(())
}

/// Fuzzes user lookup. The input is a user spec, `/etc/passwd` and `/etc/group`, separated by NUL
/// bytes.
pub fn users(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let mut parts = text.splitn(3, '\0');
    let mut next = || parts.next().unwrap_or_default();
    let (user, passwd, group) = (next(), next(), next());
    let wanted = UserSpec {
        user: user.to_owned(),
        groups: vec!["audio".into()],
    };
    match user::resolve_user(&wanted, passwd, group) {
        Ok(identity) => {
            assert!(!identity.home.is_empty());
            assert!(identity.groups.is_sorted_by(|a, b| a < b));
            assert!(identity.groups.contains(&identity.gid));
            // The kernel interprets `u32::MAX` as "leave unchanged".
            let all = identity.groups.iter().chain([&identity.uid]);
            assert!(all.max() < Some(&u32::MAX));
        }
        Err(error) => assert!(error.to_string().len() <= 100 + 8 * user.len(), "{error}"),
    }
}

/// Fuzzes the parsers of log records and `exec` frames.
pub fn log_and_exec(data: &[u8]) {
    for record in data.split(|byte| *byte == b'\n') {
        if let Some(line) = file::parse(record) {
            assert!(line.data.len() <= record.len() + 1);
        }
    }
    let mut pending = data.to_vec();
    let mut taken = 0;
    while let Ok(Some((kind, body))) = exec::take_frame(&mut pending) {
        let frame = exec::frame(kind, &body);
        assert_eq!(frame, data[taken..taken + frame.len()]);
        taken += frame.len();
    }
    assert_eq!(pending, data[taken..]);
}

/// Fuzzes the parsers of seccomp profiles, CDI specs, device rules and the mount table.
pub fn host_file(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    if let Ok(filter) = profile::parse(&text, &Default::default(), "x86_64") {
        let json = serde_json::to_string(&filter).expect("plain data");
        assert_eq!(serde_json::from_str(&json).ok(), Some(filter));
    }
    let _ = (cdi::parse(&text), resources::parse_device_rule(&text));
    assert!(swarm_sys::mount_table::parse(data).count() <= text.lines().count());
}

/// Valid inputs that seed the fuzzer.
pub mod seeds {
    pub use swarm_image::fuzzing::seeds::{layer, registry_answer};

    use super::*;

    /// Seeds for [`super::host_file`].
    #[must_use]
    pub fn host_file() -> Vec<Vec<u8>> {
        [
            r#"{"defaultAction":"SCMP_ACT_ERRNO","syscalls":[{"names":["read"],"action":"SCMP_ACT_ALLOW","args":[{"index":0,"value":1,"op":"SCMP_CMP_EQ"}],"includes":{"minKernel":"4.8","arches":["amd64"]}}]}"#,
            "kind: a.example/gpu\ndevices:\n- name: '0'\n  containerEdits: {env: [A=b], deviceNodes: [{path: /dev/a}]}\n",
            "c 1:* rwm",
            "36 35 98:0 /a /b\\040c rw master:1 - ext4 /dev/a rw\n",
        ]
        .map(Vec::from)
        .to_vec()
    }

    /// Seeds for [`super::users`].
    #[must_use]
    pub fn users() -> Vec<Vec<u8>> {
        [
            "ann:staff\0root:x:0:0:r:/root:/bin/sh\nann:x:1000:100:a:/home/ann:/bin/sh\n\0staff:x:50:ann\naudio:x:29:\n",
            "1000:50\0\0audio:x:29:root,ann\n",
            "ann\0ann:x:1000:100:a::/bin/sh\n\0a:x:5:ann\naudio:x:29:\n",
        ]
        .map(|text| text.as_bytes().to_vec())
        .to_vec()
    }

    /// Seeds for [`super::log_and_exec`].
    #[must_use]
    pub fn log_and_exec() -> Vec<Vec<u8>> {
        vec![
            b"1700000000000000000 1 F hello\n1700000000000000001 2 P part\n".to_vec(),
            [exec::frame(1, b"input"), exec::frame(2, b"")].concat(),
        ]
    }
}
