//! Parses `--route`.

use swarm_proto::v1::Route;

use super::csv;
use super::keyword::one_of;
use super::units::{parse_duration, parse_size};

/// The fields that need no value.
const SWITCHES: [&str; 3] = ["affinity", "allow-preflight", "strip-prefix"];

/// Parses "shop.example/api:8080" or "host=shop.example,path=/api,port=8080". Further fields may
/// follow either, such as ",tls-secret=pem,affinity".
pub fn route(text: &str) -> Result<Route, String> {
    let (mut route, fields) = (Route::default(), fields(text)?);
    for (index, field) in fields.iter().enumerate() {
        let set = match field.split_once('=') {
            Some((key, value)) => route_field(&mut route, key, value),
            None if SWITCHES.contains(&&**field) => route_field(&mut route, field, "true"),
            None if index == 0 => {
                route = address(field);
                Ok(())
            }
            None => Err("expected key=value".to_owned()),
        };
        let follows_header = index > 0 && fields[index - 1].starts_with("header=");
        let hint = if follows_header {
            "; if a header has a comma, quote its whole field: \"header=A: b, c\""
        } else {
            ""
        };
        set.map_err(|rule| format!("invalid field {field:?} in {text:?}: {rule}{hint}"))?;
    }
    if !text.contains('=') && route.port == 0 {
        return Err(format!(
            "invalid route {text:?}: expected HOST[/PATH]:PORT with the port that the tasks listen on, e.g. shop.example.com:80"
        ));
    }
    route.validate().map(|()| route)
}

/// Splits `text` into fields. The value of `header="A: b, c"` keeps its commas too.
fn fields(text: &str) -> Result<Vec<String>, String> {
    let mut all: Vec<String> = Vec::new();
    for field in csv::fields(text)? {
        match all.last_mut() {
            Some(open) if open.starts_with("header=\"") && !open.ends_with('"') => {
                open.push(',');
                open.push_str(&field);
            }
            _ => all.push(field),
        }
    }
    Ok(all)
}

/// Parses "HOST[/PATH][:PORT]".
fn address(text: &str) -> Route {
    let split = text.rsplit_once(':');
    let split = split.and_then(|(address, port)| Some((address, port.parse().ok()?)));
    let (address, port) = split.unwrap_or((text, 0));
    Route {
        port,
        ..Route::at(address)
    }
}

/// Sets one field of `route`, or adds to it. Fails with the rule that `value` breaks.
pub fn route_field(route: &mut Route, key: &str, value: &str) -> Result<(), String> {
    let switch = || one_of("value", value, &[("true", true), ("false", false)]);
    match key {
        "host" if value.contains('/') => return Err("give the path as path=/PATH".to_owned()),
        "host" => route.host = Route::at(value).host,
        "path" => value.trim_end_matches('/').clone_into(&mut route.path),
        "port" => route.port = value.parse().map_err(|_| "expected a number")?,
        "tls-secret" => value.clone_into(&mut route.tls_secret),
        "max-body" => {
            let size = parse_size(value).ok().and_then(|it| it.try_into().ok());
            route.max_body = size.ok_or("expected a size, e.g. 10m")?;
        }
        "redirect" => {
            route.redirect = Route::at(value).address();
            if route.redirect.is_empty() {
                return Err("expected HOST[/PATH]".to_owned());
            }
        }
        // An unset variable must not open the route to everyone.
        "basic-auth" if value.is_empty() => return Err("expected a secret's name".to_owned()),
        "basic-auth" => value.clone_into(&mut route.basic_auth),
        "forward-auth" => {
            let expected = "expected SERVICE:PORT[/PATH], e.g. auth:9091/verify";
            let value = value.strip_prefix("http://").unwrap_or(value);
            let (target, path) = value.split_at(value.find('/').unwrap_or(value.len()));
            let (service, port) = target.split_once(':').ok_or(expected)?;
            let auth = route.forward_auth.get_or_insert_default();
            auth.port = port.parse().map_err(|_| expected)?;
            (auth.service, auth.path) = (service.to_owned(), path.to_owned());
        }
        "forward-auth-header" => {
            let auth = route.forward_auth.get_or_insert_default();
            auth.headers.push(value.to_owned());
        }
        "allow" => route.allow.push(value.to_owned()),
        "header" => {
            let unquoted = value.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
            let header = unquoted.unwrap_or(value).split_once(':');
            let (name, value) = header.ok_or("expected NAME: VALUE")?;
            let headers = &mut route.response_headers;
            if headers
                .insert(name.to_owned(), value.trim().to_owned())
                .is_some()
            {
                return Err("this header is given twice".to_owned());
            }
        }
        "strip-prefix" => route.strip_prefix = switch()?,
        "allow-preflight" => route.allow_preflight = switch()?,
        "affinity" => route.affinity = switch()?,
        "timeout" => {
            let span = parse_duration(value).ok().and_then(|it| it.try_into().ok());
            route.timeout = Some(span.ok_or("expected a duration, e.g. 30s")?);
        }
        _ => {
            return Err("valid fields are host, path, port, tls-secret, max-body, redirect, basic-auth, forward-auth, forward-auth-header, allow, allow-preflight, header, strip-prefix, affinity and timeout".to_owned());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_give_the_same_route() {
        let short = route("https://Shop.example/api/:8080").unwrap();
        assert_eq!(short.to_string(), "https://shop.example/api->8080");
        assert_eq!(route("host=shop.example,path=/api,port=8080"), Ok(short));
        let long = route("host=a.example,port=1,tls-secret=pem,max-body=1k").unwrap();
        assert_eq!((long.tls_secret.as_str(), long.max_body), ("pem", 1024));
    }

    #[test]
    fn an_invalid_route_is_rejected_with_its_cause() {
        for (text, cause) in [
            ("shop.example", "HOST[/PATH]:PORT"),
            ("https://shop.example", "HOST[/PATH]:PORT"),
            ("shop.example:70000", "1 to 65535"),
            ("a.example:8080:80", "one port"),
            ("*.example:80", "wildcards"),
            ("host=a.example", "needs a port"),
            ("host=a.example/b,port=80", "path=/PATH"),
            ("host=a.example,port=80,path=api", "path prefix"),
            ("host=a.example,port=80,tls=x", "valid fields"),
            ("a.example:80,basic-auth=", "secret's name"),
            ("a.example:80,allow=", "invalid address"),
            ("a.example:80,forward-auth=auth", "SERVICE:PORT"),
            ("a.example:80,forward-auth-header=User", "SERVICE:PORT"),
            ("a.example:80,header=A", "NAME: VALUE"),
            ("a.example:80,header=A: b, c", "quote its whole field"),
            ("a.example:80,header=\"A: b,affinity", "header name"),
            ("a.example:80,header=A: b,header=A: c", "twice"),
            ("a.example:80,affinity=maybe", "true"),
            ("a.example:80,timeout=5", "duration"),
            ("a.example:80,redirect=b.example", "remove its port"),
            ("a.example,redirect=", "HOST[/PATH]"),
            ("a.example,redirect=http://b.example", "invalid redirect"),
        ] {
            assert!(route(text).unwrap_err().contains(cause), "{text}");
        }
    }

    #[test]
    fn options_follow_either_form() {
        let options = r#"allow=10.0.0.0/8,allow=::1,basic-auth=users,forward-auth-header=User,forward-auth=sso:90/v?a=b,strip-prefix,affinity=true,timeout=90s,header=Server:,header="A: b","header=C: d, e=1""#;
        let short = route(&format!("*.a.example/api:80,{options}")).unwrap();
        assert_eq!(
            short.option_phrases(),
            [
                "only from 10.0.0.0/8, ::1",
                "for users in secret users",
                "authenticated by sso:90/v?a=b",
                "passing User",
                "without its prefix",
                "with affinity",
                "with timeout 90s",
                "with header \"A: b\"",
                "with header \"C: d, e=1\"",
                "without header Server",
            ]
        );
        let long = format!("{options},host=*.a.example,path=/api,port=80");
        assert_eq!(route(&long), Ok(short));
    }

    #[test]
    fn a_redirect_has_no_port_and_a_normalized_target() {
        let parsed = route("host=www.a.example,redirect=https://A.example/new/").unwrap();
        assert_eq!((parsed.port, &*parsed.redirect), (0, "a.example/new"));
        assert_eq!(route("www.a.example,redirect=a.example/new"), Ok(parsed));
    }
}
