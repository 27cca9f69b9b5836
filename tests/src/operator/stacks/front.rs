//! Short-lived stateless services beside the stack, with clients that call them through published ports.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rand::RngExt as _;
use rand::rngs::StdRng;
use swarm_lab::{Lab, wait_until};

use super::violation::Rule;
use super::world::World;
use crate::cluster::WAIT_TIMEOUT;
use crate::operator::site::CONSOLE;
use crate::steady_load::{Server, SteadyLoad};

/// The image and the command of a server that listens on port 80 after `$START` seconds.
///
/// - With `$BACK`, its page comes from that service.
/// - With `$WORKS_ON`, it crashes 2 s after it listens on any other node.
/// - With `$MEMBERS`, it responds only while it reaches a majority of these three hostnames.
/// - With [`UDP`], it answers datagrams instead.
const SERVER: &str = r#"-e 'NODE={{.Node.Hostname}}' busybox sh -c 'hostname >host; sleep ${START:-0}
[ -z "$BACK" ] || exec nc -ll -p 80 -e nc $BACK 80
[ ${WORKS_ON:-$NODE} = $NODE ] || { httpd; sleep 2; exit 1; }
[ -z "$MEMBERS" ] || { httpd -p 81; exec nc -ll -p 80 -e sh -c "
    votes=\$(for it in $MEMBERS; do timeout 2 wget -qO- \$it:81/host & done 2>/dev/null | head -n 2 | wc -l)
    [ \$votes = 2 ] && exec httpd -i"; }
[ ! -d /python ] || { ln -s usr/lib usr/lib64 /python; exec chroot /python /usr/bin/python3 -c "import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind((str(), 80))
while True: server.sendto(socket.gethostname().encode(), server.recvfrom(64)[1])"; }
exec httpd -f'"#;

/// The flags of a server with only a published UDP port. BusyBox has none, so the host's Python runs it.
pub(super) const UDP: &str =
    "--publish target=80,protocol=udp --mount type=bind,src=/usr,dst=/python/usr,readonly";

pub(super) const HEALTH_CHECK: &str =
    "--health-tcp 80 --health-start-period 1m --health-start-interval 300ms";

/// An overlay network, and the services whose names begin with its name.
pub(super) struct Front<'a> {
    pub(super) world: &'a World,
    pub(super) name: String,
}

/// Runs `scenario` with a new network, and then removes what it has created.
pub(super) fn with_front(
    world: &World,
    rng: &mut StdRng,
    scenario: fn(&Front<'_>, &mut StdRng) -> Result<()>,
) -> Result<()> {
    let name = format!("front{:05}", rng.random::<u16>());
    let remove = format!(
        "for it in $(swarm service ls -q -f name={name}); do swarm service rm $it; done
        for it in $(swarm network ls -q -f name={name}); do swarm network rm $it; done"
    );
    let created = world.run(&format!("swarm network create -d overlay {name}"));
    let result = created.and_then(|()| scenario(&Front { world, name }, rng));
    result.and(world.insist(CONSOLE, &remove).map(drop))
}

impl Front<'_> {
    /// Creates the service whose name ends in `suffix`, and waits for it.
    pub(super) fn create(&self, suffix: &str, flags: &str) -> Result<()> {
        let name = &self.name;
        self.world.run(&format!(
            "swarm service create -q --init --stop-grace-period 2s --network {name} --name {name}{suffix} {flags} {SERVER}"
        ))
    }

    /// Like [`Self::create`], on `host`, from where the service can move to any node.
    pub(super) fn create_on(&self, host: &str, suffix: &str, flags: &str) -> Result<()> {
        let constraint = format!("node.hostname=={host}");
        self.create(suffix, &format!("--constraint {constraint} {flags}"))?;
        self.world.run(&format!(
            "swarm service update -q -d --constraint-rm {constraint} {}{suffix}",
            self.name
        ))
    }

    /// Starts a client of the published port for each node but `left_out`.
    pub(super) fn clients(&self, left_out: Option<&str>) -> Result<Clients> {
        let format = "'{{range .Endpoint.Ports}}{{.PublishedPort}}/{{.Protocol}}{{end}}'";
        let inspect = format!("swarm service inspect -f {format} {}", self.name);
        let (published, lab) = (self.world.sh(CONSOLE, &inspect)?, Lab::open()?);
        let (port, protocol) = published.trim().split_once('/').context("no port")?;
        let mut clients = Vec::new();
        for entrance in self.world.hosts() {
            if Some(*entrance) == left_out {
                continue;
            }
            let addr = format!("{}:{port}", lab.addr(entrance)?).parse()?;
            let server = match protocol {
                "udp" => Server::Udp(addr),
                _ => Server::Http(addr),
            };
            wait_until(WAIT_TIMEOUT, "the service answers", || {
                Ok(answers(&lab, server)?.then_some(()))
            })?;
            let (timeout, interval) = (Duration::from_secs(10), Duration::from_millis(200));
            let load = SteadyLoad::every(lab.switch_netns()?, server, timeout, interval);
            clients.push((*entrance, load));
        }
        Ok(Clients(clients))
    }

    /// Waits until `host` is Ready, and the service whose name ends in `suffix` has `count` tasks left.
    pub(super) fn settle(&self, host: &str, suffix: &str, count: usize) -> Result<()> {
        let live = format!(
            "swarm service ps --format '{{{{.CurrentState}}}}' {}{suffix} | grep -cvE 'Shutdown|Failed'",
            self.name
        );
        let script = format!("swarm node ls | grep '{host} *Ready' && [ $({live}) = {count} ]");
        self.world.insist(CONSOLE, &script).map(drop)
    }
}

fn answers(lab: &Lab, server: Server) -> Result<bool> {
    let timeout = Duration::from_secs(3);
    let requests = SteadyLoad::every(lab.switch_netns()?, server, timeout, timeout).stop()?;
    Ok(requests.iter().any(|it| it.backend.is_some()))
}

/// The clients of one service, each with the node that it calls.
pub(super) struct Clients(Vec<(&'static str, SteadyLoad)>);

impl Clients {
    /// Stops the clients. Fails if a request has failed that began after `since`, or at any time without it.
    pub(super) fn judge(self, since: Option<Instant>) -> Result<()> {
        for (entrance, client) in self.0 {
            let mut requests = client.stop()?;
            requests.retain(|it| since.is_none_or(|since| it.started >= since));
            let failed = requests.iter().filter(|it| it.backend.is_none()).count();
            if failed > 0 {
                let all = requests.len();
                let text = format!("{failed} of {all} requests through {entrance} have failed");
                return Err(Rule::Dropped.broken(text).into());
            }
        }
        Ok(())
    }
}
