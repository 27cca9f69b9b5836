//! Warns of changes to routes that may not do what their author expects. Pure.

/// Returns the warning for an address that has lost these access rules.
pub(in crate::control) fn unprotected((address, rules): (String, String)) -> String {
    format!(
        "{address} is no longer protected by {rules}: a route inherits no rule from the one that it replaces or from a shorter prefix, so give this address a route with the rules that it should keep"
    )
}
