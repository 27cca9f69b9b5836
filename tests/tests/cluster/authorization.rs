//! Roles and limits, checked against the resources that a spec actually gets.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

const STACK: &str = "com.docker.stack.namespace";

/// A shell on a host, in which `swarm` and `docker` run as one user.
pub(crate) struct User<'a> {
    cluster: &'a Cluster,
    host: &'static str,
    env: String,
}

impl<'a> User<'a> {
    pub(crate) fn root(cluster: &'a Cluster, host: &'static str) -> Self {
        let env = "DOCKER_HOST=unix:///run/swarm/docker.sock".to_owned();
        Self { cluster, host, env }
    }

    /// Creates a certificate on h1, and uses it at the `docker-listen` of `at`.
    pub(crate) fn new(cluster: &'a Cluster, at: &str, name: &str, flags: &str) -> Result<Self> {
        let dir = format!("/etc/swarm/{name}");
        Self::root(cluster, "h1").wait_for("swarm node ls")?;
        Self::root(cluster, "h1").run(&format!("swarm cert create --out {dir} {flags} {name}"))?;
        let url = format!("tcp://{}:2376", cluster.addr(at)?);
        let env = format!(
            "DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH={dir} DOCKER_HOST={url} SWARM_HOST={url}"
        );
        let user = Self {
            cluster,
            host: "h1",
            env,
        };
        user.wait_for("docker version")?;
        Ok(user)
    }

    pub(crate) fn run(&self, script: &str) -> Result<String> {
        let script = format!("set -e; export {}\n{script}", self.env);
        Ok(self.cluster.host_sh(self.host, &script)?.trim().to_owned())
    }

    fn wait_for(&self, script: &str) -> Result<String> {
        wait_until(WAIT_TIMEOUT, script, || self.run(script).map(Some))
    }

    pub(crate) fn fails(&self, script: &str, reason: &str) -> Result<()> {
        let output = self.run(&format!("! ({script}) 2>&1"))?;
        ensure!(output.contains(reason), "{script}: {output}");
        Ok(())
    }

    /// Creates a service that prints the file `row` of a volume.
    fn mount(&self, name: &str, flags: &str, source: &str) -> Result<String> {
        self.run(&format!(
            "swarm service create -d --name {name} {flags} --init --restart-delay 1s \
             --mount 'source={source},target=/v' busybox sh -c 'cat /v/row; sleep 1000'"
        ))
    }

    /// Checks that the managers reject the mount, or the node rejects the task.
    fn cannot_mount(&self, name: &str, flags: &str, source: &str, reason: &str) -> Result<()> {
        let output = match self.mount(name, flags, source) {
            Err(error) => format!("{error:#}"),
            Ok(_) => self.wait_for(&format!(
                "swarm service ps --no-trunc {name} | grep -E 'Rejected|Running +Running'"
            ))?,
        };
        ensure!(
            output.contains("permission denied") && output.contains(reason),
            "{source}: {output}"
        );
        Ok(())
    }

    fn reads(&self, service: &str, row: &str) -> Result<()> {
        self.wait_for(&format!("swarm service logs {service} | grep {row}"))
            .map(drop)
    }
}

pub(crate) fn listen(cluster: &mut Cluster, host: &str) -> Result<()> {
    cluster.stop(host)?;
    let setting = "echo 'docker-listen = \"0.0.0.0:2376\"' >>/etc/swarm/swarmd.toml";
    cluster.host_sh(host, setting)?;
    cluster.start(host)
}

/// Returns the command for a service that writes `row` into a volume once, and prints it at each start.
fn writer(name: &str, source: &str) -> String {
    format!(
        "swarm service create -d --name {name} --init --mount 'source={source},target=/v' \
         busybox sh -c '[ -e /v/row ] || echo first-$(hostname) >/v/row; cat /v/row; sleep 1000'"
    )
}

#[test]
fn a_deployer_gets_no_volume_of_an_admin_or_another_team_by_naming_it() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    listen(&mut cluster, "h1")?;
    let root = User::root(&cluster, "h1");
    let dan = User::new(&cluster, "h1", "dan", "--role deploy")?;
    let shop = User::new(
        &cluster,
        "h1",
        "shop",
        &format!("--role deploy --limit {STACK}=shop"),
    )?;
    let own = format!("--label {STACK}=shop");
    root.run(
        "mkdir /etc/swarm/dir; echo of-the-host >/etc/swarm/dir/row
        swarm volume create -o type=none -o o=bind -o device=/etc/swarm/dir hostdir",
    )?;
    root.run(&writer("agent --cap-add SYS_ADMIN", "state"))?;
    root.run(&writer(
        &format!("shop_eu_db --label {STACK}=shop_eu"),
        "shop_eu_db",
    ))?;
    root.reads("agent", "first")?;
    root.reads("shop_eu_db", "first")?;
    dan.cannot_mount("a", "", "hostdir", "reserved for admins")?;
    // Only the node can expand this template.
    root.run("swarm volume create -o type=none -o o=bind -o device=/etc/swarm/dir h1")?;
    dan.cannot_mount(
        "b",
        "",
        "{{.Node.Hostname}}",
        "swarm volume assign --deployers h1",
    )?;
    root.run("swarm service update -d --force b")?;
    shop.cannot_mount("c", &own, "shop_eu_db", "another team")?;
    // The volumes outlive their services, and so do their owners.
    root.run("swarm service rm agent shop_eu_db")?;
    dan.cannot_mount("d", "", "state", "reserved for admins")?;
    shop.cannot_mount("e", &own, "shop_eu_db", "belongs to another owner")?;
    ensure!(!root.run("swarm service logs b")?.contains("of-the-host"));

    let assign = format!("swarm volume assign --owner {STACK}=shop");
    shop.fails(&format!("{assign} hostdir"), "permission denied")?;
    root.fails(&format!("{assign} absent"), "no such volume")?;
    root.fails("swarm volume assign --owner shop hostdir", "invalid owner")?;
    root.run(&format!("{assign} hostdir shop_eu_db"))?;
    root.run("swarm volume owners | grep 'hostdir  *assigned.*=shop'; swarm volume owners | grep 'state  *admins'")?;
    shop.reads("e", "first")?;
    wait_until(WAIT_TIMEOUT, "the assignment", || {
        shop.mount("f", &own, "hostdir").map(Some)
    })?;
    shop.reads("f", "of-the-host")?;

    // A team's own volume passes from one of its services to the next.
    shop.run(&writer(&format!("db {own}"), "shop_data-{{.Task.Slot}}"))?;
    shop.reads("db", "first")?;
    shop.run("swarm service rm db")?;
    shop.mount("g", &own, "shop_data-1")?;
    shop.reads("g", "first")
}

#[test]
fn a_volume_without_a_recorded_owner_goes_to_the_service_that_mounts_it() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let record = "/var/lib/swarm/containers/volumes/shop_old";
    let root = User::root(&cluster, "h1");
    root.run(&format!(
        "swarm volume create shop_old; swarm volume create shop_left; cp {record} /etc/swarm/record"
    ))?;
    root.run(&writer("db --label team=shop", "shop_old"))?;
    let row = root.wait_for("swarm service logs --raw db | grep first")?;
    // The record as feature level 7 leaves it.
    root.run(&format!("cp /etc/swarm/record {record}"))?;
    listen(&mut cluster, "h1")?;
    let shop = User::new(&cluster, "h1", "shop", "--role deploy --limit team=shop")?;
    shop.cannot_mount("left", "--label team=shop", "shop_left", "has no owner")?;
    shop.run("swarm service rm db")?;
    shop.mount("heir", "--label team=shop", "shop_old")?;
    shop.reads("heir", &row)
}

#[test]
fn deployer_cannot_escalate_through_networks_log_drivers_or_rollbacks() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    listen(&mut cluster, "h1")?;
    let root = User::root(&cluster, "h1");
    let dan = User::new(&cluster, "h1", "dan", "--role deploy")?;
    root.run("swarm network create -d macvlan --scope swarm --subnet 192.0.2.0/24 -o parent=eth0 lan
        echo 'sleep 1000' | swarm config create program -
        swarm service create -d --name tamed --replicas 0 --update-failure-action rollback --mount type=bind,source=/tmp,target=/t busybox true
        swarm service update -d --mount-rm /t --config-add program tamed
        printf 'version: \"3\"\\nservices: {web: {image: nginx, networks: [lan]}}\\nnetworks: {lan: {external: true}}' >/etc/swarm/c.yml")?;
    let mut accepted = Vec::new();
    for line in [
        "swarm service create -d --replicas 0 --network lan nginx",
        "docker service create -d --replicas 0 --network lan nginx",
        "swarm stack deploy --dry-run -c /etc/swarm/c.yml web",
        "swarm network rm lan",
        "swarm service create -d --replicas 0 --log-driver otlp --log-opt otlp-endpoint=http://collector.invalid nginx",
        "docker service create -d --replicas 0 --log-driver syslog --log-opt syslog-address=tcp://logs.invalid:514 nginx",
        "echo 'exit 1' | swarm config update program -",
        "swarm service rollback -d --to 1 tamed",
    ] {
        accepted.extend(dan.fails(line, "permission denied").err());
    }
    ensure!(accepted.is_empty(), "{accepted:#?}");

    // Not even an admin's rollback restores what the cluster has stopped allowing.
    root.run("swarm cluster update --allow privileged
        swarm service create -d --name probe --init --privileged --restart-condition none --update-failure-action rollback busybox sleep 1000
        swarm cluster update --disallow privileged")?;
    cluster.wait_running("h1", "probe", 1)?;
    root.run("swarm service update -d --privileged=false --args false probe")?;
    root.wait_for("swarm service inspect probe | grep 'cannot be rolled back.*privileged'")?;
    root.fails("swarm service rollback -d probe", "does not allow")
}

#[test]
fn a_worker_shows_a_team_only_its_own_networks() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    listen(&mut cluster, "h2")?;
    let rita = User::new(&cluster, "h2", "rita", "--role read --limit team=shop")?;
    User::root(&cluster, "h1").run("swarm network create -d overlay --label team=shop ours; swarm network create -d overlay theirs
        swarm service create -d --name web --constraint node.hostname==h2 --network ours --network theirs nginx")?;
    cluster.wait_running("h1", "web", 1)?;
    for program in ["swarm", "docker"] {
        let seen = rita.run(&format!("{program} network ls"))?;
        ensure!(seen.contains("ours") && !seen.contains("theirs"), "{seen}");
        let output = rita.run(&format!("! {program} network inspect theirs 2>&1"))?;
        ensure!(!output.contains("Subnet"), "{output}");
    }
    Ok(())
}

#[test]
fn rebalancing_leaves_a_task_with_an_unmounted_volume_alone() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    crate::volumes::kept::import_store(&cluster, "1")?;
    User::root(&cluster, "h1").run(
        "swarm node update --availability pause h2
        create='swarm service create -d --no-resolve-image --replicas 2'
        $create --name cache store:1 sh -c 'echo row >/log/rows; sleep 9999'
        $create --name scratch store:1",
    )?;
    cluster.wait_running("h1", "cache", 2)?;
    cluster.wait_running("h1", "scratch", 2)?;
    User::root(&cluster, "h1").run("swarm node update --availability active h2")?;
    let check = |cluster: &Cluster| -> Result<()> {
        let plan = User::root(cluster, "h1")
            .wait_for("plan=$(swarm rebalance --dry-run); echo \"$plan\" | grep -c 'cache\\.' | grep -qx 0; echo \"$plan\" | grep -B9 -A9 'scratch\\.'")?;
        ensure!(!plan.contains("cache."), "{plan}");
        ensure!(
            plan.contains("Skipping cache: the image has the VOLUME /log"),
            "{plan}"
        );
        Ok(())
    };
    check(&cluster)?;
    // A restarted agent reports the volume again for its existing tasks.
    cluster.stop("h1")?;
    cluster.start("h1")?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    check(&cluster)
}

#[test]
fn a_team_gets_neither_the_image_nor_the_host_name_of_another() -> Result<()> {
    let mut cluster = Cluster::up(2, 1)?;
    listen(&mut cluster, "h1")?;
    let archive = crate::pushed_images::write_archive(&cluster, "own:1", "private")?;
    let limited = |name: &str| {
        User::new(
            &cluster,
            "h1",
            name,
            &format!("--role deploy --limit team={name}"),
        )
    };
    let (shop, blog) = (limited("shop")?, limited("blog")?);
    let image = shop.run(&format!("swarm image push -q {archive}"))?;
    let create = |name: &str, rest: &str| {
        format!(
            "swarm service create -d --name {name} --label team={name} --init {rest} sh -c 'cat /version; exec httpd -f'"
        )
    };
    shop.run(&create(
        "shop",
        "--mode global --route shop.example:80 own:1",
    ))?;
    shop.reads("shop", "private")?;
    cluster.wait_running("h1", "shop", 2)?;

    ensure!(blog.run("swarm image ls -q")?.is_empty());
    blog.fails("swarm image rm own:1", "own:1")?;
    blog.fails(
        &create("blog", "--route shop.example/blog:80 busybox"),
        "shop.example",
    )?;
    // Every node has the image, but none runs it for this team.
    blog.run(&create("blog", &format!("--no-resolve-image {image}")))?;
    blog.wait_for("swarm service ps blog | grep Rejected")?;
    // Knowing the digests of its layers does not replace sending them.
    let pushed = blog.run(&format!("swarm image push --tag blog {archive} 2>&1"))?;
    ensure!(pushed.contains("Sent 2 of 2 layers"), "{pushed}");
    Ok(())
}

#[test]
fn backup_commands_need_the_rights_for_a_change_of_the_command() -> Result<()> {
    const REASON: &str = "adminonly";
    let mut cluster = Cluster::up(1, 1)?;
    listen(&mut cluster, "h1")?;
    let dan = User::new(
        &cluster,
        "h1",
        "dan",
        &format!("--role deploy --limit {STACK}=a"),
    )?;
    let root = User::root(&cluster, "h1");
    let deploy = |labels: &str| {
        format!(
            "echo '{{services: {{db: {{image: busybox, secrets: [adminonly], deploy: {{replicas: 0, labels: [{labels}]}}}}}}, \
             secrets: {{adminonly: {{external: true}}}}}}' | swarm stack deploy -d -c - a"
        )
    };
    root.run("echo x | swarm secret create adminonly -")?;
    root.run(&deploy("swarm.backup.after=true"))?;
    root.run(&deploy(""))?;
    for command in [
        "swarm service update -d --label-add swarm.backup.before=true a_db",
        "docker service update -d --label-add swarm.backup.after=true a_db",
        "swarm service update -d --container-label-add swarm.backup.before=true a_db",
        "swarm service rollback -d a_db",
        "swarm stack rollback a",
        &deploy("swarm.backup.before=true"),
    ] {
        dan.fails(command, REASON)?;
    }
    dan.run("swarm service update -d --label-add note=1 a_db")?;
    dan.run("swarm service update -d --label-add swarm.backup.pause=false a_db")?;
    root.run("swarm service update -d --container-label-add swarm.backup.before=true a_db")?;
    dan.fails(
        "swarm service update -d --label-rm swarm.backup.pause a_db",
        REASON,
    )?;

    // The command would run in the task that still has the secret.
    let image = swarm_tests::cluster::busybox();
    root.run(&format!(
        "swarm service create --name a_old --label {STACK}=a --secret adminonly {image} sleep 1000"
    ))?;
    dan.fails(
        "swarm service update -d --secret-rm adminonly --label-add swarm.backup.before=true a_old",
        "in an earlier task",
    )?;

    root.run("swarm service update -d --secret-rm adminonly a_db")?;
    dan.run("swarm service update -d --label-add swarm.backup.before=true a_db")?;
    Ok(())
}
