# The parts of `make test-all` and `make test-fresh`, and the tools that they need. The Makefile includes this file.

GO ?= go
GO_MIN := 1.27
# This plugin is a workspace of its own.
RULES := plugins/admission-rules
RULES_FLAGS := --manifest-path $(RULES)/Cargo.toml --target-dir $(TARGET) --locked
# The profile of the long suites. With a binary that is built already, they need no optimized build.
SUITE_PROFILE = $(if $(filter $(TARGET)/fast/kuorum,$(KUORUM_BIN)),fast,dev)
BUILD_FAST = $(call cargo.fast,build) --bin kuorum --bin sim --test tidy
# In front of a command, this gives it a fresh seed, unless you have named one.
FRESH_SEED := KUORUM_SEED=$${KUORUM_SEED:-$$((RANDOM * 32768 + RANDOM))}
# Behind a quiet build, this fails if it has warnings. Cargo repeats those of the crates that it has compiled before.
NO_WARNINGS := --quiet 2>&1 | { ! grep ''; }

##@ Parts of the tests

setup: ## install the tools that are missing
	.ci/setup

proto: ## generate proto/src/generated, after a change of a .proto file
	$(CARGO) run --package kuorum-proto-generator --features programs

compile: ## build all tests, and the binary of the long suites
	$(call cargo.$(SUITE_PROFILE),build) --bins --tests

suite-binary: ## build only that binary, unless KUORUM_BIN names another
	$(if $(filter fast,$(SUITE_PROFILE)),$(BUILD_FAST))

# TESTS chooses among the tests of `make test` too. KUORUM_SEED=N repeats the seeds of a run of `make test-fresh`.
long-test: oracle ## the tests that `test` ignores, or any: TESTS=full_disk
	$(call run_tests,$(SUITE_PROFILE),$(if $(TESTS),all,long),KUORUM_BIN=$(KUORUM_BIN))

random-test: oracle ## the random tests, with a fresh seed
	$(call run_tests,$(SUITE_PROFILE),random,KUORUM_BIN=$(KUORUM_BIN) $(FRESH_SEED))

# 13 minutes.
blackbox: oracle ## only the tests of the binary
	$(call run_tests,$(SUITE_PROFILE),black-box,KUORUM_BIN=$(KUORUM_BIN))

# Includes the ignored unit tests, and takes minutes.
unit: oracle script-test rules-test ## only the tests without a server
	$(call doc_tests,fast)
	$(call run_tests,fast,unit)

rules-test: ## the lints and tests of the plugin admission-rules
	$(WITH_CLIPPY) $(CARGO) test $(RULES_FLAGS)
	$(WITH_CLIPPY) $(CARGO) test $(RULES_FLAGS) --no-run $(NO_WARNINGS)

# $(call seeds_from,FIRST...) prints the arguments for a hundred seeds from each of these. SIMULATE runs each line of its input.
seeds_from = for first in $1; do echo --seeds $$first..$$((first + 100)); done
SIMULATE = xargs -L 1 -P $(JOBS) $(TARGET)/fast/sim

# The unit tests have the first seeds of each kind: plain, of recovery, and with the shipped limits. The searches for injected bugs
# come first, since one of them takes the longest.
sim-test: ## simulate 900 clusters, and find each injected bug
	$(BUILD_FAST)
	{ $(TARGET)/fast/sim --self-checks | sed 's/^/--self-check /' && $(call seeds_from,10 110 210 1000010 2000004 3000010 4000000 5000000 5000100); } | $(SIMULATE)

sim-fresh: ## simulate 400 clusters with fresh seeds
	$(BUILD_FAST)
	@export $(FRESH_SEED); fresh=$$((KUORUM_SEED % 999000)); echo "simulating with KUORUM_SEED=$$KUORUM_SEED"; \
	{ $(call seeds_from,$$fresh $$((1000000 + fresh)) $$((2000000 + fresh)) $$((3000000 + fresh))); echo --self-check Activations; } | $(SIMULATE)

script-test: ## the unit tests in Go and Python
	cd plugin-sdk/go && CGO_ENABLED=0 $(GO) test $(GO_FLAGS) ./...
	for plugin in $(PYTHON_PLUGINS); do PYTHONPATH=plugin-sdk/python python3 -B -m unittest discover -q -s $$plugin || exit 1; done
	python3 -B -m unittest discover -q -s tests/suites/conformance

# Packages the binary twice, and has each package serve a put: 30 seconds.
package-test: suite-binary ## have each package serve a put
	KUORUM_BIN=$(KUORUM_BIN) tests/suites/deployment/packages.py

# All parts of `make compat` but the Rust items. It needs neither the previous release's binary nor its commit.
compat-quick: suite-binary ## compare the public interfaces with the record of the last release
	KUORUM_BIN=$(KUORUM_BIN) PREVIOUS=$(PREVIOUS) tests/suites/upgrade/compat.py --quick $(COMPAT)

# Pushes to a registry on loopback, with stand-ins for GitHub and crates.io: half a minute.
publish-test: suite-binary $(ORACLE)/registry ## the steps of the release workflow
	KUORUM_BIN=$(KUORUM_BIN) KUORUM_ORACLE_DIR=$(ORACLE) PATH="$$PATH:$(TARGET)/tools" tests/suites/deployment/publish.py

# Takes ten seconds, and needs no Kubernetes. `make setup` installs helm if it is missing.
chart-test: ## render the Helm chart as a dependency, and with refused values
	PATH="$$PATH:$(TARGET)/tools" tests/suites/deployment/chart.py

# A part of `make pods-test`, on conda-forge's Kubernetes, which needs no build. Exit code 77 means that this machine can't run a node.
PODS_VARIABLES = KUORUM_BIN=$(KUORUM_BIN) KUORUM_ORACLE_DIR=$(ORACLE) PATH="$$PATH:$(TARGET)/tools"

pods-quick: suite-binary oracle ## three scenarios with real pods, if the machine allows it
	$(PODS_VARIABLES) tests/tools/pods-test.sh $(TARGET)/tools prebuilt passwords lost_quorum wrong_image || \
		{ [ $$? = 77 ] && echo "NOT RUN: this machine can't run pods, so the chart was only rendered. The line above says why."; }

# The console in headless Chromium, against three members: two minutes. Only some: make console-test CONSOLE='-k login'
CONSOLE ?=

console-test: suite-binary ## the console in Chromium: CONSOLE='-k login'
	KUORUM_BIN=$(KUORUM_BIN) $(PYTHON_TOOLS)/python tests/suites/console/console.py $(CONSOLE)

# Checks the Prometheus alerting rules. `make setup` unpacks promtool if it is not installed.
alerts: ## test the Prometheus rules
	PATH="$$PATH:$(TARGET)/tools" promtool test rules node/docs/grafana/*.test.yaml

lint-sources: lint-scripts ## the formatters, and the linters of scripts
	$(CARGO) fmt --all --check
	$(CARGO) fmt --manifest-path $(RULES)/Cargo.toml --check
	$(CARGO) fmt --manifest-path plugin-sdk/js/engine/Cargo.toml --check

lint-build: ## fail if Clippy has warned in the optimized build of all targets
	$(call cargo.fast,build) --bins --tests --bench '*'
	$(call cargo.fast,build) --bins --tests --bench '*' $(NO_WARNINGS)

SCRIPTS = $(shell find .ci node plugin-sdk plugins tests -name target -prune -o -type f -print | sort)
SHELL_SCRIPTS = $(shell grep -lIE '^.!/.*\b(ba)?sh$$' $(filter-out %.rs %.md,$(SCRIPTS)))
# Each has a module `app`, so each is checked alone.
PYTHON_PLUGINS := $(wildcard plugin-sdk/python/templates/*) tests/suites/plugin/languages/python tests/suites/plugin/languages/python/schedule
PYTHON_TOOLS := $(TARGET)/tools/python/bin
NODE_TOOLS := $(TARGET)/tools/node/node_modules

# `make setup` installs the linters.
lint-scripts: ## the linters of shell, Python, Go, JavaScript and the workflows
	shellcheck $(SHELL_SCRIPTS)
	$(TARGET)/tools/actionlint .github/workflows/*.yml
	$(PYTHON_TOOLS)/ruff check --cache-dir $(TARGET)/ruff $(filter %.py,$(SCRIPTS))
	$(PYTHON_TOOLS)/mypy --cache-dir $(TARGET)/mypy $(filter-out $(addsuffix /%,$(PYTHON_PLUGINS)),$(filter %.py,$(SCRIPTS)))
	for plugin in $(PYTHON_PLUGINS); do \
		$(PYTHON_TOOLS)/mypy --cache-dir $(TARGET)/mypy plugin-sdk/python/kuorum_sdk $$plugin/app.py || exit 1; \
	done
	! "$$($(GO) env GOROOT)/bin/gofmt" -l plugin-sdk/go tests/suites/plugin/languages/go tests/suites/conformance tests/suites/clients | grep .
	cd tests/tools/oracle && CGO_ENABLED=0 $(GO) vet $(GO_FLAGS) ../../suites/conformance/program.go
	cd plugin-sdk/go && CGO_ENABLED=0 $(GO) vet $(GO_FLAGS) ./...
	cd node/console && NODE_PATH=$(NODE_TOOLS) $(NODE_TOOLS)/.bin/eslint --max-warnings 0
	$(NODE_TOOLS)/.bin/tsc --project node/console
	NODE_PATH=$(NODE_TOOLS) $(NODE_TOOLS)/.bin/eslint --max-warnings 0 --config plugin-sdk/js/eslint.config.cjs \
		$(filter plugin-sdk/%.js tests/suites/plugin/%.js tests/suites/docs/%.js,$(SCRIPTS))
	$(NODE_TOOLS)/.bin/tsc --project plugin-sdk/js/jsconfig.json

# Our own Go tools in the oracle: a WAL directory reader, a load generator on etcd's client, an image registry, a
# generator of certificate chains, a TLS client, and the client that writes beside the pods.
ORACLE_OWN := walcheck mixedload registry chains handshake writer
ORACLE_SOURCES := $(wildcard tests/tools/oracle/*.* tests/tools/oracle/*/*.go)

# Four minutes.
oracle: $(ORACLE)/etcd $(ORACLE)/etcdctl $(ORACLE)/etcdutl $(ORACLE)/versitygw $(ORACLE_OWN:%=$(ORACLE)/%) ## build etcd, its tools and an S3 server

# Without DWARF, they build sooner. All Go commands here and in node/packaging/build.sh have these flags, and so share the compiled packages.
GO_FLAGS := -trimpath -buildvcs=false -gcflags=all=-dwarf=false -ldflags=-w
GO_BUILD = cd tests/tools/oracle && CGO_ENABLED=0 $(GO) build $(GO_FLAGS) -o $@

$(ORACLE)/etcd: tests/tools/oracle/go.mod tests/tools/oracle/go.sum | go-present
	$(GO_BUILD) go.etcd.io/etcd/server/v3

$(ORACLE)/etcdctl: tests/tools/oracle/go.mod tests/tools/oracle/go.sum | go-present
	$(GO_BUILD) go.etcd.io/etcd/etcdctl/v3

$(ORACLE)/etcdutl: tests/tools/oracle/go.mod tests/tools/oracle/go.sum | go-present
	$(GO_BUILD) go.etcd.io/etcd/etcdutl/v3

# An S3-compatible server for backup target plugins. It has its own Go module, so that etcd's does not share its dependencies.
# Those are large, and the tests spend less time in them than optimizing them would take.
$(ORACLE)/versitygw: tests/tools/oracle/s3/go.mod tests/tools/oracle/s3/go.sum | go-present
	cd tests/tools/oracle/s3 && CGO_ENABLED=0 $(GO) build $(GO_FLAGS) '-gcflags=github.com/...=-dwarf=false -N -l' \
		-o $@ github.com/versity/versitygw/cmd/versitygw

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

.PHONY: setup proto compile suite-binary long-test random-test blackbox unit rules-test sim-test sim-fresh script-test package-test
.PHONY: compat-quick publish-test chart-test pods-quick console-test alerts lint-sources lint-build lint-scripts oracle go-present wasm-present
