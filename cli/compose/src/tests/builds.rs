//! Tests of builds that use the image of another service.

use super::load::{loaded, read};
use crate::merged;

const FILE: &str = "\
services:
  app: {build: {additional_contexts: {base: 'service:base'}}}
  base: {build: {additional_contexts: ['os=service:os']}, image: mybase, profiles: [never]}
  os: {build: ./os, profiles: [never]}
  unused: {build: ., profiles: [never]}
";

/// docker/compose#14223
#[test]
fn a_base_in_an_inactive_profile_is_built_and_not_deployed() {
    let config = read(FILE, &[], &[], merged).unwrap().yaml;
    for text in [FILE, &config] {
        let stack = loaded(text, &[], &[]).unwrap();
        assert_eq!(stack.services.len(), 1);
        let builds = Vec::from_iter(stack.builds.values());
        assert_eq!(
            Vec::from_iter(builds.iter().map(|it| it.is_deployed)),
            [true, false, false]
        );
        assert_eq!(
            builds[0].flags,
            ["--build-context=base=docker-image://mybase"]
        );
        assert!(builds[1].flags[0].ends_with(&builds[2].image));
    }
}

#[test]
fn a_context_must_name_a_service_of_the_stack() {
    let problems = loaded(&FILE.replace("service:os", "service:typo"), &[], &[]).unwrap_err();
    assert!(
        problems.concat().contains("there is no service \"typo\""),
        "{problems:?}"
    );
}
