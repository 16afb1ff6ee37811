# `make test` installs what the tests need and runs them; `.ci/run` adds the lints. See docs/internals/testing.md.

CARGO ?= cargo
# `.ci/tools` installs cargo-nextest there if it is missing.
export PATH := $(PATH):$(CURDIR)/target/nextest-install/bin
# Where `make demo` and `make deb` find the binaries. Without it they build their own, the demo in target/demo.
BIN ?= target/release
# Every test and lint uses this one feature set, so nothing is compiled twice.
ALL := --workspace --features admin,cli,otel,peers,serde,sim,tracing
# A test declares its tier with an enclosing module in Rust, and with a marker in Python.
SLOW := test(/(^|::)slow::/)
LONG := test(/(^|::)long::/)
# Runs the Rust tests that match a filter, except those that need a tool or a permission which is missing.
nextest = $(CARGO) nextest run --cargo-profile ci $(ALL) -E "($(1)) and $$(.ci/permitted)"
PYTEST := .venv/bin/python -m pytest -q -p no:cacheprovider --durations 20 -n 4 --dist loadgroup bench/tests/python

.PHONY: demo deb build build-demo build-servers check test test-slow test-fallback test-long test-upgrade soak
.PHONY: long-tools long-sim long-seeds long-cluster-seeds long-mixed-seeds long-cluster long-cloud long-clients long-stores long-compat long-advisories long-platforms long-install

.DEFAULT_GOAL := demo
ifeq ($(origin BIN),file)
demo: BIN := target/demo
demo: build-demo
endif
ifeq ($(BIN),target/release)
deb: build
endif
demo:
	$(BIN)/felix dev --demo --port 0 --data-dir target/felix-demo
	$(BIN)/felix dev --demo --port 0 --data-dir target/felix-demo-cluster --nodes 3

DEB_DIR ?= target/deb
deb:
	docs/deploy/deb/build $(BIN) $(DEB_DIR)

SERVERS := --features cli -p felix-sdk -p felix-ctrl -p felix-shardcore
RELEASE = $(CARGO) build --release $(SERVERS)
build-demo:
	$(CARGO) build --profile demo $(SERVERS)
build-servers:
	$(RELEASE)
build:
	$(RELEASE) -p felix-bench

# The formatter, the linters and the type checkers.
JS := bench/tests/python/oidc
check:
	.ci/tools
	$(CARGO) fmt --all --check
	.venv/bin/ruff check --no-cache --config .ci/ruff.toml .
	.venv/bin/mypy --strict --cache-dir target/mypy .ci/*.py docs/deploy/deb/licenses.py
	$(JS)/node_modules/.bin/eslint --config $(JS)/eslint.config.mjs $(JS) $(JS)/../kafkajs $(JS)/../gateway/js ctrl/src/api/console docs/examples sdk/js
	$(JS)/node_modules/.bin/tsc --noEmit --strict --checkJs --target es2022 --module es2022 ctrl/src/api/console/console.js sdk/js/felix.js
	$(CARGO) clippy -q --profile ci $(ALL) --all-targets -- -D warnings

# Building the tests also builds the binaries and examples that they start. Many tests wait for timeouts, so seven run at once.
test:
	.ci/tools
	$(call nextest,not $(SLOW) and not $(LONG)) --test-threads 7
	$(CARGO) test -q --doc --profile ci $(ALL)
	$(PYTEST) -n 7 -m 'not slow and not long'

test-slow:
	.ci/tools
	FELIX_KILLS=30 $(call nextest,$(SLOW) and not $(LONG))
	$(PYTEST) -n 7 -m 'slow and not (exclusive or long)'
	$(PYTEST) -n 0 -m 'slow and exclusive'
	$(PYTEST) --cluster -m 'cluster and not long'

# The disk, crash and kill tests again, with the helper threads that replace io_uring.
test-fallback:
	FELIX_KILLS=10 .ci/without_io_uring.py $(call nextest,(test(/^(files|real|slow::kill_durable)::/) and not $(LONG)))

test-long: long-sim long-seeds long-cluster-seeds long-mixed-seeds long-cluster long-cloud long-clients long-stores long-compat long-advisories long-platforms long-install
# It raises the number of seeds, kills and cases in tests of every tier.
long-%: export FELIX_TEST_LONG := 1
long-%: export NEXTEST_PROFILE := long
long-tools:
	.ci/tools --long
	$(CARGO) test -q --no-run --profile ci $(ALL)

long-sim: long-tools
	FELIX_MODEL_SEEDS=50000 FELIX_CRASH_IMAGES=4000 $(call nextest,not package(felix-bench) and not package(felix-sdk*))

# Simulates the seeds from $(2) to $(3) with the flag $(1), a hundred at a time on each CPU.
simulate = seq $(2) 100 $(3) | xargs -P $$(nproc) -I{} sh -c 'target/ci/felix-sim $(1) --seeds {}..$$(({} + 100))'
long-seeds: long-tools
	for kind in "" --durable --asks; do export kind; \
	  $(call simulate,$$kind,0,1999) && $(call simulate,$$kind,2000000,2000999) || exit; done

long-cluster-seeds: long-tools
	$(call simulate,--cluster,0,2999)
	$(call simulate,--cluster,2000000,2000499)

long-mixed-seeds: long-tools
	$(call simulate,--mixed,0,999)

long-cluster: long-tools
	FELIX_KILLS=100 FELIX_LEADER_KILLS=100 $(call nextest,package(felix-bench))
	$(MAKE) soak SOAK="--seconds 30 --restarts 20"

# The tests that create their own namespaces cannot run inside the cloud's.
long-cloud: long-tools
	$(call nextest,test(/::failover::/) and not test(/::privileged/)) \
	  --config 'target."cfg(all())".runner = "$(CURDIR)/bench/tests/cloud"'

long-clients: long-tools
	$(PYTEST) -m '(slow or long) and not (exclusive or stores or install or upgrade or guest)'
	$(PYTEST) -n 0 -m exclusive
	$(PYTEST) --cluster

long-stores: long-tools
	$(PYTEST) -m stores

FELIXCTL_ROOT ?= $(HOME)/.cache/felixctl
long-compat: long-tools test-upgrade
	PATH=$$PATH:$(CURDIR)/target/cargo-deny/bin $(CARGO) deny check licenses bans
	$(CARGO) install --quiet --ignore-rust-version --root $(FELIXCTL_ROOT) felixctl@0.6.2
	FELIXCTL=$(FELIXCTL_ROOT)/bin/felixctl FELIX_RELEASED_BIN_DIR=$(abspath $(RELEASED_BIN)) \
	  $(PYTEST) -m 'long and install'

long-advisories:
	.ci/tools --long
	.ci/advisories

long-platforms: long-tools
	.ci/cross-check
	.ci/aarch64
	.ci/guest-files amd64 linux-image-cloud-amd64
	.ci/guest-files arm64 linux-image-6.12-arm64-16k
	$(PYTEST) -n 0 -m guest

long-install:
	.ci/install-test

# Upgrades a running cluster from the last release, which it builds from the repository's history.
RELEASED_BIN ?= target/releases/e888d5c4
.NOTPARALLEL:
target/releases/%/felix:
	mkdir -p $(@D)/source && git archive $* | tar -x -C $(@D)/source
	cd $(@D)/source && $(CARGO) build -q --locked --profile ci --target-dir target --bins $(SERVERS)
	install $(addprefix $(@D)/source/target/ci/,felix-broker felix-ctrl felix) $(@D)
test-upgrade: $(RELEASED_BIN)/felix
	.ci/tools
	$(CARGO) test -q --no-run --profile ci $(ALL)
	FELIX_RELEASED_BIN_DIR=$(abspath $(RELEASED_BIN)) $(PYTEST) -m upgrade

# Uses copies of the binaries that `make test` built, because an ordinary user may be unable to read the checkout.
SOAK ?= --seconds 5 --restarts 5
soak:
	dir=$$(mktemp -d) && trap 'rm -rf "$$dir"' EXIT && chmod 1777 "$$dir" && \
	install $(addprefix target/ci/felix,-bench -broker -ctrl) target/ci/felix "$$dir" && cd "$$dir" && \
	HOME="$$dir" "$(CURDIR)/.ci/unprivileged" ./felix-bench soak --cycles 5 $(SOAK) --no-times --dir "$$dir"
