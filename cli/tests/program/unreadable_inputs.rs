//! A file, a place or a variable that cannot be read is an error, and does not count as empty.

use anyhow::{Result, ensure};

use crate::cluster::Cluster;

/// Prepares `$LATIN`, which is not UTF-8, and a directory for Docker's configuration.
const PRELUDE: &str = r"export SWARM_PASSPHRASE=sesame; LATIN=$(printf 'caf\351')
    rm -rf docker .config; mkdir docker; export DOCKER_CONFIG=docker";
const CREATE: &str = "swarm service create -d --no-resolve-image --with-registry-auth r.test/app";

#[test]
fn each_fails_with_its_cause_and_changes_nothing() -> Result<()> {
    let cluster = Cluster::up(1)?;
    let config = |text: &str| format!("echo '{text}' >docker/config.json; {CREATE}");
    let cases: &[(&str, &str)] = &[
        (
            "echo 'export A=b' >env; swarm service create -d --no-resolve-image --env-file env app",
            "line 1 of env",
        ),
        (
            ": >empty.pem; swarm ca --rotate -d --ca-cert empty.pem --ca-key empty.pem",
            "empty.pem",
        ),
        ("swarm backup ls typo", "cannot list typo: No such file"),
        ("swarm backup verify typo", "cannot list typo: No such file"),
        (
            "swarm volume restore --all typo",
            "cannot list typo: No such file",
        ),
        (
            "swarm restore --nodes 2 typo",
            "cannot read typo: No such file",
        ),
        (
            "mkdir b; ln -s /unmounted b/volumes; swarm backup ls b",
            "volumes: No such file",
        ),
        (
            "touch file; swarm backup schedule --every 1h $PWD/file",
            "Not a directory",
        ),
        (
            "swarm backup schedule --every 1h /proc/backups",
            "cannot write to /proc/backups",
        ),
        (
            "swarm backup schedule --every 1h --credentials-file keys $PWD/b",
            "only for a bucket",
        ),
        (
            "echo KEY=\"$(seq 100 | base64)\" >e; swarm service create -d --env-file e nginx",
            "line 2 of e continues the value",
        ),
        (&config("{"), "config.json"),
        (&config("[]"), "expected a JSON object"),
        (
            &config(r#"{"credsStore": "absent"}"#),
            "docker-credential-absent",
        ),
        (
            &config(r#"{"auths": {"r.test": {"auth": "?"}}}"#),
            "not USER:PASSWORD",
        ),
        (
            &format!("ln -s /unmounted docker/config.json; {CREATE}"),
            "config.json",
        ),
        (
            &format!("DOCKER_CONFIG=typo {CREATE}"),
            "DOCKER_CONFIG typo",
        ),
        (
            "ln -s /unmounted .config; swarm context ls",
            "contexts.json",
        ),
        (
            "echo other | SWARM_PASSPHRASE=$LATIN swarm backup create state",
            "SWARM_PASSPHRASE is not valid text",
        ),
        (
            "KEY=$LATIN swarm service create -d --no-resolve-image -e KEY app",
            "KEY is not valid text",
        ),
        (
            "AWS_PROFILE=$LATIN swarm backup ls --credentials-file /dev/null s3://b?endpoint=http://127.0.0.1:1",
            "AWS_PROFILE is not valid text",
        ),
    ];
    for (script, cause) in cases {
        let (code, error) = cluster.attempt("h1", &format!("{PRELUDE}\n{script}"))?;
        ensure!(
            code == Some(1) && error.contains(cause),
            "{script}: {code:?}: {error}"
        );
    }
    ensure!(cluster.cli("h1", "service ls -q")?.is_empty());
    Ok(())
}

#[test]
fn a_context_name_that_is_not_text_does_not_select_the_current_context() -> Result<()> {
    let script = format!("{PRELUDE}; SWARM_CONTEXT=$LATIN swarm context show | grep ^caf");
    Cluster::up(1)?.script("h1", &script).map(drop)
}

#[test]
fn files_that_the_user_has_never_written_are_no_error() -> Result<()> {
    let script = format!(
        "{PRELUDE}
        {CREATE}; swarm context ls
        mkdir empty; ln -s /unmounted empty/latest; swarm backup ls empty
        mkdir -m 0 others; HOME=$PWD/others swarm context ls; rmdir others"
    );
    Cluster::up(1)?.script("h1", &script).map(drop)
}
