//! Identifies the platform of a binary or package, and checks its integrity without running it.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail, ensure};
use sha2::{Digest as _, Sha256};

use super::plan::{Kind, Platform};

/// A binary or package on this host.
pub(super) struct ReleaseFile {
    pub(super) path: PathBuf,
    pub(super) platform: Platform,
    pub(super) content: Vec<u8>,
    pub(super) sha256: String,
}

impl ReleaseFile {
    /// Reads the file at `path`, and verifies its checksum if a `SHA256SUMS` file in the same
    /// directory lists it.
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        ensure!(fs::metadata(path)?.is_file(), "it is not a regular file");
        let content = fs::read(path)?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let platform = identify(&name, &content)?;

        let sha256 = hex::encode(Sha256::digest(&content));
        let list = path.with_file_name("SHA256SUMS");
        let sums = match fs::read_to_string(&list) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            sums => sums.with_context(|| format!("cannot read {}", list.display()))?,
        };
        ensure!(
            listed_sum(&sums, &name).is_none_or(|listed| listed.eq_ignore_ascii_case(&sha256)),
            "its checksum differs from the one in {}; copy the file again",
            list.display()
        );

        Ok(Self { path: path.into(), platform, content, sha256 })
    }
}

/// Determines a file's platform. A package's metadata is compressed, so its architecture comes from
/// its name, and the host verifies it.
fn identify(name: &str, content: &[u8]) -> anyhow::Result<Platform> {
    let kind = match content {
        [0x7f, b'E', b'L', b'F', ..] => {
            return Ok(Platform { kind: Kind::Binary, architecture: Some(elf_machine(content)?) });
        }
        [0xed, 0xab, 0xee, 0xdb, ..] => Kind::Rpm,
        _ if content.starts_with(b"!<arch>\ndebian-binary") => Kind::Deb,
        _ => bail!("it is not a Linux binary, a .deb or an .rpm"),
    };

    let named = ARCHITECTURES
        .iter()
        .find(|known| name.contains(known.uname) || name.contains(known.debian));
    Ok(Platform { kind, architecture: named.map(|architecture| architecture.uname) })
}

/// Returns the architecture of a little-endian 64-bit ELF file. See `elf(5)` for the offsets.
fn elf_machine(content: &[u8]) -> anyhow::Result<&'static str> {
    const TRUNCATED: &str = "the binary is truncated; copy it again";
    let header = content.get(..64).context(TRUNCATED)?;
    let field = |offset: usize, size: usize| {
        let bytes = header[offset..offset + size].iter().rev();
        bytes.fold(0, |value: u64, &byte| (value << 8) | u64::from(byte))
    };

    let e_machine = field(18, 2);
    let architecture = ARCHITECTURES.iter().find(|known| known.elf == e_machine);
    let architecture = architecture.context("the binary is not for x86-64 or arm64")?;

    // A truncated binary may still start, so check for the section headers, which linkers put last.
    let e_shoff = field(40, 8);
    let e_shentsize = field(58, 2);
    let e_shnum = field(60, 2);
    ensure!(e_shoff.saturating_add(e_shentsize * e_shnum) <= content.len() as u64, TRUNCATED);
    Ok(architecture.uname)
}

/// Returns the checksum of the file `name` in the output of `sha256sum`.
fn listed_sum<'a>(sums: &'a str, name: &str) -> Option<&'a str> {
    let mut entries = sums.lines().filter_map(|line| line.split_once(' '));
    let bare = |file: &'a str| file.trim_start_matches([' ', '*']).trim_start_matches("./");
    entries.find(|(_, file)| bare(file) == name).map(|(sum, _)| sum)
}

struct Architecture {
    uname: &'static str,
    debian: &'static str,
    elf: u64,
}

const ARCHITECTURES: [Architecture; 2] = [
    Architecture { uname: "x86_64", debian: "amd64", elf: 62 },
    Architecture { uname: "aarch64", debian: "arm64", elf: 183 },
];

#[cfg(test)]
mod tests {
    use super::*;

    const DEB: &[u8] = b"!<arch>\ndebian-binary";

    #[test]
    fn kind_comes_from_the_content() {
        let rpm = &[0xed, 0xab, 0xee, 0xdb][..];
        for (name, content, kind, architecture) in [
            ("weft_0.4.0_arm64.deb", DEB, Kind::Deb, Some("aarch64")),
            ("weft.rpm", DEB, Kind::Deb, None),
            ("weft-0.4.0-1.x86_64.rpm", rpm, Kind::Rpm, Some("x86_64")),
            ("weft-linux-x86_64", &elf(183)[..], Kind::Binary, Some("aarch64")),
        ] {
            assert_eq!(identify(name, content).unwrap(), Platform { kind, architecture }, "{name}");
        }
    }

    #[test]
    fn truncated_and_foreign_files_are_refused() {
        let whole = elf(62);
        assert!((0..whole.len()).all(|length| identify("weft", &whole[..length]).is_err()));
        assert!(identify("weft", &elf(243)).is_err());
        assert!(identify("weft.deb", b"<html>404</html>").is_err());
    }

    #[test]
    fn listed_checksum_must_match() {
        let dir = tempfile::tempdir().unwrap();
        let (path, list) = (dir.path().join("weft.deb"), dir.path().join("SHA256SUMS"));
        fs::write(&path, DEB).unwrap();
        let sum = ReleaseFile::read(&path).unwrap().sha256;
        fs::write(&list, format!("0  old-weft.deb\n{sum} *./weft.deb\n")).unwrap();
        assert!(ReleaseFile::read(&path).is_ok());
        fs::write(&path, [DEB, b"x"].concat()).unwrap();
        assert!(ReleaseFile::read(&path).is_err());
    }

    /// Returns an ELF header that is followed by one section header.
    fn elf(machine: u8) -> Vec<u8> {
        let mut file = vec![0; 128];
        file[..4].copy_from_slice(b"\x7fELF");
        (file[18], file[40], file[58], file[60]) = (machine, 64, 64, 1);
        file
    }
}
