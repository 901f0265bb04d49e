"""Tests the tiers with the real Cargo and cargo-nextest, on a crate with one test of each kind."""

import re

from scratch import ROOT, Scratch

MANIFEST = """
package = { name = "weft-testbed", edition = "2024" }
test = [{ name = "kernel", test = false, bench = true }]
"""
RECIPES = """
upgrade:
\ttestbed/runner/suite 'ignored($@) | binary(kernel) & test(l)'
soak:
\ttestbed/runner/suite 'ignored($@)'
test-oldest-nft test-newest-nft bench-deploy:
list-suites:
\t@printf '%s\\n' 'release;upgrade;;;' 'nightly;soak;;;'
"""
# The real configuration, with the scratch crate's names and a few tests in place of the real ones.
DEFAULTS = (ROOT / ".config/nextest.toml").read_text().partition("[profile.quick]")[0].replace("(clusters)", "(kernel)")
CONFIG = re.sub(r"package\(weft-\w+\)", "none()", DEFAULTS) + """
[profile.quick]
default-filter = 'kind(lib) - test(thorough)'
[profile.slow]
status-level = "pass"
"""
LIBRARY = """
pub fn is_privileged() -> [bool; 2] {
    let runs = |line| std::process::Command::new("sh").args(["-c", line]).status().unwrap().success();
    ["/usr/bin/unshare --net /bin/true", "command -v git"].map(runs)
}
#[test] fn plain() { assert_eq!(is_privileged(), [false; 2]) }
#[test] #[ignore = "needs root: run `make test`"] fn root() { assert_eq!(is_privileged(), [true; 2]) }
#[test] #[ignore = "needs root: run `make test-all`"] fn thorough() { root() }
"""
KERNEL = """
#[test] fn lab() { assert_eq!(weft_testbed::is_privileged(), [true; 2]) }
#[test]
#[ignore = "run `make upgrade`"] fn slow() {}
#[test]
#[ignore = "run `make soak`"] fn endless() {}
"""


class Tiers(Scratch):
    def setUp(self) -> None:
        super().setUp()
        self.copy("rust-toolchain.toml", *(f"testbed/runner/{name}" for name in ("tiers", "suite", "release-check", "run-tests", "unprivileged")))
        self.write(".config/nextest.toml", CONFIG)
        self.write(".ci/tools", "#!/bin/sh")
        self.environment["PATH"] = f"{ROOT}/target/tools/bin:{self.environment['PATH']}"
        self.write("Makefile", "include testbed/runner/suites.mk")
        self.write("Cargo.toml", MANIFEST)
        self.write("testbed/runner/suites.mk", RECIPES)
        self.write("src/lib.rs", LIBRARY)
        self.write("tests/kernel.rs", KERNEL)

    def test_each_tier_runs_its_tests_with_its_privileges(self) -> None:
        counts = self.sh("testbed/runner/tiers")
        self.assertIn("runs 1 tests, make test 2, and make test-all 4", counts)
        self.assertIn("make release-check adds 1, and make nightly the other 1", counts)

        quick, rest = ["plain", "root"], ["thorough", "lab"]
        for option, names in [("--quick", quick), ("--rest", rest), ("", quick + rest)]:
            output = self.sh(f"testbed/runner/run-tests {option} --status-level pass --color never")
            self.assertCountEqual(re.findall(r"PASS .* (\w+)\n", output), names)

    def test_suite_never_runs_a_slow_test_of_another_suite(self) -> None:
        # The recipe's `test(l)` also matches `endless`.
        output = self.sh("make upgrade CARGO_TERM_COLOR=never")
        self.assertCountEqual(re.findall(r"PASS .* (\w+)\n", output), ["slow", "lab"])

    def test_suite_without_tests_fails(self) -> None:
        self.assertIn("no tests to run", self.sh("testbed/runner/suite 'ignored(upgrade)' renamed", succeeds=False))
        self.assertIn("no slow test names `make old`", self.sh("testbed/runner/suite 'ignored(old)'", succeeds=False))

    def test_faults_are_named(self) -> None:
        tests = ["#[ignore] fn forgotten", '#[ignore = "make soak"] fn misplaced', "fn fuzz_parser"]
        tests.append('#[ignore = "make test"] fn thorough_too')
        self.write("src/lib.rs", LIBRARY + "".join(f"#[test] {test}() {{}}\n" for test in tests))
        self.write("src/undeclared.rs", "#[test] fn lost() {}")
        self.write("tests/suite.rs", "#[test] fn new() {}")
        self.write("tests/kernel.rs", KERNEL + '#[test]\n#[ignore = "make unlisted"] fn manual() {}')
        self.write("testbed/runner/suites.mk", RECIPES.replace("ignored($@) |", "test(renamed) |").replace("($@)", "(upgrade)"))
        output = self.sh("testbed/runner/tiers", succeeds=False)
        for fault in [
            "forgotten belongs to no tier",
            "manual belongs to no tier",
            "slow names `make upgrade`, which does not run it",
            "cannot find misplaced",
            "thorough_too names `make test`",
            "does not run fuzz_parser",
            "lost is in no test binary",
            "suite runs as root",
            "`test(renamed)` in .config/nextest.toml or testbed/runner/suites.mk matches no test",
        ]:
            self.assertIn(fault, output)
