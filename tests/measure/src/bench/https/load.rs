//! The kinds of traffic with which the proxies are measured.

use anyhow::{Context as _, Result, ensure};
use swarm_lab::host_dir;
use swarm_tests::cluster::Cluster;

/// The number of small requests in progress.
pub const CONNECTIONS: u32 = 64;
/// The same for large ones.
pub const LARGE_CONNECTIONS: u32 = 8;
/// The size of the file `large` in the directory of h1.
pub const LARGE_BYTES: usize = 1 << 20;
pub const SECONDS: u32 = 5;
/// The number of small requests in progress on one HTTP/2 connection.
const STREAMS: u32 = 8;
/// Makes every client use X25519 like a browser, instead of the much slower P-384.
const KEY_EXCHANGE: &str =
    r"openssl_conf=a\n[a]\nssl_conf=b\n[b]\nsystem_default=c\n[c]\nGroups=X25519\n";

#[derive(Clone, Copy)]
pub enum Load {
    Http1,
    Http2,
    /// One request per connection, without session resumption.
    Handshakes,
    Downloads,
    Uploads,
}

impl Load {
    pub const ALL: [Self; 5] = [
        Self::Http1,
        Self::Http2,
        Self::Handshakes,
        Self::Downloads,
        Self::Uploads,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Http1 => "requests",
            Self::Http2 => "HTTP/2 requests",
            Self::Handshakes => "new handshakes",
            Self::Downloads => "downloads of 1 MiB",
            Self::Uploads => "uploads of 1 MiB",
        }
    }

    /// Sends the traffic from h2, and returns the requests per second. Fails if a request does.
    pub fn run(self, cluster: &Cluster, port: u16) -> Result<f64> {
        let url = format!("https://shop.example:{port}");
        let (large, clients) = (host_dir("h1").join("large"), CONNECTIONS / STREAMS);
        let command = match self {
            Self::Http1 => format!("wrk -t1 -c{CONNECTIONS} -d{SECONDS}s {url}/"),
            Self::Http2 => format!("h2load -c{clients} -m{STREAMS} -D{SECONDS} {url}/"),
            Self::Handshakes => format!("ab -q -c{CONNECTIONS} -t{SECONDS} -n1000000 {url}/"),
            Self::Downloads => format!("wrk -t1 -c{LARGE_CONNECTIONS} -d{SECONDS}s {url}/large"),
            Self::Uploads => format!(
                "h2load -c{LARGE_CONNECTIONS} -D{SECONDS} -d {} {url}/upload",
                large.display()
            ),
        };
        let setup =
            format!("printf '{KEY_EXCHANGE}' >/run/openssl.cnf; OPENSSL_CONF=/run/openssl.cnf");
        let output = cluster.host_sh("h2", &format!("{setup} {command}"))?;
        let (label, successes): (&str, &[&str]) = match self {
            Self::Http1 | Self::Downloads => ("Requests/sec:", &[]),
            Self::Handshakes => ("Requests per second:", &["Failed requests:        0\n"]),
            Self::Http2 | Self::Uploads => (
                "s, ",
                &["protocol: h2", " 0 failed, 0 errored", " 0 4xx, 0 5xx"],
            ),
        };
        let has_failed = output.contains("Non-2xx") || output.contains("Socket errors");
        ensure!(
            !has_failed && successes.iter().all(|it| output.contains(it)),
            "{command}: {output}"
        );
        let mut lines = output.lines();
        let line = lines.find(|it| it.starts_with(label) || it.starts_with("finished in"));
        let rate = line.and_then(|it| it.split_once(label)?.1.split_whitespace().next());
        let rate = rate.with_context(|| format!("{command} has printed no rate: {output}"))?;
        Ok(rate.parse()?)
    }
}
