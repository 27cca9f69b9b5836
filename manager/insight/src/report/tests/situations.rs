//! The prepared situations, each with the findings and the verdicts that it must produce.

use std::time::Duration;

use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    ClusterVolume, Dependency, DependencyCondition, DiskUse, HopKind, ReplicatedJob, Resources,
    RestartCondition, Service, ServiceSpec,
};
use swarm_store::testing::{create, network, update};

use super::world::{World, constrain, set_replicas, task_spec};
use crate::replica::is_running;

pub(super) struct Situation {
    pub(super) name: &'static str,
    pub(super) prepare: fn(&mut World),
    /// Every finding, as "severity code subject".
    pub(super) findings: &'static [&'static str],
    /// Names, and the code that `why` gives each; empty if it is healthy.
    pub(super) verdicts: &'static [(&'static str, &'static str)],
}

fn depends_on(service: &str) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| {
        spec.depends_on.push(Dependency {
            service: service.to_owned(),
            condition: DependencyCondition::Healthy.into(),
        });
    }
}

fn failed_job(world: &mut World) {
    world.scheduled_job("nightly");
    world.exit("nightly", "non-zero-exit", 1);
}

fn full_address_pool(world: &mut World) {
    world.write(create(network("tiny", "tiny", "10.2.0.0/29")));
    world.deploy("many", &["tiny"], |spec| set_replicas(spec, 12));
    world.deploy("more", &["tiny"], |_| {});
}

fn full_disk(world: &mut World) {
    world.host("h2").disks.push(DiskUse {
        path: "/var/lib/swarm".to_owned(),
        total_bytes: 100,
        free_bytes: 2,
        ..DiskUse::default()
    });
}

fn missing_image(world: &mut World) {
    world.pulling.insert("api");
    world.deploy("api", &[], |spec| set_replicas(spec, 3));
    world.reject("image-not-found");
}

pub(super) const HEALTHY: [Situation; 7] = [
    Situation {
        name: "a stack with a volume",
        prepare: |_| {},
        findings: &[],
        verdicts: &[
            ("shop", ""),
            ("db", ""),
            ("db.1", ""),
            ("h4", ""),
            ("back", ""),
            ("data", ""),
        ],
    },
    Situation {
        name: "a first deploy with a slow pull and depends_on",
        prepare: |world| {
            world.pulling.insert("api");
            world.deploy("api", &[], |_| {});
            world.deploy("front", &[], depends_on("api"));
            world.wait(90);
        },
        findings: &[
            "note starting service api",
            "note waits-for-service service front",
        ],
        verdicts: &[
            ("api", "starting"),
            ("front", "waits-for-service"),
            ("shop", ""),
        ],
    },
    Situation {
        name: "a rolling update",
        prepare: |world| {
            world.pulling.insert("web");
            world.update_image("web");
            world.wait(30);
        },
        findings: &["note updating service web"],
        verdicts: &[("shop", "updating"), ("web", "starting"), ("db", "")],
    },
    Situation {
        name: "a job that has succeeded after a failure",
        prepare: |world| {
            failed_job(world);
            world.wait(60);
            world.exit("nightly", "", 0);
        },
        findings: &[],
        verdicts: &[("nightly", "")],
    },
    Situation {
        name: "a failed job that its stack's rollback has restored",
        prepare: |world| {
            world.deploy("migrate", &[], |spec| {
                spec.mode.get_or_insert_default().mode =
                    Some(Mode::ReplicatedJob(ReplicatedJob::default()));
                task_spec(spec)
                    .restart
                    .get_or_insert_default()
                    .set_condition(RestartCondition::None);
            });
            world.exit("migrate", "non-zero-exit", 1);
            let mut restored = Service::clone(world.state().service("migrate").unwrap());
            restored.restored_revision = 1;
            world.write(update(restored));
        },
        findings: &[],
        verdicts: &[("shop", "")],
    },
    Situation {
        name: "a failed one-shot service that a rollback has restored",
        prepare: |world| {
            world.deploy("migrate", &[], |spec| {
                let policy = task_spec(spec).restart.get_or_insert_default();
                policy.set_condition(RestartCondition::None);
            });
            world.exit("migrate", "non-zero-exit", 1);
            let mut restored = Service::clone(world.state().service("migrate").unwrap());
            restored.restored_revision = 1;
            world.write(update(restored));
        },
        findings: &[],
        verdicts: &[("shop", "")],
    },
    Situation {
        name: "a drained node without tasks",
        prepare: |world| world.drain("h3"),
        findings: &["note drained node h3"],
        verdicts: &[("h3", "drained"), ("shop", "")],
    },
];

pub(super) const ONE_FAULT: [Situation; 20] = [
    Situation {
        name: "a scheduled job has failed, and its next run has begun",
        prepare: |world| {
            failed_job(world);
            world.wait(60);
        },
        findings: &["error job-failed service nightly"],
        verdicts: &[("nightly", "job-failed"), ("shop", "")],
    },
    Situation {
        name: "a drained node still runs the database",
        prepare: |world| world.drain("h4"),
        findings: &["warning drained node h4"],
        verdicts: &[("h4", "drained"), ("db", "drained"), ("web", "")],
    },
    Situation {
        name: "UDP port 4790 is closed on one node",
        prepare: |world| world.block("h4", HopKind::Encryption),
        findings: &["error path-broken node h4"],
        verdicts: &[
            ("h4", "path-broken"),
            ("back", "path-broken"),
            ("web", "path-broken"),
            ("db.1", "path-broken"),
            ("shop", "path-broken"),
            ("h1", ""),
        ],
    },
    Situation {
        name: "one node is behind a narrow link",
        prepare: |world| {
            world.report_paths("h4", &HopKind::Mtu.repaired("plain", ""));
            world.report_paths("h4", &HopKind::Mtu.repaired("encrypted", ""));
        },
        findings: &["note mtu-lowered node h4"],
        verdicts: &[("h4", ""), ("web", "")],
    },
    Situation {
        name: "two of three managers are off",
        prepare: World::lose_quorum,
        findings: &["error quorum-lost managers"],
        verdicts: &[
            ("web", "quorum-lost"),
            ("h2", "quorum-lost"),
            ("shop", "quorum-lost"),
        ],
    },
    Situation {
        name: "the node of the database is down",
        prepare: |world| world.lose("h4"),
        findings: &["error node-down node h4"],
        verdicts: &[
            ("h4", "node-down"),
            ("db", "node-down"),
            ("data", "node-down"),
            ("back", ""),
        ],
    },
    Situation {
        name: "a manager to which a service is pinned is down",
        prepare: |world| {
            world.deploy("pinned", &[], |spec| constrain(spec, "node.hostname==h3"));
            world.lose("h3");
        },
        findings: &["error node-down node h3"],
        verdicts: &[("pinned", "node-down"), ("db", "")],
    },
    Situation {
        name: "a worker has just lost power",
        prepare: |world| world.power_off("h4"),
        findings: &["error node-unreachable node h4"],
        verdicts: &[("db", "node-unreachable"), ("h1", "")],
    },
    Situation {
        name: "a node has rebooted",
        prepare: |world| {
            let booted_at = world.now - Duration::from_secs(10);
            world.host("h4").booted_at = Some(booted_at);
            world.end_tasks(
                |task| task.node_id == "h4" && is_running(task),
                "non-zero-exit",
                255,
            );
            world.wait(20);
        },
        findings: &["warning node-restarted node h4"],
        verdicts: &[
            ("h4", "node-restarted"),
            ("db", "node-restarted"),
            ("web", "node-restarted"),
        ],
    },
    Situation {
        name: "an address pool is full",
        prepare: full_address_pool,
        findings: &["error address-pool-exhausted network tiny"],
        verdicts: &[
            ("tiny", "address-pool-exhausted"),
            ("many", "address-pool-exhausted"),
            ("more", "address-pool-exhausted"),
        ],
    },
    Situation {
        name: "all replicas crash",
        prepare: |world| world.exit("web", "non-zero-exit", 3),
        findings: &["error non-zero-exit service web"],
        verdicts: &[
            ("web", "non-zero-exit"),
            ("web.2", "non-zero-exit"),
            ("shop", "non-zero-exit"),
        ],
    },
    Situation {
        name: "a task has restarted after it ran out of memory",
        prepare: |world| {
            world.exit("db", "out-of-memory", 137);
            world.wait(20);
        },
        findings: &["warning out-of-memory service db"],
        verdicts: &[("db", "out-of-memory")],
    },
    Situation {
        name: "two services wait for one whose image does not exist",
        prepare: |world| {
            missing_image(world);
            world.deploy("front", &[], depends_on("api"));
            world.deploy("edge", &[], depends_on("front"));
        },
        findings: &["error image-not-found service api"],
        verdicts: &[("front", "image-not-found"), ("edge", "image-not-found")],
    },
    Situation {
        name: "a service is too large for every node",
        prepare: |world| {
            world.deploy("fat", &[], |spec| {
                task_spec(spec)
                    .resources
                    .get_or_insert_default()
                    .reservations = Some(Resources {
                    nano_cpus: 0,
                    memory_bytes: 900 << 30,
                });
            });
        },
        findings: &["error no-suitable-node service fat"],
        verdicts: &[("fat", "no-suitable-node")],
    },
    Situation {
        name: "a health check fails",
        prepare: |world| world.exit("db", "unhealthy", 137),
        findings: &["error unhealthy service db"],
        verdicts: &[("db", "unhealthy")],
    },
    Situation {
        name: "an update to a missing image is paused",
        prepare: |world| {
            world.pulling.insert("web");
            world.update_image("web");
            world.reject("image-not-found");
        },
        findings: &["warning update-stopped service web"],
        verdicts: &[("web", "update-stopped")],
    },
    Situation {
        name: "a pull does not finish",
        prepare: |world| {
            world.pulling.insert("api");
            world.deploy("api", &[], |_| {});
            world.wait(600);
        },
        findings: &["warning stalled service api"],
        verdicts: &[("api", "stalled")],
    },
    Situation {
        name: "the volume of the database has vanished",
        prepare: |world| {
            let volume = ClusterVolume::clone(world.state().volume("data-h4").unwrap());
            world.write(update(ClusterVolume {
                missing: true,
                ..volume
            }));
            world.exit("db", "non-zero-exit", 1);
            world.wait(60);
        },
        findings: &["error missing volume data"],
        verdicts: &[("db", "missing"), ("data", "missing")],
    },
    Situation {
        name: "a disk is full",
        prepare: full_disk,
        findings: &["error disk-full node h2"],
        verdicts: &[("h2", "disk-full"), ("shop", "")],
    },
    Situation {
        name: "a clock is wrong",
        prepare: |world| world.host("h3").clock_skew = Duration::from_secs(3600),
        findings: &["warning clock-skew node h3"],
        verdicts: &[("h3", "clock-skew")],
    },
];

pub(super) const TWO_FAULTS: [Situation; 5] = [
    Situation {
        name: "a node is down, and a port is closed on another",
        prepare: |world| {
            world.lose("h3");
            world.block("h4", HopKind::Path);
        },
        findings: &["error node-down node h3", "error path-broken node h4"],
        verdicts: &[("h3", "node-down"), ("db", "path-broken"), ("h1", "")],
    },
    Situation {
        name: "a node is down, and a service has an impossible constraint",
        prepare: |world| {
            world.deploy("picky", &[], |spec| {
                constrain(spec, "node.labels.zone==mars")
            });
            world.lose("h4");
        },
        findings: &[
            "error node-down node h4",
            "error no-suitable-node service picky",
        ],
        verdicts: &[("db", "node-down"), ("picky", "no-suitable-node")],
    },
    Situation {
        name: "the quorum is lost after a job has failed",
        prepare: |world| {
            failed_job(world);
            world.lose_quorum();
        },
        findings: &[
            "error quorum-lost managers",
            "error job-failed service nightly",
        ],
        verdicts: &[("nightly", "quorum-lost")],
    },
    Situation {
        name: "an address pool is full, and an image does not exist",
        prepare: |world| {
            full_address_pool(world);
            missing_image(world);
        },
        findings: &[
            "error address-pool-exhausted network tiny",
            "error image-not-found service api",
        ],
        verdicts: &[
            ("many", "address-pool-exhausted"),
            ("api", "image-not-found"),
        ],
    },
    Situation {
        name: "a service crashes on nodes that booted long ago, and a disk is full",
        prepare: |world| {
            full_disk(world);
            world.host("h4").booted_at = Some(Duration::from_secs(1));
            world.exit("db", "non-zero-exit", 255);
        },
        findings: &["error disk-full node h2", "error non-zero-exit service db"],
        verdicts: &[("db", "non-zero-exit"), ("h4", "")],
    },
];
