//! `nightjar ctl group`: manages dynamic security groups.

use super::{AdminSession, Assignment, assignments_to_json, dynsec_object_path, parse_assignment, with_priority};
use crate::cli::Failure;
use clap::Subcommand;
use serde_json::json;

#[derive(Debug, Subcommand)]
pub(in crate::cli::ctl) enum Group {
    /// List groups (the default command)
    List,
    /// Show a group's roles and members
    Show {
        /// The group name
        name: String,
    },
    /// Add a group
    Add {
        /// The group name
        name: String,
        /// Grant this role, with an optional priority; can be repeated
        #[arg(long, value_name = "NAME[:PRIORITY]", value_parser = parse_assignment)]
        role: Vec<Assignment>,
    },
    /// Remove a group without deleting its users
    #[command(alias = "delete")]
    Remove {
        /// The group name
        name: String,
    },
    /// Add a user to a group
    Join {
        /// The group name
        name: String,
        /// The user name
        user: String,
        /// The priority among this user's groups; higher values are evaluated first
        #[arg(long, allow_negative_numbers = true)]
        priority: Option<i32>,
    },
    /// Remove a user from a group
    Leave {
        /// The group name
        name: String,
        /// The user name
        user: String,
    },
    /// Grant a role to a group
    Grant {
        /// The group name
        name: String,
        /// The role name
        role: String,
        /// The priority; higher values are evaluated first
        #[arg(long, allow_negative_numbers = true)]
        priority: Option<i32>,
    },
    /// Revoke a role from a group
    Revoke {
        /// The group name
        name: String,
        /// The role name
        role: String,
    },
    /// Set the group for anonymous clients; omit the name to clear it
    Anonymous {
        /// The group name
        name: Option<String>,
    },
}

impl AdminSession {
    pub(in crate::cli::ctl) fn run_group_command(&self, command: Group) -> Result<(), Failure> {
        match command {
            Group::List => {
                let columns = [("GROUP", "/groupname"), ("ROLES", "/roles"), ("MEMBERS", "/clients")];
                self.list_objects("/api/v1/groups", &columns)
            }
            Group::Show { name } => self.fetch_and_print(&dynsec_object_path("groups", &name)),
            Group::Add { name, role } => {
                let fields = json!({"groupname": name, "roles": assignments_to_json("rolename", role)});
                self.run_dynsec_command("createGroup", fields, "added")
            }
            Group::Remove { name } => self.run_dynsec_command("deleteGroup", json!({"groupname": name}), "removed"),
            Group::Join { name, user, priority } => {
                let fields = with_priority(json!({"groupname": name, "username": user}), priority);
                self.run_dynsec_command("addGroupClient", fields, "added to the group")
            }
            Group::Leave { name, user } => self.run_dynsec_command(
                "removeGroupClient",
                json!({"groupname": name, "username": user}),
                "removed from the group",
            ),
            Group::Grant { name, role, priority } => {
                let fields = with_priority(json!({"groupname": name, "rolename": role}), priority);
                self.run_dynsec_command("addGroupRole", fields, "granted")
            }
            Group::Revoke { name, role } => {
                self.run_dynsec_command("removeGroupRole", json!({"groupname": name, "rolename": role}), "revoked")
            }
            Group::Anonymous { name } => {
                self.run_dynsec_command("setAnonymousGroup", json!({"groupname": name.unwrap_or_default()}), "set")
            }
        }
    }
}
