//! `nightjar ctl user import-csv`, and the list of the users of all sources.

use crate::fixture::ctl_output_with_code;
use crate::support::secrets::password_line;
use crate::support::{Broker, Connect};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

/// Starts a broker with the role `device`, the user `admin`, and `filed` in the password file.
fn start() -> Broker {
    let config =
        "[listeners.main]\naddress = '127.0.0.1:{port}'\n[auth]\npassword_file = '{folder}/pw'\nadmin_password = 'pw'";
    let broker = Broker::configured(config, &[("pw", &password_line("filed", "pw"))]);
    crate::support::wait_until("the administrator exists", crate::support::WAIT_TIMEOUT, || {
        user_names(&broker).len() == 2
    });
    broker.ctl(&["role", "add", "device"]);
    broker
}

fn import(broker: &Broker, file: &[u8], options: &str, code: i32) -> String {
    let folder = broker.scratch().display();
    fs::write(format!("{folder}/devices.csv"), file).unwrap();
    let command = format!("user import-csv {folder}/devices.csv {}", options.replace("{folder}", &folder.to_string()));
    ctl_output_with_code(broker, command.trim_end(), code)
}

fn user_names(broker: &Broker) -> Vec<String> {
    let users = broker.ctl_json(&["user", "list", "--all"]);
    users.as_array().unwrap().iter().map(|user| user["username"].as_str().unwrap().to_owned()).collect()
}

fn can_log_in(broker: &Broker, user: &str, client_id: &str, password: &str) -> bool {
    Connect::v5(client_id).user(user, Some(password.as_bytes())).open_any(broker).1 == 0
}

#[test]
fn a_file_from_excel_adds_only_new_users_and_survives_a_crash() {
    let mut broker = start();
    let file = "\u{feff}Geräte 2027;;;;\r\n;;;;\r\nUser name;Password;Client ID;Site;Enabled\r\nmüller;\"a;b\";m1;Köln;\r\n\r\n\
                pump;;;;yes\r\nspare;x;;;no\r\nadmin;other;;;\r\nfiled;other;;;\r\n;;;;\r\n";
    let options = "--role device --generate-passwords {folder}/out.csv";
    assert!(import(&broker, file.as_bytes(), "", 1).contains("rows without a password: 1"));
    let preview = import(&broker, file.as_bytes(), &format!("{options} --dry-run"), 0);
    assert!(
        preview.contains("users to add: 3; existing users left unchanged: 2") && preview.contains("Site"),
        "{preview}"
    );
    let output = broker.scratch().join("out.csv");
    assert!(user_names(&broker).len() == 2 && !output.exists());
    assert!(import(&broker, file.as_bytes(), options, 0).contains("users added: 3"));
    broker.crash();
    let generated = fs::read_to_string(&output).unwrap();
    let password = generated.strip_prefix("\u{feff}username,password\r\npump,").unwrap().trim_end();
    assert_eq!(output.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    for (user, id, password) in
        [("pump", "any", password), ("müller", "m1", "a;b"), ("admin", "a", "pw"), ("filed", "f", "pw")]
    {
        assert!(can_log_in(&broker, user, id, password), "{user}");
    }
    assert!(!can_log_in(&broker, "müller", "m2", "a;b") && !can_log_in(&broker, "spare", "s", "x"));
    assert!(import(&broker, file.as_bytes(), options, 0).contains("users added: 0; existing users left unchanged: 5"));
    assert!(import(&broker, b"user\nnew", options, 1).contains("nothing was imported"));
    assert_eq!(fs::read_to_string(&output).unwrap(), generated, "the only copy of the passwords is kept");
    assert!(!(broker.log() + &broker.ctl(&["audit"])).contains(password));
}

#[test]
fn one_mistake_imports_nothing_and_names_its_line() {
    let broker = start();
    for (row, expected) in [
        (&b"good,canary"[..], "line 3: the user good is also in line 2"),
        (b"b,\"canary\nc,x\nd,\"y", "line 3: a name or password has several lines"),
        (b",canary", "line 3: the user name is empty"),
        (b"b,canary,\"device,devcie\"", "line 3: Role not found: devcie"),
        (b"3.56938E+14,canary", "line 3: the spreadsheet has rounded"),
        (b"b,canary,,31.01.2027", "line 3: "),
        (b"b,,,,canary", "line 3: password_hash: "),
        (b"m\xfcller,canary", "line 3: save the file as UTF-8"),
    ] {
        let output = import(&broker, &[b"user,password,role,expires,password_hash\ngood,pw\n", row].concat(), "", 1);
        assert!(output.contains(expected) && !output.contains("canary"), "{output}");
    }
    assert_eq!(user_names(&broker), ["admin", "filed"]);
}

#[test]
fn the_list_has_both_sources_on_every_page_and_scripts_see_no_change() {
    let broker = start();
    let names =
        |parity: usize| (0..300).filter(move |number| number % 2 == parity).map(|number| format!("u{number:03}"));
    broker.write("pw", &names(0).map(|name| password_line(&name, "pw")).collect::<String>());
    broker.ctl(&["reload"]);
    import(&broker, format!("user\n{}", names(1).collect::<Vec<_>>().join("\n")).as_bytes(), "--no-password", 0);
    let _client = Connect::v5("c").user("u298", Some(b"pw")).open(&broker);
    assert_eq!(user_names(&broker)[1..], Vec::from_iter((0..300).map(|number| format!("u{number:03}"))));
    let text = broker.ctl(&["user", "list"]);
    let last: Vec<_> =
        text.lines().skip(300).map(|line| line.split_whitespace().rev().take(2).collect::<Vec<_>>()).collect();
    assert_eq!(last, [["password_file", "1"], ["dynsec", "0"]]);
    let released = broker.ctl_json(&["user", "list"]);
    assert_eq!((released.as_array().unwrap().len(), &released[0]["source"]), (151, &Value::Null));
}
