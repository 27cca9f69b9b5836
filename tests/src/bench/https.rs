//! Compares the HTTPS proxy with Traefik and nginx, in turns and in front of the same task.

use std::fs;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};

use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};
use super::{Background, Bench, cpu_of, memory_of};
use crate::cluster::{Cluster, WAIT_TIMEOUT, nginx};
use crate::lab::{host_dir, wait_until};

/// Each proxy with its port on h1.
const PROXIES: [(&str, u16); 3] = [("swarm", 443), ("Traefik", 8443), ("nginx", 9443)];
/// The host port at which the other proxies reach the task.
const BACKEND_PORT: u16 = 8080;
const CONNECTIONS: u32 = 64;
const SECONDS: u32 = 5;

#[derive(Default)]
struct Measured {
    rate: Samples,
    cpu_micros: Samples,
    memory: Samples,
}

/// Runs the benchmark.
///
/// # Errors
/// Fails if a proxy does not start, or a request fails.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let cluster = Cluster::up(2, 1)?;
    let _others = start(&cluster)?;
    let mut measured = PROXIES.map(|_| Measured::default());
    for round in 0..bench.rounds {
        for turn in 0..PROXIES.len() {
            let index = (round + turn) % PROXIES.len();
            measure(&cluster, PROXIES[index].1, &mut measured[index])?;
        }
    }
    let mut section = Section::with_percentiles("HTTPS routes");
    for ((name, _), it) in PROXIES.iter().zip(&measured) {
        section.add_samples(&format!("{name}, requests per second"), &it.rate, None);
        section.add_samples(
            &format!("{name}, CPU per request in µs"),
            &it.cpu_micros,
            None,
        );
        section.add_samples(&format!("{name}, resident MiB"), &it.memory, None);
    }
    let [ours, traefik, nginx] = &measured;
    let ratio = ours.rate.ratio_to(&traefik.rate);
    section.headline("HTTPS: our requests / Traefik's", ratio, Goal::AtLeast(1.5));
    section.headline("HTTPS: resident MiB", ours.memory.max(), Goal::AtMost(30.0));
    section.note(format!(
        "Our requests / nginx's: {:.2}. `wrk` on another host keeps {CONNECTIONS} HTTP/1.1 connections busy for {SECONDS} s. \
         Every proxy has the same P-256 certificate, reuses its backend connections and writes an access log.",
        ours.rate.ratio_to(&nginx.rate)
    ));
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    Ok(())
}

/// Creates the secret `pem` for shop.example, from `cert.pem` and `key.pem` in the directory of h1.
pub(super) fn create_certificate(cluster: &Cluster) -> Result<()> {
    let dir = host_dir("h1").display().to_string();
    let certificate = format!(
        "cd {dir} && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop \
            -keyout key.pem -out cert.pem -addext subjectAltName=DNS:shop.example &&
        cat cert.pem key.pem | swarm secret create pem -"
    );
    cluster.host_sh("h1", &certificate).map(drop)
}

/// Starts the task and all proxies on h1. Returns the processes of Traefik and nginx.
fn start(cluster: &Cluster) -> Result<Vec<Background>> {
    let (dir, addr) = (host_dir("h1").display().to_string(), cluster.addr("h1")?);
    create_certificate(cluster)?;
    let flags = format!(
        "--constraint node.hostname==h1 --log-driver none --route host=shop.example,port=80,tls-secret=pem \
         --publish mode=host,published={BACKEND_PORT},target=80 {}",
        nginx()
    );
    cluster.service("h1", "web", 1, &Vec::from_iter(flags.split(' ')))?;
    let [_, (_, traefik_port), (_, nginx_port)] = PROXIES;
    let routes = format!(
        "http:
  routers: {{web: {{rule: Host(`shop.example`), service: web, tls: {{}}}}}}
  services: {{web: {{loadBalancer: {{servers: [{{url: 'http://{addr}:{BACKEND_PORT}'}}]}}}}}}
tls: {{certificates: [{{certFile: {dir}/cert.pem, keyFile: {dir}/key.pem}}]}}"
    );
    fs::write(format!("{dir}/traefik.yaml"), routes)?;
    let config = format!(
        "daemon off; worker_processes auto; pid {dir}/nginx.pid; events {{}}
        http {{ access_log {dir}/nginx.log combined buffer=64k; keepalive_requests 1000000;
            upstream web {{ server {addr}:{BACKEND_PORT}; keepalive 256; }}
            server {{ listen {nginx_port} ssl; ssl_protocols TLSv1.3;
                ssl_certificate {dir}/cert.pem; ssl_certificate_key {dir}/key.pem;
                location / {{ proxy_pass http://web; proxy_http_version 1.1; proxy_set_header Connection '';
                    proxy_set_header Host $host; proxy_set_header X-Forwarded-For $remote_addr; }} }} }}"
    );
    fs::write(format!("{dir}/nginx.conf"), config)?;
    let commands = [
        format!(
            "traefik --entrypoints.web.address=:{traefik_port} --providers.file.filename={dir}/traefik.yaml \
             --accesslog.filepath={dir}/traefik.log --accesslog.bufferingsize=100 --global.checknewversion=false"
        ),
        format!("nginx -e {dir}/nginx.err -c {dir}/nginx.conf"),
    ];
    let mut started = Vec::new();
    for line in commands {
        let mut command = cluster.command("h1", "sh")?;
        command
            .args(["-c", &format!("exec {line}")])
            .stdout(Stdio::null());
        started.push(Background(command.spawn()?));
    }
    let name =
        format!("echo {addr} shop.example >/run/hosts && mount --bind /run/hosts /etc/hosts");
    cluster.host_sh("h2", &name)?;
    for (name, port) in PROXIES {
        let get = format!("curl -fsS --cacert {dir}/cert.pem https://shop.example:{port}");
        wait_until(WAIT_TIMEOUT, &format!("{name} answers"), || {
            cluster.host_sh("h2", &get).map(Some)
        })?;
    }
    Ok(started)
}

fn measure(cluster: &Cluster, port: u16, into: &mut Measured) -> Result<()> {
    let list = format!("ss -lntpH 'sport = {port}' | grep -o 'pid=[0-9]*' | cut -c5- | sort -u");
    let pids = cluster.host_sh("h1", &list)?;
    let mut pids: Vec<i32> = pids.lines().map(str::parse).collect::<Result<_, _>>()?;
    // swarmd holds the listening socket too, but serves no request.
    let swarmd = cluster.swarmd("h1")?.as_raw();
    pids.retain(|pid| *pid != swarmd);
    let before = cpu_of(&pids)?;
    let load = format!("wrk -t1 -c{CONNECTIONS} -d{SECONDS}s https://shop.example:{port}/");
    let output = cluster.host_sh("h2", &load)?;
    ensure!(
        !output.contains("Non-2xx") && !output.contains("Socket errors"),
        "{output}"
    );
    let rate = output
        .lines()
        .find_map(|line| line.strip_prefix("Requests/sec:"));
    let rate: f64 = rate.context("wrk has printed no rate")?.trim().parse()?;
    into.rate.push(rate);
    into.cpu_micros
        .push((cpu_of(&pids)? - before) * 1e6 / (rate * f64::from(SECONDS)));
    let memory = pids.iter().map(|pid| memory_of(*pid, "Rss:"));
    into.memory.push(memory.sum::<Result<f64>>()?);
    Ok(())
}
