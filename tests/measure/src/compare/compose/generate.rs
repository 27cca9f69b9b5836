//! Generates a Compose file of sole replicas from a seed. No I/O.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

/// An image declares none, the first or both of these empty `VOLUME`s.
const VOLUMES: [&str; 2] = ["/db/data", "/journal"];
/// The `VOLUME` in which an image may ship a file.
const SHIPPED: &str = "/app";
/// Targets of any mount: on the `VOLUME`s, and apart from them.
const TARGETS: [&str; 3] = [VOLUMES[0], "/media", "/certs"];
/// Targets of mounts that are writable and not shared: around, on and inside the `VOLUME`s. With others, the
/// result would depend on the order in which containers fill a volume or create mount points in it.
const PRIVATE_TARGETS: [&str; 4] = ["/db", VOLUMES[1], "/journal/inner", SHIPPED];
/// Named volumes and directories that several services may mount.
const SHARED: [&str; 3] = ["media", "certs", "./common"];

/// Returns the file of `seed`, without images and commands.
#[must_use]
pub fn generate(seed: u64) -> Value {
    let rng = &mut StdRng::seed_from_u64(seed);
    let mut file = json!({"services": {}, "volumes": {}});
    let names = &["a", "b", "c", "d", "e"][..rng.random_range(3..=5)];
    for (number, name) in names.iter().enumerate() {
        let order = if rng.random_bool(0.25) {
            "start-first"
        } else {
            "stop-first"
        };
        let mut service = json!({
            "x-volumes": VOLUMES[..rng.random_range(0..=2)],
            "volumes": mounts(rng, name, &mut file["volumes"]),
            "deploy": {"update_config": {"order": order, "monitor": "1s"}},
        });
        if rng.random_bool(0.3) {
            service["x-shipped-volumes"] = json!([SHIPPED]);
        }
        for &earlier in &names[..number] {
            let condition = match rng.random_range(0..10) {
                0..=2 => "service_started",
                3 => {
                    file["services"][earlier]["healthcheck"] =
                        json!({"test": ["CMD", "true"], "interval": "3s"});
                    "service_healthy"
                }
                _ => continue,
            };
            service["depends_on"][earlier] = json!({"condition": condition});
        }
        file["services"][name] = service;
    }
    // A single constraint cannot forbid one copy of each volume.
    if rng.random_bool(0.4) {
        let constraint = format!("node.hostname==h{}", rng.random_range(1..=3));
        file["services"][pick(rng, names)]["deploy"]["placement"] =
            json!({"constraints": [constraint]});
    }
    file
}

/// Returns the mounts of a service, and adds its named volumes to `volumes`.
fn mounts(rng: &mut StdRng, service: &str, volumes: &mut Value) -> Vec<Value> {
    let (common, private) = pick(
        rng,
        &[(0, 0), (0, 1), (1, 0), (1, 1), (2, 0), (2, 1), (1, 2)],
    );
    let mut targets = Vec::from_iter(TARGETS.sample(rng, common));
    targets.extend(PRIVATE_TARGETS.sample(rng, private));
    let mut mounts = Vec::new();
    for (number, &target) in targets.into_iter().enumerate() {
        let mut mode = "rw";
        let source = if TARGETS.contains(&target) && rng.random_bool(0.8) {
            mode = pick(rng, &["rw", "rw", "ro"]);
            pick(rng, &SHARED).to_owned()
        } else {
            match rng.random_range(0..6) {
                0 | 1 => format!("{service}{number}"),
                2 | 3 => format!("./{service}{number}"),
                _ => {
                    mounts.push(json!({"type": pick(rng, &["volume", "tmpfs"]), "target": target}));
                    continue;
                }
            }
        };
        if !source.starts_with('.') {
            volumes[&source] = json!({});
        }
        mounts.push(format!("{source}:{target}:{mode}").into());
    }
    mounts
}

fn pick<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stacks_of_the_test_run_have_every_ingredient() {
        let text = String::from_iter((1..=8).map(|seed| generate(seed).to_string()));
        for ingredient in [
            r#""x-volumes":[]"#,
            r#""x-volumes":["/db/data"]"#,
            r#""x-volumes":["/db/data","/journal"]"#,
            "x-shipped-volumes",
            r#""volumes":[]"#,
            r#""type":"volume""#,
            r#""type":"tmpfs""#,
            "./common:",
            "media:",
            ":ro",
            "service_started",
            "service_healthy",
            "start-first",
            "constraints",
        ] {
            assert!(text.contains(ingredient), "{ingredient}");
        }
    }
}
