//! The choice among the managers of a context, through a mock `ssh`.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use anyhow::{Result, ensure};
use serde_json::json;

use crate::cluster::Cluster;

/// Runs the command here, with the socket of the node that ~/hosts/HOST links to.
const SSH: &str = r#"#!/bin/sh
for word; do host=$line; line=$word; done
case $line in 'sh -c '*) ;; *) exit 1;; esac
echo "$host" >>"$HOME/logins"
[ -e "$HOME/hosts/$host" ] || { echo "ssh: connect to host $host port 22: Connection refused" >&2; exit 255; }
SWARM_SOCKET=$HOME/hosts/$host/swarm.sock exec sh -c "$line"
"#;

/// A user who reaches the hosts "own", "foreign" (another cluster) and "blank" (no cluster).
struct Laptop {
    own: Cluster,
    _foreign: Cluster,
    cluster_id: String,
}

impl Laptop {
    fn up() -> Result<Self> {
        let (mut own, foreign) = (Cluster::up(1)?, Cluster::up(1)?);
        own.start_node("blank", "blank");
        let home = own.dir("h1");
        for dir in ["mock", "hosts", ".config/swarm"] {
            fs::create_dir_all(home.join(dir))?;
        }
        fs::write(home.join("ssh.txt"), SSH)?;
        // A file that this process has open for writing cannot be executed.
        own.script("h1", "cp ssh.txt mock/ssh")?;
        fs::set_permissions(home.join("mock/ssh"), fs::Permissions::from_mode(0o755))?;
        symlink(home, home.join("hosts/own"))?;
        symlink(foreign.dir("h1"), home.join("hosts/foreign"))?;
        symlink(own.dir("blank"), home.join("hosts/blank"))?;
        let cluster_id = own
            .cli("h1", "cluster inspect -f '{{.ID}}'")?
            .trim()
            .to_owned();
        Ok(Self {
            own,
            _foreign: foreign,
            cluster_id,
        })
    }

    /// Runs a command in a context with these managers, and checks its exit status and output.
    fn expect(&self, hosts: &str, line: &str, code: i32, text: &str) -> Result<()> {
        let managers = hosts
            .split(' ')
            .map(|host| json!({"node-id": host, "host": format!("ssh://{host}")}));
        let managers = Vec::from_iter(managers);
        let context = json!({"host": managers[0]["host"], "cluster-id": self.cluster_id, "managers": managers});
        let file = self.own.dir("h1").join(".config/swarm/contexts.json");
        fs::write(file, json!({"contexts": {"c": context}}).to_string())?;
        let script =
            format!(": >logins; PATH=$HOME/mock:$PATH; swarm --context c {line} >&2 </dev/null");
        let (found, output) = self.own.attempt("h1", &script)?;
        ensure!(
            found == Some(code) && output.contains(text),
            "{hosts}: {line}: {output}"
        );
        Ok(())
    }
}

#[test]
fn a_host_of_another_cluster_is_never_used() -> Result<()> {
    let mut laptop = Laptop::up()?;
    let cause = "ssh://foreign now belongs to another cluster";
    laptop.expect(
        "foreign own",
        "node ls",
        0,
        &format!("Using ssh://own. {cause}"),
    )?;
    laptop.expect("down foreign", "node ls", 1, "swarm context create")?;
    laptop.expect("foreign", "node ls", 1, cause)?;
    laptop.expect("foreign own", "leave --force", 1, cause)?;
    laptop.expect("blank own", "volume prune --force", 0, "Total reclaimed")?;
    laptop.expect("own", "node ls", 0, "Leader")?;
    assert_eq!(laptop.own.script("h1", "cat logins")?, "own\n");
    laptop.cluster_id.clear();
    laptop.expect("foreign", "node ls", 0, "Leader")
}

#[test]
fn no_manager_stands_in_for_a_change_to_the_connected_node() -> Result<()> {
    let laptop = Laptop::up()?;
    laptop.expect("down own", "node ls", 0, "Using ssh://own")?;
    for line in ["node drain self", "volume prune --force --node self"] {
        laptop.expect("down own", line, 1, "Cannot connect to ssh://down")?;
    }
    laptop.expect("own", "volume prune", 0, "This will remove, on node h1, ")
}
