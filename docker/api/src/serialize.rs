//! Helpers that make serde write JSON as Go does.

/// Whether Go's `omitempty` leaves the value out. For `#[serde(skip_serializing_if)]`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns `None` for an empty or zero value, where Go has a nil pointer, slice or map.
pub fn non_default<T: Default + PartialEq>(value: T) -> Option<T> {
    (!is_default(&value)).then_some(value)
}
