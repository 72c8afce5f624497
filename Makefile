# Start with `make demo` or `make test`. `make help` lists the everyday targets.
SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
# Targets run serially even under `make -j`, because tests with real clients need the CPUs.
.NOTPARALLEL:

VENV := tests/interop/.venv
PYTEST := $(VENV)/bin/python -m pytest -ra -p no:cacheprovider
# The first pass of the SDK tests runs three files at a time. A worker that crashes or reaches its deadline ends the run.
PYTEST_PARALLEL := $(PYTEST) --numprocesses 3 --dist loadfile --max-worker-restart 0
PAGE := src/console/dist/index.html
TARGET := $(or $(CARGO_TARGET_DIR),target)
LIVEKIT := $(or $(LIVEKIT_SERVER),$(TARGET)/livekit-server)
KILLS = $(TARGET)/debug/chaos failover --faults kill-follower --rounds $(or $(ROUNDS),20) --hears 2 --quiet 1 --no-capture --spread

# `make test` leaves out the packages of the system harnesses. They enable no dependency feature of their own,
# so `make test-system` reuses its whole build. Selecting with `--package` would change features and recompile.
# With OPTIMISE=1, all tests use the build of the system tests, so a run of both compiles each crate once.
WORKSPACE := $(if $(OPTIMISE),--config .cargo/optimised.toml) --workspace
UNPRIVILEGED := $(WORKSPACE) $(addprefix --exclude ,jepsen bench-commits bench-forward powercut)
HARNESSES := $(WORKSPACE) $(addprefix --bin ,chaos bench-commits bench-forward powercut)

# Flotilla's own crates are unoptimised by default. These flags optimise them, and reuse the compiled dependencies.
OPTIMISED := --config .cargo/optimised.toml --workspace
# The test programs that have a `system` module.
SYSTEM_TESTS := $(addprefix --test ,e2e sim turmoil)
# Cargo unifies features over the selected packages. `package` and all benchmarks select these, so no crate compiles twice.
# `tests/tidy/features.rs` checks that they enable no test feature.
RELEASE_PACKAGES := flotilla-cli flotilla-load bench-commits bench-forward jepsen
BUILD_RELEASE := cargo build --release $(addprefix --package ,$(RELEASE_PACKAGES))
# The two servers that the benchmarks compare, as environment variables.
BENCHMARKED := FLOTILLA_BIN=$(abspath $(or $(FLOTILLA_BIN),$(TARGET)/release/flotilla)) LIVEKIT_SERVER=$(LIVEKIT)

.PHONY: $(shell sed -nE 's/^([a-z-]+):.*/\1/p' Makefile)
LIST = sed -nE '$(1) s/^\#\# (.*)/\n\1/p; s/^([a-z-]+):.*\#\# /  \1\t/p' Makefile | expand -t 19

help:
	@$(call LIST,/^## Parts/q;)

## Everyday targets

demo: need-rust+node program ## start three local nodes, a call page and an agent's call (REGIONS=3 for three regions)
	$(TARGET)/debug/flotilla demo $(if $(REGIONS),--regions $(REGIONS)) | node tests/interop/js/agents/demo.mjs

check: need-rust ## check formatting and repository rules, and run the unit tests (ONLY=pattern)
	cargo fmt --all --check
	cargo test $(UNPRIVILEGED) --quiet --test tidy
	cargo test $(UNPRIVILEGED) --quiet --lib --bins --no-fail-fast -- $(ONLY)

test: need-rust+node+python test-build unit sdk-smoke ## run the Rust tests, a few simulator seeds and an SDK failover; no root

test-system: need-root+rust+node+python+go setup build unit-system test-light failover-smoke chaos-smoke abuse-smoke ## run browsers, chaos and LiveKit's suite; needs root, installs packages

test-long: need-root+rust+node+python+go setup build properties interop-long regions-smoke ## run the slow system tests that CI leaves out; needs root
	$(MAKE) failover-smoke FAILOVER_ARGS=--spread

lint: need-rust+python+go page ## run rustfmt, clippy, rustdoc, tsc, and the linters of the other languages
	cargo fmt --all --check
	cargo clippy --workspace --all-targets -- -D warnings
	# Only tests can make a room's name without its project, so the server must compile without their features.
	cargo check --package flotilla-cli --bin flotilla
	RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links" cargo doc --workspace --no-deps --quiet
	cd src/console && npx --no-install tsc --noEmit
	tests/setup.sh lint
	tests/lint/run.sh

fix: ## format the code and apply lint suggestions
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

sim: need-rust ## simulate clusters (SEEDS=2000 FROM=0, or HOURS=300)
	cargo run --release --package sim --bin sim -- --from $(or $(FROM),0) --seeds $(or $(SEEDS),2000) \
		$(if $(HOURS),--hours $(HOURS)) $(if $(PLAN),--plan $(PLAN)) $(SIM_ARGS)

bench: need-root+rust+go $(if $(LIVEKIT_SERVER),,livekit-suite-build) setup page ## benchmark against etcd and LiveKit (QUICK=1, AGAINST=binary); needs root
	tests/setup.sh bench
	$(BUILD_RELEASE) --bins
	$(TARGET)/release/bench-commits $(if $(QUICK),--writers 64 --rounds 1 --seconds 3) \
		$(if $(AGAINST),$(addprefix --against ,$(wildcard $(dir $(AGAINST))bench-commits)))
	$(TARGET)/release/bench-forward --livekit $(LIVEKIT) $(if $(AGAINST),--against $(AGAINST)) \
		$(if $(QUICK),--room-rounds 1 --turns 6 --scenes video:250 --scenes audio:500 --livekit-video-only) $(BENCH_ARGS)
	$(TARGET)/release/chaos region-latency $(if $(QUICK),--seconds 5)

package: $(if $(PLATFORM),build-cross,build-release) ## build a release archive and a Debian package (PLATFORM=aarch64-unknown-linux-musl)
	tests/package.sh $(TARGET) $(PLATFORM)

release: need-root+rust+node+python+go setup-long build ## build the package once, and run all release checks on it; hours (MINUTES=90, ONLY=pattern); needs root
	tests/setup.sh release
	PATH=$(abspath $(VENV))/cargo-deny/bin:$$PATH LIVEKIT_SERVER=$(abspath $(LIVEKIT)) \
		tests/release.py $(if $(MINUTES),--minutes $(MINUTES)) $(if $(ONLY),--only '$(value ONLY)') $(if $(BUILD),--build $(BUILD))

help-all: ## list all targets
	@$(call LIST)

## Parts and longer runs without root

unit: build-unprivileged ## run only the Rust tests of `make test` (ONLY=pattern)
	PROPTEST_RNG_SEED=1 cargo test $(UNPRIVILEGED) --tests --no-fail-fast -- --skip system:: $(ONLY)

properties: need-rust page ## repeat the cores' unit tests with new property test seeds (ROUNDS=20)
	for _ in $$(seq $(or $(ROUNDS),20)); do cargo test --config .cargo/optimised.toml --quiet --lib $(addprefix --package flotilla-,model signal media control rooms); done

sdk-smoke: test-build ## kill a node during a call between Python SDK clients
	$(PYTEST) -v tests/interop/python/test_smoke.py

sim-test: ## run 500 simulator seeds, the regression plans and the planted bugs
	cargo test $(OPTIMISED) --test sim

sim-bugs: ## show which invariant catches each planted bug
	cargo run --release --package sim --bin sim -- --bugs tests/sim/bugs

sim-regions: build ## simulate 5 to 10 regions (SEEDS=1000)
	$(TARGET)/debug/sim --regions --from $(or $(FROM),0) --seeds $(or $(SEEDS),1000)

sim-audience: need-rust page ## simulate two million viewers on 400 nodes in eight regions
	cargo build $(OPTIMISED) --bin sim
	$(TARGET)/debug/sim --audience

turmoil: need-rust ## run real Raft and storage on a simulated network (SEEDS=1000..2000)
	cargo test $(OPTIMISED) --test turmoil -- $(if $(SEEDS),--seeds $(SEEDS)) $(TURMOIL_ARGS)

fuzz: ## run the fuzz targets (MINUTES=30 each, TARGETS="session store")
	tests/fuzz/run.sh $(or $(MINUTES),30) $(TARGETS)

page: $(PAGE) ## build the console and the demo page

## Parts and longer runs with root or system packages

setup: need-node+python+go ## install the Debian packages and SDKs for `make test-system`
	tests/setup.sh system sdks

unit-system: setup build ## run the Rust tests in `system` modules, harness unit tests and doc tests
	cargo test $(OPTIMISED) $(SYSTEM_TESTS) --no-fail-fast -- system::
	cargo test $(UNPRIVILEGED) --lib -- system::
	cargo test $(HARNESSES) --no-fail-fast -- --skip system::
	cargo test $(WORKSPACE) --doc

interop: interop-parallel interop-alone ## test LiveKit's SDKs and browsers against real clusters

interop-parallel: need-root+go setup build ## run only the first pass of `make interop`
	$(PYTEST_PARALLEL) -v --durations=10 -m 'not long and not alone' tests/interop/python

interop-alone: need-root+go setup build ## run only its second pass: the tests marked `alone`
	mkdir -p artifacts
	$(PYTEST) -v --durations=10 -m 'not long and alone' tests/interop/python

interop-long: interop-long-parallel interop-long-alone ## run the slow SDK tests

setup-long: need-root+go $(if $(LIVEKIT_SERVER),,livekit-suite-build) setup
	tests/setup.sh long
	mkdir -p artifacts

interop-long-parallel: setup-long build
	LIVEKIT_SERVER=$(LIVEKIT) $(PYTEST_PARALLEL) -v -m 'long and not alone' tests/interop/python

interop-long-alone: setup-long build
	LIVEKIT_SERVER=$(LIVEKIT) $(PYTEST) -v -m 'long and alone' tests/interop/python

livekit-suite: need-root livekit-suite-build setup build ## run the 56 integration tests of LiveKit's server (ONLY=pattern)
	tests/livekit/run.sh $(TARGET)/livekit-suite $(or $(FLOTILLA_BIN),$(TARGET)/debug/flotilla) artifacts/livekit-suite '$(ONLY)'

differential: need-rust+node+python $(if $(LIVEKIT_SERVER),,livekit-suite-build) build ## compare with LiveKit's server (SHORT=1, ONLY=pattern, PLANT=1)
	tests/setup.sh python
	LIVEKIT_SERVER=$(LIVEKIT) PYTHONPATH=tests/interop/python \
		$(VENV)/bin/python -m differential $(if $(SHORT),--short) $(if $(PLANT),--plant) $(if $(ONLY),'$(ONLY)')

bench-join: need-root setup build-benchmarked ## measure the time to first audio beside LiveKit (RTT=100)
	mkdir -p artifacts
	$(BENCHMARKED) $(VENV)/bin/python tests/interop/python/join_latency.py $(LIVEKIT) --rtt $(or $(RTT),100) 2>artifacts/bench-join.log

bench-failover: need-root setup build-benchmarked ## measure media gaps after a node fails beside LiveKit (ROUNDS=5, FAULTS="kill cut", SERVERS=flotilla)
	tests/setup.sh bench
	mkdir -p artifacts
	$(BENCHMARKED) $(VENV)/bin/python tests/interop/python/failover_gap.py $(LIVEKIT) --rounds $(or $(ROUNDS),5) \
		$(if $(FAULTS),--faults $(FAULTS)) $(if $(SERVERS),--servers $(SERVERS)) 2>artifacts/bench-failover.log

bench-late-viewer: need-node+python build-benchmarked ## measure a late viewer's first picture from FFmpeg beside LiveKit
	tests/setup.sh sdks
	mkdir -p artifacts
	$(BENCHMARKED) $(VENV)/bin/python tests/interop/python/late_viewer.py $(LIVEKIT) 2>artifacts/bench-late-viewer.log

bench-recording: need-go+python build-benchmarked ## measure CPU and memory of recorded calls beside LiveKit with an SDK program (CALLS=20)
	tests/setup.sh python
	mkdir -p artifacts
	$(BENCHMARKED) $(VENV)/bin/python tests/interop/python/recording_cost.py \
		$(LIVEKIT) --calls $(or $(CALLS),20) 2>artifacts/bench-recording.log

quality: need-root setup build-benchmarked ## measure picture and sound on bad links beside LiveKit (ONLY=pattern, SERVERS=flotilla, ROUNDS=1)
	$(BENCHMARKED) tests/quality/run.mjs

bench-scale: need-root+go setup build-benchmarked ## measure audiences or calls (SCENARIO="audience count=10000")
	tests/setup.sh bench
	$(BENCHMARKED) tests/scale/run.py $(SCENARIO)

compatibility: need-root setup build ## regenerate docs/compatibility.md from test results
	mkdir -p artifacts
	-$(MAKE) --ignore-errors unit unit-system interop interop-long livekit-suite 2>&1 | tee artifacts/compatibility.log
	tests/compatibility/generate.py $(TARGET)/debug/flotilla artifacts/compatibility.log

kills: setup build ## kill an agent worker, its node and the webhook sender (ROUNDS=50)
	KILL_ROUNDS=$(or $(ROUNDS),50) $(PYTEST) -s --deadline=0 -k is_killed tests/interop/python/test_{agents,webhooks}.py

powercut: need-root build ## cut the power while the store writes (CUTS=200)
	$(TARGET)/debug/powercut --cuts $(or $(CUTS),200)

power-loss: need-root setup build ## cut the power of all nodes during calls (ROUNDS=3)
	$(TARGET)/debug/chaos power-loss --rounds $(or $(ROUNDS),3) $(POWER_ARGS)

failover: need-root setup build ## measure media gaps under node faults (ROUNDS=50, FAULTS=list)
	$(TARGET)/debug/chaos failover --rounds $(or $(ROUNDS),50) $(if $(FAULTS),--faults $(FAULTS)) $(FAILOVER_ARGS)

failover-smoke: need-root setup build ## kill a follower, cut a link and drain a node, three times each
	mkdir -p artifacts
	$(TARGET)/debug/chaos failover --rounds 3 --faults kill-follower,cut-link,drain --quiet 5 \
		--python 2 --node 2 --chromium 1 --hears 2 --pause 200 --json artifacts/failover-smoke.json $(FAILOVER_ARGS)

failover-paths: need-root setup build ## compare failover on UDP, TCP and TURN over TLS (ROUNDS=20)
	$(KILLS) --python 2 --node 2 --chromium 1 --json artifacts/failover-udp.json
	$(KILLS) --python 2 --node 2 --chromium 1 --json artifacts/failover-tcp.json --path tcp
	$(KILLS) --python 0 --node 0 --chromium 3 --json artifacts/failover-browsers-udp.json
	$(KILLS) --python 0 --node 0 --chromium 3 --json artifacts/failover-browsers-tls.json --path turn-tls
	tests/compare-paths.py artifacts/failover-{udp,tcp}.json
	tests/compare-paths.py artifacts/failover-browsers-{udp,tls}.json

regions: need-root setup build ## fail one of three regions during a call (ROUNDS=30, FAULTS=list)
	$(TARGET)/debug/chaos regions --rounds $(or $(ROUNDS),30) $(if $(FAULTS),--faults $(FAULTS))

regions-smoke: need-root setup build ## kill one region behind slow DNS, and let it fall silent
	$(TARGET)/debug/chaos regions --faults kill-late,silent,silent-after-kill --hears 1 --json artifacts/regions-smoke.json

rolling-upgrade: need-root setup build ## upgrade and roll back during a call, then add a region (OLD=commit)
	tests/previous.sh $(TARGET)/previous $(OLD)
	$(TARGET)/debug/chaos rolling-upgrade --old $(TARGET)/previous/flotilla --back $(UPGRADE_ARGS)

deploy-check: need-root+python $(if $(FLOTILLA_BIN),,build) ## install under Docker, systemd and Kubernetes (PART=swap, ONLY=pattern)
	FLOTILLA_BIN=$(or $(FLOTILLA_BIN),$(TARGET)/debug/flotilla) tests/deploy/run.sh '$(PART)' '$(value ONLY)'

chaos: need-root+go setup build ## inject every kind of fault; about two hours
	$(TARGET)/debug/chaos matrix $(CHAOS_ARGS)

chaos-smoke: need-root+go setup build ## inject kills, pauses and partitions; two minutes
	$(TARGET)/debug/chaos smoke $(CHAOS_ARGS)

chaos-broken: need-root+go setup build ## verify that the chaos checkers find three planted bugs
	cargo build $(OPTIMISED) --bin flotilla --features flotilla-cli/planted-bugs
	cp $(TARGET)/debug/flotilla $(TARGET)/debug/flotilla-broken
	cargo build $(OPTIMISED) --bin flotilla
	FLOTILLA_BIN=$(abspath $(TARGET))/debug/flotilla-broken $(TARGET)/debug/chaos broken $(CHAOS_ARGS)

abuse: need-root setup build ## attack a call from a hostile client (SECONDS=30, ONLY=scenario)
	$(TARGET)/debug/chaos abuse --seconds $(or $(SECONDS),30) $(if $(ONLY),--only $(ONLY)) $(ABUSE_ARGS)

abuse-smoke: need-root setup build ## run each attack for five seconds; two minutes
	$(TARGET)/debug/chaos abuse --seconds 5 --reports artifacts/abuse-smoke $(ABUSE_ARGS)

# Checks the prerequisites in the target's name, as in `need-rust+node`.
need-%:
	@tests/require.sh $(subst +, ,$*)

# These system tests leave CPU time unused, so the command in BESIDE runs with them at idle priority.
# That command may hold Cargo's lock, so the tests must not invoke Cargo.
test-light: setup build
	$(if $(BESIDE),tests/beside.sh '$(BESIDE)' )$(MAKE) --old-file=build --old-file=setup powercut interop livekit-suite differential CUTS=20 SHORT=1

# Installs the Python SDK while Cargo builds.
test-build: need-rust+node+python page
	tests/setup.sh python & trap wait EXIT; cargo build $(UNPRIVILEGED) --bins --tests; wait $$!

build-unprivileged: need-rust page
	cargo build $(UNPRIVILEGED) --bins --tests

# Builds the optimised programs for the system tests.
build: need-rust page
	cargo build $(OPTIMISED) --bins $(SYSTEM_TESTS)

build-release: need-rust page
	$(BUILD_RELEASE) --bin flotilla --bin flotilla-load

# Zig compiles C and links for the other platform. See "Platforms" in docs/deployment.md.
CROSS_BUILD = cargo zigbuild --target $(PLATFORM)
build-cross: need-rust page
	CARGO_PROFILE_RELEASE_STRIP=true $(CROSS_BUILD) --release --package flotilla-cli --package flotilla-load --bins

# Builds the servers in BENCHMARKED, except those that the caller names.
build-benchmarked: $(if $(FLOTILLA_BIN),,build-release) $(if $(LIVEKIT_SERVER),,livekit-suite-build)

livekit-suite-build: need-go
	tests/livekit/build.sh $(TARGET)/livekit-suite $(TARGET)/livekit-server

# Builds `flotilla` without test features and dev-dependencies.
program: page
	cargo build --package flotilla-cli --bin flotilla

$(PAGE): $(shell find src/console/src -type f) $(wildcard src/console/*.html src/console/*.js* src/console/*.yaml) src/node/proto/admin.proto
	@tests/require.sh node
	cd src/console && npm ci --silent && npm run --silent build
