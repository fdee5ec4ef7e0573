//! Runs the commands of `docs/kubernetes.md` against a real control plane.

use crate::chart::VALUES;
use crate::clients::Load;
use crate::control_plane::{ControlPlane, MISSING_TAG};
use crate::kubelet::poll;
use crate::objects::{CHART, RELEASED, as_text};
use crate::pages::{self, Block};

const PAGE: &str = "docs/kubernetes.md";

/// This and the following constants are the beginnings of the page's shell examples. The tests below run each example.
const CREATE_SECRET: &str = "sh nightjar passwd add";
const INSTALL: &str = "sh helm install nightjar deploy/helm/nightjar -f values.yaml";
const UPGRADE: &str = "sh helm upgrade";
const RELOAD: &str = "sh kubectl exec nightjar-0 -- nightjar ctl reload";
const DELETE_LEFTOVERS: &str = "sh kubectl delete pvc data-nightjar-3";
const DELETE_VOLUME: &str = "sh kubectl delete pvc data-nightjar-1";
const REPLACE: &str = "sh kubectl exec nightjar-0 -- nightjar ctl cluster replace";
pub(crate) const BACK_UP: &str = "sh (umask 077; kubectl exec";
const START_MAINTENANCE: &str = "sh helm upgrade --install";
pub(crate) const MOVE_DATA_ASIDE: &str = "sh for n in";
pub(crate) const RESTORE: &str = "sh kubectl exec -i nightjar-0 -- nightjar store restore";
const END_MAINTENANCE: &str = "sh helm upgrade nightjar deploy/helm/nightjar -f values.yaml --set maintenance=false";
const GROW: &str = "sh for claim in";
const CREATE_CERTIFICATES: &str = "sh nightjar cert dev";
const ADD_CERTIFICATES: &str = "sh cp nightjar-cluster-ca.key";
const APPLY: &str = "sh kubectl apply -k";
const ADOPT: &str = "sh helm install nightjar deploy/helm/nightjar -f deploy/helm/plain-manifests.yaml";

pub(crate) fn find_example(beginning: &str) -> Block {
    pages::blocks(PAGE).into_iter().find(|block| block.begins(beginning)).expect(beginning)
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
fn write_values(plane: &ControlPlane, replicas: usize, more: &str) {
    let values = find_example("yaml image:").text.replace("replicas: 3", &format!("replicas: {replicas}"));
    plane.kubelet.shell.write("values.yaml", &(values + more));
}

fn install(replicas: usize) -> (ControlPlane, Load) {
    let mut plane = ControlPlane::start();
    run_example(&mut plane, CREATE_SECRET);
    write_values(&plane, replicas, "");
    plane.run(&find_example(INSTALL).steps()[0].command);
    plane.wait_for_rollout(replicas);
    let load = Load::start(&plane.kubelet.shell, replicas);
    (plane, load)
}

fn scale(plane: &mut ControlPlane, replicas: usize) -> String {
    write_values(plane, replicas, "");
    let notes = run_example(plane, UPGRADE);
    plane.wait_for_rollout(replicas);
    assert_eq!(plane.kubelet.members().len(), replicas);
    notes
}

#[test]
fn every_shell_example_has_a_test() {
    let tested = [
        CREATE_SECRET,
        INSTALL,
        UPGRADE,
        RELOAD,
        DELETE_LEFTOVERS,
        DELETE_VOLUME,
        REPLACE,
        BACK_UP,
        START_MAINTENANCE,
        MOVE_DATA_ASIDE,
        RESTORE,
        END_MAINTENANCE,
        GROW,
        CREATE_CERTIFICATES,
        ADD_CERTIFICATES,
        APPLY,
        ADOPT,
    ];
    for block in pages::blocks(PAGE).iter().filter(|block| block.language == "sh") {
        assert!(tested.iter().any(|beginning| block.begins(beginning)), "{block} has no test");
    }
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn the_api_server_accepts_all_values_and_the_notes_create_the_secret() {
    let mut plane = ControlPlane::start();
    for values in VALUES {
        plane.kubelet.shell.write("values.yaml", values);
        // The API server does not know the kinds of the Prometheus Operator.
        let render = format!(
            "helm template nightjar {CHART} -f values.yaml --set metrics.serviceMonitor=false,metrics.rules=false"
        );
        plane.run(&format!("set -o pipefail; {render} | kubectl apply --dry-run=server --warnings-as-errors -f -"));
    }
    let notes = plane.run(&format!("helm install nightjar {CHART}"));
    plane.wait_for("the pods exist", |objects| objects.all("Pod").count() == 3);
    let commands = notes.split("\n\n").find(|paragraph| paragraph.contains("create secret")).unwrap();
    plane.run(&commands.replace("USER", "ann --stdin <<<secret"));
    plane.wait_for_rollout(3);
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn settings_and_volumes_change_in_a_running_installation() {
    let mut plane = ControlPlane::start();
    run_example(&mut plane, CREATE_SECRET);
    write_values(&plane, 3, "");
    assert!(run_example(&mut plane, INSTALL).contains("nightjar-2"));
    let (load, processes) = (Load::start(&plane.kubelet.shell, 3), plane.kubelet.process_ids(3));
    plane.kubelet.wait_for_queue_limit("nightjar-2", 50_000);

    plane.run("sed -i s/50_000/60_000/ values.yaml");
    run_example(&mut plane, UPGRADE);
    plane.wait_for_rollout(3);
    plane.kubelet.wait_for_queue_limit("nightjar-2", 60_000);
    run_example(&mut plane, RELOAD);

    write_values(&plane, 3, "storage: {size: 20Gi}");
    run_example(&mut plane, GROW);
    plane.wait_for_rollout(3);
    assert_eq!(plane.run("kubectl get pvc -o jsonpath={..spec.resources.requests.storage}"), "20Gi 20Gi 20Gi");
    assert_eq!(plane.kubelet.process_ids(3), processes);

    run_example(&mut plane, DELETE_VOLUME);
    let is_rejected = |plane: &ControlPlane| {
        plane.kubelet.pods.get("nightjar-1").is_some_and(|pod| pod.output().contains("cluster replace"))
    };
    poll("the new node is rejected", || (plane.try_run("true").is_ok() && is_rejected(&plane)).then_some(()));
    poll("the old node is marked down", || plane.try_run(&find_example(REPLACE).steps()[0].command).ok());
    plane.wait_for_rollout(3);
    load.finish(&plane.kubelet.shell);
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn a_missing_image_does_not_block_the_next_rolling_upgrade() {
    let (mut plane, load) = install(3);
    let (upgrade, processes) = (find_example(UPGRADE).steps().remove(0).command, plane.kubelet.process_ids(3));
    plane.max_unready = 0;
    let error = plane.try_run(&format!("{upgrade} --set image.tag={MISSING_TAG} --timeout 10s")).unwrap_err();
    assert!(error.contains("pre-upgrade"), "{error}");
    assert_eq!(plane.kubelet.process_ids(3), processes);

    plane.run(&format!("{upgrade} --set image.tag={MISSING_TAG} --no-hooks"));
    plane.wait_for("a broker has the missing image", |objects| {
        let mut brokers = objects.all("Pod").filter(|pod| pod["spec"]["restartPolicy"] == "Always");
        brokers.any(|pod| as_text(&pod["spec"]["containers"][0]["image"]).ends_with(MISSING_TAG))
    });

    plane.run(&format!("{upgrade} --set image.tag=next"));
    plane.wait_for_rollout(3);
    assert_eq!(plane.max_unready, 1);
    let created = "kubectl get pod nightjar-{2,1,0} -o jsonpath={..creationTimestamp} | xargs -n 1 date +%s -d";
    let created: Vec<u64> = plane.run(created).lines().map(|time| time.parse().unwrap()).collect();
    assert!(created[1] >= created[0] + 30 && created[2] >= created[1] + 30, "minReadySeconds is ignored: {created:?}");
    load.finish(&plane.kubelet.shell);
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn one_replica_scales_to_three_five_three_and_five() {
    let (mut plane, load) = install(1);
    write_values(&plane, 3, "");
    let notes = run_example(&mut plane, UPGRADE);
    plane.run(notes.lines().find(|line| line.contains("delete pod")).expect(&notes));
    plane.wait_for_rollout(3);
    let processes = plane.kubelet.process_ids(3);

    scale(&mut plane, 5);
    assert!(scale(&mut plane, 3).contains("delete pvc data-nightjar-3 data-nightjar-4\n"));
    let upgrade = find_example(UPGRADE).steps().remove(0).command;
    for (replicas, reason) in [(1, "cannot become a standalone"), (5, "data-nightjar-3 data-nightjar-4")] {
        let error = plane.try_run(&format!("{upgrade} --set replicas={replicas}")).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    run_example(&mut plane, DELETE_LEFTOVERS);
    scale(&mut plane, 5);

    plane.run("helm rollback nightjar");
    plane.wait_for_rollout(3);
    assert_eq!(plane.kubelet.members().len(), 3);
    assert_eq!(plane.kubelet.process_ids(3), processes);
    load.finish(&plane.kubelet.shell);
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn the_released_manifests_are_upgraded_and_then_adopted_by_helm() {
    let mut plane = ControlPlane::start();
    run_example(&mut plane, CREATE_SECRET);
    run_example(&mut plane, CREATE_CERTIFICATES);
    plane.run(r#"kubectl patch secret nightjar --type json -p '[{"op": "remove", "path": "/data/cluster-secret"}]'"#);
    plane.run(&format!("kubectl apply -f {RELEASED}"));
    plane.wait_for_rollout(3);
    let (load, members) = (Load::start(&plane.kubelet.shell, 3), plane.kubelet.members());

    plane.max_unready = 0;
    run_example(&mut plane, APPLY);
    plane.wait_for_rollout(3);
    write_values(&plane, 3, "");
    run_example(&mut plane, ADOPT);
    plane.wait_for_rollout(3);
    assert_eq!((plane.max_unready, plane.kubelet.members()), (1, members));
    plane.kubelet.wait_for_queue_limit("nightjar-0", 50_000);

    run_example(&mut plane, ADD_CERTIFICATES);
    write_values(&plane, 5, "nodeCertificates: {secretName: nightjar-cluster}");
    run_example(&mut plane, UPGRADE);
    plane.wait_for_rollout(5);
    load.finish(&plane.kubelet.shell);
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn a_release_that_is_scaled_to_zero_remembers_its_size() {
    let (mut plane, load) = install(4);
    let (upgrade, members) = (find_example(UPGRADE).steps().remove(0).command, plane.kubelet.members());
    let show_config = "kubectl get configmap nightjar -o jsonpath={.data}";
    let config = plane.run(show_config);
    // The second upgrade starts from a stopped release.
    for _ in 0..2 {
        let notes = plane.run(&format!("{upgrade} --set replicas=0"));
        assert!(notes.contains("set replicas to 4") && !notes.contains("delete pvc"), "{notes}");
        plane.wait_for("all pods are deleted", |objects| objects.all("Pod").count() == 0);
        assert_eq!(plane.run(show_config), config);
    }
    for (replicas, reason) in [(1, "cannot become a standalone"), (3, "Start all 4 nodes first")] {
        let error = plane.try_run(&format!("{upgrade} --set replicas={replicas}")).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    scale(&mut plane, 4);
    assert_eq!(plane.kubelet.members(), members);
    load.finish(&plane.kubelet.shell);
}

#[test]
#[ignore = "needs a control plane: make test-kubernetes"]
fn a_backup_is_restored_in_place_and_to_a_new_release() {
    let (mut plane, load) = install(3);
    let messages = load.stop(&plane.kubelet.shell);
    run_example(&mut plane, BACK_UP);
    // This empties the queue, so only a restore can deliver the messages again.
    messages.expect_delivery(&plane.kubelet.shell);
    for step in [START_MAINTENANCE, MOVE_DATA_ASIDE, RESTORE, END_MAINTENANCE] {
        run_example(&mut plane, step);
    }
    assert_eq!(plane.kubelet.members().len(), 3);
    messages.expect_delivery(&plane.kubelet.shell);

    plane.run("helm uninstall nightjar; kubectl delete pvc -l app.kubernetes.io/name=nightjar");
    for step in [START_MAINTENANCE, RESTORE, END_MAINTENANCE] {
        run_example(&mut plane, step);
    }
    assert_eq!(plane.kubelet.members().len(), 3);
    messages.expect_delivery(&plane.kubelet.shell);
}
