//! Compares a caller's machine with the one on which its node last registered. Pure.

use swarm_proto::id::is_id;
use swarm_proto::v1::{Node, NodeMachine};
use tonic::Status;

/// A machine that presents a node's certificate.
pub(crate) struct Claimant<'a> {
    /// `None` for an older agent.
    pub(super) machine: Option<&'a NodeMachine>,
    /// The IP address that it connects from.
    pub(super) addr: String,
    data_path_addr: &'a str,
}

/// The evidence that a claimant is not the node's last machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Suspicion {
    /// It has reconnected, or its swarmd has restarted.
    None,
    /// It is probably the same machine, after a reboot or with a new address.
    Slight,
    /// It has a moved disk, a copy, or a new address after a reboot.
    Strong,
}

impl<'a> Claimant<'a> {
    /// Validates what a machine says about itself.
    pub(crate) fn new(
        machine: Option<&'a NodeMachine>,
        addr: String,
        data_path_addr: &'a str,
    ) -> Result<Self, Status> {
        let max = NodeMachine::EARLIER_BOOTS_MAX;
        if machine.is_some_and(|it| !is_id(&it.boot_id) || it.earlier_boots.len() > max) {
            return Err(Status::invalid_argument(format!(
                "invalid description of the machine: expected a boot ID and at most {max} earlier ones"
            )));
        }
        Ok(Self {
            machine,
            addr,
            data_path_addr,
        })
    }

    fn has_other_data_path(&self, node: &Node) -> bool {
        node.description
            .iter()
            .any(|known| differs(&known.data_path_addr, self.data_path_addr))
    }

    fn is_elsewhere(&self, node: &Node) -> bool {
        self.has_other_data_path(node)
            || node
                .status
                .iter()
                .any(|seen| differs(&seen.addr, &self.addr))
    }

    /// Returns the node's last machine, if that is elsewhere and never used this data directory.
    fn diverges_from<'n>(&self, node: &'n Node) -> Option<&'n NodeMachine> {
        let (own, last) = self.machine.zip(node.machine())?;
        let continues = own.boot_id == last.boot_id || own.earlier_boots.contains(&last.boot_id);
        (!continues && self.is_elsewhere(node)).then_some(last)
    }

    pub(super) fn suspicion(&self, node: &Node) -> Suspicion {
        let relocated = self.machine.is_some_and(|own| own.relocated);
        match self.machine.zip(node.machine()) {
            // A copy of a machine's memory has its boot ID too.
            Some((own, last)) if own.boot_id == last.boot_id => {
                if self.is_elsewhere(node) {
                    Suspicion::Slight
                } else {
                    Suspicion::None
                }
            }
            Some(_) if relocated || self.is_elsewhere(node) => Suspicion::Strong,
            // Behind a NAT, two machines can appear with the same addresses.
            Some(_) => Suspicion::Slight,
            None if !self.is_elsewhere(node) => Suspicion::None,
            None if relocated => Suspicion::Strong,
            None => Suspicion::Slight,
        }
    }

    /// Returns `node` with this refused machine recorded, if it has run and is not recorded yet.
    pub(super) fn mark_diverged(&self, node: &Node) -> Option<Node> {
        let own = self.machine.filter(|own| !own.relocated)?;
        let mut marked = node.clone();
        let record = marked.description.as_mut()?.machine.as_mut()?;
        if own.boot_id == record.diverged_boot || own.earlier_boots.contains(&record.diverged_boot)
        {
            return None;
        }
        record.diverged_boot.clone_from(&own.boot_id);
        record.diverged_addr.clone_from(&self.addr);
        Some(marked)
    }

    /// Returns what to store about this machine once it runs `node`.
    pub(crate) fn to_record(&self, node: &Node) -> Option<NodeMachine> {
        let mut record = node.machine().cloned().unwrap_or_default();
        record.boot_id.clone_from(&self.machine?.boot_id);
        if let Some(last) = self.diverges_from(node) {
            record.diverged_boot.clone_from(&last.boot_id);
            node.machine_addr().clone_into(&mut record.diverged_addr);
        }
        Some(record)
    }
}

fn differs(known: &str, new: &str) -> bool {
    !known.is_empty() && !new.is_empty() && known != new
}

/// Detects that another machine has registered as a session's node, with any manager.
#[derive(Debug, Default)]
pub(crate) struct Tenure {
    own: Option<String>,
    /// The boot that is recorded until this session's description is committed.
    predecessor: Option<String>,
}

impl Tenure {
    pub(crate) fn new(node: &Node, claimant: &Claimant<'_>) -> Self {
        Self {
            own: claimant.machine.map(|own| own.boot_id.clone()),
            predecessor: node.machine().map(|last| last.boot_id.clone()),
        }
    }

    pub(crate) fn is_over(&mut self, node: &Node) -> bool {
        let recorded = node.machine().map(|last| &last.boot_id);
        if recorded == self.own.as_ref() {
            self.predecessor = None;
            return false;
        }
        recorded.is_some() && recorded != self.predecessor.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use swarm_proto::v1::{NodeDescription, NodeStatus};

    use super::*;

    const HERE: &str = "10.0.0.1";
    const THERE: &str = "10.0.0.2";

    /// Builds a machine from its boots, one letter each, oldest first.
    fn machine(boots: &str, relocated: bool) -> Option<NodeMachine> {
        let mut earlier_boots: Vec<String> = boots.chars().map(String::from).collect();
        Some(NodeMachine {
            boot_id: earlier_boots.pop()?,
            earlier_boots,
            relocated,
            ..NodeMachine::default()
        })
    }

    fn node(boot: &str) -> Node {
        Node {
            status: Some(NodeStatus {
                addr: HERE.into(),
                ..NodeStatus::default()
            }),
            description: Some(NodeDescription {
                data_path_addr: HERE.into(),
                machine: machine(boot, false),
                ..NodeDescription::default()
            }),
            ..Node::default()
        }
    }

    fn at<'a>(addr: &'a str, machine: Option<&'a NodeMachine>) -> Claimant<'a> {
        Claimant {
            machine,
            addr: addr.into(),
            data_path_addr: addr,
        }
    }

    #[test]
    fn only_a_machine_that_may_be_another_waits_and_only_a_fork_is_recorded() {
        use Suspicion::{None, Slight, Strong};
        for (case, recorded, boots, relocated, addr, suspicion, diverged) in [
            ("restart", "a", "a", false, HERE, None, ""),
            ("reconnect after a move", "b", "ab", true, HERE, None, ""),
            ("reboot", "a", "abc", false, HERE, Slight, ""),
            ("new lease", "a", "a", false, THERE, Slight, ""),
            ("moved disk or copy", "a", "ab", true, THERE, Strong, ""),
            (
                "copy behind the same NAT",
                "a",
                "ab",
                true,
                HERE,
                Strong,
                "",
            ),
            (
                "original after its copy",
                "b",
                "a",
                false,
                THERE,
                Strong,
                HERE,
            ),
            ("older agent", "", "", false, HERE, None, ""),
            ("older agent elsewhere", "a", "", false, THERE, Slight, ""),
            (
                "copy with older managers",
                "",
                "ab",
                true,
                THERE,
                Strong,
                "",
            ),
        ] {
            let (node, machine) = (node(recorded), machine(boots, relocated));
            let claimant = at(addr, machine.as_ref());
            assert_eq!(claimant.suspicion(&node), suspicion, "{case}");
            let record = claimant.to_record(&node).unwrap_or_default();
            assert_eq!(record.diverged_addr, diverged, "{case}");
        }
    }

    #[test]
    fn another_source_address_is_suspect_despite_the_same_data_path() {
        for (boots, suspicion) in [("a", Suspicion::Slight), ("ab", Suspicion::Strong)] {
            let own = machine(boots, false);
            let claimant = Claimant {
                data_path_addr: HERE,
                ..at(THERE, own.as_ref())
            };
            assert_eq!(claimant.suspicion(&node("a")), suspicion, "{boots}");
        }
    }

    #[test]
    fn a_refused_machine_is_recorded_once_and_only_if_it_has_run() {
        let mark = |boots: &str, relocated: bool, known: &Node| {
            let own = machine(boots, relocated);
            at(THERE, own.as_ref()).mark_diverged(known)
        };
        assert!(mark("ab", true, &node("a")).is_none());
        let marked = mark("a", false, &node("b")).unwrap();
        assert_eq!(marked.machine().unwrap().diverged_addr, THERE);
        assert!(mark("ac", false, &marked).is_none());
    }

    #[test]
    fn a_session_ends_once_another_machine_is_recorded() {
        let own = machine("ab", true);
        let mut tenure = Tenure::new(&node("a"), &at(THERE, own.as_ref()));
        let over = ["a", "c", "b", "a"].map(|boot| tenure.is_over(&node(boot)));
        assert_eq!(over, [false, true, false, true]);
    }
}
