//! Checks that every example configuration in the manual is valid and that every example command exists.

use super::ConfigSetup;
use nightjar_config::Config;
use nightjar_test_support::command::nightjar;
use std::fs;
use std::path::Path;
use std::process::Output;

/// The directories that the examples refer to.
const EXAMPLE_DIRECTORIES: [&str; 2] = ["/etc/nightjar", "/run/secrets"];

/// The path and text of the README and of every page of the manual.
fn manual_pages() -> Vec<(String, String)> {
    let root = Path::new(".");
    let directories =
        ["docs", "docs/dev"].into_iter().flat_map(|directory| fs::read_dir(root.join(directory)).unwrap());
    let docs = directories.map(|entry| entry.unwrap().path());
    let pages =
        docs.filter(|path| path.extension().is_some_and(|extension| extension == "md")).chain([root.join("README.md")]);
    pages.map(|path| (path.display().to_string(), fs::read_to_string(path).unwrap())).collect()
}

/// The page's fenced code blocks in the given language.
fn code_blocks<'p>(page: &'p str, language: &str) -> Vec<&'p str> {
    let opening = format!("```{language}\n");
    page.split(&*opening).skip(1).filter_map(|rest| rest.split_once("```")).map(|(block, _)| block).collect()
}

/// Runs `nightjar` in `directory`, trusting the CA in that directory instead of the system's CAs.
fn run_nightjar(directory: &Path, arguments: &[&str]) -> Output {
    let mut command = nightjar();
    command.current_dir(directory);
    command.args(arguments).env_clear().env("SSL_CERT_FILE", directory.join("tls/ca.crt")).output().unwrap()
}

/// Creates the files that the page's examples use: certificates, keys, password files and secrets.
fn create_example_files(directory: &Path, page: &str) {
    let tls = directory.join("tls");
    let output = run_nightjar(directory, &["cert", "dev", tls.to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
    fs::create_dir(directory.join("conf.d")).unwrap();
    let named = EXAMPLE_DIRECTORIES
        .iter()
        .chain(&["."])
        .flat_map(|prefix| page.split(&format!("\"{prefix}/")).skip(1).collect::<Vec<_>>());
    let names = named.filter_map(|rest| rest.split('"').next());
    for name in names.filter(|name| !name.starts_with("tls/") && !name.contains('*') && !name.ends_with("data")) {
        let contents = match name {
            _ if name.ends_with("key") => fs::read(tls.join("server.key")).unwrap(),
            _ if name.ends_with("ca.crt") || name.ends_with("ca.pem") => fs::read(tls.join("ca.crt")).unwrap(),
            _ if [".crt", ".pem", "certificate"].iter().any(|end| name.ends_with(end)) => {
                fs::read(tls.join("server.crt")).unwrap()
            }
            _ if name.ends_with("rules") || name.ends_with("passwords") => Vec::new(),
            "jwks.json" => br#"{"keys": [{"kty": "oct", "k": "YSBzZWNyZXQgb2Ygc29tZSBsZW5ndGg"}]}"#.to_vec(),
            _ => super::cluster_secret::CLUSTER_SECRET.into(),
        };
        fs::write(directory.join(name), contents).unwrap();
    }
}

#[test]
fn every_example_is_a_valid_configuration() {
    let mut count = 0;
    for (name, page) in manual_pages() {
        let directory = tempfile::tempdir().unwrap();
        let examples = code_blocks(&page, "toml");
        if !examples.is_empty() {
            create_example_files(directory.path(), &page);
        }
        for example in examples {
            count += 1;
            let is_open_to_all = example.contains("anonymous = true") && !example.contains("\"127.0.0.1:");
            assert!(!is_open_to_all, "{name}: a reader who copies this example opens the broker:\n{example}");
            let directory_path = directory.path().to_str().unwrap();
            let setup = ConfigSetup::with_file(
                &EXAMPLE_DIRECTORIES
                    .iter()
                    .fold(example.to_owned(), |text, prefix| text.replace(prefix, directory_path)),
            );
            let checked =
                run_nightjar(directory.path(), &["check-config", "--config", setup.config_path().to_str().unwrap()]);
            let reported = String::from_utf8_lossy(&checked.stderr);
            assert_eq!(checked.status.code(), Some(0), "{name}\n{example}\n{reported}");
        }
    }
    assert!(count > 20, "{count}");
}

/// Splits a shell line into words, removing quotes and comments.
fn shell_words(line: &str) -> Vec<String> {
    let (mut words, mut quote, mut in_word) = (Vec::new(), None, false);
    for character in line.trim().trim_start_matches("$ ").chars() {
        if quote.is_none() && character.is_whitespace() {
            in_word = false;
            continue;
        }
        if character == '#' && !in_word {
            break;
        }
        if !in_word {
            words.push(String::new());
            in_word = true;
        }
        match (character, quote) {
            ('\'' | '"', None) => quote = Some(character),
            _ if quote == Some(character) => quote = None,
            _ => words.last_mut().unwrap().push(character),
        }
    }
    words
}

#[test]
fn every_command_in_the_manual_exists() {
    let mut count = 0;
    for (name, page) in manual_pages() {
        let page = page.replace("\\\n", " ");
        for line in code_blocks(&page, "sh").into_iter().chain(code_blocks(&page, "console")).flat_map(str::lines) {
            let words = shell_words(line);
            // Check only lines that run `nightjar` directly or through `sudo`, not `docker exec nightjar …`.
            let program_index = if words.first().is_some_and(|word| word == "sudo") { 1 } else { 0 };
            let program_index =
                program_index + if words.get(program_index).is_some_and(|word| word == "-u") { 2 } else { 0 };
            let is_nightjar = |word: &String| matches!(&**word, "nightjar" | "target/release/nightjar");
            if !words.get(program_index).is_some_and(is_nightjar) {
                continue;
            }
            // The arguments end at a shell operator or redirection.
            let is_operator = |word: &String| matches!(&**word, "&" | "&&" | "|" | ";") || word.starts_with('>');
            let arguments = words[program_index + 1..].iter().take_while(|word| !is_operator(word)).map(String::as_str);
            let arguments: Vec<&str> = arguments.chain(["--help"]).collect();
            let reported = run_nightjar(Path::new("/"), &arguments);
            assert!(reported.status.success(), "{name}: {line}\n{}", String::from_utf8_lossy(&reported.stderr));
            count += 1;
        }
    }
    assert!(count > 40, "{count}");
}

#[test]
fn every_preset_has_its_example() {
    let page = fs::read_to_string("docs/bridge-presets.md").unwrap();
    let manual = Config::manual();
    let (_, setting) = manual.split_once("### `bridges.NAME.preset`\n").unwrap();
    let (_, names) = setting.lines().find_map(|line| line.split_once("one of ")).unwrap();
    let presets: Vec<&str> = names.split('"').skip(1).step_by(2).filter(|name| *name != "none").collect();
    assert!(presets.len() > 4, "{presets:?}");
    for preset in presets {
        assert!(page.contains(&format!("preset = \"{preset}\"\n")), "{preset} has no example");
    }
}
