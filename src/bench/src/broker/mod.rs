//! The brokers that are measured: which there are, how they are started, and what they use.

mod instance;
mod node;
mod port;
mod recipe;
mod usage;

pub(crate) use instance::Instance;
pub(crate) use recipe::Setup;
pub(crate) use usage::Usage;

use crate::fault::Fault;
use recipe::Recipe;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::Path;

/// A broker that takes part.
pub(crate) struct Broker {
    /// With its version, as the results show it.
    pub(crate) name: String,
    source: Source,
}

enum Source {
    /// It is started for each run, on loopback.
    Recipe(Recipe),
    /// It runs already, where the user has said.
    Running { address: SocketAddr, process: Option<u32> },
}

impl Broker {
    /// The brokers that `--broker` names, or else all that are installed. There is at least one.
    pub(crate) fn select(arguments: &[String]) -> Result<Vec<Self>, String> {
        if arguments.is_empty() {
            return Self::installed();
        }
        let mut brokers = arguments.iter().map(|argument| Self::parse(argument)).collect::<Result<Vec<_>, _>>()?;
        // Two builds of one version are told apart by how the user has named them.
        let names: Vec<String> = brokers.iter().map(|broker| broker.name.clone()).collect();
        for (broker, argument) in brokers.iter_mut().zip(arguments) {
            if names.iter().filter(|name| **name == broker.name).count() > 1 {
                broker.name += &format!(" ({})", argument.rsplit('=').next().unwrap_or(argument));
            }
        }
        Ok(brokers)
    }

    fn installed() -> Result<Vec<Self>, String> {
        let found = recipe::names().map(|name| Self::parse(name).inspect_err(|why| eprintln!("left out: {why}")));
        let brokers: Vec<Self> = found.flatten().collect();
        if brokers.is_empty() { Err("no broker is installed; name one with --broker".into()) } else { Ok(brokers) }
    }

    fn parse(argument: &str) -> Result<Self, String> {
        let (what, with) = argument.split_once('=').map_or((argument, None), |(what, with)| (what, Some(with)));
        let Some(name) = what.strip_prefix("mqtt://") else {
            let recipe = Recipe::load(what, with)?;
            return Ok(Self { name: recipe.name_and_version(), source: Source::Recipe(recipe) });
        };
        let addresses =
            name.to_socket_addrs().map_err(|error| format!("{what}: {error}; expected mqtt://HOST:PORT"))?;
        // `localhost` has both families, and most brokers listen on IPv4.
        let address = addresses.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| format!("{what} has no address"))?;
        let process = with.map(|id| usage::process(id).ok_or_else(|| format!("there is no process `{id}`")));
        Ok(Self { name: name.to_owned(), source: Source::Running { address, process: process.transpose()? } })
    }

    pub(crate) fn supports(&self, setup: Setup) -> bool {
        setup == Setup::Plain || matches!(&self.source, Source::Recipe(recipe) if recipe.has(setup))
    }

    /// Makes the broker ready for one run, with its data in a new folder below `folder`.
    pub(crate) fn start(&self, setup: Setup, folder: &Path) -> Result<Instance, Fault> {
        match &self.source {
            Source::Recipe(recipe) => Instance::start(recipe, setup, folder),
            Source::Running { address, process } => Ok(Instance::running(*address, *process)),
        }
    }
}
