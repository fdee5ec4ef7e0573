//! Storage of users, groups and roles, including their formats in the tables and the log.

use crate::fixture::{Fixture, Rows};
use nightjar_base::{ShardId, Wall, encoding};
use nightjar_dynsec::{
    Acl, AclKind, AclSpec, Act, Asker, AskingClient, Command, GroupDetails, List, Login, PasswordHash, Refusal,
    RoleDetails, UserDetails,
};
use nightjar_shard::{Effect, NEVER, Op, QueueLimits, Shard};
use std::sync::Arc;

/// One command of each kind, ordered so that each has an effect.
fn sample_commands() -> Vec<Command> {
    let list = |name: &str, priority| Some(List { members: vec![(name.into(), priority)], is_malformed: false });
    let acl = Acl { kind: AclKind::PublishClientSend, topic: "a/#".into(), priority: 5, allow: true };
    let spec = AclSpec { kind: AclKind::PublishClientSend, topic: "b".into() };
    let texts = || (Some(Arc::from("T")), Some(Arc::from("D")));
    let (text_name, text_description) = texts();
    let role =
        RoleDetails { text_name, text_description, allows_wildcards: Some(false), acls: Some(vec![acl.clone()]) };
    let (text_name, text_description) = texts();
    let group = GroupDetails { text_name, text_description, roles: list("r", 7), users: None };
    let (text_name, text_description) = texts();
    let user = UserDetails {
        password: Some(PasswordHash("$7$1$c2FsdA==$aGFzaA==".into())),
        client_id: Some(Some("c".into())),
        text_name,
        text_description,
        disabled: Some(true),
        expires: Some(Some(Wall(9))),
        roles: list("r", -1),
        groups: list("g", 3),
    };
    let name = |name: &str| -> Arc<str> { name.into() };
    let login = Login { password: Some(PasswordHash("$6$".into())), client_id: None, disabled: false, expires: None };
    let client = AskingClient { user: Some(name("admin")), client_id: name("c"), login: Some(login) };
    vec![
        Command::CreateRole(name("r"), Box::new(role)),
        Command::CreateGroup(name("g"), Box::new(group)),
        Command::CreateUser(name("u"), Box::new(user)),
        Command::ModifyUser(name("u"), Box::new(UserDetails { disabled: Some(false), ..UserDetails::default() })),
        Command::ModifyGroup(name("g"), Box::default()),
        Command::ModifyRole(name("r"), Box::default()),
        Command::AddAcl(name("r"), Ok(Acl { topic: "b".into(), ..acl })),
        Command::AddAcl(name("r"), Err(Refusal::invalid("Unknown acltype"))),
        Command::RemoveAcl(name("r"), Ok(spec)),
        Command::CreateUser(name("v"), Box::default()),
        Command::AddUserRole { user: name("v"), role: name("r"), priority: 1 },
        Command::RemoveUserRole { user: name("v"), role: name("r") },
        Command::AddGroupUser { group: name("g"), user: name("v"), priority: 1 },
        Command::RemoveGroupUser { group: name("g"), user: name("v") },
        Command::RemoveGroupRole { group: name("g"), role: name("r") },
        Command::AddGroupRole { group: name("g"), role: name("r"), priority: 2 },
        Command::SetAnonymousGroup(Some(name("g"))),
        Command::SetDefaults([Some(true), None, None, Some(false)]),
        Command::DeleteUser(name("v")),
        Command::CreateGroup(name("h"), Box::default()),
        Command::DeleteGroup(name("h")),
        Command::CreateRole(name("s"), Box::default()),
        Command::DeleteRole(name("s")),
        Command::Initialize { user: name("admin"), password: PasswordHash("$6$".into()) },
        Command::Switch(true),
        Command::AskedBy(Box::new(Asker { who: "w".into(), address: "a".into(), at: Wall(3), client: Some(client) })),
        Command::PutUser(name("w"), Box::default()),
        Command::PutUser(name("x"), Box::default()),
        Command::PutGroup(name("g"), Box::default()),
        Command::PutRole(name("r"), Box::default()),
        Command::DeleteUser(name("w")),
        Command::DeleteUser(name("x")),
        Command::ForgetRemoved(vec![(name("w"), 9)]),
    ]
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

const V3_OPS_HEX: &str = include_str!("v3-user-ops.txt");
const V3_ROWS_HEX: &str = include_str!("v3-user-rows.txt");

/// The stored formats must never change, because existing logs and data directories use them.
#[test]
fn user_command_and_row_encoding_is_stable() {
    let ops = sample_commands().into_iter().map(|command| Op::ChangeUsers { request: 7, commands: vec![command] });
    let (mut fixture, mut bytes) = (Fixture::new(), Vec::new());
    for op in ops {
        bytes.push(to_hex(&encoding::encode(&op)));
        assert_eq!(encoding::decode::<Op>(&from_hex(&bytes[bytes.len() - 1])).unwrap(), op);
        fixture.apply(op);
    }
    assert_eq!(bytes, V3_OPS_HEX.lines().collect::<Vec<_>>());
    fixture.checkpoint();
    let rows = fixture.tables.iter().filter(|(key, _)| key[2] == 10);
    let rows: Vec<String> = rows.map(|(key, value)| format!("{} {}", to_hex(key), to_hex(value))).collect();
    assert_eq!(rows, V3_ROWS_HEX.lines().collect::<Vec<_>>());
}

#[test]
fn a_checkpoint_holds_users_groups_and_roles() {
    let mut fixture = Fixture::new();
    let effects = fixture.apply(Op::ChangeUsers { request: 7, commands: sample_commands() });
    let [Effect::UsersChanged(applied)] = &effects[..] else { panic!("{effects:?}") };
    let refused: Vec<usize> =
        (0..).zip(&applied.outcomes).filter(|(_, done)| done.is_err()).map(|(at, _)| at).collect();
    assert_eq!((applied.request, refused), (7, vec![7]), "only the invalid ACL");
    let content = |shard: &Shard| {
        let state = shard.directory().read();
        let (users, groups): (Vec<_>, Vec<_>) = (state.users().cloned().collect(), state.groups().cloned().collect());
        assert!(state.is_being_removed("x") && !state.is_being_removed("w"));
        (state.settings().clone(), users, groups, state.roles().cloned().collect::<Vec<_>>())
    };
    let before = content(&fixture.shard);
    // A role that is too long for one row, and is therefore stored in several parts.
    let long = |number| Acl {
        kind: AclKind::PublishClientSend,
        topic: format!("{number:0>2000}").into(),
        priority: 0,
        allow: true,
    };
    let acls = |count| RoleDetails { acls: Some((0..count).map(long).collect()), ..RoleDetails::default() };
    let modify =
        |count| Op::ChangeUsers { request: 8, commands: vec![Command::ModifyRole("r".into(), Box::new(acls(count)))] };
    fixture.checkpoint();
    fixture.reload();
    assert_eq!(content(&fixture.shard), before);
    for count in [20, 1, 30, 0] {
        fixture.apply(modify(count));
        fixture.checkpoint();
        fixture.reload();
        assert_eq!(fixture.shard.directory().read().roles().find(|role| &*role.name == "r").unwrap().acls.len(), count);
    }
    fixture.apply(Op::ChangeUsers { request: 9, commands: vec![Command::Clear] });
    fixture.checkpoint();
    let removed: Vec<_> = fixture.shard.directory().read().removed().cloned().collect();
    assert_eq!(removed.iter().map(|(name, _)| &**name).collect::<Vec<_>>(), ["admin", "u", "x"]);
    fixture.apply(Op::ChangeUsers { request: 10, commands: vec![Command::ForgetRemoved(removed)] });
    fixture.checkpoint();
    assert_eq!(fixture.tables.keys().filter(|key| key[2] == 10).count(), 1, "the settings");
}

/// Another user may create a session after a node has checked its owner, but before the node's attach is applied.
#[test]
fn attach_own_rejects_another_users_session() {
    let attach = |user: Option<&str>, clean_start, epoch| Op::AttachOwn {
        incarnation: 7,
        client_id: "c".into(),
        user: user.map(Arc::from),
        clean_start,
        expiry: NEVER,
        epoch,
        will: None,
        limits: QueueLimits::UNLIMITED,
        now: Wall(1),
    };
    let mut fixture = Fixture::new();
    // A session without a user name has no owner.
    for (epoch, user) in [(1, None), (2, Some("ann")), (3, Some("ann"))] {
        let effects = fixture.apply(attach(user, false, epoch));
        let [Effect::Attached { session, present, .. }] = effects[..] else { panic!("{effects:?}") };
        assert_eq!(present, epoch > 1);
        fixture.detach(session, epoch, 2);
    }
    for (user, clean_start) in [(Some("bob"), false), (Some("bob"), true), (None, false), (None, true)] {
        assert_eq!(fixture.apply(attach(user, clean_start, 4)), [Effect::NotAttached { incarnation: 7, epoch: 4 }]);
        assert_eq!(fixture.shard.session_by_client("c").unwrap().user().map(|user| &**user), Some("ann"));
    }
}

/// The shard is briefly empty while a snapshot is installed.
#[test]
fn users_are_kept_until_a_snapshot_replaces_them() {
    let mut fixture = Fixture::new();
    fixture.apply(Op::ChangeUsers { request: 7, commands: sample_commands() });
    let handle = fixture.shard.directory().clone();
    fixture.shard.swap(&mut Shard::load(ShardId(0), &Rows::new()).unwrap());
    assert_eq!(fixture.shard.applied(), 0);
    let may_publish = || {
        let rights = handle.read().rights(Some("u"), "c", Wall(0));
        rights.unwrap().decide(Act::Send, "a/b").allows() == Some(true)
    };
    assert!(may_publish());
    let mut other = Fixture::new();
    other.apply(Op::ChangeUsers { request: 7, commands: vec![Command::Switch(true)] });
    other.apply(Op::ChangeUsers { request: 7, commands: sample_commands() });
    other.apply(Op::ChangeUsers { request: 7, commands: vec![Command::DeleteUser("u".into())] });
    fixture.shard.swap(&mut other.shard);
    assert!(!may_publish());
}

/// Another administrator may create one of the users between the preview and the import.
#[test]
fn add_users_creates_all_users_or_none() {
    let create = |name: &str| Command::CreateUser(name.into(), Box::default());
    let mut fixture = Fixture::new();
    let mut names_after = |op| {
        fixture.apply(op);
        fixture.checkpoint();
        fixture.reload();
        Vec::from_iter(fixture.shard.directory().read().users().map(|user| user.name.to_string()))
    };
    assert_eq!(names_after(Op::ChangeUsers { request: 1, commands: vec![Command::Switch(true), create("b")] }), ["b"]);
    assert_eq!(names_after(Op::AddUsers { request: 2, commands: vec![create("a"), create("b"), create("c")] }), ["b"]);
    assert_eq!(names_after(Op::AddUsers { request: 3, commands: vec![create("a"), create("c")] }), ["a", "b", "c"]);
}
