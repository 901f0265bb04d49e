//! Copies data between hosts with GNU tar, which keeps holes, ACLs and extended attributes.
//!
//! An archive is unpacked in the store's directory `partial`. It gets a name of its own only when
//! it is on disk, and has its source's digest.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, BufWriter, Read, Write},
    os::unix::ffi::OsStrExt as _,
    panic,
    path::{Path, PathBuf},
    process::{ChildStdin, Command, Stdio},
    thread,
};

use anyhow::{Context as _, bail, ensure};

use super::{
    checksums,
    directories::{self, parent_of, unremovable},
    entries::{self, Scope},
    mounts::resolve,
};
use crate::operations::{join, step::Host};

/// Writes an archive whose only top-level entry is the file or directory at `path`.
pub(super) fn send(host: &Host, path: &Path, output: &mut dyn Write) -> anyhow::Result<()> {
    let real = resolve(path)?;
    let mut command = tar();
    command.args(["-c", "--format=posix", "--sparse", "--null", "--no-recursion", "-T", "-"]);
    let mut tar = host.spawn(command.current_dir(parent_of(&real)?).stdout(Stdio::piped()))?;
    let names = tar.stdin.take().expect("the input is piped");
    let mut archive = tar.stdout.take().expect("the output is piped");
    let messages = tar.stderr.take().expect("the messages are piped");

    thread::scope(|scope| {
        let listing = scope.spawn(|| write_names(host, &real, names));
        let messages = scope.spawn(|| first_lines(messages));

        // Closing the pipe ends tar if the output has failed, and that ends both threads.
        let copied = copy(host, &mut archive, output);
        drop(archive);
        let status = tar.wait()?;

        copied?;
        let messages = join(messages)?;
        ensure!(status.success(), "tar cannot read {} ({status}): {messages}", real.display());
        join(listing)
    })
}

/// Unpacks an archive in place of any copy that was never verified. Returns tar's first warnings,
/// because tar succeeds even if it cannot set an ACL or an extended attribute.
pub(super) fn receive(host: &Host, store: &Path, input: &mut dyn Read) -> anyhow::Result<String> {
    let partial = store.join(PARTIAL);
    directories::create_private(store)?;
    directories::remove_tree(&partial)?;
    directories::create(&partial)?;

    let warnings = unpack(host, &partial, input);
    if warnings.is_err() {
        // Free the space, because the disk may be full. The next attempt reports a failure of this.
        let _ = directories::remove_tree(&partial);
    }
    warnings
}

/// Gives the unpacked archive the path `copy`, if it has the digest in `input`.
pub(super) fn verify(
    host: &Host,
    store: &Path,
    copy: &Path,
    input: &mut dyn Read,
) -> anyhow::Result<()> {
    let partial = store.join(PARTIAL);
    let unpacked = only_entry(&partial)?;

    // This thread is not scoped, so that a cancelled request does not wait for the disk.
    let flushed_store = store.to_owned();
    let flush = thread::spawn(move || directories::sync_file_system(&flushed_store));
    let actual = checksums::digest(host, &unpacked)?;
    let expected = io::read_to_string(input).context("cannot read the source's digest")?;
    ensure!(actual == expected.trim_end(), "the copy differs from its source");
    flush.join().unwrap_or_else(|payload| panic::resume_unwind(payload))?;

    directories::rename(&unpacked, copy)?;
    fs::remove_dir(&partial).with_context(|| unremovable(&partial))?;
    directories::sync_file_system(store)
}

fn unpack(host: &Host, directory: &Path, input: &mut dyn Read) -> anyhow::Result<String> {
    let mut command = tar();
    command.args(["-xp", "--warning=no-timestamp"]);
    let mut tar = host.spawn(command.current_dir(directory).stdout(Stdio::null()))?;
    let mut archive = tar.stdin.take().expect("the input is piped");
    let messages = tar.stderr.take().expect("the messages are piped");

    thread::scope(|scope| {
        let messages = scope.spawn(|| first_lines(messages));
        let copied = copy(host, input, &mut archive);
        drop(archive);
        let status = tar.wait()?;

        let messages = join(messages)?;
        ensure!(status.success(), "tar cannot unpack the copy ({status}): {messages}");
        // tar accepts an archive that is cut off between two files.
        copied?;
        Ok(messages)
    })
}

fn tar() -> Command {
    let mut tar = Command::new("tar");
    tar.args(["-f", "-", "--numeric-owner", "--acls", "--xattrs", "--xattrs-include=*"]);
    tar.arg("--xattrs-exclude=security.selinux");
    tar.env("LC_ALL", "C").env_remove("TAR_OPTIONS");
    tar.stdin(Stdio::piped()).stderr(Stdio::piped());
    tar
}

/// Lists the data at `root` for tar, by paths that start at the parent directory.
fn write_names(host: &Host, root: &Path, names: ChildStdin) -> anyhow::Result<()> {
    let parent = parent_of(root)?;
    let mut names = BufWriter::new(names);
    entries::walk(host, root, Scope::Data, &mut |entry| {
        let name = entry.path.strip_prefix(parent)?.as_os_str().as_bytes();
        Ok(names.write_all(&[b"./", name, b"\0"].concat())?)
    })?;
    Ok(names.flush()?)
}

fn copy(host: &Host, from: &mut dyn Read, to: &mut dyn Write) -> anyhow::Result<()> {
    let mut buffer = vec![0; 256 * 1024];
    loop {
        host.check()?;
        match from.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(length) => to.write_all(&buffer[..length]).context("cannot write the archive")?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error).context("cannot read the archive"),
        }
    }
}

/// Reads all messages, so that tar never blocks, and returns the first ten.
fn first_lines(messages: impl Read) -> io::Result<String> {
    let mut lines = Vec::new();
    for line in BufReader::new(messages).split(b'\n') {
        let line = line?;
        if lines.len() < 10 {
            lines.push(String::from_utf8_lossy(&line).into_owned());
        }
    }
    Ok(lines.join("\n"))
}

fn only_entry(directory: &Path) -> anyhow::Result<PathBuf> {
    let children = entries::children(directory, Scope::Everything)?;
    match &children.collect::<anyhow::Result<Vec<_>>>()?[..] {
        [child] => Ok(child.path()),
        _ => bail!("{} does not have exactly one copy", directory.display()),
    }
}

const PARTIAL: &str = "partial";

#[cfg(test)]
mod tests {
    use std::{ffi::OsStr, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn copy_gets_its_name_only_with_the_right_digest() {
        let host = Host::for_test("shop");
        let store = tempfile::tempdir().unwrap();
        let unpacked = store.path().join("partial/db");
        let copy = store.path().join("db-1");
        fs::create_dir_all(&unpacked).unwrap();
        fs::write(unpacked.join("table"), "rows").unwrap();
        let digest = checksums::digest(&host, &unpacked).unwrap();

        for wrong in ["", "0123\n"] {
            assert!(verify(&host, store.path(), &copy, &mut wrong.as_bytes()).is_err());
            assert!(!copy.exists());
        }

        verify(&host, store.path(), &copy, &mut format!("{digest}\n").as_bytes()).unwrap();
        assert_eq!(fs::read_to_string(copy.join("table")).unwrap(), "rows");
        assert!(!store.path().join(PARTIAL).exists());
    }

    #[test]
    #[ignore = "needs GNU tar: run `make test`"]
    fn archive_carries_awkward_names_and_fails_cleanly() {
        let host = Host::for_test("shop");
        let root = tempfile::tempdir().unwrap();
        let source = root.path().join("-db");
        let store = root.path().join("store");
        fs::create_dir_all(source.join("a\\n b")).unwrap();
        fs::write(source.join(OsStr::from_bytes(b"caf\xe9\n")), vec![1; 1_000_000]).unwrap();
        symlink("nowhere", source.join("link")).unwrap();
        fs::create_dir_all(store.join("partial/earlier")).unwrap();

        let mut archive = Vec::new();
        send(&host, &source, &mut archive).unwrap();
        assert_eq!(receive(&host, &store, &mut &archive[..]).unwrap(), "");
        let digest = checksums::digest(&host, &source).unwrap();
        verify(&host, &store, &store.join("db-1"), &mut digest.as_bytes()).unwrap();

        assert!(receive(&host, &store, &mut &archive[..500_000]).is_err());
        assert!(!store.join(PARTIAL).exists());
        assert!(send(&host, &source, &mut &mut [0; 100][..]).is_err());
        assert!(send(&host, &root.path().join("missing"), &mut Vec::new()).is_err());
    }
}
