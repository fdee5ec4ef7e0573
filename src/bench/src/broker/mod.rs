//! Selects and starts the brokers under test, and measures their resource usage.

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
pub(crate) use instance::{Instance, RaftRole, RunConditions};
pub(crate) use recipe::Setup;
pub(crate) use usage::Usage;

use crate::fault::Fault;
use node::NOT_LISTENING_MESSAGE;
use recipe::Recipe;
use std::cell::RefCell;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::Path;

/// A broker under test.
pub(crate) struct Broker {
    /// The name and version, as shown in the results.
    pub(crate) name: String,
    source: BrokerSource,
    /// The setups in which the broker never started to listen. They are not retried, because each attempt takes two
    /// minutes to time out.
    failed_setups: RefCell<Vec<Setup>>,
}

enum BrokerSource {
    /// The benchmark starts the broker on loopback for each run, using this start script.
    Recipe(Recipe),
    /// An external broker that is already running at the address that the user specified.
    Running { address: SocketAddr, process: Option<u32> },
}

impl Broker {
    /// Selects the brokers that `--broker` names, or else all installed brokers. The result is never empty.
    pub(crate) fn select(arguments: &[String]) -> Result<Vec<Self>, String> {
        if arguments.is_empty() {
            return Self::find_installed();
        }
        let mut brokers = arguments.iter().map(|argument| Self::parse(argument)).collect::<Result<Vec<_>, _>>()?;
        // Distinguish two builds of one version by their command-line arguments, or else by their positions.
        disambiguate_names(&mut brokers, |index| arguments[index].rsplit('=').next().unwrap_or_default().to_owned());
        disambiguate_names(&mut brokers, |index| (index + 1).to_string());
        Ok(brokers)
    }

    fn find_installed() -> Result<Vec<Self>, String> {
        let mut brokers = Vec::new();
        for name in recipe::built_in_names() {
            match Self::parse(name) {
                Ok(broker) => brokers.push(broker),
                Err(why) if recipe::program_override(name).is_some() => {
                    return Err(format!("{}_BIN: {why}", name.to_uppercase()));
                }
                Err(why) => eprintln!("left out: {why}"),
            }
        }
        if brokers.is_empty() { Err("no broker is installed; name one with --broker".into()) } else { Ok(brokers) }
    }

    fn new(name: String, source: BrokerSource) -> Self {
        Self { name, source, failed_setups: RefCell::default() }
    }

    fn parse(argument: &str) -> Result<Self, String> {
        // The path of a recipe file may itself contain `=`, so do not split the name of an existing file.
        let halves = argument.split_once('=').filter(|_| !Path::new(argument).is_file());
        let (what, program_or_pid) =
            halves.map_or((argument, None), |(what, program_or_pid)| (what, Some(program_or_pid)));
        let Some(name) = what.strip_prefix("mqtt://") else {
            let recipe = Recipe::load(what, program_or_pid)?;
            return Ok(Self::new(recipe.name_and_version(), BrokerSource::Recipe(recipe)));
        };
        let addresses =
            name.to_socket_addrs().map_err(|error| format!("{what}: {error}; expected mqtt://HOST:PORT"))?;
        // `localhost` resolves to both IPv4 and IPv6, and most brokers listen on IPv4.
        let address = addresses.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| format!("{what} has no address"))?;
        let process = program_or_pid
            .map(|id| usage::parse_live_process_id(id).ok_or_else(|| format!("there is no process `{id}`")));
        let process = process.transpose()?;
        if let Some(id) = process.filter(|&id| !port::is_held_by(address.port(), id)) {
            if port::can_inspect_process(id) {
                return Err(format!("{what}: process {id} does not listen on port {}", address.port()));
            }
            eprintln!("warning: cannot check that process {id} is the broker at {name}");
        }
        Instance::already_running(address, None)
            .probe_mqtt_service(address)
            .map_err(|fault| format!("{what}: {fault}"))?;
        Ok(Self::new(name.to_owned(), BrokerSource::Running { address, process }))
    }

    pub(crate) fn supports(&self, setup: Setup) -> bool {
        match &self.source {
            BrokerSource::Recipe(recipe) => recipe.supports_setup(setup),
            BrokerSource::Running { .. } => setup == Setup::Plain,
        }
    }

    pub(crate) fn supports_slow_disk(&self) -> bool {
        matches!(&self.source, BrokerSource::Recipe(recipe) if recipe.metadata_value("slow-disk") != Some("no"))
    }

    pub(crate) fn has_known_executable(&self) -> bool {
        matches!(&self.source, BrokerSource::Recipe(recipe) if recipe.program.is_some())
    }

    pub(crate) fn has_checkpoints_metric(&self) -> bool {
        matches!(&self.source, BrokerSource::Recipe(recipe) if recipe.metadata_value("checkpoints-metric").is_some())
    }

    pub(crate) fn has_leader_metric(&self) -> bool {
        matches!(&self.source, BrokerSource::Recipe(recipe) if recipe.metadata_value("leader-metric").is_some())
    }

    /// Prepares the broker for one run, with its data in a new subdirectory of `directory`.
    pub(crate) fn start(&self, setup: Setup, conditions: RunConditions, directory: &Path) -> Result<Instance, Fault> {
        match &self.source {
            BrokerSource::Recipe(_) if self.failed_setups.borrow().contains(&setup) => {
                Err(Fault::Process { what: "did not listen on $PORT in an earlier row", output_tail: String::new() })
            }
            BrokerSource::Recipe(recipe) => {
                Instance::start(recipe, setup, conditions, directory).inspect_err(|fault| {
                    if !conditions.slow_disk && matches!(fault, Fault::Process { what: NOT_LISTENING_MESSAGE, .. }) {
                        self.failed_setups.borrow_mut().push(setup);
                    }
                })
            }
            BrokerSource::Running { address, process } => Ok(Instance::already_running(*address, *process)),
        }
    }
}

/// Appends a suffix to each duplicate broker name.
fn disambiguate_names(brokers: &mut [Broker], suffix: impl Fn(usize) -> String) {
    let names: Vec<String> = brokers.iter().map(|broker| broker.name.clone()).collect();
    for (index, broker) in brokers.iter_mut().enumerate() {
        if names.iter().filter(|name| **name == broker.name).count() > 1 {
            broker.name += &format!(" ({})", suffix(index));
        }
    }
}
