//! `nightjar check-login`: tries a login with the configured methods, without a running broker.

use super::passwd::PasswordSource;
use super::{Failure, Settings, print};
use crate::node;
use clap::Args;
use nightjar_auth::{ConnectionDetails, Credentials, Denied, Identity, Refusal};
use nightjar_config::{AuthMethod, Config, Listener};
use nightjar_platform::clock::Clock;
use nightjar_policy::Grants;
use nightjar_telemetry::escape_whole;
use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;

/// Takes the place of the login method for a name that has permissions in a database, but no account.
const OTHER_METHOD: &str = "its ACL rows alone";

pub(super) const EXAMPLES: &str = "\
Examples:
  nightjar check-login pump7 --config /etc/nightjar/nightjar.toml
  nightjar check-login pump7 --no-password --set auth.sql_url=postgres://nightjar@db/mqtt

Dynamic security users are not checked, because only the running broker knows them. \
Exit codes: 0 accepted, 1 refused, 2 invalid configuration or usage, 7 the service failed.";

const EXIT_SERVICE_FAILED: u8 = 7;

#[derive(Debug, Args)]
pub(super) struct CheckLogin {
    /// The user name
    user: String,
    /// The client ID [default: the user name]
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// The client's IP address
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    address: IpAddr,
    /// The listener, which selects the methods and the mount point [default: the first]
    #[arg(long, value_name = "NAME")]
    listener: Option<String>,
    /// Show the user's permissions in the SQL database or LDAP directory without checking a password
    #[arg(long, conflicts_with_all = ["stdin", "password_file"])]
    no_password: bool,
    #[command(flatten)]
    password: PasswordSource,
    /// The TOML configuration file [default: $NIGHTJAR_CONFIG, or the built-in settings]
    #[arg(short, long, value_name = "FILE", value_parser = super::non_stdin_path_parser())]
    config: Option<PathBuf>,
    /// Override a setting; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

pub(super) fn run(check: CheckLogin, environment: Vec<(OsString, OsString)>) -> Result<(), Failure> {
    let settings = Settings { config: check.config.clone(), set: check.set.clone(), ..Settings::default() };
    let clock = Clock::machine();
    let loaded = node::build::load(&settings.into_sources(environment), &clock)?;
    let (config, auth) = (&loaded.config, node::build::build_parts(&loaded, &clock, None)?.access.auth);
    let listener = config.listeners.iter().find(|one| check.listener.iter().all(|name| one.name == *name));
    let listener =
        listener.ok_or_else(|| Failure::Input("--listener: the configuration has no such listener".into()))?;
    let methods = listener.authentication.as_deref();
    let offered: Vec<_> = AuthMethod::ALL
        .into_iter()
        .filter(|method| auth.offers_method(*method, methods))
        .map(AuthMethod::name)
        .collect();
    if offered.is_empty() {
        let why = format!(
            "the listener {} has no login method: check auth.chain and its authentication, or choose another with --listener",
            listener.name
        );
        return Err(Failure::Input(why.into()));
    }
    let password = (!check.no_password).then(|| check.password.read(false)).transpose()?;
    print(&format!("methods of the listener {}: {}\n", listener.name, offered.join(", ")))?;
    let attempt = Credentials {
        client_id: check.client_id.as_deref().unwrap_or(&check.user),
        user: Some(&check.user),
        password: password.as_deref().map(str::as_bytes),
        address: Some(check.address),
        listener: &listener.name,
        certificate_user: None,
        anonymous: false,
        methods,
    };
    let mut details = ConnectionDetails::default();
    details.mount_point.clone_from(&listener.mount_point);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::Other(error.into()))?;
    let mut identity = match password {
        Some(_) => runtime.block_on(auth.login(&attempt, &details)).map_err(failure_of)?,
        None => runtime.block_on(auth.look_up(&attempt, &details)).map_err(failure_of)?.unwrap_or_else(|| {
            let mut identity = Identity::anonymous(Some(&check.user));
            identity.method = OTHER_METHOD;
            identity
        }),
    };
    runtime.block_on(auth.add_database_rules(&mut identity, &attempt, &details)).map_err(failure_of)?;
    if identity.method == OTHER_METHOD && !identity.has_database_rules() {
        let text = "refused: no SQL database or LDAP directory knows this client".to_owned();
        return Err(Failure::Answered { code: 1, text });
    }
    let listener_bytes = listener.max_packet_size.unwrap_or(config.mqtt.max_packet_size) as u64;
    if let Some(bytes) = identity.assignment().and_then(|one| one.max_packet_size).filter(|max| *max < listener_bytes) {
        let text = format!(
            "refused: the login limits messages to {bytes} bytes: give the listener a max_packet_size that is no larger"
        );
        return Err(Failure::Answered { code: 1, text });
    }
    let user = escape_whole(identity.user.as_deref().unwrap_or_default());
    let verb = if check.no_password { "found" } else { "accepted" };
    print(&format!(
        "{verb} by {} as the user {user}\n{}",
        identity.method,
        describe_permissions(&identity, config, listener)
    ))
}

fn failure_of(refusal: Refusal) -> Failure {
    match refusal.denied {
        Denied::Unavailable(why) => Failure::Answered { code: EXIT_SERVICE_FAILED, text: format!("failed: {why}") },
        _ => Failure::Answered { code: 1, text: format!("refused: {}", refusal.reason) },
    }
}

fn describe_permissions(identity: &Identity, config: &Config, listener: &Listener) -> String {
    let has_rules = listener.access_rules && (config.access.rules.is_some() || config.access.mosquitto_acl.is_some());
    let Some(rules) = identity.grants.as_deref().map_or(Some(Vec::new()), Grants::describe) else {
        return "permissions: superuser, so everything is allowed\n".to_owned();
    };
    let rest = match &identity.grants {
        Some(grants) if grants.is_exclusive() || !has_rules => "denied",
        None if !has_rules => "allowed, because there are no access rules",
        _ => "decided by the access rules",
    };
    let lines = |prefix: &str, rules: &[String]| -> String {
        rules.iter().map(|rule| format!("{prefix}{}\n", rule.replace(char::is_control, " "))).collect()
    };
    let mut text = format!("permissions, in order:\n{}  everything else: {rest}\n", lines("  ", &rules));
    for grants in identity.restrictions() {
        text +=
            &format!("restricted by a database, in order:\n{}", lines("  ", &grants.describe().unwrap_or_default()));
    }
    text.extend(identity.grants.iter().chain(identity.restrictions()).map(|grants| lines("warning: ", grants.notes())));
    text
}
