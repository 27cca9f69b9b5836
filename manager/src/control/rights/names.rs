//! Checks the names that a user with an access scope gives to new objects. Performs no I/O.
//!
//! Stack objects are named `<stack>_<name>`, and all teams share one namespace. The only purpose of
//! these rules is to keep a team from taking the names of another stack; a name grants no access.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use swarm_proto::defaults::STACK_LABEL;
use swarm_proto::v1::{Object, ObjectKind, PersonRole, Rights};
use swarm_store::State;

use super::{is_within, stack_of};

/// The naming rules for one user.
pub(super) struct Names<'a> {
    state: &'a State,
    rights: &'a Rights,
    /// The user's name prefix, such as "shop_"; empty for a user without an access scope.
    prefix: String,
    /// The longer name prefixes in use that start with `prefix`, such as "shop_eu_". The value is
    /// true if the longer prefix also belongs to this user.
    longer: OnceCell<BTreeMap<String, bool>>,
}

impl<'a> Names<'a> {
    pub(super) fn new(state: &'a State, rights: &'a Rights) -> Self {
        Self {
            state,
            rights,
            prefix: prefix(rights),
            longer: OnceCell::new(),
        }
    }

    /// Checks the name of a new service, network, secret or config. A name without `_` belongs to
    /// no stack.
    pub(super) fn check_object(&self, kind: ObjectKind, name: &str) -> Result<(), String> {
        if name.contains('_') {
            self.check(name).map_err(|why| {
                format!(
                    "the name of {} {name} {why}, or have no underscore",
                    kind.word()
                )
            })
        } else {
            Ok(())
        }
    }

    /// Checks the name of a stack that an object joins.
    pub(super) fn check_stack(&self, stack: &str) -> Result<(), String> {
        self.check(&format!("{stack}_"))
            .map_err(|why| format!("the names in stack {stack} {why}"))
    }

    /// Checks the name of a volume that is being added to a service.
    pub(super) fn check_volume(&self, name: &str) -> Result<(), String> {
        self.check(name)
            .map_err(|why| format!("the name of volume {name} {why}"))
    }

    /// Checks that the user may use a name. If several teams' prefixes match the name, it belongs
    /// to the team with the longest one.
    fn check(&self, name: &str) -> Result<(), String> {
        if !self.rights.are_limited() {
            return Ok(());
        }
        if !name.starts_with(&self.prefix) {
            return Err(format!("must begin with {}", self.prefix));
        }
        let mut longer = self.longer.get_or_init(|| self.find_longer()).iter();
        match longer.rfind(|(prefix, _)| name.starts_with(prefix.as_str())) {
            Some((prefix, false)) => Err(format!(
                "must not begin with {prefix}, which another team uses"
            )),
            _ => Ok(()),
        }
    }

    /// Collects the name prefixes that extend this user's prefix, from existing stacks and from the
    /// client certificates with the deploy role.
    fn find_longer(&self) -> BTreeMap<String, bool> {
        use ObjectKind::{Config, Network, Secret, Service};
        let objects = [Service, Network, Secret, Config].into_iter();
        let objects = objects.flat_map(|kind| self.state.objects_of(kind));
        let stacks = objects.filter_map(|object| {
            let object = Object::from(&object);
            let prefix = format!("{}_", stack_of(&object)?);
            Some((prefix, is_within(self.rights, &object)))
        });
        let teams = self
            .state
            .cluster()
            .into_iter()
            .flat_map(|cluster| &cluster.client_certificates)
            .filter_map(|certificate| certificate.rights.as_ref())
            .filter(|rights| rights.role() == PersonRole::Deploy)
            .map(|rights| (prefix(rights), self.rights.cover(&rights.labels)));
        let mut longer = BTreeMap::new();
        for (prefix, is_own) in stacks.chain(teams) {
            if prefix.len() > self.prefix.len() && prefix.starts_with(&self.prefix) {
                *longer.entry(prefix).or_default() |= is_own;
            }
        }
        longer
    }
}

fn prefix(rights: &Rights) -> String {
    match rights.labels.get(STACK_LABEL) {
        Some(stack) => format!("{stack}_"),
        None => rights
            .labels
            .values()
            .map(|value| format!("{value}_"))
            .collect(),
    }
}
