//! Which version of an image a stack gets, when users share a tag or builds share a base.

use anyhow::{Result, ensure};
use swarm_tests::cluster::Cluster;

use crate::authorization::{User, listen};
use crate::pushed_images::write_archive;
use crate::support::Commands as _;

#[test]
fn one_file_runs_the_same_images_for_an_admin_and_a_limited_user() -> Result<()> {
    const FILE: &str = "{version: \"3.8\", services: {web: {image: own, deploy: {replicas: 0}}, db: {image: data, deploy: {replicas: 0}}}}";
    let mut cluster = Cluster::up(1, 1)?;
    listen(&mut cluster, "h1")?;
    let admin = User::root(&cluster, "h1");
    let ci = User::new(
        &cluster,
        "h1",
        "ci",
        "--role deploy --limit com.docker.stack.namespace=shop",
    )?;
    let push = |user: &User<'_>, name: &str, version: &str| {
        let archive = write_archive(&cluster, name, version)?;
        user.run(&format!("swarm image push -q {archive}"))
    };
    let deploy = |command: &str| format!("echo '{FILE}' | {command} -c - shop 2>&1");
    let runs = |service: &str, image: &str| {
        admin.run(&format!("swarm service inspect --format '{{{{.Spec.TaskTemplate.ContainerSpec.Image}}}}' {service} | grep -F {image}"))
    };
    let data = push(&admin, "data:latest", "data")?;
    let old = push(&admin, "own:latest", "one")?;
    admin.run(&deploy("swarm stack deploy"))?;
    let new = push(&ci, "own:latest", "two")?;
    ci.run(&deploy("swarm stack deploy"))?;
    ensure!(ci.run("swarm image ls --format '{{.PushedBy}}'")? == "ci");

    for user in [&admin, &ci] {
        let plan = user.run(&deploy("swarm stack deploy --dry-run"))?;
        ensure!(plan.contains("Nothing to change."), "{plan}");
    }
    for command in [
        deploy("swarm stack deploy"),
        "swarm service update -d --image own shop_web 2>&1".to_owned(),
        "docker service update -d --image own shop_web 2>&1".to_owned(),
        deploy("docker stack deploy"),
    ] {
        let output = admin.run(&command)?;
        ensure!(output.contains(&new), "{command}: {output}");
        runs("shop_web", &new)?;
        runs("shop_db", &data)?;
    }
    let bind =
        "swarm service update -d --image own --mount-add type=bind,src=/tmp,dst=/host shop_web";
    admin.fails(bind, &new)?;
    admin.run(&format!("swarm service update -d --image {old} shop_web"))?;
    runs("shop_web", &old)?;
    admin.run("swarm service rm shop_web")?;
    admin.fails(&deploy("swarm stack deploy"), "newer push by ci")
}

/// Podman drops `HEALTHCHECK` unless it builds in Docker's format (buildah#2388).
#[test]
fn a_base_is_built_first_in_dockers_format_and_is_not_pushed() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let archive = write_archive(&cluster, "own:1", "one")?;
    let script = format!(
        r#"set -e; cd $(dirname {archive}); mkdir bin; PATH=$PWD/bin:$PATH
cat >bin/docker <<'END'
#!/bin/sh
case $1 in build) echo $3 $BUILDAH_FORMAT >>built ;; save) cat own.tar ;; esac
END
chmod +x bin/docker
swarm stack deploy -c - shop >&2 <<END
services:
  app: {{build: {{additional_contexts: ['base=service:base']}}, deploy: {{replicas: 0}}}}
  base: {{build: ., image: mybase, profiles: [never]}}
END
cp /bin/true program; swarm image push program >&2
echo $(cat built) / $(swarm image ls --format '{{{{.Name}}}}')"#
    );
    let output = cluster.script("h1", &script)?;
    ensure!(
        output.ends_with("mybase docker shop_app:latest docker / program:latest shop_app:latest"),
        "{output}"
    );
    Ok(())
}
