//! Resets the clients of published ports whose connections can no longer be served.
//!
//! A prompted client's acknowledgement belongs to no conntrack entry. The host's firewall may drop
//! it or the reset, and the port may lead nowhere by now. So a table rejects these clients' packets
//! ahead of all filter chains. It is a table of its own, because it outlives the last published port.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use swarm_proto::recent::Recent;
use tokio::time::Instant;

use crate::host::Host;
use crate::host::family::{Family, octets};
use crate::host::nft::{Batch, Hook, RESETS_TABLE, Value, two_addresses_and_ports};
use crate::host::reset::{self, Survivor};
use crate::timing::RETURN_DELAYS;

/// The set of connections, each as the client's end and then its peer.
const CLIENTS: &str = "clients";
/// The memory for the connections: enough for about 50,000.
const CLIENTS_BYTES: usize = 5 << 20;
/// How long a client stays in the table after its last prompt.
const ANSWER_TIME: Duration = Duration::from_secs(5);

/// The connections that the host rejects, each with the time at which that ends.
#[derive(Debug, Default)]
pub struct Resets(Recent<(Survivor, Instant), CLIENTS_BYTES>);

impl Resets {
    /// Rejects the packets of these clients for as long as their prompts are repeated, and sends
    /// the first prompt.
    pub fn begin(&mut self, host: &Host, clients: &[Survivor]) {
        if clients.is_empty() {
            return;
        }
        let until = Instant::now() + RETURN_DELAYS.iter().sum::<Duration>() + ANSWER_TIME;
        let again = BTreeSet::from_iter(clients);
        self.0.retain(|(client, _)| !again.contains(client));
        for &client in clients {
            self.0.push((client, until), 0);
        }
        self.write(host);
        reset::prompt(host.fd(), clients);
    }

    /// Prompts these clients again.
    pub fn repeat(&self, host: &Host, clients: &[Survivor]) {
        // A reload of the firewall may have removed the table.
        if !has_table(host).unwrap_or(false) {
            self.write(host);
        }
        reset::prompt(host.fd(), clients);
    }

    /// Forgets the clients whose time has passed. The table ends with the last one.
    pub fn expire(&mut self, host: &Host) {
        let now = Instant::now();
        if self.0.iter().any(|(_, until)| *until <= now) {
            self.0.retain(|(_, until)| *until > now);
            self.write(host);
        }
    }

    /// Forgets all clients, and removes the table, even that of an earlier process.
    pub fn clear(&mut self, host: &Host) {
        *self = Self::default();
        if has_table(host).unwrap_or(true) {
            self.write(host);
        }
    }

    /// Removes the table of an earlier process, unless this one has replaced it.
    pub fn adopt(&mut self, host: &Host) {
        if self.0.iter().next().is_none() {
            self.clear(host);
        }
    }

    /// Without the table, most hosts still reset their clients, so a failure is only logged.
    fn write(&self, host: &Host) {
        for family in Family::BOTH {
            let clients = self.0.iter().map(|(client, _)| client);
            let clients = Vec::from_iter(clients.filter(|it| Family::of(it.addr.ip()) == family));
            if let Err(error) = host.nft.commit(table(family, &clients))
                && !clients.is_empty()
            {
                tracing::warn!(%error, "cannot write the nftables rules that reset connections");
            }
        }
    }
}

fn has_table(host: &Host) -> io::Result<bool> {
    Ok(host.nft.chains()?.iter().any(|it| it.table == RESETS_TABLE))
}

/// Returns a batch that replaces the table, or removes it if there are no clients.
fn table(family: Family, clients: &[&Survivor]) -> Batch {
    let mut batch = Batch::of(family, RESETS_TABLE);
    batch.replace_table();
    if clients.is_empty() {
        batch.remove_table();
        return batch;
    }
    let end =
        |end: SocketAddr| [&octets(end.ip())[..], &end.port().to_be_bytes(), &[0, 0]].concat();
    let key = |client: &&Survivor| ([end(client.addr), end(client.peer)].concat(), Value::None);
    batch.add_set(CLIENTS, two_addresses_and_ports(family), None);
    batch.add_elements(CLIENTS, &Vec::from_iter(clients.iter().map(key)));
    // A new connection from the same port has a conntrack entry, so its packets are not stray.
    for (chain, hook) in [
        ("refuse", libc::NF_INET_PRE_ROUTING),
        ("refuse-local", libc::NF_INET_LOCAL_OUT),
    ] {
        batch.add_chain(
            chain,
            Some(Hook::filter(hook, libc::NF_IP_PRI_CONNTRACK + 1)),
        );
        batch.add_rule(chain, |rule| {
            rule.is_stray().load_ends(false).is_in(CLIENTS).reset();
        });
    }
    // The reset for an invalid packet would be invalid too.
    reset::exempt_prompts(&mut batch);
    batch.add_rule(reset::UNTRACKED, |rule| {
        rule.is_reset().load_ends(true).is_in(CLIENTS).notrack();
    });
    batch
}
