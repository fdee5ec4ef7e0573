//! Writes `src/admin/src/openapi.json`, and the checksum by which a test sees that it is up to date. `make openapi` runs it.

mod checksum;

use std::fs;
use std::path::Path;

fn main() -> std::io::Result<()> {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    fs::write(top.join(checksum::DOCUMENT), format!("{:#}\n", nightjar_admin::openapi::generate()))?;
    fs::write(top.join(checksum::FILE), checksum::of(&top)?)
}
