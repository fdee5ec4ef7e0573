//! Converts go-auth's password file. Lines in a format that go-auth would reject are omitted.

use super::{ConversionProblem, numbered_lines, record_problem};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use nightjar_auth::hash::StoredHash;
use std::collections::BTreeMap;

/// The hash format that go-auth is configured for. go-auth rejects hashes in any other format.
#[derive(Clone, Copy)]
pub(crate) enum HashFormat {
    Pbkdf2 { utf8_salt: bool },
    Bcrypt,
    Argon2id,
}

/// The line number and hash of each user.
pub(crate) type HashesByUser<'t> = BTreeMap<&'t str, (usize, &'t str)>;

/// Parses go-auth's password file. If a user has several lines, the last one wins.
pub(crate) fn parse<'t>(text: &'t str, problems: &mut Vec<ConversionProblem>) -> HashesByUser<'t> {
    let mut users = HashesByUser::new();
    for (number, line) in numbered_lines(text) {
        match line.split_once(':').filter(|(name, hash)| !name.is_empty() && !hash.contains(':')) {
            Some((name, _)) if name.trim() != name => {
                record_problem(problems, number, "not imported: the user name begins or ends with whitespace");
            }
            Some((name, hash)) => drop(users.insert(name, (number, hash.trim()))),
            None => record_problem(problems, number, "not imported: expected USER:HASH"),
        }
    }
    users
}

/// Converts go-auth's users to the text of a Nightjar password file.
pub(crate) fn convert(users: &HashesByUser<'_>, hasher: HashFormat, problems: &mut Vec<ConversionProblem>) -> String {
    let mut text = String::new();
    for (name, &(number, hash)) in users {
        match convert_hash(hash, hasher) {
            Ok(hash) => text.extend([name, ":", &hash, "\n"]),
            Err(why) => record_problem(problems, number, format!("user {name:?} is not imported: {why}")),
        }
    }
    text
}

fn convert_hash(hash: &str, hasher: HashFormat) -> Result<String, String> {
    let (format, converted) = match hasher {
        HashFormat::Pbkdf2 { utf8_salt } => ("pbkdf2", normalize_pbkdf2(hash, utf8_salt)),
        HashFormat::Bcrypt => ("bcrypt", hash.starts_with("$2").then(|| hash.to_owned())),
        HashFormat::Argon2id => ("argon2id", hash.starts_with("$argon2id$").then(|| hash.to_owned())),
    };
    let hash =
        converted.ok_or_else(|| format!("expected a hash in the format of auth_opt_hasher, which is {format}"))?;
    StoredHash::parse(&hash)?;
    Ok(hash)
}

/// Rewrites a hash in either of go-auth's PBKDF2 notations as `PBKDF2$…` with a base64 salt. `utf8_salt` is needed
/// because the hash does not record its salt's encoding.
fn normalize_pbkdf2(hash: &str, utf8_salt: bool) -> Option<String> {
    let (algorithm, iterations, salt, key, encoding) = match hash.splitn(6, '$').collect::<Vec<_>>()[..] {
        ["PBKDF2", algorithm, iterations, salt, key] => (algorithm, iterations, salt, key, STANDARD),
        ["", "pbkdf2-sha512", parameters, salt, key] => {
            let iterations = parameters.split(',').find_map(|parameter| parameter.strip_prefix("i="))?;
            ("sha512", iterations, salt, key, STANDARD_NO_PAD)
        }
        _ => return None,
    };
    let salt = if utf8_salt { salt.into() } else { encoding.decode(salt).ok()? };
    let key = encoding.decode(key).ok()?;
    Some(format!("PBKDF2${algorithm}${iterations}${}${}", STANDARD.encode(salt), STANDARD.encode(key)))
}
