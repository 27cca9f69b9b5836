//! Orders the builds of a stack, so that each image is built after those that it uses. Pure.

use std::collections::BTreeMap;

use swarm_compose::{Build, Problem};
use swarm_proto::image::ImageRef;
use swarm_proto::v1::ServiceSpec;

/// Why one service is built after another, weakest first. In a cycle, the weakest reason gives way.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    DependsOn,
    Dockerfile,
    Context,
}

/// Returns the builds with the names of their services, in the order in which they must run.
///
/// # Errors
/// Fails if `service:` contexts form a cycle.
pub fn sorted<'a>(
    builds: &'a BTreeMap<String, Build>,
    services: &[ServiceSpec],
    dockerfile: impl Fn(&Build) -> Option<String>,
) -> Result<Vec<(&'a String, &'a Build)>, String> {
    // Services without a build take part, because `depends_on` is transitive.
    let mut pending: BTreeMap<&str, Vec<(&str, Reason)>> = BTreeMap::new();
    for spec in services {
        let others = spec.depends_on.iter();
        pending.insert(
            spec.name(),
            others
                .map(|it| (it.service.as_str(), Reason::DependsOn))
                .collect(),
        );
    }
    let images: BTreeMap<String, &str> = builds
        .iter()
        .filter_map(|(name, build)| Some((whole(&build.image)?, name.as_str())))
        .collect();
    for (name, build) in builds {
        let text = instructions(&dockerfile(build).unwrap_or_default());
        let used = images_in(&text).filter_map(|image| images.get(&image).copied());
        let after = pending.entry(name.as_str()).or_default();
        after.extend(
            used.filter(|it| *it != name.as_str())
                .map(|it| (it, Reason::Dockerfile)),
        );
        after.extend(build.bases.iter().map(|it| (it.as_str(), Reason::Context)));
    }
    let mut sorted = Vec::new();
    loop {
        let waits = pending.iter().map(|(name, after)| {
            let unmet = after
                .iter()
                .filter(|(other, _)| pending.contains_key(other));
            (unmet.map(|(_, reason)| *reason).max(), *name)
        });
        let Some((reason, next)) = waits.min() else {
            return Ok(sorted);
        };
        if reason == Some(Reason::Context) {
            let names = Vec::from_iter(pending.into_keys()).join(", ");
            let message = format!(
                "the `service:` contexts of {names} lead into a cycle: remove one from `additional_contexts`"
            );
            let place = builds[next].place.clone();
            return Err(Problem { message, ..place }.to_string());
        }
        pending.remove(next);
        sorted.extend(builds.get_key_value(next));
    }
}

fn whole(image: &str) -> Option<String> {
    ImageRef::parse(image).ok().map(|it| it.whole())
}

/// Returns a Dockerfile without its comments, and with each instruction on one line.
fn instructions(dockerfile: &str) -> String {
    let lines = dockerfile.lines().map(str::trim_end);
    let lines = lines.filter(|line| !line.is_empty() && !line.trim_start().starts_with('#'));
    Vec::from_iter(lines).join("\n").replace("\\\n", "")
}

/// Returns the full names that [`instructions`] have after `FROM` and `from=`. Expands no variables.
fn images_in(text: &str) -> impl Iterator<Item = String> {
    text.lines().flat_map(|line| {
        let mut words = line.split_whitespace().filter(|it| !it.starts_with("--"));
        let is_from = words
            .next()
            .is_some_and(|it| it.eq_ignore_ascii_case("FROM"));
        let options = line.split([' ', '\t', ',']);
        let copied = options.filter_map(|it| Some(it.split_once("from=")?.1));
        copied
            .chain(words.next().filter(|_| is_from))
            .filter_map(whole)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(services: &[&str]) -> Result<String, String> {
        let file = format!("services:\n  {}", services.join("\n  "));
        let input = swarm_compose::Input {
            files: &["compose.yaml".into()],
            current_dir: "/srv/app".as_ref(),
            env: &|_| None,
            env_files: &[],
            profiles: &[],
            read: &|path| {
                if path.ends_with("compose.yaml") {
                    Ok(file.clone().into_bytes())
                } else {
                    Err(std::io::ErrorKind::NotFound.into())
                }
            },
        };
        let stack = swarm_compose::load("s", &input).unwrap();
        let found = sorted(&stack.builds, &stack.services, |it| it.dockerfile.clone())?;
        Ok(found.iter().map(|(name, _)| &name[2..]).collect())
    }

    /// docker/compose#8538
    #[test]
    fn builds_follow_depends_on_through_services_without_a_build() {
        let services = [
            "a: {build: ., depends_on: [b]}",
            "b: {image: b, depends_on: [c]}",
            "c: {build: .}",
        ];
        assert_eq!(order(&services).unwrap(), "ca");
    }

    #[test]
    fn a_base_image_is_built_first_even_if_its_service_starts_last() {
        for key in [
            "additional_contexts: ['x=service:b']",
            "dockerfile_inline: 'from --platform=linux/amd64 base:latest AS x'",
            r#"dockerfile_inline: "FROM \\\r\n# comment\r\n  base\r\n""#,
            "dockerfile_inline: 'COPY --from=base /x /x'",
            "dockerfile_inline: 'RUN --mount=from=base,target=/x true'",
        ] {
            let app = format!("a: {{build: {{{key}}}}}");
            let base = "b: {build: ., image: base, depends_on: [a]}";
            assert_eq!(order(&[&app, base]).unwrap(), "ba", "{key}");
        }
    }

    #[test]
    fn a_cycle_of_contexts_is_an_error() {
        let error = order(&[
            "a: {build: {additional_contexts: ['x=service:b']}}",
            "b: {build: {additional_contexts: ['x=service:a']}}",
        ]);
        assert!(error.unwrap_err().contains("s_a, s_b lead into a cycle"));
    }
}
