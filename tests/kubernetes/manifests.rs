//! The plain manifests in `deploy/kubernetes`.

use crate::objects::{Objects, RELEASED_OBJECTS_PATH, as_text, list_items, object_name};
use crate::support::{copy_directory, list_files};
use crate::tools::{find_program, run, search_path};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

#[test]
fn the_generated_files_are_up_to_date() {
    find_program("helm");
    let copy = tempfile::tempdir().unwrap();
    for directory in ["deploy/helm", "deploy/kubernetes", "deploy/prometheus"] {
        copy_directory(Path::new(directory), &copy.path().join(directory));
    }
    fs::copy("Cargo.toml", copy.path().join("Cargo.toml")).unwrap();
    run(Command::new("bash").arg(copy.path().join("deploy/helm/render.sh")).env("PATH", search_path())).unwrap();
    for file in list_files(copy.path()) {
        let is_current = fs::read(&file).ok() == fs::read(copy.path().join(&file)).ok();
        assert!(is_current, "{} is out of date: run deploy/helm/render.sh", file.display());
    }
}

#[test]
fn the_kustomization_lists_all_objects_except_the_hook() {
    let identify = |objects: Objects| -> BTreeSet<_> {
        objects.0.iter().filter(|object| object["kind"] != "Job").map(ToString::to_string).collect()
    };
    let values = fs::read_to_string("deploy/helm/plain-manifests.yaml").unwrap();
    assert_eq!(identify(Objects::from_plain_manifests()), identify(Objects::render_chart(&values)));
}

#[test]
fn the_released_names_secrets_and_immutable_fields_are_kept() {
    let (released, current) = (Objects::read(RELEASED_OBJECTS_PATH), Objects::from_plain_manifests());
    let names = |objects: &Objects| -> BTreeSet<_> {
        objects.0.iter().map(|object| format!("{}/{}", as_text(&object["kind"]), object_name(object))).collect()
    };
    assert_eq!(names(&released), names(&current));
    for field in ["serviceName", "selector", "podManagementPolicy", "volumeClaimTemplates", "replicas"] {
        assert_eq!(released.get("StatefulSet")["spec"][field], current.get("StatefulSet")["spec"][field], "{field}");
    }
    let volumes = |objects: &Objects| {
        list_items(&objects.pod_template("StatefulSet")["spec"]["volumes"]).cloned().collect::<Vec<_>>()
    };
    assert!(volumes(&current).starts_with(&volumes(&released)));
}
