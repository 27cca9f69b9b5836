//! State shared by the whole Compose loader: source files, variables, limits, errors and warnings.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Component, Path, PathBuf};

use swarm_flag_values::Decoded;

use super::Input;
use super::read_error::ReadError;
use super::unset::{Incomplete, Unset};

/// Maximum number of problems reported.
const PROBLEMS_MAX: usize = 20;
/// Maximum number of problems collected before they are sorted. Warnings have the same limit.
const COLLECTED_MAX: usize = 1000;
/// Maximum size of one file, in bytes.
pub const FILE_MAX: usize = 8 << 20;
/// Maximum number of files of any kind read for one stack.
const FILES_MAX: usize = 1000;
/// Maximum number of YAML values in all files, after expanding aliases and variables.
pub const VALUES_MAX: usize = 1_000_000;
/// A string counts towards [`VALUES_MAX`] as one extra value for every this many bytes.
pub const TEXT_UNIT: usize = 64;

/// The variable that holds the name of the stack.
pub const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

/// An error in a Compose file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The path as shown to the user; empty if the problem concerns no file.
    pub file: String,
    /// The line, starting at 1; 0 if the problem concerns the whole file.
    pub line: usize,
    /// The key path, e.g. "services.web.image".
    pub key: String,
    /// One short sentence that gives the invalid value, the rule it breaks and a valid example.
    pub message: String,
}

impl Problem {
    /// Creates a problem that concerns no file.
    pub(crate) fn general(message: String) -> Self {
        Self {
            file: String::new(),
            line: 0,
            key: String::new(),
            message,
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.file.as_str(), self.line) {
            ("", _) => {}
            (file, 0) => write!(out, "{file}: ")?,
            (file, line) => write!(out, "{file}:{line}: ")?,
        }
        match self.key.as_str() {
            "" => write!(out, "{}", self.message),
            key => write!(out, "{key}: {}", self.message),
        }
    }
}

/// The files from which a stack was loaded, as shown to the user, in the order of their reading.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The Compose files, with those that `include` and `extends` name.
    pub files: Vec<String>,
    /// The files whose variables are interpolated.
    pub variable_files: Vec<String>,
}

impl fmt::Display for Origin {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.files.join(", "))?;
        if self.variable_files.is_empty() {
            return Ok(());
        }
        write!(
            out,
            ", with variables from {}",
            self.variable_files.join(", ")
        )
    }
}

fn add_once(names: &mut Vec<String>, name: String) {
    if !names.contains(&name) {
        names.push(name);
    }
}

/// The file and line of a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// Index of the file, as returned by [`Context::source`].
    pub source: u32,
    /// The line, starting at 1; 0 means the whole file.
    pub line: u32,
}

impl Location {
    pub fn new(source: u32, line: usize) -> Self {
        let line = u32::try_from(line).unwrap_or(u32::MAX);
        Self { source, line }
    }
}

/// A loaded file, which a [`Location`] refers to by index.
struct Source {
    shown: String,
    /// The base directory for relative paths in the file.
    dir: PathBuf,
    scope: usize,
}

/// The interpolation variables of one Compose project. `parent` is the scope of the project that
/// includes this one, if any; the parent's variables take precedence.
#[derive(Default)]
struct Scope {
    parent: Option<usize>,
    variables: BTreeMap<String, Definition>,
}

/// A variable of a project's environment file.
#[derive(Clone)]
pub struct Definition {
    pub value: String,
    /// An unset variable from which the value is built, directly or through other variables.
    pub unset: Option<Unset>,
}

/// A problem or a warning whose file is identified by index rather than by path.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Finding {
    location: Location,
    key: String,
    message: String,
}

/// The state of loading one stack.
pub struct Context<'a> {
    pub stack: &'a str,
    pub input: &'a Input<'a>,
    sources: RefCell<Vec<Source>>,
    origin: RefCell<Origin>,
    scopes: RefCell<Vec<Scope>>,
    problems: RefCell<Vec<Finding>>,
    warnings: RefCell<Vec<Finding>>,
    /// The unset and incomplete variables that were warned about, so that each gets only one warning.
    unset: RefCell<BTreeSet<String>>,
    /// The values in which a variable is not set, by their location and their interpolated text,
    /// each with a message that names the variable.
    incomplete: RefCell<BTreeMap<(Location, String), String>>,
    /// The warnings that apply only if the stack runs on other machines.
    local_binds: RefCell<Vec<Finding>>,
    /// Number of problems dropped after `COLLECTED_MAX` was reached.
    more: Cell<usize>,
    files: Cell<usize>,
    values_left: Cell<usize>,
}

impl<'a> Context<'a> {
    pub fn new(stack: &'a str, input: &'a Input<'a>) -> Self {
        Self {
            stack,
            input,
            sources: RefCell::default(),
            origin: RefCell::default(),
            scopes: RefCell::default(),
            problems: RefCell::default(),
            warnings: RefCell::default(),
            unset: RefCell::default(),
            incomplete: RefCell::default(),
            local_binds: RefCell::default(),
            more: Cell::new(0),
            files: Cell::new(0),
            values_left: Cell::new(VALUES_MAX),
        }
    }

    /// Adds `values` to the count of YAML values. Returns false if it exceeds [`VALUES_MAX`].
    pub fn take(&self, values: usize) -> bool {
        let left = self.values_left.get().checked_sub(values);
        self.values_left.set(left.unwrap_or(0));
        left.is_some()
    }

    /// Counts a variable's value towards [`VALUES_MAX`], and returns it unless that is exceeded.
    pub fn counted(&self, location: Location, value: String) -> Option<String> {
        if !self.take(1 + value.len() / TEXT_UNIT) {
            let message =
                "the stack is too large with the values of its variables: the limit is 64 MB";
            self.problem(location, "", message);
            return None;
        }
        Some(value)
    }

    /// Registers a source file and returns its index.
    pub fn source(&self, path: &Path, dir: &Path, scope: usize) -> u32 {
        let mut sources = self.sources.borrow_mut();
        sources.push(Source {
            shown: self.shown_path(path),
            dir: dir.to_owned(),
            scope,
        });
        // The index fits into a `u32`: a stack has at most `FILES_MAX` files.
        u32::try_from(sources.len() - 1).unwrap_or(u32::MAX)
    }

    /// Formats a path for messages, relative to the current directory if possible.
    pub fn shown_path(&self, path: &Path) -> String {
        if path == Path::new("-") {
            return "standard input".to_owned();
        }
        let short = path.strip_prefix(self.input.current_dir).unwrap_or(path);
        short.display().to_string()
    }

    /// Formats a location, e.g. "compose.yaml:12".
    pub fn shown(&self, location: Location) -> String {
        let sources = self.sources.borrow();
        let file = sources
            .get(location.source as usize)
            .map(|source| &source.shown);
        format!("{}:{}", file.map_or("", String::as_str), location.line)
    }

    /// Returns the variable scope of the Compose project whose file contains `location`.
    pub fn scope_of(&self, location: Location) -> usize {
        let sources = self.sources.borrow();
        let source = sources.get(location.source as usize);
        source.map_or(0, |source| source.scope)
    }

    /// Resolves a path written at `location`. A relative path starts at the project directory, and
    /// "~" is the user's home directory.
    pub fn path(&self, location: Location, text: &str) -> Result<PathBuf, String> {
        if let Some(below) = text.strip_prefix('~') {
            let home = self.variable(0, "HOME").unwrap_or_default();
            return match below {
                _ if !home.starts_with('/') => {
                    Err("`~` requires the HOME variable to be set".to_owned())
                }
                "" => Ok(PathBuf::from(home)),
                below if below.starts_with('/') => Ok(clean(Path::new(&(home + below)))),
                _ => Err("`~user` is not supported: use `~/`, e.g. ~/data".to_owned()),
            };
        }
        let sources = self.sources.borrow();
        let dir = sources
            .get(location.source as usize)
            .map(|source| &source.dir);
        Ok(clean(
            &dir.map_or_else(|| PathBuf::from(text), |dir| dir.join(text)),
        ))
    }

    /// Registers a variable scope nested in `parent` and returns its index.
    pub fn scope(&self, parent: Option<usize>, variables: BTreeMap<String, Definition>) -> usize {
        let mut scopes = self.scopes.borrow_mut();
        scopes.push(Scope { parent, variables });
        scopes.len() - 1
    }

    /// Looks up a variable in the shell environment, then in the scopes from outermost to
    /// innermost.
    pub fn variable(&self, scope: usize, name: &str) -> Option<String> {
        if name == PROJECT_NAME {
            return Some(self.stack.to_owned());
        }
        self.defined_variable(scope, name)
    }

    /// Like [`Self::variable`], but [`PROJECT_NAME`] has the value that the user has given it.
    pub fn defined_variable(&self, scope: usize, name: &str) -> Option<String> {
        self.definition(scope, name).map(|found| found.value)
    }

    /// Returns why the value that [`Self::variable`] returns is incomplete, if it is.
    pub fn incomplete_variable(&self, scope: usize, name: &str) -> Option<Incomplete> {
        if name == PROJECT_NAME {
            return None;
        }
        let unset = self.definition(scope, name)?.unset?;
        let name = name.to_owned();
        Some(Incomplete { name, unset })
    }

    fn definition(&self, scope: usize, name: &str) -> Option<Definition> {
        if let Some(value) = (self.input.env)(name) {
            return Some(Definition { value, unset: None });
        }
        let scopes = self.scopes.borrow();
        let mut found = None;
        let mut next = scopes.get(scope);
        while let Some(scope) = next {
            found = scope.variables.get(name).or(found);
            next = scope.parent.and_then(|parent| scopes.get(parent));
        }
        found.cloned()
    }

    /// Looks up a variable for the value at `location`. Unlike [`Self::variable`], also warns if it
    /// is incomplete or hides the shell's variable.
    pub fn inherit(&self, location: Location, key: &str, name: &str) -> Option<String> {
        let scope = self.scope_of(location);
        self.warn_if_hidden(location, key, name);
        self.warn_if_incomplete(scope, location, key, name);
        self.variable(scope, name)
    }

    /// Warns if the name of the stack hides the shell's variable `name`.
    pub fn warn_if_hidden(&self, location: Location, key: &str, name: &str) {
        if name == PROJECT_NAME && (self.input.env)(name).is_some_and(|shell| shell != self.stack) {
            let message = format!("{name} is the name of the stack, not the shell's variable");
            self.warn(location, key, message);
        }
    }

    /// Records that a variable was not set when a value became `text`.
    pub fn note_incomplete(&self, location: Location, text: &str, reason: String) {
        let value = (location, text.to_owned());
        self.incomplete.borrow_mut().insert(value, reason);
    }

    /// Returns the reason that [`Self::note_incomplete`] has recorded for this value.
    pub fn why_incomplete(&self, location: Location, text: &str) -> Option<String> {
        let value = (location, text.to_owned());
        self.incomplete.borrow().get(&value).cloned()
    }

    /// Warns about the first use of a variable that is built from one that is not set.
    pub fn warn_if_incomplete(&self, scope: usize, location: Location, key: &str, name: &str) {
        if let Some(incomplete) = self.incomplete_variable(scope, name)
            && self.unset.borrow_mut().insert(name.to_owned())
        {
            let message = format!("{incomplete}: using an empty string for that part");
            self.warn(location, key, message);
        }
    }

    /// Warns about the first use of a variable that is not set.
    pub fn warn_unset(&self, location: Location, key: &str, name: String) {
        let message = format!("the variable {name} is not set: using an empty string");
        if self.unset.borrow_mut().insert(name) {
            self.warn(location, key, message);
        }
    }

    /// Records a bind mount whose source is a path of the machine that reads the files.
    pub fn note_local_bind(&self, location: Location, key: &str, message: String) {
        let mut binds = self.local_binds.borrow_mut();
        if binds.len() < COLLECTED_MAX {
            binds.push(Finding {
                location,
                key: key.to_owned(),
                message,
            });
        }
    }

    /// Returns the recorded bind mounts, ordered by file and line.
    pub fn local_binds(&self) -> Vec<Problem> {
        self.in_order(self.local_binds.borrow().clone())
    }

    pub fn read(&self, path: &Path) -> Result<Vec<u8>, ReadError> {
        self.files.set(self.files.get() + 1);
        if self.files.get() > FILES_MAX {
            return Err(ReadError::TooMany(FILES_MAX));
        }
        let data = (self.input.read)(path)?;
        if data.len() > FILE_MAX {
            return Err(ReadError::TooLarge);
        }
        Ok(data)
    }

    /// Reads and decodes a text file.
    pub fn read_text(&self, path: &Path) -> Result<Decoded, ReadError> {
        self.read(path).map(|data| Decoded::new(&data))
    }

    /// Records a Compose file that is merged into the stack.
    pub fn note_merged(&self, path: &Path) {
        add_once(&mut self.origin.borrow_mut().files, self.shown_path(path));
    }

    /// Records a file whose variables are interpolated.
    pub fn note_variables(&self, path: &Path) {
        add_once(
            &mut self.origin.borrow_mut().variable_files,
            self.shown_path(path),
        );
    }

    pub fn origin(&self) -> Origin {
        self.origin.borrow().clone()
    }

    pub fn problem(&self, location: Location, key: &str, message: impl Into<String>) {
        let mut problems = self.problems.borrow_mut();
        if problems.len() >= COLLECTED_MAX {
            self.more.set(self.more.get() + 1);
            return;
        }
        problems.push(Finding {
            location,
            key: key.to_owned(),
            message: message.into(),
        });
    }

    pub fn warn(&self, location: Location, key: &str, message: impl Into<String>) {
        let mut warnings = self.warnings.borrow_mut();
        if warnings.len() < COLLECTED_MAX {
            warnings.push(Finding {
                location,
                key: key.to_owned(),
                message: message.into(),
            });
        }
    }

    /// Runs `read` and turns the problems that it reports into warnings that their values are
    /// ignored. Returns `None` if it reported any.
    pub fn tolerate<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        let before = self.problems.borrow().len();
        let value = read();
        let found = self.problems.borrow_mut().split_off(before);
        for problem in &found {
            let message = format!("is ignored: {}", problem.message);
            self.warn(problem.location, &problem.key, message);
        }
        found.is_empty().then_some(value)
    }

    pub fn has_problems(&self) -> bool {
        !self.problems.borrow().is_empty()
    }

    /// Returns whether more problems were found than will be reported.
    pub fn is_full(&self) -> bool {
        self.problems.borrow().len() > PROBLEMS_MAX
    }

    /// Returns the first [`PROBLEMS_MAX`] problems, ordered by file and line, without duplicates.
    pub fn problems(&self) -> Vec<Problem> {
        let mut all = self.in_order(self.problems.borrow().clone());
        let more = self.more.get() + all.len().saturating_sub(PROBLEMS_MAX);
        all.truncate(PROBLEMS_MAX);
        if more > 0 {
            all.push(Problem::general(format!(
                "{more} more problems are not shown"
            )));
        }
        all
    }

    /// Returns the warnings, ordered by file and line, without duplicates.
    pub fn warnings(&self) -> Vec<String> {
        let all = self.in_order(self.warnings.borrow().clone());
        all.iter().map(ToString::to_string).collect()
    }

    fn in_order(&self, mut findings: Vec<Finding>) -> Vec<Problem> {
        findings.sort();
        findings.dedup();
        findings
            .into_iter()
            .map(|finding| self.located(finding))
            .collect()
    }

    /// Builds a problem without recording it. The caller reports it only if a later check fails.
    pub fn deferred_problem(&self, location: Location, key: &str, message: String) -> Problem {
        let key = key.to_owned();
        self.located(Finding {
            location,
            key,
            message,
        })
    }

    fn located(&self, finding: Finding) -> Problem {
        let sources = self.sources.borrow();
        Problem {
            file: sources
                .get(finding.location.source as usize)
                .map_or_else(String::new, |source| source.shown.clone()),
            line: finding.location.line as usize,
            key: finding.key,
            message: finding.message,
        }
    }
}

/// Removes "." and ".." from a path lexically, without accessing the file system.
pub fn clean(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => {
                plain.pop();
            }
            part => plain.push(part),
        }
    }
    plain
}
