//! Dynamic security: MQTT users, groups and roles.

use crate::api::{all_users, user_import, users};
#[cfg(feature = "openapi")]
use {
    super::meanings::*,
    nightjar_dynsec::{GroupView, RoleView, UserView},
};

operations! {
    "/api/v1/dynsec" in users {
        /// Returns the status of dynamic security.
        get dynsec = users::dynsec_status {
            role = Monitor;
            200 => "Whether dynamic security is enabled, and the number of users, groups and roles.",
        }
        /// Runs `$CONTROL/dynamic-security/v1` commands.
        post dynsec_request = users::run_dynsec_commands {
            role = Administrator, audit = "change users";
            200 => "One entry per command, in order. The entry of a failed command contains `error`.",
        }
        /// Enables or disables dynamic security. Existing users, groups and roles are kept.
        patch dynsec_switch = users::set_dynsec_enabled {
            role = Administrator, audit = "switch dynamic security";
            200 => "The setting was applied on all nodes.",
            422 => "No user exists yet, or the change cannot be committed now.",
        }
    }
    "/api/v1/dynsec/init" in users {
        /// Enables dynamic security and creates the initial administrator with the role `admin`.
        post dynsec_init = users::initialize_dynsec {
            role = Administrator, audit = "initialize dynamic security";
            200 => "Dynamic security is enabled, and the administrator can log in.",
            409 => "Dynamic security is already enabled, or the user already exists.",
            422 => "The name or password is invalid, an existing `admin` role lacks administrative permissions, \
                 or the change cannot be committed now.",
        }
    }
    "/api/v1/dynsec/preview" in users {
        /// Shows who would keep or lose access if dynamic security were enabled.
        get dynsec_preview = users::preview_enabling_dynsec {
            role = Monitor;
            200 => "The clients that would be affected.",
            409 => "`username` is given, but dynamic security is already on or the user exists.",
            422 => "A parameter is invalid, or dynamic security cannot be enabled this way.",
        }
        /// Checks a `dynamic-security.json` and shows who would keep or lose access, without importing it.
        post dynsec_preview_import = users::preview_import {
            role = Administrator;
            200 => "The clients that would be affected, and notes on the file.",
            422 => "The file or `keep` is invalid.",
        }
    }
    "/api/v1/dynsec/limits" in users {
        /// Returns the size limit for imports.
        get dynsec_limits = users::import_limits {
            role = Monitor;
            200 => "The limit on this node.",
        }
    }
    "/api/v1/dynsec/file" in users {
        /// Exports all users, groups and roles as mosquitto's `dynamic-security.json`.
        get dynsec_export = users::export_dynsec_file {
            role = Administrator, audit = "export users";
            200 => "The exported file, with notes on anything that mosquitto would interpret differently.",
            422 => "`mosquitto` is neither `2.0` nor `2.1`.",
        }
        /// Imports a `dynamic-security.json`. Atomically replaces all users, groups and roles, and enables them.
        put dynsec_import = users::import_dynsec_file {
            role = Administrator, audit = "import users";
            200 => "The file was imported. The notes list entries that were skipped or are interpreted differently.",
            422 => "The file is invalid and nothing was changed, or the change cannot be committed now.",
        }
    }
    "/api/v1/dynsec/csv" in users {
        /// Adds the users of a CSV file. Existing users are not changed.
        post import_csv = user_import::import_users {
            role = Administrator, audit = "import users from CSV";
            200 => "All new users were added on all nodes.",
            409 => "A user was created during the import, and nothing was changed.",
            422 => "The file has mistakes and nothing was changed, or the change cannot be committed now.",
        }
    }
    "/api/v1/dynsec/csv/preview" in users {
        /// Checks a CSV file of users, without importing it.
        post preview_csv = user_import::preview_user_import {
            role = Administrator;
            200 => "What the import would do. A missing password is not a mistake in a preview.",
            422 => "The file has mistakes. The error lists their lines.",
        }
    }
    "/api/v1/all-users" in users {
        /// Lists the users of dynamic security and of the password file.
        get all_users = all_users::list_all_users {
            role = Monitor;
            200 => "A page of the users with their sources, sorted by name.",
        }
    }
    "/api/v1/users" in users {
        /// Lists the users of dynamic security.
        get users = users::list_users {
            role = Monitor;
            200 => "A page of the users, sorted by name.",
        }
    }
    "/api/v1/users/{user}" in users {
        /// Returns the details of a user.
        get user = users::user {
            role = Monitor;
            200: UserView => "The user, with its roles, groups and connections.",
            404 => USER_NOT_FOUND,
        }
        /// Creates a user, or updates the given fields of an existing user.
        put put_user = users::put_user {
            role = Administrator, audit = "change user";
            200: UserView => "The created or updated user.",
            422 => INVALID_FIELDS,
        }
        /// Removes a user.
        delete delete_user = users::delete_user {
            role = Administrator, audit = "remove user";
            200 => "The user was removed on all nodes.",
            404 => USER_NOT_FOUND,
            422 => CHANGE_NOT_COMMITTED,
        }
    }
    "/api/v1/groups" in users {
        /// Lists groups.
        get groups = users::list_groups {
            role = Monitor;
            200 => "A page of the groups, sorted by name.",
        }
    }
    "/api/v1/groups/{group}" in users {
        /// Returns the details of a group.
        get group = users::group {
            role = Monitor;
            200: GroupView => "The group, with its members and roles.",
            404 => GROUP_NOT_FOUND,
        }
        /// Creates a group, or updates the given fields of an existing group.
        put put_group = users::put_group {
            role = Administrator, audit = "change group";
            200: GroupView => "The created or updated group.",
            422 => INVALID_FIELDS,
        }
        /// Removes a group.
        delete delete_group = users::delete_group {
            role = Administrator, audit = "remove group";
            200 => "The group was removed on all nodes. Its users were kept.",
            404 => GROUP_NOT_FOUND,
            422 => "The group is assigned to anonymous clients, or the change cannot be committed now.",
        }
    }
    "/api/v1/roles" in users {
        /// Lists roles.
        get roles = users::list_roles {
            role = Monitor;
            200 => "A page of the roles, sorted by name.",
        }
    }
    "/api/v1/roles/{role}" in users {
        /// Returns the details of a role.
        get role = users::role {
            role = Monitor;
            200: RoleView => "The role, with its rules.",
            404 => ROLE_NOT_FOUND,
        }
        /// Creates a role, or updates the given fields of an existing role.
        put put_role = users::put_role {
            role = Administrator, audit = "change role";
            200: RoleView => "The created or updated role.",
            422 => INVALID_FIELDS,
        }
        /// Removes a role.
        delete delete_role = users::delete_role {
            role = Administrator, audit = "remove role";
            200 => "The role was removed on all nodes, and from every user and group.",
            404 => ROLE_NOT_FOUND,
            422 => CHANGE_NOT_COMMITTED,
        }
    }
}
