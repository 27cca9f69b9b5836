//! Background clients that send HTTP requests or create services while a test changes the cluster.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use parking_lot::Mutex;
use swarm_lab::{Lab, wait_until};

use crate::cluster::{Cluster, WAIT_TIMEOUT, busybox};

/// Fetches a URL in a loop from inside a container until stopped.
pub struct Fetcher {
    child: std::process::Child,
    /// PID of the container's first process, looked up before the fetcher adds other processes.
    container: String,
}

impl Fetcher {
    /// Starts fetching in `task` on `host`. Results are counted in the container's /tmp.
    ///
    /// # Errors
    /// Fails if the container is not there.
    pub fn start(cluster: &Cluster, host: &str, task: &str, url: &str) -> Result<Self> {
        Self::run(cluster, host, task, "", url)
    }

    /// Like [`Fetcher::start`], but resolves `name` once a second and caches the address.
    ///
    /// # Errors
    /// Fails if the container is not there.
    pub fn with_cached_dns(cluster: &Cluster, host: &str, task: &str, name: &str) -> Result<Self> {
        let resolve = format!(
            "now=$(date +%s); if [ \"$now\" != \"$at\" ]; then \
               at=$now; addr=$(ping -c 1 -W 1 {name} | sed -n '1s/.*(\\([0-9.]*\\)).*/\\1/p'); \
             fi;"
        );
        Self::run(cluster, host, task, &resolve, "http://$addr")
    }

    fn run(cluster: &Cluster, host: &str, task: &str, before: &str, url: &str) -> Result<Self> {
        let script = format!(
            "rm -f /tmp/stop /tmp/good /tmp/bad; touch /tmp/good /tmp/bad; \
             while [ ! -e /tmp/stop ]; do {before} \
               if timeout 5 wget -qO- {url} >/dev/null 2>>/tmp/why; then echo >>/tmp/good; else date >>/tmp/bad; fi; \
             done"
        );
        // Enter the container directly, because the test may kill swarmd.
        let pid = container_pid(cluster, host, task)?;
        let child = cluster
            .command(host, "nsenter")?
            .args(["-t", &pid, "-m", "-n", "-r", "-w", "/bin/sh", "-c", &script])
            .stdin(std::process::Stdio::null())
            .spawn()?;
        Ok(Self {
            child,
            container: pid,
        })
    }

    /// Returns when `count` fetches have ended since the start, however slow the machine is.
    ///
    /// # Errors
    /// Fails if no fetch ends for [`WAIT_TIMEOUT`].
    pub fn wait_for(&self, count: usize) -> Result<()> {
        let lines = |name: &str| -> Result<usize> {
            let path = format!("/proc/{}/root/tmp/{name}", self.container);
            Ok(std::fs::read_to_string(path)?.lines().count())
        };
        wait_for_requests(count, || Ok(lines("good")? + lines("bad")?))
    }

    /// Stops after at least `count` fetches.
    ///
    /// # Errors
    /// Fails if a fetch has failed.
    pub fn finish(self, cluster: &Cluster, host: &str, count: usize) -> Result<()> {
        self.wait_for(count)?;
        let (good, bad, reason) = self.stop(cluster, host)?;
        ensure!(
            bad == 0,
            "{good} fetches were answered, {bad} failed: {reason}"
        );
        Ok(())
    }

    /// Stops fetching. Returns the numbers of successes and failures, and the error messages.
    ///
    /// # Errors
    /// Fails if the container has gone.
    pub fn stop(mut self, cluster: &Cluster, host: &str) -> Result<(usize, usize, String)> {
        let pid = self.container.clone();
        let read = |script: &str| {
            cluster.host_sh(
                host,
                &format!("nsenter -t {pid} -m -r -w /bin/sh -c '{script}'"),
            )
        };
        read("touch /tmp/stop")?;
        self.child.wait()?;
        let count = |text: String| text.trim().parse::<usize>().context("a count");
        Ok((
            count(read("wc -l </tmp/good")?)?,
            count(read("wc -l </tmp/bad")?)?,
            read("cat /tmp/bad /tmp/why")?,
        ))
    }
}

fn wait_for_requests(count: usize, ended: impl Fn() -> Result<usize>) -> Result<()> {
    let mut seen = 0;
    while seen < count {
        seen = wait_until(WAIT_TIMEOUT, "another request ends", || {
            Ok(Some(ended()?).filter(|now| *now > seen))
        })?;
    }
    Ok(())
}

/// The first process of a task's container.
///
/// # Errors
/// Fails if there is no such task, or nothing runs in it.
pub fn container_pid(cluster: &Cluster, host: &str, task: &str) -> Result<String> {
    let id = cluster
        .tasks("h1", task.split('.').next().unwrap_or_default())
        .or_else(|_| cluster.tasks("h2", task.split('.').next().unwrap_or_default()))?
        .into_iter()
        .find(|line| line.name == task)
        .context("no such task")?
        .id;
    // The sandbox is named after the task, and every process in it belongs to the container. PIDs wrap
    // around, so the first process is the one that has PID 1 in its namespace.
    let script = format!(
        "want=$(stat -Lc %i /run/swarm/netns/{id}); for p in /proc/[0-9]*; do \
           [ \"$(stat -Lc %i $p/ns/net 2>/dev/null)\" = \"$want\" ] && \
           grep -qs '^NSpid:.*[[:space:]]1$' $p/status && basename $p; done | head -n 1"
    );
    let pid = cluster.host_sh(host, &script)?.trim().to_owned();
    ensure!(!pid.is_empty(), "no process in the sandbox of {task}");
    Ok(pid)
}

/// Creates services without tasks in a loop until stopped.
pub struct Writer {
    written: Arc<Mutex<Written>>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<()>>,
}

/// The acknowledged writes.
#[derive(Clone, Debug, Default)]
pub struct Written {
    /// Names of the services.
    pub services: Vec<String>,
    /// The longest time without an acknowledgement.
    pub gap: Duration,
}

impl Writer {
    /// Starts writing through these hosts in turn. Failed writes are not counted.
    #[must_use]
    pub fn start(cluster: &Cluster, hosts: &[&str]) -> Self {
        let (lab, image) = (Lab::clone(cluster), busybox());
        let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let written = Arc::new(Mutex::new(Written::default()));
        let stop = Arc::new(AtomicBool::new(false));
        let thread = std::thread::spawn({
            let (written, stop) = (written.clone(), stop.clone());
            move || -> Result<()> {
                let mut last = Instant::now();
                for number in 1.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let host = &hosts[number % hosts.len()];
                    let name = format!("write{number}");
                    let args = [
                        "service",
                        "create",
                        "--detach",
                        "--quiet",
                        "--no-resolve-image",
                        "--name",
                        &name,
                        "--replicas",
                        "0",
                        &image,
                    ];
                    let output = lab.command(host, "swarm")?.args(args).output()?;
                    if output.status.success() {
                        let mut written = written.lock();
                        written.services.push(name);
                        written.gap = written.gap.max(last.elapsed());
                        last = Instant::now();
                    }
                }
                Ok(())
            }
        });
        Self {
            written,
            stop,
            thread,
        }
    }

    /// Returns when `count` more services were acknowledged.
    ///
    /// # Errors
    /// Fails after [`WAIT_TIMEOUT`].
    pub fn wait_for(&self, count: usize) -> Result<()> {
        let wanted = self.written.lock().services.len() + count;
        wait_until(
            WAIT_TIMEOUT,
            &format!("{count} more writes are acknowledged"),
            || Ok((self.written.lock().services.len() >= wanted).then_some(())),
        )
    }

    /// Stops writing and returns the acknowledged writes.
    ///
    /// # Errors
    /// Fails if a command could not be run.
    pub fn stop(self) -> Result<Written> {
        self.stop.store(true, Ordering::Relaxed);
        let ended = self.thread.join();
        ended.map_err(|_| anyhow!("the writer panicked"))??;
        let written = self.written.lock().clone();
        Ok(written)
    }
}

impl Written {
    /// Checks that `host` lists every acknowledged service.
    ///
    /// # Errors
    /// Fails with the names of the missing services.
    pub fn check(&self, cluster: &Cluster, host: &str) -> Result<()> {
        let listed = cluster.swarm(host, &["service", "ls", "--format", "{{.Name}}"])?;
        let listed: std::collections::BTreeSet<&str> = listed.lines().collect();
        let mut lost = self.services.iter().map(String::as_str).collect::<Vec<_>>();
        lost.retain(|name| !listed.contains(name));
        let count = self.services.len();
        ensure!(lost.is_empty(), "{count} acknowledged, lost: {lost:?}");
        Ok(())
    }
}

/// HTTP clients outside the cluster that continuously fetch a page from published ports.
pub struct ExternalClients {
    stop: Arc<AtomicBool>,
    /// The number of requests that have ended.
    ended: Arc<AtomicUsize>,
    threads: Vec<JoinHandle<RequestResults>>,
    detector: JoinHandle<()>,
}

/// Detects pauses of the whole machine, such as a VM migration or snapshot. Timeouts during a pause
/// do not count as failures.
#[derive(Clone, Default)]
struct PauseDetector(Arc<Mutex<Option<Instant>>>);

impl PauseDetector {
    /// Longer than a busy machine keeps a thread from running.
    const PAUSE: Duration = Duration::from_secs(2);

    fn watch(&self, stop: &AtomicBool) {
        let mut last = Instant::now();
        while !stop.load(Ordering::Relaxed) {
            std::thread::sleep(REQUEST_INTERVAL);
            if last.elapsed() > Self::PAUSE {
                *self.0.lock() = Some(Instant::now());
            }
            last = Instant::now();
        }
    }

    fn paused_since(&self, begin: Instant) -> bool {
        // The detector thread resumes at the same time as the caller; let it record the pause.
        std::thread::sleep(REQUEST_INTERVAL * 5);
        self.0.lock().is_some_and(|end| end > begin)
    }
}

/// Number of successful requests, and the errors of the others.
type RequestResults = (usize, Vec<String>);

/// Between two requests of one caller.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
/// Much longer than a busy machine delays the server, and shorter than the pauses that the drain allows for.
const TRANSIT: Duration = Duration::from_millis(200);

/// How a client uses its connections.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Client {
    /// One connection for each request.
    OneShot,
    /// Reuses its connection unless the server has closed it.
    KeepAlive,
    /// The same over a slow path: each request is in transit for [`TRANSIT`], so a FIN nearly always crosses one.
    Distant,
}

impl ExternalClients {
    /// Starts one keep-alive and one one-shot client for each "address:port".
    ///
    /// # Errors
    /// Fails if the lab is not up.
    pub fn start(cluster: &Cluster, addrs: &[String]) -> Result<Self> {
        Self::of(cluster, addrs, [Client::KeepAlive, Client::OneShot])
    }

    /// Two keep-alive clients for each "address:port" that always have a request in transit or in progress.
    ///
    /// # Errors
    /// Fails if the lab is not up.
    pub fn distant(cluster: &Cluster, addrs: &[String]) -> Result<Self> {
        Self::of(cluster, addrs, [Client::Distant; 2])
    }

    fn of(cluster: &Cluster, addrs: &[String], clients: [Client; 2]) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let detector = PauseDetector::default();
        let ended = Arc::new(AtomicUsize::new(0));
        let mut threads = Vec::new();
        for (addr, client) in addrs.iter().flat_map(|addr| clients.map(|it| (addr, it))) {
            let (netns, stop, detector) = (cluster.switch_netns()?, stop.clone(), detector.clone());
            let (addr, ended) = (addr.parse()?, ended.clone());
            threads.push(std::thread::spawn(move || {
                if let Err(error) = nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET) {
                    return (0, vec![format!("entering the switch: {error}")]);
                }
                call(addr, client, &stop, &ended, &detector)
            }));
        }
        let detector = std::thread::spawn({
            let stop = stop.clone();
            move || detector.watch(&stop)
        });
        Ok(Self {
            stop,
            ended,
            threads,
            detector,
        })
    }

    /// Stops after at least `count` requests.
    ///
    /// # Errors
    /// Fails if a request has failed.
    pub fn finish(self, count: usize) -> Result<()> {
        wait_for_requests(count, || Ok(self.ended.load(Ordering::Relaxed)))?;
        let (good, failed) = self.stop()?;
        ensure!(
            failed.is_empty(),
            "{good} requests were answered, and these failed: {failed:?}"
        );
        Ok(())
    }

    /// Stops the clients. Returns the number of successes and the errors.
    ///
    /// # Errors
    /// Fails if a caller has panicked.
    pub fn stop(self) -> Result<RequestResults> {
        self.stop.store(true, Ordering::Relaxed);
        let (mut good, mut bad) = (0, Vec::new());
        for thread in self.threads {
            let results = thread
                .join()
                .map_err(|_| anyhow!("a caller has panicked"))?;
            good += results.0;
            bad.extend(results.1);
        }
        let ended = self.detector.join();
        ended.map_err(|_| anyhow!("the pulse has panicked"))?;
        Ok((good, bad))
    }
}

fn call(
    addr: std::net::SocketAddr,
    client: Client,
    stop: &AtomicBool,
    ended: &AtomicUsize,
    detector: &PauseDetector,
) -> RequestResults {
    let keep_alive = client != Client::OneShot;
    let (transit, pause) = match client {
        Client::Distant => (TRANSIT, Duration::ZERO),
        _ => (Duration::ZERO, REQUEST_INTERVAL),
    };
    let (mut good, mut bad) = (0, Vec::new());
    let mut open: Option<TcpStream> = None;
    while !stop.load(Ordering::Relaxed) {
        let begin = Instant::now();
        // Like real clients, do not count a connection that was closed while idle as a failure.
        let reused = open.take().filter(|stream| !has_ended(stream));
        std::thread::sleep(transit);
        let kind = match (keep_alive, &reused) {
            (false, _) => "a new connection",
            (true, None) => "a new connection to keep",
            (true, Some(_)) => "a kept connection",
        };
        let result = reused
            .map_or_else(|| connect(addr), Ok)
            .and_then(|mut stream| {
                get(&mut stream, keep_alive)?;
                Ok(stream)
            });
        match result {
            Ok(stream) => {
                good += 1;
                open = keep_alive.then_some(stream);
            }
            Err(_) if detector.paused_since(begin) => {}
            Err(error) => bad.push(format!(
                "{addr} by {kind} after {:?}: {error}",
                begin.elapsed()
            )),
        }
        ended.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(pause);
    }
    (good, bad)
}

fn connect(addr: std::net::SocketAddr) -> std::io::Result<TcpStream> {
    let limit = Duration::from_secs(5);
    let stream = TcpStream::connect_timeout(&addr, limit)?;
    stream.set_read_timeout(Some(limit))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn has_ended(stream: &TcpStream) -> bool {
    let _ = stream.set_nonblocking(true);
    let ended =
        !matches!(stream.peek(&mut [0]), Err(error) if error.kind() == ErrorKind::WouldBlock);
    let _ = stream.set_nonblocking(false);
    ended
}

/// Fetches a short page and reads all of it.
fn get(stream: &mut TcpStream, keep_alive: bool) -> std::io::Result<()> {
    let connection = if keep_alive { "keep-alive" } else { "close" };
    write!(
        stream,
        "GET /host HTTP/1.1\r\nHost: web\r\nConnection: {connection}\r\n\r\n"
    )?;
    let (mut received, mut buffer) = (Vec::new(), [0; 4096]);
    loop {
        let length = stream.read(&mut buffer)?;
        if length == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        received.extend(&buffer[..length]);
        let text = String::from_utf8_lossy(&received);
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            continue;
        };
        if !head.starts_with("HTTP/1.1 200") {
            return Err(std::io::Error::other(head.to_owned()));
        }
        let size = head
            .lines()
            .find_map(|line| line.strip_prefix("Content-Length: "));
        if size.and_then(|size| size.parse().ok()) == Some(body.len()) {
            return Ok(());
        }
    }
}
