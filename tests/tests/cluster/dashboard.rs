//! The dashboard, in a real browser.

use std::path::Path;

use anyhow::Result;
use swarm_tests::cluster::{Cluster, nginx};

use crate::support::Commands as _;

#[test]
fn a_browser_shows_the_cluster_and_changes_it() -> Result<()> {
    let cluster = Cluster::up(3, 3)?;
    let image = nginx();
    let create = format!("service create --quiet --name web --replicas 3 {image}");
    cluster.cli("h2", &create)?;
    let clients = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
    let pictures = std::env::var("SWARM_PICTURES").unwrap_or_default();
    let script = format!(
        "PYTHONDONTWRITEBYTECODE=1 /var/cache/swarm-lab/venv/bin/python {}/page.py web {image} {pictures}",
        clients.display()
    );
    cluster.host_sh("h2", &script).map(drop)
}
