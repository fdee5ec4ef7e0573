//! Checks that the README, the manual and generated files are consistent with the repository.

use std::fs;
use std::path::{Path, PathBuf};

fn repository_root() -> &'static Path {
    Path::new(".")
}

/// The manifests of the workspace.
fn workspace_manifests() -> Vec<PathBuf> {
    let workspace = fs::read_to_string(repository_root().join("Cargo.toml")).unwrap();
    let (_, members) = workspace.split_once("members = [").unwrap();
    let (members, _) = members.split_once(']').unwrap();
    let members = members.split(',').map(|member| member.trim().trim_matches('"')).filter(|member| !member.is_empty());
    members.map(|member| repository_root().join(member).join("Cargo.toml")).collect()
}

#[test]
fn every_dependency_is_documented() {
    let reasons = fs::read_to_string(repository_root().join("docs/dev/dependencies.md")).unwrap();
    let mut checked = 0;
    for manifest in workspace_manifests() {
        let text = fs::read_to_string(&manifest).unwrap();
        let mut table = "";
        for line in text.lines() {
            if let Some(header) = line.strip_prefix('[') {
                table = header.trim_end_matches(']');
            } else if table.ends_with("dependencies")
                && let Some((name, _)) = line.split_once('=')
            {
                let name = name.trim().trim_end_matches(".workspace");
                checked += 1;
                let is_documented = name.starts_with("nightjar-") || reasons.contains(&format!("`{name}`"));
                assert!(is_documented, "{name} of {} has no line in docs/dev/dependencies.md", manifest.display());
            }
        }
    }
    assert!(checked > 20, "the manifests were not read: {checked}");
}

/// The anchor of a heading.
fn heading_anchor(heading: &str) -> String {
    let is_kept = |character: &char| character.is_alphanumeric() || matches!(character, ' ' | '-' | '_');
    heading
        .trim()
        .to_lowercase()
        .chars()
        .filter(is_kept)
        .map(|character| if character == ' ' { '-' } else { character })
        .collect()
}

fn assert_link_resolves(page: &Path, target: &str) {
    let (file, heading) = target.split_once('#').map_or((target, None), |(file, heading)| (file, Some(heading)));
    let path = if file.is_empty() { page.to_owned() } else { page.parent().unwrap().join(file) };
    assert!(path.exists(), "{} points to {target}", page.display());
    let Some(heading) = heading else { return };
    let text = fs::read_to_string(&path).unwrap();
    let mut headings = text.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#'));
    assert!(headings.any(|candidate| heading_anchor(candidate) == heading), "{} points to {target}", page.display());
}

/// The links in alerts are checked separately, in `tests/deploy/metrics.rs`.
#[test]
fn links_printed_by_released_versions_resolve() {
    for target in [
        "access-rules.md",
        "api.md",
        "authentication.md",
        "backup-format.md#exports",
        "bridges-operating.md#a-message-did-not-arrive",
        "bridges.md",
        "cluster.md#limits",
        "configuration.md",
        "deployment.md",
        "dynamic-security.md",
        "migrating-from-mosquitto.md",
        "performance.md",
        "queues.md",
        "sys-topics.md",
        "troubleshooting.md#exit-codes",
    ] {
        assert_link_resolves(Path::new("docs/SUMMARY.md"), target);
    }
}

/// mdBook omits a page that is not listed.
#[test]
fn the_table_of_contents_lists_every_page() {
    let contents = fs::read_to_string("docs/SUMMARY.md").unwrap();
    for entry in ["docs", "docs/dev"].into_iter().flat_map(|directory| fs::read_dir(directory).unwrap()) {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "md") && !path.ends_with("SUMMARY.md") {
            let link = format!("]({})", path.strip_prefix("docs").unwrap().display());
            assert!(contents.contains(&link), "docs/SUMMARY.md does not list {}", path.display());
        }
    }
}

#[test]
fn links_in_the_manual_are_valid() {
    let directories =
        ["docs", "docs/dev"].into_iter().flat_map(|directory| fs::read_dir(repository_root().join(directory)).unwrap());
    let docs = directories.map(|entry| entry.unwrap().path());
    let top =
        ["README.md", "CONTRIBUTING.md", "CHANGELOG.md", "tests/README.md"].map(|name| repository_root().join(name));
    let mut checked = 0;
    for page in docs.filter(|path| path.extension().is_some_and(|extension| extension == "md")).chain(top) {
        let text = fs::read_to_string(&page).unwrap();
        for target in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if target.starts_with("https://") {
                continue;
            }
            checked += 1;
            assert_link_resolves(&page, target);
        }
    }
    assert!(checked > 100, "{checked}");
}

#[test]
fn the_generated_cluster_protocol_is_up_to_date() {
    let file = fs::read(repository_root().join("proto/nightjar/cluster/v1/cluster.proto")).unwrap();
    let code = fs::read_to_string(repository_root().join("src/cluster/src/rpc/proto.rs")).unwrap();
    let header = format!("// cluster.proto: {:016x}\n", nightjar_base::fnv1a(&file));
    assert!(code.starts_with(&header), "cluster.proto has changed: run `make proto`");
}

#[test]
fn readme_figures_match_the_performance_page() {
    let read = |page| fs::read_to_string(repository_root().join(page)).unwrap();
    let (readme, measurements) = (read("README.md"), read("docs/performance.md"));
    let section = readme.split("\n## ").find(|section| section.starts_with("Figures")).unwrap();
    let cells = section.lines().filter(|line| line.starts_with('|')).flat_map(|row| row.split('|').skip(2));
    let figures = cells.flat_map(|cell| cell.split([',', '('])).map(str::trim);
    let figures: Vec<&str> = figures.filter(|text| text.starts_with(|first: char| first.is_ascii_digit())).collect();
    assert!(figures.len() >= 10, "{figures:?}");
    for figure in figures {
        assert!(measurements.contains(figure), "docs/performance.md does not have {figure}");
    }
}
