//! Lists the settings of a service's containers. Pure.

use sha2::{Digest as _, Sha256};

use super::Settings;
use crate::defaults::{FILE_MODE, SHM_SIZE, STOP_GRACE};
use crate::host::SecurityOption;
use crate::names::file_path;
use crate::v1::{
    ContainerSpec, CpuMemoryOptions, FileReference, HealthConfig, HostDevice, HostOptions, Mount,
    ObjectKind, PathList, Ulimit,
};
use crate::volume_record::is_built_in;
use crate::{capability, signal};

pub(super) fn list(settings: &mut Settings, spec: ContainerSpec) {
    let ContainerSpec {
        image,
        labels,
        command,
        args,
        hostname,
        env,
        dir,
        user,
        groups,
        tty,
        read_only,
        mounts,
        stop_signal,
        stop_grace_period,
        healthcheck,
        init,
        capability_add,
        capability_drop,
        pull_auth,
        hosts,
        dns_nameservers,
        dns_search,
        dns_options,
        pull_policy: _,
        image_restricted,
        image_in_cluster,
        secrets,
        configs,
    } = &spec;
    let (image, digest) = image.split_once('@').unwrap_or((image, ""));
    settings.group("image").value("image", image);
    settings.value("digest", digest);
    settings.switch("image chosen by a deployer", *image_restricted);
    settings.switch("image pushed to the cluster", *image_in_cluster);
    settings
        .group("")
        .value("pull policy", spec.pull_policy().word());
    settings.hidden("registry credentials", pull_auth);
    settings.group("command").command("entrypoint", command);
    settings.command("args", args);
    settings.group("env").env(env);
    for one in mounts {
        mount(settings.group("mounts"), one);
    }
    for one in secrets {
        file(settings.group("secrets"), ObjectKind::Secret, one);
    }
    for one in configs {
        file(settings.group("configs"), ObjectKind::Config, one);
    }
    let check = healthcheck.clone().unwrap_or_default();
    health_check(settings.group("health check"), check);
    settings
        .group("container labels")
        .map("container label", labels);
    settings.group("");
    settings.value("hostname", hostname);
    settings.value("workdir", dir);
    settings.value("user", user);
    settings.items("group", groups);
    settings.switch("tty", *tty);
    settings.switch("read-only", *read_only);
    settings.switch("init", *init);
    match signal::parse(stop_signal) {
        Some(number) => settings.shown_as("stop signal", number, stop_signal),
        None => settings.value("stop signal", stop_signal),
    }
    let grace = stop_grace_period.or(STOP_GRACE.try_into().ok());
    settings.duration("stop grace period", grace);
    for (name, given) in [("cap-add", capability_add), ("cap-drop", capability_drop)] {
        let given = given.iter();
        settings.items(name, given.map(|one| capability::parse(one).unwrap_or(one)));
    }
    settings.keyed_items("host", hosts);
    settings.list("DNS servers", dns_nameservers);
    settings.list("DNS search domains", dns_search);
    settings.keyed_items("DNS option", dns_options);
}

/// Adds a secret or config, with the options that are not the default: "key (uid=1000)".
fn file(settings: &mut Settings, kind: ObjectKind, file: &FileReference) {
    let FileReference {
        id,
        name,
        target: _,
        uid,
        gid,
        mode,
    } = file;
    let (path, mode) = (file_path(kind, file), mode.unwrap_or(FILE_MODE));
    let untargeted = FileReference {
        target: String::new(),
        ..file.clone()
    };
    let is_elsewhere = path != file_path(kind, &untargeted);
    let place = match file.variable() {
        Some(variable) => format!("env={variable}"),
        None => format!("target={path}"),
    };
    let options = given([
        (is_elsewhere, place),
        (*uid != 0, format!("uid={uid}")),
        (*gid != 0, format!("gid={gid}")),
        (mode != FILE_MODE, format!("mode={mode:04o}")),
    ]);
    let text = if options.is_empty() {
        name.clone()
    } else {
        format!("{name} ({options})")
    };
    settings.member(kind.word(), &text, id);
}

/// Adds a mount in the syntax of `--mount`.
fn mount(settings: &mut Settings, mount: &Mount) {
    let Mount {
        r#type: _,
        source,
        target,
        read_only,
        bind_propagation,
        tmpfs_size_bytes,
        tmpfs_mode,
        create_source,
        no_copy,
        volume_labels,
        volume_driver,
        volume_options,
        sub_path,
        bind_recursive,
        consistency: _,
        shared: _,
        tmpfs_options,
    } = mount;
    let text = |name: &str, value: &str| {
        if value.contains([',', '"']) {
            (true, format!("{name}={value:?}"))
        } else {
            (!value.is_empty(), format!("{name}={value}"))
        }
    };
    let options = given([
        text("type", mount.r#type().word()),
        text("source", source),
        text("target", target),
        (*read_only, "readonly".to_owned()),
        text("consistency", mount.consistency_option()),
        text("bind-propagation", bind_propagation),
        (
            !matches!(bind_recursive.as_str(), "" | "enabled"),
            format!("bind-recursive={bind_recursive}"),
        ),
        (*create_source, "bind-create-src".to_owned()),
        (
            !is_built_in(volume_driver),
            format!("volume-driver={volume_driver}"),
        ),
        text("volume-subpath", sub_path),
        (*no_copy, "volume-nocopy".to_owned()),
        (
            *tmpfs_size_bytes != 0,
            format!("tmpfs-size={tmpfs_size_bytes}"),
        ),
        (*tmpfs_mode != 0, format!("tmpfs-mode={tmpfs_mode:o}")),
        text("tmpfs-options", &tmpfs_options.join(" ")),
    ]);
    settings.items("mount", [options]);
    settings.map(&format!("mount {target} volume label"), volume_labels);
    settings.options(&format!("mount {target} volume option"), volume_options);
}

/// Joins the options whose condition is true.
fn given(options: impl IntoIterator<Item = (bool, String)>) -> String {
    let given = options.into_iter();
    Vec::from_iter(given.filter_map(|(is_given, option)| is_given.then_some(option))).join(",")
}

fn health_check(settings: &mut Settings, check: HealthConfig) {
    let HealthConfig {
        test,
        interval,
        timeout,
        retries,
        start_period,
        start_interval,
    } = check;
    settings.command("health check", &test);
    settings.period("health interval", interval);
    settings.period("health timeout", timeout);
    settings.optional("health retries", (retries != 0).then_some(retries));
    settings.period("health start period", start_period);
    settings.period("health start interval", start_interval);
}

pub(super) fn list_host(settings: &mut Settings, options: HostOptions) {
    let HostOptions {
        privileged,
        devices,
        device_cgroup_rules,
        pid_mode,
        ipc_mode,
        uts_mode,
        cgroupns_mode,
        shm_size,
        security_options,
        ulimits,
        sysctls,
        oom_score_adj,
        limits,
        open_stdin,
        stdin_once,
        domainname,
        terminal_rows,
        terminal_columns,
        network_mode,
        masked_paths,
        readonly_paths,
    } = options;
    settings.switch("privileged", privileged);
    let devices = devices.iter().map(|device| {
        let HostDevice {
            path_on_host,
            path_in_container,
            access,
        } = device;
        format!("{path_on_host}:{path_in_container}:{access}")
    });
    settings.items("device", devices);
    settings.items("device cgroup rule", device_cgroup_rules);
    settings.value("network mode", network_mode);
    settings.value("PID mode", pid_mode);
    settings.value("IPC mode", ipc_mode);
    settings.value("UTS mode", uts_mode);
    settings.value("cgroup namespace", cgroupns_mode);
    settings.bytes("shm size", if shm_size == SHM_SIZE { 0 } else { shm_size });
    let security_options = Vec::from_iter(security_options.into_iter().map(abbreviated));
    settings.keyed_items("security option", &security_options);
    let ulimits = ulimits.into_iter();
    let ulimits = ulimits.map(|Ulimit { name, soft, hard }| (name, format!("{soft}:{hard}")));
    settings.map("ulimit", &ulimits.collect());
    settings.map("sysctl", &sysctls);
    settings.number("OOM score adjustment", oom_score_adj);
    settings.switch("open stdin", open_stdin);
    settings.switch("stdin once", stdin_once);
    settings.value("domain name", domainname);
    settings.number("terminal rows", terminal_rows);
    settings.number("terminal columns", terminal_columns);
    for (name, list) in [
        ("masked paths", masked_paths),
        ("read-only paths", readonly_paths),
    ] {
        settings.optional(name, list.map(|PathList { paths }| format!("{paths:?}")));
    }
    cgroup_limits(settings, limits.unwrap_or_default());
}

/// Replaces a seccomp profile, which has hundreds of rules, with its digest.
fn abbreviated(option: String) -> String {
    match SecurityOption::parse(&option) {
        Some(SecurityOption::SeccompProfile(profile)) => {
            format!("seccomp=sha256:{}", hex::encode(Sha256::digest(profile)))
        }
        _ => option,
    }
}

fn cgroup_limits(settings: &mut Settings, limits: CpuMemoryOptions) {
    let CpuMemoryOptions {
        cpu_shares,
        cpu_period,
        cpu_quota,
        cpuset_cpus,
        cpuset_mems,
        memory_swap,
        memory_reservation,
        blkio_weight,
        oom_kill_disable,
        memory_swappiness,
    } = limits;
    settings.number("CPU shares", cpu_shares);
    settings.number("CPU period", cpu_period);
    settings.number("CPU quota", cpu_quota);
    settings.value("cpuset CPUs", cpuset_cpus);
    settings.value("cpuset memory nodes", cpuset_mems);
    settings.bytes("memory and swap limit", memory_swap);
    settings.bytes("soft memory limit", memory_reservation);
    settings.number("block I/O weight", blkio_weight);
    settings.switch("OOM killer disabled", oom_kill_disable);
    settings.optional("swappiness", memory_swappiness);
}
