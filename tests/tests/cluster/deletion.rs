//! Nothing in use is deleted, and no directory tree harms the daemon.

use anyhow::{Result, ensure};
use swarm_lab::wait_until;
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT};

use crate::resource_limits::{check_growth, peak_memory};
use crate::support::Commands as _;

/// Tries every way to remove the volume `name`, and prints how many volumes are dangling.
fn try_removing(name: &str) -> String {
    format!(
        "! swarm volume rm -f {name} && swarm volume prune -a -f >/dev/null && \
         grep -q kept /var/lib/swarm/volumes/{name}/_data/row && swarm volume ls -q -f dangling=true | wc -l"
    )
}

#[test]
fn a_volume_with_a_templated_name_is_kept_while_its_task_runs() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    let mount = "source=data-{{.Task.Slot}},target=/data";
    let args = format!("--init --mount {mount} busybox sleep 1000000");
    cluster.create_service("h1", "db", 1, &args)?;
    cluster.sh("h1", "db.1", "echo kept >/data/row")?;
    let shown = "swarm inspect -f '{{range .Mounts}}{{.Name}}{{end}}' $(swarm ps -q)";
    let removal = try_removing("data-1");
    cluster.expect("h1", &[(&removal, 0, "0"), (shown, 0, "data-1")])?;

    // A locked manager runs no agent, but its containers keep running.
    let stored = "cat /var/lib/swarm/certificates/* | cksum";
    let unlocked = cluster.script("h1", stored)?;
    cluster.cli("h1", "cluster update --autolock")?;
    // A manager locks its key in the background.
    cluster.wait_script("h1", &format!(r#"[ "$({stored})" != "{unlocked}" ]"#))?;
    let key = cluster.cli("h1", "unlock-key -q")?;
    cluster.kill("h1")?;
    cluster.start("h1")?;
    cluster.expect("h1", &[(&removal, 0, "0")])?;

    cluster.host_sh("h1", &format!("echo {} | swarm unlock", key.trim()))?;
    cluster.wait_ready(WAIT_TIMEOUT)?;
    cluster.cli("h1", "service rm db")?;
    wait_until(WAIT_TIMEOUT, "the unused volume can be removed", || {
        Ok(cluster.cli("h1", "volume rm data-1").ok())
    })?;
    Ok(())
}

#[test]
fn only_anonymous_volumes_are_removed_with_their_container() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let by_name =
        "v=$(swarm volume create) && swarm run --rm -v $v:/d busybox sh -c 'echo kept >/d/row' &&
        swarm rm -v $(swarm create --mount source=$v,target=/d busybox true) &&
        swarm run --rm -v $v:/d busybox cat /d/row && swarm volume rm $v >/dev/null";
    let unnamed = "swarm rm -v $(swarm create -v /d busybox true) && swarm volume ls -q | wc -l";
    let mounted_inside = "swarm volume create outer && d=/var/lib/swarm/volumes/outer/_data/disk &&
        mkdir $d && mount -t tmpfs none $d && echo kept >$d/row && ! swarm volume rm outer &&
        grep -q kept $d/row && umount $d && swarm volume rm outer";
    cluster.expect(
        "h1",
        &[
            (by_name, 0, "kept"),
            (unnamed, 0, "0"),
            (mounted_inside, 0, "outer"),
        ],
    )?;

    // A task's anonymous volume stays when another container has mounted it.
    let args = "--init --mount target=/d busybox sleep 1000000";
    cluster.create_service("h1", "db", 1, args)?;
    cluster.sh("h1", "db.1", "echo kept >/d/row")?;
    cluster.host_sh(
        "h1",
        "swarm create --name backup -v $(swarm volume ls -q):/d busybox cat /d/row && swarm service rm db",
    )?;
    wait_until(WAIT_TIMEOUT, "the task is gone", || {
        let containers = cluster.cli("h1", "ps -a --format {{.Names}}")?;
        Ok((containers == "backup\n").then_some(()))
    })?;
    cluster.expect("h1", &[("swarm start -a backup", 0, "kept")])
}

/// Nests 100,000 directories in `dir`. Every level is opened from the one above, as no path could reach it.
fn nest(cluster: &Cluster, dir: &str) -> Result<()> {
    let script = "import os, sys
at = os.open(sys.argv[1], os.O_RDONLY)
for _ in range(100_000):
    os.mkdir('a', dir_fd=at)
    above, at = at, os.open('a', os.O_RDONLY, dir_fd=at)
    os.close(above)";
    let made = cluster.run("h1", &["/usr/bin/python3", "-c", script, dir])?;
    ensure!(made.status.success(), "{made:?}");
    Ok(())
}

#[test]
fn a_tree_100_000_levels_deep_is_served_or_refused() -> Result<()> {
    let mut cluster = Cluster::unformed(1)?;
    // In memory: a disk that discards every freed block takes many minutes to delete such trees.
    cluster.use_own_disk("h1", "50%")?;
    let daemon = cluster.swarmd("h1")?;
    cluster.host_sh("h1", "swarm run --name deep -v /d busybox true")?;
    let layer = cluster.host_sh("h1", "echo /var/lib/swarm/runtime/containers/*/upper")?;
    let volume = cluster.host_sh("h1", "echo /var/lib/swarm/volumes/*/_data")?;
    nest(&cluster, layer.trim())?;
    nest(&cluster, volume.trim())?;
    let memory = peak_memory(&cluster)?;
    let refused = |command: &str| format!("{command} 2>&1 >/dev/null | grep -c 'too many levels'");
    let docker = "docker -H unix:///run/swarm/docker.sock";
    cluster.expect(
        "h1",
        &[
            (
                &format!("{docker} ps -a -s --format '{{{{.Names}}}}'"),
                0,
                "deep",
            ),
            (
                &format!("{docker} system df | grep -c 'Local Volumes'"),
                0,
                "1",
            ),
            (&refused(&format!("{docker} diff deep")), 0, "1"),
            (&format!("{docker} cp deep:/d - >/dev/null"), 1, ""),
            (&format!("{docker} export deep >/dev/null"), 1, ""),
            ("swarm rm -v deep", 0, "deep"),
            ("swarm volume ls -q | wc -l", 0, "0"),
        ],
    )?;
    wait_until(WAIT_TIMEOUT, "the files are deleted", || {
        let left = "find /var/lib/swarm/volumes /var/lib/swarm/runtime/tmp -mindepth 1 -maxdepth 1";
        Ok(cluster.host_sh("h1", left)?.is_empty().then_some(()))
    })?;
    ensure!(swarm_lab::alive(daemon.as_raw()));
    check_growth(&cluster, memory)
}

#[test]
fn a_directory_that_is_bound_at_dev_is_used_and_left_unchanged() -> Result<()> {
    let cluster = Cluster::unformed(1)?;
    let listing = "ls -liR --time-style=full-iso /var/lib/swarm/dev";
    cluster.host_sh(
        "h1",
        "mkdir /var/lib/swarm/dev /var/lib/swarm/empty && cd /var/lib/swarm/dev &&
         mknod -m 666 null c 1 3 && mknod ptmx c 5 2 && ln -s /proc/self/fd fd && echo mine >marker",
    )?;
    let before = cluster.host_sh("h1", listing)?;
    let run = |flags: &str| {
        format!("swarm run --rm {flags} busybox sh -c 'cat /dev/marker; echo /dev/*'")
    };
    let all = "/dev/fd /dev/marker /dev/null /dev/ptmx";
    cluster.expect(
        "h1",
        &[
            (&run("-v /var/lib/swarm/dev:/dev"), 0, all),
            (&run("-v /var/lib/swarm/dev:/dev/:ro --read-only"), 0, all),
            (
                &run("-v /var/lib/swarm/dev:/dev --privileged --ipc host"),
                0,
                all,
            ),
            (
                "swarm run --rm -w /dev -v /var/lib/swarm/dev:/dev busybox cat marker",
                0,
                "mine",
            ),
            (
                "! swarm run --rm -v /var/lib/swarm/dev:/dev:ro busybox touch /dev/new",
                0,
                "",
            ),
            (&run("-v /var/lib/swarm/empty:/dev"), 0, "/dev/*"),
        ],
    )?;
    ensure!(cluster.host_sh("h1", listing)? == before);
    // The machine's own, once it is known to be safe.
    let exec = "swarm run -d --name box -v /dev:/dev busybox sleep 1000 && swarm exec box head -c 3 /dev/zero | wc -c";
    let terminal = "swarm run --rm -t -v /dev:/dev busybox tty | grep -c '^/dev/pts/'";
    cluster.expect("h1", &[(exec, 0, "3"), (terminal, 0, "1")])
}

#[test]
fn prune_keeps_the_volume_of_a_service_that_has_had_no_task() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let create = "swarm volume create archive; swarm volume create spare
        swarm volume create kv-2
        swarm service create -d --name kv --replicas 0 --mount 'src=kv-{{.Task.Slot}},dst=/data' busybox
        swarm service create -d --name nightly --mode replicated-job --schedule '0 3 29 2 *' \
            --mount src=archive,dst=/data busybox true";
    cluster.script("h1", create)?;
    cluster.wait_script("h1", "swarm volume inspect archive | grep nightly")?;
    cluster.wait_script("h1", "swarm volume inspect kv-2 | grep ReservedFor")?;
    cluster.cli("h1", "volume prune --all --force")?;
    assert_eq!(cluster.script("h1", "swarm volume ls -q")?, "archive\nkv-2");
    cluster.cli("h1", "service rm nightly")?;
    let prune = "swarm volume prune --all --force | grep archive";
    cluster.wait_script("h1", prune).map(drop)
}

#[test]
fn a_confirmed_prune_keeps_a_volume_that_was_restored_during_its_prompt() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let script = "cd /run/swarm; swarm volume create data; swarm volume backup -o data.backup data
        mkfifo answer; exec 3<>answer
        script -qec 'swarm volume prune --all' /dev/null <&3 >shown & prune=$!
        until grep -q y/N shown; do kill -0 $prune; sleep 0.1; done
        swarm volume restore --replace data data.backup
        echo y >&3
        if wait $prune; then exit 1; fi
        grep 'has changed' shown; swarm volume inspect data";
    cluster.script("h1", script).map(drop)
}
