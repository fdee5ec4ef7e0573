//! The examples that no walkthrough runs, and how each is tested instead.

use crate::pages::{self, CodeBlock};
use std::fs;

/// How an example is tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TestMethod {
    /// The walkthrough of its page runs the example, loads it, or compares it with the program's output.
    ByWalkthrough,
    /// A configuration file, which `tests/config/examples.rs` validates with `nightjar check-config`.
    ByCheckConfig,
    /// Another test reads the example from the page, and runs it.
    Elsewhere,
    /// A build or test command. `builds` checks that it selects an existing target or test.
    BySelection,
    /// No test runs the example. `commands` checks that the files that it names exist.
    Untested,
    /// A diagram rather than an example.
    Diagram,
}

use TestMethod::{Diagram, Elsewhere, Untested};

const API_TEST_FILE: &str = "tests/interop/api.rs";
/// Part of `make test-containers`.
const DOCKER_TEST_FILE: &str = "tests/deploy/manual.rs";
const MOSQUITTO_IMAGE_TEST_FILE: &str = "tests/deploy/mosquitto.rs";
const BROWSER_TEST_FILE: &str = "tests/interop/browser_example.rs";
/// Part of `make test-packages`.
const PACKAGE_TEST_FILE: &str = "tests/package/manual.py";

/// Each entry has a page, the prefix of its code blocks, how those are tested, and the test file or the reason why
/// there is none.
const EXAMPLES_WITHOUT_WALKTHROUGH: &[(&str, &str, TestMethod, &str)] = &[
    ("docs/api.md", "console ", Elsewhere, API_TEST_FILE),
    ("docs/backup-and-upgrade.md", "sh nightjar serve --data first", Elsewhere, "tests/backup/manual.rs"),
    ("docs/backup-and-upgrade.md", "ini [Service]", Elsewhere, PACKAGE_TEST_FILE),
    ("docs/bridges-operating.md", "console ", Elsewhere, API_TEST_FILE),
    ("docs/browser-clients.md", "js ", Elsewhere, BROWSER_TEST_FILE),
    ("docs/cluster.md", "sh sudo install", Elsewhere, PACKAGE_TEST_FILE),
    ("docs/cluster.md", "sh sudo systemctl disable", Elsewhere, PACKAGE_TEST_FILE),
    ("docs/deployment.md", "sh docker ", Elsewhere, DOCKER_TEST_FILE),
    ("docs/deployment.md", "sh echo secret | docker", Elsewhere, DOCKER_TEST_FILE),
    ("docs/deployment.md", "sh sh deploy/compose", Elsewhere, DOCKER_TEST_FILE),
    ("docs/deployment.md", "sh password=", Elsewhere, DOCKER_TEST_FILE),
    ("docs/deployment.md", "sh mkdir -p deploy/compose", Elsewhere, DOCKER_TEST_FILE),
    ("docs/deployment.md", "sh echo COMPOSE_FILE", Elsewhere, DOCKER_TEST_FILE),
    ("docs/deployment.md", "sh rm deploy/compose", Elsewhere, DOCKER_TEST_FILE),
    ("docs/deployment.md", "sh openssl rand", Elsewhere, DOCKER_TEST_FILE),
    ("docs/deployment.md", "text published at", Elsewhere, DOCKER_TEST_FILE),
    ("docs/embedding.md", "rust ", Elsewhere, "tests/embed/manual.rs"),
    ("docs/https-and-sso.md", "text defaults", Elsewhere, "tests/page/team.mjs"),
    ("docs/https-and-sso.md", "nginx map", Elsewhere, "tests/page/proxy.mjs"),
    ("docs/https-and-sso.md", "ini provider", Untested, "needs oauth2-proxy and an identity provider"),
    ("docs/install.md", "console $ make packages", Elsewhere, PACKAGE_TEST_FILE),
    ("docs/install.md", "sh sudo nightjar passwd", Elsewhere, PACKAGE_TEST_FILE),
    ("docs/install.md", "console $ cargo install", Elsewhere, "tests/package/run.sh"),
    ("docs/kubernetes.md", "sh ", Elsewhere, "tests/kubernetes/manual.rs"),
    ("docs/kubernetes.md", "yaml image:", Elsewhere, "tests/kubernetes/manual.rs"),
    ("docs/kubernetes.md", "yaml apiVersion: cert-manager", Elsewhere, "tests/kubernetes/chart.rs"),
    ("docs/kubernetes.md", "yaml env:", Elsewhere, "tests/kubernetes/pods.rs"),
    ("README.md", "sh docker build", Elsewhere, MOSQUITTO_IMAGE_TEST_FILE),
    ("README.md", "diff ", Elsewhere, MOSQUITTO_IMAGE_TEST_FILE),
    ("docs/migrating-from-mosquitto.md", "sh docker build", Elsewhere, MOSQUITTO_IMAGE_TEST_FILE),
    ("docs/migrating-from-mosquitto.md", "diff ", Elsewhere, MOSQUITTO_IMAGE_TEST_FILE),
    ("docs/migrating-from-mosquitto.md", "console $ sudo nightjar import", Elsewhere, PACKAGE_TEST_FILE),
    ("docs/transports.md", "text listen mqtt", Elsewhere, PACKAGE_TEST_FILE),
    ("docs/transports.md", "text     option httpchk", Elsewhere, PACKAGE_TEST_FILE),
    (
        "docs/two-servers.md",
        "sh sudo apt",
        Untested,
        "installs a service; tests/cluster/keepalived.rs runs its configuration",
    ),
    ("docs/dev/architecture.md", "text ", Diagram, "of the code"),
    ("docs/failover.md", "text ", Diagram, "of the serving states"),
    ("docs/dev/releasing.md", "console $ sudo ", Untested, "installs compilers on the machine"),
    ("docs/dev/testing.md", "sh sudo apt", Untested, "installs Docker on the machine"),
    (
        "docs/dev/testing.md",
        "sh node tests/page/screens",
        Untested,
        "replaces the pictures; tests/page.rs runs the scripts",
    ),
];

/// Whether a command builds something or starts other tests.
fn is_build_command(command: &str) -> bool {
    matches!(command.split(' ').find(|word| !word.contains('=')), Some("cargo" | "make"))
}

pub(crate) fn test_method_of(block: &CodeBlock) -> TestMethod {
    let exception = EXAMPLES_WITHOUT_WALKTHROUGH
        .iter()
        .find(|(page, beginning, ..)| block.page == *page && block.has_prefix(beginning));
    match exception {
        Some(&(_, _, how, _)) => how,
        None if block.language == "toml" => TestMethod::ByCheckConfig,
        None if block.language == "sh" && block.steps().iter().all(|step| is_build_command(&step.command)) => {
            TestMethod::BySelection
        }
        None => TestMethod::ByWalkthrough,
    }
}

#[test]
fn each_exception_has_its_example_and_its_test() {
    for &(page, beginning, how, by) in EXAMPLES_WITHOUT_WALKTHROUGH {
        assert!(
            pages::code_blocks(page).iter().any(|block| block.has_prefix(beginning)),
            "{page} has no `{beginning}`"
        );
        if how == Elsewhere {
            let name = page.trim_start_matches("docs/");
            assert!(fs::read_to_string(by).unwrap().contains(&format!("{name}\"")), "{by} does not read {page}");
        }
    }
}
