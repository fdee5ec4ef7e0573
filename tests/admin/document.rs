//! The OpenAPI document is up to date, valid and complete, and matches the actual responses.

#[path = "../../src/admin/examples/openapi/checksum.rs"]
mod checksum;

use crate::http::{
    AdminClient, FULL_ACCESS_TOKEN, READ_ONLY_TOKEN, Response, bearer_header, single_node_cluster_settings,
};
use crate::support::{Connect, WAIT_TIMEOUT, Will, prop, wait_until};
use crate::team::ACCOUNT_PASSWORD;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Resolves a `$ref`.
fn resolve_ref<'d>(document: &'d Value, schema: &'d Value) -> &'d Value {
    match schema["$ref"].as_str() {
        Some(path) => document.pointer(path.trim_start_matches('#')).unwrap_or_else(|| panic!("{path} leads nowhere")),
        None => schema,
    }
}

fn array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn object_entries(object: &Value) -> impl Iterator<Item = (&str, &Value)> {
    object.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value))
}

/// Each operation with its method and path.
pub(crate) fn api_operations(document: &Value) -> impl Iterator<Item = (&str, &str, &Value)> {
    object_entries(&document["paths"])
        .flat_map(|(path, methods)| object_entries(methods).map(move |(method, one)| (method, path, one)))
}

/// The objects in `value` at any depth, each with its path.
fn nested_objects<'d>(value: &'d Value, place: &str) -> Vec<(String, &'d Value)> {
    let own = value.is_object().then(|| (place.to_owned(), value));
    let below = object_entries(value).chain(array_items(value).map(|item| ("", item)));
    own.into_iter().chain(below.flat_map(|(name, part)| nested_objects(part, &format!("{place}/{name}")))).collect()
}

#[test]
fn the_document_is_up_to_date() {
    let repository_root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let written = std::fs::read_to_string(repository_root.join(checksum::FILE)).unwrap();
    assert!(
        written == checksum::of(repository_root).unwrap(),
        "the API's types, paths or document have changed: run `make openapi`"
    );
}

#[test]
fn the_checksum_covers_only_source_that_affects_the_document() {
    let source = "/// A.\n#[derive(JsonSchema)]\nstruct A {\n    /// One.\n    one: u8,\n\n    two: u8,\n}\n\n\
                  impl A {\n    /// The OpenAPI document lists them.\n    const ALL: [u8; 1] =\n        [7];\n\n    \
                  fn helper() {}\n}\n\npub(crate) async fn handler(_: Query<A>) -> Json<A> {\n    body\n}\n";
    let counted = |source: &str| {
        checksum::described_items(source).concat() + &checksum::handler_signatures(source).collect::<String>()
    };
    for (part, counts) in [
        ("/// A.", true),
        ("One.", true),
        ("two", true),
        ("7", true),
        ("Query", true),
        ("helper", false),
        ("body", false),
    ] {
        assert_eq!(counted(source) != counted(&source.replace(part, "other")), counts, "{part}");
    }
}

#[test]
fn the_document_is_valid() {
    let document = nightjar_admin::document();
    assert_eq!(
        (&document["openapi"], &document["info"]["version"]),
        (&json!("3.1.0"), &json!(env!("CARGO_PKG_VERSION")))
    );
    let mut ids = BTreeSet::new();
    for (method, path, operation) in api_operations(&document) {
        assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{method} {path}: another has its operationId");
        let mut parameters = BTreeSet::new();
        for parameter in array_items(&operation["parameters"]) {
            let (place, name) = (parameter["in"].as_str().unwrap(), parameter["name"].as_str().unwrap());
            assert!(parameters.insert((place, name)), "{method} {path} has {name} twice");
            assert!(parameter["schema"]["type"].is_string(), "{method} {path}: {parameter}");
        }
        let declared = parameters.iter().filter(|(place, _)| *place == "path").map(|(_, name)| *name);
        let in_path = path.split('/').filter_map(|part| part.strip_circumfix('{', '}'));
        assert_eq!(declared.collect::<BTreeSet<_>>(), in_path.collect(), "{method} {path}");
        assert!(object_entries(&operation["responses"]).any(|(status, _)| status.starts_with('2')), "{method} {path}");
    }
    assert!(ids.len() > 60, "{}", ids.len());
    for (name, _) in object_entries(&document["components"]["schemas"]) {
        assert!(name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'), "{name} is no name of a component");
    }
    for (place, object) in nested_objects(&document, "") {
        let required: Vec<&str> =
            array_items(&resolve_ref(&document, object)["required"]).filter_map(Value::as_str).collect();
        assert_eq!(required.len(), required.iter().collect::<BTreeSet<_>>().len(), "{place} requires a field twice");
    }
}

#[test]
fn every_response_parameter_and_field_has_a_description() {
    const STOCK_PHRASES: [&str; 6] =
        ["it is done", "no such thing", "has a mistake", "present state", "says why", "says which"];
    let document = nightjar_admin::document();
    let mut successes = BTreeSet::new();
    for (method, path, operation) in api_operations(&document) {
        let summary = operation["summary"].as_str().unwrap();
        for (status, response) in object_entries(&operation["responses"]) {
            let meaning = resolve_ref(&document, response)["description"].as_str().unwrap();
            let is_stock = meaning.split(' ').count() < 4
                || STOCK_PHRASES.iter().any(|phrase| meaning.to_lowercase().contains(phrase));
            assert!(!is_stock && meaning != summary, "{method} {path}: {meaning:?} does not say what {status} means");
            assert!(
                !status.starts_with('2') || successes.insert(meaning),
                "{method} {path}: another says {meaning:?} too"
            );
            assert_eq!(
                resolve_ref(&document, response)["content"].is_null(),
                status == "204",
                "{method} {path} {status}"
            );
        }
        for parameter in array_items(&operation["parameters"]) {
            assert!(parameter["description"].is_string(), "{method} {path}: {parameter} has no doc comment");
        }
    }
    for (place, object) in nested_objects(&document, "") {
        for (name, field) in object_entries(&object["properties"]) {
            // The tag of an enum has no doc comment of its own, so its variant describes it.
            let described = if field["const"].is_null() { field } else { object };
            assert!(described["description"].is_string(), "{place}: {name} has no doc comment");
        }
        let text = object["description"].as_str().unwrap_or_default();
        assert!(!text.contains("[`"), "{place}: readers of the document cannot follow the link in {text:?}");
    }
}

fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn schema_variants(schema: &Value) -> impl Iterator<Item = &Value> {
    array_items(&schema["anyOf"]).chain(array_items(&schema["oneOf"]))
}

/// Returns the schema of an object's field, which may also be declared by an enum that is flattened into the object.
fn field_schema<'d>(schema: &'d Value, name: &str) -> Option<&'d Value> {
    let own = schema["properties"].get(name).or_else(|| schema.get("additionalProperties"));
    own.or_else(|| schema_variants(schema).find_map(|variant| field_schema(variant, name)))
}

/// The mismatches between `value` and `schema`, including undocumented fields.
fn schema_mismatches(document: &Value, schema: &Value, value: &Value, place: &str) -> Vec<String> {
    let schema = resolve_ref(document, schema);
    // A schema with only a description allows any value.
    if schema == true || object_entries(schema).all(|(keyword, _)| keyword == "description") && schema.is_object() {
        return Vec::new();
    }
    if schema["type"].is_null() && schema_variants(schema).next().is_some() {
        let of_each = schema_variants(schema).map(|variant| schema_mismatches(document, variant, value, place));
        return of_each.min_by_key(Vec::len).unwrap();
    }
    if schema["type"] != json_type(value) && !array_items(&schema["type"]).any(|kind| kind == json_type(value)) {
        return vec![format!("{place}: {value} is no {}", schema["type"])];
    }
    let allowed: Vec<&Value> = array_items(&schema["enum"]).chain(schema.get("const")).collect();
    if !allowed.is_empty() && !allowed.contains(&value) {
        return vec![format!("{place}: {value} is none of {allowed:?}")];
    }
    let mut found = Vec::new();
    for (number, item) in array_items(value).enumerate() {
        found.extend(schema_mismatches(document, &schema["items"], item, &format!("{place}[{number}]")));
    }
    for (name, field) in object_entries(value) {
        match field_schema(schema, name) {
            Some(field_schema) => {
                found.extend(schema_mismatches(document, field_schema, field, &format!("{place}.{name}")))
            }
            None => found.push(format!("{place}.{name} is not documented")),
        }
    }
    let required = array_items(&schema["required"]).filter_map(Value::as_str).filter(|_| value.is_object());
    found.extend(required.filter(|name| value.get(name).is_none()).map(|name| format!("{place}.{name} is missing")));
    found
}

#[test]
fn the_schema_check_detects_mismatches() {
    let document = nightjar_admin::document();
    let check =
        |name: &str, value: Value| schema_mismatches(&document, &document["components"]["schemas"][name], &value, "it");
    assert_eq!(
        check("Published", json!({"reason": 1, "more": 2})),
        ["it.more is not documented", "it.reason: 1 is no \"string\"", "it.code is missing"]
    );
    assert_eq!(check("Severity", json!("warning")).len(), 0);
    assert_eq!(check("Severity", json!("mild")).len(), 1);
}

/// An admin API client that checks every request and response against the OpenAPI document that the broker serves.
struct ValidatingClient {
    admin: AdminClient,
    openapi_document: Value,
    /// The HTTP statuses received so far, by `operationId`.
    seen_statuses: BTreeMap<String, BTreeSet<u16>>,
}

impl ValidatingClient {
    fn open(settings: &[&str]) -> Self {
        let admin = AdminClient::open(settings);
        wait_until("the broker is ready", WAIT_TIMEOUT, || admin.get("/readyz").status == 200);
        let document = admin.request("GET", "/api/openapi.json", &[], None).json();
        Self { admin, openapi_document: document, seen_statuses: BTreeMap::new() }
    }

    /// Sends `request`, such as `GET /livez`, with the full token. `Null` means no body.
    #[track_caller]
    fn expect_status(&mut self, status: u16, request: &str, body: &Value) -> Response {
        self.expect_status_with_headers(&[bearer_header(FULL_ACCESS_TOKEN)], status, request, body)
    }

    #[track_caller]
    fn expect_status_with_headers(&mut self, head: &[String], status: u16, request: &str, body: &Value) -> Response {
        let (method, target) = request.split_once(' ').unwrap();
        let response = self.admin.request(method, target, head, Some(body).filter(|body| !body.is_null()));
        assert_eq!(response.status, status, "{request}: {}", response.text());
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let fits = |template: &str| {
            let is_same = |(part, real): (&str, &str)| part == real || part.starts_with('{');
            template.split('/').count() == path.split('/').count()
                && template.split('/').zip(path.split('/')).all(is_same)
        };
        let found = api_operations(&self.openapi_document)
            .find(|(documented, template, _)| documented.eq_ignore_ascii_case(method) && fits(template));
        let (_, _, operation) = found.unwrap_or_else(|| panic!("{request} is not documented"));
        for (name, _) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            assert!(
                array_items(&operation["parameters"]).any(|parameter| parameter["name"] == name),
                "{request}: {name} is not documented"
            );
        }
        let mut found = Vec::new();
        if status < 300 && !body.is_null() {
            let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
            found.extend(schema_mismatches(&self.openapi_document, schema, body, "request"));
        }
        let documented = resolve_ref(&self.openapi_document, &operation["responses"][status.to_string()]);
        assert!(documented.is_object(), "{request}: {status} is not documented");
        if status != 204 {
            let kind = response.header("content-type").unwrap().split(';').next().unwrap();
            let schema = &documented["content"][kind]["schema"];
            assert!(schema.is_object(), "{request}: {kind} is not documented");
            if kind.ends_with("json") {
                for value in serde_json::Deserializer::from_slice(&response.body).into_iter() {
                    found.extend(schema_mismatches(&self.openapi_document, schema, &value.unwrap(), "answer"));
                }
            }
        }
        assert!(found.is_empty(), "{request}: {found:#?}\n{}", response.text());
        self.seen_statuses.entry(operation["operationId"].as_str().unwrap().to_owned()).or_default().insert(status);
        response
    }

    /// Runs a script in which each line has an expected status, a request and an optional body.
    #[track_caller]
    fn run_request_script(&mut self, script: &str) {
        for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let words: Vec<&str> = line.splitn(4, ' ').collect();
            let body = words.get(3).map_or(Value::Null, |body| serde_json::from_str(body).unwrap());
            self.expect_status(words[0].parse().unwrap(), &words[1..3].join(" "), &body);
        }
    }
}

/// Fills in the parameters of a path template with the names of objects that the tests create.
pub(crate) fn example_path(path: &str) -> String {
    let names = [
        ("{client_id}", "a"),
        ("{queue}", "a"),
        ("{topic}", "t%2Fr"),
        ("{id}", "1-1-0"),
        ("{bridge}", "hub"),
        ("{setting}", "mode"),
        ("{node}", "nobody"),
        ("{user}", "u"),
        ("{group}", "g"),
        ("{role}", "r"),
        ("{account}", "alice"),
        ("{key}", "ci"),
        ("{webhook}", "chat"),
        ("{stream}", "s"),
        ("{replay}", "0"),
    ];
    names.iter().fold(path.to_owned(), |path, (parameter, name)| path.replace(parameter, name))
}

/// Requests that create one item for each list endpoint.
const SETUP_REQUESTS: &str = r##"
    200 PUT /api/v1/bridges/hub {"address": "mqtt://127.0.0.1:1", "topics": ["out/# out 1", "in/# in 1"]}
    200 PUT /api/v1/roles/r {"acls": [{"acltype": "subscribePattern", "topic": "#", "allow": true}]}
    200 PUT /api/v1/groups/g {"roles": [{"rolename": "r"}]}
    200 PUT /api/v1/users/u {"password": "p", "groups": [{"groupname": "g", "priority": 1}], "roles": [{"rolename": "r"}]}
    200 POST /api/v1/publish {"topic": "$delayed/600/later", "payload": "x", "qos": 1}
    200 GET /api/v1/topics
    200 PUT /api/v1/streams/s {"topics": ["t/#"], "max_age": "1d"}
    200 POST /api/v1/publish {"topic": "t/r", "payload": "21.5", "qos": 1}
    200 POST /api/v1/accounts {"name": "alice", "role": "viewer", "password": "a long password"}
    200 POST /api/v1/api-keys {"name": "ci", "role": "operator", "expires_in_seconds": 600}
    200 PUT /api/v1/alert-webhooks/chat {"url": "http://127.0.0.1:1/secret", "format": "slack", "severity": "critical"}
"##;

/// Requests that cover the remaining response types, all changes, and their errors.
const CHANGE_REQUESTS: &str = r##"
    200 GET /api/v1/explain?about=a
    200 GET /api/v1/topics?under=t
    200 GET /api/v1/dynsec/file?mosquitto=2.0
    422 GET /api/v1/explain
    404 GET /api/v1/explain?about=nobody
    422 GET /api/v1/clients?sort=colour
    400 GET /api/v1/clients?limit=many
    404 GET /api/v1/status?node=nobody
    200 POST /api/v1/publish {"topic": "t/s", "payload": "x", "qos": 1, "retain": true}
    422 POST /api/v1/publish {"topic": "#"}
    415 POST /api/v1/publish
    200 POST /api/v1/publish {"topic": "t/s", "response_topic": "r", "user_properties": [["a", "b"]]}
    404 POST /api/v1/request {"topic": "nobody"}
    504 POST /api/v1/request {"topic": "t/s", "timeout": "100ms"}
    422 POST /api/v1/subscribe {"filters": []}
    200 GET /api/v1/stream-messages?fields=value&format=csv&all=true
    200 PUT /api/v1/retained/t%2Fr {"payload_base64": "eA=="}
    204 DELETE /api/v1/retained/t%2Fr?notify=true
    404 DELETE /api/v1/retained/t%2Fr
    200 DELETE /api/v1/retained?filter=t/%23
    200 DELETE /api/v1/delayed?filter=other/%23
    422 DELETE /api/v1/delayed
    409 POST /api/v1/bridges/hub/rename?to=hub
    422 DELETE /api/v1/dead-letters
    200 POST /api/v1/dead-letters/replay?all=true
    200 DELETE /api/v1/dead-letters?reason=denied
    404 DELETE /api/v1/delayed/1-1-0
    204 DELETE /api/v1/clients/p
    404 DELETE /api/v1/clients/nobody
    204 DELETE /api/v1/sessions/-?name=a
    404 GET /api/v1/sessions/nobody
    200 POST /api/v1/replays/preview {"bridge": "hub", "filter": "t/#", "from": "-1h"}
    404 POST /api/v1/replays {"bridge": "nobody", "filter": "t/#"}
    404 DELETE /api/v1/replays/0
    422 GET /api/v1/stream-messages?from=yesterday
    404 GET /api/v1/stream-messages?filter=other
    422 GET /api/v1/stream-topics?silent_for=long
    422 DELETE /api/v1/erasure?filter=t/%23/a
    200 DELETE /api/v1/erasure?filter=t/r
    422 PUT /api/v1/streams/s {"max_age": "7"}
    200 PUT /api/v1/streams/s {"max_age": "1h"}
    200 POST /api/v1/streams/s/trim
    200 POST /api/v1/streams/s/stop
    204 DELETE /api/v1/streams/s
    404 DELETE /api/v1/streams/s
    409 PUT /api/v1/bridges/hub {"address": "mqtt://127.0.0.1:1"}
    422 PATCH /api/v1/bridges/hub {"mode": "asleep"}
    200 PATCH /api/v1/bridges/hub {"mode": "paused"}
    200 POST /api/v1/bridges/hub/test {}
    200 POST /api/v1/bridges/hub/test {"topic": "t/a", "payload": "1"}
    404 POST /api/v1/bridges/nobody/test {}
    422 POST /api/v1/bridges/hub/test {"send": true}
    200 POST /api/v1/bridges/hub/resume
    200 POST /api/v1/bridges/hub/drain
    200 POST /api/v1/bridges/hub/pause
    200 DELETE /api/v1/bridges/hub/settings/mode
    409 DELETE /api/v1/bridges/hub/settings
    200 POST /api/v1/bridges/hub/rename?to=other
    204 DELETE /api/v1/bridges/other
    204 DELETE /api/v1/bridges/hub
    404 POST /api/v1/bridges/hub/pause
    200 POST /api/v1/store/compact
    200 GET /api/v1/store
    200 POST /api/v1/upgrade/finalize
    200 POST /api/v1/alerts/dead_letters_evicted/acknowledge
    200 POST /api/v1/backup
    200 GET /api/v1/config/diff
    200 POST /api/v1/reload/preview?local=true
    200 POST /api/v1/reload?nodes=all
    200 PUT /api/v1/log {"level": "info"}
    422 PUT /api/v1/log {"level": "loud"}
    200 POST /api/v1/cluster/replicas {"replicas": 1}
    422 POST /api/v1/cluster/replicas {"replicas": 8}
    409 POST /api/v1/cluster/form
    422 POST /api/v1/cluster/join {"address": "no address"}
    404 POST /api/v1/cluster/nodes/nobody/drain
    404 POST /api/v1/cluster/nodes/nobody/resume
    404 POST /api/v1/cluster/nodes/nobody/leave
    404 POST /api/v1/cluster/nodes/nobody/replace {}
    200 POST /api/v1/dynsec {"commands": [{"command": "getClient", "username": "u", "correlationData": "1"}, {"command": "no"}]}
    200 GET /api/v1/dynsec/preview?username=admin&keep=anonymous
    200 POST /api/v1/dynsec/preview {"clients": [{"username": "v"}]}
    200 POST /api/v1/dynsec?explain=true {"commands": [{"command": "modifyClient", "username": "u"}]}
    200 POST /api/v1/dynsec/init {"username": "admin", "password": "secret"}
    409 POST /api/v1/dynsec/init {"username": "admin", "password": "secret"}
    200 POST /api/v1/dynsec/csv/preview {"csv": "user,site\npump,a\nadmin,b"}
    200 POST /api/v1/dynsec/csv {"csv": "user\npump", "passwords": {"pump": "secret"}}
    200 GET /api/v1/all-users
    200 POST /api/v1/bans/preview {"kind": "user", "value": "pump", "reason": "floods"}
    200 POST /api/v1/bans {"kind": "user", "value": "pump", "reason": "floods", "seconds": 60, "publish_rate": 5}
    200 GET /api/v1/bans
    204 DELETE /api/v1/bans?kind=user&value=pump
    404 DELETE /api/v1/bans?kind=user&value=pump
    200 PATCH /api/v1/dynsec {"on": false}
    422 PUT /api/v1/users/u {"colour": "red"}
    200 DELETE /api/v1/users/u
    200 DELETE /api/v1/groups/g
    200 DELETE /api/v1/roles/r
    404 DELETE /api/v1/roles/r
    200 PUT /api/v1/dynsec/file {"clients": [{"username": "v"}], "groups": [], "roles": []}
    409 POST /api/v1/accounts {"name": "alice", "role": "viewer", "password": "a long password"}
    422 POST /api/v1/accounts {"name": "bob", "role": "viewer", "password": "short"}
    200 POST /api/v1/accounts {"name": "bob", "role": "viewer", "password": "a long password"}
    200 PATCH /api/v1/accounts/bob {"role": "operator", "disabled": true}
    204 DELETE /api/v1/accounts/bob/logins
    200 DELETE /api/v1/accounts/bob
    404 DELETE /api/v1/accounts/bob
    204 DELETE /api/v1/api-keys/ci
    404 DELETE /api/v1/api-keys/ci
    200 POST /api/v1/alert-webhooks/chat/test
    422 PUT /api/v1/alert-webhooks/chat {"url": "chat.example"}
    204 DELETE /api/v1/alert-webhooks/chat
    404 POST /api/v1/alert-webhooks/chat/test
    422 POST /api/v1/login/password {"current_password": "a", "password": "b"}
    204 DELETE /api/v1/login
"##;

/// Operations that succeed only with more nodes, or with a bridge in the config file. Each shares its response type
/// with an operation that succeeds here. `request` and `subscribe` need a device, and succeed in `devices`.
const OPERATIONS_TESTED_ONLY_FOR_ERRORS: [&str; 8] =
    ["drain_node", "form", "join", "leave", "replace", "reset", "request", "subscribe"];

#[test]
fn responses_match_the_openapi_document() {
    let settings = single_node_cluster_settings();
    let mut api = ValidatingClient::open(
        &[&settings.each_ref().map(String::as_str)[..], &["mqtt.delayed_publish=true"]].concat(),
    );
    api.run_request_script(SETUP_REQUESTS);
    wait_until("the bridge fails", WAIT_TIMEOUT, || {
        api.admin.get("/api/v1/bridges/hub").json()["last_error"].is_string()
    });
    let will = Will::new("w", "x").delay(5);
    let connect = Connect::v5("a").clean(false).expiry(300).prop(prop::maximum_packet_size(100)).will(will);
    let mut client = connect.open(&api.admin.broker);
    client.subscribe("t/#", 1);
    let mut publisher = api.admin.broker.v5("p");
    publisher.publish("t/large", "x".repeat(200), 0);
    publisher.retain("t/r", "kept", 1);
    client.expect_publish();

    let document = api.openapi_document.clone();
    for (_, path, operation) in api_operations(&document).filter(|(method, _, _)| *method == "get") {
        let query = match path.rsplit('/').next() {
            Some("test") => "action=receive&topic=t",
            Some("explain") => "client=a&topic=t/x",
            Some("erasure") => "filter=t/%23",
            Some("map") => "topic=out/x",
            Some("trace") => "client=a&seconds=1",
            _ => "",
        };
        let request = format!("GET {}?{query}", example_path(path));
        api.expect_status(200, &request, &Value::Null);
        for parameter in array_items(&operation["parameters"]) {
            let all = (parameter["name"] == "nodes").then_some("all");
            for value in array_items(&parameter["schema"]["enum"]).filter_map(Value::as_str).chain(all) {
                api.expect_status(
                    200,
                    &format!("{request}&{}={value}", parameter["name"].as_str().unwrap()),
                    &Value::Null,
                );
            }
        }
    }
    let replay = api.expect_status(200, "POST /api/v1/replays", &json!({"bridge": "hub", "filter": "t/#"})).json();
    api.run_request_script(&format!(
        "200 GET /api/v1/replays\n200 DELETE /api/v1/replays/{}",
        replay["id"].as_str().unwrap()
    ));
    api.run_request_script(CHANGE_REQUESTS);
    let delayed = api.admin.get("/api/v1/delayed").json()["items"][0]["id"].as_str().unwrap().to_owned();
    api.run_request_script(&format!("204 DELETE /api/v1/delayed/{delayed}"));
    let node = api.admin.get("/api/v1/cluster").json()["node"].as_str().unwrap().to_owned();
    api.run_request_script(&format!(
        "200 GET /api/v1/status?node={node}
         200 POST /api/v1/cluster/nodes/{node}/resume
         409 POST /api/v1/cluster/nodes/{node}/drain
         409 POST /api/v1/cluster/nodes/{node}/leave
         409 POST /api/v1/cluster/nodes/{node}/replace {{}}"
    ));
    api.expect_status_with_headers(&[], 200, "POST /api/v1/login", &json!({"token": FULL_ACCESS_TOKEN}));
    let change = json!({"current_password": ACCOUNT_PASSWORD, "password": "another long password"});
    api.expect_status_with_headers(&api.admin.log_in("alice"), 204, "POST /api/v1/login/password", &change);
    api.expect_status_with_headers(&[], 204, "GET /api/v1/login?optional=true", &Value::Null);
    api.expect_status_with_headers(&[], 401, "GET /api/v1/login", &Value::Null);
    api.expect_status_with_headers(&[], 401, "GET /api/v1/status", &Value::Null);
    api.expect_status_with_headers(&[bearer_header(READ_ONLY_TOKEN)], 403, "POST /api/v1/reload", &Value::Null);
    api.expect_status_with_headers(&[bearer_header(READ_ONLY_TOKEN)], 403, "GET /api/v1/dynsec/file", &Value::Null);

    for (method, path, operation) in api_operations(&document) {
        let id = operation["operationId"].as_str().unwrap();
        let statuses =
            api.seen_statuses.get(id).unwrap_or_else(|| panic!("{method} {path} needs a line in CHANGE_REQUESTS"));
        assert!(
            statuses.first() < Some(&300) || OPERATIONS_TESTED_ONLY_FOR_ERRORS.contains(&id),
            "{method} {path} has never succeeded"
        );
    }
}

#[test]
fn documented_methods_and_token_requirements_match_the_router() {
    let api = ValidatingClient::open(&[]);
    for (path, methods) in object_entries(&api.openapi_document["paths"]) {
        let refused = api.admin.request("TRACE", &example_path(path), &[bearer_header(FULL_ACCESS_TOKEN)], None);
        assert_eq!(refused.status, 405, "{path}");
        let allowed = refused.header("allow").unwrap().to_lowercase();
        let served: BTreeSet<&str> = allowed.split(',').filter(|method| *method != "head").collect();
        assert_eq!(served, object_entries(methods).map(|(method, _)| method).collect(), "{path}");
        let is_open = api.admin.request("TRACE", &example_path(path), &[], None).status != 401;
        assert!(
            object_entries(methods)
                .all(|(_, one)| array_items(&one["security"]).any(|requirement| *requirement == json!({})) == is_open),
            "{path}"
        );
    }
}
