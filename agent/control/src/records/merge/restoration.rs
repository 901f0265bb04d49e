//! Restores the extensions that an older agent has erased from a record.
//!
//! An agent that unsets an extension records that write in the history. An agent that does not know
//! the extension leaves no such write, so the copy with the latest write has the true value.
//!
//! An agent that does not know a narrowing extension also erases the fields that the extension
//! hides. It keeps their writes in the history, so the values can be taken from a copy with the
//! same writes.
//!
//! The result keeps its revision, because a higher one could override the next write by release
//! 0.2.0. The revision is raised only if the restoration changes access, so that older agents adopt
//! the result.

use weft_model::{
    CollectTree as _, NetworkId, Revised, Revision, is_reserved_label,
    reserved::{ExtensionKind, OlderAgents},
};

use super::{
    Definition, Dot, Field, Fields, Registers, Values, fields_of, has_conflict, has_seen, history,
};

/// Returns `record` with the latest extensions from `copies`, or `None` if it already has them.
/// `record` is the merge of those copies.
pub(super) fn restore<'a, T: Definition + 'a>(
    network: NetworkId,
    record: &Revised<T>,
    copies: impl Iterator<Item = &'a Revised<T>>,
) -> Option<Revised<T>> {
    // There is nothing to restore if all copies have the same version and no conflict.
    let version = (record.revision, &record.history);
    let mut others = copies.filter(|copy| (copy.revision, &copy.history) != version).peekable();
    if others.peek().is_none() && !has_conflict(record) {
        return None;
    }

    // Copy the erased values into the registers, then derive the definition from them again.
    let mut registers = Registers::of(record);
    let other_registers: Vec<_> = others.map(registers_of).collect();
    let restored_fields = restore_registers(&mut registers, &other_registers);

    let before = fields_of(&record.state);
    let fields = resolve_again(record, &before, &registers, &restored_fields);
    let definition = T::from_fields(network, &record.name, &fields);

    let state = definition.map_or(Revision::Removed, Revision::Defined);
    let after = fields_of(&state);
    if restored_fields.is_empty() && after == before {
        return None;
    }

    if state == Revision::Removed {
        // Unset the restored values again, because a removed service has no extensions.
        let unset =
            registers.values.iter_mut().filter(|(field, _)| restored_fields.contains(field));
        unset.flat_map(|(_, values)| values.values_mut()).for_each(|value| *value = None);
    }

    // Older agents adopt only a higher revision, so raise it if the change affects access.
    let ports = before.keys().filter(|field| matches!(field, Field::Published(..)));
    let changes_access = restored_fields
        .iter()
        .chain(ports)
        .any(|field| controls_access(field) && after.get(field) != before.get(field));
    let revision = if changes_access { record.revision.saturating_add(1) } else { record.revision };
    Some(Revised { state, revision, history: registers.store(&after), ..record.clone() })
}

/// Takes the later writes of extensions from `copies`, and then the fields that those extensions hide.
/// Returns the fields that it has restored.
fn restore_registers(registers: &mut Registers, copies: &[Registers]) -> Vec<Field> {
    let mut restored = Vec::new();
    for (field, values) in copies.iter().flat_map(extensions) {
        if is_later(field, values, registers) {
            registers.values.insert(field.clone(), values.clone());
            restored.push(field.clone());
        }
    }

    for copy in copies {
        restored.extend(restore_hidden(registers, copy));
    }
    restored
}

/// Returns the `fields` of `record`, with new values from `registers` for the `restored` ones.
///
/// Known extensions and conflicting ports get new values too, because an older agent may have resolved
/// them without their rules.
fn resolve_again<T>(
    record: &Revised<T>,
    fields: &Fields,
    registers: &Registers,
    restored: &[Field],
) -> Fields {
    let is_outdated = |field: &Field| {
        let is_known_extension = kind(field).is_some();
        let may_be_conflicting_port = matches!(field, Field::Published(..)) && has_conflict(record);
        is_known_extension || may_be_conflicting_port || restored.contains(field)
    };

    let mut fields = fields.clone();
    fields.retain(|field, _| !is_outdated(field));
    fields.extend(registers.resolve().into_iter().filter(|(field, _)| is_outdated(field)));
    fields
}

/// Returns whether `field` grants access, or is an extension that narrows it.
fn controls_access(field: &Field) -> bool {
    field.grants_access()
        || kind(field).is_some_and(|kind| kind.older_agents == OlderAgents::MustClose)
}

/// Returns whether `copy` has a write of an extension that an older agent has erased from `record`.
pub(super) fn is_erased<T: Definition>(record: &Revised<T>, copy: &Revised<T>) -> bool {
    let current = Registers::of(record);
    let copy = registers_of(copy);
    extensions(&copy).any(|(field, values)| is_later(field, values, &current))
}

/// Fills the erased values of hidden fields in `current` from the same writes in `copy`. Returns
/// the fields that it has restored.
fn restore_hidden(current: &mut Registers, copy: &Registers) -> Vec<Field> {
    // A service that has been created again must not inherit the ports of the removed one.
    if !shares_extension(current, copy) || was_removed_since(current, copy) {
        return Vec::new();
    }

    let mut restored = Vec::new();
    for (field, values) in current.values.iter_mut().filter(|(field, _)| field.grants_access()) {
        for (dot, value) in values.iter_mut().filter(|(_, value)| value.is_none()) {
            *value = copy.values.get(field).and_then(|copied| copied.get(dot)).cloned().flatten();
            if value.is_some() {
                restored.push(field.clone());
            }
        }
    }
    restored
}

/// Returns whether `current` and `copy` contain the same write of an extension, with the same
/// value.
fn shares_extension(current: &Registers, copy: &Registers) -> bool {
    extensions(copy).any(|(field, values)| {
        let Some(current_values) = current.values.get(field) else { return false };
        values.iter().any(|(dot, value)| current_values.get(dot) == Some(value))
    })
}

/// Returns whether release 0.3.0 has removed the service after `copy` was written. That release writes
/// a reserved label only when it removes a service.
fn was_removed_since(current: &Registers, copy: &Registers) -> bool {
    current.values.iter().any(|(field, values)| {
        matches!(field, Field::Label(key) if is_reserved_label(key))
            && values.keys().any(|dot| !has_seen(&copy.context, dot.writer, dot.revision))
    })
}

/// Returns the values of each field in `copy`. If it has no history, its extensions count as older
/// than any known write, because their age is unknown.
fn registers_of<T: Definition>(copy: &Revised<T>) -> Registers {
    let mut registers = Registers::of(copy);
    if history(copy).is_none() {
        for (_, values) in registers.values.iter_mut().filter(|(field, _)| field.is_extension()) {
            *values = values.values().map(|value| (Dot::UNKNOWN, value.clone())).collect_tree();
        }
    }
    registers
}

fn extensions(registers: &Registers) -> impl Iterator<Item = (&Field, &Values)> {
    registers.values.iter().filter(|(field, _)| field.is_extension())
}

/// Returns whether `values` were written later than the values of `field` in `than`. The writes are
/// compared from the latest to the earliest.
fn is_later(field: &Field, values: &Values, than: &Registers) -> bool {
    than.values.get(field).is_none_or(|current| values.keys().rev().gt(current.keys().rev()))
}

fn kind(field: &Field) -> Option<&'static ExtensionKind> {
    let Field::Extension(name) = field else { return None };
    ExtensionKind::named(name)
}
