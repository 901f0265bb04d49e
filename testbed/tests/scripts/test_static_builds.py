"""Counts the static builds of the release targets. Cargo and the packaging tools are stand-ins."""

import platform

from scratch import Scratch

# Like Cargo, it builds again after a change to the source, the commit, the flags or the date.
CARGO = """#!/bin/bash
[ "$1" != --version ] || echo cargo 1.100.0
[[ $* =~ --profile\\ dist\\ --target\\ (.*)\\ --target-dir\\ (.*)\\ -p ]] || exit 0
out=${BASH_REMATCH[2]}/${BASH_REMATCH[1]}/dist
inputs="$(stat -c %y agent/src/main.rs) $(git rev-parse HEAD) $CARGO_ENCODED_RUSTFLAGS $SOURCE_DATE_EPOCH"
grep -qsxF "$inputs" "$out/inputs" && exit
mkdir -p "$out"
echo "$inputs" >"$out/inputs"
echo "$(git status --porcelain --untracked-files=no) ${LEAK_PATH:+$PWD}" >"$out/weft"
echo "${BASH_REMATCH[1]%%-*}" >>"$BUILDS"
"""
UNUSED = "deploy/deps.sh deploy/install.sh deploy/image.sh deploy/package/build.sh testbed/programs/systemd-tree testbed/runner/suite"


class StaticBuilds(Scratch):
    def setUp(self) -> None:
        super().setUp()
        self.copy("Makefile", "Cargo.toml", ".gitignore", "README.md", "agent/src/main.rs", "testbed/runner/suites.mk", "testbed/bench/benchmarks.mk")
        self.copy("deploy/dist.sh", "deploy/build-static.sh", "deploy/package/reproduce.sh")
        for name in (*UNUSED.split(), "stand-ins/lintian", "stand-ins/rpmlint"):
            self.write(name, "#!/bin/sh")
        self.write("deploy/package/notices.py", '#!/bin/sh\nmkdir -p "$2"; cd "$2"; touch licences.txt sbom.cdx.json')
        self.write("stand-ins/cargo", CARGO)
        self.write("stand-ins/rustc", "#!/bin/sh\necho /")
        for machine in (platform.machine(), "aarch64"):
            self.write(f"stand-ins/{machine}-linux-gnu-objcopy", '#!/bin/sh\ncp "$3" "$4"')
        self.environment |= {"PATH": f"{self.root}/stand-ins:/usr/bin:/bin", "BUILDS": f"{self.root}/target/builds"}
        self.commit()

    def test_three_targets_share_two_builds(self) -> None:
        for target, builds in [("dist", 1), ("test-install", 1), ("test-reproducible", 2)]:
            self.sh(f"make {target}")
            self.assertEqual(self.sh("cat target/builds").split().count(platform.machine()), builds, target)

    def test_binary_of_a_dirty_checkout_is_not_reused(self) -> None:
        self.sh("echo >>README.md; make dist; git checkout README.md; make test-reproducible")

    def test_different_binaries_fail(self) -> None:
        self.assertIn("the builds differ", self.sh("LEAK_PATH=1 make dist test-reproducible", succeeds=False))
