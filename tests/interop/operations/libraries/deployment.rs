//! A cluster that clients reach through HAProxy over every transport.

use super::driver::Certificates;
use super::library::{LIBRARIES, Library};
use crate::operations::cluster::Cluster;
use crate::operations::haproxy::Haproxy;
use crate::support::broker::free_port;

pub(super) struct Deployment {
    pub(super) cluster: Cluster,
    pub(super) certificates: Certificates,
    plain: Haproxy,
    tls: Haproxy,
}

/// One combination of library, transport and QoS.
pub(super) struct Case {
    pub(super) library: Library,
    pub(super) url: String,
    pub(super) qos: u8,
    pub(super) topic: String,
    pub(super) publisher: String,
    pub(super) subscriber: String,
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
        Self { cluster, certificates, plain, tls }
    }

    pub(super) fn cases(&self) -> Vec<Case> {
        let mut cases = Vec::new();
        for library in LIBRARIES {
            for qos in [1, 2] {
                for (scheme, proxy) in
                    [("tcp", &self.plain), ("ws", &self.plain), ("ssl", &self.tls), ("wss", &self.tls)]
                {
                    let name = format!("{}-qos{qos}-{scheme}", library.name);
                    cases.push(Case {
                        library,
                        url: format!("{scheme}://127.0.0.1:{}", proxy.port),
                        qos,
                        topic: format!("load/{name}"),
                        publisher: format!("{name}-pub"),
                        subscriber: format!("{name}-sub"),
                    });
                }
            }
        }
        cases
    }
}
