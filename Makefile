# weft: build, show, test. Everything but `help`, `build` and `check` needs root.

CARGO ?= cargo
TESTBED = target/debug/weft-testbed
BENCH = target/release/weft-testbed
SIM = target/release/weft-sim

help: ## Show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-18s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

build: ## Build the weft binary and the testbed (dev profile)
	$(CARGO) build --workspace --bins

release: ## Build the weft binary for use
	$(CARGO) build --release -p weft-agent

demo: deps build ## Three hosts, two networks, names and pings; KEEP=1 leaves them up
	$(TESTBED) demo $(if $(KEEP),--keep)

test: deps engine-deps web-deps check-monitoring ## All tests: pure, simulated, kernel and end to end
	RUST_BACKTRACE=0 testbed/run-tests

test-engines-next: deps engine-deps build ## The drivers with Docker and podman of Debian 13, fetched once (700 MB)
	testbed/engines-tree target/engines/trixie
	WEFT_ENGINES_TREE=$(CURDIR)/target/engines/trixie/tree RUST_BACKTRACE=0 WEFT_PROJECTS=200 \
	$(CARGO) test -p weft-testbed --test docker -- --test-threads=1 --skip plugin:: --skip networks::
	WEFT_ENGINES_TREE=$(CURDIR)/target/engines/trixie/tree RUST_BACKTRACE=0 \
	$(CARGO) test -p weft-testbed --test podman -- --test-threads=1 --ignored

test-clients: deps build ## Every form of a name by glibc, musl, Go, Java, Node, c-ares and systemd-resolved
	@deploy/deps.sh clients
	testbed/resolved-tree target/resolved
	WEFT_RESOLVED_TREE=$(CURDIR)/target/resolved RUST_BACKTRACE=0 \
	$(CARGO) test -p weft-testbed --test dns names:: -- --ignored --nocapture
	RUST_BACKTRACE=0 $(CARGO) test -p weft-testbed --test cni nomad -- --ignored

sim: ## Whole clusters with accidents in one process: 1,000 of 5 nodes, 20 of 50, and planted faults
	$(CARGO) build --release -p weft-sim
	$(SIM) --seeds 1000
	$(SIM) --seeds 20 --nodes 50
	$(SIM) --seeds 1000 --mutants

openapi: ## Write docs/openapi.json anew, after a change of the API
	WEFT_WRITE_OPENAPI=1 $(CARGO) test -p weft-agent --lib openapi

bpf: ## Compile the flow cache anew, after a change of its program.c
	@deploy/deps.sh bpf
	cd vxlan/src/flow_cache && clang -target bpfel -O2 -g -Wall -Werror -fno-strict-aliasing \
		-fdebug-compilation-dir=. -I/usr/include/$$(cc -dumpmachine) \
		-DSOURCE_DIGEST=\"$$(sha256sum program.c | cut -c-64)\" -c program.c && llvm-strip -g program.o

check-monitoring: web-deps ## The rules for Prometheus, with their cases
	promtool check rules deploy/monitoring/rules.yml
	promtool test rules deploy/monitoring/rules_test.yml

check: ## Format, lints, crate walls, licences
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets -- --deny warnings
	.ci/walls
	@if command -v cargo-deny >/dev/null; then $(CARGO) deny check bans licenses sources; \
	else echo "cargo-deny is not installed: licences and bans were not checked (cargo install cargo-deny)"; fi

bench: deps engine-deps web-deps name-deps bench-deps bench-build ## All benchmarks below in one go; table and chart are in target/bench
	$(BENCH) bench

bench-check: deps ## Instructions that fixed work takes, against the kept ones; KEEP=1 keeps these
	testbed/bench-check $(if $(KEEP),--keep)

bench-agent: deps bench-build ## Processor time and memory of idle agents, up to 40 hosts with 1,100 containers
	$(BENCH) bench-agent $(BENCH_OPTIONS)

bench-converge: deps bench-build ## From attach on one host to reached on another, 200 times
	$(BENCH) bench-converge

bench-dns: deps name-deps bench-build ## The resolver against unbound and dnsmasq, with 5,000 names
	target/release/examples/bench

bench-docker: deps engine-deps bench-build ## Docker's containers on weft against Docker's own overlay in swarm mode
	$(BENCH) bench-docker

bench-ingress: deps engine-deps web-deps bench-build ## Services and published ports against direct, HAProxy, docker-proxy
	$(BENCH) bench-ingress $(BENCH_OPTIONS)

bench-plain: deps bench-build ## Throughput against the same topology made by hand
	$(BENCH) bench-plain

bench-sealed: deps bench-deps bench-build ## Encrypted networks against kernel VXLAN, WireGuard and nebula
	$(BENCH) bench-sealed $(if $(PICTURE),--picture $(PICTURE)) $(BENCH_OPTIONS)

# What encrypted networks are measured against: the newest of Debian, and one of the crates' registry.
bench-deps:
	@deploy/deps.sh peers
	testbed/peers target/peers
	$(CARGO) install boringtun-cli --version 0.7.1 --locked --quiet --root target/peers
	echo boringtun 0.7.1 >>target/peers/versions

bench-build:
	$(CARGO) build --release --workspace --bins --example bench --example scale

fuzz: ## Give every decoder 10 million changed inputs; FUZZ_INPUTS=n; with nightly, fuzz the sealed path by coverage, too
	FUZZ_INPUTS=$(or $(FUZZ_INPUTS),10000000) $(CARGO) test --release --workspace --exclude weft-testbed fuzz_
	@if $(CARGO) fuzz --version >/dev/null 2>&1; then $(MAKE) --no-print-directory fuzz-coverage; \
	else echo "cargo-fuzz is not installed: nothing was looked for by coverage (cargo install cargo-fuzz)"; fi

# A minute for each target; FUZZ_SECONDS=n.
fuzz-coverage:
	$(CARGO) run --quiet -p weft-seal --example fuzz_seeds
	cd vxlan/seal/fuzz && for target in frames split coalesce packets; do \
		$(CARGO) fuzz run --fuzz-dir . $$target -- -max_total_time=$(or $(FUZZ_SECONDS),60) -max_len=70000 || exit 1; \
	done

install: release ## Install weft on this host: binary, systemd unit, configuration
	target/release/weft install

test-dashboard: deps build ## The dashboard in Chromium
	@deploy/deps.sh browser
	RUST_BACKTRACE=0 $(CARGO) test -p weft-testbed --test operator dashboard:: -- --ignored

test-install: dist engine-deps build ## What `make dist` makes, on hosts with systemd and nothing else
	testbed/systemd-tree target/systemd
	WEFT_PACKAGES=$(CURDIR)/target/packages WEFT_SYSTEMD_TREE=$(CURDIR)/target/systemd RUST_BACKTRACE=0 \
	$(CARGO) test -p weft-testbed --test operator install:: -- --ignored --test-threads=1

dist: deps ## Make what is given out: a static binary, packages, an image, checksums
	@deploy/deps.sh packages
	deploy/dist.sh target/packages

deps:
	@deploy/deps.sh

engine-deps:
	@deploy/deps.sh engines

web-deps:
	@deploy/deps.sh web

name-deps:
	@deploy/deps.sh names

clean: ## Take down labs that were left up, and remove what was built
	@if [ -x $(TESTBED) ]; then $(TESTBED) sweep; fi
	$(CARGO) clean

sweep: ## Take down labs that were left up
	@if [ -x $(TESTBED) ]; then $(TESTBED) sweep; else echo "no testbed was built"; fi

.PHONY: help build release demo test test-clients test-engines-next test-install test-dashboard check check-monitoring openapi bpf bench bench-agent bench-check bench-converge bench-dns bench-docker bench-ingress bench-plain bench-sealed bench-deps bench-build fuzz fuzz-coverage dist install deps engine-deps web-deps name-deps clean sweep
