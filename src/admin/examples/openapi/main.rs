//! Writes `src/admin/src/openapi.json`, and the checksum that a test uses to detect an outdated document. Run it with
//! `make openapi`.

mod checksum;

use std::fs;
use std::path::Path;

fn main() -> std::io::Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    fs::write(root.join(checksum::DOCUMENT_PATH), format!("{:#}\n", nightjar_admin::openapi::generate()))?;
    fs::write(root.join(checksum::FILE), checksum::of(&root)?)
}
