//! The certificates that the CA has issued, and the checks of what the cluster does with them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use swarm_store::State;

use crate::units::{HostId, SECOND};
use crate::{check, scenario, world};

/// Lifetime of a certificate while faults are injected, so that renewals meet them.
const SHORT: Duration = Duration::from_secs(12);
/// Lifetime of a later certificate.
const LONG: Duration = Duration::from_secs(90 * 24 * 3600);

struct Issued {
    chain: String,
    at: u64,
    lifetime: Duration,
}

#[derive(Default)]
struct Ledger {
    /// The certificates of each host name, oldest first.
    issued: BTreeMap<String, Vec<Issued>>,
    /// The newest certificate that each process (host and boot) has served for each host name.
    served: BTreeMap<(HostId, u64, String), Option<usize>>,
    /// The hosts' clocks may have been wrong until this time.
    skewed_until: u64,
}

thread_local! {
    static LEDGER: RefCell<Ledger> = RefCell::default();
}

/// Returns the number of issued certificates.
pub fn count() -> usize {
    LEDGER.with_borrow(|ledger| ledger.issued.values().map(Vec::len).sum())
}

/// Returns the lifetime of a certificate that is issued now.
pub fn lifetime() -> Duration {
    if scenario::healing() { LONG } else { SHORT }
}

/// Records that a clock is wrong for `nanos`, which can advance or delay the renewal of a
/// short-lived certificate.
pub fn skewed(nanos: u64) {
    LEDGER.with_borrow_mut(|it| it.skewed_until = it.skewed_until.max(world::now() + nanos));
}

/// Whether a wrong clock may have made the leader sleep through the renewal for `host`.
pub fn may_be_overdue(host: &str) -> bool {
    LEDGER.with_borrow(|ledger| {
        let last = ledger.issued.get(host).and_then(|all| all.last());
        last.is_some_and(|last| last.lifetime == SHORT && last.at <= ledger.skewed_until)
    })
}

/// Records a certificate. Its predecessor must have been stored, and be due for renewal.
pub fn issued(host: &str, chain: &str) -> Result<(), String> {
    let stored = check::newest().and_then(|state| state.certificate_of(host)?.issued.clone());
    LEDGER.with_borrow_mut(|ledger| {
        let all = ledger.issued.entry(host.to_owned()).or_default();
        if let Some(last) = all.last() {
            if stored.is_none_or(|stored| stored.chain_pem != last.chain) {
                return Err(format!(
                    "{host} got a second certificate; the first was never stored"
                ));
            }
            // A certificate's times have whole seconds.
            let age = Duration::from_nanos(world::now() - last.at + SECOND);
            if age < last.lifetime * 2 / 3 && last.at > ledger.skewed_until {
                return Err(format!(
                    "the certificate of {host} was renewed after {age:?}"
                ));
            }
        }
        all.push(Issued {
            chain: chain.to_owned(),
            at: world::now(),
            lifetime: lifetime(),
        });
        Ok(())
    })
}

/// Returns which of `all` a machine serves.
fn served(machine: HostId, all: &[Issued]) -> Option<usize> {
    scenario::machine_of(machine).dataplane.look(|state| {
        let held = &state.certificates.certificates;
        all.iter().rposition(|one| {
            held.iter()
                .any(|it| it.pem.starts_with(one.chain.as_bytes()))
        })
    })
}

/// Checks that a machine has neither lost a certificate nor gone back to an earlier one.
pub fn check_served(machine: HostId) -> Result<(), String> {
    let boot = world::with(|world| world.hosts[machine].boot);
    LEDGER.with_borrow_mut(|ledger| {
        for (host, all) in &ledger.issued {
            let now = served(machine, all);
            let before = ledger
                .served
                .insert((machine, boot, host.clone()), now)
                .flatten();
            if now < before {
                return Err(format!(
                    "h{machine} went from certificate {before:?} of {host} to {now:?}"
                ));
            }
        }
        Ok(())
    })
}

/// Describes a route whose long-lived certificate is not served by every machine.
pub fn unsettled(state: &State) -> Option<String> {
    LEDGER.with_borrow(|ledger| {
        state.routes().find_map(|(_, route)| {
            let host = &route.host;
            let all = ledger.issued.get(host).map_or(&[][..], Vec::as_slice);
            if all.last().is_none_or(|last| last.lifetime != LONG) {
                let failure = state.certificate_of(host).map(|it| &it.failure);
                return Some(format!("{host} has no lasting certificate: {failure:?}"));
            }
            let mut machines = 0..scenario::machines() as HostId;
            let late = machines.find(|it| served(*it, all) != Some(all.len() - 1))?;
            Some(format!("h{late} lacks the newest certificate of {host}"))
        })
    })
}
