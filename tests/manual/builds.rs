//! Checks the manual's cargo and make commands. A test cannot run them without building or starting itself, so it
//! checks that each selects an existing target or test.

use crate::commands::{all_commands, arguments_of_program};
use crate::support::need;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// A test function, with its full name as cargo shows it.
struct TestFunction {
    name: String,
    is_ignored: bool,
}

/// Lists the tests of a module and of its submodules, whose files are in `directory`.
fn list_module_tests(file: &Path, directory: &Path, path: &str) -> Vec<TestFunction> {
    let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    let (mut tests, mut inside, mut is_test, mut is_ignored) = (Vec::new(), path.to_owned(), false, false);
    for line in text.lines() {
        let words: Vec<&str> = line.split([' ', '(', ')']).filter(|word| !word.is_empty()).collect();
        match words[..] {
            ["#[test]"] | ["#[tokio::test]" | "#[tokio::test", ..] => is_test = true,
            ["#[ignore" | "#[ignore]", ..] => is_ignored = true,
            ["fn", name, ..] | ["async", "fn", name, ..] if is_test => {
                tests.push(TestFunction { name: format!("{inside}{name}"), is_ignored });
                (is_test, is_ignored) = (false, false);
            }
            ["mod", name, "{"] => inside = format!("{path}{name}::"),
            ["}"] if line == "}" => path.clone_into(&mut inside),
            ["mod", name] | ["pub", .., "mod", name] => {
                let name = name.trim_end_matches(';');
                for file in [format!("{name}.rs"), format!("{name}/mod.rs")].map(|file| directory.join(file)) {
                    if file.exists() {
                        tests.extend(list_module_tests(&file, &directory.join(name), &format!("{inside}{name}::")));
                    }
                }
            }
            _ => {}
        }
    }
    tests
}

/// Describes the target or test that a cargo command names but that does not exist, if any.
fn describe_missing_target(words: &[&str]) -> Option<String> {
    let (mut package, mut root, mut filters) = (PathBuf::from("."), None, Vec::new());
    let runs_tests = words.first() == Some(&"test");
    // What follows `--` in another command belongs to the program.
    let mut rest = words.iter().skip(1).take_while(|word| runs_tests || **word != "--");
    while let Some(&word) = rest.next() {
        let mut value = || *rest.next().unwrap();
        let exists = match word {
            "-p" => {
                package = value().replace("nightjar-", "src/").into();
                package.is_dir()
            }
            "--test" => {
                let program = package.join("tests").join(value());
                root = [program.join("main.rs"), program.with_extension("rs")].into_iter().find(|file| file.exists());
                root.is_some()
            }
            "--example" => {
                let example = package.join("examples").join(value());
                example.is_dir() || example.with_extension("rs").exists()
            }
            "--profile" => fs::read_to_string("Cargo.toml").unwrap().contains(&format!("[profile.{}]", value())),
            "--test-threads" => value().parse::<u8>().is_ok(),
            filter if !filter.starts_with('-') => {
                filters.push(filter);
                true
            }
            _ => true,
        };
        if !exists {
            return Some(format!("the value of {word}"));
        }
    }
    if !runs_tests || (root.is_none() && filters.is_empty()) {
        return None;
    }
    let root = root.unwrap_or_else(|| package.join("src/lib.rs"));
    let mut tests = list_module_tests(&root, root.parent().unwrap(), "");
    tests.retain(|test| test.is_ignored == words.contains(&"--ignored"));
    if filters.is_empty() {
        filters.push("");
    }
    let selects = |filter: &&str| tests.iter().any(|test| test.name.contains(filter));
    filters.into_iter().find(|filter| !selects(filter)).map(|filter| format!("a test that `{filter}` runs"))
}

#[track_caller]
fn assert_target_exists(command: &str, place: &str) {
    if let Some(what) = arguments_of_program(command, "cargo").and_then(|words| describe_missing_target(&words)) {
        panic!("{place}: `{command}` lacks {what}");
    }
}

/// Runs a command without the environment variables that cargo and make set for this test, and returns its output.
#[track_caller]
fn run_with_clean_environment(program: &str, arguments: &[&str]) -> String {
    let mut command = Command::new(program);
    let output = command.args(arguments).env_clear().env("PATH", env::var_os("PATH").unwrap()).output().unwrap();
    assert!(output.status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_command_that_would_run_no_test_is_noticed() {
    let selects = |command: &str| describe_missing_target(&command.split(' ').collect::<Vec<_>>()).is_none();
    assert!(selects("test --test manual builds::a_command_that -- --test-threads 1"));
    assert!(!selects("test --test manual builds::a_command_that -- --ignored"));
    assert!(!selects("test --test manual commands::a_command_that"), "it is in another module");
    assert!(!selects("test --test manual assert_target_exists"), "it is not a test");
    assert!(!selects("test --test none") && !selects("run --example none") && !selects("build --profile none"));
}

#[test]
fn each_cargo_command_selects_an_existing_target() {
    let mut commands = all_commands();
    commands.retain(|command, _| arguments_of_program(command, "cargo").is_some());
    assert!(commands.len() > 20, "{commands:?}");
    commands.iter().for_each(|(command, page)| assert_target_exists(command, page));
}

#[test]
fn each_make_command_has_a_recipe() {
    need("make", Command::new("make").arg("--version").output().is_ok());
    let mut seen = 0;
    for (command, page) in
        all_commands().into_iter().filter(|(command, _)| arguments_of_program(command, "make").is_some())
    {
        let recipe = run_with_clean_environment("sh", &["-c", &command.replacen("make", "make --dry-run --silent", 1)]);
        assert!(!recipe.is_empty(), "{page}: `{command}` does nothing");
        for line in recipe.lines() {
            assert_target_exists(line, &page);
            let script = line.split(' ').find(|word| word.ends_with(".sh"));
            assert!(script.is_none_or(|script| Path::new(script).exists()), "{page}: `{command}` runs {line}");
            if let Some(parts) = arguments_of_program(line, "tests/long.sh") {
                // Make the script print its cargo commands instead of running them, and skip building old releases.
                let script_output = run_with_clean_environment(
                    "env",
                    &[&["CARGO=echo", "NIGHTJAR_OLD_BIN=.", "tests/long.sh"], &*parts].concat(),
                );
                let runs = script_output.lines().filter(|line| !line.starts_with("---"));
                runs.for_each(|run| assert_target_exists(&format!("cargo {run}"), "tests/long.sh"));
            }
        }
        seen += 1;
    }
    assert!(seen > 15, "{seen}");
}

#[test]
fn environment_variables_in_build_commands_are_used_by_the_code() {
    let read = run_with_clean_environment("grep", &["-rhoE", "--include=*.rs", "\"NIGHTJAR_[A-Z_]+\"", "src", "tests"]);
    let read: BTreeSet<&str> = read.lines().map(|name| name.trim_matches('"')).collect();
    let mut seen = 0;
    for (command, page) in all_commands() {
        if ["cargo", "make"].iter().any(|program| arguments_of_program(&command, program).is_some()) {
            let names = command.split(' ').filter_map(|word| Some(word.split_once('=')?.0));
            // A name with two consecutive underscores is a broker setting.
            for name in names.filter(|name| name.starts_with("NIGHTJAR_") && !name.contains("__")) {
                assert!(read.contains(name), "{page}: no test reads {name}");
                seen += 1;
            }
        }
    }
    assert!(seen > 10, "{seen}");
}
