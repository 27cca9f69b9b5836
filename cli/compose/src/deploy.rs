//! Converts a service's `deploy` section and its legacy equivalents: replicas, placement,
//! resources, and restart and update policies.

use std::collections::BTreeMap;

use swarm_flag_values::{gpu, restart_policy, silence};
use swarm_proto::defaults::UPDATE_PARALLELISM;
use swarm_proto::keyword::Keyword as _;
use swarm_proto::v1::service_mode::Mode;
use swarm_proto::v1::{
    Autoscale, BackendPreference, EndpointMode, FailureAction, GlobalJob, GlobalMode, HostDevice,
    JobSchedule, Overlap, Placement, PlacementPreference, ReplicatedJob, ReplicatedMode,
    ResourceRequirements, Resources, RestartCondition, RestartPolicy, RestartWhen, ServiceMode,
    SilencePolicy, SpreadOver, UpdateConfig, UpdateOrder, Usage, placement_preference,
};

use super::fields::{Field, Fields};

/// The keys of `deploy`. `autoscale`, `on_silence`, `prefer_backends` and `schedule` are extensions.
pub const KEYS: [&str; 13] = [
    "autoscale",
    "endpoint_mode",
    "labels",
    "mode",
    "on_silence",
    "placement",
    "prefer_backends",
    "replicas",
    "resources",
    "restart_policy",
    "rollback_config",
    "schedule",
    "update_config",
];

/// A service and its `deploy` section.
pub struct Deploy<'a> {
    pub service: &'a Fields<'a>,
    pub deploy: Fields<'a>,
}

/// Reads a setting that has both a current and a legacy key. Reports a problem if they disagree.
fn either<'a, T: PartialEq>(
    new: Option<Field<'a>>,
    old: Option<Field<'a>>,
    read: impl Fn(&Field<'a>) -> Option<T>,
) -> Option<T> {
    let new_value = new.as_ref().and_then(&read);
    let old_value = old.as_ref().and_then(&read);
    if let (Some(new), Some(old)) = (new, old)
        && new_value.is_some()
        && old_value.is_some()
        && new_value != old_value
    {
        old.problem(format!("conflicts with {}: remove one of them", new.key));
    }
    new_value.or(old_value)
}

/// Converts one entry of `gpus` or `reservations.devices` into Container Device Interface (CDI)
/// device names.
fn by_name(item: &Field<'_>) -> Vec<HostDevice> {
    let fields = item.map(&["capabilities", "count", "device_ids", "driver", "options"]);
    let ids = fields.texts("device_ids");
    if fields.text("driver") == "cdi" {
        return ids.iter().map(|id| gpu(id)).collect();
    }
    let kinds = fields.get("capabilities");
    if let Some(kinds) = kinds.filter(|kinds| !kinds.texts().iter().any(|kind| kind == "gpu")) {
        kinds.invalid("must be [gpu], unless `driver: cdi` is set");
    }
    let count = fields
        .get("count")
        .filter(|count| count.node.text() != Some("all"));
    match count.and_then(|count| count.integer::<u32>()) {
        Some(count) => (0..count.min(64))
            .map(|number| gpu(&number.to_string()))
            .collect(),
        None if ids.is_empty() => vec![gpu("all")],
        None => ids.iter().map(|id| gpu(id)).collect(),
    }
}

impl<'a> Deploy<'a> {
    pub fn of(service: &'a Fields<'a>) -> Self {
        let deploy = service.section("deploy", &KEYS);
        Self { service, deploy }
    }

    pub fn is_job(&self) -> bool {
        let mode = self.deploy.get("mode");
        mode.is_some_and(|mode| matches!(mode.node.text(), Some("replicated-job" | "global-job")))
    }

    /// Returns whether the service has replica slots that never run two tasks at once.
    pub fn has_one_task_per_slot(&self) -> bool {
        let text = |fields: &Fields<'a>, key| fields.non_empty(key)?.node.text();
        let order = |key| text(&self.deploy.get(key)?.unchecked(), "order");
        matches!(text(&self.deploy, "mode"), None | Some("replicated"))
            && !["update_config", "rollback_config"]
                .map(order)
                .contains(&Some("start-first"))
    }

    pub fn mode(&self) -> ServiceMode {
        let replicas = self.deploy.get("replicas");
        let given = replicas.clone().or_else(|| self.service.get("scale"));
        let replicas = either(replicas, self.service.get("scale"), |field| {
            field.integer::<u64>()
        });
        let autoscale = self.autoscale();
        let replicated = Mode::Replicated(ReplicatedMode {
            replicas: replicas.or(autoscale.map(|range| range.min)),
            autoscale,
        });
        let mode = self.deploy.non_empty("mode").and_then(|mode| {
            mode.keyword(&[
                ("replicated", replicated),
                ("global", Mode::Global(GlobalMode {})),
                ("replicated-job", job(replicas)),
                ("global-job", Mode::GlobalJob(GlobalJob {})),
            ])
        });
        let mode = mode.unwrap_or(replicated);
        if let (Mode::Global(_) | Mode::GlobalJob(_), Some(given)) = (mode, given) {
            given.problem("a global service has one task on each node: remove this key");
        }
        if let Some(given) = self.deploy.get("autoscale").filter(|_| mode != replicated) {
            given.problem("only a replicated service can be autoscaled");
        }
        ServiceMode { mode: Some(mode) }
    }

    fn autoscale(&self) -> Option<Autoscale> {
        let fields = self.deploy.get("autoscale")?.map(&[
            "cpus",
            "down_delay",
            "max",
            "memory",
            "min",
            "requests",
        ]);
        let number = |key| fields.get(key)?.integer();
        let target = Usage {
            nano_cpus: fields
                .get("cpus")
                .and_then(|cpus| cpus.cpus())
                .map_or(0, i64::unsigned_abs),
            memory_bytes: fields
                .get("memory")
                .and_then(|size| size.size())
                .map_or(0, i64::unsigned_abs),
            requests: number("requests").unwrap_or(0),
        };
        if fields.get("max").is_none() {
            fields
                .field
                .problem("must set max, the maximum number of replicas");
        }
        Some(Autoscale {
            min: number("min").unwrap_or(1),
            max: number("max")?,
            target: Some(target),
            down_delay: fields.get("down_delay").and_then(|delay| delay.duration()),
        })
    }

    pub fn silence(&self) -> Option<SilencePolicy> {
        self.deploy
            .get("on_silence")?
            .read("must be keep, replace, replace:TIME or stop:TIME", silence)
    }

    pub fn prefer_backends(&self) -> BackendPreference {
        let word = self.deploy.non_empty("prefer_backends");
        let preference = word.and_then(|word| word.keyword_in_any_case(BackendPreference::WORDS));
        preference.unwrap_or_default()
    }

    pub fn endpoint_mode(&self) -> EndpointMode {
        let mode = self.deploy.non_empty("endpoint_mode");
        let mode = mode.and_then(|mode| mode.keyword_in_any_case(EndpointMode::WORDS));
        mode.unwrap_or_default()
    }

    pub fn resources(&self) -> Option<ResourceRequirements> {
        let resources = self
            .deploy
            .section("resources", &["limits", "reservations"]);
        let limits = resources.section("limits", &["cpus", "memory", "pids"]);
        let reserved = resources.section(
            "reservations",
            &["cpus", "devices", "generic_resources", "memory"],
        );
        let old = |key: &str| self.service.get(key);
        let part = |cpus: Option<i64>, memory: Option<i64>| {
            let part = Resources {
                nano_cpus: cpus.unwrap_or_default(),
                memory_bytes: memory.unwrap_or_default(),
            };
            (part != Resources::default()).then_some(part)
        };
        let pids = either(limits.get("pids"), old("pids_limit"), |field| {
            field.integer::<i64>()
        });
        let requirements = ResourceRequirements {
            limits: part(
                either(limits.non_empty("cpus"), old("cpus"), |field| field.cpus()),
                either(limits.get("memory"), old("mem_limit"), |field| field.size()),
            ),
            reservations: part(
                reserved.non_empty("cpus").and_then(|field| field.cpus()),
                either(reserved.get("memory"), old("mem_reservation"), |field| {
                    field.size()
                }),
            ),
            // 0 and -1 mean no limit.
            pids_limit: pids.unwrap_or_default().max(0),
        };
        (requirements != ResourceRequirements::default()).then_some(requirements)
    }

    /// Returns the CDI devices from `gpus` and `deploy.resources.reservations.devices`.
    pub fn devices(&self) -> Vec<HostDevice> {
        // `Self::resources` reports unknown keys, so they are not checked again here.
        let resources = self.deploy.get("resources");
        let reserved = resources.and_then(|field| field.unchecked().get("reservations"));
        let reserved = reserved.map(|field| field.unchecked().items("devices"));
        let items = match self.service.get("gpus") {
            Some(all) if all.node.text() == Some("all") => return vec![gpu("all")],
            Some(list) => list.items(),
            None => Vec::new(),
        };
        let items = items.into_iter().chain(reserved.unwrap_or_default());
        items.flat_map(|item| by_name(&item)).collect()
    }

    pub fn generic_resources(&self) -> BTreeMap<String, u64> {
        // `Self::resources` reports unknown keys, so they are not checked again here.
        let resources = self.deploy.get("resources");
        let reserved = resources.and_then(|field| field.unchecked().get("reservations"));
        let items = reserved.map(|field| field.unchecked().items("generic_resources"));
        let resource = |item: Field<'_>| {
            let spec = item.map(&["discrete_resource_spec"]);
            let spec = spec.section("discrete_resource_spec", &["kind", "value"]);
            let kind = spec.text("kind");
            if kind.is_empty() {
                item.problem(
                    "must have a kind, e.g. discrete_resource_spec: {kind: gpu, value: 1}",
                );
            }
            let count = spec.get("value").map_or(Some(1), |field| field.integer());
            if count == Some(0) {
                item.ignore("it reserves nothing: use a constraint to choose the nodes");
                return None;
            }
            Some((kind, count?))
        };
        items
            .unwrap_or_default()
            .into_iter()
            .filter_map(resource)
            .collect()
    }

    /// Converts `deploy.restart_policy`, falling back to `restart`.
    pub fn restart(&self) -> Option<RestartPolicy> {
        if let Some(policy) = self.deploy.get("restart_policy") {
            return Some(self.policy(&policy));
        }
        let field = self.service.non_empty("restart")?;
        let parsed = restart_policy(field.text()?)
            .ok()
            .and_then(|(name, count)| {
                Some((RestartWhen::from_word(name)?, u64::try_from(count).ok()?))
            });
        let Some((when, max_attempts)) = parsed else {
            field.invalid("must be no, always, unless-stopped or on-failure:3");
            return None;
        };
        let condition = match when {
            RestartWhen::No => RestartCondition::None,
            RestartWhen::Always | RestartWhen::UnlessStopped => RestartCondition::Any,
            RestartWhen::OnFailure => RestartCondition::OnFailure,
        };
        if when == RestartWhen::No {
            field.warn(
                "tasks are not restarted, as in Compose; `docker stack deploy` would restart them",
            );
        }
        Some(RestartPolicy {
            condition: self.effective(&field, condition).into(),
            max_attempts,
            ..RestartPolicy::default()
        })
    }

    /// Replaces the condition "any" of a job, which could never complete, with "on-failure".
    fn effective(&self, field: &Field<'_>, condition: RestartCondition) -> RestartCondition {
        if self.is_job() && condition == RestartCondition::Any {
            field.warn("a task of a job is restarted only if it fails");
            return RestartCondition::OnFailure;
        }
        condition
    }

    fn policy(&self, field: &Field<'_>) -> RestartPolicy {
        let fields = field.map(&["condition", "delay", "max_attempts", "window"]);
        let condition = fields.non_empty("condition").and_then(|field| {
            let condition = field.keyword(RestartCondition::WORDS)?;
            Some(self.effective(&field, condition))
        });
        let default = if self.is_job() {
            RestartCondition::OnFailure
        } else {
            RestartCondition::Any
        };
        let attempts = fields.get("max_attempts").and_then(|field| field.integer());
        RestartPolicy {
            condition: condition.unwrap_or(default).into(),
            delay: fields.get("delay").and_then(|field| field.duration()),
            max_attempts: attempts.unwrap_or_default(),
            window: fields.get("window").and_then(|field| field.duration()),
        }
    }

    pub fn placement(&self) -> Option<Placement> {
        let fields = self.deploy.section(
            "placement",
            &["constraints", "max_replicas_per_node", "preferences"],
        );
        let mut constraints = fields.texts("constraints");
        if let Some(platform) = self.service.get("platform") {
            constraints.extend(of_platform(&platform));
        }
        let preference = |item: Field<'_>| {
            let spread = item.map(&["spread"]).text("spread");
            if spread.is_empty() {
                item.ignore(
                    "it names no label to spread tasks over, e.g. spread: node.labels.zone",
                );
                return None;
            }
            Some(PlacementPreference {
                preference: Some(placement_preference::Preference::Spread(SpreadOver {
                    spread_descriptor: spread,
                })),
            })
        };
        let most = fields
            .get("max_replicas_per_node")
            .and_then(|field| field.integer());
        let placement = Placement {
            constraints,
            preferences: fields
                .items("preferences")
                .into_iter()
                .filter_map(preference)
                .collect(),
            max_replicas: most.unwrap_or_default(),
            ..Placement::default()
        };
        (placement != Placement::default()).then_some(placement)
    }

    /// Converts `update_config` or `rollback_config`.
    pub fn rolling(&self, key: &str) -> Option<UpdateConfig> {
        let fields = self.deploy.get(key)?.map(&[
            "delay",
            "failure_action",
            "max_failure_ratio",
            "monitor",
            "order",
            "parallelism",
        ]);
        let is_rollback = key == "rollback_config";
        if is_rollback && self.is_job() {
            fields.field.ignore("a job is never rolled back");
            return None;
        }
        let action = fields.non_empty("failure_action").and_then(|field| {
            let action = field.keyword(FailureAction::WORDS)?;
            if is_rollback && action == FailureAction::Rollback {
                field.warn("a rollback cannot be rolled back, so a failed one pauses");
                return Some(FailureAction::Pause);
            }
            Some(action)
        });
        let order = fields
            .get("order")
            .and_then(|field| field.keyword(UpdateOrder::WORDS));
        let parallelism = fields.get("parallelism").and_then(|field| field.integer());
        let ratio = fields.get("max_failure_ratio").and_then(|field| {
            field.read("must be a number from 0 to 1, e.g. 0.25", |text| {
                let ratio = text.parse::<f32>().ok();
                ratio.filter(|ratio| (0.0..=1.0).contains(ratio)).ok_or(())
            })
        });
        // As in Docker, treat a `monitor` period of zero as unset, so that the default applies.
        // Monitoring for zero seconds could never detect a failure.
        let monitor = fields.get("monitor").and_then(|field| field.duration());
        let monitor = monitor.filter(|span| span.seconds != 0 || span.nanos != 0);
        Some(UpdateConfig {
            parallelism: parallelism.unwrap_or(UPDATE_PARALLELISM),
            delay: fields.get("delay").and_then(|field| field.duration()),
            failure_action: action.unwrap_or_default().into(),
            monitor,
            max_failure_ratio: ratio.unwrap_or_default(),
            order: order.unwrap_or_default().into(),
            order_is_default: order.is_none(),
        })
    }

    pub fn schedule(&self) -> Option<JobSchedule> {
        let field = self.deploy.get("schedule")?;
        if !self.is_job() {
            field.problem("a schedule applies only to jobs: add `mode: replicated-job`");
        }
        let (cron, zone, overlap) = if field.is_map() {
            let fields = field.map(&["cron", "overlap", "time_zone"]);
            let overlap = fields
                .get("overlap")
                .and_then(|field| field.keyword(Overlap::WORDS));
            (fields.get("cron"), fields.text("time_zone"), overlap)
        } else {
            (Some(field.clone()), String::new(), None)
        };
        let rule =
            "must be a cron expression (minute, hour, day, month, weekday), e.g. \"*/5 * * * *\"";
        let Some(cron) = cron else {
            field.invalid(rule);
            return None;
        };
        let five = |text: &str| match text.split_whitespace().count() {
            5 => Ok(text.to_owned()),
            _ => Err(()),
        };
        Some(JobSchedule {
            cron: cron.read(rule, five)?,
            time_zone: zone,
            overlap: overlap.unwrap_or_default().into(),
        })
    }
}

/// Returns the mode of a job that runs all its `replicas` tasks concurrently.
pub fn job(replicas: Option<u64>) -> Mode {
    Mode::ReplicatedJob(ReplicatedJob {
        total_completions: replicas,
        max_concurrent: replicas,
    })
}

/// Converts a platform such as "linux/amd64" into placement constraints.
fn of_platform(field: &Field<'_>) -> Vec<String> {
    let Some(text) = field.text().filter(|text| !text.is_empty()) else {
        return Vec::new();
    };
    let mut parts = text.split('/');
    let (system, architecture) = (
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or_default(),
    );
    let is_plain = |text: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if system != "linux" || !is_plain(architecture) {
        field.invalid("must be a Linux platform, e.g. linux/amd64");
        return Vec::new();
    }
    let mut constraints = vec![format!("node.platform.os=={system}")];
    if !architecture.is_empty() {
        constraints.push(format!("node.platform.arch=={architecture}"));
    }
    constraints
}
