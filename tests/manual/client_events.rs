//! The examples of the page about client events.

use crate::reader::Reader;

pub(crate) fn first_event(reader: &Reader) {
    reader.run_command("nightjar serve --set mqtt.client_events=all");
    reader.run_block("console $ mosquitto_sub");
}
