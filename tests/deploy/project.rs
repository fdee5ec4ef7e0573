//! A copy of the Compose deployment, as Compose itself resolves it.

use crate::engine::{run, succeeds};
use crate::support::missing;
use crate::{source_path, yaml_keys, yaml_strings};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;
use yaml_rust2::{Yaml, YamlLoader};

/// The line for `.env` that adds two nodes.
pub(crate) const FIVE_NODES_ENV_LINE: &str = "COMPOSE_FILE=docker-compose.yml:deploy/compose/five-nodes.yml";

/// Copies the deployment files into `clone`. Like `git pull`, it replaces files instead of overwriting them.
pub(crate) fn copy_deployment_files(clone: &Path) {
    fs::create_dir_all(clone).unwrap();
    let archive = clone.with_extension("tar");
    // Exclude local files, because the developer may run a deployment from the source tree.
    let local = ["--exclude=deploy/compose/secrets", "--exclude=*.local.*"];
    run(Command::new("tar")
        .args(local)
        .arg("-cf")
        .arg(&archive)
        .arg(source_path("docker-compose.yml"))
        .arg(source_path("deploy")));
    run(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(clone));
}

/// The output of `docker compose config` for all profiles, parsed and as text. This command needs no engine.
pub(crate) struct ComposeProject(pub(crate) Yaml, pub(crate) String);

pub(crate) struct Mount {
    /// An absolute path, or the name of a volume.
    pub(crate) source: String,
    pub(crate) target: String,
    pub(crate) is_read_only: bool,
    /// Whether SELinux lets several containers use the source.
    pub(crate) is_selinux_relabelled: bool,
}

impl ComposeProject {
    #[track_caller]
    pub(crate) fn resolve(clone: &Path) -> Self {
        let compose = |words: &[&str]| {
            let mut command = Command::new(words[0]);
            command.args(&words[1..]).current_dir(clone).env_clear();
            command.envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "HOME"));
            command
        };
        // Compose 1 is slow to start, so each test looks for it only once.
        static COMPOSE_PROGRAM: OnceLock<Option<&[&str]>> = OnceLock::new();
        let programs = [&["docker", "compose"][..], &["docker-compose"]];
        let program = COMPOSE_PROGRAM
            .get_or_init(|| programs.into_iter().find(|words| succeeds(compose(words).args(["version", "--short"]))));
        let mut config = compose(program.unwrap_or_else(|| missing("docker-compose")));
        let text = run(config.args(["--profile", "watch", "--profile", "credentials", "config"]));
        Self(YamlLoader::load_from_str(&text).unwrap().remove(0), text)
    }

    pub(crate) fn service_names(&self) -> Vec<&str> {
        yaml_keys(&self.0["services"])
    }

    pub(crate) fn node_names(&self) -> Vec<&str> {
        self.service_names().into_iter().filter(|name| name.starts_with("node")).collect()
    }

    pub(crate) fn service_definition(&self, name: &str) -> &Yaml {
        &self.0["services"][name]
    }

    /// The volumes, bind mounts and `secrets` of a service.
    pub(crate) fn mounts(&self, name: &str) -> Vec<Mount> {
        let list = |key: &str| self.service_definition(name)[key].as_vec().into_iter().flatten();
        let text = |value: &Yaml| value.as_str().unwrap().to_owned();
        // Compose 1 prints the short syntax, and later versions print the long one.
        let volume = |volume: &Yaml| match volume.as_str().map(|short| short.split(':').collect::<Vec<_>>()) {
            Some(parts) => Mount {
                source: parts[0].into(),
                target: parts[1].into(),
                is_read_only: parts[2].starts_with("ro"),
                is_selinux_relabelled: parts[2].ends_with(",z"),
            },
            None => Mount {
                source: text(&volume["source"]),
                target: text(&volume["target"]),
                is_read_only: volume["read_only"].as_bool() == Some(true),
                is_selinux_relabelled: volume["bind"]["selinux"].as_str() == Some("z"),
            },
        };
        let secret = |secret: &Yaml| {
            let name = text(&secret["source"]);
            let source = text(&self.0["secrets"][&*name]["file"]);
            Mount { source, target: format!("/run/secrets/{name}"), is_read_only: true, is_selinux_relabelled: false }
        };
        list("volumes").map(volume).chain(list("secrets").map(secret)).collect()
    }

    /// The published ports of a service, each with its host address, which is empty for all addresses.
    pub(crate) fn published_ports(&self, name: &str) -> Vec<(String, String)> {
        let port = |port: &Yaml| {
            if let Some(short) = port.as_str() {
                let outside = short.rsplit_once(':').unwrap().0;
                let (address, number) = outside.rsplit_once(':').unwrap_or(("", outside));
                return (address.to_owned(), number.to_owned());
            }
            let number = port["published"].as_i64().map(|number| number.to_string());
            let number = number.unwrap_or_else(|| port["published"].as_str().unwrap_or_default().to_owned());
            (port["host_ip"].as_str().unwrap_or_default().to_owned(), number)
        };
        self.service_definition(name)["ports"].as_vec().into_iter().flatten().map(port).collect()
    }

    pub(crate) fn front_subnet(&self) -> &str {
        self.0["networks"]["front"]["ipam"]["config"][0]["subnet"].as_str().unwrap()
    }

    pub(crate) fn networks(&self, name: &str) -> Vec<&str> {
        let networks = &self.service_definition(name)["networks"];
        [yaml_keys(networks), yaml_strings(networks)].concat()
    }
}
