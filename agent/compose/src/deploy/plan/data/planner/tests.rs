use std::assert_matches;

use super::*;

#[test]
fn move_hands_over_before_it_retires() {
    let situation = moving([in_use(), empty()]);

    assert_eq!(
        steps(&situation),
        "Adopt 1, Stop 1, Stop 2, Receive 2, HandOver 1, Accept 2, Retire 1, Attach 2"
    );
}

#[test]
fn override_alone_moves_nothing() {
    let mut situation =
        Situation { before: nodes([2]), is_named: false, ..moving([stray(), empty()]) };
    assert_eq!(situation.plan().unwrap_err(), PlanError::Unnamed(node(1)));

    situation.after = nodes([1]);
    assert_eq!(steps(&situation), "Adopt 1");
}

#[test]
fn data_on_the_destination_needs_a_choice() {
    for destination in [in_use(), stray()] {
        let mut situation = moving([in_use(), destination]);
        let options = vec![Choice::Keep(nodes([1])), Choice::Keep(nodes([2]))];
        assert_eq!(situation.plan().unwrap_err(), PlanError::SeveralCopies(options));

        situation.choice = Some(Choice::Keep(nodes([2])));
        assert_eq!(steps(&situation), "Adopt 2, Stop 1, Reject 1, Retire 1");
    }
}

#[test]
fn copy_from_before_a_lost_host_needs_a_choice() {
    let mut situation =
        Situation { before: nodes([]), after: nodes([1]), is_lost: true, ..moving([in_use()]) };
    let options = vec![Choice::Keep(nodes([1])), Choice::Empty];
    assert_eq!(situation.plan().unwrap_err(), PlanError::OnlyOldCopies(options));

    situation.choice = Some(Choice::Empty);
    assert_eq!(steps(&situation), "Stop 1, Reject 1, Retire 1, Open 1");
}

#[test]
fn vanished_data_needs_a_choice() {
    let mut source = Observation { content: Content::Missing, ..empty() };
    source.copies.current = true;

    assert_eq!(
        moving([source, empty()]).plan().unwrap_err(),
        PlanError::OnlyOldCopies(vec![Choice::Empty])
    );
}

#[test]
fn emptied_place_needs_a_choice() {
    let mut source = Observation { usage: Usage::HasRun, ..empty() };
    source.copies = Copies { current: true, filled: true, ..Copies::default() };

    for after in [nodes([1]), nodes([2])] {
        let situation = Situation { after, ..moving([source.clone(), empty()]) };
        assert_eq!(situation.plan().unwrap_err(), PlanError::OnlyOldCopies(vec![Choice::Empty]));
    }
}

#[test]
fn attach_to_a_mount_point_resumes() {
    let mut destination = Observation { can_retire: false, ..stray() };
    destination.copies = Copies { current: true, parked: Some("copy".into()), ..Copies::default() };

    assert_eq!(steps(&moving([empty(), destination])), "Adopt 2, Stop 2, Attach 2");
}

#[test]
fn shared_storage_is_neither_copied_nor_retired() {
    let source = Observation { shares_with: nodes([2]), ..in_use() };
    let destination = Observation { shares_with: nodes([1]), ..stray() };

    assert_eq!(steps(&moving([source, destination])), "Adopt 1, Adopt 2, Stop 1, Forget 1");
}

#[test]
fn foreign_data_stays_and_needs_an_empty_place() {
    let source = Observation { can_retire: false, ..in_use() };
    assert_eq!(moving([source.clone(), empty()]).plan().unwrap().left, nodes([1]));

    let destination = Observation { can_retire: false, is_outdated: true, ..stray() };
    assert_eq!(moving([source, destination]).plan().unwrap_err(), PlanError::Occupied(node(2)));
}

#[test]
fn unreachable_host_blocks_only_a_move() {
    let mut situation = Situation { unreachable: nodes([2]), ..moving([stray()]) };
    assert_eq!(situation.plan().unwrap_err(), PlanError::Unreachable(node(2)));

    situation.before = nodes([2]);
    assert_eq!(steps(&situation), "");

    situation.after = nodes([1]);
    assert_eq!(situation.plan().unwrap_err(), PlanError::Unreachable(node(2)));
}

#[test]
fn replicas_keep_their_own_data() {
    let mut situation =
        Situation { before: nodes([1, 2]), ..moving([in_use(), in_use(), empty()]) };
    assert_matches!(situation.plan(), Err(PlanError::SeveralCopies(_)));

    situation.after = nodes([1, 2, 3]);
    assert_eq!(steps(&situation), "Adopt 1, Adopt 2, Open 3");

    situation.after = nodes([1, 3]);
    let copy = Action::Receive { from: node(2), slot: Slot::Place };
    assert!(situation.plan().unwrap().has(node(3), |action| action == copy));
}

#[test]
fn unused_volume_gets_a_placeholder_without_a_stop() {
    let staying = |other| {
        let other = Observation { is_guarded: true, ..other };
        steps(&Situation { after: nodes([1]), ..moving([in_use(), other]) })
    };

    assert_eq!(staying(empty()), "Block 2, Adopt 1");
    assert_eq!(staying(Observation { content: Content::Missing, ..empty() }), "Block 2, Adopt 1");
    for untouched in [
        blocked(),
        stray(),
        Observation { can_retire: false, ..empty() },
        Observation { usage: Usage::NeverStarted, ..empty() },
    ] {
        assert_eq!(staying(untouched), "Adopt 1");
    }
}

#[test]
fn further_host_loses_its_placeholder_without_a_stop() {
    let situation = Situation { after: nodes([1, 2]), ..moving([in_use(), blocked()]) };

    assert_eq!(steps(&situation), "Adopt 1, Unblock 2, Open 2");
}

/// Returns a move from the first host to the second.
fn moving<const N: usize>(hosts: [Observation; N]) -> Situation {
    let hosts = (1..).map(node).zip(hosts).collect();
    Situation {
        before: nodes([1]),
        after: nodes([2]),
        hosts,
        is_named: true,
        ..Situation::default()
    }
}

fn empty() -> Observation {
    Observation {
        content: Content::Empty,
        can_retire: true,
        can_block: true,
        ..Observation::default()
    }
}

fn blocked() -> Observation {
    Observation { content: Content::Placeholder, ..empty() }
}

fn stray() -> Observation {
    Observation { content: Content::Filled, ..empty() }
}

fn in_use() -> Observation {
    Observation { usage: Usage::HasRun, ..stray() }
}

fn steps(situation: &Situation) -> String {
    let mut lines = Vec::new();
    for Step { action, host } in situation.plan().unwrap().steps {
        let name: String =
            format!("{action:?}").chars().take_while(char::is_ascii_alphabetic).collect();
        let index = (1..=3).find(|index| node(*index) == host).unwrap();
        lines.push(format!("{name} {index}"));
    }
    lines.join(", ")
}

fn node(index: u8) -> NodeId {
    [index; 16].into()
}

fn nodes<const N: usize>(indices: [u8; N]) -> Nodes {
    indices.map(node).into()
}
