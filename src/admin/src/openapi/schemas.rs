//! Generates the JSON schemas of types, in the form that OpenAPI tools support best.

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

/// The schemas generated so far. Requests and responses have separate generators, because an `Option` may be omitted
/// from a request but is `null` in a response.
pub(super) struct Schemas {
    pub(super) requests: SchemaGenerator,
    pub(super) responses: SchemaGenerator,
}

impl Schemas {
    pub(super) fn new() -> Self {
        let settings = SchemaSettings::draft2020_12()
            .with(|settings| settings.definitions_path = "/components/schemas".into())
            .with_transform(RecursiveTransform(normalize_schema));
        Self { requests: settings.clone().for_deserialize().into(), responses: settings.for_serialize().into() }
    }

    /// Describes each field of `T` as an OpenAPI query parameter.
    pub(super) fn query_parameters<T: JsonSchema>(&mut self) -> Vec<Value> {
        let object = T::json_schema(&mut self.requests).to_value();
        let parameter = |(name, field): (&String, &Value)| {
            let mut schema = Schema::try_from(field.clone()).expect("the properties of a schema are schemas");
            normalize_schema(&mut schema);
            // A query parameter cannot be `null`.
            if let Some(kind) = field["type"].get(0) {
                schema.insert("type".to_owned(), kind.clone());
            }
            let required = object["required"].as_array().is_some_and(|names| names.contains(&json!(name)));
            let description = schema.remove("description");
            json!({"name": name, "in": "query", "required": required, "description": description, "schema": schema})
        };
        object["properties"].as_object().into_iter().flatten().map(parameter).collect()
    }

    /// Returns all referenced schemas by name, for the document's `components` section.
    pub(super) fn into_components(mut self) -> Map<String, Value> {
        let mut all = self.responses.take_definitions(true);
        for (name, schema) in self.requests.take_definitions(true) {
            let known = all.entry(&name).or_insert_with(|| schema.clone());
            assert!(*known == schema, "{name} is not the same in a request and in an answer: make two types of it");
        }
        // schemars appends a number to distinguish types with the same name.
        let numbered = all.keys().find(|name| name.ends_with(|last: char| last.is_ascii_digit()));
        assert!(numbered.is_none(), "{numbered:?}: two types have one name: give one `schemars(rename = …)`");
        all
    }
}

/// Joins the lines of a doc comment, and names integers by the formats that OpenAPI defines.
fn normalize_schema(schema: &mut Schema) {
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text = text.split("\n\n").map(|paragraph| paragraph.replace('\n', " ")).collect::<Vec<_>>().join("\n\n");
    }
    if let Some(Value::String(format)) = schema.get_mut("format") {
        match format.as_str() {
            "uint8" | "uint16" => "int32".clone_into(format),
            "uint" | "uint32" | "uint64" => "int64".clone_into(format),
            _ => {}
        }
    }
}
