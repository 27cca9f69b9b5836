//! Tests of the exact error messages for invalid Compose files.

use super::load::loaded;

#[test]
fn invalid_service_keys_give_exact_messages() {
    for (keys, problem) in [
        ("uts: other", "uts: must be host (given: \"other\")"),
        (
            "deploy: {resources: {reservations: {devices: [{capabilities: [tpu]}]}}}",
            "deploy.resources.reservations.devices.capabilities: must be [gpu], unless `driver: cdi` is set (given: a list)",
        ),
        (
            "configs: [{source: a, mode: 440}]",
            "configs: \"a\" is not declared in the top-level `configs:`: add it there",
        ),
        (
            "volumes: [{type: tmpfs, target: /t, tmpfs: {mode: 7777}}]",
            "volumes.tmpfs.mode: must be a file mode up to 07777, e.g. 0440 (given: \"7777\")",
        ),
        (
            "deploy: {replicas: x}",
            "deploy.replicas: must be a whole number, e.g. 3 (given: \"x\")",
        ),
        ("imagge: x", "imagge: unknown key: did you mean `image`?"),
        ("xyzzy: x", "xyzzy: unknown key"),
        (
            "volumes: [/a:/d, /b:/d/]",
            "volumes: duplicate mount point: /d/",
        ),
        (
            "volumes: [data:/d]",
            "volumes: the volume \"data\" is not declared in the top-level `volumes:`: add it there, or write ./data for a directory",
        ),
        (
            "volumes: [./a:b]",
            "volumes: must have an absolute path in the container, e.g. data:/var/lib/data (given: \"./a:b\")",
        ),
        (
            "networks: [front]",
            "networks: the network \"front\" is not declared in the top-level `networks:`: add it there",
        ),
        (
            "secrets: [key]",
            "secrets: \"key\" is not declared in the top-level `secrets:`: add it there",
        ),
        (
            "ports: ['x:80']",
            "ports: invalid port \"x\" in \"x:80\": must be a number from 1 to 65535",
        ),
        (
            "restart: sometimes",
            "restart: must be no, always, unless-stopped or on-failure:3 (given: \"sometimes\")",
        ),
        (
            "stop_grace_period: 5",
            "stop_grace_period: must be a duration, e.g. 1m30s (given: \"5\")",
        ),
        (
            "mem_limit: much",
            "mem_limit: must be a size, e.g. 512M (given: \"much\")",
        ),
        (
            "environment: [{A: 1}]",
            "environment: must be KEY=value, e.g. TZ=UTC (given: a map)",
        ),
        (
            "environment: {A: [1]}",
            "environment.A: must be a string (given: a list)",
        ),
        (
            "depends_on: {db: {}}",
            "depends_on.db: there is no service \"db\" in this stack",
        ),
        (
            "depends_on: {web: {}}",
            "depends_on.web: dependency cycle: web → web",
        ),
        (
            "logging: {driver: fluentd}",
            "logging.driver: log driver \"fluentd\" is not available: use the driver syslog or otlp, with the input of that protocol in Fluentd or Fluent Bit",
        ),
        (
            "logging: {driver: syslog, options: {syslog-address: here}}",
            "logging.options.syslog-address: must be as in udp://host:514, tcp://host:514, tcp+tls://host:6514 or unix:///dev/log (given: \"here\")",
        ),
        (
            "logging: {options: {max-sise: 1m}}",
            "logging.options.max-sise: unknown log opt \"max-sise\" for json-file log driver: there are max-size and max-file",
        ),
        (
            "deploy: {schedule: '@daily', mode: global-job}",
            "deploy.schedule: must be a cron expression (minute, hour, day, month, weekday), e.g. \"*/5 * * * *\" (given: \"@daily\")",
        ),
        (
            "deploy: {mode: global, replicas: 2}",
            "deploy.replicas: a global service has one task on each node: remove this key",
        ),
        (
            "scale: 2, deploy: {replicas: 3}",
            "scale: conflicts with services.web.deploy.replicas: remove one of them",
        ),
        (
            "healthcheck: {test: [CMD]}",
            "healthcheck.test: a command must follow CMD",
        ),
        (
            "image: ''",
            "image: must be an image reference, e.g. nginx:1 (given: \"\")",
        ),
        ("tty: 5", "tty: must be true or false (given: \"5\")"),
        (
            "env_file: none.env",
            "env_file: the file none.env does not exist",
        ),
        ("cap_add: [FLY]", "cap_add: unknown capability \"FLY\""),
        (
            "stop_signal: NOPE",
            "stop_signal: unknown stop signal \"NOPE\"",
        ),
        (
            "working_dir: app",
            "working_dir: working directory \"app\" must be an absolute path",
        ),
        (
            "oom_score_adj: 1001",
            "oom_score_adj: Invalid value 1001, range for oom score adj is [-1000, 1000]",
        ),
        (
            "ulimits: {nofile: {soft: 2, hard: 1}}",
            "ulimits.nofile: ulimit soft limit must be less than or equal to hard limit: 2 > 1",
        ),
        (
            "sysctls: [vm.swappiness=1]",
            "sysctls: sysctl \"vm.swappiness\" is not namespaced: a container can set only net.*, fs.mqueue.*, kernel.msg*, kernel.shm* and kernel.sem",
        ),
        ("build: {secrets: [token]}", ""),
    ] {
        let keys = format!(
            "{}{keys}",
            if keys.starts_with("image") {
                ""
            } else {
                "image: nginx, "
            }
        );
        let result = loaded(&format!("services:\n  web: {{{keys}}}"), &[], &[]);
        match problem {
            "" => assert_eq!(result.unwrap().warnings.len(), 1),
            problem => assert_eq!(
                result.unwrap_err(),
                [format!("compose.yaml:2: services.web.{problem}")]
            ),
        }
    }
}

#[test]
fn files_that_cannot_be_read_are_named() {
    for (text, problem) in [
        ("", "compose.yaml: this file is empty"),
        (
            "- a",
            "compose.yaml:1: a Compose file must be a map of keys, e.g. services:",
        ),
        (
            "a: b\na: c",
            "compose.yaml:2: duplicate key `a`, first defined on line 1: remove one of them",
        ),
        (
            "a:\n\tb: c",
            "compose.yaml:2: a line cannot begin with a tab: use spaces",
        ),
        (
            "<<: b",
            "compose.yaml:1: `<<` takes a map or a list of maps, e.g. <<: *common",
        ),
        (
            "services: {web: {image: a, x-routes: [{host: a.example, port: 80, tls_secret: pem}]}}",
            "compose.yaml:1: services.web.x-routes: \"pem\" is not declared in the top-level `secrets:`: add it there",
        ),
        (
            "services: {web: {}}",
            "compose.yaml:1: services.web: a service must have an image, e.g. image: nginx:1",
        ),
        (
            "services: {web: {image: 'a:${VERSION:?say which}'}}",
            "compose.yaml:1: services.web.image: the variable VERSION must be set: say which",
        ),
        (
            "include: [none.yaml]",
            "none.yaml: this file does not exist",
        ),
        (
            "include: [compose.yaml]",
            "compose.yaml:1: include: the file includes itself, directly or indirectly (given: \"compose.yaml\")",
        ),
        (
            "include: ['https://a/b']",
            "compose.yaml:1: include: must be a local file: download it first (given: \"https://a/b\")",
        ),
        (
            "services: {a: {extends: b}, b: {extends: a}}",
            "compose.yaml:1: services.a.extends: the service extends itself, directly or indirectly",
        ),
        (
            "services: {a: {extends: b}}",
            "compose.yaml:1: services.a.extends: there is no service `b` to extend",
        ),
        (
            "secrets: {a: {file: none}}",
            "compose.yaml:1: secrets.a.file: the file none does not exist",
        ),
        (
            "secrets: {a: {environment: NONE}}",
            "compose.yaml:1: secrets.a.environment: must name a variable that is set (given: a string)",
        ),
        (
            "secrets: {a: }",
            "compose.yaml:1: secrets.a: must have a source, e.g. file: ./password.txt, or external: true",
        ),
        (
            "networks: {a: {driver: weave}}\nservices: {b: {image: c, networks: [a]}}",
            "compose.yaml:1: networks.a.driver: must be overlay or macvlan (given: \"weave\")",
        ),
        (
            "volumes: {a: {driver: rexray/ebs}}\nservices: {b: {image: c, volumes: [a:/a]}}",
            "compose.yaml:1: volumes.a.driver: must be local or the name of a volume plugin's socket, without `.sock` (given: \"rexray/ebs\")",
        ),
    ] {
        let problems = loaded(text, &[], &[]).unwrap_err();
        assert_eq!(
            problems.first().map(String::as_str),
            Some(problem),
            "{problems:#?}"
        );
    }
}

#[test]
fn problems_are_reported_together_up_to_a_limit() {
    let text = "services:\n  web:\n    image: [a]\n    tty: 5\nvolumes: 7\n";
    assert_eq!(
        loaded(text, &[], &[]).unwrap_err(),
        [
            "compose.yaml:3: services.web.image: must be a string (given: a list)",
            "compose.yaml:4: services.web.tty: must be true or false (given: \"5\")",
            "compose.yaml:5: volumes: must be a map, e.g. name: value (given: \"7\")",
        ]
    );
    let many: String = (0..100).map(|number| format!("key{number}: 1\n")).collect();
    let problems = loaded(&many, &[], &[]).unwrap_err();
    assert_eq!(
        (problems.len(), problems[20].as_str()),
        (21, "80 more problems are not shown")
    );
}

#[test]
fn oversized_and_recursive_files_are_rejected() {
    let mut laughs = "a0: &a0 [x, x, x, x, x, x, x, x, x]\n".to_owned();
    for level in 1..12 {
        let alias = format!("*a{}", level - 1);
        laughs += &format!("a{level}: &a{level} [{}]\n", [alias.as_str(); 9].join(", "));
    }
    let chain: String = (0..60)
        .map(|one| format!("a{}: &a{} {{b: *a{one}}}\n", one + 1, one + 1))
        .collect();
    let services: String = (0..99)
        .map(|one| format!("  s{one}: {{extends: s{}}}\n", one + 1))
        .collect();
    let long = "k: a\n".to_owned() + &"#".repeat(9 << 20);
    for (text, part) in [
        (laughs, "more than 1000000 values"),
        ("[".repeat(100_000), "more than 50 levels deep"),
        (format!("a0: &a0 x\n{chain}"), "more than 50 levels deep"),
        (
            format!("services:\n{services}  s99: {{image: a}}"),
            "extends itself, directly or indirectly",
        ),
        (long, "is larger than 8 MB"),
        ("a: &a [*a]".to_owned(), "inside its own anchor"),
        (
            format!("a: {}x{}", "${A:-".repeat(1000), "}".repeat(1000)),
            "levels deep",
        ),
    ] {
        let problems = loaded(&text, &[], &[]).unwrap_err();
        assert!(problems[0].contains(part), "{problems:#?}");
    }
}

#[test]
fn jobs_and_the_container_keys_of_a_hook_are_refused_with_their_remedies() {
    let hook = |keys: &str| format!("services: {{web: {{image: a, pre_start: [{{{keys}}}]}}}}");
    for (text, remedy) in [
        (hook("volumes: [/a:/b]"), "set it on the service"),
        (hook("read_only: true"), "set it on the service"),
        (hook("comand: a"), "did you mean `command`?"),
        (
            hook("user: a") + "\njobs: {sweep: {image: a}}",
            "`deploy.schedule`",
        ),
    ] {
        let problems = format!("{:?}", loaded(&text, &[], &[]).err());
        assert!(problems.contains(remedy), "{text}: {problems}");
    }
}
