//! The memory reservations of services.

use std::fs;

use swarm_proto::v1::Resources;
use swarm_runtime::{OciEngine, Runtime};

use crate::support::{Host, run};

#[tokio::test]
async fn a_services_memory_reservation_reaches_the_oci_runtime() {
    let memory = |memory_bytes| {
        Some(Resources {
            memory_bytes,
            nano_cpus: 0,
        })
    };
    for engine in [OciEngine::Builtin, OciEngine::Path("/usr/sbin/runc".into())] {
        let mut host = Host::new();
        host.config.oci_runtime = engine;
        let runtime = host.runtime();
        let image = host.serve_busybox();
        runtime.pull(&image, None).await.unwrap();
        // Docker refuses both for a standalone container, but the managers accept them.
        for (reserved, limit, expected) in [(4 << 20, 0, 4 << 20), (96 << 20, 64 << 20, 64 << 20)] {
            let mut config = host.container(&image, &["true"]);
            config.resources.reservations = memory(reserved);
            config.resources.limits = memory(limit);
            assert_eq!(run(&runtime, &config).await.0.code, 0);
            // Recent kernels accept a soft limit on cgroup v1, but do not show it.
            let dir = host
                .dir
                .path()
                .join("lib/containers")
                .join(config.owner.as_str());
            let spec = fs::read(dir.join("config.json")).unwrap();
            let spec: serde_json::Value = serde_json::from_slice(&spec).unwrap();
            assert_eq!(
                spec["linux"]["resources"]["memory"]["reservation"],
                expected
            );
        }
    }
}
