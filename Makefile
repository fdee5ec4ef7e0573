# The few commands of daily work. CARGO_TARGET_DIR and CARGOFLAGS are respected.

CARGO ?= cargo

.PHONY: run test test-quick simulate test-long growth bench test-packages test-remotes test-clients test-containers verify lint api-check audit fix docs config-docs openapi proto packages deb image

# Serve on 127.0.0.1:1883 with the data in ./nightjar-data.
run:
	$(CARGO) run --profile quick $(CARGOFLAGS)

# Every test, once. First names and installs the tools that the tests need. Without cargo-nextest, `cargo test` runs them.
test:
	tests/setup.sh
	-CARGO="$(CARGO)" tests/install-tool.sh nextest
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/run.sh

# A first check after an edit: the MQTT conformance tests against the real program, and the layer rules.
test-quick:
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/run.sh --test conformance --test layers

# The cluster simulation. SEEDS is FROM..TO, or one seed, whose event log is then printed; the default is 1,000 seeds.
# FAULT injects a fault into the code, and LASTING selects lasting faults. See docs/dev/reliability.md.
simulate:
	NIGHTJAR_SIM_SEEDS="$(SEEDS)" NIGHTJAR_SIM_FAULT="$(FAULT)" NIGHTJAR_SIM_LASTING="$(LASTING)" \
		CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/long.sh simulate_nodes

# Crashes, power cuts, failing nodes and simulated clusters, for longer than anybody wants to wait for a change.
# tests/long.sh says which there are; PART=kill_nodes runs one of them.
test-long:
	tests/setup.sh
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/long.sh $(PART)

# What ten times as many sessions, messages or filters cost, as a table.
growth:
	$(CARGO) test $(CARGOFLAGS) --test growth -- --ignored --nocapture

# Measures Nightjar, built as for the packages unless NIGHTJAR_BIN names another, beside the brokers that are installed.
# ARGS=--help says how to choose rows and brokers.
bench:
	$(if $(NIGHTJAR_BIN)$(filter --list --help -h,$(ARGS)),,$(CARGO) build --profile dist --features post-quantum $(CARGOFLAGS))
	NIGHTJAR_BIN="$(or $(NIGHTJAR_BIN),$(or $(CARGO_TARGET_DIR),target)/dist/nightjar)" \
		$(CARGO) run --release -p nightjar-bench $(CARGOFLAGS) -- $(ARGS)

# Installs Nightjar in every way that the manual names.
test-packages:
	tests/package/run.sh

# Bridges to brokers of other makes, which it installs.
test-remotes:
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/bridge/servers.sh

# Client libraries and applications, which it installs.
test-clients:
	CARGO="$(CARGO)" CARGOFLAGS="$(CARGOFLAGS)" tests/interop/clients.sh

# docker-compose.yml and the image, on this machine's Docker or one of its own.
test-containers:
	NIGHTJAR_DOCKER=1 $(CARGO) test $(CARGOFLAGS) --test deploy -- --nocapture

# Read-only checks: format, lints, and the licences and sources of dependencies. Installs cargo-deny if it is missing.
verify:
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets --features nightjar-admin/openapi $(CARGOFLAGS) -- -D warnings
	CARGO="$(CARGO)" tests/install-tool.sh deny
	$(CARGO) deny --locked check --hide-inclusion-graph bans licenses sources

# Lints shell scripts, Python and JavaScript.
lint:
	tests/setup.sh
	.ci/lint/run.sh

# Compares the public Rust API with the last release. Installs cargo-semver-checks if it is missing.
api-check:
	CARGO="$(CARGO)" .ci/api.sh

# Whether an advisory concerns a dependency. Fetches the database of RustSec.
audit:
	$(CARGO) deny --locked check advisories

# What a machine can mend: format, simple lints, and the pages that the program writes.
fix: config-docs
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged $(CARGOFLAGS)
	$(CARGO) fmt --all
	$(MAKE) openapi

# The manual as a searchable site, in target/book/html. Installs mdBook if it is missing.
docs:
	CARGO="$(CARGO)" docs/build.sh

# The manual of the settings, the example config file and the list of metrics, from the code.
config-docs:
	$(CARGO) build $(CARGOFLAGS)
	$(CARGO) run --quiet $(CARGOFLAGS) -- config-docs > docs/configuration.md
	$(CARGO) run --quiet $(CARGOFLAGS) -- config-docs --example > deploy/nightjar.toml
	$(CARGO) run --quiet $(CARGOFLAGS) -- config-docs --metrics > docs/metrics.md

# The description of the admin API, from its table of operations and its types.
openapi:
	$(CARGO) run -p nightjar-admin --features openapi --example openapi --profile quick $(CARGOFLAGS)

# The code of the protocol between nodes, from proto/.
proto:
	$(CARGO) run --manifest-path proto/generate/Cargo.toml

# An archive and a Debian package, in target/package; ARCH="amd64 arm64" makes them for both.
packages deb:
	deploy/package.sh $(ARCH)

# The container image.
image:
	docker build -f deploy/docker/Dockerfile -t nightjar --build-arg NIGHTJAR_COMMIT="$$(git rev-parse --short=8 HEAD)" .
