# The commands of the project. `make help` lists them. CI runs `make test` and `make test-all`.

SHELL := bash
.SHELLFLAGS := -o pipefail -c

# The targets share the CPUs and one build directory, and `test-all` relies on their order.
.NOTPARALLEL:

CARGO ?= cargo
GO ?= go
GO_MIN := 1.26
TARGET := $(abspath $(or $(CARGO_TARGET_DIR),target))
ORACLE := $(TARGET)/oracle
# `make setup` puts a Go there if the machine's is too old.
export PATH := $(TARGET)/tools/go/bin:$(PATH)
# The binary of the long suites and the real clients. `make test` drives that of `make run`, unless you set this.
KUORUM_BIN ?= $(TARGET)/fast/kuorum
# Tests at a time. Most of them wait for timeouts and fsyncs.
JOBS ?= $(shell echo $$(($$(nproc) > 3 ? 8 : 2 * $$(nproc) + 1)))

# A dependency's features depend on the selected packages, and on whether any test is selected. Commands that agree on both share
# their compiled code. The default feature is jemalloc.
WORKSPACE := --workspace --no-default-features
CARGO_TEST := $(CARGO) test $(WORKSPACE)
BUILD_DEBUG := $(CARGO) build $(WORKSPACE) --bin kuorum --test tidy
# This plugin is a workspace of its own.
RULES := plugins/admission-rules
RULES_FLAGS := --manifest-path $(RULES)/Cargo.toml --target-dir $(TARGET) --locked
TEST_NAMES := $(basename $(notdir $(filter-out $(RULES)/%,$(wildcard node/tests/*.rs proto/tests/*.rs plugins/*/tests/*.rs)))) power_cut
SUITES := bad_input cluster crash plugin wire
# In front of a command, this gives it a fresh seed, unless you have named one.
FRESH_SEED := KUORUM_SEED=$${KUORUM_SEED:-$$((RANDOM * 32768 + RANDOM))}

# A kill round is about a second; the full run is what a release asks for.
KUORUM_KILL_ROUNDS ?= 20
# Rounds of each kind of fault in a cluster, of which there are eight; a round is about four seconds.
KUORUM_FAULT_ROUNDS ?= 2

# Bytes flipped in the data of members, each followed by a start: some three seconds.
KUORUM_DAMAGE_ROUNDS ?= 5

# Disks that another program fills, each followed by the steps of the manual: some three seconds.
KUORUM_DISK_ROUNDS ?= 10

# Revisions that are restored from a chain of backups, and a fifth as many times; some three a second.
KUORUM_BACKUP_MOMENTS ?= 5

# Kills between backups, of one member and of three; some four seconds each.
KUORUM_BACKUP_KILLS ?= 2

# Plugin replacements under load; about twenty a second.
KUORUM_PLUGIN_RELOADS ?= 60

# Our own Go tools in the oracle: a WAL directory reader, a load generator on etcd's client, an image registry, and a
# generator of certificate chains.
ORACLE_OWN := walcheck mixedload registry chains
ORACLE_SOURCES := $(wildcard tests/tools/oracle/*.* tests/tools/oracle/*/*.go)

.PHONY: builtins builtins-test package package-test chart-test deployment-test lint-scripts webdav-test azure-test console-test kubernetes-rules kubernetes-undo languages-test
.PHONY: help tail-test test-all long-test sim-test script-test suite-binary advisories
.PHONY: check compat release release-test run build test lint alerts compile unit sim blackbox blackbox-full drills soak bench bench-quick bench-client profile microbench \
	upgrade-test fuzz patroni kubernetes kubernetes-takeover takeover-test client-libraries oracle go-present wasm-present setup clean

# No web page may reach the member of `make run`: it serves only its own origin, and only under names of the loopback address,
# which defeats DNS rebinding. ETCD_CORS and ETCD_HOST_WHITELIST choose otherwise.
RUN_HOSTS := localhost,127.0.0.1,::1
RUN_FLAGS := $(if $(ETCD_CORS),,--cors=http://127.0.0.1:2379) $(if $(ETCD_HOST_WHITELIST),,--host-whitelist=$(RUN_HOSTS)) \
	$(if $(ETCD_ENABLE_CONSOLE),,--enable-console)

##@ Every day

# Scripts may have target/trial in their PATH.
LINK_TRIAL := mkdir -p $(TARGET)/trial && ln -sf ../debug/kuorum $(TARGET)/trial/kuorum

run: ## build Kuorum without optimizations, and start it
	@echo "Building Kuorum, to try it. The first time this takes some minutes. For the fast program: make build" >&2
	@$(BUILD_DEBUG)
	@$(LINK_TRIAL)
	@echo "Starting Kuorum. It serves 127.0.0.1:2379 and keeps its data in default.etcd. To stop it: Ctrl-C" >&2
	@echo "The console: http://127.0.0.1:2379/console/" >&2
	@exec $(TARGET)/debug/kuorum $(RUN_FLAGS)

CHECKED = --package kuorum$(CRATE:%=-%) --package kuorum-features --no-default-features

check: ## format, source rules, and the lints and unit tests of one crate: CRATE=store
	$(CARGO) fmt --all --check
	$(CARGO) test --quiet --package kuorum-tidy
	$(CARGO) clippy $(CHECKED) --lib --tests -- -D warnings
	$(CARGO) test $(CHECKED) --lib -- --test-threads=$(JOBS)

# Unit tests provoke thousands of log lines about errors. Those go only to test.stderr.
test: ## the tests that need only Rust and a C compiler
	$(CARGO_TEST) --no-run
	$(CARGO) test $(RULES_FLAGS) --no-run
	@{ $(CARGO_TEST) --no-fail-fast -- --test-threads=$(JOBS) && $(CARGO) test $(RULES_FLAGS); } \
		2> >(tee $(TARGET)/test.stderr | grep --line-buffered -av '^{"level"' >&2) | tee $(TARGET)/test.log; \
	status=$$?; awk -v status=$$status -f tests/tools/runner/summary.awk $(TARGET)/test.log && exit $$status

# Cheap checks first; the suites that start processes come last.
test-all: setup lint alerts script-test oracle compile package-test chart-test console-test sim-test long-test ## the linters and all tests that `test` ignores; installs what they need

# The Cargo profile of `build` and of the benchmarks.
PROFILE ?= release
CARGO_PROFILE = $(PROFILE:trial=dev)
PROFILE_DIR = $(CARGO_PROFILE:dev=debug)

build: ## the optimized binary, in target/release
	$(CARGO) build --profile $(CARGO_PROFILE) --package kuorum
	$(if $(filter trial,$(PROFILE)),$(LINK_TRIAL))

help: ## this list
	@awk -F ':.*## ' '/^##@/ { print "\n" substr($$0, 5) } /^[a-z-]+:.*## / { printf "  %-20s %s\n", $$1, $$2 }' Makefile

clean: ## remove all builds
	$(CARGO) clean

##@ Plugins and packages

# Builds the plugins that the binary carries into node/builtin, unless their sources are unchanged. The next build embeds them.
# With a binary that is built already: make builtins BUILTINS_BIN=FILE. These in any case: make builtins BUILTINS='NAME...'
BUILTINS ?=
BUILTINS_BIN ?=
BUILTINS_COMMAND = CARGO_TARGET_DIR=$(TARGET)/guide node/builtin/build.py "$(or $(BUILTINS_BIN),$(KUORUM_BIN:$(TARGET)/fast/%=$(TARGET)/debug/%))" $(BUILTINS)

builtins: wasm-present ## rebuild the built-in plugins whose sources have changed
	$(if $(BUILTINS_BIN),,$(BUILD_DEBUG))
	$(BUILTINS_COMMAND)

# Rebuilds them all and compares the bytes. `make test-all` leaves out those with a workspace of their own, which take minutes.
builtins-test: wasm-present ## rebuild all built-in plugins, and compare the bytes
	$(if $(BUILTINS_BIN),,$(BUILD_DEBUG))
	$(BUILTINS_COMMAND) --check

# The tarball, the .deb, the OCI image and the Helm chart. Of a binary that is built already: make package PACKAGE_BIN=FILE
PACKAGE_BIN ?=
PACKAGE_DIR ?= $(TARGET)/packages

package: go-present ## the tarball, .deb, image and chart, for your own machines
	$(if $(PACKAGE_BIN),,$(CARGO) build --release --locked --package kuorum --bin kuorum)
	node/packaging/build.sh "$(or $(PACKAGE_BIN),$(TARGET)/release/kuorum)" "$(PACKAGE_DIR)"

# The packages for distribution, for amd64 and arm64. node/docs/installing.md lists the variables.
release: go-present ## the packages for distribution, for amd64 and arm64
	PROFILE=$(CARGO_PROFILE) node/packaging/release.sh "$(PACKAGE_DIR)"

advisories: ## check the dependencies against the RustSec database
	node/packaging/release.sh --advisories

# Runs the packages of a release on glibc 2.28 and under qemu-user: a minute.
GLIBC_ROOT ?= $(TARGET)/tools/glibc/x86_64-conda-linux-gnu/sysroot

release-test: ## run a release on glibc 2.28 and under qemu-user
	tests/suites/clients/release.py "$(PACKAGE_DIR)" "$(GLIBC_ROOT)"

##@ Parts of the tests

# Packages the binary twice, and has each package serve a put.
package-test: suite-binary ## have each package serve a put
	KUORUM_BIN=$(KUORUM_BIN) tests/suites/clients/packages.py

# Needs no Kubernetes. `make setup` installs helm if it is missing.
chart-test: ## render the Helm chart, also as a dependency
	PATH="$$PATH:$(TARGET)/tools" tests/suites/clients/chart.py

# The console in headless Chromium, against three members. Only some: make console-test CONSOLE='-k login'
CONSOLE ?=

console-test: suite-binary ## the console in Chromium: CONSOLE='-k login'
	KUORUM_BIN=$(KUORUM_BIN) $(PYTHON_TOOLS)/python tests/suites/clients/console.py $(CONSOLE)

setup: ## install the tools that are missing
	.ci/setup

lint: lint-scripts ## all formatters, linters and source rules
	$(CARGO) fmt --all --check
	$(CARGO) test --quiet --package kuorum-tidy
	$(CARGO) clippy $(WORKSPACE) --all-targets --features bench,fuzz,sim,programs -- -D warnings
	$(CARGO) fmt --manifest-path $(RULES)/Cargo.toml --check
	$(CARGO) clippy $(RULES_FLAGS) --all-targets -- -D warnings
	$(CARGO) fmt --manifest-path plugin-sdk/js/engine/Cargo.toml --check

SCRIPTS = $(shell find .ci node plugin-sdk plugins tests -name target -prune -o -type f -print | sort)
SHELL_SCRIPTS = $(shell grep -lIE '^.!/.*\b(ba)?sh$$' $(filter-out %.rs %.md,$(SCRIPTS)))
# Each has a module `app`, so each is checked alone.
PYTHON_PLUGINS := $(wildcard plugin-sdk/python/templates/*) tests/suites/plugin/languages/python tests/suites/plugin/languages/python/schedule
PYTHON_TOOLS := $(TARGET)/tools/python/bin
NODE_TOOLS := $(TARGET)/tools/node/node_modules

# `make setup` installs the linters.
lint-scripts: ## the linters of shell, Python, Go and JavaScript
	shellcheck $(SHELL_SCRIPTS)
	$(PYTHON_TOOLS)/ruff check --cache-dir $(TARGET)/ruff $(filter %.py,$(SCRIPTS))
	$(PYTHON_TOOLS)/mypy --cache-dir $(TARGET)/mypy $(filter-out $(addsuffix /%,$(PYTHON_PLUGINS)),$(filter %.py,$(SCRIPTS)))
	for plugin in $(PYTHON_PLUGINS); do \
		$(PYTHON_TOOLS)/mypy --cache-dir $(TARGET)/mypy plugin-sdk/python/kuorum_sdk $$plugin/app.py || exit 1; \
	done
	! "$$($(GO) env GOROOT)/bin/gofmt" -l plugin-sdk/go tests/suites/plugin/languages/go | grep .
	cd plugin-sdk/go && $(GO) vet ./...
	cd node/console && NODE_PATH=$(NODE_TOOLS) $(NODE_TOOLS)/.bin/eslint --max-warnings 0
	$(NODE_TOOLS)/.bin/tsc --project node/console
	NODE_PATH=$(NODE_TOOLS) $(NODE_TOOLS)/.bin/eslint --max-warnings 0 --config plugin-sdk/js/eslint.config.cjs \
		$(filter plugin-sdk/%.js tests/suites/plugin/%.js,$(SCRIPTS))
	$(NODE_TOOLS)/.bin/tsc --project plugin-sdk/js/jsconfig.json

# Checks the Prometheus alerting rules. `make setup` unpacks promtool if it is not installed.
alerts: ## test the Prometheus rules
	PATH="$$PATH:$(TARGET)/tools" promtool test rules node/docs/grafana/*.test.yaml

# The simulation is built with the binary, so that both share their compiled code.
BUILD_FAST := $(CARGO) build --profile fast --package kuorum --features sim --bins

compile: suite-binary ## build all tests, and the binary of the long suites
	$(CARGO) build $(WORKSPACE) --bins --tests

suite-binary: ## build only that binary, unless KUORUM_BIN names another
	$(if $(filter $(TARGET)/fast/kuorum,$(KUORUM_BIN)),$(BUILD_FAST))

# Only some: make long-test TESTS='full_disk:: faults::'. KUORUM_SEED=N repeats the seeds of a run.
TESTS ?=
TEST_TIMEOUT_MINUTES ?= 20
RUN_TESTS = $(CARGO_TEST) --tests --no-run --message-format=json-render-diagnostics | \
	KUORUM_BIN=$(KUORUM_BIN) KUORUM_ORACLE_DIR=$(ORACLE) KUORUM_KILL_ROUNDS=$(KUORUM_KILL_ROUNDS) \
	KUORUM_FAULT_ROUNDS=$(KUORUM_FAULT_ROUNDS) KUORUM_PLUGIN_RELOADS=$(KUORUM_PLUGIN_RELOADS) \
	KUORUM_DAMAGE_ROUNDS=$(KUORUM_DAMAGE_ROUNDS) KUORUM_BACKUP_MOMENTS=$(KUORUM_BACKUP_MOMENTS) \
	KUORUM_BACKUP_KILLS=$(KUORUM_BACKUP_KILLS) KUORUM_DISK_ROUNDS=$(KUORUM_DISK_ROUNDS) \
	tests/tools/runner/run.py --jobs $(JOBS) --timeout-minutes $(TEST_TIMEOUT_MINUTES) $(TESTS)

long-test: compile oracle ## the ignored and the black-box tests, with fresh seeds: TESTS=full_disk
	$(RUN_TESTS)

blackbox: compile oracle ## only the tests of the binary
	$(RUN_TESTS) $(SUITES:%=--suite %)

# The seeds 0..500, and fresh ones: plain, of recovery, and with the shipped limits.
sim-test: ## simulate 800 clusters, and find each injected bug
	$(BUILD_FAST)
	@$(FRESH_SEED); fresh=$$((KUORUM_SEED % 999000)); \
	for first in 0 100 200 300 400 $$fresh $$((1000000 + fresh)) $$((2000000 + fresh)); do echo $$first..$$((first + 100)); done | \
		xargs -n 1 -P $(JOBS) $(TARGET)/fast/sim --seeds
	$(TARGET)/fast/sim --self-checks | $(FRESH_SEED) xargs -n 1 -P $(JOBS) $(TARGET)/fast/sim --self-check

unit: oracle script-test ## only the tests without a server
	KUORUM_ORACLE_DIR=$(ORACLE) $(CARGO_TEST) --lib --bins $(TEST_NAMES:%=--test %) -- --include-ignored
	$(CARGO_TEST) --doc
	$(CARGO) test $(RULES_FLAGS)

script-test: ## the unit tests in Go and Python
	python3 -B -m unittest discover -q -s tests/tools/runner
	cd plugin-sdk/go && $(GO) test ./...
	for plugin in $(PYTHON_PLUGINS); do PYTHONPATH=plugin-sdk/python python3 -B -m unittest discover -q -s $$plugin || exit 1; done

##@ Long runs, outside of test-all

# The same plugins in all four languages, and a backup of 200 MiB through Go. `make test-all` leaves out Python. Needs
# componentize-py in the PATH.
languages-test: compile ## the same plugins in Rust, JavaScript, Go and Python
	KUORUM_BIN=$(KUORUM_BIN) KUORUM_LANGUAGES=rust,js,go,python KUORUM_TARGET_MIB=200 $(CARGO_TEST) --test plugin -- --include-ignored languages::

# The lost seconds have a bound here, so this needs an idle machine. A round is some 20 seconds.
TAIL_ROUNDS ?= 20

tail-test: compile oracle ## lose a cluster 20 times under load, and restore its backup tail from S3
	KUORUM_BIN=$(KUORUM_BIN) KUORUM_ORACLE_DIR=$(ORACLE) KUORUM_TAIL_ROUNDS=$(TAIL_ROUNDS) \
		$(CARGO_TEST) --test plugin -- --include-ignored --nocapture tail::a_lost_cluster

# More simulation seeds than the unit tests run. Stops at the first seed that violates an invariant and says
# how to replay it. With SEEDS=1000000..1010000, volumes are lost, unmounted, rolled back and damaged, and the members recover.
# From 2000000 to 3000000 they have the shipped limits.
SEEDS ?= 0..10000

sim: ## simulate 10,000 clusters: SEEDS=0..500
	$(CARGO) run --profile fast -p kuorum --features sim --bin sim -- --seeds $(SEEDS)

# The parsers under libFuzzer, one after the other. `make test` runs the same targets on a few thousand mutations. Needs a C++
# compiler and `cargo install cargo-fuzz`. An input that breaks a rule is kept in node/fuzz/artifacts.
FUZZ ?= $(basename $(notdir $(wildcard node/fuzz/targets/*.rs)))
FUZZ_SECONDS ?= 600

# No sanitizer: the parsers have no unsafe code, and it would take a nightly compiler.
fuzz: ## the parsers under libFuzzer: FUZZ=wal FUZZ_SECONDS=60
	@$(CARGO) fuzz --version >/dev/null 2>&1 || { echo "cargo-fuzz is missing: run cargo install cargo-fuzz" >&2; exit 1; }
	for target in $(FUZZ); do \
		$(CARGO) fuzz run --fuzz-dir node/fuzz --dev --sanitizer none --target-dir $(TARGET) \
			--features programs,libfuzzer-sys/link_libfuzzer $$target -- -max_total_time=$(FUZZ_SECONDS) -timeout=20 || exit 1; \
	done

# Provokes each problem of `kuorum status`, and follows its remedy; then random faults. Ten minutes. Needs root, for small disks.
# `make test-all` runs the quick drills. Only some: make drills DRILLS=lag,quota
DRILLS ?= all

drills: compile oracle ## provoke each problem of `kuorum status`: DRILLS=lag,quota
	KUORUM_BIN=$(KUORUM_BIN) KUORUM_ORACLE_DIR=$(ORACLE) KUORUM_DRILLS=$(DRILLS) KUORUM_STATUS_ROUNDS=20 $(FRESH_SEED) \
		$(CARGO_TEST) --test cluster -- --include-ignored --nocapture drills::

blackbox-full: oracle ## the tests of the binary, with many more kills and faults
	$(MAKE) blackbox KUORUM_KILL_ROUNDS=200 KUORUM_FAULT_ROUNDS=100 KUORUM_PLUGIN_RELOADS=1000 KUORUM_DAMAGE_ROUNDS=200 \
		KUORUM_BACKUP_MOMENTS=100 KUORUM_BACKUP_KILLS=30 KUORUM_INTERRUPTIONS=25 KUORUM_USER_REQUESTS=100000 \
		KUORUM_DISK_ROUNDS=200 KUORUM_RANDOM_REQUESTS=100000 TEST_TIMEOUT_MINUTES=240

# Three members under one attack after the other, beside clients that must not notice: thirty minutes.
# Shorter: make soak SOAK='--minutes 5'
SOAK ?=

soak: build ## three members beside hostile clients: SOAK='--minutes 5'
	$(CARGO) build --release -p kuorum-tests --bin soak
	KUORUM_BIN=$(TARGET)/$(PROFILE_DIR)/kuorum $(TARGET)/release/soak $(SOAK)

# Three members go from the previous release to this build and back under load: about three minutes. They finalize only if that
# release has a lower feature level. The first run builds the release from git, unless PREVIOUS_BIN names its binary.
PREVIOUS ?= c98b8a01
PREVIOUS_BIN ?= $(TARGET)/releases/$(PREVIOUS)/kuorum

upgrade-test: compile $(PREVIOUS_BIN) ## a rolling upgrade from a release, and back: PREVIOUS=COMMIT
	KUORUM_BIN=$(KUORUM_BIN) $(FRESH_SEED) $(TARGET)/debug/upgrade $(PREVIOUS_BIN)

# Compares the public interfaces with the previous release's. Only some: make compat COMPAT='flags json'
compat: compile $(PREVIOUS_BIN) ## compare the public interfaces with a release: COMPAT='flags json'
	KUORUM_BIN=$(KUORUM_BIN) PREVIOUS=$(PREVIOUS) PREVIOUS_BIN=$(PREVIOUS_BIN) tests/suites/clients/compat.py $(COMPAT)

# The image under kubeadm, and the Helm chart on a real kube-apiserver and controllers: ten minutes. Says what it needs.
# DEPLOYMENTS chooses among kubeadm, helm and template.
deployment-test: compile oracle $(PREVIOUS_BIN) ## the image under kubeadm, and the Helm chart
	KUORUM_BIN=$(KUORUM_BIN) PREVIOUS=$(PREVIOUS) PREVIOUS_BIN=$(PREVIOUS_BIN) PATH=$(ORACLE):$$PATH:$(TARGET)/tools \
		tests/suites/clients/deployments.py $(DEPLOYMENTS)

$(TARGET)/releases/%/kuorum:
	mkdir -p $(@D)/source
	git archive --output $(@D)/source.tar $*
	tar -xf $(@D)/source.tar -C $(@D)/source
	cd $(@D)/source && $(CARGO) build --locked --profile $$(grep -q '^.profile.trial' Cargo.toml && echo trial || echo dev) \
		--package kuorum --bin kuorum --no-default-features --target-dir target
	mv $(@D)/source/target/*/kuorum $@
	rm -r $(@D)/source $(@D)/source.tar

# Three etcd members with TLS and users become Kuorum under load. Fails if writes pause for over a second. Needs disk space of
# fifteen times the store's size. `make test-all` runs the same test on 1 MB without that limit.
TAKEOVER_MB ?= 2000

takeover-test: oracle build ## take over three etcd members under load: TAKEOVER_MB=50
	KUORUM_BIN=$(TARGET)/$(PROFILE_DIR)/kuorum KUORUM_ORACLE_DIR=$(ORACLE) KUORUM_TAKEOVER_MB=$(TAKEOVER_MB) KUORUM_TAKEOVER_PAUSE_MS=1000 \
		$(CARGO_TEST) --test cluster -- --include-ignored --nocapture follow::three_members

# A member backs up 1 GB to a WebDAV server, and a restore gets it back. Needs rclone, and disk space of ten times the size.
# `make test-all` runs the same test on 6 MB.
WEBDAV_MB ?= 1000

webdav-test: build ## back up to WebDAV, and restore: WEBDAV_MB=100
	KUORUM_BIN=$(TARGET)/$(PROFILE_DIR)/kuorum KUORUM_WEBDAV_MB=$(WEBDAV_MB) $(CARGO_TEST) --test plugin -- --include-ignored --nocapture from_a_webdav_server

# The same with Azurite, and equal hashes. `make test-all` runs it on 4 MB.
AZURE_MB ?= 200

azure-test: build ## back up to Azurite, and restore: AZURE_MB=100
	KUORUM_BIN=$(TARGET)/$(PROFILE_DIR)/kuorum KUORUM_AZURE_MB=$(AZURE_MB) $(CARGO_TEST) --test plugin -- --include-ignored --nocapture from_azurite

##@ Benchmarks

# Compares Kuorum with a real etcd under the same load: hours for all rows. The table goes to $(TARGET)/bench.
# One row: make bench BENCH='--row "put, 100"'
BENCH ?=

bench: oracle build bench-client ## measure Kuorum and etcd: BENCH='--row "put, 100"'
	KUORUM_BIN=$(TARGET)/$(PROFILE_DIR)/kuorum KUORUM_ORACLE_DIR=$(ORACLE) $(TARGET)/release/bench $(BENCH)

bench-quick: ## the same with shorter turns
	$(MAKE) bench BENCH='--quick $(BENCH)'

# A flame graph of Kuorum under the rows whose name contains ROW, in $(TARGET)/bench. Needs perf (Debian: linux-perf).
# Built apart, with the frame pointers that perf walks.
ROW ?= put, 100 clients

profile: bench-client ## a flame graph of a row: ROW='put, 100'
	CARGO_TARGET_DIR=$(TARGET)/profile RUSTFLAGS="-C force-frame-pointers=yes" $(CARGO) build --profile $(CARGO_PROFILE) --bin kuorum
	KUORUM_BIN=$(TARGET)/profile/$(PROFILE_DIR)/kuorum $(TARGET)/release/bench --profile --row "$(ROW)"

bench-client: ## build the load generator
	$(CARGO) build --release -p kuorum-tests --bin bench

# The inner loops of the node by themselves: about two minutes on an idle machine. `make lint`
# compiles them. Only some: make microbench MICROBENCH='--bench mvcc -- range'
MICROBENCH ?=

microbench: ## the inner loops
	$(CARGO) bench -p kuorum --features bench $(MICROBENCH)

##@ Other programs

# Patroni and PostgreSQL on three members, of which some are killed: two minutes. Says what it needs.
patroni: compile ## Patroni and PostgreSQL on Kuorum
	KUORUM_BIN=$(KUORUM_BIN) tests/suites/clients/patroni.py

# Kubernetes on three members whose certificates change and whose leader is killed: two minutes. The first time it builds
# Kubernetes, which takes half an hour, and sees how etcd does.
KUBERNETES := $(TARGET)/kubernetes
KUBERNETES_MODULE := tests/suites/clients/kubernetes
KUBERNETES_VERSION = $(shell cd $(KUBERNETES_MODULE) && $(GO) list -m -f '{{.Version}}' k8s.io/kubernetes)
# Without these linker settings the binaries report version 0.
KUBERNETES_FACTS = gitVersion=$(KUBERNETES_VERSION) gitMajor=$(word 1,$(subst ., ,$(KUBERNETES_VERSION:v%=%))) \
	gitMinor=$(word 2,$(subst ., ,$(KUBERNETES_VERSION)))

kubernetes: compile $(KUBERNETES)/etcd.json ## Kubernetes on Kuorum
	KUORUM_BIN=$(KUORUM_BIN) tests/suites/clients/kubernetes.py $(KUBERNETES)

# The manual's rules for Kubernetes objects, under a kube-apiserver: a minute. Says what it needs.
kubernetes-rules: compile ## the manual's CEL rules under a kube-apiserver
	KUORUM_BIN=$(KUORUM_BIN) tests/suites/clients/kubernetes_rules.py

# A deleted namespace returns from the backups, and must outlast five minutes of controllers: seven minutes. Says what it needs.
kubernetes-undo: compile ## restore a deleted namespace under a kube-apiserver and its controllers
	KUORUM_BIN=$(KUORUM_BIN) tests/suites/clients/kubernetes_undo.py

# Kubernetes starts on three etcd members, which Kuorum follows and takes over.
kubernetes-takeover: build $(KUBERNETES)/kubeadm $(ORACLE)/etcd ## take over the etcd of a running Kubernetes
	KUORUM_BIN=$(TARGET)/$(PROFILE_DIR)/kuorum tests/suites/clients/kubernetes.py $(KUBERNETES) --take-over $(ORACLE)/etcd

$(KUBERNETES)/etcd.json: $(KUBERNETES)/kubeadm $(ORACLE)/etcd
	tests/suites/clients/kubernetes.py $(KUBERNETES) --etcd $(ORACLE)/etcd

$(KUBERNETES)/kubeadm: $(KUBERNETES_MODULE)/go.mod $(KUBERNETES_MODULE)/go.sum | go-present
	mkdir -p $(KUBERNETES)
	cd $(KUBERNETES_MODULE) && CGO_ENABLED=0 $(GO) build -trimpath -buildvcs=false -o $(KUBERNETES)/ \
		-ldflags "-s -w $(KUBERNETES_FACTS:%=-X k8s.io/component-base/version.%)" tool

# The client libraries' own test suites: four minutes. Says what it needs.
client-libraries: compile oracle ## the test suites of client libraries
	KUORUM_BIN=$(KUORUM_BIN) PATH=$(ORACLE):$$PATH tests/suites/clients/libraries.py $(TARGET)/clients

oracle: $(ORACLE)/etcd $(ORACLE)/etcdctl $(ORACLE)/etcdutl $(ORACLE)/versitygw $(ORACLE_OWN:%=$(ORACLE)/%) ## build etcd, its tools and an S3 server

GO_BUILD = cd tests/tools/oracle && CGO_ENABLED=0 $(GO) build -trimpath -buildvcs=false -o $@

$(ORACLE)/etcd: tests/tools/oracle/go.mod tests/tools/oracle/go.sum | go-present
	$(GO_BUILD) go.etcd.io/etcd/server/v3

$(ORACLE)/etcdctl: tests/tools/oracle/go.mod tests/tools/oracle/go.sum | go-present
	$(GO_BUILD) go.etcd.io/etcd/etcdctl/v3

$(ORACLE)/etcdutl: tests/tools/oracle/go.mod tests/tools/oracle/go.sum | go-present
	$(GO_BUILD) go.etcd.io/etcd/etcdutl/v3

# An S3-compatible server for backup target plugins. It has its own Go module, so that etcd's does not share its dependencies.
$(ORACLE)/versitygw: tests/tools/oracle/s3/go.mod tests/tools/oracle/s3/go.sum | go-present
	cd tests/tools/oracle/s3 && CGO_ENABLED=0 $(GO) build -trimpath -buildvcs=false -o $@ github.com/versity/versitygw/cmd/versitygw

$(ORACLE_OWN:%=$(ORACLE)/%): $(ORACLE)/%: $(ORACLE_SOURCES) | go-present
	$(GO_BUILD) ./$*

go-present: ## check that Go is new enough
	@command -v $(GO) >/dev/null || { \
		echo "Go $(GO_MIN) or newer is needed to build the etcd the suites compare with: no '$(GO)' on PATH; run make setup" >&2; exit 1; }
	@have=$$(cd tests/tools/oracle && $(GO) env GOVERSION 2>/dev/null | sed 's/^go//'); \
	oldest=$$(printf '%s\n%s\n' "$(GO_MIN)" "$$have" | sort -V | head -n 1); \
	[ -n "$$have" ] && [ "$$oldest" = "$(GO_MIN)" ] || { \
		echo "Go $(GO_MIN) or newer is needed to build the etcd the suites compare with: '$(GO)' is $$($(GO) version); run make setup" >&2; exit 1; }

# Checks for what `kuorum plugin build` needs: the standard library for wasm32, or the source to build it from.
wasm-present: ## check that Rust builds for Wasm
	@ls "$$(rustc --print target-libdir --target wasm32-unknown-unknown 2>/dev/null)"/libstd-*.rlib >/dev/null 2>&1 || \
		{ [ -x /usr/bin/wasm-ld ] && [ -d "$$(/usr/bin/rustc --print sysroot 2>/dev/null)/lib/rustlib/src/rust/library/std" ]; } || { \
		echo "plugins are built for wasm32-unknown-unknown: rustup target add wasm32-unknown-unknown, or on Debian" \
			"apt-get install rustc-web cargo-web rust-web-src lld" >&2; exit 1; }
