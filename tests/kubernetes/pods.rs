//! Runs the rendered pods as processes. These tests take the place of Helm and the StatefulSet controller, so that
//! `make test-extended` needs no control plane.

use crate::chart::{CHART_VALUE_SETS, VALUES_WITHOUT_USER_IDS};
use crate::clients::Load;
use crate::kubelet::{Kubelet, poll_until_some};
use crate::manual::{BACKUP_EXAMPLE, MOVE_DATA_EXAMPLE, RESTORE_EXAMPLE, find_example};
use crate::objects::{Objects, RELEASED_OBJECTS_PATH, list_items, object_name};
use crate::pages;
use crate::support::secrets::password_line;
use crate::support::secs;
use serde_json::{Value, json};
use std::thread;

struct Installation {
    kubelet: Kubelet,
    objects: Objects,
}

fn pod_name(ordinal: usize) -> String {
    format!("nightjar-{ordinal}")
}

/// Renders the chart with short delays, and with further lines in `config`.
fn render_chart(replicas: usize, config: &str) -> Objects {
    let cluster = if replicas > 1 { "[cluster]\ndrain_delay = '1s'\nreplace_after = '5s'\n" } else { "" };
    Objects::render_chart(&json!({"replicas": replicas, "config": format!("{cluster}{config}")}).to_string())
}

impl Installation {
    /// Creates the Secrets of all tests, and no pods.
    fn empty() -> Self {
        let kubelet = Kubelet::new();
        kubelet.shell.run(&format!(
            "mkdir -p Secret/{{nightjar,broker-tls,from-cert-manager}}; cd Secret
            printf %s '{}' >nightjar/passwords
            echo 'an admin token for the tests' >nightjar/admin-token
            head -c 33 /dev/urandom | base64 >nightjar/cluster-secret
            nightjar cert dev nightjar-cluster --node=nightjar-{{0..2}}.nightjar-nodes
            rm nightjar-cluster/cluster-ca.key
            for secret in broker-tls from-cert-manager; do
                cp nightjar-cluster/cluster-ca.pem $secret/ca.crt
                cp nightjar-cluster/nightjar-0.nightjar-nodes.pem $secret/tls.crt
                cp nightjar-cluster/nightjar-0.nightjar-nodes.key $secret/tls.key
            done
            chmod 440 */*; cp -R nightjar other",
            password_line("ann", "secret")
        ));
        Self { kubelet, objects: Objects::default() }
    }

    fn install_objects(objects: Objects) -> Self {
        let mut installation = Self::empty();
        installation.apply_objects(objects);
        installation.wait_until_ready();
        installation
    }

    fn replicas(&self) -> usize {
        let set = self.objects.all_of_kind("StatefulSet").next();
        set.map_or(0, |set| serde_json::from_value(set["spec"]["replicas"].clone()).unwrap())
    }

    fn pod_spec(&self) -> &Value {
        &self.objects.pod_template("StatefulSet")["spec"]
    }

    /// Runs the chart's hook, updates the ConfigMap, and adds or deletes pods. Restarts no pod.
    fn apply_objects(&mut self, objects: Objects) {
        if self.replicas() > 0 && objects.all_of_kind("Job").next().is_some() {
            self.run_chart_hook(&objects).unwrap();
        }
        let before = self.replicas();
        self.objects = objects;
        self.kubelet.write_projected_volume(self.objects.get("ConfigMap"));
        (before..self.replicas()).for_each(|ordinal| self.start(ordinal));
        self.kubelet.stop_all(&(self.replicas()..before).map(pod_name).collect::<Vec<_>>(), "TERM");
    }

    /// Stops all pods together, and starts those of `objects` on the same volumes.
    fn recreate_pods(&mut self, objects: Objects) {
        self.apply_objects(render_chart(0, ""));
        assert!(self.kubelet.pods.is_empty());
        self.apply_objects(objects);
        self.wait_until_ready();
    }

    /// Runs an example of the manual that needs no API server.
    fn run_example(&self, beginning: &str) -> Result<String, String> {
        let job = self.kubelet.shell.start(&find_example(beginning).text.replace("kubectl exec", "kubectl-exec"));
        if job.wait() == 0 { Ok(job.output()) } else { Err(job.output()) }
    }

    fn run_chart_hook(&mut self, objects: &Objects) -> Result<String, String> {
        self.kubelet.start("hook", &objects.pod_template("Job")["spec"], "none");
        self.kubelet.wait_for_exit("hook")
    }

    fn start(&mut self, ordinal: usize) {
        let spec = self.pod_spec().clone();
        self.kubelet.start(&pod_name(ordinal), &spec, &pod_name(ordinal));
    }

    fn restart_pod(&mut self, ordinal: usize) {
        self.kubelet.stop(&pod_name(ordinal), "TERM");
        self.start(ordinal);
    }

    fn restart_one_at_a_time(&mut self) {
        for ordinal in (0..self.replicas()).rev() {
            self.restart_pod(ordinal);
            self.wait_until_ready();
        }
    }

    fn delete_volume(&mut self, ordinal: usize) {
        self.kubelet.stop(&pod_name(ordinal), "KILL");
        self.kubelet.shell.run(&format!("rm -r claims/{}", pod_name(ordinal)));
    }

    fn is_ready(&self, ordinal: usize) -> bool {
        self.kubelet.probe_succeeds(&pod_name(ordinal), self.pod_spec(), "readinessProbe")
    }

    fn wait_for_probe(&self, ordinal: usize, probe: &str) {
        let pod = pod_name(ordinal);
        poll_until_some(&format!("{probe} of {pod}"), || {
            assert_eq!(self.kubelet.pods[&pod].result(), None, "{pod} has exited");
            self.kubelet.probe_succeeds(&pod, self.pod_spec(), probe).then_some(())
        });
    }

    fn wait_until_ready(&self) {
        (0..self.replicas()).for_each(|ordinal| self.wait_for_probe(ordinal, "readinessProbe"));
    }

    fn start_load(&self) -> Load {
        Load::start(&self.kubelet.shell, self.replicas())
    }

    #[track_caller]
    fn assert_member_count(&self, count: usize) {
        assert_eq!(
            self.kubelet.cluster_members().into_keys().collect::<Vec<_>>(),
            (0..count).map(pod_name).collect::<Vec<_>>()
        );
    }
}

#[test]
fn check_config_accepts_every_rendered_configuration() {
    let mut kubelet = Installation::empty().kubelet;
    for values in CHART_VALUE_SETS {
        let objects = Objects::render_chart(values);
        objects.all_of_kind("ConfigMap").for_each(|map| kubelet.write_projected_volume(map));
        let mut spec = objects.pod_template("StatefulSet")["spec"].clone();
        spec["containers"][0]["args"] = json!(["check-config"]);
        kubelet.start("nightjar-0", &spec, "empty");
        kubelet.wait_for_exit("nightjar-0").unwrap_or_else(|errors| panic!("{values}\n{errors}"));
    }
}

/// Each pod gets exactly the keys that the example Secrets list.
#[test]
fn the_example_secrets_are_sufficient_for_the_plain_manifests() {
    let (mut kubelet, objects) = (Installation::empty().kubelet, Objects::from_plain_manifests());
    kubelet.shell.run("mv Secret all");
    for file in ["secret", "secret-cluster"] {
        let secret = Objects::read(&format!("deploy/kubernetes/{file}.example.yaml")).0.remove(0);
        let (name, keys) = (object_name(&secret), secret["stringData"].as_object().unwrap().keys());
        let files: Vec<_> = keys.map(|key| format!("all/{name}/{key}")).collect();
        kubelet.shell.run(&format!("mkdir -p Secret/{name}; cp {} Secret/{name}", files.join(" ")));
    }
    kubelet.write_projected_volume(objects.get("ConfigMap"));
    let mut spec = objects.pod_template("StatefulSet")["spec"].clone();
    spec["containers"][0]["args"] = json!(["check-config"]);
    for pod in (0..3).map(pod_name) {
        kubelet.start(&pod, &spec, "empty");
        kubelet.wait_for_exit(&pod).unwrap();
    }
}

#[test]
fn a_pod_without_the_cluster_secret_exits_and_names_the_key() {
    let mut installation = Installation::empty();
    installation.kubelet.shell.run("rm Secret/nightjar/cluster-secret");
    installation.apply_objects(render_chart(3, ""));
    let error = installation.kubelet.wait_for_exit("nightjar-0").unwrap_err();
    assert!(error.contains("/run/secrets/nightjar/cluster-secret"), "{error}");
}

#[test]
fn the_cluster_returns_with_its_data_after_all_pods_are_killed() {
    let mut installation = Installation::install_objects(render_chart(3, ""));
    let load = installation.start_load();
    (0..3).for_each(|ordinal| installation.kubelet.stop(&pod_name(ordinal), "KILL"));
    // A single node must pass the startup probe, or Kubernetes would restart it while it waits for the others.
    installation.start(2);
    installation.wait_for_probe(2, "startupProbe");
    assert!(!installation.is_ready(2));
    (0..2).for_each(|ordinal| installation.start(ordinal));
    installation.wait_until_ready();
    load.finish(&installation.kubelet.shell);
}

#[test]
fn a_rolling_update_from_the_released_manifests_loses_no_message() {
    let mut installation = Installation::empty();
    installation.kubelet.shell.run("rm Secret/nightjar/cluster-secret");
    installation.apply_objects(Objects::read(RELEASED_OBJECTS_PATH));
    installation.wait_until_ready();
    let (load, members) = (installation.start_load(), installation.kubelet.cluster_members());
    installation.apply_objects(Objects::from_plain_manifests());
    installation.restart_one_at_a_time();
    assert_eq!(installation.kubelet.cluster_members(), members);
    load.finish(&installation.kubelet.shell);
}

#[test]
fn certificates_can_be_replaced_by_the_shared_secret() {
    let mut installation = Installation::install_objects(Objects::from_plain_manifests());
    let load = installation.start_load();
    installation.apply_objects(render_chart(3, ""));
    installation.restart_one_at_a_time();
    load.finish(&installation.kubelet.shell);
}

#[test]
fn a_changed_setting_takes_effect_without_a_restart() {
    let mut installation = Installation::install_objects(render_chart(3, ""));
    installation.apply_objects(render_chart(3, "[session]\nqueue_messages = 777"));
    (0..3).for_each(|ordinal| installation.kubelet.wait_for_queue_limit(&pod_name(ordinal), 777));
}

#[test]
fn removing_all_settings_restores_the_defaults() {
    let mut installation = Installation::install_objects(render_chart(1, "[session]\nqueue_messages = 777"));
    installation.apply_objects(render_chart(1, ""));
    installation.kubelet.wait_for_queue_limit("nightjar-0", 1_000_000);
}

#[test]
fn a_lost_volume_is_replaced_automatically() {
    let mut installation = Installation::install_objects(render_chart(3, ""));
    let (load, before) = (installation.start_load(), installation.kubelet.cluster_members());
    installation.delete_volume(1);
    installation.start(1);
    installation.wait_until_ready();
    poll_until_some("the old node is removed", || {
        (installation.kubelet.cluster_members()[&pod_name(1)] != before[&pod_name(1)]).then_some(())
    });
    installation.assert_member_count(3);
    load.finish(&installation.kubelet.shell);
}

#[test]
fn two_lost_volumes_are_not_replaced_and_do_not_block_upgrades() {
    let mut installation = Installation::install_objects(render_chart(3, ""));
    let before = installation.kubelet.cluster_members();
    (1..3).for_each(|ordinal| installation.delete_volume(ordinal));
    (1..3).for_each(|ordinal| installation.start(ordinal));
    (1..3).for_each(|ordinal| installation.wait_for_probe(ordinal, "startupProbe"));
    // Wait for twice the value of `replace_after`.
    thread::sleep(secs(10));
    assert!(!installation.is_ready(1) && !installation.is_ready(2));
    assert_eq!(installation.kubelet.cluster_members(), before);
    let advice =
        || installation.kubelet.exec_in_pod("nightjar-0", "nightjar ctl cluster status | grep 'store recover'").ok();
    poll_until_some("the status recommends a recovery", advice);
    installation.apply_objects(render_chart(3, ""));
}

#[test]
fn a_standalone_broker_becomes_a_cluster_with_its_data() {
    let mut installation = Installation::install_objects(render_chart(1, ""));
    let load = installation.start_load();
    installation.apply_objects(render_chart(3, ""));
    installation.restart_pod(0);
    installation.wait_until_ready();
    installation.assert_member_count(3);
    load.finish(&installation.kubelet.shell);
}

#[test]
fn the_cluster_scales_up_and_down_under_load() {
    let mut installation = Installation::install_objects(render_chart(3, ""));
    let load = Load::start(&installation.kubelet.shell, 5);
    installation.apply_objects(render_chart(5, ""));
    installation.wait_until_ready();
    installation.assert_member_count(5);

    installation.apply_objects(render_chart(3, ""));
    installation.assert_member_count(3);

    installation.apply_objects(render_chart(5, ""));
    for ordinal in 3..5 {
        let error = installation.kubelet.wait_for_exit(&pod_name(ordinal)).unwrap_err();
        assert!(error.contains("empty data directory"), "{error}");
        installation.delete_volume(ordinal);
        installation.start(ordinal);
    }
    installation.wait_until_ready();
    installation.assert_member_count(5);
    load.finish(&installation.kubelet.shell);
}

#[test]
fn a_stopped_first_node_blocks_scaling_down_but_not_other_upgrades() {
    let mut installation = Installation::install_objects(render_chart(4, ""));
    installation.kubelet.stop("nightjar-0", "TERM");
    let is_down = "nightjar ctl --json cluster status | grep -E '\"up\": ?false'";
    poll_until_some("the node is marked down", || {
        (1..3).try_for_each(|ordinal| installation.kubelet.exec_in_pod(&pod_name(ordinal), is_down).map(drop)).ok()
    });
    installation.run_chart_hook(&render_chart(4, "")).unwrap();
    let error = installation.run_chart_hook(&render_chart(3, "")).unwrap_err();
    assert!(error.contains("nightjar-0 would stay in the cluster"), "{error}");
}

/// Argo CD runs the hook before the first installation too.
#[test]
fn the_hook_succeeds_without_a_cluster() {
    Installation::empty().run_chart_hook(&render_chart(3, "")).unwrap();
}

#[test]
fn environment_variables_alone_form_a_cluster() {
    let example =
        pages::code_blocks("docs/kubernetes.md").into_iter().find(|block| block.has_prefix("yaml env:")).unwrap();
    let mut objects = render_chart(3, "");
    let set = objects.0.iter_mut().find(|object| object["kind"] == "StatefulSet").unwrap();
    let container = &mut set["spec"]["template"]["spec"]["containers"][0];
    container["env"] = Objects::parse(&example.text).0[0]["env"].take();
    container["volumeMounts"] =
        list_items(&container["volumeMounts"]).filter(|mount| mount["name"] != "config").cloned().collect();
    Installation::install_objects(objects).assert_member_count(3);
}

#[test]
fn scaling_to_zero_and_back_keeps_the_members_and_the_data() {
    for replicas in [1, 3] {
        let mut installation = Installation::install_objects(render_chart(replicas, ""));
        let members = |installation: &Installation| (replicas > 1).then(|| installation.kubelet.cluster_members());
        let (load, before) = (installation.start_load(), members(&installation));
        installation.recreate_pods(render_chart(replicas, ""));
        assert_eq!(members(&installation), before);
        load.finish(&installation.kubelet.shell);
    }
}

#[test]
fn a_backup_is_restored_in_maintenance_mode() {
    let mut installation = Installation::install_objects(render_chart(3, ""));
    let messages = installation.start_load().stop(&installation.kubelet.shell);
    installation.run_example(BACKUP_EXAMPLE).unwrap();
    assert!(installation.run_example(MOVE_DATA_EXAMPLE).unwrap_err().contains("failed to get lock"));
    // Reading the messages empties the queue, so only a restore can deliver them again.
    messages.expect_delivery(&installation.kubelet.shell);
    installation.recreate_pods(Objects::render_chart("maintenance: true"));
    installation.run_example(MOVE_DATA_EXAMPLE).unwrap();
    installation.run_example(RESTORE_EXAMPLE).unwrap();
    installation.recreate_pods(render_chart(3, ""));
    installation.assert_member_count(3);
    messages.expect_delivery(&installation.kubelet.shell);
}

#[test]
fn a_pod_with_an_assigned_user_serves_clients_and_has_a_temporary_directory() {
    let installation =
        Installation::install_objects(Objects::render_chart(&format!("replicas: 1\n{VALUES_WITHOUT_USER_IDS}")));
    let shell = &installation.kubelet.shell;
    installation.start_load().finish(shell);
    // The export unpacks the backup in the temporary directory.
    let export =
        shell.run("kubectl-exec nightjar-0 -- sh -c 'nightjar ctl backup - | nightjar store export --backup -'");
    assert!(export.contains(r#""client_id":"sink""#), "{export}");
}
