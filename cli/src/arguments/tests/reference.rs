//! Generates `docs/reference/cli.md` from the clap definitions, and checks that it is current.

use std::fs;
use std::path::Path;

use clap::{Arg, Command};

use crate::arguments::program;

const PAGE: &str = "docs/reference/cli.md";
const UPDATE: &str = "SWARM_UPDATE_DOCS=1 cargo test -p swarm cli_reference";

#[test]
fn cli_reference_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(PAGE);
    let expected = render_page();
    if std::env::var_os("SWARM_UPDATE_DOCS").is_some() {
        fs::write(&path, &expected).unwrap();
    }
    let actual = fs::read_to_string(&path).unwrap_or_default();
    assert!(actual == expected, "{PAGE} is stale; run `{UPDATE}`");
}

#[test]
fn markdown_is_escaped_outside_code_spans_only() {
    assert_eq!(escape("<a>  *\n`<b> *` [c]"), r"\<a> \* `<b> *` \[c]");
}

fn render_page() -> String {
    let mut program = program();
    program.build();
    let mut lines = vec![
        "# Command line".to_owned(),
        String::new(),
        format!("This page is generated from the definitions of `swarm` by `{UPDATE}`."),
        "Every command also accepts `--help` and the global options of `swarm`.".to_owned(),
        "[Settings](settings.md) lists the options of `swarmd`.".to_owned(),
        String::new(),
        "- Every command that only reads, and every `--dry-run`, accepts `--format json`. Lists and logs print one object per line.".to_owned(),
        "- Global options may follow the command's name. After an image or an `exec` target, all words belong to the container's command.".to_owned(),
        "- Shell completion offers fixed values and the names of objects, also from the node given with `-H`.".to_owned(),
        "- If standard error is a terminal, a command that is silent for two seconds shows what it is waiting for. Otherwise, a long operation such as `cp`, `backup` or `node drain` writes a plain line there after 5 and 15 seconds of silence, and then every 30 seconds.".to_owned(),
    ];
    render_command(&mut lines, &program, "swarm");
    lines.join("\n") + "\n"
}

/// Appends the section of a command, followed by those of its visible subcommands.
fn render_command(lines: &mut Vec<String>, command: &Command, path: &str) {
    let is_root = !path.contains(' ');
    let level = if path.split(' ').count() > 2 {
        "###"
    } else {
        "##"
    };
    let mut blocks = vec![format!("{level} {path}")];

    let about = command.get_long_about().or(command.get_about());
    if let Some(about) = about {
        blocks.extend(about.to_string().split("\n\n").map(escape));
    }
    let usage = command.clone().render_usage().to_string();
    blocks.push(format!("```text\n{}\n```", usage.trim_end()));
    let aliases: Vec<_> = command.get_visible_aliases().collect();
    if !aliases.is_empty() {
        blocks.push(format!("Aliases: `{}`", aliases.join("`, `")));
    }

    let subcommands: Vec<_> = command
        .get_subcommands()
        .filter(|sub| !sub.is_hide_set() && sub.get_name() != "help")
        .map(|sub| (sub, format!("{path} {}", sub.get_name())))
        .collect();
    let rows = subcommands.iter().map(|(sub, path)| {
        let link = format!("[`{}`](#{})", sub.get_name(), path.replace(' ', "-"));
        let about = sub.get_about().map(ToString::to_string);
        (link, escape(&about.unwrap_or_default()))
    });
    blocks.extend(table("Command", rows));

    let (positionals, options): (Vec<&Arg>, Vec<&Arg>) = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && arg.get_long() != Some("help"))
        .filter(|arg| is_root || !arg.is_global_set())
        .partition(|arg| arg.is_positional());
    for (title, args) in [("Argument", positionals), ("Option", options)] {
        let rows = args.iter().map(|arg| (synopsis(arg), description(arg)));
        blocks.extend(table(title, rows));
    }
    if let Some(text) = command.get_after_long_help().or(command.get_after_help()) {
        blocks.push(format!("```text\n{}\n```", text.to_string().trim_end()));
    }

    for block in blocks {
        lines.extend([String::new(), block]);
    }
    for (sub, path) in &subcommands {
        render_command(lines, sub, path);
    }
}

/// Returns a table of names and descriptions, or `None` if there are no rows.
fn table(title: &str, rows: impl Iterator<Item = (String, String)>) -> Option<String> {
    let cell = |text: String| text.replace('|', r"\|");
    let rows: Vec<_> = rows
        .map(|(name, text)| format!("| {} | {} |", cell(name), cell(text)))
        .collect();
    let body = rows.join("\n");
    (!body.is_empty()).then(|| format!("| {title} | Description |\n|---|---|\n{body}"))
}

/// Returns the argument as it is typed, such as `-e, --env <ENV>`, in a code span.
fn synopsis(arg: &Arg) -> String {
    match (arg.get_short(), arg.get_long()) {
        (Some(short), Some(_)) => format!("`-{short}, {arg}`"),
        _ => format!("`{arg}`"),
    }
}

/// Returns the help text with the choices, default, aliases and environment variable.
fn description(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help());
    let mut parts = vec![escape(&help.map(ToString::to_string).unwrap_or_default())];
    let mut note = |label: &str, values: Vec<String>| {
        if !values.is_empty() {
            parts.push(format!("({label}: `{}`)", values.join("`, `")));
        }
    };
    if arg.get_action().takes_values() {
        if !arg.is_hide_possible_values_set() {
            let choices = arg.get_possible_values();
            let visible = choices.iter().filter(|choice| !choice.is_hide_set());
            let names = visible.map(|choice| choice.get_name().to_owned());
            note("values", names.collect());
        }
        if !arg.is_hide_default_value_set() {
            let defaults = arg.get_default_values().iter();
            let shown = defaults.filter(|value| !value.is_empty());
            let texts = shown.map(|value| value.to_string_lossy().into_owned());
            note("default", texts.collect());
        }
    }
    let aliases = arg.get_visible_aliases().unwrap_or_default();
    note(
        "alias",
        aliases.iter().map(|alias| format!("--{alias}")).collect(),
    );
    let variable = arg
        .get_env()
        .map(|name| name.to_string_lossy().into_owned());
    note("environment", variable.into_iter().collect());
    parts.join(" ").trim().to_owned()
}

/// Joins the lines of a help text, and escapes Markdown syntax outside code spans.
fn escape(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut escaped = String::new();
    let mut in_code = false;
    for character in line.chars() {
        in_code ^= character == '`';
        if !in_code && matches!(character, '<' | '*' | '[' | '\\') {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}
