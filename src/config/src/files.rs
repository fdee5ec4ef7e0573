//! Reads config files with includes, variables, and secrets in separate files.

use super::effective::{is_secret, loadable_secret_keys, setting_keys};
use super::mosquitto;
use super::reader::{Origin, RawConfig};
use crate::error::ConfigError;
use crate::value::RawValue;
use crate::value::network::Secret;
use crate::{Config, database};
use config::{File, FileFormat, Map, Source, Value, ValueKind};
use nightjar_platform::access;
use std::collections::HashMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The error for an invalid `${…}` in a secret. It does not quote the value.
const SECRET_VARIABLE_ERROR: &str = "expected ${NAME} to name a variable that is set; write $${ for a literal ${";
/// The top-level key that lists additional files.
const INCLUDE_KEY: &str = "include";

/// Reads a config file and the files that it includes.
///
/// Included files override the main file. They are read in list order, and the matches of a `*` pattern in name order.
/// Includes cannot be nested.
pub(super) fn read_with_includes(
    path: &Path,
    environment: &[(OsString, OsString)],
    raw: &mut RawConfig,
) -> Result<(), Vec<ConfigError>> {
    read_config_file(path, environment, raw).map_err(|error| vec![error])?;
    let Some((found, origin)) = raw.values.remove(INCLUDE_KEY) else { return Ok(()) };
    let patterns = match found {
        RawValue::List(list) => list,
        RawValue::Text(pattern) | RawValue::Untyped(pattern) => vec![pattern],
        other => {
            let problem = format!("expected a list of files, such as [\"conf.d/*.toml\"], found {}", other.describe());
            raw.errors.push(ConfigError { origin: Some(origin), key: INCLUDE_KEY.to_owned(), problem });
            return Ok(());
        }
    };
    let directory = path.parent().unwrap_or(Path::new(""));
    let mut errors = Vec::new();
    for pattern in &patterns {
        let files = match matching_files(&directory.join(pattern)) {
            Ok(files) => files,
            Err(problem) => {
                errors.push(ConfigError { origin: Some(origin.clone()), key: INCLUDE_KEY.to_owned(), problem });
                continue;
            }
        };
        for file in files {
            if let Err(error) = read_config_file(&file, environment, raw) {
                errors.push(error);
            }
            if let Some((_, origin)) = raw.values.remove(INCLUDE_KEY) {
                let problem = "an included file cannot include other files".to_owned();
                errors.push(ConfigError { origin: Some(origin), key: INCLUDE_KEY.to_owned(), problem });
            }
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// The files that match `pattern`: a single file that must exist, or all that match the `*` in its last part.
fn matching_files(pattern: &Path) -> Result<Vec<PathBuf>, String> {
    let name = pattern.file_name().unwrap_or_default().to_string_lossy();
    let Some((start, end)) = name.split_once('*') else { return Ok(vec![pattern.to_owned()]) };
    let directory = pattern.parent().filter(|directory| !directory.is_empty()).unwrap_or(Path::new("."));
    let entries = std::fs::read_dir(directory)
        .map_err(|error| format!("{}: {}", directory.display(), access::explain(directory, "read", &error)))?;
    let is_match = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.len() >= start.len() + end.len() && name.starts_with(start) && name.ends_with(end) && !path.is_dir()
    };
    let mut files: Vec<PathBuf> = entries.filter_map(|entry| Some(entry.ok()?.path())).filter(is_match).collect();
    files.sort();
    Ok(files)
}

fn read_config_file(path: &Path, environment: &[(OsString, OsString)], raw: &mut RawConfig) -> Result<(), ConfigError> {
    let origin = |line| Origin::File { path: path.to_owned(), line };
    let text = access::read_text_limited(path, access::MAX_CONFIG_BYTES).map_err(|problem| ConfigError {
        origin: Some(origin(None)),
        key: String::new(),
        problem,
    })?;
    raw.files.push(path.to_owned());
    add_settings(path, &text, &origin, environment, raw)
}

/// Adds the settings in `text`. `origin` gives the origin of a line.
pub(super) fn add_settings(
    path: &Path,
    text: &str,
    origin: &dyn Fn(Option<usize>) -> Origin,
    environment: &[(OsString, OsString)],
    raw: &mut RawConfig,
) -> Result<(), ConfigError> {
    raw.substituted_variables.extend(variable_names(text).map(str::to_owned));
    for (key, found, line) in parse(path, text)? {
        let (origin, found) = (origin(line), database::escape_placeholders(&key, found));
        let names = found.texts().iter().flat_map(|text| variable_names(text));
        let values = names.filter_map(|name| variable_value(name, environment)).filter(|value| !value.is_empty());
        raw.substituted_values.extend(values.map(|value| (origin.clone(), Secret::new(value))));
        match reject_emqx_placeholders(&key, &found).and_then(|()| substitute_variables(found, environment)) {
            Ok(found) => drop(raw.values.insert(key, (found, origin))),
            Err(problem) => {
                let is_secret = is_secret(&key);
                let problem = if is_secret { SECRET_VARIABLE_ERROR.to_owned() } else { problem };
                raw.errors.push(ConfigError { origin: Some(origin), key, problem });
            }
        }
    }
    Ok(())
}

fn variable_names(text: &str) -> impl Iterator<Item = &str> {
    text.split("${").skip(1).filter_map(|rest| Some(rest.split_once([':', '}'])?.0))
}

fn variable_value<'e>(name: &str, environment: &'e [(OsString, OsString)]) -> Option<&'e str> {
    environment.iter().find(|(variable, _)| variable == name).and_then(|(_, value)| value.to_str())
}

/// Parses a config file into its keys and values, each with its line number.
pub(super) fn parse(path: &Path, text: &str) -> Result<Vec<(String, RawValue, Option<usize>)>, ConfigError> {
    let tree = File::from_str(text, FileFormat::Toml).collect().map_err(|error| {
        let problem = error.to_string();
        let line = line_in_message(&problem);
        let hint = line.and_then(|line| text.lines().nth(line.checked_sub(1)?));
        let hint = hint.and_then(|line| invisible_character_hint(line).or_else(|| unquoted_unit_hint(line)));
        let problem = if mosquitto::is_mosquitto_conf(text) {
            mosquitto::MOSQUITTO_CONF_HINT.to_owned()
        } else {
            strip_source_excerpt(&problem) + &hint.unwrap_or_default()
        };
        ConfigError { origin: Some(Origin::File { path: path.to_owned(), line }), key: String::new(), problem }
    })?;
    let mut flat = Vec::new();
    flatten_tables("", tree, &mut flat);
    let lines = line_numbers_by_key(text);
    let with_line = |(key, found): (String, RawValue)| {
        let line = line_number_of_key(&lines, &key);
        (key, found, line)
    };
    Ok(flat.into_iter().map(with_line).collect())
}

/// Rejects EMQX's mount point placeholders, which look like environment variables. With a default value, such a
/// variable would give all tenants the same mount point.
fn reject_emqx_placeholders(key: &str, found: &RawValue) -> Result<(), String> {
    let has_placeholder = |text: &str| text.contains("${username") || text.contains("${clientid");
    if key.ends_with(".mount_point") && found.text().is_some_and(has_placeholder) {
        return Err("write %u for the user name, and %c for the client ID".to_owned());
    }
    Ok(())
}

/// Substitutes environment variables in `${NAME}` and `${NAME:-DEFAULT}`. The result is untyped text, so it can also be
/// read as a number or a boolean.
fn substitute_variables(found: RawValue, environment: &[(OsString, OsString)]) -> Result<RawValue, String> {
    match found {
        RawValue::Text(text) if text.contains("${") => substitute_in_text(&text, environment).map(RawValue::Untyped),
        RawValue::List(list) => {
            list.iter().map(|text| substitute_in_text(text, environment)).collect::<Result<_, _>>().map(RawValue::List)
        }
        other => Ok(other),
    }
}

fn substitute_in_text(text: &str, environment: &[(OsString, OsString)]) -> Result<String, String> {
    let mut expanded = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find("${") {
        if rest[..at].ends_with('$') {
            // `$${` is an escaped `${`.
            expanded.push_str(&rest[..at - 1]);
            expanded.push_str("${");
            rest = &rest[at + 2..];
            continue;
        }
        expanded.push_str(&rest[..at]);
        let Some((variable, later)) = rest[at + 2..].split_once('}') else {
            return Err("expected } after the variable name; write $${ for a literal ${".to_owned());
        };
        let (name, default) = variable.split_once(":-").map_or((variable, None), |(name, or)| (name, Some(or)));
        match variable_value(name, environment).or(default) {
            Some(value) => expanded.push_str(value),
            None => {
                return Err(format!(
                    "expected the variable {name} to be set; use ${{{name}:-default}} to provide a default"
                ));
            }
        }
        rest = later;
    }
    expanded.push_str(rest);
    Ok(expanded)
}

/// Reads secrets from the files that settings refer to, and trims bearer tokens from any source.
pub(super) fn read_secret_files(raw: &mut RawConfig) {
    let bearer_tokens: Vec<_> = setting_keys(|role| role.is_bearer_token).collect();
    for &key in &bearer_tokens {
        if let Some((RawValue::Text(token) | RawValue::Untyped(token), _)) = raw.values.get_mut(key) {
            *token = token.trim().to_owned();
        }
    }
    for key in loadable_secret_keys() {
        let Some((found, origin)) = raw.values.remove(&format!("{key}_file")) else { continue };
        let path = match found {
            RawValue::Text(path) | RawValue::Untyped(path) => PathBuf::from(path),
            other => {
                let problem = format!("expected a path, found {}", other.describe());
                raw.errors.push(ConfigError { origin: Some(origin), key: format!("{key}_file"), problem });
                continue;
            }
        };
        let read = if bearer_tokens.contains(&key) { access::read_secret } else { access::read_password };
        match read(&path) {
            Ok(secret) => {
                raw.files.push(path);
                raw.values.insert(key.to_owned(), (RawValue::Text(secret), origin));
            }
            Err(problem) => {
                let problem = format!("{}: {problem}", path.display());
                raw.errors.push(ConfigError { origin: Some(origin), key: format!("{key}_file"), problem });
            }
        }
    }
}

impl Config {
    /// Warnings about passwords and keys with whitespace that is probably unintended. Each warning begins with the name
    /// of the setting.
    #[must_use]
    pub fn secret_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut check = |key: &str, secret: &str| warnings.extend(access::whitespace_warning(key, secret));
        self.auth.jwt_secret.iter().for_each(|secret| check("auth.jwt_secret", secret.reveal()));
        self.auth.admin_password.iter().for_each(|secret| check("auth.admin_password", secret.reveal()));
        self.auth.sql_password.iter().for_each(|secret| check("auth.sql_password", secret.reveal()));
        self.auth.ldap_password.iter().for_each(|secret| check("auth.ldap_password", secret.reveal()));
        for bridge in &self.bridges {
            let inline = bridge.password.as_ref().map(|secret| secret.reveal().to_owned());
            if let Some(password) = inline.or_else(|| access::read_password(bridge.password_file.as_ref()?).ok()) {
                check(&format!("bridges.{}.password", bridge.name), &password);
            }
        }
        warnings
    }
}

/// Flattens nested TOML tables into pairs of `section.key` and value. Empty tables are kept.
fn flatten_tables(prefix: &str, tree: Map<String, Value>, flat: &mut Vec<(String, RawValue)>) {
    for (name, value) in tree {
        let key = if prefix.is_empty() { name } else { format!("{prefix}.{name}") };
        let found = match value.kind {
            ValueKind::Table(table) if !table.is_empty() => {
                flatten_tables(&key, table, flat);
                continue;
            }
            ValueKind::Table(_) | ValueKind::Nil => RawValue::Table,
            // Listeners may be an array of unnamed tables, which are then numbered.
            ValueKind::Array(list) if key == "listeners" && list.iter().all(is_table) => {
                let numbered = list.into_iter().enumerate().map(|(place, table)| ((place + 1).to_string(), table));
                flatten_tables(&key, numbered.collect(), flat);
                continue;
            }
            ValueKind::Array(list) => RawValue::List(list.into_iter().map(|entry| entry.to_string()).collect()),
            ValueKind::Boolean(flag) => RawValue::Flag(flag),
            ValueKind::I64(number) => RawValue::Number(number.into()),
            ValueKind::I128(number) => RawValue::Number(number),
            ValueKind::U64(number) => RawValue::Number(number.into()),
            ValueKind::U128(number) => RawValue::Number(i128::try_from(number).unwrap_or(i128::MAX)),
            ValueKind::Float(number) => RawValue::Fraction(number),
            ValueKind::String(text) => RawValue::Text(text),
        };
        flat.push((key, found));
    }
}

fn is_table(value: &Value) -> bool {
    matches!(value.kind, ValueKind::Table(_))
}

/// The line that sets `key`, or else the line of the innermost table that contains it.
fn line_number_of_key(lines: &HashMap<String, usize>, key: &str) -> Option<usize> {
    let tables = key.rmatch_indices('.').map(|(at, _)| &key[..at]);
    std::iter::once(key).chain(tables).find_map(|key| lines.get(key).copied())
}

/// The line number of each key and table header. The TOML parser reports line numbers only for errors.
fn line_numbers_by_key(text: &str) -> HashMap<String, usize> {
    let mut table = String::new();
    let mut lines = HashMap::new();
    let mut listeners = 0;
    for (number, line) in text.lines().enumerate() {
        let line = line.trim();
        let full = if let Some(header) = line.strip_prefix('[') {
            table = header.trim_start_matches('[').split(']').next().unwrap_or("").trim().to_owned();
            if table == "listeners" && header.starts_with('[') {
                listeners += 1;
                table = format!("listeners.{listeners}");
            }
            table.clone()
        } else if let Some((name, _)) = line.split_once('=').filter(|_| !line.starts_with('#')) {
            let name = name.trim().trim_matches(['"', '\'']);
            if table.is_empty() { name.to_owned() } else { format!("{table}.{name}") }
        } else {
            continue;
        };
        lines.entry(full).or_insert(number + 1);
    }
    lines
}

/// Removes the source excerpt from a parser error, because the excerpt may contain a password.
fn strip_source_excerpt(message: &str) -> String {
    let is_excerpt =
        |line: &&str| line.trim_start_matches([' ', '0', '1', '2', '3', '4', '5', '6', '7', '8', '9']).starts_with('|');
    let lines: Vec<&str> = message.lines().filter(|line| !line.trim().is_empty() && !is_excerpt(line)).collect();
    lines.join(": ")
}

/// A hint for a syntax error, if `line` contains an invisible character such as a zero-width space.
fn invisible_character_hint(line: &str) -> Option<String> {
    line.chars().find_map(|character| {
        let name = match character {
            '\u{feff}' => "a byte-order mark",
            '\u{200b}' => "a zero-width space",
            _ if character.is_whitespace() && !character.is_ascii() => "a non-ASCII space",
            _ => return None,
        };
        Some(format!("; the line contains {name} (U+{:04X})", u32::from(character)))
    })
}

/// Suggests quotes for a value such as `1.5MiB`, which the parser reports as an invalid number.
fn unquoted_unit_hint(line: &str) -> Option<String> {
    let value = line.split_once('=')?.1.split('#').next()?.trim();
    let has_unit = value.starts_with(|first: char| first.is_ascii_digit()) && value.ends_with(char::is_alphabetic);
    has_unit.then(|| r#"; write a size or duration in quotes, such as "1.5MiB" or "30s""#.to_owned())
}

/// The line number in a parser's error message.
fn line_in_message(message: &str) -> Option<usize> {
    let (_, rest) = message.split_once("at line ")?;
    rest.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unquoted_unit_gets_a_hint() {
        for (value, expected) in [("1.5MiB", true), ("30s # comment", true), ("1.2.3", false), ("yes", false)] {
            let error = parse(Path::new("f"), &format!("[mqtt]\nkey = {value}\n")).expect_err(value);
            assert_eq!(error.problem.contains("in quotes, such as"), expected, "{value}: {}", error.problem);
        }
    }

    #[test]
    fn the_line_of_a_key_is_found() {
        let text = "# shards = 1\n[node]\nshards = 2\n\n[store]\n  shards = 3 # of 16\n[listeners.main]\naddress='a'\n\
                    [[listeners]]\naddress='b'\n[[listeners]]\naddress='c'\n";
        for (key, line) in [
            ("node.shards", Some(3)),
            ("store.shards", Some(6)),
            ("store.other", Some(5)),
            ("listeners.main.address", Some(8)),
            ("listeners.1.address", Some(10)),
            ("listeners.2.address", Some(12)),
            ("listeners.2.strict", Some(11)),
            ("mqtt.max_qos", None),
        ] {
            assert_eq!(line_number_of_key(&line_numbers_by_key(text), key), line, "{key}");
        }
    }

    #[test]
    fn variables_are_substituted() {
        let environment = [("HOST".into(), "h".into()), ("EMPTY".into(), "".into())];
        for (text, expanded) in [
            ("${HOST}:${PORT:-1883}", Ok("h:1883")),
            ("a$${HOST}$", Ok("a${HOST}$")),
            ("<${EMPTY}>", Ok("<>")),
            ("${NONE}", Err("NONE")),
            ("${HOST", Err("expected }")),
        ] {
            match (substitute_in_text(text, &environment), expanded) {
                (Ok(expanded), Ok(expected)) => assert_eq!(expanded, expected, "{text}"),
                (Err(problem), Err(expected)) => assert!(problem.contains(expected), "{text}: {problem}"),
                (result, _) => panic!("{text}: {result:?}"),
            }
        }
    }
}
