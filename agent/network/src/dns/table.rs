//! Builds the DNS lookup tables of one network from its records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use swarm_proto::id::{docker_id, is_id};

use super::wire::{NetworkRecords, ServiceRecord, SlotNames, Subnet, TaskRecord};
use crate::naming::short;

/// The precedence of a name. A name hides the same name of a later rank, on all networks.
#[derive(Clone, Copy, Debug)]
pub enum Rank {
    /// The name or alias of a service, task or container.
    Name,
    /// A hostname that the user chose.
    Hostname,
    /// The first label of a dotted hostname.
    ShortHostname,
}

impl Rank {
    /// All ranks, in lookup order.
    pub const ALL: [Self; 3] = [Self::Name, Self::Hostname, Self::ShortHostname];
}

/// The records of one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The name's addresses.
    pub addrs: BTreeSet<IpAddr>,
    /// Whether the user chose this dotted name, which may therefore also exist outside the cluster.
    /// False for derived names, such as "tasks.web" and "web.backend".
    pub may_be_domain: bool,
}

/// A name that belongs to the cluster even while no task or container has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reserved {
    /// As in [`Entry`].
    pub may_be_domain: bool,
}

/// The lookup tables of one network. Names are lowercase and have no trailing dot.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// The network's name.
    suffix: String,
    /// The entries of each [`Rank`], by name.
    forward: [BTreeMap<String, Entry>; Rank::ALL.len()],
    reverse: BTreeMap<IpAddr, String>,
    subnets: Vec<Subnet>,
    /// The hostnames of slots, and the first labels of the dotted ones.
    slots: Vec<SlotNames>,
}

impl Table {
    /// Builds the forward and reverse records of a network.
    #[must_use]
    pub fn build(network: &NetworkRecords) -> Self {
        let mut table = Self {
            suffix: network.name.to_lowercase(),
            subnets: network.subnets.clone(),
            ..Self::default()
        };
        table.add_tasks(network);
        table.add_services(network);
        table.add_hostnames(&network.tasks);
        table.add_slots(&network.services);
        table
    }

    /// Looks up a lowercase name among those of one rank.
    pub fn get(&self, rank: Rank, name: &str) -> Option<&Entry> {
        self.forward[rank as usize].get(name)
    }

    /// Looks up a lowercase name among those that the services give to their tasks: the hostnames
    /// of slots, and "SERVICE.SLOT.ID".
    pub fn reserved(&self, name: &str) -> Option<Reserved> {
        let unqualified = name
            .strip_suffix(&self.suffix)
            .and_then(|name| name.strip_suffix('.'));
        let is_hostname = |name: &str| self.slots.iter().any(|slots| is_slot_name(slots, name));
        if self.is_task_name(name)
            || unqualified.is_some_and(|name| is_hostname(name) || self.is_task_name(name))
        {
            return Some(Reserved {
                may_be_domain: false,
            });
        }
        is_hostname(name).then(|| Reserved {
            may_be_domain: name.contains('.'),
        })
    }

    fn is_task_name(&self, name: &str) -> bool {
        let mut parts = name.rsplitn(3, '.');
        let (Some(id), Some(slot), Some(service)) = (parts.next(), parts.next(), parts.next())
        else {
            return false;
        };
        is_id(id)
            && (is_id(slot) || slot.parse::<u64>().is_ok())
            && self.get(Rank::Name, service).is_some()
    }

    /// Returns the name for a reverse lookup of `addr`.
    pub fn name_of(&self, addr: IpAddr) -> Option<&str> {
        self.reverse.get(&addr).map(String::as_str)
    }

    /// Returns the network's subnets that exist only in the cluster.
    pub fn subnets(&self) -> &[Subnet] {
        &self.subnets
    }

    fn add_services(&mut self, network: &NetworkRecords) {
        let mut ready: BTreeMap<&str, Vec<IpAddr>> = BTreeMap::new();
        for task in network.tasks.iter().filter(|task| task.ready) {
            ready.entry(&task.service).or_default().push(task.addr);
        }
        for service in &network.services {
            let tasks = ready.get(service.id.as_str());
            for name in &service.names {
                self.add_group(name, service.vip, tasks.map_or(&[], Vec::as_slice));
            }
            if let (Some(vip), Some(name)) = (service.vip, service.names.first()) {
                self.add_reverse(vip, name);
            }
        }
    }

    fn add_tasks(&mut self, network: &NetworkRecords) {
        let name_of: BTreeMap<&str, &String> = network
            .services
            .iter()
            .filter_map(|service| Some((service.id.as_str(), service.names.first()?)))
            .collect();
        let vip_of: BTreeMap<(&str, bool), IpAddr> = network
            .services
            .iter()
            .filter_map(|service| {
                Some(((service.id.as_str(), service.vip?.is_ipv6()), service.vip?))
            })
            .collect();
        for task in &network.tasks {
            let own = [task.addr];
            if let Some(service) = name_of.get(task.service.as_str()) {
                let name = format!("{service}.{}.{}", task.slot, task.id);
                self.add(Rank::Name, &name, false, &own);
                self.add_reverse(task.addr, &name);
                // Either is the container's default hostname.
                self.add(Rank::Name, short(&docker_id(&task.id)), false, &own);
                self.add(Rank::Name, short(&task.id), false, &own);
            } else if let Some(name) = task.aliases.first() {
                self.add_reverse(task.addr, name);
            }
            let vip = vip_of.get(&(task.service.as_str(), task.addr.is_ipv6()));
            for alias in &task.aliases {
                self.add_group(alias, vip.copied(), if task.ready { &own } else { &[] });
            }
        }
    }

    /// Adds the hostnames. Each resolves even if no task with that name is ready; otherwise it
    /// resolves to the ready ones.
    fn add_hostnames(&mut self, tasks: &[TaskRecord]) {
        let mut holders: BTreeMap<String, Vec<&TaskRecord>> = BTreeMap::new();
        for task in tasks {
            for name in &task.hostnames {
                let name = name.trim_end_matches('.').to_lowercase();
                holders.entry(name).or_default().push(task);
            }
        }
        for (name, tasks) in holders {
            let has_ready = tasks.iter().any(|task| task.ready);
            let listed = tasks.iter().filter(|task| task.ready || !has_ready);
            let addrs: Vec<IpAddr> = listed.map(|task| task.addr).collect();
            self.add(Rank::Hostname, &name, name.contains('.'), &addrs);
            if let Some((label, _)) = name.split_once('.') {
                self.add(Rank::ShortHostname, label, false, &addrs);
            }
        }
    }

    fn add_slots(&mut self, services: &[ServiceRecord]) {
        let slots = services.iter().filter_map(|service| service.slots.as_ref());
        for SlotNames { pattern, last_slot } in slots {
            let pattern = pattern.trim_end_matches('.').to_lowercase();
            let label = pattern.split_once('.').map(|(label, _)| label.to_owned());
            let patterns = label.into_iter().chain([pattern]);
            let named = patterns.filter(|pattern| !pattern.is_empty());
            self.slots.extend(named.map(|pattern| SlotNames {
                pattern,
                last_slot: *last_slot,
            }));
        }
    }

    /// Adds `name` for a virtual IP, or for `tasks` if there is none, and "tasks.NAME" for `tasks`.
    fn add_group(&mut self, name: &str, vip: Option<IpAddr>, tasks: &[IpAddr]) {
        let addrs = vip.as_ref().map_or(tasks, std::slice::from_ref);
        self.add(Rank::Name, name, name.contains('.'), addrs);
        self.add(Rank::Name, &format!("tasks.{name}"), false, tasks);
    }

    /// Adds addresses to `name`, and to `name` with the network's suffix.
    fn add(&mut self, rank: Rank, name: &str, may_be_domain: bool, addrs: &[IpAddr]) {
        let name = name.to_lowercase();
        // The root domain is nobody's name.
        if name.is_empty() {
            return;
        }
        let qualified = format!("{name}.{}", self.suffix);
        for (name, may_be_domain) in [(qualified, false), (name, may_be_domain)] {
            let entry = self.forward[rank as usize].entry(name).or_insert(Entry {
                addrs: BTreeSet::new(),
                may_be_domain,
            });
            entry.may_be_domain &= may_be_domain;
            entry.addrs.extend(addrs);
        }
    }

    fn add_reverse(&mut self, addr: IpAddr, name: &str) {
        self.reverse.insert(addr, format!("{name}.{}", self.suffix));
    }
}

/// Whether `name` is the hostname of one of the slots.
fn is_slot_name(slots: &SlotNames, name: &str) -> bool {
    let Some((prefix, _)) = slots.pattern.split_once('*') else {
        return slots.pattern == name;
    };
    let rest = name.strip_prefix(prefix).unwrap_or_default();
    // The pattern may continue with digits, so the slot's number can end after any of them.
    (1..=rest.len())
        .map_while(|length| rest.get(..length)?.parse::<u64>().ok())
        .filter(|slot| (1..=slots.last_slot).contains(slot))
        .any(|slot| slots.pattern.replace('*', &slot.to_string()) == name)
}
