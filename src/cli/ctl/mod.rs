//! `nightjar ctl`: inspects and controls a running broker through the admin API.
//!
//! `args` defines the command line, `admin_session` has the shared helpers, and most other modules implement one command.

mod accounts;
mod acl;
mod admin_session;
mod args;
mod audit;
mod backlog;
mod backup;
mod bans;
mod bridge;
mod bridge_owner;
mod bridge_test;
pub(super) mod client;
mod clients;
mod cluster;
mod config;
mod dead_letters;
mod delayed;
mod duration;
mod erase;
mod explain;
mod help;
mod history;
mod listeners;
mod log_level;
mod prompt;
mod publish;
mod queue;
mod retained;
mod scope;
mod sessions;
mod shrink;
mod status;
mod store;
mod streams;
mod subscribe;
mod subscriptions;
mod support_bundle;
mod table;
mod topics;
mod trace;
mod upgrade;
mod users;
mod webhooks;

pub(super) use args::{BrokerArgs, Ctl};
pub(super) use help::with_help;

use super::{Failure, Settings};
use crate::node;
use admin_session::{AdminSession, QueryParameters, item_path, path_with_query, report_missing_nodes};
use args::Command;
use config::warning_line;
use hyper::Method;
use nightjar_config::Sources;
use nightjar_platform::clock::Clock;
use nightjar_platform::signal;
use serde_json::json;
use std::ffi::OsString;

/// Sends the requests of a command and prints the responses.
pub(super) fn run(mut ctl: Ctl, environment: Vec<(OsString, OsString)>) -> Result<(), Failure> {
    // systemd passes the service's process ID to its reload command in `MAINPID`.
    let service = environment.iter().find(|(name, _)| name == "MAINPID").and_then(|(_, id)| id.to_str()?.parse().ok());
    if let Command::Reload(reload) = &mut ctl.command {
        // Reload only one node for `--node`, systemd and `--json`, because programs written for earlier releases expect
        // that.
        reload.local |= !reload.all && (ctl.at_node.is_some() || service.is_some() || (ctl.json && !reload.dry_run));
    }
    let (Some(service), Command::Reload(config::Reload { all: false, dry_run: false, .. }), Some(_)) =
        (service, &ctl.command, &ctl.broker.config)
    else {
        return connect_and_execute(ctl, environment);
    };
    let sources =
        Settings { config: ctl.broker.config.clone(), ..Settings::default() }.into_sources(environment.clone());
    match connect_and_execute(ctl, environment) {
        Err(failure) if failure.code() == client::EXIT_UNREACHABLE => reload_by_signal(&sources, service),
        done => done,
    }
}

/// Reloads a broker by sending it a signal, for when its admin socket is unreachable. A signal has no response, so the
/// configuration is validated here first.
fn reload_by_signal(sources: &Sources, process: i32) -> Result<(), Failure> {
    let clock = Clock::machine();
    let checked = node::build::load(sources, &clock).and_then(|loaded| node::build::build_parts(&loaded, &clock, None));
    let parts = checked.map_err(|mistakes| {
        Failure::Input(format!("{mistakes}\nnot reloaded: the previous configuration remains in effect").into())
    })?;
    signal::request_reload(process).map_err(|error| Failure::Other(format!("process {process}: {error}").into()))?;
    let warnings: String = parts.warnings.iter().map(|warning| warning_line(warning)).collect();
    super::print(&format!("the broker was sent SIGHUP: see its log for the result\n{warnings}"))
}

fn connect_and_execute(ctl: Ctl, environment: Vec<(OsString, OsString)>) -> Result<(), Failure> {
    let expected_file = ctl.broker.expected_config_file(&environment).filter(|_| ctl.at_node.is_none());
    let concerns_config = matches!(ctl.command, Command::Reload(_) | Command::Config { .. });
    let mut session = AdminSession { client: ctl.broker.connect(environment)?, json: ctl.json };
    if let Some(path) = expected_file.filter(|_| concerns_config) {
        session.warn_if_unused(&path);
    }
    session.client.node = ctl.at_node;
    let scope = scope::Scope::of(&ctl.command).filter(|_| !ctl.json);
    let result = execute_command(&session, ctl.command);
    let was_reachable = !result.as_ref().is_err_and(|failure| failure.code() == client::EXIT_UNREACHABLE);
    if let Some(scope) = scope.filter(|_| was_reachable) {
        session.print_scope_note(scope);
    }
    result
}

fn execute_command(session: &AdminSession, command: Command) -> Result<(), Failure> {
    match command {
        Command::Status { figures } => session.show_status(figures),
        Command::Alerts { command: Some(command), .. } => session.run_alerts_command(command),
        Command::Alerts { history: false, .. } => session.show_alerts(),
        Command::Alerts { history: true, .. } => session.show_alert_history(),
        Command::Account { command } => session.run_account_command(command.unwrap_or(accounts::Account::List)),
        Command::ApiKey { command } => session.run_api_key_command(command.unwrap_or(accounts::ApiKey::List)),
        Command::Audit(audit) => session.show_audit_log(audit),
        Command::Counts => session.show_counts(),
        Command::Nodes => session.list_nodes(),
        Command::Topics { under } => session.show_topics(under),
        Command::Clients { command: Some(_), list } if list != clients::List::default() => {
            Err(Failure::Answered { code: 2, text: "put the options after the subcommand".to_owned() })
        }
        Command::Clients { command, list } => {
            session.run_clients_command(command.unwrap_or(clients::Clients::List(list)))
        }
        Command::Ban { command } => session.run_ban_command(command.unwrap_or(bans::Ban::List)),
        Command::Sessions { command } => session.run_sessions_command(command.unwrap_or(sessions::Sessions::List)),
        Command::Subscriptions { command } => session.list_subscriptions(command.unwrap_or_default()),
        Command::Retained { command: Some(_), filter: Some(_) } => {
            Err(Failure::Answered { code: 2, text: "put the topic or filter after the subcommand".to_owned() })
        }
        Command::Retained { command, filter } => {
            let filter = filter.unwrap_or_else(|| "#".to_owned());
            session.run_retained_command(command.unwrap_or(retained::Retained::List { filter }))
        }
        Command::Stream { command } => session.run_stream_command(command.unwrap_or(streams::Stream::List)),
        Command::Erase(erase) => session.erase(erase),
        Command::History(history) => session.show_history(history),
        Command::Replay { command } => session.run_replay_command(command.unwrap_or(history::Replay::List)),
        Command::Queue(queue) => session.show_queue(queue),
        Command::DeadLetters { command } => session.run_dead_letters_command(command),
        Command::Delayed { command } => {
            session.run_delayed_command(command.unwrap_or(delayed::Delayed::List { filter: None }))
        }
        Command::Listeners { all } => session.list_listeners(all),
        Command::Bridge { command } => {
            session.run_bridge_command(command.unwrap_or(bridge::Bridge::List { all: false }))
        }
        Command::Cluster(command) => session.run_cluster_command(command),
        Command::User { command } => session.run_user_command(command.unwrap_or(users::User::List { all: false })),
        Command::Group { command } => session.run_group_command(command.unwrap_or(users::Group::List)),
        Command::Role { command } => session.run_role_command(command.unwrap_or(users::Role::List)),
        Command::Publish { message, retain } => session.publish(message, retain),
        Command::Subscribe(subscribe) => session.subscribe(subscribe),
        Command::Request(request) => session.request(request),
        Command::SupportBundle { file } => session.write_support_bundle(&file),
        Command::Acl(test) => session.test_acl(test),
        Command::Trace(trace) => trace::print_trace_events(session, &trace),
        Command::Explain { about, topic } => session.explain(about, topic),
        Command::Reload(reload) => session.reload(&reload),
        Command::Log(log_level::Log::Get) => session.request_log_level(Method::GET, None),
        Command::Log(log_level::Log::Set { level }) => {
            session.request_log_level(Method::PUT, Some(&json!({"level": level})))
        }
        Command::Config { command: Some(config::Config::Diff) } => session.show_config_diff(),
        Command::Config { command: None } => {
            let response = session.client.call(Method::GET, "/api/v1/config", None)?;
            session.print(&response, |response| response["toml"].as_str().unwrap_or_default().to_owned())
        }
        Command::Store { command } => session.run_store_command(command.as_ref()),
        Command::Upgrade { command } => session.run_upgrade_command(&command.unwrap_or(upgrade::Upgrade::Status)),
        Command::Backup { file } => session.download_backup(&file),
    }
}
