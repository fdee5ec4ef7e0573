//! Tests the examples of the manual, which it reads from the pages.
//!
//! A walkthrough runs the examples of one page in a sandbox, as a reader would. A block that no walkthrough uses needs
//! an entry in `exceptions`.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod bridges;
mod builds;
mod ci;
mod client_events;
mod clusters;
mod commands;
mod devices;
mod exceptions;
mod first_steps;
mod grammar;
mod operation;
mod pages;
mod reader;
mod runner;
mod sandbox;
mod security;
mod sinks;
mod stored_data;
mod streams;

use exceptions::{TestMethod, test_method_of};
use nightjar_test_support as support;
use reader::ManualReader;
use std::collections::BTreeMap;

/// Defines a test for each walkthrough, and the list of pages that have one.
macro_rules! walkthroughs {
    ($($page:literal => $module:ident::$walk:ident,)*) => {
        const PAGES_WITH_WALKTHROUGH: &[&str] = &[$($page),*];
        $(#[test]
        fn $walk() {
            let reader = ManualReader::open($page);
            $module::$walk(&reader);
            reader.assert_all_blocks_used();
        })*
    };
}

walkthroughs! {
    "README.md" => first_steps::readme,
    "docs/access-rules.md" => security::access_rules,
    "docs/accounts.md" => security::accounts,
    "docs/alerts.md" => clusters::alerts,
    "docs/api.md" => operation::api,
    "docs/authentication.md" => security::authentication,
    "docs/backup-and-upgrade.md" => stored_data::backup,
    "docs/backup-format.md" => operation::backup_format,
    "docs/bridge-presets.md" => bridges::presets,
    "docs/bridges-operating.md" => bridges::bridges_at_run_time,
    "docs/bridges.md" => bridges::first_bridge,
    "docs/changing-configuration.md" => security::reload,
    "docs/client-events.md" => client_events::first_event,
    "docs/cluster.md" => clusters::cluster,
    "docs/configuration.md" => operation::configuration,
    "docs/ctl.md" => operation::ctl,
    "docs/dashboard.md" => operation::dashboard,
    "docs/dead-letters.md" => sinks::replay_dead_letters,
    "docs/dev/testing.md" => operation::stand_in_for_the_dashboard,
    "docs/dynamic-security-mosquitto.md" => security::mosquitto_tools,
    "docs/dynamic-security.md" => security::dynamic_security,
    "docs/export-and-import.md" => stored_data::export_and_import,
    "docs/getting-started.md" => first_steps::tutorial,
    "docs/home-assistant.md" => first_steps::home_assistant,
    "docs/http-authentication.md" => security::http_service,
    "docs/install.md" => operation::install,
    "docs/metrics.md" => operation::metrics,
    "docs/migrating-from-mosquitto.md" => operation::import_report,
    "docs/queues.md" => operation::queues,
    "docs/rate-limits.md" => security::flood,
    "docs/retained-messages.md" => stored_data::stale_retained_topics,
    "docs/sinks.md" => sinks::webhook_and_database,
    "docs/stream-readers.md" => streams::read_over_mqtt,
    "docs/streams.md" => streams::record_and_replay,
    "docs/sys-topics.md" => operation::sys_topics,
    "docs/talking-to-devices.md" => devices::talk_to_devices,
    "docs/topic-features.md" => operation::delayed_messages,
    "docs/transports.md" => security::tls,
    "docs/troubleshooting.md" => security::diagnose,
}

/// With `--nocapture`, this prints the number of examples for each test method.
#[test]
fn each_example_has_a_walkthrough_or_an_exception() {
    let mut counts: BTreeMap<TestMethod, usize> = BTreeMap::new();
    for block in pages::all_paths().iter().flat_map(|page| pages::code_blocks(page)) {
        let how = test_method_of(&block);
        assert!(
            how != TestMethod::ByWalkthrough || PAGES_WITH_WALKTHROUGH.contains(&&*block.page),
            "{block} needs a walkthrough or an exception"
        );
        *counts.entry(how).or_default() += 1;
    }
    println!("{counts:?}");
}
