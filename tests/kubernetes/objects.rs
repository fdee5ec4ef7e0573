//! Kubernetes objects, rendered from the chart or read from files.

use crate::tools::{find_program, run};
use serde_json::{Value, json};
use std::fs;
use std::process::Command;
use yaml_rust2::{Yaml, YamlLoader};

pub(crate) const CHART_PATH: &str = "deploy/helm/nightjar";
pub(crate) const RELEASED_OBJECTS_PATH: &str = "tests/kubernetes/released.yaml";

/// Runs Helm with a values file that contains `values`.
pub(crate) fn run_helm(arguments: &[&str], values: &str) -> Result<String, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, values).unwrap();
    // Helm must never see the developer's own cluster.
    run(Command::new(find_program("helm"))
        .args(arguments)
        .arg("--values")
        .arg(file.path())
        .env("KUBECONFIG", "/dev/null"))
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Objects(pub(crate) Vec<Value>);

impl Objects {
    #[track_caller]
    pub(crate) fn render_chart(values: &str) -> Self {
        Self::parse(&run_helm(&["template", "nightjar", CHART_PATH], values).unwrap())
    }

    pub(crate) fn parse(text: &str) -> Self {
        Self(YamlLoader::load_from_str(text).unwrap().iter().map(to_json).filter(|object| !object.is_null()).collect())
    }

    pub(crate) fn read(path: &str) -> Self {
        Self::parse(&fs::read_to_string(path).unwrap())
    }

    /// The resources of `deploy/kubernetes/kustomization.yaml`.
    pub(crate) fn from_plain_manifests() -> Self {
        let read = |file: &str| Self::read(&format!("deploy/kubernetes/{file}")).0;
        Self(list_items(&read("kustomization.yaml")[0]["resources"]).flat_map(|file| read(as_text(file))).collect())
    }

    pub(crate) fn all_of_kind(&self, kind: &'static str) -> impl Iterator<Item = &Value> {
        self.0.iter().filter(move |object| object["kind"] == kind)
    }

    /// The first object of a kind.
    #[track_caller]
    pub(crate) fn get(&self, kind: &'static str) -> &Value {
        self.all_of_kind(kind).next().unwrap_or_else(|| panic!("there is no {kind}"))
    }

    /// The pod template of a StatefulSet or Job.
    #[track_caller]
    pub(crate) fn pod_template(&self, kind: &'static str) -> &Value {
        &self.get(kind)["spec"]["template"]
    }
}

fn to_json(yaml: &Yaml) -> Value {
    match yaml {
        Yaml::String(text) | Yaml::Real(text) => json!(text),
        Yaml::Integer(number) => json!(number),
        Yaml::Boolean(flag) => json!(flag),
        Yaml::Array(items) => items.iter().map(to_json).collect(),
        Yaml::Hash(map) => map.iter().map(|(key, value)| (key.as_str().unwrap(), to_json(value))).collect(),
        _ => Value::Null,
    }
}

/// The items of a list, which may be absent.
pub(crate) fn list_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

#[track_caller]
pub(crate) fn as_text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("expected a string, found {value}"))
}

#[track_caller]
pub(crate) fn object_name(object: &Value) -> &str {
    as_text(&object["metadata"]["name"])
}

/// The containers of a pod specification, in the order in which they run.
pub(crate) fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    list_items(&pod["initContainers"]).chain(list_items(&pod["containers"]))
}
