//! Tests of `answer.rs`.

use proptest::prelude::*;

use super::super::wire::{NetworkRecords, ServiceRecord, SlotNames, Subnet, TaskRecord};
use super::*;

fn addr(last: u8) -> IpAddr {
    [10, 0, 1, last].into()
}

fn subnet(text: &str) -> Subnet {
    text.parse::<ipnet::IpNet>().unwrap().into()
}

fn network(vip: Option<IpAddr>) -> Table {
    let task = |n: u8, ready| TaskRecord {
        id: format!("task{n}"),
        service: "s1".into(),
        slot: n.to_string(),
        addr: addr(10 + n),
        aliases: vec![],
        hostnames: vec![],
        ready,
    };
    Table::build(&NetworkRecords {
        id: "n1".into(),
        name: "back".into(),
        subnets: vec![],
        services: vec![ServiceRecord {
            id: "s1".into(),
            names: vec!["Web".into(), "www".into()],
            vip,
            slots: None,
        }],
        tasks: vec![task(1, true), task(2, true), task(3, false)],
    })
}

fn sandbox() -> SandboxDns {
    SandboxDns {
        id: "t".into(),
        netns: "/x".into(),
        networks: vec!["n1".into()],
        own: vec!["box".into()],
        aliases: vec!["box.example".into()],
        subnets: vec![subnet("172.18.0.0/16")],
        links: vec![("Database".into(), "web".into())],
        addrs: vec![addr(50)],
        external: true,
        nameservers: vec![],
        search: vec![],
    }
}

fn question(name: &str, kind: RecordType) -> Vec<u8> {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    query.to_vec().unwrap()
}

fn ask(table: &Table, name: &str) -> Option<Vec<IpAddr>> {
    ask_for(RecordType::A, table, name)
}

fn ask_for(kind: RecordType, table: &Table, name: &str) -> Option<Vec<IpAddr>> {
    match decide(&question(name, kind), &sandbox(), [table], 0) {
        Outcome::Answer(answer) => {
            let records = answer.answers.iter();
            Some(records.filter_map(|record| record.data.ip_addr()).collect())
        }
        _ => None,
    }
}

#[test]
fn all_names_of_a_service_resolve_to_its_vip() {
    let table = network(Some(addr(2)));
    for name in ["web", "WEB.", "www", "web.back", "www.back."] {
        assert_eq!(ask(&table, name), Some(vec![addr(2)]), "{name}");
    }
}

#[test]
fn a_link_alias_resolves_to_its_target() {
    let table = network(Some(addr(2)));
    assert_eq!(ask(&table, "database"), Some(vec![addr(2)]));
    assert_eq!(
        outcome(RecordType::A, &Table::default(), "database"),
        "NXDomain"
    );
}

#[test]
fn a_service_without_a_vip_resolves_to_its_ready_tasks() {
    let table = network(None);
    assert_eq!(ask(&table, "web"), Some(vec![addr(11), addr(12)]));
}

#[test]
fn the_tasks_prefix_resolves_to_the_ready_tasks() {
    let table = network(Some(addr(2)));
    for name in ["tasks.web", "tasks.www.back."] {
        assert_eq!(ask(&table, name), Some(vec![addr(11), addr(12)]), "{name}");
    }
}

#[test]
fn one_task_has_a_name_even_before_it_is_ready() {
    let table = network(Some(addr(2)));
    assert_eq!(ask(&table, "web.3.task3"), Some(vec![addr(13)]));
    // Its default host name, too.
    assert_eq!(ask(&table, "task3"), Some(vec![addr(13)]));
    assert_eq!(ask(&table, "web.1.task1.back"), Some(vec![addr(11)]));
}

#[test]
fn a_known_name_without_the_record_type_gets_an_empty_response() {
    let table = network(Some(addr(2)));
    let outcome = decide(&question("web", RecordType::AAAA), &sandbox(), [&table], 0);
    let Outcome::Answer(answer) = outcome else {
        panic!("{outcome:?}");
    };
    assert_eq!(answer.metadata.response_code, ResponseCode::NoError);
    assert!(answer.answers.is_empty());
}

#[test]
fn names_resolve_to_a_and_aaaa_records() {
    let six = |last: u8| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, u16::from(last)]);
    let tasks = [addr(11), six(11)].map(|addr| TaskRecord {
        id: "t".into(),
        service: "s1".into(),
        slot: "1".into(),
        addr,
        aliases: vec![],
        hostnames: vec![],
        ready: true,
    });
    let table = Table::build(&NetworkRecords {
        id: "n1".into(),
        name: "back".into(),
        subnets: vec![],
        services: vec![ServiceRecord {
            id: "s1".into(),
            names: vec!["web".into()],
            vip: Some(six(2)),
            slots: None,
        }],
        tasks: tasks.into(),
    });
    for (kind, name, expected) in [
        (RecordType::AAAA, "web", vec![six(2)]),
        (RecordType::A, "web", vec![]),
        (RecordType::AAAA, "tasks.web", vec![six(11)]),
        (RecordType::A, "tasks.web", vec![addr(11)]),
        (RecordType::ANY, "tasks.web", vec![addr(11), six(11)]),
    ] {
        assert_eq!(ask_for(kind, &table, name), Some(expected), "{kind} {name}");
    }
}

#[test]
fn unknown_names_are_forwarded() {
    let table = network(None);
    for name in ["example.com", "webx", "1.1.0.10.in-addr.arpa"] {
        assert_eq!(ask(&table, name), None, "{name}");
    }
}

#[test]
fn reverse_lookups_return_ptr_records() {
    let table = network(Some(addr(2)));
    for (addr, name) in [
        ("2.1.0.10.in-addr.arpa.", "web.back."),
        ("11.1.0.10.in-addr.arpa.", "web.1.task1.back."),
        ("50.1.0.10.in-addr.arpa.", "box."),
    ] {
        let outcome = decide(&question(addr, RecordType::PTR), &sandbox(), [&table], 0);
        let Outcome::Answer(answer) = outcome else {
            panic!("{outcome:?}");
        };
        let RData::PTR(PTR(found)) = &answer.answers[0].data else {
            panic!("{answer:?}");
        };
        assert_eq!(found.to_ascii().to_lowercase(), name);
    }
}

#[test]
fn a_reverse_lookup_of_the_server_is_not_forwarded() {
    let name = "11.0.0.127.in-addr.arpa.";
    assert_eq!(ask_for(RecordType::PTR, &network(None), name), Some(vec![]));
}

#[test]
fn a_standalone_container_has_forward_and_reverse_records() {
    let table = Table::build(&NetworkRecords {
        id: "n1".into(),
        name: "mynet".into(),
        subnets: vec![],
        services: vec![],
        tasks: vec![TaskRecord {
            id: "c1".into(),
            service: String::new(),
            slot: String::new(),
            addr: addr(7),
            aliases: vec!["db".into(), "0123456789ab".into(), "store".into()],
            hostnames: vec![],
            ready: true,
        }],
    });
    for name in ["db", "db.mynet", "0123456789ab", "STORE"] {
        assert_eq!(ask(&table, name), Some(vec![addr(7)]), "{name}");
    }
    assert_eq!(table.name_of(addr(7)), Some("db.mynet"));
}

#[test]
fn answers_rotate_round_robin() {
    let table = network(None);
    let first = |turn| match decide(&question("web", RecordType::A), &sandbox(), [&table], turn) {
        Outcome::Answer(answer) => answer.answers[0].data.clone(),
        other => panic!("{other:?}"),
    };
    assert_ne!(first(0), first(1));
}

#[test]
fn an_oversized_udp_response_is_truncated_and_flagged() {
    let tasks = (0..200)
        .map(|n| TaskRecord {
            id: format!("t{n}"),
            service: "s1".into(),
            slot: n.to_string(),
            addr: addr(n),
            aliases: vec![],
            hostnames: vec![],
            ready: true,
        })
        .collect();
    let table = Table::build(&NetworkRecords {
        id: "n".into(),
        name: "back".into(),
        subnets: vec![],
        services: vec![ServiceRecord {
            id: "s1".into(),
            names: vec!["web".into()],
            vip: None,
            slots: None,
        }],
        tasks,
    });
    let outcome = decide(&question("web", RecordType::A), &sandbox(), [&table], 0);
    let Outcome::Answer(answer) = outcome else {
        panic!("{outcome:?}");
    };
    let cut = encode(answer.clone(), Some(512)).unwrap();
    assert!(cut.len() <= 512);
    let cut = Message::from_vec(&cut).unwrap();
    assert!(cut.metadata.truncation && cut.answers.len() > 20);
    let whole = Message::from_vec(&encode(answer, None).unwrap()).unwrap();
    assert!(!whole.metadata.truncation);
    assert_eq!(whole.answers.len(), 200);
}

/// Returns a network with the service "web" (alias "shop.example"), and tasks of it with the given
/// hostname and readiness. Their addresses end in 11, 12 and so on.
fn with_hostnames(tasks: &[(&str, bool)]) -> Table {
    let tasks = tasks
        .iter()
        .zip(11..)
        .map(|((hostname, ready), n)| TaskRecord {
            id: format!("task{n}"),
            service: "s1".into(),
            slot: n.to_string(),
            addr: addr(n),
            aliases: vec![],
            hostnames: vec![(*hostname).to_owned()],
            ready: *ready,
        });
    Table::build(&NetworkRecords {
        id: "n2".into(),
        name: "front".into(),
        subnets: vec![subnet("10.0.1.0/24"), subnet("fd00::/64")],
        services: vec![ServiceRecord {
            id: "s1".into(),
            names: vec!["web".into(), "shop.example".into()],
            vip: Some(addr(3)),
            slots: None,
        }],
        tasks: tasks.collect(),
    })
}

fn outcome(kind: RecordType, table: &Table, name: &str) -> String {
    match decide(&question(name, kind), &sandbox(), [table], 0) {
        Outcome::Answer(answer) | Outcome::Vacant(answer) => {
            format!("{:?}", answer.metadata.response_code)
        }
        Outcome::Forward { name_exists, .. } => format!("forward, exists: {name_exists}"),
        Outcome::Ignore => "ignore".to_owned(),
    }
}

#[test]
fn a_hostname_resolves_before_its_task_is_ready() {
    let table = with_hostnames(&[("Rmq1", false), ("mail.Example.com.", false), (".", true)]);
    for name in ["rmq1", "RMQ1.", "rmq1.front"] {
        assert_eq!(ask(&table, name), Some(vec![addr(11)]), "{name}");
    }
    for name in ["mail.example.com", "mail.example.com.front", "mail"] {
        assert_eq!(ask(&table, name), Some(vec![addr(12)]), "{name}");
    }
    assert_eq!(ask(&table, "."), None);
}

#[test]
fn a_shared_hostname_resolves_to_the_ready_tasks() {
    let table = with_hostnames(&[("db", true), ("DB", true), ("db", false), ("db.x", true)]);
    assert_eq!(ask(&table, "db"), Some(vec![addr(11), addr(12)]));
}

#[test]
fn a_hostname_never_changes_another_name() {
    let names = [
        "web",
        "tasks.web",
        "web.front",
        "shop.example",
        "task11",
        "www",
    ];
    let table = with_hostnames(&names.map(|name| (name, false)));
    for name in ["web", "web.front", "shop.example"] {
        assert_eq!(ask(&table, name), Some(vec![addr(3)]), "{name}");
    }
    assert_eq!(ask(&table, "tasks.web"), Some(vec![]));
    assert_eq!(ask(&table, "task11"), Some(vec![addr(11)]));
    // Nor a name on a network that comes later in the lookup order.
    let later = network(Some(addr(2)));
    let entry = look_up("www", &sandbox(), &[&table, &later]).unwrap();
    assert_eq!(entry.addrs, [addr(2)].into());
}

#[test]
fn the_names_after_a_containers_short_id_are_its_hostnames() {
    let names = ["app", "www", "0123456789ab", "db", "db.example"].map(str::to_owned);
    let (aliases, hostnames) = TaskRecord::split_names(&names);
    assert_eq!((&aliases[..], &hostnames[..]), names.split_at(3));
    assert!(TaskRecord::split_names(&names[..2]).1.is_empty());
}

#[test]
fn a_dotted_alias_hides_only_records_that_lead_to_addresses() {
    use RecordType::{A, AAAA, ANY, CAA, CNAME, HTTPS, MX, SOA, SVCB, TXT};
    let table = with_hostnames(&[("mail.example", true)]);
    for name in ["shop.example", "mail.example", "box.example"] {
        for kind in [MX, TXT, SOA, CAA] {
            assert_eq!(outcome(kind, &table, name), "forward, exists: true");
        }
        for kind in [A, AAAA, ANY, CNAME, HTTPS, SVCB] {
            assert_eq!(outcome(kind, &table, name), "NoError", "{kind} {name}");
        }
    }
}

#[test]
fn queries_for_the_clusters_own_names_are_never_forwarded() {
    let table = with_hostnames(&[("mail.example", true)]);
    let names = "web tasks.web web.front web.11.task11 tasks.shop.example shop.example.front mail";
    for name in names.split(' ') {
        for kind in [RecordType::MX, RecordType::PTR] {
            assert_eq!(ask_for(kind, &table, name), Some(vec![]), "{kind} {name}");
        }
    }
}

#[test]
fn a_free_address_in_the_clusters_subnets_gets_nxdomain() {
    let table = with_hostnames(&[]);
    for (addr, expected) in [
        ("10.0.1.3", "NoError"),
        ("10.0.1.255", "NXDomain"),
        ("172.18.0.1", "NXDomain"),
        ("fd00::9", "NXDomain"),
        ("10.0.2.0", "forward, exists: false"),
        ("fd01::9", "forward, exists: false"),
    ] {
        let name = Name::from(addr.parse::<IpAddr>().unwrap()).to_ascii();
        assert_eq!(outcome(RecordType::PTR, &table, &name), expected, "{addr}");
    }
}

/// Returns a network whose service "db" has these slots, and a task only for "member1".
fn with_slots(pattern: &str, last_slot: u64) -> Table {
    Table::build(&NetworkRecords {
        name: "back".into(),
        services: vec![ServiceRecord {
            id: "s1".into(),
            names: vec!["db".into(), "store".into()],
            vip: None,
            slots: Some(SlotNames {
                pattern: pattern.into(),
                last_slot,
            }),
        }],
        tasks: vec![TaskRecord {
            id: "task1".into(),
            service: "s1".into(),
            slot: "1".into(),
            addr: addr(11),
            aliases: vec![],
            hostnames: vec!["member1".into()],
            ready: false,
        }],
        ..NetworkRecords::default()
    })
}

#[test]
fn a_name_without_a_task_is_not_forwarded() {
    use RecordType::{A, AAAA, ANY, MX, SRV};
    let table = with_slots("Member*", 12);
    assert_eq!(ask(&table, "member1"), Some(vec![addr(11)]));
    let ended = format!("db.2.{}", swarm_proto::id::random_id());
    let qualified = format!("{ended}.back");
    for kind in [A, AAAA, ANY, MX, SRV] {
        for name in ["member2", "MEMBER12.", "member3.back", &ended, &qualified] {
            assert_eq!(outcome(kind, &table, name), "NXDomain", "{kind} {name}");
        }
        for name in ["db", "store", "tasks.db", "db.back", "tasks.store.back"] {
            assert_eq!(ask_for(kind, &table, name), Some(vec![]), "{kind} {name}");
        }
    }
}

#[test]
fn names_that_only_resemble_those_of_slots_are_forwarded() {
    let table = with_slots("member*", 12);
    let names = "member member0 member13 member02 member2x member2.example member2back \
                 member99999999999999999999999 db.2.example other.back .";
    for name in names.split(' ') {
        let found = outcome(RecordType::A, &table, name);
        assert_eq!(found, "forward, exists: false", "{name}");
    }
}

#[test]
fn any_hostname_of_a_slot_is_reserved_like_that_of_a_task() {
    use RecordType::{A, MX};
    const FORWARDED: &str = "forward, exists: false";
    for (pattern, kind, name, expected) in [
        ("mail", MX, "mail", "NXDomain"),
        ("n*0-*", A, "n120-12", "NXDomain"),
        ("n*0-*", A, "n120-11", FORWARDED),
        ("mq*.example.com.", A, "mq2.example.com", "NXDomain"),
        ("mq*.example.com.", MX, "mq2.example.com", FORWARDED),
        ("mq*.example.com.", MX, "mq2.example.com.back", "NXDomain"),
        ("mq*.example.com.", MX, "mq2", "NXDomain"),
        (".", A, ".", FORWARDED),
    ] {
        let found = outcome(kind, &with_slots(pattern, 12), name);
        assert_eq!(found, expected, "{pattern}: {kind} {name}");
    }
}

proptest! {
    #[test]
    fn an_arbitrary_packet_causes_no_panic(packet in proptest::collection::vec(any::<u8>(), 0..80)) {
        let table = network(None);
        let _ = udp_limit(&packet);
        if let Outcome::Answer(answer) = decide(&packet, &sandbox(), [&table], 7) {
            prop_assert!(encode(answer, Some(512)).is_some_and(|bytes| bytes.len() <= 512));
        }
    }

    #[test]
    fn a_corrupted_query_causes_no_panic(at in 0usize..40, value: u8) {
        let table = network(None);
        let mut packet = question("tasks.web.back", RecordType::A);
        let at = at % packet.len();
        packet[at] = value;
        if let Outcome::Answer(answer) = decide(&packet, &sandbox(), [&table], 3) {
            prop_assert!(encode(answer, Some(512)).is_some_and(|bytes| bytes.len() <= 512));
        }
    }
}
