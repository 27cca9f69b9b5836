//! Embeds the list of installed files from `deploy/install.sh`, with the contents of its sources.

use std::error::Error;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::{env, fs};

const SCRIPT: &str = "../deploy/install.sh";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={SCRIPT}");
    let script = fs::read_to_string(SCRIPT)?;
    let list = script
        .lines()
        .skip_while(|line| !line.ends_with("<<'FILES'"))
        .skip(1)
        .take_while(|line| *line != "FILES");
    let mut code = "&[\n".to_owned();
    for line in list {
        let words: Vec<&str> = line.split_whitespace().collect();
        let source = match words.as_slice() {
            [_, "program"] => "Source::Program".to_owned(),
            [_, "optional-program"] => "Source::OptionalProgram".to_owned(),
            [_, "text", files @ ..] => text(files),
            [_, "settings", file, _] => text(&[file]),
            [_, "manual"] => "Source::Manual".to_owned(),
            [_, "completion", shell] => format!("Source::Completion({shell:?})"),
            _ => return Err(format!("{SCRIPT} has an invalid entry: {line}").into()),
        };
        writeln!(code, "({:?}, {source}),", words[0])?;
    }
    code.push(']');
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    Ok(fs::write(out.join("installed_files.rs"), code)?)
}

/// Returns the code of a source that concatenates files of the repository.
fn text(files: &[&str]) -> String {
    let parts = files
        .iter()
        .map(|file| format!(r#"include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../{file}"))"#));
    format!(
        "Source::Text(concat!({}))",
        Vec::from_iter(parts).join(", ")
    )
}
