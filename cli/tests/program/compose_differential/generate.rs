//! Generates Compose projects whose values exercise quoting, typing and interpolation.
//!
//! Leaves out the input for which `docs/reference/compose.md` lists a difference from Compose.

use std::fmt::{self, Write as _};

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

/// The environment of the programs.
pub const SHELL: [(&str, &str); 2] = [("SET", "from shell"), ("EMPTY", "")];

const NAMES: [&str; 8] = ["A", "B", "c_1", "SET", "EMPTY", "UNSET", "DOT", "export_x"];
const WORDS: [&str; 30] = [
    "a", "xyz", "0", "17", " ", "  ", "#", " #", "=", ":", ": ", "-", "/", ",", ".", "é", "日本",
    "!", "*", "&", "%", "@", "?", "[x]", "{y}", "\\", "\\n", "\t", "'", "\"",
];
const TYPED: [&str; 28] = [
    "1e3",
    "0x1F",
    "0o17",
    "017",
    "089",
    "0b11",
    "1_000",
    "1.10",
    "-0",
    "+1",
    "1.",
    ".5",
    "1e6",
    "1e-5",
    "123456789.5",
    "18446744073709551615",
    "18446744073709551616",
    "true",
    "False",
    "yes",
    "off",
    "~",
    "null",
    "",
    "22:22",
    "1.2.3",
    "!!str 010",
    "!!float 1",
];
const DATES: [&str; 3] = [
    "2024-01-02",
    "2024-1-2 3:04:05",
    "2024-01-02T03:04:05.10+02:00",
];
const YAML_ESCAPES: [&str; 8] = [
    "\\t", "\\'", "\\x41", "\\u00e9", "\\e", "\\ ", "\\_", "\\\n  ",
];
const ENV_ESCAPES: [&str; 8] = ["\\t", "\\$A", "\\\"", "\\'", "\\0101", "\\01", "\\a", "\n"];

pub struct Project {
    /// The names and contents of all files.
    pub files: Vec<(&'static str, Vec<u8>)>,
    pub compose_files: Vec<&'static str>,
}

impl Project {
    pub fn generate(seed: u64) -> Self {
        let mut generator = Generator(StdRng::seed_from_u64(seed));
        let mut compose_files = vec!["compose.yaml"];
        compose_files.extend(generator.chance(0.25).then_some("override.yaml"));
        let mut files = Vec::new();
        for (name, env_file) in compose_files.iter().zip(["a.env", "b.env"]) {
            let has_env_file = generator.chance(0.5);
            let text = generator.compose_file(has_env_file.then_some(env_file));
            files.push((*name, generator.encode(&text, true)));
            if has_env_file {
                let text = generator.env_file();
                files.push((env_file, generator.encode(&text, false)));
            }
        }
        if generator.chance(0.3) {
            let text = generator.env_file();
            files.push((".env", generator.encode(&text, false)));
        }
        Self {
            files,
            compose_files,
        }
    }
}

impl fmt::Display for Project {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, data) in &self.files {
            let text = String::from_utf8_lossy(data).replace('\0', "");
            writeln!(out, "==> {name}\n{text}")?;
        }
        Ok(())
    }
}

struct Generator(StdRng);

impl Generator {
    fn chance(&mut self, probability: f64) -> bool {
        self.0.random_bool(probability)
    }

    fn pick(&mut self, options: &[&'static str]) -> &'static str {
        options.choose(&mut self.0).unwrap()
    }

    /// Returns between one and five distinct names.
    fn names(&mut self) -> Vec<&'static str> {
        let mut names = NAMES.to_vec();
        names.shuffle(&mut self.0);
        names.truncate(self.0.random_range(1..=5));
        names
    }

    /// Returns words and variable references.
    fn text(&mut self, depth: usize) -> String {
        let mut text = String::new();
        for _ in 0..self.0.random_range(0..5 - depth) {
            let name = self.pick(&NAMES);
            text += &match self.0.random_range(0..24) {
                0 => format!("${name}"),
                1 => format!("${{{name}}}"),
                2 => self
                    .pick(&["$$", "$$A", "$${A}", "$5", "${SET:?no}"])
                    .to_owned(),
                3..6 if depth < 2 => {
                    let operator = self.pick(&[":-", ":-", ":-", "-", "-", ":+", "+"]);
                    format!("${{{name}{operator}{}}}", self.text(depth + 1))
                }
                _ => self.pick(&WORDS).to_owned(),
            };
        }
        text
    }

    /// Returns a scalar in any style, for a parent at `indent`. Its content starts with `prefix`.
    fn scalar(&mut self, prefix: &str, indent: &str, is_flow: bool) -> String {
        let text = format!("{prefix}{}", self.text(0));
        let line_break = format!("\n{}", self.pick(&["", "  ", "\t", "\n ", "          "]));
        let fold = if self.chance(0.15) { &line_break } else { "" };
        match self.0.random_range(0..if is_flow { 7 } else { 10 }) {
            0..3 => format!("'{}{fold}z'", text.replace('\'', "''")),
            3..6 => {
                let text = text.replace('\\', "\\\\").replace('"', "\\\"");
                let escape = self.pick(&YAML_ESCAPES);
                let escape = if self.chance(0.3) { escape } else { "" };
                format!("\"{text}{fold}{escape}\"")
            }
            6 if is_flow => format!(
                "{prefix}{}",
                self.pick(&["a", "-v", "-", "a:", "a:b", "a b"])
            ),
            6 | 7 => format!("{prefix}x{}", self.text(0).replace(':', "")),
            _ => {
                let header = self.pick(&["|", "|-", "|+", ">", ">-", ">+", "|2", "| # c", "|# c"]);
                let gap = self.pick(&["\n", "\n\n", " \n", "\n "]);
                let last = self.text(0);
                format!(
                    "{header}\n{indent}  {prefix}x{}{gap}{indent}  z{last}",
                    self.text(0)
                )
            }
        }
    }

    /// Returns a scalar with what may follow it on its line.
    fn line(&mut self, prefix: &str, indent: &str) -> String {
        let scalar = self.scalar(prefix, indent, false);
        let end = self.pick(&[
            "", "", "", "", " ", "\t", " # c", "\t# c", "# c", "\n", "\n# c",
        ]);
        format!("{scalar}{end}\n")
    }

    fn flow(&mut self, (open, close): (char, char), items: &[String]) -> String {
        let gap = self.pick(&[
            "", " ", "\n      ", "\n    ", "\n", "\n\t", " # c\n  ", "\t",
        ]);
        let items = items.join(&format!(",{gap}"));
        let (comma, end) = (self.pick(&["", "", ","]), self.pick(&["", " # c", "# c"]));
        format!(" {open}{gap}{items}{comma}{gap}{close}{end}\n")
    }

    /// Returns the value of `environment` or `labels`.
    fn pairs(&mut self) -> String {
        let names = self.names().into_iter();
        match self.0.random_range(0..8) {
            0 => {
                let items = names.map(|name| self.scalar(&format!("{name}="), "", true));
                let items: Vec<_> = items.collect();
                self.flow(('[', ']'), &items)
            }
            1 => {
                let items = names.map(|name| format!("{name}: {}", self.scalar("", "", true)));
                let items: Vec<_> = items.collect();
                self.flow(('{', '}'), &items)
            }
            2 | 3 => {
                let indent = self.pick(&["    ", "      "]);
                names.fold("\n".to_owned(), |text, name| {
                    if self.chance(0.15) {
                        format!("{text}{indent}- {name}\n")
                    } else {
                        format!("{text}{indent}- {}", self.line(&format!("{name}="), indent))
                    }
                })
            }
            _ => {
                let merge = self.pick(&["", "", "<<: *one", "<<: [*two, *one]"]);
                names.fold(format!("\n      {merge}\n"), |text, name| {
                    let value = match self.0.random_range(0..40) {
                        0 => format!("{}\n", self.pick(&DATES)),
                        1..12 => format!("{}\n", self.pick(&TYPED)),
                        _ => self.line("", "      "),
                    };
                    format!(
                        "{text}      {name}:{}{value}",
                        self.pick(&[" ", " ", "  ", "\t"])
                    )
                })
            }
        }
    }

    fn compose_file(&mut self, env_file: Option<&str>) -> String {
        let mut text = self
            .pick(&["", "", "---\n", "# c\n", "%YAML 1.1\n---\n"])
            .to_owned();
        let (one, two) = (self.pick(&TYPED), self.scalar("", "", true));
        writeln!(
            text,
            "x-one: &one\n  A: {one}\n  M: m\nx-two: &two {{A: {two}}}"
        )
        .unwrap();
        text += "services:\n  web:\n    image: nginx\n";
        if let Some(name) = env_file {
            writeln!(text, "    env_file: {name}").unwrap();
        }
        if self.chance(0.4) {
            let words: Vec<_> = (0..3).map(|_| self.scalar("", "", true)).collect();
            write!(text, "    command:{}", self.flow(('[', ']'), &words)).unwrap();
        }
        for (key, probability) in [("labels", 0.4), ("environment", 0.8)] {
            if self.chance(probability) {
                write!(text, "    {key}:{}", self.pairs()).unwrap();
            }
        }
        match self.0.random_range(0..20) {
            0 => text += "---\nservices: {web: {environment: {A: second}}}\n",
            1 => text += "...\n",
            2..5 => drop(text.pop()),
            _ => {}
        }
        text
    }

    fn env_file(&mut self) -> String {
        let mut text = String::new();
        // Most files avoid the syntax that makes Docker reject the whole file.
        let is_portable = self.chance(0.7);
        for name in self.names() {
            text += self.pick(&["", "", "", "\n", "# c\n", "  ", "\t# it's\n"]);
            let (export, separator) = if is_portable {
                ("", self.pick(&["=", "=", "=", "= "]))
            } else {
                (self.pick(&["", "export "]), self.pick(&["=", " = ", ": "]))
            };
            let (value, escape) = (self.text(0), self.pick(&ENV_ESCAPES));
            let end = self.pick(&["", "", " ", " # c", "# c"]);
            text += export;
            text += &match self.0.random_range(0..40) {
                0 => format!(
                    "{name}{}x=1\n",
                    self.pick(&["/", "@", ".", "-", "[0]", "$"])
                ),
                1..4 => format!("{name}\n"),
                4..10 => format!("{name}{separator}'{}'{end}\n", value.replace('\'', "\\'")),
                10..18 => {
                    let value = value.replace('"', "\\\"");
                    format!("{name}{separator}\"{value}{escape}\"{end}\n")
                }
                _ => format!("{name}{separator}{value}{end}\n"),
            };
        }
        text
    }

    /// Encodes a file as an editor might save it.
    fn encode(&mut self, text: &str, is_yaml: bool) -> Vec<u8> {
        let text = if self.chance(0.15) {
            text.replace('\n', "\r\n")
        } else {
            text.to_owned()
        };
        match self.0.random_range(0..20) {
            0 => format!("\u{feff}{text}").into_bytes(),
            1 if is_yaml => {
                let units = std::iter::once(0xfeff).chain(text.encode_utf16());
                units.flat_map(u16::to_le_bytes).collect()
            }
            1 => [b"# gr\xfcn\n", text.as_bytes()].concat(),
            _ => text.into_bytes(),
        }
    }
}
