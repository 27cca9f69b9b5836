//! A client that checks that no HTTPS request fails.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, ChildStdout, Stdio};

use anyhow::{Context as _, Result, ensure};

use crate::cluster::Cluster;

/// Sends requests on one kept connection and on new ones until its standard input ends. Prints the
/// numbers of certificates and of bodies that it has seen, and exits at the first failure.
const VISITOR: &str = r#"
import http.client, select, socket, ssl, sys
address, root = sys.argv[1:]
context = ssl.create_default_context(cafile=root)
class Connection(http.client.HTTPConnection):
    def connect(self):
        self.sock = context.wrap_socket(socket.create_connection((address, 443), 30), server_hostname=self.host)
        serials.add(self.sock.getpeercert()["serialNumber"])
serials, bodies, kept = set(), set(), Connection("shop.example")
def visit():
    for connection in kept, Connection("shop.example"):
        connection.request("GET", "/")
        response = connection.getresponse()
        bodies.add(response.read())
        assert response.status == 200 and not response.will_close, response.status
visit()
print("started", flush=True)
while not select.select([sys.stdin], [], [], 0.02)[0]:
    visit()
visit()
print(len(serials), len(bodies))
"#;

/// A client that requests `https://shop.example` all the time.
#[derive(Debug)]
pub struct Visitor(Child, BufReader<ChildStdout>);

impl Visitor {
    /// Starts it on `host`, for the node `via`.
    pub fn start(cluster: &Cluster, host: &str, via: &str, root: &str) -> Result<Self> {
        let mut command = cluster.command(host, "/usr/bin/python3")?;
        command.args(["-c", VISITOR, cluster.addr(via)?, root]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut output = BufReader::new(child.stdout.take().context("a pipe")?);
        ensure!(
            output.read_line(&mut String::new())? > 0,
            "the first request has failed"
        );
        Ok(Self(child, output))
    }

    /// Checks that no request has failed. Returns "CERTIFICATES BODIES".
    pub fn stop(mut self) -> Result<String> {
        ensure!(self.0.wait()?.success(), "a request has failed");
        let mut seen = String::new();
        self.1.read_to_string(&mut seen)?;
        Ok(seen.trim().to_owned())
    }
}
