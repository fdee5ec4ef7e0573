//! Checks that the files in `deploy/` agree with each other and with the program.

use crate::engine::run;
use crate::project::{ComposeProject, FIVE_NODES_ENV_LINE, copy_deployment_files};
use crate::support::command::nightjar;
use crate::{list_files, read_source_file, read_yaml, yaml_keys, yaml_strings};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use tempfile::TempDir;
use yaml_rust2::Yaml;

#[test]
fn every_yaml_and_json_file_can_be_read() {
    let mut found = list_files("deploy", &[".yml", ".yaml"]);
    // Helm templates are not YAML until they are rendered.
    found.retain(|path| !path.contains("/templates/"));
    found.push("docker-compose.yml".to_owned());
    assert!(found.len() > 8, "{found:?}");
    found.iter().for_each(|path| assert!(!read_yaml(path).is_badvalue(), "{path}"));
    for path in list_files("deploy", &[".json"]) {
        serde_json::from_str::<serde_json::Value>(&read_source_file(&path))
            .unwrap_or_else(|error| panic!("{path}: {error}"));
    }
}

/// A password file line with a user name and password that are not used elsewhere.
pub(crate) const PASSWORD_FILE_LINE: &str = "client:$7$101$jN5jXf/Vn7UkGqzz$zr1zSrSgH3jUEYxoBHCySLP/mVt91nLUDMPgTgSU/gW4V3mUn3QiCWbgrLgqjQ3GJHj3ZV0RYQVXbZRJsX2lqQ==";

#[test]
fn the_configuration_of_the_image_is_valid() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_str().unwrap();
    let config = read_source_file("deploy/docker/nightjar.toml")
        .replace("/run/secrets", root)
        .replace("/var/lib/nightjar", root);
    fs::write(directory.path().join("nightjar.toml"), config).unwrap();
    fs::write(directory.path().join("nightjar_passwords"), PASSWORD_FILE_LINE).unwrap();
    let mut program = nightjar();
    run(program.args(["check-config", "--config", "nightjar.toml"]).current_dir(root));
}

/// A fresh clone with five nodes, which has every service.
fn five_node_project() -> (TempDir, ComposeProject) {
    let directory = tempfile::tempdir().unwrap();
    let clone = directory.path().join("clone");
    copy_deployment_files(&clone);
    fs::write(clone.join(".env"), FIVE_NODES_ENV_LINE).unwrap();
    (directory, ComposeProject::resolve(&clone))
}

const SCRIPT_SERVICES: [&str; 2] = ["credentials", "secrets"];

#[test]
fn compose_services_are_hardened_and_mount_only_their_own_volumes() {
    let (_directory, project) = five_node_project();
    for name in project.service_names() {
        let (service, is_script) = (project.service_definition(name), SCRIPT_SERVICES.contains(&name));
        assert_eq!(service["restart"].as_str(), Some(if is_script { "no" } else { "unless-stopped" }), "{name}");
        assert_eq!(service["read_only"].as_bool(), Some(true), "{name}");
        assert_eq!(yaml_strings(&service["cap_drop"]), ["ALL"], "{name}");
        assert_eq!(service["cap_add"].is_badvalue(), name != "secrets", "{name}");
        assert_eq!(service["network_mode"].as_str() == Some("none"), is_script, "{name}");
        // Nodes use the health check of the image.
        assert_eq!(service["healthcheck"].is_badvalue(), project.node_names().contains(&name), "{name}");
        for mount in project.mounts(name) {
            let source = &mount.source;
            if source.starts_with('/') {
                // Docker would create a missing path in the clone, with root as its owner.
                assert!(Path::new(source).exists(), "{name}: {source}");
                assert!(mount.is_selinux_relabelled, "{name}: {source}");
                assert!(mount.is_read_only || name == "secrets", "{name}: {source}");
            } else if !is_script && *source != format!("{name}-data") {
                assert!(*source == format!("{name}-secrets") && mount.is_read_only, "{name}: {source}");
                let condition = service["depends_on"]["secrets"]["condition"].as_str();
                assert_eq!(condition, Some("service_completed_successfully"), "{name}");
                let mut filled = project.mounts("secrets").into_iter();
                assert!(
                    filled.any(|mount| mount.source == *source && mount.target == format!("/secrets/{name}")),
                    "{source}"
                );
            }
        }
    }
    assert_eq!(project.service_definition("credentials")["logging"]["driver"].as_str(), Some("none"));
}

#[test]
fn one_service_builds_the_image_and_none_pulls_it() {
    let compose = read_yaml("docker-compose.yml");
    // Compose 1 omits pull_policy from its output.
    for shared in [&compose["x-image"], &read_yaml("deploy/compose/five-nodes.yml")["x-node"]] {
        assert_eq!(shared["pull_policy"].as_str(), Some("${NIGHTJAR_PULL_POLICY:-never}"));
    }
    let (_directory, project) = five_node_project();
    let builds = |name: &&str| !project.service_definition(name)["build"].is_badvalue();
    assert_eq!(project.service_names().into_iter().filter(builds).collect::<Vec<_>>(), ["secrets"]);
    let dockerfile = read_source_file("deploy/docker/Dockerfile");
    for argument in yaml_keys(&project.service_definition("secrets")["build"]["args"]) {
        assert!(dockerfile.contains(&format!("ARG {argument}=")), "{argument}");
    }
}

/// `five-nodes.yml` has to repeat the settings of a node.
#[test]
fn all_compose_nodes_have_the_same_settings() {
    let (_directory, project) = five_node_project();
    let common = |node: &str| {
        let mut settings = project.service_definition(node).as_hash().unwrap().clone();
        settings.retain(|key, _| !["environment", "ports", "volumes"].contains(&key.as_str().unwrap()));
        let environment = project.service_definition(node)["environment"].as_hash().unwrap().iter();
        let shared = environment.filter(|(name, _)| !name.as_str().unwrap().ends_with("NODES"));
        let shared: Vec<_> = shared.filter(|(_, value)| value.as_str() != Some(node)).collect();
        let targets: BTreeSet<_> = project.mounts(node).into_iter().map(|mount| mount.target).collect();
        (Yaml::Hash(settings), shared, targets)
    };
    assert_eq!(project.node_names().len(), 5);
    project.node_names().into_iter().for_each(|node| assert_eq!(common(node), common("node1"), "{node}"));
}

#[test]
fn only_haproxy_publishes_a_port_beyond_the_host() {
    let (_directory, project) = five_node_project();
    let (mut seen, mut public) = (BTreeSet::new(), Vec::new());
    for name in project.service_names() {
        for (address, number) in project.published_ports(name) {
            assert!(seen.insert(number.clone()), "{number} is published twice");
            if address != "127.0.0.1" {
                public.push((name, number));
            }
        }
    }
    assert!(seen.len() > 8, "{seen:?}");
    assert_eq!(public, [("haproxy", "1883".to_owned())]);
}

#[test]
fn prometheus_has_a_target_for_each_node() {
    let (_directory, project) = five_node_project();
    let (prometheus, more) =
        (read_yaml("deploy/prometheus/prometheus.yml"), read_yaml("deploy/compose/five-nodes.targets.yml"));
    let targets = |job: usize| yaml_strings(&prometheus["scrape_configs"][job]["static_configs"][0]["targets"]);
    let expected: Vec<_> = project.node_names().iter().map(|node| format!("{node}:9883")).collect();
    assert_eq!([targets(0), yaml_strings(&more[0]["targets"])].concat(), expected);
    assert_eq!(targets(1), ["haproxy:8404"]);
    assert_eq!(yaml_strings(&prometheus["scrape_configs"][0]["file_sd_configs"][0]["files"]), ["*.targets.yml"]);
    assert!(project.mounts("prometheus").iter().any(|mount| mount.target == "/etc/prometheus/five-nodes.targets.yml"));
}

/// Nodes trust PROXY headers from the network that they share with HAProxy, and HAProxy reaches them only there.
#[test]
fn compose_networks_connect_the_right_services() {
    let (_directory, project) = five_node_project();
    assert_eq!(project.front_subnet(), "172.16.83.0/24");
    let in_front = project.service_names().into_iter().filter(|name| project.networks(name).contains(&"front"));
    assert_eq!(in_front.collect::<Vec<_>>(), [vec!["haproxy"], project.node_names()].concat());
    let shared = |a: &str, b: &str| -> Vec<&str> {
        project.networks(a).into_iter().filter(|network| project.networks(b).contains(network)).collect()
    };
    assert_eq!(shared("haproxy", "node1"), ["front"]);
    for (a, b) in
        [("node1", "mosquitto"), ("node1", "prometheus"), ("haproxy", "prometheus"), ("prometheus", "grafana")]
    {
        assert!(!shared(a, b).is_empty(), "{a} cannot reach {b}");
    }
}
