//! An OpenLDAP server as a child process on loopback.

use crate::broker::free_port;
use crate::command::run_ok;
use crate::secrets::SignedCertificate;
use crate::{need, secs, wait_until};
use std::fs;
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// The attributes of EMQX, and two for the groups of mosquitto-go-auth.
const ATTRIBUTES: [&str; 8] = [
    "mqttPublishTopic",
    "mqttSubscriptionTopic",
    "mqttPubSubTopic",
    "mqttAclRule",
    "isSuperuser",
    "isEnabled",
    "mqttTopic",
    "mqttAccess",
];
/// The arc that RFC 5612 reserves for examples.
const EXAMPLE_OID: &str = "1.3.6.1.4.1.32473";

/// A directory with the suffix `dc=test`. It allows a bind with a name and an empty password, as some servers do. The
/// account `uid=broker,dc=test` has the password `db secret`, and cannot read passwords.
pub struct Slapd {
    directory: TempDir,
    child: Option<Child>,
    /// The port for `ldap://`.
    pub port: u16,
    /// The port for `ldaps://`, if the server has a certificate.
    pub tls_port: Option<u16>,
}

impl Slapd {
    /// Starts a server, with TLS if it gets a certificate.
    pub fn start(certificate: Option<&SignedCertificate>) -> Self {
        Self::configured(certificate, "")
    }

    /// Like [`Self::start`], with further lines for the database, which may use the overlay `ppolicy`.
    pub fn configured(certificate: Option<&SignedCertificate>, lines: &str) -> Self {
        need("slapd", Command::new("slapd").arg("-VV").output().is_ok());
        let (port, tls_port) = (free_port(), certificate.map(|_| free_port()));
        let mut server = Self { directory: tempfile::tempdir().unwrap(), child: None, port, tls_port };
        let directory = server.directory.path().display().to_string();
        let mut config = "include /etc/ldap/schema/core.schema\ninclude /etc/ldap/schema/cosine.schema\n".to_owned();
        for (number, name) in ATTRIBUTES.iter().enumerate() {
            let syntax = "EQUALITY caseExactMatch SYNTAX 1.3.6.1.4.1.1466.115.121.1.15";
            config += &format!("attributetype ( {EXAMPLE_OID}.{number} NAME '{name}' {syntax} )\n");
        }
        if let Some(signed) = certificate {
            fs::write(format!("{directory}/server.crt"), &signed.certificate).unwrap();
            fs::write(format!("{directory}/server.key"), &signed.key).unwrap();
            config +=
                &format!("TLSCertificateFile {directory}/server.crt\nTLSCertificateKeyFile {directory}/server.key\n");
        }
        config += &format!(
            "allow bind_anon_dn\nmodulepath /usr/lib/ldap\nmoduleload back_mdb\nmoduleload ppolicy\ndatabase mdb\nmaxsize 100000000\ndbnosync\n\
             suffix dc=test\nrootdn cn=admin,dc=test\nrootpw admin\ndirectory {directory}\nindex objectClass,uid eq\n\
             {lines}\naccess to attrs=userPassword by * auth\naccess to * by * read\n"
        );
        fs::write(format!("{directory}/slapd.conf"), config).unwrap();
        server.start_again();
        server.modify("dn: dc=test\nobjectClass: domain\ndc: test\n");
        server.modify(&Self::entry("broker", "userPassword: db secret"));
        server
    }

    /// The LDIF of the entry `uid=NAME,dc=test` with these further lines.
    pub fn entry(name: &str, lines: &str) -> String {
        format!("dn: uid={name},dc=test\nobjectClass: account\nobjectClass: extensibleObject\nuid: {name}\n{lines}\n\n")
    }

    /// Starts the stopped server.
    pub fn start_again(&mut self) {
        let tls = self.tls_port.map(|port| format!(" ldaps://127.0.0.1:{port}")).unwrap_or_default();
        let mut slapd = Command::new("slapd");
        slapd.args(["-d", "0", "-h", &format!("ldap://127.0.0.1:{}{tls}", self.port), "-f"]);
        self.child = Some(slapd.arg(self.directory.path().join("slapd.conf")).stderr(Stdio::null()).spawn().unwrap());
        wait_until("slapd starts", secs(30), || TcpStream::connect(("127.0.0.1", self.port)).is_ok());
    }

    /// Kills the server.
    pub fn crash(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Applies LDIF as the administrator. A record without `changetype` adds an entry.
    #[track_caller]
    pub fn modify(&self, ldif: &str) {
        let path = self.directory.path().join("change.ldif");
        fs::write(&path, ldif).unwrap();
        let url = format!("ldap://127.0.0.1:{}", self.port);
        run_ok(
            Command::new("ldapmodify").args(["-axH", &url, "-D", "cn=admin,dc=test", "-w", "admin", "-f"]).arg(path),
        );
    }
}

impl Drop for Slapd {
    fn drop(&mut self) {
        self.crash();
    }
}
