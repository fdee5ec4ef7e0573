//! The release workflow and its script. Stand-ins record the commands that would publish something.

use crate::objects::{Objects, run_helm};
use crate::support::copy_directory;
use crate::tools::{find_program, run};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

const PACKAGE_VERSION: &str = env!("CARGO_PKG_VERSION");
const WORKFLOW_VARIABLES: [(&str, &str); 5] = [
    ("IMAGE_REPOSITORY", "registry.example.org/team/nightjar"),
    ("CHART_REPOSITORY", "registry.example.org/team/charts"),
    ("REGISTRY_USERNAME", "team"),
    ("REGISTRY_PASSWORD", "a password"),
    ("GITHUB_REF_NAME", concat!("v", env!("CARGO_PKG_VERSION"))),
];

fn release_step_command(root: &Path, name: &str) -> Command {
    let mut command = Command::new("bash");
    command.arg(root.join(".github/release.sh")).arg(name).envs(WORKFLOW_VARIABLES);
    command
}

#[test]
fn actionlint_accepts_the_workflows() {
    let workflows = fs::read_dir(".github/workflows").unwrap().map(|file| file.unwrap().path());
    run(Command::new(find_program("actionlint")).args(workflows)).unwrap();
}

#[test]
fn the_workflow_uses_the_rust_version_of_the_workspace() {
    let (workflow, rust) =
        (fs::read_to_string(".github/workflows/release.yml").unwrap(), env!("CARGO_PKG_RUST_VERSION"));
    assert!(workflow.contains(&format!("rust:{rust}-")) && workflow.contains(&format!("rustup default {rust}\n")));
    assert!(fs::read_to_string(".github/workflows/ci.yml").unwrap().contains(&format!("rust:{rust}-")));
}

#[test]
fn the_first_job_names_each_missing_or_invalid_setting() {
    let check = || release_step_command(Path::new("."), "check");
    run(&mut check()).unwrap();
    let workflow = fs::read_to_string(".github/workflows/release.yml").unwrap();
    for (name, _) in &WORKFLOW_VARIABLES[..4] {
        assert!(workflow.contains(&format!(".{name} }}}}")), "the workflow does not pass {name}");
        assert!(run(check().env(name, "")).unwrap_err().contains(&format!("{name} is missing")));
    }
    for (name, value, reason) in [
        ("CHART_REPOSITORY", "oci://registry.example.org/charts", "without a scheme"),
        ("IMAGE_REPOSITORY", "registry.example.org/Team/nightjar", "lower case"),
        ("CHART_REPOSITORY", "registry.example.org/team", "would overwrite the image"),
        ("CHART_REPOSITORY", "other.example.org/charts", "same host"),
        ("GITHUB_REF_NAME", "v0.0.1", "Cargo.toml has version"),
    ] {
        let error = run(check().env(name, value)).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

/// A copy of the files that the script reads, with archives and with stand-ins in `bin`.
fn create_checkout(digest: &str) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    for directory in [".github", "deploy/helm"] {
        copy_directory(Path::new(directory), &root.path().join(directory));
    }
    for file in ["Cargo.toml", "CHANGELOG.md", "LICENSE-APACHE", "LICENSE-MIT"] {
        fs::copy(file, root.path().join(file)).unwrap();
    }
    let archives = format!(
        "mkdir -p bin target/package
        for arch in amd64 arm64 amd64-static arm64-static; do
            name=nightjar-{PACKAGE_VERSION}-linux-$arch; mkdir $name; echo $arch >$name/nightjar
            tar -czf target/package/$name.tar.gz $name
        done"
    );
    run(Command::new("sh").args(["-ec", &archives]).current_dir(&root)).unwrap();
    for (program, script) in [
        (
            "docker",
            format!(
                "case $* in build\\ *) cat target/release/nightjar >>log ;; *inspect*) echo '\"{digest}\"' ;; esac"
            ),
        ),
        ("helm", format!("[ $1 = push ] || exec '{}' \"$@\"", find_program("helm").display())),
        ("gh", String::new()),
    ] {
        let path = root.path().join("bin").join(program);
        fs::write(&path, format!("#!/bin/sh\necho {program} \"$@\" >>log\n{script}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    root
}

#[test]
fn the_published_chart_pins_the_published_image() {
    let digest = format!("sha256:{}", "ab".repeat(32));
    let root = create_checkout(&digest);
    let path = format!("{}/bin:{}", root.path().display(), env::var("PATH").unwrap());
    for name in ["image", "chart", "draft"] {
        run(release_step_command(root.path(), name).env("PATH", &path)).unwrap();
    }
    let read = |file: &str| fs::read_to_string(root.path().join(file)).unwrap();
    let (log, image, chart) = (
        read("log"),
        format!("{}:{PACKAGE_VERSION}", WORKFLOW_VARIABLES[0].1),
        format!("nightjar-{PACKAGE_VERSION}.tgz"),
    );
    for expected in [
        format!(
            "--tag {image}-arm64 --build-arg BINARY=target/release/nightjar --build-arg VERSION={PACKAGE_VERSION} .\narm64\n"
        ),
        format!(" {image}-amd64 {image}-arm64\n"),
        format!("VERSION={PACKAGE_VERSION} .\narm64-static\n"),
        format!(" {image}-mosquitto-amd64 {image}-mosquitto-arm64\n"),
        format!("helm push target/package/{chart} oci://{}\n", WORKFLOW_VARIABLES[1].1),
        format!("gh release create v{PACKAGE_VERSION} --draft"),
    ] {
        assert!(log.contains(&expected), "{expected}\nis not in\n{log}");
    }
    assert_eq!(read("target/package/SHA256SUMS").lines().count(), 5);
    assert!(read("target/notes.md").contains("### ") && !read("target/notes.md").contains("\n## "));
    let package = root.path().join("target/package").join(chart);
    let objects = Objects::parse(&run_helm(&["template", "nightjar", package.to_str().unwrap()], "").unwrap());
    assert_eq!(objects.pod_template("StatefulSet")["spec"]["containers"][0]["image"], format!("{image}@{digest}"));
}
