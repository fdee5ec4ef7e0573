//! What the manual's commands name exists, also where they are not run: in running text, and behind Docker, cargo or make.

use crate::pages;
use crate::support::broker::program;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

/// The commands of a page's examples.
fn in_examples(page: &str) -> Vec<String> {
    pages::blocks(page).iter().flat_map(pages::Block::steps).map(|step| step.command).collect()
}

/// The commands of all pages, and all that their text has in backticks, each with a page.
fn all() -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    for page in pages::all() {
        let text = fs::read_to_string(&page).unwrap();
        let quoted = text.lines().flat_map(|line| line.split('`').skip(1).step_by(2)).map(String::from);
        all.extend(quoted.chain(in_examples(&page)).map(|command| (command, page.clone())));
    }
    all
}

/// The arguments of `program` in a command, if that starts it.
fn arguments<'c>(command: &'c str, program: &str) -> Option<Vec<&'c str>> {
    let is_prefix = |word: &&str| word.contains('=') || ["sudo", "-E", "env"].contains(word);
    let mut words = command.split_whitespace().skip_while(is_prefix);
    (words.next()? == program).then(|| words.collect())
}

/// The arguments of `nightjar`, on this machine or in a container.
fn arguments_of_nightjar(command: &str) -> Option<Vec<&str>> {
    let words: Vec<&str> = command.split_whitespace().collect();
    if command.contains("docker run ") || command.contains(" exec ") {
        let image_or_program = words.iter().rposition(|word| *word == "nightjar")?;
        return Some(words[image_or_program + 1..].to_vec());
    }
    arguments(command, "nightjar")
}

#[test]
fn the_commands_of_nightjar_exist() {
    let mut seen = BTreeSet::new();
    for (command, page) in all() {
        let Some(words) = arguments_of_nightjar(&command) else { continue };
        // What follows belongs to the shell, or has words in quotes, which `tests/config/examples.rs` reads.
        let is_plain = |word: &&str| !word.starts_with(['&', '|', '>', '\'', '…']);
        let mut words: Vec<&str> = words.into_iter().take_while(is_plain).collect();
        // Running text names an option without its value.
        let last_option = words.pop_if(|word| word.starts_with("--"));
        if seen.insert(format!("{words:?} {last_option:?}")) {
            let help = Command::new(program()).args(&words).arg("--help").output().unwrap();
            let is_known = last_option.is_none_or(|option| String::from_utf8_lossy(&help.stdout).contains(option));
            assert!(help.status.success() && is_known, "{page}: {command}\n{}", String::from_utf8_lossy(&help.stderr));
        }
    }
    assert!(seen.len() > 100, "{seen:?}");
}

#[test]
fn the_targets_of_make_exist() {
    let (makefile, long) = (fs::read_to_string("Makefile").unwrap(), fs::read_to_string("tests/long.sh").unwrap());
    let targets: Vec<&str> =
        makefile.lines().find_map(|line| line.strip_prefix(".PHONY: ")).unwrap().split(' ').collect();
    let mut seen = 0;
    for (command, page) in all() {
        for word in arguments(&command, "make").into_iter().flatten().take_while(|word| !word.starts_with("ARCH=")) {
            let exists = word
                .strip_prefix("PART=")
                .map_or(targets.contains(&word), |part| long.contains(&format!("\n{part}()")));
            assert!(exists, "{page}: {command}");
            seen += 1;
        }
    }
    assert!(seen > 15, "{seen}");
}

/// The names of the functions, modules and files in a folder of sources.
fn names_in(folder: &Path) -> String {
    let mut names = String::new();
    for path in fs::read_dir(folder).unwrap().map(|file| file.unwrap().path()) {
        if path.is_dir() {
            names += &names_in(&path);
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let lines = text.lines().filter(|line| line.contains("fn ") || line.contains("mod "));
            names.extend(lines.filter_map(|line| line.split('(').next()).chain(path.to_str()));
        }
    }
    names
}

#[test]
fn the_tests_examples_and_profiles_of_cargo_exist() {
    let manifest = fs::read_to_string("Cargo.toml").unwrap();
    let mut seen = 0;
    for (command, page) in all() {
        let Some(words) = arguments(&command, "cargo") else { continue };
        let (mut package, mut sources) = (String::from("."), String::from("src"));
        let mut words = words.iter().skip(1).take_while(|word| **word != "--");
        while let Some(&word) = words.next() {
            let mut value = || *words.next().unwrap();
            let exists = match word {
                "-p" => {
                    package = value().replace("nightjar-", "src/");
                    sources.clone_from(&package);
                    Path::new(&package).is_dir()
                }
                "--test" => {
                    sources = format!("{package}/tests/{}", value());
                    Path::new(&sources).is_dir() || Path::new(&format!("{sources}.rs")).is_file()
                }
                "--example" => Path::new(&format!("{package}/examples/{}.rs", value())).is_file(),
                "--profile" => manifest.contains(&format!("[profile.{}]", value())),
                filter if command.contains("cargo test") && !filter.starts_with('-') => {
                    let names = names_in(Path::new(&sources));
                    filter.split("::").all(|name| names.contains(name))
                }
                _ => continue,
            };
            assert!(exists, "{page}: `{word}` in {command}");
            seen += 1;
        }
    }
    assert!(seen > 20, "{seen}");
}

#[test]
fn the_files_of_the_repository_exist() {
    let mut seen = 0;
    for (command, page) in all() {
        let is_ours = |word: &&str| ["deploy/", "tests/", "docs/"].iter().any(|folder| word.starts_with(folder));
        // `secrets.sh` makes the secrets.
        for word in command.split(' ').filter(is_ours).filter(|word| *word != "deploy/compose/secrets") {
            assert!(Path::new(word.split("::").next().unwrap()).exists(), "{page}: {command}");
            seen += 1;
        }
    }
    assert!(seen > 20, "{seen}");
}

#[test]
fn no_command_is_on_two_pages() {
    /// Shorter ones, as `nightjar ctl reload`, are steps of many things.
    const WORDS: usize = 4;
    let mut first_on = BTreeMap::new();
    for page in pages::all() {
        for command in in_examples(&page).into_iter().filter(|command| command.split(' ').count() >= WORDS) {
            assert_eq!(*first_on.entry(command.clone()).or_insert(page.clone()), page, "{command}");
        }
    }
}
