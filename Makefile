# The everyday targets. `make help-all` lists the others. Labs and package installation need root.

build: rust ## Build weft and the testbed (dev profile)
	@[ -x target/debug/weft ] || echo "The first build takes about 7 minutes on two cores."
	$(CARGO) build $(LAB_PROGRAMS)

demo: demo-check ## Run a three-host demo; KEEP=1 leaves it running
	@$(MAKE) --no-print-directory rust demo-deps build
	$(TESTBED) demo $(if $(KEEP),--keep)

check: check-code ## Check formatting, lints, links, dependencies and eBPF
	$(AT_ONCE) check-links check-scripts check-rules

test: deps application-deps deploy-deps ## Run the unit and kernel tests, a short simulation, and each use and engine end to end
	testbed/runner/run-tests --quick

test-all: deps application-deps deploy-deps ## Run those, and all other tests that CI runs
	testbed/runner/run-tests
	$(MAKE) other-tests

bench-check: deps ## Compare instruction counts; KEEP=1 records new ones
	testbed/bench/bench-check $(if $(KEEP),--keep)

release: rust ## Build an optimised weft binary
	$(CARGO) build --release -p weft-agent

install: release ## Install the binary, systemd unit and configuration on this host
	target/release/weft install

docs: ## Regenerate docs/reference/cli.md after a change to commands or help
	WEFT_WRITE_DOCS=1 $(CARGO) test --workspace --lib cli_reference

openapi: ## Regenerate docs/openapi.json after an API change
	WEFT_WRITE_OPENAPI=1 $(CARGO) test --workspace --lib openapi

site: ## Build the manual as a web site with mdBook, in target/site
	deploy/site/build.sh target/site

release-check: deps ## Build the release files, and run the scenarios that a release must pass; resumable, and TARGETS=... selects
	@testbed/runner/release-check $(TARGETS)

nightly: deps ## Run every other slow target; resumable, and TARGETS=... selects
	@testbed/runner/release-check --nightly $(TARGETS)

clean: ## Remove leftover labs and all build output
	@if [ -x $(TESTBED) ]; then $(TESTBED) sweep; fi
	$(CARGO) clean

include testbed/runner/suites.mk testbed/bench/benchmarks.mk

.DEFAULT_GOAL = help
CARGO ?= cargo
TESTBED = target/debug/weft-testbed
PROGRAMS = $(CURDIR)/target/programs
LAB_PROGRAMS = --workspace --bin weft --bin weft-testbed --example test_features
AT_ONCE = $(MAKE) --jobs --output-sync --no-print-directory
CLIPPY = $(CARGO) clippy --workspace --all-targets -- --deny warnings

# Under sudo, Cargo runs as the user who called it.
ifdef SUDO_UID
export PATH := $(CURDIR)/deploy/sudo:$(PATH)
endif

FIRST_TARGETS = build demo check test test-all bench-check release install docs openapi site release-check nightly clean
# Prints the name and description of each target.
DESCRIBE = awk -F ':.*\#\# ' '/^[a-z-]+:.*\#\# / {printf "  make %-18s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

help:
	@for target in $(FIRST_TARGETS); do $(DESCRIBE) | grep "make $$target "; done
	@printf '\n`make help-all` adds the slow test suites, the benchmarks and packaging.\n'

help-all:
	@$(DESCRIBE)

demo-ingress: demo-check ## Serve https://shop.test from three lab hosts with Docker, Traefik and an ACME test server
	@$(MAKE) --no-print-directory recipe-deps build
	WEFT_PROGRAMS=$(PROGRAMS) $(TESTBED) demo-ingress

rustdoc: rust ## Document all code, including private items, in target/rustdoc
	rm -rf target/rustdoc
	.ci/rustdoc --html target/rustdoc $(CARGO) build --profile test $(LAB_PROGRAMS) --bins --lib
	@echo "Open file://$(CURDIR)/target/rustdoc/index.html"

bpf: ## Recompile the fast path's programs after a change, and load them under Debian's kernels
	.ci/bpf --write
	@deploy/deps.sh cross
	for suite in bookworm trixie; do \
		testbed/platforms/vm $$suite amd64 vxlan/src/fast_path/programs/program.o testbed/platforms/verify-bpf || exit 1; \
	done

dist: deps ## Build and lint the release files: static binary, packages, image, licence texts, SBOMs and checksums
	@deploy/deps.sh packages $(if $(WEFT_ALSO_FOR),cross)
	deploy/dist.sh target/packages

docker-plugin: release ## Write the Docker swarm plugin to target/docker-plugin
	deploy/docker-plugin.sh target/release/weft target/docker-plugin

sweep: ## Remove leftover labs
	@if [ -x $(TESTBED) ]; then $(TESTBED) sweep; else echo "nothing to remove: the testbed is not built"; fi

# The parts of `make check` and `make test-all`.

check-code: rust
	@deploy/deps.sh lint
	@.ci/tools
	$(CARGO) fmt --all --check
	$(CLIPPY)

check-links:
	.ci/rustdoc --check $(CLIPPY)

check-scripts:
	.ci/lint-scripts

# Cargo's unused_dependencies lint cannot replace cargo-machete, because it skips dev-dependencies.
check-rules:
	.ci/walls
	target/tools/bin/cargo-machete --with-metadata --skip-target-dir
	target/tools/bin/cargo-deny --log-level error check bans licenses sources
	.ci/bpf

test-rest: deps application-deps ## Run the tests of test-all that make test leaves out
	testbed/runner/run-tests --rest
	$(MAKE) other-tests

# The tests that testbed/runner/run-tests does not run.
other-tests: check-monitoring
	$(AT_ONCE) tiers doctests script-tests
	$(MAKE) test-oldest-nft test-newest-nft

tiers:
	testbed/runner/tiers

check-monitoring: web-deps ## Check and test the Prometheus alerting rules
	promtool check rules deploy/monitoring/rules.yml
	promtool test rules deploy/monitoring/rules_test.yml

doctests:
	$(CARGO) test --workspace --doc

script-tests:
	python3 -B -m unittest discover testbed/tests/scripts

# Set-up.

# Builds the same programs as the tests do, so that the slow targets reuse their build.
lab-build: rust
	$(CARGO) build --profile test $(LAB_PROGRAMS)

randomised-build: rust
	$(CARGO) build --profile test $(LAB_PROGRAMS) --bin weft-randomised

rust:
	@needed=$$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml); \
	found=$$($(CARGO) --version | cut -d ' ' -f 2); \
	printf '%s\n' "$$needed" "$$found" | sort --version-sort --check=quiet || { \
		echo "weft needs Rust $$needed or later, but this user has $${found:-none}." >&2; \
		echo "Install it with https://rustup.rs, open a new shell, and run the command again." >&2; exit 1; }

deps: rust
	@deploy/deps.sh

# The demos start their other steps from their recipes, so that this comes first even with --jobs.
demo-check:
	@testbed/demo/demo-check

demo-deps:
	@deploy/deps.sh demo

engine-deps:
	@deploy/deps.sh engines

current-programs:
	testbed/programs/current-programs $(PROGRAMS)

web-deps:
	@deploy/deps.sh web

recipe-deps: deps engine-deps web-deps current-programs
	@deploy/deps.sh recipes ssh

application-deps:
	@deploy/deps.sh engines web applications

deploy-deps:
	@deploy/deps.sh ssh
	@testbed/platforms/compose-plugin target/platforms/docker-compose

name-deps:
	@deploy/deps.sh names

.PHONY: build demo check test bench-check release install docs openapi site release-check clean help
.PHONY: help-all demo-ingress rustdoc bpf dist docker-plugin sweep check-code check-links check-scripts
.PHONY: check-rules check-monitoring doctests script-tests lab-build randomised-build rust deps demo-deps
.PHONY: test-all test-rest other-tests tiers nightly demo-check
.PHONY: engine-deps current-programs web-deps recipe-deps application-deps deploy-deps name-deps
