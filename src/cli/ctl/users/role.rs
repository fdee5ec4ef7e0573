//! `nightjar ctl role`: manages dynamic security roles and their ACLs.

use super::{AdminSession, dynsec_object_path, table, with_priority};
use crate::cli::Failure;
use clap::{Args, Subcommand, ValueEnum};
use hyper::Method;
use serde_json::{Value, json};

pub(in crate::cli::ctl) const ROLE_NOTES: &str = "\
In a topic filter, %u is the user name and %c is the client identifier. Each must be a whole topic level.";

/// A client action that an ACL controls.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(in crate::cli::ctl) enum Action {
    Publish,
    Receive,
    Subscribe,
    Unsubscribe,
}

impl Action {
    fn acl_type(self, literal: bool) -> &'static str {
        match (self, literal) {
            (Self::Publish, _) => "publishClientSend",
            (Self::Receive, _) => "publishClientReceive",
            (Self::Subscribe, false) => "subscribePattern",
            (Self::Subscribe, true) => "subscribeLiteral",
            (Self::Unsubscribe, false) => "unsubscribePattern",
            (Self::Unsubscribe, true) => "unsubscribeLiteral",
        }
    }

    fn default_access_type(self) -> &'static str {
        match self {
            Self::Publish => "publishClientSend",
            Self::Receive => "publishClientReceive",
            Self::Subscribe => "subscribe",
            Self::Unsubscribe => "unsubscribe",
        }
    }
}

/// Replaces mosquitto's names of ACL types with the actions that the commands take.
fn with_action_names(acls: &Value) -> Vec<Value> {
    let mut acls = acls.as_array().cloned().unwrap_or_default();
    for kind in acls.iter_mut().map(|acl| &mut acl["acltype"]) {
        *kind = match kind.as_str().unwrap_or_default() {
            "publishClientSend" => "publish".into(),
            "publishClientReceive" => "receive".into(),
            other => other.replace("Pattern", "").replace("Literal", "-literal").into(),
        };
    }
    acls
}

/// An ACL of a role.
#[derive(Debug, Args)]
pub(in crate::cli::ctl) struct Acl {
    /// The role name
    role: String,
    /// The actions, separated by commas
    #[arg(value_delimiter = ',', required = true)]
    action: Vec<Action>,
    /// The topic filter
    topic: String,
    /// For subscribe and unsubscribe: match only this exact filter, not narrower filters
    #[arg(long)]
    literal: bool,
}

impl Acl {
    /// Builds one dynamic security command for each action.
    fn commands(&self, command: &str) -> Vec<Value> {
        let command_for = |action: &Action| {
            json!({
                "command": command,
                "rolename": self.role,
                "acltype": action.acl_type(self.literal),
                "topic": self.topic,
            })
        };
        self.action.iter().map(command_for).collect()
    }
}

#[derive(Debug, Subcommand)]
pub(in crate::cli::ctl) enum Role {
    /// List roles (the default command)
    List,
    /// Show a role's ACLs
    Show {
        /// The role name
        name: String,
    },
    /// Add a role
    Add {
        /// The role name
        name: String,
    },
    /// Remove a role and revoke it from all users and groups
    #[command(alias = "delete")]
    Remove {
        /// The role name
        name: String,
    },
    /// Add an allow ACL; the first match by priority, and then by creation, decides
    Allow {
        #[command(flatten)]
        acl: Acl,
        /// The priority; higher values are evaluated first
        #[arg(long, allow_negative_numbers = true)]
        priority: Option<i32>,
    },
    /// Add a deny ACL; overriding an existing allow needs a higher --priority
    Deny {
        #[command(flatten)]
        acl: Acl,
        /// The priority; higher values are evaluated first
        #[arg(long, allow_negative_numbers = true)]
        priority: Option<i32>,
    },
    /// Remove an ACL
    #[command(aliases = ["forget", "delete-acl"])]
    RemoveAcl {
        #[command(flatten)]
        acl: Acl,
    },
    /// Show or set the default access, which applies when no ACL matches
    Default {
        /// The action
        #[arg(requires = "access")]
        action: Option<Action>,
        /// The default access for the action
        #[arg(value_parser = ["allow", "deny"])]
        access: Option<String>,
    },
}

impl AdminSession {
    pub(in crate::cli::ctl) fn run_role_command(&self, command: Role) -> Result<(), Failure> {
        let add = |acl: Acl, allow: bool, priority: Option<i32>, done| {
            if acl.literal && acl.action.iter().all(|action| matches!(action, Action::Publish | Action::Receive)) {
                eprintln!("warning: --literal has no effect: it applies only to subscribe and unsubscribe");
            }
            let commands = acl.commands("addRoleACL").into_iter().map(|mut command| {
                command["allow"] = allow.into();
                with_priority(command, priority)
            });
            self.run_dynsec_commands(commands.collect(), done)
        };
        match command {
            Role::List => {
                let columns = [("ROLE", "/rolename"), ("DISPLAY NAME", "/textname"), ("ACLS", "/acls")];
                self.list_objects("/api/v1/roles", &columns)
            }
            Role::Show { name } => {
                let response = self.client.call(Method::GET, &dynsec_object_path("roles", &name), None)?;
                self.print(&response, |response| {
                    let columns =
                        [("ACTION", "/acltype"), ("ALLOW", "/allow"), ("TOPIC", "/topic"), ("PRIORITY", "/priority")];
                    table::table(&columns, &with_action_names(&response["acls"]))
                })
            }
            Role::Add { name } => self.run_dynsec_command("createRole", json!({"rolename": name}), "added"),
            Role::Remove { name } => self.run_dynsec_command("deleteRole", json!({"rolename": name}), "removed"),
            Role::Allow { acl, priority } => add(acl, true, priority, "allowed"),
            Role::Deny { acl, priority } => add(acl, false, priority, "denied"),
            Role::RemoveAcl { acl } => self.run_dynsec_commands(acl.commands("removeRoleACL"), "removed"),
            Role::Default { action: Some(action), access } => {
                let allow = access.as_deref() == Some("allow");
                let acls = json!([{"acltype": action.default_access_type(), "allow": allow}]);
                self.run_dynsec_command("setDefaultACLAccess", json!({"acls": acls}), "set")
            }
            Role::Default { .. } => {
                let request = json!({"commands": [{"command": "getDefaultACLAccess"}]});
                let response = self.client.call(Method::POST, "/api/v1/dynsec", Some(&request))?;
                self.print(&response["responses"][0]["data"]["acls"], |acls| {
                    table::table(&[("ACTION", "/acltype"), ("ALLOW", "/allow")], &with_action_names(acls))
                })
            }
        }
    }
}
