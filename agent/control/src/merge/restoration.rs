//! Restores the extensions that an older agent has erased from a record.
//!
//! An agent that unsets an extension records that write in the history. An agent that does not know
//! the extension leaves no such write, so the copy with the latest write has the true value.
//!
//! The result keeps its revision. A higher one could hide the older agent's next write, and that
//! agent has no use for the extension.

use weft_model::{NetworkId, Revised, Revision, reserved::ExtensionKind};

use super::{Definition, Dot, Field, Registers, fields_of, has_conflict, history};

/// Returns `record`, which includes all of `copies`, with their latest extensions. Returns `None` if
/// it already has them.
pub(super) fn restore<'a, T: Definition + 'a>(
    network: NetworkId,
    record: &Revised<T>,
    copies: impl Iterator<Item = &'a Revised<T>>,
) -> Option<Revised<T>> {
    let version = (record.revision, &record.history);
    let mut others = copies.filter(|copy| (copy.revision, &copy.history) != version).peekable();
    if others.peek().is_none() && !has_conflict(record) {
        return None;
    }
    let (mut registers, mut restored) = (Registers::of(record), Vec::new());
    for copy in others {
        let extensions = Registers::of(copy).values.into_iter().filter(|(it, _)| it.is_extension());
        for (field, mut values) in extensions {
            if history(copy).is_none() {
                values = values.into_values().map(|value| (Dot::UNKNOWN, value)).collect();
            }
            let own = registers.values.entry(field.clone()).or_default();
            if values.keys().rev().gt(own.keys().rev()) {
                *own = values;
                restored.push(field);
            }
        }
    }

    // An older agent also resolves a conflict without the extension's merge rule.
    let has_rule = |field: &Field| matches!(field, Field::Extension(name) if ExtensionKind::named(name).is_some());
    let is_resolved_here = |field: &Field| has_rule(field) || restored.contains(field);
    let before = fields_of(&record.state);
    let mut fields = before.clone();
    fields.retain(|field, _| !is_resolved_here(field));
    fields.extend(registers.resolve().into_iter().filter(|(field, _)| is_resolved_here(field)));
    let definition = T::from_fields(network, &record.name, &fields);
    let state = definition.map_or(Revision::Removed, Revision::Defined);
    let after = fields_of(&state);
    if restored.is_empty() && after == before {
        return None;
    }
    if state == Revision::Removed {
        // The removal of a service unsets its extensions.
        let unset = registers.values.iter_mut().filter(|(field, _)| restored.contains(field));
        unset.flat_map(|(_, values)| values.values_mut()).for_each(|value| *value = None);
    }
    Some(Revised { state, history: registers.store(&after), ..record.clone() })
}
