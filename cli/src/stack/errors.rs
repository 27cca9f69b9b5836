//! Words a manager's or a registry's error about a stack in terms of the Compose file.

use swarm_compose::Places;
use swarm_proto::metadata;
use swarm_proto::v1::ObjectKind;

use crate::failure::Failure;

/// The metadata that says what an error concerns.
const KEYS: [&str; 3] = [metadata::OBJECT_KIND, metadata::OBJECT, metadata::FIELD];

/// The flags that managers' errors mention, and how a Compose file says the same. A longer flag
/// precedes its prefixes.
const FLAGS: [(&str, &str); 15] = [
    ("--mode replicated-job", "`mode: replicated-job`"),
    ("--mode global-job", "`mode: global-job`"),
    ("--network none", "`network_mode: none`"),
    ("--security-opt", "`security_opt`"),
    ("--privileged", "`privileged`"),
    ("--cap-drop", "`cap_drop`"),
    ("--endpoint-mode", "`endpoint_mode`"),
    ("--constraint", "`constraints`"),
    ("--internal", "`internal: true`"),
    ("--ip-range", "`ip_range`"),
    ("--publish", "`ports`"),
    ("--subnet", "`subnet`"),
    ("--ipv6", "`enable_ipv6: true`"),
    ("--ip6", "`ipv6_address`"),
    ("--ip", "`ipv4_address`"),
];

/// Adds the file, line and key to a manager's error, if it concerns an object of the stack.
pub fn located(failure: Failure, places: &Places) -> Failure {
    let Failure::Daemon(status) = &failure else {
        return failure;
    };
    let message = in_compose_terms(status.message());
    let value = |key| metadata::values(status.metadata(), key).concat();
    let [kind, name, field] = KEYS.map(value);
    // Not every error has metadata.
    let problem = places
        .locate(&kind, &name, &field, &message)
        .or_else(|| places.locate_by_message(&message));
    problem.map_or(failure, |problem| Failure::Plain(problem.to_string()))
}

/// Adds the place of a service's `image` to the error of resolving it.
pub fn of_image(failure: Failure, service: &str, places: &Places) -> Failure {
    let message = failure.text().unwrap_or_default();
    let kind = ObjectKind::Service.word();
    let problem = places.locate(kind, service, "task.container.image", &message);
    problem.map_or(failure, |problem| Failure::Plain(problem.to_string()))
}

/// Replaces flags with Compose keys, except in commands (in backticks) and values (in quotes).
fn in_compose_terms(message: &str) -> String {
    let mut text = String::new();
    let mut open = None;
    for part in message.split_inclusive(['`', '"']) {
        let replace = |part: String, (flag, key): &(&str, &str)| part.replace(flag, key);
        match open {
            Some(_) => text.push_str(part),
            None => text.push_str(&FLAGS.iter().fold(part.to_owned(), replace)),
        }
        open = match (open, part.chars().next_back()) {
            (None, mark) => mark,
            (open, mark) => open.filter(|_| open != mark),
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    const FILE: &str = "\
services:
  web:
    image: nginx
    hostname: a..b
    ports:
      - 80:80
      - 8080:80
    networks: [lan]
    deploy:
      placement:
        constraints:
          - node.role == manager
          - node.labels.a=b
  web2: {image: nginx}
networks:
  lan: {driver: macvlan}
";

    fn places() -> Places {
        let input = swarm_compose::Input {
            files: &["compose.yaml".into()],
            current_dir: "/srv/app".as_ref(),
            env: &|_| None,
            env_files: &[],
            profiles: &[],
            read: &|path| {
                if path.ends_with("compose.yaml") {
                    Ok(FILE.into())
                } else {
                    Err(std::io::ErrorKind::NotFound.into())
                }
            },
        };
        swarm_compose::load("shop", &input).unwrap().places
    }

    fn shown(message: &str, metadata: &[&'static str]) -> String {
        let mut status = Status::invalid_argument(message);
        for (key, value) in KEYS.into_iter().zip(metadata) {
            status.metadata_mut().insert(key, value.parse().unwrap());
        }
        located(status.into(), &places()).text().unwrap()
    }

    #[test]
    fn a_field_is_mapped_to_its_key_and_entry() {
        for (field, message, place) in [
            ("task.container.hostname", "bad", "4: services.web.hostname"),
            (
                "endpoint.ports",
                "port '8080' is in use",
                "7: services.web.ports",
            ),
            ("endpoint.ports", "too many", "5: services.web.ports"),
            (
                "task.placement.constraints",
                "invalid constraint \"node.labels.a=b\"",
                "13: services.web.deploy.placement.constraints",
            ),
            ("task.container.user", "bad", "2: services.web"),
            ("of.a.later.release", "bad", "2: services.web"),
        ] {
            let given = format!("service shop_web: {message}");
            assert_eq!(
                shown(&given, &["service", "shop_web", field]),
                format!("compose.yaml:{place}: {message}")
            );
        }
    }

    #[test]
    fn without_metadata_the_message_names_the_object() {
        assert_eq!(
            shown("service shop_web2: network shop_lan is full", &[]),
            "compose.yaml:14: services.web2: network shop_lan is full"
        );
        assert_eq!(
            shown("no leader", &[]),
            "Error response from daemon: no leader"
        );
    }

    #[test]
    fn the_undeclared_default_network_is_placed_at_its_first_user() {
        assert_eq!(
            shown("no subnet is left", &["network", "shop_default"]),
            "compose.yaml:14: services.web2: no subnet is left"
        );
    }

    #[test]
    fn an_unresolved_image_names_its_line() {
        let failure = of_image("no such image".into(), "shop_web", &places());
        assert_eq!(
            failure.text().unwrap(),
            "compose.yaml:3: services.web.image: no such image"
        );
    }

    #[test]
    fn flags_become_keys_outside_of_commands_and_values() {
        assert_eq!(
            shown(
                "\"--ip\" needs --subnet and --ip-range: run `swarm network update --subnet-add`",
                &["network", "shop_lan"]
            ),
            "compose.yaml:16: networks.lan: \"--ip\" needs `subnet` and `ip_range`: run `swarm network update --subnet-add`"
        );
    }
}
