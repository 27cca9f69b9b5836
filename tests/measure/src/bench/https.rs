//! Compares the HTTPS proxy with Traefik and nginx, in turns and in front of the same task.

mod load;

use std::fs;
use std::process::Stdio;

use anyhow::Result;
use swarm_lab::{host_dir, wait_until};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, nginx};

use self::load::{CONNECTIONS, LARGE_BYTES, LARGE_CONNECTIONS, Load, SECONDS};
use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};
use super::{Background, Bench, cpu_of, resident_megabytes};

/// Each proxy with its port on h1.
const PROXIES: [(&str, u16); 3] = [("swarm", 443), ("Traefik", 8443), ("nginx", 9443)];
/// The host port at which the other proxies reach the task.
const BACKEND_PORT: u16 = 8080;
/// The number of routes of the large table, and of each service that fills it.
const MANY_ROUTES: (usize, usize) = (1000, 100);
/// The comparisons of the two tables in each round. A single one varies by more than their difference.
const TABLE_TURNS: usize = 3;
/// The task. It responds to an upload only after it has read it.
const BACKEND_CONFIG: &str = "user root; pid /run/nginx.pid; events {}
    http { access_log off; keepalive_requests 1000000; server { listen 80; root /var/www/html;
        location = /large { alias /large; }
        location = /upload { client_max_body_size 0; client_body_buffer_size 2m; proxy_method GET;
            proxy_pass_request_body off; proxy_set_header Content-Length ''; proxy_pass http://127.0.0.1/; } } }";

#[derive(Default)]
struct Measured {
    rate: Samples,
    cpu_micros: Samples,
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
    let mut section = Section::with_percentiles("HTTPS routes");
    for load in Load::ALL {
        compare(&cluster, load, bench.rounds, &mut section)?;
    }
    for (name, port) in PROXIES {
        let peak = peak_memory(&cluster, port)?;
        section.note(format!("Peak resident memory of {name}: {peak:.1} MiB."));
    }
    let peak = peak_memory(&cluster, PROXIES[0].1)?;
    section.headline("HTTPS: resident MiB", peak, Goal::AtMost(30.0));
    compare_tables(&cluster, bench.rounds, &mut section)?;
    section.note(format!(
        "A client on another host keeps {CONNECTIONS} small or {LARGE_CONNECTIONS} large requests in progress for {SECONDS} s. \
         Every proxy has the same P-256 certificate, reuses its backend connections and writes an access log."
    ));
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    Ok(())
}

/// Measures every proxy under `load`.
fn compare(cluster: &Cluster, load: Load, rounds: usize, section: &mut Section) -> Result<()> {
    let mut measured = PROXIES.map(|_| Measured::default());
    for round in 0..rounds {
        for turn in 0..PROXIES.len() {
            let index = (round + turn) % PROXIES.len();
            measure(cluster, load, PROXIES[index].1, &mut measured[index])?;
        }
    }
    let unit = load.name();
    for ((name, _), it) in PROXIES.iter().zip(&measured) {
        section.add_samples(&format!("{name}, {unit} per second"), &it.rate, None);
        let cpu = format!("{name}, {unit}, CPU for each in µs");
        section.add_samples(&cpu, &it.cpu_micros, None);
    }
    let [ours, traefik, nginx] = &measured;
    for (name, other, goal) in [("Traefik", traefik, 1.5), ("nginx", nginx, 0.9)] {
        let ratio = ours.rate.ratio_to(&other.rate);
        let title = format!("HTTPS: our {unit} / {name}'s");
        section.headline(title, ratio, Goal::AtLeast(goal));
    }
    Ok(())
}

/// Measures our proxy with one route and with many, in turns.
fn compare_tables(cluster: &Cluster, rounds: usize, section: &mut Section) -> Result<()> {
    let (mut one, mut many) = (Measured::default(), Measured::default());
    let port = PROXIES[0].1;
    for _ in 0..rounds * TABLE_TURNS {
        measure(cluster, Load::Http1, port, &mut one)?;
        let services = add_routes(cluster)?;
        measure(cluster, Load::Http1, port, &mut many)?;
        cluster.host_sh("h1", &format!("swarm service rm {}", services.join(" ")))?;
        let is_alone = "[ $(DOCKER_HOST=unix:///run/swarm/docker.sock docker ps -q | wc -l) = 1 ]";
        wait_until(WAIT_TIMEOUT, "the other tasks have ended", || {
            cluster.host_sh("h1", is_alone).map(Some)
        })?;
    }
    let title = format!("requests with {} routes", MANY_ROUTES.0);
    section.add_samples(&format!("swarm, {title} per second"), &many.rate, None);
    for (routes, it) in [(1, &one), (MANY_ROUTES.0, &many)] {
        let cpu = format!("swarm, table of {routes}, CPU for each request in µs");
        section.add_samples(&cpu, &it.cpu_micros, None);
    }
    let ratio = many.rate.ratio_to(&one.rate);
    let title = format!("HTTPS: {title} / with one");
    section.headline(title, ratio, Goal::AtLeast(1.0));
    let peak = peak_memory(cluster, port)?;
    section.note(format!(
        "With those routes, that of swarm is {peak:.1} MiB."
    ));
    Ok(())
}

/// Fills the table, half with other host names and half with protected prefixes of the measured one.
/// Returns the new services.
fn add_routes(cluster: &Cluster) -> Result<Vec<String>> {
    let (addr, mut services) = (cluster.addr("h1")?, Vec::new());
    for numbers in Vec::from_iter(1..MANY_ROUTES.0).chunks(MANY_ROUTES.1) {
        let routes = numbers.iter().map(|number| match number % 2 {
            0 => format!(
                "--route=host=shop.example,path=/{number},allow=192.0.2.0/24,port=80,tls-secret=pem"
            ),
            _ => format!("--route=host=n{number}.shop.example,port=80,tls-secret=pem"),
        });
        let mut flags = Vec::from_iter(routes);
        flags.extend(["--constraint=node.hostname==h1".to_owned(), nginx()]);
        let name = format!("n{}", numbers[0]);
        let flags = Vec::from_iter(flags.iter().map(String::as_str));
        cluster.service("h1", &name, 1, &flags)?;
        let get = format!("curl -fsSk --connect-to ::{addr}: https://{name}.shop.example");
        wait_until(WAIT_TIMEOUT, &format!("{name} answers"), || {
            cluster.host_sh("h2", &get).map(Some)
        })?;
        services.push(name);
    }
    Ok(services)
}

/// Creates the secret `pem` for shop.example and its subdomains, from `cert.pem` and `key.pem` in the directory of h1.
pub(super) fn create_certificate(cluster: &Cluster) -> Result<()> {
    let dir = host_dir("h1").display().to_string();
    let certificate = format!(
        "cd {dir} && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop \
            -keyout key.pem -out cert.pem -addext 'subjectAltName=DNS:shop.example,DNS:*.shop.example' &&
        cat cert.pem key.pem | swarm secret create pem -"
    );
    cluster.host_sh("h1", &certificate).map(drop)
}

/// Starts the task and all proxies on h1. Returns the processes of Traefik and nginx.
fn start(cluster: &Cluster) -> Result<Vec<Background>> {
    let (dir, addr) = (host_dir("h1").display().to_string(), cluster.addr("h1")?);
    create_certificate(cluster)?;
    fs::write(format!("{dir}/large"), vec![b'x'; LARGE_BYTES])?;
    fs::write(format!("{dir}/task.conf"), BACKEND_CONFIG)?;
    let flags = format!(
        "--constraint node.hostname==h1 --log-driver none --route host=shop.example,port=80,tls-secret=pem \
         --mount type=bind,src={dir}/large,dst=/large --mount type=bind,src={dir}/task.conf,dst=/etc/nginx/nginx.conf \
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
            client_max_body_size 0; client_body_buffer_size 64k; proxy_request_buffering off;
            proxy_buffer_size 64k; proxy_buffers 4 64k; proxy_max_temp_file_size 0;
            upstream web {{ server {addr}:{BACKEND_PORT}; keepalive 256; }}
            server {{ listen {nginx_port} ssl http2; ssl_protocols TLSv1.3;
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

/// Returns the processes of the proxy on `port`.
fn processes(cluster: &Cluster, port: u16) -> Result<Vec<i32>> {
    let list = format!("ss -lntpH 'sport = {port}' | grep -o 'pid=[0-9]*' | cut -c5- | sort -u");
    let pids = cluster.host_sh("h1", &list)?;
    let mut pids: Vec<i32> = pids.lines().map(str::parse).collect::<Result<_, _>>()?;
    // swarmd holds the listening socket too, but serves no request.
    let swarmd = cluster.swarmd("h1")?.as_raw();
    pids.retain(|pid| *pid != swarmd);
    Ok(pids)
}

/// Returns the sum of the peaks of a proxy's processes, in MiB.
fn peak_memory(cluster: &Cluster, port: u16) -> Result<f64> {
    let pids = processes(cluster, port)?.into_iter();
    let peaks = pids.map(|pid| resident_megabytes(pid, "VmHWM:"));
    Ok(peaks.sum::<Result<f64>>()? * 1e6 / f64::from(1 << 20))
}

fn measure(cluster: &Cluster, load: Load, port: u16, into: &mut Measured) -> Result<()> {
    let pids = processes(cluster, port)?;
    let before = cpu_of(&pids)?;
    let rate = load.run(cluster, port)?;
    into.rate.push(rate);
    into.cpu_micros
        .push((cpu_of(&pids)? - before) * 1e6 / (rate * f64::from(SECONDS)));
    Ok(())
}
