//! Tests of variables that are not set, or that `.env` builds from one that is not.

use super::load::loaded;

const ENV: &str = "V=shop_${STAGE}\nRUN_AS=\"${APP_UID}\"\nCHAIN=${V}_2\nPASSWORD=pa$sword\n";

fn service(keys: &str) -> String {
    format!("services:\n  a: {{image: a, {keys}}}\n")
}

fn with_volume(definition: &str) -> String {
    service("volumes: ['db:/d']") + &format!("volumes: {{db: {{{definition}}}}}")
}

#[test]
fn a_variable_built_from_an_unset_one_is_refused_like_it() {
    let secret = service("secrets: [s]") + "secrets: {s: {environment: V}}";
    for (text, used, unset) in [
        (with_volume("name: '${V}'"), "V", "STAGE"),
        (with_volume("name: '${V:-shop}'"), "V", "STAGE"),
        (with_volume("name: '${CHAIN:?}'"), "CHAIN", "STAGE"),
        (service("user: $RUN_AS"), "RUN_AS", "APP_UID"),
        (secret, "V", "STAGE"),
    ] {
        let problems = loaded(&text, &[(".env", ENV)], &[]).unwrap_err().join("\n");
        let both = format!("{used} is built from {unset}, which is not set");
        assert!(problems.contains(&both), "{text}: {problems}");
    }
}

#[test]
fn a_variable_stays_incomplete_across_files() {
    let files = [("a.env", ENV), ("b.env", "W=$V")];
    let args = ["--env-file", "a.env", "--env-file", "b.env"];
    let text = with_volume("name: $W");
    assert!(loaded(&text, &files, &args).unwrap_err()[0].contains("STAGE"));
    let files = [
        (".env", ENV),
        ("sub/.env", "V=hidden\nW=$V"),
        ("sub/c.yaml", &text),
    ];
    assert!(loaded("include: [sub/c.yaml]", &files, &[]).unwrap_err()[0].contains("STAGE"));
}

#[test]
fn a_variable_built_from_an_unset_one_gets_a_warning_elsewhere() {
    let files = [(".env", ENV), ("app.env", "A=$V")];
    for keys in ["hostname: $V", "environment: [V]", "env_file: app.env"] {
        let warnings = loaded(&service(keys), &files, &[]).unwrap().warnings;
        assert!(
            warnings.concat().contains("V is built from STAGE"),
            "{keys}"
        );
    }
    let text = service("environment: {A: $PASSWORD}");
    let warnings = loaded(&text, &files, &[]).unwrap().warnings.concat();
    assert!(warnings.contains("PASSWORD") && !warnings.contains("sword"));
}

#[test]
fn an_incomplete_value_that_is_not_used_does_not_matter() {
    let env = format!("{ENV}SHELL_ONLY=$NONE\nAGAIN=$NONE\nAGAIN=1\nOPTIONAL=${{NONE:-}}\n");
    for keys in [
        "user: '1'",
        "user: '${RUN_AS:-1}'",
        "user: '1${V:+0}'",
        "user: '${AGAIN}${OPTIONAL}'",
        "environment: {A: $SHELL_ONLY}",
    ] {
        let stack = loaded(&service(keys), &[(".env", &env)], &[]).unwrap();
        assert_eq!(stack.warnings, [""; 0], "{keys}");
    }
}

#[test]
fn an_unset_variable_is_refused_in_a_mount_and_in_its_volume_except_in_labels() {
    let mount = |options| {
        let mount = format!("{{type: volume, source: db, target: /d, volume: {options}}}");
        service(&format!("volumes: [{mount}]")) + "volumes: {db: {}}"
    };
    for text in [
        with_volume("driver_opts: {type: nfs, o: addr=nas, device: ':/data/${NONE}'}"),
        with_volume("driver: '${NONE}'"),
        with_volume("external: {name: 'db${NONE}'}"),
        mount("{subpath: 'a${NONE}'}"),
        service("tmpfs: '/run/${NONE}'"),
        service("tmpfs: ['/run/${NONE}']"),
    ] {
        let problems = loaded(&text, &[], &[]).expect_err(&text).concat();
        assert!(problems.contains("other data"), "{text}: {problems}");
    }
    for text in [
        with_volume("labels: {a: '${NONE}'}"),
        mount("{labels: {a: '${NONE}'}}"),
    ] {
        assert!(loaded(&text, &[], &[]).is_ok(), "{text}");
    }
}

#[test]
fn a_volume_of_a_disabled_profile_blocks_nothing() {
    let text = "services: {a: {image: a}, b: {image: b, profiles: [dev], volumes: ['db:/d']}}\n\
                volumes: {db: {name: '${NONE}_db'}}";
    assert!(loaded(text, &[], &[]).is_ok());
    assert!(loaded(text, &[], &["--profile", "dev"]).is_err());
}
