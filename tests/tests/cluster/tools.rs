//! Third-party Docker Swarm tools, unmodified, from conda-forge; see `docs/tools.md`.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, busybox};

use crate::support::Commands as _;

/// Where `tests/install` puts the programs.
const TOOLS: &str = "/var/cache/swarm-lab/tools";

/// Runs a script in an empty directory, with the `docker` command and its plugins.
fn run(cluster: &Cluster, script: &str) -> Result<String> {
    let setup = format!(
        "mkdir -p /run/work/.docker/cli-plugins; cd /run/work
         export HOME=$PWD PATH={TOOLS}/bin:/var/cache/swarm-lab/conda/bin:$PATH
         ln -sf $(command -v docker-buildx) $(command -v docker-compose) .docker/cli-plugins"
    );
    cluster.script("h1", &format!("{setup}\n{script}"))
}

/// The builder is the BuildKit inside Docker Engine, because no registry here has `moby/buildkit`.
#[test]
fn docker_builds_once_a_builder_is_created_as_the_manual_says() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let image = busybox();
    run(
        &cluster,
        &format!(
            r"printf 'FROM {image}\nARG WORD\nRUN --network=none echo $WORD >/word\nCMD cat /word\n' >Dockerfile
            echo 'services: {{app: {{build: {{context: ., args: [WORD=composed]}}}}}}' >compose.yaml
            echo .docker >.dockerignore
            docker import -c 'ENTRYPOINT [{quote}buildkitd{quote}]' /var/cache/swarm-lab/builder/root.tar moby/buildkit:buildx-stable-1",
            quote = '"'
        ),
    )?;
    let manual = include_str!("../../../docs/tools.md");
    let steps = manual
        .split("```")
        .find(|it| it.contains("docker buildx create"));
    let steps = steps.unwrap_or_default().trim_start_matches("sh\n");
    let create = steps.lines().next().unwrap_or_default();
    let refused = |command: &str| {
        let output = run(&cluster, &format!("! {command} 2>&1"))?;
        ensure!(output.contains(create), "{command}: {output}");
        Ok(())
    };
    refused("docker build -t app .")?;
    refused("DOCKER_BUILDKIT=0 docker build -t app .")?;
    refused("docker compose up --build")?;
    run(
        &cluster,
        "docker context create other --docker host=$DOCKER_HOST",
    )?;
    refused("env -u DOCKER_HOST docker --context other build -t app .")?;
    run(
        &cluster,
        "docker builder prune -af; [ -z \"$(docker ps -aq)\" ]",
    )?;

    let builds = "docker build -q --build-arg WORD=built -t app . >&2; docker run --rm app
        docker compose up --build >&2; docker compose logs --no-log-prefix";
    let output = run(&cluster, &format!("{{ {steps} }} >&2\n{builds}"))?;
    ensure!(output == "built\ncomposed", "{output}");
    // Without the variable, `docker build` does not use the builder.
    refused("docker build -t other .")
}

#[test]
fn opentofu_creates_and_destroys_a_service_and_a_container() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let image = busybox();
    let script = format!(
        r#"cat >main.tf <<'END'
terraform {{
  required_providers {{
    docker = {{ source = "registry.terraform.io/hashicorp/docker" }}
  }}
}}
resource "docker_network" "mine" {{ name = "mine" }}
resource "docker_container" "one" {{
  name         = "one"
  image        = "{image}"
  command      = ["sleep", "1000"]
  init         = true
  network_mode = docker_network.mine.name
  networks_advanced {{ name = docker_network.mine.name }}
}}
resource "docker_service" "web" {{
  name = "web"
  task_spec {{
    container_spec {{
      image             = "{image}"
      command           = ["sh", "-c", "trap 'sleep 1; exit' TERM; sleep 1000 & wait"]
      stop_grace_period = "30s"
    }}
  }}
  converge_config {{ delay = "1s" }}
}}
END
tofu init -no-color -plugin-dir {TOOLS}/plugins >/dev/null
tofu apply -no-color -auto-approve >/dev/null; docker ps -q | wc -l
tofu destroy -no-color -auto-approve >/dev/null; docker ps -aq | wc -l"#
    );
    let counts = run(&cluster, &script)?;
    ensure!(counts == "2\n0", "{counts}");
    Ok(())
}
