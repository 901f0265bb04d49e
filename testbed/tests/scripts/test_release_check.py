"""Tests `make release-check` in a scratch repository, whose targets only log their names."""

import re
import runpy
import shutil
import signal
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TARGETS = {target.name: target for target in runpy.run_path(str(ROOT / "testbed/release-check"))["TARGETS"]}

# A target fails while `fail-NAME` exists, and does not end while `hold-NAME` exists.
MAKEFILE = f"""
{" ".join(TARGETS)}:
\t@echo $@$(SEEDS) >>target/ran
\t@while [ -e target/hold-$@ ]; do sleep 0.05; done
\t@[ ! -e target/fail-$@ ]
test-platforms: test-firewalls
release-check:
\t@testbed/release-check
"""


class Runs(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name in ["agent/src/main.rs", "docs/guides/ingress.md", "docs/concepts.md", "testbed/sim/main.rs"]:
            self.write(name)
        self.write("Makefile", MAKEFILE)
        self.write(".gitignore", "/target")
        self.write("target/ran")
        shutil.copy(ROOT / "testbed/release-check", self.root / "testbed")
        self.git("init")
        self.commit()

    def test_second_run_repeats_only_failures(self):
        self.write("target/fail-soak")
        status, table = self.check()
        self.assertEqual((status, self.ran()), (1, list(TARGETS)))
        self.assertRegex(table, r"soak +FAILED")
        (self.root / "target/fail-soak").unlink()
        self.assertEqual((self.check()[0], self.ran()), (0, ["soak"]))
        self.assertEqual((self.check()[0], self.ran()), (0, []))

    def test_change_repeats_only_the_targets_that_read_it(self):
        self.check()
        self.ran()
        for name, readers in [
            ("docs/concepts.md", []),
            ("docs/reference/limits.md", []),
            ("docs/reference/findings.md", ["test-properties"]),
            ("docs/guides/ingress.md", ["test-recipes"]),
            ("testbed/sim/main.rs", ["test-properties", "sim", "test-oldest-rust"]),
            ("testbed/src/soak/model.rs", ["soak", "test-oldest-rust"]),
            ("testbed/src/benches/paths.rs", ["test-oldest-rust"]),
            ("new/file", list(TARGETS)),
        ]:
            self.write(name, "changed")
            self.commit()
            self.assertEqual((self.check()[0], self.ran()), (0, readers), name)

    def test_uncommitted_change_cannot_pass_targets_that_build_the_commit(self):
        self.write("agent/src/main.rs", "changed")
        status, table = self.check()
        self.assertEqual(status, 1)
        self.assertEqual(re.findall(r"(\S+) +not run\n(?!$)", table), ["dist", "test-install", "test-reproducible"])

    def test_selection_fails_until_the_rest_has_run(self):
        self.assertEqual((self.check("sim")[0], self.ran()), (1, ["sim"]))
        self.assertEqual((self.check("sim", "simulate")[0], self.ran()), (2, []))

    def test_variables_cannot_shorten_a_target(self):
        subprocess.run(["make", "release-check", "SEEDS=1"], cwd=self.root, check=True, capture_output=True)
        self.assertEqual(self.ran(), list(TARGETS))

    def test_interrupted_run_continues_with_its_target(self):
        first = self.start_and_hold("soak")
        first.send_signal(signal.SIGTERM)
        self.assertRegex(first.communicate(timeout=60)[0], r"soak +not run")
        self.ran()
        (self.root / "target/hold-soak").unlink()
        self.assertEqual((self.check()[0], self.ran()), (0, list(TARGETS)[list(TARGETS).index("soak") :]))

    def test_second_run_waits_for_the_first(self):
        first, second = self.start_and_hold("soak"), self.start()
        self.assertIn("waiting", second.stdout.readline())
        (self.root / "target/hold-soak").unlink()
        self.assertEqual((first.wait(60), second.wait(60), self.ran()), (0, 0, list(TARGETS)))

    def test_change_during_a_target_discards_its_result(self):
        run = self.start_and_hold("test-recipes")
        self.write("docs/guides/ingress.md", "changed")
        self.commit()
        (self.root / "target/hold-test-recipes").unlink()
        self.assertEqual(run.wait(60), 1)
        self.write("docs/guides/ingress.md")
        self.commit()
        self.ran()
        self.assertEqual((self.check()[0], self.ran()), (0, ["test-recipes"]))

    def start(self, *arguments):
        command = [self.root / "testbed/release-check", *arguments]
        run = self.enterContext(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True))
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

    def write(self, name, text=""):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def git(self, *arguments):
        settings = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", *settings, *arguments], cwd=self.root, check=True, capture_output=True)

    def commit(self):
        self.git("add", ".")
        self.git("commit", "-m", "Change")


class Inputs(unittest.TestCase):
    def test_every_slow_target_is_listed(self):
        defined = set(re.findall(r"(?m)^(test-[a-z-]+):", (ROOT / "Makefile").read_text()))
        self.assertEqual(defined - set(TARGETS), {"test-oldest-nft", "test-newest-nft"}, "`make test` runs these two")

    def test_targets_list_their_tests_and_the_pages_that_those_name(self):
        pages = [str(page.relative_to(ROOT)) for page in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]]
        checked = 0
        for source in ROOT.glob("testbed/tests/**/*.rs"):
            code = re.sub(r"(?m)^\s*//.*", "", source.read_text())
            named = re.findall(r'([\w-]+\.md)"', code)
            files = [str(source.relative_to(ROOT)), *(page for page in pages if Path(page).name in named)]
            for name in set(re.findall(r'#\[ignore = "[^"]*make ([a-z-]+)', code)):
                self.assertEqual(TARGETS[name].inputs(files), files, f"the inputs of {name}")
                checked += 1
        self.assertGreater(checked, 10)
