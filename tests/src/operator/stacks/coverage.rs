//! Checks that the random operator draws each command that changes state, or says why it does not.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const REFERENCE: &str = include_str!("../../../../docs/reference/cli.md");
const EXEMPTIONS: &str = include_str!("../../../cases/undrawn-commands.txt");

/// Returns the code of the operator's modules, without its comments.
fn code(dir: &Path) -> String {
    let read = |path: &Path| {
        if path.is_dir() {
            code(path)
        } else {
            fs::read_to_string(path)
                .unwrap()
                .split_inclusive('\n')
                .filter(|it| !it.trim_start().starts_with("//"))
                .collect()
        }
    };
    fs::read_dir(dir)
        .unwrap()
        .map(|it| read(&it.unwrap().path()))
        .collect()
}

#[test]
fn each_command_is_drawn_or_exempt_for_a_reason() {
    let headings = REFERENCE.lines().filter(|it| it.starts_with("##"));
    let all = BTreeSet::from_iter(
        headings.filter_map(|it| it.trim_start_matches('#').strip_prefix(" swarm ")),
    );
    let mut exempt = BTreeSet::new();
    for paragraph in EXEMPTIONS.split("\n\n").skip(1) {
        let (reason, commands) = paragraph.split_once('\n').unwrap();
        assert!(reason.starts_with("# "), "no reason for {paragraph}");
        exempt.extend(commands.trim().split([',', '\n']).map(str::trim));
    }
    assert_eq!(&exempt - &all, BTreeSet::new(), "these are no commands");
    let code = code(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/operator"));
    let mut rest = &all - &exempt;
    rest.retain(|command| {
        let is_group = all.iter().any(|it| it.starts_with(&format!("{command} ")));
        !is_group
            && [' ', '"', ';']
                .iter()
                .all(|end| !code.contains(&format!("swarm {command}{end}")))
    });
    assert_eq!(
        rest,
        BTreeSet::new(),
        "draw these, or list them in tests/cases/undrawn-commands.txt"
    );
}
