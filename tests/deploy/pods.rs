//! Emulates the Kubernetes pods with Docker containers that have the names, configuration, secrets and privileges of
//! the manifests. Static checks of the files cannot show that the pods form a cluster.

use crate::deployment::{ComposeDeployment, NIGHTJAR_IMAGE};
use crate::engine::run;
use crate::read_yaml;
use crate::support::command::nightjar;
use crate::support::secrets::password_line;
use crate::support::{secs, wait_until};
use std::fs;
use std::path::Path;
use std::process::Command;

/// The containers that emulate the pods. They are stopped and removed on drop.
struct Pods<'a> {
    deployment: &'a ComposeDeployment,
    directory: tempfile::TempDir,
    /// The name of the network, which is also the prefix of the container names.
    name: String,
    /// The host name template of the pods, with `#` for the pod's number.
    host_name_template: String,
}

impl Pods<'_> {
    /// Starts a pod with its own volume and its name in the network.
    fn start(&self, number: usize) {
        let set = read_yaml("deploy/kubernetes/statefulset.yaml");
        let container = &set["spec"]["template"]["spec"]["containers"][0];
        let directory = self.directory.path();
        let mut docker = self.deployment.engine.docker_command();
        docker.args(["run", "-d", "--read-only", "--cap-drop", "ALL", "--network", &self.name]);
        docker.args([
            "--name",
            &self.container_name(number),
            "--network-alias",
            &self.host_name_template.replace('#', &number.to_string()),
        ]);
        let config = read_yaml("deploy/kubernetes/configmap.yaml");
        let pod_name = format!("nightjar-{number}");
        for variable in container["env"].as_vec().unwrap() {
            let key = variable["valueFrom"]["configMapKeyRef"]["key"].as_str();
            let value = key.map_or(&*pod_name, |key| config["data"][key].as_str().unwrap());
            docker.args(["-e", &format!("{}={value}", variable["name"].as_str().unwrap())]);
        }
        for mount in container["volumeMounts"].as_vec().unwrap() {
            let (name, path) = (mount["name"].as_str().unwrap(), mount["mountPath"].as_str().unwrap());
            if path == "/tmp" {
                docker.args(["--tmpfs", path]);
            } else if name != "data" {
                docker.args(["-v", &format!("{}:{path}:ro", directory.join(name).display())]);
            }
        }
        docker.arg(NIGHTJAR_IMAGE).args(crate::yaml_strings(&container["args"]));
        run(&mut docker);
    }

    fn container_name(&self, number: usize) -> String {
        format!("{}-{number}", self.name)
    }

    /// Sends a probe request, and returns the HTTP status line.
    fn probe_status_line(&self, number: usize, path: &str) -> String {
        let ask = format!("exec 3<>/dev/tcp/127.0.0.1/9883; printf 'GET {path} HTTP/1.0\\r\\n\\r\\n' >&3; head -1 <&3");
        let output = self
            .deployment
            .engine
            .docker_command()
            .args(["exec", &self.container_name(number), "bash", "-c", &ask])
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

impl Drop for Pods<'_> {
    fn drop(&mut self) {
        for number in 0..3 {
            if std::thread::panicking() {
                let log = self
                    .deployment
                    .engine
                    .docker_command()
                    .args(["logs", "--tail", "20", &self.container_name(number)])
                    .output();
                eprintln!("{}", log.map(|log| String::from_utf8_lossy(&log.stderr).into_owned()).unwrap_or_default());
            }
            let _ =
                self.deployment.engine.docker_command().args(["rm", "-f", "-v", &self.container_name(number)]).output();
        }
        let _ = self.deployment.engine.docker_command().args(["network", "rm", &self.name]).output();
    }
}

pub(crate) fn pods_form_a_cluster(deployment: &ComposeDeployment) {
    let set = read_yaml("deploy/kubernetes/statefulset.yaml");
    let service = set["spec"]["serviceName"].as_str().unwrap();
    let (name, host) = (format!("{}-pods", deployment.project_name), format!("nightjar-#.{service}"));
    let pods = Pods { deployment, directory: tempfile::tempdir().unwrap(), name, host_name_template: host };
    let directory = pods.directory.path();
    let config = read_yaml("deploy/kubernetes/configmap.yaml");
    for (name, text) in config["data"].as_hash().unwrap() {
        write_file(&directory.join("config").join(name.as_str().unwrap()), text.as_str().unwrap());
    }
    write_file(&directory.join("secrets/admin-token"), "not a secret, but long enough");
    write_file(&directory.join("secrets/passwords"), &password_line("client", "secret"));
    let mut certificates = nightjar();
    certificates.args(["cert", "dev"]).arg(directory.join("cluster"));
    (0..3).for_each(|number| {
        certificates.args(["--node", &pods.host_name_template.replace('#', &number.to_string())]);
    });
    run(&mut certificates);
    fs::remove_file(directory.join("cluster/cluster-ca.key")).unwrap();
    // Files that are readable for the pod's group must be readable for everybody here.
    run(Command::new("chmod").args(["-R", "a+rX"]).arg(directory));

    run(deployment.engine.docker_command().args(["network", "create", &pods.name]));
    pods.start(0);
    // A pod without its peers passes the startup probe, but is not ready.
    wait_until("the startup probe succeeds", secs(60), || pods.probe_status_line(0, "/livez").contains(" 200 "));
    assert!(pods.probe_status_line(0, "/readyz").contains(" 503 "), "ready without the others");
    (1..3).for_each(|number| pods.start(number));
    let ready = |number| pods.probe_status_line(number, "/readyz").contains(" 200 ");
    wait_until("all are ready", secs(60), || (0..3).all(ready));
    let mut status = deployment.engine.docker_command();
    status.args(["exec", &pods.container_name(2), "nightjar", "ctl", "--json", "cluster", "status"]);
    let status: serde_json::Value = serde_json::from_str(&run(&mut status)).unwrap();
    let names = status["nodes"].as_array().unwrap().iter().filter(|node| node["up"] == true);
    let mut names: Vec<_> = names.map(|node| node["name"].as_str().unwrap()).collect();
    names.sort_unstable();
    assert_eq!(names, ["nightjar-0", "nightjar-1", "nightjar-2"]);
}

fn write_file(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}
