//! A running broker, which may have several nodes, for the duration of one run.

use super::node::{LaunchConfig, Node, POLL_INTERVAL, START_STOP_TIMEOUT};
use super::recipe::{Recipe, Setup};
use super::{DeviceCounters, Usage, callgrind, disk, metrics, port, usage};
use crate::client::{Certificate, Network, Packet, packet};
use crate::fault::Fault;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{self, Path};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io, thread};
use tempfile::TempDir;

const CLUSTER_SIZE: usize = 3;
/// How long a checkpoint, a node replacement or the recovery of a large backlog may take.
const LONG_OPERATION_TIMEOUT: Duration = Duration::from_secs(1200);
/// The polling interval for checks that cost the broker CPU time, such as reading its metrics.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The Raft role of a node.
#[derive(Clone, Copy)]
pub(crate) enum RaftRole {
    Leader,
    Follower,
}

/// Options for running a broker that are independent of its [`Setup`].
#[derive(Clone, Copy, Default)]
pub(crate) struct RunConditions {
    pub(crate) slow_disk: bool,
    pub(crate) counts_instructions: bool,
    /// Replaces the broker's default checkpoint interval, for loads that wait for a checkpoint.
    pub(crate) checkpoint_interval: Option<Duration>,
}

pub(crate) struct Instance {
    /// The addresses to which clients connect, in round-robin order.
    addresses: Vec<SocketAddr>,
    /// The metric that is positive on the leader of a cluster.
    leader_metric_name: Option<String>,
    /// The name of the metric that counts a node's disk syncs.
    syncs_metric_name: Option<String>,
    /// The metric that counts a node's completed checkpoints.
    checkpoints_metric_name: Option<String>,
    /// The metric that counts the bytes written to a node's journal.
    journal_bytes_metric_name: Option<String>,
    /// The HTTP path of the readiness check.
    readiness_http_path: Option<String>,
    /// The remote broker to which this broker's bridge connects. The remote's CPU and memory are not measured.
    remote_broker: Option<Box<Instance>>,
    start_timeout: Duration,
    certificate: Option<Certificate>,
    /// The IDs of the processes whose CPU and memory are measured, along with their descendants. Empty for an external
    /// broker without a given PID.
    process_ids: Vec<u32>,
    launch_configs: Vec<LaunchConfig>,
    nodes: Vec<Node>,
    /// The run's temporary directory, removed after the nodes have exited. `None` for an external broker.
    directory: Option<TempDir>,
    counts_instructions: bool,
    /// Whether to measure disk usage and writes. Off by default, because reading the device counters syncs the file
    /// system.
    pub(crate) measures_disk: bool,
}

impl Instance {
    pub(super) fn already_running(address: SocketAddr, process: Option<u32>) -> Self {
        let processes = process.into_iter().collect();
        Self {
            addresses: vec![address],
            leader_metric_name: None,
            syncs_metric_name: None,
            checkpoints_metric_name: None,
            journal_bytes_metric_name: None,
            readiness_http_path: None,
            remote_broker: None,
            start_timeout: START_STOP_TIMEOUT,
            certificate: None,
            process_ids: processes,
            launch_configs: Vec::new(),
            nodes: Vec::new(),
            directory: None,
            counts_instructions: false,
            measures_disk: false,
        }
    }

    pub(super) fn start(
        recipe: &Recipe,
        setup: Setup,
        conditions: RunConditions,
        parent_directory: &Path,
    ) -> Result<Self, Fault> {
        let directory = tempfile::tempdir_in(path::absolute(parent_directory)?)?;
        let certificate = (setup == Setup::Tls).then(Certificate::new).transpose()?;
        let launch_configs = build_launch_configs(recipe, setup, conditions, certificate.as_ref(), directory.path())?;
        let address = (Ipv4Addr::LOCALHOST, launch_configs[0].port).into();
        let mut instance =
            Self { certificate, launch_configs, directory: Some(directory), ..Self::already_running(address, None) };
        instance.leader_metric_name =
            recipe.metadata_value("leader-metric").filter(|_| setup.is_cluster()).map(str::to_owned);
        instance.syncs_metric_name = recipe.metadata_value("syncs-metric").map(str::to_owned);
        instance.counts_instructions = conditions.counts_instructions;
        instance.checkpoints_metric_name = recipe.metadata_value("checkpoints-metric").map(str::to_owned);
        instance.journal_bytes_metric_name = recipe.metadata_value("journal-metric").map(str::to_owned);
        instance.readiness_http_path = recipe.metadata_value("ready-path").map(str::to_owned);
        if setup == Setup::Bridge {
            let remote = Self::start(recipe, Setup::Remote, RunConditions::default(), parent_directory)?;
            instance.launch_configs[0]
                .environment_variables
                .push(("REMOTE_PORT", remote.launch_configs[0].port.to_string()));
            instance.remote_broker = Some(Box::new(remote));
            instance.start_timeout = LONG_OPERATION_TIMEOUT;
        }
        instance.start_nodes()?;
        Ok(instance)
    }

    /// Directs new connections to a node with this role. Without a role, uses all nodes in turn, starting with the
    /// leader.
    pub(crate) fn direct_clients_to(&mut self, role: Option<RaftRole>) -> Result<(), Fault> {
        self.addresses = self.launch_configs.iter().map(|launch| (Ipv4Addr::LOCALHOST, launch.port).into()).collect();
        let Some(metric) = &self.leader_metric_name else { return Ok(()) };
        let leads =
            |launch: &LaunchConfig| metrics::read_metric(launch.admin_port, metric).is_some_and(|value| value > 0.0);
        let started_at = Instant::now();
        let leader = loop {
            match self.launch_configs.iter().position(leads) {
                Some(leader) => break leader,
                None if started_at.elapsed() < START_STOP_TIMEOUT => thread::sleep(POLL_INTERVAL),
                None => return Err(Fault::Process { what: "reports no leader", output_tail: String::new() }),
            }
        };
        self.addresses.rotate_left(leader);
        match role {
            Some(RaftRole::Leader) => self.addresses = vec![self.addresses[0]],
            Some(RaftRole::Follower) => self.addresses = vec![self.addresses[1]],
            None => {}
        }
        Ok(())
    }

    /// Keeps new connections away from one follower, and returns its index.
    pub(crate) fn withhold_clients_from_follower(&mut self) -> Result<usize, Fault> {
        self.direct_clients_to(None)?;
        let port = self.addresses.pop().map(|address| address.port());
        Ok(self.launch_configs.iter().position(|launch| Some(launch.port) == port).expect("each address has a node"))
    }

    /// Kills a node, restarts it without data, and waits until it serves clients. All new connections then go to that
    /// node.
    pub(crate) fn replace_node(&mut self, index: usize) -> Result<(), Fault> {
        drop(self.nodes.remove(index));
        let launch = &self.launch_configs[index];
        fs::remove_dir_all(&launch.directory)?;
        self.nodes.insert(index, Node::start(launch)?);
        self.process_ids[index] = self.nodes[index].process_id();
        let address = (Ipv4Addr::LOCALHOST, launch.port).into();
        self.addresses = vec![address];
        self.wait_until("did not replace its node", || {
            self.nodes[index].is_listening() && self.probe_mqtt_service(address).is_ok()
        })
    }

    /// Waits until each node has completed a checkpoint that started after this call. Clients must keep publishing
    /// meanwhile, so that the nodes have changes to write.
    pub(crate) fn wait_for_checkpoint(&self) -> Result<(), Fault> {
        let metric = self.checkpoints_metric_name.as_ref().expect("brokers without the metric are skipped");
        // The first checkpoint to complete may have started before this call. In a cluster, the second may belong to
        // the control Raft group instead of the Raft group that holds the data.
        let needed = if self.node_count() > 1 { 3.0 } else { 2.0 };
        let mut initial = vec![None; self.launch_configs.len()];
        self.wait_until("reports no checkpoint", || {
            let mut is_done = true;
            for (launch, initial) in self.launch_configs.iter().zip(&mut initial) {
                is_done &= metrics::read_metric(launch.admin_port, metric)
                    .is_some_and(|completed| completed >= *initial.get_or_insert(completed) + needed);
            }
            is_done
        })
    }

    fn wait_until(&self, timeout_message: &'static str, mut is_done: impl FnMut() -> bool) -> Result<(), Fault> {
        let started_at = Instant::now();
        while !is_done() {
            self.check_alive()?;
            if started_at.elapsed() > LONG_OPERATION_TIMEOUT {
                return Err(Fault::Process { what: timeout_message, output_tail: String::new() });
            }
            thread::sleep(SLOW_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns a closure that checks the readiness of all nodes that currently get new connections.
    pub(crate) fn readiness_check(&self) -> Option<impl Fn() -> bool + use<>> {
        let path = self.readiness_http_path.clone()?;
        let serving = self
            .launch_configs
            .iter()
            .filter(|launch| self.addresses.iter().any(|address| address.port() == launch.port));
        let ports: Vec<u16> = serving.map(|launch| launch.admin_port).collect();
        Some(move || ports.iter().all(|&port| metrics::responds_ok(port, &path)))
    }

    pub(crate) fn take_remote_broker(&mut self) -> Option<Box<Self>> {
        self.remote_broker.take()
    }

    pub(crate) fn node_count(&self) -> usize {
        self.launch_configs.len()
    }

    /// Starts the nodes on their existing data, and waits until each serves clients.
    pub(crate) fn start_nodes(&mut self) -> Result<(), Fault> {
        self.nodes = self.launch_configs.iter().map(Node::start).collect::<io::Result<_>>()?;
        for (node, launch) in self.nodes.iter().zip(&self.launch_configs) {
            node.wait_until_listening(self.start_timeout)?;
            // Listening is not enough: a cluster node listens before the cluster has formed, so probe until it serves
            // clients.
            let started_at = Instant::now();
            while let Err(fault) = self.probe_mqtt_service((Ipv4Addr::LOCALHOST, launch.port).into()) {
                self.check_alive()?;
                if started_at.elapsed() > self.start_timeout {
                    return Err(fault);
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        self.process_ids = self.nodes.iter().map(Node::process_id).collect();
        Ok(())
    }

    /// Checks that the broker serves clients: connects, subscribes and disconnects.
    pub(super) fn probe_mqtt_service(&self, address: SocketAddr) -> Result<(), Fault> {
        let mut network = Network::new(vec![address], self.certificate.as_ref())?;
        // Use a new client ID for each probe, because another node may still be removing the previous probe's session.
        static PROBE_COUNT: AtomicU32 = AtomicU32::new(0);
        packet::write_connect(
            network.open(0)?,
            &format!("bench-probe{}", PROBE_COUNT.fetch_add(1, Ordering::Relaxed)),
            true,
        );
        let mut is_served = false;
        while !is_served {
            network.poll_with_silence_timeout(|_, received, reply| {
                match received {
                    Packet::ConnAck { .. } => packet::write_subscribe(reply, &["bench/probe".to_owned()], 1),
                    _ => is_served = true,
                }
                Ok(())
            })?;
        }
        network.disconnect(0)
    }

    /// Stops the nodes with SIGTERM.
    pub(crate) fn stop_nodes(&mut self) -> Result<(), Fault> {
        self.nodes.drain(..).try_for_each(|node| node.stop())
    }

    /// Kills the nodes with SIGKILL.
    pub(crate) fn kill_nodes(&mut self) {
        self.nodes.clear();
    }

    pub(crate) fn check_alive(&self) -> Result<(), Fault> {
        if self.is_external() && !self.process_ids.iter().all(|&id| usage::is_alive(id)) {
            return Err(Fault::Process { what: "has ended", output_tail: String::new() });
        }
        self.nodes.iter().try_for_each(Node::check_alive)
    }

    /// Whether the broker is external and keeps running, in which case a load must delete the state that it created.
    pub(crate) fn is_external(&self) -> bool {
        self.directory.is_none()
    }

    /// Creates an empty set of client connections to this broker.
    pub(crate) fn new_network(&self) -> Result<Network, Fault> {
        let mut network = Network::new(self.addresses.clone(), self.certificate.as_ref())?;
        if self.counts_instructions {
            network.silence_timeout = callgrind::VALGRIND_RESPONSE_TIMEOUT;
        }
        Ok(network)
    }

    fn disk_measurement_directory(&self) -> Option<&Path> {
        self.directory.as_ref().filter(|_| self.measures_disk).map(TempDir::path)
    }

    pub(crate) fn read_device_counters(&self) -> Option<DeviceCounters> {
        self.disk_measurement_directory().and_then(DeviceCounters::sync_and_read)
    }

    /// The total number of disk syncs that the nodes report in their metrics.
    pub(crate) fn disk_sync_count(&self) -> Option<f64> {
        let metric = self.syncs_metric_name.as_ref().filter(|_| self.measures_disk && !self.nodes.is_empty())?;
        self.launch_configs.iter().map(|launch| metrics::read_metric(launch.admin_port, metric)).sum()
    }

    /// The total number of journal bytes that the nodes report in their metrics.
    pub(crate) fn journal_bytes(&self) -> Option<f64> {
        let metric = self.journal_bytes_metric_name.as_ref()?;
        self.launch_configs.iter().map(|launch| metrics::read_metric(launch.admin_port, metric)).sum()
    }

    /// Requests `path` from the first node's admin API. Returns the response if the request succeeds.
    pub(crate) fn query_admin_api(&self, path: &str) -> Option<String> {
        metrics::http_get_if_ok(self.launch_configs.first()?.admin_port, path)
    }

    pub(crate) fn allocated_disk_bytes(&self) -> Option<u64> {
        self.disk_measurement_directory().map(disk::allocated_bytes)
    }

    /// The number of CPU instructions that the broker has executed since it last started, if Callgrind counts them.
    pub(crate) fn instruction_count(&self) -> Option<u64> {
        let launch = self.launch_configs.first().filter(|_| self.counts_instructions)?;
        callgrind::count_instructions(&launch.run_directory, self.nodes.first()?.process_id(), launch.port)
    }

    pub(crate) fn read_resource_usage(&self) -> Option<Usage> {
        // List the descendants on every call, because a broker may start processes while it runs.
        let all: Vec<u32> = self.process_ids.iter().flat_map(|&id| usage::process_and_descendant_ids(id)).collect();
        (!all.is_empty()).then(|| Usage::read_for_processes(&all))
    }
}

/// Builds each node's launch configuration: its ports, its directory, and the environment variables for its start
/// script.
fn build_launch_configs(
    recipe: &Recipe,
    setup: Setup,
    conditions: RunConditions,
    certificate: Option<&Certificate>,
    directory: &Path,
) -> io::Result<Vec<LaunchConfig>> {
    let nodes = if setup.is_cluster() { CLUSTER_SIZE } else { 1 };
    let cluster_ports = (0..nodes).map(|_| Ok(port::find_free_port()?.to_string())).collect::<io::Result<Vec<_>>>()?;
    let mut common = vec![("SETUP", setup.to_string()), ("CLUSTER_PORTS", cluster_ports.join(" "))];
    common.push(("SHARED_PORT", port::find_free_port()?.to_string()));
    common.extend(conditions.checkpoint_interval.map(|interval| ("CHECKPOINT_MS", interval.as_millis().to_string())));
    if let Some(program) = recipe.program.as_ref().map(|program| program.display().to_string()) {
        if conditions.counts_instructions {
            common.push(("PROGRAM", callgrind::write_wrapper_script(directory)?.display().to_string()));
            common.push(("COUNTED_PROGRAM", program));
        } else {
            common.push(("PROGRAM", program));
        }
    }
    if let Some(certificate) = certificate {
        for (variable, file, pem) in
            [("CERTIFICATE", "crt.pem", &certificate.pem), ("KEY", "key.pem", &certificate.private_key_pem)]
        {
            fs::write(directory.join(file), pem)?;
            common.push((variable, directory.join(file).display().to_string()));
        }
    }
    let launch = |cluster_port: String| {
        let admin_port = port::find_free_port()?;
        let own = [("CLUSTER_PORT", cluster_port.clone()), ("ADMIN_PORT", admin_port.to_string())];
        Ok(LaunchConfig {
            start_script: recipe.script.clone(),
            port: port::find_free_port()?,
            admin_port,
            slow_disk: conditions.slow_disk,
            directory: directory.join(&cluster_port),
            run_directory: directory.to_owned(),
            environment_variables: [common.as_slice(), &own].concat(),
        })
    };
    cluster_ports.into_iter().map(launch).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read as _, Write as _};
    use std::process::{Command, Stdio};

    #[test]
    fn usage_includes_new_children_and_process_exit_is_a_fault() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "echo; read -r _; cat; true"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shell = shell.spawn().expect("there is a shell");
        let (mut input, mut output) = shell.stdin.take().zip(shell.stdout.take()).expect("they are piped");
        let instance = Instance::already_running((Ipv4Addr::LOCALHOST, 0).into(), Some(shell.id()));
        let mut memory_after_a_line = || {
            output.read_exact(&mut [0]).expect("it prints a line");
            instance.read_resource_usage().expect("its process is known").resident_bytes
        };
        let alone = memory_after_a_line();
        input.write_all(b"\n\n").expect("it reads");
        assert!(memory_after_a_line() > alone + 200_000 && instance.check_alive().is_ok());

        drop(input);
        shell.wait().expect("it ends");
        assert!(instance.check_alive().is_err());
    }
}
