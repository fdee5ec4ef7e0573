//! The Dockerfile: its inputs, its dependency layer and, with an engine, its targets.

use crate::deployment::{ComposeDeployment, NIGHTJAR_IMAGE, RUNTIME_BASE_IMAGE, TOOLS_IMAGE};
use crate::engine::{DockerEngine, run};
use crate::{list_files, read_source_file, source_path};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Replaces the `rust` image, because a registry may be unreachable.
pub(crate) const BUILD_IMAGE: &str = "nightjar-test/build:1";
const PREBUILT_IMAGE: &str = "nightjar-test/prebuilt:1";

/// The paths that the Dockerfile copies from the repository.
pub(crate) fn dockerfile_inputs() -> Vec<String> {
    let dockerfile = read_source_file("deploy/docker/Dockerfile");
    let copies = dockerfile
        .lines()
        .filter_map(|line| line.strip_prefix("COPY "))
        .filter(|arguments| !arguments.starts_with("--from"));
    let sources = copies.flat_map(|copy| copy.rsplit(' ').skip(1));
    sources.filter(|source| !source.starts_with("${BINARY")).map(str::to_owned).collect()
}

pub(crate) fn copy_dockerfile_inputs(target: &Path) {
    let mut inputs = dockerfile_inputs();
    inputs.sort();
    inputs.dedup();
    run(Command::new("cp").args(["-R", "--parents"]).args(inputs).arg(".dockerignore").arg(target));
}

#[test]
fn the_inputs_of_the_image_exist_and_are_not_ignored() {
    let (dockerfile, ignore) = (read_source_file("deploy/docker/Dockerfile"), read_source_file(".dockerignore"));
    let allowed: Vec<&str> = ignore.lines().filter_map(|line| line.strip_prefix('!')).collect();
    assert!(ignore.lines().any(|line| line == "*") && allowed.contains(&"target/release/nightjar"));
    assert!(dockerfile_inputs().len() >= 6);
    for input in dockerfile_inputs() {
        assert!(source_path(&input).exists(), "{input} does not exist");
        let matches = |rule: &&str| rule.strip_suffix('*').map_or(**rule == input, |start| input.starts_with(start));
        assert!(allowed.iter().any(matches), ".dockerignore excludes {input}");
    }
    // The classic builder runs all stages before the requested one.
    let position_of = |text: &str| dockerfile.find(text).unwrap_or_else(|| panic!("the Dockerfile has no {text}"));
    assert!(position_of(" AS prebuilt") < position_of("FROM ${BUILD_IMAGE}"), "`prebuilt` would compile");
    for part in ["USER 1883:1883", "VOLUME /var/lib/nightjar", "STOPSIGNAL", "HEALTHCHECK", "--locked"] {
        position_of(part);
    }
    position_of(&format!("rust:{}-", env!("CARGO_PKG_RUST_VERSION")));
}

#[test]
fn the_skeleton_has_the_same_dependencies_and_ignores_source_edits() {
    let directory = tempfile::tempdir().unwrap();
    let source = directory.path().join("source");
    fs::create_dir(&source).unwrap();
    copy_dockerfile_inputs(&source);
    let skeleton = |name: &str| -> BTreeMap<String, String> {
        let target = directory.path().join(name);
        run(Command::new("sh").arg(source_path("deploy/docker/skeleton.sh")).arg(&source).arg(&target));
        let target = target.to_str().unwrap();
        list_files(target, &[""]).iter().map(|path| (path.replace(target, ""), read_source_file(path))).collect()
    };
    let before = skeleton("before");
    for file in ["src/main.rs", "src/base/src/lib.rs", "src/base/src/new_module.rs"] {
        fs::write(source.join(file), "// edited\n").unwrap();
    }
    assert!(skeleton("after") == before);

    let dependencies = |workspace: &Path| {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["tree", "--frozen", "--edges", "normal,build", "--format", "{p} {f}"]).current_dir(workspace);
        run(&mut cargo).replace(fs::canonicalize(workspace).unwrap().to_str().unwrap(), "")
    };
    assert_eq!(dependencies(&directory.path().join("before")), dependencies(&source));
    assert!(!read_source_file("Cargo.toml").contains("[patch."), "the skeleton would empty a patched dependency");
}

/// Adds this machine's Rust toolchain and the crates of Cargo.lock to an image that has a C compiler.
pub(crate) fn create_build_image(engine: &DockerEngine) {
    let context = engine.directory().join("build-image");
    fs::create_dir_all(context.join("cargo")).unwrap();
    let copy = r#"cd "$(rustc --print sysroot)" &&
        cp -R --parents bin/cargo bin/rustc lib/*.so* "lib/rustlib/$(rustc --print host-tuple)" "$0""#;
    run(Command::new("sh").args(["-c", copy]).arg(&context));
    run(Command::new(env!("CARGO")).args(["vendor", "--locked"]).arg(context.join("vendor")));
    let config = "source.crates-io.replace-with = 'vendor'\nsource.vendor.directory = '/rust/vendor'\n";
    fs::write(context.join("cargo/config.toml"), config).unwrap();
    let dockerfile =
        format!("FROM {TOOLS_IMAGE}\nCOPY . /rust\nENV CARGO_HOME=/rust/cargo PATH=/rust/bin:/usr/bin:/bin\n");
    fs::write(context.join("Dockerfile"), dockerfile).unwrap();
    run(engine.docker_command().args(["build", "-t", BUILD_IMAGE]).arg(&context));
    fs::remove_dir_all(context).unwrap();
}

/// The options of `docker build` that match the test's Compose build.
pub(crate) fn docker_build_options() -> String {
    format!(
        "--build-arg BUILD_IMAGE={BUILD_IMAGE} --build-arg RUN_IMAGE={RUNTIME_BASE_IMAGE} --build-arg NIGHTJAR_PROFILE=quick"
    )
}

/// Edits a source file, and checks that the image build recompiles no dependency. The edit is a compile error, which
/// ends the build early, and cargo must notice it despite its old timestamp.
pub(crate) fn an_edit_rebuilds_no_dependency(deployment: &ComposeDeployment) {
    let file = "src/base/src/lib.rs";
    run(&mut deployment
        .shell_command(&format!("echo 'compile_error!(\"edited\");' >>{file} && touch -d 2001-01-01 {file}")));
    let output = deployment.shell_command("docker compose build 2>&1").output().unwrap();
    run(&mut deployment.shell_command(&format!("sed -i '$d' {file}")));
    // The classic builder colours each write to standard error, which can split a line anywhere.
    let log = String::from_utf8_lossy(&output.stdout).replace("\x1b[91m", "").replace("\x1b[0m", "");
    assert!(!output.status.success() && log.contains("error: edited"), "{log}");
    assert!(log.lines().all(|line| !line.contains("Compiling ") || line.contains("Compiling nightjar")), "{log}");
}

pub(crate) fn prebuilt_works_with_both_builders(deployment: &ComposeDeployment) {
    let build = |buildkit: u8, options: &str| {
        let target = format!(
            "-f deploy/docker/Dockerfile -t {PREBUILT_IMAGE} --target prebuilt --build-arg RUN_IMAGE={RUNTIME_BASE_IMAGE}"
        );
        deployment
            .shell_command(&format!("DOCKER_BUILDKIT={buildkit} docker build {target} {options} . 2>&1"))
            .output()
            .unwrap()
    };
    let version = |image: &str| run(deployment.engine.docker_command().args(["run", "--rm", image, "version"]));
    assert!(version(NIGHTJAR_IMAGE).contains(env!("CARGO_PKG_VERSION")));
    for buildkit in [0, 1] {
        for (profile, options) in [("release", ""), ("dist", "--build-arg BINARY=target/dist/nightjar")] {
            run(&mut deployment.shell_command(&format!("mkdir -p target/{profile}")));
            let missing = build(buildkit, options);
            // The classic builder cannot tell a missing binary from a default build, so the error appears only when the
            // image runs.
            let missing = if (buildkit, profile) == (0, "release") {
                deployment.shell_command(&format!("docker run --rm {PREBUILT_IMAGE} 2>&1")).output().unwrap()
            } else {
                missing
            };
            let log = String::from_utf8_lossy(&missing.stdout);
            assert!(
                !missing.status.success() && log.contains(&format!("target/{profile}/nightjar is not in")),
                "{log}"
            );

            // Downloaded build artifacts are not executable.
            let program = env!("CARGO_BIN_EXE_nightjar");
            run(&mut deployment.shell_command(&format!("install -D -m 644 {program} target/{profile}/nightjar")));
            let built = build(buildkit, options);
            assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stdout));
            assert_eq!(version(PREBUILT_IMAGE), run(Command::new(program).arg("version")));
            run(&mut deployment.shell_command("rm -r target"));
        }
    }
}
