//! The examples of the page about sinks.

use crate::reader::ManualReader;

/// Prints the body of each request.
pub(crate) const WEBHOOK_RECEIVER_COMMAND: &str = "python3 -u -c 'import http.server as s
class H(s.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers[\"content-length\"])).decode())
        self.send_response(204)
        self.end_headers()
s.HTTPServer((\"127.0.0.1\", 8080), H).serve_forever()'";

pub(crate) fn webhook(reader: &ManualReader) {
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
