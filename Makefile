# The two commands that matter are `make demo` and `make test`.
SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help
# Steps run in their order under `make -j` too, because tests with real clients need the processors.
.NOTPARALLEL:

VENV := tests/interop/.venv
PYTEST := $(VENV)/bin/python -m pytest -ra -p no:cacheprovider
PAGE := src/console/dist/index.html
TARGET := $(or $(CARGO_TARGET_DIR),target)
# The newest that `go install` takes: later ones replace modules by forks that not every module proxy has.
LIVEKIT := v1.13.5
KILLS = $(TARGET)/debug/chaos failover --faults kill-follower --rounds $(or $(ROUNDS),20) --hears 2 --quiet 1 --no-capture

# Each crate is compiled in one piece and without line tables, in half the processor time.
# For many small edits use plain `cargo`, or `make CARGO_INCREMENTAL=1`.
export CARGO_INCREMENTAL ?= 0
ifeq ($(CARGO_INCREMENTAL),0)
export CARGO_PROFILE_DEV_CODEGEN_UNITS ?= 1
export CARGO_PROFILE_DEV_DEBUG ?= false
export RUSTC_WRAPPER ?= $(CURDIR)/tests/rustc.sh
endif

.PHONY: help demo program test unit interop verify lint fix bench powercut turmoil fuzz failover failover-smoke rolling-upgrade power-loss chaos chaos-smoke chaos-broken abuse abuse-smoke sim sim-test sim-bugs sim-regions regions regions-smoke failover-paths livekit-suite kills compatibility page setup build package

help: ## this list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:[^#]*##/\t/' | expand -t 17

demo: program ## three local nodes and a page to make a call in; REGIONS=3: three regions
	$(TARGET)/debug/flotilla demo $(if $(REGIONS),--regions $(REGIONS))

# `unit`, `powercut` and `interop` leave processor time unused. A command in BESIDE runs in that time.
# That command may hold Cargo's lock, so these steps skip their `build`.
test: setup build ## installs what is needed, then runs every test
	$(if $(BESIDE),tests/beside.sh '$(BESIDE)' )$(MAKE) --old-file=build unit powercut interop CUTS=20
	$(MAKE) failover-smoke
	$(MAKE) regions-smoke
	$(MAKE) chaos-smoke
	$(MAKE) abuse-smoke

unit: build ## Rust tests alone
	cargo test --workspace --no-fail-fast

interop: setup build ## LiveKit's own SDKs and Chromium against real clusters
	mkdir -p artifacts
	$(PYTEST) -v tests/interop/python

sim: ## simulated clusters: SEEDS=2000 of them from FROM=0 on, or HOURS=300 of simulated time
	cargo run --release --package sim --bin sim -- --from $(or $(FROM),0) --seeds $(or $(SEEDS),2000) \
		$(if $(HOURS),--hours $(HOURS)) $(if $(PLAN),--plan $(PLAN)) $(SIM_ARGS)

sim-test: ## 500 seeds, four of them twice, plans of old bugs, planted bugs
	cargo test --workspace --test sim

sim-bugs: ## the simulator's planted bugs: which invariant catches each, and how soon
	cargo run --release --package sim --bin sim -- --bugs tests/sim/bugs

sim-regions: build ## simulated clusters of 5 to 10 regions (SEEDS=1000), and their planted bugs
	$(TARGET)/debug/sim --regions --from $(or $(FROM),0) --seeds $(or $(SEEDS),1000)

regions: setup build ## what clients see when one of three regions fails and returns (ROUNDS=30 of FAULTS), root needed
	$(TARGET)/debug/chaos regions --rounds $(or $(ROUNDS),30) $(if $(FAULTS),--faults $(FAULTS))

regions-smoke: setup build ## a region killed behind slow DNS, and a region cut off, root needed
	$(TARGET)/debug/chaos regions --faults kill-late,cut --hears 1 --json artifacts/regions-smoke.json

powercut: build ## cuts the power under a writing store (CUTS=200 by default), root needed
	$(TARGET)/debug/powercut --cuts $(or $(CUTS),200)

turmoil: build ## clusters under simulation: real consensus and store, from seeds (SEEDS=1000..2000)
	cargo test --workspace --test turmoil -- $(if $(SEEDS),--seeds $(SEEDS)) $(TURMOIL_ARGS)

fuzz: ## runs the fuzz targets with coverage feedback (MINUTES=30 each, TARGETS="session store")
	tests/fuzz/run.sh $(or $(MINUTES),30) $(TARGETS)

failover: setup build ## what clients see when nodes die, freeze, are cut off or drained (ROUNDS=50 of FAULTS), root needed
	$(TARGET)/debug/chaos failover --rounds $(or $(ROUNDS),50) $(if $(FAULTS),--faults $(FAULTS)) $(FAILOVER_ARGS)

failover-smoke: setup build ## a follower killed, a link cut, a node drained, three times each, during calls between three SDKs, root needed
	mkdir -p artifacts
	$(TARGET)/debug/chaos failover --rounds 3 --faults kill-follower,cut-link,drain --quiet 5 \
		--python 2 --node 2 --chromium 1 --hears 2 --pause 200 --json artifacts/failover-smoke.json $(FAILOVER_ARGS)

failover-paths: setup build ## a node is killed under clients on UDP, TCP and TURN over TLS (ROUNDS=20 each), root needed
	$(KILLS) --python 2 --node 2 --chromium 1 --json artifacts/failover-udp.json
	$(KILLS) --python 2 --node 2 --chromium 1 --json artifacts/failover-tcp.json --path tcp
	$(KILLS) --python 0 --node 0 --chromium 3 --json artifacts/failover-browsers-udp.json
	$(KILLS) --python 0 --node 0 --chromium 3 --json artifacts/failover-browsers-tls.json --path turn-tls
	tests/compare-paths.py artifacts/failover-{udp,tcp}.json
	tests/compare-paths.py artifacts/failover-browsers-{udp,tls}.json

livekit-suite: setup build ## the integration tests of LiveKit's server against Flotilla (ONLY=pattern), root needed
	tests/livekit/run.sh $(TARGET)/debug/flotilla artifacts/livekit-suite $(ONLY)

compatibility: setup build ## runs the tests of features, and writes docs/compatibility.md from their results, root needed
	mkdir -p artifacts
	-$(MAKE) --ignore-errors unit interop livekit-suite 2>&1 | tee artifacts/compatibility.log
	tests/compatibility/generate.py $(TARGET)/debug/flotilla artifacts/compatibility.log

kills: setup build ## kills an agent's worker, that worker's node, and the sender of webhooks (ROUNDS=50 each)
	KILL_ROUNDS=$(or $(ROUNDS),50) $(PYTEST) -s --deadline 0 -k is_killed tests/interop/python/test_{agents,webhooks}.py

rolling-upgrade: setup build ## a cluster goes from the version before (OLD=commit) to this one and back during a call with ten clients, then gains a region, root needed
	tests/previous.sh $(TARGET)/previous $(OLD)
	$(TARGET)/debug/chaos rolling-upgrade --old $(TARGET)/previous/flotilla --back $(UPGRADE_ARGS)

power-loss: setup build ## all nodes lose their power at once (ROUNDS=3) during calls and writes, root needed
	$(TARGET)/debug/chaos power-loss --rounds $(or $(ROUNDS),3) $(POWER_ARGS)

chaos: setup build ## every kind of fault alone and overlapping, on three and five nodes; an hour, root needed
	$(TARGET)/debug/chaos matrix $(CHAOS_ARGS)

chaos-smoke: setup build ## kills, pauses and partitions while clients do everything they can; two minutes, root needed
	$(TARGET)/debug/chaos smoke $(CHAOS_ARGS)

abuse: setup build ## what one client can do to the others in a call: every scenario for SECONDS=30, root needed
	$(TARGET)/debug/chaos abuse --seconds $(or $(SECONDS),30) $(if $(ONLY),--only $(ONLY)) $(ABUSE_ARGS)

abuse-smoke: setup build ## the same with short attacks; two minutes, root needed
	$(TARGET)/debug/chaos abuse --seconds 5 --reports artifacts/abuse-smoke $(ABUSE_ARGS)

chaos-broken: setup build ## three programs with planted defects, each of which must be found, root needed
	cargo build --workspace --bin flotilla --features flotilla-cli/planted-bugs
	cp $(TARGET)/debug/flotilla $(TARGET)/debug/flotilla-broken
	cargo build --workspace --bin flotilla
	FLOTILLA_BIN=$(abspath $(TARGET))/debug/flotilla-broken $(TARGET)/debug/chaos broken $(CHAOS_ARGS)

verify: lint ## reads only: format, lints, documentation, layers
	cargo test --workspace --test tidy

lint: page ## the same without the layers, which `make test` checks too
	cargo fmt --all --check
	cargo clippy --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links" cargo doc --workspace --no-deps --quiet
	cd src/console && npx --no-install tsc --noEmit

fix: ## formats and applies the lints' suggestions
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

bench: setup page ## commits beside etcd, packets beside LiveKit's server and another build (AGAINST=PATH), idle nodes, latency between regions, builds (also of OLD=commit); QUICK=1: three minutes, root needed
	GOBIN=$(abspath $(TARGET))/livekit go install github.com/livekit/livekit-server/cmd/server@$(LIVEKIT)
	cargo build --release --workspace --bin flotilla --bin bench-commits --bin bench-forward --bin chaos
	$(TARGET)/release/bench-commits $(if $(QUICK),--writers 64 --rounds 1 --seconds 3) \
		$(if $(AGAINST),$(addprefix --against ,$(wildcard $(dir $(AGAINST))bench-commits)))
	$(TARGET)/release/bench-forward --livekit $(TARGET)/livekit/server $(if $(AGAINST),--against $(AGAINST)) \
		$(if $(QUICK),--turns 6 --scenes video:250 --scenes audio:500 --livekit-video-only) $(BENCH_ARGS)
	$(TARGET)/release/chaos region-latency $(if $(QUICK),--seconds 5)
	$(if $(QUICK),,tests/bench/builds.sh)
	$(if $(OLD),tests/bench/builds.sh $(OLD))

package: page ## a small archive with the program, for machines without Rust
	cargo build --release --package flotilla-cli --bin flotilla
	tests/package.sh $(TARGET)

# The binaries that tests start, with the features that `cargo test --workspace` gives them: naming a
# package alone would choose other features and build every dependency a second time.
build: page
	cargo build --workspace --lib --bins --tests

# `flotilla` alone, without what only tests need.
program: page
	cargo build --package flotilla-cli --bin flotilla

page: $(PAGE) ## the demo page, built with vite

$(PAGE): $(wildcard src/console/src/*) src/console/index.html src/console/package-lock.json
	cd src/console && npm ci --silent && npm run --silent build

setup: ## installs what the tests need, from the package registries
	tests/setup.sh
