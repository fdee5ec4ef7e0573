//! Decodes Sparkplug B payloads for display. The field numbers and data types are those of Sparkplug 3.0, chapter 6.
//!
//! Only the topic decides whether a payload is Sparkplug B, because almost any bytes are a valid protobuf message.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::{Message, Oneof};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::HashMap;

const NODE_MESSAGE_TYPES: [&str; 4] = ["NBIRTH", "NDEATH", "NDATA", "NCMD"];
const DEVICE_MESSAGE_TYPES: [&str; 4] = ["DBIRTH", "DDEATH", "DDATA", "DCMD"];

/// A longer payload is not decoded, because its values can need several hundred times as much memory.
const MAX_DECODED_BYTES: usize = 256 << 10;
/// A longer name in a BIRTH is not filled in, because every metric of a payload could repeat it.
const MAX_FILLED_NAME_BYTES: usize = 1024;

/// The names of the data types, by number.
const DATA_TYPE_NAMES: &str = "Unknown Int8 Int16 Int32 Int64 UInt8 UInt16 UInt32 UInt64 Float Double Boolean String \
    DateTime Text UUID DataSet Bytes File Template PropertySet PropertySetList Int8Array Int16Array Int32Array \
    Int64Array UInt8Array UInt16Array UInt32Array UInt64Array FloatArray DoubleArray BooleanArray StringArray \
    DateTimeArray";

/// Whether the topic is `spBv1.0/GROUP/TYPE/NODE[/DEVICE]`, possibly below a mount point or a bridge's prefix.
pub(crate) fn is_sparkplug(topic: &str) -> bool {
    match topic.split('/').collect::<Vec<_>>()[..] {
        [.., "spBv1.0", _, kind, _] if NODE_MESSAGE_TYPES.contains(&kind) => true,
        [.., "spBv1.0", _, kind, _, _] => DEVICE_MESSAGE_TYPES.contains(&kind),
        _ => false,
    }
}

/// Returns the topic of the BIRTH message that defines the metrics used on a DATA or CMD topic.
pub(crate) fn birth_topic(topic: &str) -> Option<String> {
    let mut levels: Vec<&str> = topic.split('/').collect();
    let (from_end, birth) = match levels[..] {
        [.., "spBv1.0", _, "NDATA" | "NCMD", _] => (2, "NBIRTH"),
        [.., "spBv1.0", _, "DDATA" | "DCMD", _, _] => (3, "DBIRTH"),
        _ => return None,
    };
    let position = levels.len() - from_end;
    levels[position] = birth;
    Some(levels.join("/"))
}

/// The definition of one metric in a BIRTH message. Nodes exchange it, so the field names must not change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Definition {
    name: Option<String>,
    alias: Option<u64>,
    datatype: Option<u32>,
    /// The metrics of a template instance.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    members: Vec<Definition>,
}

/// The metric definitions of a BIRTH payload. A malformed payload has none.
pub(crate) fn parse_birth_definitions(birth: &[u8]) -> Vec<Definition> {
    fn to_definition(Metric { name, alias, datatype, value, .. }: Metric) -> Definition {
        let members = if let Some(Datum::Template(template)) = value { template.metrics } else { Vec::new() };
        Definition { name, alias, datatype, members: members.into_iter().map(to_definition).collect() }
    }
    Payload::decode(birth).map(|birth| birth.metrics.into_iter().map(to_definition).collect()).unwrap_or_default()
}

/// An index of the metric definitions in one Sparkplug BIRTH message, by alias and by name.
#[derive(Default)]
pub(crate) struct Birth<'a> {
    by_alias: HashMap<u64, &'a Definition>,
    by_name: HashMap<&'a str, &'a Definition>,
}

impl<'a> Birth<'a> {
    pub(crate) fn new(definitions: &'a [Definition]) -> Self {
        Self {
            by_alias: definitions.iter().filter_map(|one| Some((one.alias?, one))).collect(),
            by_name: definitions.iter().filter_map(|one| Some((one.name.as_deref()?, one))).collect(),
        }
    }

    /// Fills in the names and data types that the metrics omit, from the BIRTH's definitions.
    fn fill_in_metrics(&self, metrics: &mut [Metric]) {
        for metric in metrics {
            // Some libraries encode an absent name as an empty one, and an absent data type as 0.
            let name = metric.name.take().filter(|name| !name.is_empty());
            let definition = match &name {
                Some(name) => self.by_name.get(name.as_str()),
                None => metric.alias.and_then(|alias| self.by_alias.get(&alias)),
            };
            metric.name =
                name.or_else(|| definition?.name.as_ref().filter(|name| name.len() <= MAX_FILLED_NAME_BYTES).cloned());
            let Some(definition) = definition else { continue };
            metric.datatype = metric.datatype.filter(|number| *number != 0).or(definition.datatype);
            if let Some(Datum::Template(template)) = &mut metric.value {
                Birth::new(&definition.members).fill_in_metrics(&mut template.metrics);
            }
        }
    }
}

/// The payload as JSON text, or `None` if it is malformed or too long.
pub(crate) fn decode(payload: &[u8], birth: &Birth<'_>) -> Option<String> {
    if payload.len() > MAX_DECODED_BYTES {
        return None;
    }
    let Payload { timestamp, mut metrics, seq, uuid, body } = Payload::decode(payload).ok()?;
    birth.fill_in_metrics(&mut metrics);
    let (metrics, body) = (metrics_json(metrics), body.map(|bytes| STANDARD.encode(bytes)));
    let payload = json!({"timestamp": timestamp, "seq": seq, "uuid": uuid, "body": body, "metrics": metrics});
    Some(without_nulls(payload).to_string())
}

#[derive(Clone, PartialEq, Message)]
struct Payload {
    #[prost(uint64, optional, tag = "1")]
    timestamp: Option<u64>,
    #[prost(message, repeated, tag = "2")]
    metrics: Vec<Metric>,
    #[prost(uint64, optional, tag = "3")]
    seq: Option<u64>,
    #[prost(string, optional, tag = "4")]
    uuid: Option<String>,
    #[prost(bytes = "vec", optional, tag = "5")]
    body: Option<Vec<u8>>,
}

#[derive(Clone, PartialEq, Message)]
struct Metric {
    #[prost(string, optional, tag = "1")]
    name: Option<String>,
    #[prost(uint64, optional, tag = "2")]
    alias: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    timestamp: Option<u64>,
    #[prost(uint32, optional, tag = "4")]
    datatype: Option<u32>,
    #[prost(bool, optional, tag = "5")]
    is_historical: Option<bool>,
    #[prost(bool, optional, tag = "7")]
    is_null: Option<bool>,
    #[prost(oneof = "Datum", tags = "10, 11, 12, 13, 14, 15, 16, 17, 18")]
    value: Option<Datum>,
}

#[derive(Clone, PartialEq, Oneof)]
enum Datum {
    #[prost(uint32, tag = "10")]
    Int(u32),
    #[prost(uint64, tag = "11")]
    Long(u64),
    #[prost(float, tag = "12")]
    Float(f32),
    #[prost(double, tag = "13")]
    Double(f64),
    #[prost(bool, tag = "14")]
    Boolean(bool),
    #[prost(string, tag = "15")]
    Text(String),
    #[prost(bytes = "vec", tag = "16")]
    Bytes(Vec<u8>),
    #[prost(message, tag = "17")]
    DataSet(DataSet),
    #[prost(message, tag = "18")]
    Template(Template),
}

#[derive(Clone, PartialEq, Message)]
struct Template {
    #[prost(message, repeated, tag = "2")]
    metrics: Vec<Metric>,
    #[prost(string, optional, tag = "4")]
    reference: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
struct DataSet {
    #[prost(string, repeated, tag = "2")]
    columns: Vec<String>,
    #[prost(uint32, repeated, tag = "3")]
    types: Vec<u32>,
    #[prost(message, repeated, tag = "4")]
    rows: Vec<Row>,
}

#[derive(Clone, PartialEq, Message)]
struct Row {
    #[prost(message, repeated, tag = "1")]
    cells: Vec<Cell>,
}

#[derive(Clone, PartialEq, Message)]
struct Cell {
    #[prost(uint32, optional, tag = "1")]
    int: Option<u32>,
    #[prost(uint64, optional, tag = "2")]
    long: Option<u64>,
    #[prost(float, optional, tag = "3")]
    float: Option<f32>,
    #[prost(double, optional, tag = "4")]
    double: Option<f64>,
    #[prost(bool, optional, tag = "5")]
    boolean: Option<bool>,
    #[prost(string, optional, tag = "6")]
    text: Option<String>,
}

impl Cell {
    fn into_datum(self) -> Option<Datum> {
        let Self { int, long, float, double, boolean, text } = self;
        let numbers = [int.map(Datum::Int), long.map(Datum::Long), float.map(Datum::Float), double.map(Datum::Double)];
        numbers.into_iter().chain([boolean.map(Datum::Boolean), text.map(Datum::Text)]).flatten().next()
    }
}

fn data_type_name(number: Option<u32>) -> Option<&'static str> {
    DATA_TYPE_NAMES.split(' ').nth(number? as usize)
}

fn without_nulls(object: Value) -> Value {
    let Value::Object(fields) = object else { return object };
    fields.into_iter().filter(|(_, value)| !value.is_null()).collect()
}

fn metrics_json(metrics: Vec<Metric>) -> Value {
    let metric_json = |Metric { name, alias, timestamp, datatype, is_historical, is_null, value }| {
        let datatype = data_type_name(datatype);
        without_nulls(json!({
            "name": name, "alias": alias, "timestamp": timestamp, "datatype": datatype,
            "is_historical": is_historical.filter(|flag| *flag), "is_null": is_null.filter(|flag| *flag),
            "value": datum_json(value, datatype),
        }))
    };
    metrics.into_iter().map(metric_json).collect()
}

/// Converts a metric's value to JSON. Signed integers are sent as unsigned two's complement, so decoding them needs the
/// data type.
fn datum_json(datum: Option<Datum>, datatype: Option<&str>) -> Value {
    let Some(datum) = datum else { return Value::Null };
    match (datum, datatype.unwrap_or_default()) {
        (Datum::Int(bits), "Int8") => (bits as u8).cast_signed().into(),
        (Datum::Int(bits), "Int16") => (bits as u16).cast_signed().into(),
        (Datum::Int(bits), "Int32") => bits.cast_signed().into(),
        (Datum::Int(number), _) => number.into(),
        (Datum::Long(bits), "Int64") => bits.cast_signed().into(),
        (Datum::Long(number), _) => number.into(),
        (Datum::Float(number), _) => float_json(number),
        (Datum::Double(number), _) => number.into(),
        (Datum::Boolean(flag), _) => flag.into(),
        (Datum::Text(text), _) => text.into(),
        (Datum::Bytes(bytes), datatype) => {
            array_json(&bytes, datatype).unwrap_or_else(|| STANDARD.encode(bytes).into())
        }
        (Datum::Template(Template { metrics, reference }), _) => {
            without_nulls(json!({"template_ref": reference, "metrics": metrics_json(metrics)}))
        }
        (Datum::DataSet(DataSet { columns, types, rows }), _) => {
            let cell_json = |(column, cell): (usize, Cell)| {
                datum_json(cell.into_datum(), data_type_name(types.get(column).copied()))
            };
            let row_json = |row: Row| row.cells.into_iter().enumerate().map(cell_json).collect::<Value>();
            json!({"columns": columns, "rows": rows.into_iter().map(row_json).collect::<Value>()})
        }
    }
}

/// Converts an `f32` to JSON through its decimal text, because a cast to `f64` would turn 21.3 into 21.299999237060547.
fn float_json(number: f32) -> Value {
    number.to_string().parse::<f64>().ok().into()
}

/// Unpacks a little-endian array. Returns `None` for other data types and for a wrong length.
fn array_json(bytes: &[u8], datatype: &str) -> Option<Value> {
    fn unpack<const N: usize, T: Into<Value>>(bytes: &[u8], read: impl Fn([u8; N]) -> T) -> Option<Value> {
        let (items, rest) = bytes.as_chunks();
        rest.is_empty().then(|| items.iter().map(|item| read(*item)).collect())
    }
    match datatype {
        "Int8Array" => unpack(bytes, i8::from_le_bytes),
        "Int16Array" => unpack(bytes, i16::from_le_bytes),
        "Int32Array" => unpack(bytes, i32::from_le_bytes),
        "Int64Array" | "DateTimeArray" => unpack(bytes, i64::from_le_bytes),
        "UInt8Array" => unpack(bytes, u8::from_le_bytes),
        "UInt16Array" => unpack(bytes, u16::from_le_bytes),
        "UInt32Array" => unpack(bytes, u32::from_le_bytes),
        "UInt64Array" => unpack(bytes, u64::from_le_bytes),
        "FloatArray" => unpack(bytes, |item| float_json(f32::from_le_bytes(item))),
        "DoubleArray" => unpack(bytes, f64::from_le_bytes),
        "StringArray" => Some(str::from_utf8(bytes).ok()?.split_terminator('\0').collect()),
        "BooleanArray" => {
            let (count, packed) = bytes.split_first_chunk()?;
            let bit = |index: usize| Some(packed.get(index / 8)? << (index % 8) & 0x80 != 0);
            (0..u32::from_le_bytes(*count) as usize).map(bit).collect()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_topics_of_sparkplug_payloads_match() {
        for topic in ["spBv1.0/g/NDATA/n", "spBv1.0/g/DBIRTH/n/d", "tenants/ann/spBv1.0/g/NCMD/n"] {
            assert!(is_sparkplug(topic), "{topic}");
        }
        for topic in ["spBv1.0/STATE/host", "spBv1.0/g/NDATA/n/d", "spBv1.0/g/DDATA/n", "spAv1.0/g/NDATA/n", "a/b"] {
            assert!(!is_sparkplug(topic), "{topic}");
        }
    }

    /// Eclipse Tahu's JavaScript library (sparkplug-payload) encoded these values.
    #[test]
    fn a_payload_of_the_reference_library_is_decoded() {
        let payload = STANDARD.decode(
            "CIDG/9asNBIPCgR0ZW1wEAcgCWVmZqpBEgggAVD7////DxIIIAJQ1P3//w8SCCADUJDd+/8PEgQgC3ABEgYgDHoCb24SBCAKOAES\
             ICAQigEbCAISAW4SAXMYAxgMIg0KBgj/////DwoDMgFhEiAgE5IBGxIQCgNycG0gCmkAAAAAAAD4PyIFbW90b3IoABgA",
        );
        let decoded = decode(&payload.expect("it is base64"), &Birth::default()).expect("it is valid");
        let decoded: Value = serde_json::from_str(&decoded).expect("it is JSON");
        assert_eq!((&decoded["timestamp"], &decoded["seq"]), (&json!(1_798_700_000_000_u64), &json!(0)));
        assert_eq!(decoded["metrics"][0], json!({"name": "temp", "alias": 7, "datatype": "Float", "value": 21.3}));
        let values: Vec<&Value> = (1..9).map(|index| &decoded["metrics"][index]["value"]).collect();
        let data_set = json!({"columns": ["n", "s"], "rows": [[-1, "a"]]});
        let template =
            json!({"template_ref": "motor", "metrics": [{"name": "rpm", "datatype": "Double", "value": 1.5}]});
        assert_eq!(json!(values), json!([-5, -300, -70_000, true, "on", null, data_set, template]));
    }

    #[test]
    fn data_gets_names_and_types_from_its_birth() {
        assert_eq!(birth_topic("NDATA/spBv1.0/g/DDATA/n/NDATA").as_deref(), Some("NDATA/spBv1.0/g/DBIRTH/n/NDATA"));
        assert_eq!(birth_topic("spBv1.0/g/NBIRTH/n"), None);
        let encode = |metrics| Payload { metrics, ..Payload::default() }.encode_to_vec();
        let minus_five = |name: Option<&str>, alias, datatype| Metric {
            name: name.map(str::to_owned),
            alias,
            datatype,
            value: Some(Datum::Int((-5_i32).cast_unsigned())),
            ..Metric::default()
        };
        let motor = |member, name: Option<&str>| Metric {
            value: Some(Datum::Template(Template { metrics: vec![member], reference: None })),
            ..minus_five(name, Some(8), None)
        };
        let birth =
            vec![minus_five(Some("temp"), Some(7), Some(3)), motor(minus_five(Some("rpm"), None, Some(2)), Some("m"))];
        let data = vec![
            minus_five(None, Some(7), None),
            minus_five(Some("temp"), None, None),
            motor(minus_five(Some("rpm"), None, None), None),
            minus_five(None, Some(9), None),
        ];
        let decoded =
            decode(&encode(data), &Birth::new(&parse_birth_definitions(&encode(birth)))).expect("it is valid");
        let metrics = &serde_json::from_str::<Value>(&decoded).expect("it is JSON")["metrics"];
        assert_eq!(metrics[0], json!({"name": "temp", "alias": 7, "datatype": "Int32", "value": -5}));
        assert_eq!((&metrics[1]["value"], &metrics[2]["value"]["metrics"][0]["value"]), (&json!(-5), &json!(-5)));
        assert_eq!(metrics[3], json!({"alias": 9, "value": 4_294_967_291_u32}));
    }

    #[test]
    fn arrays_are_unpacked() {
        assert_eq!(array_json(&[0xfe, 0xff, 3, 0], "Int16Array"), Some(json!([-2, 3])));
        assert_eq!(array_json("a\0ü\0".as_bytes(), "StringArray"), Some(json!(["a", "ü"])));
        let flags = [true, false, false, true, false, false, false, false, true];
        assert_eq!(array_json(&[9, 0, 0, 0, 0x90, 0x80], "BooleanArray"), Some(json!(flags)));
    }

    #[test]
    fn malformed_payloads_and_arrays_are_not_decoded() {
        assert_eq!(decode(b"\x12\x7fshort", &Birth::default()), None);
        assert_eq!(array_json(&[1, 2, 3], "Int16Array"), None);
        assert_eq!(array_json(&[255, 255, 255, 255, 1], "BooleanArray"), None);
    }
}
