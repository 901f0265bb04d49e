//! Restores the extensions that an older agent has erased from a record.
//!
//! An extension is a field that a later release has added to a service or to a network's settings.
//! An agent that does not know the extension can drop it when it rewrites the record.
//!
//! That can be told from a deliberate change. An agent that unsets an extension records the write
//! in the history, whereas an agent that does not know the extension records nothing. The copy with
//! the latest write of the extension therefore has its true value.
//!
//! An extension that restricts access also hides the fields that grant it, such as published ports.
//! An agent that does not know the extension erases those fields too. It keeps their writes in the
//! history, so their values can be taken from another copy that has the same writes.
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

    // The registers hold the writes to each field. Copy the erased writes into them.
    let mut registers = Registers::of(record);
    let other_registers: Vec<_> = others.map(registers_of).collect();
    let restored_fields = restore_registers(&mut registers, &other_registers);

    // Derive the definition from the registers again.
    let before = fields_of(&record.state);
    let fields = resolve_again(record, &before, &registers, &restored_fields);
    let definition = T::from_fields(network, &record.name, &fields);
    let state = definition.map_or(Revision::Removed, Revision::Defined);
    let after = fields_of(&state);
    if restored_fields.is_empty() && after == before {
        return None;
    }

    // A removed service has no extensions, so keep only the writes and not their values.
    if state == Revision::Removed {
        unset_values(&mut registers, &restored_fields);
    }

    // Older agents adopt only a higher revision, so raise it if the change affects access.
    let revision = if changes_access(&before, &after, &restored_fields) {
        record.revision.saturating_add(1)
    } else {
        record.revision
    };
    Some(Revised { state, revision, history: registers.store(&after), ..record.clone() })
}

/// Makes every write to one of `fields` unset that field.
fn unset_values(registers: &mut Registers, fields: &[Field]) {
    for (field, values) in &mut registers.values {
        if fields.contains(field) {
            values.values_mut().for_each(|value| *value = None);
        }
    }
}

/// Returns whether a published port, or one of the `restored` fields that controls access, differs
/// between `before` and `after`.
fn changes_access(before: &Fields, after: &Fields, restored: &[Field]) -> bool {
    let ports = before.keys().filter(|field| matches!(field, Field::Published(..)));
    let mut candidates = restored.iter().chain(ports);
    candidates.any(|field| controls_access(field) && after.get(field) != before.get(field))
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
/// The extensions that this release knows, and the ports in a record with a conflict, also get new
/// values. An older agent may have merged them without knowing the rules that apply to them.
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
