//! Compose files and environment files, which are read from memory.

use std::io::ErrorKind;
use std::path::Path;

use swarm_compose::test_files::{SUPPORT_FILES, VALID};
use swarm_compose::{Input, Stack, load, merged};

const DIR: &str = "/srv/app";

/// A Compose file that reads `.env` in every possible way.
const USES_ENV: &str = "
services:
  plain: {image: a, env_file: .env, label_file: .env, command: [echo, '${A:-none}']}
  raw: {image: a, env_file: [{path: .env, format: raw}]}
";

/// Checks `compose.yaml`. After a zero byte follows `other.yaml`, which it may include or extend.
pub fn compose_file(data: &[u8]) {
    let files = ["compose.yaml", "other.yaml"].into_iter();
    check(&Vec::from_iter(
        files.zip(data.splitn(2, |byte| *byte == 0)),
    ));
}

/// Checks a stack with this environment file.
pub fn env_file(data: &[u8]) {
    check(&[("compose.yaml", USES_ENV.as_bytes()), (".env", data)]);
}

/// Checks that files either have a few problems, or give the same stack as their `stack config`.
fn check(files: &[(&str, &[u8])]) {
    let stack = |files: &[(&str, &[u8])]| with_input(files, |input| load("shop", input));
    let config = with_input(files, merged);
    let first = match stack(files) {
        Ok(first) => first,
        Err(problems) => return assert!((1..=21).contains(&problems.len())),
    };
    for service in &first.services {
        let _ = swarm_manager::fuzzing::check_service(service);
    }
    // `stack config` uses this text, which no valid value contains, for the name of the stack.
    if format!("{first:?}").contains(r"\0stack\0") {
        return;
    }
    let yaml = config.expect("a valid stack can be shown").yaml;
    let again = stack(&[&[("compose.yaml", yaml.as_bytes())], files].concat());
    let specs = |it: Stack| (it.services, it.networks, it.secrets, it.configs);
    assert_eq!(again.map(specs), Ok(specs(first)), "{yaml}");
}

/// Calls `work` with `files` and the sample files. The first file of each name counts.
fn with_input<T>(files: &[(&str, &[u8])], work: impl FnOnce(&Input<'_>) -> T) -> T {
    let support = SUPPORT_FILES.map(|(name, text)| (name, text.as_bytes()));
    work(&Input {
        files: &["compose.yaml".into()],
        current_dir: Path::new(DIR),
        env: &|name| (name == "HOME").then(|| "/root".to_owned()),
        env_files: &[],
        profiles: &[],
        read: &|path| {
            let mut all = files.iter().chain(&support);
            let found = all.find(|(name, _)| Path::new(DIR).join(name) == path);
            Ok(found.ok_or(ErrorKind::NotFound)?.1.to_vec())
        },
    })
}

pub fn compose_seeds() -> Vec<Vec<u8>> {
    let small = [
        "include: [other.yaml]\0services: {a: {image: 'a:${TAG:?no}', build: ., x-routes: [a.example]}}",
        "services: {a: {extends: {file: other.yaml, service: b}, ports: !reset []}}\0services: {b: {image: a, ports: ['80-81:80-81/udp']}}",
        "x-a: &a {image: a}\nservices:\n  a:\n    <<: *a\n    command: [a:, -, \"b\\'\"]\n---\nservices: {a: {user: !!binary YQ==}}",
        "services: {a: {image: a, environment: {A: 0x1_0, B: 1.10, C: 2024-01-02T03:04:05+01:00, D: $$, TAG: }}}",
    ];
    let real = VALID.map(|(_, text)| text);
    real.into_iter().chain(small).map(Vec::from).collect()
}

pub fn env_seeds() -> Vec<Vec<u8>> {
    let files: [&[u8]; 5] = [
        b"# note\nA=1 # note\nB='$A'\nC=\"${A:+x}\\n\\0101\\$\"\nHOME\n",
        b"export A: \"two\nlines\"\r\nB=${C:-${A?no}}\r\n",
        b"A!=\"open\n",
        b"\xef\xbb\xbfA=gr\xfcn",
        b"\xff\xfeA\0=\x001\0",
    ];
    files.map(Vec::from).to_vec()
}
