//! Resolves host names and opens outgoing connections.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinSet;

/// Resolves a host and port.
///
/// # Errors
/// When the name is unknown or the resolver cannot be reached.
pub async fn resolve(authority: &str) -> io::Result<Vec<SocketAddr>> {
    tokio::net::lookup_host(authority).await.map(Iterator::collect)
}

/// How long a connection attempt may stay unanswered before the next address is tried in parallel (RFC 8305 section 8).
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// Connects to a host and port. Tries all addresses of the host, alternating between IPv4 and IPv6, and uses the first
/// that answers (RFC 8305). The caller must apply a timeout.
///
/// # Errors
/// When the name cannot be resolved, or no address accepts the connection. The error lists each address.
pub async fn connect(authority: &str) -> io::Result<TcpStream> {
    let addresses = interleave_ipv4_and_ipv6(resolve(authority).await?);
    if let [address] = addresses[..] {
        return TcpStream::connect(address).await;
    }
    let (mut attempts, mut failures) = (JoinSet::new(), Vec::new());
    let mut untried = addresses.into_iter().peekable();
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(async move { TcpStream::connect(address).await.map_err(|error| (address, error)) });
        }
        let ended = if untried.peek().is_some() {
            // After the delay, the next address is tried while this attempt continues.
            let Ok(ended) = tokio::time::timeout(NEXT_ADDRESS_DELAY, attempts.join_next()).await else { continue };
            ended
        } else {
            attempts.join_next().await
        };
        match ended {
            Some(Ok(Ok(stream))) => return Ok(stream),
            Some(Ok(Err(failure))) => failures.push(failure),
            Some(Err(aborted)) => return Err(io::Error::other(aborted)),
            None => {
                let Some(kind) = failures.first().map(|(_, error)| error.kind()) else {
                    return Err(io::Error::new(
                        io::ErrorKind::NotFound,
                        "the host name does not resolve to any address",
                    ));
                };
                let each: Vec<String> = failures.iter().map(|(address, error)| format!("{address}: {error}")).collect();
                return Err(io::Error::new(kind, each.join(", ")));
            }
        }
    }
}

/// Interleaves IPv4 and IPv6 addresses and otherwise keeps the resolver's order. If one family is unreachable, the
/// second attempt uses the other.
fn interleave_ipv4_and_ipv6(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let first_is_v6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) = addresses.into_iter().partition(|address| address.is_ipv6() == first_is_v6);
    let (mut first, mut second) = (first.into_iter(), second.into_iter());
    let mut all = Vec::new();
    loop {
        let before = all.len();
        all.extend(first.next());
        all.extend(second.next());
        if all.len() == before {
            return all;
        }
    }
}

/// Connects to a Unix socket.
pub async fn connect_unix(path: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(path).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn address_families_alternate() {
        let all = |list: &str| list.split(' ').map(|address| address.parse().unwrap()).collect::<Vec<SocketAddr>>();
        let mixed = all("[::1]:1 [::2]:1 [::3]:1 1.1.1.1:1 1.1.1.2:1");
        assert_eq!(interleave_ipv4_and_ipv6(mixed), all("[::1]:1 1.1.1.1:1 [::2]:1 1.1.1.2:1 [::3]:1"));
        assert_eq!(interleave_ipv4_and_ipv6(all("1.1.1.1:1 [::1]:1")), all("1.1.1.1:1 [::1]:1"));
    }
}
