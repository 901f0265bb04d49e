# The slow suites. Each block below is the whole declaration of one:
#
#   TIER += NAME         RELEASE_SUITES for `make release-check`, or NIGHTLY_SUITES for `make nightly`
#   NAME.reads           Its inputs among the files that testbed/runner/release-check lists as SELECTIVE
#   NAME.crates          Instead of that, the crates that it tests, if it runs nothing else
#   NAME.builds-commit   Set if it builds the last commit instead of the working tree
#   NAME:                Prepares its programs, and runs its tests
#
# A test joins a suite by naming it, as in #[ignore = "REASON: run `make NAME`"]. The recipe selects
# those tests with `ignored($@)`.

RELEASE_SUITES :=
NIGHTLY_SUITES :=
SUITE = testbed/runner/suite
# For tests that wait more than they compute. Four labs with Docker keep two cores busy.
IN_PARALLEL = --test-threads 4
RANDOMISED = target/debug/weft-randomised
SEED := $(shell shuf -i 1-1000000000 -n 1 2>/dev/null)

# The commit of 0.9.0.
PREVIOUS_RELEASE ?= b1ef0b82
# Builds the previous release, and names its binary to the next command.
WITH_PREVIOUS = set -a && WEFT_PREVIOUS=$$(testbed/programs/build-release $(PREVIOUS_RELEASE)) &&

LAB = testbed/src/*
COMPOSE_TUTORIAL = docs/*/compose.md
# The sources of the lab and of the given folders of testbed/tests.
tests = $(LAB) $(1:%=testbed/tests/%/*)

# Before a release. Both tiers run in this order. Suites that need only the dev build come first, so
# that most faults appear early.

RELEASE_SUITES += test-upgrade
test-upgrade.reads = $(call tests,compat docker) docs/*/docker.md
test-upgrade: deps engine-deps current-programs lab-build ## Upgrade three hosts from the previous release and roll them back, under traffic
	@deploy/deps.sh ssh
	$(WITH_PREVIOUS) $(SUITE) 'ignored($@) & test(rolling_upgrade)' $(IN_PARALLEL)
	$(WITH_PREVIOUS) WEFT_PROGRAMS=$(PROGRAMS) $(SUITE) 'ignored($@) - test(rolling_upgrade)' $(IN_PARALLEL)

RELEASE_SUITES += test-dashboard
test-dashboard.reads = $(call tests,operator)
test-dashboard: deps engine-deps lab-build ## Test the dashboard in Chromium
	@deploy/deps.sh browser ssh
	$(WITH_PREVIOUS) $(SUITE) 'ignored($@)'

RELEASE_SUITES += test-recipes
test-recipes.reads = $(call tests,services) docs/guides/ingress.md docs/guides/outside-access.md \
	docs/guides/health-checks.md
test-recipes: recipe-deps lab-build ## Test the ingress recipes with Traefik, Caddy, keepalived, WireGuard and Prometheus
	WEFT_PROGRAMS=$(PROGRAMS) $(SUITE) 'ignored($@)' $(IN_PARALLEL)

RELEASE_SUITES += test-tutorial
test-tutorial.reads = $(call tests,services) docs/getting-started.md $(COMPOSE_TUTORIAL) docs/guides/ingress.md docs/guides/hosts.md \
	docs/guides/monitoring.md
test-tutorial: recipe-deps lab-build ## Run both tutorials and the monitoring and recovery guides as printed, on hosts with systemd, SSH and Docker
	@deploy/deps.sh packages
	testbed/programs/systemd-tree target/systemd
	WEFT_PROGRAMS=$(PROGRAMS) WEFT_SYSTEMD_TREE=$(CURDIR)/target/systemd \
	$(SUITE) 'ignored($@)' $(IN_PARALLEL)

record-facts: deps engine-deps application-deps current-programs lab-build ## Record the deployments from which cargo test plans
	@deploy/deps.sh ssh
	WEFT_PROGRAMS=$(PROGRAMS) WEFT_RECORDINGS=$(CURDIR)/agent/compose/src/deploy/plan/tests/recordings \
	$(SUITE) 'ignored(test-deploy) & test(facts_of_deployments)'

RELEASE_SUITES += test-deploy
test-deploy.reads = $(call tests,docker) docs/*/compose.md README.md deploy/examples/redis-sentinel/* docs/guides/outside-access.md
test-deploy: deps engine-deps application-deps current-programs lab-build ## Test weft compose deploy over SSH, with random edits and a sample of interruptions; SEED=... repeats a run
	@deploy/deps.sh ssh registry web
	$(WITH_PREVIOUS) WEFT_PROGRAMS=$(PROGRAMS) WEFT_DEPLOY_SEED=$(SEED) \
	$(SUITE) 'ignored($@)' $(IN_PARALLEL)

RELEASE_SUITES += test-systemd
test-systemd.reads = $(call tests,operator) docs/guides/upgrades.md docs/guides/other-runtimes.md
test-systemd: deps engine-deps current-programs lab-build ## Test the main features and restarts under the systemd unit, weft node add and weft node upgrade
	@deploy/deps.sh packages
	testbed/programs/systemd-tree target/systemd
	testbed/programs/firewalls-tree target/firewalls
	$(WITH_PREVIOUS) WEFT_PROGRAMS=$(PROGRAMS) \
	WEFT_SYSTEMD_TREE=$(CURDIR)/target/systemd WEFT_FIREWALLS=$(CURDIR)/target/firewalls \
	$(SUITE) 'ignored($@)' $(IN_PARALLEL)

RELEASE_SUITES += dist
dist.reads = deploy/build-static.sh CHANGELOG.md
dist.builds-commit = yes
# Its recipe is in the Makefile.

RELEASE_SUITES += test-install
test-install.reads = $(call tests,operator) deploy/build-static.sh CHANGELOG.md $(COMPOSE_TUTORIAL) docs/guides/installation.md
test-install.builds-commit = yes
test-install: deps engine-deps lab-build ## Test the release packages of the last commit on fresh systemd hosts
	@deploy/deps.sh packages
	WEFT_ALSO_FOR= deploy/dist.sh target/test-packages
	testbed/programs/systemd-tree target/systemd
	WEFT_PACKAGES=$(CURDIR)/target/test-packages WEFT_SYSTEMD_TREE=$(CURDIR)/target/systemd \
	$(SUITE) 'ignored($@)' $(IN_PARALLEL)

# Every night.

NIGHTLY_SUITES += test-alerts
test-alerts.reads = $(call tests,operator)
test-alerts: deps web-deps lab-build ## Raise every shipped alert in Prometheus, with real agents
	@deploy/deps.sh alerts
	$(SUITE) 'ignored($@)'

NIGHTLY_SUITES += test-clients
test-clients.reads = $(call tests,dns cni clients)
test-clients: deps lab-build ## Test DNS with glibc, musl, Go, Java, Node.js, c-ares and systemd-resolved
	@deploy/deps.sh clients
	testbed/programs/resolved-tree target/resolved
	WEFT_RESOLVED_TREE=$(CURDIR)/target/resolved $(SUITE) 'ignored($@)' --success-output immediate

NIGHTLY_SUITES += test-paths
test-paths.reads = $(call tests,encryption operator)
test-paths: deps lab-build ## Send large packets over wide, narrow, shrinking and relayed paths
	$(SUITE) 'ignored($@)'

NIGHTLY_SUITES += test-sites
test-sites.reads = $(call tests,encryption)
test-sites: deps lab-build ## Reboot, renumber and isolate the hosts of 30 generated sites; SEEDS=... selects seeds
	WEFT_SITE_SEEDS="$(or $(SEEDS),$(SEED)+30)" $(SUITE) 'ignored($@)' --no-capture

NIGHTLY_SUITES += test-firewalls
test-firewalls.reads = $(call tests,operator)
test-firewalls: deps engine-deps current-programs lab-build ## Test beside ufw, firewalld 1.x and 2.x, nftables and iptables-legacy
	testbed/programs/firewalls-tree target/firewalls
	$(WITH_PREVIOUS) \
	WEFT_FIREWALLS=$(CURDIR)/target/firewalls WEFT_PROGRAMS=$(PROGRAMS) \
	$(SUITE) 'ignored($@) | binary(operator) & test(firewalls::)'

NIGHTLY_SUITES += test-profiles
test-profiles.reads = $(call tests,services) testbed/platforms/* $(COMPOSE_TUTORIAL) docs/guides/ingress.md docs/guides/monitoring.md
test-profiles: recipe-deps lab-build ## Run the Compose tutorial on hosts that resemble Ubuntu and RHEL servers
	@deploy/deps.sh profiles
	testbed/platforms/profile-tree target/platforms ubuntu-like
	testbed/platforms/profile-tree target/platforms rhel-like
	WEFT_PROGRAMS=$(PROGRAMS) WEFT_PLATFORM_CACHE=$(CURDIR)/target/platforms \
	$(SUITE) 'ignored($@)' $(IN_PARALLEL)

NIGHTLY_SUITES += test-engines-next
test-engines-next.reads = $(call tests,docker cni podman) docs/*/docker.md docs/*/compose.md \
	docs/guides/other-runtimes.md
# These tests of `make test-all` run again with the newer Docker.
ALSO_WITH_DOCKER_28 = binary(docker) & (test(boot::) | test(calls::) | test(compose::check) | test(spread::) \
	| test(lost_networks::) | test(differential::) | test(daemons_default_binding) | test(releases::))
test-engines-next: deps engine-deps current-programs lab-build ## Test with Docker 28, Podman 6, Nomad, and Debian 13's Docker and Podman (downloads 1.3 GB once)
	@deploy/deps.sh ssh trees
	WEFT_PROGRAMS=$(PROGRAMS) $(SUITE) 'ignored($@) - binary(podman) | $(ALSO_WITH_DOCKER_28)'
	testbed/programs/engines-tree target/engines/trixie
	WEFT_ENGINES_TREE=$(CURDIR)/target/engines/trixie/tree WEFT_PROJECTS=200 \
	$(SUITE) 'binary(docker) - (test(plugin::) | test(networks::) | test(differential::) | test(releases::) | test(deploy::))'
	WEFT_ENGINES_TREE=$(CURDIR)/target/engines/trixie/tree \
	$(SUITE) 'ignored($@) & binary(podman)'
	testbed/programs/podman-tree target/engines/podman
	WEFT_ENGINES_TREE=$(CURDIR)/target/engines/podman/tree \
	$(SUITE) 'ignored($@) & test(quadlet::)'

NIGHTLY_SUITES += test-interruptions
test-interruptions.reads = $(call tests,docker)
test-interruptions: deps engine-deps application-deps current-programs lab-build ## Interrupt every step of a move of three databases; SEED=... repeats a run
	@deploy/deps.sh ssh
	WEFT_PROGRAMS=$(PROGRAMS) WEFT_DEPLOY_SEED=$(SEED) $(SUITE) 'ignored($@)'

NIGHTLY_SUITES += test-applications
test-applications.reads = $(call tests,cluster services) testbed/randomised/src/* testbed/randomised/src/applications/*
test-applications: deps application-deps current-programs randomised-build ## Compare real applications on weft and on a Docker bridge; SEEDS=... selects seeds or step files
	$(WITH_PREVIOUS) WEFT_PROGRAMS=$(PROGRAMS) \
	RUST_BACKTRACE=0 $(RANDOMISED) applications $(SOAK_OPTIONS) $(SEEDS)
	[ -n "$(SEEDS)$(SOAK_OPTIONS)" ] || RUST_BACKTRACE=0 $(RANDOMISED) applications --restrictions
	[ -n "$(SEEDS)" ] || $(SUITE) 'ignored($@)'

NIGHTLY_SUITES += soak
soak.reads = $(LAB) testbed/randomised/src/* testbed/randomised/src/soak/*
soak: deps engine-deps randomised-build ## Run random operations and faults on real clusters; SEEDS=... selects seeds or step files
	$(WITH_PREVIOUS) \
	RUST_BACKTRACE=0 $(RANDOMISED) soak --out target/soak $(SOAK_OPTIONS) $(SEEDS)

NIGHTLY_SUITES += test-properties
# Some unit tests compare the code with its reference.
test-properties.reads = $(LAB) dns/tests/* gossip/tests/* gossip/*/tests/* vxlan/tests/* vxlan/tunnel/tests/* testbed/sim/* \
	$(patsubst %,docs/reference/%.md,cli findings metrics) docs/guides/networks.md docs/internals/encryption.md
test-properties: deps ## Run the property tests from a new seed; SEED=n repeats a run
	PROPTEST_RNG_SEED=$(SEED) $(SUITE) 'kind(lib) | binary(machine) | binary(resolver) | binary(projects)' --test-threads 8

NIGHTLY_SUITES += sim
sim.crates = weft-docker weft-ipam weft-sim
SIM = target/speed/weft-sim
# With the same selection, the simulator and the tests with 500 hosts share one build.
SIM_TESTS = -p weft-sim -p weft-ipam --test clusters --test machine
sim: rust ## Simulate 500 hosts, then 10,000 Docker daemons and 2,020 clusters from a new seed, and check that planted bugs are found; SEED=n repeats a run
	$(CARGO) build --profile speed $(SIM_TESTS) --bin weft-sim
	$(SUITE) 'ignored($@)' --cargo-profile speed $(SIM_TESTS)
	WEFT_DOCKER_SEEDS=$(SEED)+10000 $(SUITE) 'package(weft-docker) & test(model::seeds_pass)' --cargo-profile speed -p weft-docker --lib
	$(SIM) --from $(SEED) --seeds 1000
	$(SIM) --from $(SEED) --seeds 20 --nodes 50
	$(SIM) --from $(SEED) --seeds 1000 --balancing
	$(SIM) --seeds 1000 --mutants

NIGHTLY_SUITES += fuzz
fuzz.crates = $(addprefix weft-,$(FUZZED_LIBS) $(FUZZED))
# The crates that have tests named fuzz_* in their library, and in a test binary named fuzz.
FUZZED_LIBS = docker plugins
FUZZED = api gossip tunnel zone
FUZZ_INPUTS ?= 10000000
# No decoder spends its time in the crates that stay unoptimised.
FUZZ = FUZZ_SEED=$(SEED) FUZZ_INPUTS=$(FUZZ_INPUTS) $(SUITE) 'test(fuzz_)' --test-threads num-cpus --cargo-profile speed \
	$(patsubst %,--config profile.speed.package.weft-%.opt-level=0,dns host vxlan)
# Both commands select FUZZED_LIBS, so that they enable the same features in the dependencies.
fuzz: rust ## Run every decoder on 10 million inputs from a new seed; SEED=n repeats a run, and FUZZ_INPUTS=n changes the number
	@echo "To repeat this run: make fuzz SEED=$(SEED) FUZZ_INPUTS=$(FUZZ_INPUTS)"
	$(FUZZ) $(FUZZED_LIBS:%=-p weft-%) --lib
	$(FUZZ) $(FUZZED_LIBS:%=-p weft-%) $(FUZZED:%=-p weft-%) --test fuzz

NIGHTLY_SUITES += test-benchmarks
test-benchmarks.reads = $(LAB) testbed/bench/src/*
test-benchmarks: deps application-deps name-deps bench-deps current-programs bench-build ## Start every benchmark briefly, without judging its results
	$(CARGO) build --release -p weft-vxlan --example services
	WEFT_PROGRAMS=$(PROGRAMS) testbed/bench/start-benchmarks target/release

NIGHTLY_SUITES += test-cargo-install
test-cargo-install.reads = $(call tests,operator) $(COMPOSE_TUTORIAL) docs/guides/installation.md
test-cargo-install.builds-commit = yes
# Succeeds if `cargo install` has built the last commit.
IS_INSTALLED = target/installed/bin/weft version 2>/dev/null | grep -F "($$(git rev-parse HEAD | cut -c 1-7)"
test-cargo-install: deps lab-build ## Test cargo install of the last commit on fresh systemd hosts
	@deploy/deps.sh packages
	@# Install each commit once. Cargo would reuse the crates that it built from an earlier one.
	$(IS_INSTALLED) || { rm -rf target/release/build/weft* && \
		$(CARGO) install --locked --force --git file://$(CURDIR) weft-agent --root target/installed --target-dir target; }
	$(IS_INSTALLED)
	testbed/programs/systemd-tree target/systemd
	WEFT_INSTALLED=$(CURDIR)/target/installed WEFT_SYSTEMD_TREE=$(CURDIR)/target/systemd \
	$(SUITE) 'ignored($@)'

NIGHTLY_SUITES += test-reproducible
test-reproducible.reads = deploy/build-static.sh
test-reproducible.builds-commit = yes
test-reproducible: deps ## Check that two builds of this commit in different directories give the same static binary
	deploy/package/reproduce.sh

NIGHTLY_SUITES += test-platforms
test-platforms.reads = deploy/build-static.sh testbed/platforms/*
test-platforms: test-oldest-nft test-firewalls test-profiles ## Test under Debian's kernels, AppArmor and SELinux in QEMU, and beside firewalls; PLATFORMS=... selects
	@deploy/deps.sh cross profiles
	testbed/platforms/run $(PLATFORMS)
	$(if $(PLATFORMS),,testbed/platforms/cards)

# In `make test-all`.

test-newest-nft: deps ## Load every kind of rule with nft 1.1
	nft=$$(testbed/platforms/nft-of trixie) && PATH=$$nft:$$PATH \
	$(SUITE) 'ignored($@)'

test-oldest-nft: deps ## Load every kind of rule with nft 0.9.8
	nft=$$(testbed/platforms/nft-of bullseye) && PATH=$$nft:$$PATH \
	$(SUITE) 'ignored($@)'

# In no tier.

record-release: export WEFT_RECORD_RELEASE = $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
record-release: deps engine-deps current-programs lab-build ## Add this version's surface and state to the compatibility snapshots
	@[ ! -e testbed/released/state/$$WEFT_RECORD_RELEASE ] || \
		{ echo "$$WEFT_RECORD_RELEASE is already recorded: raise the version in Cargo.toml" >&2; exit 1; }
	@deploy/deps.sh ssh
	WEFT_PROGRAMS=$(PROGRAMS) $(SUITE) 'binary(compat) & test(_kept) | ignored(test-upgrade) & test(_kept)'

fuzz-coverage: ## Fuzz the encrypted path with cargo-fuzz (needs nightly Rust); FUZZ_SECONDS=n per target
	$(CARGO) run --quiet -p weft-tunnel --example fuzz_seeds
	cd vxlan/tunnel/fuzz && for target in frames split resegment pieces coalesce packets; do \
		$(CARGO) fuzz run --fuzz-dir . $$target -- -max_total_time=$(or $(FUZZ_SECONDS),60) -max_len=70000 || exit 1; \
	done

# Prints the declarations for testbed/runner/release-check, one suite per line.
declaration = '$(1);$(2);$($(2).reads);$($(2).crates);$($(2).builds-commit)'
list-suites:
	@printf '%s\n' $(foreach name,$(RELEASE_SUITES),$(call declaration,release,$(name)))
	@printf '%s\n' $(foreach name,$(NIGHTLY_SUITES),$(call declaration,nightly,$(name)))

.PHONY: $(RELEASE_SUITES) $(NIGHTLY_SUITES) test-newest-nft test-oldest-nft record-release record-facts fuzz-coverage list-suites
