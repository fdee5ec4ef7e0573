//! The examples of the manual, as they stand there: each configuration has no mistake, and each command is known.

use super::Setup;
use nightjar::config::internal::Config;
use std::fs;
use std::path::Path;
use std::process::{Command, Output};

/// The folders of the files in the examples.
const FOLDERS: [&str; 2] = ["/etc/nightjar", "/run/secrets"];

/// The README and every page, with its name.
fn pages() -> Vec<(String, String)> {
    let root = Path::new(".");
    let folders = ["docs", "docs/dev"].into_iter().flat_map(|folder| fs::read_dir(root.join(folder)).unwrap());
    let docs = folders.map(|entry| entry.unwrap().path());
    let pages = docs.filter(|path| path.extension().is_some_and(|of| of == "md")).chain([root.join("README.md")]);
    pages.map(|path| (path.display().to_string(), fs::read_to_string(path).unwrap())).collect()
}

/// The blocks of a page in one language.
fn blocks<'p>(page: &'p str, language: &str) -> Vec<&'p str> {
    let opening = format!("```{language}\n");
    page.split(&*opening).skip(1).filter_map(|rest| rest.split_once("```")).map(|(block, _)| block).collect()
}

/// The program, with the authorities in `folder` in place of the system's.
fn nightjar(folder: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_nightjar"));
    command.current_dir(folder);
    command.args(arguments).env_clear().env("SSL_CERT_FILE", folder.join("tls/ca.crt")).output().unwrap()
}

/// Makes the files in `folder` that the examples use: certificates and keys, password files, secrets.
fn make_files(folder: &Path, page: &str) {
    let tls = folder.join("tls");
    let made = nightjar(folder, &["cert", "dev", tls.to_str().unwrap()]);
    assert!(made.status.success(), "{made:?}");
    fs::create_dir(folder.join("conf.d")).unwrap();
    let named = FOLDERS.iter().chain(&["."]).flat_map(|at| page.split(&format!("\"{at}/")).skip(1).collect::<Vec<_>>());
    let names = named.filter_map(|rest| rest.split('"').next());
    for name in names.filter(|name| !name.starts_with("tls/") && !name.contains('*') && !name.ends_with("data")) {
        let made = match name {
            _ if name.ends_with("key") => fs::read(tls.join("server.key")).unwrap(),
            _ if name.ends_with("ca.crt") || name.ends_with("ca.pem") => fs::read(tls.join("ca.crt")).unwrap(),
            _ if [".crt", ".pem", "certificate"].iter().any(|end| name.ends_with(end)) => {
                fs::read(tls.join("server.crt")).unwrap()
            }
            _ if name.ends_with("rules") || name.ends_with("passwords") => Vec::new(),
            "jwks.json" => br#"{"keys": [{"kty": "oct", "k": "YSBzZWNyZXQgb2Ygc29tZSBsZW5ndGg"}]}"#.to_vec(),
            _ => super::cluster_secret::SECRET.into(),
        };
        fs::write(folder.join(name), made).unwrap();
    }
}

#[test]
fn every_example_is_a_valid_configuration() {
    let mut seen = 0;
    for (name, page) in pages() {
        let folder = tempfile::tempdir().unwrap();
        let examples = blocks(&page, "toml");
        if !examples.is_empty() {
            make_files(folder.path(), &page);
        }
        for example in examples {
            seen += 1;
            let here = folder.path().to_str().unwrap();
            let setup = Setup::file(&FOLDERS.iter().fold(example.to_owned(), |text, at| text.replace(at, here)));
            let checked = nightjar(folder.path(), &["check-config", "--config", setup.path().to_str().unwrap()]);
            let reported = String::from_utf8_lossy(&checked.stderr);
            assert_eq!(checked.status.code(), Some(0), "{name}\n{example}\n{reported}");
        }
    }
    assert!(seen > 20, "{seen}");
}

/// The words of a shell line without quotes; none for a comment.
fn words(line: &str) -> Vec<String> {
    let (mut words, mut quote, mut within) = (Vec::new(), None, false);
    for character in line.trim().trim_start_matches("$ ").chars() {
        if quote.is_none() && character.is_whitespace() {
            within = false;
            continue;
        }
        if character == '#' && !within {
            break;
        }
        if !within {
            words.push(String::new());
            within = true;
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
    let mut seen = 0;
    for (name, page) in pages() {
        let page = page.replace("\\\n", " ");
        for line in blocks(&page, "sh").into_iter().chain(blocks(&page, "console")).flat_map(str::lines) {
            let words = words(line);
            // Commands such as `docker exec nightjar …` are not ours.
            let user = if words.first().is_some_and(|word| word == "sudo") { 1 } else { 0 };
            let user = user + if words.get(user).is_some_and(|word| word == "-u") { 2 } else { 0 };
            let is_ours = |word: &String| matches!(&**word, "nightjar" | "target/release/nightjar");
            if !words.get(user).is_some_and(is_ours) {
                continue;
            }
            // The rest of the shell line does not belong to the program.
            let ends = |word: &String| matches!(&**word, "&" | "&&" | "|" | ";") || word.starts_with('>');
            let arguments = words[user + 1..].iter().take_while(|word| !ends(word)).map(String::as_str);
            let arguments: Vec<&str> = arguments.chain(["--help"]).collect();
            let reported = nightjar(Path::new("/"), &arguments);
            assert!(reported.status.success(), "{name}: {line}\n{}", String::from_utf8_lossy(&reported.stderr));
            seen += 1;
        }
    }
    assert!(seen > 40, "{seen}");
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
