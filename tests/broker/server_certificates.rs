//! Listeners with several certificates: selection, with OpenSSL as the client, and expiry alerts.

use crate::support::secrets::in_seconds;
use crate::support::{Broker, WAIT_TIMEOUT, need, wait_until};
use std::process::{Command, Stdio};

const P256_KEY_OPTIONS: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const RSA_KEY_OPTIONS: &str = "rsa:2048";

/// Prepares a broker whose listener uses `NAME.crt` and `NAME.key` for each of `names`.
fn prepare_with_certificates(names: &[&str]) -> Broker {
    need("openssl", Command::new("openssl").arg("version").output().is_ok());
    let [certificates, keys] =
        ["crt", "key"].map(|kind| names.iter().map(|name| format!("{{folder}}/{name}.{kind}")).collect::<Vec<_>>());
    let config =
        format!("[listeners.main]\naddress = \"127.0.0.1:{{port}}\"\ncertificate = {certificates:?}\nkey = {keys:?}\n");
    Broker::prepare_with_config(&config, &[])
}

#[track_caller]
fn run_shell(broker: &Broker, line: &str) -> String {
    let output =
        Command::new("sh").args(["-c", line]).current_dir(broker.scratch()).stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn each_client_gets_a_certificate_that_it_supports() {
    let certificates = [
        ("a-ecdsa", "a.test", P256_KEY_OPTIONS),
        ("b-rsa", "*.b.test", RSA_KEY_OPTIONS),
        ("a-rsa", "a.test", RSA_KEY_OPTIONS),
        ("b-ecdsa", "*.b.test", P256_KEY_OPTIONS),
    ];
    let mut broker = prepare_with_certificates(&certificates.map(|(name, ..)| name));
    for (name, host, key) in certificates {
        let subject = format!("-subj /CN={name} -addext 'subjectAltName=DNS:{host}'");
        run_shell(
            &broker,
            &format!("openssl req -x509 -nodes -newkey {key} {subject} -keyout {name}.key -out {name}.crt"),
        );
    }
    broker.start_again();
    for (sni, host, preferred) in [
        ("-noservername", "a", "ecdsa"),
        ("-servername unknown.test", "a", "ecdsa"),
        ("-servername a.test", "a", "ecdsa"),
        ("-servername x.b.test", "b", "rsa"),
    ] {
        for (options, key) in [
            ("", preferred),
            ("-tls1_2", preferred),
            ("-tls1_3", preferred),
            ("-tls1_2 -cipher aRSA", "rsa"),
            ("-tls1_2 -cipher aECDSA", "ecdsa"),
            ("-tls1_2 -sigalgs RSA+SHA256", "rsa"),
            ("-tls1_2 -groups P-384", "rsa"),
            ("-tls1_3 -sigalgs rsa_pss_rsae_sha256", "rsa"),
            ("-tls1_3 -sigalgs ECDSA+SHA256", "ecdsa"),
            ("-sigalgs RSA+SHA256:ECDSA+SHA256", "ecdsa"),
        ] {
            let output =
                run_shell(&broker, &format!("openssl s_client -connect 127.0.0.1:{} {sni} {options}", broker.port()));
            assert!(output.replace(' ', "").contains(&format!("subject=CN={host}-{key}")), "{sni} {options}: {output}");
        }
    }
}

/// Another choice costs the client a second round trip.
#[test]
fn the_key_exchange_that_a_client_has_begun_is_accepted() {
    let mut broker = prepare_with_certificates(&["a"]);
    run_shell(
        &broker,
        &format!("openssl req -x509 -nodes -newkey {P256_KEY_OPTIONS} -subj /CN=a -keyout a.key -out a.crt"),
    );
    broker.start_again();
    for (groups, expected) in
        [("X25519:P-256:P-384", "X25519"), ("P-256:P-384", "prime256v1"), ("P-384:X25519", "secp384r1")]
    {
        let command = format!("openssl s_client -connect 127.0.0.1:{} -tls1_3 -msg -groups {groups}", broker.port());
        let output = run_shell(&broker, &command);
        assert_eq!(output.matches(", ClientHello").count(), 1, "{groups}: {output}");
        assert!(output.lines().any(|line| line.contains("Temp Key") && line.contains(expected)), "{groups}: {output}");
    }
}

#[test]
fn expiry_alerts_depend_on_the_lifetime_of_each_certificate() {
    let mut broker = prepare_with_certificates(&["short", "long"]);
    let ca = "[ca]\ndefault_ca=ca\ndatabase=index\nrand_serial=yes\nnew_certs_dir=.\ndefault_md=sha256\npolicy=p\n";
    broker.write("ca.cnf", &format!("{ca}[p]\ncommonName=supplied\n"));
    let issue = |broker: &Broker, name: &str, days: i64, hours_left: i64| {
        let until = in_seconds(hours_left * 3600 + 1800);
        let [from, until] = [until - days * 86_400, until].map(|time| format!("$(date -ud @{time} +%Y%m%d%H%M%SZ)"));
        broker.write("index", "");
        run_shell(
            broker,
            &format!("openssl req -nodes -newkey {P256_KEY_OPTIONS} -subj /CN={name} -keyout {name}.key -out request"),
        );
        let files = format!("-config ca.cnf -keyfile {name}.key -in request -out {name}.crt");
        run_shell(broker, &format!("openssl ca -batch -notext -selfsign {files} -startdate {from} -enddate {until}"));
    };
    issue(&broker, "short", 6, 48);
    issue(&broker, "long", 90, 30 * 24);
    broker.start_again();
    let status = broker.ctl_text(&["status"]);
    assert!(!status.contains("certificate"), "{status}");
    for (name, days, hours_left, remaining) in [("long", 90, 240, "10 days"), ("short", 6, 20, "20 hours")] {
        issue(&broker, name, days, hours_left);
        broker.wait_log(&["a certificate expires soon", remaining]);
        let alert = format!("The certificate of the listener main expires in {remaining}.");
        wait_until(&alert, WAIT_TIMEOUT, || broker.ctl_text(&["status"]).contains(&alert));
    }
    assert!(!broker.log().contains("days=2"));
}
