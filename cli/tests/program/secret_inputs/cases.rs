//! The commands and settings that read secrets.

use Kind::{File, Key, Line, Token, Word};

/// The kind of malformed secret that a case gets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A password that fits into a URL.
    Word,
    /// A password with quotes, braces and other characters that parsers interpret.
    Line,
    /// A join token or an unlock key.
    Token,
    /// A PEM key.
    Key,
    /// A PEM key, or binary data.
    File,
}

/// Flags whose names suggest a secret, but which take none.
pub const NOT_SECRET: &[&str] = &[
    "--cert-expiry",
    "--certificates",
    "--credential-spec",
    "--detach-keys",
    "--driver-opt",
    "--env-rm",
    "--owner",
    "--rotate-keys",
    "--secret",
    "--secret-add",
    "--secret-rm",
    "--security-opt",
    "--with-registry-auth",
];

/// Creates what the cases need. The last command locks the copy of this node.
pub const SETUP: &str = r#"
    mkdir -p bin docker lost/images backups
    touch lost/images/ab.tar.zst.age
    printf '#!/bin/sh\necho no login >&2; exit 255' >bin/ssh
    printf '#!/bin/sh\nprintf %s "{\\"Secret\\":\\"$(cat in)"; exit 1' '%s' >bin/docker-credential-bad
    echo 'curl -s --unix-socket docker.sock --json "$2" "http://localhost/$1"' >bin/api
    chmod +x bin/*
    swarm cert create --role read good
    swarm cluster update --acme-directory https://$SERVER/acme
    swarm service create -d --no-resolve-image --name web $IMAGE
    swarm volume create data
    SWARM_PASSPHRASE=right swarm backup create state
    swarm cluster update --autolock
"#;

/// Settings of `swarmd`, in which `$S` is the secret.
pub const SETTINGS: &[(Kind, &str)] = &[
    (Key, "dashboard-key = \"$S\""),
    (Key, "dashboard-key = '''$S'''"),
    (Key, "dashboard-certificate = $S"),
    (Line, "registry-mirrors = ['ftp://me:$S@mirror']"),
    (Word, "registry-mirrors = 'https://me:$S@mirror'"),
    (Word, "registry-mirrors = [https://me:$S@mirror]"),
];

/// Scripts, each with a message that at least one of its secrets must cause. The secret is in `$S`,
/// and in the file `in`.
#[rustfmt::skip]
pub const CASES: &[(Kind, &str, &str)] = &[
    // Certificates and keys
    (File, "cp -rT good bad; cp in bad/key.pem; swarm -H tcp://$SERVER --cert-path bad stack ls", "bad/key.pem is not valid PEM: its line breaks are missing"),
    (File, "cp -rT good bad; cp in bad/cert.pem; swarm -H tcp://$SERVER --cert-path bad ps", "bad/cert.pem is not valid PEM"),
    (File, "cp -rT good bad; cp in bad/ca.pem; swarm -H tcp://$SERVER --cert-path bad ps", "bad/ca.pem is not valid PEM"),
    (Key, r#"swarm -H tcp://$SERVER --cert-path "$S" ps"#, "cannot read"),
    (File, "swarm ca --rotate --ca-cert good/ca.pem --ca-key in", "in is not valid PEM: its line breaks are missing"),
    (File, "swarm ca --rotate --ca-cert in --ca-key good/key.pem", "in is not valid PEM"),
    (Key, r#"swarm ca --rotate --ca-cert good/ca.pem --ca-key "$S""#, "the given file"),
    (File, "cat good/cert.pem in | swarm secret create tls$$ -; swarm service create -d --no-resolve-image --route a.test:80,tls-secret=tls$$ $IMAGE", "is not valid PEM: its line breaks are missing"),
    (File, "swarm cluster update --acme-ca in", "the ACME CA file"),
    (Key, r#"swarm cluster update --acme-ca "$S""#, "--acme-ca"),
    (File, "swarm cluster update --acme-eab-kid a --acme-eab-key-file in", "must be Base64"),
    (Line, r#"swarm cluster update --acme-eab-kid a --acme-eab-key-file "$S""#, "the given file"),
    (Word, r#"swarm cluster update --acme-directory "http://me:$S@$SERVER""#, "must be an https:// URL"),

    // Join tokens and unlock keys
    (Token, r#"SWARM_SOCKET=$NEW swarm join --advertise-addr 127.0.0.1 --token "$S" $SERVER"#, "invalid join token"),
    (Token, r#"swarm recover --accept "$S" $SERVER"#, "token"),
    (Token, "SWARM_SOCKET=$LOCKED swarm unlock <in", "invalid"),
    (Token, r#"swarm unlock "$S""#, "too many arguments"),

    // Secrets
    (File, "swarm secret create users$$ in; swarm service create -d --no-resolve-image --route a.test:80,basic-auth=users$$ $IMAGE", "in line 1"),
    (Line, "swarm secret create --template-driver golang template$$ in", "is not known"),
    (Line, r#"swarm secret create password "$S""#, "the given file"),
    (Key, r#"swarm secret create key "$S""#, "unknown flag"),
    (Line, r#"swarm secret create old$$ good/ca.pem; swarm secret update old$$ "$S""#, "the given file"),

    // Registries
    (Line, r#"swarm login -u me --password "$S" $SERVER"#, "insecure"),
    (File, "swarm login -u me --password-stdin $SERVER <in", "cannot read the password"),
    (Word, r#"swarm login -u me --password-stdin="$S" $SERVER"#, "takes no value"),
    (Line, r#"swarm login "me:$S@$SERVER""#, "invalid registry"),
    (Line, r#"printf '{"auths":{"%s":{"auth":"%s"}}}' $SERVER "$S" >docker/config.json; DOCKER_CONFIG=docker swarm pull $IMAGE"#, "config.json"),
    (Line, r#"echo '{"credsStore":"bad"}' >docker/config.json; DOCKER_CONFIG=docker swarm pull $IMAGE"#, "docker-credential-bad"),

    // Passphrases
    (File, "swarm backup create --passphrase-file in new-state$$", "1 to 1024 bytes"),
    (Line, r#"swarm backup create --passphrase-file "$S" new-state"#, "the given file"),
    (Line, "swarm backup schedule --every 1h --keep 1 --keep-daily 0 --keep-weekly 0 --passphrase-file in $PWD/backups; swarm backup schedule --off", "1 to 1024 bytes"),
    (Line, r#"SWARM_PASSPHRASE="$S" swarm backup verify state"#, "passphrase"),
    (Line, "swarm backup verify --passphrase-file in state", "passphrase"),
    (Line, "SWARM_SOCKET=$NEW swarm restore --passphrase-file in state", "passphrase"),
    (Line, r#"swarm node restore --passphrase-file "$S" h2 lost"#, "the given file"),
    (Line, r#"swarm volume backup --passphrase-file "$S" -o archive data"#, "the given file"),
    (Line, r#"swarm volume restore --passphrase-file "$S" other state"#, "the given file"),

    // S3
    (Line, r#"printf 'aws_access_key_id=a\naws_secret_access_key=%s' "$S" >aws; swarm backup ls --credentials-file aws s3://b?endpoint=http://$SERVER"#, "status 403"),
    (Line, r#"AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b AWS_SESSION_TOKEN="$S" swarm backup ls s3://b?endpoint=http://$SERVER"#, "one line"),
    (File, "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b AWS_CA_BUNDLE=in swarm backup ls s3://b?endpoint=http://$SERVER", "line breaks are missing"),
    (Word, r#"swarm backup ls "s3://me:$S@b?endpoint=http://$SERVER""#, "without credentials"),
    (Word, r#"swarm backup ls "s3:/me:$S@b""#, "invalid S3 URL"),
    (Line, r#"swarm backup ls --credentials-file "$S" s3://b?endpoint=http://$SERVER"#, "the given file"),
    (Line, "echo a | swarm backup create --credentials-file in s3://b/c?endpoint=http://$SERVER", "needs aws_access_key_id"),
    (Line, "echo a | swarm backup schedule --every 1h --credentials-file in s3://b?endpoint=http://$SERVER", "needs aws_access_key_id"),
    (Line, "echo a | swarm backup verify --credentials-file in s3://b?endpoint=http://$SERVER", "needs aws_access_key_id"),
    (Line, "echo a | SWARM_SOCKET=$NEW swarm restore --credentials-file in s3://b?endpoint=http://$SERVER", "needs aws_access_key_id"),
    (Line, "echo a | swarm node restore --credentials-file in h2 s3://b?endpoint=http://$SERVER", "needs aws_access_key_id"),
    (Line, "echo a | swarm volume backup --credentials-file in -o s3://b/c.age?endpoint=http://$SERVER data", "needs aws_access_key_id"),
    (Line, "echo a | swarm volume restore --credentials-file in other s3://b/c?endpoint=http://$SERVER", "needs aws_access_key_id"),

    // URLs
    (Word, r#"swarm notify add hook$$ "http://me:$S@$SERVER/$S"; swarm notify test hook$$"#, "403"),
    (Line, r#"swarm notify add hook "$SERVER/$S""#, "URL"),
    (Word, r#"swarm notify add "http://$SERVER/$S" hook"#, "invalid name"),
    (File, "swarm notify add --ca in hook http://$SERVER", "line breaks are missing"),
    (Word, r#"swarm notify heartbeat "http://$SERVER/$S""#, "more than 2048 bytes"),
    (Word, r#"swarm notify heartbeat monitor "http://$SERVER/$S""#, "too many arguments"),
    (File, "swarm notify heartbeat --ca in http://$SERVER", "line breaks are missing"),
    (Word, r#"swarm upgrade --release "ftp://me:$S@$SERVER""#, "--release"),
    (Word, r#"swarm node add --release "ftp://me:$S@$SERVER" $SERVER"#, "--release"),
    (Line, r#"swarm node add "root:$S@$SERVER""#, "invalid SSH address"),
    (Line, r#"swarm -H "ssh://root:$S@$SERVER" ps"#, "invalid SSH address"),
    (Line, r#"swarm -H "root:$S@$SERVER" ps"#, "invalid host"),
    (Line, r#"swarm context create other "root:$S@$SERVER""#, "invalid address"),
    (Word, r#"swarm service create -d --no-resolve-image --route "a.test:80,forward-auth=ftp://me:$S@$SERVER" $IMAGE"#, "forward"),

    // Environment variables
    (Line, r#"swarm service create -d --no-resolve-image --env "PASSWORD=$S" $IMAGE"#, "is not known"),
    (Line, r#"swarm service update -d --env-add "=$S" web"#, "the name is empty"),
    (Key, r#"swarm service update -d --env-add "$S
        " web"#, "its name must have"),
    (Line, r#"swarm service run --env "=$S" web true"#, "environment variable"),
    (Line, r#"swarm run --env "=$S" $IMAGE"#, "the name is empty"),
    (Line, r#"swarm create --env "=$S" $IMAGE"#, "the name is empty"),
    (Line, r#"swarm exec --env "=$S" web.1 accepted"#, "accepted"),
    (File, "{ printf KEY=; cat in; } >env; swarm service create -d --no-resolve-image --env-file env $IMAGE", "cannot span lines"),
    (Line, r#"printf '=%s' "$S" >env; swarm run --env-file env $IMAGE"#, "line 1 of env"),
    (Line, r#"swarm create --env-file "PASSWORD=$S" $IMAGE"#, "the given file"),
    (Line, r#"printf '=%s' "$S" >env; swarm exec --env-file env web.1 true"#, "line 1 of env"),

    // The options of volumes, networks and log drivers
    (Line, r#"swarm service create -d --no-resolve-image --mount "dst=/a,volume-opt=o=user=me,password=$S" $IMAGE"#, "after volume-opt"),
    (Line, r#"swarm service create -d --no-resolve-image --mount "dst=/a,\"volume-opt=o=password=$S\"" $IMAGE"#, "invalid quotes"),
    (Line, r#"swarm volume create --opt "password=$S" cifs$$"#, "option"),
    (Line, r#"swarm network create -d overlay --opt "password=$S" net"#, "option"),
    (Line, r#"swarm service create -d --no-resolve-image --log-driver otlp --log-opt otlp-endpoint=http://$SERVER --log-opt "otlp-headers=Authorization: $S" $IMAGE"#, "otlp-headers"),
    (Line, r#"swarm service update -d --log-driver otlp --log-opt "otlp-endpoint=ftp://me:$S@$SERVER" web"#, "otlp-endpoint"),
    (Line, r#"swarm run --log-driver otlp --log-opt "otlp-headers=Authorization: $S" $IMAGE"#, "otlp-headers"),
    (Line, r#"swarm create --log-driver splunk --log-opt "splunk-token=$S" $IMAGE"#, "splunk"),

    // Accepted secrets, which events and the audit journal must not show
    (Word, r#"swarm service update -d --env-add "PASSWORD=$S" --mount-add "dst=/a,src=nas,volume-opt=device=//me:$S@nas/a" web"#, "web"),
    (Word, r#"swarm service update -d --log-driver otlp --log-opt "otlp-endpoint=http://me:$S@$SERVER" --log-opt "otlp-headers=Authorization=$S" web"#, "web"),
    (Word, r#"swarm cluster update --acme-directory "https://me:$S@$SERVER" --acme-eab-kid a --acme-eab-key-file in"#, "Swarm updated"),
    (Word, r#"swarm volume create --opt type=cifs --opt "device=//me:$S@nas/a" --opt "o=password=$S" share$$"#, "share"),

    // Compose files
    (File, "swarm stack config -c in", "in:"),
    (Line, r#"printf 'services:\n  a:\n    image: a\n    environment:\n      PASSWORD: %s' "$S" >c.yaml; swarm stack config -c c.yaml >/dev/null"#, "c.yaml:5"),
    (Word, r#"printf 'services: {a: {image: a, environment: {PASSWORD: "a$%s"}}}' "$S" >c.yaml; swarm stack config -c c.yaml >/dev/null"#, "for a dollar sign"),
    (Word, r#"printf 'services:\n  a:\n    image: a\n    environment:\n      PASSWORD: !%s' "$S" >c.yaml; swarm stack config -c c.yaml >/dev/null"#, "c.yaml:5"),
    (Line, r#"echo 'services: {a: {image: a, environment: "KEY=${S}"}}' >c.yaml; S=$S swarm stack config -c c.yaml"#, "must be a list"),
    (Line, r#"echo '{services: {a: {image: a, secrets: [b]}}, secrets: {a: "${S}", b: {environment: "${S}"}}}' >c.yaml; S=$S swarm stack config -c c.yaml >/dev/null"#, "must name a variable"),
    (Key, r#"echo '{services: {a: {image: a, secrets: [a]}}, secrets: {a: {file: "${S}"}}}' >c.yaml; S=$S swarm stack deploy -c c.yaml shop"#, "secrets.a.file"),
    (Line, r#"echo 'services: {a: {image: a, logging: {driver: otlp, options: {otlp-headers: "${S}"}}}}' >c.yaml; S=$S swarm stack config -c c.yaml >/dev/null"#, "otlp-headers"),
    (File, "{ printf KEY=; cat in; } >env; echo 'services: {a: {image: a, env_file: env}}' >c.yaml; swarm stack config -c c.yaml >/dev/null", "env:"),
    (Line, r#"printf 'A B\nKEY="%s' "$S" >env; echo 'services: {a: {image: a}}' >c.yaml; swarm stack config --env-file env -c c.yaml"#, "env:"),
    (Line, r#"printf 'KEY="%s\nA B' "$S" >env; echo 'services: {a: 1}' >c.yaml; swarm stack deploy --env-file env -c c.yaml shop"#, "env:"),
    (Line, r#"printf 'KEY="%s\nA B' "$S" >env; echo 'services: {a: 1}' >c.yaml; swarm deploy --env-file env -c c.yaml"#, "env:"),

    // The Docker API, and a long error from the gRPC API
    (Line, r#"api secrets/create "{\"Name\":\"a\",\"Data\":\"$S\"}""#, "invalid base64"),
    (Line, r#"api containers/create "{\"Image\":\"$IMAGE\",\"Env\":[\"=$S\"]}""#, "invalid environment variable"),
    (Line, r#"api auth "{\"serveraddress\":\"$SERVER\",\"password\":[\"$S\"]}""#, "expected a string"),
    (Token, r#"api swarm/unlock "{\"UnlockKey\":\"$S\"}""#, "message"),
    (Word, r#"swarm service create -d --no-resolve-image --constraint "$(seq -s . 9000)" $IMAGE"#, "constraint"),
];
