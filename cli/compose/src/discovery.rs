//! Finds a project's Compose files and its name, by the rules of `docker compose`.

use std::path::{Path, PathBuf};

use super::context::{Context, PROJECT_NAME, Problem};
use super::{Input, project, variables};

/// The names of a project's file, in order of preference.
const FILES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
/// The names of the file that is merged into it, in order of preference.
const OVERRIDES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// The files of a project for which the user has named no Compose file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Discovered {
    /// The value for [`Input::files`].
    pub files: Vec<PathBuf>,
    /// The value for [`Input::env_files`].
    pub env_files: Vec<PathBuf>,
    /// One line for each file that is passed over in favour of another.
    pub warnings: Vec<String>,
}

/// Returns the files that `COMPOSE_FILE` lists, or else those of the nearest directory that has a
/// Compose file. Ignores `input.files`. `exists` must be true for any entry of a directory, so that
/// one which cannot be read is an error later.
///
/// # Errors
/// Fails if there is no such directory, or if a file of variables is invalid.
pub fn discover(
    input: &Input<'_>,
    exists: &dyn Fn(&Path) -> bool,
) -> Result<Discovered, Vec<Problem>> {
    let context = Context::new("", input);
    let here = input.current_dir;
    let scope = variables::outermost_scope(&context, here);
    if context.has_problems() {
        return Err(context.problems());
    }
    let variable = |name| context.variable(scope, name).filter(|it| !it.is_empty());
    let mut found = Discovered::default();
    if let Some(list) = variable("COMPOSE_FILE") {
        let separator = variable("COMPOSE_PATH_SEPARATOR").unwrap_or_else(|| ":".to_owned());
        found.files = list.split(&separator).map(PathBuf::from).collect();
    } else {
        let has_project = |dir: &&Path| FILES.iter().any(|name| exists(&dir.join(name)));
        let Some(dir) = here.ancestors().find(has_project) else {
            return Err(vec![Problem::general(format!(
                "no compose.yaml or docker-compose.yml in {} or a directory above it: name the file with -c",
                here.display()
            ))]);
        };
        for names in [FILES, OVERRIDES] {
            let mut present = names.iter().filter(|name| exists(&dir.join(name)));
            let Some(first) = present.next() else {
                continue;
            };
            found.files.push(dir.join(first));
            let ignored = present.map(|name| format!("{name} is ignored in favour of {first}"));
            found.warnings.extend(ignored);
        }
    }
    found.env_files = input.env_files.to_vec();
    let dir = project::directory(&found.files, here);
    if found.env_files.is_empty()
        && dir != here
        && let Some(near) = variables::default_file(&context, here)
    {
        // The variables of the current directory take precedence over those of the project's.
        found
            .env_files
            .extend(variables::default_file(&context, &dir));
        found.env_files.push(near);
    }
    Ok(found)
}

/// Returns `COMPOSE_PROJECT_NAME`, or else the top-level `name`, or else the name of the project's
/// directory.
pub fn project_name(
    input: &Input<'_>,
    as_entered: &dyn Fn(&Path) -> PathBuf,
) -> Result<String, Vec<Problem>> {
    let context = Context::new("", input);
    let model = project::model(&context);
    let variable = context.defined_variable(0, PROJECT_NAME);
    if let Some(name) = variable.filter(|name| !name.is_empty()) {
        if name != normalized(&name) {
            return Err(vec![Problem::general(format!(
                "{PROJECT_NAME} may contain only lowercase letters, digits, - and _, and must start with a letter or digit (given: {name:?})"
            ))]);
        }
        return Ok(name);
    }
    let model = model.ok_or_else(|| context.problems())?;
    let written = model.map().and_then(|map| map.get("name")?.text());
    let dir = as_entered(&project::directory(input.files, input.current_dir));
    let dir_name = dir.file_name().unwrap_or_default().to_string_lossy();
    let mut names = written.into_iter().chain([&*dir_name]).map(normalized);
    names.find(|name| !name.is_empty()).ok_or_else(|| {
        vec![Problem::general(format!(
            "cannot name the stack after the directory {}: add a top-level `name` to the Compose file",
            dir.display()
        ))]
    })
}

/// Reduces a text to the characters of a project's name.
fn normalized(text: &str) -> String {
    let mut name = text.to_lowercase();
    name.retain(|it| it.is_ascii_alphanumeric() || matches!(it, '-' | '_'));
    name.trim_start_matches(['-', '_']).to_owned()
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    const EMPTY: &str = "services: {}";

    /// Returns the name and the files of the project that is found from /srv/My.App/src.
    fn found(files: &[(&str, &str)], shell: &[(&str, &str)]) -> Result<String, String> {
        let root = Path::new("/srv/My.App");
        let text = |path: &Path| files.iter().find(|(name, _)| root.join(name) == path);
        let read = |path: &Path| match text(path) {
            Some((_, text)) => Ok(text.as_bytes().to_vec()),
            None => Err(io::Error::from(io::ErrorKind::NotFound)),
        };
        let env = |name: &str| Some(shell.iter().find(|it| it.0 == name)?.1.to_owned());
        let input = Input {
            files: &[],
            current_dir: &root.join("src"),
            env: &env,
            env_files: &[],
            profiles: &[],
            read: &read,
        };
        let message = |problems: Vec<Problem>| problems[0].to_string();
        let found = discover(&input, &|path| text(path).is_some()).map_err(message)?;
        let input = Input {
            files: &found.files,
            env_files: &found.env_files,
            ..input
        };
        let mut words = vec![project_name(&input, &Path::to_owned).map_err(message)?];
        for file in &found.files {
            words.push(
                file.strip_prefix(root)
                    .unwrap_or(file)
                    .display()
                    .to_string(),
            );
        }
        Ok(words.join(" "))
    }

    #[test]
    fn the_nearest_directory_gives_its_preferred_file_and_override() {
        for (names, expected) in [
            ("compose.yml compose.yaml", "myapp compose.yaml"),
            (
                "docker-compose.yaml docker-compose.yml",
                "myapp docker-compose.yml",
            ),
            (
                "compose.yaml compose.override.yml src/docker-compose.yml",
                "src src/docker-compose.yml",
            ),
            (
                "compose.yml docker-compose.override.yml",
                "myapp compose.yml docker-compose.override.yml",
            ),
        ] {
            let files = Vec::from_iter(names.split(' ').map(|name| (name, EMPTY)));
            assert_eq!(found(&files, &[]).unwrap(), expected);
        }
        assert!(found(&[], &[]).unwrap_err().contains("with -c"));
    }

    #[test]
    fn compose_file_comes_from_the_shell_or_the_current_directory() {
        let files = [
            ("compose.yaml", EMPTY),
            ("a.yml", EMPTY),
            ("src/b.yml", EMPTY),
            (
                "src/.env",
                "COMPOSE_FILE=../a.yml:b.yml\nCOMPOSE_PROJECT_NAME=near",
            ),
            (".env", "COMPOSE_PROJECT_NAME=far"),
        ];
        assert_eq!(found(&files, &[]).unwrap(), "near ../a.yml b.yml");
        let shell = [
            ("COMPOSE_FILE", "b.yml,../a.yml"),
            ("COMPOSE_PATH_SEPARATOR", ","),
        ];
        assert_eq!(found(&files, &shell).unwrap(), "near b.yml ../a.yml");
    }

    #[test]
    fn the_variable_precedes_the_last_name_of_the_files() {
        let mut files = vec![
            ("compose.yaml", "name: first"),
            ("compose.override.yaml", "name: _Shop-${STAGE:-dev}"),
        ];
        let name =
            |files: &[_], shell| Some(found(files, shell).ok()?.split(' ').next()?.to_owned());
        assert_eq!(name(&files, &[]).unwrap(), "shop-dev");
        files.push((".env", "COMPOSE_PROJECT_NAME=file"));
        assert_eq!(name(&files, &[]).unwrap(), "file");
        assert_eq!(name(&files, &[(PROJECT_NAME, "shell")]).unwrap(), "shell");
        assert_eq!(name(&files, &[(PROJECT_NAME, "Not Valid")]), None);
    }
}
