//! Compares `run --rm`, `exec` and `pull` with Docker Engine, in turns and through the same API.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, ensure};
use nix::sched::{CloneFlags, setns};
use serde_json::{Value, json};
use swarm_lab::host_dir;
use swarm_test_registry::{Layer, Registry};
use swarm_tests::cluster::{Cluster, busybox};
use swarm_tests::engine::Engine;

use super::machine::Conditions;
use super::report::{Goal, Report, Samples, Section};
use super::{Bench, layer};

/// Number of containers or `exec` processes per round.
const REPEATS: usize = 10;

/// A Docker API, and a registry with the large image on its host.
struct Side {
    name: &'static str,
    socket: PathBuf,
    large_image: String,
}

/// A step to time.
struct Step {
    name: &'static str,
    /// Returns the seconds that the step took.
    run: fn(&Side) -> Result<f64>,
    repeats: usize,
    /// The goal for Docker's time over ours.
    goal: f64,
}

const STEPS: [Step; 3] = [
    Step {
        name: "run --rm",
        run: Side::run_once,
        repeats: REPEATS,
        goal: 8.0,
    },
    Step {
        name: "exec",
        run: Side::exec,
        repeats: REPEATS,
        goal: 6.0,
    },
    Step {
        name: "pull",
        run: Side::pull,
        repeats: 1,
        goal: 3.5,
    },
];

/// Runs the benchmark.
///
/// # Errors
/// Fails if an engine does not start, or a request fails.
pub fn run(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut conditions = Conditions::default();
    conditions.sample()?;
    let mut section = Section::with_percentiles("Containers and images, in s");
    let archive = layer::archive()?;
    let packed = Layer::gzip(&archive);
    let mut cluster = Cluster::unformed(2)?;
    cluster.stop("h2")?;
    let engine = Engine::start(&cluster, "h2")?;
    let ours = host_dir("h1").join("run/docker.sock");
    let sides = [
        Side::new(&cluster, "h1", "swarm", ours, &packed)?,
        Side::new(
            &cluster,
            "h2",
            "docker",
            engine.socket().to_owned(),
            &packed,
        )?,
    ];
    for step in &STEPS {
        let mut samples = [Samples::default(), Samples::default()];
        for round in 0..bench.rounds * step.repeats {
            for index in [round % 2, 1 - round % 2] {
                samples[index].push((step.run)(&sides[index])?);
            }
        }
        for (side, samples) in sides.iter().zip(&samples) {
            section.add_samples(&format!("{}, {}", step.name, side.name), samples, None);
        }
        let name = format!("{}: Docker's time / ours", step.name);
        section.headline(
            name,
            samples[1].ratio_to(&samples[0]),
            Goal::AtLeast(step.goal),
        );
    }
    for (name, samples) in layer::stages(&archive, &packed, bench.rounds)? {
        section.add_samples(&format!("the pulled layer: {name}"), &samples, None);
    }
    section.note(format!(
        "Requests go straight to each engine's socket, so no client's startup is counted. The pulled image has one gzip layer of {} MB \
         with {} files of {} MB in all, and comes from a registry on the same host.",
        packed.packed.len() / 1_000_000,
        layer::FILES,
        archive.len() / 1_000_000,
    ));
    // An engine ends before its host does.
    drop(engine);
    conditions.sample()?;
    section.set_conditions(conditions);
    report.add(section);
    Ok(())
}

impl Side {
    /// Starts the registry, and a container named "idle" for `exec`.
    fn new(
        cluster: &Cluster,
        host: &str,
        name: &'static str,
        socket: PathBuf,
        layer: &Layer,
    ) -> Result<Self> {
        let netns = std::fs::File::open(format!("/proc/{}/ns/net", cluster.holder(host)?))?;
        let bind = std::thread::spawn(move || -> Result<TcpListener> {
            setns(netns, CloneFlags::CLONE_NEWNET)?;
            Ok(TcpListener::bind("127.0.0.1:0")?)
        });
        let listener = bind.join().map_err(|_| anyhow!("binding panicked"))??;
        let registry = Registry::serve(listener, None);
        let (large_image, _) = registry.put_image("large", json!({}), std::slice::from_ref(layer));
        let side = Self {
            name,
            socket,
            large_image,
        };
        side.post(
            &format!("/images/create?fromImage={}:latest", busybox()),
            None,
        )?;
        let idle = json!({ "Image": busybox(), "Cmd": ["sleep", "1000000"] });
        side.post("/containers/create?name=idle", Some(idle))?;
        side.post("/containers/idle/start", None)?;
        Ok(side)
    }

    fn run_once(&self) -> Result<f64> {
        let begin = Instant::now();
        let config = json!({ "Image": busybox(), "Cmd": ["true"] });
        self.post("/containers/create?name=once", Some(config))?;
        self.post("/containers/once/start", None)?;
        self.post("/containers/once/wait", None)?;
        self.request("DELETE", "/containers/once", None)?;
        Ok(begin.elapsed().as_secs_f64())
    }

    fn exec(&self) -> Result<f64> {
        let begin = Instant::now();
        let config = json!({ "Cmd": ["echo", "done"], "AttachStdout": true });
        let created: Value =
            serde_json::from_str(&self.post("/containers/idle/exec", Some(config))?)?;
        let id = created["Id"].as_str().context("the ID of an exec")?;
        let output = self.post(&format!("/exec/{id}/start"), Some(json!({})))?;
        ensure!(
            output.contains("done"),
            "{}: exec printed {output:?}",
            self.name
        );
        Ok(begin.elapsed().as_secs_f64())
    }

    fn pull(&self) -> Result<f64> {
        // Keep the unwritten data of the previous pull out of this one's time.
        nix::unistd::sync();
        let begin = Instant::now();
        self.post(
            &format!("/images/create?fromImage={}", self.large_image),
            None,
        )?;
        let took = begin.elapsed().as_secs_f64();
        self.request("DELETE", &format!("/images/{}", self.large_image), None)?;
        Ok(took)
    }

    fn post(&self, path: &str, body: Option<Value>) -> Result<String> {
        self.request("POST", path, body)
    }

    /// Sends a request with HTTP/1.0, in which the body of the response ends with the connection.
    fn request(&self, method: &str, path: &str, body: Option<Value>) -> Result<String> {
        let body = body.map_or_else(String::new, |body| body.to_string());
        let request = format!(
            "{method} /v1.41{path} HTTP/1.0\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = UnixStream::connect(&self.socket)?;
        stream.write_all(request.as_bytes())?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response)?;
        let response = String::from_utf8_lossy(&response);
        let is_success = response
            .split(' ')
            .nth(1)
            .is_some_and(|code| code.starts_with('2'));
        ensure!(is_success, "{}: {method} {path}: {response}", self.name);
        let (_, body) = response.split_once("\r\n\r\n").context("a response")?;
        Ok(body.to_owned())
    }
}
