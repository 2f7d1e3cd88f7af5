# The commands of the project. CI runs `make test`.

CARGO ?= cargo
GO ?= go
GO_MIN := 1.26
TARGET := $(abspath $(or $(CARGO_TARGET_DIR),target))
ORACLE := $(TARGET)/oracle
KUORUM_BIN ?= $(TARGET)/debug/kuorum

# Every command of `make test` selects the whole workspace. Cargo then compiles each dependency once, because its features
# depend on the selected packages.
CARGO_TEST := $(CARGO) test --workspace
# This plugin is a workspace of its own.
RULES := plugins/admission-rules
RULES_FLAGS := --manifest-path $(RULES)/Cargo.toml --target-dir $(TARGET) --locked
TEST_NAMES := $(basename $(notdir $(filter-out $(RULES)/%,$(wildcard node/tests/*.rs proto/tests/*.rs plugins/*/tests/*.rs)))) power_cut
SUITES := bad_input cluster crash plugin wire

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
ORACLE_SOURCES := $(wildcard tests/oracle/*.* tests/oracle/*/*.go)

.PHONY: builtins builtins-test package package-test deployment-test lint-scripts webdav-test console-test kubernetes-rules languages-test
.PHONY: check compat release release-test run build test lint alerts compile unit sim blackbox blackbox-full drills soak bench bench-quick bench-client profile microbench \
	upgrade-test fuzz patroni kubernetes kubernetes-takeover takeover-test client-libraries oracle go-present wasm-present setup clean

# No web page may reach the member of `make run`: it serves only its own origin, and only under names of the loopback address,
# which defeats DNS rebinding. ETCD_CORS and ETCD_HOST_WHITELIST choose otherwise.
RUN_HOSTS := localhost,127.0.0.1,::1
RUN_FLAGS := $(if $(ETCD_CORS),,--cors=http://127.0.0.1:2379) $(if $(ETCD_HOST_WHITELIST),,--host-whitelist=$(RUN_HOSTS)) \
	$(if $(ETCD_ENABLE_CONSOLE),,--enable-console)

# A first start should be quick, so this binary is built without optimizations. `build` makes the optimized one.
run:
	@echo "Building Kuorum, to try it. The first time this takes some minutes. For the fast program: make build" >&2
	@$(CARGO) build --profile trial --package kuorum --bin kuorum --no-default-features
	@echo "Starting Kuorum. It serves 127.0.0.1:2379 and keeps its data in default.etcd. To stop it: Ctrl-C" >&2
	@echo "The console: http://127.0.0.1:2379/console/" >&2
	@exec $(TARGET)/trial/kuorum $(RUN_FLAGS)

# With PROFILE=dist, this and the benchmarks use the optimizations of `make release`.
PROFILE ?= release

build:
	$(CARGO) build --profile $(PROFILE) --workspace --exclude kuorum-tests

# Builds the plugins that the binary carries into node/builtin, unless their sources are unchanged. The next build embeds them.
# With a binary that is built already: make builtins BUILTINS_BIN=FILE. These in any case: make builtins BUILTINS='NAME...'
BUILTINS ?=
BUILTINS_BIN ?=
BUILTINS_COMMAND = CARGO_TARGET_DIR=$(TARGET)/guide node/builtin/build.py "$(or $(BUILTINS_BIN),$(KUORUM_BIN))" $(BUILTINS)

builtins: wasm-present
	$(if $(BUILTINS_BIN),,$(CARGO) build --workspace --bin kuorum)
	$(BUILTINS_COMMAND)

# Rebuilds them all and compares the bytes. `make test` leaves out those with a workspace of their own, which take minutes.
builtins-test: wasm-present
	$(if $(BUILTINS_BIN),,$(CARGO) build --workspace --bin kuorum)
	$(BUILTINS_COMMAND) --check

# The tarball, the .deb, the OCI image and the Helm chart. Of a binary that is built already: make package PACKAGE_BIN=FILE
PACKAGE_BIN ?=
PACKAGE_DIR ?= $(TARGET)/packages

package: go-present
	$(if $(PACKAGE_BIN),,$(CARGO) build --release --locked --package kuorum --bin kuorum)
	node/packaging/build.sh "$(or $(PACKAGE_BIN),$(TARGET)/release/kuorum)" "$(PACKAGE_DIR)"

# The packages for distribution, for amd64 and arm64. node/docs/installing.md lists the variables.
release: go-present
	node/packaging/release.sh "$(PACKAGE_DIR)"

# Runs them on glibc 2.28 and under qemu-user: a minute. Never part of `make test`.
GLIBC_ROOT ?= $(TARGET)/tools/glibc/x86_64-conda-linux-gnu/sysroot

release-test:
	tests/clients/release.py "$(PACKAGE_DIR)" "$(GLIBC_ROOT)"

# Packages the debug binary twice, and has each package serve a put. Run `make compile` first.
package-test:
	KUORUM_BIN=$(KUORUM_BIN) tests/clients/packages.py

# The console in headless Chromium, against three members. Run `make compile` first. Only some: make console-test CONSOLE='-k login'
CONSOLE ?=

console-test:
	KUORUM_BIN=$(KUORUM_BIN) $(PYTHON_TOOLS)/python tests/clients/console.py $(CONSOLE)

# The manual's rules for Kubernetes objects, under a kube-apiserver: a minute. Says what it needs. Never part of `make test`.
kubernetes-rules: compile
	KUORUM_BIN=$(KUORUM_BIN) tests/clients/kubernetes_rules.py

# Cheap checks first; the suites that start processes come last.
test: setup lint alerts oracle compile unit package-test console-test blackbox

# Installs what is missing.
setup:
	.ci/setup

lint: lint-scripts
	$(CARGO) fmt --all --check
	$(CARGO) test --quiet --package kuorum-tidy
	$(CARGO) clippy --workspace --all-targets --all-features -- -D warnings
	$(CARGO) fmt --manifest-path $(RULES)/Cargo.toml --check
	$(CARGO) clippy $(RULES_FLAGS) --all-targets -- -D warnings
	$(CARGO) fmt --manifest-path plugin-sdk/js/engine/Cargo.toml --check

# The loop after each change: format, source rules, and the lints and unit tests of one crate, such as CRATE=store.
CHECKED = --package kuorum$(CRATE:%=-%)

check:
	$(CARGO) fmt --all --check
	$(CARGO) test --quiet --package kuorum-tidy
	$(CARGO) clippy $(CHECKED) --all-targets --all-features -- -D warnings
	$(CARGO) test $(CHECKED) --lib

SCRIPTS = $(shell find .ci node plugin-sdk plugins tests -name target -prune -o -type f -print | sort)
SHELL_SCRIPTS = $(shell grep -lIE '^.!/.*\b(ba)?sh$$' $(filter-out %.rs %.md,$(SCRIPTS)))
# Each has a module `app`, so each is checked alone.
PYTHON_PLUGINS := $(wildcard plugin-sdk/python/templates/*) tests/plugin/languages/python
PYTHON_TOOLS := $(TARGET)/tools/python/bin
NODE_TOOLS := $(TARGET)/tools/node/node_modules

# `make setup` installs the linters.
lint-scripts:
	shellcheck $(SHELL_SCRIPTS)
	$(PYTHON_TOOLS)/ruff check --cache-dir $(TARGET)/ruff $(filter %.py,$(SCRIPTS))
	$(PYTHON_TOOLS)/mypy --cache-dir $(TARGET)/mypy $(filter-out $(addsuffix /%,$(PYTHON_PLUGINS)),$(filter %.py,$(SCRIPTS)))
	for plugin in $(PYTHON_PLUGINS); do \
		$(PYTHON_TOOLS)/mypy --cache-dir $(TARGET)/mypy plugin-sdk/python/kuorum_sdk $$plugin/app.py || exit 1; \
	done
	! "$$($(GO) env GOROOT)/bin/gofmt" -l plugin-sdk/go tests/plugin/languages/go | grep .
	cd plugin-sdk/go && $(GO) vet ./...
	cd node/console && NODE_PATH=$(NODE_TOOLS) $(NODE_TOOLS)/.bin/eslint --max-warnings 0
	$(NODE_TOOLS)/.bin/tsc --project node/console
	NODE_PATH=$(NODE_TOOLS) $(NODE_TOOLS)/.bin/eslint --max-warnings 0 --config plugin-sdk/js/eslint.config.cjs \
		$(filter plugin-sdk/%.js tests/plugin/%.js,$(SCRIPTS))
	$(NODE_TOOLS)/.bin/tsc --project plugin-sdk/js/jsconfig.json

# Checks the Prometheus alerting rules. `make setup` unpacks promtool if it is not installed.
alerts:
	PATH="$$PATH:$(TARGET)/tools" promtool test rules node/docs/grafana/alerts.test.yaml

# Builds the binary and all tests for the targets below.
compile:
	$(CARGO) build --workspace --bins --tests

unit:
	$(CARGO_TEST) --lib --bins $(TEST_NAMES:%=--test %)
	$(CARGO_TEST) --doc
	$(CARGO) test $(RULES_FLAGS)
	cd plugin-sdk/go && $(GO) test ./...
	for plugin in $(PYTHON_PLUGINS); do PYTHONPATH=plugin-sdk/python python3 -B -m unittest discover -q -s $$plugin || exit 1; done

# The same plugins in all four languages, and a backup of 200 MiB through Go. `make test` leaves out Python. Needs
# componentize-py in the PATH.
languages-test: compile
	KUORUM_BIN=$(KUORUM_BIN) KUORUM_LANGUAGES=rust,js,go,python KUORUM_TARGET_MIB=200 $(CARGO_TEST) --test plugin -- languages::

# More simulation seeds than the unit tests run; about 10 ms each. Stops at the first seed that violates an invariant and says
# how to replay it. With SEEDS=1000000..1010000, members lose their data and join again.
SEEDS ?= 0..10000

sim:
	$(CARGO) run --profile fast -p kuorum --features sim --bin sim -- --seeds $(SEEDS)

# The parsers under libFuzzer, one after the other. `make unit` runs the same targets on a few thousand mutations. Needs a C++
# compiler and `cargo install cargo-fuzz`. An input that breaks a rule is kept in node/fuzz/artifacts.
FUZZ ?= $(basename $(notdir $(wildcard node/fuzz/targets/*.rs)))
FUZZ_SECONDS ?= 600

# No sanitizer: the parsers have no unsafe code, and it would take a nightly compiler.
fuzz:
	@$(CARGO) fuzz --version >/dev/null 2>&1 || { echo "cargo-fuzz is missing: run cargo install cargo-fuzz" >&2; exit 1; }
	for target in $(FUZZ); do \
		CARGO_PROFILE_DEV_OPT_LEVEL=0 $(CARGO) fuzz run --fuzz-dir node/fuzz --dev --sanitizer none --target-dir $(TARGET) \
			--features programs,libfuzzer-sys/link_libfuzzer $$target -- -max_total_time=$(FUZZ_SECONDS) -timeout=20 || exit 1; \
	done

# One suite binary after the other. Two tests at a time: each drives two servers.
blackbox:
	KUORUM_BIN=$(KUORUM_BIN) KUORUM_ORACLE_DIR=$(ORACLE) KUORUM_KILL_ROUNDS=$(KUORUM_KILL_ROUNDS) \
		KUORUM_FAULT_ROUNDS=$(KUORUM_FAULT_ROUNDS) KUORUM_PLUGIN_RELOADS=$(KUORUM_PLUGIN_RELOADS) \
		KUORUM_DAMAGE_ROUNDS=$(KUORUM_DAMAGE_ROUNDS) KUORUM_BACKUP_MOMENTS=$(KUORUM_BACKUP_MOMENTS) \
		KUORUM_BACKUP_KILLS=$(KUORUM_BACKUP_KILLS) KUORUM_DISK_ROUNDS=$(KUORUM_DISK_ROUNDS) \
		$(CARGO_TEST) $(SUITES:%=--test %) -- --test-threads=2

# Provokes each problem of `kuorum status`, and follows its remedy; then random faults. Ten minutes. Needs root, for small disks.
# `make test` runs the quick drills. Only some: make drills DRILLS=lag,quota
DRILLS ?= all

drills: compile oracle
	KUORUM_BIN=$(KUORUM_BIN) KUORUM_ORACLE_DIR=$(ORACLE) KUORUM_DRILLS=$(DRILLS) KUORUM_STATUS_ROUNDS=20 \
		$(CARGO_TEST) --test cluster -- --nocapture drills::

blackbox-full: oracle
	$(MAKE) blackbox KUORUM_KILL_ROUNDS=200 KUORUM_FAULT_ROUNDS=100 KUORUM_PLUGIN_RELOADS=1000 KUORUM_DAMAGE_ROUNDS=200 \
		KUORUM_BACKUP_MOMENTS=100 KUORUM_BACKUP_KILLS=30 KUORUM_INTERRUPTIONS=25 KUORUM_USER_REQUESTS=100000 \
		KUORUM_DISK_ROUNDS=200

# Three members under one attack after the other, beside clients that must not notice: thirty minutes. Never part of `make
# test`. Shorter: make soak SOAK='--minutes 5'
SOAK ?=

soak: build
	$(CARGO) build --profile fast -p kuorum-tests --bin soak
	KUORUM_BIN=$(TARGET)/$(PROFILE)/kuorum $(TARGET)/fast/soak $(SOAK)

# Three members go from the previous release to this build and back under load, and finalize: about three minutes. The first
# run builds that release from git, unless PREVIOUS_BIN names its binary. Never part of `make test`.
PREVIOUS ?= 0339067
PREVIOUS_BIN ?= $(TARGET)/releases/$(PREVIOUS)/kuorum

upgrade-test: compile $(PREVIOUS_BIN)
	KUORUM_BIN=$(KUORUM_BIN) $(TARGET)/debug/upgrade $(PREVIOUS_BIN)

# Compares the public interfaces with the previous release's. Never part of `make test`. Only some: make compat COMPAT='flags json'
compat: compile $(PREVIOUS_BIN)
	KUORUM_BIN=$(KUORUM_BIN) PREVIOUS=$(PREVIOUS) PREVIOUS_BIN=$(PREVIOUS_BIN) tests/clients/compat.py $(COMPAT)

# The image under kubeadm, and the Helm chart on a real kube-apiserver and controllers: ten minutes. Says what it needs. Never part
# of `make test`. DEPLOYMENTS chooses among kubeadm, helm and template.
deployment-test: compile oracle $(PREVIOUS_BIN)
	KUORUM_BIN=$(KUORUM_BIN) PREVIOUS=$(PREVIOUS) PREVIOUS_BIN=$(PREVIOUS_BIN) PATH=$(ORACLE):$$PATH \
		tests/clients/deployments.py $(DEPLOYMENTS)

$(TARGET)/releases/%/kuorum:
	mkdir -p $(@D)/source
	git archive --output $(@D)/source.tar $*
	tar -xf $(@D)/source.tar -C $(@D)/source
	cd $(@D)/source && $(CARGO) build --locked --profile trial --package kuorum --bin kuorum --no-default-features --target-dir target
	mv $(@D)/source/target/trial/kuorum $@
	rm -r $(@D)/source $(@D)/source.tar

# Three etcd members with TLS and users become Kuorum under load. Fails if writes pause for over a second. Needs disk space of
# fifteen times the store's size. Never part of `make test`, which runs the same test on 1 MB without that limit.
TAKEOVER_MB ?= 2000

takeover-test: oracle build
	KUORUM_BIN=$(TARGET)/$(PROFILE)/kuorum KUORUM_ORACLE_DIR=$(ORACLE) KUORUM_TAKEOVER_MB=$(TAKEOVER_MB) KUORUM_TAKEOVER_PAUSE_MS=1000 \
		$(CARGO_TEST) --test cluster -- --nocapture follow::three_members

# A member backs up 1 GB to a WebDAV server, and a restore gets it back. Needs rclone, and disk space of ten times the size. Never
# part of `make test`, which runs the same test on 6 MB.
WEBDAV_MB ?= 1000

webdav-test: build
	KUORUM_BIN=$(TARGET)/$(PROFILE)/kuorum KUORUM_WEBDAV_MB=$(WEBDAV_MB) $(CARGO_TEST) --test plugin -- --nocapture from_a_webdav_server

# Compares Kuorum with a real etcd under the same load: hours for all rows. The table goes to $(TARGET)/bench.
# Never part of `make test`. One row: make bench BENCH='--row "put, 100"'
BENCH ?=

bench: oracle build bench-client
	KUORUM_BIN=$(TARGET)/$(PROFILE)/kuorum KUORUM_ORACLE_DIR=$(ORACLE) $(TARGET)/fast/bench $(BENCH)

bench-quick:
	$(MAKE) bench BENCH='--quick $(BENCH)'

# A flame graph of Kuorum under the rows whose name contains ROW, in $(TARGET)/bench. Needs perf (Debian: linux-perf).
# Built apart, with the frame pointers that perf walks.
ROW ?= put, 100 clients

profile: bench-client
	CARGO_TARGET_DIR=$(TARGET)/profile RUSTFLAGS="-C force-frame-pointers=yes" $(CARGO) build --profile $(PROFILE) --bin kuorum
	KUORUM_BIN=$(TARGET)/profile/$(PROFILE)/kuorum $(TARGET)/fast/bench --profile --row "$(ROW)"

bench-client:
	$(CARGO) build --profile fast -p kuorum-tests --bin bench

# The inner loops of the node by themselves: about two minutes on an idle machine. Never part of `make test`, but `make
# lint` compiles them. Only some: make microbench MICROBENCH='--bench mvcc -- range'
MICROBENCH ?=

microbench:
	$(CARGO) bench -p kuorum --features bench $(MICROBENCH)

# Patroni and PostgreSQL on three members, of which some are killed: two minutes. Says what it needs. Never part of `make test`.
patroni: compile
	KUORUM_BIN=$(KUORUM_BIN) tests/clients/patroni.py

# Kubernetes on three members whose certificates change and whose leader is killed: two minutes. The first time it builds
# Kubernetes, which takes half an hour, and sees how etcd does. Never part of `make test`.
KUBERNETES := $(TARGET)/kubernetes
KUBERNETES_MODULE := tests/clients/kubernetes
KUBERNETES_VERSION = $(shell cd $(KUBERNETES_MODULE) && $(GO) list -m -f '{{.Version}}' k8s.io/kubernetes)
# Without these linker settings the binaries report version 0.
KUBERNETES_FACTS = gitVersion=$(KUBERNETES_VERSION) gitMajor=$(word 1,$(subst ., ,$(KUBERNETES_VERSION:v%=%))) \
	gitMinor=$(word 2,$(subst ., ,$(KUBERNETES_VERSION)))

kubernetes: compile $(KUBERNETES)/etcd.json
	KUORUM_BIN=$(KUORUM_BIN) tests/clients/kubernetes.py $(KUBERNETES)

# Kubernetes starts on three etcd members, which Kuorum follows and takes over.
kubernetes-takeover: build $(KUBERNETES)/kubeadm $(ORACLE)/etcd
	KUORUM_BIN=$(TARGET)/$(PROFILE)/kuorum tests/clients/kubernetes.py $(KUBERNETES) --take-over $(ORACLE)/etcd

$(KUBERNETES)/etcd.json: $(KUBERNETES)/kubeadm $(ORACLE)/etcd
	tests/clients/kubernetes.py $(KUBERNETES) --etcd $(ORACLE)/etcd

$(KUBERNETES)/kubeadm: $(KUBERNETES_MODULE)/go.mod $(KUBERNETES_MODULE)/go.sum | go-present
	mkdir -p $(KUBERNETES)
	cd $(KUBERNETES_MODULE) && CGO_ENABLED=0 $(GO) build -trimpath -buildvcs=false -o $(KUBERNETES)/ \
		-ldflags "-s -w $(KUBERNETES_FACTS:%=-X k8s.io/component-base/version.%)" tool

# The client libraries' own test suites: four minutes. Says what it needs. Never part of `make test`.
client-libraries: compile oracle
	KUORUM_BIN=$(KUORUM_BIN) PATH=$(ORACLE):$$PATH tests/clients/libraries.py $(TARGET)/clients

oracle: $(ORACLE)/etcd $(ORACLE)/etcdctl $(ORACLE)/etcdutl $(ORACLE)/versitygw $(ORACLE_OWN:%=$(ORACLE)/%)

GO_BUILD = cd tests/oracle && CGO_ENABLED=0 $(GO) build -trimpath -buildvcs=false -o $@

$(ORACLE)/etcd: tests/oracle/go.mod tests/oracle/go.sum | go-present
	$(GO_BUILD) go.etcd.io/etcd/server/v3

$(ORACLE)/etcdctl: tests/oracle/go.mod tests/oracle/go.sum | go-present
	$(GO_BUILD) go.etcd.io/etcd/etcdctl/v3

$(ORACLE)/etcdutl: tests/oracle/go.mod tests/oracle/go.sum | go-present
	$(GO_BUILD) go.etcd.io/etcd/etcdutl/v3

# An S3-compatible server for backup target plugins. It has its own Go module, so that etcd's does not share its dependencies.
$(ORACLE)/versitygw: tests/oracle/s3/go.mod tests/oracle/s3/go.sum | go-present
	cd tests/oracle/s3 && CGO_ENABLED=0 $(GO) build -trimpath -buildvcs=false -o $@ github.com/versity/versitygw/cmd/versitygw

$(ORACLE_OWN:%=$(ORACLE)/%): $(ORACLE)/%: $(ORACLE_SOURCES) | go-present
	$(GO_BUILD) ./$*

go-present:
	@command -v $(GO) >/dev/null || { \
		echo "Go $(GO_MIN) or newer is needed to build the etcd the suites compare with: no '$(GO)' on PATH" >&2; exit 1; }
	@have=$$(cd tests/oracle && $(GO) env GOVERSION 2>/dev/null | sed 's/^go//'); \
	oldest=$$(printf '%s\n%s\n' "$(GO_MIN)" "$$have" | sort -V | head -n 1); \
	[ -n "$$have" ] && [ "$$oldest" = "$(GO_MIN)" ] || { \
		echo "Go $(GO_MIN) or newer is needed to build the etcd the suites compare with: '$(GO)' is $$($(GO) version)" >&2; exit 1; }

# Checks for what `kuorum plugin build` needs: the standard library for wasm32, or the source to build it from.
wasm-present:
	@ls "$$(rustc --print target-libdir --target wasm32-unknown-unknown 2>/dev/null)"/libstd-*.rlib >/dev/null 2>&1 || \
		{ [ -x /usr/bin/wasm-ld ] && [ -d "$$(/usr/bin/rustc --print sysroot 2>/dev/null)/lib/rustlib/src/rust/library/std" ]; } || { \
		echo "plugins are built for wasm32-unknown-unknown: rustup target add wasm32-unknown-unknown, or on Debian" \
			"apt-get install rustc-web cargo-web rust-web-src lld" >&2; exit 1; }

clean:
	$(CARGO) clean
