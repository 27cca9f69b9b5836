//! `swarmd` survives the largest templates, idle connections and missing root certificates.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, ensure};
use swarm_lab::{host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox};

use crate::support::{Commands as _, quote};

const MANAGER: &str = "172.30.99.1";
/// How much a manager's peak memory may grow, in kB.
const GROWTH_MAX: u64 = 50_000;

/// Peak resident memory of h1's `swarmd`, in kB.
pub(crate) fn peak_memory(cluster: &Cluster) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.swarmd("h1")?))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let peak = peak.context("no VmHWM")?;
    Ok(peak.trim_end_matches("kB").trim().parse()?)
}

pub(crate) fn check_growth(cluster: &Cluster, before: u64) -> Result<()> {
    let growth = peak_memory(cluster)?.saturating_sub(before);
    eprintln!("peak memory: {before} kB, then {growth} kB more");
    ensure!(growth < GROWTH_MAX, "peak memory grew by {growth} kB");
    Ok(())
}

fn timed<T>(what: &str, work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let done = work();
    eprintln!("{what}: {:.2?}", began.elapsed());
    done
}

/// Runs `swarm` on h1 and expects an error that contains `cause`.
fn refused(cluster: &Cluster, args: &[&str], cause: &str) -> Result<()> {
    let argv = [&["swarm"], args].concat();
    let (code, error) = timed(cause, || cluster.attempt("h1", &argv))?;
    let error: String = error.chars().take(500).collect();
    ensure!(code == Some(1) && error.contains(cause), "{code:?} {error}");
    Ok(())
}

#[test]
fn templates_of_the_largest_sizes_are_refused_or_served_in_little_memory() -> Result<()> {
    let cluster = Cluster::up(1, 1)?;
    let image = busybox();
    let config = |name: &str, data: String, flags: &str| {
        fs::write(host_dir("h1").join("etc").join(name), data)?;
        let create = format!("swarm config create {flags} {name} /etc/swarm/{name}");
        cluster.host_sh("h1", &create)
    };
    let (include, template) = ("{{config \"big\"}}", "--template-driver golang");
    config("big", "x".repeat(1_023_999), "")?;
    config("largest", include.repeat(4), template)?;
    // Enough to show an unbounded expansion without exhausting the machine.
    config(
        "bomb",
        include.repeat(300) + &" ".repeat(1_000_000),
        template,
    )?;
    config("label", "{{.Service.Labels}}".repeat(2000), template)?;
    cluster.create_service("h1", "warm", 1, &format!("--config big {image} sleep 1000"))?;
    let before = peak_memory(&cluster)?;

    let create = ["service", "create", "--detach", "--name", "web"];
    let label = format!("big={}", "x".repeat(120_000));
    let refuse = |flags: &[&str], cause: &str| {
        let args = [&create[..], flags, &[&image, "sleep", "1000"]].concat();
        refused(&cluster, &args, cause)
    };
    let too_much = "the templates of this service expand to more than 2 MiB";
    let one = format!("X={}", "{{.Service.Labels}}".repeat(2000));
    refuse(&["--label", &label, "--env", &one], too_much)?;
    let many = (0..2000).map(|at| format!("--env=X{at}={{{{.Service.Labels.big}}}}"));
    let many: Vec<String> = many.chain([format!("--label={label}")]).collect();
    refuse(&Vec::from_iter(many.iter().map(String::as_str)), too_much)?;
    let too_large = "the template expands to more than 4 MiB";
    refuse(&["--config=big", "--config=bomb"], too_large)?;
    let [a, b, c] = ["a", "b", "c"].map(|to| format!("--config=source=largest,target=/{to}"));
    refuse(&["--config=big", &a, &b, &c], "add up to more than 8 MiB")?;

    let served = format!("--replicas=10 --config=big --config=label {a} {b} {image} sleep 1000");
    timed("served", || {
        cluster.create_service("h1", "web", 10, &served)
    })?;
    let size = cluster.sh("h1", "web.1", "cat /a /b | wc -c")?;
    ensure!(size.trim() == "8191992", "{size}");
    let update = [
        "service",
        "update",
        "--detach",
        "--label-add",
        &label,
        "web",
    ];
    refused(&cluster, &update, too_large)?;
    let update = ["config", "update", "largest", "/etc/swarm/bomb"];
    refused(&cluster, &update, too_large)?;
    check_growth(&cluster, before)
}

/// Idle connections from h2 to a port of h1, open until this is dropped.
struct Idle(Child);

impl Idle {
    fn open(cluster: &Cluster, port: u16, count: usize, protocol: &str) -> Result<Self> {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/idle.py");
        let mut command = cluster.command("h2", "/usr/bin/python3")?;
        command.args(["-c", &fs::read_to_string(script)?, MANAGER]);
        command.args([&port.to_string(), &count.to_string(), protocol]);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut idle = Self(child.spawn()?);
        let mut opened = String::new();
        BufReader::new(idle.0.stdout.take().context("a pipe")?).read_line(&mut opened)?;
        let opened = opened.trim();
        ensure!(
            opened == count.to_string(),
            "port {port} accepted {opened} of {count} connections"
        );
        Ok(idle)
    }
}

impl Drop for Idle {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn idle_connections_on_every_listener_block_no_client() -> Result<()> {
    let mut cluster = Cluster::unformed(2)?;
    let settings = [("docker", 2376), ("cluster", 3376), ("metrics", 9323)];
    for (name, port) in settings {
        let line = format!("{name}-listen = \"0.0.0.0:{port}\"");
        cluster.host_sh("h1", &format!("echo '{line}' >>/etc/swarm/swarmd.toml"))?;
    }
    cluster.stop("h1")?;
    cluster.start("h1")?;
    cluster.swarm("h1", &["init", "--advertise-addr", MANAGER])?;
    for user in ["ann", "bob"] {
        let dir = format!("/etc/swarm/{user}");
        cluster.cli("h1", &format!("cert create --out {dir} {user}"))?;
        let [from, to] = ["h1", "h2"].map(|host| host_dir(host).join("etc").join(user));
        fs::create_dir(&to)?;
        for file in ["ca.pem", "cert.pem", "key.pem"] {
            fs::copy(from.join(file), to.join(file))?;
        }
    }
    let curl = "curl -sS --max-time 60";
    let ping = |user: &str, port: u16| {
        format!(
            "cd /etc/swarm/{user}; {curl} --cacert ca.pem --cert cert.pem --key key.pem https://{MANAGER}:{port}/_ping"
        )
    };
    let responds = |script: &str, expected: &str| {
        let response = cluster.host_sh("h2", script)?;
        ensure!(response.contains(expected), "{script}: {response}");
        Ok(())
    };
    for user in ["ann", "bob"] {
        wait_until(WAIT_TIMEOUT, "the API is served", || {
            responds(&ping(user, 2376), "OK").map(Some)
        })?;
    }
    let token = cluster.cli("h1", "join-token -q worker")?;
    let join = format!("swarm join --token {} {MANAGER}:2377", token.trim());
    let link = cluster.cli("h1", "dashboard")?;
    let key = link
        .split_whitespace()
        .find_map(|url| url.split_once("key="));
    let key = key.context("no link")?.1;
    let dashboard = format!(
        "to=$({curl} -k -w '%{{redirect_url}}' https://{MANAGER}:2378/login?key={key}); \
         {curl} -k -w '%{{http_code}}' -o /dev/null -H \"x-swarm: ${{to#*#}}\" https://{MANAGER}:2378/api/events"
    );
    let metrics = format!("{curl} -f http://{MANAGER}:9323/health http://{MANAGER}:9323/metrics");
    let open_files = || -> Result<usize> {
        Ok(fs::read_dir(format!("/proc/{}/fd", cluster.swarmd("h1")?))?.count())
    };
    let (memory, files) = (peak_memory(&cluster)?, open_files()?);

    // All listeners at once; each client comes from the same address as the idle connections.
    let listeners = [
        (2377, "tls", join, "joined"),
        (2376, "tls", ping("ann", 2376), "OK"),
        (3376, "tls", ping("ann", 3376), "OK"),
        (2378, "tls", dashboard, "200"),
        (9323, "http", metrics, "swarm_node_info"),
    ];
    let idle: Result<Vec<Idle>> = std::thread::scope(|scope| {
        let (cluster, responds) = (&cluster, &responds);
        let threads = listeners.map(|(port, protocol, client, expected)| {
            std::thread::Builder::new().spawn_scoped(scope, move || {
                let open = || Idle::open(cluster, port, 5000, protocol);
                let idle = timed(&format!("{port}: opening"), open)?;
                timed(&format!("{port}: client"), || responds(&client, expected))?;
                Ok(idle)
            })
        });
        let results = threads.map(|thread| thread?.join().map_err(|_| anyhow!("a panic"))?);
        results.into_iter().collect()
    });
    let idle = idle?;
    let more = open_files()?.saturating_sub(files);
    ensure!(more < 5 * 256 + 50, "{more} more file descriptors");
    check_growth(&cluster, memory)?;
    drop(idle);

    // A user at the limit gets the reason, and other users are served.
    let held = Idle::open(&cluster, 2376, 520, "/etc/swarm/bob")?;
    wait_until(WAIT_TIMEOUT, "bob is at the limit", || {
        responds(&ping("bob", 2376), "too many connections for bob").map(Some)
    })?;
    responds(&ping("ann", 2376), "OK")?;
    drop(held);
    wait_until(WAIT_TIMEOUT, "bob is served again", || {
        responds(&ping("bob", 2376), "OK").map(Some)
    })
}

#[test]
fn otlp_works_and_swarmd_restarts_on_a_host_without_root_certificates() -> Result<()> {
    let mut cluster = Cluster::up(1, 1)?;
    // Only in the host's own mount namespace.
    let hide = "[ ! -d /etc/ssl/certs ] || mount -t tmpfs none /etc/ssl/certs";
    cluster.host_sh("h1", hide)?;
    cluster.stop("h1")?;
    cluster.start("h1")?;
    let log = cluster.log("h1")?;
    ensure!(log.contains("no root certificates"), "roots are left");

    let image = busybox();
    let endpoint = "--log-opt=otlp-endpoint=http://127.0.0.1:4318";
    let command = "echo hello-otlp; exec sleep 1000";
    let args = format!(
        "--log-driver=otlp {endpoint} {image} sh -c {}",
        quote(command)
    );
    let tasks = cluster.create_service("h1", "web", 1, &args)?;
    cluster.stop("h1")?;
    cluster.start("h1")?;
    let collector = "import socket\n\
        peer, _ = socket.create_server(('127.0.0.1', 4318)).accept()\n\
        request = b''\n\
        while b'hello-otlp' not in request: request += peer.recv(4096)";
    let (code, error) = cluster.attempt("h1", &["timeout", "60", "python3", "-c", collector])?;
    ensure!(code == Some(0), "the line has not arrived: {error}");
    ensure!(cluster.wait_running("h1", "web", 1)? == tasks);
    ensure!(!cluster.log("h1")?.contains("panicked"));

    // An unwritable log does not cause a panic (exit status 101) either.
    let start = "echo '[' >/etc/swarm/bad.toml; swarmd --config /etc/swarm/bad.toml 2>/dev/full";
    cluster.expect("h1", &[(start, 1, "")])
}

#[test]
fn a_missing_memory_cgroup_is_named_with_its_remedy() -> Result<()> {
    const REMEDY: &str = "cgroup_enable=memory";
    let mut cluster = Cluster::up(1, 1)?;
    cluster.stop("h1")?;
    let hide = "cd /sys/fs/cgroup
        if [ -d memory ]; then umount memory; else echo cpu pids >/run/listed; mount --bind /run/listed cgroup.controllers; fi";
    cluster.script("h1", hide)?;
    cluster.start("h1")?;
    cluster.wait_output("h1", "status", REMEDY)?;
    // `swarm upgrade` rolls back if this check finds something new.
    cluster.cli("h1", "net check")?;
    cluster.script("h1", &format!("docker info 2>&1 | grep {REMEDY}"))?;
    cluster.cli_fails("h1", "run --rm --memory 64m busybox true", REMEDY)?;
    cluster.cli("h1", "run --rm busybox true")?;
    cluster.cli(
        "h1",
        "service create -d --name web --limit-memory 64m nginx",
    )?;
    cluster.wait_output("h1", "why web", REMEDY).map(drop)
}
