//! Helpers that make serde write JSON as Go does.

/// Whether Go's `omitempty` leaves the value out. For `#[serde(skip_serializing_if)]`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
