# The commands of the project. `make help` lists them. CI runs `make test` and `make test-all`.
# The times in comments are for two cores. The first build of each kind takes up to 25 minutes more.

SHELL := bash
.SHELLFLAGS := -o pipefail -c

# The targets share the CPUs and one build directory.
.NOTPARALLEL:
MAKEFLAGS += --no-print-directory

CARGO ?= cargo
TARGET := $(abspath $(or $(CARGO_TARGET_DIR),target))
ORACLE := $(TARGET)/oracle
# `make setup` puts a Go there if the machine's is too old.
export PATH := $(TARGET)/tools/go/bin:$(PATH)
# No test asks instance metadata, or reads ~/.aws. The member of `make run` is the user's own.
ifneq ($(MAKECMDGOALS),run)
export AWS_EC2_METADATA_DISABLED := true
export AWS_CONFIG_FILE := /dev/null
export AWS_SHARED_CREDENTIALS_FILE := /dev/null
endif
# The binary of the long suites and the real clients. `make test` drives the one of its profile, unless you set this.
KUORUM_BIN ?= $(TARGET)/fast/kuorum
# Tests at a time. Most of them wait for timeouts and fsyncs.
JOBS ?= $(shell echo $$(($$(nproc) > 3 ? 8 : 2 * $$(nproc) + 2)))
# Only the tests with one of these texts in their name: make test TESTS='mvcc:: kill::'
TESTS ?=
TEST_TIMEOUT_MINUTES ?= 20
# The Cargo profile of `make test`. CI sets fast, so that `make test-all` has nothing left to compile.
TEST_PROFILE ?= dev
# The Cargo profile of `build` and of the benchmarks.
PROFILE ?= release
CARGO_PROFILE = $(PROFILE:trial=dev)
PROFILE_DIR = $(CARGO_PROFILE:dev=debug)

# A dependency's features depend on the selected packages, and on whether any test is selected. Commands that agree on both share
# their compiled code. So each profile has one way to call Cargo. Only fast has jemalloc and the programs of the long runs.
ALL_FEATURES := --features bench,fuzz,sim,programs
WITH_CLIPPY := RUSTC_WORKSPACE_WRAPPER=$(CURDIR)/tests/tools/rustc-wrapper
cargo.dev = $(CARGO) $1 --workspace --no-default-features
# jemalloc's own flags are -O3 -g3, with which it takes three minutes.
cargo.fast = EXTRA_CFLAGS='-O1 -g0' $(WITH_CLIPPY) $(CARGO) $1 --workspace --profile fast $(ALL_FEATURES)
# Selecting any test turns on the feature `testing`, so the binary is the one that `make test` builds and drives.
BUILD_DEBUG = $(call cargo.dev,build) --bin kuorum --test tidy

# Only the SDK has examples in its docs. With --workspace, --doc would visit every crate.
doc_tests = $(subst --workspace,--package kuorum-plugin-sdk --package kuorum-features,$(subst $(ALL_FEATURES),,$(call cargo.$1,test))) --doc

# $(call run_tests,PROFILE,SCOPE,VARIABLES) builds all tests, and runs those of a scope of tests/tools/runner.
define run_tests
@mkdir -p $(TARGET)
$(call cargo.$1,build) --bins --tests --message-format=json-render-diagnostics >$(TARGET)/tests-$1.json
@KUORUM_ORACLE_DIR=$(ORACLE) $3 $(TARGET)/$(1:dev=debug)/runner --jobs $(JOBS) --timeout-minutes $(TEST_TIMEOUT_MINUTES) \
	--costs $(TARGET)/costs-$2.txt $(TARGET)/tests-$1.json $2 $(TESTS)
endef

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

test: ## the tests that need only Rust and a C compiler
	$(call cargo.$(TEST_PROFILE),build) --bins --tests
	$(if $(TESTS),,$(call doc_tests,$(TEST_PROFILE)))
	$(call run_tests,$(TEST_PROFILE),quick)

# $(call side_by_side,FOREGROUND,BACKGROUND) makes two lists of targets at once. The pipe carries nothing. It runs both sides, fails if
# one fails, and lets Ctrl-C stop both.
side_by_side = mkdir -p $(TARGET); nice $(MAKE) $2 >$(TARGET)/background.log 2>&1 | $(MAKE) $1; \
	status=$$?; cat $(TARGET)/background.log; exit $$status

# The foreground parts leave a core idle, and have their cheap checks first. The background parts only compute, so they can take that core.
test-all: setup ## the linters and all other tests; installs what they need
	+$(call side_by_side,lint-sources alerts script-test lint-build compat-quick package-test chart-test console-test,oracle sim-test rules-test)
	+$(call side_by_side,publish-test pods-quick long-test,builtins-quick)

test-fresh: setup sim-fresh random-test ## the random tests and the simulation, with fresh seeds

# One to three minutes.
lint: lint-sources ## all formatters, linters and source rules
	$(CARGO) test --quiet --package kuorum-tidy
	$(CARGO) clippy --workspace --no-default-features --all-targets $(ALL_FEATURES) -- -D warnings
	$(CARGO) clippy $(RULES_FLAGS) --all-targets -- -D warnings

build: ## the optimized binary, in target/release
	$(CARGO) build --profile $(CARGO_PROFILE) --package kuorum
	$(if $(filter trial,$(PROFILE)),$(LINK_TRIAL))

clean: ## remove all builds
	$(CARGO) clean

help:
	@awk -F ':.*## ' '/^##@/ { print "\n" substr($$0, 5) } /^[a-z-]+:.*## / { printf "  %-20s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: run check test test-all test-fresh lint build clean help

include tests/parts.mk node/packaging/packages.mk tests/long.mk
