//! The small grammars of a spec's fields.

use std::time::Duration;

use swarm_flag_values as flags;
use swarm_proto::cron::CronSchedule;
use swarm_proto::policy::Rule;
use swarm_proto::port_check::PortCheck;
use swarm_proto::v1::{JobSchedule, Route};
use swarm_proto::{capability, extra_host, signal, template};

/// Passes one text to each parser.
pub fn spec_value(data: &[u8]) {
    let text = &*String::from_utf8_lossy(data);
    if let Ok(rule) = text.parse::<Rule>() {
        assert_eq!(rule.to_string().parse(), Ok(rule));
    }
    if let Ok(route) = flags::route(text)
        && route.validate().is_ok()
    {
        assert!(Route::at(&route.address()).has_address_of(&route));
    }
    if let Ok(check) = PortCheck::http(text) {
        assert_eq!(PortCheck::from_test(&check.to_test()), Some(Ok(check)));
    }
    let schedule = JobSchedule {
        cron: text.to_owned(),
        ..JobSchedule::default()
    };
    if let Ok(schedule) = CronSchedule::parse(&schedule) {
        let now = Duration::from_secs(1_700_000_000);
        assert!(schedule.after(now).is_none_or(|next| next > now));
        assert!(schedule.last_until(now).is_none_or(|last| last <= now));
    }
    assert!(signal::parse(text).is_none_or(|number| (1..=64).contains(&number)));
    assert!(capability::parse(text).is_none_or(|name| capability::parse(name) == Some(name)));
    let _ = template::check(text);
    let _ = (extra_host::parse(text), flags::extra_host(text));
    let _ = (flags::gpus(text), flags::device(text), flags::ulimit(text));
    let _ = (flags::file_reference(text), flags::silence(text));
    let _ = flags::generic_resources(&[text.to_owned()]);
}

pub fn seeds() -> Vec<Vec<u8>> {
    [
        "web->container/db:8000-8099/udp",
        "host=a.example,path=/api,port=80,max-body=1m",
        "*/5 1-3 L * MON#2",
        "SIGRTMIN+3",
        "cap_net_admin",
        "db=[fd00::1]",
        "\"device=0,1\",capabilities=compute",
        "/dev/a:/dev/b:rw",
        "nofile=1:2",
        "source=a,target=/b,uid=1,mode=0400",
        "replace:5m",
        "gpu=2",
        "8000/healthz?a=%20",
        r#"{{.Task.Slot}} {{index .Service.Labels "a"}} {{env "B"}}"#,
    ]
    .map(Vec::from)
    .to_vec()
}
