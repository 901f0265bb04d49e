//! Chooses the step at which a command is interrupted, and counts the kinds of steps.

use std::collections::BTreeMap;

use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use weft_executor::protocol::Request;

use super::host::Extent;

/// The kinds of steps that the default seeds must interrupt.
pub(super) const KINDS: &[&str] = &[
    "Attach",
    "BuildInPlace",
    "ControlContainers Remove",
    "ControlContainers Stop",
    "ControlServices Restart",
    "ControlServices Stop",
    "CreateVolume",
    "Drain",
    "InstallFiles",
    "LoadImage",
    "PullImage",
    "ReceiveData",
    "RemoveDrafts",
    "RemoveFiles",
    "RemoveNetwork",
    "RemoveVolume",
    "Retire",
    "TagImage",
    "UndoDrain",
    "Up",
    "Up without a start",
    "VerifyCopy",
    "WriteFiles",
    "WriteRecord data.json",
    "WriteRecord deployment.json",
    "WriteRecord files.json",
    "WriteRecord images.json",
    "WriteRecord mounts.json",
];

/// The further kinds that only the move of a directory has. Few random projects take them.
pub(super) const DIRECTORY_KINDS: &[&str] = &["CreateDirectory", "RemovePlaceholder"];

#[derive(Clone, Debug)]
pub(super) struct Fault {
    /// The number of steps that pass first.
    pub(super) position: usize,
    /// The kinds of steps that the fault strikes even before its position, because they are rare.
    pub(super) kinds: Vec<&'static str>,
    pub(super) extent: Extent,
    pub(super) failure: Failure,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Failure {
    /// The step reports an error.
    Error,
    /// The host's login is lost, and the command can open another.
    LostLogin,
    /// The command ends without cleaning up.
    Death,
}

/// The number of steps of each kind.
#[derive(Clone, Default)]
pub(super) struct Coverage {
    pub(super) taken: BTreeMap<String, usize>,
    pub(super) interrupted: BTreeMap<String, usize>,
}

impl Fault {
    /// `expected_steps` is an estimate for the command.
    pub(super) fn random(expected_steps: usize, random: &mut StdRng) -> Self {
        let rare: Vec<_> = KINDS.iter().filter(|kind| !kind.starts_with("Write")).collect();
        Self {
            position: random.random_range(0..expected_steps),
            kinds: rare.sample(random, 2).map(|kind| **kind).collect(),
            extent: *[Extent::Nothing, Extent::Part, Extent::Whole].choose(random).unwrap(),
            failure: *[Failure::Error, Failure::LostLogin, Failure::Death].choose(random).unwrap(),
        }
    }
}

impl Coverage {
    pub(super) fn add(&mut self, other: Self) {
        for (kind, count) in other.taken {
            *self.taken.entry(kind).or_default() += count;
        }
        for (kind, count) in other.interrupted {
            *self.interrupted.entry(kind).or_default() += count;
        }
    }

    /// Returns those of `kinds` that were never interrupted.
    pub(super) fn missed(&self, kinds: &[&'static str]) -> Vec<&'static str> {
        let mut missed = kinds.to_vec();
        missed.retain(|kind| !self.interrupted.contains_key(*kind));
        missed
    }
}

pub(super) fn kind_of(step: &Request) -> String {
    match step {
        Request::WriteRecord(request) => format!("WriteRecord {}", request.name),
        Request::ControlContainers(request) => format!("ControlContainers {:?}", request.verb),
        Request::ControlServices(request) => format!("ControlServices {:?}", request.verb),
        Request::Up(request) if !request.starts => "Up without a start".into(),
        _ => format!("{step:?}").split('(').next().unwrap().into(),
    }
}
