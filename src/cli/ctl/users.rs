//! `nightjar ctl user`, `group` and `role`: manage mosquitto-compatible dynamic security through the admin API.

mod enable;

use super::{AdminSession, table};
use crate::cli::passwd::PasswordSource;
use crate::cli::{Failure, input_path};
use clap::{Args, Subcommand, ValueEnum};
use enable::EnableOptions;
use hyper::Method;
use nightjar_telemetry::{escape_whole, percent_encode};
use serde_json::{Map, Value, json};
use std::convert::Infallible;
use std::path::PathBuf;

pub(super) const USER_EXAMPLES: &str = "\
Examples:
  nightjar ctl user init admin                       enable dynamic security with a first administrator
  nightjar ctl user init admin --dry-run             show who would lose access
  nightjar ctl user add pump7 --role device --client-id pump7
  nightjar ctl user add guest --role reader --until 2027-01-31
  nightjar ctl user disable pump7
  nightjar ctl user import /etc/mosquitto/dynamic-security.json

When the command returns, the change is durable and applies on every node that serves clients.
Affected clients are disconnected.";

pub(super) const GROUP_EXAMPLES: &str = "\
Examples:
  nightjar ctl group add plant7 --role device
  nightjar ctl group join plant7 pump7
  nightjar ctl group anonymous guests                set the group for anonymous clients";

pub(super) const ROLE_EXAMPLES: &str = "\
Examples:
  nightjar ctl role add device
  nightjar ctl role allow device publish 'plant/%u/#'
  nightjar ctl role allow device subscribe,receive 'commands/%u'
  nightjar ctl role deny device receive 'plant/+/secret' --priority 10
  nightjar ctl role default subscribe deny

In a topic filter, %u is the user name and %c is the client identifier. Each must be a whole topic level.";

/// A role or group assignment: `NAME` or `NAME:PRIORITY`.
type Assignment = (String, Option<i32>);

fn parse_assignment(text: &str) -> Result<Assignment, Infallible> {
    let parts = text.rsplit_once(':').filter(|(name, _)| !name.is_empty());
    let with_priority = parts.and_then(|(name, priority)| Some((name.to_owned(), Some(priority.parse().ok()?))));
    Ok(with_priority.unwrap_or_else(|| (text.to_owned(), None)))
}

#[derive(Debug, Subcommand)]
pub(super) enum User {
    /// List users (the default command)
    List,
    /// Show a user's details
    Show {
        /// The user name
        name: String,
    },
    /// Enable dynamic security and create the first administrator
    Init {
        /// The administrator's user name
        name: String,
        #[command(flatten)]
        from: PasswordSource,
        #[command(flatten)]
        options: EnableOptions,
    },
    /// Enable dynamic security with the existing users, groups and roles
    On {
        #[command(flatten)]
        options: EnableOptions,
    },
    /// Disable dynamic security; users, groups and roles are kept
    Off,
    /// Add a user
    Add {
        /// The user name
        name: String,
        #[command(flatten)]
        details: UserDetails,
        /// Create the user without a password; the user cannot use password authentication
        #[arg(long, conflicts_with_all = ["stdin", "password_file"])]
        no_password: bool,
        #[command(flatten)]
        from: PasswordSource,
    },
    /// Change a user; --role and --group replace the existing lists
    Set {
        /// The user name
        name: String,
        #[command(flatten)]
        details: UserDetails,
    },
    /// Change a user's password
    Password {
        /// The user name
        name: String,
        #[command(flatten)]
        from: PasswordSource,
    },
    /// Disable a user
    Disable {
        /// The user name
        name: String,
    },
    /// Enable a user
    Enable {
        /// The user name
        name: String,
    },
    /// Grant a role to a user
    Grant {
        /// The user name
        name: String,
        /// The role name
        role: String,
        /// The priority; higher values are evaluated first
        #[arg(long, allow_negative_numbers = true)]
        priority: Option<i32>,
    },
    /// Revoke a role from a user
    Revoke {
        /// The user name
        name: String,
        /// The role name
        role: String,
    },
    /// Remove a user and the user's sessions. Their queued messages become dead letters
    Remove {
        /// The user name
        name: String,
    },
    /// Replace all users, groups and roles with those in a mosquitto dynamic-security.json file
    Import {
        /// The dynamic-security.json file; - for standard input
        #[arg(value_parser = input_path())]
        file: PathBuf,
        #[command(flatten)]
        options: EnableOptions,
    },
    /// Print all users, groups and roles in mosquitto's dynamic-security.json format
    Export {
        /// The mosquitto version to export for
        #[arg(long, default_value = "2.1", value_parser = ["2.0", "2.1"])]
        mosquitto: String,
    },
}

#[derive(Debug, Args)]
pub(super) struct UserDetails {
    /// Grant this role, with an optional priority; can be repeated
    #[arg(long, value_name = "NAME[:PRIORITY]", value_parser = parse_assignment)]
    role: Vec<Assignment>,
    /// Add the user to this group, with an optional priority; can be repeated
    #[arg(long, value_name = "NAME[:PRIORITY]", value_parser = parse_assignment)]
    group: Vec<Assignment>,
    /// Restrict the user to this client identifier; "" allows any identifier
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// The expiry time, such as 2027-01-31 or 2027-01-31T12:00:00Z; "" for no expiry
    #[arg(long, value_name = "DATE")]
    until: Option<String>,
    /// The display name
    #[arg(long, value_name = "TEXT")]
    text: Option<String>,
}

impl UserDetails {
    fn into_fields(self) -> Map<String, Value> {
        let texts = [("clientid", self.client_id), ("expires", self.until), ("textname", self.text)];
        let mut fields: Map<String, Value> =
            texts.into_iter().filter_map(|(name, text)| Some((name.to_owned(), text?.into()))).collect();
        for (list, field, assigned) in [("roles", "rolename", self.role), ("groups", "groupname", self.group)] {
            if !assigned.is_empty() {
                fields.insert(list.to_owned(), assignments_to_json(field, assigned));
            }
        }
        fields
    }
}

fn assignments_to_json(field: &str, assigned: Vec<Assignment>) -> Value {
    assigned.into_iter().map(|(name, priority)| with_priority(json!({field: name}), priority)).collect()
}

fn with_priority(mut object: Value, priority: Option<i32>) -> Value {
    if let Some(priority) = priority {
        object["priority"] = priority.into();
    }
    object
}

#[derive(Debug, Subcommand)]
pub(super) enum Group {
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

/// A client action that an ACL controls.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Action {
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

    fn default_type(self) -> &'static str {
        match self {
            Self::Publish => "publishClientSend",
            Self::Receive => "publishClientReceive",
            Self::Subscribe => "subscribe",
            Self::Unsubscribe => "unsubscribe",
        }
    }
}

/// An ACL of a role.
#[derive(Debug, Args)]
pub(super) struct Acl {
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

#[derive(Debug, Subcommand)]
pub(super) enum Role {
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
    Remove {
        /// The role name
        name: String,
    },
    /// Add an allow ACL; the first match decides, in order of priority and then of creation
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
    Forget {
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
    /// Sends commands and reports the outcome of each: `done`, why it had no effect, or its error.
    fn run_dynsec_commands(&self, commands: Vec<Value>, done: &str) -> Result<(), Failure> {
        let request = json!({"commands": commands});
        let mut response = self.client.call(Method::POST, "/api/v1/dynsec?explain=true", Some(&request))?;
        let (mut lines, mut warnings, mut has_failed, mut is_done) = (Vec::new(), Vec::new(), false, true);
        for (command, entry) in commands.iter().zip(response["responses"].as_array_mut().into_iter().flatten()) {
            // `--json` prints mosquitto's response format, so the explanation goes to standard error.
            let effect = entry.as_object_mut().and_then(|entry| entry.remove("effect")).unwrap_or_default();
            warnings.extend(labelled("warning", &effect["warnings"]));
            let no_effect = effect["no_effect"].as_str().map(|why| format!("no effect: {}", printable(why)));
            let problem = explain_error(entry).or(no_effect);
            has_failed |= !entry["error"].is_null();
            is_done &= problem.is_none();
            let action = command["acltype"].as_str().filter(|_| commands.len() > 1);
            lines.push(
                action.map(|action| format!("{action}: ")).unwrap_or_default() + problem.as_deref().unwrap_or(done),
            );
        }
        warnings.dedup();
        let (outcome, warnings) = (if is_done { done.to_owned() } else { lines.join("\n") }, warnings.concat());
        if has_failed {
            return Err(Failure::Answered { code: 1, text: format!("{outcome}\n{warnings}").trim_end().to_owned() });
        }
        self.print(&response, |_| format!("{outcome}\n"))?;
        if self.json && !is_done {
            eprintln!("{outcome}");
        }
        eprint!("{warnings}");
        // The change is committed, even if this request fails.
        print_note(&self.client.call(Method::GET, "/api/v1/dynsec", None).unwrap_or_default());
        Ok(())
    }

    fn is_dynsec_enabled(&self) -> Result<bool, Failure> {
        Ok(self.client.call(Method::GET, "/api/v1/dynsec", None)?["on"] == true)
    }

    /// Prints all users, groups or roles.
    fn list_objects(&self, path: &str, columns: &[(&str, &str)]) -> Result<(), Failure> {
        self.print(&self.all_pages(path)?["items"], |items| {
            let mut items = items.as_array().cloned().unwrap_or_default();
            items.iter_mut().for_each(summarize_for_table);
            table::table(columns, &items)
        })
    }

    fn run_dynsec_command(&self, command: &str, fields: Value, done: &str) -> Result<(), Failure> {
        let mut fields = fields;
        fields["command"] = command.into();
        self.run_dynsec_commands(vec![fields], done)
    }

    pub(super) fn user(&self, command: User) -> Result<(), Failure> {
        match command {
            User::List => self.list_objects(
                "/api/v1/users",
                &[
                    ("USER", "/username"),
                    ("ROLES", "/roles"),
                    ("GROUPS", "/groups"),
                    ("CLIENT ID", "/clientid"),
                    ("DISABLED", "/disabled"),
                    ("EXPIRES", "/expires"),
                    ("CONNECTIONS", "/connections"),
                ],
            ),
            User::Show { name } => self.show(&object_path("users", &name)),
            User::Init { name, from, options } => self.init_users(&name, &from, &options),
            User::On { options } => self.switch_users_on(&options),
            User::Off => {
                let done = match self.is_dynsec_enabled()? {
                    true => {
                        "off: users, groups and roles are kept, but no longer apply\n\
                         warning: only access rules restrict clients now, and disabled users can log in by other methods\n"
                    }
                    false => "no effect: dynamic security is already off\n",
                };
                let response = self.client.call(Method::PATCH, "/api/v1/dynsec", Some(&json!({"on": false})))?;
                self.print(&response, |_| done.to_owned())
            }
            User::Add { name, details, no_password, from } => {
                let mut fields = details.into_fields();
                fields.insert("username".to_owned(), name.into());
                if !no_password {
                    fields.insert("password".to_owned(), from.read(true)?.into());
                }
                self.run_dynsec_command("createClient", Value::Object(fields), "added")
            }
            User::Set { name, details } => {
                let mut fields = details.into_fields();
                fields.insert("username".to_owned(), name.into());
                self.run_dynsec_command("modifyClient", Value::Object(fields), "changed")
            }
            User::Password { name, from } => {
                let fields = json!({"username": name, "password": from.read(true)?});
                self.run_dynsec_command("setClientPassword", fields, "changed")
            }
            User::Disable { name } => self.run_dynsec_command("disableClient", json!({"username": name}), "disabled"),
            User::Enable { name } => self.run_dynsec_command("enableClient", json!({"username": name}), "enabled"),
            User::Grant { name, role, priority } => {
                let fields = with_priority(json!({"username": name, "rolename": role}), priority);
                self.run_dynsec_command("addClientRole", fields, "granted")
            }
            User::Revoke { name, role } => {
                self.run_dynsec_command("removeClientRole", json!({"username": name, "rolename": role}), "revoked")
            }
            User::Remove { name } => self.run_dynsec_command("deleteClient", json!({"username": name}), "removed"),
            User::Import { file, options } => self.import_users(&file, &options),
            User::Export { mosquitto } => {
                let response =
                    self.client.call(Method::GET, &format!("/api/v1/dynsec/file?mosquitto={mosquitto}"), None)?;
                // Standard output gets only the file, so that it can be redirected.
                eprint!("{}", labelled("note", &response["notes"]).collect::<String>());
                crate::cli::print(&format!("{:#}\n", response["file"]))
            }
        }
    }

    pub(super) fn group(&self, command: Group) -> Result<(), Failure> {
        match command {
            Group::List => {
                let columns = [("GROUP", "/groupname"), ("ROLES", "/roles"), ("MEMBERS", "/clients")];
                self.list_objects("/api/v1/groups", &columns)
            }
            Group::Show { name } => self.show(&object_path("groups", &name)),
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

    pub(super) fn role(&self, command: Role) -> Result<(), Failure> {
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
                let response = self.client.call(Method::GET, &object_path("roles", &name), None)?;
                self.print(&response, |response| {
                    let acls = response["acls"].as_array().map_or(&[][..], Vec::as_slice);
                    table::table(
                        &[("TYPE", "/acltype"), ("ALLOW", "/allow"), ("TOPIC", "/topic"), ("PRIORITY", "/priority")],
                        acls,
                    )
                })
            }
            Role::Add { name } => self.run_dynsec_command("createRole", json!({"rolename": name}), "added"),
            Role::Remove { name } => self.run_dynsec_command("deleteRole", json!({"rolename": name}), "removed"),
            Role::Allow { acl, priority } => add(acl, true, priority, "allowed"),
            Role::Deny { acl, priority } => add(acl, false, priority, "denied"),
            Role::Forget { acl } => self.run_dynsec_commands(acl.commands("removeRoleACL"), "removed"),
            Role::Default { action: Some(action), access } => {
                let allow = access.as_deref() == Some("allow");
                let acls = json!([{"acltype": action.default_type(), "allow": allow}]);
                self.run_dynsec_command("setDefaultACLAccess", json!({"acls": acls}), "set")
            }
            Role::Default { .. } => {
                let request = json!({"commands": [{"command": "getDefaultACLAccess"}]});
                let response = self.client.call(Method::POST, "/api/v1/dynsec", Some(&request))?;
                self.print(&response["responses"][0]["data"]["acls"], |acls| {
                    table::table(
                        &[("TYPE", "/acltype"), ("ALLOW", "/allow")],
                        acls.as_array().map_or(&[], Vec::as_slice),
                    )
                })
            }
        }
    }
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

fn object_path(kind: &str, name: &str) -> String {
    format!("/api/v1/{kind}/{}", percent_encode(name))
}

/// Prepares an object for a table: assignments become `NAME[:PRIORITY]`, and ACLs and connections become counts.
fn summarize_for_table(object: &mut Value) {
    for (list, field) in [("roles", "rolename"), ("groups", "groupname"), ("clients", "username")] {
        for assigned in object.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let name = assigned[field].as_str().unwrap_or_default();
            *assigned = assigned["priority"]
                .as_i64()
                .map_or_else(|| name.to_owned(), |priority| format!("{name}:{priority}"))
                .into();
        }
    }
    for list in ["acls", "connections"] {
        if let Some(all) = object.get_mut(list) {
            *all = all.as_array().map_or(0, Vec::len).into();
        }
    }
}

/// Prints the summary's note, if any, such as a warning that dynamic security is disabled.
fn print_note(summary: &Value) {
    if let Some(note) = summary["note"].as_str() {
        eprintln!("note: {note}");
    }
}

/// Escapes control characters, which names chosen by clients may contain.
fn printable(sentence: &str) -> String {
    let quoted = escape_whole(sentence).to_string();
    quoted[1..quoted.len() - 1].replace("\\\"", "\"")
}

/// One line for each sentence in a JSON list.
fn labelled(label: &str, sentences: &Value) -> impl Iterator<Item = String> {
    let sentences = sentences.as_array().into_iter().flatten().filter_map(Value::as_str);
    sentences.map(move |sentence| format!("{label}: {}\n", printable(sentence)))
}

/// The error of one command's response. The broker keeps mosquitto's error texts for compatibility, so the misleading
/// one is replaced here.
fn explain_error(entry: &Value) -> Option<String> {
    let error = entry["error"].as_str()?;
    let is_duplicate_role = error == "Internal error" && entry["command"] == "addClientRole";
    Some(if is_duplicate_role { "the user already has this role".to_owned() } else { error.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_may_have_a_priority() {
        assert_eq!(parse_assignment("a"), Ok(("a".to_owned(), None)));
        assert_eq!(parse_assignment("a:b:-5"), Ok(("a:b".to_owned(), Some(-5))));
        assert_eq!(parse_assignment("a:b"), Ok(("a:b".to_owned(), None)));
    }

    #[test]
    fn duplicate_role_error_is_explained() {
        let entry = json!({"command": "addClientRole", "error": "Internal error"});
        assert_eq!(explain_error(&entry).as_deref(), Some("the user already has this role"));
        assert_eq!(explain_error(&json!({"command": "addClientRole"})), None);
    }
}
