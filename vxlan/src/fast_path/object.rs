//! Loads the programs from the compiled object, once for all networks of a host.

use std::{
    collections::BTreeSet,
    sync::{Mutex, PoisonError},
};

use super::{
    bpf::{Array, LoadError, Map, Object, Program},
    layout::{Address, Backend, Endpoint, Frontend, NETWORKS, Network, Traffic},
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
    pub(super) settings: Array<Network>,
    pub(super) endpoints: Map<Address, Endpoint>,
    pub(super) backends: Map<Address, Backend>,
    pub(super) frontends: Map<Frontend, Traffic>,
    pub(super) checksummed: Map<u32, u8>,
    /// The network numbers that are in use.
    numbers: Mutex<BTreeSet<u16>>,
}

impl Loaded {
    pub(super) fn load(elf: &[u8]) -> Result<Self, LoadError> {
        let object = Object::open(elf)?;
        Ok(Self {
            forward: object.load_program("weft_forward")?,
            learn: object.load_program("weft_learn")?,
            transit: object.load_program("weft_transit")?,
            received: object.load_program("weft_received")?,
            sent: object.load_program("weft_sent")?,
            settings: object.take_array("settings")?,
            endpoints: object.take_map("endpoints")?,
            backends: object.take_map("backends")?,
            frontends: object.take_map("frontends")?,
            checksummed: object.take_map("checksummed")?,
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
