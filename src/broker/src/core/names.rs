//! Names for diagnostics. A client ID, user name or topic can have 65,535 bytes, so it is shortened for storage.

use nightjar_flow::digest;
use nightjar_mqtt::Version;
use std::borrow::Cow;

/// The longest name that is stored unchanged, in bytes.
const MAX_NAME_BYTES: usize = 256;
/// Separates the prefix of a shortened name from its digest.
const DIGEST_SEPARATOR: char = '…';
/// The number of hexadecimal digits in the digest.
const DIGEST_HEX_DIGITS: usize = 16;

/// Shortens a long name to a prefix and a digest. The digest keeps names with the same prefix distinct, and is the same
/// on every node.
pub(crate) fn shorten(name: &str) -> Cow<'_, str> {
    if name.len() <= MAX_NAME_BYTES {
        return name.into();
    }
    let prefix = &name[..name.floor_char_boundary(MAX_NAME_BYTES / 2)];
    format!("{prefix}{DIGEST_SEPARATOR}{:0DIGEST_HEX_DIGITS$x}", digest(&[name.as_bytes()])).into()
}

/// Whether `name` looks like a name that [`shorten`] has shortened.
pub(crate) fn is_shortened(name: &str) -> bool {
    name.len() > MAX_NAME_BYTES / 2
        && name.rsplit_once(DIGEST_SEPARATOR).is_some_and(|(_, digest)| digest.len() == DIGEST_HEX_DIGITS)
}

/// Whether the broker has assigned this client ID, so that no later connection will have it.
pub(crate) fn is_assigned_client_id(client_id: &str) -> bool {
    client_id.len() == "auto-00000000-0000-0000-0000-000000000000".len() && client_id.starts_with("auto-")
}

/// The MQTT version as users know it, such as `3.1.1`, rather than the protocol level in CONNECT.
pub(crate) fn mqtt_version_name(version: Version) -> &'static str {
    match version {
        Version::V31 => "3.1",
        Version::V311 => "3.1.1",
        Version::V5 => "5",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_are_shortened_and_stay_distinct() {
        let [one, other] = ["1", "2"].map(|end| format!("{}{end}", "ä".repeat(30_000)));
        assert!(shorten(&one).len() <= MAX_NAME_BYTES && shorten(&one) != shorten(&other));
        assert_eq!(shorten(&shorten(&one)), shorten(&one));
        assert!(is_shortened(&shorten(&one)) && !is_shortened("lamp…"));
    }
}
