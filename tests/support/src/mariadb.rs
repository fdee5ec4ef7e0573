//! A MariaDB server as a child process on loopback.

use crate::broker::free_port;
use crate::command::{run_ok, stdout_and_stderr};
use crate::secrets::SignedCertificate;
use crate::{ms, need, secs, wait_until};
use std::fs;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// A server with the database `mqtt`. The user `nightjar` may read it with the password `db secret`.
pub struct MariaDb {
    directory: TempDir,
    child: Option<Child>,
    /// The TCP port.
    pub port: u16,
}

impl MariaDb {
    /// Starts a server, with TLS if it gets a certificate.
    pub fn start(certificate: Option<&SignedCertificate>) -> Self {
        need("mariadb", Command::new("mariadbd").arg("--version").output().is_ok());
        let mut server = Self { directory: tempfile::tempdir().unwrap(), child: None, port: free_port() };
        let directory = server.directory.path().display().to_string();
        let mut options = format!(
            "[mariadbd]\ndatadir={directory}/data\ntmpdir={directory}\nsocket={directory}/socket\nport={}\n\
             bind-address=127.0.0.1\nskip-name-resolve\ninnodb-buffer-pool-size=16M\ninnodb-log-file-size=4M\n\
             character-set-server=utf8mb4\n",
            server.port
        );
        if rustix::process::geteuid().is_root() {
            options += "user=root\n";
        }
        if let Some(signed) = certificate {
            fs::write(format!("{directory}/server.crt"), &signed.certificate).unwrap();
            fs::write(format!("{directory}/server.key"), &signed.key).unwrap();
            options += &format!("ssl-cert={directory}/server.crt\nssl-key={directory}/server.key\n");
        }
        fs::write(format!("{directory}/options"), options).unwrap();
        run_ok(
            server.command("mariadb-install-db").args(["--auth-root-authentication-method=normal", "--skip-test-db"]),
        );
        server.start_again();
        server.query(
            "create database mqtt; create user nightjar identified by 'db secret'; grant select on mqtt.* to nightjar",
        );
        server
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.arg(format!("--defaults-file={}/options", self.directory.path().display()));
        command
    }

    /// Starts the stopped server.
    pub fn start_again(&mut self) {
        self.child = Some(self.command("mariadbd").stderr(Stdio::null()).spawn().unwrap());
        wait_until("MariaDB starts", secs(60), || {
            std::thread::sleep(ms(40));
            self.try_query("select 1").is_ok()
        });
    }

    /// Kills the server.
    pub fn crash(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn try_query(&self, sql: &str) -> Result<String, String> {
        let mut client = self.command("mariadb");
        client.arg("--socket").arg(self.directory.path().join("socket"));
        let output = client.args(["-uroot", "-NB", "--default-character-set=utf8mb4", "-e", sql]).output().unwrap();
        let text = stdout_and_stderr(&output).trim_end().to_owned();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    /// Runs statements as the administrator.
    #[track_caller]
    pub fn query(&self, sql: &str) -> String {
        self.try_query(sql).unwrap()
    }
}

impl Drop for MariaDb {
    fn drop(&mut self) {
        self.crash();
    }
}
