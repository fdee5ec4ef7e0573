//! Users, groups and roles that change at run time, compatible with mosquitto's dynamic security. This crate does no
//! I/O.
//!
//! ```text
//! request (JSON) ─► Asked ─┬─► Command ─► the log ─► Directory::apply ─► outcomes; affected clients
//!                          └─► Query ─► answer (JSON)
//! user, client identifier ─► RoleRights ─► Decision, with the deciding role and ACL
//! ```
//!
//! | module | purpose |
//! | --- | --- |
//! | `model` | users, groups, roles and ACLs |
//! | `command`, `apply` | the changes in the log, and their application |
//! | `state`, `directory` | the in-memory state, and the shared handle to it |
//! | `audit` | who requested a change, and its description |
//! | `concerned` | the clients that a change affects |
//! | `access` | authorization decisions |
//! | `unrestricted` | clients that keep the access they had without dynamic security |
//! | `effect`, `shadowing` | why a command had no effect |
//! | `schema` | field types of files and commands |
//! | `request`, `answer` | mosquitto's protocol |
//! | `endpoint` | the `$CONTROL` topics, and queries about the broker |
//! | `view` | the JSON form of users, groups and roles |
//! | `import`, `export` | mosquitto's `dynamic-security.json` |

mod access;
mod answer;
mod apply;
mod audit;
mod command;
mod concerned;
mod directory;
mod effect;
mod endpoint;
mod export;
mod import;
mod json;
mod model;
mod request;
mod schema;
mod shadowing;
mod state;
mod unrestricted;
mod view;

pub use crate::access::filter_for_deny;
pub use access::{Act, Decision, RoleRights};
pub use answer::{Page, Query, Reply, Response, Told, UserRange};
pub use audit::{Asker, AskingClient, Audit};
pub use command::{AclSpec, Command, GroupDetails, List, Refusal, RefusalKind, RoleDetails, UserDetails};
pub use concerned::Concerned;
pub use directory::{Applied, Directory};
pub use effect::Effect;
pub use endpoint::{Endpoint, OpenListener, answer_about_broker, is_control_topic};
pub use export::{Edition, File};
pub use import::{FileNotes, read_file};
pub(crate) use model::NO_PRIORITY;
pub use model::{Acl, AclKind, Group, Held, Id, PasswordHash, Role, Row, User};
pub use request::{Asked, Change, ObjectKind, Password, Task, read_request, read_typed_request};
pub use state::{KeptOut, Login, State};
pub use unrestricted::LoginMethod;
pub use view::{GroupView, RoleView, UserConnections, UserView};
