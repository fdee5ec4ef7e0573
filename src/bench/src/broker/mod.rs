//! The brokers that are measured: which there are, how they are started, and what they use.

pub(crate) mod callgrind;
mod disk;
mod instance;
mod metrics;
mod node;
mod port;
mod recipe;
pub(crate) mod slow_disk;
mod usage;

pub(crate) use disk::DeviceCounters;
pub(crate) use instance::{Conditions, Instance, Role};
pub(crate) use recipe::Setup;
pub(crate) use usage::Usage;

use crate::fault::Fault;
use node::DOES_NOT_LISTEN;
use recipe::Recipe;
use std::cell::RefCell;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::Path;

/// A broker that takes part.
pub(crate) struct Broker {
    /// With its version, as the results show it.
    pub(crate) name: String,
    source: Source,
    /// The setups in which it did not come to listen. Each further try would take two minutes.
    given_up: RefCell<Vec<Setup>>,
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
        // Two builds of one version are told apart by how the user has named them, or else by their place.
        tell_apart(&mut brokers, |place| arguments[place].rsplit('=').next().unwrap_or_default().to_owned());
        tell_apart(&mut brokers, |place| (place + 1).to_string());
        Ok(brokers)
    }

    fn installed() -> Result<Vec<Self>, String> {
        let mut brokers = Vec::new();
        for name in recipe::names() {
            match Self::parse(name) {
                Ok(broker) => brokers.push(broker),
                Err(why) if recipe::chosen_program(name).is_some() => {
                    return Err(format!("{}_BIN: {why}", name.to_uppercase()));
                }
                Err(why) => eprintln!("left out: {why}"),
            }
        }
        if brokers.is_empty() { Err("no broker is installed; name one with --broker".into()) } else { Ok(brokers) }
    }

    fn new(name: String, source: Source) -> Self {
        Self { name, source, given_up: RefCell::default() }
    }

    fn parse(argument: &str) -> Result<Self, String> {
        // The path of a recipe may hold a `=` itself.
        let halves = argument.split_once('=').filter(|_| !Path::new(argument).is_file());
        let (what, with) = halves.map_or((argument, None), |(what, with)| (what, Some(with)));
        let Some(name) = what.strip_prefix("mqtt://") else {
            let recipe = Recipe::load(what, with)?;
            return Ok(Self::new(recipe.name_and_version(), Source::Recipe(recipe)));
        };
        let addresses =
            name.to_socket_addrs().map_err(|error| format!("{what}: {error}; expected mqtt://HOST:PORT"))?;
        // `localhost` has both families, and most brokers listen on IPv4.
        let address = addresses.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| format!("{what} has no address"))?;
        let process = with.map(|id| usage::process(id).ok_or_else(|| format!("there is no process `{id}`")));
        let process = process.transpose()?;
        if let Some(id) = process.filter(|&id| !port::is_held_by(address.port(), id)) {
            if port::is_visible(id) {
                return Err(format!("{what}: process {id} does not listen on port {}", address.port()));
            }
            eprintln!("warning: cannot check that process {id} is the broker at {name}");
        }
        Instance::running(address, None).probe(address).map_err(|fault| format!("{what}: {fault}"))?;
        Ok(Self::new(name.to_owned(), Source::Running { address, process }))
    }

    pub(crate) fn supports(&self, setup: Setup) -> bool {
        match &self.source {
            Source::Recipe(recipe) => recipe.has(setup),
            Source::Running { .. } => setup == Setup::Plain,
        }
    }

    pub(crate) fn supports_slow_disk(&self) -> bool {
        matches!(&self.source, Source::Recipe(recipe) if recipe.fact("slow-disk") != Some("no"))
    }

    pub(crate) fn has_program(&self) -> bool {
        matches!(&self.source, Source::Recipe(recipe) if recipe.program.is_some())
    }

    pub(crate) fn reports_checkpoints(&self) -> bool {
        matches!(&self.source, Source::Recipe(recipe) if recipe.fact("checkpoints-metric").is_some())
    }

    pub(crate) fn reports_leader(&self) -> bool {
        matches!(&self.source, Source::Recipe(recipe) if recipe.fact("leader-metric").is_some())
    }

    /// Makes the broker ready for one run, with its data in a new folder below `folder`.
    pub(crate) fn start(&self, setup: Setup, conditions: Conditions, folder: &Path) -> Result<Instance, Fault> {
        match &self.source {
            Source::Recipe(_) if self.given_up.borrow().contains(&setup) => {
                Err(Fault::Process { what: "did not listen on $PORT in an earlier row", last_words: String::new() })
            }
            Source::Recipe(recipe) => Instance::start(recipe, setup, conditions, folder).inspect_err(|fault| {
                if !conditions.slow_disk && matches!(fault, Fault::Process { what: DOES_NOT_LISTEN, .. }) {
                    self.given_up.borrow_mut().push(setup);
                }
            }),
            Source::Running { address, process } => Ok(Instance::running(*address, *process)),
        }
    }
}

/// Adds a mark to each name that is there more than once.
fn tell_apart(brokers: &mut [Broker], mark: impl Fn(usize) -> String) {
    let names: Vec<String> = brokers.iter().map(|broker| broker.name.clone()).collect();
    for (place, broker) in brokers.iter_mut().enumerate() {
        if names.iter().filter(|name| **name == broker.name).count() > 1 {
            broker.name += &format!(" ({})", mark(place));
        }
    }
}
