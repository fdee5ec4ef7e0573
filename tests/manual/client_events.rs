//! The examples of the page about client events.

use crate::reader::ManualReader;

pub(crate) fn first_event(reader: &ManualReader) {
    reader.run_command("nightjar serve --set mqtt.client_events=all");
    reader.run_block("console $ mosquitto_sub");
}
