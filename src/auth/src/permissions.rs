//! Reads permissions from JSON, in a token or in the response of the HTTP service.

use nightjar_policy::{Grant, Grants};
use serde_json::Value;

/// Finds a field by its name or dotted path. Names may contain dots themselves, as in `https://example.org/roles`.
pub(crate) fn find_json_field<'v>(object: &'v Value, path: &str) -> Option<&'v Value> {
    let nested = |(dot, _): (usize, _)| find_json_field(object.get(&path[..dot])?, &path[dot + 1..]);
    object.get(path).or_else(|| path.match_indices('.').find_map(nested))
}

/// Reads an integer that is either a JSON number or, as some databases return it, a string.
fn parse_integer(value: &Value) -> Option<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

/// Reads a flag as EMQX reads `is_superuser`. Unrecognized values count as false.
pub(crate) fn is_superuser(value: &Value) -> bool {
    value == true || value == "true" || parse_integer(value).is_some_and(|number| number > 0)
}

/// A list of strings, or a single string as a list.
pub(crate) fn parse_string_list(value: &Value) -> Result<Vec<&str>, String> {
    let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    items.iter().map(Value::as_str).collect::<Option<_>>().ok_or_else(|| "expected a list of strings".to_owned())
}

/// Allows `action` (`publish`, `subscribe` or `all`) on a list of filters.
pub(crate) fn add_filters(grants: &mut Grants, action: &str, filters: &Value) -> Result<(), String> {
    add_each_filter(grants, grant_for_action(action)?, filters)
}

fn add_each_filter(grants: &mut Grants, grant: Grant, filters: &Value) -> Result<(), String> {
    parse_string_list(filters)?.into_iter().try_for_each(|filter| add_filter(grants, grant, filter))
}

/// Adds an ACL in EMQX's format to `grants`. The ACL is a list of rules, or an object with lists of allowed filters.
pub(crate) fn add_acl(grants: &mut Grants, acl: &Value) -> Result<(), String> {
    match acl {
        Value::Array(rules) => rules.iter().try_for_each(|rule| add_rule(grants, rule)),
        Value::Object(lists) => {
            grants.make_exclusive();
            let mut present = lists.iter().filter(|(_, filters)| !filters.is_null());
            present.try_for_each(|(action, filters)| match action.as_str() {
                "pub" | "sub" | "all" => add_each_filter(grants, emqx_grant_for(action)?, filters),
                _ => Err(format!("expected the field pub, sub or all, found {action:?}")),
            })
        }
        _ => Err("expected a list of rules, or an object with pub, sub or all".to_owned()),
    }
}

/// Adds one rule in EMQX's format.
pub(crate) fn add_rule(grants: &mut Grants, rule: &Value) -> Result<(), String> {
    const KNOWN_RULE_FIELDS: [&str; 7] = ["id", "permission", "action", "topic", "topics", "qos", "retain"];
    let fields = rule.as_object().ok_or("expected each rule to be an object")?;
    // An unknown field may restrict the rule, so ignoring it could widen access.
    if let Some((field, _)) =
        fields.iter().find(|(field, value)| !value.is_null() && !KNOWN_RULE_FIELDS.contains(&field.as_str()))
    {
        return Err(format!("the rule field {field:?} is not supported"));
    }
    let mut grant = emqx_grant_for(rule["action"].as_str().unwrap_or_default())?;
    // Rules are a format of EMQX 5, in which `%u` and `%c` are ordinary text.
    grant.has_escapes = true;
    grant.deny = match rule["permission"].as_str() {
        Some("allow") => false,
        Some("deny") => true,
        _ => return Err("expected the permission allow or deny".to_owned()),
    };
    grant.retain = match &rule["retain"] {
        flag if flag.is_null() || flag == "all" => None,
        flag if flag == true || flag == "true" || parse_integer(flag) == Some(1) => Some(true),
        flag if flag == false || flag == "false" || parse_integer(flag) == Some(0) => Some(false),
        _ => return Err("expected retain to be true or false".to_owned()),
    };
    let levels: Option<Vec<u64>> = match &rule["qos"] {
        Value::Null => Some(vec![0, 1, 2]),
        Value::Array(levels) => levels.iter().map(parse_integer).collect(),
        Value::String(levels) => levels.split(',').map(|level| level.parse().ok()).collect(),
        level => level.as_u64().map(|level| vec![level]),
    };
    let levels = levels
        .filter(|levels| levels.iter().all(|level| *level <= 2))
        .ok_or("expected qos to be a list of 0, 1 or 2")?;
    grant.qos = Some([0, 1, 2].map(|level| levels.contains(&level)));
    let filters = [&rule["topic"], &rule["topics"]].into_iter().find(|filters| !filters.is_null());
    add_each_filter(grants, grant, filters.ok_or("expected each rule to have a topic")?)
}

/// Like [`grant_for_action`], but relative to the mount point, because EMQX authorizes a topic before mounting it.
fn emqx_grant_for(action: &str) -> Result<Grant, String> {
    let mut grant = grant_for_action(action)?;
    grant.relative = true;
    Ok(grant)
}

fn grant_for_action(action: &str) -> Result<Grant, String> {
    let mut grant = Grant::default();
    (grant.publish, grant.subscribe) = match action {
        "publish" | "pub" => (true, false),
        "subscribe" | "sub" => (false, true),
        "all" => (true, true),
        _ => return Err(format!("expected the action publish, subscribe or all, found {action:?}")),
    };
    Ok(grant)
}

/// Adds one filter, which may use EMQX's `eq` prefix and placeholders.
fn add_filter(grants: &mut Grants, mut grant: Grant, filter: &str) -> Result<(), String> {
    // EMQX accepts a rule for `$share/…`, but never matches a subscription against it. Only a deny applies here.
    grant.includes_share_prefix = grant.relative && filter.starts_with("$share/");
    if grant.includes_share_prefix && !grant.deny {
        return Ok(());
    }
    if let Some(literal) = filter.strip_prefix("eq ") {
        grant.literal = true;
        return grants.add(grant, literal);
    }
    if grant.has_escapes && grant.deny && filter.split('/').any(|level| matches!(level, "%u" | "%c")) {
        // The author probably meant a placeholder, so deny both readings.
        let mut substituted = grant;
        substituted.has_escapes = false;
        add_filter(grants, substituted, filter)?;
    }
    let escaped = if grant.has_escapes { filter.replace('%', "%%") } else { filter.to_owned() };
    let translated = escaped.replace("${username}", "%u").replace("${clientid}", "%c");
    if translated.contains("${") {
        return Err(format!("{filter:?} has a placeholder other than ${{username}} and ${{clientid}}"));
    }
    grants.add(grant, &translated)
}
