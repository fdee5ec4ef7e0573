//! Proxies between nodes. Each direction of each link can be cut, silenced or slowed.
//!
//! ```text
//! node 0 ─► port of the link ─► finds the sender by its process ─► port of node 1
//! ```

use crate::broker::free_port;
use crate::ms;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketType, netlink, recv, send, socket};
use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, Ordering};
use std::sync::{Arc, Condvar, Mutex};

/// How a link treats traffic in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum LinkMode {
    /// Forwards everything.
    Open,
    /// Forwards nothing, but keeps connections open.
    Silent,
    /// Closes connections.
    Closed,
    /// Closes only the connections that the sending node opens to the receiving node.
    Refused,
    /// Forwards [`SLOW_BYTES_PER_SECOND`] for each connection.
    Slow,
}

const SLOW_BYTES_PER_SECOND: u64 = 300_000;

#[derive(Debug)]
struct LinkState {
    node_pids: Vec<Mutex<Option<u32>>>,
    /// The current proxy port of each node. Its earlier ports are closed.
    proxy_ports: Vec<AtomicU16>,
    /// The mode of each link, indexed by sender and receiver.
    link_modes: Vec<Vec<AtomicU8>>,
    /// The open connections, with the connecting and the accepting node.
    open: Mutex<Vec<(usize, usize, TcpStream)>>,
    stopped: AtomicBool,
    /// Signalled after a change of `link_modes` or `stopped`.
    changed: (Mutex<()>, Condvar),
}

impl LinkState {
    fn has_mode(&self, from: usize, to: usize, mode: LinkMode) -> bool {
        self.link_modes[from][to].load(Ordering::SeqCst) == mode as u8
    }

    /// Whether connections that `from` makes to `to` are closed.
    fn is_cut(&self, from: usize, to: usize) -> bool {
        let is = |one, other, mode| self.has_mode(one, other, mode);
        is(from, to, LinkMode::Closed) || is(to, from, LinkMode::Closed) || is(from, to, LinkMode::Refused)
    }

    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    /// Blocks while a link is silent. This must not poll: each attempt of a node to reconnect leaves two waiting
    /// threads, and hundreds of polling threads would stall the brokers of all tests.
    fn wait_while_silent(&self, from: usize, to: usize) {
        let guard = self.changed.0.lock().expect("the mutex is not poisoned");
        let is_silent = |(): &mut ()| self.has_mode(from, to, LinkMode::Silent) && !self.is_stopped();
        drop(self.changed.1.wait_while(guard, is_silent).expect("the mutex is not poisoned"));
    }

    fn notify_change(&self) {
        // The lock ensures that no thread is between its check and its wait.
        let _guard = self.changed.0.lock().expect("the mutex is not poisoned");
        self.changed.1.notify_all();
    }

    /// The node whose process has this socket.
    fn node_owning_socket(&self, socket_inode: &str) -> Option<usize> {
        let socket = format!("socket:[{socket_inode}]");
        let has = |pid: u32| {
            let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            files.filter_map(|file| fs::read_link(file.path()).ok()).any(|link| link.as_os_str() == &*socket)
        };
        let is_owner = |at: &Mutex<Option<u32>>| at.lock().expect("the mutex is not poisoned").is_some_and(has);
        self.node_pids.iter().position(is_owner)
    }
}

/// Looks up the inode of the socket with these ports through sock_diag(7). Reading `/proc/net/tcp` would take at least
/// 10 ms of CPU time.
fn socket_inode(local: u16, remote: u16) -> Option<String> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NETLINK_HEADER_BYTES: usize = 16;
    let port = |port: u16| port.to_be_bytes();
    let address = [127, 0, 0, 1].into_iter().chain([0; 12]);
    let (family, protocol, any_state, no_cookie) = (2, 6, [0xff; 4], [0xff; 8]);
    let mut request = vec![family, protocol, 0, 0];
    request.extend(any_state.into_iter().chain(port(local)).chain(port(remote)));
    request.extend(address.clone().chain(address).chain([0; 4]).chain(no_cookie));
    let mut message = ((NETLINK_HEADER_BYTES + request.len()) as u32).to_ne_bytes().to_vec();
    message.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes().into_iter().chain(1_u16.to_ne_bytes()).chain([0; 8]));
    message.extend(request);

    let socket = socket(AddressFamily::NETLINK, SocketType::RAW, Some(netlink::SOCK_DIAG)).expect("a socket");
    send(&socket, &message, SendFlags::empty()).expect("ask the kernel");
    let mut answer = [0; 512];
    recv(&socket, &mut answer, RecvFlags::empty()).expect("the kernel answers");
    let number = |at: usize| u32::from_ne_bytes(answer[at..at + 4].try_into().expect("four bytes"));
    if answer[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        let error = std::io::Error::from_raw_os_error(number(NETLINK_HEADER_BYTES).cast_signed().wrapping_neg());
        assert_eq!(error.kind(), ErrorKind::NotFound, "the kernel module tcp_diag is needed: {error}");
        return None;
    }
    // The inode is the last field of `inet_diag_msg`.
    Some(number(NETLINK_HEADER_BYTES + 68).to_string())
}

/// A proxy in front of each node's cluster port. The proxies stop when this is dropped.
#[derive(Debug)]
pub(crate) struct Links {
    shared: Arc<LinkState>,
}

impl Links {
    /// Starts a proxy for each of these ports.
    pub(crate) fn start_proxies(listen_ports: &[u16]) -> Self {
        let row = || listen_ports.iter().map(|_| AtomicU8::new(LinkMode::Open as u8)).collect();
        let shared = Arc::new(LinkState {
            node_pids: listen_ports.iter().map(|_| Mutex::default()).collect(),
            proxy_ports: listen_ports.iter().map(|_| AtomicU16::new(0)).collect(),
            link_modes: listen_ports.iter().map(|_| row()).collect(),
            open: Mutex::default(),
            stopped: AtomicBool::new(false),
            changed: (Mutex::new(()), Condvar::new()),
        });
        let links = Self { shared };
        for (to, listen_port) in listen_ports.iter().enumerate() {
            links.open(to, *listen_port);
        }
        links
    }

    /// Starts a proxy for a node on a new port, and stops its previous one. Returns the new port.
    pub(crate) fn open(&self, to: usize, listen_port: u16) -> u16 {
        let (port, shared) = (free_port(), Arc::clone(&self.shared));
        let listener = TcpListener::bind(("127.0.0.1", port)).expect("a port");
        wake_accept_thread(self.shared.proxy_ports[to].swap(port, Ordering::SeqCst));
        std::thread::spawn(move || accept_connections(&shared, &listener, port, listen_port, to));
        port
    }

    /// The current proxy port of each node.
    pub(crate) fn proxy_ports(&self) -> Vec<u16> {
        self.shared.proxy_ports.iter().map(|port| port.load(Ordering::SeqCst)).collect()
    }

    /// Records the process ID of a node, which identifies its connections.
    pub(crate) fn set_pid(&self, node: usize, pid: u32) {
        *self.shared.node_pids[node].lock().expect("the mutex is not poisoned") = Some(pid);
    }

    /// Sets the mode for everything that one node sends to another, requests and responses.
    pub(crate) fn set_mode(&self, from: usize, to: usize, mode: LinkMode) {
        self.shared.link_modes[from][to].store(mode as u8, Ordering::SeqCst);
        self.shared.notify_change();
        let both_ways = mode == LinkMode::Closed;
        if both_ways || mode == LinkMode::Refused {
            self.close_connections(|one, other| {
                (one, other) == (from, to) || (both_ways && (other, one) == (from, to))
            });
        }
    }

    fn close_connections(&self, which: impl Fn(usize, usize) -> bool) {
        self.shared.open.lock().expect("the mutex is not poisoned").retain(|(from, to, stream)| {
            let ends = which(*from, *to);
            if ends {
                // The socket may be closed already.
                let _ = stream.shutdown(Shutdown::Both);
            }
            !ends
        });
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::SeqCst);
        self.shared.notify_change();
        self.close_connections(|_, _| true);
        self.proxy_ports().into_iter().for_each(wake_accept_thread);
    }
}

/// Wakes the accept thread of this port, so that it checks whether to exit.
fn wake_accept_thread(port: u16) {
    drop(TcpStream::connect(("127.0.0.1", port)));
}

fn accept_connections(shared: &Arc<LinkState>, listener: &TcpListener, port: u16, listen_port: u16, to: usize) {
    for stream in listener.incoming() {
        if shared.is_stopped() || shared.proxy_ports[to].load(Ordering::SeqCst) != port {
            return;
        }
        let (Ok(stream), shared) = (stream, Arc::clone(shared)) else { continue };
        std::thread::spawn(move || {
            let source = stream.peer_addr().map_or(0, |address| address.port());
            // The socket no longer exists if the node has closed the connection.
            let Some(socket_inode) = socket_inode(source, port) else { return };
            // A process may connect before its ID is recorded.
            let from = (0..100).find_map(|_| {
                let from = shared.node_owning_socket(&socket_inode);
                if from.is_none() {
                    std::thread::sleep(ms(5));
                }
                from
            });
            let Some(from) = from.filter(|from| !shared.is_cut(*from, to)) else { return };
            if let Ok(other) = TcpStream::connect(("127.0.0.1", listen_port)) {
                connect_streams(&shared, (from, stream), (to, other));
            }
        });
    }
}

fn connect_streams(shared: &Arc<LinkState>, (from, one): (usize, TcpStream), (to, other): (usize, TcpStream)) {
    let duplicate = |stream: &TcpStream| stream.try_clone().expect("a descriptor");
    for stream in [&one, &other] {
        let _ = stream.set_nodelay(true);
        shared.open.lock().expect("the mutex is not poisoned").push((from, to, duplicate(stream)));
    }
    if shared.is_cut(from, to) {
        // The link was cut while this connection was opened, so it has to be closed here.
        [&one, &other].iter().for_each(|stream| drop(stream.shutdown(Shutdown::Both)));
    }
    for (source, sink, sender, receiver) in [(duplicate(&one), duplicate(&other), from, to), (other, one, to, from)] {
        let shared = Arc::clone(shared);
        std::thread::spawn(move || forward_bytes(&shared, source, sink, sender, receiver));
    }
}

fn forward_bytes(shared: &LinkState, mut source: TcpStream, mut sink: TcpStream, sender: usize, receiver: usize) {
    let mut buffer = [0; 64 * 1024];
    loop {
        shared.wait_while_silent(sender, receiver);
        match source.read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => {
                shared.wait_while_silent(sender, receiver);
                if sink.write_all(&buffer[..count]).is_err() {
                    break;
                }
                if shared.has_mode(sender, receiver, LinkMode::Slow) {
                    std::thread::sleep(ms(count as u64 * 1_000 / SLOW_BYTES_PER_SECOND));
                }
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(_) => break,
        }
    }
    let _ = sink.shutdown(Shutdown::Write);
    let _ = source.shutdown(Shutdown::Read);
}
