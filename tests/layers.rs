//! Checks the dependencies between crates, and that the pure crates perform no I/O. The compiler and `clippy.toml`
//! enforce the other rules.

use std::fs;

/// The crates of `src`, lowest layer first. A crate uses lower layers only.
const CRATE_LAYERS: &[&[&str]] = &[
    &["base"],
    &["mqtt"],
    &["trie", "dynsec"],
    &["flow", "router", "shard", "policy", "control"],
    &["proposals"],
    &["platform", "crypto"],
    &["config"],
    &["telemetry"],
    &["store", "transport", "diagnostics", "expression"],
    &["auth"],
    &["broker"],
    &["cluster", "backup", "sink"],
    &["bridge", "admin", "import"],
    &["bench"],
];

/// The number of lowest layers that are pure: they use no sockets, clocks, disks, threads or random numbers.
const PURE_LAYER_COUNT: usize = 5;

/// The third-party crates that pure crates may depend on.
const PURE_LIBRARIES: &[&str] = &[
    "bincode",
    "bytes",
    "chrono",
    "hashbrown",
    "ipnet",
    "schemars",
    "serde",
    "serde_bytes",
    "serde_json",
    "smallvec",
    "thiserror",
    "zstd",
];

/// The paths through which the standard library and chrono perform I/O or read a clock.
const IO_MODULE_PATHS: &[&str] = &[
    "std::fs",
    "std::net",
    "std::thread",
    "std::process",
    "std::env",
    "time::Instant",
    "time::SystemTime",
    "Utc::now",
    "Local::now",
];

/// The names below `[dependencies]` in the manifest of the crate `name`.
fn crate_dependencies(name: &str) -> Vec<String> {
    let text = fs::read_to_string(format!("{}/Cargo.toml", crate_directory(name))).expect("each crate has a manifest");
    let section = text.split("\n[dependencies]\n").nth(1).unwrap_or_default();
    let lines = section.lines().take_while(|line| !line.starts_with('['));
    let names = lines.filter_map(|line| line.split(['.', '=', ' ']).next());
    names.filter(|name| !name.is_empty() && !name.starts_with('#')).map(str::to_owned).collect()
}

fn crate_directory(name: &str) -> String {
    format!("src/{name}")
}

#[test]
fn crates_use_lower_layers_only() {
    for (layer, crates) in CRATE_LAYERS.iter().enumerate() {
        for name in *crates {
            let used = crate_dependencies(name);
            assert!(*name == "base" || *name == "trie" || !used.is_empty(), "{name}: its dependencies were found");
            for other in used.iter().filter_map(|used| used.strip_prefix("nightjar-")) {
                let below = CRATE_LAYERS[..layer].iter().any(|lower| lower.contains(&other));
                assert!(below, "{name} uses {other}, which is in no layer below it");
            }
        }
    }
}

#[test]
fn each_crate_has_a_layer() {
    let manifest = fs::read_to_string("Cargo.toml").expect("tests run at the top of the repository");
    let members = manifest.split("members = [").nth(1).and_then(|rest| rest.split(']').next()).expect("a workspace");
    for member in members.split('"').filter_map(|part| part.strip_prefix("src/")) {
        assert!(CRATE_LAYERS.iter().any(|layer| layer.contains(&member)), "{member} is in no layer");
    }
}

#[test]
fn pure_crates_perform_no_io() {
    for name in CRATE_LAYERS[..PURE_LAYER_COUNT].iter().copied().flatten() {
        for used in crate_dependencies(name) {
            let pure = used.starts_with("nightjar-") || PURE_LIBRARIES.contains(&used.as_str());
            assert!(pure, "{name} uses {used}, which is not among PURE_LIBRARIES");
        }
        let sources = rust_sources(&format!("{}/src", crate_directory(name)));
        assert!(!sources.is_empty(), "{name}: its sources were found");
        for (file, text) in sources {
            for (number, line) in (1..).zip(text.lines()) {
                let io_path =
                    IO_MODULE_PATHS.iter().find(|path| !line.trim_start().starts_with("//") && line.contains(*path));
                assert!(io_path.is_none(), "{file}:{number}: a pure crate knows no clock, disk, socket or thread");
            }
        }
    }
}

/// Text that shows a dependency on one operating system or C library.
const SYSTEM_SPECIFIC_PATTERNS: &[&str] =
    &["target_os", "target_env", "target_vendor", "os::linux", "\"/proc/", "\"/proc\"", "\"/sys/"];

#[test]
fn only_platform_depends_on_the_operating_system() {
    // The benchmark is a separate program for Linux.
    let is_exempt = |file: &str| {
        ["src/platform/", "src/bench/"].iter().any(|crate_path| file.starts_with(crate_path))
            || matches!(file.split('/').nth(2), Some("tests" | "examples"))
    };
    let mut files = rust_sources("src");
    for name in CRATE_LAYERS.iter().copied().flatten() {
        let manifest = format!("{}/Cargo.toml", crate_directory(name));
        files.push((manifest.clone(), fs::read_to_string(manifest).expect("each crate has a manifest")));
    }
    for (file, text) in files.iter().filter(|(file, _)| !is_exempt(file)) {
        for (number, line) in (1..).zip(text.lines()) {
            if let Some(found) = SYSTEM_SPECIFIC_PATTERNS.iter().find(|marker| line.contains(*marker)) {
                panic!("{file}:{number}: {found} belongs in src/platform, with a portable fallback");
            }
        }
    }
}

#[test]
fn only_queue_owner_parses_the_names_of_owners() {
    // These files define or re-export the released constant.
    let exempt = ["/queue_owner.rs", "/bridge_names.rs", "/lib.rs", "/tests", "/simulation/", "src/bench/"];
    let patterns = ["BRIDGE_PREFIX", "\"$bridge/", "/in\"", "_with('\\0')", "prefix('\\0')", "start_matches('\\0')"];
    for (file, text) in rust_sources("src").iter().filter(|(file, _)| !exempt.iter().any(|part| file.contains(part))) {
        for (number, line) in (1..).zip(text.lines().take_while(|line| !line.ends_with("mod tests {"))) {
            // Topics and filters have these prefixes too.
            let parses_prefix =
                ["is_shared(", "(\"$share/\")", "(\"$delayed/\")"].iter().any(|call| line.contains(call));
            let parses_owner = parses_prefix && ["client_id", "destination"].iter().any(|name| line.contains(name));
            assert!(!parses_owner && !patterns.iter().any(|text| line.contains(text)), "{file}:{number}: use Owner");
        }
    }
}

/// The path and contents of each Rust file below `directory`.
fn rust_sources(directory: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("a source directory") {
        let path = entry.expect("it can be read").path();
        let name = path.to_string_lossy().into_owned();
        if path.is_dir() {
            found.extend(rust_sources(&name));
        } else if name.ends_with(".rs") {
            found.push((name, fs::read_to_string(&path).expect("sources are text")));
        }
    }
    found
}

/// The first path segment of each item that `code` imports from the root of its crate, including those in `crate::{a,
/// b::c}`.
fn root_imports(code: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for rest in code.split("crate::").skip(1) {
        let paths = match rest.strip_prefix('{') {
            Some(list) => list.split(';').next().unwrap_or_default().split(',').collect(),
            None => vec![rest],
        };
        let first_segments =
            paths.iter().filter_map(|path| path.trim().split(|c: char| !c.is_alphanumeric() && c != '_').next());
        names.extend(first_segments.filter(|name| !name.is_empty()));
    }
    names
}

#[test]
fn cluster_modules_use_only_those_before_them() {
    let root = fs::read_to_string("src/cluster/src/lib.rs").expect("the crate has a root");
    let rows = root.lines().filter_map(|line| line.strip_prefix("//! | `")?.split("` |").next());
    let order: Vec<&str> = rows.flat_map(|row| row.split("`, `")).collect();
    for (file, text) in rust_sources("src/cluster/src") {
        let module = file.split(['/', '.']).nth(3).unwrap_or_default();
        if ["lib", "tests"].contains(&module) {
            continue;
        }
        let position = order.iter().position(|listed| *listed == module);
        let position = position.unwrap_or_else(|| panic!("{file}: {module} is not listed in lib.rs"));
        let code: String = text.split_inclusive('\n').filter(|line| !line.trim_start().starts_with("//")).collect();
        // This also rejects the re-exports of lib.rs, which could hide a higher module. Only tests can import `tests`.
        for used in root_imports(&code).into_iter().filter(|used| *used != "tests") {
            assert!(order[..=position].contains(&used), "{file} uses {used}, which is not a module below it");
        }
        let is_top_level =
            file.ends_with(&format!("src/{module}.rs")) || file.ends_with(&format!("src/{module}/mod.rs"));
        assert!(!is_top_level || !code.contains("\nuse super::"), "{file}: import other modules with `crate::`");
    }
}

#[test]
fn node_modules_use_only_those_before_them() {
    let root = fs::read_to_string("src/node/mod.rs").expect("the module has a root");
    let rows = root.lines().filter_map(|line| line.strip_prefix("//! | `")?.split("` |").next());
    let order: Vec<&str> = rows.flat_map(|row| row.split("`, `")).collect();
    let imports = root.lines().filter_map(|line| Some(line.split_once("use ")?.1.trim_start_matches("crate::node::")));
    let imports: Vec<_> = imports.filter_map(|path| path.split_once("::")).collect();
    for (file, text) in rust_sources("src/node").into_iter().filter(|(file, _)| file != "src/node/mod.rs") {
        let module = file.split(['/', '.']).nth(2).unwrap_or_default();
        let position = order.iter().position(|listed| *listed == module);
        let position = position.unwrap_or_else(|| panic!("{file}: {module} is not listed in mod.rs"));
        let code: String = text.split_inclusive('\n').filter(|line| !line.trim_start().starts_with("//")).collect();
        for used in root_imports(&code.replace("crate::node::", "crate::").replace("super::", "crate::")) {
            // A name that mod.rs imports could hide a later module.
            let import =
                imports.iter().find(|(_, names)| names.split(['{', '}', ',', ' ', ';']).any(|name| name == used));
            let used = import.map_or(used, |(source, _)| source);
            assert!(!order[position + 1..].contains(&used), "{file} uses {used}, which is listed after it");
        }
    }
}

#[test]
fn admin_modules_import_only_earlier_modules() {
    let root = fs::read_to_string("src/admin/src/lib.rs").expect("the crate has a root");
    let order: Vec<&str> = root.lines().filter_map(|line| line.strip_prefix("//! | `")?.split('`').next()).collect();
    assert!(order.len() > 1, "the table of modules was found");
    for (file, text) in rust_sources("src/admin/src") {
        let module = file.split(['/', '.']).nth(3).unwrap_or_default();
        let Some(position) = order.iter().position(|listed| *listed == module) else {
            assert!(["lib", "openapi"].contains(&module), "{file}: {module} is not listed in lib.rs");
            continue;
        };
        for higher in &order[position + 1..] {
            assert!(!text.contains(&format!("crate::{higher}")), "{file} uses {higher}, which is above it");
        }
    }
}
