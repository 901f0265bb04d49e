#!/usr/bin/env python3
"""Writes the licence texts and the SBOM of the static binary for MACHINE to DIR.

Usage: notices.py MACHINE DIR [FILE...]

DIR/licences.txt and DIR/sbom.cdx.json (CycloneDX 1.5) cover the linked crates, Rust's standard
library, the dashboard's vendored JavaScript, and the static C libraries. They also cover the Debian
package of each FILE, for an image that contains these files.
"""

import html
import json
import platform
import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

ROOT = Path(__file__).resolve().parents[2]
COMMON_LICENCES = Path("/usr/share/common-licenses")
LICENCE_FILE = re.compile(r"(?i)(licen[cs]e|unlicense|copying|copyright|notice)(?!.*\.(rs|yml)$)")
STATIC_LIBRARIES = ["libc.a", "libgcc.a", "libgcc_eh.a"]
WEFT = "weft"


@dataclass
class Component:
    name: str
    version: str
    purl: str
    texts: list[str]
    # An SPDX expression. Debian's copyright files have none.
    licence: str | None = None
    sha256: str | None = None
    properties: dict[str, str] = field(default_factory=dict)

    def title(self) -> str:
        return f"{self.name} {self.version}"

    def summary(self) -> str:
        details = [f"{name}: {value}" for name, value in self.properties.items()]
        return f"{self.title()}: {self.licence or '; '.join(details)}"

    def cyclonedx(self) -> dict[str, Any]:
        entry: dict[str, Any] = {
            "type": "library",
            "bom-ref": self.purl,
            "name": self.name,
            "version": self.version,
            "purl": self.purl,
        }
        if self.licence:
            entry["licenses"] = [{"expression": self.licence}]
        if self.sha256:
            entry["hashes"] = [{"alg": "SHA-256", "content": self.sha256}]
        if self.properties:
            pairs = self.properties.items()
            entry["properties"] = [{"name": f"weft:{name}", "value": it} for name, it in pairs]
        return entry


def run(*command: str) -> str:
    return subprocess.check_output(command, cwd=ROOT, encoding="utf-8").strip()


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace")


def crates(target: str) -> tuple[list[Component], dict[str, set[str]]]:
    """Returns the third-party crates in the binary, and the dependencies of each and of weft."""
    metadata = run(
        "cargo", "metadata", "--locked", "--format-version=1", "--filter-platform", target
    )
    packages = {(it["name"], it["version"]): it for it in json.loads(metadata)["packages"]}
    locked = tomllib.loads(read(ROOT / "Cargo.lock"))["package"]
    checksums = {(it["name"], it["version"]): it.get("checksum") for it in locked}
    # The graph of `cargo metadata` also has the features that only tests enable.
    options = "--locked --package=weft-agent --edges=normal,no-proc-macro --prefix=depth"
    tree = run("cargo", "tree", *options.split(), "--color=never", "--target", target)

    found: dict[str, Component] = {}
    graph: dict[str, set[str]] = defaultdict(set)
    ancestors: list[str] = []
    for depth, name, version in re.findall(r"(?m)^(\d+)(\S+) v(\S+)", tree):
        package = packages[name, version]
        purl = f"pkg:cargo/{name}@{quote(version)}" if package["source"] else WEFT
        del ancestors[int(depth) :]
        if purl != WEFT:
            graph[ancestors[-1]].add(purl)
            if purl not in found:
                # A slash is Cargo's former spelling of OR.
                licence = package["license"].replace("/", " OR ")
                texts = crate_texts(Path(package["manifest_path"]).parent, licence)
                found[purl] = Component(
                    name, version, purl, texts, licence, checksums[name, version]
                )
        ancestors.append(purl)
    return [found[purl] for purl in sorted(found)], graph


def crate_texts(directory: Path, licence: str) -> list[str]:
    """Searches subdirectories too, because a crate may bundle a C library."""
    files = sorted(
        it for it in directory.rglob("*") if LICENCE_FILE.match(it.name) and it.is_file()
    )
    if files:
        return [read(file) for file in files]
    # Unlike MIT and BSD, this licence has no copyright line to fill in.
    if " AND " not in licence and "Apache-2.0" in licence.split(" OR "):
        return [read(COMMON_LICENCES / "Apache-2.0")]
    sys.exit(f"notices.py: the crate {directory.name} has no text for its licence, {licence}")


def standard_library() -> Component:
    version = run("rustc", "--version").split()[1]
    docs = Path(run("rustc", "--print", "sysroot")) / "share/doc/rust"
    # The page quotes its dependencies' licences in <pre> elements. Most of them are identical.
    parts = re.split(r"</?pre>", read(docs / "COPYRIGHT-library.html"))
    outline = re.sub(r"\s*\n\s*", "\n", re.sub(r"<[^>]*>", "", "".join(parts[::2])))
    texts = [html.unescape(text) for text in [outline, *parts[1::2]]]
    names = ["Apache-2.0", "BSD-2-Clause", "MIT", "Unicode-3.0"]
    texts += [read(docs / f"licenses/{name}.txt") for name in names]
    licence = "(Apache-2.0 OR MIT) AND Unicode-3.0"
    return Component("rust-std", version, f"pkg:generic/rust-std@{version}", texts, licence)


def dashboard() -> list[Component]:
    script = ROOT / "agent/cli/src/monitoring/dashboard/preact.js"
    header = re.match(r"/\*! htm (\S+) \(Apache-2.0\) with Preact (\S+) \(MIT\)", read(script))
    if not header:
        sys.exit(f"notices.py: the first line of {script} lacks the libraries' versions")
    htm, preact = header.groups()
    apache, mit = read(COMMON_LICENCES / "Apache-2.0"), read(script.with_suffix(".LICENSE"))
    return [
        Component("htm", htm, f"pkg:npm/htm@{htm}", [apache], "Apache-2.0"),
        # htm's bundle does not record Preact's exact version.
        Component("preact", preact, "pkg:npm/preact", [mit], "MIT"),
    ]


def owners(files: list[str]) -> list[str]:
    """Returns the Debian packages that installed the files."""
    # dpkg may know a file in /usr/lib by its path in /lib.
    paths = [str(Path(file).resolve()) for file in files]
    aliases = [path.removeprefix("/usr") for path in paths]
    search = ["dpkg-query", "--search", *paths, *aliases]
    listing = subprocess.run(search, capture_output=True, encoding="utf-8", check=False).stdout
    known = {path: package for package, path in re.findall(r"(?m)^(\S+): (/.*)", listing)}
    packages = set()
    for path, alias in zip(paths, aliases, strict=True):
        package = known.get(path) or known.get(alias)
        if not package:
            sys.exit(f"notices.py: cannot find the licence of {path}: no Debian package owns it")
        packages.add(package)
    return sorted(packages)


def distribution() -> tuple[str, str]:
    """Returns the name and release by which scanners select the advisories for Debian packages."""
    system = platform.freedesktop_os_release()
    return system["ID"], system.get("VERSION_ID") or system["VERSION_CODENAME"]


def debian_package(package: str) -> Component:
    fields = [
        "Package",
        "Version",
        "Architecture",
        "source:Package",
        "source:Version",
        "Built-Using",
    ]
    template = "|".join(f"${{{name}}}" for name in fields)
    values = run("dpkg-query", "--show", "--showformat", template, package).split("|")
    name, version, architecture, source, source_version, built_using = values
    properties = {"source-package": f"{source} (= {source_version})"}
    # A cross-compiler's libraries name their real source only here.
    if built_using:
        properties["built-using"] = built_using

    notice = read(Path("/usr/share/doc") / name / "copyright")
    cited = sorted(set(re.findall(r"common-licenses/([\w.-]*\w)", notice)))
    texts = [notice, *(read(COMMON_LICENCES / it) for it in cited)]
    vendor, release = distribution()
    upstream = quote(f"{source}@{source_version}")
    qualifiers = f"arch={architecture}&distro={vendor}-{release}&upstream={upstream}"
    purl = f"pkg:deb/{vendor}/{name}@{quote(version)}?{qualifiers}"
    return Component(name, version, purl, texts, properties=properties)


def licences(weft: Component, components: list[Component]) -> str:
    """Lists the components, and then each distinct text once, below the components that use it."""
    texts: dict[str, tuple[str, list[str]]] = {}
    for component in [weft, *components]:
        for text in component.texts:
            _, users = texts.setdefault(" ".join(text.split()), (text.strip("\n"), []))
            if component.title() not in users:
                users.append(component.title())
    rule = "=" * 79
    lines = [
        f"{weft.title()} is licensed under {weft.licence}. It includes the software listed below.",
        "To download a source package, run `apt-get source NAME=VERSION`.",
        "To link weft with another glibc, run deploy/build-static.sh in weft's source.",
        "",
        *(component.summary() for component in components),
    ]
    for text, users in texts.values():
        lines += ["", rule, *users, rule, "", text]
    return "\n".join(lines) + "\n"


def sbom(weft: Component, components: list[Component], graph: dict[str, set[str]]) -> str:
    crate_purls = set().union(*graph.values())
    direct = graph[WEFT] | {it.purl for it in components if it.purl not in crate_purls}
    vendor, release = distribution()
    system = {"type": "operating-system", "bom-ref": vendor, "name": vendor, "version": release}
    packages = {purl for purl in direct if purl.startswith("pkg:deb/")}
    edges = {weft.purl: direct | {vendor}, vendor: packages}
    edges |= {purl: graph[purl] for purl in sorted(crate_purls)}
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": weft.cyclonedx() | {"type": "application"}},
        "components": [system, *(component.cyclonedx() for component in components)],
        "dependencies": [{"ref": ref, "dependsOn": sorted(used)} for ref, used in edges.items()],
    }
    return json.dumps(document, indent=2) + "\n"


def main(machine: str, directory: Path, files: list[str]) -> None:
    package = tomllib.loads(read(ROOT / "Cargo.toml"))["workspace"]["package"]
    version = package["version"]
    purl = f"pkg:generic/weft@{version}?arch={machine}"
    weft = Component(WEFT, version, purl, [read(ROOT / "LICENSE")], package["license"])

    linked, graph = crates(f"{machine}-unknown-linux-gnu")
    archives = [
        run(f"{machine}-linux-gnu-gcc", f"-print-file-name={it}") for it in STATIC_LIBRARIES
    ]
    system = [debian_package(owner) for owner in owners(archives + files)]
    components = [*system, standard_library(), *dashboard(), *linked]

    directory.mkdir(parents=True, exist_ok=True)
    (directory / "licences.txt").write_text(licences(weft, components), encoding="utf-8")
    (directory / "sbom.cdx.json").write_text(sbom(weft, components, graph), encoding="utf-8")


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(sys.argv[1], Path(sys.argv[2]), sys.argv[3:])
