//! Reads mosquitto's configuration: its options, and the listener or bridge that each belongs to. `translate` converts
//! them.

mod container;
pub(crate) mod grammar;
mod options;
pub(crate) mod table;

pub(crate) use container::CONTAINER_DIR;
pub(crate) use grammar::ConfError;
pub(crate) use options::{Conf, ConfOption, OptionGroup, OptionValue, parse_number};
