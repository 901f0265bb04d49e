"""Tests `make release-check` and `make nightly` in a scratch repository, whose targets only log their names."""

import json
import re
import runpy
import signal
import subprocess
import time
import tomllib
import unittest
from pathlib import Path

from scratch import ROOT, Scratch

SCRIPT = runpy.run_path(str(ROOT / "testbed/runner/release-check"))
TARGETS = {target.name: target for target in SCRIPT["TARGETS"]}
RELEASE = [target.name for target in SCRIPT["RELEASE"]]
NIGHTLY = [target.name for target in SCRIPT["NIGHTLY"]]

# A target fails while `fail-NAME` exists, and does not end while `hold-NAME` exists.
MAKEFILE = f"""
{" ".join(TARGETS)}:
\t@echo $@$(SEEDS) >>target/ran
\t@while [ -e target/hold-$@ ]; do sleep 0.05; done
\t@[ ! -e target/fail-$@ ]
test-platforms: test-firewalls
release-check:
\t@testbed/runner/release-check
nightly:
\t@testbed/runner/release-check --nightly
"""


def all_but(*names: str) -> list[str]:
    return [name for name in TARGETS if name not in names]


class Runs(Scratch):
    def setUp(self):
        super().setUp()
        members = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["members"]
        self.copy("testbed/runner/release-check", "testbed/runner/suites.mk", "Cargo.toml", *(f"{member}/Cargo.toml" for member in members))
        self.write("gossip/model/src/lib.rs", '#[path = "../../../shared/module.rs"] mod shared;')
        self.write("shared/module.rs", 'include_str!(\n"../docs/included.md")')
        self.write("target/bin/rustc", "#!/bin/sh\necho 1")
        self.environment["PATH"] = f"{self.root}/target/bin:{self.environment['PATH']}"
        for name in ["agent/src/main.rs", "docs/guides/health-checks.md", "docs/concepts.md", "testbed/sim/main.rs"]:
            self.write(name)
        self.write("Makefile", MAKEFILE)
        self.write(".gitignore", "/target")
        self.write("target/ran")
        self.commit()

    def test_second_run_repeats_only_failures(self) -> None:
        for options, tier, failing in [([], RELEASE, "test-deploy"), (["--nightly"], NIGHTLY, "soak")]:
            self.write(f"target/fail-{failing}")
            status, table = self.check(*options)
            self.assertEqual((status, self.ran()), (1, tier))
            self.assertRegex(table, rf"{failing} +FAILED")

            (self.root / f"target/fail-{failing}").unlink()
            self.assertEqual((self.check(*options)[0], self.ran()), (0, [failing]))
            self.assertEqual((self.check(*options)[0], self.ran()), (0, []))

    def test_change_repeats_only_the_targets_that_read_it(self):
        self.sh("make release-check nightly")
        self.ran()
        for name, readers in [
            ("docs/concepts.md", []),
            ("docs/reference/limits.md", []),
            ("docs/reference/findings.md", ["test-properties"]),
            ("docs/guides/health-checks.md", ["test-recipes"]),
            ("testbed/sim/main.rs", ["test-properties", "sim"]),
            ("testbed/randomised/src/soak/model.rs", ["soak"]),
            ("testbed/bench/src/paths.rs", ["test-benchmarks"]),
            ("deploy/build-static.sh", ["dist", "test-install", "test-reproducible", "test-platforms"]),
            ("new/file", all_but("sim", "fuzz")),
            ("agent/cli/src/lib.rs", all_but("sim", "fuzz")),
            ("docs/included.md", ["sim", "fuzz"]),
        ]:
            self.write(name, "changed")
            self.commit()
            self.sh("make release-check nightly")
            self.assertEqual(self.ran(), readers, name)

    def test_new_compiler_repeats_a_target(self) -> None:
        self.check("--nightly", "sim")
        self.write("target/bin/rustc", "#!/bin/sh\necho 2")
        self.check("--nightly", "sim")
        self.assertEqual(self.ran(), ["sim", "sim"])

    def test_uncommitted_change_cannot_pass_targets_that_build_the_commit(self):
        self.write("agent/src/main.rs", "changed")
        for options, names in [([], ["dist", "test-install"]), (["--nightly"], ["test-cargo-install", "test-reproducible"])]:
            status, table = self.check(*options)
            self.assertEqual(status, 1)
            self.assertEqual(re.findall(r"(\S+) +not run\n(?!$)", table), names)

    def test_selection_fails_until_the_rest_has_run(self):
        self.assertEqual((self.check("dist")[0], self.ran()), (1, ["dist"]))
        self.assertEqual((self.check("dist", "distribute")[0], self.ran()), (2, []))

    def test_nightly_judges_only_its_selection(self) -> None:
        self.assertEqual(json.loads(self.check("--nightly", "--list")[1]), NIGHTLY)
        self.write("target/fail-soak")
        self.assertEqual((self.check("--nightly", "soak")[0], self.ran()), (1, ["soak"]))
        self.assertEqual((self.check("--nightly", "sim")[0], self.ran()), (0, ["sim"]))

    def test_target_of_the_other_tier_is_refused_with_its_command(self) -> None:
        status, message = self.check("sim")
        self.assertEqual((status, self.ran()), (2, []))
        self.assertIn("make nightly TARGETS=sim", message)

    def test_variables_cannot_shorten_a_target(self):
        self.sh("make release-check nightly SEEDS=1")
        self.assertEqual(self.ran(), list(TARGETS))

    def test_interrupted_run_continues_with_its_target(self):
        first = self.start_and_hold("test-deploy")
        first.send_signal(signal.SIGTERM)
        self.assertRegex(first.communicate(timeout=60)[0], r"test-deploy +not run")
        self.ran()
        (self.root / "target/hold-test-deploy").unlink()
        self.assertEqual((self.check()[0], self.ran()), (0, RELEASE[RELEASE.index("test-deploy") :]))

    def test_second_run_waits_for_the_first(self):
        first, second = self.start_and_hold("test-deploy"), self.start()
        self.assertIn("waiting", second.stdout.readline())
        (self.root / "target/hold-test-deploy").unlink()
        self.assertEqual((first.wait(60), second.wait(60), self.ran()), (0, 0, RELEASE))

    def test_change_during_a_target_discards_its_result(self):
        run = self.start_and_hold("test-recipes")
        self.write("docs/guides/health-checks.md", "changed")
        self.commit()
        (self.root / "target/hold-test-recipes").unlink()
        self.assertEqual(run.wait(60), 1)
        self.write("docs/guides/health-checks.md")
        self.commit()
        self.ran()
        self.assertEqual((self.check()[0], self.ran()), (0, ["test-recipes"]))

    def start(self, *arguments):
        command = [self.root / "testbed/runner/release-check", *arguments]
        run = self.enterContext(subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True))
        self.addCleanup(run.terminate)
        return run

    def start_and_hold(self, target):
        self.write(f"target/hold-{target}")
        run, deadline = self.start(), time.monotonic() + 60
        while target not in (self.root / "target/ran").read_text().split():
            self.assertLess(time.monotonic(), deadline, f"{target} did not start")
            time.sleep(0.05)
        return run

    def check(self, *arguments):
        run = self.start(*arguments)
        output, _ = run.communicate(timeout=120)
        return run.returncode, output

    def ran(self):
        """Returns the targets that have started since the last call."""
        names = (self.root / "target/ran").read_text().split()
        self.write("target/ran")
        return names


class Inputs(unittest.TestCase):
    def test_every_slow_target_is_listed(self):
        defined = set(re.findall(r"(?m)^(test-[a-z-]+):", (ROOT / "testbed/runner/suites.mk").read_text()))
        self.assertEqual(defined - set(TARGETS), {"test-oldest-nft", "test-newest-nft"}, "`make test-all` runs these two")

    def test_release_check_has_only_the_scenarios_of_a_release(self) -> None:
        scenarios = "upgrade deploy install systemd tutorial recipes dashboard"
        self.assertCountEqual(RELEASE, ["dist", *(f"test-{name}" for name in scenarios.split())])

    def test_ci_runs_each_part_of_test_all_once(self) -> None:
        def commands(*targets: str) -> list[str]:
            printed = subprocess.check_output(["make", "--dry-run", "--no-print-directory", *targets], cwd=ROOT, text=True)
            return [line for line in printed.splitlines() if "run-tests" not in line]

        self.assertIn("step make test\nstep make test-rest\n", (ROOT / ".ci/run").read_text())
        self.assertCountEqual(commands("test", "test-rest"), commands("test-all"))

    def test_crates_are_those_of_the_makefile(self) -> None:
        for name in ("sim", "fuzz"):
            recipe = subprocess.check_output(["make", "--dry-run", name], cwd=ROOT, text=True)
            self.assertEqual(set(re.findall(r"-p (weft-\w+)", recipe)), set(TARGETS[name].crates), name)

    def test_sim_and_fuzz_read_only_their_crates(self) -> None:
        files = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines()
        inputs = {name: TARGETS[name].inputs(files) for name in ("sim", "fuzz")}
        for readers, paths in [
            ([], "agent/cli/ agent/src/ docs/reference/cli.md deploy/install.sh testbed/src/ vxlan/tests/"),
            (["sim"], "testbed/sim/src/ gossip/ipam/tests/"),
            ([], "agent/daemon/ docs/openapi.json"),
            (["fuzz"], "agent/engines/plugins/src/ agent/tests/engines/podman-5.4.jsonl"),
            (["fuzz"], "gossip/replication/tests/sim/cluster.rs vxlan/tunnel/fuzz/src/"),
            (["sim", "fuzz"], "agent/control/src/ agent/engines/docker/src/ Cargo.lock Cargo.toml rust-toolchain.toml .cargo/"),
        ]:
            for path in paths.split():
                found = [name for name, read in inputs.items() if any(file.startswith(path) for file in read)]
                self.assertEqual(found, readers, path)

    def test_targets_list_their_tests_and_the_pages_that_those_name(self):
        pages = [str(page.relative_to(ROOT)) for page in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]]
        checked = 0
        for source in ROOT.glob("testbed/tests/**/*.rs"):
            code = re.sub(r"(?m)^\s*//.*", "", source.read_text())
            named = re.findall(r'([\w-]+\.md)"', code)
            files = [str(source.relative_to(ROOT)), *(page for page in pages if Path(page).name in named)]
            for name in set(re.findall(r'#\[ignore = "[^"]*make ([a-z-]+)', code)) - {"bench-deploy"}:
                self.assertEqual(TARGETS[name].inputs(files), files, f"the inputs of {name}")
                checked += 1
        self.assertGreater(checked, 10)
