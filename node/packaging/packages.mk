# Builds the built-in plugins and the packages. The Makefile includes this file.

##@ Plugins and packages

# Builds the plugins that the binary carries into node/builtin, unless their sources are unchanged. The next build embeds them.
# With a binary that is built already: make builtins BUILTINS_BIN=FILE. These in any case: make builtins BUILTINS='NAME...'
BUILTINS ?=
BUILTINS_BIN ?=
BUILTINS_COMMAND = CARGO_TARGET_DIR=$(TARGET)/guide node/builtin/build.py "$(or $(BUILTINS_BIN),$(KUORUM_BIN:$(TARGET)/fast/%=$(TARGET)/debug/%))" $(BUILTINS)

builtins: wasm-present ## rebuild the built-in plugins whose sources have changed
	$(if $(BUILTINS_BIN),,$(BUILD_DEBUG))
	$(BUILTINS_COMMAND)

# Rebuilds them all and compares the bytes, as `make release` does.
builtins-test: wasm-present ## rebuild all built-in plugins, and compare the bytes
	$(if $(BUILTINS_BIN),,$(BUILD_DEBUG))
	$(BUILTINS_COMMAND) --check

# The part of `make test-all`. Of admission-rules and the script engine, which take minutes, it checks only the sources.
builtins-quick: BUILTINS_BIN = $(KUORUM_BIN)
builtins-quick: wasm-present suite-binary ## the same without the two largest plugins
	$(BUILTINS_COMMAND) --check --quick

# The tarball, the .deb, the OCI image and the Helm chart. Of a binary that is built already: make package PACKAGE_BIN=FILE
PACKAGE_BIN ?=
PACKAGE_DIR ?= $(TARGET)/packages

package: go-present ## the tarball, .deb, image and chart, for your own machines
	$(if $(PACKAGE_BIN),,$(CARGO) build --release --locked --package kuorum --bin kuorum)
	node/packaging/build.sh "$(or $(PACKAGE_BIN),$(TARGET)/release/kuorum)" "$(PACKAGE_DIR)"

# The packages for distribution, for amd64 and arm64. .github/CONTRIBUTING.md lists the variables.
release: go-present ## the packages for distribution, for amd64 and arm64
	PROFILE=$(CARGO_PROFILE) node/packaging/release.sh "$(PACKAGE_DIR)"

advisories: ## check the dependencies against the RustSec database
	node/packaging/release.sh --advisories

# Runs the packages of a release on glibc 2.28 and under qemu-user: a minute. On arm64, or with an empty GLIBC_ROOT, it runs only
# this machine's packages, natively.
GLIBC_ROOT ?= $(if $(filter x86_64,$(shell uname -m)),$(TARGET)/tools/glibc/x86_64-conda-linux-gnu/sysroot)

release-test: ## run a release on glibc 2.28 and under qemu-user
	tests/suites/deployment/release.py "$(PACKAGE_DIR)" $(if $(GLIBC_ROOT),"$(GLIBC_ROOT)")

# Installs the .deb on Debian under qemu, and cuts its power. Says what it needs. tests/README.md has the details.
CORES ?= 64

system-test: go-present $(if $(PACKAGE_BIN),,suite-binary) ## the .deb under systemd in qemu, with a power cut: CORES=4
	KUORUM_BIN="$(or $(PACKAGE_BIN),$(KUORUM_BIN))" tests/suites/deployment/system.py $(CORES)

.PHONY: builtins builtins-test builtins-quick package release advisories release-test system-test
