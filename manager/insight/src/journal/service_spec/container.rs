//! Lists the settings of a service's containers. Pure.

use swarm_proto::defaults::FILE_MODE;
use swarm_proto::v1::{
    ContainerSpec, CpuMemoryOptions, FileReference, HealthConfig, HostOptions, Mount,
};

use crate::display;
use crate::journal::settings::Settings;

/// Length of "sha256:" and the digits that identify an image for a reader.
const DIGEST_SHOWN: usize = 19;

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
        // Set by the managers.
        image_restricted: _,
        image_in_cluster: _,
        secrets,
        configs,
    } = &spec;
    settings.value("image", display::image(image));
    let digest = image.split_once('@').map_or("", |(_, digest)| digest);
    settings.value("digest", digest.get(..DIGEST_SHOWN).unwrap_or(digest));
    settings.value("pull policy", spec.pull_policy().word());
    let login = pull_auth.as_ref();
    let login = login.map(|auth| (&auth.username, &auth.password, &auth.identity_token));
    settings.hidden("registry credentials", login);
    settings.command("entrypoint", command);
    settings.command("args", args);
    settings.env(env);
    settings.items("secret", secrets.iter().map(file));
    settings.items("config", configs.iter().map(file));
    for one in mounts {
        mount(settings, one);
    }
    settings.map("container label", labels);
    settings.value("hostname", hostname);
    settings.value("workdir", dir);
    settings.value("user", user);
    settings.items("group", groups);
    settings.switch("tty", *tty);
    settings.switch("read-only", *read_only);
    settings.switch("init", *init);
    settings.value("stop signal", stop_signal);
    settings.duration("stop grace period", *stop_grace_period);
    settings.items("cap-add", capability_add);
    settings.items("cap-drop", capability_drop);
    settings.items("host", hosts);
    settings.value("DNS servers", dns_nameservers.join(" "));
    settings.value("DNS search domains", dns_search.join(" "));
    settings.items("DNS option", dns_options);
    health_check(settings, healthcheck.clone().unwrap_or_default());
}

/// Formats a secret or config, with the options that are not the default: "key (uid=1000)".
fn file(file: &FileReference) -> String {
    let FileReference {
        id: _,
        name,
        target,
        uid,
        gid,
        mode,
    } = file;
    let mode = mode.unwrap_or(FILE_MODE);
    let options = given([
        (
            !target.is_empty() && target != name,
            format!("target={target}"),
        ),
        (*uid != 0, format!("uid={uid}")),
        (*gid != 0, format!("gid={gid}")),
        (mode != FILE_MODE, format!("mode={mode:04o}")),
    ]);
    match options.is_empty() {
        true => name.clone(),
        false => format!("{name} ({options})"),
    }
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
        tmpfs_options,
    } = mount;
    let text = |name: &str, value: &str| (!value.is_empty(), format!("{name}={value}"));
    let options = given([
        text("type", mount.r#type().word()),
        text("source", source),
        text("target", target),
        (*read_only, "readonly".to_owned()),
        text("consistency", mount.consistency().word()),
        text("bind-propagation", bind_propagation),
        text("bind-recursive", bind_recursive),
        (*create_source, "bind-create-src".to_owned()),
        text("volume-driver", volume_driver),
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
    // Drivers accept passwords in many forms, such as "o=user=ann%secret".
    for (key, value) in volume_options {
        settings.hidden(&format!("mount {target} volume option {key}"), value);
    }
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
    settings.duration("health interval", interval);
    settings.duration("health timeout", timeout);
    settings.optional("health retries", (retries != 0).then_some(retries));
    settings.duration("health start period", start_period);
    settings.duration("health start interval", start_interval);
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
        let (from, to) = (&device.path_on_host, &device.path_in_container);
        format!("{from}:{to}:{}", device.access)
    });
    settings.items("device", devices);
    settings.items("device cgroup rule", device_cgroup_rules);
    settings.value("network mode", network_mode);
    settings.value("PID mode", pid_mode);
    settings.value("IPC mode", ipc_mode);
    settings.value("UTS mode", uts_mode);
    settings.value("cgroup namespace", cgroupns_mode);
    settings.bytes("shm size", shm_size);
    settings.items("security option", security_options);
    let ulimits = ulimits.into_iter();
    let ulimits = ulimits.map(|limit| (limit.name, format!("{}:{}", limit.soft, limit.hard)));
    settings.map("ulimit", &ulimits.collect());
    settings.map("sysctl", &sysctls);
    settings.value("OOM score adjustment", oom_score_adj);
    settings.switch("open stdin", open_stdin);
    settings.switch("stdin once", stdin_once);
    settings.value("domain name", domainname);
    settings.value(
        "terminal size",
        format!("{terminal_columns}x{terminal_rows}"),
    );
    for (name, list) in [
        ("masked paths", masked_paths),
        ("read-only paths", readonly_paths),
    ] {
        settings.optional(name, list.map(|list| list.paths.join(" ")));
    }
    cgroup_limits(settings, limits.unwrap_or_default());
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
    settings.value("CPU shares", cpu_shares);
    settings.value("CPU period", cpu_period);
    settings.value("CPU quota", cpu_quota);
    settings.value("cpuset CPUs", cpuset_cpus);
    settings.value("cpuset memory nodes", cpuset_mems);
    settings.bytes("memory and swap limit", memory_swap);
    settings.bytes("soft memory limit", memory_reservation);
    settings.value("block I/O weight", blkio_weight);
    settings.switch("OOM killer", !oom_kill_disable);
    settings.optional("swappiness", memory_swappiness);
}
