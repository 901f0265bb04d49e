# Builds, tests and benchmarks weft. Targets that run labs or install Debian packages need root.

CARGO ?= cargo
RELEASE_0_1_0 = 0ab3e75
RELEASE_0_2_0 = 0fa0e6cc
RELEASE_0_3_0 = f68ab5d1
RELEASE_0_4_0 = d50454f7
RELEASE_0_5_0 = 2f98e5c7
RELEASE_0_6_0 = e42f7429
PREVIOUS_RELEASE ?= $(RELEASE_0_6_0)
TESTBED = target/debug/weft-testbed
BENCH = target/release/weft-testbed
SIM = target/speed/weft-sim
# With the same selection, the simulator and the tests with 500 hosts share one build.
SIM_TESTS = --profile speed -p weft-sim -p weft-ipam --test clusters --test machine
SEED := $(shell shuf -i 1-1000000000 -n 1)
PROGRAMS = $(CURDIR)/target/programs
LAB_PROGRAMS = --workspace --bin weft --bin weft-testbed --example test_features
AT_ONCE = $(MAKE) --jobs --output-sync --no-print-directory
CLIPPY = $(CARGO) clippy --workspace --all-targets -- --deny warnings
TEST = testbed/some-tests $(CARGO) test
# The crates that have tests named fuzz_* in their library, and in a test binary named fuzz.
FUZZED_LIBS = daemon docker
FUZZED = api gossip seal zone
FUZZ_INPUTS ?= 10000000
# Cargo runs one test binary at a time, so two processes each take half of the inputs. No decoder
# spends its time in the crates that stay unoptimised.
FUZZ = seq 2 | xargs -P 2 -I HALF env FUZZ_SEED=$(SEED)HALF FUZZ_INPUTS=$$((($(FUZZ_INPUTS) + 1) / 2)) \
	$(TEST) --profile speed $(patsubst %,--config profile.speed.package.weft-%.opt-level=0,dns host vxlan)
# Builds the previous release and the listed ones, and names their binaries to the next command.
WITH_RELEASES = set -a && WEFT_PREVIOUS=$$(testbed/build-release $(PREVIOUS_RELEASE)) && \
	$(foreach version,$(1),WEFT_$(version)=$$(testbed/build-release $(RELEASE_$(version))) &&)

# Under sudo, Cargo runs as the user who called it.
ifdef SUDO_UID
export PATH := $(CURDIR)/deploy/sudo:$(PATH)
endif

FIRST_TARGETS = build demo check test bench-check
# Prints the name and description of each target.
DESCRIBE = awk -F ':.*\#\# ' '/^[a-z-]+:.*\#\# / {printf "  make %-18s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

help:
	@for target in $(FIRST_TARGETS); do $(DESCRIBE) | grep "make $$target "; done
	@printf '\nOther targets, which `make help-all` describes:\n'
	@others=$$($(DESCRIBE) | awk '{print $$2}' | grep -vx $(FIRST_TARGETS:%=-e %) | sort); \
	for group in '^test' '^bench' '-v -e ^test -e ^bench'; do \
		echo; echo "$$others" | grep $$group | xargs | fold -sw 78 | sed 's/^/  /; s/ $$//'; \
	done

help-all:
	@$(DESCRIBE)

build: rust ## Build weft and the testbed (dev profile)
	@[ -x target/debug/weft ] || echo "The first build takes about 7 minutes on two cores."
	$(CARGO) build $(LAB_PROGRAMS)

# Builds the same programs as the tests do, so that the slow targets reuse their build.
lab-build: rust
	$(CARGO) build --profile test $(LAB_PROGRAMS)

release: rust ## Build an optimised weft binary
	$(CARGO) build --release -p weft-agent

demo: rust demo-deps build ## Run a three-host demo; KEEP=1 leaves it running
	$(TESTBED) demo $(if $(KEEP),--keep)

demo-ingress: recipe-deps build ## Serve https://shop.test from three lab hosts with Docker, Traefik and an ACME test server
	WEFT_PROGRAMS=$(PROGRAMS) $(TESTBED) demo-ingress

test: deps application-deps check-monitoring ## Run the unit, simulation, kernel and end-to-end tests
	testbed/tiers
	testbed/run-tests
	$(AT_ONCE) doctests rust-api script-tests
	$(MAKE) test-oldest-nft test-newest-nft

doctests:
	$(CARGO) test --workspace --doc

rust-api:
	testbed/rust-api

script-tests:
	python3 -B -m unittest discover testbed/tests/scripts

test-newest-nft: deps ## Load every kind of rule with nft 1.1
	nft=$$(testbed/platforms/nft-of trixie) && PATH=$$nft:$$PATH \
	$(TEST) --workspace --test kernel preflight_passes_with_newest_nft -- --ignored

test-oldest-nft: deps ## Load every kind of rule with nft 0.9.8
	nft=$$(testbed/platforms/nft-of bullseye) && PATH=$$nft:$$PATH \
	$(TEST) --workspace --test kernel preflight_passes_with_oldest_nft -- --ignored

test-platforms: test-oldest-nft test-firewalls test-profiles ## Test under Debian's kernels, AppArmor and SELinux in QEMU, and beside firewalls; PLATFORMS=... selects
	@deploy/deps.sh cross profiles
	testbed/platforms/run $(PLATFORMS)
	$(if $(PLATFORMS),,testbed/platforms/cards)

test-profiles: recipe-deps lab-build ## Run the tutorial on hosts that resemble Ubuntu and RHEL servers
	@deploy/deps.sh profiles
	testbed/platforms/profile-tree target/platforms ubuntu-like
	testbed/platforms/profile-tree target/platforms rhel-like
	WEFT_PROGRAMS=$(PROGRAMS) WEFT_PLATFORM_CACHE=$(CURDIR)/target/platforms RUST_BACKTRACE=0 \
	$(TEST) --workspace --test services -- --ignored --test-threads=1 profiles::

test-upgrade: deps engine-deps current-programs lab-build ## Upgrade three hosts from the previous release and roll them back, under traffic
	$(call WITH_RELEASES,0_1_0 0_2_0 0_3_0 0_4_0 0_5_0) \
	$(TEST) --workspace --test compat rolling_upgrade -- --ignored
	WEFT_PROGRAMS=$(PROGRAMS) $(TEST) --workspace --test compat compose:: -- --ignored
	$(call WITH_RELEASES,0_5_0) \
	WEFT_PROGRAMS=$(PROGRAMS) $(TEST) --workspace --test docker probes:: -- --ignored

.PHONY: test-paths
test-paths: deps lab-build ## Send large packets over wide, narrow, shrinking and relayed paths
	RUST_BACKTRACE=0 $(TEST) --workspace --test encryption large_packets:: -- --ignored
	RUST_BACKTRACE=0 $(TEST) --workspace --test operator bad_links:: -- --ignored

test-firewalls: deps engine-deps current-programs lab-build ## Test beside ufw, firewalld 1.x and 2.x, nftables and iptables-legacy
	testbed/firewalls-tree target/firewalls
	$(call WITH_RELEASES,0_2_0 0_3_0) \
	WEFT_FIREWALLS=$(CURDIR)/target/firewalls WEFT_PROGRAMS=$(PROGRAMS) RUST_BACKTRACE=0 \
	$(TEST) --workspace --test operator firewalls:: -- --include-ignored --test-threads=1

record-release: export WEFT_RECORD_RELEASE = $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
record-release: deps engine-deps current-programs lab-build ## Add this version's surface and state to the compatibility snapshots
	@[ ! -e agent/tests/state-$$WEFT_RECORD_RELEASE ] || \
		{ echo "$$WEFT_RECORD_RELEASE is already recorded: raise the version in Cargo.toml" >&2; exit 1; }
	WEFT_PROGRAMS=$(PROGRAMS) $(TEST) --workspace --test compat _kept -- --include-ignored
	testbed/rust-api

release-check: deps ## Run every slow test target that has not passed with the current files; TARGETS=... selects
	@testbed/release-check $(TARGETS)

test-engines-next: deps engine-deps current-programs lab-build ## Test with Docker 28, Podman 6, Nomad, and Debian 13's Docker and Podman (downloads 1.3 GB once)
	@deploy/deps.sh ssh
	WEFT_PROGRAMS=$(PROGRAMS) RUST_BACKTRACE=0 \
	$(TEST) --workspace --test docker -- --include-ignored --test-threads=1 boot:: calls:: compose::check spread:: lost_networks:: differential:: daemons_default_binding releases::
	WEFT_PROGRAMS=$(PROGRAMS) RUST_BACKTRACE=0 \
	$(TEST) --workspace --test cni nomad_clients -- --ignored --test-threads=1
	testbed/engines-tree target/engines/trixie
	WEFT_ENGINES_TREE=$(CURDIR)/target/engines/trixie/tree RUST_BACKTRACE=0 WEFT_PROJECTS=200 \
	$(TEST) --workspace --test docker -- --test-threads=1 --skip applications:: --skip plugin:: --skip networks:: --skip differential:: --skip releases::
	WEFT_ENGINES_TREE=$(CURDIR)/target/engines/trixie/tree RUST_BACKTRACE=0 \
	$(TEST) --workspace --test podman -- --test-threads=1 --ignored
	testbed/podman-tree target/engines/podman
	WEFT_ENGINES_TREE=$(CURDIR)/target/engines/podman/tree RUST_BACKTRACE=0 \
	$(TEST) --workspace --test podman -- --test-threads=1 --ignored quadlet::

.PHONY: test-deploy
test-deploy: deps engine-deps application-deps current-programs lab-build ## Test weft compose deploy over SSH, and interrupt every step of a move; SEED=... repeats a run
	@deploy/deps.sh ssh
	WEFT_PROGRAMS=$(PROGRAMS) WEFT_DEPLOY_SEED=$(SEED) RUST_BACKTRACE=0 \
	$(TEST) --workspace --test docker -- --ignored --test-threads=1 deploy::

test-tutorial: recipe-deps lab-build ## Run the tutorial and the recovery guide as printed, on hosts with systemd, SSH and Docker
	@deploy/deps.sh packages
	testbed/systemd-tree target/systemd
	WEFT_PROGRAMS=$(PROGRAMS) WEFT_SYSTEMD_TREE=$(CURDIR)/target/systemd RUST_BACKTRACE=0 \
	$(TEST) --workspace --test services -- --ignored tutorial::

test-recipes: recipe-deps lab-build ## Test the ingress recipes with Traefik, Caddy, keepalived, WireGuard and Prometheus
	WEFT_PROGRAMS=$(PROGRAMS) RUST_BACKTRACE=0 \
	$(TEST) --workspace --test services -- --ignored --test-threads=1 recipes:: docker_api:: traefik::

test-clients: deps lab-build ## Test DNS with glibc, musl, Go, Java, Node.js, c-ares and systemd-resolved
	@deploy/deps.sh clients
	testbed/resolved-tree target/resolved
	WEFT_RESOLVED_TREE=$(CURDIR)/target/resolved RUST_BACKTRACE=0 \
	$(TEST) --workspace --test dns names:: -- --ignored --nocapture
	RUST_BACKTRACE=0 $(TEST) --workspace --test cni nomad:: -- --ignored

test-properties: deps ## Run the property tests from a new seed; SEED=n repeats a run
	PROPTEST_RNG_SEED=$(SEED) testbed/run-tests -E 'kind(lib) | binary(machine) | binary(resolver) | binary(projects)'

sim: rust ## Simulate 500 hosts, then 10,000 Docker daemons and 2,020 clusters from a new seed, and check that planted bugs are found; SEED=n repeats a run
	$(CARGO) build $(SIM_TESTS) --bin weft-sim
	$(TEST) $(SIM_TESTS) default_subnet_takes_a_container_on_500_nodes -- --ignored
	$(TEST) $(SIM_TESTS) default_network_takes_500_hosts -- --ignored
	WEFT_DOCKER_SEEDS=$(SEED)+10000 $(TEST) --profile speed -p weft-docker --lib model::seeds_pass
	$(SIM) --from $(SEED) --seeds 1000
	$(SIM) --from $(SEED) --seeds 20 --nodes 50
	$(SIM) --from $(SEED) --seeds 1000 --balancing
	$(SIM) --seeds 1000 --mutants

soak: deps engine-deps lab-build ## Run random operations and faults on real clusters; SEEDS=... selects seeds or step files
	$(call WITH_RELEASES) \
	RUST_BACKTRACE=0 $(TESTBED) soak --out target/soak $(SOAK_OPTIONS) $(SEEDS)

test-applications: deps application-deps current-programs lab-build ## Compare real applications on weft and on a Docker bridge; SEEDS=... selects seeds or step files
	$(call WITH_RELEASES) WEFT_PROGRAMS=$(PROGRAMS) \
	RUST_BACKTRACE=0 $(TESTBED) applications $(SOAK_OPTIONS) $(SEEDS)
	[ -n "$(SEEDS)" ] || $(TEST) --workspace --test cluster dead_hosts:: -- --ignored
	[ -n "$(SEEDS)" ] || $(TEST) --workspace --test services reachability:: -- --ignored

openapi: ## Regenerate docs/openapi.json after an API change
	WEFT_WRITE_OPENAPI=1 $(TEST) --workspace --lib openapi

docs: ## Regenerate docs/reference/cli.md after a change to commands or help
	WEFT_WRITE_DOCS=1 $(TEST) --workspace --lib cli_reference

site: ## Build the manual as a web site with mdBook, in target/site
	deploy/site/build.sh target/site

rustdoc: rust ## Document all code, including private and hidden items, in target/rustdoc
	rm -rf target/rustdoc
	testbed/rustdoc --html target/rustdoc $(CARGO) build --profile test $(LAB_PROGRAMS) --lib
	@echo "Open file://$(CURDIR)/target/rustdoc/index.html"

bpf: ## Recompile the fast path's programs after a change, and load them under Debian's kernels
	.ci/bpf --write
	@deploy/deps.sh cross
	for suite in bookworm trixie; do \
		testbed/platforms/vm $$suite amd64 vxlan/src/fast_path/programs/program.o testbed/platforms/verify-bpf || exit 1; \
	done

check-monitoring: web-deps ## Check and test the Prometheus alerting rules
	promtool check rules deploy/monitoring/rules.yml
	promtool test rules deploy/monitoring/rules_test.yml

check: rust ## Check formatting, lints, links, dependencies and eBPF
	@deploy/deps.sh lint
	@.ci/tools
	$(CARGO) fmt --all --check
	$(CLIPPY)
	$(AT_ONCE) check-links check-scripts check-rules

check-links:
	testbed/rustdoc --check $(CLIPPY)

check-scripts:
	.ci/lint-scripts

check-rules:
	.ci/walls
	target/tools/bin/cargo-machete --with-metadata --skip-target-dir
	@[ $$($(MAKE) -s help | wc -l) -le 24 ] || { echo "make help must fit in 24 lines" >&2; exit 1; }
	target/tools/bin/cargo-deny --log-level error check bans licenses sources
	.ci/bpf

bench: deps engine-deps web-deps name-deps bench-deps bench-build ## Run the main benchmarks; the table and chart go to target/bench
	$(BENCH) bench

bench-check: deps ## Compare instruction counts; KEEP=1 records new ones
	testbed/bench-check $(if $(KEEP),--keep)

bench-agent: deps bench-build ## Measure an agent's CPU, memory and traffic when idle, in large clusters and after churn; HOSTS=25,100,240 selects sizes
	$(BENCH) bench-agent $(BENCH_OPTIONS)
	previous=$$(testbed/build-release $(PREVIOUS_RELEASE) --release) && \
	$(BENCH) bench-scale --previous $$previous $(if $(HOSTS),--hosts $(HOSTS))
	$(BENCH) bench-churn

bench-changes: deps bench-build ## Compare the CPU time of a change in a small and a large cluster
	$(BENCH) bench-changes

bench-converge: deps bench-build ## Measure the time from an attach until another host reaches the container
	$(BENCH) bench-converge

bench-dns: deps name-deps bench-build ## Compare the DNS server with unbound and dnsmasq
	target/release/examples/bench

bench-docker: deps engine-deps bench-build ## Compare weft with Docker Swarm's overlay network
	$(BENCH) bench-docker

bench-docker-api: deps bench-build ## Measure the cluster-wide Docker API with 1,000 containers
	$(BENCH) bench-docker-api $(BENCH_OPTIONS)

bench-goodput: deps bench-deps bench-build ## Compare encrypted goodput with the bare link and wireguard-go, on wide, narrow and relayed paths
	$(BENCH) bench-goodput $(BENCH_OPTIONS)

bench-ingress: deps engine-deps web-deps bench-build ## Compare VIPs and published ports with HAProxy and docker-proxy
	$(BENCH) bench-ingress $(BENCH_OPTIONS)

bench-latency: deps bench-deps bench-build ## Compare the time and CPU time of an encrypted round trip with the previous release and other tunnels
	previous=$$(testbed/build-release $(PREVIOUS_RELEASE) --release) && WEFT_PREVIOUS=$$previous \
		$(BENCH) bench-latency $(BENCH_OPTIONS)

bench-outages: deps engine-deps current-programs bench-build ## Compare the requests that fail in a link outage or a power loss with Swarm's overlay
	WEFT_PROGRAMS=$(PROGRAMS) $(BENCH) bench-outages $(BENCH_OPTIONS)

bench-paths: deps engine-deps bench-deps bench-build ## Compare the cost of packets and connections with hand-made networks and Swarm
	$(BENCH) bench-paths $(BENCH_OPTIONS)

bench-plain: deps bench-build ## Compare throughput with a hand-made VXLAN overlay
	$(BENCH) bench-plain

bench-policy: deps bench-build ## Measure the connection rate with 1 and 2,000 policies, and the DNS latency and memory of domain policies
	$(BENCH) bench-policy

bench-sealed: deps bench-deps bench-build ## Compare encrypted networks with kernel VXLAN, WireGuard and Nebula
	$(BENCH) bench-sealed $(if $(PICTURE),--picture $(PICTURE)) $(BENCH_OPTIONS)

# Installs the tunnels that the benchmarks compare with.
bench-deps:
	@deploy/deps.sh peers
	testbed/peers target/peers
	$(CARGO) install boringtun-cli --version 0.7.1 --locked --quiet --root target/peers
	echo boringtun 0.7.1 >>target/peers/versions

# The examples are built apart, because they would give weft the features of the tests.
bench-build: rust
	$(CARGO) build --release --workspace --bins
	$(CARGO) build --release -p weft-dns -p weft-replication --example bench --example scale

# Both commands select FUZZED_LIBS, so that they enable the same features in the dependencies.
fuzz: rust ## Run every decoder on 10 million inputs from a new seed; SEED=n repeats a run, and FUZZ_INPUTS=n changes the number
	@echo "To repeat this run: make fuzz SEED=$(SEED) FUZZ_INPUTS=$(FUZZ_INPUTS)"
	$(FUZZ) $(FUZZED_LIBS:%=-p weft-%) --lib fuzz_
	$(FUZZ) $(FUZZED_LIBS:%=-p weft-%) $(FUZZED:%=-p weft-%) --test fuzz fuzz_

fuzz-coverage: ## Fuzz the encrypted path with cargo-fuzz (needs nightly Rust); FUZZ_SECONDS=n per target
	$(CARGO) run --quiet -p weft-seal --example fuzz_seeds
	cd vxlan/seal/fuzz && for target in frames split resegment pieces coalesce packets; do \
		$(CARGO) fuzz run --fuzz-dir . $$target -- -max_total_time=$(or $(FUZZ_SECONDS),60) -max_len=70000 || exit 1; \
	done

docker-plugin: release ## Write the Docker swarm plugin to target/docker-plugin
	deploy/docker-plugin.sh target/release/weft target/docker-plugin

install: release ## Install the binary, systemd unit and configuration on this host
	target/release/weft install

test-dashboard: deps lab-build ## Test the dashboard in Chromium
	@deploy/deps.sh browser
	RUST_BACKTRACE=0 $(TEST) --workspace --test operator dashboard:: -- --ignored

test-alerts: deps web-deps lab-build ## Raise every shipped alert in Prometheus, with real agents
	RUST_BACKTRACE=0 $(TEST) --workspace --test operator alerts:: -- --ignored

test-systemd: deps engine-deps current-programs lab-build ## Test the main features and restarts under the systemd unit, weft node add and weft node upgrade
	@deploy/deps.sh packages
	testbed/systemd-tree target/systemd
	testbed/firewalls-tree target/firewalls
	$(call WITH_RELEASES,0_3_0) WEFT_PROGRAMS=$(PROGRAMS) \
	WEFT_SYSTEMD_TREE=$(CURDIR)/target/systemd WEFT_FIREWALLS=$(CURDIR)/target/firewalls RUST_BACKTRACE=0 \
	$(TEST) --workspace --test operator systemd:: -- --ignored --test-threads=1

test-install: deps engine-deps lab-build ## Test the release packages and cargo install of the last commit on fresh systemd hosts
	@deploy/deps.sh packages cross
	WEFT_ALSO_FOR= deploy/dist.sh target/test-packages
	@# Cargo would reuse the crates that it built from an earlier commit.
	rm -rf target/release/.fingerprint/weft*
	$(CARGO) install --locked --force --git file://$(CURDIR) weft-agent --root target/installed --target-dir target
	target/installed/bin/weft version | grep -F "($$(git rev-parse HEAD | cut -c 1-7)"
	testbed/systemd-tree target/systemd
	WEFT_PACKAGES=$(CURDIR)/target/test-packages WEFT_INSTALLED=$(CURDIR)/target/installed \
	WEFT_SYSTEMD_TREE=$(CURDIR)/target/systemd RUST_BACKTRACE=0 \
	$(TEST) --workspace --test operator install:: -- --ignored --test-threads=1

test-oldest-rust: deps ## Build weft and the testbed with the oldest supported Rust
	.ci/oldest-rust build --locked --workspace

test-reproducible: deps ## Check that two builds of this commit in different directories give the same static binary
	deploy/package/reproduce.sh

dist: deps ## Build and lint the release files: static binary, packages, image, licence texts, SBOMs and checksums
	@deploy/deps.sh packages cross
	deploy/dist.sh target/packages

rust:
	@needed=$$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml); \
	found=$$($(CARGO) --version | cut -d ' ' -f 2); \
	printf '%s\n' "$$needed" "$$found" | sort --version-sort --check=quiet || { \
		echo "weft needs Rust $$needed or later, but this user has $${found:-none}." >&2; \
		echo "Install it with https://rustup.rs, open a new shell, and run the command again." >&2; exit 1; }

deps: rust
	@deploy/deps.sh

demo-deps:
	@deploy/deps.sh demo

engine-deps:
	@deploy/deps.sh engines

current-programs:
	testbed/current-programs $(PROGRAMS)

web-deps:
	@deploy/deps.sh web

recipe-deps: deps engine-deps web-deps current-programs
	@deploy/deps.sh recipes

application-deps:
	@deploy/deps.sh engines web applications

name-deps:
	@deploy/deps.sh names

clean: ## Remove leftover labs and all build output
	@if [ -x $(TESTBED) ]; then $(TESTBED) sweep; fi
	$(CARGO) clean

sweep: ## Remove leftover labs
	@if [ -x $(TESTBED) ]; then $(TESTBED) sweep; else echo "nothing to remove: the testbed is not built"; fi

.PHONY: site doctests rust-api script-tests check-links check-scripts check-rules rustdoc sim test-properties lab-build rust demo-deps release-check test-applications application-deps soak demo-ingress test-tutorial test-recipes bench-docker-api recipe-deps test-firewalls test-oldest-nft test-newest-nft test-platforms test-profiles test-upgrade record-release docker-plugin help help-all build release demo test test-clients test-engines-next test-alerts test-systemd test-install test-oldest-rust test-reproducible test-dashboard check check-monitoring openapi docs bpf bench bench-agent bench-changes bench-check bench-converge bench-dns bench-docker bench-goodput bench-outages bench-ingress bench-latency bench-paths bench-plain bench-policy bench-sealed bench-deps bench-build fuzz fuzz-coverage dist install deps engine-deps current-programs web-deps name-deps clean sweep
