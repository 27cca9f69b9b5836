//! Tests of how files are read: YAML dialect, variables, and differences from `docker stack`.

use swarm_proto::v1::ContainerSpec;

use super::load::{loaded, read};
use crate::test_files::VALID;
use crate::{Stack, merged};

/// Returns a file with the service `web`. Its keys start on line 4.
fn file(keys: &str) -> String {
    let keys = keys.replace('\n', "\n    ");
    format!("services:\n  web:\n    image: nginx\n    {keys}")
}

fn container(stack: &Stack) -> &ContainerSpec {
    let task = stack.services[0].task.as_ref().unwrap();
    task.container.as_ref().unwrap()
}

/// Asserts that there is one warning for each prefix, in order.
fn assert_warnings(stack: &Stack, prefixes: &[&str]) {
    let warnings = &stack.warnings;
    assert_eq!(warnings.len(), prefixes.len(), "{warnings:#?}");
    for (warning, prefix) in warnings.iter().zip(prefixes) {
        assert!(warning.starts_with(prefix), "{warning}");
        assert!(!warning.contains("hunter2"), "{warning}");
    }
}

#[test]
fn yaml_that_only_go_yaml_accepts_is_read() {
    for (keys, args) in [
        ("command: [\n  \"a\", \"b\"\n]", &["a", "b"][..]),
        ("command: [\"a\nb\"]", &["a b"]),
        ("command: [\"a\"]# c\nuser: \"101\"# web", &["a"]),
        ("command:\t[tar, -, -]", &["tar", "-", "-"]),
        ("command: [\n\ta,\n\t\"b\"\n\t]", &["a", "b"]),
        ("command: [a]\nlabels: {b: c:}", &["a"]),
        ("command: [echo, a:, b:]", &["echo", "a:", "b:"]),
        (r#"command: ["it\'s \\'"]"#, &[r"it's \'"]),
        ("command:\n- |\n  last line", &["last line"]),
        ("command: [!!binary aGk=, !other a]", &["hi", "a"]),
    ] {
        let stack = loaded(&file(keys), &[], &[]).unwrap();
        assert_eq!(container(&stack).args, args, "{keys}");
    }
}

#[test]
fn later_documents_are_merged_and_must_be_valid() {
    let with = |second| {
        loaded(
            &format!("{}\n---\n{second}", file("user: &user first")),
            &[],
            &[],
        )
    };
    let stack = with("services: {web: {hostname: *user}}").unwrap();
    assert_eq!(container(&stack).hostname, "first");
    assert_warnings(&stack, &["compose.yaml:6: "]);
    for invalid in ["- not a map", "a: ["] {
        assert!(with(invalid).unwrap_err()[0].starts_with("compose.yaml:6: "));
    }
}

#[test]
fn values_keep_their_trailing_white_space() {
    let keys = "environment:\n- \"SEPARATOR=, \"\n- |\n  CERT=a\n  b\nlabels: ['a=b ']";
    let stack = loaded(&file(keys), &[], &[]).unwrap();
    assert_eq!(container(&stack).env, ["CERT=a\nb\n", "SEPARATOR=, "]);
    assert_eq!(container(&stack).labels["a"], "b ");
}

#[test]
fn unquoted_numbers_have_their_yaml_value() {
    let keys = "environment:\n  A: 1.10\n  B: '1.10'\n  C: ${NONE:-1.10}\n  D: True\n  E: 5\n\
                oom_score_adj: 0x10";
    let stack = loaded(&file(keys), &[], &[]).unwrap();
    let env = ["A=1.1", "B=1.10", "C=1.10", "D=true", "E=5"];
    assert_eq!(container(&stack).env, env);
    assert_warnings(&stack, &["compose.yaml:5: services.web.environment.A: "]);
}

#[test]
fn only_env_file_lines_that_lose_a_value_get_a_warning() {
    let others = [(
        "a.env",
        "SAME=#1\nQUOTED=\"hunter2\"\nCOMMENT=hunter2 # old\nREF=$OWN\nOWN='x'\nSHELL_ONLY=\n\
         LOST=pa$hunter2\nKEPT='pa$hunter2'\nDEFAULT=${NONE:-a} # $NONE\n",
    )];
    let keys = "env_file: a.env\nenvironment: [OWN=hunter2]";
    let stack = loaded(&file(keys), &others, &[]).unwrap();
    assert!(container(&stack).env.contains(&"REF=hunter2".to_owned()));
    let lines = [
        "a.env:6: services.web.env_file: SHELL_ONLY stays empty",
        "a.env:7: LOST ",
    ];
    assert_warnings(&stack, &lines);
    assert!(stack.warnings[1].contains("single quotes"));
    let raw = loaded(
        &file("env_file: [{path: a.env, format: raw}]"),
        &others,
        &[],
    );
    assert_warnings(&raw.unwrap(), &[]);
}

#[test]
fn variables_from_the_default_env_file_get_no_warning() {
    let text = file("hostname: $DOMAIN\nenvironment: [TAG, SHELL_ONLY]");
    assert_warnings(&loaded(&text, &[], &[]).unwrap(), &[]);
    assert_warnings(&loaded(&text, &[], &["--env-file", ".env"]).unwrap(), &[]);
}

#[test]
fn an_invalid_file_of_variables_is_an_error_wherever_it_is_used() {
    for line in [
        "rotated in January",
        "<<<<<<< HEAD",
        "B=${NONE:?}",
        "B=\"hunter2",
        "B=${hunter2",
    ] {
        let pairs = format!("A='1'\n{line}\n");
        let included = ("sub/compose.yaml", "services: {db: {image: db}}");
        for (name, text, args) in [
            (".env", file(""), &[][..]),
            ("a", file(""), &["--env-file", "a"]),
            ("a", file("env_file: a"), &[]),
            ("a", file("env_file: [{path: a, required: false}]"), &[]),
            ("a", file("label_file: a"), &[]),
            ("a", file("pre_start: [{env_file: a}]"), &[]),
            ("sub/.env", "include: [sub/compose.yaml]".to_owned(), &[]),
        ] {
            let others = [(name, &*pairs), included];
            let problems = loaded(&text, &others, args).unwrap_err();
            assert!(problems[0].contains(&format!("{name}:2: ")), "{problems:?}");
            assert!(!problems.concat().contains("hunter2"), "{problems:?}");
            assert_eq!(read(&text, &others, args, merged).unwrap_err(), problems);
        }
    }
}

#[test]
fn a_stack_knows_the_files_that_were_merged() {
    let text = "include: [sub/compose.yaml]\nservices: {web: {extends: {file: base, service: a}}}";
    let others = [
        ("base", "services: {a: {image: a}}"),
        ("over", "services: {web: {user: a}}"),
        ("sub/compose.yaml", "services: {db: {image: db}}"),
        ("sub/.env", "A=1"),
    ];
    assert_eq!(
        loaded(text, &others, &["-c", "over"])
            .unwrap()
            .origin
            .to_string(),
        "compose.yaml, base, over, sub/compose.yaml, with variables from .env, sub/.env"
    );
}

#[test]
fn the_objects_of_other_profiles_are_listed_as_disabled() {
    let text = "services:
  web: {image: a, networks: [shared], secrets: [both]}
  plain: {image: a, profiles: [jobs]}
  worker: {image: a, profiles: [jobs], networks: [shared, own], secrets: [both, key], configs: [page]}
networks: {shared: {}, own: {name: queue}}
secrets: {both: {environment: HOME}, key: {file: missing}}
configs: {page: {content: a}}";
    let disabled = loaded(text, &[], &[]).unwrap().disabled;
    let mut names = Vec::from_iter(
        disabled
            .iter()
            .map(|it| format!("{} {}", it.kind().word(), it.name)),
    );
    names.sort();
    let expected = [
        "config shop_page",
        "network queue",
        "network shop_default",
        "secret shop_key",
        "service shop_plain",
        "service shop_worker",
    ];
    assert_eq!(names, expected);
    let all = loaded(text, &[("missing", "a")], &["--profile", "jobs"]).unwrap();
    assert_eq!(all.disabled, []);
}

#[test]
fn expressions_that_docker_reads_differently_get_a_warning() {
    for (expression, value) in [
        ("${NONE:-${HOME}}", "/root"),
        ("$HOME-hunter2", "/root-hunter2"),
        ("${NONE:-${hunter2}", "${hunter2"),
    ] {
        let stack = loaded(&file(&format!("command: ['{expression}']")), &[], &[]).unwrap();
        assert_eq!(container(&stack).args, [value]);
        assert_warnings(&stack, &["compose.yaml:4: services.web.command: "]);
    }
}

#[test]
fn keys_that_docker_merges_differently_get_a_warning() {
    for (base, over, warning) in [
        ("ports: ['80:80']", "ports: ['80:81']", "ports: replaces"),
        ("ports: ['53:53']", "ports: ['53:53/udp']", "ports: keeps"),
        (
            "environment: [A=1]",
            "environment: [A=]",
            "environment: clears",
        ),
        ("tty: true", "tty: false", "tty: clears"),
        (
            "healthcheck: {test: a}",
            "healthcheck: {test: b}",
            "healthcheck.test: replaces",
        ),
        (
            "networks: {default: {aliases: [a]}}",
            "networks: {default: {aliases: [b]}}",
            "networks.default: keeps",
        ),
        (
            "environment: [QUEUE=a, GREETING=b]",
            "environment: [GREETING=c]\nenv_file: queue.env",
            "env_file: QUEUE keeps",
        ),
    ] {
        let stack = loaded(&file(base), &[("b", &file(over))], &["-c", "b"]).unwrap();
        assert_warnings(&stack, &["b:"]);
        assert!(stack.warnings[0].contains(warning), "{:?}", stack.warnings);
    }
}

#[test]
fn a_later_file_unsets_variables_and_adds_host_addresses() {
    let base = file("environment: [A=1]\nextra_hosts: ['db:10.0.0.1']");
    let over = file("environment: [A]\nextra_hosts: ['db=10.0.0.1', 'db=10.0.0.2']");
    let stack = loaded(&base, &[("b", &over)], &["-c", "b"]).unwrap();
    assert_eq!(container(&stack).env, ["A"]);
    assert_eq!(container(&stack).hosts.len(), 2);
}

#[test]
fn the_merged_output_deploys_the_same_stack_without_the_other_files() {
    let tricky = "include: [sub/compose.yaml]\nsecrets: {key: {file: missing}}\nservices:\n  \
        debug: {image: a, profiles: [debug], secrets: [key]}\n  web:\n    image: nginx:$TAG\n    \
        profiles: [web]\n    env_file: queue.env\n    labels: {$a: '$$b ', 1: $COMPOSE_PROJECT_NAME}\n    \
        environment: [DOMAIN, NONE]\n    \
        depends_on: {debug: {condition: service_started, required: false}}";
    let included = "services: {db: {image: db, volumes: [./data:/data]}}";
    for (name, text) in VALID.into_iter().chain([("tricky", tricky)]) {
        let (others, args) = ([("sub/compose.yaml", included)], ["--profile", "web"]);
        let output = read(text, &others, &args, merged).unwrap().yaml;
        let again = loaded(&output, &[(".env", ""), ("queue.env", "")], &[]).unwrap();
        let specs = |stack: Stack| (stack.services, stack.networks, stack.secrets, stack.configs);
        let stack = loaded(text, &others, &args).unwrap();
        assert_eq!(specs(again), specs(stack), "{name}");
    }
}

#[test]
fn a_mode_from_a_variable_is_octal_if_it_can_be() {
    let warning = "compose.yaml:4: services.web.secrets.mode: is an octal mode";
    for (mode, warnings) in [("0440", &[warning][..]), ("440", &[warning]), ("288", &[])] {
        let text = file(&format!(
            "secrets: [{{source: a, mode: '${{NONE:-{mode}}}'}}]"
        ));
        let stack = loaded(&(text + "\nsecrets: {a: {external: true}}"), &[], &[]).unwrap();
        assert_eq!(container(&stack).secrets[0].mode, Some(0o440), "{mode}");
        assert_warnings(&stack, warnings);
    }
}

#[test]
fn the_merged_output_has_numbers_where_docker_requires_them() {
    let keys = "deploy:\n  replicas: ${NONE:-2}\ntty: ${NONE:-true}\nuser: ${NONE:-3}\n\
                labels:\n  replicas: ${NONE:-4}";
    let output = read(&file(keys), &[], &[], merged).unwrap().yaml;
    for line in ["replicas: 2", "tty: true", "user: \"3\"", "replicas: \"4\""] {
        assert!(output.contains(line), "{output}");
    }
}

#[test]
fn invisible_characters_are_named() {
    let problems = loaded(&file("env_file: a"), &[("a", "A=1\rB=2\r")], &[]).unwrap_err();
    assert!(problems[0].contains("a:1: the whole file is one line"));
    let text = "services:\n  web:\n    image:\u{a0}nginx\n    user: a\n";
    let problems = loaded(text, &[], &[]).unwrap_err();
    assert!(
        problems[0].contains("line 3 has a no-break space"),
        "{problems:?}"
    );
}

#[test]
fn the_values_of_variables_count_towards_the_size_of_the_stack() {
    // Expands to 4 MiB.
    let env = "A=a\n".to_owned() + &"A=$A$A\n".repeat(22);
    let others = [
        (".env", &*env),
        ("b.env", "B=$A"),
        ("empty.yaml", "services: {}"),
    ];
    for (section, entry) in [
        ("services", "sN: {image: a, env_file: b.env}"),
        ("services", "sN: {image: a, label_file: b.env}"),
        ("services", "sN: {image: a, environment: [A]}"),
        ("services", "sN: {build: {args: [A]}}"),
        ("include", "- {path: empty.yaml, env_file: b.env}"),
    ] {
        let entries = (0..20).map(|n| format!("\n  {}", entry.replace('N', &n.to_string())));
        let text = format!("{section}:{}", String::from_iter(entries));
        let problems = loaded(&text, &others, &[]).err().unwrap_or_default();
        assert!(
            problems.concat().contains("too large"),
            "{entry}: {problems:?}"
        );
    }
}

#[test]
fn config_gives_the_same_stack_for_unusual_names_in_files() {
    for (key, name) in [
        ("label_file", "a".repeat(300)),
        ("env_file", "A".repeat(2000)),
    ] {
        let (text, pairs) = (file(&format!("{key}: pairs")), format!("{name}=1"));
        let others = [("pairs", &*pairs)];
        let config = read(&text, &others, &[], merged).unwrap().yaml;
        let services = |text| loaded(text, &others, &[]).unwrap().services;
        assert_eq!(services(&config), services(&text));
    }
}
