//! Checks that the commands, options and files that the manual mentions exist, also in prose, Docker commands and
//! diagrams.

use crate::pages;
use crate::support::command::nightjar;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The commands of a page's examples.
fn example_commands(page: &str) -> Vec<String> {
    pages::code_blocks(page).iter().flat_map(pages::CodeBlock::steps).map(|step| step.command).collect()
}

/// Every example command and inline code span in the manual, mapped to a page that contains it.
pub(crate) fn all_commands() -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    for page in pages::all_paths() {
        let text = fs::read_to_string(&page).unwrap();
        let quoted = text.lines().flat_map(|line| line.split('`').skip(1).step_by(2)).map(String::from);
        all.extend(quoted.chain(example_commands(&page)).map(|command| (command, page.clone())));
    }
    all
}

/// The arguments of `command`, if it runs `program`.
pub(crate) fn arguments_of_program<'c>(command: &'c str, program: &str) -> Option<Vec<&'c str>> {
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
    arguments_of_program(command, "nightjar")
}

#[test]
fn documented_nightjar_commands_exist() {
    let mut seen = BTreeSet::new();
    for (command, page) in all_commands() {
        let Some(words) = arguments_of_nightjar(&command) else { continue };
        // Stop at shell syntax and at quoted words. `tests/config/examples.rs` checks commands with quoted words.
        let is_plain = |word: &&str| !word.starts_with(['&', '|', '<', '>', '\'', '…']);
        let mut words: Vec<&str> = words.into_iter().take_while(is_plain).collect();
        // Prose may mention an option without its value.
        let last_option = words.pop_if(|word| word.starts_with("--"));
        if seen.insert(format!("{words:?} {last_option:?}")) {
            let help = nightjar().args(&words).arg("--help").output().unwrap();
            let is_known = last_option.is_none_or(|option| String::from_utf8_lossy(&help.stdout).contains(option));
            assert!(help.status.success() && is_known, "{page}: {command}\n{}", String::from_utf8_lossy(&help.stderr));
        }
    }
    assert!(seen.len() > 100, "{seen:?}");
}

#[test]
fn documented_repository_paths_exist() {
    let mut seen = 0;
    for (command, page) in all_commands() {
        let is_ours = |word: &&str| ["deploy/", "tests/", "docs/"].iter().any(|directory| word.starts_with(directory));
        // These files belong to the operator of a Compose deployment.
        let is_local = |word: &&str| word.ends_with(".local.toml") || word.split('/').any(|part| part == "secrets");
        for word in command.split(' ').filter(is_ours).filter(|word| !is_local(word)) {
            assert!(Path::new(word.split("::").next().unwrap()).exists(), "{page}: {command}");
            seen += 1;
        }
    }
    assert!(seen > 20, "{seen}");
}

#[test]
fn architecture_diagrams_name_existing_directories_and_functions() {
    let drawings = pages::code_blocks("docs/dev/architecture.md");
    let drawing = |beginning: &str| &drawings.iter().find(|block| block.has_prefix(beginning)).unwrap().text;
    let drawn: BTreeSet<&str> =
        drawing("text 8  src/").split([' ', ',', '\n']).filter(|word| word.starts_with("src/")).collect();
    assert!(drawn.iter().all(|path| Path::new(path).exists()), "{drawn:?}");
    for directory in fs::read_dir("src").unwrap().map(|entry| entry.unwrap().path()) {
        let is_drawn = drawn.contains(&*format!("{}/", directory.display()));
        assert!(is_drawn || !directory.join("Cargo.toml").exists(), "{} is in no layer", directory.display());
    }

    for line in drawing("text  1  broker/").lines() {
        let columns: Vec<&str> = line.split("  ").map(str::trim).filter(|column| !column.is_empty()).collect();
        let (package, files) = columns[1].split_once('/').unwrap();
        let first = Path::new("src").join(package).join("src").join(files.split(", ").next().unwrap());
        let files = files.split(", ").map(|file| first.with_file_name(Path::new(file).file_name().unwrap()));
        let source: String = files.map(|file| fs::read_to_string(file).expect(line)).collect();
        for name in columns[2].split([' ', ',', ':', '→']).filter(|name| !name.is_empty()) {
            let call = if name.starts_with(char::is_uppercase) { "" } else { "(" };
            assert!(source.contains(&format!("{name}{call}")), "`{name}` in {line}");
        }
    }
}

#[test]
fn no_command_is_on_two_pages() {
    /// Shorter commands, such as `nightjar ctl reload`, are steps of many procedures and may be repeated.
    const MIN_UNIQUE_COMMAND_WORDS: usize = 4;
    let mut first_on = BTreeMap::new();
    // The README repeats the command that starts a cluster.
    for page in pages::all_paths().into_iter().filter(|page| page != "README.md") {
        for command in
            example_commands(&page).into_iter().filter(|command| command.split(' ').count() >= MIN_UNIQUE_COMMAND_WORDS)
        {
            assert_eq!(*first_on.entry(command.clone()).or_insert(page.clone()), page, "{command}");
        }
    }
}
