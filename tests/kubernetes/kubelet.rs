//! A stand-in for the kubelet. Each pod is a process with its own address and mounts, in a private network.

use crate::objects::{as_text, containers, list_items, object_name};
use crate::sandbox::{Sandbox, ShellJob};
use crate::support::{ms, secs};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Instant;
use std::{fs, thread};

/// The highest number of replicas in any test.
const MAX_REPLICAS: usize = 5;

/// A container with this image tag runs the sandbox's `previous/nightjar`.
pub(crate) const PREVIOUS_IMAGE_TAG: &str = "previous";

/// A stand-in for `kubectl exec [-i] POD -- COMMAND`, with the mounts and the environment of the pod.
const KUBECTL_EXEC_SCRIPT: &str = r#"#!/bin/bash -e
if [ "$1" = -i ]; then shift; else exec </dev/null; fi
pid=$(cat "pods/$1/pid")
mapfile -d '' variables <"/proc/$pid/environ"
cat | nsenter --target "$pid" --mount env -i "${variables[@]}" "${@:3}"
"#;

/// Returns a pod's IP address. It is outside 127.0.0.0/8, because the admin API rejects host names on loopback.
fn pod_address(pod: &str) -> String {
    let ordinal: usize = pod.rsplit('-').next().unwrap().parse().unwrap_or(MAX_REPLICAS);
    format!("10.42.0.{}", 10 + ordinal.min(MAX_REPLICAS))
}

/// A shell script that runs in the background.
pub(crate) struct Process(ShellJob);

impl Process {
    pub(crate) fn start(shell: &Sandbox, script: &str) -> Self {
        Self(shell.start(&format!("set +e\n(set -e\n{script}\n)\necho \"[exit $?]\"")))
    }

    /// The output after the script has ended, as an error if it has failed.
    pub(crate) fn result(&self) -> Option<Result<String, String>> {
        let output = self.0.output();
        let (printed, code) = output.strip_suffix("]\n")?.rsplit_once("[exit ")?;
        Some(if code == "0" { Ok(printed.to_owned()) } else { Err(printed.to_owned()) })
    }

    pub(crate) fn output(&self) -> String {
        self.0.output()
    }
}

/// Like `wait_until`, but for conditions that start processes and so must be polled slowly.
#[track_caller]
pub(crate) fn poll_until_some<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(result) = attempt() {
            return result;
        }
        assert!(start.elapsed() < secs(240), "gave up waiting: {what}");
        thread::sleep(ms(200));
    }
}

pub(crate) struct Kubelet {
    pub(crate) shell: Sandbox,
    pub(crate) pods: BTreeMap<String, Process>,
    /// The data of each projected ConfigMap and Secret, by directory.
    projected_volumes: BTreeMap<String, Value>,
    projection_count: usize,
}

impl Kubelet {
    pub(crate) fn new() -> Self {
        let shell = Sandbox::new();
        let pods = (0..MAX_REPLICAS).map(|ordinal| format!("nightjar-{ordinal}"));
        let hosts: String =
            pods.map(|pod| format!("{} {pod}.nightjar-nodes nightjar-nodes\n", pod_address(&pod))).collect();
        shell.write(".jobs/hosts", &format!("127.0.0.1 localhost\n{hosts}"));
        let image_config = fs::read_to_string("deploy/docker/nightjar.toml").unwrap();
        shell.write("/etc/nightjar/nightjar.toml", &image_config.replace("0.0.0.0", "${POD_IP}"));
        shell.write(".jobs/kubectl-exec", KUBECTL_EXEC_SCRIPT);
        shell.run("chmod +x .jobs/kubectl-exec; ip address add 10.42.0.1/24 dev lo");
        Self { shell, pods: BTreeMap::new(), projected_volumes: BTreeMap::new(), projection_count: 0 }
    }

    /// Writes the files of a ConfigMap or Secret, and switches to them with one symlink, as the kubelet does.
    pub(crate) fn write_projected_volume(&mut self, object: &Value) {
        let (directory, data) = (format!("{}/{}", as_text(&object["kind"]), object_name(object)), &object["data"]);
        if self.projected_volumes.insert(directory.clone(), data.clone()).as_ref() == Some(data) {
            return;
        }
        self.projection_count += 1;
        let version = format!("..{}", self.projection_count);
        self.shell.run(&format!("mkdir -p {directory}/{version}"));
        let mut script = vec![format!("cd {directory}")];
        for (key, value) in data.as_object().into_iter().flatten() {
            if object["kind"] == "Secret" {
                script.push(format!("base64 -d <<<'{}' >{version}/{key}; chmod 440 {version}/{key}", as_text(value)));
            } else {
                self.shell
                    .write(&format!("{directory}/{version}/{key}"), &as_text(value).replace("0.0.0.0", "${POD_IP}"));
            }
            script.push(format!("ln -sf ..data/{key} {key}"));
        }
        script.push(format!("ln -s {version} ..next; mv -T ..next ..data"));
        self.shell.run(&script.join("\n"));
    }

    /// Runs the containers of a pod in order. `claim` names the directory of its data volume.
    pub(crate) fn start(&mut self, pod: &str, spec: &Value, claim: &str) {
        let mut script = vec![format!("mkdir -p claims/{claim} pods/{pod}; rm -f pods/{pod}/pid")];
        script.push(format!("ln -sfn ../../claims/{claim} pods/{pod}/nightjar-data"));
        for container in containers(spec) {
            let commands =
                [mount_commands(spec, container, claim), self.container_environment(pod, container)].join("\n");
            let run = format!("echo $$ >pods/{pod}/pid; exec {}", container_command_line(spec, container));
            script.push(format!("unshare --mount bash -e <<'END'\n{commands}\n{run}\nEND"));
        }
        self.pods.insert(pod.to_owned(), Process::start(&self.shell, &script.join("\n")));
    }

    fn container_environment(&self, pod: &str, container: &Value) -> String {
        let mut lines = vec![format!("export NIGHTJAR_CONFIG=/etc/nightjar/nightjar.toml POD_IP={}", pod_address(pod))];
        for variable in list_items(&container["env"]) {
            let (source, reference) = (&variable["valueFrom"], &variable["valueFrom"]["configMapKeyRef"]);
            let value = if source["fieldRef"]["fieldPath"] == "metadata.name" {
                pod
            } else if let Some(map) = reference["name"].as_str() {
                as_text(&self.projected_volumes[&format!("ConfigMap/{map}")][as_text(&reference["key"])])
            } else {
                as_text(&variable["value"])
            };
            let value = value.replace("$(POD_NAME)", pod).replace("0.0.0.0", &pod_address(pod));
            lines.push(format!("export {}='{value}'", as_text(&variable["name"])));
        }
        lines.join("\n")
    }

    /// Sends a signal to a pod, if it still runs, and waits until it has exited.
    pub(crate) fn stop(&mut self, pod: &str, signal: &str) {
        self.stop_all(&[pod.to_owned()], signal);
    }

    /// Like [`Self::stop`], but the pods shut down at the same time.
    pub(crate) fn stop_all(&mut self, pods: &[String], signal: &str) {
        let stopping: Vec<_> = pods.iter().filter_map(|pod| self.pods.remove_entry(pod)).collect();
        for (pod, process) in &stopping {
            let kill = format!("kill -{signal} $(cat pods/{pod}/pid)");
            poll_until_some("the signal is sent", || {
                (process.result().is_some() || self.command_succeeds(&kill)).then_some(())
            });
        }
        for (_, process) in stopping {
            let _ = poll_until_some("the pod exits", || process.result());
        }
    }

    /// Waits until a pod has exited by itself.
    pub(crate) fn wait_for_exit(&mut self, pod: &str) -> Result<String, String> {
        let result = poll_until_some("the pod exits", || self.pods[pod].result());
        self.pods.remove(pod);
        result
    }

    /// Whether a probe of the pod's first container succeeds. Without that probe, the container only has to run.
    pub(crate) fn probe_succeeds(&self, pod: &str, spec: &Value, probe: &str) -> bool {
        let container = &spec["containers"][0];
        let request = &container[probe]["httpGet"];
        if request.is_null() {
            let program = as_text(&container["command"][0]);
            return self.command_succeeds(&format!("grep -x {program} /proc/$(cat pods/{pod}/pid)/comm"));
        }
        let port =
            &list_items(&container["ports"]).find(|port| port["name"] == request["port"]).unwrap()["containerPort"];
        self.command_succeeds(&format!("curl -fsm 5 http://{}:{port}{}", pod_address(pod), as_text(&request["path"])))
    }

    /// Runs a `nightjar ctl` command as `kubectl exec` would.
    pub(crate) fn exec_in_pod(&self, pod: &str, command: &str) -> Result<String, String> {
        let process = Process::start(&self.shell, &format!("cd pods/{pod}; {command}"));
        poll_until_some(command, || process.result())
    }

    /// The names of the cluster's members, and their IDs.
    pub(crate) fn cluster_members(&self) -> BTreeMap<String, Value> {
        let status = self.exec_in_pod("nightjar-0", "nightjar ctl --json cluster status").unwrap();
        let status: Value = serde_json::from_str(&status).unwrap();
        let members = list_items(&status["nodes"]).filter(|node| node["stage"] != "gone");
        members.map(|node| (as_text(&node["name"]).to_owned(), as_text(&node["id"]).into())).collect()
    }

    /// Waits until a node uses this value of `session.queue_messages`.
    pub(crate) fn wait_for_queue_limit(&self, pod: &str, limit: u32) {
        let command = format!("nightjar ctl config | grep 'queue_messages.*[^0-9]{limit}\\b'");
        poll_until_some("the setting is in force", || self.exec_in_pod(pod, &command).ok());
    }

    /// The process ID of each pod, which changes when the pod restarts.
    pub(crate) fn process_ids(&self, replicas: usize) -> String {
        self.shell.run(&format!("cat pods/nightjar-[0-{}]/pid", replicas - 1))
    }

    fn command_succeeds(&self, command: &str) -> bool {
        self.shell.start(command).wait() == 0
    }
}

/// The container's command, as the pod's user. Like OpenShift, this assigns an arbitrary user if the pod names none.
fn container_command_line(spec: &Value, container: &Value) -> String {
    let user = spec["securityContext"]["runAsUser"].as_u64().unwrap_or(1_000_680_000);
    let is_previous = as_text(&container["image"]).ends_with(PREVIOUS_IMAGE_TAG);
    let entrypoint =
        container["command"].is_null().then_some(if is_previous { "./previous/nightjar" } else { "nightjar" });
    let arguments = list_items(&container["command"]).chain(list_items(&container["args"])).map(as_text);
    let words: Vec<_> = entrypoint.into_iter().chain(arguments).collect();
    format!("unshare --map-user={user} --map-group=0 {}", words.join(" "))
}

/// The commands that give a container its volumes, and no others.
fn mount_commands(spec: &Value, container: &Value, claim: &str) -> String {
    let mut lines = vec!["mount -t tmpfs none /run/secrets".to_owned()];
    // The parent of the data volume belongs to the read-only root file system.
    lines.push("mount --bind -o ro var/lib var/lib".to_owned());
    // The sandbox itself is in /tmp, so $TMPDIR represents that directory of the read-only root file system.
    lines.push("export TMPDIR=$PWD/tmp; mkdir -p tmp; mount -t tmpfs -o ro none tmp".to_owned());
    for mount in list_items(&container["volumeMounts"]) {
        let volume =
            list_items(&spec["volumes"]).find(|volume| volume["name"] == mount["name"]).unwrap_or(&Value::Null);
        if mount["mountPath"] == "/tmp" && volume["emptyDir"].is_object() && mount["readOnly"] != true {
            lines.push("mount -t tmpfs none tmp".to_owned());
            continue;
        }
        let source = match (volume["configMap"]["name"].as_str(), volume["secret"]["secretName"].as_str()) {
            (Some(map), _) => format!("ConfigMap/{map}"),
            (_, Some(secret)) => format!("Secret/{secret}"),
            _ => format!("claims/{claim}"),
        };
        let path = as_text(&mount["mountPath"]);
        lines.push(format!("mkdir -p {path}; mount --bind {source} {path}"));
    }
    lines.join("\n")
}

impl Drop for Kubelet {
    fn drop(&mut self) {
        for (pod, process) in self.pods.iter().filter(|_| thread::panicking()) {
            let log = process.output();
            let lines: Vec<_> = log.lines().filter(|line| !line.contains(r#""client":"#)).collect();
            eprintln!("--- {pod}\n{}", lines[lines.len().saturating_sub(20)..].join("\n"));
        }
    }
}
