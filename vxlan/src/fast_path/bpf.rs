//! The eBPF programs and maps of the fast path, in a form that the tasks of all networks can share.
//!
//! aya needs exclusive access to write to a map or attach a program, so each one has a lock.

use std::{
    fmt, io,
    os::fd::{AsFd as _, AsRawFd, RawFd},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use aya::{
    Ebpf, EbpfError, Pod,
    maps::{self, MapData, MapError, MapInfo},
    programs::{
        LinkOrder, ProgramError, ProgramFd, ProgramInfo, SchedClassifier, TcAttachType,
        loaded_programs,
        tc::{SchedClassifierLink, TcAttach},
    },
};

/// An ELF object whose maps have been created.
#[derive(Clone, Debug)]
pub(super) struct Object(Arc<Mutex<Ebpf>>);

/// A loaded tc classifier program.
#[derive(Debug)]
pub(super) struct Program {
    object: Object,
    fd: ProgramFd,
    pub(super) id: u32,
    pub(super) name: &'static str,
}

/// An open hash map.
#[derive(Debug)]
pub(super) struct Map<K, V>(Mutex<maps::HashMap<MapData, K, V>>);

/// An open array.
pub(super) struct Array<V: Pod>(Mutex<maps::Array<MapData, V>>);

/// A tcx hook: the ingress or egress of a link in the calling thread's namespace. It runs eBPF
/// programs without a qdisc, and needs Linux 6.6.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Tcx {
    pub(super) link: u32,
    is_ingress: bool,
}

/// A failure to load a program or to create its maps.
#[derive(Debug)]
pub(super) struct LoadError {
    pub(super) source: io::Error,
    /// The end of the verifier's log, if the verifier rejected the program.
    pub(super) log: Option<String>,
}

impl From<io::Error> for LoadError {
    fn from(source: io::Error) -> Self {
        Self { source, log: None }
    }
}

impl From<ProgramError> for LoadError {
    fn from(error: ProgramError) -> Self {
        let ProgramError::LoadError { io_error, verifier_log } = error else {
            return io::Error::other(error).into();
        };
        let log = verifier_log.to_string();
        let tail = &log[log.ceil_char_boundary(log.len().saturating_sub(KEPT_LOG_BYTES))..];
        Self { source: io_error, log: (!tail.is_empty()).then(|| tail.to_owned()) }
    }
}

impl Object {
    pub(super) fn open(elf: &[u8]) -> io::Result<Self> {
        // Copy to the heap, because the ELF parser needs aligned data.
        let ebpf = Ebpf::load(&Vec::from(elf)).map_err(|error| match error {
            // Leave out the map's name. aya creates the maps in a random order, so each attempt
            // would seem to fail for a new reason, and be logged again.
            EbpfError::MapError(MapError::CreateError { io_error, .. }) => io_error,
            other => io::Error::other(other),
        })?;
        Ok(Self(Arc::new(Mutex::new(ebpf))))
    }

    pub(super) fn load_program(&self, name: &'static str) -> Result<Program, LoadError> {
        let mut ebpf = lock(&self.0);
        let program = classifier(&mut ebpf, name)?;
        program.load()?;

        let fd = program.fd()?.try_clone()?;
        Ok(Program { object: self.clone(), fd, id: program.info()?.id(), name })
    }

    pub(super) fn take_map<K: Pod, V: Pod>(&self, name: &str) -> io::Result<Map<K, V>> {
        self.take(name).map(Map)
    }

    pub(super) fn take_array<V: Pod>(&self, name: &str) -> io::Result<Array<V>> {
        self.take(name).map(Array)
    }

    fn take<M: TryFrom<maps::Map, Error = MapError>>(&self, name: &str) -> io::Result<Mutex<M>> {
        let map = lock(&self.0).take_map(name).expect("the object defines the map");
        map.try_into().map(Mutex::new).map_err(io::Error::other)
    }
}

impl AsRawFd for Program {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_fd().as_raw_fd()
    }
}

impl<K: Pod, V: Pod> Map<K, V> {
    /// Opens the map `name` of the program with id `program`, if its keys and values have the
    /// sizes of `K` and `V`.
    pub(super) fn of_program(program: u32, name: &str) -> Option<Self> {
        let program = loaded_programs().flatten().find(|loaded| loaded.id() == program)?;
        let ids = program.map_ids().ok()??;
        let mut used_maps = ids.into_iter().flat_map(MapInfo::from_id);
        let id = used_maps.find(|map| map.name() == name.as_bytes())?.id();

        let map = MapData::from_id(id).and_then(maps::Map::from_map_data).ok()?;
        Some(Self(Mutex::new(map.try_into().ok()?)))
    }

    pub(super) fn get(&self, key: &K) -> io::Result<V> {
        lock(&self.0).get(key, 0).map_err(io::Error::other)
    }

    pub(super) fn put(&self, key: &K, value: &V) -> io::Result<()> {
        lock(&self.0).insert(key, value, 0).map_err(io::Error::other)
    }

    /// Deletes the element at `key`, if it exists.
    pub(super) fn remove(&self, key: &K) -> io::Result<()> {
        match lock(&self.0).remove(key) {
            Err(MapError::SyscallError(error)) if is_missing(&error.io_error) => Ok(()),
            outcome => outcome.map_err(io::Error::other),
        }
    }
}

impl<V: Pod> Array<V> {
    pub(super) fn put(&self, index: u32, value: &V) -> io::Result<()> {
        lock(&self.0).set(index, value, 0).map_err(io::Error::other)
    }
}

impl<V: Pod> fmt::Debug for Array<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Array").finish_non_exhaustive()
    }
}

impl Tcx {
    /// Returns the ingress and egress hooks of the interface whose index is `link`.
    pub(super) fn both(link: u32) -> [Self; 2] {
        [Self { link, is_ingress: true }, Self { link, is_ingress: false }]
    }

    pub(super) fn is_supported(self) -> bool {
        match self.programs() {
            // The kernel listed a program, which its owner unloaded before aya could open it.
            Err(ProgramError::SyscallError(error)) if is_missing(&error.io_error) => true,
            outcome => outcome.is_ok(),
        }
    }

    pub(super) fn ends_with(self, program: &Program) -> bool {
        self.programs()
            .is_ok_and(|attached| attached.last().map(ProgramInfo::id) == Some(program.id))
    }

    /// Attaches `program` after all others, until the returned link is dropped.
    pub(super) fn attach(self, program: &Program) -> Result<SchedClassifierLink, ProgramError> {
        let mut ebpf = lock(&program.object.0);
        let classifier = classifier(&mut ebpf, program.name)?;
        let last = TcAttach::Tcx { attach_type: self.side(), order: LinkOrder::last() };
        let link = classifier.attach(self.link, last)?;
        classifier.take_link(link)
    }

    fn programs(self) -> Result<Vec<ProgramInfo>, ProgramError> {
        let (_revision, programs) = SchedClassifier::query_tcx(self.link, self.side())?;
        Ok(programs)
    }

    fn side(self) -> TcAttachType {
        if self.is_ingress { TcAttachType::Ingress } else { TcAttachType::Egress }
    }
}

fn classifier<'a>(ebpf: &'a mut Ebpf, name: &str) -> Result<&'a mut SchedClassifier, ProgramError> {
    ebpf.program_mut(name).expect("the object defines the program").try_into()
}

fn is_missing(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The number of bytes kept from the end of the verifier's log, which has the reason for a
/// rejection. The limit keeps the log message below 48 KiB, at which journald splits lines.
const KEPT_LOG_BYTES: usize = 16 << 10;
