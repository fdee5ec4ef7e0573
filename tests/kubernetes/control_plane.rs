//! A real etcd, API server and controller manager. The kubelet stand-in runs their pods in its private network.

use crate::kubelet::{Kubelet, Process, poll_until_some};
use crate::objects::{Objects, as_text, list_items, object_name};
use crate::tools::find_program;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::env;

/// An image with this tag cannot be pulled, so its pods stay pending.
pub(crate) const MISSING_IMAGE_TAG: &str = "missing";

const START_SERVERS_SCRIPT: &str = "
mkdir control-plane; cd control-plane
openssl genrsa -out accounts.key 2048 2>/dev/null
echo 'test-token,admin,admin,system:masters' >tokens.csv
etcd --data-dir etcd >etcd.log 2>&1 &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir . --token-auth-file tokens.csv \
    --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --endpoint-reconciler-type none \
    --service-cluster-ip-range 10.43.0.0/24 --service-account-issuer https://localhost \
    --service-account-key-file accounts.key --service-account-signing-key-file accounts.key >api.log 2>&1 &
kubectl config set-cluster test --server https://127.0.0.1:6443 --certificate-authority apiserver.crt
kubectl config set-credentials admin --token test-token
kubectl config set-context test --cluster test --user admin
kubectl config use-context test
until kubectl get namespace default; do sleep 1; done
kube-controller-manager --kubeconfig ~/.kube/config --leader-elect=false --secure-port 0 \
    --controllers statefulset,job,garbagecollector,pvc-protection,serviceaccount >controllers.log 2>&1 &
kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
kubectl create -f - <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: 'true'}}
provisioner: example.org/test
allowVolumeExpansion: true
END
until kubectl get serviceaccount default; do sleep 1; done";

pub(crate) struct ControlPlane {
    pub(crate) kubelet: Kubelet,
    /// The UID of each pod that the kubelet has started.
    started_pod_uids: BTreeMap<String, Value>,
    /// The highest number of brokers that were not ready at the same time.
    pub(crate) max_unready_brokers: usize,
}

impl ControlPlane {
    pub(crate) fn start() -> Self {
        let kubelet = Kubelet::new();
        for program in ["etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "helm", "openssl"] {
            kubelet.shell.run(&format!("ln -s '{}' .jobs/{program}", find_program(program).display()));
        }
        let root = env::current_dir().unwrap();
        kubelet.shell.run(&format!("ln -s '{0}/deploy' '{0}/tests' .", root.display()));
        let servers = Process::start(&kubelet.shell, START_SERVERS_SCRIPT);
        poll_until_some("the control plane starts", || servers.result()).unwrap();
        Self { kubelet, started_pod_uids: BTreeMap::new(), max_unready_brokers: 0 }
    }

    /// Runs a command, and keeps the pods in sync with the API server meanwhile.
    pub(crate) fn try_run(&mut self, command: &str) -> Result<String, String> {
        let process = Process::start(&self.kubelet.shell, &command.replace("kubectl exec", "kubectl-exec"));
        poll_until_some(command, || {
            self.sync_pods();
            process.result()
        })
    }

    #[track_caller]
    pub(crate) fn run(&mut self, command: &str) -> String {
        self.try_run(command).unwrap_or_else(|output| panic!("`{command}` fails:\n{output}"))
    }

    #[track_caller]
    pub(crate) fn wait_for_objects(&mut self, what: &str, condition: impl Fn(&Objects) -> bool) {
        poll_until_some(what, || condition(&self.sync_pods()).then_some(()));
    }

    /// Waits until this many pods are ready and have the current template.
    #[track_caller]
    pub(crate) fn wait_for_rollout(&mut self, replicas: usize) {
        self.wait_for_objects("the rollout", |objects| {
            let set = objects.get("StatefulSet");
            set["status"]["observedGeneration"] == set["metadata"]["generation"]
                && ["replicas", "readyReplicas", "updatedReplicas"].iter().all(|count| set["status"][count] == replicas)
        });
    }

    /// Starts and stops processes to match the API server's pods, and reports their status.
    fn sync_pods(&mut self) -> Objects {
        let listed = self.kubelet.shell.run("kubectl get statefulsets,pods,pvc,configmaps,secrets -o json");
        let objects = Objects(list_items(&serde_json::from_str::<Value>(&listed).unwrap()["items"]).cloned().collect());
        let secrets = objects.all_of_kind("Secret").filter(|secret| secret["type"] == "Opaque");
        secrets.chain(objects.all_of_kind("ConfigMap")).for_each(|object| self.kubelet.write_projected_volume(object));
        for claim in objects.all_of_kind("PersistentVolumeClaim") {
            self.set_status(claim, &json!({"phase": "Bound"}));
        }
        let exists = |uid: &Value| objects.all_of_kind("Pod").any(|pod| pod["metadata"]["uid"] == *uid);
        let deleted: Vec<_> = self.started_pod_uids.extract_if(.., |_, uid| !exists(uid)).map(|(pod, _)| pod).collect();
        self.kubelet.stop_all(&deleted, "TERM");
        let is_broker = |pod: &&Value| pod["spec"]["restartPolicy"] == "Always";
        let ready: Vec<_> = objects.all_of_kind("Pod").filter(|pod| self.sync_pod(pod, &objects)).collect();
        let unready = objects.all_of_kind("Pod").filter(is_broker).count() - ready.len();
        self.max_unready_brokers = self.max_unready_brokers.max(unready);
        objects
    }

    /// Returns whether the pod is ready.
    fn sync_pod(&mut self, pod: &Value, objects: &Objects) -> bool {
        let (spec, is_hook) = (&pod["spec"], pod["spec"]["restartPolicy"] == "Never");
        let result = self.kubelet.pods.get(object_name(pod)).map(Process::result);
        match result {
            Some(None) => {
                let is_ready = !is_hook && self.kubelet.probe_succeeds(object_name(pod), spec, "readinessProbe");
                let status = if is_ready { "True" } else { "False" };
                if pod["status"]["conditions"][0]["status"] != status {
                    let now = self.kubelet.shell.run("date -u +%FT%TZ");
                    let condition = json!({"type": "Ready", "status": status, "lastTransitionTime": now.trim()});
                    self.set_status(pod, &json!({"phase": "Running", "conditions": [condition]}));
                }
                return is_ready;
            }
            Some(Some(result)) if is_hook => {
                self.set_status(pod, &json!({"phase": if result.is_ok() { "Succeeded" } else { "Failed" }}));
            }
            // Like the kubelet, this also restarts a node that the hook has removed.
            _ => {
                if let Some(claim) = volume_if_startable(spec, objects) {
                    self.kubelet.start(object_name(pod), spec, claim);
                    self.started_pod_uids.insert(object_name(pod).to_owned(), pod["metadata"]["uid"].clone());
                }
            }
        }
        false
    }

    fn set_status(&self, object: &Value, status: &Value) {
        if status.as_object().unwrap().iter().any(|(key, value)| object["status"][key] != *value) {
            // The patch fails harmlessly if the object has been deleted or replaced meanwhile.
            let patch = json!({"metadata": {"uid": object["metadata"]["uid"]}, "status": status});
            let target = format!("{}/{}", as_text(&object["kind"]), object_name(object));
            self.kubelet
                .shell
                .start(&format!("kubectl patch {target} --subresource status --type merge -p '{patch}'"))
                .wait();
        }
    }
}

/// The directory name of a pod's data volume, once its image, Secrets and claim exist.
fn volume_if_startable<'a>(spec: &Value, objects: &'a Objects) -> Option<&'a str> {
    let mut directory = "none";
    for volume in list_items(&spec["volumes"]) {
        if let Some(secret) = volume["secret"]["secretName"].as_str() {
            objects.all_of_kind("Secret").find(|object| object_name(object) == secret)?;
        }
        if let Some(claim) = volume["persistentVolumeClaim"]["claimName"].as_str() {
            let claim = objects.all_of_kind("PersistentVolumeClaim").find(|object| object_name(object) == claim)?;
            // The short form of the UID keeps the path of the admin socket within its limit.
            directory = &as_text(&claim["metadata"]["uid"])[..8];
        }
    }
    (!as_text(&spec["containers"][0]["image"]).ends_with(MISSING_IMAGE_TAG)).then_some(directory)
}
