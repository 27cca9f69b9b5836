//! Describes updates of the cluster, networks, secrets, configs and containers for the journal. Pure.

use swarm_proto::settings::Settings;
use swarm_proto::v1::{
    BackupSchedule, Cluster, ClusterContainer, ClusterSpec, FileSpec, Network, NetworkSpec,
};

pub(super) fn cluster(old: &Cluster, new: &Cluster) -> Vec<String> {
    let mut parts = Settings::changes(old, new, |settings, cluster| {
        cluster_spec(settings, cluster.spec.clone().unwrap_or_default());
        settings.items("address pool", &cluster.default_addr_pool);
        settings.value("subnet size", cluster.subnet_size);
        settings.value("data path port", cluster.data_path_port);
        let notifications = cluster.notifications.clone().unwrap_or_default();
        settings.items("webhook", notifications.webhooks.iter().map(|it| &it.name));
        let heartbeat = notifications.heartbeat.unwrap_or_default();
        settings.hidden("heartbeat URL", heartbeat.url);
        settings.hidden("CA of the heartbeat URL", heartbeat.trusted_pem);
        settings.duration("interval of the heartbeat URL", heartbeat.every);
        backups(
            settings,
            cluster.backup_schedule.clone().unwrap_or_default(),
        );
    });
    let [before, after] = [old, new].map(|cluster| cluster.root_ca.clone().unwrap_or_default());
    let [old_tokens, new_tokens] =
        [&before, &after].map(|ca| ca.join_tokens.clone().unwrap_or_default());
    let is_locked = !old.unlock_key.is_empty() && !new.unlock_key.is_empty();
    let happened = [
        (
            is_locked && old.unlock_key != new.unlock_key,
            "new unlock key",
        ),
        (
            after.next.is_some() && before.next != after.next,
            "root CA rotation started",
        ),
        (before.digest != after.digest, "new root CA"),
        (
            old_tokens.worker != new_tokens.worker,
            "new worker join token",
        ),
        (
            old_tokens.manager != new_tokens.manager,
            "new manager join token",
        ),
        (old.epoch != new.epoch, "recovered or restored"),
        (
            old.encryption != new.encryption && !new.is_switching_encryption(),
            "change of the overlay encryption completed",
        ),
        (
            old.gathering && !new.gathering,
            "recovery from the agents completed",
        ),
    ];
    let happened = happened
        .into_iter()
        .filter(|(has_happened, _)| *has_happened);
    parts.extend(happened.map(|(_, what)| what.to_owned()));
    for (has, lacks, verb) in [(new, old, "issued"), (old, new, "revoked")] {
        let all = has.client_certificates.iter();
        for one in all.filter(|one| !lacks.client_certificates.contains(one)) {
            let rights = one.rights.clone().unwrap_or_default();
            parts.push(format!("certificate of {} ({rights}) {verb}", one.name));
        }
    }
    parts
}

fn cluster_spec(settings: &mut Settings, spec: ClusterSpec) {
    let ClusterSpec {
        annotations,
        task_history_limit,
        heartbeat_period,
        node_cert_expiry,
        snapshot_interval,
        allowed,
        docker_extra,
        autolock,
        rebalance_per_hour,
        acme,
        encrypt_overlays,
        trusted_proxies,
    } = spec;
    let annotations = annotations.unwrap_or_default();
    settings.value("name", annotations.name);
    settings.map("label", &annotations.labels);
    settings.optional("task history limit", task_history_limit);
    settings.duration("heartbeat", heartbeat_period);
    settings.duration("certificate expiry", node_cert_expiry);
    settings.optional("snapshot interval", snapshot_interval);
    settings.items("allowed privilege", allowed);
    settings.switch("autolock", autolock);
    settings.optional("encryption of all overlays", encrypt_overlays);
    let proxies = trusted_proxies.unwrap_or_default();
    settings.items("trusted proxy", proxies.networks);
    settings.switch("TLS termination by proxies", proxies.terminate_tls);
    let acme = acme.unwrap_or_default();
    settings.value("ACME directory", acme.directory);
    settings.value("ACME contact", acme.email);
    settings.hidden("ACME CA", acme.trusted_pem);
    let external = acme.external_account.unwrap_or_default();
    settings.value("ACME external account", external.kid);
    settings.hidden("ACME external account's key", external.key);
    settings.value("rebalanced tasks per hour", rebalance_per_hour);
    settings.hidden("other Docker API fields", docker_extra);
}

fn backups(settings: &mut Settings, schedule: BackupSchedule) {
    let BackupSchedule {
        dir,
        every,
        keep,
        key,
        volumes,
        credentials,
        keep_daily,
        keep_weekly,
        // These change together with `key`.
        image_key: _,
        passphrase_since: _,
        passphrase_changed: _,
    } = schedule;
    settings.switch("scheduled backups", !dir.is_empty());
    settings.value("backup directory", dir);
    settings.duration("backup interval", Some(every.unwrap_or_default()));
    settings.value("backups kept", keep);
    settings.value("daily backups kept", keep_daily);
    settings.value("weekly backups kept", keep_weekly);
    settings.hidden("backup key", key);
    let credentials = credentials.as_ref().map(prost::Message::encode_to_vec);
    settings.hidden("backup credentials", credentials.unwrap_or_default());
    let volumes = volumes.map(|volumes| {
        if volumes.names.is_empty() {
            "all".to_owned()
        } else {
            volumes.names.join(" ")
        }
    });
    settings.value("backed-up volumes", volumes.unwrap_or_default());
}

pub(super) fn network(old: &Network, new: &Network) -> Vec<String> {
    let mut parts = Settings::changes(old, new, |settings, network| {
        network_spec(settings, network.spec.clone().unwrap_or_default());
        let pools = network.subnets.iter().filter_map(|one| one.pool.as_ref());
        settings.items("subnet", pools.map(|pool| &pool.subnet));
        settings.optional("MTU", (network.mtu != 0).then_some(network.mtu));
    });
    if old.key_generation != new.key_generation {
        parts.push("key rotation started".to_owned());
    }
    if new.removing && !old.removing {
        parts.push("removal requested; tasks are still stopping".to_owned());
    }
    parts
}

fn network_spec(settings: &mut Settings, spec: NetworkSpec) {
    let NetworkSpec {
        annotations,
        driver,
        driver_opts,
        internal,
        attachable,
        // The allocated subnets are listed instead of the requested ones.
        ipam: _,
        ingress,
        ipv6,
        no_ipv4,
        policy,
    } = spec;
    let annotations = annotations.unwrap_or_default();
    settings.value("name", annotations.name);
    settings.map("label", &annotations.labels);
    settings.value("driver", driver);
    settings.map("option", &driver_opts);
    settings.switch("internal", internal);
    settings.switch("attachable", attachable);
    settings.switch("ingress", ingress);
    settings.switch("IPv4", !no_ipv4);
    settings.switch("IPv6", ipv6);
    settings.switch("policy", policy.is_some());
    settings.items("rule", policy.unwrap_or_default().allow);
}

/// Describes the update of a secret or config. Says nothing about its data, not even the size.
pub(super) fn file(old: Option<&FileSpec>, new: Option<&FileSpec>) -> Vec<String> {
    let (Some(old), Some(new)) = (old, new) else {
        return Vec::new();
    };
    let mut parts = Settings::changes(old, new, |settings, spec| {
        let FileSpec {
            annotations,
            data: _,
            template_driver,
        } = spec;
        let annotations = annotations.clone().unwrap_or_default();
        settings.value("name", annotations.name);
        settings.map("label", &annotations.labels);
        settings.value("template driver", template_driver);
    });
    if old.data != new.data {
        parts.insert(0, "data changed".to_owned());
    }
    parts
}

pub(super) fn container(old: &ClusterContainer, new: &ClusterContainer) -> Vec<String> {
    Settings::changes(old, new, |settings, container| {
        settings.value("name", &container.name);
        settings.value("image", &container.image);
        settings.map("label", &container.labels);
        settings.items("volume", &container.volumes);
    })
}
