//! Traefik as a service, from a stack file that was written for Docker Swarm.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};
use swarm_tests::steady_load::SteadyLoad;

use super::CONDA;
use crate::support::Commands as _;

#[test]
fn traefik_routes_by_labels_and_fails_no_request_in_an_update_or_restart() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let stack = format!("{}/cases/traefik/stack.yml", env!("CARGO_MANIFEST_DIR"));
    // The image is busybox with Traefik added, and exists only on the manager.
    let image = busybox();
    cluster.script(
        "h1",
        &format!(
            "unset DOCKER_HOST; cd /var/lib/swarm
             docker export $(docker create {image}) >root.tar
             tar -rf root.tar -C {CONDA} traefik
             docker import -c 'ENTRYPOINT [\"/traefik\"]' root.tar traefik:v3.7
             swarm stack deploy --detach=false -c {stack} edge"
        ),
    )?;
    cluster.wait_script("h1", "curl -sf 127.0.0.1/host")?;

    let published = format!("{}:80", cluster.addr("h2")?).parse()?;
    let load = SteadyLoad::start(cluster.switch_netns()?, published, WAIT_TIMEOUT);
    cluster.cli("h1", "service update --hostname new edge_web")?;
    cluster.stop("h1")?;
    cluster.start("h1")?;
    // Traefik can learn of this route only through the new socket.
    let route = "--label-add 'traefik.http.routers.web.middlewares=mark' \
                 --label-add traefik.http.middlewares.mark.headers.customresponseheaders.X-Mark=1";
    cluster.wait_script("h1", &format!("swarm service update -d {route} edge_web"))?;
    cluster.wait_script("h1", "curl -sfI 127.0.0.1/host | grep -i x-mark")?;

    let requests = load.stop()?;
    let answers: BTreeSet<_> = requests.iter().map(|it| it.backend.as_deref()).collect();
    let is_a_hostname = |answer: &str| !answer.is_empty() && !answer.contains(' ');
    ensure!(answers.contains(&Some("new")), "{answers:?}");
    ensure!(
        answers.iter().all(|it| it.is_some_and(is_a_hostname)),
        "{answers:?}"
    );
    Ok(())
}
