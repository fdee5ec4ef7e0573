//! Reads payloads, and writes JSON and InfluxDB line protocol.

pub(crate) mod influx;
pub(crate) mod json;
pub(crate) mod lines;
