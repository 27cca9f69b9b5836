//! `swarm logout`, which must not claim success while credentials remain.

use anyhow::{Result, ensure};

use crate::cluster::Cluster;

#[test]
fn a_logout_removes_the_credentials_or_fails() -> Result<()> {
    let cluster = Cluster::up(1)?;
    let unreadable = "ln -s loop loop; DOCKER_CONFIG=loop swarm logout r.example";
    let (code, errors) = cluster.attempt("h1", unreadable)?;
    ensure!(
        code == Some(1) && errors.contains("loop/config.json"),
        "{errors}"
    );

    let script = r#"export DOCKER_CONFIG=$PWD PATH=$PWD:$PATH
        printf '%s\n' '#!/bin/sh' 'echo $(cat) >>erased' >docker-credential-test
        chmod +x docker-credential-test
        echo '{"credsStore": "test", "auths": {"https://r.example": {}, "other.example": {}}}' >config.json
        swarm logout r.example >&2
        cat erased"#;
    assert_eq!(
        cluster.script("h1", script)?,
        "https://r.example\nr.example\n"
    );
    Ok(())
}
