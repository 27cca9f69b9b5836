//! What a node measures for the dashboard: usage history, connection rates and denials.

use anyhow::{Context as _, Result, ensure};
use swarm_lab::wait_until;
use swarm_proto::v1::get_usage_history_request::Subject;
use swarm_proto::v1::node_local_client::NodeLocalClient;
use swarm_proto::v1::{GetUsageHistoryRequest, ListCallsRequest, ListCallsResponse, UsageSample};
use swarm_tests::cluster::{Cluster, WAIT_TIMEOUT, busybox, with_socket};

use super::Steps as _;
use crate::support::Commands as _;

fn calls(host: &str) -> Result<ListCallsResponse> {
    with_socket(host, async |channel| {
        let mut node = NodeLocalClient::new(channel);
        Ok(node.list_calls(ListCallsRequest {}).await?.into_inner())
    })
}

fn history(host: &str, subject: Option<Subject>) -> Result<Vec<UsageSample>> {
    with_socket(host, async |channel| {
        let mut node = NodeLocalClient::new(channel);
        let since = None;
        let response = node.get_usage_history(GetUsageHistoryRequest { subject, since });
        Ok(response.await?.into_inner().samples)
    })
}

#[test]
fn nodes_report_short_connections_denials_and_the_usage_of_the_last_hour() -> Result<()> {
    let cluster = Cluster::up(2, 1)?;
    cluster.cli("h1", "network create net")?;
    cluster.server("api", "h1", "--network net")?;
    let api = cluster.addrs("api")?.remove(0);
    let script = format!(
        "while sleep 0.1; do wget -qO /dev/null http://api; wget -qO /dev/null http://{api}:81; done"
    );
    let flags = "--network net --stop-signal KILL --constraint node.hostname==h2";
    let image = busybox();
    let args: Vec<&str> = flags
        .split(' ')
        .chain([&image, "sh", "-c", &script])
        .collect();
    let web = cluster.service("h1", "web", 1, &args)?.remove(0);
    let inspect = |format: &str, name: &str| -> Result<String> {
        let text = cluster.host_sh("h1", &format!("swarm service inspect -f '{format}' {name}"))?;
        Ok(text.trim().to_owned())
    };
    let vip = inspect("{{range .Endpoint.VirtualIPs}}{{.Addr}}{{end}}", "api")?;
    let vip = vip.split('/').next().context("no virtual IP")?;

    let send = format!(
        "bash -c 'for n in 1 2 3; do echo >/dev/udp/{vip}/7; echo >/dev/udp/{api}/9; done'"
    );
    let wanted = [
        (format!("{vip}:80"), 2.0..11.0),
        (format!("{api}:81"), 2.0..11.0),
        (format!("{vip}:7"), 0.09..11.0),
        (format!("{api}:9"), 0.09..11.0),
    ];
    let task = wait_until(WAIT_TIMEOUT, "web's calls have their rates", || {
        cluster.inside("web", &send)?;
        let task = calls("h2")?.tasks.pop().context("no task")?;
        for (destination, range) in &wanted {
            let rate = task.rates.get(destination);
            ensure!(rate.is_some_and(|rate| range.contains(rate)), "{task:?}");
        }
        Ok(Some(task))
    })?;
    ensure!(task.rates.len() == wanted.len(), "DNS is no call: {task:?}");
    let server = calls("h1")?.tasks;
    ensure!(
        server.len() == 1 && server[0].rates.is_empty(),
        "{server:?}"
    );

    let of_task = Some(Subject::TaskId(task.task_id));
    let of_service = Some(Subject::ServiceId(inspect("{{.ID}}", "web")?));
    for subject in [&None, &of_task, &of_service] {
        wait_until(WAIT_TIMEOUT, &format!("{subject:?} has a sample"), || {
            let last = history(&web.node, subject.clone())?.pop();
            Ok(last.filter(|sample| {
                sample.at.is_some_and(|at| at.seconds % 15 == 0)
                    && sample.nano_cpus.min(sample.memory_bytes) > 0
                    && sample.received_bytes_per_second > 1000
                    && sample.sent_bytes_per_second > 1000
            }))
        })?;
    }
    ensure!(history("h1", of_service.clone())?.is_empty());

    cluster.cli("h1", "network update --allow 'web->api:80' net")?;
    wait_until(WAIT_TIMEOUT, "port 81 is denied", || {
        let mut denials = calls("h1")?.denials.into_iter();
        Ok(denials.find(|one| (&*one.from, &*one.to, &*one.port) == ("web", "api", "81/tcp")))
    })?;

    cluster.cli("h1", "service rm web")?;
    wait_until(WAIT_TIMEOUT, "web has ended", || {
        Ok(calls("h2")?.tasks.is_empty().then_some(()))
    })?;
    ensure!(!history("h2", of_task)?.is_empty() && !history("h2", of_service)?.is_empty());
    Ok(())
}
