# The runs that take too long for CI, or need other programs. The Makefile includes this file.

# $(call show_test,PROFILE) FILTER runs black-box tests with their output in view.
show_test = $(call cargo.$1,test) --test suites -- --include-ignored --nocapture

##@ Long runs, outside of test-all

# The same plugins in all four languages, and a backup of 200 MiB through Go. `make test-all` leaves out Python. Needs
# componentize-py in the PATH, and takes minutes.
languages-test: suite-binary ## the same plugins in Rust, JavaScript, Go and Python
	KUORUM_BIN=$(KUORUM_BIN) KUORUM_LANGUAGES=rust,js,go,python KUORUM_TARGET_MIB=200 \
		$(call show_test,$(SUITE_PROFILE)) plugin::languages:: plugin::state::a_daily_compaction

# `make test-all` loads a built-in plugin and a script on three of these machines.
machines-test: suite-binary ## load every built-in plugin, a script and Go with 1 to 256 cores, and with 512 MiB
	KUORUM_BIN=$(KUORUM_BIN) KUORUM_MACHINES=all $(call show_test,$(SUITE_PROFILE)) plugin::machines::

# The lost seconds have a bound here, so this needs an idle machine. A round is some 20 seconds.
TAIL_ROUNDS ?= 20

tail-test: suite-binary oracle ## lose a cluster 20 times under load, and restore its backup tail from S3
	KUORUM_BIN=$(KUORUM_BIN) KUORUM_ORACLE_DIR=$(ORACLE) KUORUM_TAIL_ROUNDS=$(TAIL_ROUNDS) \
		$(call show_test,$(SUITE_PROFILE)) backup::tail_in_s3::a_lost_cluster

# More simulation seeds than the unit tests run. Stops at the first seed that violates an invariant and says
# how to replay it. With SEEDS=1000000..1010000, volumes are lost, unmounted, rolled back and damaged, and the members recover.
# From 2000000 to 3000000 they have the shipped limits. The default seeds take 12 minutes.
SEEDS ?= 0..10000

sim: ## simulate 10,000 clusters: SEEDS=0..500
	$(BUILD_FAST)
	$(TARGET)/fast/sim --seeds $(SEEDS)

# The parsers under libFuzzer, one after the other. `make test-all` runs the same targets on a few thousand mutations. Needs a C++
# compiler and `cargo install cargo-fuzz`. An input that breaks a rule is kept in node/fuzz/artifacts. All targets take 80 minutes.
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

drills: suite-binary oracle ## provoke each problem of `kuorum status`: DRILLS=lag,quota
	KUORUM_BIN=$(KUORUM_BIN) KUORUM_ORACLE_DIR=$(ORACLE) KUORUM_DRILLS=$(DRILLS) KUORUM_STATUS_ROUNDS=20 $(FRESH_SEED) \
		$(call show_test,$(SUITE_PROFILE)) monitoring::drills::

# Over an hour. tests/harness/random.rs explains the counts. KUORUM_PROCEDURES=all runs each recovery procedure on every kind of cluster.
blackbox-full: oracle ## the tests of the binary, with many more kills and faults
	$(FRESH_SEED) $(MAKE) blackbox KUORUM_KILL_ROUNDS=200 KUORUM_FAULT_ROUNDS=100 KUORUM_PLUGIN_RELOADS=1000 KUORUM_DAMAGE_ROUNDS=200 \
		KUORUM_BACKUP_MOMENTS=100 KUORUM_BACKUP_KILLS=30 KUORUM_INTERRUPTIONS=25 KUORUM_USER_REQUESTS=100000 \
		KUORUM_DISK_ROUNDS=200 KUORUM_MOUNT_ROUNDS=100 KUORUM_RANDOM_REQUESTS=100000 KUORUM_LOCK_TRIES=100000 \
		KUORUM_PROCEDURES=all TEST_TIMEOUT_MINUTES=240

# Every cut of every kind of start: an hour on two cores. `make test-all` tries a sample. More jobs only make the members wait for the CPU.
power-cuts: oracle ## cut the power before every sync of every kind of start
	$(MAKE) long-test TESTS=start::power_cut:: KUORUM_POWER_CUTS=1000 JOBS=3 TEST_TIMEOUT_MINUTES=120

# The model checker, on disks that tear unflushed writes: ten minutes. Needs root. Says what else it needs.
# Longer, and on the other file system: make churn CHURN='--seconds 1800 --power xfs'
CHURN ?=
CHURN_PYTHON := $(TARGET)/tools/churn

churn: suite-binary $(CHURN_PYTHON)/requirements.txt ## check a model under power cuts and full disks: CHURN='--power xfs'
	KUORUM_BIN=$(KUORUM_BIN) $(CHURN_PYTHON)/bin/python -B tests/tools/churn/main.py $(CHURN)

# The copy of the requirements marks a complete installation.
$(CHURN_PYTHON)/requirements.txt: tests/tools/churn/requirements.txt
	python3 -m venv --clear $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check --requirement $<
	cp $< $@

# Three members under one attack after the other, beside clients that must not notice: thirty minutes.
# Shorter: make soak SOAK='--minutes 5'
SOAK ?=

soak: build ## three members beside hostile clients: SOAK='--minutes 5'
	$(CARGO) build --release -p kuorum-tests --features programs --bin soak
	KUORUM_BIN=$(TARGET)/$(PROFILE_DIR)/kuorum $(TARGET)/release/soak $(SOAK)

# Three members go from the previous release to this build and back under load: about three minutes. They finalize only if that
# release has a lower feature level. The first run builds the release from git, unless PREVIOUS_BIN names its binary.
PREVIOUS ?= 1f2b27b0
PREVIOUS_BIN ?= $(TARGET)/releases/$(PREVIOUS)/kuorum

upgrade-test: suite-binary $(PREVIOUS_BIN) ## a rolling upgrade from a release, and back: PREVIOUS=COMMIT
	$(call cargo.$(SUITE_PROFILE),build) --features programs --bin upgrade --test tidy
	KUORUM_BIN=$(KUORUM_BIN) $(FRESH_SEED) $(TARGET)/$(SUITE_PROFILE:dev=debug)/upgrade $(PREVIOUS_BIN)

# Compares the public interfaces with the previous release's, which takes minutes. Only some: make compat COMPAT='flags json'
compat: suite-binary $(PREVIOUS_BIN) ## compare the public interfaces with a release: COMPAT='flags json'
	KUORUM_BIN=$(KUORUM_BIN) PREVIOUS=$(PREVIOUS) PREVIOUS_BIN=$(PREVIOUS_BIN) tests/suites/upgrade/compat.py $(COMPAT)

# Writes the facts that `make compat-quick` compares with. Run it after each change of PREVIOUS.
compat-record: $(PREVIOUS_BIN) ## record the public interfaces of a release
	PREVIOUS=$(PREVIOUS) PREVIOUS_BIN=$(PREVIOUS_BIN) tests/suites/upgrade/compat.py --record

# kubeadm moves from etcd to the image, and joins, upgrades and resets a second node, with a stand-in for the kubelet: three minutes.
# Needs root, kubeadm, kubectl and kube-apiserver, and names the other programs that are missing.
deployment-test: suite-binary oracle ## kubeadm joins and resets a second node
	KUORUM_BIN=$(KUORUM_BIN) PATH=$(ORACLE):$$PATH:$(TARGET)/tools tests/suites/deployment/kubeadm_join.py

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
		$(call show_test,dev) follow_etcd::three_members

# A member backs up 1 GB to a WebDAV server, and a restore gets it back. Needs rclone, and disk space of ten times the size.
# `make test-all` runs the same test on 6 MB.
WEBDAV_MB ?= 1000

webdav-test: build ## back up to WebDAV, and restore: WEBDAV_MB=100
	KUORUM_BIN=$(TARGET)/$(PROFILE_DIR)/kuorum KUORUM_WEBDAV_MB=$(WEBDAV_MB) $(call show_test,dev) from_a_webdav_server

# The same with Azurite, and equal hashes. `make test-all` runs it on 4 MB.
AZURE_MB ?= 200

azure-test: build ## back up to Azurite, and restore: AZURE_MB=100
	KUORUM_BIN=$(TARGET)/$(PROFILE_DIR)/kuorum KUORUM_AZURE_MB=$(AZURE_MB) $(call show_test,dev) from_azurite

##@ Benchmarks

# Compares Kuorum with a real etcd under the same load: hours for all rows. The table goes to $(TARGET)/bench.
# One row: make bench BENCH='--row "put, 100"'. Without BENCH, it first runs latency-test on the same binary.
BENCH ?=

bench: oracle build bench-client ## measure Kuorum and etcd: BENCH='--row "put, 100"'
	$(if $(BENCH),,$(MAKE) latency-test KUORUM_BIN=$(TARGET)/$(PROFILE_DIR)/kuorum)
	KUORUM_BIN=$(TARGET)/$(PROFILE_DIR)/kuorum KUORUM_ORACLE_DIR=$(ORACLE) $(TARGET)/release/bench $(BENCH)

# The scenarios in which a greedy client, a slow plugin or a killed leader must not delay others. `make test` and `make test-all` run
# them without their bounds, which need an idle machine. Takes minutes. To allow twice each bound: make latency-test LATENCY_PERCENT=200
LATENCY_PERCENT ?= 100

latency-test: JOBS = 1
latency-test: ## check the latency of bystanders, on an idle machine
	$(call run_tests,$(SUITE_PROFILE),latency,KUORUM_BIN=$(KUORUM_BIN) KUORUM_LATENCY_PERCENT=$(LATENCY_PERCENT))

# Measures one binary beside the newest etcd 3.7, and writes the tables of node/docs/performance.md and README.md: 35 minutes on
# an idle machine. The pages describe the binary of `cargo install`, which this builds unless FIGURES_BIN names one.
FIGURES_BIN ?=
INSTALLED := $(TARGET)/installed
NEWEST_ETCD := $(TARGET)/newest-etcd

figures: go-present bench-client newest-etcd ## measure Kuorum and etcd, and write the manual's tables
	$(if $(FIGURES_BIN),,$(CARGO) install --locked --path node --root $(INSTALLED))
	KUORUM_BIN="$(or $(abspath $(FIGURES_BIN)),$(INSTALLED)/bin/kuorum)" KUORUM_ORACLE_DIR=$(NEWEST_ETCD) $(TARGET)/release/bench --figures

# The oracle's version is pinned, so this upgrades a copy of its module.
newest-etcd: go-present
	mkdir -p $(NEWEST_ETCD)
	cp tests/tools/oracle/go.mod tests/tools/oracle/go.sum $(NEWEST_ETCD)
	cd $(NEWEST_ETCD) && $(GO) get $(foreach part,server etcdctl etcdutl,go.etcd.io/etcd/$(part)/v3@v3.7) && \
		for part in server etcdctl etcdutl; do \
			CGO_ENABLED=0 $(GO) build $(GO_FLAGS) -o $${part/server/etcd} go.etcd.io/etcd/$$part/v3 || exit 1; \
		done

bench-quick: ## the same with shorter turns
	$(MAKE) bench BENCH='--quick $(BENCH)'

# A flame graph of Kuorum under the rows whose name contains ROW, in $(TARGET)/bench. Needs perf (Debian: linux-perf).
# Built apart, with the frame pointers that perf walks.
ROW ?= put, 100 clients

profile: bench-client ## a flame graph of a row: ROW='put, 100'
	CARGO_TARGET_DIR=$(TARGET)/profile RUSTFLAGS="-C force-frame-pointers=yes" $(CARGO) build --profile $(CARGO_PROFILE) --bin kuorum
	KUORUM_BIN=$(TARGET)/profile/$(PROFILE_DIR)/kuorum $(TARGET)/release/bench --profile --row "$(ROW)"

bench-client: ## build the load generator
	$(CARGO) build --release -p kuorum-tests --features programs --bin bench

# The inner loops of the node by themselves: about two minutes on an idle machine. `make lint`
# compiles them. Only some: make microbench MICROBENCH='--bench mvcc -- range'
MICROBENCH ?=

microbench: ## the inner loops
	KUORUM_TEST_NORMAL_PRIORITY=0 $(CARGO) bench -p kuorum --features bench $(MICROBENCH)

##@ Other programs

# The test suites of etcd and Kubernetes, on Kuorum and on etcd. It needs root or user namespaces, and an idle machine.
# It takes about an hour, and the first build another twenty minutes.
# Only some: make conformance CONFORMANCE='e2e --store kuorum --only Watch'. The logs go to $(TARGET)/conformance.
CONFORMANCE ?=

conformance: suite-binary oracle ## the suites of etcd and Kubernetes: CONFORMANCE=e2e
	KUORUM_BIN=$(KUORUM_BIN) KUORUM_ORACLE_DIR=$(ORACLE) GO=$(GO) python3 -B tests/suites/conformance/conformance.py $(CONFORMANCE)

# Patroni and PostgreSQL on three members, of which some are killed: two minutes. Says what it needs.
patroni: suite-binary ## Patroni and PostgreSQL on Kuorum
	KUORUM_BIN=$(KUORUM_BIN) tests/suites/clients/patroni.py

# Kubernetes on three members whose certificates change and whose leader is killed: two minutes. The first time it builds
# Kubernetes, which takes half an hour, and sees how etcd does.
KUBERNETES := $(TARGET)/kubernetes
KUBERNETES_MODULE := tests/suites/clients/kubernetes
KUBERNETES_VERSION = $(shell cd $(KUBERNETES_MODULE) && $(GO) list -m -f '{{.Version}}' k8s.io/kubernetes)
# Without these linker settings the binaries report version 0.
KUBERNETES_FACTS = gitVersion=$(KUBERNETES_VERSION) gitMajor=$(word 1,$(subst ., ,$(KUBERNETES_VERSION:v%=%))) \
	gitMinor=$(word 2,$(subst ., ,$(KUBERNETES_VERSION)))

kubernetes: suite-binary $(KUBERNETES)/etcd.json ## Kubernetes on Kuorum
	KUORUM_BIN=$(KUORUM_BIN) tests/suites/clients/kubernetes.py $(KUBERNETES)

# The procedures of helm.md and kubeadm.md with real pods, on a node of its own: 25 minutes. tests/README.md has the details.
# The first run also builds the last release and Kubernetes, which takes half an hour. With DNS_CACHE=30, CoreDNS caches its answers.
# Only some: make pods-test PODS='scaling restore'. On another cluster: PODS_KUBECONFIG=FILE PODS_LOAD='kind load image-archive'
PODS ?=
PODS_KUBECONFIG ?=
PODS_LOAD ?=
PODS_COMMAND = $(if $(PODS_KUBECONFIG),tests/suites/deployment/pods.py --kubeconfig '$(PODS_KUBECONFIG)' --load '$(PODS_LOAD)',\
	tests/tools/pods-test.sh $(TARGET)/tools $(KUBERNETES))

pods-test: setup suite-binary oracle $(PREVIOUS_BIN) $(if $(PODS_KUBECONFIG),,$(KUBERNETES)/kubeadm) ## the chart and kubeadm with real pods: PODS=scaling
	$(PODS_VARIABLES) PREVIOUS=$(PREVIOUS) PREVIOUS_BIN=$(PREVIOUS_BIN) $(PODS_COMMAND) $(PODS)

# The manual's rules for Kubernetes objects, under a kube-apiserver: a minute. Needs kube-apiserver and kubectl.
kubernetes-rules: suite-binary ## the manual's CEL rules under a kube-apiserver
	KUORUM_BIN=$(KUORUM_BIN) tests/suites/clients/kubernetes_rules.py

# A deleted namespace and a CRD return from the backups, and must outlast five minutes of controllers: seven minutes.
# Needs kube-apiserver, kube-controller-manager and kubectl.
kubernetes-undo: suite-binary ## restore a deleted namespace and a CRD under a kube-apiserver and its controllers
	KUORUM_BIN=$(KUORUM_BIN) tests/suites/clients/kubernetes_undo.py

# Kubernetes starts on three etcd members, which Kuorum follows and takes over: two minutes.
kubernetes-takeover: build $(KUBERNETES)/kubeadm $(ORACLE)/etcd ## take over the etcd of a running Kubernetes
	KUORUM_BIN=$(TARGET)/$(PROFILE_DIR)/kuorum tests/suites/clients/kubernetes.py $(KUBERNETES) --take-over $(ORACLE)/etcd

$(KUBERNETES)/etcd.json: $(KUBERNETES)/kubeadm $(ORACLE)/etcd
	tests/suites/clients/kubernetes.py $(KUBERNETES) --etcd $(ORACLE)/etcd

$(KUBERNETES)/kubeadm: $(KUBERNETES_MODULE)/go.mod $(KUBERNETES_MODULE)/go.sum | go-present
	mkdir -p $(KUBERNETES)
	cd $(KUBERNETES_MODULE) && CGO_ENABLED=0 $(GO) build $(GO_FLAGS) -o $(KUBERNETES)/ \
		-ldflags "-s -w $(KUBERNETES_FACTS:%=-X k8s.io/component-base/version.%)" tool

# The client libraries' own test suites: four minutes. Says what it needs.
client-libraries: suite-binary oracle ## the test suites of client libraries
	KUORUM_BIN=$(KUORUM_BIN) PATH=$(ORACLE):$$PATH tests/suites/clients/libraries.py $(TARGET)/clients

.PHONY: machines-test languages-test tail-test sim fuzz drills blackbox-full power-cuts soak upgrade-test compat compat-record deployment-test takeover-test webdav-test
.PHONY: azure-test bench latency-test bench-quick profile bench-client microbench patroni kubernetes kubernetes-rules kubernetes-undo
.PHONY: pods-test kubernetes-takeover client-libraries figures newest-etcd churn conformance
