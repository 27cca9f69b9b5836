use proptest::prelude::*;
use swarm_proto::v1::{MountType, PortProtocol, PublishMode, UpdateOrder};

use super::*;

#[test]
fn ports_parse_in_all_docker_forms_and_with_addresses() {
    let read = |text: &str| -> Vec<(String, u32, u32, PortProtocol, PublishMode)> {
        let ports = publish(text).unwrap().into_iter();
        ports
            .map(|port| {
                let (protocol, mode) = (port.protocol(), port.publish_mode());
                (
                    port.address,
                    port.published_port,
                    port.target_port,
                    protocol,
                    mode,
                )
            })
            .collect()
    };
    use PortProtocol::{Tcp, Udp};
    use PublishMode::{Host, Ingress};
    let none = String::new;
    assert_eq!(read("8080:80"), [(none(), 8080, 80, Tcp, Ingress)]);
    assert_eq!(read("80"), [(none(), 0, 80, Tcp, Ingress)]);
    assert_eq!(
        read("8080-8081:80-81/udp"),
        [
            (none(), 8080, 80, Udp, Ingress),
            (none(), 8081, 81, Udp, Ingress)
        ]
    );
    assert_eq!(
        read("mode=host,published=8080,target=80"),
        [(none(), 8080, 80, Tcp, Host)]
    );
    assert_eq!(read("target=80"), [(none(), 0, 80, Tcp, Ingress)]);
    assert_eq!(
        read("8080-8081:80"),
        [
            (none(), 8080, 80, Tcp, Ingress),
            (none(), 8081, 80, Tcp, Ingress)
        ]
    );
    assert_eq!(read(":80/"), [(none(), 0, 80, Tcp, Ingress)]);
    assert_eq!(read("10000-11000:10000-11000/udp").len(), 1001);
    let local = || "127.0.0.1".to_owned();
    assert_eq!(
        read("127.0.0.1:5432:5432"),
        [(local(), 5432, 5432, Tcp, Ingress)]
    );
    assert_eq!(read("127.0.0.1::80"), [(local(), 0, 80, Tcp, Ingress)]);
    assert_eq!(
        read("published=node.labels.public:53,target=53,protocol=udp"),
        [("node.labels.public".to_owned(), 53, 53, Udp, Ingress)]
    );
}

#[test]
fn bad_ports_are_named() {
    for (invalid, what) in [
        ("mode=host,published=99999,target=80", "99999"),
        ("mode=host,published=8080", "target"),
        ("mode=maybe,target=80", "maybe"),
        ("target=80,colour=red", "colour"),
        ("mode=host,target=80,protocol=smtp", "smtp"),
        ("80-90:80-81", "80-90:80-81"),
        ("x:80", "x:80"),
        ("00-90/tcp", "00-90"),
        ("8080:0", "port 0"),
        (
            "10000-20000:10000-20000/udp",
            "10001 ports, more than the limit of 1024",
        ),
    ] {
        let error = publish(invalid).unwrap_err();
        assert!(error.contains(what), "{error}");
    }
}

#[test]
fn mounts_are_read() {
    let bind = mount("type=bind,src=/a,dst=/b,ro,bind-propagation=rshared").unwrap();
    assert_eq!(bind.r#type(), MountType::Bind);
    assert_eq!((bind.source.as_str(), bind.target.as_str()), ("/a", "/b"));
    assert!(bind.read_only);
    assert_eq!(bind.bind_propagation, "rshared");
    let volume =
        mount("src=data,dst=/d,volume-nocopy,volume-label=a=b,volume-opt=type=nfs").unwrap();
    assert!(volume.no_copy && volume.r#type() == MountType::Volume);
    assert_eq!(volume.volume_options["type"], "nfs");
    assert!(mount("type=bind,src=/a,dst=/d,volume-nocopy").is_err());
    let tmpfs = mount("type=tmpfs,target=/t,tmpfs-size=64m,tmpfs-mode=1770").unwrap();
    assert_eq!(
        (tmpfs.tmpfs_size_bytes, tmpfs.tmpfs_mode),
        (64 << 20, 0o1770)
    );
    for invalid in [
        "type=bind,target=/b",
        "type=bind,source=/a",
        "type=magic,target=/b",
        "type=tmpfs,target=/t,tmpfs-mode=9",
        "type=bind,source=/a,target=/b,tmpfs-size=1",
        "colour=red,target=/b",
        "target=/b,ro=perhaps",
        "",
    ] {
        assert!(mount(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn networks_are_names_or_fields() {
    assert_eq!(network("net").unwrap().target, "net");
    let full = network("name=net,alias=DB,driver-opt=k=v").unwrap();
    assert_eq!(full.target, "net");
    assert_eq!(full.aliases, ["db"]);
    assert_eq!(full.driver_opts["k"], "v");
    assert!(network("alias=db").is_err());
    assert!(network("name=n,colour=red").is_err());
}

#[test]
fn an_entrypoint_is_split_as_a_shell_does() {
    assert_eq!(
        words("sh -c 'a b' \"c \\\" d\" e\\ f ''").unwrap(),
        ["sh", "-c", "a b", "c \" d", "e f", ""]
    );
    assert!(words("'open").is_err());
    assert!(words("end\\").is_err());
}

#[test]
fn only_spread_is_a_preference() {
    assert!(preference("spread=node.labels.zone").is_ok());
    assert!(
        preference("pack=node.id")
            .unwrap_err()
            .contains("only spread")
    );
    assert!(preference("spread").is_err());
}

#[test]
fn an_unset_bare_variable_stays_bare() {
    assert_eq!(env("A=1").unwrap(), "A=1");
    assert_eq!(env("SURELY_NOT_SET_HERE").unwrap(), "SURELY_NOT_SET_HERE");
    assert!(env("=x").is_err());
}

#[test]
fn limits_and_devices_are_read_as_docker_reads_them() {
    let limit = ulimit("nofile=10:20").unwrap();
    assert_eq!(
        (limit.name.as_str(), limit.soft, limit.hard),
        ("nofile", 10, 20)
    );
    assert_eq!(ulimit("core=-1").unwrap().hard, -1);
    assert!(ulimit("nofile").unwrap_err().contains("nofile=1024:2048"));
    let read = |text: &str| {
        let device = device(text).unwrap();
        (device.path_on_host, device.path_in_container, device.access)
    };
    let three = |a: &str, b: &str, c: &str| (a.to_owned(), b.to_owned(), c.to_owned());
    assert_eq!(read("/dev/a"), three("/dev/a", "/dev/a", "rwm"));
    assert_eq!(read("/dev/a:r"), three("/dev/a", "/dev/a", "r"));
    assert_eq!(read("/dev/a:/dev/b:rw"), three("/dev/a", "/dev/b", "rw"));
    for invalid in ["/dev/a:/dev/b:x", "/dev/a:/dev/b:r:w"] {
        let error = format!("invalid device specification: {invalid}");
        assert_eq!(device(invalid), Err(error));
    }
    assert_eq!(service_device("/dev/a:/dev/b:r:w").access, "r");
    assert_eq!(gpus("all").unwrap()[0].path_on_host, "nvidia.com/gpu=all");
}

#[test]
fn a_mig_device_never_selects_its_whole_gpu() {
    const MIG: &str = "nvidia.com/gpu=0:1";
    let names = |text: &str| -> Vec<String> {
        let devices = gpus(text).unwrap().into_iter();
        devices.map(|device| device.path_on_host).collect()
    };
    assert!(gpus("0:1").unwrap_err().contains("device=0:1"));
    assert_eq!(names("device=0:1"), [MIG]);
    assert_eq!(names(r#""device=0:1,2""#), [MIG, "nvidia.com/gpu=2"]);
    assert_eq!(names(MIG), [MIG]);
    assert_eq!(names("0:rw"), ["nvidia.com/gpu=0"]);
    assert_eq!(gpu("0:1").path_on_host, MIG);
    for suffix in ["", ":rw", ":/dev/gpu:rw"] {
        assert_eq!(device(&format!("{MIG}{suffix}")).unwrap().path_on_host, MIG);
    }
}

#[test]
fn errors_list_every_valid_keyword() {
    assert_eq!(
        publish("80/smtp").unwrap_err(),
        r#"invalid protocol value smtp: must be "tcp", "udp" or "sctp""#
    );
    assert_eq!(
        keyword::<UpdateOrder>("update order", "first").unwrap_err(),
        r#"invalid update order "first": must be "start-first" or "stop-first""#
    );
}

#[test]
fn a_command_line_has_no_comments_and_drops_backslashes_in_double_quotes() {
    assert_eq!(words(r#"echo #1 "a\b""#).unwrap(), ["echo", "#1", "ab"]);
}

proptest! {
    #[test]
    fn parsing_never_panics(text in "[a-z0-9=,:/\\-'\" ]{0,40}") {
        let _ = publish(&text);
        let _ = mount(&text);
        let _ = network(&text);
        let _ = words(&text);
        let _ = preference(&text);
        let _ = device(&text);
        let _ = ulimit(&text);
        let _ = extra_host(&text);
        let _ = restart_policy(&text);
        let _ = file_reference(&text);
    }
}

#[test]
fn a_seccomp_profile_is_read_from_its_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let option = format!("seccomp={}", file.path().display());
    assert!(
        security_option(&option)
            .unwrap_err()
            .contains("invalid seccomp profile")
    );
    std::fs::write(
        &file,
        "\u{feff}{\r\n  \"defaultAction\": \"SCMP_ACT_LOG\"\r\n}",
    )
    .unwrap();
    let inline = r#"seccomp={"defaultAction":"SCMP_ACT_LOG"}"#;
    assert_eq!(security_option(&option).unwrap(), inline);
    for same in [inline, "seccomp=unconfined", "no-new-privileges"] {
        assert_eq!(security_option(same).unwrap(), same);
    }
}
