//! The examples of the pages about sinks and dead letters.

use crate::reader::ManualReader;
use crate::support::need;

/// Prints the body of each request.
pub(crate) const WEBHOOK_RECEIVER_COMMAND: &str = "python3 -u -c 'import http.server as s
class H(s.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers[\"content-length\"])).decode())
        self.send_response(204)
        self.end_headers()
s.HTTPServer((\"127.0.0.1\", 8080), H).serve_forever()'";

/// Debian and upstream use different names for the setting that disables usage reports.
const INFLUXDB_CONFIG: &str = "reporting-enabled = false\nreporting-disabled = true
[meta]\ndir = 'influx/meta'\n[data]\ndir = 'influx/data'\nwal-dir = 'influx/wal'\n";

pub(crate) fn webhook_and_database(reader: &ManualReader) {
    webhook(reader);
    database_for_grafana(reader);
}

fn webhook(reader: &ManualReader) {
    let config = reader.take_block("toml [bridges.hook]").text;
    reader.shell.write("hook.toml", &config.replace("https://hooks.example", "http://127.0.0.1:8080"));
    reader.shell.write("/run/secrets/hook", "token");
    let receiver = reader.shell.start(WEBHOOK_RECEIVER_COMMAND);
    reader.run_command("nightjar serve --config hook.toml");
    reader.run_command(r#"mosquitto_pub -q 1 -t alarms/pump -m '{"level":3}'"#);
    for part in reader.take_block("json {").text.trim().split('…') {
        receiver.expect_output(part);
    }
}

/// Uses the running broker. Grafana does not run, so the test replaces the variables in its query.
fn database_for_grafana(reader: &ManualReader) {
    need("influxd", reader.shell.start("command -v influxd").wait() == 0);
    reader.shell.write("influx.conf", INFLUXDB_CONFIG);
    reader.shell.start("influxd -config influx.conf");
    reader.shell.retry_until_success("curl -sf http://localhost:8086/ping");
    reader.run_block("sh curl http://localhost:8086");
    let query = reader.take_block("sql SELECT").text;
    reader.shell.write("query", &query.replace("$timeFilter", "time > now() - 1h").replace("$__interval", "1m"));
    let ask = "curl -s 'http://localhost:8086/query?db=plant' --data-urlencode q@query";
    reader.shell.retry_until_success(&format!(r#"{ask} | grep '"line":"7".*,21.5]'"#));
}

pub(crate) fn replay_dead_letters(reader: &ManualReader) {
    let config = reader.take_block("toml [bridges.report]").text;
    reader.shell.write("report.toml", &config.replace("https://hooks.example", "http://127.0.0.1:8080"));
    let receiver = reader.shell.start(WEBHOOK_RECEIVER_COMMAND);
    reader.run_command("nightjar serve --config report.toml");
    reader.run_command(r#"mosquitto_pub -q 1 -t plant/7 -m '{"temperature":21.5}'"#);
    reader.shell.retry_until_success("nightjar ctl dead-letters list | grep expression");
    reader.run_block("console $ nightjar ctl dead-letters list");
    reader.run_block("console $ nightjar ctl bridge set");
    receiver.expect_output(r#"{"celsius":21.5}"#);
    assert!(!reader.shell.run("nightjar ctl dead-letters list").contains("report"));
}
