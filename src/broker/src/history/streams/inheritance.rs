//! Finds the recorded history that a later user with the name of a removed one could read.

use super::scan::stream_offset_range;
use crate::Broker;
use crate::access::rules::Access;
use crate::access::tenant::mount_point_of_user;
use crate::history::edits::readers::may_read;
use crate::history::stream_catalog;
use nightjar_policy::{Rights, covers, overlaps};

/// A user name that no rule mentions, because it cannot log in.
const UNRELATED_USER: &str = "\u{1}";
const MAX_LISTED_FILTERS: usize = 4;

/// The topic filters that belong to a user name under `access`, because a mount point, a rule or a role ties them to it.
fn filters_of_name(broker: &Broker, access: &Access, user: &str, rights: &Rights) -> Vec<String> {
    let listeners = broker.listeners.all();
    let templates = listeners.iter().filter_map(|listener| listener.limits().mount_point.clone());
    let mut filters: Vec<String> = templates.filter_map(|template| mount_point_of_user(&template, user)).collect();
    filters.iter_mut().for_each(|prefix| prefix.push('#'));
    let others = access.offline_rights("", Some(UNRELATED_USER));
    let is_own = |example: &str| may_read(rights, "#", example) && !may_read(&others, "#", example);
    filters.extend(rights.regions_of("#").into_iter().filter(|(_, example)| is_own(example)).map(|(filter, _)| filter));
    let directory = broker.dynsec.directory.read();
    let acls = directory.roles().flat_map(|role| &role.acls).filter(|acl| acl.allow && acl.topic.contains("%u"));
    filters.extend(acls.map(|acl| acl.topic.replace("%u", user).replace("%c", "+")));
    filters.sort();
    filters.dedup();
    let is_covered = |filter: &String| filters.iter().any(|wider| wider != filter && covers(wider, filter));
    filters.iter().filter(|filter| !is_covered(filter)).cloned().collect()
}

/// Describes the history that a new user with this name could read under `access`, if there may be any.
pub(crate) fn describe_inherited_history(broker: &Broker, access: &Access, user: &str) -> Option<String> {
    if broker.stream_catalog.is_empty() {
        return None;
    }
    let rights = access.offline_rights("", Some(user));
    let owned = filters_of_name(broker, access, user, &rights);
    let (catalog, mut streams, mut filters) = (broker.stream_catalog.all(), Vec::new(), Vec::new());
    for (name, stream) in catalog.iter() {
        // The roles of a future user are unknown, and may allow any stream.
        let is_readable = broker.dynsec.directory.is_on() || rights.may_read_stream(name);
        let is_recorded = |filter: &&String| stream.recorded_filters().any(|topics| overlaps(topics, filter));
        let recorded: Vec<&String> = owned.iter().filter(is_recorded).collect();
        if is_readable
            && !recorded.is_empty()
            && !stream_offset_range(broker, stream_catalog::id_of(broker, name)).is_empty()
        {
            streams.push(name.as_str());
            filters.extend(recorded.into_iter().map(|filter| filter.escape_debug().to_string()));
        }
    }
    filters.sort();
    filters.dedup();
    let more = if filters.len() > MAX_LISTED_FILTERS { " and more" } else { "" };
    filters.truncate(MAX_LISTED_FILTERS);
    (!streams.is_empty()).then(|| {
        format!(
            "a new user with this name could read any history of {}{more} in the stream {}; `nightjar ctl erase \
             FILTER --dry-run` counts it",
            filters.join(", "),
            streams.join(", ")
        )
    })
}
