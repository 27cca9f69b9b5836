//! Tests of the options in `x-routes`.

use swarm_proto::v1::Route;

use super::load::loaded;

fn routes(items: &str) -> Result<Vec<Route>, Vec<String>> {
    let text = format!(
        "services: {{web: {{image: a, x-routes: [{items}]}}, sso: {{image: a}}}}\nsecrets: {{users: {{file: users}}}}"
    );
    let stack = loaded(&text, &[("users", "ann:hash")], &[])?;
    let routes = stack.services.iter().flat_map(|it| it.routes());
    Ok(routes.cloned().collect())
}

#[test]
fn a_map_and_a_string_give_the_same_route_with_the_names_of_the_stack() {
    let map = routes(
        "{host: a.example/api, port: 80, basic_auth: users, forward_auth: 'sso:90/v', forward_auth_header: User, \
         allow: [10.0.0.0/8], header: {A: b, Server: null}, strip_prefix: true, affinity: true, timeout: 1m}",
    );
    let string = routes(
        "'a.example/api:80,basic-auth=users,forward-auth=sso:90/v,forward-auth-header=User,\
         allow=10.0.0.0/8,header=A: b,header=Server:,strip-prefix,affinity,timeout=1m'",
    );
    assert_eq!(map, string);
    let route = map.unwrap().remove(0);
    assert_eq!(route.basic_auth, "shop_users");
    assert_eq!(route.forward_auth.unwrap().service, "shop_sso");
}

#[test]
fn a_service_outside_the_stack_keeps_its_name() {
    let mut all = routes("'a.example:80,forward-auth=login_sso:90'").unwrap();
    assert_eq!(all.remove(0).forward_auth.unwrap().service, "login_sso");
}

#[test]
fn an_empty_access_rule_is_an_error() {
    for key in ["allow", "basic_auth", "forward_auth"] {
        for value in ["''", "[]", "null"] {
            let item = format!("{{host: a.example, port: 80, {key}: {value}}}");
            assert!(routes(&item).is_err(), "{item}");
        }
    }
}
