//! Checks the manual: links resolve, releases have numbers, the README is short, and the index lists every page.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use regex::Regex;

const README_MAX_LINES: usize = 100;

/// Directories with the files of other projects.
const VENDORED: [&str; 1] = ["node_modules"];

#[test]
fn relative_links_and_anchors_resolve() {
    let (mut broken, mut known) = (Vec::new(), HashMap::new());
    for page in pages() {
        for link in links(&read(&page)) {
            let (target, anchor) = resolve(&page, &link);
            let found = match anchor {
                Some(anchor) if is_markdown(&target) && target.is_file() => known
                    .entry(target)
                    .or_insert_with_key(|target| anchors(&read(target)))
                    .contains(anchor),
                _ => target.exists(),
            };
            if !found {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn readme_is_short() {
    let lines = read(&root().join("README.md")).lines().count();
    assert!(
        lines <= README_MAX_LINES,
        "README.md has {lines} lines; the limit is {README_MAX_LINES}"
    );
}

#[test]
fn readme_links_every_page() {
    let readme = root().join("docs/README.md");
    let linked: BTreeSet<_> = links(&read(&readme))
        .iter()
        .filter_map(|link| resolve(&readme, link).0.canonicalize().ok())
        .collect();
    let docs = root().join("docs");
    let mut missing = pages();
    missing.retain(|page| page.starts_with(&docs) && *page != readme && !linked.contains(page));
    assert!(
        missing.is_empty(),
        "docs/README.md does not link {missing:#?}"
    );
}

#[test]
fn only_the_page_on_upgrades_names_the_commits_of_releases() {
    let upgrades = root().join("docs/upgrades.md");
    let text = read(&upgrades);
    let commit = Regex::new("`([0-9a-f]{7})[0-9a-f]*`").unwrap();
    let commits: Vec<_> = commit.captures_iter(&text).collect();
    assert!(!commits.is_empty(), "no commits found");
    let mut found = pages();
    found.retain(|page| {
        let text = read(page);
        *page != upgrades && commits.iter().any(|commit| text.contains(&commit[1]))
    });
    assert!(found.is_empty(), "use release numbers in {found:#?}");
}

#[test]
fn links_in_code_and_external_links_are_ignored() {
    let text =
        "[`a`](a.md#x) ![b](b.png \"B\") `[c](c)` [d](https://d)\n```\n[e](e)\n```\n[f]: f.md";
    assert_eq!(links(text), ["a.md#x", "b.png", "f.md"]);
}

#[test]
fn anchors_follow_the_rules_of_github() {
    let text = "# From `a_b`, [c](d)\n## Same\n```\n# comment\n```\n## Same\n";
    assert_eq!(
        Vec::from_iter(anchors(text)),
        ["from-a_b-c", "same", "same-1"]
    );
}

fn root() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.join("..").canonicalize().unwrap()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// Returns our Markdown files.
///
/// Git lists them where it can. It cannot in a source archive, or in a checkout of another user.
fn pages() -> Vec<PathBuf> {
    let root = root();
    let mut pages = tracked(&root).unwrap_or_else(|| walk(&root));
    pages.retain(|page| {
        let mut parts = page.strip_prefix(&root).unwrap().iter();
        let vendored = parts.any(|part| VENDORED.iter().any(|name| part == *name));
        is_markdown(page) && page.is_file() && !vendored
    });
    assert!(pages.contains(&root.join("README.md")), "no pages found");
    pages
}

fn tracked(root: &Path) -> Option<Vec<PathBuf>> {
    let mut git = Command::new("git");
    git.args(["ls-files", "-z", "*.md"]).current_dir(root);
    let names = String::from_utf8(git.output().ok()?.stdout).ok()?;
    let paths = names.split_terminator('\0').map(|name| root.join(name));
    (!names.is_empty()).then(|| paths.collect())
}

/// Returns the files below a directory, except hidden ones and build output.
fn walk(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name();
        if name == "target" || name.to_string_lossy().starts_with('.') {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            files.extend(walk(&entry.path()));
        } else {
            files.push(entry.path());
        }
    }
    files
}

/// Returns the lines outside fenced code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut fenced = false;
    text.lines().filter(move |line| {
        let fence = line.trim_start().starts_with("```");
        fenced ^= fence;
        !fenced && !fence
    })
}

/// Returns the targets of relative links, images and link definitions.
fn links(text: &str) -> Vec<String> {
    let code = Regex::new("`[^`]*`").unwrap();
    let link = Regex::new(r"(?:\]\(|^\[[^\]]+\]: +)([^) ]+)").unwrap();
    let mut targets = Vec::new();
    for line in prose(text) {
        let line = code.replace_all(line, "code");
        targets.extend(link.captures_iter(&line).map(|found| found[1].to_owned()));
    }
    targets.retain(|target| !target.contains("://") && !target.starts_with("mailto:"));
    targets
}

/// Splits a link on a page into the file that it names and its anchor.
fn resolve<'a>(page: &Path, link: &'a str) -> (PathBuf, Option<&'a str>) {
    let (file, anchor) = match link.split_once('#') {
        Some((file, anchor)) => (file, Some(anchor)),
        None => (link, None),
    };
    if file.is_empty() {
        (page.to_owned(), anchor)
    } else {
        (page.parent().unwrap().join(file), anchor)
    }
}

/// Returns the anchors that GitHub generates for the headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let heading = Regex::new("^#{1,6} +(.*)").unwrap();
    let link_target = Regex::new(r"\]\([^)]*\)").unwrap();
    let mut counts = HashMap::<String, usize>::new();
    let mut anchors = BTreeSet::new();
    for found in prose(text).filter_map(|line| heading.captures(line)) {
        let title = link_target.replace_all(found[1].trim(), "");
        let mut slug = title.to_lowercase().replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
        let count = counts.entry(slug.clone()).or_default();
        anchors.insert(match *count {
            0 => slug,
            repeat => format!("{slug}-{repeat}"),
        });
        *count += 1;
    }
    anchors
}
