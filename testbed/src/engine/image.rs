//! Builds the test image from local files, so that no registry is needed.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use crate::lab::command::Ran;

/// The name of the test image in every engine.
pub const IMAGE: &str = "weft-test";

/// Builds the image's root file system once per lab, and returns the path of its archive,
/// `image.tar` in `dir`. The image holds BusyBox, and a few glibc-linked tools with their
/// libraries.
///
/// # Errors
///
/// Fails if one of the tools is not installed.
pub fn make(dir: &Path) -> anyhow::Result<PathBuf> {
    let tar = dir.join("image.tar");
    if !tar.exists() {
        let mut command = Command::new("bash");
        command.args(["-ec", SCRIPT, "image"]).arg(dir.join("image")).arg(&tar);
        Ran::run(command, "build the test image".into())?.ok()?;
    }
    Ok(tar)
}

const SCRIPT: &str = r#"
root=$1 out=$2
mkdir -p "$root"/{bin,etc,tmp,proc,sys,dev,root,run}
cp "$(command -v busybox)" "$root/bin/busybox"
"$root/bin/busybox" --install "$root/bin"
for tool in ping getent iperf3 ss timeout; do
  path=$(command -v "$tool")
  rm -f "$root/bin/$tool"
  cp -L "$path" "$root/bin/$tool"
  libraries="$libraries $(ldd "$path" | grep -oE '/[^ ]+')"
done
for library in $libraries $(ls /lib/*/libnss_dns.so.2 /lib/*/libnss_files.so.2 /lib/*/libresolv.so.2); do
  mkdir -p "$root$(dirname "$library")"
  cp -Lu "$library" "$root$library"
done
printf 'root:x:0:0:root:/root:/bin/sh\n' >"$root/etc/passwd"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
tar -C "$root" --numeric-owner --owner=0 --group=0 -cf "$out.new" .
mv "$out.new" "$out"
rm -rf "$root"
"#;
