//! Lists the users of dynamic security and of the password file together.

use crate::http::response::{ApiResult, Json, PageQuery, Query, encode_cursor_text};
use crate::state::AdminState;
use axum::extract::State;
use nightjar_dynsec::{UserConnections, UserView};
use serde::Serialize;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Where a user is defined.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
enum UserSource {
    /// Dynamic security.
    Dynsec,
    /// The password file of the queried node.
    PasswordFile,
}

/// A user with its source.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct UserWithSource {
    #[serde(flatten)]
    user: UserView,
    /// Where the user is defined. For a name that both sources have, this is the one that checks its password.
    source: UserSource,
}

/// A page of the users of all sources.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub(crate) struct AllUsers {
    /// The users, sorted by name.
    items: Vec<UserWithSource>,
    /// The cursor of the next page. `null` on the last page.
    next: Option<String>,
    /// The number of users on all pages.
    total: usize,
}

/// Lists the users of dynamic security and of the password file.
pub(crate) async fn list_all_users(
    State(state): State<Arc<AdminState>>,
    Query(query): Query<PageQuery>,
) -> ApiResult<AllUsers> {
    let (after, limit, access) = (query.cursor()?.unwrap_or_default(), query.limit(), state.handle.access().rules());
    let (mut names, total) = {
        let directory = state.handle.access().directory().read();
        let mut names: BTreeSet<&str> =
            directory.users_behind(&after).take(limit + 1).map(|user| &*user.name).collect();
        let mut total = directory.counts().0;
        for name in access.auth.password_users().filter(|name| directory.user(name).is_none()) {
            total += 1;
            if name > &*after && names.insert(name) && names.len() > limit + 1 {
                names.pop_last();
            }
        }
        (names.into_iter().map(Arc::from).collect::<Vec<Arc<str>>>(), total)
    };
    let next = (names.len() > limit).then(|| encode_cursor_text(names[limit - 1].to_string()));
    names.truncate(limit);
    let connections = match names.first().zip(names.last()) {
        Some((first, last)) => state.handle.access().user_connections(Arc::clone(first)..=Arc::clone(last)).await,
        None => UserConnections::default(),
    };
    let directory = state.handle.access().directory().read();
    let view = |name: Arc<str>| {
        let has_file_login = access.auth.has_password_user(&name);
        match directory.user(&name).filter(|_| directory.settings().is_on || !has_file_login) {
            Some(user) => {
                Some(UserWithSource { user: directory.user_view(user, &connections), source: UserSource::Dynsec })
            }
            None if has_file_login => {
                Some(UserWithSource { user: UserView::unmanaged(name, &connections), source: UserSource::PasswordFile })
            }
            // The user was removed while the connections were listed.
            None => None,
        }
    };
    Ok(Json(AllUsers { items: names.into_iter().filter_map(view).collect(), next, total }))
}
