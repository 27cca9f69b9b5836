//! Detects other programs' nftables rules that block forwarded container traffic.
//!
//! A packet must pass every chain on the forward hook, so our rules cannot override a drop in
//! another chain. [`judge`] is pure and finds the chains that drop by default. By convention,
//! programs add accept rules to the shared iptables `FORWARD` chain; any other blocking chain is
//! reported but never modified.

use std::collections::BTreeMap;

use swarm_proto::defaults::INGRESS_LINK as INGRESS;

use super::family::Family;
use super::netlink::{as_text, attribute, attributes};

/// The netfilter forward hook (`NF_INET_FORWARD`).
const FORWARD: u32 = 2;
/// The nftables key of a connection's conntrack status (`NFT_CT_STATUS`).
const CT_STATUS: u32 = 2;
/// The conntrack status bit of a DNATed connection (`IPS_DST_NAT`).
const IPS_DST_NAT: u32 = 1 << 5;
/// The kernel's maximum nesting depth of chain jumps.
const DEPTH: usize = 16;

/// An nftables chain, as listed by the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// Address family: `libc::NFPROTO_IPV4`, `NFPROTO_IPV6` or `NFPROTO_INET`.
    pub family: u8,
    /// The table's name.
    pub table: String,
    /// The chain's name.
    pub name: String,
    /// The netfilter hook of a base chain; `None` for a regular chain.
    pub hook: Option<u32>,
    /// Whether the chain's policy is drop.
    pub drops: bool,
}

/// The direction in which packets cross one of our interfaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// From containers.
    Out,
    /// To containers.
    In,
}

/// The effect of a rule, reduced to the cases that [`judge`] distinguishes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Drops or rejects every packet that reaches the rule.
    Drops,
    /// Jumps unconditionally to the named chain.
    Jumps(String),
    /// Accepts all DNATed packets, which include those for published ports.
    AllowsPublished,
    /// Any other rule.
    Other,
}

/// An nftables rule, as listed by the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The name of the rule's chain.
    pub chain: String,
    /// The kernel's handle of the rule.
    pub handle: u64,
    /// The rule's effect.
    pub effect: Effect,
    /// The interface names that the rule matches on.
    pub names: Vec<(Direction, String)>,
    /// Whether the rule accepts all packets of one interface, like the rules that we add.
    pub allows: bool,
}

/// The action needed for container traffic to pass a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No action is needed: the chain accepts our packets, or has a rule for our interface.
    Clear,
    /// Add accept rules for the listed directions, before the rule with the given nftables handle,
    /// or at the end of the chain if it is `None`.
    Allow(Vec<Direction>, Option<u64>),
    /// The chain blocks our packets, and an operator must change it.
    Blocked,
}

/// Whether a chain sees forwarded packets of this family.
pub fn is_forwarding(chain: &Chain, family: Family) -> bool {
    chain.hook == Some(FORWARD)
        && [family.number(), libc::NFPROTO_INET as u8].contains(&chain.family)
}

/// Whether this is the `FORWARD` chain of iptables or ip6tables, which all programs share.
pub fn is_shared(chain: &Chain) -> bool {
    i32::from(chain.family) != libc::NFPROTO_INET
        && chain.table == "filter"
        && chain.name == "FORWARD"
}

/// Decides whether a chain on the forward hook lets packets cross the interface `link`.
/// `rules` are all rules of the chain's table.
pub fn judge(chain: &Chain, rules: &[Rule], link: &str) -> Verdict {
    let mut by_chain: BTreeMap<&str, Vec<&Rule>> = BTreeMap::new();
    for rule in rules {
        by_chain.entry(&rule.chain).or_default().push(rule);
    }
    let own = by_chain.get(chain.name.as_str()).map_or(&[][..], |r| r);
    let first_drop = own.iter().position(|r| drops_all(r, &by_chain, DEPTH));
    if first_drop.is_none() && !chain.drops {
        return Verdict::Clear;
    }
    let named = |rules: &[&Rule], direction| {
        let mut names = rules.iter().flat_map(|rule| &rule.names);
        names.any(|(of, named)| (*of, named.as_str()) == (direction, link))
    };
    if is_shared(chain) {
        let before = &own[..first_drop.unwrap_or(own.len())];
        let directions = [Direction::Out, Direction::In];
        let missing: Vec<Direction> = directions
            .into_iter()
            .filter(|w| !named(before, *w))
            .collect();
        return if missing.is_empty() {
            Verdict::Clear
        } else if own.iter().any(|rule| names(rule, link)) && missing.len() == 2 {
            // Someone put a drop rule before our accept rules. Assume that was intentional.
            Verdict::Blocked
        } else {
            Verdict::Allow(missing, first_drop.map(|at| own[at].handle))
        };
    }
    match handles_link(own, link, &by_chain, DEPTH) {
        Some(true) => Verdict::Clear,
        _ => Verdict::Blocked,
    }
}

fn drops_all(rule: &Rule, chains: &BTreeMap<&str, Vec<&Rule>>, depth: usize) -> bool {
    match &rule.effect {
        Effect::Drops => true,
        Effect::Jumps(chain) if depth > 0 => chains
            .get(chain.as_str())
            .is_some_and(|rules| rules.iter().any(|rule| drops_all(rule, chains, depth - 1))),
        _ => false,
    }
}

/// Whether a rule matches on the interface `link`.
pub fn names(rule: &Rule, link: &str) -> bool {
    rule.names.iter().any(|(_, named)| named == link)
}

/// Returns true if a rule for the interface `link` precedes every unconditional drop, false if such
/// a drop comes first, and `None` if the chain has neither.
fn handles_link(
    rules: &[&Rule],
    link: &str,
    chains: &BTreeMap<&str, Vec<&Rule>>,
    depth: usize,
) -> Option<bool> {
    rules.iter().find_map(|rule| match &rule.effect {
        _ if names(rule, link) => Some(true),
        // The ingress interface carries only DNATed connections, so this rule covers its traffic.
        Effect::AllowsPublished if link == INGRESS => Some(true),
        Effect::Drops => Some(false),
        Effect::Jumps(chain) if depth > 0 => {
            let called = chains.get(chain.as_str())?;
            handles_link(called, link, chains, depth - 1)
        }
        _ => None,
    })
}

/// Returns the node status message for a blocking chain, including the commands that fix it.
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
        "the firewall of this host drops container traffic \
         (chain {name} of table {family} {table}); to let it pass: {remedy}"
    )
}

fn be32(data: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(data.try_into().ok()?))
}

/// Parses a chain from an nftables dump.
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

/// Parses a rule from an nftables dump.
pub(crate) fn parse_rule(payload: &[u8]) -> Option<Rule> {
    let body = payload.get(4..)?;
    let mut rule = Rule {
        chain: as_text(attribute(body, 2)?),
        handle: u64::from_be_bytes(attribute(body, 3)?.try_into().ok()?),
        effect: Effect::Other,
        names: Vec::new(),
        allows: false,
    };
    let (mut conditions, mut matched) = (0, None);
    let (mut of_status, mut translated) = (false, false);
    for (_, expression) in attributes(attribute(body, 4).unwrap_or_default()) {
        let kind = as_text(attribute(expression, 1)?);
        let data = attribute(expression, 2).unwrap_or_default();
        match kind.as_str() {
            "counter" | "log" => {}
            // Ignore iptables comments, which are encoded as match expressions.
            "match" if attribute(data, 1).map(as_text).as_deref() == Some("comment") => {}
            "meta" => {
                conditions += 1;
                matched = match attribute(data, 2).and_then(be32) {
                    Some(6) => Some(Direction::Out),
                    Some(7) => Some(Direction::In),
                    _ => None,
                };
            }
            "cmp" => {
                conditions += 1;
                let value = attribute(data, 3).and_then(|value| attribute(value, 1));
                rule.names.extend(matched.take().zip(value.map(as_text)));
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
                    Some(libc::NF_DROP) => Effect::Drops,
                    // The verdict codes `NFT_JUMP` and `NFT_GOTO`.
                    Some(-3 | -4) => {
                        let chain = verdict.and_then(|verdict| attribute(verdict, 2));
                        Effect::Jumps(as_text(chain.unwrap_or_default()))
                    }
                    _ => Effect::Other,
                };
            }
            "reject" => rule.effect = Effect::Drops,
            "target" => {
                let name = attribute(data, 1).map(as_text);
                if matches!(name.as_deref(), Some("REJECT" | "DROP")) {
                    rule.effect = Effect::Drops;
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
    use crate::BRIDGE;

    fn chain(table: &str, name: &str, drops: bool) -> Chain {
        Chain {
            family: libc::NFPROTO_IPV4 as u8,
            table: table.into(),
            name: name.into(),
            hook: Some(FORWARD),
            drops,
        }
    }

    fn rule(chain: &str, handle: u64, effect: Effect, names: Option<Direction>) -> Rule {
        Rule {
            chain: chain.into(),
            handle,
            effect,
            names: Vec::from_iter(names.map(|direction| (direction, BRIDGE.to_owned()))),
            allows: false,
        }
    }

    fn jumps(chain: &str) -> Effect {
        Effect::Jumps(chain.into())
    }

    #[test]
    fn a_chain_that_accepts_is_left_alone() {
        let open = chain("filter", "FORWARD", false);
        let other = rule("FORWARD", 1, Effect::Other, None);
        assert_eq!(judge(&open, &[], BRIDGE), Verdict::Clear);
        assert_eq!(judge(&open, &[other], BRIDGE), Verdict::Clear);
    }

    #[test]
    fn missing_iptables_rules_are_inserted_before_the_first_drop() {
        let shared = chain("filter", "FORWARD", true);
        let both = vec![Direction::Out, Direction::In];
        assert_eq!(
            judge(&shared, &[], BRIDGE),
            Verdict::Allow(both.clone(), None)
        );
        // ufw with policy "reject": the last rule jumps to a chain that rejects.
        let rules = [
            rule("FORWARD", 1, jumps("before"), None),
            rule("FORWARD", 2, jumps("reject"), None),
            rule("before", 3, Effect::Other, None),
            rule("reject", 4, Effect::Drops, None),
        ];
        assert_eq!(
            judge(&shared, &rules, BRIDGE),
            Verdict::Allow(both, Some(2))
        );
        let half = [rule("FORWARD", 1, Effect::Other, Some(Direction::Out))];
        assert_eq!(
            judge(&shared, &half, BRIDGE),
            Verdict::Allow(vec![Direction::In], None)
        );
        let full = [
            rule("FORWARD", 1, Effect::Other, Some(Direction::Out)),
            rule("FORWARD", 2, Effect::Other, Some(Direction::In)),
        ];
        assert_eq!(judge(&shared, &full, BRIDGE), Verdict::Clear);
    }

    #[test]
    fn a_drop_inserted_before_our_rules_is_kept_and_reported() {
        let shared = chain("filter", "FORWARD", true);
        let rules = [
            rule("FORWARD", 9, Effect::Drops, None),
            rule("FORWARD", 1, Effect::Other, Some(Direction::Out)),
            rule("FORWARD", 2, Effect::Other, Some(Direction::In)),
        ];
        assert_eq!(judge(&shared, &rules, BRIDGE), Verdict::Blocked);
    }

    #[test]
    fn a_private_chain_is_reported_until_it_accepts_the_bridge() {
        let own = chain("fw", "forward", true);
        assert_eq!(judge(&own, &[], BRIDGE), Verdict::Blocked);
        let handled = [
            rule("forward", 1, jumps("zones"), None),
            rule("zones", 2, Effect::Other, Some(Direction::Out)),
        ];
        assert_eq!(judge(&own, &handled, BRIDGE), Verdict::Clear);
        assert!(explain(&own, BRIDGE).contains("chain forward of table ip fw"));
    }

    #[test]
    fn firewalld_blocks_until_the_bridge_is_in_a_zone() {
        let own = chain("firewalld", "filter_FORWARD", false);
        let mut rules = vec![
            rule("filter_FORWARD", 1, Effect::AllowsPublished, None),
            rule("filter_FORWARD", 2, jumps("ZONES"), None),
            rule("filter_FORWARD", 3, Effect::Drops, None),
            rule("ZONES", 4, jumps("public"), None),
            rule("public", 5, Effect::Drops, None),
        ];
        assert_eq!(judge(&own, &rules, BRIDGE), Verdict::Blocked);
        assert_eq!(judge(&own, &rules, INGRESS), Verdict::Clear);
        // As after `firewall-cmd --zone=trusted --add-interface=swarm_gwbridge`.
        rules.insert(3, rule("ZONES", 6, Effect::Other, Some(Direction::Out)));
        assert_eq!(judge(&own, &rules, BRIDGE), Verdict::Clear);
    }

    #[test]
    fn cyclic_chain_jumps_terminate() {
        let shared = chain("filter", "FORWARD", false);
        let rules = [
            rule("FORWARD", 1, jumps("a"), None),
            rule("a", 2, jumps("a"), None),
        ];
        assert_eq!(judge(&shared, &rules, BRIDGE), Verdict::Clear);
    }
}
