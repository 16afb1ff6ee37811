# `make test` installs what the tests need and runs them; `.ci/run` adds the lints. See docs/internals/testing.md.

CARGO ?= cargo
# Where `make demo` and `make deb` find the binaries. Only the default directory is built first.
BIN ?= target/release
# Every test and lint uses this one feature set, so nothing is compiled twice.
ALL := --workspace --all-features
NEXTEST := $(CARGO) nextest run --cargo-profile ci $(ALL) --profile quick
PYTEST := .venv/bin/python -m pytest -q -p no:cacheprovider -n 4 --dist loadfile bench/tests/python

.PHONY: demo deb build test test-slow test-long test-upgrade soak

demo:
ifeq ($(BIN),target/release)
demo deb: build
endif
demo:
	$(BIN)/felix dev --demo --port 0 --data-dir target/felix-demo
	$(BIN)/felix dev --demo --port 0 --data-dir target/felix-demo-cluster --nodes 3

DEB_DIR ?= target/deb
deb:
	docs/deploy/deb/build $(BIN) $(DEB_DIR)

build:
	$(CARGO) build --release --workspace --features cli

# Building the tests also builds the binaries and examples that they start.
test:
	.ci/tools
	$(NEXTEST)
	$(PYTEST) -k 'not ($(SLOW_PYTHON) or $(LONG_PYTHON))'

# The tests that `make test` leaves out for their running time.
SLOW_PYTHON := million or test_renewal or test_restarts or after_each_kill or test_failover
# Slow variants of other tests, which only `make test-long` runs.
LONG_PYTHON := async and not asyncio and (test_watches or test_concurrency or test_durable or test_groups or kills) \
  or grows_to_three_brokers and clean or one_that_does_not_read and memory
FELIX_KILLS ?= 30
# The Python tests that run a second time, against three brokers.
CLUSTER_PYTHON ?= (test_publish or test_cache or test_groups or test_commits) and not (async or kills)
# The longest tests, which only `make test-long` runs: of the broker, then of the simulator and the benchmark tool.
LONG_RUST ?= test(/a_cluster_grows_to_five|rolling_restarts_lose_nothing_with_leader|logs_that_are_rewritten_stay_short/) \
  | test(/queues_of_subscribers_on_many_streams|every_planted_cluster_defect/) \
  | test(/three_brokers_take_direct|a_sweep_plots|a_history_case_reads|a_shards_case_has|a_write_case_has_all/) \
  | test(/requests_of_a_broker_and_of_a_sink|a_drift_is_told|rows_of_the_table_are_measured|a_bound_that_is_not_kept_is_a/) \
  | test(/agents_load_a_broker_that|two_agents_load_one|a_small_cluster_is_measured|a_cache_of_many_keys_is_served/) \
  | test(/the_kafka_listener_is_compared|a_run_that_is_interrupted_leaves/)
test-slow:
	.ci/tools
	FELIX_KILLS=$(FELIX_KILLS) $(NEXTEST) --ignore-default-filter -E 'not default() and not ($(LONG_RUST))'
	$(PYTEST) -n 7 --dist load -k '$(SLOW_PYTHON)'
	$(PYTEST) --cluster -k '$(CLUSTER_PYTHON)'

FELIXCTL_ROOT ?= $(HOME)/.cache/felixctl
test-long: test-upgrade
	$(CARGO) install --quiet --ignore-rust-version --root $(FELIXCTL_ROOT) felixctl@0.6.2
	FELIXCTL=$(FELIXCTL_ROOT)/bin/felixctl FELIX_TEST_LONG=1 FELIX_MODEL_SEEDS=50000 FELIX_CRASH_IMAGES=4000 $(MAKE) test test-slow FELIX_KILLS=100 FELIX_LEADER_KILLS=100 CLUSTER_PYTHON= LONG_RUST='none()'
	FELIX_TEST_LONG=1 $(PYTEST) -k '$(LONG_PYTHON)'
	for kind in "" --durable --asks; do target/ci/felix-sim $$kind --seeds 0..2000 || exit; done
	target/ci/felix-sim --cluster --seeds 0..3000
	$(MAKE) soak SOAK="--seconds 30 --restarts 20"
	.ci/install-test

# Upgrades a running cluster from the last release, which it builds from the repository's history.
RELEASED_COMMIT := cb1a8af
RELEASED_BIN ?= target/released/target/ci
target/released/target/ci/felix:
	mkdir -p target/released && git archive $(RELEASED_COMMIT) | tar -x -C target/released
	cd target/released && $(CARGO) build -q --locked --profile ci --target-dir target --features cli --bins -p felix-sdk -p felix-ctrl -p felix-shardcore
test-upgrade: $(RELEASED_BIN)/felix
	.ci/tools
	$(CARGO) test -q --no-run --profile ci $(ALL)
	FELIX_RELEASED_BIN_DIR=$(abspath $(RELEASED_BIN)) $(PYTEST) -k test_rolling_upgrade

# Uses copies of the binaries that `make test` built, because an ordinary user may be unable to read the checkout.
SOAK ?= --seconds 5 --restarts 5
soak:
	dir=$$(mktemp -d) && trap 'rm -rf "$$dir"' EXIT && chmod 1777 "$$dir" && \
	install $(addprefix target/ci/felix,-bench -broker -ctrl) target/ci/felix "$$dir" && cd "$$dir" && \
	HOME="$$dir" "$(CURDIR)/.ci/unprivileged" ./felix-bench soak --cycles 5 $(SOAK) --no-times --dir "$$dir"
