//! Restores the extensions that an older agent has erased from a record.
//!
//! An agent that unsets an extension records that write in the history. An agent that does not know
//! the extension leaves no such write, so the copy with the latest write has the true value.
//!
//! The same agent erases the fields that a narrowing extension hides from it. It keeps their writes
//! in the history, so a copy with the same write has the value.
//!
//! The result keeps its revision, because a higher one could hide the next write of release 0.2.0.
//! A record that older agents must read as closed is the exception, so that they adopt it.

use weft_model::{
    CollectTree as _, NetworkId, Revised, Revision, is_reserved_label,
    reserved::{ExtensionKind, OlderAgents},
};

use super::{
    Definition, Dot, Field, Fields, Registers, Values, fields_of, has_conflict, has_seen, history,
};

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

    // Take the later writes of extensions from the other copies, and then the fields that they hide.
    let mut registers = Registers::of(record);
    let mut restored = Vec::new();
    let others: Vec<_> = others.map(registers_of).collect();
    for (field, values) in others.iter().flat_map(extensions) {
        if is_later(field, values, &registers) {
            registers.values.insert(field.clone(), values.clone());
            restored.push(field.clone());
        }
    }
    for copy in &others {
        restored.extend(restore_hidden(&mut registers, copy));
    }

    let before = fields_of(&record.state);
    let fields = resolve_again(record, &before, &registers, &restored);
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

    // Older agents adopt only a higher revision, so raise it if the change affects access.
    let ports = before.keys().filter(|field| matches!(field, Field::Published(..)));
    let changes_access = restored
        .iter()
        .chain(ports)
        .any(|field| controls_access(field) && after.get(field) != before.get(field));
    let revision = record.revision.saturating_add(changes_access.into());
    Some(Revised { state, revision, history: registers.store(&after), ..record.clone() })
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
        kind(field).is_some()
            || matches!(field, Field::Published(..)) && has_conflict(record)
            || restored.contains(field)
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

/// Takes the values of hidden fields from `copy`, if it has a current extension. Returns the fields
/// that have changed.
fn restore_hidden(current: &mut Registers, copy: &Registers) -> Vec<Field> {
    let is_current = |(field, values): (&Field, &Values)| {
        let current = current.values.get(field);
        values
            .iter()
            .any(|(dot, value)| current.is_some_and(|current| current.get(dot) == Some(value)))
    };

    // Release 0.3.0 writes a reserved label only when it removes the service. A service that has
    // been created again must not inherit the ports.
    let is_removal = |(field, values): (&Field, &Values)| {
        matches!(field, Field::Label(key) if is_reserved_label(key))
            && values.keys().any(|dot| !has_seen(&copy.context, dot.writer, dot.revision))
    };

    let mut restored = Vec::new();
    if !extensions(copy).any(is_current) || current.values.iter().any(is_removal) {
        return restored;
    }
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

/// Returns the registers of a copy. Without a history, the age of its extensions is unknown.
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

fn is_later(field: &Field, values: &Values, than: &Registers) -> bool {
    than.values.get(field).is_none_or(|current| values.keys().rev().gt(current.keys().rev()))
}

fn kind(field: &Field) -> Option<&'static ExtensionKind> {
    let Field::Extension(name) = field else { return None };
    ExtensionKind::named(name)
}
