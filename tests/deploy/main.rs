//! Checks the files in `deploy/` and runs them as processes. With `NIGHTJAR_DOCKER=1`, it also runs them in containers.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod compose;
mod deployment;
mod engine;
mod files;
mod image;
mod manual;
mod metrics;
mod mosquitto;
#[path = "../manual/pages.rs"]
#[expect(dead_code, reason = "only one page is read here")]
mod pages;
mod pods;
mod processes;
mod project;
mod prometheus;
mod recipes;
mod traffic;
mod upgrade;

use nightjar_test_support as support;
use std::fs;
use std::path::PathBuf;
use yaml_rust2::{Yaml, YamlLoader};

/// A path relative to the source tree.
fn source_path(path: &str) -> PathBuf {
    path.into()
}

fn read_source_file(path: &str) -> String {
    fs::read_to_string(source_path(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Reads a YAML file with one document.
fn read_yaml(path: &str) -> Yaml {
    let mut documents =
        YamlLoader::load_from_str(&read_source_file(path)).unwrap_or_else(|error| panic!("{path}: {error}"));
    assert_eq!(documents.len(), 1, "{path}");
    documents.remove(0)
}

/// Lists the files below `directory` that have one of these suffixes, relative to the source tree.
fn list_files(directory: &str, ends: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(source_path(directory)).unwrap() {
        let entry = entry.unwrap();
        let path = format!("{directory}/{}", entry.file_name().to_str().unwrap());
        if entry.file_type().unwrap().is_dir() {
            found.extend(list_files(&path, ends));
        } else if ends.iter().any(|end| path.ends_with(end)) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// The strings in a YAML list.
fn yaml_strings(list: &Yaml) -> Vec<&str> {
    list.as_vec().map(|items| items.iter().filter_map(Yaml::as_str).collect()).unwrap_or_default()
}

/// The keys of a map.
fn yaml_keys(map: &Yaml) -> Vec<&str> {
    map.as_hash().map(|map| map.keys().filter_map(Yaml::as_str).collect()).unwrap_or_default()
}
