//! `nightjar passwd` in files that mosquitto reads too.

use super::Installation;
use super::Program::{Mosquitto, Nightjar};
use crate::support::command::{nightjar, run_with_code, stdout_and_stderr};
use std::fs;

const CONF: &str = "listener {port} 127.0.0.1\npassword_file {folder}/config/passwords";

/// Runs `nightjar passwd` with a password that equals the name. Returns the output.
fn passwd(installation: &Installation, file: &str, arguments: &[&str], user: &str) -> String {
    installation.write("password", user);
    let mut command = nightjar();
    command.arg("passwd").args(arguments).arg(installation.path(file)).arg(user);
    stdout_and_stderr(&run_with_code(command.arg("--password-file").arg(installation.path("password")), 0))
}

#[test]
fn both_brokers_accept_the_users_of_both_tools() {
    let mut installation = Installation::new(CONF);
    passwd(&installation, "config/passwords", &["add"], "first");
    installation.add_mosquitto_user("second");
    passwd(&installation, "config/passwords", &["add"], "third");
    passwd(&installation, "config/passwords", &["change"], "second");
    for program in [Mosquitto, Nightjar] {
        installation.run(program, |installation| {
            assert!(["first", "second", "third"].iter().all(|user| installation.accepts(user)), "{program:?}");
        });
    }
}

#[test]
fn a_new_password_repairs_a_file_that_mosquitto_cannot_read() {
    let mut installation = Installation::new(CONF);
    installation.add_mosquitto_user("first");
    let output = passwd(&installation, "config/passwords", &["add", "--hash", "argon2id"], "second");
    assert!(output.contains("mosquitto cannot read this entry"), "{output}");
    passwd(&installation, "config/passwords", &["change"], "second");
    installation.run(Mosquitto, |installation| assert!(installation.accepts("second")));
}

#[test]
fn other_files_keep_argon2id() {
    let installation = Installation::new(CONF);
    passwd(&installation, "work/passwords", &["add"], "first");
    passwd(&installation, "work/passwords", &["add"], "second");
    let text = fs::read_to_string(installation.path("work/passwords")).unwrap();
    assert_eq!(text.matches(":$argon2id$").count(), 2, "{text}");
}
