//! Releases that go back by the advice that the product prints, and a deployment without a registry.

use std::fs;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use swarm_lab::wait_until;

use super::containers::Service::Web;
use super::verdict::Allowed;
use super::world::{World, log};
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;
use crate::operator::steps::pick;

const DEPLOY: &str = "stack deploy -c compose.yaml -c overrides.yaml --prune --detach=false shop";

/// Refuses a schema that is newer than its own, as Alembic does.
const STRICT_MIGRATION: &str = r#"
import os, sys, psycopg2
password = open("/run/secrets/db_password").read().strip()
with psycopg2.connect(host="db", user="postgres", password=password).cursor() as cursor:
    cursor.execute("CREATE TABLE IF NOT EXISTS schemas (number bigint)")
    cursor.execute("SELECT coalesce(max(number), 0) FROM schemas")
    if cursor.fetchone()[0] > int(os.environ["SCHEMA"]):
        sys.exit("unknown revision")
    cursor.execute("INSERT INTO schemas VALUES (%s); COMMIT", (os.environ["SCHEMA"],))
os.execvp("shop", ["shop", "migrate"])
"#;

/// What is wrong with a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    /// Nothing that the cluster can see.
    None,
    Program,
    Config,
    Secret,
    Migration,
}

/// What a release adds to the application's file.
#[derive(Clone, Copy, Debug)]
struct Overrides {
    schema: u64,
    /// The suffix of the names of its config and its secret.
    suffix: u64,
    failure_action: &'static str,
    flaw: Flaw,
}

impl Overrides {
    fn write(self, world: &World) -> Result<()> {
        let token = if self.flaw == Flaw::Secret {
            "bad"
        } else {
            "good"
        };
        fs::write(world.path("token"), token)?;
        let serve = match self.flaw {
            Flaw::Program => "exit 1",
            _ => "busybox grep -q good /run/secrets/token && exec shop serve",
        };
        let migrate = match self.flaw {
            Flaw::Migration => "exit(1)",
            _ => STRICT_MIGRATION,
        };
        let mut file: Value = json!({
            "services": {
                "web": {
                    "init": true,
                    "entrypoint": ["sh", "-c", serve],
                    "secrets": ["token"],
                    "deploy": {"update_config": {"failure_action": self.failure_action}},
                },
                "migrate": {
                    "entrypoint": ["python3", "-c", migrate],
                    "environment": {"SCHEMA": self.schema.to_string()},
                },
            },
            "configs": {"settings": {"name": format!("shop_settings-{}", self.suffix)}},
            "secrets": {"token": {"name": format!("shop_token-{}", self.suffix), "file": "token"}},
        });
        if self.flaw == Flaw::Config {
            file["configs"]["settings"]["content"] = json!("not JSON");
        }
        Ok(fs::write(
            world.path("overrides.yaml"),
            format!("{file:#}"),
        )?)
    }
}

/// Deploys a release and then a flawed one, with `--prune` and mostly with new names for the config and
/// the secret. The advised rollback must restore the first, although its migration would now fail.
pub(super) fn as_advised(world: &mut World, rng: &mut StdRng) -> Result<Allowed> {
    let now = UNIX_EPOCH.elapsed()?.as_secs();
    let good = Overrides {
        schema: now,
        suffix: now,
        failure_action: pick(rng, &["pause", "rollback"]),
        flaw: Flaw::None,
    };
    let flaws = [
        Flaw::None,
        Flaw::Program,
        Flaw::Config,
        Flaw::Secret,
        Flaw::Migration,
    ];
    let next = Overrides {
        schema: now + 1,
        suffix: now + u64::from(rng.random_bool(0.6)),
        flaw: pick(rng, &flaws),
        ..good
    };
    log(format_args!("{next:?}"));
    world.version.release += 1;
    good.write(world)?;
    world.swarm(DEPLOY)?;
    world.check(&Allowed::replacing(&[Web]))?;

    let former = world.version;
    world.version.release += 1;
    world.version.banner += 1;
    next.write(world)?;
    let command = if next.flaw == Flaw::None {
        world.swarm(DEPLOY)?;
        "stack rollback shop".to_owned()
    } else {
        let output = world.swarm_fails(DEPLOY, "failed")?;
        let history = "swarm stack history --format '{{.Deployment}}' shop | head -n 1";
        let number = world.sh(CONSOLE, history)?.trim().parse()?;
        world.deployments.broken.push(number);
        let command =
            advised_rollback(&output).with_context(|| format!("no advice in: {output}"))?;
        wait_until(WAIT_TIMEOUT, "`status` has the same advice", || {
            let status = world.sh(CONSOLE, "swarm status || true")?;
            ensure!(
                advised_rollback(&status).as_ref() == Some(&command),
                "{status}"
            );
            Ok(Some(()))
        })?;
        command
    };
    world.version = former;
    world.swarm(format_args!("{command} --detach=false"))?;
    world.check(&Allowed::replacing(&[Web]))?;
    // Running tasks do not show whether their config and secret are back too.
    world.swarm("service update --force shop_web")?;
    world.check(&Allowed::replacing(&[Web]))?;

    world.version.release += 2;
    world.deploy()?;
    Ok(Allowed::replacing(&[Web]))
}

/// Returns the arguments of the first rollback command that `text` quotes.
fn advised_rollback(text: &str) -> Option<String> {
    let mut commands = text.split('`').filter_map(|it| it.strip_prefix("swarm "));
    commands
        .find(|it| it.contains(" rollback "))
        .map(str::to_owned)
}

/// Deploys the unchanged file while the registry is down. That must replace no task.
pub(super) fn without_registry(world: &mut World, _: &mut StdRng) -> Result<Allowed> {
    let images =
        "swarm service inspect -f '{{.Spec.TaskTemplate.ContainerSpec.Image}}' shop_db shop_cache";
    let before = world.sh(CONSOLE, images)?;
    world.cluster.stop_registry()?;
    let deployed = world.deploy();
    world.cluster.start_registry()?;
    deployed?;
    let after = world.sh(CONSOLE, images)?;
    ensure!(after == before, "the images were {before}, and are {after}");
    Ok(Allowed::default())
}
