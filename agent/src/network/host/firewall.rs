//! Packet rules of other programs that stand between the containers and the outside.
//!
//! A packet must pass every chain on the forwarding hook: what one of them drops, ours cannot save.
//! [`judge`] is pure: it finds the chains that drop what nobody allowed. In iptables' own `FORWARD`, which all
//! programs share, a rule that lets the gateway bridge pass is the custom; every other chain is named, not changed.

use std::collections::BTreeMap;

use super::family::Family;
use super::netlink::{as_text, attribute, attributes};
use crate::network::ingress::LINK as INGRESS;

/// `NF_INET_FORWARD`
const FORWARD: u32 = 2;
/// `NFT_CT_STATUS`
const CT_STATUS: u32 = 2;
/// `IPS_DST_NAT`
const IPS_DST_NAT: u32 = 1 << 5;
/// Chains that call chains: the kernel allows no more.
const DEPTH: usize = 16;

/// A chain of another program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// Address family: `libc::NFPROTO_IPV4`, `NFPROTO_IPV6` or `NFPROTO_INET`.
    pub family: u8,
    /// Its table.
    pub table: String,
    /// Its name.
    pub name: String,
    /// Set for those that see packets by themselves.
    pub hook: Option<u32>,
    /// What no rule decides is dropped.
    pub drops: bool,
}

/// Which way packets cross a link of ours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Way {
    /// From containers.
    Out,
    /// To containers.
    In,
}

/// What a rule does, as far as it matters here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Drops or rejects every packet that comes this far.
    Refuses,
    /// Continues with every packet in that chain.
    Calls(String),
    /// Lets every packet pass whose destination was translated, as published ports do.
    AllowsPublished,
    /// Anything else.
    Other,
}

/// A rule of another program, or of ours in its chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// Its chain.
    pub chain: String,
    /// Its number.
    pub handle: u64,
    /// What it does.
    pub effect: Effect,
    /// The links that it asks for.
    pub names: Vec<(Way, String)>,
    /// Lets everything pass that crosses that link, as [`Verdict::Allow`] asks for.
    pub allows: bool,
}

/// What to do about a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It lets our packets pass, or somebody has seen to them.
    Clear,
    /// Rules for these ways are missing; they belong before that rule, or (`None`) at the end.
    Allow(Vec<Way>, Option<u64>),
    /// Somebody has to change it.
    InTheWay,
}

/// Whether a chain sees forwarded packets of this family.
pub fn is_forwarding(chain: &Chain, family: Family) -> bool {
    chain.hook == Some(FORWARD)
        && [family.number(), libc::NFPROTO_INET as u8].contains(&chain.family)
}

/// The own chain of iptables or ip6tables, where all programs put their rules.
pub fn is_shared(chain: &Chain) -> bool {
    i32::from(chain.family) != libc::NFPROTO_INET
        && chain.table == "filter"
        && chain.name == "FORWARD"
}

/// Decides about one chain on the forwarding hook, of whose table these are all rules: do packets pass that cross `link`?
pub fn judge(chain: &Chain, rules: &[Rule], link: &str) -> Verdict {
    let mut by_chain: BTreeMap<&str, Vec<&Rule>> = BTreeMap::new();
    for rule in rules {
        by_chain.entry(&rule.chain).or_default().push(rule);
    }
    let own = by_chain.get(chain.name.as_str()).map_or(&[][..], |r| r);
    let refusal = own.iter().position(|r| refuses(r, &by_chain, DEPTH));
    if refusal.is_none() && !chain.drops {
        return Verdict::Clear;
    }
    let named = |rules: &[&Rule], way| {
        let mut names = rules.iter().flat_map(|rule| &rule.names);
        names.any(|(of, named)| (*of, named.as_str()) == (way, link))
    };
    if is_shared(chain) {
        let before = &own[..refusal.unwrap_or(own.len())];
        let ways = [Way::Out, Way::In];
        let missing: Vec<Way> = ways.into_iter().filter(|w| !named(before, *w)).collect();
        return if missing.is_empty() {
            Verdict::Clear
        } else if own.iter().any(|rule| names(rule, link)) && missing.len() == 2 {
            // Ours are there, and somebody has put a refusal before them: that is meant.
            Verdict::InTheWay
        } else {
            Verdict::Allow(missing, refusal.map(|at| own[at].handle))
        };
    }
    match sees_to(own, link, &by_chain, DEPTH) {
        Some(true) => Verdict::Clear,
        _ => Verdict::InTheWay,
    }
}

fn refuses(rule: &Rule, chains: &BTreeMap<&str, Vec<&Rule>>, depth: usize) -> bool {
    match &rule.effect {
        Effect::Refuses => true,
        Effect::Calls(chain) if depth > 0 => chains
            .get(chain.as_str())
            .is_some_and(|rules| rules.iter().any(|rule| refuses(rule, chains, depth - 1))),
        _ => false,
    }
}

/// A rule asks for that link.
pub fn names(rule: &Rule, link: &str) -> bool {
    rule.names.iter().any(|(_, named)| named == link)
}

/// What the rules say of a link before they refuse everything: true if somebody has seen to its packets.
fn sees_to(
    rules: &[&Rule],
    link: &str,
    chains: &BTreeMap<&str, Vec<&Rule>>,
    depth: usize,
) -> Option<bool> {
    rules.iter().find_map(|rule| match &rule.effect {
        _ if names(rule, link) => Some(true),
        // Only such packets take that link: who calls, and what tasks answer.
        Effect::AllowsPublished if link == INGRESS => Some(true),
        Effect::Refuses => Some(false),
        Effect::Calls(chain) if depth > 0 => {
            let called = chains.get(chain.as_str())?;
            sees_to(called, link, chains, depth - 1)
        }
        _ => None,
    })
}

/// What people read on the node, with what to do about it.
pub fn explain(chain: &Chain, link: &str) -> String {
    let family = match i32::from(chain.family) {
        libc::NFPROTO_INET => "inet",
        libc::NFPROTO_IPV6 => "ip6",
        _ => "ip",
    };
    let Chain { table, name, .. } = chain;
    let remedy = if table == "firewalld" {
        format!(
            "firewall-cmd --permanent --zone=trusted --add-interface={link} && firewall-cmd --reload"
        )
    } else {
        format!(
            "nft insert rule {family} {table} {name} iifname {link} accept; \
             nft insert rule {family} {table} {name} oifname {link} accept"
        )
    };
    format!(
        "the packet filter of this host drops what containers send and receive \
         (chain {name} of table {family} {table}); to let it pass: {remedy}"
    )
}

fn be32(data: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(data.try_into().ok()?))
}

/// A chain, as the kernel lists it.
pub(crate) fn parse_chain(payload: &[u8]) -> Option<Chain> {
    let body = payload.get(4..)?;
    let hook = attribute(body, 4).and_then(|hook| attribute(hook, 1).and_then(be32));
    Some(Chain {
        family: *payload.first()?,
        table: as_text(attribute(body, 1)?),
        name: as_text(attribute(body, 3)?),
        hook,
        drops: attribute(body, 5).and_then(be32) == Some(libc::NF_DROP as u32),
    })
}

/// A rule, as the kernel lists it.
pub(crate) fn parse_rule(payload: &[u8]) -> Option<Rule> {
    let body = payload.get(4..)?;
    let mut rule = Rule {
        chain: as_text(attribute(body, 2)?),
        handle: u64::from_be_bytes(attribute(body, 3)?.try_into().ok()?),
        effect: Effect::Other,
        names: Vec::new(),
        allows: false,
    };
    let (mut conditions, mut asked) = (0, None);
    let (mut of_status, mut translated) = (false, false);
    for (_, expression) in attributes(attribute(body, 4).unwrap_or_default()) {
        let kind = as_text(attribute(expression, 1)?);
        let data = attribute(expression, 2).unwrap_or_default();
        match kind.as_str() {
            "counter" | "log" => {}
            // iptables keeps remarks as a match.
            "match" if attribute(data, 1).map(as_text).as_deref() == Some("comment") => {}
            "meta" => {
                conditions += 1;
                asked = match attribute(data, 2).and_then(be32) {
                    Some(6) => Some(Way::Out),
                    Some(7) => Some(Way::In),
                    _ => None,
                };
            }
            "cmp" => {
                conditions += 1;
                let value = attribute(data, 3).and_then(|value| attribute(value, 1));
                rule.names.extend(asked.take().zip(value.map(as_text)));
            }
            "ct" => {
                conditions += 1;
                of_status = attribute(data, 2).and_then(be32) == Some(CT_STATUS);
            }
            "bitwise" => {
                conditions += 1;
                let mask = attribute(data, 4).and_then(|mask| attribute(mask, 1));
                translated = of_status && mask == Some(&IPS_DST_NAT.to_ne_bytes()[..]);
            }
            "immediate" => {
                let verdict = attribute(data, 2).and_then(|data| attribute(data, 2));
                let code = verdict.and_then(|verdict| attribute(verdict, 1).and_then(be32));
                let code = code.map(|code| code as i32);
                rule.allows = code == Some(libc::NF_ACCEPT);
                rule.effect = match code {
                    Some(libc::NF_DROP) => Effect::Refuses,
                    // Jump, go to.
                    Some(-3 | -4) => {
                        let chain = verdict.and_then(|verdict| attribute(verdict, 2));
                        Effect::Calls(as_text(chain.unwrap_or_default()))
                    }
                    _ => Effect::Other,
                };
            }
            "reject" => rule.effect = Effect::Refuses,
            "target" => {
                let name = attribute(data, 1).map(as_text);
                if matches!(name.as_deref(), Some("REJECT" | "DROP")) {
                    rule.effect = Effect::Refuses;
                }
            }
            _ => conditions += 1,
        }
    }
    let accepts = rule.allows;
    rule.allows &= rule.names.len() == 1 && conditions == 2;
    if accepts && translated && conditions == 3 {
        rule.effect = Effect::AllowsPublished;
    } else if conditions > 0 {
        rule.effect = Effect::Other;
    }
    Some(rule)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::BRIDGE;

    fn chain(table: &str, name: &str, drops: bool) -> Chain {
        Chain {
            family: libc::NFPROTO_IPV4 as u8,
            table: table.into(),
            name: name.into(),
            hook: Some(FORWARD),
            drops,
        }
    }

    fn rule(chain: &str, handle: u64, effect: Effect, names: Option<Way>) -> Rule {
        Rule {
            chain: chain.into(),
            handle,
            effect,
            names: Vec::from_iter(names.map(|way| (way, BRIDGE.to_owned()))),
            allows: false,
        }
    }

    fn calls(chain: &str) -> Effect {
        Effect::Calls(chain.into())
    }

    #[test]
    fn a_chain_that_accepts_is_left_alone() {
        let open = chain("filter", "FORWARD", false);
        let other = rule("FORWARD", 1, Effect::Other, None);
        assert_eq!(judge(&open, &[], BRIDGE), Verdict::Clear);
        assert_eq!(judge(&open, &[other], BRIDGE), Verdict::Clear);
    }

    #[test]
    fn iptables_chain_gets_what_is_missing_before_its_refusal() {
        let shared = chain("filter", "FORWARD", true);
        let both = vec![Way::Out, Way::In];
        assert_eq!(
            judge(&shared, &[], BRIDGE),
            Verdict::Allow(both.clone(), None)
        );
        // ufw with "reject": the refusal is in a chain that the last rule calls.
        let rules = [
            rule("FORWARD", 1, calls("before"), None),
            rule("FORWARD", 2, calls("reject"), None),
            rule("before", 3, Effect::Other, None),
            rule("reject", 4, Effect::Refuses, None),
        ];
        assert_eq!(
            judge(&shared, &rules, BRIDGE),
            Verdict::Allow(both, Some(2))
        );
        let half = [rule("FORWARD", 1, Effect::Other, Some(Way::Out))];
        assert_eq!(
            judge(&shared, &half, BRIDGE),
            Verdict::Allow(vec![Way::In], None)
        );
        let full = [
            rule("FORWARD", 1, Effect::Other, Some(Way::Out)),
            rule("FORWARD", 2, Effect::Other, Some(Way::In)),
        ];
        assert_eq!(judge(&shared, &full, BRIDGE), Verdict::Clear);
    }

    #[test]
    fn a_refusal_that_was_put_before_our_rules_is_respected_and_named() {
        let shared = chain("filter", "FORWARD", true);
        let rules = [
            rule("FORWARD", 9, Effect::Refuses, None),
            rule("FORWARD", 1, Effect::Other, Some(Way::Out)),
            rule("FORWARD", 2, Effect::Other, Some(Way::In)),
        ];
        assert_eq!(judge(&shared, &rules, BRIDGE), Verdict::InTheWay);
    }

    #[test]
    fn a_private_chain_is_named_until_somebody_lets_the_bridge_pass() {
        let own = chain("fw", "forward", true);
        assert_eq!(judge(&own, &[], BRIDGE), Verdict::InTheWay);
        let seen_to = [
            rule("forward", 1, calls("zones"), None),
            rule("zones", 2, Effect::Other, Some(Way::Out)),
        ];
        assert_eq!(judge(&own, &seen_to, BRIDGE), Verdict::Clear);
        assert!(explain(&own, BRIDGE).contains("chain forward of table ip fw"));
    }

    #[test]
    fn firewalld_is_in_the_way_until_the_bridge_is_in_a_zone() {
        let own = chain("firewalld", "filter_FORWARD", false);
        let mut rules = vec![
            rule("filter_FORWARD", 1, Effect::AllowsPublished, None),
            rule("filter_FORWARD", 2, calls("ZONES"), None),
            rule("filter_FORWARD", 3, Effect::Refuses, None),
            rule("ZONES", 4, calls("public"), None),
            rule("public", 5, Effect::Refuses, None),
        ];
        assert_eq!(judge(&own, &rules, BRIDGE), Verdict::InTheWay);
        assert_eq!(judge(&own, &rules, INGRESS), Verdict::Clear);
        // As after `firewall-cmd --zone=trusted --add-interface=swarm_gwbridge`.
        rules.insert(3, rule("ZONES", 6, Effect::Other, Some(Way::Out)));
        assert_eq!(judge(&own, &rules, BRIDGE), Verdict::Clear);
    }

    #[test]
    fn chains_that_call_each_other_end() {
        let shared = chain("filter", "FORWARD", false);
        let rules = [
            rule("FORWARD", 1, calls("a"), None),
            rule("a", 2, calls("a"), None),
        ];
        assert_eq!(judge(&shared, &rules, BRIDGE), Verdict::Clear);
    }
}
