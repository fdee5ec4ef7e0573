//! PostgreSQL, PgBouncer, InfluxDB, QuestDB and VictoriaMetrics as child processes on loopback.

use crate::CONDITION_TIMEOUT;
use crate::support::broker::free_port;
use crate::support::secrets::SignedCertificate;
use crate::support::{missing, ms, wait_until};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// The user `nobody`. PostgreSQL refuses to run as root.
const UNPRIVILEGED_UID: u32 = 65_534;

/// A PostgreSQL server. The user `postgres` needs no password, and all others use SCRAM.
pub(crate) struct Postgres {
    directory: TempDir,
    child: Option<Child>,
    pub(crate) port: u16,
}

impl Postgres {
    pub(crate) fn start() -> Self {
        let mut server = Self::prepare();
        server.start_again();
        server
    }

    pub(crate) fn start_with_tls(signed: &SignedCertificate) -> Self {
        let mut server = Self::prepare();
        server.write_file("server.crt", &signed.certificate);
        server.write_file("server.key", &signed.key);
        server.write_file("postgresql.auto.conf", "ssl = on\n");
        server.start_again();
        server
    }

    fn prepare() -> Self {
        let server = Self { directory: tempfile::tempdir().unwrap(), child: None, port: free_port() };
        chown_to_unprivileged(server.directory.path());
        let made = server.command("initdb").args(["--no-sync", "-U", "postgres", "-E", "UTF8", "--locale=C"]).output();
        assert!(made.as_ref().is_ok_and(|made| made.status.success()), "{made:?}");
        server.write_file(
            "pg_hba.conf",
            "host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n",
        );
        server
    }

    fn write_file(&self, name: &str, text: &str) {
        let path = self.directory.path().join("data").join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        chown_to_unprivileged(&path);
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(postgres_program(program));
        command.current_dir(self.directory.path()).arg("-D").arg(self.directory.path().join("data"));
        if geteuid().is_root() {
            command.uid(UNPRIVILEGED_UID).gid(UNPRIVILEGED_UID);
        }
        command
    }

    pub(crate) fn start_again(&mut self) {
        let log = File::options().create(true).append(true).open(self.directory.path().join("log")).unwrap();
        let mut command = self.command("postgres");
        command.args(["-h", "127.0.0.1", "-k", "", "-p", &self.port.to_string()]);
        command.args(["-c", "shared_buffers=32MB"]).stderr(log);
        self.child = Some(command.spawn().unwrap());
        wait_until("PostgreSQL starts", CONDITION_TIMEOUT, || {
            std::thread::sleep(ms(40));
            self.try_query("select").is_ok()
        });
    }

    /// Ends all processes of the server without a checkpoint. The next start runs crash recovery.
    pub(crate) fn crash(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = kill_process(Pid::from_child(&child), Signal::QUIT);
            let _ = child.wait();
        }
    }

    pub(crate) fn url(&self) -> String {
        postgres_url(self.port)
    }

    fn try_query(&self, sql: &str) -> Result<String, String> {
        self.query_in_database("postgres", sql)
    }

    pub(crate) fn query_in_database(&self, database: &str, sql: &str) -> Result<String, String> {
        let url = self.url().replace("/postgres?", &format!("/{database}?client_encoding=UTF8&"));
        run_psql(&url, sql)
    }

    /// Runs a query. The result has one line for each row, and `|` between the columns.
    #[track_caller]
    pub(crate) fn query(&self, sql: &str) -> String {
        self.try_query(sql).unwrap()
    }

    /// Creates the table `mqtt` with a column `n` that numbers the rows, and with additional columns or constraints.
    pub(crate) fn create_table(&self, more: &str) {
        self.query(&format!(
            "create table mqtt (n serial, time timestamptz, topic text, payload bytea, json jsonb {more})"
        ));
    }

    /// Adds a trigger with this PL/pgSQL statement to the table `mqtt`.
    pub(crate) fn run_before_each_row(&self, statement: &str) {
        self.query(&format!(
            "create function on_row() returns trigger language plpgsql as $$ begin {statement}; return new; end $$;
            create trigger on_row before insert on mqtt for each row execute function on_row()"
        ));
    }

    /// Checks the payloads in the table of [`Self::create_table`], in the order of their insertion.
    #[track_caller]
    pub(crate) fn assert_stored_numbers(&self, expected: impl IntoIterator<Item = u32>) {
        let found: Vec<u32> =
            self.query("select json from mqtt order by n").lines().map(|n| n.parse().unwrap()).collect();
        let expected: Vec<u32> = expected.into_iter().collect();
        let first = found.iter().zip(&expected).enumerate().find(|(_, (found, expected))| found != expected);
        assert!(found == expected, "{} rows instead of {}; first difference: {first:?}", found.len(), expected.len());
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.crash();
    }
}

/// PgBouncer in transaction mode, with one server connection for all clients.
pub(crate) struct PgBouncer {
    child: Child,
    pub(crate) port: u16,
}

impl PgBouncer {
    /// With `forgets`, the server connection loses its prepared statements after each transaction.
    pub(crate) fn start(database: &Postgres, forgets: bool) -> Self {
        let port = free_port();
        let config = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=postgres\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\n\
             default_pool_size = 1\nquery_wait_timeout = 30\nserver_reset_query_always = {}\n",
            database.port,
            u8::from(forgets)
        );
        database.write_file("pgbouncer.ini", &config);
        let mut command = Command::new("pgbouncer");
        command.arg(database.directory.path().join("data/pgbouncer.ini"));
        if geteuid().is_root() {
            command.uid(UNPRIVILEGED_UID).gid(UNPRIVILEGED_UID);
        }
        let pooler = Self { child: command.spawn().unwrap_or_else(|_| missing("pgbouncer")), port };
        wait_until("PgBouncer starts", CONDITION_TIMEOUT, || pooler.query("select").is_ok());
        pooler
    }

    pub(crate) fn query(&self, sql: &str) -> Result<String, String> {
        run_psql(&postgres_url(self.port), sql)
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn run_psql(url: &str, sql: &str) -> Result<String, String> {
    let mut psql = Command::new(postgres_program("psql"));
    let output = psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-c", sql, url]).output().unwrap();
    let text = |bytes| String::from_utf8_lossy(bytes).trim_end().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// The address of a PostgreSQL server, or of a proxy for it.
pub(crate) fn postgres_url(port: u16) -> String {
    format!("postgres://postgres@127.0.0.1:{port}/postgres?sslmode=disable")
}

fn chown_to_unprivileged(path: &Path) {
    if geteuid().is_root() {
        chown(path, Some(UNPRIVILEGED_UID), Some(UNPRIVILEGED_UID)).unwrap();
    }
}

/// Finds a PostgreSQL program, which Debian installs outside `PATH`.
fn postgres_program(name: &str) -> PathBuf {
    let versions =
        fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten().map(|entry| entry.path().join("bin"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directory = versions.chain(std::env::split_paths(&path)).find(|directory| directory.join("initdb").exists());
    directory.unwrap_or_else(|| missing("postgresql")).join(name)
}

/// The command that runs a Java class of the servers that `make test-kafka` installs.
pub(crate) fn java_command(class: &str) -> Command {
    let directory = fs::canonicalize("target/sink-servers").unwrap_or_else(|_| missing("make test-kafka"));
    let mut command = Command::new("java");
    // Without the optimising compiler, a server starts sooner. The benchmark needs it.
    command.args(std::env::var_os("NIGHTJAR_OPTIMISE_JAVA").is_none().then_some("-XX:TieredStopAtLevel=1"));
    command.args(["-Xmx512m", "-XX:+UseSerialGC", "-Dfile.encoding=UTF-8", "-Dstdout.encoding=UTF-8", "-cp"]);
    command.arg(format!("{0}/classes:{0}/jars/*", directory.display())).arg(class);
    command
}

/// A time series database with an HTTP API.
pub(crate) struct TimeSeriesDatabase {
    child: Child,
    pub(crate) origin: String,
    _directory: TempDir,
}

impl TimeSeriesDatabase {
    /// InfluxDB 1 with authentication, and with the database `plant` and the user `admin:secret`.
    pub(crate) fn start_influxdb() -> Self {
        let (directory, port, rpc_port) = (tempfile::tempdir().unwrap(), free_port(), free_port());
        // Debian and upstream use different names for the setting that disables usage reports.
        let config = format!(
            "reporting-enabled = false\nreporting-disabled = true\nbind-address = '127.0.0.1:{rpc_port}'\n\
             [meta]\ndir = 'meta'\n[data]\ndir = 'data'\nwal-dir = 'wal'\n[monitor]\nstore-enabled = false\n\
             [http]\nbind-address = '127.0.0.1:{port}'\nauth-enabled = true\n"
        );
        fs::write(directory.path().join("config"), config).unwrap();
        let server = Self::start(Command::new("influxd").args(["-config", "config"]), directory, port);
        server.query_influxql("create user admin with password 'secret' with all privileges");
        server.query_influxql("create database plant");
        server
    }

    pub(crate) fn start_victoria_metrics() -> Self {
        let port = free_port();
        Self::start(
            Command::new("victoria-metrics").arg(format!("-httpListenAddr=127.0.0.1:{port}")),
            tempfile::tempdir().unwrap(),
            port,
        )
    }

    pub(crate) fn start_questdb() -> Self {
        let (mut command, port) = (java_command("io.questdb.ServerMain"), free_port());
        let disabled = ["HTTP_MIN", "PG", "LINE_TCP", "TELEMETRY"].map(|part| (format!("QDB_{part}_ENABLED"), "false"));
        command.args(["-d", "."]).envs(disabled).env("QDB_HTTP_NET_BIND_TO", format!("127.0.0.1:{port}"));
        Self::start(&mut command, tempfile::tempdir().unwrap(), port)
    }

    fn start(command: &mut Command, directory: TempDir, port: u16) -> Self {
        let program = &command.get_program().display().to_string();
        command.current_dir(&directory).stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.spawn().unwrap_or_else(|_| missing(program));
        let server = Self { child, origin: format!("http://127.0.0.1:{port}"), _directory: directory };
        wait_until(program, CONDITION_TIMEOUT, || server.post_form("/ping", "").is_some());
        server
    }

    /// Posts a form with one field. Returns the body of a successful response.
    pub(crate) fn post_form(&self, path: &str, field: &str) -> Option<String> {
        let mut curl = Command::new("curl");
        curl.args(["-sf", "--noproxy", "*", "-u", "admin:secret", "--data-urlencode", field]);
        if field.is_empty() {
            curl.arg("--get");
        }
        let output = curl.arg(format!("{}{path}", self.origin)).output().unwrap_or_else(|_| missing("curl"));
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    /// The rows of the first series in the result.
    pub(crate) fn query_influxql(&self, query: &str) -> serde_json::Value {
        let text = self.post_form("/query?db=plant&epoch=ns", &format!("q={query}")).expect(query);
        serde_json::from_str::<serde_json::Value>(&text).unwrap()["results"][0]["series"][0]["values"].clone()
    }
}

impl Drop for TimeSeriesDatabase {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
