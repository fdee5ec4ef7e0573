//! Reads the known fields of a file or command and checks their types.
//!
//! Lists stay unparsed text and are visited item by item, because a JSON tree can take thirty times the size of its text.

use crate::json::Fields;
use serde::Deserializer as _;
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::fmt;

/// The maximum number of type errors that are described. Further errors are only counted.
const MAX_DESCRIBED_ERRORS: usize = 20;
/// The maximum number of input characters that an error message quotes.
const MAX_QUOTED_CHARS: usize = 200;

#[derive(Clone, Copy)]
pub(crate) enum FieldType {
    Text,
    Flag,
    Number,
    Object(Schema),
    List(Schema),
}

/// The names and types of an object's known fields. The value of the first field identifies the object in error
/// messages.
pub(crate) type Schema = &'static [(&'static str, FieldType)];

const ROLE_LIST_TYPE: FieldType = FieldType::List(&[("rolename", FieldType::Text), ("priority", FieldType::Number)]);
const GROUP_LIST_TYPE: FieldType = FieldType::List(&[("groupname", FieldType::Text), ("priority", FieldType::Number)]);
const MEMBER_LIST_TYPE: FieldType = FieldType::List(&[("username", FieldType::Text), ("priority", FieldType::Number)]);
const ACL_LIST_TYPE: FieldType = FieldType::List(&[
    ("topic", FieldType::Text),
    ("acltype", FieldType::Text),
    ("allow", FieldType::Flag),
    ("priority", FieldType::Number),
]);

const USER_SCHEMA: Schema = &[
    ("username", FieldType::Text),
    ("password", FieldType::Text),
    ("salt", FieldType::Text),
    ("iterations", FieldType::Number),
    ("encoded_password", FieldType::Text),
    ("clientid", FieldType::Text),
    ("textname", FieldType::Text),
    ("textdescription", FieldType::Text),
    ("disabled", FieldType::Flag),
    ("disabled_by_end", FieldType::Flag),
    ("expires", FieldType::Text),
    ("roles", ROLE_LIST_TYPE),
    ("groups", GROUP_LIST_TYPE),
];
const GROUP_SCHEMA: Schema = &[
    ("groupname", FieldType::Text),
    ("textname", FieldType::Text),
    ("textdescription", FieldType::Text),
    ("roles", ROLE_LIST_TYPE),
    ("clients", MEMBER_LIST_TYPE),
];
const ROLE_SCHEMA: Schema = &[
    ("rolename", FieldType::Text),
    ("textname", FieldType::Text),
    ("textdescription", FieldType::Text),
    ("allowwildcardsubs", FieldType::Flag),
    ("acls", ACL_LIST_TYPE),
];
const DEFAULT_ACCESS_SCHEMA: Schema = &[
    ("publishClientSend", FieldType::Flag),
    ("publishClientReceive", FieldType::Flag),
    ("subscribe", FieldType::Flag),
    ("unsubscribe", FieldType::Flag),
];

/// The top-level fields of mosquitto's `dynamic-security.json`.
pub(crate) const FILE_SCHEMA: Schema = &[
    ("clients", FieldType::List(USER_SCHEMA)),
    ("groups", FieldType::List(GROUP_SCHEMA)),
    ("roles", FieldType::List(ROLE_SCHEMA)),
    ("anonymousGroup", FieldType::Text),
    ("defaultACLAccess", FieldType::Object(DEFAULT_ACCESS_SCHEMA)),
];

/// The optional fields of all commands that change something.
const COMMAND_SCHEMA: Schema = &[
    ("command", FieldType::Text),
    ("password", FieldType::Text),
    ("clientid", FieldType::Text),
    ("textname", FieldType::Text),
    ("textdescription", FieldType::Text),
    ("disabled", FieldType::Flag),
    ("allow", FieldType::Flag),
    ("allowwildcardsubs", FieldType::Flag),
    ("priority", FieldType::Number),
    ("roles", ROLE_LIST_TYPE),
    ("groups", GROUP_LIST_TYPE),
    ("clients", MEMBER_LIST_TYPE),
    ("acls", ACL_LIST_TYPE),
];

/// A JSON object whose lists and nested objects are parsed on demand.
pub(crate) struct Object<'t> {
    text: &'t str,
    schema: Schema,
    raw_known_fields: BTreeMap<&'static str, (FieldType, &'t str)>,
    scalar_fields: Map<String, Value>,
    /// The name of the first field in the object that is not in the schema.
    pub(crate) first_unknown_field: Option<String>,
}

impl<'t> Object<'t> {
    pub(crate) fn parse(text: &'t str, schema: Schema) -> serde_json::Result<Self> {
        let empty = Self {
            text,
            schema,
            raw_known_fields: BTreeMap::new(),
            scalar_fields: Map::new(),
            first_unknown_field: None,
        };
        let mut parser = serde_json::Deserializer::from_str(text);
        let mut object = parser.deserialize_map(empty)?;
        parser.end()?;
        for (name, (_, text)) in object.raw_known_fields.iter().filter(|(_, (_, text))| !text.starts_with(['[', '{'])) {
            object.scalar_fields.insert((*name).to_owned(), serde_json::from_str(text)?);
        }
        Ok(object)
    }

    /// The known fields other than lists and objects.
    pub(crate) fn fields(&self) -> Fields<'_> {
        Fields(&self.scalar_fields)
    }

    pub(crate) fn has_field(&self, name: &str) -> bool {
        self.raw_known_fields.contains_key(name)
    }

    pub(crate) fn nested_object(&self, name: &str) -> Option<Self> {
        let &(FieldType::Object(schema), text) = self.raw_known_fields.get(name)? else { return None };
        Self::parse(text, schema).ok()
    }

    /// Visits the objects of a list.
    pub(crate) fn for_each_in(&self, list: &str, mut visit: impl FnMut(&Self)) {
        if let Some(&(FieldType::List(schema), text)) = self.raw_known_fields.get(list) {
            for_each_item(text, |item| Self::parse(item, schema).iter().for_each(&mut visit));
        }
    }

    /// Checks the types of all known fields of a file. The error has one line per field.
    pub(crate) fn check_file_field_types(&self) -> Result<(), String> {
        let mut errors = TypeErrors::default();
        errors.check_fields(self, &String::new);
        let offset = |value: &str| self.text.substr_range(value).expect("every value is a slice of the text").start;
        errors.described_errors.sort_by_key(|(value, _)| offset(value));
        let (mut line, mut counted, mut lines) = (1, 0, Vec::new());
        for (value, error) in &errors.described_errors {
            line += self.text[counted..offset(value)].matches('\n').count();
            counted = offset(value);
            lines.push(format!("line {line}: {error}"));
        }
        if errors.undescribed_count > 0 {
            lines.push(format!("and {} more errors", errors.undescribed_count));
        }
        if lines.is_empty() { Ok(()) } else { Err(lines.join("\n")) }
    }
}

/// Formats the object's known scalar fields. Must not be used for a user's entry, whose fields include a password hash.
impl fmt::Display for Object<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(truncate_for_message(&serde_json::to_string(&self.scalar_fields).map_err(|_| fmt::Error)?))
    }
}

/// Truncates `text` to [`MAX_QUOTED_CHARS`] characters, for quoting in an error message.
pub(crate) fn truncate_for_message(text: &str) -> &str {
    text.char_indices().nth(MAX_QUOTED_CHARS).map_or(text, |(end, _)| &text[..end])
}

impl<'t> Visitor<'t> for Object<'t> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'t>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((key, value)) = map.next_entry::<String, &RawValue>()? {
            match self.schema.iter().find(|(name, _)| name.eq_ignore_ascii_case(&key)) {
                // If a field appears in several capitalizations, the one that matches the schema exactly wins.
                Some(&(name, kind)) if name == key || !self.has_field(name) => {
                    self.raw_known_fields.insert(name, (kind, value.get()));
                }
                Some(_) => {}
                None => self.first_unknown_field = self.first_unknown_field.or(Some(key)),
            }
        }
        Ok(self)
    }
}

/// Visits the items of a list that is known to be valid JSON. `null` has no items.
fn for_each_item<'t>(list: &'t str, visit: impl FnMut(&'t str)) {
    struct ListItemVisitor<F>(F);

    impl<'t, F: FnMut(&'t str)> Visitor<'t> for ListItemVisitor<F> {
        type Value = ();

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list")
        }

        fn visit_seq<A: SeqAccess<'t>>(mut self, mut items: A) -> Result<(), A::Error> {
            while let Some(item) = items.next_element::<&RawValue>()? {
                self.0(item.get());
            }
            Ok(())
        }
    }

    let _ = serde_json::Deserializer::from_str(list).deserialize_seq(ListItemVisitor(visit));
}

/// Checks the types of a command's optional fields, and reports the first error.
pub(crate) fn check_command_field_types(fields: Fields<'_>) -> Result<(), String> {
    let text = serde_json::to_string(fields.0).map_err(|error| error.to_string())?;
    let mut errors = TypeErrors::default();
    errors.check_fields(&Object::parse(&text, COMMAND_SCHEMA).map_err(|error| error.to_string())?, &String::new);
    errors.described_errors.into_iter().next().map_or(Ok(()), |(_, error)| Err(error))
}

#[derive(Default)]
struct TypeErrors<'t> {
    /// The first errors, each as the offending value and a message. Messages never quote the value, which may be a
    /// password.
    described_errors: Vec<(&'t str, String)>,
    undescribed_count: usize,
}

impl<'t> TypeErrors<'t> {
    fn add(&mut self, value: &'t str, message: impl FnOnce() -> String) {
        if self.described_errors.len() < MAX_DESCRIBED_ERRORS {
            self.described_errors.push((value, message()))
        } else {
            self.undescribed_count += 1
        }
    }

    fn check_fields(&mut self, object: &Object<'t>, prefix: &dyn Fn() -> String) {
        for (name, &(kind, value)) in &object.raw_known_fields {
            // Accept `null`, which serializers write for an unset string or list, except for flags: they control
            // access, so they must be explicit.
            if value != "null" || matches!(kind, FieldType::Flag) {
                self.check_value(value, kind, &|| prefix() + name);
            }
        }
    }

    fn check_value(&mut self, value: &'t str, kind: FieldType, place: &dyn Fn() -> String) {
        let expected = match kind {
            FieldType::Text => "a string",
            FieldType::Flag => "true or false",
            FieldType::Number => "a number",
            FieldType::Object(_) => "an object",
            FieldType::List(_) => "a list",
        };
        let found = match value.as_bytes().first() {
            Some(b'"') => "a string",
            Some(b't' | b'f') => "true or false",
            Some(b'{') => "an object",
            Some(b'[') => "a list",
            Some(b'n') => "null",
            _ => "a number",
        };
        match kind {
            _ if found != expected => self.add(value, || format!("{}: expected {expected}, found {found}", place())),
            FieldType::List(schema) => {
                let mut index = 0_usize;
                for_each_item(value, |item| {
                    self.check_value(item, FieldType::Object(schema), &|| format!("{}[{index}]", place()));
                    index += 1;
                });
            }
            FieldType::Object(schema) => match Object::parse(value, schema) {
                Ok(object) => self.check_fields(&object, &|| match schema[0] {
                    (field, FieldType::Text) => {
                        format!(
                            "{} ({:?}): ",
                            place(),
                            truncate_for_message(object.fields().text(field).unwrap_or_default())
                        )
                    }
                    _ => place() + ": ",
                }),
                Err(_) => self.add(value, || format!("{}: invalid Unicode escape, or number out of range", place())),
            },
            FieldType::Text | FieldType::Flag | FieldType::Number => {}
        }
    }
}
