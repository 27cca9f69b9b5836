//! Refuses a service in which a variable that is not set would lift a restriction, or mount
//! other data.

use super::fields::{Field, Fields};
use super::yaml::Value;

/// Reports each restricting value of the service that lacks a variable.
pub fn report(service: &Fields<'_>) {
    for key in ["user", "network_mode", "cap_drop", "security_opt", "tmpfs"] {
        if let Some(field) = service.get(key) {
            check_all(&field, &[]);
        }
    }
    for port in items(service, "ports") {
        // ":8080:80" lacks its address, but ":80" only its published port.
        check(&port, |text| {
            text.starts_with(':') && text.matches(':').count() > 1
        });
        if let Some(address) = port.node.get("host_ip") {
            let address = Field::new(port.context, address, &port.key);
            check(&address, str::is_empty);
        }
    }
    for mount in items(service, "volumes") {
        check_all(&mount, &["volume", "labels"]);
    }
}

/// Reports each value in the definition of a volume that lacks a variable, except for labels.
pub fn report_volume(volume: &Fields<'_>) {
    check_all(&volume.field, &["labels"]);
}

/// Returns the items of a list. The conversion of the key reports any other value.
fn items<'a>(service: &Fields<'a>, key: &str) -> Vec<Field<'a>> {
    let list = service
        .get(key)
        .filter(|field| matches!(field.node.value, Value::List(_)));
    list.map(|field| field.items()).unwrap_or_default()
}

/// Checks a value and its descendants, except for those at the key path `exempt`.
fn check_all(field: &Field<'_>, exempt: &[&str]) {
    match &field.node.value {
        Value::List(_) => {
            for item in field.items() {
                check_all(&item, &[]);
            }
        }
        Value::Map(_) => {
            for (key, value) in field.entries() {
                match exempt {
                    [last] if *last == key => {}
                    [first, rest @ ..] if *first == key => check_all(&value, rest),
                    _ => check_all(&value, &[]),
                }
            }
        }
        _ => check(field, |_| true),
    }
}

fn check(field: &Field<'_>, is_unsafe: impl Fn(&str) -> bool) {
    if let Some(text) = field.node.text()
        && is_unsafe(text)
        && let Some(reason) = field.context.why_incomplete(field.node.location, text)
    {
        field.problem(format!(
            "{reason}; that would lift a restriction or mount other data: set the variable, or \
             give it a default, as in ${{NAME:-VALUE}}"
        ));
    }
}
