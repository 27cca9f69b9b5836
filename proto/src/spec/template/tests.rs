//! Tests of `template.rs`.

use proptest::prelude::*;

use super::*;
use crate::v1::{Annotations, LogDriver, NodeDescription, Platform, Task};

fn fill(text: &str, slot: u64) -> Result<String, String> {
    let labels = [("tier".to_owned(), "front".to_owned())];
    let task = Task {
        id: "t1".to_owned(),
        service_id: "s1".to_owned(),
        service_annotations: Some(
            Annotations {
                name: "web".to_owned(),
                labels: labels.into(),
            }
            .into(),
        ),
        slot,
        node_id: "n1".to_owned(),
        ..Task::default()
    };
    let node = NodeDescription {
        hostname: "host-a".to_owned(),
        platform: Some(Platform {
            architecture: "x86_64".to_owned(),
            os: "linux".to_owned(),
        }),
        ..NodeDescription::default()
    };
    let from = Placeholders::of(&task, "n1", Some(&node));
    let mut spec = ContainerSpec {
        env: vec![text.to_owned()],
        hostname: text.to_owned(),
        mounts: vec![Mount {
            source: text.to_owned(),
            target: text.to_owned(),
            ..Mount::default()
        }],
        args: vec![text.to_owned()],
        ..ContainerSpec::default()
    };
    expand(&mut spec, from).map_err(|error| error.to_string())?;
    let mount = &spec.mounts[0];
    assert_eq!([&spec.hostname, &mount.source], [&spec.env[0]; 2]);
    assert_eq!(
        [&mount.target, &spec.args[0]],
        [&spec.env[0], &text.to_owned()]
    );
    Ok(spec.env.remove(0))
}

#[test]
fn every_placeholder_of_swarm_is_filled_in() {
    for (text, expected) in [
        ("ID={{.Task.Slot}}", "ID=2"),
        ("{{ .Service.Name }}-{{.Task.Slot}}.x", "web-2.x"),
        (
            "{{.Service.ID}} {{.Task.ID}} {{.Task.Name}}",
            "s1 t1 web.2.t1",
        ),
        ("{{.Node.ID}} {{.Node.Hostname}}", "n1 host-a"),
        (
            "{{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}",
            "linux/x86_64",
        ),
        ("{{.Node.Platform}}", "{x86_64 linux}"),
        ("{{index .Service.Labels \"tier\"}}", "front"),
        ("{{.Service.Labels.tier}}{{.Service.Labels.none}}", "front"),
        ("{{.Service.Labels}}", "map[tier:front]"),
        ("a {{- .Task.Slot -}} b", "a2b"),
        ("{{\"{{\"}} stays", "{{ stays"),
        ("plain } {a}}", "plain } {a}}"),
    ] {
        assert_eq!(fill(text, 2).as_deref(), Ok(expected));
    }
    assert_eq!(fill("{{.Task.Slot}}", 0).as_deref(), Ok("n1"));
}

#[test]
fn volume_labels_and_options_are_expanded() {
    let settings = |value: &str| [("key".to_owned(), value.to_owned())].into();
    let mount = |value| Mount {
        volume_labels: settings(value),
        volume_options: settings(value),
        ..Mount::default()
    };
    let mut spec = ContainerSpec {
        mounts: vec![mount(":/srv/{{.Task.Slot}}")],
        ..ContainerSpec::default()
    };
    let from = Placeholders {
        slot: 2,
        ..Placeholders::sample(None)
    };
    expand(&mut spec, from).unwrap();
    assert_eq!(spec.mounts, [mount(":/srv/2")]);
}

#[test]
fn a_string_literal_may_contain_a_template() {
    for (text, expected) in [
        (r#"{{"{{index .env 0}}"}}"#, "{{index .env 0}}"),
        (r#"a {{- "{{x}}" -}} {{.Task.Slot}}"#, "a{{x}}2"),
        (r#"{{"{{index .a \"}}\"}}\\"}}"#, r#"{{index .a "}}"}}\"#),
        (r#"{{`{{index .a "b"}}\`}}"#, r#"{{index .a "b"}}\"#),
        (r#"{{"`\t\x41\101\u00e9"}}"#, "`\tAA\u{e9}"),
        ("{{index .Service.Labels `tier`}}", "front"),
    ] {
        assert_eq!(fill(text, 2).as_deref(), Ok(expected));
    }
    for text in [
        r#"{{"a}}"#,
        r#"{{"a\"}}"#,
        r#"{{"a" "b"}}"#,
        "{{`a` `b`}}",
        r#"{{"\q"}}"#,
        r#"{{"\xff"}}"#,
        r#"{{"\ud800"}}"#,
    ] {
        assert!(fill(text, 2).is_err(), "{text}");
    }
    // The budget counts the value of a literal, not its source.
    let sample = Placeholders::sample(None);
    let size = measure(r#"{{"{{\"\u00e9}}"}}"#, sample, &|_, _| None);
    assert_eq!(size, Ok(7));
}

#[test]
fn an_unknown_placeholder_is_refused_with_the_valid_ones() {
    for text in [
        "A={{.Task.Slots}}",
        "{{}}",
        "{{json .}}",
        "{{.Task}}",
        "{{.task.slot}}",
        "{{index .Service.Labels}}",
        "{{.Service.Labels.a b}}",
    ] {
        let error = fill(text, 1).unwrap_err();
        assert!(
            error.contains("supported placeholders are .Service.ID"),
            "{error}"
        );
    }
    assert!(
        fill("{{.Task.Slot", 1)
            .unwrap_err()
            .contains("has no closing }}")
    );
}

#[test]
fn files_may_also_name_variables_and_other_files() {
    let place = Placeholders {
        node_id: "n1",
        ..Placeholders::sample(None)
    };
    let values = ["<env A>", "<secret b>", "<config c>"].map(str::as_bytes);
    let find = |what: &str, name: &str| {
        let wanted = format!("<{what} {name}>");
        values.into_iter().find(|value| *value == wanted.as_bytes())
    };
    let fill = |text: &str| super::fill(text, place, &find);
    let text = "a={{env \"A\"}} b={{ secret \"b\" }}{{config \"c\"}} {{.Node.ID}}";
    assert_eq!(
        fill(text).as_deref(),
        Ok("a=<env A> b=<secret b><config c> n1")
    );
    assert_eq!(
        fill("{{secret \"x\"}}").unwrap_err(),
        "the service has no secret \"x\""
    );
    assert!(fill("{{env A}}").unwrap_err().contains("and config"));
    assert!(check("{{range .}}").is_err() && check(text).is_ok());
}

#[test]
fn all_texts_of_a_spec_share_one_budget() {
    let service = Annotations {
        name: "web".to_owned(),
        labels: [("big".to_owned(), "x".repeat(SPEC_MAX / 32))].into(),
    };
    let sample = Placeholders::sample(Some(&service));
    let text = "{{.Service.Labels.big}}";
    let mut full = ContainerSpec {
        env: vec![text.to_owned(); 32],
        ..ContainerSpec::default()
    };
    assert_eq!(expand(&mut full.clone(), sample), Ok(()));
    full.mounts.push(Mount {
        source: "{{.Service.Labels}}".repeat(5000),
        ..Mount::default()
    });
    let error = expand(&mut full, sample).unwrap_err().to_string();
    assert!(error.len() < 300, "it quotes only the beginning");
    assert!(error.starts_with("mount source"), "{error}");
    assert!(error.contains("more than 2 MiB"), "{error}");
}

#[test]
fn a_file_is_measured_before_it_is_built() {
    let (sample, big) = (Placeholders::sample(None), vec![b'x'; FILE_MAX]);
    let lookups = std::cell::Cell::new(0);
    let find = |_: &str, _: &str| {
        lookups.set(lookups.get() + 1);
        Some(&big[..])
    };
    let once = "{{config \"big\"}}";
    assert_eq!(measure(once, sample, &find), Ok(FILE_MAX));
    let error = super::fill(&once.repeat(60_000), sample, &find).unwrap_err();
    assert!(error.contains("more than 4 MiB"), "{error}");
    assert_eq!(lookups.get(), 3, "it stops at the budget");
}

#[test]
fn a_template_depends_on_its_placeholders_and_not_on_its_text() {
    use Input::{Labels, Node, Slot, Task};
    for (source, expected) in [
        ("a.Task.ID.Node.{{.Service.Name}}.Task.Slot", &[][..]),
        (r#"{{"{{.Task.ID}}.Service.Labels"}}"#, &[]),
        (r#"{{index .Service.Labels "a.Node.ID"}}"#, &[Labels]),
        ("{{- .Task.Slot -}}{{ .Node.Platform.OS }}", &[Node, Slot]),
        ("{{.Task.Name}}", &[Slot, Task]),
        ("{{.Task.ID}}", &[Task]),
        ("{{.Task.IDs}}", &[]),
    ] {
        let mount = Mount {
            source: source.to_owned(),
            ..Mount::default()
        };
        let mut inputs = vec![Labels, Node, Slot, Task];
        inputs.retain(|input| mount.depends_on(*input));
        assert_eq!(inputs, expected, "{source}");
    }
}

#[test]
fn a_log_tag_is_checked_if_the_driver_uses_it() {
    let check = |name: &str, tag: &str| {
        let driver = LogDriver {
            name: name.to_owned(),
            options: [("tag".to_owned(), tag.to_owned())].into(),
        };
        driver.check_tag()
    };
    assert_eq!(check("syslog", "{{.DaemonName}}/{{ .Name }}"), Ok(()));
    for tag in [
        "{{.Nmae}}",
        "{{.Name",
        "{{.Task.Slot}}",
        &"{{.FullID}}".repeat(65),
    ] {
        for driver in ["syslog", "journald", "otlp"] {
            assert!(check(driver, tag).is_err(), "{driver} {tag}");
        }
        assert_eq!(check("json-file", tag), Ok(()));
    }
}

proptest! {
    #[test]
    fn any_text_is_filled_in_or_refused(text in "[{}. \"`\\\\a-zA-Z-]{0,40}") {
        let _ = fill(&text, 1);
    }
}
