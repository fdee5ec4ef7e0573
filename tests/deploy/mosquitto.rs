//! The image that replaces `eclipse-mosquitto`, in the Compose project of the directory `mosquitto`.

use crate::compose::are_docker_tests_enabled;
use crate::engine::{DockerEngine, run};
use crate::support::broker::program;
use crate::support::{copy_directory, secs, wait_until};
use crate::{image, pages, read_source_file, source_path};
use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::PathBuf;
use std::process::Command;

const PAGE: &str = "docs/migrating-from-mosquitto.md";
const DOCKERFILE: &str = "deploy/docker/mosquitto.Dockerfile";
const DEBIAN_IMAGE: &str = "nightjar-test/debian-mosquitto:1";
const MOSQUITTO_IMAGE: &str = "nightjar-test/mosquitto:1";
/// The tag that the manual's command sets.
const NIGHTJAR_IMAGE: &str = "nightjar:mosquitto";
const SERVICES: [&str; 7] =
    ["default-command", "passwords-at-start", "read-only", "other-user", "without-exec", "no-listener", "derived"];

fn block_text(page: &str, beginning: &str) -> String {
    pages::code_blocks(page).into_iter().find(|block| block.has_prefix(beginning)).expect(beginning).text
}

#[test]
fn the_readme_and_the_manual_use_the_image_that_they_build() {
    for beginning in ["sh docker build", "diff "] {
        assert_eq!(block_text("README.md", beginning), block_text(PAGE, beginning));
    }
    assert_eq!(block_text(PAGE, "sh docker build"), format!("docker build -f {DOCKERFILE} -t {NIGHTJAR_IMAGE} .\n"));
    assert!(block_text(PAGE, "diff ").contains(&format!("+    image: {NIGHTJAR_IMAGE}\n")));
    assert!(read_source_file(DOCKERFILE).contains(&format!("rust:{}-", env!("CARGO_PKG_RUST_VERSION"))));
}

struct Project {
    engine: DockerEngine,
    directory: PathBuf,
}

impl Project {
    /// Copies the project, and builds the images of both brokers.
    fn prepare() -> Self {
        let engine = DockerEngine::start();
        let (directory, clone) = (engine.directory().join("project"), engine.directory().join("clone"));
        copy_directory(&source_path("tests/deploy/mosquitto"), &directory);
        for name in ["data", "log"] {
            fs::create_dir(directory.join(name)).unwrap();
            chown(directory.join(name), Some(1000), Some(1000)).unwrap();
        }
        engine.build_debian_image(DEBIAN_IMAGE, "mosquitto,mosquitto-clients,netcat-openbsd", None, |_| ());
        let arguments = ["build", "-t", MOSQUITTO_IMAGE, "--build-arg", &format!("DEBIAN_IMAGE={DEBIAN_IMAGE}")];
        run(engine.docker_command().args(arguments).arg(directory.join("base")));

        fs::create_dir(&clone).unwrap();
        image::copy_dockerfile_inputs(&clone);
        fs::copy(DOCKERFILE, clone.join(DOCKERFILE)).unwrap();
        run(Command::new("install").args(["-D", &program()]).arg(clone.join("target/release/nightjar")));
        let build = format!(
            "{} --build-arg BUILD_IMAGE={DEBIAN_IMAGE} --build-arg MOSQUITTO_IMAGE={MOSQUITTO_IMAGE} \
             --build-arg BINARY=target/release/nightjar",
            block_text(PAGE, "sh docker build").trim_end()
        );
        run(engine.program_command("sh").args(["-c", &build]).current_dir(clone));
        Self { engine, directory }
    }

    fn compose(&self, image: &str) -> Command {
        let mut command = self.engine.compose_command();
        command.current_dir(&self.directory).env("BROKER_IMAGE", image);
        command
    }

    /// Replaces all containers, and waits for their health checks.
    fn up(&self, image: &str) {
        run(self.compose(image).args(["up", "--detach", "--build"]));
        for service in SERVICES {
            let container = run(self.compose(image).args(["ps", "--quiet", service]));
            wait_until(&format!("{service} is healthy with {image}"), secs(90), || {
                let format = "{{.State.Status}} {{.State.Health.Status}}";
                let state = run(self.engine.docker_command().args(["inspect", "--format", format, &container]));
                assert!(state.starts_with("running"), "{service}: {state}\n{}", self.log(service));
                state == "running healthy"
            });
        }
    }

    #[track_caller]
    fn exec(&self, service: &str, script: &str) -> String {
        run(self.compose(NIGHTJAR_IMAGE).args(["exec", "-T", service, "sh", "-ec", script]))
    }

    fn log(&self, service: &str) -> String {
        run(self.compose(NIGHTJAR_IMAGE).args(["logs", "--no-color", service]))
    }

    /// Reads what the previous phase has left, and leaves a queued and a retained message for the next one.
    fn exchange_messages(&self, service: &str, phase: usize) {
        let reader = "mosquitto_sub -i reader -c -q 1 -t queue -t state -v";
        if let Some(previous) = phase.checked_sub(1) {
            let received = self.exec(service, &format!("{reader} -C 2 -W 15 | sort"));
            assert_eq!(received, format!("queue {previous}\nstate {previous}"), "{service}");
        } else {
            self.exec(service, &format!("{reader} -E"));
        }
        self.exec(service, &format!("mosquitto_pub -r -t state -m {phase}; mosquitto_pub -q 2 -t queue -m {phase}"));
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        let _ = self.compose(NIGHTJAR_IMAGE).args(["down", "--volumes", "--timeout", "1"]).output();
    }
}

fn nightjar_works_in_each_container(project: &Project) {
    for service in SERVICES {
        project.exec(service, "nightjar health; nightjar ctl status");
    }
    assert!(project.log("default-command").contains("this is Nightjar"));
    assert!(project.log("no-listener").contains("add the lines `listener 1883`"));
    assert!(fs::read_to_string(project.directory.join("log/mosquitto.log")).unwrap().contains("this is Nightjar"));
    assert_eq!(project.directory.join("data/nightjar").metadata().unwrap().uid(), 1000);
    assert_eq!(project.exec("default-command", "stat -c %u /mosquitto/data/nightjar/lock"), "1883");
}

#[test]
fn compose_projects_work_with_both_images_in_turn() {
    if !are_docker_tests_enabled() {
        return;
    }
    let project = Project::prepare();
    for (phase, image) in [MOSQUITTO_IMAGE, NIGHTJAR_IMAGE, MOSQUITTO_IMAGE, NIGHTJAR_IMAGE].into_iter().enumerate() {
        if phase == 3 {
            // Nightjar was killed there before mosquitto ran, so the operator has to choose. See the manual.
            project.exec("without-exec", "mv /mosquitto/data/nightjar /mosquitto/data/nightjar.unused");
        }
        project.up(image);
        if image == NIGHTJAR_IMAGE {
            nightjar_works_in_each_container(&project);
        }
        for service in ["default-command", "other-user", "without-exec"] {
            project.exchange_messages(service, phase);
        }
        let marker = format!("saved-in-phase-{phase}");
        project.exec("without-exec", &format!("mosquitto_pub -q 1 -r -t marker -m {marker}"));
        let has_saved = format!("grep -c {marker} /mosquitto/data/mosquitto.db || true");
        wait_until("the broker saves", secs(60), || project.exec("without-exec", &has_saved) != "0");
    }
}
