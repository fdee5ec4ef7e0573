//! The password file in mosquitto's format: one `name:hash` per line.
//!
//! Comments and lines without a colon are ignored. A user may have a second line with SCRAM keys. Any error rejects the
//! whole file, so that a partly read file neither admits nor locks out a user.

use super::hash::{Hash, ScramKeys, StoredHash, hmac_sha256};
use super::{FileError, fingerprint};
use nightjar_platform::access;
use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::num::NonZeroU32;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The users in a password file.
#[derive(Debug, Default)]
pub struct PasswordFile {
    users: HashMap<String, UserEntry>,
    /// The users with SCRAM keys, in the order of a hash of their names.
    scram_users: BTreeMap<u64, ScramUser>,
    /// The count of lines without a colon, and the line number of the first one.
    pub(super) skipped_lines: Option<(usize, usize)>,
}

/// A real user's SCRAM parameters, used to derive fake challenges for unknown users.
#[derive(Debug)]
struct ScramUser {
    iterations: NonZeroU32,
    salt_len: usize,
    /// A digest of the user's lines in the password file, used as key material for fake salts.
    fake_salt_secret: [u8; 32],
}

/// One user's entry in the password file.
#[derive(Debug, Default)]
pub(super) struct UserEntry {
    /// The hash against which plain passwords are verified.
    pub(super) password_hash: Option<StoredHash>,
    /// The user's stored keys for SCRAM authentication, if the file has any.
    pub(super) scram_keys: Option<Hash>,
    /// A short hash of the user's lines in the file, used to detect that a reload has changed them.
    pub(super) fingerprint: u64,
    /// A full-length digest of the user's lines in the file. It must stay secret, because fake SCRAM salts are derived
    /// from it.
    secret_digest: [u8; 32],
}

/// Splits a line of the password file into user name and hash. Returns `None` if the line names no user.
#[must_use]
pub fn parse_line(line: &str) -> Option<(&str, &str)> {
    if line.trim_start().starts_with('#') {
        return None;
    }
    let (name, hash) = line.split_once(':')?;
    let comment = hash.match_indices('#').find(|(at, _)| hash[..*at].ends_with(char::is_whitespace));
    Some((name.trim(), comment.map_or(hash, |(at, _)| &hash[..at]).trim()))
}

impl PasswordFile {
    /// Reads the file.
    ///
    /// # Errors
    /// Returns every error in the file.
    pub fn read(path: &Path) -> Result<Self, Vec<FileError>> {
        let problem = |text: String| FileError { key: "auth.password_file", text: format!("{}{text}", path.display()) };
        let text = access::read_text(path).map_err(|why| vec![problem(format!(": {why}"))])?;
        if fs::metadata(path).is_ok_and(|found| found.is_file() && found.mode() & 0o004 != 0) {
            tracing::warn!(file = %path.display(), "the password file is world-readable; restrict access with chmod o-r");
        }
        Self::parse(&text)
            .map_err(|all| all.into_iter().map(|(line, why)| problem(format!(":{line}: {why}"))).collect())
    }

    /// Parses `text`. On failure, returns the number and the error of each invalid line.
    fn parse(text: &str) -> Result<Self, Vec<(usize, String)>> {
        let mut file = Self::default();
        let mut errors = Vec::new();
        for (number, line) in text.lines().enumerate() {
            let Some((name, hash)) = parse_line(line) else {
                if line.trim_start().starts_with(|first| first != '#') {
                    // Skip a line without a colon, as mosquitto does, but count it for a warning.
                    file.skipped_lines.get_or_insert((0, number + 1)).0 += 1;
                }
                continue;
            };
            if let Err(why) = file.add_user_hash(name, hash) {
                errors.push((number + 1, why));
            }
            if errors.len() == access::MAX_COUNTED_ERRORS {
                break;
            }
        }
        if !errors.is_empty() {
            return Err(errors);
        }
        let scram_user = |(name, user): (&String, &UserEntry)| match &user.scram_keys {
            Some(Hash::Scram(ScramKeys { iterations, salt, .. })) => Some((
                fingerprint(&[name.as_bytes()]),
                ScramUser { iterations: *iterations, salt_len: salt.len(), fake_salt_secret: user.secret_digest },
            )),
            _ => None,
        };
        file.scram_users = file.users.iter().filter_map(scram_user).collect();
        Ok(file)
    }

    fn add_user_hash(&mut self, name: &str, text: &str) -> Result<(), String> {
        if name.is_empty() {
            return Err("expected a user name before the colon".to_owned());
        }
        let hash = StoredHash::parse(text)?;
        let user = self.users.entry(name.to_owned()).or_default();
        let is_duplicate = match hash.as_scram() {
            Some(keys) => user.scram_keys.replace(keys.clone()).is_some(),
            None => user.password_hash.replace(hash).is_some(),
        };
        if is_duplicate {
            return Err(format!("user {name:?} is listed more than once"));
        }
        user.fingerprint = fingerprint(&[&user.fingerprint.to_le_bytes(), name.as_bytes(), text.as_bytes()]);
        user.secret_digest = hmac_sha256(&user.secret_digest, text.as_bytes());
        Ok(())
    }

    fn count_differences(&self, other: &Self) -> usize {
        let changed = other.users.iter().filter(|(name, entry)| !self.user_has_fingerprint(name, entry.fingerprint));
        changed.count() + self.users.keys().filter(|name| !other.users.contains_key(*name)).count()
    }

    pub(super) fn user_names(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(String::as_str)
    }

    pub(super) fn get(&self, name: &str) -> Option<&UserEntry> {
        self.users.get(name)
    }

    /// Whether the user exists, and its entry in the password file still has this fingerprint.
    pub(super) fn user_has_fingerprint(&self, name: &str, expected: u64) -> bool {
        self.users.get(name).is_some_and(|user| user.fingerprint == expected)
    }

    /// Whether any user has SCRAM keys.
    pub(super) fn has_scram_users(&self) -> bool {
        !self.scram_users.is_empty()
    }

    /// A plausible iteration count and salt for a user without SCRAM keys.
    ///
    /// Both are derived from the entries of the two SCRAM users that follow `name` in hash order. The result therefore
    /// stays the same across restarts and on every node with this file, and changes occasionally, as it does when a
    /// real user gets a new password. One entry would not be enough, because that user could compute the result.
    pub(super) fn fake_challenge(&self, name: &str) -> Option<(NonZeroU32, Vec<u8>)> {
        let name_hash = fingerprint(&[name.as_bytes()]);
        let mut next = self.scram_users.range(name_hash..).chain(&self.scram_users).map(|(_, user)| user);
        let first = next.next()?;
        let second = next.next().unwrap_or(first);
        let key = hmac_sha256(&first.fake_salt_secret, &second.fake_salt_secret);
        let block = |number: u8| hmac_sha256(&key, &[&[number], name.as_bytes()].concat());
        Some((first.iterations, (0..=u8::MAX).flat_map(block).take(first.salt_len).collect()))
    }
}

impl crate::Auth {
    /// Removes the users that the password file of `accepted` lacks. Returns in how many users the result differs from
    /// the file of `current`.
    pub fn keep_only_users_of(&mut self, accepted: &Self, current: &Self) -> usize {
        let file = self.password_file.as_mut().and_then(std::sync::Arc::get_mut);
        let (Some(file), Some(accepted), Some(current)) = (file, &accepted.password_file, &current.password_file)
        else {
            return 0;
        };
        file.users.retain(|name, _| accepted.users.contains_key(name));
        file.count_differences(current)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn malformed_lines_are_reported_with_their_numbers() {
        let (hash, scram) = (Hash::make(b"pw").to_text(), Hash::make_scram(b"pw").to_text());
        let good = format!(
            "# comment: no user\nno colon here\n ann : {hash} \nann:{scram}\nbob:{hash} # pump\n #cid:{hash}\n\n"
        );
        let file = PasswordFile::parse(&good).unwrap();
        assert!(file.get("ann").unwrap().scram_keys.is_some() && file.get("bob").is_some() && file.has_scram_users());
        assert_eq!((file.user_names().count(), file.skipped_lines), (2, Some((1, 2))));
        let bad = format!("ann:{hash}\nann:{hash}\n:{hash}\nbob:plain\n");
        let lines: Vec<_> = PasswordFile::parse(&bad).unwrap_err().into_iter().map(|(line, _)| line).collect();
        assert_eq!(lines, [2, 3, 4]);
    }

    #[test]
    fn every_name_gets_a_challenge_if_one_user_has_scram_keys() {
        let file = PasswordFile::parse(&format!("bob:{}", Hash::make_scram(b"pw").to_text())).unwrap();
        assert!((0..20).all(|n| file.fake_challenge(&format!("u{n}")).is_some()));
    }

    #[test]
    fn a_changed_line_changes_the_fingerprint() {
        let (one, other) = (Hash::make(b"pw").to_text(), Hash::make(b"pw").to_text());
        let (before, after) =
            (PasswordFile::parse(&format!("ann:{one}")), PasswordFile::parse(&format!("ann:{other}")));
        let line = before.unwrap().get("ann").unwrap().fingerprint;
        assert!(!after.unwrap().user_has_fingerprint("ann", line));
        let same = PasswordFile::parse(&format!("bob:{other}\nann:{one}")).unwrap();
        assert!(same.user_has_fingerprint("ann", line));
    }
}
