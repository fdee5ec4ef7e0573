//! A cluster that clients reach through HAProxy over every transport.

use super::driver::Certificates;
use super::library::{LIBRARIES, Library};
use crate::operations::cluster::Cluster;
use crate::operations::haproxy::Haproxy;
use crate::support::broker::free_port;

pub(super) struct Deployment {
    pub(super) cluster: Cluster,
    pub(super) certificates: Certificates,
    plain_haproxy: Haproxy,
    tls_haproxy: Haproxy,
}

/// One combination of library, transport and QoS.
pub(super) struct LibraryCase {
    pub(super) library: Library,
    pub(super) url: String,
    pub(super) qos: u8,
    pub(super) topic: String,
    pub(super) publisher_id: String,
    pub(super) subscriber_id: String,
}

impl Deployment {
    pub(super) fn start() -> Self {
        let (certificates, tls_ports) = (Certificates::create(), [(); 3].map(|()| free_port()));
        let (certificate, key) = (certificates.path("server.crt"), certificates.path("server.key"));
        let cluster = Cluster::with_config(tls_ports.map(|port| {
            format!(
                r#"
                [listeners.tls]
                address = "127.0.0.1:{port}"
                certificate = "{certificate}"
                key = "{key}"
                anonymous = true
                proxy_protocol = true
                trusted_proxies = ["127.0.0.1/32"]

                # The workaround that the manual gives for Paho Java with MQTT 5.
                [mqtt]
                topic_alias_maximum = 0
                "#
            )
        }));
        let (plain, tls) = (Haproxy::start(&cluster), Haproxy::with_backends(&cluster, tls_ports));
        Self { cluster, certificates, plain_haproxy: plain, tls_haproxy: tls }
    }

    pub(super) fn cases(&self) -> Vec<LibraryCase> {
        let mut cases = Vec::new();
        for library in LIBRARIES {
            for qos in [1, 2] {
                for (scheme, proxy) in [
                    ("tcp", &self.plain_haproxy),
                    ("ws", &self.plain_haproxy),
                    ("ssl", &self.tls_haproxy),
                    ("wss", &self.tls_haproxy),
                ] {
                    let name = format!("{}-qos{qos}-{scheme}", library.name);
                    cases.push(LibraryCase {
                        library,
                        url: format!("{scheme}://127.0.0.1:{}", proxy.port),
                        qos,
                        topic: format!("load/{name}"),
                        publisher_id: format!("{name}-pub"),
                        subscriber_id: format!("{name}-sub"),
                    });
                }
            }
        }
        cases
    }
}
