//! Generates scripts of container calls against running and ended tasks from a seed. No I/O.
//!
//! Each line begins with the task's phase, so that a documented difference can name it.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::cluster_script::Script;

/// Number of tasks in a script, and maximum number of calls against each.
const TASKS: usize = 4;
const CALLS: usize = 12;

/// Prints the status and the body of a request as one JSON object. An error message is in lower case.
const CALL: &str = r#"call() {
    : >body
    status=$(curl -gs --unix-socket "${DOCKER_HOST#unix://}" -o body -w '%{http_code}' -H 'Content-Type: application/json' -X "$1" ${3:+-d "$3"} "http://docker/v1.41/containers/$(echo "$2" | sed "s/@/$(cat reference)/")")
    jq -s --argjson status "$status" '{$status, body: .[0]} | (.body | objects | .message | strings) |= ascii_downcase' body 2>/dev/null || jq -Rs --argjson status "$status" '{$status, text: .}' body
}"#;

/// What a call does to a task, in both engines.
#[derive(Clone, Copy, PartialEq)]
enum Effect {
    None,
    Ends,
    Removes,
    /// Only if the task has ended.
    RemovesEnded,
    /// The engines differ from here on.
    Diverges,
    /// Only if the task has ended.
    DivergesEnded,
}

/// The arguments of `call`, in which `@` stands for the container.
const REQUESTS: [(&str, Effect); 24] = [
    ("GET @/json", Effect::None),
    (r#"GET 'json?all=1&filters={"id":["@"]}'"#, Effect::None),
    (
        r#"GET 'json?filters={"id":["@"]}' | jq '.body | length'"#,
        Effect::None,
    ),
    ("GET '@/logs?stdout=1'", Effect::None),
    ("GET '@/logs?stderr=1&tail=2'", Effect::None),
    (
        "GET @/top?ps_args=-o+pid,comm | jq 'del(.body.Processes[]?[0])'",
        Effect::None,
    ),
    ("GET @/changes", Effect::None),
    (
        "GET '@/stats?stream=0&one-shot=1' | jq '{status, name: .body.name}'",
        Effect::None,
    ),
    ("GET @/archive?path=/missing", Effect::None),
    ("GET @/export | jq .status", Effect::None),
    (
        r#"POST @/exec '{"Cmd":["true"]}' | jq 'del(.body.Id)'"#,
        Effect::None,
    ),
    ("POST @/kill?signal=WINCH", Effect::None),
    ("POST @/unpause", Effect::None),
    ("POST @/pause; call POST @/unpause >/dev/null", Effect::None),
    ("POST @/kill", Effect::Ends),
    ("POST @/stop?t=5", Effect::Ends),
    ("POST @/stop?t=5 >/dev/null; call POST @/wait", Effect::Ends),
    ("POST @/start", Effect::DivergesEnded),
    ("POST @/restart?t=5", Effect::Diverges),
    (
        "POST @/rename?name=renamed$$ | jq .status",
        Effect::Diverges,
    ),
    (
        r#"POST @/update '{"CpuShares":100}' | jq .status"#,
        Effect::Diverges,
    ),
    ("DELETE @", Effect::RemovesEnded),
    ("DELETE @?v=1", Effect::RemovesEnded),
    ("DELETE @?force=1", Effect::Removes),
];

/// Returns the script `tasks-SEED`.
#[must_use]
pub fn script(seed: u64) -> Script {
    let mut random = StdRng::seed_from_u64(seed);
    let mut lines = vec![
        format!("cat >call <<'END'\n{CALL}\nEND"),
        "docker swarm init --advertise-addr $ADDR >/dev/null".to_owned(),
    ];
    for number in 0..TASKS {
        let has_ended = random.random();
        lines.extend(create(&format!("s{number}"), has_ended, random.random()));
        let mut phase = if has_ended { "ended" } else { "running" };
        for _ in 0..CALLS {
            let Some((request, effect)) = REQUESTS.choose(&mut random) else {
                break;
            };
            lines.push(format!(": {phase}; . ./call; call {request}"));
            phase = match (effect, phase) {
                (_, "removed") | (Effect::Diverges, _) | (Effect::DivergesEnded, "ended") => break,
                (Effect::Removes, _) | (Effect::RemovesEnded, "ended") => "removed",
                (Effect::Ends, "running") => {
                    lines.extend(await_end(&format!("s{number}")));
                    "ended"
                }
                _ => phase,
            };
        }
    }
    Script {
        name: format!("tasks-{seed}"),
        lines,
        files: Default::default(),
    }
}

/// Creates a service with one task, and stores a reference to its container.
fn create(name: &str, has_ended: bool, by_hostname: bool) -> Vec<String> {
    let rest = if has_ended {
        "exit 3"
    } else {
        "trap \"exit 4\" TERM; sleep 1000 & wait"
    };
    let container =
        format!("$(docker ps -aq --no-trunc -f label=com.docker.swarm.service.name={name})");
    let mut lines = vec![format!(
        "docker service create -d --name {name} --no-resolve-image --restart-condition none -e A=1 --container-label a=b \
         busybox sh -c 'echo out; echo err >&2; {rest}' >/dev/null"
    )];
    lines.push(format!(
        "await out docker logs {container} 2>/dev/null || true"
    ));
    if has_ended {
        lines.extend(await_end(name));
    }
    let field = if by_hostname { "Config.Hostname" } else { "Id" };
    lines.push(format!(
        "docker inspect -f '{{{{.{field}}}}}' {container} >reference"
    ));
    lines
}

/// Waits until the managers know of the task's end, and our node has removed the container's files.
fn await_end(name: &str) -> [String; 2] {
    [
        format!(
            "await Failed docker service ps --format '{{{{.CurrentState}}}}' {name} | cut -d' ' -f1"
        ),
        format!(
            "await 0 ls $(docker info -f '{{{{.DockerRootDir}}}}')/runtime/containers 2>/dev/null | grep -c $(docker service ps -q {name}) || true"
        ),
    ]
}
