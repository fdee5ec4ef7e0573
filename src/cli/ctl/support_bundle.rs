//! `nightjar ctl support-bundle`: writes the state of all nodes to a file for a bug report.

use super::{AdminSession, report_missing_nodes};
use crate::cli::{Failure, VERSION, print};
use hyper::Method;
use nightjar_backup::NewFile;
use serde_json::json;
use std::io::Write as _;
use std::path::Path;

pub(super) const NOTES: &str = "\
The bundle is a JSON file with the configuration, status, alerts and bridges of each node. It has no passwords, keys, \
payloads or log lines. It does have names, such as those of hosts, topics and clients.";

impl AdminSession {
    pub(super) fn write_support_bundle(&self, path: &Path) -> Result<(), Failure> {
        let mut bundle = self.client.call(Method::GET, "/api/v1/support-bundle", None)?;
        bundle["ctl_version"] = VERSION.into();
        let text = format!("{bundle:#}\n");
        if path == Path::new("-") {
            print(&text)?;
        } else {
            let write = || {
                let mut file = NewFile::create(path)?;
                file.write_all(text.as_bytes())?;
                file.finish()
            };
            write().map_err(|error| Failure::Other(format!("{}: {error}", path.display()).into()))?;
            self.print(&json!({"file": path.display().to_string()}), |_| {
                format!(
                    "{}: no secrets or payloads, but names of hosts, topics and clients; read it before you share it\n",
                    path.display()
                )
            })?;
        }
        report_missing_nodes(&bundle["shared"]["alerts"], false)
    }
}
