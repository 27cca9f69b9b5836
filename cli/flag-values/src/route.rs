//! Parses `--route`.

use swarm_proto::v1::Route;

use super::csv;
use super::units::parse_size;

/// Parses "shop.example/api:8080", or "host=shop.example,path=/api,port=8080,tls-secret=pem,
/// max-body=10m".
pub fn route(text: &str) -> Result<Route, String> {
    let route = match text.contains('=') {
        true => long(text)?,
        false => {
            let split = text.rsplit_once(':');
            let split = split.and_then(|(address, port)| Some((address, port.parse().ok()?)));
            let (address, port) = split.ok_or_else(|| {
                format!("invalid route {text:?}: expected HOST[/PATH]:PORT with the port that the tasks listen on, e.g. shop.example.com:80")
            })?;
            Route {
                port,
                ..Route::at(address)
            }
        }
    };
    route.validate().map(|()| route)
}

fn long(text: &str) -> Result<Route, String> {
    let mut route = Route::default();
    for field in &csv::fields(text)? {
        let invalid = |rule: &str| format!("invalid field {field:?} in {text:?}: {rule}");
        let (key, value) = (field.split_once('=')).ok_or_else(|| invalid("expected key=value"))?;
        match key {
            "host" if value.contains('/') => return Err(invalid("give the path as path=/PATH")),
            "host" => route.host = Route::at(value).host,
            "path" => value.trim_end_matches('/').clone_into(&mut route.path),
            "port" => route.port = value.parse().map_err(|_| invalid("expected a number"))?,
            "tls-secret" => value.clone_into(&mut route.tls_secret),
            "max-body" => {
                let size = parse_size(value).ok().and_then(|it| it.try_into().ok());
                route.max_body = size.ok_or_else(|| invalid("expected a size, e.g. 10m"))?;
            }
            _ => {
                return Err(invalid(
                    "valid fields are host, path, port, tls-secret and max-body",
                ));
            }
        }
    }
    Ok(route)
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
        ] {
            assert!(route(text).unwrap_err().contains(cause), "{text}");
        }
    }
}
