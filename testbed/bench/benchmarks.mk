# The benchmarks. Run one at a time, as root, on an idle machine.

BENCH = target/release/weft-bench

bench: deps application-deps name-deps bench-deps bench-build ## Run the main benchmarks; the table and chart go to target/bench
	$(BENCH) bench

bench-agent: deps bench-build ## Measure an agent's CPU, memory and traffic when idle, in large clusters and after churn; HOSTS=25,100,240 selects sizes
	$(BENCH) bench-agent $(BENCH_OPTIONS)
	previous=$$(testbed/programs/build-release $(PREVIOUS_RELEASE) --release) && \
	$(BENCH) bench-scale --previous $$previous $(if $(HOSTS),--hosts $(HOSTS))
	$(BENCH) bench-churn

bench-apps: deps application-deps bench-deps bench-build ## Compare nginx and Redis behind encrypted networks and other tunnels
	$(BENCH) bench-apps $(BENCH_OPTIONS)

bench-changes: deps bench-build ## Compare the CPU time of a change in a small and a large cluster
	$(BENCH) bench-changes

bench-converge: deps bench-build ## Measure the time from an attach until another host reaches the container
	$(BENCH) bench-converge

bench-deploy: deps engine-deps current-programs lab-build ## Measure the traffic, reads, memory, CPU time and round trips of weft compose deploy, and how long a move stops its service
	@deploy/deps.sh ssh
	WEFT_PROGRAMS=$(PROGRAMS) \
	$(SUITE) 'ignored($@) | ignored(test-deploy) & (test(one_changed_layer) | test(outage_of_a_move))' --no-capture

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
	previous=$$(testbed/programs/build-release $(PREVIOUS_RELEASE) --release) && WEFT_PREVIOUS=$$previous \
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
	testbed/bench/peers target/peers
	$(CARGO) install boringtun-cli --version 0.7.1 --locked --quiet --root target/peers
	echo boringtun 0.7.1 >>target/peers/versions

# The examples are built apart, because they would give weft the features of the tests.
bench-build: rust
	$(CARGO) build --release --workspace --bins
	$(CARGO) build --release -p weft-dns -p weft-replication --example bench --example scale

.PHONY: bench bench-deploy bench-agent bench-apps bench-changes bench-converge bench-dns bench-docker bench-docker-api bench-goodput
.PHONY: bench-ingress bench-latency bench-outages bench-paths bench-plain bench-policy bench-sealed
.PHONY: bench-deps bench-build
