//! Loads the programs from the compiled object, once for all networks of a host.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    io,
    os::fd::AsRawFd as _,
    sync::{Mutex, PoisonError},
};

use weft_model::CollectTree as _;

use super::{
    bpf::{LoadError, Map, MapSpec, Program},
    layout::NETWORKS,
};

/// The sources in `programs`, compiled for little-endian machines. The object is committed so that
/// building weft does not require clang.
pub(super) const OBJECT: &[u8] = include_bytes!("programs/program.o");

/// The loaded programs, and those of their maps that the agent reads or writes. A restarted agent
/// does not reuse them, but loads new programs and maps.
#[derive(Debug)]
pub(super) struct Loaded {
    pub(super) forward: Program,
    pub(super) learn: Program,
    pub(super) transit: Program,
    pub(super) received: Program,
    pub(super) sent: Program,
    pub(super) settings: Map,
    pub(super) endpoints: Map,
    pub(super) backends: Map,
    pub(super) frontends: Map,
    pub(super) checksummed: Map,
    /// The network numbers that are in use.
    numbers: Mutex<BTreeSet<u16>>,
}

impl Loaded {
    pub(super) fn load(object: &[u8]) -> Result<Self, LoadError> {
        // Copy to the heap, because the ELF parser needs aligned data.
        let mut parsed = aya_obj::Object::parse(&Vec::from(object)).map_err(io::Error::other)?;

        // Create the maps, and patch their descriptors into the instructions that refer to them.
        let definitions: BTreeMap<_, _> = parsed.maps.drain().collect_tree();
        let mut maps = BTreeMap::new();
        for (name, definition) in &definitions {
            maps.insert(name.as_str(), Map::create(MapSpec::of(name, definition))?);
        }
        let opened = maps.iter().map(|(name, map)| (*name, map.as_raw_fd(), &definitions[*name]));
        parsed.relocate_maps(opened, &HashSet::new()).map_err(io::Error::other)?;

        let load = |name| {
            let function = &parsed.functions[&parsed.programs[name].function_key()];
            Program::load(name, &function.instructions)
        };
        let mut map = |name| maps.remove(name).expect("the object defines the map");
        Ok(Self {
            forward: load("weft_forward")?,
            learn: load("weft_learn")?,
            transit: load("weft_transit")?,
            received: load("weft_received")?,
            sent: load("weft_sent")?,
            settings: map("settings"),
            endpoints: map("endpoints"),
            backends: map("backends"),
            frontends: map("frontends"),
            checksummed: map("checksummed"),
            numbers: Mutex::default(),
        })
    }

    /// Allocates a network number, unless all are in use.
    pub(super) fn allocate(&self) -> Option<u16> {
        let mut used = self.numbers.lock().unwrap_or_else(PoisonError::into_inner);
        (1..NETWORKS).find(|number| used.insert(*number))
    }

    /// Frees a network number. No filter or table may still refer to it.
    pub(super) fn release(&self, number: u16) {
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner).remove(&number);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use sha2::{Digest as _, Sha256};

    use super::*;

    #[test]
    fn object_matches_source_digest() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/src/fast_path/programs");
        let files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        let headers: BTreeSet<_> = files.filter(|path| path.extension().unwrap() == "h").collect();
        let mut hash = Sha256::new_with_prefix(include_bytes!("layout.rs"));
        hash.update(include_bytes!("programs/program.c"));
        headers.iter().for_each(|path| hash.update(fs::read(path).unwrap()));
        let digest: String = hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
        assert!(String::from_utf8_lossy(OBJECT).contains(&digest), "run `make bpf`");
    }
}
