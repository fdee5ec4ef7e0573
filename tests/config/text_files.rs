//! Encodings, whitespace, size limits and error limits of user-edited files.

use super::ConfigSetup;
use nightjar_config::access;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Commands that read the file `input`.
const FILE_READING_COMMANDS: [&str; 7] = [
    "check-config --config input",
    "check-config --set access.rules=input",
    "check-config --set access.mosquitto_acl=input",
    "check-config --set auth.password_file=input",
    "passwd list input",
    "import mosquitto --dry-run --conf input",
    "store import input --data data",
];

/// Runs a shell command with 1 GB of address space. Returns its exit code and standard error.
pub(super) fn run_with_memory_limit(directory: &Path, command: &str) -> (i32, String) {
    let programs = Path::new(env!("CARGO_BIN_EXE_nightjar")).parent().unwrap();
    let script = format!("ulimit -v 1000000; PATH=\"$0:$PATH\"; {command}");
    let output = Command::new("sh").args(["-c", &script]).arg(programs).current_dir(directory).output().unwrap();
    (output.status.code().unwrap_or(-1), String::from_utf8(output.stderr).unwrap())
}

fn encode_as_utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn concatenated_files_are_decoded_or_the_cause_is_named() {
    assert_eq!(access::decode_text("\u{feff}a\r\n\u{feff}\u{feff}b\r".into()).unwrap(), "a\nb\n");
    assert_eq!(access::decode_text(encode_as_utf16("\u{feff}a\r\n").repeat(2)).unwrap(), "a\na\n");
    for parts in [
        ["a\n".into(), encode_as_utf16("b\n")],
        ["a\n".into(), encode_as_utf16("\u{feff}b\n")],
        [encode_as_utf16("\u{feff}a\n"), "bcd\n".into()],
    ] {
        assert!(access::decode_text(parts.concat()).unwrap_err().contains("UTF-16"));
    }
}

#[test]
fn tokens_are_trimmed_and_keys_keep_their_whitespace_with_a_warning() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("secret");
    let setup = ConfigSetup::with_file(&format!("admin.token_file = {file:?}\nauth.jwt_secret_file = {file:?}"))
        .with_variable("NIGHTJAR_ADMIN__READ_TOKEN", "fedcba9876543210\n");
    fs::write(&file, "\u{feff}0123456789abcdef \r\n").unwrap();
    let config = setup.load_config();
    assert_eq!(config.admin.token.unwrap().reveal(), "0123456789abcdef");
    assert_eq!(config.admin.read_token.unwrap().reveal(), "fedcba9876543210");
    assert_eq!(config.auth.jwt_secret.unwrap().reveal(), "0123456789abcdef ");
    let (code, text) =
        run_with_memory_limit(setup.directory.path(), "nightjar check-config --config nightjar.toml >&2");
    assert!(code == 0 && text.contains("auth.jwt_secret ends with whitespace"), "{text}");
    fs::write(&file, "# the token\n0123456789abcdef\n").unwrap();
    assert!(setup.load_errors()[0].contains("several lines"));
}

#[test]
fn passwords_are_read_alike_from_files_and_standard_input() {
    let directory = tempfile::tempdir().unwrap();
    let run = |command: &str| run_with_memory_limit(directory.path(), command);
    assert!(run("echo secret | nightjar passwd add --stdin users ann").1.contains("nightjar ctl reload"));
    for (bytes, code) in
        [("\u{feff}secret\r\n".into(), 0), (encode_as_utf16("\u{feff}secret\r\n"), 0), ("secret \n".into(), 1)]
    {
        fs::write(directory.path().join("input"), bytes).unwrap();
        for source in ["--stdin < input", "--password-file input"] {
            let (found, text) = run(&format!("nightjar passwd check users ann {source}"));
            assert_eq!((found, text.contains("ends with whitespace")), (code, code == 1), "{source}: {text}");
        }
    }
}

#[test]
fn passwd_changes_a_bind_mounted_file() {
    let directory = tempfile::tempdir().unwrap();
    let run = |command: &str| run_with_memory_limit(directory.path(), command);
    assert_eq!(
        run("touch mounted; for user in ann bob; do echo x | nightjar passwd add --stdin users $user; done").0,
        0
    );
    let remove = |mode| {
        run(&format!("unshare -rm sh -c 'mount --bind -o {mode} users mounted && nightjar passwd remove mounted ann'"))
    };
    let (code, text) = remove("ro");
    assert!(code == 1 && text.contains("change it on the host"), "{text}");
    assert_eq!(remove("rw").0, 0);
    let users = fs::read_to_string(directory.path().join("users")).unwrap();
    assert!(users.starts_with("bob:") && users.lines().count() == 1, "{users}");
    assert_eq!(super::sorted_entry_names(directory.path()), ["mounted", "users"]);
}

#[test]
fn oversized_input_is_rejected_before_parsing() {
    let directory = tempfile::tempdir().unwrap();
    let others = [
        "check-config --set admin.token_file=input",
        "check-config --set access.rules=/dev/zero",
        "passwd add users ann --stdin < input",
    ];
    for size in [400 << 20, 2 << 30] {
        fs::File::create(directory.path().join("input")).unwrap().set_len(size).unwrap();
        for command in FILE_READING_COMMANDS.iter().chain(&others) {
            let (code, text) = run_with_memory_limit(directory.path(), &format!("nightjar {command}"));
            assert!(matches!(code, 1 | 2) && text.contains("limit"), "{command}: {code}: {text}");
        }
    }
}

#[test]
fn twenty_errors_of_limited_length_are_printed_per_file() {
    let directory = tempfile::tempdir().unwrap();
    let lines: String = (0..50).map(|number| format!("key{number}{} = 'a:b'\n", "x".repeat(10_000))).collect();
    fs::write(directory.path().join("input"), lines).unwrap();
    for command in FILE_READING_COMMANDS {
        let (_, text) = run_with_memory_limit(directory.path(), &format!("nightjar {command}"));
        assert!(text.len() < 30_000, "{command}: {} bytes", text.len());
        assert!(text.contains("input:20:") && !text.contains("input:21:"), "{command}: {text}");
        assert!(text.contains("30 more errors"), "{command}: {text}");
    }
}
