//! Loads programs from the compiled object, with the maps that they use.

use std::{
    collections::{BTreeMap, HashSet},
    io,
    os::fd::AsRawFd as _,
};

use super::bpf::{LoadError, Map, MapSpec, Program};

/// The sources in `programs`, compiled for little-endian machines. The object is committed so that
/// building weft does not require clang.
pub(super) const OBJECT: &[u8] = include_bytes!("programs/program.o");

/// A parsed object. Give it all maps of the wanted programs, and then load those.
pub(super) struct Object {
    parsed: aya_obj::Object,
    definitions: BTreeMap<String, aya_obj::Map>,
}

impl Object {
    pub(super) fn parse(bytes: &[u8]) -> io::Result<Self> {
        // Copy to the heap, because the ELF parser needs aligned data.
        let mut parsed = aya_obj::Object::parse(&Vec::from(bytes)).map_err(io::Error::other)?;
        Ok(Self { definitions: parsed.maps.drain().collect(), parsed })
    }

    pub(super) fn create(&self, map: &'static str) -> io::Result<Map> {
        Map::create(self.spec(map))
    }

    /// Opens a map of the program with the id `predecessor`, or creates it if that has none with the
    /// same name and sizes. A map whose layout changes must therefore get a new name or size.
    pub(super) fn adopt(&self, map: &'static str, predecessor: Option<u32>) -> io::Result<Map> {
        predecessor.and_then(|id| self.open(map, id)).map_or_else(|| self.create(map), Ok)
    }

    pub(super) fn open(&self, map: &'static str, program: u32) -> Option<Map> {
        Map::of_program(program, self.spec(map))
    }

    /// Loads the programs called `names`. `maps` must include all that they use.
    pub(super) fn load<const N: usize>(
        mut self,
        maps: &[&Map],
        names: [&'static str; N],
    ) -> Result<[Program; N], LoadError> {
        let opened = self.definitions.iter().map(|(name, definition)| {
            let map = maps.iter().find(|map| map.spec() == MapSpec::of(name, definition));
            (name.as_str(), map.map_or(-1, |map| map.as_raw_fd()), definition)
        });
        self.parsed.relocate_maps(opened, &HashSet::new()).map_err(io::Error::other)?;
        let load = |name| {
            let function = &self.parsed.functions[&self.parsed.programs[name].function_key()];
            Program::load(name, &function.instructions)
        };
        let programs = names.into_iter().map(load).collect::<Result<Vec<_>, _>>()?;
        Ok(programs.try_into().expect("each name has a program"))
    }

    fn spec(&self, map: &str) -> MapSpec {
        MapSpec::of(map, &self.definitions[map])
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs};

    use sha2::{Digest as _, Sha256};

    use super::*;

    #[test]
    fn object_matches_source_digest() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/src/fast_path/programs");
        let files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        let headers: BTreeSet<_> = files.filter(|path| path.extension().unwrap() == "h").collect();
        let mut hash = Sha256::new_with_prefix(include_bytes!("programs/program.c"));
        headers.iter().for_each(|path| hash.update(fs::read(path).unwrap()));
        let digest: String = hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
        assert!(String::from_utf8_lossy(OBJECT).contains(&digest), "run `make bpf`");
    }
}
