//! `nightjar ctl user`: manages dynamic security users.

use super::enable::EnableOptions;
use super::import_csv::ImportCsv;
use super::{
    AdminSession, Assignment, assignments_to_json, dynsec_object_path, labelled_lines, parse_assignment, with_priority,
};
use crate::cli::ctl::duration::{parse_date, parse_duration};
use crate::cli::passwd::PasswordSource;
use crate::cli::{Failure, input_path_parser};
use clap::{Args, Subcommand};
use hyper::Method;
use nightjar_base::Wall;
use serde_json::{Map, Value, json};
use std::path::PathBuf;
use std::time::Duration;

pub(in crate::cli::ctl) const USER_NOTES: &str = "\
When the command returns, the change is durable and applies on every node that serves clients. \
Affected clients are disconnected.";

#[derive(Debug, Subcommand)]
pub(in crate::cli::ctl) enum User {
    /// List the users of dynamic security and of the password file (the default command)
    List {
        /// Include the users of the password file with --json too
        #[arg(long)]
        all: bool,
    },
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
    #[command(alias = "delete")]
    Remove {
        /// The user name
        name: String,
    },
    /// Replace all users, groups and roles with those in a mosquitto dynamic-security.json file
    Import {
        /// The dynamic-security.json file; - for standard input
        #[arg(value_parser = input_path_parser())]
        file: PathBuf,
        #[command(flatten)]
        options: EnableOptions,
    },
    /// Add the users in a CSV file; existing users are not changed
    ImportCsv(ImportCsv),
    /// Print all users, groups and roles in mosquitto's dynamic-security.json format
    Export {
        /// The mosquitto version to export for
        #[arg(long, default_value = "2.1", value_parser = ["2.0", "2.1"])]
        mosquitto: String,
    },
}

#[derive(Debug, Args)]
pub(in crate::cli::ctl) struct UserDetails {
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
    /// Expire after this time, such as 12h or 90d
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration, conflicts_with = "until")]
    lifetime: Option<Duration>,
    /// The display name
    #[arg(long, value_name = "TEXT")]
    text: Option<String>,
}

impl UserDetails {
    fn into_fields(self, session: &AdminSession) -> Result<Map<String, Value>, Failure> {
        let expires = match self.lifetime {
            Some(lifetime) => Some(session.broker_time()?.plus_seconds(lifetime.as_secs()).to_date_time()),
            // The broker accepts fewer notations. It also handles the empty text, and explains an invalid one.
            None => self.until.map(|text| parse_date(&text).map_or(text, Wall::to_date_time)),
        };
        let texts = [("clientid", self.client_id), ("expires", expires), ("textname", self.text)];
        let mut fields: Map<String, Value> =
            texts.into_iter().filter_map(|(name, text)| Some((name.to_owned(), text?.into()))).collect();
        for (list, field, assigned) in [("roles", "rolename", self.role), ("groups", "groupname", self.group)] {
            if !assigned.is_empty() {
                fields.insert(list.to_owned(), assignments_to_json(field, assigned));
            }
        }
        Ok(fields)
    }
}

const USER_COLUMNS: &[(&str, &str)] = &[
    ("USER", "/username"),
    ("ROLES", "/roles"),
    ("GROUPS", "/groups"),
    ("CLIENT ID", "/clientid"),
    ("DISABLED", "/disabled"),
    ("EXPIRES", "/expires"),
    ("CONNECTIONS", "/connections"),
    ("SOURCE", "/source"),
];

impl AdminSession {
    /// Without `all`, JSON output has only the users of dynamic security, because scripts go on to change them.
    fn list_users(&self, all: bool) -> Result<(), Failure> {
        self.list_objects(if self.json && !all { "/api/v1/users" } else { "/api/v1/all-users" }, USER_COLUMNS)
    }

    pub(in crate::cli::ctl) fn run_user_command(&self, command: User) -> Result<(), Failure> {
        match command {
            User::List { all } => self.list_users(all),
            User::Show { name } => self.fetch_and_print(&dynsec_object_path("users", &name)),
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
                let mut fields = details.into_fields(self)?;
                fields.insert("username".to_owned(), name.into());
                if !no_password {
                    fields.insert("password".to_owned(), from.read(true)?.into());
                }
                self.run_dynsec_command("createClient", Value::Object(fields), "added")
            }
            User::Set { name, details } => {
                let mut fields = details.into_fields(self)?;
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
            User::Remove { name } => self
                .watch_eviction(|| self.run_dynsec_command("deleteClient", json!({"username": name}), "removed"))
                .map(drop),
            User::Import { file, options } => self.import_users(&file, &options),
            User::ImportCsv(import) => self.import_csv(&import),
            User::Export { mosquitto } => {
                let response =
                    self.client.call(Method::GET, &format!("/api/v1/dynsec/file?mosquitto={mosquitto}"), None)?;
                // Standard output gets only the file, so that it can be redirected.
                eprint!("{}", labelled_lines("note", &response["notes"]).collect::<String>());
                crate::cli::print(&format!("{:#}\n", response["file"]))
            }
        }
    }
}
