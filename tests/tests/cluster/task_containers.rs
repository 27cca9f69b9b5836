//! To Docker's clients, a task is an ordinary container. The calls are those of the tools in
//! `docs/tools.md`.

use anyhow::{Result, ensure};
use swarm_tests::cluster::{Cluster, TaskLine, busybox};

use crate::support::Commands as _;

/// Shell functions: the ID of a service's newest container, and a request that prints its status.
const FUNCTIONS: &str = r#"
    newest() { docker ps -aq --no-trunc -f label=com.docker.swarm.service.name=$1 | head -n 1 | grep .; }
    api() { curl -gs --unix-socket /run/swarm/docker.sock -w ' %{http_code}' -X $1 "http://docker$2" | tr -d '\n'; }
    same() { [ "$1" = "$2" ] || { echo "found $1, expected $2" >&2; false; }; }
    has() { case $1 in *"$2"*) ;; *) echo "found $1, expected $2" >&2; false ;; esac; }
"#;

fn run(cluster: &Cluster, host: &str, script: &str) -> Result<String> {
    cluster.script(host, &format!("{FUNCTIONS}{script}"))
}

fn wait(cluster: &Cluster, host: &str, script: &str) -> Result<String> {
    cluster.wait_script(host, &format!("{FUNCTIONS}{script}"))
}

#[test]
fn a_hostname_finds_the_newest_container_of_its_slot() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    cluster.cli("h1", "network create -d overlay net")?;
    let sleeps = format!("--init --network net {} sleep 1000", busybox());
    cluster.create_service("h1", "agent", 1, &sleeps)?;
    cluster.create_service(
        "h1",
        "db",
        1,
        &format!("--mount src=data,dst=/data {sleeps}"),
    )?;
    let check = r#"for service in agent db; do
        id=$(newest $service); name=$(docker exec $id hostname)
        same "$(docker container inspect -f '{{.Id}} {{.Config.Hostname}}' $name)" "$id $name"
        same "$(docker ps -q --no-trunc -f id=$name)" $id
        has "$(docker exec $id grep /etc/hostname /proc/self/mountinfo)" /containers/$id/hostname
        same $(docker run --rm --network container:$id $(docker inspect -f '{{.Image}}' $id) hostname) $name
        task=$(docker service ps -q -f desired-state=running $service)
        same $(docker inspect -f '{{.Status.ContainerStatus.ContainerID}}' $task) $id
        for other in agent db; do docker exec $(newest $other) ping -c 1 $name >&2; done
    done; echo $name"#;
    let kept = wait(&cluster, "h1", check)?;
    let first = run(&cluster, "h1", "docker ps -q -f name=db[.]1[.]")?;
    cluster.cli("h1", "service update --force --update-monitor 0s db")?;
    ensure!(wait(&cluster, "h1", check)? == kept);
    // The short ID of the slot's first container is not the hostname, which refers to the second.
    let remove = format!("docker rm -f {first}; docker exec {kept} true");
    run(&cluster, "h1", &remove).map(drop)
}

#[test]
fn an_ended_task_is_an_exited_container_while_it_is_in_the_history() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    let image = busybox();
    let tag = format!("docker pull -q {image}; docker tag {image} local:1; docker rmi {image}");
    cluster.script("h2", &tag)?;
    cluster.script(
        "h1",
        "echo hunter2 | swarm secret create key -; swarm network create -d overlay net
         docker service create -d --name job --no-resolve-image --constraint node.hostname==h2 \
            --restart-condition none --network net --secret key --mount src=data,dst=/data \
            -e SLOT={{.Task.Slot}} --container-label a=b local:1 sh -c 'echo fatal; exit 3'",
    )?;
    let id = wait(
        &cluster,
        "h2",
        "id=$(newest job); has \"$(docker diff $id 2>&1)\" 'has ended'; echo $id",
    )?;
    let check = format!(
        r#"same "$(docker logs -f {id})" fatal
        same $(docker wait {id}) 3
        shown='{{{{.State.Status}}}} {{{{.Path}}}} {{{{index .Config.Env 0}}}} {{{{.Config.Labels.a}}}} {{{{.Mounts}}}}'
        same "$(docker inspect -f "$shown" {id})" 'exited sh SLOT=1 b []'
        same "$(docker inspect -f '{{{{range .NetworkSettings.Networks}}}}{{{{.IPAddress}}}}{{{{end}}}}' {id})" ''
        same "$(docker ps -q)$(ls /var/lib/swarm/runtime/containers)" ''
        same "$(grep -rl hunter2 /var/lib/swarm/runtime/logs)" ''
        has "$(api POST /containers/{id}/start)" 409
        has "$(api POST /containers/{id}/kill)" 'is not running"}} 409'
        same "$(api POST /containers/{id}/stop)" ' 304'
        has "$(docker run --rm --volumes-from {id} local:1 true 2>&1)" 'name the volumes'
        docker image prune -af; docker image inspect local:1
        has "$(docker rmi local:1 2>&1)" 'is using its referenced image'"#
    );
    run(&cluster, "h2", &check)?;
    cluster.stop("h2")?;
    cluster.start("h2")?;
    wait(&cluster, "h2", &check)?;

    let events = "$(docker events --since 0 --until $(($(date +%s) + 1)) -f type=container --format '{{.Action}}' | grep destroy)";
    run(
        &cluster,
        "h2",
        &format!(
            r#"same "{events}" ''; docker rm -v {id}; same "{events}" destroy
            has "$(api GET /containers/{id}/json)" 404; docker volume inspect data"#
        ),
    )?;
    cluster.wait_script("h1", "swarm service logs job | grep fatal")?;

    cluster.cli("h1", "service update -d --force job")?;
    wait(
        &cluster,
        "h2",
        "has \"$(docker diff $(newest job) 2>&1)\" 'has ended'",
    )?;
    cluster.cli("h1", "service rm job")?;
    wait(
        &cluster,
        "h2",
        "same \"$(docker ps -aq)\" ''; docker rmi local:1",
    )
    .map(drop)
}

#[test]
fn a_restart_replaces_the_task_whatever_its_restart_policy() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let program = "sh -c 'trap \"exit 0\" TERM; sleep 1000 & wait'";
    for policy in ["none", "on-failure"] {
        let flags = format!("--restart-condition {policy} --constraint node.hostname==h2");
        let line = format!("{flags} {} {program}", busybox());
        let before = cluster.create_service("h1", policy, 1, &line)?;
        let restart = format!(
            r#"id=$(newest {policy}); same "$(api POST /containers/$id/start)" ' 304'
            docker restart $id; same $(docker inspect -f '{{{{.State.Status}}}}' $id) exited"#
        );
        run(&cluster, "h2", &restart)?;
        let after = cluster.tasks("h1", policy)?;
        let is_new = |it: &TaskLine| it.id != before[0].id && it.state.starts_with("Running");
        ensure!(after.iter().any(is_new), "{after:?}");
    }
    cluster.script("h1", "swarm status")?;
    let once = "--mount src=data,dst=/d --health-cmd 'test -e /tmp/up' --health-interval 200ms --health-start-period 1m";
    let program = "sh -c 'mkdir /d/once && touch /tmp/up && exec sleep 1000'";
    cluster.create_service(
        "h1",
        "once",
        1,
        &format!(
            "--init --constraint node.hostname==h2 {once} {} {program}",
            busybox()
        ),
    )?;
    cluster.script_fails(
        "h2",
        "docker restart $(docker ps -qf name=once)",
        "the new task has failed",
    )
}

#[test]
fn the_container_of_a_removed_service_goes_as_in_docker() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let line = format!("--stop-grace-period 1s {} sleep 1000", busybox());
    for name in ["web", "other"] {
        cluster.create_service("h1", name, 1, &line)?;
    }
    run(
        &cluster,
        "h1",
        r#"id=$(newest web); docker service rm web
        has "$(api POST "/containers/$id/wait?condition=removed")" '{"StatusCode":137'
        has "$(api DELETE "/containers/$id?force=1")" 'No such container'
        id=$(newest other); has "$(api DELETE /containers/$id)" 'container is running'
        docker rm -f $id; has "$(api GET /containers/$id/json)" 404
        docker network create mine; id=$(docker create --network mine $(docker images -q | head -n 1) true)
        has "$(docker network disconnect bridge $id 2>&1)" 'is not connected to the network bridge'"#,
    )
    .map(drop)
}

#[test]
fn requests_are_read_and_answered_as_docker_does() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let create = format!(
        "docker service create -d --name web --init {} sleep 1000",
        busybox()
    );
    cluster.script("h1", &create)?;
    cluster.wait_running("h1", "web", 1)?;
    run(
        &cluster,
        "h1",
        r#"has "$(api GET '/containers/json?filters={"status":["running"],"label":["a=<b>"]}')" '[] 200'
        has "$(api GET '/containers/json?filters={"status":["running"]}')" /web.1.
        labels() { $1 service inspect -f '{{.PreviousSpec.Labels}} {{.Spec.Labels}}' web; }
        docker service update -d web; same "$(labels docker)" 'map[] map[]'
        docker service rollback -d web
        docker service update -d --label-add v=1 web; docker service update -d --label-add v=2 web
        same "$(labels docker)" 'map[v:1] map[v:2]'
        docker service update -d web; same "$(labels docker)" 'map[v:2] map[v:2]'
        swarm service rollback -d web; same "$(labels docker)" 'map[v:2] map[v:1]'
        has $(docker version -f '{{.Server.Version}}') 28.2.0+swarm-
        same $(swarm version -f '{{.Server.Version}}') $(swarm version -f '{{.Client.Version}}')"#,
    )
    .map(drop)
}

#[test]
fn binds_of_dockers_volumes_and_of_sys_show_the_nodes() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let image = busybox();
    let volumes = "--mount type=bind,src=//var/lib/docker/volumes,dst=/v";
    run(
        &cluster,
        "h1",
        &format!(
            r#"[ ! -d /var/lib/docker ] || mount -t tmpfs none /var/lib/docker
            docker run --rm -v data:/data {image} sh -c 'echo row >/data/rows'
            same $(docker run --rm -v /var/lib/docker/volumes/data/_data:/v {image} cat /v/rows) row
            swarm service create -q --name agent --init {volumes} --mount src=own,dst=/own \
                --mount type=bind,src=/sys,dst=/sys,readonly {image} sleep 1000
            same $(swarm exec agent cat /v/data/_data/rows) row
            [ ! -e /var/lib/docker/volumes ]
            for mode in --read-only --privileged; do
                same "$(docker run --rm $mode -v /sys:/sys:ro {image} ls /sys/fs/cgroup)" "$(ls /sys/fs/cgroup)"
            done"#
        ),
    )
    .map(drop)
}

#[test]
fn a_changed_label_runs_a_job_again_as_schedulers_expect() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let job = format!(
        "timeout 60 docker service create -q --name job --mode replicated-job --mount src=runs,dst=/runs {} \
            sh -c 'echo run >>/runs/all'
         docker service update -d job
         docker service update -d --label-add last-run=now job",
        busybox()
    );
    cluster.script("h1", &job)?;
    let runs = r#"same "$(docker service ps --format '{{.CurrentState}}' job | cut -d' ' -f1 | xargs)" 'Complete Complete'"#;
    wait(&cluster, "h1", runs).map(drop)
}

#[test]
fn bollard_gets_no_volume_status_that_it_cannot_parse() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let db = format!("--init --mount src=data,dst=/data {} sleep 1000", busybox());
    cluster.create_service("h1", "db", 1, &db)?;
    cluster.cli("h1", "service scale -d db=0")?;
    let check = r#"for path in /volumes /volumes/data /system/df; do
        has "$(api GET $path)" '"ReservedFor"'
        curl -fs --unix-socket /run/swarm/docker.sock -H User-Agent: -H 'Content-Type: application/json' \
            http://docker$path | grep '"data"' | grep -v ReservedFor
    done"#;
    wait(&cluster, "h1", check).map(drop)
}
