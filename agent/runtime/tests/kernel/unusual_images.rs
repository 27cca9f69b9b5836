//! Tests that run images with the unusual layers that real-world builders produce. Needs root.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use futures::StreamExt;
use serde_json::json;
use swarm_proto::v1::PullPolicy;
use swarm_runtime::{LogOptions, OciRuntime, PullRules, Runtime, RuntimeError};
use tar::EntryType;

use crate::support::{Host, Layer, Tar, busybox, digest};

/// Runs a script in a container of busybox plus the layers `above`, and returns its output.
async fn run_script(host: &Host, runtime: &OciRuntime, above: &[Vec<u8>], script: &str) -> String {
    run_script_as(host, runtime, above, "", script)
        .await
        .unwrap()
}

async fn run_script_as(
    host: &Host,
    runtime: &OciRuntime,
    above: &[Vec<u8>],
    user: &str,
    script: &str,
) -> Result<String, RuntimeError> {
    let mut layers = vec![Layer::gzip(&busybox())];
    layers.extend(above.iter().map(|archive| Layer::gzip(archive)));
    run_script_in(host, runtime, &layers, user, script).await
}

/// Runs a script in a container of exactly these layers, and returns its output.
async fn run_script_in(
    host: &Host,
    runtime: &OciRuntime,
    layers: &[Layer],
    user: &str,
    script: &str,
) -> Result<String, RuntimeError> {
    let (image, _) = host.registry.put_image("odd", json!({}), layers);
    // Do not fall back to the image of the previous call.
    let always = PullRules {
        in_cluster: false,
        policy: PullPolicy::Always,
        ..PullRules::default()
    };
    runtime.pull_with(&image, None, always).await?;
    let mut config = host.container(&image, &["sh", "-c", script]);
    config.spec.user = user.to_owned();
    runtime.create(&config).await?;
    runtime.start(&config.owner).await?;
    runtime.wait(&config.owner).await?;
    let mut lines = runtime.logs(&config.owner, LogOptions::default()).await?;
    let mut text = String::new();
    while let Some(line) = lines.next().await {
        text.push_str(&String::from_utf8_lossy(&line?.data));
    }
    runtime.remove(&config.owner).await?;
    Ok(text)
}

#[tokio::test]
async fn repeated_layers_and_hundreds_of_layers_work() {
    let host = Host::new();
    let runtime = host.runtime();
    let empty = Tar::new().finish();
    let file = |text: &[u8]| Tar::new().file("note", 0o644, text).finish();
    let gone = Tar::new().file(".wh.note", 0o644, b"").finish();
    let again = [
        empty.clone(),
        file(b"1"),
        empty.clone(),
        gone.clone(),
        file(b"2"),
        gone,
        empty,
    ];
    assert_eq!(
        run_script(&host, &runtime, &again, "ls /note 2>&1").await,
        "ls: /note: No such file or directory\n"
    );
    let back = [file(b"1"), file(b"2"), file(b"1")];
    assert_eq!(
        run_script(&host, &runtime, &back, "echo $(cat /note)").await,
        "1\n"
    );

    // Too many layers for their names to fit in one page of mount options.
    let many = |count: usize| -> Vec<Vec<u8>> {
        let layer = |n: usize| Tar::new().file(&format!("many{n}"), 0o644, b"x").finish();
        (0..count).map(layer).collect()
    };
    assert_eq!(
        run_script(&host, &runtime, &many(160), "echo $(cat /many*)").await,
        "x".repeat(160) + "\n"
    );
    let err = run_script_as(&host, &runtime, &many(500), "", "")
        .await
        .unwrap_err();
    assert!(err.to_string().contains("501 different layers"), "{err}");
}

#[tokio::test]
async fn a_recreated_directory_is_opaque_in_any_entry_order() {
    let host = Host::new();
    let runtime = host.runtime();
    let names = ["a", "b", "c", "d", "e", "f", "g"];
    let mut below = Tar::new();
    for name in names {
        below = below
            .dir(name, 0o755)
            .file(&format!("{name}/old"), 0o644, b"");
    }
    let above = Tar::new()
        .file(".wh.a", 0, b"")
        .dir("a", 0o755)
        .file("a/new", 0o644, b"")
        .dir("b", 0o755)
        .file("b/new", 0o644, b"")
        .file(".wh.b", 0, b"")
        .file(".wh.c", 0, b"")
        .file("c/new", 0o644, b"")
        .file("d/new", 0o644, b"")
        .file(".wh.d", 0, b"")
        .file("e/new", 0o644, b"")
        .file("e/.wh..wh..opq", 0, b"")
        .file("f/.wh..wh..opq", 0, b"")
        .file("f/new", 0o644, b"")
        // A native overlayfs whiteout, which some builders copy into layers.
        .device(EntryType::Char, "g", 0, 0)
        .file("g/new", 0o644, b"")
        .finish();
    let output = run_script(&host, &runtime, &[below.finish(), above], "echo /[a-g]/*").await;
    assert_eq!(output, "/a/new /b/new /c/new /d/new /e/new /f/new /g/new\n");
    // An opaque root directory, which every engine ignores, and aufs metadata.
    let root = Tar::new()
        .file("only", 0o644, b"")
        .file(".wh..wh..opq", 0, b"")
        .finish();
    let notes = Tar::new()
        .dir(".wh..wh.plnk", 0o700)
        .file(".wh..wh.plnk/1", 0o644, b"")
        .finish();
    let layers = [
        Layer::gzip(&Tar::new().file("old", 0o644, b"").finish()),
        Layer::gzip(&root),
        Layer::gzip(&notes),
        Layer::gzip(&busybox()),
    ];
    let output = run_script_in(&host, &runtime, &layers, "", "cd /; echo [.o]*").await;
    assert_eq!(output.unwrap().replace(".dockerenv ", ""), "old only\n");
}

#[tokio::test]
async fn implicit_directories_and_hard_links_come_from_lower_layers() {
    let host = Host::new();
    let runtime = host.runtime();
    let below = Tar::new()
        .owned_dir("home", 0o755, 0)
        .owned_dir("home/web", 0o700, 1234)
        .file("home/web/a", 0o4755, b"text")
        .dir("gone", 0o700)
        .dir("open", 0o777)
        .finish();
    // This layer has neither the parent directories nor the targets of the hard links.
    let above = Tar::new()
        .file("tmp/x", 0o644, b"")
        .file("home/web/sub/b", 0o644, b"")
        .hardlink("home/web/linked", "home/web/a")
        .hardlink("bin/again", "home/web/linked")
        .file(".wh.gone", 0, b"")
        .file("gone/x", 0o644, b"")
        .file("open/x", 0o644, b"")
        .finish();
    let last = Tar::new().dir("open", 0o711).finish();
    let script = "cd /; stat -c '%n %a %u' tmp home home/web home/web/sub gone open home/web/linked bin/again; echo $(cat bin/again)";
    assert_eq!(
        run_script(&host, &runtime, &[below, above, last], script).await,
        "tmp 1777 0\nhome 755 0\nhome/web 700 1234\nhome/web/sub 755 0\ngone 755 0\nopen 711 0\n\
         home/web/linked 4755 0\nbin/again 4755 0\ntext\n"
    );
    let as_user = [Tar::new().file("tmp/x", 0o644, b"").finish()];
    let output = run_script_as(
        &host,
        &runtime,
        &as_user,
        "1234",
        "touch /tmp/y && echo made",
    )
    .await;
    assert_eq!(output.unwrap(), "made\n");
}

#[tokio::test]
async fn devices_and_pipes_are_there_and_give_no_access_to_the_host() {
    let host = Host::new();
    let runtime = host.runtime();
    let layer = Tar::new()
        .device(EntryType::Char, "zero", 1, 5)
        .device(EntryType::Char, "memory", 1, 1)
        .device(EntryType::Block, "disk", 254, 0)
        .link(EntryType::Fifo, "pipe", "")
        .finish();
    let script = "cd /; stat -c '%n %F %t:%T' zero disk pipe; dd if=zero bs=4 count=1 2>&1 | grep -c records; \
                  cat disk 2>&1; cat memory 2>&1";
    let output = run_script(&host, &runtime, &[layer], script).await;
    let lines: Vec<&str> = output.lines().collect();
    assert_eq!(
        lines[..3],
        [
            "zero character special file 1:5",
            "disk block special file fe:0",
            "pipe fifo 0:0"
        ]
    );
    assert_eq!(
        lines[3..],
        [
            "2",
            "cat: can't open 'disk': Operation not permitted",
            "cat: can't open 'memory': Operation not permitted"
        ]
    );
}

#[tokio::test]
async fn links_where_the_runtime_mounts_lead_inside_the_image() {
    let host = Host::new();
    let runtime = host.runtime();
    let outside = host.dir.path().join("outside");
    fs::create_dir(&outside).unwrap();
    let out = outside.to_str().unwrap();
    let check = "cat /etc/resolv.conf /etc/hosts; test -s /etc/hostname && test -d /proc/1 && test -c /dev/null \
                 && test -d /sys/class && echo all";
    let layers = [
        Tar::new()
            .symlink("etc/resolv.conf", "../run/systemd/resolve/stub-resolv.conf")
            .symlink("etc/hosts", "/run/host/hosts")
            .symlink("etc/hostname", &format!("{out}/hostname")),
        Tar::new()
            .symlink("etc/resolv.conf", "resolv.conf")
            .symlink("etc/hosts", "/proc/net/hosts")
            .dir("etc/hostname", 0o755),
        Tar::new()
            .file(".wh.etc", 0, b"")
            .symlink("etc", "/private/etc")
            .file(".wh.proc", 0, b"")
            .symlink("proc", out)
            .file(".wh.sys", 0, b"")
            .symlink("sys", "nowhere")
            .file(".wh.dev", 0, b"")
            .symlink("dev", out),
        Tar::new()
            .file("etc", 0o644, b"")
            .file("proc", 0o644, b"")
            .file("sys", 0o644, b"")
            .file("dev", 0o644, b""),
    ];
    for (number, layer) in layers.into_iter().enumerate() {
        let output = run_script(&host, &runtime, &[layer.finish()], check).await;
        assert_eq!(
            output, "nameserver 127.0.0.11\n127.0.0.1 localhost\nall\n",
            "{number}"
        );
    }
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
}

#[tokio::test]
async fn a_file_is_mounted_where_a_link_of_the_image_leads() {
    let host = Host::new();
    let runtime = host.runtime();
    let zone = "/usr/share/zoneinfo/Asia/Shanghai";
    let layer = Tar::new().symlink("etc/localtime", zone).finish();
    let layers = [Layer::gzip(&busybox()), Layer::gzip(&layer)];
    let (image, _) = host.registry.put_image("zone", json!({}), &layers);
    runtime.pull(&image, None).await.unwrap();
    let source = host.dir.path().join("localtime");
    fs::write(&source, "here").unwrap();
    let mut config = host.container(&image, &["sh", "-c", "test $(cat /etc/localtime) = here"]);
    config.spec.mounts.push(swarm_proto::v1::Mount {
        r#type: swarm_proto::v1::MountType::Bind.into(),
        source: source.to_str().unwrap().into(),
        target: "/etc/localtime".into(),
        ..Default::default()
    });
    runtime.create(&config).await.unwrap();
    runtime.start(&config.owner).await.unwrap();
    assert_eq!(runtime.wait(&config.owner).await.unwrap().code, 0);
}

#[tokio::test]
async fn archives_of_all_tars_are_unpacked_as_they_were_packed() {
    let host = Host::new();
    let runtime = host.runtime();
    let source = tempfile::tempdir().unwrap();
    let at = |path: &str| source.path().join(path);
    let long = format!("{}/{}", "directory".repeat(15), "name".repeat(30));
    fs::create_dir(at(&long).parent().unwrap()).unwrap();
    fs::write(at(&long), "long").unwrap();
    fs::write(at("line\nbreak"), "odd").unwrap();
    fs::write(at("first"), "linked").unwrap();
    fs::hard_link(at("first"), at("second")).unwrap();
    std::os::unix::fs::symlink("first", at("soft")).unwrap();
    fs::hard_link(at("soft"), at("soft too")).unwrap();
    std::os::unix::fs::symlink(&long, at("link")).unwrap();
    let sparse = fs::File::create(at("sparse")).unwrap();
    for offset in [0, 1 << 20, 3 << 20] {
        std::os::unix::fs::FileExt::write_all_at(&sparse, b"data", offset).unwrap();
    }
    sparse.set_len(4 << 20).unwrap();
    // A capability value that contains newline bytes.
    let capability = [1, 0, 0, 2, 10, 10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    xattr::set(at("first"), "security.capability", &capability).unwrap();
    for form in [
        vec!["--format=gnu"],
        vec!["--format=gnu", "--sparse"],
        vec!["--format=posix", "--xattrs", "--xattrs-include=*"],
        vec!["--format=posix", "--sparse", "--sparse-version=0.0"],
        vec!["--format=posix", "--sparse", "--sparse-version=0.1"],
        vec!["--format=posix", "--sparse", "--sparse-version=1.0"],
    ] {
        let packed = Command::new("tar")
            .args(&form)
            .arg("-cC")
            .args([source.path(), Path::new(".")])
            .output()
            .unwrap();
        assert!(packed.status.success(), "{packed:?}");
        let layer = Layer::zstd(&packed.stdout);
        let (image, _) = host
            .registry
            .put_image("tar", json!({}), std::slice::from_ref(&layer));
        runtime.pull(&image, None).await.unwrap();
        let root = host
            .config
            .root
            .join("layers")
            .join(&layer.diff_id[7..33])
            .join("fs");
        for name in [long.as_str(), "line\nbreak", "first", "sparse"] {
            assert!(
                fs::read(root.join(name)).unwrap() == fs::read(at(name)).unwrap(),
                "{form:?} {name}"
            );
            let (found, own) = (
                fs::metadata(root.join(name)).unwrap(),
                fs::metadata(at(name)).unwrap(),
            );
            assert_eq!(
                (found.mode(), found.mtime(), found.nlink()),
                (own.mode(), own.mtime(), own.nlink())
            );
            if form[0] == "--format=posix" {
                assert_eq!(found.mtime_nsec(), own.mtime_nsec(), "{form:?} {name}");
            }
        }
        assert_eq!(fs::read_link(root.join("link")).unwrap(), Path::new(&long));
        assert_eq!(
            fs::read_link(root.join("soft too")).unwrap(),
            Path::new("first")
        );
        let found = xattr::get(root.join("first"), "security.capability").unwrap();
        assert_eq!(found.is_some(), form.contains(&"--xattrs"), "{form:?}");
        assert!(found.is_none_or(|found| found == capability));
    }
}

#[tokio::test]
async fn image_files_are_root_only_on_the_host_but_readable_in_containers() {
    let host = Host::new();
    let runtime = host.runtime();
    let output = run_script_as(
        &host,
        &runtime,
        &[],
        "1234",
        "cat /etc/passwd | grep -c web; id -u",
    )
    .await;
    assert_eq!(output.unwrap(), "1\n1234\n");
    // Let other users traverse the path up to the store.
    let readable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(host.dir.path(), readable).unwrap();
    let root = host.config.root.to_str().unwrap();
    let all = Command::new("find").arg(root).output().unwrap().stdout;
    assert!(all.len() > 1000);
    let found = Command::new("setpriv")
        .args([
            "--reuid",
            "65534",
            "--regid",
            "65534",
            "--clear-groups",
            "--",
        ])
        .args(["find", root, "-readable", "-o", "-executable", "-type", "d"])
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&found.stdout), "", "{found:?}");
}

#[tokio::test]
async fn an_image_without_files_and_one_with_few_fields_run() {
    let host = Host::new();
    let runtime = host.runtime();
    let (image, _) = host.registry.put_image("empty", json!({}), &[]);
    runtime.pull(&image, None).await.unwrap();
    let err = runtime
        .create(&host.container(&image, &["/x"]))
        .await
        .unwrap_err();
    assert!(err.to_string().contains("create container"), "{err}");

    let layer = Layer::plain(&busybox());
    let blob = host.registry.put_blob(layer.packed.clone());
    let config = json!({ "rootfs": { "diff_ids": [layer.diff_id] } })
        .to_string()
        .into_bytes();
    let manifest = json!({ "schemaVersion": 2,
        "config": { "size": config.len(), "digest": host.registry.put_blob(config) },
        "layers": [{ "size": layer.packed.len(), "digest": blob }] });
    assert_eq!(blob, digest(&layer.packed));
    host.registry
        .put_manifest("few", "1", "application/json", &manifest);
    let image = format!("{}/few:1", host.registry.address);
    runtime.pull(&image, None).await.unwrap();
    let config = host.container(&image, &["true"]);
    runtime.create(&config).await.unwrap();
    runtime.start(&config.owner).await.unwrap();
    assert_eq!(runtime.wait(&config.owner).await.unwrap().code, 0);
}
