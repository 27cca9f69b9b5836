//! `swarm whatif`

use serde_json::{Value, json};
use swarm_proto::v1::{
    ForecastRequest, ForecastResponse, NewNodes, Resources, ServiceChange, TaskForecast,
};

use crate::daemon::Daemon;
use crate::failure::Result;
use crate::output::human::{parse_cpus, parse_size};
use crate::output::{self, JsonFlag, Text};

/// CPU capacity of a simulated node, in nano-CPUs, if `--add` specifies none. It is large enough
/// that it never limits scheduling.
const MANY_CPUS: i64 = 1_000_000_000_000;
/// Maximum number of tasks listed per service.
const TASKS_SHOWN: usize = 20;

/// Simulate a change and show its effect on tasks, without changing anything
#[derive(clap::Args, Debug)]
pub struct Whatif {
    /// Simulate the loss of nodes (e.g. "h2,h3")
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    down: Vec<String>,
    /// Simulate additional nodes: COUNTxMEMORY[/CPUS] (e.g. "2x8GB", "2x8GB/4")
    #[arg(long, value_name = "NODES")]
    add: Vec<String>,
    /// Simulate an image update (e.g. "web=nginx:1.29")
    #[arg(long, value_name = "SERVICE=IMAGE")]
    image: Vec<String>,
    /// Simulate scaling a service (e.g. "web=10")
    #[arg(long, value_name = "SERVICE=REPLICAS")]
    scale: Vec<String>,
    #[command(flatten)]
    json: JsonFlag,
}

/// Prints the predicted placement of the affected tasks.
pub async fn run(flags: Whatif, daemon: &Daemon) -> Result {
    let request = request(&flags)?;
    let response = daemon.insight().forecast(request).await?;
    if flags.json.is_set() {
        return output::json(&as_json(response.get_ref()));
    }
    output::print(&text(&response.into_inner()))?;
    if flags.image.is_empty() {
        Ok(())
    } else {
        output::lines([
            "",
            "The simulation does not check that the image exists or that it runs.",
        ])
    }
}

fn request(flags: &Whatif) -> std::result::Result<ForecastRequest, String> {
    let mut services = Vec::new();
    for pair in &flags.image {
        let (service, image) = pair.split_once('=').ok_or_else(|| {
            format!("invalid --image {pair:?}: expected SERVICE=IMAGE, e.g. web=nginx:1.29")
        })?;
        services.push(ServiceChange {
            r#ref: service.to_owned(),
            image: image.to_owned(),
            replicas: None,
        });
    }
    for pair in &flags.scale {
        let replicas = pair
            .split_once('=')
            .and_then(|(service, count)| Some((service, count.parse().ok()?)));
        let (service, replicas) = replicas.ok_or_else(|| {
            format!("invalid --scale {pair:?}: expected SERVICE=REPLICAS, e.g. web=10")
        })?;
        services.push(ServiceChange {
            r#ref: service.to_owned(),
            image: String::new(),
            replicas: Some(replicas),
        });
    }
    Ok(ForecastRequest {
        down: flags.down.clone(),
        add: swarm_flag_values::each(&flags.add, new_nodes)?,
        services,
    })
}

/// Parses `--add`: "2x8GB/4" is two nodes, each with 8 GiB and 4 CPUs.
fn new_nodes(text: &str) -> std::result::Result<NewNodes, String> {
    let invalid =
        || format!("invalid --add {text:?}: expected COUNTxMEMORY[/CPUS], e.g. 2x8GB or 2x8GB/4");
    let (count, each) = text.split_once('x').unwrap_or(("1", text));
    let (memory, cpus) = match each.split_once('/') {
        Some((memory, cpus)) => (memory, parse_cpus(cpus).map_err(|_| invalid())?),
        None => (each, MANY_CPUS),
    };
    Ok(NewNodes {
        count: count.parse().map_err(|_| invalid())?,
        resources: Some(Resources {
            nano_cpus: cpus,
            memory_bytes: parse_size(memory).map_err(|_| invalid())?,
        }),
    })
}

fn as_json(response: &ForecastResponse) -> Value {
    let task = |task: &TaskForecast| json!({"Name": task.name, "From": task.from, "To": task.to, "PendingReason": task.waits, "LeftBehind": task.left_behind, "Standbys": super::standbys::as_json(&task.standbys)});
    let services = response.services.iter().map(|service| {
        json!({
            "Name": service.name,
            "RunningBefore": service.running_before,
            "RunningAfter": service.running_after,
            "Tasks": Value::from_iter(service.tasks.iter().map(task)),
        })
    });
    json!({"Quorum": response.quorum, "Services": Value::from_iter(services)})
}

fn line(task: &TaskForecast, has_quorum: bool) -> String {
    let name = &task.name;
    let first = if has_quorum {
        ""
    } else {
        "the swarm has been recovered, and then "
    };
    match (task.from.as_str(), task.to.as_str()) {
        (_, "") if !task.standbys.is_empty() => format!(
            "{name} would wait for its volumes, until {first}`swarm node restore {}` promotes the standby of {}; any other volume would need a backup",
            task.standbys[0].node,
            Vec::from_iter(task.standbys.iter().map(super::standbys::describe)).join(", and of ")
        ),
        (_, "") if !task.waits.is_empty() => {
            format!("{name} could not be scheduled: {}", task.waits)
        }
        ("", "") => format!("{name} would be removed"),
        (from, "") => format!("{name} on {from} would be removed"),
        ("", to) => format!("{name} would start on {to}"),
        (from, to) if from == to => format!("{name} would be replaced on {to}"),
        (from, to) if task.left_behind.is_empty() => {
            format!("{name} would move from {from} to {to}")
        }
        (from, to) => format!(
            "{name} would move from {from} to {to}, and leave behind the data of the bind mount {}",
            task.left_behind.join(", ")
        ),
    }
}

fn text(response: &ForecastResponse) -> Text {
    let mut text = Text::new();
    if !response.quorum.is_empty() {
        text.line(&format!("managers: {}", response.quorum));
        text.line("");
    }
    for service in &response.services {
        let (before, after) = (service.running_before, service.running_after);
        text.line(&format!(
            "{}: {after} would be running ({before} now)",
            service.name
        ));
        for task in service.tasks.iter().take(TASKS_SHOWN) {
            text.line(&format!("    {}", line(task, response.quorum.is_empty())));
        }
        if service.tasks.len() > TASKS_SHOWN {
            text.line(&format!(
                "    and {} more",
                service.tasks.len() - TASKS_SHOWN
            ));
        }
    }
    if text.is_empty() {
        text.line("No tasks would be affected.");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_quorum_a_promotion_is_the_second_step() {
        let mut task = TaskForecast::default();
        task.standbys.push(Default::default());
        assert!(line(&task, true).contains("until `swarm node restore"));
        let second = "until the swarm has been recovered, and then `swarm node restore";
        assert!(line(&task, false).contains(second));
    }

    #[test]
    fn new_nodes_are_read() {
        let two = new_nodes("2x8GB/4").unwrap();
        let resources = two.resources.unwrap();
        assert_eq!(two.count, 2);
        assert_eq!(
            (resources.memory_bytes, resources.nano_cpus),
            (8 << 30, 4_000_000_000)
        );
        assert_eq!(new_nodes("512m").unwrap().count, 1);
        for invalid in ["", "x", "2x", "ax8GB", "2x8GB/many"] {
            assert!(
                new_nodes(invalid).unwrap_err().contains("2x8GB/4"),
                "{invalid}"
            );
        }
    }
}
