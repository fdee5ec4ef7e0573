//! Rotation of certificates, CRLs and key sets, and stale single-file mounts.

use crate::support::broker::{free_port, program};
use crate::support::secrets::{Authority, SignedCertificate, in_seconds, password_line, token};
use crate::support::{Broker, Connect, Stream, WAIT_TIMEOUT, need, secs, wait_until};
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::Command;

const MAIN_LISTENER_CONFIG: &str = "[listeners.main]\naddress = \"127.0.0.1:{port}\"\nanonymous = true\n";
const CERTIFICATE_AND_KEY: &str = "certificate = \"{folder}/secret/crt\"\nkey = \"{folder}/secret/key\"\n";
const CA_SETTING: &str = "ca = \"{folder}/secret/ca\"\n";
const LOADED_LOG_LINE: &str = "loaded changed credential files";
const KEPT_LOG_LINE: &str = "keeping the previous ones";

/// Publishes a new version of the directory `secret` by swapping a symlink, as the kubelet does.
fn swap_secret_directory(broker: &Broker, ca: &Authority, signed: &SignedCertificate) {
    let directory = tempfile::tempdir_in(broker.scratch()).unwrap().keep();
    symlink(directory, broker.scratch().join("next")).unwrap();
    broker.write("next/ca", &ca.certificate());
    broker.write("next/crt", &signed.certificate);
    broker.write("next/key", &signed.key);
    fs::rename(broker.scratch().join("next"), broker.scratch().join("secret")).unwrap();
}

fn prepare_with_certificate(config: &str, ca: &Authority) -> Broker {
    let broker = Broker::prepare_with_config(config, &[]);
    swap_secret_directory(&broker, ca, &ca.sign("first", 1));
    broker
}

#[test]
fn a_listener_keeps_its_certificate_until_the_new_pair_is_complete() {
    let (old, new) = (Authority::new(), Authority::new());
    let mut broker = prepare_with_certificate(&format!("{MAIN_LISTENER_CONFIG}{CERTIFICATE_AND_KEY}"), &old);
    broker.start_again();
    let connect =
        |id, ca: &Authority| Connect::v5(id).open_over(Stream::tcp(broker.port()).tls(&ca.certificate(), None));
    // The credential file watcher must not apply this configuration edit, which would turn TLS off.
    broker.configure(MAIN_LISTENER_CONFIG);
    let renewed = new.sign("second", 2);
    broker.write("secret/crt", &renewed.certificate);
    broker.wait_log(&[KEPT_LOG_LINE, "listeners.main", "does not belong to the certificate"]);
    let mut earlier = connect("earlier", &old);
    swap_secret_directory(&broker, &new, &renewed);
    broker.wait_log(&[LOADED_LOG_LINE, "listeners.main"]);
    connect("later", &new).ping();
    earlier.ping();
    assert_eq!(broker.log().matches(KEPT_LOG_LINE).count(), 1);
}

#[test]
fn a_new_crl_disconnects_revoked_clients() {
    let ca = Authority::new();
    let mut broker = prepare_with_certificate(
        &format!("{MAIN_LISTENER_CONFIG}{CERTIFICATE_AND_KEY}client_{CA_SETTING}crl = \"{{folder}}/crl\"\n"),
        &ca,
    );
    broker.write("crl", &ca.revocations(&[]));
    broker.start_again();
    let device = ca.sign("device", 2);
    let stream = Stream::tcp(broker.port()).tls(&ca.certificate(), Some((&device.certificate, &device.key)));
    let mut client = Connect::v5("device").open_over(stream);
    broker.write("crl", &ca.revocations(&[&device]));
    client.expect_disconnect(&[0x87]);
}

#[test]
fn a_new_key_set_disconnects_only_the_clients_of_removed_keys() {
    // Each secret repeats three letters, so that its Base64 form repeats four.
    let keys = |encoded: [&str; 2]| {
        let [first, second] =
            encoded.map(|key| format!(r#"{{"kty": "oct", "alg": "HS256", "k": "{}"}}"#, key.repeat(12)));
        format!(r#"{{"keys": [{first}, {second}]}}"#)
    };
    let config = format!("{MAIN_LISTENER_CONFIG}[auth]\njwt_jwks = \"{{folder}}/keys\"\n");
    let broker = Broker::configured(&config, &[("keys", &keys(["YWFh", "YmJi"]))]);
    let connect = |name: &str| {
        let token = token(&name.repeat(12), &format!(r#"{{"sub": "{name}", "exp": {}}}"#, in_seconds(600)));
        Connect::v5(name).user(name, Some(token.as_bytes())).open(&broker)
    };
    let mut removed = connect("aaa");
    broker.write("keys", "{\"keys\": [");
    broker.wait_log(&[KEPT_LOG_LINE, "section=auth"]);
    let mut kept = connect("bbb");
    removed.ping();
    broker.write("keys", &keys(["YmJi", "Y2Nj"]));
    removed.expect_disconnect(&[0x87]);
    kept.ping();
    connect("ccc").ping();
}

#[test]
fn a_bridge_connects_with_its_last_valid_files() {
    let (old, new) = (Authority::new(), Authority::new());
    let mut remote =
        prepare_with_certificate(&format!("{MAIN_LISTENER_CONFIG}{CERTIFICATE_AND_KEY}client_{CA_SETTING}"), &new);
    let address = format!("address = \"mqtts://127.0.0.1:{}\"\nserver_name = \"localhost\"", remote.port());
    let mut broker = prepare_with_certificate(
        &format!(
            "{MAIN_LISTENER_CONFIG}[bridges.hub]\n{address}\ntopics = [\"t out 1\"]\n{CERTIFICATE_AND_KEY}{CA_SETTING}"
        ),
        &old,
    );
    broker.start_again();
    swap_secret_directory(&broker, &new, &new.sign("second", 2));
    broker.wait_log(&[LOADED_LOG_LINE, "bridges.hub"]);
    broker.write("secret/key", "");
    broker.wait_log(&[KEPT_LOG_LINE, "bridges.hub"]);
    remote.start_again();
    wait_until("the bridge connects", secs(90), || {
        broker.ctl_text(&["--json", "bridge", "list"]).contains("\"connected\"")
    });
}

/// The nodes cannot form a cluster until their expired certificates are replaced.
#[test]
fn nodes_load_new_certificates_before_and_after_they_form_a_cluster() {
    const EXPIRY_ALERT_TEXT: &str = "(cluster.certificate) has expired";
    let (ca, ports) = (Authority::new(), [free_port(), free_port()]);
    let members = ports.map(|port| format!("localhost:{port}"));
    let mut nodes = ports.map(|port| {
        let addresses = format!("listen = \"127.0.0.1:{port}\"\nadvertise = \"localhost:{port}\"\nnodes = {members:?}");
        let mut node = Broker::prepare_with_config(
            &format!(
                "{MAIN_LISTENER_CONFIG}[cluster]\nname = \"n{port}\"\n{addresses}\n{CERTIFICATE_AND_KEY}{CA_SETTING}"
            ),
            &[],
        );
        swap_secret_directory(&node, &ca, &ca.sign_for("expired", 1, -60));
        node.launch();
        node
    });
    for node in &nodes {
        node.wait_log(&["a certificate has expired", "cluster.certificate"]);
        wait_until("the alert fires", WAIT_TIMEOUT, || {
            node.ctl_text(&["status", "--figures"]).contains(EXPIRY_ALERT_TEXT)
        });
        swap_secret_directory(node, &ca, &ca.sign("renewed", 2));
    }
    nodes.iter_mut().for_each(Broker::wait_ready);
    wait_until("the alert clears", WAIT_TIMEOUT, || {
        !nodes[0].ctl_text(&["status", "--figures"]).contains(EXPIRY_ALERT_TEXT)
    });

    let ca = Authority::new();
    nodes.iter().for_each(|node| swap_secret_directory(node, &ca, &ca.sign("of another CA", 3)));
    nodes[1].crash();
    nodes[1].v5("client").ping();
}

#[test]
fn a_reload_warns_about_replaced_single_file_mounts() {
    need("unshare", Command::new("unshare").args(["-rm", "true"]).status().is_ok_and(|status| status.success()));
    let config = format!(
        "include = [\"more.toml\"]\n{MAIN_LISTENER_CONFIG}[auth]\npassword_file = \"{{folder}}/my passwords\"\n\
         [access]\nrules = \"{{folder}}/rules\"\n[admin]\ntoken_file = \"{{folder}}/token\"\n"
    );
    let mut broker = Broker::prepare_with_config(&config, &[]);
    let directory = broker.scratch().to_owned();
    let passwords = password_line("ann", "secret");
    let files = [
        ("my passwords", &*passwords),
        ("rules", ""),
        ("token", "a-token-of-sufficient-length"),
        ("more.toml", ""),
        ("unused", ""),
    ];
    let mut mounts = String::new();
    for (name, text) in files {
        broker.write(&format!("host-{name}"), text);
        broker.write(name, "");
        mounts += &format!("mount --bind \"{0}/host-{name}\" \"{0}/{name}\" && ", directory.display());
    }
    broker.write(
        "container",
        &format!("#!/bin/sh\nexec unshare -rm sh -c '{mounts}exec \"$@\"' sh {} \"$@\"\n", program()),
    );
    fs::set_permissions(directory.join("container"), fs::Permissions::from_mode(0o755)).unwrap();
    broker.set_program(directory.join("container").to_str());
    broker.start_again();
    broker.write("host-my passwords", &password_line("bob", "written in place"));
    assert_eq!(broker.ctl_text(&["reload"]), "reloaded: auth.password_file\n");

    fs::rename(directory.join("host-rules"), directory.join("host-rules~")).unwrap();
    for (name, text) in files {
        broker.write("new", text);
        fs::rename(directory.join("new"), directory.join(format!("host-{name}"))).unwrap();
    }
    let output = broker.ctl_text(&["reload"]);
    for (name, _) in files {
        let warning = format!("warning: {}/{name}: this single-file mount was replaced", directory.display());
        assert_eq!(output.contains(&warning), name != "unused", "{name}: {output}");
    }
    broker.wait_log(&["WARN", "my passwords: this single-file mount"]);
}
