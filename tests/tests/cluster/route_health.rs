//! The health of routes as visitors see it: findings, `route ls` and `route logs`.

use anyhow::Result;
use swarm_tests::cluster::{Cluster, busybox};

use crate::https::{create_certificate, curl};
use crate::support::{Commands as _, quote};

#[test]
fn a_closed_port_and_sustained_errors_are_findings() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    let root = create_certificate(&cluster, "create")?;
    let script = r"mkdir -p /w/cgi-bin
        printf '#!/bin/sh\necho Status: $QUERY_STRING X; echo' >/w/cgi-bin/a; chmod +x /w/cgi-bin/a
        exec httpd -f -p 8080 -h /w";
    // With a health check, a task is ready although a routed port is closed.
    let flags = "--health-cmd true --health-interval 1s --route host=shop.example,port=8080,tls-secret=pem --route shop.example/admin:5000";
    let server = format!("{flags} --init {} sh -c {}", busybox(), quote(script));
    cluster.create_service("h1", "web", 1, &server)?;
    let [h1, h2] = ["h1", "h2"].map(|via| curl(&cluster, via, &root));
    let (h1, h2, page) = (h1?, h2?, "https://shop.example/cgi-bin/a");
    for curl in [&h1, &h2] {
        cluster.wait_script("h1", &format!("{curl} -f '{page}?200'"))?;
    }
    let has = |code: &str| format!("swarm service ls | grep {code}");
    let fail = format!(
        "{h1} '{page}?500'; {h2} '{page}?500'; {}",
        has("route-errors")
    );
    cluster.wait_script("h1", &fail)?;
    cluster.wait_script("h1", &has("route-refused"))?;
    cluster.script(
        "h1",
        "{ swarm status || true; } | grep '^      1. see which requests fail'",
    )?;
    let last =
        "swarm route logs --format json --status 2xx -n 2 shop.example | jq -r .Node | xargs";
    cluster.expect(
        "h1",
        &[
            (
                "swarm route ls --format '{{.Route}}:{{.State}}:{{.Certificate}}' | xargs",
                0,
                "shop.example:failing:valid shop.example/admin:refused:valid",
            ),
            (last, 0, "h1 h2"),
        ],
    )?;
    cluster.cli_fails(
        "h1",
        "route logs other.example",
        "no route has the host name",
    )?;

    let recover = format!("{h2} '{page}?200'; swarm route ls | grep 'web:8080  *ok'");
    cluster.wait_script("h1", &recover)?;
    Ok(())
}
