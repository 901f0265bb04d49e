//! Minimal bpf(2) wrappers for the fast path.

#![expect(unsafe_code, reason = "libc has no wrapper for bpf(2)")]

use std::{
    assert_matches, io,
    mem::{MaybeUninit, zeroed},
    os::fd::{AsRawFd, FromRawFd as _, OwnedFd, RawFd},
};

use aya_obj::generated::{
    bpf_attach_type, bpf_attr, bpf_cmd, bpf_insn, bpf_map_info, bpf_prog_info, bpf_prog_type,
};

use super::layout::Plain;

/// A loaded tc classifier program.
#[derive(Debug)]
pub(super) struct Program {
    fd: OwnedFd,
    pub(super) id: u32,
    pub(super) name: &'static str,
}

/// An open BPF map.
#[derive(Debug)]
pub(super) struct Map {
    fd: OwnedFd,
    spec: MapSpec,
}

/// The creation parameters of a BPF map.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct MapSpec {
    name: Name,
    kind: u32,
    key_bytes: u32,
    value_bytes: u32,
    entries: u32,
    flags: u32,
}

/// A tcx hook: the ingress or egress of a link in the calling thread's namespace. It runs eBPF
/// programs without a qdisc, and needs Linux 6.6.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Tcx {
    pub(super) link: u32,
    side: u32,
}

type Name = [libc::c_char; 16];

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

impl Program {
    pub(super) fn load(name: &'static str, instructions: &[bpf_insn]) -> Result<Self, LoadError> {
        // Logging slows the verifier down, so only a second attempt asks for the log.
        Self::load_logged(name, instructions, &mut []).or_else(|source| {
            let mut log = vec![0; LOG_BYTES];
            Self::load_logged(name, instructions, &mut log).map_err(|_| {
                let end = log.iter().position(|byte| *byte == 0).unwrap_or(log.len());
                let tail = String::from_utf8_lossy(&log[end.saturating_sub(KEPT_LOG_BYTES)..end]);
                LoadError { source, log: (end > 0).then(|| tail.into_owned()) }
            })
        })
    }

    /// Loads a program. The verifier writes to `log` unless that is empty.
    fn load_logged(
        name: &'static str,
        instructions: &[bpf_insn],
        log: &mut [u8],
    ) -> io::Result<Self> {
        // SAFETY: `insns` points to `insn_cnt` instructions, `log_buf` to `log_size` bytes, and
        // `license` to a NUL-terminated string.
        unsafe {
            let fd = open(bpf_cmd::BPF_PROG_LOAD, |attr| {
                let load = &mut attr.__bindgen_anon_3;
                load.prog_type = bpf_prog_type::BPF_PROG_TYPE_SCHED_CLS as u32;
                load.prog_name = kernel_name(name);
                load.insns = instructions.as_ptr() as u64;
                load.insn_cnt = instructions.len() as u32;
                load.license = c"Apache-2.0".as_ptr() as u64;
                if !log.is_empty() {
                    load.log_level = 1;
                    load.log_size = log.len() as u32;
                    load.log_buf = log.as_mut_ptr() as u64;
                }
            })?;
            let id = describe::<bpf_prog_info>(&fd, |_| {})?.id;
            Ok(Self { fd, id, name })
        }
    }
}

impl Map {
    pub(super) fn create(spec: MapSpec) -> io::Result<Self> {
        // SAFETY: these attributes contain no pointers.
        let fd = unsafe {
            open(bpf_cmd::BPF_MAP_CREATE, |attr| {
                let map = &mut attr.__bindgen_anon_1;
                map.map_name = spec.name;
                map.map_type = spec.kind;
                map.map_flags = spec.flags;
                map.key_size = spec.key_bytes;
                map.value_size = spec.value_bytes;
                map.max_entries = spec.entries;
            })
        }?;
        Ok(Self { fd, spec })
    }

    /// Opens the map with parameters `spec` that the program with id `program` uses, if there is
    /// one.
    pub(super) fn of_program(program: u32, spec: MapSpec) -> Option<Self> {
        let mut ids = [0u32; 32];
        // SAFETY: the only pointer is to `ids`, passed with its length. All zeros is a valid value
        // of both info structs.
        unsafe {
            // Ask the kernel to write the ids of the program's maps to `ids`.
            let program = by_id(bpf_cmd::BPF_PROG_GET_FD_BY_ID, program).ok()?;
            describe::<bpf_prog_info>(&program, |info| {
                info.nr_map_ids = ids.len() as u32;
                info.map_ids = ids.as_mut_ptr() as u64;
            })
            .ok()?;

            // Open each of those maps, and keep the first whose parameters equal `spec`.
            ids.into_iter().find_map(|id| {
                let fd = by_id(bpf_cmd::BPF_MAP_GET_FD_BY_ID, id).ok()?;
                let map = describe::<bpf_map_info>(&fd, |_| {}).ok()?;
                let found = MapSpec {
                    name: map.name,
                    kind: map.type_,
                    key_bytes: map.key_size,
                    value_bytes: map.value_size,
                    entries: map.max_entries,
                    flags: map.map_flags,
                };
                (found == spec).then_some(Self { fd, spec })
            })
        }
    }

    pub(super) fn spec(&self) -> MapSpec {
        self.spec
    }

    pub(super) fn get<K: Plain, V: Plain>(&self, key: &K) -> io::Result<V> {
        let mut value = V::default();
        self.element(bpf_cmd::BPF_MAP_LOOKUP_ELEM, key, Some(&mut value)).map(|()| value)
    }

    pub(super) fn put<K: Plain, V: Plain>(&self, key: &K, value: &V) -> io::Result<()> {
        self.element(bpf_cmd::BPF_MAP_UPDATE_ELEM, key, Some(&mut { *value }))
    }

    /// Deletes the element at `key`, if it exists.
    pub(super) fn remove<K: Plain>(&self, key: &K) -> io::Result<()> {
        match self.element::<K, u8>(bpf_cmd::BPF_MAP_DELETE_ELEM, key, None) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn element<K: Plain, V: Plain>(
        &self,
        command: bpf_cmd,
        key: &K,
        value: Option<&mut V>,
    ) -> io::Result<()> {
        let MapSpec { kind, key_bytes, value_bytes, .. } = self.spec;
        assert_matches!(kind, BPF_MAP_TYPE_HASH | BPF_MAP_TYPE_ARRAY);
        assert_eq!(size_of::<K>(), key_bytes as usize);
        assert!(value.is_none() || size_of::<V>() == value_bytes as usize);
        // SAFETY: the key and the value are plain data of the sizes that the map was created with.
        unsafe {
            call(command, |attr| {
                let element = &mut attr.__bindgen_anon_2;
                element.map_fd = self.fd.as_raw_fd().cast_unsigned();
                element.key = std::ptr::from_ref(key) as u64;
                element.__bindgen_anon_1.value = value.map_or(0, |value| &raw mut *value as u64);
            })
        }
        .map(drop)
    }
}

impl Tcx {
    /// Returns the ingress and egress hooks of the interface whose index is `link`.
    pub(super) fn both(link: u32) -> [Self; 2] {
        [bpf_attach_type::BPF_TCX_INGRESS, bpf_attach_type::BPF_TCX_EGRESS]
            .map(|side| Self { link, side: side as u32 })
    }

    pub(super) fn is_supported(self) -> bool {
        self.programs().is_ok()
    }

    pub(super) fn ends_with(self, program: &Program) -> bool {
        self.programs().is_ok_and(|ids| ids.last() == Some(&program.id))
    }

    /// Attaches `program` after all others, until the returned descriptor is closed.
    pub(super) fn attach(self, program: &Program) -> io::Result<OwnedFd> {
        // SAFETY: these attributes contain no pointers, and the command returns a new descriptor.
        unsafe {
            open(bpf_cmd::BPF_LINK_CREATE, |attr| {
                attr.link_create.__bindgen_anon_1.prog_fd = program.as_raw_fd().cast_unsigned();
                attr.link_create.__bindgen_anon_2.target_ifindex = self.link;
                attr.link_create.attach_type = self.side;
            })
        }
    }

    fn programs(self) -> io::Result<Vec<u32>> {
        // The kernel attaches at most 64 programs.
        let mut ids = [0u32; 64];
        // SAFETY: the only pointer is to `ids`, passed with its length.
        unsafe {
            call(bpf_cmd::BPF_PROG_QUERY, |attr| {
                attr.query.__bindgen_anon_1.target_ifindex = self.link;
                attr.query.attach_type = self.side;
                attr.query.__bindgen_anon_2.count = ids.len() as u32;
                attr.query.prog_ids = ids.as_mut_ptr() as u64;
            })
        }?;
        Ok(ids.into_iter().take_while(|id| *id != 0).collect())
    }
}

impl MapSpec {
    pub(super) fn of(name: &str, map: &aya_obj::Map) -> Self {
        Self {
            name: kernel_name(name),
            kind: map.map_type(),
            key_bytes: map.key_size(),
            value_bytes: map.value_size(),
            entries: map.max_entries(),
            flags: map.map_flags(),
        }
    }
}

impl AsRawFd for Program {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

impl AsRawFd for Map {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

/// Opens the program or map with an id.
fn by_id(command: bpf_cmd, id: u32) -> io::Result<OwnedFd> {
    assert_matches!(command, bpf_cmd::BPF_PROG_GET_FD_BY_ID | bpf_cmd::BPF_MAP_GET_FD_BY_ID);
    // SAFETY: these commands take no pointers, and return a new descriptor.
    unsafe { open(command, |attr| attr.__bindgen_anon_6.__bindgen_anon_1.start_id = id) }
}

fn kernel_name(name: &str) -> Name {
    std::array::from_fn(|at| name.as_bytes().get(at).map_or(0, |byte| *byte as libc::c_char))
}

/// Reads an object's info struct. `fill` sets the fields that are inputs.
///
/// # Safety
///
/// `T` must be the kernel's info struct for the object behind `fd`, and the pointers that `fill`
/// stores must be valid.
unsafe fn describe<T>(fd: &OwnedFd, fill: impl FnOnce(&mut T)) -> io::Result<T> {
    // Fill the struct in place. A moved `T` has undefined padding, and the kernel fails with E2BIG
    // unless the bytes after the last field are zero.
    let mut description = MaybeUninit::<T>::zeroed();

    // SAFETY: all zeros is a valid info struct, and the kernel writes at most `info_len` bytes.
    unsafe {
        fill(description.assume_init_mut());
        call(bpf_cmd::BPF_OBJ_GET_INFO_BY_FD, |attr| {
            attr.info.bpf_fd = fd.as_raw_fd().cast_unsigned();
            attr.info.info_len = size_of::<T>() as u32;
            attr.info.info = description.as_mut_ptr() as u64;
        })?;
        Ok(description.assume_init())
    }
}

/// # Safety
///
/// The requirements of [`call`] apply, and `command` must return a new descriptor.
unsafe fn open(command: bpf_cmd, fill: impl FnOnce(&mut bpf_attr)) -> io::Result<OwnedFd> {
    // SAFETY: guaranteed by the caller.
    unsafe { Ok(OwnedFd::from_raw_fd(call(command, fill)?)) }
}

/// # Safety
///
/// The pointers that `fill` stores must be valid for the accesses that `command` makes.
unsafe fn call(command: bpf_cmd, fill: impl FnOnce(&mut bpf_attr)) -> io::Result<RawFd> {
    // SAFETY: `bpf_attr` is plain data. The kernel requires unused fields to be zero.
    let mut attr: bpf_attr = unsafe { zeroed() };
    fill(&mut attr);
    loop {
        // SAFETY: the caller guarantees that the pointers in `attr` are valid.
        let returned = unsafe {
            libc::syscall(libc::SYS_bpf, command as u32, &raw mut attr, size_of::<bpf_attr>())
        };
        match nix::errno::Errno::result(returned) {
            // A signal interrupted the verifier, so retry.
            Err(nix::errno::Errno::EAGAIN) => {}
            outcome => return Ok(outcome? as RawFd),
        }
    }
}

const BPF_MAP_TYPE_HASH: u32 = 1;
const BPF_MAP_TYPE_ARRAY: u32 = 2;
/// The size of the verifier's log. Before Linux 6.4, a longer log loses its end.
const LOG_BYTES: usize = 8 << 20;
/// The number of bytes kept from the end of the verifier's log, which has the reason for a
/// rejection. The limit keeps the log message below 48 KiB, at which journald splits lines.
const KEPT_LOG_BYTES: usize = 16 << 10;
