# Common development tasks. CARGO_TARGET_DIR and CARGOFLAGS are respected.

CARGO ?= cargo

.PHONY: run test test-extended test-quick test-upgrade simulate test-long growth bench test-packages test-armv7 check-macos test-remotes test-clients test-kafka test-containers test-kubernetes verify lint audit fix docs config-docs openapi proto packages deb image

# Runs the broker on 127.0.0.1:1883 with the data in ./nightjar-data.
run:
	$(CARGO) run --profile quick $(CARGOFLAGS)

# Installs the required tools and runs the core tests. Falls back to `cargo test` without cargo-nextest.
test:
	tests/setup.sh --core
	-CARGO="$(CARGO)" tests/install-tool.sh nextest
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/run.sh --core

# Runs all tests that `make test` omits: the slow ones, and those that need databases, a browser, Helm or root.
# PARTITION=1/3 runs the first third of them, and needs cargo-nextest.
test-extended:
	tests/setup.sh
	-CARGO="$(CARGO)" tests/install-tool.sh nextest
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/run.sh --extended $(if $(PARTITION),--partition hash:$(PARTITION))

# A first check after an edit: the MQTT conformance tests against the real program, and the layer rules.
test-quick:
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/run.sh --test conformance --test layers

# Upgrades from the previous release, rolls back and finalizes. Builds that release unless NIGHTJAR_OLD_BIN names it.
# The migration tests also need the release before it.
test-upgrade: export NEXTEST_TEST_THREADS = 2
test-upgrade: export RUST_TEST_THREADS = 2
test-upgrade:
	tests/setup.sh
	old=$$(CARGO="$(CARGO)" tests/release-binary.sh) && \
		older=$$(CARGO="$(CARGO)" NIGHTJAR_OLD_BIN= tests/release-binary.sh 2998c38) && \
		NIGHTJAR_OLD_BIN="$$old" NIGHTJAR_OLDER_BIN="$$older" \
		CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/run.sh --test cluster -- --ignored rollback:: finalization:: migration::

# The cluster simulation. SEEDS is FROM..TO, or one seed, whose event log is then printed; the default is 1,000 seeds.
# FAULT injects a fault into the code, and LASTING selects lasting faults. See docs/dev/reliability.md.
simulate:
	NIGHTJAR_SIM_SEEDS="$(SEEDS)" NIGHTJAR_SIM_FAULT="$(FAULT)" NIGHTJAR_SIM_LASTING="$(LASTING)" \
		CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/long.sh simulate_nodes

# Long-running tests: crashes, power failures, node failures and cluster simulations, with new seeds.
# tests/long.sh lists the parts; PART=kill_nodes runs one of them.
test-long:
	tests/setup.sh
	$(if $(if $(PART),$(findstring kafka,$(PART)),all),tests/build-java.sh tests/sink/java target/sink-servers)
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/long.sh $(PART)

# Prints how costs scale with ten times as many sessions, messages or filters.
growth:
	$(CARGO) test $(CARGOFLAGS) --test growth -- --ignored --nocapture

# Benchmarks Nightjar against the installed brokers. Uses the dist build unless NIGHTJAR_BIN is set.
# ARGS=--help shows how to select benchmarks and brokers.
bench:
	$(if $(NIGHTJAR_BIN)$(filter --list --help -h,$(ARGS)),,$(CARGO) build --profile dist --features post-quantum,jemalloc $(CARGOFLAGS))
	NIGHTJAR_BIN="$(or $(NIGHTJAR_BIN),$(or $(CARGO_TARGET_DIR),target)/dist/nightjar)" \
		$(CARGO) run --release -p nightjar-bench $(CARGOFLAGS) -- $(ARGS)

# Tests every installation method in the manual.
test-packages:
	tests/package/run.sh

# Builds the static ARMv7 archive and tests crash recovery under QEMU. PROFILE=quick shortens the build.
test-armv7:
	tests/setup.sh
	CARGO="$(CARGO)" tests/package/static.sh armv7

# Type-checks the program for macOS. Installs the toolchain if it is missing.
check-macos:
	deploy/cross.sh aarch64-apple-darwin check --locked --features post-quantum --bin nightjar

# Installs third-party brokers and tests bridges to them.
test-remotes:
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/bridge/servers.sh

# Installs client libraries and applications and tests them against Nightjar.
test-clients:
	tests/setup.sh
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/interop/clients.sh
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/interop/drivers/run.sh

# Installs Apache Kafka and QuestDB from Maven Central, and tests the sinks against them, one server at a time.
test-kafka: export NEXTEST_TEST_THREADS = 1
test-kafka: export RUST_TEST_THREADS = 1
test-kafka:
	tests/build-java.sh tests/sink/java target/sink-servers
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/run.sh --test sink -- --ignored kafka:: questdb

# Tests the image, the Compose recipes and the upgrade from 0.4.0 on a private Docker engine, without a
# registry. The image gets the binary of the tests. FROM_SOURCE=1 also tests the Dockerfile's own build.
test-containers:
	PATH="$$PATH:/usr/sbin" NIGHTJAR_DOCKER=1 NIGHTJAR_DOCKER_FROM_SOURCE=$(FROM_SOURCE) \
		$(CARGO) test --workspace $(CARGOFLAGS) --test deploy -- --nocapture --test-threads 1 --skip processes:: $(or $(PART),compose:: mosquitto:: recipes:: upgrade::)

# Tests the Helm chart and the manifests against a real Kubernetes control plane, which it installs from conda-forge.
test-kubernetes:
	tests/setup.sh
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/kubernetes/run.sh

# Read-only checks: format, lints, and the licences and sources of dependencies. Installs cargo-deny if it is missing.
verify:
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets --features nightjar-admin/openapi $(CARGOFLAGS) -- -D warnings
	CARGO="$(CARGO)" tests/install-tool.sh deny
	$(CARGO) deny --locked check --hide-inclusion-graph bans licenses sources

# Lints shell scripts, Python, JavaScript, Java and Go.
lint:
	tests/setup.sh
	.ci/lint/run.sh

# Checks dependencies for security advisories. Downloads the RustSec database.
audit:
	$(CARGO) deny --locked check advisories

# Applies automatic fixes: formatting, simple lints and generated documentation.
fix: config-docs
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged $(CARGOFLAGS)
	$(CARGO) fmt --all
	$(MAKE) openapi

# Builds the manual as a searchable site in target/book/html. Installs mdBook if it is missing.
docs:
	CARGO="$(CARGO)" docs/build.sh

# Generates the configuration reference, the example configuration and the metrics reference.
config-docs:
	$(CARGO) build $(CARGOFLAGS)
	$(CARGO) run --quiet $(CARGOFLAGS) -- config-docs > docs/configuration.md
	$(CARGO) run --quiet $(CARGOFLAGS) -- config-docs --example > deploy/nightjar.toml
	$(CARGO) run --quiet $(CARGOFLAGS) -- config-docs --metrics > docs/metrics.md

# Generates the OpenAPI specification of the admin API.
openapi:
	$(CARGO) run -p nightjar-admin --features openapi --example openapi --profile quick $(CARGOFLAGS)

# Generates the code for the inter-node protocol from proto/.
proto:
	$(CARGO) run --manifest-path proto/generate/Cargo.toml

# Builds an archive and a Debian package in target/package. ARCH lists architectures: see deploy/package.sh.
packages deb:
	deploy/package.sh $(ARCH)

# Builds the container images.
image:
	docker build -f deploy/docker/Dockerfile -t nightjar --build-arg NIGHTJAR_COMMIT="$$(git rev-parse --short=8 HEAD)" .
	docker build -f deploy/docker/mosquitto.Dockerfile -t nightjar:mosquitto --build-arg NIGHTJAR_COMMIT="$$(git rev-parse --short=8 HEAD)" .
