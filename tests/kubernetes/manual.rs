//! Runs the commands of `docs/kubernetes.md` against a real control plane.

use crate::chart::CHART_VALUE_SETS;
use crate::clients::Load;
use crate::control_plane::{ControlPlane, MISSING_IMAGE_TAG};
use crate::kubelet::{PREVIOUS_IMAGE_TAG, poll_until_some};
use crate::objects::{CHART_PATH, RELEASED_OBJECTS_PATH, as_text};
use crate::pages::{self, CodeBlock};

const MANUAL_PAGE_PATH: &str = "docs/kubernetes.md";

/// This and the following constants are the beginnings of the page's shell examples. The tests below run each example.
const CREATE_SECRET_EXAMPLE: &str = "sh nightjar passwd add";
const INSTALL_EXAMPLE: &str = "sh helm install nightjar deploy/helm/nightjar -f values.yaml";
const UPGRADE_EXAMPLE: &str = "sh helm upgrade";
const ROLLBACK_EXAMPLE: &str = "sh helm rollback";
const FINALIZE_EXAMPLE: &str = "sh kubectl exec nightjar-0 -- nightjar ctl upgrade finalize";
const RELOAD_EXAMPLE: &str = "sh kubectl exec nightjar-0 -- nightjar ctl reload";
const DELETE_LEFTOVERS_EXAMPLE: &str = "sh kubectl delete pvc data-nightjar-3";
const DELETE_VOLUME_EXAMPLE: &str = "sh kubectl delete pvc data-nightjar-1";
const REPLACE_NODE_EXAMPLE: &str = "sh kubectl exec nightjar-0 -- nightjar ctl cluster replace";
pub(crate) const BACKUP_EXAMPLE: &str = "sh (umask 077; kubectl exec";
const START_MAINTENANCE_EXAMPLE: &str = "sh helm upgrade --install";
pub(crate) const MOVE_DATA_EXAMPLE: &str = "sh for n in";
pub(crate) const RESTORE_EXAMPLE: &str = "sh kubectl exec -i nightjar-0 -- nightjar store restore";
const END_MAINTENANCE_EXAMPLE: &str =
    "sh helm upgrade nightjar deploy/helm/nightjar -f values.yaml --set maintenance=false";
const GROW_VOLUMES_EXAMPLE: &str = "sh for claim in";
const CREATE_CERTIFICATES_EXAMPLE: &str = "sh nightjar cert dev";
const ADD_CERTIFICATES_EXAMPLE: &str = "sh cp nightjar-cluster-ca.key";
const APPLY_MANIFESTS_EXAMPLE: &str = "sh kubectl apply -k";
const ADOPT_MANIFESTS_EXAMPLE: &str =
    "sh helm install nightjar deploy/helm/nightjar -f deploy/helm/plain-manifests.yaml";

pub(crate) fn find_example(beginning: &str) -> CodeBlock {
    pages::code_blocks(MANUAL_PAGE_PATH).into_iter().find(|block| block.has_prefix(beginning)).expect(beginning)
}

/// Runs an example, and returns its output.
fn run_example(plane: &mut ControlPlane, beginning: &str) -> String {
    let mut output = String::new();
    for step in find_example(beginning).steps() {
        let input = if step.command.starts_with("nightjar passwd") { " --stdin <<<secret" } else { "" };
        output += &plane.run(&format!("{}{input}", step.command));
    }
    output
}

/// Writes the page's `values.yaml`, with another number of replicas and further lines.
fn write_values_file(plane: &ControlPlane, replicas: usize, more: &str) {
    let values = find_example("yaml image:").text.replace("replicas: 3", &format!("replicas: {replicas}"));
    plane.kubelet.shell.write("values.yaml", &(values + more));
}

fn install_chart_with_load(replicas: usize) -> (ControlPlane, Load) {
    let mut plane = ControlPlane::start();
    run_example(&mut plane, CREATE_SECRET_EXAMPLE);
    write_values_file(&plane, replicas, "");
    plane.run(&find_example(INSTALL_EXAMPLE).steps()[0].command);
    plane.wait_for_rollout(replicas);
    let load = Load::start(&plane.kubelet.shell, replicas);
    (plane, load)
}

fn scale_cluster(plane: &mut ControlPlane, replicas: usize) -> String {
    write_values_file(plane, replicas, "");
    let notes = run_example(plane, UPGRADE_EXAMPLE);
    plane.wait_for_rollout(replicas);
    assert_eq!(plane.kubelet.cluster_members().len(), replicas);
    notes
}

#[test]
fn every_shell_example_has_a_test() {
    let tested = [
        CREATE_SECRET_EXAMPLE,
        INSTALL_EXAMPLE,
        UPGRADE_EXAMPLE,
        ROLLBACK_EXAMPLE,
        FINALIZE_EXAMPLE,
        RELOAD_EXAMPLE,
        DELETE_LEFTOVERS_EXAMPLE,
        DELETE_VOLUME_EXAMPLE,
        REPLACE_NODE_EXAMPLE,
        BACKUP_EXAMPLE,
        START_MAINTENANCE_EXAMPLE,
        MOVE_DATA_EXAMPLE,
        RESTORE_EXAMPLE,
        END_MAINTENANCE_EXAMPLE,
        GROW_VOLUMES_EXAMPLE,
        CREATE_CERTIFICATES_EXAMPLE,
        ADD_CERTIFICATES_EXAMPLE,
        APPLY_MANIFESTS_EXAMPLE,
        ADOPT_MANIFESTS_EXAMPLE,
    ];
    for block in pages::code_blocks(MANUAL_PAGE_PATH).iter().filter(|block| block.language == "sh") {
        assert!(tested.iter().any(|beginning| block.has_prefix(beginning)), "{block} has no test");
    }
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn the_api_server_accepts_all_values_and_the_notes_create_the_secret() {
    let mut plane = ControlPlane::start();
    for values in CHART_VALUE_SETS {
        plane.kubelet.shell.write("values.yaml", values);
        // The API server does not know the kinds of the Prometheus Operator.
        let render = format!(
            "helm template nightjar {CHART_PATH} -f values.yaml --set metrics.serviceMonitor=false,metrics.rules=false"
        );
        plane.run(&format!("set -o pipefail; {render} | kubectl apply --dry-run=server --warnings-as-errors -f -"));
    }
    let notes = plane.run(&format!("helm install nightjar {CHART_PATH}"));
    plane.wait_for_objects("the pods exist", |objects| objects.all_of_kind("Pod").count() == 3);
    let commands = notes.split("\n\n").find(|paragraph| paragraph.contains("create secret")).unwrap();
    plane.run(&commands.replace("USER", "ann --stdin <<<secret"));
    plane.wait_for_rollout(3);
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn settings_and_volumes_change_in_a_running_installation() {
    let mut plane = ControlPlane::start();
    run_example(&mut plane, CREATE_SECRET_EXAMPLE);
    write_values_file(&plane, 3, "");
    assert!(run_example(&mut plane, INSTALL_EXAMPLE).contains("nightjar-2"));
    let (load, processes) = (Load::start(&plane.kubelet.shell, 3), plane.kubelet.process_ids(3));
    plane.kubelet.wait_for_queue_limit("nightjar-2", 50_000);

    plane.run("sed -i s/50_000/60_000/ values.yaml");
    run_example(&mut plane, UPGRADE_EXAMPLE);
    plane.wait_for_rollout(3);
    plane.kubelet.wait_for_queue_limit("nightjar-2", 60_000);
    run_example(&mut plane, RELOAD_EXAMPLE);

    write_values_file(&plane, 3, "storage: {size: 20Gi}");
    run_example(&mut plane, GROW_VOLUMES_EXAMPLE);
    plane.wait_for_rollout(3);
    assert_eq!(plane.run("kubectl get pvc -o jsonpath={..spec.resources.requests.storage}"), "20Gi 20Gi 20Gi");
    assert_eq!(plane.kubelet.process_ids(3), processes);

    run_example(&mut plane, DELETE_VOLUME_EXAMPLE);
    let is_rejected = |plane: &ControlPlane| {
        plane.kubelet.pods.get("nightjar-1").is_some_and(|pod| pod.output().contains("cluster replace"))
    };
    poll_until_some("the new node is rejected", || {
        (plane.try_run("true").is_ok() && is_rejected(&plane)).then_some(())
    });
    poll_until_some("the old node is marked down", || {
        plane.try_run(&find_example(REPLACE_NODE_EXAMPLE).steps()[0].command).ok()
    });
    plane.wait_for_rollout(3);
    load.finish(&plane.kubelet.shell);
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn a_missing_image_does_not_block_the_next_rolling_upgrade() {
    let (mut plane, load) = install_chart_with_load(3);
    let (upgrade, processes) = (find_example(UPGRADE_EXAMPLE).steps().remove(0).command, plane.kubelet.process_ids(3));
    plane.max_unready_brokers = 0;
    let error = plane.try_run(&format!("{upgrade} --set image.tag={MISSING_IMAGE_TAG} --timeout 10s")).unwrap_err();
    assert!(error.contains("pre-upgrade"), "{error}");
    assert_eq!(plane.kubelet.process_ids(3), processes);

    plane.run(&format!("{upgrade} --set image.tag={MISSING_IMAGE_TAG} --no-hooks"));
    plane.wait_for_objects("a broker has the missing image", |objects| {
        let mut brokers = objects.all_of_kind("Pod").filter(|pod| pod["spec"]["restartPolicy"] == "Always");
        brokers.any(|pod| as_text(&pod["spec"]["containers"][0]["image"]).ends_with(MISSING_IMAGE_TAG))
    });

    plane.run(&format!("{upgrade} --set image.tag=next"));
    plane.wait_for_rollout(3);
    assert_eq!(plane.max_unready_brokers, 1);
    let created = "kubectl get pod nightjar-{2,1,0} -o jsonpath={..creationTimestamp} | xargs -n 1 date +%s -d";
    let created: Vec<u64> = plane.run(created).lines().map(|time| time.parse().unwrap()).collect();
    assert!(created[1] >= created[0] + 30 && created[2] >= created[1] + 30, "minReadySeconds is ignored: {created:?}");
    load.finish(&plane.kubelet.shell);
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn helm_rolls_back_until_finalization_and_a_later_rollback_can_be_undone() {
    let mut plane = ControlPlane::start();
    let old = std::env::var("NIGHTJAR_OLD_BIN").expect("NIGHTJAR_OLD_BIN names the previous release");
    plane.run(&format!("mkdir previous; cp '{old}' previous/nightjar"));
    run_example(&mut plane, CREATE_SECRET_EXAMPLE);
    write_values_file(&plane, 3, "");
    plane.run(&format!("{} --set image.tag={PREVIOUS_IMAGE_TAG}", find_example(INSTALL_EXAMPLE).steps()[0].command));
    plane.wait_for_rollout(3);
    let load = Load::start(&plane.kubelet.shell, 3);
    plane.max_unready_brokers = 0;
    for example in [UPGRADE_EXAMPLE, ROLLBACK_EXAMPLE, UPGRADE_EXAMPLE] {
        run_example(&mut plane, example);
        plane.wait_for_rollout(3);
        let is_upgraded = plane.kubelet.exec_in_pod("nightjar-0", "nightjar ctl upgrade status").is_ok();
        assert_eq!(is_upgraded, example == UPGRADE_EXAMPLE);
    }
    run_example(&mut plane, FINALIZE_EXAMPLE);

    run_example(&mut plane, ROLLBACK_EXAMPLE);
    plane.wait_for_objects("a broker has the previous image", |objects| {
        let mut brokers = objects.all_of_kind("Pod").filter(|pod| pod["spec"]["restartPolicy"] == "Always");
        brokers.any(|pod| as_text(&pod["spec"]["containers"][0]["image"]).ends_with(PREVIOUS_IMAGE_TAG))
    });
    let error = plane.kubelet.wait_for_exit("nightjar-2").unwrap_err();
    assert!(error.contains("but this version supports formats up to"), "{error}");
    run_example(&mut plane, ROLLBACK_EXAMPLE);
    plane.wait_for_rollout(3);
    assert_eq!(plane.max_unready_brokers, 1);
    load.finish(&plane.kubelet.shell);
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn one_replica_scales_to_three_five_three_and_five() {
    let (mut plane, load) = install_chart_with_load(1);
    write_values_file(&plane, 3, "");
    let notes = run_example(&mut plane, UPGRADE_EXAMPLE);
    plane.run(notes.lines().find(|line| line.contains("delete pod")).expect(&notes));
    plane.wait_for_rollout(3);
    let processes = plane.kubelet.process_ids(3);

    scale_cluster(&mut plane, 5);
    assert!(scale_cluster(&mut plane, 3).contains("delete pvc data-nightjar-3 data-nightjar-4\n"));
    let upgrade = find_example(UPGRADE_EXAMPLE).steps().remove(0).command;
    for (replicas, reason) in [(1, "cannot become a standalone"), (5, "data-nightjar-3 data-nightjar-4")] {
        let error = plane.try_run(&format!("{upgrade} --set replicas={replicas}")).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    run_example(&mut plane, DELETE_LEFTOVERS_EXAMPLE);
    scale_cluster(&mut plane, 5);

    plane.run("helm rollback nightjar");
    plane.wait_for_rollout(3);
    assert_eq!(plane.kubelet.cluster_members().len(), 3);
    assert_eq!(plane.kubelet.process_ids(3), processes);
    load.finish(&plane.kubelet.shell);
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn the_released_manifests_are_upgraded_and_then_adopted_by_helm() {
    let mut plane = ControlPlane::start();
    run_example(&mut plane, CREATE_SECRET_EXAMPLE);
    run_example(&mut plane, CREATE_CERTIFICATES_EXAMPLE);
    plane.run(r#"kubectl patch secret nightjar --type json -p '[{"op": "remove", "path": "/data/cluster-secret"}]'"#);
    plane.run(&format!("kubectl apply -f {RELEASED_OBJECTS_PATH}"));
    plane.wait_for_rollout(3);
    let (load, members) = (Load::start(&plane.kubelet.shell, 3), plane.kubelet.cluster_members());

    plane.max_unready_brokers = 0;
    run_example(&mut plane, APPLY_MANIFESTS_EXAMPLE);
    plane.wait_for_rollout(3);
    write_values_file(&plane, 3, "");
    run_example(&mut plane, ADOPT_MANIFESTS_EXAMPLE);
    plane.wait_for_rollout(3);
    assert_eq!((plane.max_unready_brokers, plane.kubelet.cluster_members()), (1, members));
    plane.kubelet.wait_for_queue_limit("nightjar-0", 50_000);

    run_example(&mut plane, ADD_CERTIFICATES_EXAMPLE);
    write_values_file(&plane, 5, "nodeCertificates: {secretName: nightjar-cluster}");
    run_example(&mut plane, UPGRADE_EXAMPLE);
    plane.wait_for_rollout(5);
    load.finish(&plane.kubelet.shell);
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn a_release_that_is_scaled_to_zero_remembers_its_size() {
    let (mut plane, load) = install_chart_with_load(4);
    let (upgrade, members) = (find_example(UPGRADE_EXAMPLE).steps().remove(0).command, plane.kubelet.cluster_members());
    let show_config = "kubectl get configmap nightjar -o jsonpath={.data}";
    let config = plane.run(show_config);
    // The second upgrade starts from a stopped release.
    for _ in 0..2 {
        let notes = plane.run(&format!("{upgrade} --set replicas=0"));
        assert!(notes.contains("set replicas to 4") && !notes.contains("delete pvc"), "{notes}");
        plane.wait_for_objects("all pods are deleted", |objects| objects.all_of_kind("Pod").count() == 0);
        assert_eq!(plane.run(show_config), config);
    }
    for (replicas, reason) in [(1, "cannot become a standalone"), (3, "Start all 4 nodes first")] {
        let error = plane.try_run(&format!("{upgrade} --set replicas={replicas}")).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    scale_cluster(&mut plane, 4);
    assert_eq!(plane.kubelet.cluster_members(), members);
    load.finish(&plane.kubelet.shell);
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn a_backup_is_restored_in_place_and_to_a_new_release() {
    let (mut plane, load) = install_chart_with_load(3);
    let messages = load.stop(&plane.kubelet.shell);
    run_example(&mut plane, BACKUP_EXAMPLE);
    // Reading the messages empties the queue, so only a restore can deliver them again.
    messages.expect_delivery(&plane.kubelet.shell);
    for step in [START_MAINTENANCE_EXAMPLE, MOVE_DATA_EXAMPLE, RESTORE_EXAMPLE, END_MAINTENANCE_EXAMPLE] {
        run_example(&mut plane, step);
    }
    assert_eq!(plane.kubelet.cluster_members().len(), 3);
    messages.expect_delivery(&plane.kubelet.shell);

    plane.run("helm uninstall nightjar; kubectl delete pvc -l app.kubernetes.io/name=nightjar");
    for step in [START_MAINTENANCE_EXAMPLE, RESTORE_EXAMPLE, END_MAINTENANCE_EXAMPLE] {
        run_example(&mut plane, step);
    }
    assert_eq!(plane.kubelet.cluster_members().len(), 3);
    messages.expect_delivery(&plane.kubelet.shell);
}
